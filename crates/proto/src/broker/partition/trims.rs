//! Lets the leader of a partition on disk append the trims that apply the retention of its class (D22).
//!
//! ```text
//!  a check is due ──► the store finds what has aged ──┬─ it removes something ──► an entry with only a trim
//!                                                     └─ it does not ───────────► the next message carries it
//!  the limits have changed ─────────────────────────────────────────────────────► the next message carries them
//! ```
//!
//! A message carries a trim where it can, because an entry of its own costs an offset and a sync.

use super::Partitions;
use super::replication::Entry;
use super::storage::Reader;
use crate::broker::base::trim::{Limits, Trim};
use crate::broker::mail::store::{NextTrim, ReadKind};
use crate::class::PartitionId;
use crate::time::Time;
use multibeam_wire::{Offset, Position};
use std::sync::Arc;
use std::time::Duration;

/// The time between two checks is this part of the age limit or of a burst, within the following bounds.
const INTERVAL_PART: u32 = 16;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_mins(1);

/// What a leader knows of the trims of its log. It starts anew with each leadership.
#[derive(Debug, Default)]
pub(super) struct TrimSchedule {
    /// The limits of the last trim in the log. `None` if only the store knows them.
    limits: Option<Limits>,
    /// The result of the last check, if that was not worth an entry of its own.
    unsent: Option<Box<Trim>>,
    /// When the last check has begun, or else when the leadership was first seen.
    began_at: Option<Time>,
    is_reading: bool,
    /// The result of the last check, unless that has failed.
    checked: Option<Checked>,
}

#[derive(Clone, Copy, Debug)]
struct Checked {
    /// It has seen the log up to here.
    end: Offset,
    /// See [`NextTrim::next_ms`].
    next_ms: Option<u64>,
}

impl TrimSchedule {
    /// The schedule of a new leader. Its tail may have a trim that the store has not applied yet.
    pub(super) fn new<'a>(tail: impl DoubleEndedIterator<Item = &'a Arc<Entry>>) -> Self {
        Self { limits: tail.rev().find_map(|entry| Some(entry.trim.as_ref()?.limits)), ..Self::default() }
    }

    /// The trim that the next message has to carry, if any.
    #[inline]
    pub(super) fn carried(&self, limits: Limits) -> Option<Trim> {
        if self.limits != Some(limits) {
            return Some(Trim { limits, ..Trim::default() });
        }
        self.unsent.as_deref().copied()
    }

    pub(super) fn handle_appended(&mut self, trim: &Trim) {
        self.limits = Some(trim.limits);
        self.unsent = None;
    }

    /// The horizon of the store may have jumped, so a check that is due need not wait for its interval.
    pub(super) fn handle_store_status(&mut self, wall_ms: u64) {
        self.checked.take_if(|checked| checked.next_ms.is_some_and(|next_ms| next_ms <= wall_ms));
    }

    /// When the next check has to begin, for a log that ends at `end`. The wall clock shows `wall_ms` at the time `now`.
    fn next_check(&mut self, limits: Limits, end: Offset, wall_ms: u64, now: Time) -> Option<Time> {
        let began_at = *self.began_at.get_or_insert(now);
        if self.is_reading || end == Offset(0) {
            return None;
        }
        let Some(checked) = self.checked.filter(|_| self.limits == Some(limits)) else {
            return Some(began_at + INTERVAL_MIN);
        };
        let earliest = began_at + interval(limits);
        if end > checked.end {
            return Some(earliest);
        }
        checked
            .next_ms
            .map(|next_ms| earliest.max(now + Duration::from_millis(next_ms.saturating_sub(wall_ms))))
    }
}

fn interval(Limits { retention, .. }: Limits) -> Duration {
    let shortest = retention.age.into_iter().chain([retention.burst]).filter(|time| !time.is_zero()).min();
    shortest.map_or(INTERVAL_MAX, |time| (time / INTERVAL_PART).clamp(INTERVAL_MIN, INTERVAL_MAX))
}

