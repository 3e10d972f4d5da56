//! Draws a stress plan: buffers, rings and budgets as small as 2, any number of replicas, and all faults.

use super::cluster::{self, failover_ms};
use super::features::{self, Feature};
use super::{Times, disasters, faults, hostile, interfaces, scenarios, workload};
use crate::clients::scenarios::{devices, journal, rooms};
use crate::plan::{
    ClassChange, ClassPlan, ClusterPlan, FaultEvent, HostKnobs, Interface, LastingKind, Network, NodeFault,
    NodeKnobs, OperatorTask, OverflowPlan, PROBE_PARTITIONS, PROBE_PATTERN, Plan, StartPlan, StoreKnobs,
    SubscriberPlan, Target, USERS_BYTES_SCARCE, class_of,
};
use crate::random::Random;
use multibeam_model::class::{LIVE_PATTERN, OWN_PATTERN};

/// Connections that the operator has at one node at the same time, with those that are just closing.
const OPERATOR_CONNECTIONS: usize = 22;

pub(super) fn draw(seed: u64) -> Plan {
    if let Some(scenario) = scenarios::of(seed) {
        return scenarios::plan(seed, scenario);
    }
    let cluster = Feature::Cluster
        .draw(seed, 60)
        .map_or_else(ClusterPlan::single_node, |mut random| cluster::stressed(&mut random));
    let mut plan = without_features(seed, cluster);
    let times = Times::of(&plan.cluster);
    // The smaller one has room for all well-behaved clients on one shard.
    plan.node.users_bytes_max = Random::new(seed, "users").pick(&[USERS_BYTES_SCARCE, 1 << 30]);
    add_bursts(&mut plan, &mut Random::new(seed, "bursts"));
    features::add_clients(&mut plan);
    faults::add_closes_of_all(&mut plan, &mut Random::new(seed, "close all"), times);
    if let Some(mut random) = Feature::Disaster.draw(seed, 40).filter(|_| plan.cluster.nodes >= 3) {
        disasters::add_any(&mut plan, &mut random);
    }
    if let Some(mut random) = Feature::LastingFaults.draw(seed, 50).filter(|_| plan.cluster.nodes > 1) {
        features::add_lasting_faults(&mut plan, &mut random);
    }
    add_classes(&mut plan, &mut Random::new(seed, "classes"));
    if let Some(mut random) = Feature::Disk.draw(seed, 67) {
        add_store(&mut plan, &mut random);
        faults::add_disk_faults(&mut plan, &mut random);
        add_floors(&mut plan, &mut Random::new(seed, "floors"));
        faults::add_crowded_disks(&mut plan);
        add_late_reader(&mut plan);
    }
    add_further_class_changes(&mut plan, &mut Random::new(seed, "further class changes"));
    make_room(&mut plan);
    plan
}

/// Adds the changes that need a store or a class for sessions, and those of single nodes.
fn add_further_class_changes(plan: &mut Plan, random: &mut Random) {
    if !random.chance(20) {
        return;
    }
    let mut changes = vec![ClassChange::OwnClass, ClassChange::Key, ClassChange::MorePartitions];
    if plan.node.store.is_some() {
        changes.extend([ClassChange::ToDisk; 2]);
    }
    if plan.node.classes.iter().any(|class| class.pattern == OWN_PATTERN) {
        changes.extend([ClassChange::MoreSessionPartitions; 2]);
    }
    super::class_changes::add(plan, &changes, random);
}

pub(super) fn without_features(seed: u64, cluster: ClusterPlan) -> Plan {
    let network = network(&mut Random::new(seed, "network"), &cluster);
    let slow = network.latency_ms_max > 5;
    let workload = workload::workload(&mut Random::new(seed, "workload"), slow);
    let clients = workload.publishers.len() + workload.subscribers.len();
    let times = Times::of(&cluster);
    let mut plan = Plan {
        kernel: hostile::kernel(&mut Random::new(seed, "kernel")),
        host: host(&mut Random::new(seed, "host"), clients, slow),
        network,
        hostile: hostile::clients(seed, times),
        faults: faults::faults(&mut Random::new(seed, "faults"), &workload, &cluster, times),
        workload,
        heal_at_ms: times.quiet_ms + times.faults_ms,
        ..Plan::with_knobs(seed, node(&mut Random::new(seed, "node"), clients, slow), cluster)
    };
    if plan.cluster.nodes > 1 {
        adapt_to_cluster(&mut plan, &mut Random::new(seed, "several nodes"));
    }
    plan
}

