//! [`WriteHealth`]: decides when a store counts as unable to write, so that other nodes take over its
//! partitions.

use super::{Space, StoreStatus};
use crate::time::Time;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A store is stalled once a write has waited this long, and the disk has stored nothing meanwhile.
const STALLED_AFTER: Duration = Duration::from_millis(1500);

/// While a write waits, the progress of the disk is examined at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Once a write has waited this long, other nodes begin to copy the store's replicas. That has to leave time
/// for a copy within the 10 s of P12, because a partition may need it to accept publishes.
const HANGING_AFTER: Duration = Duration::from_secs(4);

/// A store has to be healthy for this long before partitions use it again. Otherwise they would move with
/// each slow write.
const RECOVERED_AFTER: Duration = Duration::from_secs(5);

/// Why partitions avoid a store, from the mildest cause to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum WriteFault {
    /// It can write, but had one of the other faults a moment ago. Only partitions that lack other replicas
    /// use it.
    Recovering,
    /// Only the reserve of its volume is left.
    Full,
    /// A write is waiting, and the disk has stored nothing for 1.5 s.
    Stalled,
}

impl WriteFault {
    /// Whether the store cannot take a write now.
    pub const fn prevents_writes(self) -> bool {
        match self {
            Self::Recovering => false,
            Self::Full | Self::Stalled => true,
        }
    }
}

/// What placement knows of the disk of a member, from the best state to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DiskState {
    #[default]
    Usable,
    /// The member keeps its replicas, but gets further ones only if no other node can take them.
    NearlyFull,
    /// Only the reserve of its volume is left, so its replicas move to other nodes.
    Full,
    /// A write has been waiting for several seconds, so its replicas move to other nodes.
    Hanging,
}

impl DiskState {
    /// Name in status output and logs.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Usable => "usable",
            Self::NearlyFull => "nearly full",
            Self::Full => "full",
            Self::Hanging => "hanging",
        }
    }
}

/// Counts of the pieces that a disk has stored. Any change shows that it is working.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskProgress {
    pub journal: u64,
    /// `None` while writes wait for the journal, and so gain nothing from the progress of a flush.
    pub messages: Option<u64>,
}

/// Decides from when on a write counts as waiting for a disk that does not work.
#[derive(Debug, Default)]
pub struct ProgressWatch {
    progress: DiskProgress,
    progressed_at: Time,
    /// `None` while no write waits.
    next_update: Option<Time>,
}

impl ProgressWatch {
    /// Returns since when the disk has stored nothing for the write that has waited since `waiting_since`.
    pub fn update(&mut self, progress: DiskProgress, waiting_since: Option<Time>, now: Time) -> Option<Time> {
        if std::mem::replace(&mut self.progress, progress) != progress {
            self.progressed_at = now;
        }
        self.next_update = waiting_since.map(|_| now + PROGRESS_INTERVAL);
        waiting_since.map(|since| since.max(self.progressed_at))
    }

    /// When [`ProgressWatch::update`] has to be called again.
    #[must_use]
    pub const fn next_update(&self) -> Option<Time> {
        self.next_update
    }
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct WriteHealth {
    fault: Option<WriteFault>,
    /// When the fault will change unless the store does.
    changes_at: Option<Time>,
    /// When [`WriteFault::Recovering`] ends, which may be in the past.
    recovered_at: Time,
    /// A write has waited for [`HANGING_AFTER`], and the store has not recovered since.
    is_hanging: bool,
}

impl WriteHealth {
    /// Returns the present fault. `waiting_since` says since when a write has waited in vain, see
    /// [`ProgressWatch`].
    pub fn update(&mut self, space: Space, waiting_since: Option<Time>, now: Time) -> Option<WriteFault> {
        // The earlier fault may have lasted until now, so the time of recovery counts from this call.
        if self.fault.is_some_and(WriteFault::prevents_writes) {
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
        let hangs_at = waiting_since.map(|since| since + HANGING_AFTER);
        let hangs_now = hangs_at.is_some_and(|at| at <= now);
        // A disk counts as hanging until it has recovered, so that one finished write does not bring its
        // replicas back.
        self.is_hanging = self.fault.is_some() && (self.is_hanging || hangs_now);
        self.changes_at =
            [stalls_at, hangs_at, recovers_at].into_iter().flatten().filter(|at| *at > now).min();
        self.fault
    }

    /// The state of a store with this status, as of the last [update](WriteHealth::update).
    #[must_use]
    pub fn disk_state(&self, status: &StoreStatus) -> DiskState {
        if status.space > Space::Enough {
            DiskState::Full
        } else if self.is_hanging {
            DiskState::Hanging
        } else if status.is_nearly_full {
            DiskState::NearlyFull
        } else {
            DiskState::Usable
        }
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
    fn disk_hangs_from_a_long_stall_until_it_has_recovered() {
        let at = |seconds: u64| Time(seconds * 1_000_000);
        let mut health = WriteHealth::default();
        let hangs = [(2, true), (4, true), (5, false), (10, false)].map(|(now, is_waiting)| {
            health.update(Space::Enough, is_waiting.then_some(at(0)), at(now));
            health.disk_state(&StoreStatus::default()) == DiskState::Hanging
        });
        assert_eq!(hangs, [false, true, true, false]);
    }

    #[test]
    fn slow_disk_is_stalled_only_once_it_stops_storing() {
        let at = |seconds: u64| Time(seconds * 1_000_000);
        let mut watch = ProgressWatch::default();
        let mut health = WriteHealth::default();
        let faults = [(1, 1), (2, 2), (3, 3), (4, 3), (5, 3)].map(|(now, steps)| {
            let progress = DiskProgress { journal: 0, messages: Some(steps) };
            health.update(Space::Enough, watch.update(progress, Some(at(0)), at(now)), at(now))
        });
        assert_eq!(faults, [None, None, None, None, Some(WriteFault::Stalled)]);
    }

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
