//! Log of a run: faults and events of the nodes, in the order of simulated time.

use multibeam_node::config::LogFilter;
use multibeam_sim::plan::{ClientFault, ClusterPlan, FaultEvent, NodeFault};
use multibeam_sim::run::{Options, run_plan};

#[test]
fn log_shows_lost_lease_after_fault() {
    let mut plan = multibeam_sim::draw::plain_plan(1, ClusterPlan::with_nodes(3));
    plan.faults = vec![
        (5_000, FaultEvent::Node(NodeFault::CutOff { node: 0, for_ms: 4_000 })),
        (10_000, FaultEvent::Client(ClientFault::Cut { client: 0 })),
    ];
    let plain = run_plan(&plan, Options::default());
    let logged = run_plan(&plan, Options { log: Some(&LogFilter::default()), ..Options::default() });
    assert!(plain.log.is_empty(), "{}", plain.line());
    assert!(plain.failures.is_empty(), "{}", plain.line());
    let log = logged.log.join("\n");
    let (before_fault, after_fault) =
        log.split_once("fault: CutOff { node: 0").expect("a line for the fault");
    assert!(before_fault.lines().any(|line| line.contains("node-a  INFO node started")), "{log}");
    assert!(after_fault.lines().any(|line| line.contains("node-a is without a lease")), "{log}");
    assert!(logged.log.is_sorted_by_key(|line| line[..11].to_owned()), "{log}");
}
