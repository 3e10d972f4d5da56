//! Clients of the HTTP API and of event streams in a plan.

use super::{Channels, MqttKnobs, Plan};
use serde::{Deserialize, Serialize};

/// How a well-behaved client talks to the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interface {
    /// The client library.
    #[default]
    Sdk,
    /// The HTTP API: a publisher posts its messages, and a subscriber reads pages of history.
    Http,
    /// A subscriber holds one stream of server-sent events for all its subscriptions.
    EventStream,
    /// MQTT, with one connection for all publishes or subscriptions.
    Mqtt(MqttKnobs),
    /// One of Centrifugo's SDKs, with one connection for all publishes or subscriptions.
    Centrifuge(Channels),
}

impl Plan {
    /// Whether a publisher uses the HTTP API.
    #[must_use]
    pub fn posts(&self, publisher: usize) -> bool {
        self.workload.publishers.get(publisher).is_some_and(|plan| plan.client.interface == Interface::Http)
    }
}
