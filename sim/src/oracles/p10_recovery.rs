//! P10, recovery: within a stated time after the last fault every subscriber receives a new message, the
//! admin server answers, every publish has a result, and every subscriber receives the last message.

use crate::history::{Entry, Failure, PublishId, What};
use crate::nodes::Node;
use crate::plan::Plan;
use crate::run::DELIVERIES_MIN;
use crate::world::{Phase, World};
use std::collections::BTreeMap;

const ORACLE: &str = "P10";

/// Until every subscriber has a new message: three heartbeats to detect a dead connection (2.7 s), the
/// longest back-off and time-outs of a client (5 s), the acknowledgement time-out of a slow reader (5 s), and
/// a second attempt of each.
pub const FRESH_MAX_MS: u64 = 30_000;

/// Until every publish has a result: the longest deadline of a client and a second.
pub const DRAIN_MAX_MS: u64 = 5_000;

/// A client may have 20 publishes to send one after the other. Each needs a round trip to the leader and one to its replicas.
const BACKLOG_ROUND_TRIPS: u64 = 40;

/// Until every subscriber has the last message: a full history through the smallest window.
pub const SETTLE_MAX_MS: u64 = 60_000;

/// Sockets that take at most [`TINY_BUFFER_BYTES`] at a time need longer for a backlog. They get this much time while each subscriber that
/// is behind keeps receiving messages.
const SLOW_SOCKETS_MAX_MS: u64 = 5 * SETTLE_MAX_MS;
const TINY_BUFFER_BYTES: usize = 64;

/// With this step, each message of a backlog on disk needs a read of its own. Users can't change the step.
const TINY_SCAN_STEP: u32 = 16;
const DELIVERY_PAUSE_MAX_US: u64 = 2_000_000;

/// How much later than its deadline a publish may end: a client that closes one connection waits up to a
/// second for its end and does nothing else.
const END_SLACK_US: u64 = 1_020_000;

/// Checks that each publish has a result before its deadline, unless its process is killed first.
#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    let mut open: BTreeMap<PublishId, u64> = BTreeMap::new();
    let mut late = None;
    for entry in history {
        match &entry.what {
            What::Invoke { publish, .. } => {
                open.insert(*publish, entry.time_us);
            }
            What::Ended { publish, end, .. } => {
                let Some(began_us) = open.remove(publish) else { continue };
                let took_us = entry.time_us - began_us;
                let client = &plan.workload.publishers[publish.publisher].client;
                let Some(deadline_ms) = client.publish_deadline_ms else { continue };
                if took_us > deadline_ms * 1000 + END_SLACK_US {
                    late.get_or_insert(format!(
                        "{publish:?} had the result {end:?} after {took_us} us, past its deadline"
                    ));
                }
            }
            What::Killed { host } => {
                open.retain(|publish, _| plan.workload.publishers[publish.publisher].host != *host);
            }
            What::Subscribe { .. }
            | What::Subscribed { .. }
            | What::Delivered { .. }
            | What::Gap { .. }
            | What::Over { .. }
            | What::Progress { .. }
            | What::Sent { .. }
            | What::Refused { .. }
            | What::Blamed { .. }
            | What::HostileEnd(_)
            | What::Mqtt(_)
            | What::Restored
            | What::Paused(_)
            | What::Healed => {}
        }
    }
    let left = open.keys().next().map(|publish| format!("{publish:?} never had a result"));
    late.or(left).map(|detail| Failure::new(ORACLE, detail)).into_iter().collect()
}

/// Returns the next phase once the present one is complete; fails if `since_ms`, its duration, is too long.
pub fn advance(world: &World, since_ms: u64) -> Option<Phase> {
    let (next, missing, most) = match world.phase.get() {
        Phase::Healing => {
            let is_fresh =
                |at: usize| world.subscriptions.borrow()[at].fresh || world.subscriptions.borrow()[at].over;
            let is_slowed = is_slowed_by_sockets(world, is_fresh);
            (Phase::Draining, not_fresh(world), if is_slowed { SLOW_SOCKETS_MAX_MS } else { FRESH_MAX_MS })
        }
        Phase::Draining => (
            Phase::Settling,
            not_ended(world),
            DRAIN_MAX_MS + BACKLOG_ROUND_TRIPS * world.plan.cluster.round_trip_ms,
        ),
        Phase::Settling => {
            let is_slowed = is_slowed_by_sockets(world, |at| world.settled(at));
            (Phase::Over, not_settled(world), if is_slowed { SLOW_SOCKETS_MAX_MS } else { SETTLE_MAX_MS })
        }
        Phase::Forming | Phase::Faults | Phase::Availability | Phase::Over => return None,
    };
    let most = most + world.plan.cluster.slack_ms();
    match missing {
        None => Some(next),
        Some(missing) => {
            if since_ms > most {
                world.fail(ORACLE, format!("after {most} ms: {missing}"));
            }
            None
        }
    }
}

/// Whether each message of a backlog needs its own read from the disk.
pub(crate) fn has_tiny_pages(plan: &Plan) -> bool {
    plan.node.store.is_some() && plan.node.scan_step <= TINY_SCAN_STEP
}

