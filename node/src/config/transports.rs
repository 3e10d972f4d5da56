//! Sections `[tls]` and `[websocket]` of the configuration file.

use super::layers::Source;
use super::{ConfigError, Pem, PemKind, read_pem};
use multibeam_transport::tls::{Certificate, CertificateError};
use multibeam_transport::websocket::Origins;
use serde::{Deserialize, Deserializer};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// From a minute to half of the week for which TLS 1.3 allows a ticket.
pub(super) const TICKET_ROTATION_MS: RangeInclusive<u64> = 60_000..=302_400_000;

/// Settings of the section `[tls]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    pub source: CertificateSource,
    /// Connections without TLS are refused.
    pub is_required: bool,
    /// Clients resume only at the same node, and may send HELLO and SUBSCRIBE with their first packet.
    pub early_data: bool,
    /// Age at which the key of new session tickets is replaced.
    pub ticket_rotation: Duration,
    /// Clients may also use TLS 1.2.
    pub allows_tls12: bool,
    /// The file with the authorities for client certificates.
    pub client_ca: Option<PathBuf>,
}

/// Why the files of the section `[tls]` can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("can't read {} (tls.{key}): {error}", path.display())]
    Unreadable { path: PathBuf, key: &'static str, error: io::Error },
    #[error("{} and {}: {error}", certificate.display(), key.display())]
    InvalidFiles { certificate: PathBuf, key: PathBuf, error: CertificateError },
    /// The certificate or the key of [`CertificateSource::Text`] is invalid.
    #[error(transparent)]
    InvalidText(CertificateError),
    #[error("{} (tls.client_ca): {error}", path.display())]
    InvalidClientCa { path: PathBuf, error: CertificateError },
}

impl TlsSettings {
    /// The default settings with that certificate.
    #[must_use]
    pub const fn new(source: CertificateSource) -> Self {
        Self {
            source,
            is_required: true,
            early_data: false,
            ticket_rotation: Duration::from_hours(6),
            allows_tls12: false,
            client_ca: None,
        }
    }

    pub(crate) fn read(&self) -> Result<Pem, TlsError> {
        let read = |key, path: &Path, kind| {
            read_pem(path, kind).map_err(|error| TlsError::Unreadable { path: path.to_owned(), key, error })
        };
        let (certificate, key) = match &self.source {
            CertificateSource::Files { certificate, key } => {
                (read("certificate", certificate, PemKind::Identity)?, read("key", key, PemKind::Identity)?)
            }
            CertificateSource::Text { certificate, key } => {
                (certificate.as_bytes().to_vec(), key.as_bytes().to_vec())
            }
        };
        let ca = self
            .client_ca
            .as_deref()
            .map(|path| read("client_ca", path, PemKind::AuthoritiesAndRevocations))
            .transpose()?;
        Ok(Pem { certificate, key, ca: ca.unwrap_or_default() })
    }

    pub(crate) fn parse(&self, Pem { certificate, key, ca }: &Pem) -> Result<Certificate, TlsError> {
        let own = Certificate::from_pem(certificate, key).map_err(|error| match &self.source {
            CertificateSource::Files { certificate, key } => {
                TlsError::InvalidFiles { certificate: certificate.clone(), key: key.clone(), error }
            }
            CertificateSource::Text { .. } => TlsError::InvalidText(error),
        });
        let own = own?.with_tls12(self.allows_tls12);
        match &self.client_ca {
            Some(path) => own
                .with_client_authorities(ca)
                .map_err(|error| TlsError::InvalidClientCa { path: path.clone(), error }),
            None => Ok(own),
        }
    }
}

/// A certificate with its intermediate ones, and its private key, in PEM form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSource {
    Files {
        certificate: PathBuf,
        key: PathBuf,
    },
    /// For programs that embed a node.
    Text {
        certificate: &'static str,
        key: &'static str,
    },
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TlsFile {
    certificate: PathBuf,
    key: PathBuf,
    required: Option<bool>,
    early_data: Option<bool>,
    ticket_rotation_ms: Option<u64>,
    #[serde(default)]
    allow_tls12: bool,
    client_ca: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WebSocketFile {
    #[serde(deserialize_with = "origins")]
    pub(super) origins: Origins,
}

fn origins<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Origins, D::Error> {
    Origins::new(Vec::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

impl TlsFile {
    pub(super) fn settings(self, source: Source<'_>) -> Result<TlsSettings, ConfigError> {
        source.check_range("tls.ticket_rotation_ms", self.ticket_rotation_ms, TICKET_ROTATION_MS)?;
        let default =
            TlsSettings::new(CertificateSource::Files { certificate: self.certificate, key: self.key });
        Ok(TlsSettings {
            is_required: self.required.unwrap_or(default.is_required),
            early_data: self.early_data.unwrap_or(default.early_data),
            ticket_rotation: self.ticket_rotation_ms.map_or(default.ticket_rotation, Duration::from_millis),
            allows_tls12: self.allow_tls12,
            client_ca: self.client_ca,
            ..default
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;

    const TLS: &str = "[tls]\ncertificate = 'a.pem'\nkey = 'a.key'\n";

    #[test]
    fn tls_is_required_once_it_is_configured() {
        assert_eq!(parse("").unwrap().tls, None);
        let tls = parse(TLS).unwrap().tls.unwrap();
        assert!(tls.is_required);
        assert!(!tls.early_data);
        let text = format!("{TLS}required = false\nearly_data = true\nticket_rotation_ms = 60000\n");
        let tls = parse(&text).unwrap().tls.unwrap();
        assert!(!tls.is_required);
        assert!(tls.early_data);
        assert_eq!(tls.ticket_rotation.as_secs(), 60);
    }

    #[test]
    fn errors_name_the_key() {
        for (text, part) in [
            ("[tls]\nkey = 'a.key'", "`certificate`"),
            (&format!("{TLS}ticket_rotation_ms = 0"), "ticket_rotation_ms = 0"),
            (
                "[websocket]\norigins = ['https://example.org/']",
                "line 2: origins: \"https://example.org/\" is not",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
    }
}
