//! MQTT clients in a plan.

use super::{FaultEvent, HostileKind, HostilePlan, Interface, NodeFault, Plan, QUIET_MS};
use crate::random::Random;
use crate::scenarios::Scenario;
use multibeam_wire::mqtt::{Qos, Version};
use serde::{Deserialize, Serialize};

/// Just longer than a publish waits for the leader of its partition.
const OUTAGE_MS: u64 = 2_100;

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

    /// Whether a subscriber with these settings gets each message or a gap, whatever happens to its connections.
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
    /// Whether the seed's plan has MQTT clients: a third of all seeds have. The devices take the place of any other story.
    #[must_use]
    pub fn has_mqtt(seed: u64) -> bool {
        let has_story = Scenario::of(seed).is_some() || Self::has_journal(seed) || Self::has_rooms(seed);
        !has_story && Random::new(seed, "has mqtt").chance(46)
    }

    /// The settings of a publisher that uses MQTT.
    pub(crate) fn mqtt_publisher(&self, publisher: usize) -> Option<MqttKnobs> {
        self.workload.publishers.get(publisher)?.client.interface.mqtt()
    }

    /// Lets some clients use MQTT, so that the faults of clients hit them too. The first publisher and the first two subscribers keep
    /// the client library, since the oracles rely on what they know.
    pub(super) fn add_mqtt(&mut self, random: &mut Random) {
        for index in 1..self.workload.publishers.len() {
            if index == 2 || (!self.posts(index) && random.chance(40)) {
                self.publish_with_mqtt(index, random);
            }
        }
        let count = self.workload.subscribers.len();
        for index in 2..count {
            let uses_sdk = self.workload.subscribers[index].client.interface == Interface::Sdk;
            if index == count - 1 || (uses_sdk && random.chance(50)) {
                self.subscribe_with_mqtt(index, random);
            }
        }
        // A CONNECT with a will is ten times as long as a HELLO.
        self.node.hello_timeout_ms = self.node.hello_timeout_ms.max(1_000);
        for bytes in [&mut self.host.rx_bytes, &mut self.host.tx_bytes, &mut self.host.relay_bytes] {
            *bytes = (*bytes).max(64);
        }
        // With sends of two bytes, the many connections of the devices would take most of the time of a sweep.
        self.node.send_bytes = self.node.send_bytes.max(20);
        for _ in 0..random.range(4..=8) {
            let start_ms = random.range(self.heal_at_ms / 10..=self.heal_at_ms - 2_000);
            self.hostile.push(HostilePlan { start_ms, kind: HostileKind::Mqtt, seed: random.number() });
        }
        self.add_devices(random);
        self.add_outage();
    }

    /// Cuts off the node of a publisher that repeats its messages, so that the first ones time out and the later ones do not.
    fn add_outage(&mut self) {
        let mut clients = self.workload.publishers.iter().map(|publisher| &publisher.client);
        let repeating = clients.find(|client| client.interface.mqtt().is_some_and(MqttKnobs::is_durable));
        // A disaster needs the other nodes undisturbed.
        if let Some(client) = repeating
            && self.cluster.nodes > 1
            && !self.has_disaster()
        {
            let outage = NodeFault::CutOff { node: client.server, for_ms: OUTAGE_MS };
            self.faults.push((QUIET_MS, FaultEvent::Node(outage)));
            self.faults.sort_by_key(|(at_ms, _)| *at_ms);
        }
    }

    fn publish_with_mqtt(&mut self, index: usize, random: &mut Random) {
        let qos = random.pick(&[0, 1, 1, 1, 2, 2]);
        let knobs = MqttKnobs {
            is_version_5: random.chance(50),
            qos,
            is_persistent: random.chance(80),
            retain_percent: if qos == 0 { 0 } else { random.pick(&[0, 10, 50]) },
            receive_max: u16::MAX,
            packet_bytes_max: None,
        };
        let publisher = &mut self.workload.publishers[index];
        publisher.client.interface = Interface::Mqtt(knobs);
        // MQTT has neither deadlines nor publishes with keys, and only version 5.0 has a time to live.
        publisher.client.publish_deadline_ms = None;
        publisher.many_percent = 0;
        if !knobs.is_version_5 {
            publisher.ttl_percent = 0;
        }
    }

    /// Lets a subscriber use a persistent MQTT session at QoS 1.
    pub(crate) fn subscribe_with_mqtt_session(&mut self, index: usize, random: &mut Random) {
        self.subscribe_with_mqtt(index, random);
        if let Interface::Mqtt(knobs) = &mut self.workload.subscribers[index].client.interface {
            *knobs = MqttKnobs { qos: 1, is_persistent: true, packet_bytes_max: None, ..*knobs };
        }
    }

    fn subscribe_with_mqtt(&mut self, index: usize, random: &mut Random) {
        // A subscriber has to be faster than the publishers if it is to catch up with a class that evicts nothing. It takes a round trip for
        // each window of messages, and at QoS 2 two writes of its session as well.
        let is_slow = self.cluster.slack_ms() > 0;
        let evicts = self.node.classes.iter().all(|class| class.messages <= 32 && class.burst_ms == 0);
        let knobs = MqttKnobs {
            is_version_5: random.chance(50),
            qos: random.pick(&[0, 1, 1, 2, 2]).min(if is_slow { 1 } else { 2 }),
            is_persistent: random.chance(85),
            retain_percent: 0,
            receive_max: random.pick(&[if evicts { 4 } else { 32 }, 32, u16::MAX]),
            packet_bytes_max: random.chance(25).then_some(400),
        };
        // Those of a subscriber that was to use HTTP are distinct already.
        if self.workload.subscribers[index].client.interface == Interface::Sdk {
            self.workload.subscribers[index].subscriptions = self.distinct_subscriptions(index, random);
        }
        self.workload.subscribers[index].client.interface = Interface::Mqtt(knobs);
    }
}
