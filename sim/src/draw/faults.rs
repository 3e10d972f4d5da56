//! Draws the faults of a plan.

use super::Times;

use crate::plan::{
    ClassChange, ClientFault, ClusterPlan, FaultEvent, HOSTILE_HOST, NodeFault, Plan, Workload,
};
use crate::random::Random;

/// Kinds of faults of clients.
const CLIENT_KINDS: usize = 10;

/// Kinds of faults of a node that has no others.
const SINGLE_NODE_KINDS: usize = 4;

/// Kinds of faults of clusters.
const CLUSTER_KINDS: usize = 19;

pub(super) fn faults(
    random: &mut Random,
    workload: &Workload,
    cluster: &ClusterPlan,
    times: Times,
) -> Vec<(u64, FaultEvent)> {
    let mut faults = if cluster.nodes == 1 {
        single_node(random, workload)
    } else {
        let mut faults = several_nodes(random, cluster);
        if random.chance(50) {
            let count = random.length(1..=4);
            faults.extend((0..count).map(|_| {
                let kind = random.length(0..=CLIENT_KINDS - 1);
                FaultEvent::Client(client_fault(random, workload, kind))
            }));
        }
        faults
    };
    let last_ms = times.quiet_ms + times.faults_ms - times.faults_ms / 10;
    let mut faults: Vec<(u64, FaultEvent)> =
        faults.drain(..).map(|fault| (random.range(times.quiet_ms..=last_ms), fault)).collect();
    faults.sort_by_key(|(at, _)| *at);
    faults
}

/// Only some kinds of faults in each plan: some bugs show only when little else happens.
fn kinds(random: &mut Random, of: usize) -> Vec<usize> {
    (0..of).filter(|_| random.chance(35)).collect()
}

fn single_node(random: &mut Random, workload: &Workload) -> Vec<FaultEvent> {
    let kinds = kinds(random, CLIENT_KINDS + SINGLE_NODE_KINDS);
    let mut faults = Vec::new();
    for count in 0..random.length(5..=10) {
        // The first two are of kinds that always have an effect.
        let kind = if count < 2 || kinds.is_empty() { random.pick(&[0, 1]) } else { random.pick(&kinds) };
        let for_ms = random.pick(&[0, 30, 200, 800, 2_000]);
        let node = 0;
        faults.push(match kind.checked_sub(CLIENT_KINDS) {
            None => FaultEvent::Client(client_fault(random, workload, kind)),
            Some(0) => FaultEvent::Node(NodeFault::Kill { node, for_ms }),
            Some(1) => FaultEvent::Node(NodeFault::PowerLoss { node, for_ms }),
            Some(2) => FaultEvent::Node(NodeFault::Stop { node, for_ms: for_ms.min(800) }),
            Some(_) => FaultEvent::Node(NodeFault::NoDescriptors { node, for_ms }),
        });
    }
    faults
}

fn client_fault(random: &mut Random, workload: &Workload, kind: usize) -> ClientFault {
    let publishers = workload.publishers.len();
    let subscribers = workload.subscribers.len();
    let client = random.length(0..=publishers + subscribers - 1);
    let subscriber = random.length(0..=subscribers - 1);
    let host = random.length(0..=HOSTILE_HOST);
    let for_ms = random.pick(&[30, 200, 800, 2_000]);
    match kind {
        0 => ClientFault::Cut { client },
        1 => ClientFault::SlowReader { subscriber, for_ms: random.pick(&[300, 1_000, 2_500]) },
        2 => ClientFault::Partition { host, for_ms },
        3 => ClientFault::PartitionOneWay { host, from_nodes: random.chance(50), for_ms },
        4 => ClientFault::Hold { host, for_ms },
        5 => ClientFault::KillClients { host, for_ms },
        6 => ClientFault::ClientsPowerLoss { host, for_ms: random.pick(&[800, 2_000, 4_000]) },
        7 => ClientFault::StopReading { client, for_ms: random.pick(&[200, 1_000, 3_000]) },
        8 => ClientFault::RestartSubscriber { subscriber, politely: random.chance(50) },
        _ => ClientFault::Flood {
            publisher: random.length(0..=publishers - 1),
            for_ms: random.pick(&[50, 200, 600]),
        },
    }
}

