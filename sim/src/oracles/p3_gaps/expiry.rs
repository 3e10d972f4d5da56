//! Part of P3: no message is sent after its time to live. This file also has the tolerances for the ages of
//! messages.
//!
//! A node measures ages with its monotonic clock, and tells other nodes the age of each message that it sends
//! to them. The time on the way is not added. For a message on disk, the node uses its wall clock.

use super::known::Known;
use crate::history::{End, Entry, Period, PublishId, What};
use crate::oracles::Anomaly;
use crate::oracles::p13_access::CLOCK_ERROR_MS;
use crate::plan::Plan;
use std::collections::{BTreeMap, BTreeSet};

/// Resolution of the node's clock and of the time to live.
const COARSE_US: u64 = 5_000;

/// Links that a message can cross after its acknowledgement: to a new replica, and from there to a node
/// without one.
const HOPS_MAX: u64 = 2;

/// Time that a message may wait at the ends of a healthy link, for a slow thread and for the bytes before it.
const QUEUED_MS: u64 = 100;

/// Describes the first message that was sent too late.
///
/// The leader had the message no later than its acknowledgement, and a node sent it no earlier than when the
/// connection's output was last empty.
pub(super) fn check(known: &Known<'_>, history: &[Entry]) -> Option<String> {
    let plan = known.plan;
    let stored_again = stored_again(history);
    history.iter().find_map(|entry| {
        let What::Sent { publish, after_us } = &entry.what else { return None };
        let asked = known.publishes.get(publish)?;
        let (acknowledged_us, End::Stored) = asked.ended? else { return None };
        let ended_us = stored_again.get(publish).map_or(acknowledged_us, |at_us| acknowledged_us.max(*at_us));
        let lifetime_us = plan.cluster.longest_us(asked.ttl_ms?);
        let over_us =
            ended_us + lifetime_us + on_the_way_us(plan) + clock_error_us(plan, asked.is_on_disk) + COARSE_US;
        let late_us = after_us.checked_sub(over_us).filter(|late_us| *late_us > 0)?;
        let period = Period::new(ended_us, *after_us);
        let is_allowed = Anomaly::HeldBetweenNodes { period, late_us }.applies(known.facts)
            || (asked.is_on_disk && Anomaly::AgedByWrongClock { period }.applies(known.facts));
        (!is_allowed).then(|| {
            format!(
                "{publish:?} was sent after {after_us} us; its time was over at {over_us} us at the latest"
            )
        })
    })
}

/// The publishes that a retry has stored again, each with the time at which its newest copy was first
/// delivered. Each copy has a time to live of its own, which has begun by then. P4 decides whether it may
/// exist.
fn stored_again(history: &[Entry]) -> BTreeMap<PublishId, u64> {
    let mut copies: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let mut stored_again = BTreeMap::new();
    for entry in history {
        if let What::Delivered { publish: Some(publish), topic, partition, position, .. } = entry.what {
            let positions = copies.entry((publish, topic)).or_default();
            if positions.insert((partition, position)) && positions.len() > 1 {
                stored_again.insert(publish, entry.time_us);
            }
        }
    }
    stored_again
}

/// The shortest simulated time after which a node may take a message to be `age_ms` old.
pub(in crate::oracles) fn earliest_us(plan: &Plan, is_on_disk: bool, age_ms: u64) -> u64 {
    // A time to live also runs on the clock of the publisher, which may be faster than those of all nodes.
    let shortest_us = plan.cluster.shortest_us(age_ms).min(age_ms * 1000);
    shortest_us.saturating_sub(clock_error_us(plan, is_on_disk))
}

/// How far the clock that stamps a message can be from the one that reads it from a disk, if neither is set
/// wrong.
fn clock_error_us(plan: &Plan, is_on_disk: bool) -> u64 {
    if is_on_disk && plan.cluster.clocks_differ() { CLOCK_ERROR_MS * 1000 } else { 0 }
}

/// The longest time that a message spends between nodes if no fault delays it.
fn on_the_way_us(plan: &Plan) -> u64 {
    if plan.cluster.nodes == 1 {
        return 0;
    }
    let latency_ms = plan.network.latency_ms_max.max(plan.cluster.round_trip_ms / 2);
    HOPS_MAX * (latency_ms + QUEUED_MS) * 1000
}
