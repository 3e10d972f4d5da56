//! Pauses between attempts to connect, with decorrelated jitter: clients that lost the same node at the same
//! time return spread out.

use multibeam_random::Random;

/// After [`Backoff::shorten`], the previous pause counts as at most this multiple of the minimum.
const SHORTENED_FACTOR: u64 = 7;

#[derive(Debug)]
pub(super) struct Backoff {
    min_ms: u64,
    max_ms: u64,
    previous_ms: u64,
}

impl Backoff {
    pub(super) fn new(min_ms: u64, max_ms: u64) -> Self {
        assert!(0 < min_ms);
        assert!(min_ms <= max_ms);
        Self { min_ms, max_ms, previous_ms: min_ms }
    }

    /// Draws the next pause: between the minimum and three times the previous pause, at most the maximum.
    pub(super) fn next_ms(&mut self, random: &mut Random) -> u64 {
        let high = self.previous_ms.saturating_mul(3).min(self.max_ms);
        self.previous_ms = random.between(self.min_ms, high);
        self.previous_ms
    }

    /// Draws a pause as short as the first one, and leaves the later ones as they are.
    pub(super) fn short_ms(&self, random: &mut Random) -> u64 {
        Self::new(self.min_ms, self.max_ms).next_ms(random)
    }

    /// Limits the next pause to about 2 s with the default minimum. This is for a client that has reached a
    /// node: an earlier outage must not delay its next attempt, but a node that keeps closing new connections
    /// should not get them back at once.
    pub(super) fn shorten(&mut self) {
        self.previous_ms = self.previous_ms.min(self.min_ms.saturating_mul(SHORTENED_FACTOR));
    }

    /// Begins again with short pauses.
    pub(super) const fn reset(&mut self) {
        self.previous_ms = self.min_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn pauses_stay_in_range_and_depend_on_seed_only(seed: u64, min in 1u64..1000, more in 0u64..100_000) {
            let draw = |seed| {
                let (mut backoff, mut random) = (Backoff::new(min, min + more), Random::new(seed));
                (0..20).map(|_| backoff.next_ms(&mut random)).collect::<Vec<_>>()
            };
            let pauses = draw(seed);
            prop_assert!(pauses.iter().all(|&ms| (min..=min + more).contains(&ms)));
            prop_assert!(pauses[0] <= min * 3);
            prop_assert_eq!(&pauses, &draw(seed));
        }
    }

    #[test]
    fn pauses_grow_until_reset() {
        let mut backoff = Backoff::new(100, 15_000);
        let mut random = Random::new(7);
        let longest = (0..50).map(|_| backoff.next_ms(&mut random)).max().unwrap();
        assert!(longest > 5_000, "{longest}");
        backoff.reset();
        assert!(backoff.next_ms(&mut random) <= 300);
    }
}
