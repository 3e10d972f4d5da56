//! P16: a change of the classes costs no message and no connection, unless the operator has allowed that.
//!
//! The other oracles check most of this, because they get the history in terms of the last partitions. They
//! do accept the losses of a topic that has begun empty in another partition, so this oracle checks that the
//! topic was allowed to. It also looks for subscriptions and connections that a split has ended.

use super::p3_gaps::Known;
use crate::history::{End, Entry, Fact, Facts, Failure, Period, What};
use crate::plan::{Plan, PlanKind};
use multibeam_wire::CloseCode;

pub(crate) const ORACLE: &str = "P16";

/// A subscription that is refused within this time after a split is taken to have been ended by it.
const RESUMED_WITHIN_US: u64 = 2_000_000;

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let detail = find_discarded(plan, history, facts)
        .or_else(|| find_ended_subscription(plan, history, facts))
        .or_else(|| find_forbidden_close(facts));
    detail.map(|detail| Failure::new(ORACLE, detail)).into_iter().collect()
}

/// A topic moves without its messages only if it has none, or with `--discard`.
fn find_discarded(plan: &Plan, history: &[Entry], facts: &Facts) -> Option<String> {
    let mut moves = facts.find(|fact| {
        let Fact::TopicMoved { topic, .. } = fact else { return None };
        Some(topic)
    });
    let allows_loss = |fact| fact == Fact::DiscardAllowed || may_take_classes_back(fact);
    moves.retain(|(_, period)| !facts.any(Period::until(period.until_us), allows_loss));
    if moves.is_empty() {
        return None;
    }
    let known = Known::of(plan, history, facts);
    moves.into_iter().find_map(|(topic, period)| find_loss(&known, topic, period))
}

/// Looks for a message that a topic certainly had when it moved.
fn find_loss(known: &Known<'_>, topic: usize, moved: Period) -> Option<String> {
    let lost = known.of_topic.get(&topic)?.iter().find(|publish| {
        let info = known.publishes[*publish];
        let since = Period::new(info.invoked_us, moved.until_us);
        info.ended.is_some_and(|(at_us, end)| end == End::Stored && at_us < moved.from_us)
            && info.ttl_ms.is_none()
            && !known.facts.any(since, |fact| matches!(fact, Fact::GenerationEnded { .. }))
            && known.is_retained((**publish, topic), moved.until_us)
    })?;
    Some(format!("at {} us: topic {topic} has moved without {lost:?}, and without --discard", moved.until_us))
}

/// No limit ends a subscription that gains parts (G9). The workload would just subscribe again. In a stress
/// plan, hostile clients cause such refusals at any time.
fn find_ended_subscription(plan: &Plan, history: &[Entry], facts: &Facts) -> Option<String> {
    if plan.kind() != PlanKind::Production {
        return None;
    }
    let follows_split = |time_us: u64| {
        let recent = Period::new(time_us.saturating_sub(RESUMED_WITHIN_US), time_us);
        facts.any(recent, |fact| matches!(fact, Fact::TopicInherited { .. }))
    };
    let ended =
        history.iter().find(|it| matches!(it.what, What::Refused { .. }) && follows_split(it.time_us))?;
    Some(format!("at {} us, just after a split: {:?}", ended.time_us, ended.what))
}

/// Whether the text of a close says that a change of the classes has ended the connection. A node that has
/// not switched yet uses the same code for a client that resumes with a later cursor (G5).
#[must_use]
pub fn is_dismissal(text: &str) -> bool {
    text.contains(CloseCode::TopicsMoved.label()) && !text.contains("has not applied")
}

/// Only a change that does not carry the messages of some topics over may close a connection (G9).
fn find_forbidden_close(facts: &Facts) -> Option<String> {
    let loses_messages = |fact| fact == Fact::TopicsBeganEmpty || may_take_classes_back(fact);
    let is_forbidden = facts.holds(Fact::ClosedByClassChange, Period::since(0))
        && !facts.any(Period::since(0), loses_messages);
    is_forbidden.then(|| "a change of the classes has disconnected a client with TOPICS_MOVED".to_owned())
}

const fn may_take_classes_back(fact: Fact) -> bool {
    matches!(fact, Fact::DisksRestored | Fact::RecoveryRequested)
}

#[cfg(test)]
mod tests;
