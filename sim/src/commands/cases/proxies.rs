//! Clusters in which most subscribers are connected to a node without a replica, in histories that random
//! plans seldom have.

use super::{Case, cases};
use crate::plan::{ClusterPlan, FaultEvent, NodeFault, Plan};
use crate::run::{Options, Outcome, run_plan};
use multibeam_model::mutations::Mutation;

pub(super) const CASES: &[Case] = cases![
    cut_off_leader_has_proxies,
    readers_change_between_proxy_and_replica,
    clients_that_begin_at_one_node_spread_over_all,
    node_that_stops_leaves_nothing_behind,
    leaders_die_during_publishes_to_many_keys,
    rings_of_two_places_are_enough,
    saturated_links_cost_no_lease,
];

const NODES: usize = 5;

/// Runs of each plan within which a bug has to be detected.
const ATTEMPTS_MAX: u64 = 8;

/// The clients of a seed, spread over five nodes that keep all messages. No other faults than `faults`.
fn plan(seed: u64, replicas: usize, faults: &[(u64, NodeFault)]) -> Plan {
    let mut plan = crate::draw::plain_plan(seed, ClusterPlan { replicas, ..ClusterPlan::with_nodes(NODES) });
    plan.node.keep_messages();
    plan.kernel.clear();
    plan.hostile.clear();

    for (at, subscriber) in plan.workload.subscribers.iter_mut().enumerate() {
        subscriber.client.server = at % NODES;
    }
    for (at, publisher) in plan.workload.publishers.iter_mut().enumerate() {
        publisher.client.server = (at + 1) % NODES;
        publisher.pause_ms = 20;
    }
    plan.faults = faults.iter().map(|(at_ms, fault)| (*at_ms, FaultEvent::Node(*fault))).collect();
    plan.heal_at_ms = 9_000;
    plan
}

fn run(plan: &Plan, mutation: Option<Mutation>) -> Outcome {
    run_plan(plan, Options { mutation, ..Options::default() })
}

/// Checks that these plans pass, and that proxies have a part in them.
#[track_caller]
fn assert_pass(plans: &[Plan]) {
    for plan in plans {
        let outcome = run(plan, None);
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
        assert!(outcome.proxied * 20 > outcome.deliveries, "hardly any proxy: {}", outcome.line());
    }
}

/// Checks that one of these plans fails with `bug`.
#[track_caller]
fn assert_detect(plans: &[Plan], bug: Mutation) {
    // Whether a run meets the bug depends on its timing, which any change of the code moves. So the plans get
    // several attempts.
    let with_other_timing = |attempt: u64| {
        plans.iter().map(move |plan| Plan { seed: plan.seed + 1_000 * attempt, ..plan.clone() })
    };
    let detects = |plan: Plan| !run(&plan, Some(bug)).failures.is_empty();
    assert!((0..ATTEMPTS_MAX).flat_map(with_other_timing).any(detects), "{} was not detected", bug.name());
}

/// The nodes that follow it go on with its successor.
fn cut_off_leader_has_proxies() {
    let plans = [2, 1, 0].map(|node| {
        let cut_off = |at_ms| (at_ms, NodeFault::CutOff { node, for_ms: 1_500 });
        plan(1 + 3 * node as u64, 3, &[cut_off(4_000), cut_off(7_000)])
    });
    assert_pass(&plans);
    assert_detect(&plans, Mutation::InterestNotRepeated);
}

/// Each node that leaves gives its replicas to others, and gets them back.
fn readers_change_between_proxy_and_replica() {
    let stop = |at: usize| (3_500 + 1_000 * at as u64, NodeFault::Stop { node: at, for_ms: 600 });
    let plans = [2, 5, 8].map(|seed| plan(seed, 2, &[0, 1, 2, 3, 4].map(stop)));
    assert_pass(&plans);
}

/// Nodes without a vote do not know the controller, which has to hear of all clients.
fn clients_that_begin_at_one_node_spread_over_all() {
    for seed in [1, 2, 5] {
        let mut plan = plan(seed, 3, &[(8_000, NodeFault::Pause { node: 1, for_ms: 50 })]);
        plan.workload.subscribers.iter_mut().for_each(|subscriber| subscriber.client.server = 0);
        plan.workload.publishers.iter_mut().for_each(|publisher| publisher.client.server = 0);
        let outcome = run(&plan, None);
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
        assert!(outcome.rare["client_moved_by_balance"] > 0, "seed {seed}: {}", outcome.line());
    }
}

/// A node that is asked to stop gives all its partitions to others first.
fn node_that_stops_leaves_nothing_behind() {
    let stop = [(4_000, NodeFault::Stop { node: 1, for_ms: 500 })];
    for (seed, replicas) in [(2, 1), (5, 3)] {
        let outcome = run(&plan(seed, replicas, &stop), None);
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
        assert_eq!(outcome.rare["cluster_drained"], 1, "{}", outcome.line());
    }
}

fn leaders_die_during_publishes_to_many_keys() {
    let kills =
        [0, 1, 2, 3, 4].map(|node| (3_500 + 900 * node as u64, NodeFault::Kill { node, for_ms: 400 }));
    // A partition whose only replica is cut off goes offline, so the retries are refused, although that
    // replica has stored some of their messages.
    let cuts =
        [(3_500, 3), (6_000, 4)].map(|(at_ms, node)| (at_ms, NodeFault::CutOff { node, for_ms: 2_000 }));
    let all_cut = [0, 1, 2, 3, 4].map(|node| (4_000, NodeFault::CutOff { node, for_ms: 4_000 }));
    let variants = [(7, 1, &cuts[..]), (7, 3, &all_cut), (20, 1, &kills), (17, 3, &kills), (7, 3, &kills)];
    let plans = variants.map(|(seed, replicas, faults)| {
        let mut plan = plan(seed, replicas, faults);
        plan.workload.publishers.iter_mut().for_each(|publisher| publisher.many_percent = 100);
        plan
    });
    assert_pass(&plans);
    assert_detect(&plans, Mutation::RetryRefusedAsDefinite);
}

/// R-flow: requests, their answers and messages share rings with few places.
fn rings_of_two_places_are_enough() {
    let plans = [2, 5].map(|seed| {
        let stop = |at: usize| (4_000 + 2_000 * at as u64, NodeFault::Stop { node: at, for_ms: 500 });
        let mut plan = plan(seed, 1, &[0, 1].map(stop));
        plan.node.shards = 3;
        plan.node.ring_commands = 2;
        plan.node.ring_replies = 1;
        plan
    });
    assert_pass(&plans);
}

/// Nodes publish more than their links carry. One of them is suspended for a quarter of its lease meanwhile.
fn saturated_links_cost_no_lease() {
    for (seed, replicas) in [(1, 1), (5, 3)] {
        let pause = NodeFault::Pause { node: 1, for_ms: 100 };
        let mut plan = plan(seed, replicas, &[(5_000, pause)]);
        plan.heal_at_ms = 11_000;
        plan.host.link_bytes = 40;
        plan.network.tcp_capacity = 16;
        plan.host.rx_bytes = 65_536;
        plan.host.tx_bytes = 65_536;
        plan.host.relay_bytes = 65_536;
        plan.host.slow_shard = None;
        for publisher in &mut plan.workload.publishers {
            publisher.pause_ms = 50;
            publisher.burst = 2;
            publisher.body_bytes = 2_000;
        }
        let outcome = run(&plan, None);
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
        assert!(outcome.counts["link_busy"] > 3_000, "the links were not busy: {:?}", outcome.counts);
        assert_eq!(outcome.rare["cluster_lease_lost"], 0);
    }
}
