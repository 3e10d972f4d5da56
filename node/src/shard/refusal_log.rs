//! Limits the lines about refused clients, or about lost messages, in the log.

use multibeam_model::Time;
use std::time::Duration;

/// Refused clients that a thread logs in [`LOG_INTERVAL`]: enough to diagnose a setting, too few to fill a
/// disk.
const LOGGED_MAX: u64 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct RefusalLog {
    interval_end: Time,
    refused: u64,
}

impl RefusalLog {
    /// Whether earlier refusals still count against the limit.
    pub(crate) fn is_counting(&self, now: Time) -> bool {
        now < self.interval_end
    }

    /// Counts a refusal. If it is to be logged, returns how many were left out before it.
    pub(crate) fn count(&mut self, now: Time) -> Option<u64> {
        let mut omitted = 0;
        if !self.is_counting(now) {
            omitted = self.refused.saturating_sub(LOGGED_MAX);
            *self = Self { interval_end: now + LOG_INTERVAL, refused: 0 };
        }
        self.refused += 1;
        (self.refused <= LOGGED_MAX).then_some(omitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_beyond_the_limit_are_counted_in_the_next_line() {
        let mut log = RefusalLog::default();
        let logged: Vec<u64> = (0..25).filter_map(|_| log.count(Time(5))).collect();
        assert_eq!(logged, [0; LOGGED_MAX as usize]);
        assert_eq!([(); 2].map(|()| log.count(Time(5) + LOG_INTERVAL)), [Some(15), Some(0)]);
    }
}
