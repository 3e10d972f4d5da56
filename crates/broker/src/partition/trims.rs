//! Lets the leader of a partition on disk append the trims that apply the retention of its class (D22).
//!
//! ```text
//!  a check is due ─► the store finds what has aged ─┬─ it removes something ─► an entry with only a trim
//!                                                   └─ it does not ──────────► the next message carries it
//!  the limits have changed ──────────────────────────────────────────────────► the next message carries them
//! ```
//!
//! Replicas remove messages only by committed trims, and never by their own classes or clocks, which may be
//! outdated or wrong.
//!
//! The limits are those of the class, unless a crowded disk has lowered them. Each step begins at the limits
//! in the log, so the disk of a follower changes nothing (F3).
//!
//! A message carries a trim where it can, because an entry of its own costs an offset and a sync.

use super::Partitions;
use super::storage::Reader;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::store::{NextTrim, ReadKind, Shortening};
use multibeam_model::trim::{Limits, Trim};
use multibeam_wire::{Offset, Position};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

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
    /// Whether the store has still to answer the last check.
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

    /// The limits that the log should have, given those of the class and the advice of the store.
    #[inline]
    fn wanted_limits(&self, of_class: Limits, shortening: Option<&Shortening>) -> Limits {
        // The store lags, and its advice is outdated once the log has other limits.
        let current = shortening.filter(|step| self.limits.is_none_or(|stated| stated == step.present));
        current
            .map(|step| step.due)
            .or(self.limits)
            .map_or(of_class, |limits| of_class.shortened_like(limits))
    }

    /// The trim that the next message has to carry, if any. `limits` are those that the log should have.
    #[inline]
    pub(super) fn trim_to_carry(&self, limits: Limits) -> Option<Trim> {
        if self.limits != Some(limits) {
            return Some(Trim { limits, ..Trim::default() });
        }
        self.unsent.as_deref().copied()
    }

    /// Records a trim that was appended. It replaces any unsent one.
    pub(super) fn handle_appended(&mut self, trim: &Trim) {
        self.limits = Some(trim.limits);
        self.unsent = None;
    }

    /// Lets a check that is due begin without waiting for its interval, because the retention clock of the
    /// store may have jumped. That is the time at which the store measures the age of messages.
    pub(super) fn handle_store_status(&mut self, wall_ms: u64) {
        self.checked.take_if(|checked| checked.next_ms.is_some_and(|next_ms| next_ms <= wall_ms));
    }

    /// When the next check has to begin, for a log that ends at `end`. The wall clock shows `wall_ms` at the
    /// time `now`. `None` if only an answer of the store or a new message can make a check necessary. The
    /// first call starts the interval.
    fn next_check(&mut self, limits: Limits, end: Offset, wall_ms: u64, now: Time) -> Option<Time> {
        let began_at = *self.began_at.get_or_insert(now);
        if self.is_reading || end == Offset(0) {
            return None;
        }
        // Without a result for the present limits, it is unknown what has aged, so the check comes soon.
        let Some(checked) = self.checked.filter(|_| self.limits == Some(limits)) else {
            return Some(began_at + INTERVAL_MIN);
        };
        let earliest = began_at + interval(limits);
        if end > checked.end {
            return Some(earliest);
        }
        // The log is unchanged, so nothing has to be done until its next message will have aged.
        let until_next_ms = checked.next_ms?.saturating_sub(wall_ms);
        Some(earliest.max(now + Duration::from_millis(until_next_ms)))
    }
}

/// The time between two checks for a class with these limits.
fn interval(Limits { retention, .. }: Limits) -> Duration {
    let shortest = retention.age.into_iter().chain([retention.burst]).filter(|time| !time.is_zero()).min();
    shortest.map_or(INTERVAL_MAX, |time| (time / INTERVAL_PART).clamp(INTERVAL_MIN, INTERVAL_MAX))
}

