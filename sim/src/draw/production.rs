//! Draws a production plan: the settings that users run, three replicas, and the faults that the guarantees
//! promise to survive. Some have a standalone node instead.

use super::cluster::{self, failover_ms};
use super::features::{self, Feature};
use super::{Times, class_changes, disasters, faults, hostile, interfaces, workload};
use crate::plan::{
    ClassChange, ClientFault, ClientKnobs, FaultEvent, Interface, Network, NodeFault, Plan, Procedure,
    PublisherPlan, Settings, Target, Workload, aged,
};
use crate::random::Random;

/// The configurations in `deploy/`.
const DEPLOYED: [(&str, &str); 3] = [
    ("deploy/cluster.toml", include_str!("../../../deploy/cluster.toml")),
    ("deploy/compose/multibeam.toml", include_str!("../../../deploy/compose/multibeam.toml")),
    ("deploy/multibeam.toml", include_str!("../../../deploy/multibeam.toml")),
];
const KUBERNETES: &str = include_str!("../../../deploy/kubernetes.yaml");
/// What a healthy Linux kernel does too.
const ORDINARY_KERNEL_FAULTS: [&str; 8] = [
    "ShortRead",
    "ShortWrite",
    "Preempted",
    "LessCapacity",
    "FewEdges",
    "Interrupted",
    "SpuriousEdge",
    "StaleEdge",
];
/// The most messages of one burst. That is three times what a topic retains by its count.
const BURST_MESSAGES_MAX: u64 = 3_000;
/// About what a stored message takes beside its body.
const MESSAGE_OVERHEAD_BYTES: u64 = 100;

pub(super) fn draw(seed: u64) -> Plan {
    let random = &mut Random::new(seed, "production");
    let nodes = random.pick(&[3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5, 5, 5, 9]);
    let settings = settings(random);
    if Feature::Cluster.draw(seed, 85).is_none() {
        return standalone(seed, random);
    }
    let is_on_disk = random.chance(60);
    // The default is the number of cores.
    let shards = if nodes == 3 { random.pick(&[1, 1, 2, 2, 2, 4, 4, 8]) } else { random.pick(&[1, 1, 2]) };
    let is_aged = shards <= aged::SHARDS_MAX && nodes <= 5 && Feature::Age.draw(seed, 25).is_some();
    let mut settings = if is_aged { aged::settings() } else { settings };
    if !is_on_disk {
        settings.set("the plan", "storage", "memory");
    } else if is_aged || random.chance(15) {
        // These classes refuse. The bursts of an aged plan are shorter than its faults, and a class that
        // shortens would free messages with QoS 0 meanwhile.
        settings.set("the plan", "storage", "disk");
    }
    settings.set("the plan", "shards", &shards.to_string());
    let mut plan = Plan { is_aged, ..Plan::with_settings(seed, settings, nodes) };
    add_machines(&mut plan, random);
    add_workload(&mut plan, random);
    add_faults(&mut plan, is_on_disk, random);
    plan
}

/// A node with default settings and without a cluster. It gets messages of each QoS, loses its power, and
/// often has a disk that fills, or other classes after a start.
fn standalone(seed: u64, random: &mut Random) -> Plan {
    let mut settings = Settings::default();
    settings.set("the plan", "shards", random.pick(&["1", "2", "2", "4"]));
    let mut plan = Plan::with_settings(seed, settings, 1);
    add_network_and_kernel(&mut plan, random);
    add_workload(&mut plan, random);
    interfaces::add_mixed_qos(&mut plan, random);
    let times = Times::of(&plan.cluster);
    let node = 0;
    let mut faults = Vec::new();
    plan.edits_classes = random.chance(50);
    for _ in 0..random.range(2..=3) {
        let at_ms = times.quiet_ms + random.range(500..=times.faults_ms - 1_000);
        if plan.edits_classes {
            use ClassChange::{MorePartitions, MoreSessionPartitions, OwnClass};
            let change = random.pick(&[OwnClass, MorePartitions, MoreSessionPartitions]);
            faults.push((at_ms - 1, NodeFault::Classes { node, topic: random.length(0..=99), change }));
        }
        faults.push((at_ms, NodeFault::PowerLoss { node, for_ms: random.pick(&[0, 200, 800]) }));
    }
    plan.faults.extend(faults.into_iter().map(|(at_ms, fault)| (at_ms, FaultEvent::Node(fault))));
    faults::add_disk_faults(&mut plan, random);
    faults::add_crowded_disks(&mut plan);
    plan
}

