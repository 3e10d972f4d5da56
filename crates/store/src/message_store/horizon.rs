//! [`Horizon`]: the time by which the store decides to delete old messages.
//!
//! Deleting can't be undone, so the horizon follows a wall clock that jumps ahead only slowly. That leaves a day to correct the clock.

use multibeam_proto::Time;
use std::time::Duration;

/// The horizon advances at most this many times as fast as the monotonic clock.
const SPEED_MAX: u64 = 2;

/// A wall clock that has been ahead of the horizon for so long is believed.
const DOUBT_MAX: Duration = Duration::from_hours(24);

#[derive(Debug, Default)]
pub(super) struct Horizon {
    /// Milliseconds since 1970.
    ms: u64,
    advanced_at: Option<Time>,
    /// Since when the wall clock has been ahead.
    lags_since: Option<Time>,
}

impl Horizon {
    pub(super) fn new(stored_ms: u64) -> Self {
        Self { ms: stored_ms, ..Self::default() }
    }

    pub(super) const fn stored_ms(&self) -> u64 {
        self.ms
    }

    /// The time at which ages are measured, if the wall clock shows `wall_ms`.
    pub(super) fn at(&self, wall_ms: u64) -> u64 {
        self.ms.min(wall_ms)
    }

    /// Follows the wall clock, and returns [`Horizon::at`]. A store without messages has nothing to lose, and believes any clock.
    pub(super) fn advance(&mut self, now: Time, wall_ms: u64, is_store_empty: bool) -> u64 {
        let elapsed_ms = now.since(self.advanced_at.replace(now).unwrap_or(now)).as_millis() as u64;
        let is_believed = is_store_empty
            || self.ms == 0
            || self.lags_since.is_some_and(|since| now.since(since) >= DOUBT_MAX);
        self.ms =
            if is_believed { wall_ms } else { wall_ms.clamp(self.ms, self.ms + SPEED_MAX * elapsed_ms) };
        self.lags_since = (self.ms < wall_ms).then(|| self.lags_since.unwrap_or(now));
        self.at(wall_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;

    #[test]
    fn clock_that_was_behind_does_not_hold_the_horizon_back() {
        let mut horizon = Horizon::new(50 * YEAR_MS);
        assert_eq!(horizon.advance(Time(0), 30 * YEAR_MS, false), 30 * YEAR_MS);
        assert_eq!(horizon.advance(Time(1_000_000), 50 * YEAR_MS + 1000, false), 50 * YEAR_MS + 1000);
    }

    #[test]
    fn clock_that_is_ahead_is_believed_after_a_day() {
        let mut horizon = Horizon::new(YEAR_MS);
        assert_eq!(horizon.advance(Time(0), 2 * YEAR_MS, false), YEAR_MS);
        assert_eq!(horizon.advance(Time(1_000_000), 2 * YEAR_MS, false), YEAR_MS + 2000);
        assert_eq!(horizon.advance(Time(0) + DOUBT_MAX, 2 * YEAR_MS, false), 2 * YEAR_MS);
    }
}
