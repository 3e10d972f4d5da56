//! [`BusyClasses`]: finds the topic classes that one core can hardly order any more, because they have a
//! single partition.

use multibeam_model::Time;
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::time::Duration;

/// The load is averaged over this time, so that a short pause does not end the alert.
const SPAN: Duration = Duration::from_secs(60);

/// A shard is busy if it works for more than this fraction of the time.
const BUSY_SHARE: f64 = 0.7;

/// A shard that stores fewer messages per second is busy with something else, such as fan-out, which a key
/// would not spread.
const STORED_PER_SECOND_MIN: f64 = 1000.0;

/// The counters of one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardLoad {
    pub busy_us: u64,
    /// Messages that it has stored for classes with a single partition.
    pub stored: u64,
    /// The patterns of the application's classes with a single partition whose home is this shard.
    pub classes: Vec<SmolStr>,
}

#[derive(Debug, Default)]
pub(super) struct BusyClasses {
    /// The readings of the last [`SPAN`], oldest first.
    readings: VecDeque<(Time, Vec<ShardLoad>)>,
}

impl BusyClasses {
    pub(super) fn push(&mut self, shards: &[ShardLoad], now: Time) {
        while self.readings.pop_front_if(|(at, _)| now.since(*at) > SPAN).is_some() {}
        self.readings.push_back((now, shards.to_vec()));
    }

    /// The patterns of the classes with a single partition whose home shards were busy with storing during
    /// the last [`SPAN`].
    pub(super) fn patterns(&self) -> Vec<SmolStr> {
        let Some(((from, before), (to, after))) = self.readings.front().zip(self.readings.back()) else {
            return Vec::new();
        };
        let seconds = to.since(*from).as_secs_f64();
        let is_busy = |(before, after): &(&ShardLoad, &ShardLoad)| {
            after.busy_us.saturating_sub(before.busy_us) as f64 > BUSY_SHARE * seconds * 1e6
                && after.stored.saturating_sub(before.stored) as f64 > STORED_PER_SECOND_MIN * seconds
        };
        before.iter().zip(after).filter(is_busy).flat_map(|(_, shard)| shard.classes.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_is_busy_if_its_shard_is_busy_and_stores_many_of_its_messages() {
        let mut busy = BusyClasses::default();
        for second in 0..100 {
            let load = |busy_us, stored, class: &str| ShardLoad {
                busy_us: busy_us * second,
                stored: stored * second,
                classes: vec![class.into()],
            };
            let shards =
                [load(800_000, 50_000, "both"), load(600_000, 50_000, "idle"), load(990_000, 10, "fan-out")];
            busy.push(&shards, Time(second * 1_000_000));
        }
        assert_eq!(busy.patterns(), ["both"]);
    }
}