/// The defaults in half of the plans, and otherwise one of the files.
fn settings(random: &mut Random) -> Settings {
    if random.chance(50) {
        return Settings::default();
    }
    let parsed = match DEPLOYED.get(random.length(0..=DEPLOYED.len())) {
        Some((name, text)) => Settings::parse(name, text),
        None => {
            // The configuration is the only indented text in the first document of the manifest.
            let lines = KUBERNETES
                .lines()
                .take_while(|line| *line != "---")
                .filter_map(|line| line.strip_prefix("    "));
            Settings::parse("deploy/kubernetes.yaml", &lines.collect::<Vec<_>>().join("\n"))
        }
    };
    parsed.unwrap_or_else(|error| panic!("{error:#}"))
}

fn add_machines(plan: &mut Plan, random: &mut Random) {
    plan.cluster = cluster::machines(plan.cluster.clone(), random);
    plan.workload.extra_patience_ms = failover_ms(&plan.cluster);
    if plan.cluster.sync_ms == 0 {
        plan.cluster.sync_ms = random.pick(&[0, 2, 10]);
    }
    add_network_and_kernel(plan, random);
}

fn add_network_and_kernel(plan: &mut Plan, random: &mut Random) {
    let latency_ms_max = random.pick(&[1, 2, 5, 10]);
    plan.network = Network {
        tick_ms: random.pick(&[1, 2, 2]),
        latency_ms_min: random.range(0..=latency_ms_max / 2),
        latency_ms_max,
        refusal_ms: random.range(20..=400),
        ..plan.network
    };
    plan.kernel = hostile::kernel(random);
    plan.kernel.retain(|(name, _)| ORDINARY_KERNEL_FAULTS.contains(&name.as_str()));
}

fn add_workload(plan: &mut Plan, random: &mut Random) {
    let nodes = plan.cluster.nodes;
    // With `storage = "memory"`, only the inboxes of users are on disk, so the workload needs one.
    let has_inbox = |workload: &Workload| workload.topics.iter().any(|topic| topic.starts_with("user."));
    let workload = std::iter::repeat_with(|| workload::workload(random, false)).find(has_inbox);
    plan.workload = Workload {
        extra_patience_ms: plan.workload.extra_patience_ms,
        ..workload.expect("the draws do not end")
    };
    for client in plan.workload.clients_mut() {
        *client = ClientKnobs::with_defaults(random.length(0..=nodes - 1));
    }
    plan.workload.publishers.iter_mut().for_each(|publisher| publisher.pause_ms *= 4);
    // By default, only the operator's notices reach the system subscription, and the operator checks those
    // itself.
    for subscriber in &mut plan.workload.subscribers {
        subscriber.subscriptions.retain(|subscription| subscription.target != Target::System);
    }
    let times = Times::of(&plan.cluster);
    plan.heal_at_ms = times.quiet_ms + times.faults_ms;
    plan.hostile = hostile::clients(plan.seed, times);
    plan.faults = faults::faults(random, &plan.workload, &plan.cluster, times);
    features::add_clients(plan);
    interfaces::start_streams_with_new_messages(plan);
    // Those clients wait a random time up to this limit after each failure, whereas the SDK begins with short
    // pauses.
    plan.workload
        .clients_mut()
        .filter(|client| client.interface != Interface::Sdk)
        .for_each(|client| client.backoff_ms_max = 1_000);
    if plan.is_aged {
        keep_users_small(&mut plan.workload);
        keep_floods_small(plan);
    } else if random.chance(15) {
        add_bursts(plan);
    }
}

/// Slows the heaviest publishers down until the workload fits beside the meters of an aged plan.
///
/// The oracles allow no loss for the workload, because old messages of the largest user are evicted first.
/// With more traffic, one of its publishers would become that user, and a slow subscriber would rightly miss
/// its old messages.
fn keep_users_small(workload: &mut Workload) {
    let rate = |publisher: &PublisherPlan| {
        let messages_per_burst = publisher.burst.div_ceil(2);
        messages_per_burst * (publisher.body_bytes as u64 + MESSAGE_OVERHEAD_BYTES) * 1_000
            / publisher.pause_ms
    };
    while workload.publishers.iter().map(rate).sum::<u64>() > aged::WORKLOAD_BYTES_PER_SECOND_MAX {
        let heaviest = workload.publishers.iter_mut().max_by_key(|publisher| rate(publisher));
        heaviest.expect("the sum is not zero").pause_ms *= 2;
    }
}

