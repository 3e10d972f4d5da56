//! Draws the plans of the scenarios: healthy clusters with one mild fault, so that their oracles can demand
//! more.

use super::{features, kind_of, stress};
use crate::clients::scenarios::neighbour::FLOODS_AT_MS;
use crate::clients::scenarios::{BEGIN_MS, groups};
use crate::clients::workload::CONNECTS_MAX;
use crate::plan::{
    ClassPlan, ClusterPlan, FaultEvent, Flood, HostileKind, HostilePlan, NodeFault, Plan, PlanKind, Scenario,
    ScenarioKind, StoreKnobs, TokenKnobs, USERS_BYTES_SCARCE,
};
use crate::random::Random;
use multibeam_model::class::{LIVE_PATTERN, OWN_PATTERN};

/// The share of the stress plans that have a scenario.
const PERCENT: u64 = 10;
const DISK_DELAY_MS_MAX: u64 = 20;

/// The scenario of a stress plan, if it has one.
pub(super) fn of(seed: u64) -> Option<Scenario> {
    use ScenarioKind::{Broadcast, Groups, Neighbour, Readiness, Reload, Rooms, Stations, Storm};
    let random = &mut Random::new(seed, "has scenario");
    let scenario_kind = random.pick(&[
        Storm, Storm, Groups, Groups, Rooms, Rooms, Reload, Readiness, Stations, Broadcast, Neighbour,
        Neighbour, Neighbour, Neighbour,
    ]);
    let is_rough = random.chance(50) && !matches!(scenario_kind, Readiness | Stations | Broadcast);
    random.chance(PERCENT).then_some(Scenario { scenario_kind, is_rough })
}

/// The seeds whose plans have this scenario.
pub fn seeds_of(scenario: Scenario) -> impl Iterator<Item = u64> {
    (0..).filter(move |seed| kind_of(*seed) == PlanKind::Stress && of(*seed) == Some(scenario))
}

pub(super) fn plan(seed: u64, scenario: Scenario) -> Plan {
    let random = &mut Random::new(seed, "scenario");
    let (cluster, own_partitions) = if scenario.scenario_kind == ScenarioKind::Readiness {
        (ClusterPlan { replicas: 1, ..ClusterPlan::with_nodes(5) }, 1)
    } else {
        (ClusterPlan::with_nodes(3), 2)
    };
    let mut plan = stress::without_features(seed, cluster);
    plan.scenario = Some(scenario);
    calm_down(&mut plan);
    let last = plan.node.classes.len() - 1;
    let own = [
        ClassPlan::new(OWN_PATTERN, own_partitions, 1),
        ClassPlan::new(groups::PATTERN, groups::PARTITIONS, 4096),
    ];
    plan.node.classes.splice(last..last, own);
    plan.faults = vec![(BEGIN_MS + random.range(1_500..=2_500), FaultEvent::Node(fault(scenario, random)))];
    plan.heal_at_ms = BEGIN_MS + 6_000;
    match scenario.scenario_kind {
        ScenarioKind::Neighbour => add_floods(&mut plan, scenario.is_rough, random),
        ScenarioKind::Broadcast => slow_down_sends(&mut plan),
        ScenarioKind::Rooms => {
            plan.has_rooms = true;
            features::add_tokens(&mut plan, random);
            stress::add_classes(&mut plan, random);
            stress::make_room(&mut plan);
        }
        ScenarioKind::Storm
        | ScenarioKind::Groups
        | ScenarioKind::Reload
        | ScenarioKind::Readiness
        | ScenarioKind::Stations => {}
    }
    plan
}

/// Removes all that could delay or disconnect the clients of a scenario.
fn calm_down(plan: &mut Plan) {
    plan.kernel.clear();
    plan.hostile.clear();
    let Plan { host, network, node, workload, .. } = plan;
    host.slow_shard = None;
    host.backlog = 1024;
    for bytes in [&mut host.rx_bytes, &mut host.tx_bytes, &mut host.relay_bytes, &mut host.link_bytes] {
        *bytes = 4096;
    }
    network.tcp_capacity = network.tcp_capacity.max(4 * CONNECTS_MAX);
    network.latency_ms_max = network.latency_ms_max.min(5);
    network.latency_ms_min = network.latency_ms_min.min(network.latency_ms_max);
    node.keep_messages();
    node.connections_max = 1000;
    node.hello_timeout_ms = 4_000;
    node.heartbeat_ms = 2_000;
    node.ack_timeout_ms = 5_000;
    workload.subscribers.truncate(2);
    for subscriber in &mut workload.subscribers {
        // They have to read all that is published during the scenario, since nothing is evicted.
        subscriber.handle_ms = 0;
        subscriber.client.window_bytes = subscriber.client.window_bytes.max(16_384);
    }
}

