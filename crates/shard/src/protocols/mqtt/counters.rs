//! The statistics of the node under `$SYS/broker`, with the names that mosquitto gives them.
//!
//! They are not stored in topics, because each node has its own values. A connection with a matching
//! subscription gets all of them at QoS 0, at once and then at a fixed interval.

use super::Mqtt;
use super::replies::Content;
use multibeam_broker::stats::{NodeCounters, Stat};
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::mqtt::{Packet, Publish, names};
use multibeam_wire::{SubscriptionId, TopicFilter};
use std::time::Duration;

/// The beginning of their names in MQTT.
const PREFIX: &str = "$SYS/broker/";

/// The pause before the next attempt, if the shard has no values yet or the client has not read its earlier
/// packets.
const RETRY: Duration = Duration::from_millis(200);

const NAMES: [(&str, Stat); 17] = [
    ("bytes/received", Stat::BytesIn),
    ("bytes/sent", Stat::BytesOut),
    ("clients/active", Stat::Sessions),
    ("clients/connected", Stat::Sessions),
    ("clients/total", Stat::Connections),
    ("connections/socket/count", Stat::Accepted),
    ("messages/received", Stat::Published),
    ("messages/sent", Stat::Delivered),
    ("messages/stored", Stat::Messages),
    ("publish/messages/dropped", Stat::Refused),
    ("publish/messages/received", Stat::Published),
    ("publish/messages/sent", Stat::Delivered),
    ("retained messages/count", Stat::Values),
    ("store/messages/bytes", Stat::MessageBytes),
    ("store/messages/count", Stat::Messages),
    ("subscriptions/count", Stat::Subscriptions),
    ("shared_subscriptions/count", Stat::Groups),
];

/// Whether a filter, as the client has written it, may match some of the counters.
pub(super) fn is_for_counters(filter: &str) -> bool {
    filter.starts_with("$SYS/")
}

/// The topics of the counters, each with its payload.
fn messages(counters: &NodeCounters) -> impl Iterator<Item = (String, String)> {
    let texts = [
        ("version", format!("multibeam version {}", env!("CARGO_PKG_VERSION"))),
        ("uptime", format!("{} seconds", counters.uptime.as_secs())),
    ];
    let numbers = NAMES.iter().map(|(name, stat)| (*name, counters.total(*stat).to_string()));
    texts.into_iter().chain(numbers).map(|(name, payload)| (format!("{PREFIX}{name}"), payload))
}

impl Mqtt<'_> {
    /// Sends the counters that match the subscriptions of a client, if they are due and it has the right to
    /// them.
    ///
    /// It sets the timer for the next time, or for a retry if the client cannot get them now.
    pub(super) fn send_counters(&mut self, id: ConnectionId, now: Time) {
        let connection = &mut self.state.connections[id.slot];
        let Some(extras) = connection.extras.as_mut() else { return };
        if extras.counters_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        // The counters of a client that does not read must not pile up, or overtake a SUBACK.
        let is_ready = connection.setup.is_none() && !connection.replies.has_encoded();
        let Some(counters) = self.state.counters.clone().filter(|_| is_ready) else {
            return connection.send_counters_at(now + RETRY);
        };
        let subscriptions = &connection.session.subscriptions;
        let filters: Vec<(SubscriptionId, String)> = subscriptions
            .iter()
            .filter(|subscription| is_for_counters(&subscription.filter))
            .flat_map(|subscription| subscription.sources())
            .collect();
        self.broker.turn().work += work::of_subscribers(subscriptions.len() + filters.len() * NAMES.len());
        // The client has unsubscribed, so the timer is not set again.
        if filters.is_empty() {
            return;
        }
        let terms = connection.terms;
        let mut native = String::new();
        let mut packets = Vec::new();
        for (topic, payload) in messages(&counters) {
            names::to_native(&topic, &mut native);
            let Some((source, _)) = filters.iter().find(|(_, filter)| TopicFilter::matches(filter, &native))
            else {
                continue;
            };
            self.broker.turn().work += work::FRAME;
            let start = packets.len();
            let publish = Publish { topic: &topic, payload: payload.as_bytes(), ..Publish::default() };
            Packet::Publish(publish).encode(terms.version, &mut packets);
            // Filters for the counters have no native subscription, so the right is checked here for each
            // topic.
            let is_too_large = packets.len() - start > terms.packet_bytes_max as usize;
            if is_too_large || !self.broker.may_subscribe(id, *source, &native) {
                packets.truncate(start);
            }
        }
        let connection = self.connection(id);
        if !packets.is_empty() {
            connection.replies.push(Content::Encoded { packet: packets.into(), is_barrier: false });
        }
        connection.send_counters_at(now + NodeCounters::INTERVAL);
    }
}
