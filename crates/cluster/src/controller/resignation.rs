//! Resignation: a controller that should not be one any more stops saying that it leads, so that another
//! voter is elected.

use super::ControllerInput;
use multibeam_model::Time;
use std::time::Duration;

/// A controller resigns at most once in this time. If it is elected again, no other voter could take over.
const RESIGNATION_INTERVAL: Duration = Duration::from_secs(30);

/// A controller resigns after this many [`Dropouts`] in a row.
const DROPOUTS_MAX: u32 = 3;

/// Pauses that are further apart leave the controller enough time for its work.
const DROPOUT_INTERVAL_MAX: Duration = Duration::from_millis(2500);

/// Remembers when this node last resigned as controller.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Resignation {
    last: Option<Resigned>,
}

#[derive(Clone, Copy, Debug)]
struct Resigned {
    term: u64,
    at: Time,
}

impl Resignation {
    /// Resigns, unless that was tried recently. Returns whether this controller waits for a successor.
    pub(super) fn resign(&mut self, input: &ControllerInput<'_>, now: Time) -> bool {
        if !self.is_recent(now) {
            self.last = Some(Resigned { term: input.raft.term, at: now });
        }
        self.is_under_way(input, now)
    }

    /// Resigns once in each term, however recent the last time was. This is for a disk that hangs. The node
    /// has stored its vote since it last resigned, so this is a new fault.
    pub(super) fn resign_from_term(&mut self, input: &ControllerInput<'_>, now: Time) {
        self.last.take_if(|last| last.term != input.raft.term);
        self.resign(input, now);
    }

    /// Whether this controller waits for a successor.
    pub(super) fn is_under_way(&self, input: &ControllerInput<'_>, now: Time) -> bool {
        self.last.is_some_and(|Resigned { term, at }| {
            term == input.raft.term && now.since(at) < input.config.consensus_timeout
        })
    }

    pub(super) fn is_recent(&self, now: Time) -> bool {
        self.last.is_some_and(|last| now.since(last.at) < RESIGNATION_INTERVAL)
    }
}

/// Counts how often this process was paused for so long that a majority of the voters closed their links to
/// it, or while a link between members was broken.
///
/// A controller that keeps doing so is back each time before another voter is elected, but it is never
/// connected for long enough to remove or exclude a member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Dropouts {
    /// End of the last pause that has not been counted.
    stood_still_at: Option<Time>,
    count: u32,
    counted_at: Time,
}

impl Dropouts {
    /// `is_harmless` says that this process hears a majority, and knows of no broken link.
    pub(super) fn observe(&mut self, stood_still: bool, is_harmless: bool, now: Time) {
        if stood_still {
            self.stood_still_at = Some(now);
        }
        if is_harmless {
            return;
        }
        if self.stood_still_at.take().is_some_and(|at| now.since(at) < DROPOUT_INTERVAL_MAX) {
            let is_in_a_row = now.since(self.counted_at) < DROPOUT_INTERVAL_MAX;
            self.count = if is_in_a_row { self.count.saturating_add(1) } else { 1 };
            self.counted_at = now;
        }
    }

    pub(super) fn is_repeated(&self, now: Time) -> bool {
        self.count >= DROPOUTS_MAX && now.since(self.counted_at) < DROPOUT_INTERVAL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time(ms * 1000)
    }

    /// Whether three pauses at this interval count as repeated.
    fn is_repeated(interval_ms: u64, is_harmless: bool) -> bool {
        let mut dropouts = Dropouts::default();
        for round in 1..=3 {
            dropouts.observe(true, true, at(round * interval_ms));
            dropouts.observe(false, is_harmless, at(round * interval_ms + 100));
            dropouts.observe(false, is_harmless, at(round * interval_ms + 200));
        }
        dropouts.is_repeated(at(3 * interval_ms + 200))
    }

    #[test]
    fn only_frequent_pauses_that_do_harm_count() {
        assert!(is_repeated(1000, false));
        assert!(!is_repeated(1000, true));
        assert!(!is_repeated(5000, false));
    }
}
