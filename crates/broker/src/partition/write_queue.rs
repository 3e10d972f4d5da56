//! [`WriteQueue`]: chooses the partitions whose changes go into the next write of a shard.
//!
//! A write has a limit in bytes, so that a small publish does not wait until a whole flood of large ones is
//! synced (P11). It also shortens the tails that a flush has to store. The changes of one partition are never
//! split, because a power loss between the two parts of a replaced tail could lose an acknowledged message
//! (D4).

use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Changes up to this size always join the next write.
const SMALL_BYTES: usize = 4096;

/// Changes that have waited this long always join the next write. A disk with slow syncs therefore gets large
/// writes.
const DEFERRED_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    /// Since when each partition has had something to write.
    changed: BTreeMap<PartitionId, Time>,
}

/// The result of [`WriteQueue::take`].
pub(super) struct NextWrite {
    /// The partitions whose changes go into the write, sorted by id.
    pub(super) partitions: Vec<PartitionId>,
    /// The size of the changes that have to wait for a later write.
    pub(super) left_bytes: usize,
}

impl WriteQueue {
    /// Notes that a partition has something to write. One that is already queued keeps its age.
    pub(super) fn push(&mut self, partition: PartitionId, now: Time) {
        self.changed.entry(partition).or_insert(now);
    }

    /// Takes the partitions for a write, the oldest first, until they have `bytes_max`. Small changes and
    /// those that have waited long are taken beyond that limit. `bytes_of` returns the size of a partition's
    /// changes.
    pub(super) fn take(
        &mut self,
        bytes_max: usize,
        bytes_of: impl Fn(PartitionId) -> usize,
        now: Time,
    ) -> NextWrite {
        let mut by_age: Vec<_> = std::mem::take(&mut self.changed).into_iter().collect();
        by_age.sort_by_key(|(_, since)| *since);
        let mut taken = Vec::new();
        let mut taken_bytes = 0;
        let mut left_bytes = 0;
        for (partition, since) in by_age {
            let bytes = bytes_of(partition);
            if taken_bytes < bytes_max || bytes <= SMALL_BYTES || now.since(since) >= DEFERRED_MAX {
                taken.push(partition);
                taken_bytes += bytes;
            } else {
                self.changed.insert(partition, since);
                left_bytes += bytes;
            }
        }
        taken.sort_unstable();
        NextWrite { partitions: taken, left_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_change_overtakes_large_ones_which_go_by_age_until_they_are_overdue() {
        const LARGE: usize = 60_000;
        let mut queue = WriteQueue::default();
        for (at_us, number) in (0..).zip([4, 3, 2, 1, 0]) {
            queue.push(PartitionId::from_number(number), Time(at_us));
        }
        let mut take = |now| {
            let NextWrite { partitions, left_bytes } =
                queue.take(LARGE, |id| if id.number() == 0 { 100 } else { LARGE }, now);
            (partitions.iter().map(|id| id.number()).collect::<Vec<_>>(), left_bytes)
        };
        assert_eq!(take(Time(10)), (vec![0, 4], 3 * LARGE));
        assert_eq!(take(Time(10)), (vec![3], 2 * LARGE));
        assert_eq!(take(Time(10) + DEFERRED_MAX), (vec![1, 2], 0));
    }
}
