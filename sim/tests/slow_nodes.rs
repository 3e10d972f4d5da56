//! A cluster keeps serving while name servers or nodes are slow.

use multibeam_sim::cluster::plan::ClusterPlan;
use multibeam_sim::plan::{FaultEvent, NodeFault, Plan};
use multibeam_sim::run::{Options, run_plan};
use tracing::Level;

/// Three voters with only these faults.
fn plan(faults: impl IntoIterator<Item = (u64, NodeFault)>) -> Plan {
    let mut plan = Plan::of(2);
    plan.cluster = ClusterPlan {
        nodes: 3,
        first_voters: 3,
        start_ms: vec![0; 3],
        rates_ppm: vec![1_000_000; 3],
        voters: 3,
        replicas: 3,
        ..ClusterPlan::single_node()
    };
    plan.host.disk_fails_percent = 0;
    plan.host.slow_shard = None;
    plan.kernel.clear();
    plan.heal_at_ms = 12_000;
    plan.faults = faults.into_iter().map(|(at_ms, fault)| (at_ms, FaultEvent::Node(fault))).collect();
    plan
}

/// The log from the last fault until the faults end.
fn log_during_faults(plan: &Plan) -> String {
    let outcome = run_plan(plan, Options { log_level: Some(Level::INFO), ..Options::default() });
    assert!(outcome.failures.is_empty(), "{}", outcome.line());
    let log = outcome.log.join("\n");
    let (during, _) = log.split_once("healed").expect("a line for the end of the faults");
    during.rsplit_once("fault: ").expect("a line for the fault").1.to_owned()
}

fn look_ups(delay_ms: Option<u64>) -> impl Iterator<Item = (u64, NodeFault)> {
    (0..3).map(move |node| (4_000, NodeFault::NameLookups { node, delay_ms, for_ms: 60_000 }))
}

#[test]
fn links_are_opened_again_while_the_name_server_is_dead() {
    let cut_off = (5_000, NodeFault::CutOff { node: 0, for_ms: 2_000 });
    let log = log_during_faults(&plan(look_ups(None).chain([cut_off])));
    assert!(log.contains("member removed") && log.contains("member joined"), "{log}");
}

#[test]
fn restarted_node_joins_although_its_first_look_ups_take_seconds() {
    let kill = (5_000, NodeFault::Kill { node: 0, for_ms: 100 });
    let log = log_during_faults(&plan(look_ups(Some(3_000)).chain([kill])));
    assert!(log.contains("member joined"), "{log}");
}