/// Whether subscriptions are not done yet, and all of them keep receiving messages through tiny sockets or in tiny pages.
fn is_slowed_by_sockets(world: &World, is_done: impl Fn(usize) -> bool) -> bool {
    let node = &world.plan.node;
    if world.plan.host.tx_bytes.min(node.send_bytes) > TINY_BUFFER_BYTES && !has_tiny_pages(&world.plan) {
        return false;
    }
    // The subscriptions of a subscriber share its socket.
    let subscriptions = world.subscriptions.borrow();
    let is_receiving = |subscriber: usize| {
        let mut own = subscriptions.iter().filter(|subscription| subscription.subscriber == subscriber);
        own.any(|subscription| world.time_us() <= subscription.delivered_at_us + DELIVERY_PAUSE_MAX_US)
    };
    let mut behind = (0..subscriptions.len()).filter(|at| !is_done(*at)).peekable();
    behind.peek().is_some() && behind.all(|at| is_receiving(subscriptions[at].subscriber))
}

fn not_fresh(world: &World) -> Option<String> {
    if let Some(awaited) = world.story_awaits.borrow().clone() {
        return Some(awaited);
    }
    if let Some((duty, awaited)) = world.operator_awaits.borrow().first_key_value() {
        return Some(format!("the operator's duty {duty:?} does not succeed: {awaited}"));
    }
    if !world.admin_answered.get() {
        return Some("the admin server did not answer".to_owned());
    }
    let followers = world.subscriptions.borrow();
    let fresh = |at: &usize| followers[*at].fresh || followers[*at].over;
    let missing: Vec<usize> = (0..followers.len()).filter(|at| !fresh(at)).collect();
    if !missing.is_empty() {
        return Some(format!("subscriptions {missing:?} received no new message"));
    }
    // A run with few deliveries continues for a while.
    let deliveries = world.deliveries.get();
    (deliveries < DELIVERIES_MIN).then(|| format!("only {deliveries} messages were delivered"))
}

pub(crate) fn not_ended(world: &World) -> Option<String> {
    let open = world.open.borrow();
    let first = open.first_key_value()?.0;
    Some(format!("{} publishes have no result, the first is {first:?}", open.len()))
}

pub(crate) fn not_settled(world: &World) -> Option<String> {
    if !world.last_messages_stored.get() {
        return Some("the last message of a topic was not stored".to_owned());
    }
    let count = world.subscriptions.borrow().len();
    let missing: Vec<usize> = (0..count).filter(|at| !world.settled(*at)).collect();
    (!missing.is_empty()).then(|| format!("subscriptions {missing:?} did not receive the last message"))
}

/// Fails if the watchdog of a node has found it stuck. Then either the node is stuck, or a fault has triggered the watchdog.
pub(crate) fn check_watchdog(world: &World, node: &Node) {
    if let Some(incarnation) = node.incarnation()
        && let Some(reason) = incarnation.supervisor.stuck()
    {
        world.fail("P10", format!("{}: {reason}", node.name));
    }
}
#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::End;
    use crate::oracles::fixture;

    #[test]
    fn publish_without_result_or_past_deadline_fails() {
        let mut plan = Plan::of(1);
        plan.workload.publishers[0].client.publish_deadline_ms = Some(800);
        let publish = fixture::id(1);
        let began =
            Entry { time_us: 0, what: What::Invoke { publish, topics: vec![0], ttl_ms: None, bytes: 1 } };
        let ended = |time_us| Entry {
            time_us,
            what: What::Ended { publish, end: End::Unknown, receipts: Vec::new() },
        };
        assert_eq!(check(&plan, &[began.clone(), ended(810_000)]), []);
        assert_eq!(check(&plan, &[began.clone(), ended(1_900_000)]).len(), 1);
        assert_eq!(check(&plan, std::slice::from_ref(&began)).len(), 1);
        let host = plan.workload.publishers[0].host;
        let killed = Entry { time_us: 1, what: What::Killed { host } };
        assert_eq!(check(&plan, &[began, killed]), []);
    }

    #[test]
    fn phase_past_its_limit_fails() {
        let mut plan = Plan::of(1);
        plan.node.store = None;
        let world = World::new(plan, false);
        world.phase.set(Phase::Healing);
        assert_eq!(advance(&world, FRESH_MAX_MS), None);
        assert!(world.failures.borrow().is_empty());
        assert_eq!(advance(&world, FRESH_MAX_MS + 1), None);
        assert_eq!(world.failures.borrow().len(), 1);
    }

    #[test]
    fn phase_ends_when_complete() {
        let world = World::new(Plan::of(1), false);
        world.phase.set(Phase::Healing);
        world.admin_answered.set(true);
        world.deliveries.set(DELIVERIES_MIN);
        world.subscriptions.borrow_mut().iter_mut().for_each(|follower| follower.fresh = true);
        assert_eq!(advance(&world, 0), Some(Phase::Draining));
    }
}
