//! MQTT clients in a plan.

use super::{Interface, Plan};
use multibeam_wire::mqtt::{Qos, Version};
use serde::{Deserialize, Serialize};

/// Settings of a publisher or subscriber that uses MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MqttKnobs {
    pub is_version_5: bool,
    /// The QoS of all its publishes or subscriptions.
    pub qos: u8,
    /// Whether its session outlives a connection.
    pub is_persistent: bool,
    /// Share of its publishes that are retained, in percent.
    pub retain_percent: u64,
    /// Its limits for deliveries in MQTT 5.0.
    pub receive_max: u16,
    pub packet_bytes_max: Option<u32>,
}

impl MqttKnobs {
    pub(crate) const fn version(self) -> Version {
        if self.is_version_5 { Version::V5 } else { Version::V3 }
    }

    pub(crate) fn qos(self) -> Qos {
        Qos::from_number(self.qos).unwrap_or_default()
    }

    /// Whether a subscriber with these settings gets each message or a gap, whatever happens to its
    /// connections.
    pub(crate) const fn is_durable(self) -> bool {
        self.is_persistent && self.qos > 0
    }
}

impl Interface {
    pub(crate) const fn mqtt(self) -> Option<MqttKnobs> {
        if let Self::Mqtt(knobs) = self { Some(knobs) } else { None }
    }
}

impl Plan {
    /// The settings of a publisher that uses MQTT.
    pub(crate) fn mqtt_publisher(&self, publisher: usize) -> Option<MqttKnobs> {
        self.workload.publishers.get(publisher)?.client.interface.mqtt()
    }
}
