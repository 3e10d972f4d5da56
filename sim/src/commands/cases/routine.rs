//! Production plans survive bursts and routine operation, and their oracle detects a burst that is evicted.

use super::{Case, cases};
use crate::draw;
use crate::plan::{NodeKnobs, Plan, PlanKind, Procedure, StoreKnobs};
use crate::run::{Options, run_plan};
use multibeam_model::mutations::Mutation;

pub(super) const CASES: &[Case] = cases![
    bursts_cause_no_gap,
    duplicate_of_a_node_does_no_harm,
    replaced_machines_lose_no_message,
    other_nodes_take_over_from_a_file_of_messages_that_hangs
];

/// Plans that are tried for a mutation.
const PLANS_MAX: usize = 8;

fn production_plans(is_suitable: impl Fn(&Plan) -> bool) -> impl Iterator<Item = Plan> {
    (0..)
        .filter(|seed| draw::kind_of(*seed) == PlanKind::Production)
        .map(draw::plan)
        .filter(move |plan| is_suitable(plan))
}

#[track_caller]
fn assert_passes(plan: &Plan) {
    let outcome = run_plan(plan, Options::default());
    assert!(outcome.failures.is_empty(), "{}", outcome.line());
}

fn first_plan_with(is_wanted: fn(&Procedure) -> bool) -> Plan {
    production_plans(|plan| plan.routine.iter().any(is_wanted)).next().expect("seeds do not end")
}

fn bursts_cause_no_gap() {
    let has_burst_in_memory = |plan: &Plan| {
        let mut publishers = plan.workload.publishers.iter();
        publishers.any(|publisher| publisher.burst > 1_000 && !plan.class(publisher.topics[0]).is_on_disk)
    };
    let plans: Vec<Plan> = production_plans(has_burst_in_memory).take(PLANS_MAX).collect();
    assert_passes(&plans[0]);
    let options = Options { mutation: Some(Mutation::BurstEvicted), ..Options::default() };
    let is_detected = plans.iter().any(|plan| !run_plan(plan, options).failures.is_empty());
    assert!(is_detected, "the eviction of a burst was not detected");
}

fn duplicate_of_a_node_does_no_harm() {
    assert_passes(&first_plan_with(|procedure| matches!(procedure, Procedure::Duplicate { .. })));
}

fn replaced_machines_lose_no_message() {
    assert_passes(&first_plan_with(|procedure| matches!(procedure, Procedure::ReplaceAll { .. })));
}

/// Writes go on until too many wait for the flush. With the default size of the journal, the load of a run
/// would never get there.
fn other_nodes_take_over_from_a_file_of_messages_that_hangs() {
    let is_suitable =
        |plan: &Plan| !plan.routine.is_empty() && plan.node.classes.last().is_some_and(|it| it.is_on_disk);
    let plan = production_plans(is_suitable).next().expect("seeds do not end");
    let store = Some(StoreKnobs { journal_bytes: 8_000, ..StoreKnobs::with_defaults(0) });
    let mut plan = Plan {
        settings: None,
        node: NodeKnobs { store, ..plan.node },
        routine: vec![Procedure::StallDisk { node: 0, only_messages: true }],
        ..plan
    };
    plan.faults.truncate(2);
    assert_passes(&plan);
}