impl Partitions<'_> {
    /// The limits that this node may state as the leader of a partition. Without a lease, its classes may be
    /// outdated.
    #[inline]
    pub(super) fn limits_to_state(&self, partition: PartitionId) -> Option<Limits> {
        self.turn.has_lease.then(|| self.wanted_limits(partition))
    }

    #[inline]
    fn wanted_limits(&self, id: PartitionId) -> Limits {
        let of_class = Limits::of(self.turn.config.classes.class(id.class));
        self.state.partition(id).trims.wanted_limits(of_class, self.state.storage.status.shortened.get(&id))
    }

    /// As the leader on disk, asks the store for the next trim if a check is due. Returns when this has to be
    /// called again. That is `None` if no timer is needed: this is no leader on disk, the store has still to
    /// answer, or only a new message can make a check necessary.
    pub(super) fn check_trims(&mut self, id: PartitionId, now: Time) -> Option<Time> {
        let is_damaged = self.state.storage.is_damaged(id);
        let replication = &self.state.partition(id).replication;
        let leader_epoch = replication.leader_epoch().filter(|_| replication.is_on_disk())?;
        let limits = self.wanted_limits(id);
        let partition = self.state.partition_mut(id);
        let end = partition.applied();
        let due_at = partition.trims.next_check(limits, end, self.turn.wall_ms(now), now)?;
        if now < due_at {
            return Some(due_at);
        }
        partition.trims.began_at = Some(now);
        partition.trims.checked = None;
        // A trim deletes messages for good. It therefore needs current classes, which only a lease ensures,
        // and a time that the voters agree on. A damaged block might fail the read until it is repaired.
        let may_check = self.turn.has_lease && !is_damaged;
        let Some(agreed_ms) = self.turn.agreed_ms(now).filter(|_| may_check) else {
            return Some(now + INTERVAL_MIN);
        };
        partition.trims.is_reading = true;
        let needs = Position { generation: partition.generation(), offset: end };
        let reader = Reader::Trim { partition: id, leader_epoch, end };
        self.state.storage.queue_read(reader, id, needs, end, ReadKind::Trim { limits, agreed_ms });
        None
    }

    /// Handles the store's answer for the log up to `end`. `next` is `None` if the read has failed. A check
    /// that has no effect here is repeated soon, because it leaves [`TrimSchedule::checked`] empty.
    pub(super) fn handle_next_trim(
        &mut self,
        id: PartitionId,
        leader_epoch: u64,
        end: Offset,
        next: Option<NextTrim>,
    ) {
        // Each leadership has its own schedule, which does not wait for this answer.
        let present_epoch =
            self.state.table.get(id).and_then(|partition| partition.replication.leader_epoch());
        if present_epoch != Some(leader_epoch) {
            debug!(partition = %id, leader_epoch, "ignoring a trim that was read for an earlier leadership");
            return;
        }
        // This commits a trim that is appended below, and sets the timer for the next check.
        self.state.queue_commit(id);
        let limits = self.limits_to_state(id);
        let partition = self.state.partition_mut(id);
        partition.trims.is_reading = false;
        let Some(NextTrim { trim, is_needed, next_ms }) = next else {
            debug!(partition = %id, "the store could not read the next trim");
            return;
        };
        if limits != Some(trim.limits) {
            debug!(partition = %id, "ignoring a trim, because the lease is lost or the limits have changed");
            return;
        }
        let has_new_limits = partition.trims.limits.is_some_and(|stated| stated != trim.limits);
        // The trim gets an entry of its own if it removes something now, or if it has other limits than the
        // log has stated.
        if is_needed || has_new_limits {
            if let Err(reason) =
                partition.replication.append_trim(trim, partition.last_time_ms(), self.turn.now)
            {
                debug!(partition = %id, ?reason, "cannot append a trim now");
                return;
            }
            debug!(partition = %id, aged_to = trim.aged_to.0, burst_to = trim.burst_to.0, "appended a trim");
            partition.trims.handle_appended(&trim);
        } else {
            // It would remove nothing now, so it waits for a message that can carry it.
            partition.trims.limits = Some(trim.limits);
            partition.trims.unsent = Some(Box::new(trim));
        }
        partition.trims.checked = Some(Checked { end, next_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::{Floor, Retention};
    use multibeam_model::trim::Shortened;

    const NOW: Time = Time(1_000_000);
    const WALL_MS: u64 = 1_700_000_000_000;

    fn limits(age: Duration) -> Limits {
        Limits { retention: Retention { age: Some(age), ..Limits::default().retention }, ..Limits::default() }
    }

    #[test]
    fn steps_begin_at_the_limits_in_the_log() {
        let of_class = Limits { floor: Floor::Newest, ..Limits::default() };
        let lowered = |bytes| Limits {
            retention: Retention { bytes, ..of_class.retention },
            shortened: Shortened::Bytes,
            ..of_class
        };
        let wanted = |stated, step: Option<(Limits, Limits)>| {
            let step = step.map(|(present, due)| Shortening { present, due, keeps_few: false });
            TrimSchedule { limits: stated, ..TrimSchedule::default() }.wanted_limits(of_class, step.as_ref())
        };
        let [high, low] = [90_000, 60_000].map(lowered);
        assert_eq!(wanted(None, Some((high, high))), high, "a new leader continues the log");
        assert_eq!(wanted(Some(high), Some((high, low))), low);
        assert_eq!(wanted(Some(low), Some((high, high))), low, "the store has not seen the last step");
        assert_eq!(wanted(Some(low), None), low);
        assert_eq!(wanted(Some(low), Some((low, of_class))), of_class);
        assert_eq!(Limits::default().shortened_like(low), Limits::default(), "the class has become strict");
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
