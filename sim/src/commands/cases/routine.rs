//! Production plans survive bursts and routine operation, and their oracle detects the bugs of both.

use super::{Case, cases};
use crate::draw;
use crate::plan::{NodeKnobs, Plan, PlanKind, Procedure, StoreKnobs};
use crate::run::{Options, run_plan};
use multibeam_testkit::core::mutations::Mutation;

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

#[track_caller]
fn check(is_suitable: impl Fn(&Plan) -> bool, bug: Mutation) {
    let plans: Vec<Plan> = production_plans(is_suitable).take(PLANS_MAX).collect();
    assert_passes(&plans[0]);
    let options = Options { mutation: Some(bug), ..Options::default() };
    assert!(
        plans.iter().any(|plan| !run_plan(plan, options).failures.is_empty()),
        "{} was not detected",
        bug.name()
    );
}

fn bursts_cause_no_gap() {
    check(
        |plan| {
            plan.workload.publishers.iter().any(|it| it.burst > 1_000 && !plan.class(it.topics[0]).is_on_disk)
        },
        Mutation::BurstEvicted,
    );
}

fn duplicate_of_a_node_does_no_harm() {
    check(
        |plan| plan.routine.iter().any(|it| matches!(it, Procedure::Duplicate { .. })),
        Mutation::DuplicateAccepted,
    );
}

fn replaced_machines_lose_no_message() {
    check(
        |plan| plan.routine.iter().any(|it| matches!(it, Procedure::ReplaceAll { .. })),
        Mutation::ReadyWithoutVote,
    );
}

/// Writes go on until too many wait for the flush. With the default size of the journal, the load of a run would never get there.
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
