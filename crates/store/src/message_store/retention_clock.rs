//! [`RetentionClock`]: the time by which the store decides to delete old messages.
//!
//! Deleting can't be undone, so the retention clock follows a wall clock that jumps ahead only slowly. That
//! leaves a day to correct the clock. At a start, such a jump looks like downtime, so it is believed sooner.

use multibeam_model::Time;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The retention clock advances at most this many times as fast as the monotonic clock.
const SPEED_MAX: u64 = 2;

/// A wall clock that has differed from the retention clock for so long is believed.
const DOUBT_MAX: Duration = Duration::from_hours(24);

/// The same if it has been ahead since the start.
const DOUBT_AT_START: Duration = Duration::from_hours(1);

/// A start takes a wall clock that is at most this far ahead for downtime, and believes it at once.
const DOWNTIME_BELIEVED_MS: u64 = 86_400_000;

/// The same if the disk is full. Doubt would then refuse publishes for the sake of messages that have most
/// likely expired.
const DOWNTIME_BELIEVED_IF_FULL_MS: u64 = 30 * DOWNTIME_BELIEVED_MS;

/// Shards learn the retention clock in steps of this size.
const ANNOUNCED_STEP_MS: u64 = 60_000;

/// What the catalog keeps of the retention clock. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoredRetentionClock {
    ms: u64,
    /// Where it was before it last followed a clock that had jumped ahead. It goes back only to undo that
    /// jump, because messages would otherwise be dated before earlier ones, and take those with them when
    /// they get too old.
    jumped_from_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct RetentionClock {
    ms: u64,
    jumped_from_ms: Option<u64>,
    advanced_at: Option<Time>,
    /// When the wall clock will be believed, if it differs.
    doubt_ends_at: Option<Time>,
}

impl RetentionClock {
    pub(super) fn new(StoredRetentionClock { ms, jumped_from_ms }: StoredRetentionClock) -> Self {
        Self { ms, jumped_from_ms, ..Self::default() }
    }

    pub(super) const fn stored(&self) -> StoredRetentionClock {
        StoredRetentionClock { ms: self.ms, jumped_from_ms: self.jumped_from_ms }
    }

    /// See [`StoreStatus::trusted_ms`](multibeam_model::store::StoreStatus::trusted_ms).
    pub(super) fn trusted_ms(&self) -> Option<u64> {
        (self.ms > 0).then(|| self.ms - self.ms % ANNOUNCED_STEP_MS)
    }

    /// The time at which ages are measured, if the wall clock shows `wall_ms`.
    pub(super) fn at(&self, now: Time, wall_ms: u64) -> u64 {
        let latest_ms = match self.advanced_at {
            // A new store has no earlier time to compare with.
            _ if self.ms == 0 => wall_ms,
            Some(at) => self.ms + SPEED_MAX * now.since(at).as_millis() as u64,
            // The store has just started, so the monotonic clock can't tell how long it was down.
            None if wall_ms <= self.ms + DOWNTIME_BELIEVED_MS => wall_ms,
            None => self.ms,
        };
        wall_ms.min(latest_ms)
    }

    /// Believes a longer downtime at once, unless the retention clock has already advanced since the start.
    pub(super) fn handle_full_disk(&mut self, now: Time, wall_ms: u64) {
        let downtime_ms = wall_ms.saturating_sub(self.ms);
        if self.advanced_at.is_none()
            && (DOWNTIME_BELIEVED_MS..=DOWNTIME_BELIEVED_IF_FULL_MS).contains(&downtime_ms)
        {
            self.doubt_ends_at = Some(now);
        }
    }

