//! Part of P3: the reason of a gap is true for each known message in it, and nothing is evicted that the
//! class retains.

use super::known::MessageId;
use super::{Known, Replays, SubscriptionLog};
use crate::history::{End, Fact, Period};
use crate::oracles::Anomaly;
use crate::plan::{Interface, OverflowPlan, StartPlan, Target};
use multibeam_wire::{GapReason, Position};

/// Largest difference between the clocks of two clients: each is off by up to one step of the network, 5 ms.
pub(super) const COARSE_US: u64 = 2 * 5_000;

impl SubscriptionLog {
    pub(super) fn gap(
        &self,
        known: &Known<'_>,
        replays: &Replays,
        partition: u32,
        from: Position,
        to: Position,
        reason: Option<GapReason>,
    ) -> Result<(), String> {
        let now_us = replays.now_us;
        let Some(reason) = reason else {
            return Err(format!("received no gap for missing messages up to {to}"));
        };
        if reason == GapReason::Generation && from.generation == to.generation {
            return Err(format!("received a gap for a new generation within one, from {from} to {to}"));
        }
        if let Some(kept) = goes_back_before(known, partition, from, to)
            && !(Anomaly::SplitUndone { partition, period: Period::until(now_us) }).applies(known.facts)
        {
            return Err(format!("was sent back from {from} to {to}, although the log was kept up to {kept}"));
        }
        let merges_gaps = matches!(
            known.subscription(self.subscription),
            Some((Interface::Http | Interface::Centrifuge(_), _))
        );
        for (position, message) in self.between(known, partition, from, to) {
            // The HTTP API's pages of history merge gaps in a row, and a failed recovery has no reason. So a
            // message that has expired may be in a gap with any reason.
            let has_expired =
                (merges_gaps || reason == GapReason::Expired) && known.may_have_expired(message, now_us);
            // The subscription has passed this message in the generation before.
            let formerly = (partition, Position { offset: position.offset, ..from });
            let is_passed = position.offset <= from.offset
                && known.by_position.get(&formerly).is_none_or(|former| *former == message);
            // A replay does not know of the messages that were evicted before it began. This is asked last,
            // because it may use an allowed anomaly, and a production plan must not use one that it does not
            // need.
            let is_earlier = || {
                replays.may_omit(known, partition, position, message)
                    && !known.is_retained_for_filter(message, now_us)
            };
            if position.generation != to.generation || has_expired || is_passed || is_earlier() {
                continue;
            }
            let wrong = match reason {
                GapReason::Conflated => not_conflated(known, message, now_us),
                GapReason::Expired => not_expired(known, message, now_us),
                GapReason::Uncertain if !matches!(self.target, Target::Topic(_)) => {
                    known.is_retained_for_filter(message, now_us).then_some("the class retains it")
                }
                GapReason::Overflow | GapReason::Uncertain | GapReason::Generation => {
                    known.is_retained(message, now_us).then_some("the class retains it")
                }
            };
            if let Some(wrong) = wrong {
                return Err(format!(
                    "received a gap at {now_us} us: {message:?} at {position} is {reason:?}, but {wrong}"
                ));
            }
        }
        Ok(())
    }

    /// A subscription that starts with the first message misses none that is retained, and one that starts
    /// with the last message misses the last one of no topic.
    pub(super) fn begins(
        &self,
        known: &Known<'_>,
        partition: u32,
        from: Position,
        start: StartPlan,
        now_us: u64,
    ) -> Result<(), String> {
        let is_wanted = |message| match start {
            StartPlan::New => false,
            StartPlan::Last => !known.may_be_replaced(message, now_us),
            StartPlan::First => true,
        };
        for (position, message) in self.between(known, partition, Position::new(from.generation.0, 0), from) {
            if start == StartPlan::First && known.is_remembered(message, now_us) {
                return Err(format!(
                    "started as First after {from}, without a gap for {message:?} at {position}"
                ));
            }
            let stored = known.publishes.get(&message.0).and_then(|asked| asked.ended);
            if stored.is_some_and(|(at_us, end)| at_us + COARSE_US < now_us && end == End::Stored)
                && is_wanted(message)
                && known.is_retained(message, now_us)
            {
                return Err(format!(
                    "started as {start:?} after {from}, but {message:?} at {position} is retained"
                ));
            }
        }
        Ok(())
    }
}

impl Known<'_> {
    /// Whether a filter could rightly pass this message within an uncertain gap at that time.
    pub(super) fn may_be_gone(&self, message: MessageId, now_us: u64) -> bool {
        self.may_have_expired(message, now_us) || !self.is_retained_for_filter(message, now_us)
    }

    /// Whether a gap for this message could rightly have the reason `expired` at that time.
    pub(in crate::oracles) fn may_have_expired(&self, message: MessageId, now_us: u64) -> bool {
        not_expired(self, message, now_us).is_none()
    }
}

/// If a gap makes a subscription repeat messages that two generations have in common, returns the end of
/// those (D21).
fn goes_back_before(known: &Known<'_>, partition: u32, from: Position, to: Position) -> Option<Position> {
    let kept = known.facts.find(|fact| {
        let Fact::LogKept { partition: of, next, kept } = fact else { return None };
        (of == partition && next == to.generation && kept.generation == from.generation).then_some(kept)
    });
    kept.into_iter().map(|(kept, _)| kept).find(|kept| to.offset < kept.offset.min(from.offset))
}

/// A message is conflated only if its class conflates, and later messages of its own topic have displaced it.
fn not_conflated(known: &Known<'_>, message: MessageId, now_us: u64) -> Option<&'static str> {
    if known.plan.class(message.1).overflow != OverflowPlan::Conflate {
        Some("its class does not conflate")
    } else if !known.may_be_replaced(message, now_us) {
        Some("it is the newest of its topic")
    } else {
        known.is_retained(message, now_us).then_some("the class retains it")
    }
}

/// A message expires only after its time to live, or once it is spent.
fn not_expired(known: &Known<'_>, message: MessageId, now_us: u64) -> Option<&'static str> {
    let Some(asked) = known.publishes.get(&message.0) else { return Some("it was never published") };
    if known.is_spent(message, now_us) {
        return None;
    }
    let Some(ttl_ms) = asked.ttl_ms else { return Some("it has no time to live") };
    let is_over = known.may_have_age(asked, asked.is_on_disk, ttl_ms, now_us);
    (!is_over).then_some("its time to live is not over")
}
