//! P10, recovery: after the last fault the nodes become one healthy cluster, every subscriber receives a new
//! message, every publish has a result, and every subscriber receives the last message.
//!
//! This module demands progress. The times that the guarantees publish are checked in `client_deadlines` and
//! `availability`.

use super::DELIVERIES_MIN;
use super::backlogs::Backlogs;
use crate::clients::{Awaited, Shared};
use crate::monitors::ClusterMonitor;
use crate::oracles::p10_recovery::ORACLE;
use crate::platform::{Phase, World};

/// Waits for the cluster in one of the phases of a run.
#[derive(Default)]
pub(super) struct ClusterWait {
    backlogs: Backlogs,
}

impl ClusterWait {
    /// Returns whether all nodes are members with a lease. Fails the run if they do not get there.
    pub(super) fn has_regrouped(&mut self, world: &World, cluster: &ClusterMonitor, now_ms: u64) -> bool {
        self.is_done(world, cluster, cluster.steps_to_regroup(), now_ms)
    }

    /// Returns whether the cluster also has all its replicas and voters, and has been so for a while.
    pub(super) fn has_recovered(&mut self, world: &World, cluster: &mut ClusterMonitor, now_ms: u64) -> bool {
        let missing = cluster.steps_to_recover(now_ms);
        self.is_done(world, cluster, missing, now_ms)
    }

    fn is_done(
        &mut self,
        world: &World,
        cluster: &ClusterMonitor,
        missing: Option<(u64, String)>,
        now_ms: u64,
    ) -> bool {
        let Some((count, example)) = missing else {
            self.backlogs = Backlogs::default();
            return true;
        };
        if let Err(detail) = self.backlogs.observe("the cluster", &Awaited { count, example }, now_ms) {
            world.fail(ORACLE, format!("{detail}; {}", cluster.status_line()));
        }
        false
    }
}

/// The phases from [`Phase::Healing`] on.
#[derive(Default)]
pub(super) struct Recovery {
    cluster: ClusterWait,
    clients: Backlogs,
}

impl Recovery {
    /// Begins the next phase once the present one is complete.
    pub(super) fn advance(&mut self, shared: &Shared, cluster: &mut ClusterMonitor, now_ms: u64) {
        let world = &shared.world;
        let (missing, next) = match world.phase.get() {
            // Clients need not make progress before the cluster has recovered.
            Phase::Healing if !self.cluster.has_recovered(world, cluster, now_ms) => return,
            Phase::Healing => (not_fresh(shared), Phase::Draining),
            Phase::Draining => (not_ended(shared), Phase::Settling),
            Phase::Settling => (not_settled(shared), Phase::Over),
            Phase::Forming | Phase::Faults | Phase::Availability | Phase::Over => return,
        };
        if missing.is_empty() {
            self.clients = Backlogs::default();
            world.phase.set(next);
        }
        for (name, backlog) in missing {
            if let Err(detail) = self.clients.observe(&name, &backlog, now_ms) {
                world.fail(ORACLE, detail);
            }
        }
    }
}

fn not_fresh(shared: &Shared) -> Vec<(String, Awaited)> {
    let is_fresh = |index: usize| {
        let subscription = &shared.progress.subscriptions.borrow()[index];
        subscription.fresh || subscription.over
    };
    let mut missing = lagging_subscriptions(shared, is_fresh, "it has received no new message");
    missing.extend(shared.awaited.borrow().clone());
    // A run with few deliveries continues for a while.
    let deliveries = shared.progress.deliveries.get();
    if deliveries < DELIVERIES_MIN {
        let example = format!("only {deliveries} messages were delivered");
        missing.push(("the workload".to_owned(), Awaited { count: DELIVERIES_MIN - deliveries, example }));
    }
    missing
}

pub(super) fn not_ended(shared: &Shared) -> Vec<(String, Awaited)> {
    let open = shared.progress.open.borrow();
    let awaited = Awaited::of(open.keys().map(|publish| format!("{publish:?} has no result")));
    Vec::from_iter(awaited.map(|awaited| ("the publishers".to_owned(), awaited)))
}

pub(super) fn not_settled(shared: &Shared) -> Vec<(String, Awaited)> {
    if !shared.progress.last_messages_stored.get() {
        return vec![(
            "the first publisher".to_owned(),
            "the last message of a topic is not stored".to_owned().into(),
        )];
    }
    lagging_subscriptions(
        shared,
        |index| shared.progress.settled(index),
        "it has not received the last message",
    )
}

/// A subscription that is not done has only older messages before it, so each message that it receives
/// shortens its backlog.
fn lagging_subscriptions(
    shared: &Shared,
    is_done: impl Fn(usize) -> bool,
    example: &str,
) -> Vec<(String, Awaited)> {
    let subscriptions = shared.progress.subscriptions.borrow();
    let lagging = subscriptions.iter().enumerate().filter(|(index, _)| !is_done(*index));
    lagging
        .map(|(index, subscription)| {
            (
                format!("subscription {index}"),
                Awaited { count: u64::MAX - subscription.received, example: example.to_owned() },
            )
        })
        .collect()
}
