//! Sections `[tls]` and `[websocket]` of the configuration file.

use super::ConfigError;
use super::layers::Source;
use crate::client_tls::{CertificateSource, TlsSettings};
use multibeam_transport::websocket::Origins;
use serde::{Deserialize, Deserializer};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// From a minute to half of the week for which TLS 1.3 allows a ticket.
const TICKET_ROTATION_MS: RangeInclusive<u64> = 60_000..=302_400_000;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TlsFile {
    certificate: PathBuf,
    key: PathBuf,
    required: Option<bool>,
    early_data: Option<bool>,
    ticket_rotation_ms: Option<u64>,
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
        assert!(tls.is_required && !tls.early_data);
        let text = format!("{TLS}required = false\nearly_data = true\nticket_rotation_ms = 60000\n");
        let tls = parse(&text).unwrap().tls.unwrap();
        assert!(!tls.is_required && tls.early_data && tls.ticket_rotation.as_secs() == 60);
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
