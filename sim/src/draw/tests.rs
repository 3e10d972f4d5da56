//! The shares of the plans are what the documents on testing say. These tests draw plans without running
//! them.

use super::{Feature, plan};
use crate::plan::{ClassChange, FaultEvent, NodeFault, Plan, PlanKind, class_of};
use std::collections::BTreeSet;
use std::sync::LazyLock;

static PLANS: LazyLock<Vec<Plan>> = LazyLock::new(|| (0..2_000).map(plan).collect());

fn of_kind(kind: PlanKind) -> Vec<&'static Plan> {
    PLANS.iter().filter(|plan| plan.kind() == kind).collect()
}

fn percent(plans: &[&Plan], has: impl Fn(&Plan) -> bool) -> usize {
    100 * plans.iter().filter(|plan| has(plan)).count() / plans.len()
}

#[test]
fn half_of_the_plans_are_production_plans_with_three_replicas_and_random_faults() {
    let plans = of_kind(PlanKind::Production);
    assert_eq!(plans.len(), PLANS.len() / 2);
    assert!((10..=20).contains(&percent(&plans, |plan| plan.cluster.nodes == 1)));
    assert!((28..=38).contains(&percent(&plans, |plan| !plan.node.classes.last().unwrap().is_on_disk)));
    for plan in &plans {
        assert!(
            plan.node_config().shard.classes.iter().all(|(_, class)| class.replicas == 3),
            "seed {}",
            plan.seed
        );
        assert!(plan.cluster.nodes != 2, "seed {}", plan.seed);
        assert!(plan.has_fault(|_| true), "seed {}", plan.seed);
    }
    assert!(percent(&plans, |plan| plan.node.shards >= 4) >= 15);
    assert!(percent(&plans, |plan| plan.cluster.nodes == 9) >= 3);
    assert!(percent(&plans, |plan| plan.is_aged) >= 15);
}

#[test]
fn default_settings_meet_each_fault_that_the_guarantees_promise_to_survive() {
    let has_defaults =
        |plan: &&Plan| plan.settings.as_ref().is_some_and(|it| !it.has("listen") && !it.has("storage"));
    let plans: Vec<&Plan> = PLANS.iter().filter(has_defaults).filter(|plan| !plan.is_aged).collect();
    assert!(plans.len() >= PLANS.len() / 10);
    let drawn: BTreeSet<&str> =
        plans.iter().flat_map(|plan| &plan.faults).map(|(_, fault)| fault.label()).collect();
    let missing: Vec<&str> = FaultEvent::labels().filter(|label| !drawn.contains(label)).collect();
    assert_eq!(missing, ["restore all", "lose quorum"]);
}

#[test]
fn most_clusters_of_stress_plans_have_three_replicas() {
    let mut clusters = of_kind(PlanKind::Stress);
    clusters.retain(|plan| plan.cluster.nodes > 1);
    assert!(percent(&clusters, |plan| plan.cluster.replicas == 3) >= 60);
    assert!((5..=15).contains(&percent(&clusters, |plan| plan.cluster.replicas == 1)));
    assert!(
        percent(&clusters, |plan| plan.has_fault(|fault| matches!(fault, NodeFault::Classes { .. }))) >= 10
    );
}

#[test]
fn each_change_of_the_classes_occurs_in_both_kinds_of_plan() {
    use ClassChange::{Cancel, Key, MorePartitions, MoreSessionPartitions, OwnClass, Remove, ToDisk};
    for kind in [PlanKind::Production, PlanKind::Stress] {
        let plans = of_kind(kind);
        for change in [OwnClass, Key, MorePartitions, ToDisk, MoreSessionPartitions, Remove, Cancel] {
            assert!(percent(&plans, |plan| plan.has_class_change(change)) >= 2, "{kind:?}, {change:?}");
        }
    }
    assert!(PLANS.iter().any(|plan| plan.cluster.nodes == 1 && Feature::ClassChanges.is_in(plan)));
}

#[test]
fn each_pair_of_features_occurs_in_both_kinds_of_plan() {
    for kind in [PlanKind::Production, PlanKind::Stress] {
        let plans = of_kind(kind);
        for first in Feature::ALL {
            for second in Feature::ALL {
                // Stress plans have small budgets of their own, and a large message does not fit into those
                // of an aged plan.
                let has = |feature| [*first, *second].contains(&feature);
                if has(Feature::Age) && (kind == PlanKind::Stress || has(Feature::LargeMessages)) {
                    continue;
                }
                assert!(
                    plans.iter().any(|plan| first.is_in(plan) && second.is_in(plan)),
                    "no plan of the kind {kind:?} has {first:?} and {second:?}"
                );
            }
        }
    }
}

#[test]
fn plan_and_node_assign_same_classes() {
    for plan in &PLANS[..50] {
        let classes = plan.node_config().shard.classes;
        assert_eq!(classes.iter().count(), plan.node.classes.len());
        for topic in &plan.workload.topics {
            assert_eq!(
                usize::from(classes.class_of(topic).0.0),
                class_of(&plan.node.classes, topic),
                "{topic}"
            );
            assert_eq!(classes.partition_of(topic), plan.node.class_set().partition_of(topic), "{topic}");
        }
    }
}
