//! Loads the CA, certificate and key of a node from PEM, and checks them: what peers would reject is an error
//! at the start.

use super::verifier::Verifier;
use super::{HandshakeFailure, LinkTlsError, LinkTlsFile};
use crate::config::{PemKind, read_pem};
use multibeam_transport::tls::Validity;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{Error, RootCertStore};
use std::path::Path;
use std::sync::Arc;

pub(super) fn read(file: LinkTlsFile, path: &Path) -> Result<Vec<u8>, LinkTlsError> {
    let kind = if matches!(file, LinkTlsFile::Ca) { PemKind::Authorities } else { PemKind::Identity };
    read_pem(path, kind).map_err(|error| LinkTlsError::Unreadable { file, path: path.to_owned(), error })
}

pub(super) struct Material {
    authorities: Vec<CertificateDer<'static>>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl Material {
    pub(super) fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, LinkTlsError> {
        let mut roots = RootCertStore::empty();
        let authorities = certificates(LinkTlsFile::Ca, ca)?;
        for root in authorities.iter().cloned() {
            let why = "holds a certificate that can't be read; copy the CA's certificate again";
            roots.add(root).map_err(|_| unusable(LinkTlsFile::Ca, why))?;
        }
        let chain = certificates(LinkTlsFile::Certificate, certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
            let why = "holds no private key in PEM form (-----BEGIN PRIVATE KEY-----); check the path";
            unusable(LinkTlsFile::Key, why)
        })?;
        Ok(Self { authorities, roots: Arc::new(roots), chain, key })
    }

    /// The validity of the certificate in the chain that expires first, and that of the CA that has issued
    /// it. Other CAs of the file may be about to be removed; nodes that still depend on one of them warn of
    /// its expiry themselves.
    pub(super) fn validities(&self, verifier: &Verifier) -> (Option<Validity>, Option<Validity>) {
        let chain = self.chain.iter().filter_map(|certificate| Validity::of(certificate));
        let issuers = self.authorities.iter().filter(|ca| verifier.is_issued_by(&self.chain, ca));
        let issuers = issuers.filter_map(|certificate| Validity::of(certificate));
        (chain.min_by_key(|validity| validity.until), issuers.max_by_key(|validity| validity.until))
    }

    /// Checks the node's certificate as a peer does, in both directions.
    pub(super) fn check(&self, verifier: &Verifier) -> Result<(), LinkTlsError> {
        let verified = verifier.server(&self.chain).and_then(|()| verifier.client(&self.chain));
        verified.map_err(|error| {
            let failure = HandshakeFailure::of_tls(&error);
            let why = if let HandshakeFailure::OtherCa = failure {
                "was not issued by the CA in [cluster.tls] ca, so peers would reject it; use the CA and \
                 the certificate of the same cluster"
                    .to_owned()
            } else if let HandshakeFailure::Expired(dates) = failure {
                format!("{dates}; issue a new one, or correct this machine's clock")
            } else if let HandshakeFailure::NotYetValid(dates) = failure {
                format!("{dates}; correct this machine's clock, or issue a new one")
            } else {
                format!(
                    "can't be used for links ({error}); it needs the extended key usages serverAuth and \
                     clientAuth"
                )
            };
            unusable(LinkTlsFile::Certificate, &why)
        })
    }
}

const NO_CERTIFICATE: &str = "holds no certificate in PEM form (-----BEGIN CERTIFICATE-----); check the path";

fn certificates(file: LinkTlsFile, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, LinkTlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(unusable(file, NO_CERTIFICATE)),
        Err(_) => Err(unusable(file, "is not valid PEM; copy the file again")),
    }
}

/// Explains an error of rustls about a pair that passed [`Material::check`].
pub(super) fn key_refused(error: Error) -> LinkTlsError {
    if matches!(error, Error::InconsistentKeys(_)) {
        let why =
            "is not the key of this node's certificate; [cluster.tls] certificate and key must be a pair";
        return unusable(LinkTlsFile::Key, why);
    }
    unusable(
        LinkTlsFile::Key,
        &format!("can't be used ({error}); create an Ed25519 or ECDSA key in PKCS#8 form"),
    )
}

fn unusable(file: LinkTlsFile, why: &str) -> LinkTlsError {
    LinkTlsError::Unusable { file, path: None, why: why.to_owned() }
}