/// Ends the floods of an aged plan once they have sent what the whole workload may send in two seconds, for
/// the same reason. A flood sends a burst each millisecond.
fn keep_floods_small(plan: &mut Plan) {
    for (_, fault) in &mut plan.faults {
        if let FaultEvent::Client(ClientFault::Flood { publisher, for_ms }) = fault {
            let PublisherPlan { burst, body_bytes, .. } = plan.workload.publishers[*publisher];
            let burst_bytes = burst.div_ceil(2) * (body_bytes as u64 + MESSAGE_OVERHEAD_BYTES);
            *for_ms = (2 * aged::WORKLOAD_BYTES_PER_SECOND_MAX).div_ceil(burst_bytes).min(*for_ms);
        }
    }
}

/// Lets the last publisher with the SDK send thousands of small messages at once to one topic.
fn add_bursts(plan: &mut Plan) {
    let mut publishers = plan.workload.publishers.iter_mut().skip(1);
    let Some(bursty) = publishers.rfind(|publisher| publisher.client.interface == Interface::Sdk) else {
        return;
    };
    bursty.topics.truncate(1);
    bursty.burst = BURST_MESSAGES_MAX;
    bursty.pause_ms = 10_000;
    bursty.body_bytes = 100;
    bursty.large_percent = 0;
    bursty.many_percent = 0;
    bursty.ttl_percent = 0;
    // The application has to let its client queue the bursts of an outage.
    bursty.client.publish_queue_messages_max = 20 * BURST_MESSAGES_MAX as usize;
    bursty.client.publish_deadline_ms = Some(60_000);
    plan.workload
        .subscribers
        .iter_mut()
        .for_each(|subscriber| subscriber.handle_ms = subscriber.handle_ms.min(2));
}

fn add_faults(plan: &mut Plan, is_on_disk: bool, random: &mut Random) {
    faults::add_closes_of_all(plan, random, Times::of(&plan.cluster));
    if let Some(mut random) = Feature::Disaster.draw(plan.seed, 20) {
        disasters::add_survivable(plan, &mut random);
    }
    if let Some(mut random) = Feature::LastingFaults.draw(plan.seed, 50) {
        features::add_lasting_faults(plan, &mut random);
    } else if plan.cluster.nodes == 3 && random.chance(50) {
        plan.routine = (0..2).map(|_| procedure(is_on_disk, random)).collect();
        // The host of the foreign node runs only the duplicate.
        plan.cluster.foreign_node = plan.routine.iter().any(|it| matches!(it, Procedure::Duplicate { .. }));
    }
    faults::add_disk_faults(plan, random);
    if !plan.is_aged {
        faults::add_crowded_disks(plan);
    }
    if let Some(mut random) = Feature::ClassChanges.draw(plan.seed, 50) {
        use ClassChange::{Key, MorePartitions, MoreSessionPartitions, OwnClass, ToDisk};
        // The model of an aged plan has to know which topics the budget for memory evicts.
        let to_disk = if plan.is_aged { Key } else { ToDisk };
        class_changes::add(
            plan,
            &[OwnClass, MorePartitions, Key, MoreSessionPartitions, to_disk],
            &mut random,
        );
    }
}

/// A procedure for a cluster of three nodes.
fn procedure(is_on_disk: bool, random: &mut Random) -> Procedure {
    let node = random.length(0..=2);
    match random.range(0..=6) {
        0 if is_on_disk => {
            Procedure::StopAll { first: node, in_turn: random.chance(60), missing: random.length(0..=2) }
        }
        0 | 1 => Procedure::RollingRestart { first: node },
        2 => Procedure::ReplaceAll { first: node, is_orderly: random.chance(50) },
        3 => Procedure::Drain { node },
        4 => Procedure::Duplicate { node, with_disk: random.chance(50) },
        5 => Procedure::FillDisk { node },
        _ => Procedure::StallDisk { node, only_messages: false },
    }
}
