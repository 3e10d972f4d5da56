//! Rate limit for publishes: a token bucket that gets the time as an argument.

use std::time::Duration;

/// Size of the bucket: after a delay, the messages of this much time are sent at once. It is longer than a
/// sleep overshoots on a busy machine, so that the rate is kept, and short enough to avoid a flood.
const BUCKET: Duration = Duration::from_millis(200);

/// Schedules the n-th message n / rate after the start, so that rounding errors do not add up.
#[derive(Debug)]
pub(super) struct Pace {
    per_second: f64,
    /// The time from which messages are counted, relative to the start.
    since: Duration,
    taken: u64,
}

impl Pace {
    pub(super) const fn new(per_second: f64) -> Self {
        Self { per_second, since: Duration::ZERO, taken: 0 }
    }

    /// When the next message may be sent. `now` and the result are relative to the start.
    pub(super) fn due(&mut self, now: Duration) -> Duration {
        let due = self.nth(self.taken);
        if due + BUCKET >= now {
            return due;
        }
        // Tokens that did not fit into the bucket are dropped.
        self.since = now - BUCKET;
        self.taken = 0;
        self.since
    }

    /// Counts a message as sent.
    pub(super) const fn take(&mut self) {
        self.taken += 1;
    }

    fn nth(&self, taken: u64) -> Duration {
        self.since + Duration::from_secs_f64(taken as f64 / self.per_second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes as many messages as are allowed until `end`, polling every `step`.
    fn taken(pace: &mut Pace, begin: Duration, end: Duration, step: Duration) -> u64 {
        let mut count = 0;
        let mut now = begin;
        while now < end {
            while pace.due(now) <= now {
                pace.take();
                count += 1;
            }
            now += step;
        }
        count
    }

    #[test]
    fn rate_is_kept_over_an_hour_of_late_wake_ups() {
        const HOUR: Duration = Duration::from_secs(3600);
        for (rate, step_ms) in [(1000.0, 7), (3.0, 199), (0.1, 130), (7.7, 1)] {
            let mut pace = Pace::new(rate);
            let count = taken(&mut pace, Duration::ZERO, HOUR, Duration::from_millis(step_ms));
            let expected = (rate * 3600.0).ceil();
            let off = (count as f64 - expected).abs();
            assert!(off <= 1.0 + rate * step_ms as f64 / 1000.0, "{rate}: {count} instead of {expected}");
        }
    }

    #[test]
    fn delay_is_followed_by_one_bucket_and_no_flood() {
        let mut pace = Pace::new(100.0);
        let now = Duration::from_secs(60);
        let at_once = taken(&mut pace, now, now + Duration::from_nanos(1), Duration::from_secs(1));
        assert_eq!(at_once, 21, "0.2 s of 100 per second, and the one that is due");
        let later = taken(
            &mut pace,
            now + Duration::from_millis(1),
            now + Duration::from_secs(1),
            Duration::from_millis(1),
        );
        assert_eq!(later, 99);
    }

    #[test]
    fn first_message_is_sent_at_once() {
        assert_eq!(Pace::new(0.001).due(Duration::ZERO), Duration::ZERO);
    }
}
