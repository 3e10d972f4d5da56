//! Clients of the HTTP API and of event streams in a plan.

use super::{HostileKind, HostilePlan, MqttKnobs, Plan, StartPlan, SubscriptionPlan, Target};
use crate::random::Random;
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
}

/// Memory for sequence numbers with which no producer of a run is evicted. A node cannot tell that a request with an
/// `Idempotency-Key` is a retry, so it stores the messages again once it has evicted the key.
const DEDUP_BYTES_MIN: usize = 1 << 20;

/// The longest deadline of any publisher.
const DEADLINE_MS: u64 = 4_000;

impl Plan {
    /// Whether some clients of the seed's plan use HTTP: in four of eleven, unless it has a scenario.
    #[must_use]
    pub fn has_http(seed: u64) -> bool {
        seed % 11 >= 7 && crate::scenarios::Scenario::of(seed).is_none()
    }

    /// Whether a publisher uses the HTTP API.
    #[must_use]
    pub fn posts(&self, publisher: usize) -> bool {
        self.workload.publishers.get(publisher).is_some_and(|plan| plan.client.interface == Interface::Http)
    }

    /// Lets some clients use HTTP, so that the faults of clients hit them too. The first publisher and the first two subscribers keep
    /// the client library, since the oracles rely on what they know.
    pub(super) fn add_http(&mut self, random: &mut Random) {
        let keeps_keys = self.node.dedup_bytes_max >= DEDUP_BYTES_MIN;
        for (index, publisher) in self.workload.publishers.iter_mut().enumerate().skip(1) {
            if keeps_keys && (index == 1 || random.chance(30)) {
                publisher.client.interface = Interface::Http;
                publisher.client.publish_deadline_ms.get_or_insert(DEADLINE_MS);
            }
        }
        for index in 2..self.workload.subscribers.len() {
            let interface = match index {
                2 => Interface::EventStream,
                3 => Interface::Http,
                _ => random.pick(&[Interface::Sdk, Interface::EventStream]),
            };
            if interface != Interface::Sdk {
                self.subscribe_with_http(index, interface, random);
            }
        }
        // If a shard reads a filter in steps of a few bytes, a page of history takes longer than its caller waits.
        let subscriptions = self.workload.subscribers.get(3).map_or(&[][..], |reader| &reader.subscriptions);
        if subscriptions.iter().any(|plan| matches!(plan.target, Target::Filter(_))) {
            self.node.scan_step = 4096;
        }
        // A request is ten times as long as a HELLO, and an event ten times as long as a frame.
        self.node.hello_timeout_ms = self.node.hello_timeout_ms.max(1_000);
        for bytes in [&mut self.host.rx_bytes, &mut self.host.tx_bytes, &mut self.host.relay_bytes] {
            *bytes = (*bytes).max(64);
        }
        if self.node.tokens.is_some() {
            let starts: Vec<u64> = self.hostile.iter().take(3).map(|hostile| hostile.start_ms).collect();
            let abuser =
                |start_ms| HostilePlan { start_ms, kind: HostileKind::HttpTokenAbuse, seed: random.number() };
            self.hostile.extend(starts.into_iter().map(abuser));
        }
    }

    pub(crate) fn subscribe_with_http(&mut self, index: usize, interface: Interface, random: &mut Random) {
        let subscriptions = self.distinct_subscriptions(index, random);
        let subscriber = &mut self.workload.subscribers[index];
        subscriber.client.interface = interface;
        subscriber.subscriptions = subscriptions;
    }

    /// Subscriptions of a subscriber that can share a stream. An event does not name its subscription, so no two of them match the same
    /// topic. They have one start, which is `New` with a filter: a stream does not say where the replay of a filter ends.
    pub(super) fn distinct_subscriptions(
        &self,
        subscriber: usize,
        random: &mut Random,
    ) -> Vec<SubscriptionPlan> {
        let all = &self.workload.subscribers[subscriber].subscriptions;
        let is_filter = |plan: &&SubscriptionPlan| matches!(plan.target, Target::Filter(_));
        let filter = all.iter().find(is_filter).filter(|_| random.chance(70));
        let is_distinct = |plan: &&SubscriptionPlan| matches!(plan.target, Target::Topic(topic) if filter.is_none_or(|it| !self.wants(&it.target, topic)));
        let start = if filter.is_some() { StartPlan::New } else { all[0].start };
        let plain = |plan: &SubscriptionPlan| SubscriptionPlan {
            target: plan.target.clone(),
            start,
            manual_acks: false,
        };
        filter.into_iter().chain(all.iter().filter(is_distinct)).map(plain).collect()
    }
}
