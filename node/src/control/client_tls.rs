//! TLS for clients: loads the certificate, which [`crate::control::certificates`] replaces when its files change.
//!
//! ```text
//!  files ─► Certificates (admin thread) ─────► current certificate ─┬─► handshakes on all shards
//!  cluster metadata (runtime thread) ────────► ticket keys ─────────┘
//! ```

use crate::config::{Pem, TlsSettings};
use crate::control::certificates::{Install, Purpose, Renewable};
use multibeam_transport::tls::{CurrentCertificate, Resumption, Tickets, Validity, server_config};
use rustls::ServerConfig;
use rustls::time_provider::TimeProvider;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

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
