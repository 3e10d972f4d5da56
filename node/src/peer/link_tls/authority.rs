//! A CA for links, for tests and for trying out a cluster: issues the certificates of nodes.
//!
//! Keys are Ed25519 and all numbers in a certificate have a fixed width, so certificates for the same names
//! always have the same length, and a simulated handshake moves the same number of bytes in each run. The
//! CA's name is derived from its key, so the key alone restores the CA.

use super::server_name;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, SerialNumber,
};
use rustls::pki_types::UnixTime;
use std::fmt;
use time::OffsetDateTime;

/// Bytes of a serial number. RFC 5280, 4.1.2.2, allows 20; 16 random bytes do not collide.
const SERIAL_BYTES: usize = 16;

/// Why no certificate was issued.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("can't use the CA's key ({0}); it must be an Ed25519 key in PKCS#8 PEM form")]
    Key(rcgen::Error),
    #[error("{0:?} is neither a name nor an IP address; write a host without a port")]
    Host(String),
    /// The time can't be represented in a certificate.
    #[error("a certificate can't contain the time {0} s after 1970; correct the clock")]
    Time(u64),
    #[error("can't issue a certificate: {0}")]
    Failed(rcgen::Error),
}

/// Validity period of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    /// The first second.
    pub from: UnixTime,
    /// The last second.
    pub until: UnixTime,
}

/// A certificate and its key, in PEM form.
pub struct Issued {
    /// Public.
    pub certificate: String,
    /// Secret of the node.
    pub key: String,
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// The CA of a cluster. With its key anybody can issue a certificate that every node accepts.
pub struct Authority {
    key: KeyPair,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates a CA with a new random key.
    ///
    /// # Errors
    /// The system provides no random numbers.
    pub fn generate() -> Result<Self, AuthorityError> {
        Ok(Self { key: new_key()? })
    }

    /// Restores the CA with the key that [`Authority::key`] returned.
    ///
    /// # Errors
    /// Not an Ed25519 key.
    pub fn from_key(pem: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::from_pem_and_sign_algo(pem, &PKCS_ED25519).map_err(AuthorityError::Key)?;
        Ok(Self { key })
    }

    /// The private key, in PEM form.
    #[must_use]
    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// The CA's own certificate, in PEM form.
    ///
    /// # Errors
    /// A time can't be represented in a certificate.
    pub fn certificate(&self, validity: Validity) -> Result<String, AuthorityError> {
        let mut params = self.params();
        params.serial_number = Some(serial(&self.key));
        set_validity(&mut params, validity)?;
        Ok(params.self_signed(&self.key).map_err(AuthorityError::Failed)?.pem())
    }

    /// Issues a certificate for the node that is reached at `hosts`, which are names or IP addresses. It
    /// works for TLS clients and servers.
    ///
    /// # Errors
    /// An invalid host, or a time that can't be represented in a certificate.
    ///
    /// # Panics
    /// `hosts` is empty.
    pub fn issue(&self, hosts: &[String], validity: Validity) -> Result<Issued, AuthorityError> {
        let first = hosts.first().expect("a node has a name");
        if let Some(bad) = hosts.iter().find(|host| server_name(host).is_none()) {
            return Err(AuthorityError::Host(bad.clone()));
        }
        let key = new_key()?;
        let mut params = CertificateParams::new(hosts).map_err(AuthorityError::Failed)?;
        params.distinguished_name = common_name(first);
        params.serial_number = Some(serial(&key));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, validity)?;
        let issuer = Issuer::new(self.params(), &self.key);
        let certificate = params.signed_by(&key, &issuer).map_err(AuthorityError::Failed)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// The parameters of the CA's certificate that follow from its key.
    fn params(&self) -> CertificateParams {
        let mut params = CertificateParams::default();
        let number: String = self.key.public_key_raw().iter().take(8).map(|b| format!("{b:02x}")).collect();
        params.distinguished_name = common_name(&format!("Multibeam links {number}"));
        // No intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }
}

fn new_key() -> Result<KeyPair, AuthorityError> {
    KeyPair::generate_for(&PKCS_ED25519).map_err(AuthorityError::Failed)
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// Taken from the key, which is random. The first byte is in 0x40..0x80: otherwise DER would drop it or add a
/// zero.
fn serial(key: &KeyPair) -> SerialNumber {
    let mut bytes: Vec<u8> = key.public_key_raw().iter().copied().take(SERIAL_BYTES).collect();
    if let Some(first) = bytes.first_mut() {
        *first = *first & 0x3f | 0x40;
    }
    SerialNumber::from(bytes)
}

fn set_validity(params: &mut CertificateParams, validity: Validity) -> Result<(), AuthorityError> {
    let moment = |time: UnixTime| {
        let seconds = i64::try_from(time.as_secs()).ok();
        seconds
            .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok())
            .ok_or(AuthorityError::Time(time.as_secs()))
    };
    params.not_before = moment(validity.from)?;
    params.not_after = moment(validity.until)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use std::collections::BTreeSet;
    use std::time::Duration;

    /// Number of certificates to compare. If the length differed once in 256 times, this many would show it
    /// in all but 1 of 3,000 runs.
    const CERTIFICATES: usize = 2048;

    #[test]
    fn certificates_of_the_same_hosts_have_the_same_length() {
        let time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let validity = Validity { from: time(1_700_000_000), until: time(1_800_000_000) };
        let authority = Authority::generate().unwrap();
        let length = |_| {
            let issued = authority.issue(&["node-a".to_owned()], validity).unwrap();
            CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap().len()
        };
        let lengths: BTreeSet<usize> = (0..CERTIFICATES).map(length).collect();
        assert_eq!(lengths.len(), 1, "{lengths:?}");
    }
}
