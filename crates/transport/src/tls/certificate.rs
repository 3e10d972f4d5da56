//! The certificate of the client port, and those of its clients.

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use std::sync::Arc;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, Tag};

/// A chain of certificates with its private key, and the handshakes that it is offered in.
#[derive(Clone, Debug)]
pub struct Certificate {
    key: Arc<CertifiedKey>,
    validity: Validity,
    pub(super) allows_tls12: bool,
    pub(super) client_verifier: Option<Arc<dyn ClientCertVerifier>>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error(
        "the certificate is not X.509 in PEM form (-----BEGIN CERTIFICATE-----), or has the obsolete version 1; \
         check the path of the file"
    )]
    Certificate,
    #[error(
        "the key is not an RSA, ECDSA or Ed25519 key in PEM form without a password; check the path of the \
         file"
    )]
    Key,
    #[error(
        "the key does not belong to the first certificate in the file; check the key, and put intermediate \
         certificates after the node's own"
    )]
    Pair,
    #[error("the file with the authorities for client certificates is not usable: {0}")]
    ClientAuthorities(String),
}

impl Certificate {
    /// `chain`: the certificate of the node, followed by any intermediate ones.
    ///
    /// # Errors
    /// See [`CertificateError`].
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CertificateError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
        let chain = chain.map_err(|_| CertificateError::Certificate)?;
        let validity =
            chain.first().and_then(|own| Validity::of(own)).ok_or(CertificateError::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| CertificateError::Key)?;
        let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| CertificateError::Key)?;
        let key = CertifiedKey::new(chain, key);
        match key.keys_match() {
            Ok(()) => Ok(Self { key: Arc::new(key), validity, allows_tls12: false, client_verifier: None }),
            Err(rustls::Error::InconsistentKeys(_)) => Err(CertificateError::Pair),
            Err(_) => Err(CertificateError::Certificate),
        }
    }

    /// Sets whether clients may use TLS 1.2 as well as TLS 1.3.
    #[must_use]
    pub fn with_tls12(self, allows_tls12: bool) -> Self {
        Self { allows_tls12, ..self }
    }

    /// Asks clients for a certificate, which they need not have. `pem` has the authorities to trust, and any revocation lists of them.
    ///
    /// # Errors
    /// It has no certificate, or an invalid section.
    pub fn with_client_authorities(self, pem: &[u8]) -> Result<Self, CertificateError> {
        fn unusable(error: impl ToString) -> CertificateError {
            CertificateError::ClientAuthorities(error.to_string())
        }
        let mut roots = RootCertStore::empty();
        for authority in CertificateDer::pem_slice_iter(pem) {
            roots.add(authority.map_err(unusable)?).map_err(unusable)?;
        }
        let mut lists = CertificateRevocationListDer::pem_slice_iter(pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(unusable)?;
        // rustls uses the first list of each authority, and the newest is the one that was appended last.
        lists.reverse();
        let builder = WebPkiClientVerifier::builder_with_provider(
            roots.into(),
            rustls::crypto::ring::default_provider().into(),
        );
        let verifier =
            builder.with_crls(lists).allow_unknown_revocation_status().allow_unauthenticated().build();
        Ok(Self { client_verifier: Some(verifier.map_err(unusable)?), ..self })
    }

    #[must_use]
    pub const fn validity(&self) -> Validity {
        self.validity
    }
}

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub from: i64,
    pub until: i64,
}

impl Validity {
    /// `None` if `certificate` is not X.509 in DER form.
    #[must_use]
    pub fn of(certificate: &[u8]) -> Option<Self> {
        read_validity(certificate).ok()
    }
}

/// What a node uses of the certificate of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The common name (CN) of its subject. It is empty if there is none.
    pub name: String,
    pub validity: Validity,
}

impl ClientCertificate {
    pub(super) fn of(certificate: &[u8]) -> Option<Self> {
        Some(Self {
            name: read_common_name(certificate).unwrap_or_default(),
            validity: Validity::of(certificate)?,
        })
    }
}

fn fields(sequence: &[u8]) -> ASN1Result<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|field| field.read_der()))
}

fn field(sequence: &[u8], index: usize) -> ASN1Result<Vec<u8>> {
    // The version is optional, and does not count.
    let is_counted = |field: &Vec<u8>| {
        yasna::parse_der(field, |reader| reader.read_tagged_der())
            .is_ok_and(|field| field.tag() != Tag::context(0))
    };
    let found = fields(sequence)?.into_iter().filter(is_counted).nth(index);
    found.ok_or_else(|| yasna::ASN1Error::new(yasna::ASN1ErrorKind::Eof))
}

/// Reads the last common name of the subject, which is the most specific one (RFC 5280, section 4.1.2.6).
fn read_common_name(certificate: &[u8]) -> ASN1Result<String> {
    const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
    let mut name = String::new();
    for set in fields(&field(&field(certificate, 0)?, 4)?)? {
        for attribute in
            yasna::parse_der(&set, |reader| reader.collect_set_of(|attribute| attribute.read_der()))?
        {
            if yasna::parse_der(&field(&attribute, 0)?, |reader| reader.read_oid())?.components()
                == &COMMON_NAME
            {
                let value = yasna::parse_der(&field(&attribute, 1)?, |reader| reader.read_tagged_der())?;
                name = value.as_str().unwrap_or_default().to_owned();
            }
        }
    }
    Ok(name)
}

/// Reads the validity (RFC 5280, section 4.1), which rustls does not tell.
fn read_validity(certificate: &[u8]) -> ASN1Result<Validity> {
    // After serial number, algorithm and issuer.
    let validity = field(&field(certificate, 0)?, 3)?;
    let time = |index| {
        yasna::parse_der(&field(&validity, index)?, |reader| match reader.lookahead_tag()? {
            TAG_UTCTIME => Ok(reader.read_utctime()?.datetime().unix_timestamp()),
            _ => Ok(reader.read_generalized_time()?.datetime().unix_timestamp()),
        })
    };
    Ok(Validity { from: time(0)?, until: time(1)? })
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.key))
    }
}