/// Leaves out limits that single nodes test, and spreads the clients over the nodes.
fn adapt_to_cluster(plan: &mut Plan, random: &mut Random) {
    // Clusters have a fault of their own for failing disks.
    plan.host.disk_fails_percent = 0;
    plan.host.descriptors = plan.host.descriptors.max(1024);
    if plan.cluster.round_trip_ms > 0 {
        // The simulated network limits the segments on their way, so small ones would leave a long link
        // almost no bandwidth.
        plan.host.link_bytes = 70_000;
    }
    let node = &mut plan.node;
    node.shards = random.pick(&[1, 1, 2]);
    // Clients may hold two connections each.
    node.connections_max = node.connections_max.max(100);
    node.dedup_bytes_max = node.dedup_bytes_max.max(1 << 20);
    let keeps = random.chance(50);
    if keeps {
        node.keep_messages();
    }
    for publisher in &mut plan.workload.publishers {
        publisher.pause_ms *= 4;
        if random.chance(50) {
            publisher.client.publish_deadline_ms = None;
        }
    }
    for client in plan.workload.clients_mut() {
        client.server = random.length(0..=plan.cluster.nodes - 1);
    }
    plan.workload.extra_patience_ms = failover_ms(&plan.cluster);
    if plan.cluster.is_slow() {
        // All MQTT sessions of a shard share this limit. With one slow request at a time, their work would
        // grow faster than it is done.
        plan.node.requests_in_flight_max = plan.node.requests_in_flight_max.max(16);
    }
    if let Some(mut random) = Feature::ClassChanges.draw(plan.seed, 40) {
        use ClassChange::{Key, KeyOrDiscard, MorePartitions, OwnClass};
        // A topic that is discarded begins anew, which the model of retention would take for an eviction.
        let changes = [OwnClass, MorePartitions, Key, if keeps { KeyOrDiscard } else { Key }];
        super::class_changes::add(plan, &changes, &mut random);
    }
}

/// In half of the plans, some classes keep bursts. The others keep none, or no topic would overflow.
fn add_bursts(plan: &mut Plan, random: &mut Random) {
    plan.node.cache_messages_max = random.pick(&[Some(1), Some(4), Some(32), None]);
    if random.chance(50) {
        return;
    }
    for class in &mut plan.node.classes {
        class.burst_ms = random.pick(&[0, 300, 2_000, 300_000]);
    }
}

/// Adds the classes for the topics of the plan's features.
pub(super) fn add_classes(plan: &mut Plan, random: &mut Random) {
    let mut classes = Vec::new();
    if !plan.operator.is_empty() {
        // Its topics retain more than the operator publishes.
        classes.push(ClassPlan::new("operator.*", random.pick(&[1, 2]), 4_096));
        classes.push(ClassPlan::new(LIVE_PATTERN, random.pick(&[1, 3]), 1));
    }
    if plan.has_journal || plan.has_devices || !plan.operator.is_empty() {
        classes.push(ClassPlan::new(OWN_PATTERN, random.pick(&[1, 3, 8]), 1));
    }
    if plan.has_journal {
        classes.push(ClassPlan::new(journal::FILTER, random.pick(&[1, 2]), random.pick(&[1, 3, 50])));
    }
    if plan.has_devices {
        classes.push(ClassPlan::new("plant.{device}.*", 2, if random.chance(20) { 4 } else { 4_096 }));
        classes.push(ClassPlan::new("commands.*", 1, 64));
        classes.push(ClassPlan::new("door.>", 1, 64));
    }
    if plan.has_rooms {
        classes.push(ClassPlan::new("room.*", 2, 64));
        classes.push(ClassPlan::new("$presence.>", 2, random.pick(&[1, 16])));
        classes.push(ClassPlan::new("$connections.>", 2, 256));
    }
    if !plan.lasting.is_empty() {
        classes.push(ClassPlan::new(PROBE_PATTERN, PROBE_PARTITIONS, plan.node.classes[0].messages));
    }
    // The last class takes all topics.
    let last = plan.node.classes.len() - 1;
    plan.node.classes.splice(last..last, classes);
}

