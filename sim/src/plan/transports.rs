//! TLS and WebSocket in a plan.

use super::{HostileKind, HostilePlan, Plan};
use crate::random::Random;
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

impl Plan {
    /// Whether clients of the seed's plan use TLS and WebSocket: in two of seven, which has no pattern in common with the
    /// choice of clusters.
    #[must_use]
    pub const fn has_transports(seed: u64) -> bool {
        matches!(seed % 7, 4 | 6)
    }

    pub(super) fn add_transports(&mut self, random: &mut Random) {
        self.node.tls = Some(TlsKnobs { ticket_rotation_ms: random.pick(&[3_000, 8_000, 21_600_000]) });
        let subscribers = self.workload.subscribers.iter_mut().map(|subscriber| &mut subscriber.client);
        let publishers = self.workload.publishers.iter_mut().map(|publisher| &mut publisher.client);
        for client in publishers.chain(subscribers) {
            client.transport = random.pick(TransportKind::ALL);
            client.connect_timeout_ms = client.connect_timeout_ms.max(1_000);
        }
        // Handshakes take two more round trips and a thousand bytes, and each record 22 bytes.
        self.node.hello_timeout_ms = self.node.hello_timeout_ms.max(1_000);
        for bytes in [&mut self.host.rx_bytes, &mut self.host.tx_bytes, &mut self.host.relay_bytes] {
            *bytes = (*bytes).max(64);
        }
        let starts: Vec<u64> = self.hostile.iter().take(3).map(|hostile| hostile.start_ms).collect();
        let broken =
            |start_ms| HostilePlan { start_ms, kind: HostileKind::BrokenTransport, seed: random.number() };
        self.hostile.extend(starts.into_iter().map(broken));
    }
}
