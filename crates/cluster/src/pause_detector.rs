//! Pause detector: notices from late ticks that this process did not run.
//!
//! That time is not silence of the peers. Their frames may be waiting unread, and if the whole machine was
//! paused, they need time to send the next ones. Only the last pause is remembered, so a process that keeps
//! stalling still notices a dead peer.

use multibeam_model::Time;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PauseDetector {
    /// A tick may be this late without a pause.
    tolerance: Duration,
    tick_due: Option<Time>,
    /// Start and end of the last pause.
    last: (Time, Time),
}

impl PauseDetector {
    pub(crate) const fn new(tolerance: Duration) -> Self {
        Self { tolerance, tick_due: None, last: (Time(0), Time(0)) }
    }

    pub(crate) const fn expect_tick(&mut self, at: Time) {
        self.tick_due = Some(at);
    }

    pub(crate) fn handle_tick(&mut self, now: Time) {
        self.last = self.latest(now);
        self.tick_due = None;
    }

    /// After a pause, other input may be handled before the overdue tick.
    fn latest(&self, now: Time) -> (Time, Time) {
        self.tick_due.filter(|due| now.since(*due) > self.tolerance).map_or(self.last, |due| (due, now))
    }

    /// The end of the last pause, if it has lasted at least this long.
    pub(crate) fn end_of_long(&self, length_min: Duration, now: Time) -> Option<Time> {
        let (begin, end) = self.latest(now);
        (end.since(begin) >= length_min).then_some(end)
    }

    /// The time from which silence counts, for a peer that was last heard at `heard`.
    pub(crate) fn silent_since(&self, heard: Time, now: Time) -> Time {
        let (begin, end) = self.latest(now);
        heard + end.since(begin.max(heard))
    }
}
