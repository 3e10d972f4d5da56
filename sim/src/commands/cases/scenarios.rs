//! Each scenario passes, and its oracle detects the bugs of its feature.

use super::{Case, cases};
use crate::commands::run_seed;
use crate::plan::{Scenario, Story};
use crate::run::Options;
use multibeam_testkit::core::mutations::Mutation;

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

fn check(story: Story, is_rough: bool, mutations: &[Mutation]) {
    let seeds = || crate::draw::seeds_of(Scenario { story, is_rough });
    let outcome = run_seed(seeds().next().expect("seeds do not end"), Options::default());
    assert!(outcome.failures.is_empty(), "{}", outcome.line());
    for mutation in mutations {
        let options = Options { mutation: Some(*mutation), ..Options::default() };
        let mut outcomes = seeds().take(SEEDS_MAX).map(|seed| run_seed(seed, options));
        assert!(outcomes.any(|outcome| !outcome.failures.is_empty()), "{} was not detected", mutation.name());
    }
}

fn storm_at_all_nodes() {
    check(Story::Storm, false, &[Mutation::BucketIgnored]);
}

fn storm_at_one_node() {
    check(Story::Storm, true, &[Mutation::RoomUnlimited]);
}

fn members_of_a_group_come_and_go() {
    let mutations = [
        Mutation::ProgressOfSent,
        Mutation::AcksNotAwaited,
        Mutation::ClaimsIgnored,
        Mutation::RevokedPartKept,
    ];
    check(Story::Groups, false, &mutations);
}

fn node_with_members_of_a_group_is_killed() {
    check(Story::Groups, true, &[]);
}

fn users_of_a_room_come_and_go() {
    let mutations = [
        Mutation::LeaveOmitted,
        Mutation::LeaveOfOneConnection,
        Mutation::ReducedRightsKept,
        Mutation::SubscriptionTokenKept,
        Mutation::ConnectionEventReplaced,
    ];
    check(Story::Rooms, false, &mutations);
}

fn node_with_users_of_a_room_is_killed() {
    check(Story::Rooms, true, &[Mutation::GoneNodeKept]);
}

fn settings_are_reloaded_under_load() {
    check(Story::Reload, false, &[Mutation::ReloadIgnored]);
}

fn node_without_a_link_to_the_leader_is_not_ready() {
    check(Story::Readiness, false, &[Mutation::ProbeStaysLocal]);
}

fn stations_and_latencies_agree_with_the_clients() {
    check(Story::Stations, false, &[Mutation::OtherTopicsCounted]);
}

fn address_that_floods_a_node_does_not_harm_its_neighbour() {
    check(Story::Neighbour, false, &[Mutation::UserWindowUnlimited]);
}

fn subject_that_floods_from_many_addresses_does_not_harm_its_neighbour() {
    check(Story::Neighbour, true, &[Mutation::SessionsTakeValues]);
}

fn neighbour_does_not_wait_for_a_broadcast() {
    check(Story::Broadcast, false, &[Mutation::SingleOutputQueue]);
}
