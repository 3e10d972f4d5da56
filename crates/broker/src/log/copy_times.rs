//! [`CopyTimes`]: remembers when the messages of a partition have arrived in snapshot chunks.
//!
//! A copied message may be days old and still be needed by a session, without a retention pin. So it counts
//! as young from the time of its copy. Chunks arrive in the order of offsets, so these times also keep the
//! order in which the messages were stored.

use multibeam_model::Time;
use multibeam_wire::Offset;
use std::collections::VecDeque;

/// Consecutive chunks share one range until that has this part of the budget for messages.
const RANGE_PART: usize = 256;

/// The ranges that are kept. Messages of earlier ones count from their own time, which leaves them first in
/// the order of eviction.
const RANGES_MAX: usize = 2 * RANGE_PART;

#[derive(Debug, Default)]
pub(super) struct CopyTimes {
    /// Sorted by offset, and so also by time.
    ranges: VecDeque<CopiedRange>,
    /// When the replica caught up after its last chunk. It is `None` during a copy.
    finished_at: Option<Time>,
}

/// The messages after `from` and up to `to`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopiedRange {
    pub(super) from: Offset,
    pub(super) to: Offset,
    pub(super) bytes: usize,
    pub(super) copied_at: Time,
}

impl CopyTimes {
    /// Adds the range of a chunk. `bytes_max` is the budget for messages.
    pub(super) fn push(&mut self, mut range: CopiedRange, bytes_max: usize) {
        self.finished_at = None;
        // The offsets start again in a new generation. Ranges that reach beyond the start of this one would
        // break the order.
        self.ranges.truncate(self.ranges.partition_point(|earlier| earlier.to <= range.from));
        // Small chunks are merged, so that a bounded number of ranges covers all messages that fit into the
        // budget.
        let is_open = |last: &mut CopiedRange| last.to == range.from && last.bytes < bytes_max / RANGE_PART;
        if let Some(last) = self.ranges.pop_back_if(is_open) {
            range.from = last.from;
            range.bytes += last.bytes;
        }
        if self.ranges.len() == RANGES_MAX {
            self.ranges.pop_front();
        }
        self.ranges.push_back(range);
    }

    /// When the message at an offset was copied, if it was.
    pub(super) fn copied_at(&self, offset: Offset) -> Option<Time> {
        let range = self.ranges.get(self.ranges.partition_point(|range| range.to < offset))?;
        (range.from < offset).then_some(range.copied_at)
    }

    pub(super) const fn finish(&mut self, now: Time) {
        self.finished_at = Some(now);
    }

    /// Whether no copy has been in progress at this time or since.
    pub(super) fn is_finished_before(&self, time: Time) -> bool {
        self.ranges.is_empty() || self.finished_at.is_some_and(|at| at < time)
    }

    /// The offset after which messages were copied at this time or later. `None` if none were.
    pub(super) fn last_copied_before(&self, time: Time) -> Option<Offset> {
        let first_later = self.ranges.partition_point(|range| range.copied_at < time);
        self.ranges.get(first_later).map(|range| range.from)
    }
}
