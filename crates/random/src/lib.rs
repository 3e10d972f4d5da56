//! SplitMix64 (Steele et al. 2014): a small generator of seeded random numbers for jitter, tests and
//! simulation.
//!
//! Equal seeds give equal sequences. Not for secrets.

#![forbid(unsafe_code)]

/// The generator. A clone continues with the same numbers as the original.
#[derive(Clone, Debug)]
pub struct Random {
    state: u64,
}

impl Random {
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    pub const fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.state)
    }

    /// A number below `end`, by remainder: the bias towards small numbers is at most `end` / 2^64.
    ///
    /// # Panics
    /// If `end` is 0.
    pub const fn below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    /// A number from `low` to `high`, both included, by scaling.
    ///
    /// # Panics
    /// If `low` is above `high`.
    pub const fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high);
        let count = (high - low) as u128 + 1;
        low + ((self.next_u64() as u128 * count) >> 64) as u64
    }
}

/// The output function of SplitMix64: a bijection that spreads similar inputs over the whole range.
#[must_use]
pub const fn mix(state: u64) -> u64 {
    let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_equals_published_sequence() {
        // Seed and outputs of the Rosetta Code entry "Pseudo-random numbers/Splitmix64".
        let mut random = Random::new(1_234_567);
        let expected = [
            6_457_827_717_110_365_317,
            3_203_168_211_198_807_973,
            9_817_491_932_198_370_423,
            4_593_380_528_125_082_431,
            16_408_922_859_458_223_821,
        ];
        assert_eq!(expected.map(|_| random.next_u64()), expected);
    }

    #[test]
    fn numbers_stay_in_range() {
        let mut random = Random::new(7);
        for _ in 0..1000 {
            assert!(random.below(3) < 3);
            assert!((5..=7).contains(&random.between(5, 7)));
        }
        assert_eq!((random.below(1), random.between(9, 9)), (0, 9));
        let _ = random.between(0, u64::MAX);
    }
}
