//! Clients with Centrifugo's SDKs in a plan.

use super::{Flood, HostileKind, Interface, Plan};
use serde::{Deserialize, Serialize};

/// How a subscriber with one of Centrifugo's SDKs gets its channels. Each way has its own commands for
/// resuming or for renewing tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channels {
    /// It subscribes with the rights of its connection. Publishers have this too.
    Plain,
    /// Each subscription has a token of its own.
    WithTokens,
    /// The node subscribes it to the claim `topics` of its token.
    ServerSide,
}

impl Interface {
    pub(crate) const fn is_centrifuge(self) -> bool {
        matches!(self, Self::Centrifuge(_))
    }
}

impl Plan {
    /// Whether a publisher uses one of Centrifugo's SDKs.
    pub(crate) fn is_centrifuge_publisher(&self, publisher: usize) -> bool {
        self.workload.publishers.get(publisher).is_some_and(|plan| plan.client.interface.is_centrifuge())
    }

    /// Whether a well-behaved client uses one of Centrifugo's SDKs.
    pub(crate) fn has_centrifuge_workload(&self) -> bool {
        (0..self.workload.publishers.len()).any(|publisher| self.is_centrifuge_publisher(publisher))
            || self.workload.subscribers.iter().any(|subscriber| subscriber.client.interface.is_centrifuge())
    }

    /// Whether any client speaks the protocol of those SDKs, and therefore uses WebSocket.
    pub(crate) fn has_centrifuge_connections(&self) -> bool {
        let kinds = [HostileKind::Centrifuge, HostileKind::Flood(Flood::CentrifugeCommands)];
        self.has_centrifuge_workload() || self.hostile.iter().any(|client| kinds.contains(&client.kind))
    }
}
