//! [`FlushPace`]: chooses the size of flushes by the speed of the disk.
//!
//! When publishers are faster than the disk, each write waits for the end of a flush. A slow disk therefore
//! needs small ones, or publishes would pass their deadlines.
//!
//! A flush stores the uncommitted tail of a log twice, and a later one stores it again in blocks. So a flush
//! that would be mostly tails waits for their commits ([`CommitWait`]), and those pass the writes that wait
//! for a flush ([`Write::take_commits`]).

use multibeam_model::Time;
use std::time::Duration;

/// The intended time for one flush. It is below the 1.5 s after which a store counts as stalled, and leaves
/// time for data beside the two syncs of the slowest supported disk.
const FLUSH_TIME: Duration = Duration::from_millis(900);

/// A tail that is not committed by then waits for another node.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(500);

/// The speed of the disk is unknown at the start, so the first flush is one that a slow disk can manage.
const FIRST_BYTES: usize = 1 << 20;
const BYTES_MIN: usize = 512 << 10;

#[derive(Debug)]
pub struct FlushPace {
    bytes: usize,
}

impl Default for FlushPace {
    fn default() -> Self {
        Self { bytes: FIRST_BYTES }
    }
}

impl FlushPace {
    /// The size of the batches at which the next flush should begin.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes after which a write is synced on its way. The disk stores them before it would count as
    /// stalled, and a flush of the intended size needs no such sync.
    #[must_use]
    pub const fn unsynced_bytes_max(&self) -> usize {
        self.bytes + self.bytes / 4 + BYTES_MIN
    }

    /// Handles the time of a step of maintenance that has flushed batches of `bytes`.
    pub fn handle_flush(&mut self, bytes: usize, time: Duration) {
        // The time of a small flush is mostly that of its syncs, and says nothing about the throughput.
        if bytes >= self.bytes / 2 {
            let fitting = bytes as u128 * FLUSH_TIME.as_micros() / time.as_micros().max(1);
            // The size at most doubles, so that one fast flush does not cause a long one.
            self.bytes = (fitting.min(2 * bytes as u128) as usize).max(BYTES_MIN);
        }
    }
}

/// Postpones a step of maintenance for a short time.
#[derive(Debug, Default)]
pub struct CommitWait {
    until: Option<Time>,
}

impl CommitWait {
    /// Whether a step that is due begins now. `expects_commits` says that the tails are large, and that a
    /// write may commit them.
    pub fn allows_step(&mut self, expects_commits: bool, now: Time) -> bool {
        let until = self.until.unwrap_or(now + COMMIT_WAIT_MAX);
        self.until = (expects_commits && now < until).then_some(until);
        self.until.is_none()
    }

    /// When the postponed step begins at the latest.
    #[must_use]
    pub const fn until(&self) -> Option<Time> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_waits_for_commits_but_not_for_ever() {
        let mut wait = CommitWait::default();
        let mut allows = |expects_commits, ms: u64| wait.allows_step(expects_commits, Time(1000 * ms));
        let steps =
            [(false, 0), (true, 10), (false, 20), (true, 600), (true, 1099), (true, 1100), (true, 1101)];
        assert_eq!(
            steps.map(|(expects, ms)| allows(expects, ms)),
            [true, false, true, false, false, true, false]
        );
    }

    #[test]
    fn flushes_settle_at_what_the_disk_writes_in_their_time() {
        let mut pace = FlushPace::default();
        for (bytes_per_us, sync_ms, expected_mb) in [(20, 0, 18), (2, 0, 1), (50, 600, 14)] {
            for _ in 0..12 {
                let time = Duration::from_micros(1000 * sync_ms + pace.bytes() as u64 / bytes_per_us);
                pace.handle_flush(pace.bytes(), time);
                pace.handle_flush(100, Duration::from_secs(1));
            }
            assert_eq!(pace.bytes() / 1_000_000, expected_mb);
        }
    }
}