fn fault(scenario: Scenario, random: &mut Random) -> NodeFault {
    match scenario.scenario_kind {
        // Neither of these nodes has a vote.
        ScenarioKind::Readiness => NodeFault::LinkPartition { a: 3, b: 4, for_ms: 3_400 },
        // A slower link would hide the time that a broadcast takes.
        ScenarioKind::Broadcast => NodeFault::SlowLink { a: 0, b: 1, latency_ms: 3, for_ms: 1_000 },
        ScenarioKind::Groups | ScenarioKind::Rooms | ScenarioKind::Reload if scenario.is_rough => {
            NodeFault::Kill { node: random.length(0..=2), for_ms: 2_500 }
        }
        ScenarioKind::Storm
        | ScenarioKind::Groups
        | ScenarioKind::Rooms
        | ScenarioKind::Reload
        | ScenarioKind::Stations
        | ScenarioKind::Neighbour => NodeFault::SlowLink { a: 0, b: 1, latency_ms: 20, for_ms: 1_000 },
    }
}

/// Adds the floods, and limits that they reach.
fn add_floods(plan: &mut Plan, is_rough: bool, random: &mut Random) {
    let has_disk = random.chance(50);
    for of_disk in Flood::OF_DISK {
        let kind = HostileKind::Flood(if has_disk { *of_disk } else { random.pick(Flood::ALL) });
        plan.hostile.push(HostilePlan { start_ms: FLOODS_AT_MS, kind, seed: random.number() });
    }
    remove_bottlenecks(plan);
    let node = &mut plan.node;
    node.tokens = is_rough.then_some(TokenKnobs { lifetime_s: 3600 });
    node.connections_max = 32;
    node.topics_max = 256;
    node.messages_bytes_max = 400_000;
    // With a single spare socket, the floods would fill the kernel's queue faster than any node can empty it.
    node.refusals_max = 32;
    // Displaced connections free their memory only when they are closed, so what the neighbour asks for at
    // once has to fit into the reserve.
    node.users_bytes_max = 2 * USERS_BYTES_SCARCE;
    node.turn_work_max = 2_000;
    node.connection_work_max = 500;
    if has_disk {
        node.store = Some(StoreKnobs::with_defaults(DISK_DELAY_MS_MAX));
        node.classes.iter_mut().for_each(|class| class.is_on_disk = class.pattern != LIVE_PATTERN);
        node.publish_window_bytes = 65_536;
        node.connections_max = 64;
    }
    plan.has_departure = true;
    if has_disk && random.chance(30) {
        flood_with_large_messages(plan);
    }
}

/// Replaces the floods by one of large messages, at a node with enough memory to queue a second of writes.
fn flood_with_large_messages(plan: &mut Plan) {
    plan.hostile.truncate(1);
    plan.hostile[0].kind = HostileKind::Flood(Flood::LargeMessages);
    plan.host.rx_bytes = 70_000;
    plan.host.relay_bytes = 70_000;
    plan.host.link_bytes = 70_000;
    plan.node.shards = 2;
    plan.node.messages_bytes_max = 256 << 20;
    plan.node.users_bytes_max = 256 << 20;
}

/// Lets a shard send to one connection in each millisecond.
fn slow_down_sends(plan: &mut Plan) {
    remove_bottlenecks(plan);
    plan.network.latency_ms_min = 1;
    plan.network.latency_ms_max = 1;
    plan.host.descriptors = 1024;
    let node = &mut plan.node;
    node.shards = 2;
    node.send_budget = 1;
    node.small_fan_out_max = 16;
    node.turn_work_max = 98_304;
    node.connection_work_max = 16_384;
    node.users_bytes_max = 1 << 30;
}

/// Lets each turn take a millisecond. With a few bytes or commands for each turn, everybody would be slow
/// without a flood too.
fn remove_bottlenecks(plan: &mut Plan) {
    plan.host.nap_permille = 1000;
    plan.network.tick_ms = 1;
    plan.network.tcp_capacity = 256;
    let node = &mut plan.node;
    node.read_budget = 65_536;
    node.read_chunk = 4096;
    node.send_bytes = 65_536;
    node.stage_bytes = 1 << 20;
    node.accept_budget = 64;
    node.send_budget = 256;
    node.command_budget = 1024;
    node.ring_commands = 64;
    node.ring_replies = 64;
    node.requests_in_flight_max = 256;
    node.scan_step = 4096;
}
