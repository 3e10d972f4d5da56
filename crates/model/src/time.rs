//! Time in the state machines: the driver reads it, and passes it as an argument.

use std::ops::Add;
use std::time::Duration;

/// Microseconds of this node's monotonic clock.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Time(pub u64);

impl Time {
    /// Duration from `earlier` to `self`; zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// As [`Time::since`], in milliseconds.
    #[must_use]
    pub const fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1000
    }

    /// The next multiple of `interval`, at most that long after `self`. Periodic work that is due at such
    /// times shares one wake-up with other work, also with that of other nodes if the driver has aligned the
    /// clocks.
    ///
    /// # Panics
    /// If `interval` is less than a microsecond.
    #[must_use]
    pub fn next_multiple(self, interval: Duration) -> Self {
        let interval_us = u64::try_from(interval.as_micros()).unwrap_or(u64::MAX);
        Self(self.0 - self.0 % interval_us) + interval
    }

    /// The earlier of two deadlines; `None` means never.
    #[must_use]
    pub fn earliest(a: Option<Self>, b: Option<Self>) -> Option<Self> {
        match (a, b) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}