fn several_nodes(random: &mut Random, cluster: &ClusterPlan) -> Vec<FaultEvent> {
    let nodes = cluster.nodes;
    let kinds = kinds(random, CLUSTER_KINDS);
    let mut faults = Vec::new();
    let mut wiped = false;
    for count in 0..random.length(3..=9) {
        let kind =
            if count < 2 || kinds.is_empty() { random.pick(&[0, 4, 5, 9, 10]) } else { random.pick(&kinds) };
        let node = random.length(0..=nodes - 1);
        let other = (node + random.length(1..=nodes - 1)) % nodes;
        let for_ms = random.pick(&[30, 300, 800, 2_000, 4_000]);
        faults.push(FaultEvent::Node(match kind {
            // Often long enough for clients to move to another node.
            0 => NodeFault::CutOff { node, for_ms: random.pick(&[for_ms, for_ms, 9_000]) },
            1 => NodeFault::LinkPartition { a: node, b: other, for_ms },
            2 => NodeFault::LinkOneWay { from: node, to: other, for_ms },
            3 => NodeFault::LinkHold { a: node, b: other, for_ms: for_ms.min(2_000) },
            4 => NodeFault::Kill { node, for_ms },
            5 => NodeFault::PowerLoss { node, for_ms },
            6 => NodeFault::Stop { node, for_ms },
            // Two lost disks may be a lost majority, which can't be repaired.
            7 if !wiped => {
                wiped = true;
                NodeFault::Wipe { node, for_ms: for_ms.min(2_000) }
            }
            8 => NodeFault::RestartAll { power: random.chance(50), for_ms: for_ms.min(800) },
            9 => NodeFault::Pause { node, for_ms: random.pick(&[300, 900, 3_000]) },
            10 => NodeFault::Split { first: random.length(1..=nodes - 1), for_ms },
            11 => NodeFault::SlowLink { a: node, b: other, latency_ms: random.pick(&[60, 150, 400]), for_ms },
            12 => NodeFault::Unreachable { node, for_ms },
            13 => NodeFault::DiskStalls { node, for_ms },
            14 => NodeFault::DiskFails { node, for_ms: for_ms.min(800) },
            15 => NodeFault::NoDescriptors { node, for_ms },
            16 => NodeFault::Stutter {
                node,
                pause_ms: random.pick(&[150, 300, 600]),
                for_ms: random.pick(&[4_000, 9_000]),
            },
            // Long, since it matters only together with another fault.
            17 if random.chance(30) => {
                let leads_to = (other + random.length(1..=nodes - 1)) % nodes;
                NodeFault::StaleName { node, of: other, leads_to, for_ms: 4_000 }
            }
            17 => NodeFault::NameLookups {
                node,
                delay_ms: random.pick(&[None, Some(1_200), Some(3_000)]),
                for_ms: random.pick(&[4_000, 9_000]),
            },
            _ => {
                let change = random.pick(&[ClassChange::OwnClass, ClassChange::MorePartitions]);
                NodeFault::Classes { node, topic: 0, change }
            }
        }));
    }
    faults
}

/// In a third of the plans, a proxy in front of the nodes restarts once or twice.
pub(super) fn add_closes_of_all(plan: &mut Plan, random: &mut Random, times: Times) {
    for _ in 0..random.pick(&[0, 0, 0, 0, 1, 2]) {
        let at_ms = times.quiet_ms + random.range(500..=times.faults_ms - 1_000);
        let for_ms = random.pick(&[0, 100, 500]);
        plan.faults.push((at_ms, FaultEvent::Client(ClientFault::CloseAll { for_ms })));
    }
}

/// Adds faults that concern the messages on disk.
pub(super) fn add_disk_faults(plan: &mut Plan, random: &mut Random) {
    let nodes = plan.cluster.nodes;
    let first_ms = Times::of(&plan.cluster).quiet_ms;
    let is_calm = !plan.has_fault(|fault| matches!(fault, NodeFault::Disaster(_)));
    let keeps_disks = is_calm
        && !plan.has_fault(|fault| matches!(fault, NodeFault::Wipe { .. }))
        && plan.lasting.is_empty()
        && plan.routine.is_empty();
    let node = random.length(0..=nodes - 1);
    let for_ms = random.pick(&[30, 300, 800]);
    let mut faults = Vec::new();
    faults.extend(random.chance(20).then_some(NodeFault::DiskFull { node, for_ms: 2 * for_ms }));
    faults.extend((is_calm && random.chance(20)).then_some(NodeFault::DiskFails { node, for_ms }));
    faults.extend((is_calm && random.chance(50)).then_some(NodeFault::RestartAll { power: true, for_ms }));
    // A damaged block is only repaired while another replica has it.
    if keeps_disks && nodes >= 3 && plan.cluster.replicas >= 2 && random.chance(60) {
        faults.extend((0..3).map(|_| NodeFault::BitsFlip { node, seed: random.number() }));
    }
    for fault in faults {
        let at_ms = random.range(first_ms..=first_ms.max(plan.heal_at_ms - 1_500));
        plan.faults.push((at_ms, FaultEvent::Node(fault)));
    }
}

/// In a quarter of the plans, the disks of some nodes or of all are crowded for some seconds.
pub(super) fn add_crowded_disks(plan: &mut Plan) {
    let random = &mut Random::new(plan.seed, "crowded disks");
    if !random.chance(25) {
        return;
    }
    let nodes = plan.cluster.nodes;
    let times = Times::of(&plan.cluster);
    let first = if random.chance(50) { 0 } else { random.length(0..=nodes - 1) };
    let at_ms = times.quiet_ms + random.range(0..=times.faults_ms / 3);
    let for_ms = random.range(times.faults_ms / 3..=times.faults_ms);
    plan.faults.extend(
        (first..nodes).map(|node| (at_ms, FaultEvent::Node(NodeFault::DiskCrowded { node, for_ms }))),
    );
}
