//! A cluster keeps serving while name servers, disks or nodes are slow.

use super::{Case, cases};
use crate::plan::ClusterPlan;
use crate::plan::{ClassChange, Disaster, FaultEvent, NodeFault, Plan};
use crate::run::{Options, run_plan};
use multibeam_node::config::LogFilter;

pub(super) const CASES: &[Case] = cases![
    links_are_opened_again_while_the_name_server_is_dead,
    restarted_node_joins_although_its_first_look_ups_take_seconds,
    name_that_moves_is_followed,
    pause_of_all_nodes_closes_no_link,
    node_that_stutters_is_found_to_be_slow,
    voter_with_stalled_disk_keeps_its_lease,
    node_that_has_not_joined_again_loses_its_data_links_by_a_revocation,
];

/// Three voters with only these faults.
fn plan(faults: impl IntoIterator<Item = (u64, NodeFault)>) -> Plan {
    let mut plan = crate::draw::plain_plan(2, ClusterPlan::with_nodes(3));
    plan.node.keep_messages();
    plan.host.slow_shard = None;
    plan.kernel.clear();
    plan.heal_at_ms = 12_000;
    plan.faults = faults.into_iter().map(|(at_ms, fault)| (at_ms, FaultEvent::Node(fault))).collect();
    plan
}

/// The log from the last fault until the faults end.
fn log_during_faults(plan: &Plan) -> String {
    let outcome = run_plan(plan, Options { log: Some(&LogFilter::default()), ..Options::default() });
    assert!(outcome.failures.is_empty(), "{}", outcome.line());
    let log = outcome.log.join("\n");
    let (during, _) = log.split_once("healed").expect("a line for the end of the faults");
    during.rsplit_once("fault: ").expect("a line for the fault").1.to_owned()
}

fn look_ups(delay_ms: Option<u64>) -> impl Iterator<Item = (u64, NodeFault)> {
    (0..3).map(move |node| (4_000, NodeFault::NameLookups { node, delay_ms, for_ms: 60_000 }))
}

fn links_are_opened_again_while_the_name_server_is_dead() {
    let plan = plan(look_ups(None).chain([(5_000, NodeFault::CutOff { node: 0, for_ms: 2_000 })]));
    let log = log_during_faults(&plan);
    assert!(log.contains("member joined"), "{log}");
}

fn restarted_node_joins_although_its_first_look_ups_take_seconds() {
    let kill = (5_000, NodeFault::Kill { node: 0, for_ms: 100 });
    let log = log_during_faults(&plan(look_ups(Some(3_000)).chain([kill])));
    assert!(log.contains("member joined"), "{log}");
}

/// Its former address leads to the node that dials, or to the third one.
fn name_that_moves_is_followed() {
    for leads_to in [0, 1] {
        let mut plan = plan([
            (4_000, NodeFault::StaleName { node: 0, of: 2, leads_to, for_ms: 4_000 }),
            (4_500, NodeFault::Kill { node: 2, for_ms: 2_000 }),
        ]);
        plan.heal_at_ms = 11_000;
        let log = log_during_faults(&plan);
        let moves = log.split("host name resolves to a new address").collect::<Vec<_>>();
        let is_link =
            |line: &str| line.contains("link established") && line.contains("node-c:7500 dialled=true");
        assert_eq!(moves.len(), 3, "{leads_to}:\n{log}");
        assert!(moves[2].lines().any(is_link), "{leads_to}:\n{log}");
    }
}

fn pause_of_all_nodes_closes_no_link() {
    let plan = plan((0..3).map(|node| (5_000, NodeFault::Pause { node, for_ms: 600 })));
    let log = log_during_faults(&plan);
    assert!(!log.contains("link closed"), "{log}");
    assert!(!log.contains("link down"), "{log}");
}

/// Each leader reports it once, and it reports none of them.
fn node_that_stutters_is_found_to_be_slow() {
    let mut plan = plan([(4_000, NodeFault::Stutter { node: 0, pause_ms: 200, for_ms: 60_000 })]);
    plan.network.latency_ms_max = plan.network.latency_ms_max.min(2);
    let log = log_during_faults(&plan);
    let found: Vec<&str> = log.lines().filter(|line| line.contains("replica is slow")).collect();
    assert!((1..=2).contains(&found.len()), "{log}");
    assert!(found.iter().all(|line| line.contains("node-a:")), "{log}");
}

/// The metadata changes meanwhile.
fn voter_with_stalled_disk_keeps_its_lease() {
    let mut complete_runs = 0;
    for node in 0..3 {
        let other = (node + 1) % 3;
        let mut plan = plan([
            (5_000, NodeFault::DiskStalls { node, for_ms: 3_000 }),
            (5_300, NodeFault::Classes { node: other, topic: 0, change: ClassChange::OwnClass }),
            (7_000, NodeFault::Classes { node: other, topic: 0, change: ClassChange::MorePartitions }),
        ]);
        plan.heal_at_ms = 9_000;
        let outcome = run_plan(&plan, Options { log: Some(&LogFilter::default()), ..Options::default() });
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
        let log = outcome.log.join("\n");
        let (_, stalled) = log.split_once("fault: DiskStalls").expect("a line for the fault");
        let (stalled, _) = stalled.split_once("healed").expect("a line for the end of the faults");
        // Each of the three nodes logs each change.
        let changes = stalled.matches("topic classes changed").count() / 3;
        assert!(changes >= 1, "{log}");
        complete_runs += usize::from(changes >= 2);
        assert!(!stalled.contains("lease lost"), "node {node}:\n{log}");
    }
    // In one run, the stalled node is the controller. It holds up the first change, so the second one may be
    // refused.
    assert!(complete_runs >= 2, "a voter that is not the controller has held up a change");
}

/// Only members are asked to confirm a revocation. The node has its links back 300 ms before it joins, and
/// must not get newer messages on them (P13).
fn node_that_has_not_joined_again_loses_its_data_links_by_a_revocation() {
    let closes = |revoked_ms: u64| {
        let pause = (5_000, NodeFault::Pause { node: 2, for_ms: 2_000 });
        let revocation = (revoked_ms, NodeFault::Disaster(Disaster::Revoke { node: 0 }));
        log_during_faults(&plan([pause, revocation])).contains("may have missed a revocation")
    };
    assert!(closes(7_200));
    assert!(!closes(9_000), "a member has lost its links");
}