    /// Follows the wall clock, and returns [`RetentionClock::at`]. A store without messages has nothing to
    /// lose, and believes any clock.
    pub(super) fn advance(&mut self, now: Time, wall_ms: u64, is_store_empty: bool) -> u64 {
        let is_believed = self.doubt_ends_at.is_some_and(|at| now >= at);
        if is_store_empty {
            self.ms = wall_ms;
        } else if is_believed && wall_ms > self.ms {
            tracing::debug!(
                retention_clock_ms = self.ms,
                wall_ms,
                "believing a wall clock that has stayed ahead"
            );
            self.jumped_from_ms = Some(self.ms);
            self.ms = wall_ms;
        } else if is_believed && self.jumped_from_ms.is_some_and(|from_ms| wall_ms >= from_ms) {
            tracing::debug!(retention_clock_ms = self.ms, wall_ms, "undoing a jump of the retention clock");
            self.jumped_from_ms = None;
            self.ms = wall_ms;
        } else {
            // A wall clock that is behind does not take the retention clock back.
            self.ms = self.at(now, wall_ms).max(self.ms);
        }
        let is_start = self.advanced_at.replace(now).is_none();
        let doubt = if is_start && wall_ms > self.ms { DOUBT_AT_START } else { DOUBT_MAX };
        // The doubt runs from when the clocks began to differ, and ends as soon as they agree again.
        self.doubt_ends_at = (self.ms != wall_ms).then(|| self.doubt_ends_at.unwrap_or(now + doubt));
        self.ms.min(wall_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;

    fn retention_clock_at(ms: u64) -> RetentionClock {
        RetentionClock::new(StoredRetentionClock { ms, jumped_from_ms: None })
    }

    #[test]
    fn retention_clock_goes_back_only_to_undo_a_jump() {
        let mut retention_clock = retention_clock_at(2 * YEAR_MS);
        let mut now = Time(0);
        let trusted = [1, 3, 2, 1].map(|year| {
            for _ in 0..3 {
                retention_clock.advance(now, year * YEAR_MS, false);
                now = now + DOUBT_MAX;
            }
            retention_clock.ms / YEAR_MS
        });
        assert_eq!(trusted, [2, 3, 2, 2]);
    }

    #[test]
    fn clock_that_was_behind_does_not_hold_the_retention_clock_back() {
        let mut retention_clock = retention_clock_at(50 * YEAR_MS);
        assert_eq!(retention_clock.advance(Time(0), 30 * YEAR_MS, false), 30 * YEAR_MS);
        assert_eq!(retention_clock.advance(Time(1_000_000), 50 * YEAR_MS + 1000, false), 50 * YEAR_MS + 1000);
    }

    #[test]
    fn clock_that_is_ahead_is_believed_after_a_day() {
        let mut retention_clock = retention_clock_at(YEAR_MS);
        assert_eq!(retention_clock.advance(Time(0), YEAR_MS, false), YEAR_MS);
        assert_eq!(retention_clock.advance(Time(1_000_000), 2 * YEAR_MS, false), YEAR_MS + 2000);
        assert!(retention_clock.advance(Time(0) + DOUBT_MAX, 2 * YEAR_MS, false) < 2 * YEAR_MS);
        assert_eq!(retention_clock.advance(Time(1_000_000) + DOUBT_MAX, 2 * YEAR_MS, false), 2 * YEAR_MS);
    }

    #[test]
    fn short_downtime_is_believed_at_once_and_a_long_one_after_an_hour() {
        let soon_ms = YEAR_MS + DOWNTIME_BELIEVED_MS;
        assert_eq!(retention_clock_at(YEAR_MS).advance(Time(0), soon_ms, false), soon_ms);
        let mut retention_clock = retention_clock_at(YEAR_MS);
        assert_eq!(retention_clock.advance(Time(0), 2 * YEAR_MS, false), YEAR_MS);
        assert_eq!(retention_clock.advance(Time(0) + DOUBT_AT_START, 2 * YEAR_MS, false), 2 * YEAR_MS);
    }

    #[test]
    fn start_with_a_full_disk_believes_a_month_of_downtime_but_not_a_year() {
        let month_later_ms = YEAR_MS + DOWNTIME_BELIEVED_IF_FULL_MS;
        let believed = [month_later_ms, 2 * YEAR_MS].map(|wall_ms| {
            let mut retention_clock = retention_clock_at(YEAR_MS);
            retention_clock.handle_full_disk(Time(0), wall_ms);
            retention_clock.advance(Time(0), wall_ms, false)
        });
        assert_eq!(believed, [month_later_ms, YEAR_MS]);
    }
}
