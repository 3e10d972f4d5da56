//! P14: in a production plan, no subscriber loses a message, and a publish fails only while the cluster
//! recovers from a fault.
//!
//! The other oracles accept a gap if it is true, and a loss if a fact explains it. A production plan has only
//! faults that the guarantees promise to survive, so this oracle accepts neither.

use super::Anomaly;
use super::p3_gaps::{Known, MessageId};
use crate::history::{ChannelEvent, DeviceEvent, End, Entry, Fact, Facts, Failure, MqttEvent, Period, What};
use crate::plan::{Interface, OverflowPlan, Plan, PlanKind};
use multibeam_wire::{GapReason, Position};
use std::collections::BTreeMap;

pub(crate) const ORACLE: &str = "P14";

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    if plan.kind() != PlanKind::Production {
        return Vec::new();
    }
    let detail = find_loss(plan, history, facts)
        .or_else(|| find_failed_publish(plan, history, facts))
        .or_else(|| find_anomaly(facts));
    detail.map(|detail| Failure::new(ORACLE, detail)).into_iter().collect()
}

/// A publisher asks for expiry, and an operator for conflation or a purge. P3 checks that the reasons of gaps
/// are true.
fn find_loss(plan: &Plan, history: &[Entry], facts: &Facts) -> Option<String> {
    let known = Known::of(plan, history, facts);
    let loss = history.iter().find(|entry| is_loss(&known, facts, entry))?;
    Some(format!("at {} us: {:?}", loss.time_us, loss.what))
}

fn is_loss(known: &Known<'_>, facts: &Facts, entry: &Entry) -> bool {
    if let What::Channel { topic, event: ChannelEvent::PageLost, .. } = entry.what {
        return has_all_messages(known, topic, entry.time_us);
    }
    let (What::Gap { subscription, partition, from, to, reason: Some(reason) }
    | What::Mqtt(MqttEvent::Gap { subscription, partition, from, to, reason })) = entry.what
    else {
        // P18 counts the uncertain gaps of devices, and their own oracle still wants each message.
        return matches!(entry.what, What::Gap { reason: None, .. })
            || matches!(entry.what, What::Device(DeviceEvent::Gap { reason, .. }) if reason != GapReason::Uncertain);
    };
    match reason {
        GapReason::Expired | GapReason::Conflated => false,
        // A purge has this reason too, and so may an expired or conflated message in a page of history.
        GapReason::Overflow | GapReason::Uncertain => {
            let mut skipped = known.missed(subscription, partition, from, to);
            skipped.any(|message| was_due(known, subscription, message, entry.time_us))
        }
        // A filter has no position in a class that has merged topics. P16 checks that they were unused.
        GapReason::Generation if from == Position::default() && to.offset.0 == 0 => {
            !facts.holds(Fact::TopicsBeganEmpty, Period::new(0, entry.time_us))
        }
        GapReason::Generation => !is_memory_of_aged_plan_on_disk(known.plan, partition),
    }
}

/// Whether a topic certainly has all that was published to it. The full budgets of an aged plan leave that
/// open.
fn has_all_messages(known: &Known<'_>, topic: usize, at_us: u64) -> bool {
    let publishes = known.of_topic.get(&topic).into_iter().flatten();
    let earlier = publishes.filter(|publish| known.publishes[*publish].invoked_us <= at_us);
    let mut messages = earlier.map(|publish| (*publish, topic));
    !known.plan.is_aged
        && !messages.clone().any(|message| known.may_have_expired(message, at_us))
        && messages.all(|message| known.is_retained(message, at_us))
}

/// A plan on disk may stop all its nodes at once. If it is aged, it still has one class in memory for the
/// meters, which then begins anew.
fn is_memory_of_aged_plan_on_disk(plan: &Plan, partition: u32) -> bool {
    let classes = plan.node.class_set();
    plan.is_aged
        && classes.is_on_disk(classes.partition_of("any").class)
        && partition == classes.partition_of("meters.event.1").number()
}

/// Whether a message of the workload was still meant to be delivered to a subscription at this time.
fn was_due(known: &Known<'_>, subscription: usize, (publish, topic): MessageId, at_us: u64) -> bool {
    let planned = known.subscription(subscription);
    // A failed recovery does not say whether its messages have expired.
    let lacks_reasons = planned.is_some_and(|(interface, _)| interface.is_centrifuge());
    let info = known.publishes.get(&publish);
    !(lacks_reasons && known.may_have_expired((publish, topic), at_us))
        && known.plan.class(topic).overflow != OverflowPlan::Conflate
        && !info.is_some_and(|info| may_have_expired(info.ttl_ms, info.invoked_us, at_us))
}

/// The SDK counts whole milliseconds, and the clock of a node may run 5 % fast.
fn may_have_expired(ttl_ms: Option<u64>, invoked_us: u64, at_us: u64) -> bool {
    ttl_ms.is_some_and(|ttl_ms| at_us - invoked_us + 1_000 >= ttl_ms * 950)
}

/// Only the SDK repeats each publish until it has a result. The other clients of the workload give some up on
/// purpose.
fn find_failed_publish(plan: &Plan, history: &[Entry], facts: &Facts) -> Option<String> {
    let known = Known::of(plan, history, facts);
    let mut invoked = BTreeMap::new();
    for Entry { time_us, what } in history {
        if let What::Invoke { publish, topics, ttl_ms, .. } = what {
            invoked.insert(*publish, (*time_us, topics, ttl_ms));
        } else if let What::Ended { publish, end: end @ (End::NotStored | End::Unknown), .. } = what
            && plan.workload.publishers[publish.publisher].client.interface == Interface::Sdk
        {
            let (invoked_us, topics, ttl_ms) = invoked[publish];
            if may_have_expired(*ttl_ms, invoked_us, *time_us) {
                continue;
            }
            let period = Period::new(invoked_us, *time_us);
            let is_allowed = |topic: &usize| {
                Anomaly::TooFewReplicas { partition: known.home_of(*topic), period }.applies(facts)
            };
            if !topics.iter().any(is_allowed) && !(Anomaly::Failover { period }).applies(facts) {
                return Some(format!(
                    "at {time_us} us: {publish:?} of {invoked_us} us has failed as {end:?}"
                ));
            }
        }
    }
    None
}

fn find_anomaly(facts: &Facts) -> Option<String> {
    let uses = facts.uses();
    let kind = Anomaly::KINDS.iter().find(|kind| !kind.in_production && uses.contains_key(kind.name))?;
    Some(format!("a production plan has had the anomaly {}. {}", kind.name, kind.description()))
}
