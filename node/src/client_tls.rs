//! TLS for clients: loads the certificate, replaces it when its files change, and warns before it expires.
//!
//! ```text
//!  files ─► ClientTls::watch (admin thread) ─► current certificate ─┬─► handshakes on all shards
//!  cluster metadata (runtime thread) ────────► ticket keys ─────────┘
//! ```

mod self_signed;

pub use self_signed::self_signed;

use crate::link_tls::read_pem;
use multibeam_transport::tls::{Certificate, CurrentCertificate, Resumption, Tickets, server_config};
use rustls::ServerConfig;
use rustls::time_provider::TimeProvider;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsAcceptor;

/// Interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Tools that renew certificates of 90 days do so 30 days before their end, so fewer days mean that renewals fail.
const WARNING_DAYS: f64 = 14.0;

const SECONDS_PER_DAY: f64 = 86_400.0;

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
}

impl TlsSettings {
    /// The default settings with that certificate.
    #[must_use]
    pub const fn new(source: CertificateSource) -> Self {
        Self { source, is_required: true, early_data: false, ticket_rotation: Duration::from_hours(6) }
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

type Pem = [Vec<u8>; 2];

impl CertificateSource {
    fn read(&self) -> Result<Pem, String> {
        let read = |key: &str, path: &Path| {
            read_pem(path)
                .map_err(|error| format!("can't read {}, the {key} in [tls]: {error}", path.display()))
        };
        match self {
            Self::Files { certificate, key } => Ok([read("certificate", certificate)?, read("key", key)?]),
            Self::Text { certificate, key } => Ok([certificate, key].map(|text| text.as_bytes().to_vec())),
        }
    }

    fn parse(&self, [certificate, key]: &Pem) -> Result<Certificate, String> {
        Certificate::from_pem(certificate, key).map_err(|error| match self {
            Self::Files { certificate, key } => {
                format!("{} and {}: {error}", certificate.display(), key.display())
            }
            Self::Text { .. } => error.to_string(),
        })
    }
}

/// See the module's documentation. Clones share certificate and keys.
#[derive(Clone, Debug)]
pub struct ClientTls {
    pub(crate) settings: TlsSettings,
    pub(crate) config: Arc<ServerConfig>,
    /// `None` with early data.
    pub(crate) tickets: Option<Arc<Tickets>>,
    certificate: Arc<CurrentCertificate>,
}

impl ClientTls {
    /// # Errors
    /// Names the unusable file, the reason and the remedy.
    pub fn load(settings: &TlsSettings, clock: Arc<dyn TimeProvider>) -> Result<Self, String> {
        let certificate = Arc::new(CurrentCertificate::new(settings.source.parse(&settings.source.read()?)?));
        let tickets = (!settings.early_data).then(|| Arc::new(Tickets::new(settings.ticket_rotation)));
        let resumption = tickets.clone().map_or(Resumption::EarlyData, Resumption::Tickets);
        let config = server_config(Arc::clone(&certificate), resumption, clock);
        Ok(Self { settings: settings.clone(), config, tickets, certificate })
    }

    /// Reads the certificate again at once.
    pub(crate) fn reload(&self) -> Result<(), String> {
        self.certificate.replace(self.settings.source.parse(&self.settings.source.read()?)?);
        Ok(())
    }

    /// For HTTPS on the admin port.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let mut config = ServerConfig::clone(&self.config);
        // An attacker could repeat a request in early data.
        config.max_early_data_size = 0;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Arc::new(config).into()
    }

    /// Days until the certificate expires; negative afterwards.
    #[must_use]
    pub fn days_left(&self) -> f64 {
        let now = self.config.time_provider.current_time().map_or(0, |now| now.as_secs().cast_signed());
        (self.certificate.load().expires_at() - now) as f64 / SECONDS_PER_DAY
    }

    /// Runs as long as the node, on a thread that may wait for a disk.
    pub(crate) async fn watch(self) {
        let (mut last, mut warned_days) = (None, None);
        loop {
            // Each change is reported once: the two files are not replaced at the same moment.
            let pem = self.settings.source.read();
            if last.as_ref() != Some(&pem) {
                match pem.clone().and_then(|pem| self.settings.source.parse(&pem)) {
                    Ok(certificate) => {
                        self.certificate.replace(certificate);
                        tracing::info!(days_left = self.days_left() as i64, "certificate for clients loaded");
                    }
                    Err(error) => {
                        tracing::warn!(error, "certificate for clients not reloaded, the last one stays")
                    }
                }
                last = Some(pem);
            }
            let days =
                Some(self.days_left()).filter(|days| *days < WARNING_DAYS).map(|days| days.floor() as i64);
            if let Some(days_left) = days.filter(|_| days != warned_days) {
                tracing::warn!(
                    days_left,
                    "certificate for clients expires soon or has expired; replace its files"
                );
            }
            warned_days = days;
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }
}
