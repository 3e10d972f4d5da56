//! Lets some clients of the workload use HTTP, MQTT or Centrifugo's SDKs in place of our own SDK.

use super::hostile;
use crate::clients::workload::centrifuge::REPLY_TIMEOUT;
use crate::plan::{
    Channels, FaultEvent, HostileKind, HostilePlan, Interface, MqttKnobs, NodeFault, Plan, PlanKind,
    QUIET_MS, StartPlan, SubscriptionPlan, Target,
};
use crate::random::Random;

/// Memory for sequence numbers with which no producer of a run is evicted. A node cannot tell that a request
/// with an `Idempotency-Key` is a retry, so it stores the messages again once it has evicted the key.
const DEDUP_BYTES_MIN: usize = 1 << 20;
/// The longest deadline of any publisher.
const DEADLINE_MS: u64 = 4_000;
/// Longer than some deadlines of publishes, but too short for the node to count as isolated and close its
/// connections.
const OUTAGE_MS: u64 = 2_100;

/// A little longer than a disk needs to count as stalled, and a publish then waits for it.
const STALL_MS: u64 = 6_500;

/// Lets some clients use HTTP, so that the faults of clients hit them too. The first publisher and the first
/// two subscribers keep the client library, since the oracles rely on what they know.
pub(super) fn add_http(plan: &mut Plan, random: &mut Random) {
    let keeps_keys = plan.node.dedup_bytes_max >= DEDUP_BYTES_MIN;
    for (index, publisher) in plan.workload.publishers.iter_mut().enumerate().skip(1) {
        if keeps_keys && (index == 1 || random.chance(30)) {
            publisher.client.interface = Interface::Http;
            publisher.client.publish_deadline_ms.get_or_insert(DEADLINE_MS);
        }
    }
    for index in 2..plan.workload.subscribers.len() {
        let interface = match index {
            2 => Interface::EventStream,
            3 => Interface::Http,
            _ => random.pick(&[Interface::Sdk, Interface::EventStream]),
        };
        if interface != Interface::Sdk {
            subscribe_with_http(plan, index, interface, random);
        }
    }
    if plan.node.tokens.is_some() {
        hostile::add(plan, HostileKind::HttpTokenAbuse, 3, random);
    }
}

fn subscribe_with_http(plan: &mut Plan, index: usize, interface: Interface, random: &mut Random) {
    let subscriptions = distinct_subscriptions(plan, index, random);
    let subscriber = &mut plan.workload.subscribers[index];
    subscriber.client.interface = interface;
    subscriber.subscriptions = subscriptions;
}

/// Subscriptions of a subscriber that can share a stream. An event does not name its subscription, so no two
/// of them match the same topic. They have one start, which is `New` with a filter: a stream does not say
/// where the replay of a filter ends.
fn distinct_subscriptions(plan: &Plan, subscriber: usize, random: &mut Random) -> Vec<SubscriptionPlan> {
    let all = &plan.workload.subscribers[subscriber].subscriptions;
    let is_filter = |own: &&SubscriptionPlan| matches!(own.target, Target::Filter(_));
    let filter = all.iter().find(is_filter).filter(|_| random.chance(70));
    let is_distinct = |own: &&SubscriptionPlan| {
        let Target::Topic(topic) = own.target else { return false };
        filter.is_none_or(|it| !plan.wants(&it.target, topic))
    };
    let start = if filter.is_some() { StartPlan::New } else { all[0].start };
    let plain =
        |plan: &SubscriptionPlan| SubscriptionPlan { target: plan.target.clone(), start, manual_acks: false };
    filter.into_iter().chain(all.iter().filter(is_distinct)).map(plain).collect()
}

/// Lets some clients use MQTT, so that the faults of clients hit them too. The first publisher and the first
/// two subscribers keep the client library, since the oracles rely on what they know.
pub(super) fn add_mqtt(plan: &mut Plan, random: &mut Random) {
    for index in 1..plan.workload.publishers.len() {
        if index == 2 || (!plan.posts(index) && random.chance(40)) {
            publish_with_mqtt(plan, index, random.pick(&[0, 1, 1, 1, 2, 2]), random);
        }
    }
    let count = plan.workload.subscribers.len();
    for index in 2..count {
        let uses_sdk = plan.workload.subscribers[index].client.interface == Interface::Sdk;
        if index == count - 1 || (uses_sdk && random.chance(50)) {
            subscribe_with_mqtt(plan, index, random);
        }
    }
    for _ in 0..random.range(4..=8) {
        let start_ms = random.range(plan.heal_at_ms / 10..=plan.heal_at_ms - 2_000);
        plan.hostile.push(HostilePlan { start_ms, kind: HostileKind::Mqtt, seed: random.number() });
    }
    plan.has_devices = true;
    plan.idle_devices = if random.chance(60) { random.length(10..=20) } else { 0 };
    add_outage(plan, random);
}

/// Holds up a publisher that repeats its messages, so that some of them fail and later ones do not.
fn add_outage(plan: &mut Plan, random: &mut Random) {
    let mut clients = plan.workload.publishers.iter().map(|publisher| &publisher.client);
    let repeating = clients.find(|client| client.interface.mqtt().is_some_and(MqttKnobs::is_durable));
    let Some(node) = repeating.map(|client| client.server).filter(|_| plan.cluster.nodes > 1) else { return };
    let faults = if plan.kind() == PlanKind::Stress && random.chance(30) {
        (0..plan.cluster.nodes).map(|node| NodeFault::DiskStalls { node, for_ms: STALL_MS }).collect()
    } else {
        vec![NodeFault::CutOff { node, for_ms: OUTAGE_MS }]
    };
    plan.faults.extend(faults.into_iter().map(|fault| (QUIET_MS, FaultEvent::Node(fault))));
}

