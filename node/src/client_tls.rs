//! TLS for clients: loads the certificate, which [`crate::certificates`] replaces when its files change.
//!
//! ```text
//!  files ─► Certificates (admin thread) ─────► current certificate ─┬─► handshakes on all shards
//!  cluster metadata (runtime thread) ────────► ticket keys ─────────┘
//! ```

mod self_signed;

pub use self_signed::self_signed;

use crate::certificates::{Install, Pem, Purpose, Renewable};
use crate::link_tls::read_pem;
use multibeam_transport::tls::{
    Certificate, CurrentCertificate, Resumption, Tickets, Validity, server_config,
};
use rustls::ServerConfig;
use rustls::time_provider::TimeProvider;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsAcceptor;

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

impl CertificateSource {
    fn read(&self) -> Result<Pem, String> {
        let read = |key: &str, path: &Path| {
            read_pem(path)
                .map_err(|error| format!("can't read {}, the {key} in [tls]: {error}", path.display()))
        };
        let (certificate, key) = match self {
            Self::Files { certificate, key } => (read("certificate", certificate)?, read("key", key)?),
            Self::Text { certificate, key } => (certificate.as_bytes().to_vec(), key.as_bytes().to_vec()),
        };
        Ok(Pem { certificate, key, ca: Vec::new() })
    }

    fn parse(&self, Pem { certificate, key, .. }: &Pem) -> Result<Certificate, String> {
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

    /// For HTTPS on the admin port.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let mut config = ServerConfig::clone(&self.config);
        // An attacker could repeat a request in early data.
        config.max_early_data_size = 0;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Arc::new(config).into()
    }
}

impl Renewable for ClientTls {
    fn purpose(&self) -> Purpose {
        Purpose::Clients
    }

    fn read(&self) -> Result<Pem, String> {
        self.settings.source.read()
    }

    fn check(&self, pem: &Pem) -> Result<Install<'_>, String> {
        let certificate = self.settings.source.parse(pem)?;
        Ok(Box::new(|| self.certificate.replace(certificate)))
    }

    fn validities(&self) -> Vec<(Purpose, Validity)> {
        vec![(Purpose::Clients, self.certificate.load().validity())]
    }
}
