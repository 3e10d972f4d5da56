//! Each scenario passes. The oracles of storms, groups and rooms also have to detect deliberate bugs.

use super::{Case, cases};
use crate::commands::run_seed;
use crate::plan::{Scenario, ScenarioKind};
use crate::run::Options;
use multibeam_model::mutations::Mutation;

pub(super) const CASES: &[Case] = cases![
    storm_at_all_nodes,
    storm_at_one_node,
    members_of_a_group_come_and_go,
    node_with_members_of_a_group_is_killed,
    users_of_a_room_come_and_go,
    node_with_users_of_a_room_is_killed,
    settings_are_reloaded_under_load,
    node_without_a_link_to_the_leader_is_not_ready,
    stations_and_latencies_agree_with_the_clients,
    address_that_floods_a_node_does_not_harm_its_neighbour,
    subject_that_floods_from_many_addresses_does_not_harm_its_neighbour,
    neighbour_does_not_wait_for_a_broadcast,
];

/// Seeds that are tried for a mutation.
const SEEDS_MAX: usize = 8;

fn calm(scenario_kind: ScenarioKind) -> Scenario {
    Scenario { scenario_kind, is_rough: false }
}

fn rough(scenario_kind: ScenarioKind) -> Scenario {
    Scenario { scenario_kind, is_rough: true }
}

fn assert_passes(scenario: Scenario) {
    let seed = crate::draw::seeds_of(scenario).next().expect("seeds do not end");
    let outcome = run_seed(seed, Options::default());
    assert!(outcome.failures.is_empty(), "{}", outcome.line());
}

fn assert_detects(scenario: Scenario, mutation: Mutation) {
    let options = Options { mutation: Some(mutation), ..Options::default() };
    let mut outcomes = crate::draw::seeds_of(scenario).take(SEEDS_MAX).map(|seed| run_seed(seed, options));
    assert!(outcomes.any(|outcome| !outcome.failures.is_empty()), "{} was not detected", mutation.name());
}

fn storm_at_all_nodes() {
    assert_passes(calm(ScenarioKind::Storm));
    assert_detects(calm(ScenarioKind::Storm), Mutation::BucketIgnored);
}

fn storm_at_one_node() {
    assert_passes(rough(ScenarioKind::Storm));
}

fn members_of_a_group_come_and_go() {
    assert_passes(calm(ScenarioKind::Groups));
    assert_detects(calm(ScenarioKind::Groups), Mutation::ProgressOfSent);
    assert_detects(calm(ScenarioKind::Groups), Mutation::ClaimsIgnored);
}

fn node_with_members_of_a_group_is_killed() {
    assert_passes(rough(ScenarioKind::Groups));
}

fn users_of_a_room_come_and_go() {
    assert_passes(calm(ScenarioKind::Rooms));
    assert_detects(calm(ScenarioKind::Rooms), Mutation::LeaveOmitted);
    assert_detects(calm(ScenarioKind::Rooms), Mutation::UnlistedListed);
}

fn node_with_users_of_a_room_is_killed() {
    assert_passes(rough(ScenarioKind::Rooms));
}

fn settings_are_reloaded_under_load() {
    assert_passes(calm(ScenarioKind::Reload));
}

fn node_without_a_link_to_the_leader_is_not_ready() {
    assert_passes(calm(ScenarioKind::Readiness));
}

fn stations_and_latencies_agree_with_the_clients() {
    assert_passes(calm(ScenarioKind::Stations));
}

fn address_that_floods_a_node_does_not_harm_its_neighbour() {
    assert_passes(calm(ScenarioKind::Neighbour));
}

fn subject_that_floods_from_many_addresses_does_not_harm_its_neighbour() {
    assert_passes(rough(ScenarioKind::Neighbour));
}

fn neighbour_does_not_wait_for_a_broadcast() {
    assert_passes(calm(ScenarioKind::Broadcast));
}