/// Lets the last publisher send with QoS 0, while the first one waits for its acknowledgements. The others
/// may be slower, so that their syncs do not at once take each message with QoS 0 along.
pub(super) fn add_mixed_qos(plan: &mut Plan, random: &mut Random) {
    let last = plan.workload.publishers.len() - 1;
    if last > 0 {
        let slowdown = random.pick(&[1, 10]);
        plan.workload.publishers[..last].iter_mut().for_each(|publisher| publisher.pause_ms *= slowdown);
        publish_with_mqtt(plan, last, 0, random);
    }
}

fn publish_with_mqtt(plan: &mut Plan, index: usize, qos: u8, random: &mut Random) {
    let knobs = MqttKnobs {
        is_version_5: random.chance(50),
        qos,
        is_persistent: random.chance(80),
        retain_percent: if qos == 0 { 0 } else { random.pick(&[0, 10, 50]) },
        receive_max: u16::MAX,
        packet_bytes_max: None,
    };
    let publisher = &mut plan.workload.publishers[index];
    publisher.client.interface = Interface::Mqtt(knobs);
    // MQTT has neither deadlines nor publishes with keys, and only version 5.0 has a time to live.
    publisher.client.publish_deadline_ms = None;
    publisher.many_percent = 0;
    if !knobs.is_version_5 {
        publisher.ttl_percent = 0;
    }
}

fn subscribe_with_mqtt(plan: &mut Plan, index: usize, random: &mut Random) {
    let knobs = MqttKnobs {
        is_version_5: random.chance(50),
        qos: random.pick(&[0, 1, 1, 2, 2]),
        is_persistent: random.chance(85),
        retain_percent: 0,
        receive_max: random.pick(&[4, 32, u16::MAX]),
        // A longer message becomes a gap, which a production plan must not have.
        packet_bytes_max: (random.chance(25) && plan.kind() == PlanKind::Stress).then_some(400),
    };
    // At QoS 2, each window of messages waits for a write of the session. With slow disks or long round
    // trips, a subscriber with a small window would never catch up with the publishers.
    let is_slow = knobs.qos == 2 && plan.cluster.round_trip_ms + plan.cluster.sync_ms >= 100;
    let knobs = if is_slow { MqttKnobs { receive_max: u16::MAX, ..knobs } } else { knobs };
    // Those of a subscriber that was to use HTTP are distinct already.
    if plan.workload.subscribers[index].client.interface == Interface::Sdk {
        plan.workload.subscribers[index].subscriptions = distinct_subscriptions(plan, index, random);
    }
    plan.workload.subscribers[index].client.interface = Interface::Mqtt(knobs);
}

/// Lets some of the clients that still have our SDK use one of Centrifugo's. The first publisher and the
/// first two subscribers keep ours, since the oracles rely on what they know.
pub(super) fn add_centrifuge(plan: &mut Plan, random: &mut Random) {
    let mut publishers = plan.workload.publishers.iter_mut().skip(1);
    if let Some(publisher) = publishers.find(|publisher| publisher.client.interface == Interface::Sdk) {
        publisher.client.interface = Interface::Centrifuge(Channels::Plain);
        publisher.client.publish_deadline_ms = Some(REPLY_TIMEOUT.as_millis() as u64);
        // The protocol has neither publishes with keys nor a time to live.
        publisher.many_percent = 0;
        publisher.ttl_percent = 0;
    }
    let ways: &[Channels] = if plan.node.tokens.is_some() {
        &[Channels::Plain, Channels::WithTokens, Channels::ServerSide]
    } else {
        &[Channels::Plain]
    };
    let subscribers = plan.workload.subscribers.iter_mut().skip(2);
    let with_sdk = subscribers.filter(|subscriber| subscriber.client.interface == Interface::Sdk);
    for (rank, subscriber) in with_sdk.enumerate() {
        // Most of the others stay, because only they subscribe to filters.
        if rank > 0 && !random.chance(30) {
            continue;
        }
        subscriber.client.interface = Interface::Centrifuge(random.pick(ways));
        subscriber.subscriptions.retain(|subscription| matches!(subscription.target, Target::Topic(_)));
        for subscription in &mut subscriber.subscriptions {
            subscription.start = StartPlan::New;
            subscription.manual_acks = false;
        }
    }
    for _ in 0..random.range(2..=4) {
        let start_ms = random.range(plan.heal_at_ms / 10..=plan.heal_at_ms - 2_000);
        plan.hostile.push(HostilePlan { start_ms, kind: HostileKind::Centrifuge, seed: random.number() });
    }
}

/// An event stream does not say where the replay of a topic on disk ends, as for a filter. So it has no
/// replay in plans with a store.
pub(super) fn start_streams_with_new_messages(plan: &mut Plan) {
    for subscriber in
        plan.workload.subscribers.iter_mut().filter(|it| it.client.interface == Interface::EventStream)
    {
        subscriber.subscriptions.iter_mut().for_each(|subscription| subscription.start = StartPlan::New);
    }
}
