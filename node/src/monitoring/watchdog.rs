//! [`Watchdog`]: decides that a node is stuck, because one of its shards passes no self-check any more.
//!
//! A stuck shard may sleep like a healthy one, so the watchdog looks at results and not at threads. A
//! self-check needs neither another node nor a disk, and a single success within the limit is enough. So a
//! lost quorum, a slow disk or overload do not trigger it. It counts rounds instead of reading a clock, so a
//! suspended machine does not trigger it either.

use multibeam_broker::commands::self_checks::{PendingCheck, SelfChecks};
use std::time::Duration;

/// The times of a [`Watchdog`]. Only tests change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchdogSettings {
    /// Time between two rounds.
    pub interval: Duration,
    /// Each process draws its limit between this and three times this, so that nodes with the same fault do
    /// not restart together.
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
    shards: Vec<ShardHistory>,
}

/// What the watchdog remembers of one shard from earlier rounds.
#[derive(Clone, Copy, Debug, Default)]
struct ShardHistory {
    /// [`SelfChecks::passed`] in the last round.
    passed: u64,
    /// The replies in the last [`PendingCheck::AwaitsReplies`].
    replies: u64,
    /// The length of the rounds since the last success.
    waited: Duration,
}

impl Watchdog {
    /// `random` chooses the limit, see [`WatchdogSettings::limit_min`].
    #[must_use]
    pub fn new(shards: usize, limit_min: Duration, random: u64) -> Self {
        let spread_ms = 2 * limit_min.as_millis() as u64;
        let limit = limit_min + Duration::from_millis(random % (spread_ms + 1));
        Self { limit, shards: vec![ShardHistory::default(); shards] }
    }

    /// The time without a success after which a shard is stuck.
    #[must_use]
    pub const fn limit(&self) -> Duration {
        self.limit
    }

    /// Ends a round that was meant to take `interval`, and returns the shards that are stuck. `reports` has
    /// the last answer of each shard to a probe, and `silent` lists the shards that have not answered in this
    /// round. An overloaded shard answers late, so its answer to an earlier round may still show progress.
    pub fn handle_round(
        &mut self,
        reports: &[SelfChecks],
        silent: &[usize],
        interval: Duration,
    ) -> Vec<usize> {
        for (shard, (history, report)) in self.shards.iter_mut().zip(reports).enumerate() {
            let mut is_working = std::mem::replace(&mut history.passed, report.passed) < report.passed;
            if let Some(PendingCheck::AwaitsReplies { shard: other, replies }) = report.pending {
                // A self-check that waits for another shard is only slow as long as replies keep arriving.
                let gets_replies = std::mem::replace(&mut history.replies, replies) != replies;
                // The other shard waits for other nodes or a disk then, and a restart would not help.
                let is_excused = reports[other].keeps_reply_slots && !silent.contains(&shard);
                is_working |= gets_replies || is_excused;
            }
            history.waited = if is_working { Duration::ZERO } else { history.waited + interval };
        }
        (0..self.shards.len()).filter(|shard| self.shards[*shard].waited >= self.limit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn report(passed: u64, pending: Option<PendingCheck>) -> SelfChecks {
        SelfChecks { passed, pending, keeps_reply_slots: false }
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
        let waits = || report(1, Some(PendingCheck::Waits(String::new())));
        let rounds = [waits(), waits(), waits(), report(2, None)];
        let verdicts = rounds.map(|report| !watchdog.handle_round(&[report], &[], MINUTE / 2).is_empty());
        assert_eq!(verdicts, [false, false, true, false]);
    }

    #[test]
    fn silent_shard_is_stuck_unless_a_late_answer_shows_progress() {
        let mut watchdog = Watchdog::new(2, MINUTE, 0);
        assert_eq!(watchdog.handle_round(&[report(1, None), report(0, None)], &[0, 1], MINUTE), [1]);
    }

    #[test]
    fn wait_for_replies_is_excused_only_while_they_come_or_are_kept_for_a_reason() {
        let mut watchdog = Watchdog::new(2, MINUTE, 0);
        let mut passed = 0;
        let mut is_stuck = |replies, keeps_reply_slots| {
            passed += 1;
            let waiting = report(0, Some(PendingCheck::AwaitsReplies { shard: 1, replies }));
            let other = SelfChecks { keeps_reply_slots, ..report(passed, None) };
            watchdog.handle_round(&[waiting, other], &[], MINUTE) == [0]
        };
        assert!(!is_stuck(5, false));
        assert!(!is_stuck(5, true));
        assert!(is_stuck(5, false));
    }
}