fn add_store(plan: &mut Plan, random: &mut Random) {
    let percent = random.pick(&[40, 80, 100]);
    plan.node.classes.iter_mut().for_each(|class| class.is_on_disk = random.chance(percent));
    // The class of the console and the probes exists so that they need no disk.
    for class in plan.node.classes.iter_mut().filter(|class| class.pattern == LIVE_PATTERN) {
        class.is_on_disk = false;
    }
    interfaces::start_streams_with_new_messages(plan);
    plan.node.store = Some(StoreKnobs {
        delay_ms_max: random.pick(&[0, 2, 10]),
        journal_bytes: random.pick(&[4_000, 30_000, 1 << 20]),
        block_bytes: random.pick(&[100, 600, 4_000]),
        flush_interval_ms: random.pick(&[400, 1_500, 10_000]),
        summary_bytes_min: random.pick(&[300, 1 << 20]),
        compaction_bytes: random.pick(&[2_000, 1 << 20]),
        check_interval_ms: random.pick(&[2_000, 1 << 40]),
        topics_max: random.pick(&[Some(2), Some(2), Some(40), None]),
    });
}

/// Lets half of the workload's classes on disk shorten their topics.
fn add_floors(plan: &mut Plan, random: &mut Random) {
    for topic in &plan.workload.topics {
        let class = class_of(&plan.node.classes, topic);
        let class = &mut plan.node.classes[class];
        class.shortens = class.is_on_disk && random.chance(50);
    }
}

/// Lets the topics that crowded disks may shorten keep far more than their floor, and the last subscriber
/// with the SDK read what is left of them.
fn add_late_reader(plan: &mut Plan) {
    let crowded_until = plan.faults.iter().find_map(|(at_ms, fault)| match fault {
        FaultEvent::Node(NodeFault::DiskCrowded { for_ms, .. }) => Some(at_ms + for_ms),
        FaultEvent::Node(_) | FaultEvent::Client(_) => None,
    });
    let Some(until_ms) = crowded_until else { return };
    for class in plan.node.classes.iter_mut().filter(|class| class.shortens) {
        class.messages = 4_096;
        class.bytes = 1 << 20;
        class.age_ms = None;
    }
    plan.workload.publishers[0].body_bytes = plan.workload.publishers[0].body_bytes.max(200);
    let mut others = plan.workload.subscribers.iter_mut().skip(2);
    if let Some(reader) = others.rfind(|subscriber| subscriber.client.interface == Interface::Sdk) {
        reader.start_ms = until_ms.min(plan.heal_at_ms - 500);
        reader.subscriptions.iter_mut().for_each(|subscription| subscription.start = StartPlan::First);
    }
}

