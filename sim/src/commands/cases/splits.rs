//! Production plans lose nothing while their partitions split (P16).
//!
//! Random plans seldom have several changes of one class that all get as far as the switch.

use super::{Case, cases};
use crate::commands::child;
use crate::draw::{self, Feature};
use crate::plan::ClassChange::{MorePartitions, MoreSessionPartitions, OwnClass, Remove, ToDisk};
use crate::plan::{ClassChange, FaultEvent, NodeFault, Plan, PlanKind};

pub(super) const CASES: &[Case] = cases![
    class_is_split_twice_and_removed,
    class_is_split_twice_and_removed_with_full_budgets,
    class_of_sessions_is_split_twice,
    class_moves_to_disk,
    split_survives_the_crash_of_any_node,
];

/// The time of the first change, at which the clients have messages and cursors.
const FIRST_MS: u64 = 5_000;

/// The time between two changes, which is enough for a switch.
const PAUSE_MS: u64 = 3_000;

/// The first suitable production plan with three nodes, with these changes in place of the faults of its
/// nodes. The faults of its clients stay, so that some of them resume with an old cursor.
fn plan(is_suitable: fn(&Plan) -> bool, changes: &[ClassChange]) -> Plan {
    let is_simple = |plan: &Plan| {
        plan.kind() == PlanKind::Production
            && plan.cluster.nodes == 3
            && !plan.cluster.is_slow()
            && plan.lasting.is_empty()
            && plan.routine.is_empty()
    };
    let mut plan =
        (0..).map(draw::plan).find(|plan| is_simple(plan) && is_suitable(plan)).expect("seeds do not end");
    plan.faults.retain(|(_, fault)| matches!(fault, FaultEvent::Client(_)));
    for (at_ms, &change) in (FIRST_MS..).step_by(PAUSE_MS as usize).zip(changes) {
        add(&mut plan, at_ms, NodeFault::Classes { node: 0, topic: 0, change });
    }
    plan
}

fn add(plan: &mut Plan, at_ms: u64, fault: NodeFault) {
    plan.faults.push((at_ms, FaultEvent::Node(fault)));
    plan.faults.sort_by_key(|(at_ms, _)| *at_ms);
}

#[track_caller]
fn assert_passes_and_reaches(plan: &Plan, states: &[&str]) {
    let outcome = child::outcome(plan, None);
    assert!(outcome.failures.is_empty(), "{}", outcome.line());
    for state in states {
        assert!(outcome.rare[*state] > 0, "seed {} has not reached {state}", plan.seed);
    }
}

fn class_is_split_twice_and_removed() {
    let plan = plan(|plan| !plan.is_aged, &[OwnClass, MorePartitions, Remove]);
    assert_passes_and_reaches(&plan, &["classes_switched_again", "class_removed"]);
}

fn class_is_split_twice_and_removed_with_full_budgets() {
    let plan = plan(|plan| plan.is_aged, &[OwnClass, MorePartitions, Remove]);
    assert_passes_and_reaches(&plan, &["classes_switched_again", "class_removed"]);
}

fn class_of_sessions_is_split_twice() {
    let plan = plan(|plan| plan.has_devices && Feature::Mqtt.is_in(plan), &[MoreSessionPartitions; 2]);
    assert_passes_and_reaches(&plan, &["sessions_split", "classes_switched_again"]);
}

fn class_moves_to_disk() {
    let is_in_memory = |plan: &Plan| !plan.is_aged && !plan.class(0).is_on_disk && !plan.class(0).on_connect;
    assert_passes_and_reaches(&plan(is_in_memory, &[ToDisk]), &["class_moved_to_disk"]);
}

/// One of the nodes leads the parent. A plan that its crash has kept from being stored is applied again.
fn split_survives_the_crash_of_any_node() {
    for node in 0..3 {
        let mut plan = plan(|plan| !plan.is_aged, &[]);
        let change = NodeFault::Classes { node: (node + 1) % 3, topic: 0, change: MorePartitions };
        add(&mut plan, FIRST_MS, change);
        add(&mut plan, FIRST_MS + 60, NodeFault::Kill { node, for_ms: 2_000 });
        add(&mut plan, FIRST_MS + 3 * PAUSE_MS, change);
        assert_passes_and_reaches(&plan, &["classes_switched"]);
    }
}
