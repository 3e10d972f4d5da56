//! Monotonic clock of the node.

use multibeam_model::Time;
use rustix::time::{ClockId, clock_gettime};

/// The clock starts at the seconds of the wall clock. A minute is a multiple of the intervals of periodic
/// work.
const MINUTE_US: i64 = 60_000_000;

/// Counts from the minute in which the node started, so that times are small numbers. Nodes whose wall clocks
/// agree reach each [`Time::next_multiple`] together, and a receiver handles their heartbeats in few
/// wake-ups. Nothing else depends on that. It uses CLOCK_BOOTTIME, which continues while the machine is
/// suspended, so that leases expire then.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Negative if the machine started in the same minute.
    zero_us: i64,
}

impl Clock {
    /// Creates a clock that reads less than a minute now.
    #[must_use]
    pub fn start() -> Self {
        Self { zero_us: read_us(ClockId::Boottime) - read_us(ClockId::Realtime).rem_euclid(MINUTE_US) }
    }

    #[must_use]
    pub fn now(&self) -> Time {
        Time((read_us(ClockId::Boottime) - self.zero_us).cast_unsigned())
    }

    /// Microseconds from the start of the machine to `at`; at least 1, since 0 would cancel a timer.
    pub(crate) fn boot_us(&self, at: Time) -> u64 {
        at.0.saturating_add_signed(self.zero_us).max(1)
    }
}

fn read_us(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    time.tv_sec * 1_000_000 + time.tv_nsec / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_shows_the_seconds_of_the_wall_clock() {
        let before = read_us(ClockId::Realtime);
        let now = Clock::start().now().0.cast_signed();
        let elapsed = read_us(ClockId::Realtime) - before;
        // Each of the readings is rounded down.
        assert!((now + 2 - before).rem_euclid(MINUTE_US) <= 2 * elapsed + 4, "{now} at {before}");
    }
}