/// Raises the limits that the features of a plan could not work with at all, or only at a great cost in
/// processor time.
pub(super) fn make_room(plan: &mut Plan) {
    let has = |feature: Feature| feature.is_in(plan);
    let has_long_handshakes = [
        Feature::Transports,
        Feature::Tokens,
        Feature::Http,
        Feature::Mqtt,
        Feature::Centrifuge,
        Feature::Operator,
    ]
    .into_iter()
    .any(has);
    let has_large_messages = has(Feature::LargeMessages);
    let connections = usize::from(plan.has_journal) * 8
        + usize::from(plan.has_rooms) * rooms::CONNECTIONS
        + usize::from(plan.has_devices) * (devices::CONNECTIONS + 2 * plan.idle_devices)
        + usize::from(has(Feature::Operator)) * OPERATOR_CONNECTIONS;
    let reads_filter = |subscriber: &SubscriberPlan| {
        subscriber.client.interface == Interface::Http
            && subscriber.subscriptions.iter().any(|own| matches!(own.target, Target::Filter(_)))
    };
    let Plan { node, host, workload, .. } = plan;
    // These clients and their topics come in addition to those that the limits were drawn for.
    if connections > 0 {
        node.connections_max += connections;
        host.descriptors += connections;
        host.backlog += connections;
        node.topics_max += if plan.has_devices { 1_024 } else { 160 };
    }
    if plan.has_devices {
        node.users_bytes_max = 1 << 30;
    }
    // QoS 2 and idempotency keys have an effect only while their producers are remembered.
    if plan.has_devices || plan.operator.contains(&OperatorTask::Snapshots) {
        node.dedup_bytes_max = 1 << 26;
    }
    // With steps of a few bytes, a page of history would take longer than its caller waits.
    if workload.subscribers.iter().any(reads_filter) || plan.cluster.round_trip_ms > 0 {
        node.scan_step = 4_096;
    }
    // A shard keeps one of its 256 reply slots for writes, so that a read which hangs can't hide a stalled
    // disk.
    if plan.lasting.iter().any(|step| step.kind == LastingKind::StalledDisk) {
        node.ring_replies += 1;
    }
    if has_long_handshakes {
        // They are ten times as long as a HELLO.
        node.hello_timeout_ms += 700;
        workload.clients_mut().for_each(|client| client.connect_timeout_ms += 500);
        for bytes in [&mut host.rx_bytes, &mut host.tx_bytes, &mut host.relay_bytes, &mut node.send_bytes] {
            *bytes = (*bytes).max(64);
        }
    }
    if has_large_messages {
        make_room_for_large_messages(plan, &mut Random::new(plan.seed, "large messages"));
    }
}

/// Leaves out the limits of a few bytes, with which large messages would take minutes.
fn make_room_for_large_messages(plan: &mut Plan, random: &mut Random) {
    let host = &mut plan.host;
    host.rx_bytes = random.pick(&[20_000, 70_000]);
    host.tx_bytes = random.pick(&[20_000, 70_000]);
    host.relay_bytes = 70_000;
    host.link_bytes = 70_000;
    let node = &mut plan.node;
    node.read_budget = random.pick(&[20_000, 65_536]);
    node.read_chunk = node.read_chunk.max(4096);
    node.send_bytes = random.pick(&[20_000, 65_536]);
    node.stage_bytes = 1 << 20;
    node.connection_work_max = 16_384;
    node.turn_work_max = 98_304;
    node.messages_bytes_max = 1 << 30;
    node.users_bytes_max = 1 << 30;
    for class in node.classes.iter_mut().filter(|class| class.overflow == OverflowPlan::Disconnect) {
        class.bytes = 1 << 20;
    }
}

fn network(random: &mut Random, cluster: &ClusterPlan) -> Network {
    let tick_ms = random.pick(&[1, 1, 2, 5]);
    // The times of a cluster are made for short distances.
    let latencies: &[u64] = if cluster.nodes == 1 { &[1, 2, 5, 20, 40] } else { &[1, 2, 5, 10, 10] };
    let latency_ms_max = random.pick(latencies);
    Network {
        tick_ms,
        latency_ms_min: random.range(0..=latency_ms_max / 2),
        latency_ms_max,
        tcp_capacity: random.length(64..=256),
        refusal_ms: random.range(20..=400),
    }
}

