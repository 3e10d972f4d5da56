//! An ordinary day: default settings, bursts of thousands of messages, subscribers of different speeds, and short reconnects. With
//! `is_rough`, the nodes are also restarted in turn. It has no clients of its own, and [P14](crate::oracles::p14_ordinary_day) judges it.

use super::BEGIN_MS;
use crate::plan::{
    ClassPlan, ClientFault, FaultEvent, Interface, NodeFault, NodeKnobs, Plan, StartPlan, StoreKnobs, Target,
};
use crate::random::Random;
use multibeam_testkit::core::{Class, Storage, built_in_with, catch_all};

/// The most messages of one burst.
const BURST: u64 = 3_000;

/// The time from the stop of one node to that of the next one.
const RESTART_EACH_MS: u64 = 4_000;

pub(super) fn adapt(plan: &mut Plan, is_rough: bool, random: &mut Random) {
    // Half of the days have `storage = "disk"`.
    let storage = random.pick(&[Storage::Memory, Storage::Disk]);
    let classes = built_in_with(Class { storage, ..catch_all() }).iter().map(ClassPlan::of).collect();
    plan.node = NodeKnobs::with_defaults(plan.node.shards, classes);
    plan.node.store = Some(StoreKnobs::with_defaults(random.pick(&[0, 2, 10])));
    let host = &mut plan.host;
    for bytes in [&mut host.rx_bytes, &mut host.tx_bytes, &mut host.relay_bytes, &mut host.link_bytes] {
        *bytes = 65_536;
    }
    host.descriptors = 1024;
    host.disk_fails_percent = 0;
    plan.network.tick_ms = 1;
    adapt_clients(plan, random);
    plan.heal_at_ms = BEGIN_MS + if is_rough { 3 * RESTART_EACH_MS } else { 6_000 };
    plan.faults = reconnects(plan, random);
    for node in (0..plan.cluster.nodes).filter(|_| is_rough) {
        let stop = NodeFault::Stop { node, for_ms: 200 };
        plan.faults.push((BEGIN_MS + node as u64 * RESTART_EACH_MS, FaultEvent::Node(stop)));
    }
    plan.faults.sort_by_key(|(at_ms, _)| *at_ms);
}

fn adapt_clients(plan: &mut Plan, random: &mut Random) {
    let nodes = plan.cluster.nodes;
    plan.workload.publishers.truncate(3);
    for publisher in &mut plan.workload.publishers {
        publisher.ttl_percent = 0;
        publisher.many_percent = 0;
        publisher.body_bytes = publisher.body_bytes.min(200);
        publisher.client.server = random.length(0..=nodes - 1);
        publisher.client.publish_deadline_ms = Some(30_000);
        publisher.client.publish_in_flight_max = 256;
        publisher.client.publish_queue_messages_max = 4 * BURST as usize;
    }
    let bursty = &mut plan.workload.publishers[1];
    bursty.topics.truncate(1);
    bursty.burst = BURST;
    bursty.pause_ms = 5_000;
    plan.workload.subscribers.truncate(4);
    plan.subscribe_with_http(2, Interface::EventStream, random);
    plan.subscribe_with_mqtt_session(3, random);
    for subscriber in &mut plan.workload.subscribers {
        // Only an operator publishes notices.
        subscriber.subscriptions.retain(|subscription| subscription.target != Target::System);
        if subscriber.client.interface == Interface::EventStream {
            // An event stream does not say where the replay of a topic on disk ends.
            subscriber.subscriptions.iter_mut().for_each(|subscription| subscription.start = StartPlan::New);
        }
        subscriber.handle_ms = random.pick(&[0, 0, 1, 2]);
        subscriber.client.server = random.length(0..=nodes - 1);
        subscriber.client.window_bytes = random.pick(&[16_384, 262_144]);
    }
}

/// Each subscriber loses its connection, restarts or pauses once.
fn reconnects(plan: &Plan, random: &mut Random) -> Vec<(u64, FaultEvent)> {
    let of_subscriber = |subscriber| {
        let faults = [
            ClientFault::Cut { client: plan.workload.publishers.len() + subscriber },
            ClientFault::RestartSubscriber { subscriber, politely: true },
            ClientFault::SlowReader { subscriber, for_ms: 2_000 },
        ];
        (random.range(BEGIN_MS..=plan.heal_at_ms - 2_000), FaultEvent::Client(random.pick(&faults)))
    };
    (0..plan.workload.subscribers.len()).map(of_subscriber).collect()
}
