//! Losses of a filter: up to which offsets the topics that it matches have evicted messages.
//!
//! A page carries them, so that its subscriber can be given a gap with the right reason. A replay only counts
//! what was evicted after its [`Baseline`] as lost.
//!
//! The start `first` is not a cursor at offset 0, because a filter would then get a gap before nearly every
//! message. After a restart, a new topic in memory looks like a lost one, and gets no opening gap, because a
//! gap at every start would teach applications to ignore gaps.

use crate::class::Lane;
use multibeam_wire::{Offset, Position};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Periods that a [`LossTracker`] keeps apart. Beyond that it merges the oldest two, which can only add gaps.
const PERIODS_MAX: usize = 16;

/// The most entries of [`Done`] that a lane has. It suffices for two splits during which a group is behind.
pub const DONE_MAX: usize = 48;

/// The ways of dividing a partition into lanes that a [`LossTracker`] follows. Ignoring a further one can
/// only add gaps.
const DIVISIONS_MAX: usize = 4;

/// A group has acknowledged all messages of a former lane up to a position (G7). The lane that has these
/// messages now skips them, and their eviction is no loss for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Done {
    pub lane: Lane,
    pub to: Position,
}

/// Where matching messages may have been evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Losses {
    /// Any offset up to here that is not in a page may have had a matching message.
    pub to: Offset,
    /// The same for the messages whose topics have no later message, so that they can't count as conflated.
    pub unreplaced_to: Offset,
    /// The same for the messages of unknown topics, which may not have matched.
    pub uncertain_to: Offset,
    /// The same for the messages that had not expired.
    pub overflow_to: Offset,
    /// The same for the messages that are known to have existed and matched.
    pub known_to: Offset,
    /// At most this many messages are lost, as far as that is known. It is only used for statistics.
    pub messages_max: u64,
}

impl Losses {
    /// An unknown number of messages of a matching topic were evicted up to an offset. `is_replaced` says
    /// whether the topic has a later message.
    pub const fn known(to: Offset, is_replaced: bool) -> Self {
        Self {
            to,
            unreplaced_to: if is_replaced { Offset(0) } else { to },
            uncertain_to: Offset(0),
            overflow_to: to,
            known_to: to,
            messages_max: u64::MAX,
        }
    }

    /// Whole topics were evicted up to an offset, and it is unknown whether any of them has matched.
    pub const fn uncertain(to: Offset) -> Self {
        Self {
            to,
            unreplaced_to: to,
            uncertain_to: to,
            overflow_to: to,
            known_to: Offset(0),
            messages_max: (to.0 > 0) as u64,
        }
    }

    /// The losses of both.
    pub fn including(self, other: Self) -> Self {
        Self {
            to: self.to.max(other.to),
            unreplaced_to: self.unreplaced_to.max(other.unreplaced_to),
            uncertain_to: self.uncertain_to.max(other.uncertain_to),
            overflow_to: self.overflow_to.max(other.overflow_to),
            known_to: self.known_to.max(other.known_to),
            messages_max: self.messages_max.saturating_add(other.messages_max),
        }
    }

    /// The part of the losses up to an offset.
    pub fn up_to(self, end: Offset) -> Self {
        Self {
            to: self.to.min(end),
            unreplaced_to: self.unreplaced_to.min(end),
            uncertain_to: self.uncertain_to.min(end),
            overflow_to: self.overflow_to.min(end),
            known_to: self.known_to.min(end),
            ..self
        }
    }

    /// The opening gap that stands for these losses, and ends at an offset. It tells a new subscription that
    /// earlier messages are gone. The subscription has not lost those messages, so they are not counted.
    pub(crate) fn into_opening_gap(self, end: Offset) -> Self {
        let moved = |to: Offset| if to > Offset(0) { end } else { to };
        Self {
            to: end,
            unreplaced_to: moved(self.unreplaced_to),
            uncertain_to: Offset(0),
            overflow_to: moved(self.overflow_to),
            known_to: end,
            messages_max: 0,
        }
    }
}

/// Names the moment at which a replay has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Baseline {
    /// A period in the life of one [`LossTracker`].
    Memory { tracker: u64, period: u64 },
    /// The store has no trackers. Every replica understands a time in milliseconds since 1970, and the
    /// offsets of the last trim.
    Disk { time_ms: u64, aged_to: Offset, burst_to: Offset },
}

