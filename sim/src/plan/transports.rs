//! TLS and WebSocket in a plan.

use multibeam_node::config::{CertificateSource, TlsSettings};
use multibeam_transport::client::PEM;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// What a client sends its frames in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransportKind {
    #[default]
    Plain,
    Tls,
    WebSocket,
    Both,
}

impl TransportKind {
    pub const ALL: &[Self] = &[Self::Plain, Self::Tls, Self::WebSocket, Self::Both];
}

/// Settings of the nodes of a plan whose clients use transports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsKnobs {
    pub ticket_rotation_ms: u64,
}

impl TlsKnobs {
    pub(super) fn settings(&self) -> TlsSettings {
        TlsSettings {
            is_required: false,
            ticket_rotation: Duration::from_millis(self.ticket_rotation_ms),
            ..TlsSettings::new(CertificateSource::Text { certificate: &PEM[0], key: &PEM[1] })
        }
    }
}
