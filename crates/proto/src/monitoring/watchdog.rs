//! [`Watchdog`]: decides that a node is stuck, because one of its shards passes no self-check any more.
//!
//! A stuck shard may sleep like a healthy one, so the watchdog looks at results and not at threads. A self-check needs neither another
//! node nor a disk, and a single success within the limit is enough. So a lost quorum, a slow disk or overload do not trigger it. It counts
//! rounds instead of reading a clock, so a suspended machine does not trigger it either.

use crate::{PendingCheck, SelfChecks};
use std::time::Duration;

/// The times of a [`Watchdog`]. Only tests change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchdogSettings {
    /// Time between two rounds.
    pub interval: Duration,
    /// Each process draws its limit between this and three times this, so that nodes with the same fault do not restart together.
    pub limit_min: Duration,
}

impl Default for WatchdogSettings {
    fn default() -> Self {
        Self { interval: Duration::from_secs(5), limit_min: Duration::from_secs(60) }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Watchdog {
    limit: Duration,
    shards: Vec<Progress>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// [`SelfChecks::passed`] in the last round.
    passed: u64,
    /// The length of the rounds since the last success.
    waited: Duration,
}

impl Watchdog {
    /// `random` chooses the limit, see [`WatchdogSettings::limit_min`].
    #[must_use]
    pub fn new(shards: usize, limit_min: Duration, random: u64) -> Self {
        let spread_ms = 2 * limit_min.as_millis() as u64;
        let limit = limit_min + Duration::from_millis(random % (spread_ms + 1));
        Self { limit, shards: vec![Progress::default(); shards] }
    }

    /// The time without a success after which a shard is stuck.
    #[must_use]
    pub const fn limit(&self) -> Duration {
        self.limit
    }

    /// Ends a round that was meant to take `interval`, and returns whether the shard is stuck. `report` is the shard's answer to a
    /// probe, if it has given one since the last round.
    pub fn handle_round(&mut self, shard: usize, report: Option<&SelfChecks>, interval: Duration) -> bool {
        let progress = &mut self.shards[shard];
        match report {
            Some(it) if it.passed > progress.passed || it.pending == Some(PendingCheck::AwaitsReplies) => {
                *progress = Progress { passed: it.passed, waited: Duration::ZERO };
            }
            Some(_) | None => progress.waited += interval,
        }
        progress.waited >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn report(passed: u64, pending: Option<PendingCheck>) -> SelfChecks {
        SelfChecks { passed, pending }
    }

    #[test]
    fn limit_is_between_one_and_three_minutes() {
        let limit_min = WatchdogSettings::default().limit_min;
        let limits = [0, 60_000, 120_000, 120_001].map(|random| Watchdog::new(1, limit_min, random).limit());
        assert_eq!(limits, [MINUTE, 2 * MINUTE, 3 * MINUTE, MINUTE]);
    }

    #[test]
    fn shard_is_stuck_if_it_answers_but_passes_no_check() {
        let mut watchdog = Watchdog::new(1, MINUTE, 0);
        let waits = report(1, Some(PendingCheck::Waits(String::new())));
        let rounds = [&waits, &waits, &waits, &report(2, None)];
        let verdicts = rounds.map(|report| watchdog.handle_round(0, Some(report), MINUTE / 2));
        assert_eq!(verdicts, [false, false, true, false]);
    }

    #[test]
    fn silent_shard_is_stuck_while_the_others_are_not() {
        let mut watchdog = Watchdog::new(2, MINUTE, 0);
        assert!(!watchdog.handle_round(0, Some(&report(1, None)), MINUTE));
        assert!(watchdog.handle_round(1, None, MINUTE));
    }

    #[test]
    fn shard_that_waits_for_other_nodes_is_not_stuck() {
        let mut watchdog = Watchdog::new(1, MINUTE, 0);
        let waits = report(0, Some(PendingCheck::AwaitsReplies));
        assert!((0..10).all(|_| !watchdog.handle_round(0, Some(&waits), MINUTE)));
    }
}