/// Follows the evictions of the topics of a filter, so that they do not have to be examined again for each
/// page.
#[derive(Debug)]
pub struct LossTracker {
    /// A random number, so that no other node and no later tracker accepts its baselines.
    id: u64,
    /// The losses that are known so far.
    pub all: Losses,
    /// The names from here on have not been examined for earlier losses. `None` once all have.
    pub unexamined: Option<SmolStr>,
    /// The losses between one baseline and the next, each with the number of its period.
    periods: Vec<(u64, Losses)>,
    /// `all` once more for each division of former lanes that a request has named, by the first lane of that
    /// division and then by lane.
    by_division: BTreeMap<Lane, BTreeMap<Lane, Losses>>,
}

impl LossTracker {
    pub fn new(id: u64) -> Self {
        Self {
            id,
            all: Losses::default(),
            unexamined: Some(SmolStr::default()),
            periods: vec![(0, Losses::default())],
            by_division: BTreeMap::new(),
        }
    }

    /// Tells the losses of these former lanes apart from now on. A new division makes the examination of the
    /// topics begin again.
    pub fn divide(&mut self, done: impl Iterator<Item = Done>) {
        // The losses of a topic do not say which of its offsets they had.
        for Done { lane, .. } in done.filter(|done| done.lane.with_all_offsets() == done.lane) {
            if self.by_division.len() < DIVISIONS_MAX && !self.by_division.contains_key(&lane.first()) {
                self.by_division.insert(lane.first(), BTreeMap::new());
                self.unexamined = Some(SmolStr::default());
                // The topics that are examined again must not count twice.
                self.all.messages_max = 0;
            }
        }
    }

    /// Adds the losses of a topic to those of its former lanes.
    pub fn record_by_lane(&mut self, topic: &str, losses: Losses) {
        for (first, by_lane) in &mut self.by_division {
            let sum = by_lane.entry(first.of_topic(topic).unwrap_or(*first)).or_default();
            *sum = sum.including(losses);
        }
    }

    /// The losses so far, without those of the former lanes that had passed all their evicted messages.
    pub fn all_but(&self, done: &[Done]) -> Losses {
        let is_lost = |(lane, losses): &(&Lane, &Losses)| {
            !done.iter().any(|done| done.lane == **lane && losses.to <= done.to.offset)
        };
        let of_division = |by_lane: &BTreeMap<Lane, Losses>| {
            by_lane.iter().filter(is_lost).fold(Losses::default(), |sum, (_, losses)| sum.including(*losses))
        };
        let candidates = self.by_division.values().filter(|_| !done.is_empty()).map(of_division);
        candidates.min_by_key(|losses| losses.to).unwrap_or(self.all)
    }

    /// A matching topic has just evicted messages.
    pub fn record(&mut self, losses: Losses) {
        self.all = self.all.including(losses);
        let (_, latest) = self.periods.last_mut().expect("there is a period");
        *latest = latest.including(losses);
    }

    /// Begins a new period if necessary, and returns a name for the present moment.
    pub fn take_baseline(&mut self) -> Baseline {
        let (mut period, latest) = self.periods[self.periods.len() - 1];
        // Replays can share a period for as long as nothing is lost in it.
        if latest != Losses::default() {
            period += 1;
            self.periods.push((period, Losses::default()));
        }
        if self.periods.len() > PERIODS_MAX {
            // The merged period keeps the older number. A baseline in either one then gets the losses of
            // both, which may add a gap but never hides one.
            let (_, second) = self.periods.remove(1);
            self.periods[0].1 = self.periods[0].1.including(second);
        }
        Baseline::Memory { tracker: self.id, period }
    }

    /// The losses since a baseline. `None` if that belongs to another tracker.
    pub fn since(&self, baseline: Baseline) -> Option<Losses> {
        let Baseline::Memory { tracker, period: began_in } = baseline else { return None };
        if tracker != self.id {
            return None;
        }
        // The period of the baseline may have been merged into an earlier one.
        let first = self.periods.iter().rposition(|(period, _)| *period <= began_in)?;
        Some(self.periods[first..].iter().fold(Losses::default(), |sum, (_, losses)| sum.including(*losses)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_loss_after_a_baseline_is_forgotten() {
        let mut tracker = LossTracker::new(1);
        let count = 3 * PERIODS_MAX as u64;
        // Each loss is at a lower offset than the one before.
        let step = |number| {
            let baseline = tracker.take_baseline();
            tracker.record(Losses::uncertain(Offset(count - number)));
            baseline
        };
        let baselines: Vec<Baseline> = (0..count).map(step).collect();
        for (number, baseline) in (0..).zip(&baselines) {
            let is_merged = number <= count - PERIODS_MAX as u64;
            assert_eq!(
                tracker.since(*baseline).unwrap().to.0,
                if is_merged { count } else { count - number }
            );
        }
        assert_eq!(LossTracker::new(2).since(baselines[0]), None);
    }
}