impl Partitions<'_> {
    /// The limits that this node may state as the leader of a partition. Without a lease, its classes may be outdated.
    #[inline]
    pub(super) fn limits_to_state(&self, partition: PartitionId) -> Option<Limits> {
        self.turn.has_lease.then(|| Limits::of(self.turn.config.classes.class(partition.class)))
    }

    /// As the leader on disk, asks the store for the next trim if a check is due. Returns when this has to be called again.
    pub(super) fn check_trims(&mut self, partition: PartitionId, now: Time) -> Option<Time> {
        let is_damaged = self.state.storage.is_damaged(partition);
        let known = self.state.known(partition);
        let leader_epoch = known.replication.leader_epoch().filter(|_| known.replication.is_on_disk())?;
        let limits = Limits::of(self.turn.config.classes.class(partition.class));
        let end = known.replication.applied();
        let due_at = known.trims.next_check(limits, end, self.turn.wall_ms(now), now)?;
        if now < due_at {
            return Some(due_at);
        }
        known.trims.began_at = Some(now);
        known.trims.checked = None;
        let Some(agreed_ms) = self.turn.agreed_ms(now).filter(|_| self.turn.has_lease && !is_damaged) else {
            return Some(now + INTERVAL_MIN);
        };
        known.trims.is_reading = true;
        let needs = Position { generation: known.generation(), offset: end };
        let reader = Reader::Trim { partition, leader_epoch, end };
        self.state.storage.read(reader, partition, needs, end, ReadKind::Trim { agreed_ms });
        None
    }

    /// Handles the store's answer for the log up to `end`. `next` is `None` if the read has failed. A check that has no effect here is
    /// repeated soon.
    pub(super) fn handle_next_trim(
        &mut self,
        partition: PartitionId,
        leader_epoch: u64,
        end: Offset,
        next: Option<NextTrim>,
    ) {
        if self
            .state
            .table
            .get(partition)
            .is_none_or(|it| it.replication.leader_epoch() != Some(leader_epoch))
        {
            return;
        }
        self.state.queue_commit(partition);
        let limits = self.limits_to_state(partition);
        let known = self.state.known(partition);
        known.trims.is_reading = false;
        let Some(NextTrim { trim, is_needed, next_ms }) =
            next.filter(|next| Some(next.trim.limits) == limits)
        else {
            return;
        };
        if is_needed || known.trims.limits.is_some_and(|stated| stated != trim.limits) {
            if known.replication.append_trim(trim, known.last_time_ms(), self.turn.now).is_err() {
                return;
            }
            known.trims.handle_appended(&trim);
        } else {
            known.trims.limits = Some(trim.limits);
            known.trims.unsent = Some(Box::new(trim));
        }
        known.trims.checked = Some(Checked { end, next_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::Retention;

    const NOW: Time = Time(1_000_000);
    const WALL_MS: u64 = 1_700_000_000_000;

    fn limits(age: Duration) -> Limits {
        Limits { retention: Retention { age: Some(age), ..Limits::default().retention }, conflates: false }
    }

    #[test]
    fn idle_partition_waits_until_its_next_message_is_too_old() {
        let hour = limits(Duration::from_hours(1));
        let wait = |next_ms, limits, end| {
            let checked = Some(Checked { end: Offset(5), next_ms });
            let mut schedule = TrimSchedule { limits: Some(hour), checked, ..TrimSchedule::default() };
            schedule.next_check(limits, Offset(end), WALL_MS, NOW).map(|at| at.since(NOW).as_secs())
        };
        assert_eq!(wait(None, hour, 5), None);
        assert_eq!(wait(Some(WALL_MS + 900_000), hour, 5), Some(900));
        assert_eq!(wait(Some(WALL_MS), hour, 5), Some(60));
        assert_eq!(wait(None, hour, 6), Some(60), "a message was added");
        assert_eq!(wait(None, limits(Duration::from_hours(2)), 5), Some(1), "the class has changed");
    }
}
