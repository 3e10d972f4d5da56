//! [`WriteHealth`]: decides when a store counts as unable to write, so that other nodes take over its partitions.

use super::Space;
use crate::time::Time;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A store is stalled once a write has waited this long.
const STALLED_AFTER: Duration = Duration::from_millis(1500);

/// A store has to be healthy for this long before partitions use it again. Otherwise they would move with each slow write.
const RECOVERED_AFTER: Duration = Duration::from_secs(5);

/// Why partitions avoid a store, from the mildest cause to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum WriteFault {
    /// It can write, but had one of the other faults a moment ago. Only partitions that lack other replicas use it.
    Recovering,
    /// Only the reserve of its volume is left.
    Full,
    /// A write has been waiting for the disk for 1.5 s.
    Stalled,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct WriteHealth {
    fault: Option<WriteFault>,
    /// When the fault will change unless the store does.
    changes_at: Option<Time>,
    recovered_at: Time,
}

impl WriteHealth {
    /// Returns the present fault. `waiting_since` is when the oldest unfinished write began to wait for a flush or for its sync.
    pub fn update(&mut self, space: Space, waiting_since: Option<Time>, now: Time) -> Option<WriteFault> {
        if self.fault > Some(WriteFault::Recovering) {
            self.recovered_at = now + RECOVERED_AFTER;
        }
        let stalls_at = waiting_since.map(|since| since + STALLED_AFTER);
        self.fault = if stalls_at.is_some_and(|at| at <= now) {
            Some(WriteFault::Stalled)
        } else if space > Space::Enough {
            Some(WriteFault::Full)
        } else {
            (now < self.recovered_at).then_some(WriteFault::Recovering)
        };
        let recovers_at = (self.fault == Some(WriteFault::Recovering)).then_some(self.recovered_at);
        self.changes_at = Time::earliest(stalls_at.filter(|at| *at > now), recovers_at);
        self.fault
    }

    /// When [`WriteHealth::update`] has to be called again.
    #[must_use]
    pub const fn next_update(&self) -> Option<Time> {
        self.changes_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_ends_after_five_seconds_of_health() {
        let at = |ms: u64| Time(ms * 1000);
        let mut health = WriteHealth::default();
        assert_eq!(health.update(Space::Enough, Some(at(0)), at(1_499)), None);
        assert_eq!(health.next_update(), Some(at(1_500)));
        assert_eq!(health.update(Space::Low, Some(at(0)), at(1_500)), Some(WriteFault::Stalled));
        assert_eq!(health.update(Space::Low, None, at(2_000)), Some(WriteFault::Full));
        assert_eq!(health.update(Space::Enough, None, at(60_000)), Some(WriteFault::Recovering));
        assert_eq!(health.next_update(), Some(at(65_000)));
        assert_eq!(health.update(Space::Enough, None, at(65_000)), None);
    }
}
