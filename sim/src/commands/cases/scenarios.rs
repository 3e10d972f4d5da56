//! Each scenario passes. The oracles of storms, groups and rooms also have to detect deliberate bugs.

use super::{Case, cases};
use crate::commands::run_seed;
use crate::plan::{Scenario, Story};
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

fn calm(story: Story) -> Scenario {
    Scenario { story, is_rough: false }
}

fn rough(story: Story) -> Scenario {
    Scenario { story, is_rough: true }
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
    assert_passes(calm(Story::Storm));
    assert_detects(calm(Story::Storm), Mutation::BucketIgnored);
}

fn storm_at_one_node() {
    assert_passes(rough(Story::Storm));
}

fn members_of_a_group_come_and_go() {
    assert_passes(calm(Story::Groups));
    assert_detects(calm(Story::Groups), Mutation::ProgressOfSent);
    assert_detects(calm(Story::Groups), Mutation::ClaimsIgnored);
}

fn node_with_members_of_a_group_is_killed() {
    assert_passes(rough(Story::Groups));
}

fn users_of_a_room_come_and_go() {
    assert_passes(calm(Story::Rooms));
    assert_detects(calm(Story::Rooms), Mutation::LeaveOmitted);
    assert_detects(calm(Story::Rooms), Mutation::UnlistedListed);
}

fn node_with_users_of_a_room_is_killed() {
    assert_passes(rough(Story::Rooms));
}

fn settings_are_reloaded_under_load() {
    assert_passes(calm(Story::Reload));
}

fn node_without_a_link_to_the_leader_is_not_ready() {
    assert_passes(calm(Story::Readiness));
}

fn stations_and_latencies_agree_with_the_clients() {
    assert_passes(calm(Story::Stations));
}

fn address_that_floods_a_node_does_not_harm_its_neighbour() {
    assert_passes(calm(Story::Neighbour));
}

fn subject_that_floods_from_many_addresses_does_not_harm_its_neighbour() {
    assert_passes(rough(Story::Neighbour));
}

fn neighbour_does_not_wait_for_a_broadcast() {
    assert_passes(calm(Story::Broadcast));
}
