//! Creates a self-signed certificate for trying out TLS.

use super::{CertificateSource, TlsSettings};
use multibeam_transport::tls::Certificate;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair};
use std::error::Error;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use time::{Duration, OffsetDateTime};

/// Browsers accept at most 398 days.
const VALIDITY: Duration = Duration::days(365);

/// A certificate with less time left is replaced at the next start.
const RENEWED_WITHIN: Duration = Duration::days(30);

/// The certificate or its key could not be created.
#[derive(Debug, thiserror::Error)]
#[error("can't write a certificate to {}: {error}", folder.display())]
pub struct SelfSignedError {
    folder: PathBuf,
    error: Box<dyn Error + Send + Sync>,
}

/// Returns the files `tls.pem` and `tls.key` of `folder`, and creates them for this machine and `address` if
/// necessary. Valid files are kept, so that a client that trusts the certificate can still connect after a
/// restart.
///
/// # Errors
/// Names the folder that can't be written.
pub fn self_signed(folder: &Path, address: IpAddr) -> Result<CertificateSource, SelfSignedError> {
    let certificate = folder.join("tls.pem");
    let key = folder.join("tls.key");
    let source = CertificateSource::Files { certificate: certificate.clone(), key: key.clone() };
    let now = OffsetDateTime::now_utc();
    let lasts = |found: Certificate| found.validity().until > (now + RENEWED_WITHIN).unix_timestamp();
    let settings = TlsSettings::new(source.clone());
    if settings.read().and_then(|pem| settings.parse(&pem)).is_ok_and(lasts) {
        return Ok(source);
    }
    let create = || -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut names = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
        names.extend(
            Some(address.to_string()).filter(|name| !address.is_unspecified() && !names.contains(name)),
        );
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "localhost");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.not_before = now - Duration::DAY;
        params.not_after = now + VALIDITY;
        // ECDSA, since browsers do not accept Ed25519.
        let pair = KeyPair::generate()?;
        fs::create_dir_all(folder)?;
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&key)?;
        file.write_all(pair.serialize_pem().as_bytes())?;
        Ok(fs::write(&certificate, params.self_signed(&pair)?.pem())?)
    };
    create().map_err(|error| SelfSignedError { folder: folder.to_owned(), error })?;
    Ok(source)
}