fn node(random: &mut Random, clients: usize, slow: bool) -> NodeKnobs {
    let tiny = random.chance(30);
    let mut bytes = |choices: &[usize]| if tiny { random.pick(choices) } else { random.pick(&choices[1..]) };
    let read_budget = bytes(&[2, 16, 300, 4096, 65_536]);
    let read_chunk = bytes(&[2, 7, 64, 4096, 65_536]);
    let send_bytes = bytes(&[2, 20, 300, 4096, 65_536]);
    let stage_bytes = bytes(&[2, 40, 1000, 1 << 20]);
    let retain: &[u32] = if slow { &[1, 2, 4, 8] } else { &[1, 2, 4, 8, 32] };
    let mut knobs = NodeKnobs {
        shards: random.length(2..=3),
        ring_commands: random.pick(&[1, 1, 2, 4, 64, 1024]),
        ring_replies: random.pick(&[1, 1, 2, 4, 64, 1024]),
        heartbeat_ms: random.range(250..=900),
        hello_timeout_ms: random.range(300..=1200),
        ack_timeout_ms: random.range(1_500..=5_000),
        publish_deadline_ms: random.range(800..=4_000),
        publish_window_bytes: random.pick(&[1024, 4096, 65_536]),
        requests_in_flight_max: random.pick(&[1, 2, 4, 16, 256]),
        dedup_bytes_max: random.pick(&[3_000, 20_000, 1 << 26]),
        scan_step: random.pick(&[16, 64, 4096]),
        cache_messages_max: None,
        connection_work_max: random.pick(&[20, 100, 16_384]),
        turn_work_max: random.pick(&[50, 500, 98_304]),
        topics_max: random.pick(&[96, 1 << 20]),
        messages_bytes_max: random.pick(&[12_000, 40_000, 200_000, 1 << 30]),
        users_bytes_max: 1 << 30,
        classes: workload::classes(random, retain),
        command_batch: random.pick(&[1, 2, 16]),
        read_budget,
        read_chunk,
        accept_budget: random.pick(&[1, 2, 64]),
        send_budget: random.pick(&[1, 2, 256]),
        send_bytes,
        stage_bytes,
        command_budget: random.pick(&[1, 2, 16, 1024]),
        connections_max: random.pick(&[clients + 2, 1000, 1000]),
        refusals_max: random.pick(&[1, 4, 256]),
        linger_bytes_max: random.pick(&[16, 65_536, 65_536]),
        tls: None,
        store: None,
        tokens: None,
        small_fan_out_max: random.pick(&[0, 1, 16]),
        // The few subscribers of a plan then keep a shard busy.
        quiet_delivery_interval_ms: Some(20),
    };
    spare_slow_clients(&mut knobs);
    knobs
}

/// Relaxes limits where a class disconnects slow subscribers; with a few messages of history every client
/// would be too slow.
fn spare_slow_clients(knobs: &mut NodeKnobs) {
    let mut disconnects = false;
    for class in knobs.classes.iter_mut().filter(|class| class.overflow == OverflowPlan::Disconnect) {
        disconnects = true;
        class.messages = class.messages.max(4);
        class.bytes = class.bytes.max(8_192);
        class.age_ms = class.age_ms.filter(|age_ms| *age_ms >= 4_000);
    }
    if disconnects {
        knobs.messages_bytes_max = 1 << 30;
    }
}

fn host(random: &mut Random, clients: usize, slow: bool) -> HostKnobs {
    let small = if slow { 64 } else { 2 };
    HostKnobs {
        rx_bytes: random.pick(&[small, 64, 512, 4096]),
        tx_bytes: random.pick(&[small, 64, 512, 4096]),
        backlog: random.pick(&[4, 128]),
        descriptors: random.pick(&[clients + 2, 1024, 1024]),
        relay_bytes: random.pick(&[if slow { 64 } else { 16 }, 64, 256, 1024]),
        nap_permille: random.pick(&[0, 0, 1, 10]),
        slow_shard: random.pick(&[None, Some(0), Some(1)]),
        slow_ms: random.pick(&[2, 10, 30]),
        disk_fails_percent: random.pick(&[0, 0, 30]),
        clock_base_us: random.pick(&[0, 1 << 44, (u64::from(u32::MAX) - 100) * 16_384]),
        clock_rate_ppm: 1_000_000,
        link_bytes: random.pick(&[40, 1_000, 70_000]),
    }
}
