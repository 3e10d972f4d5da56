//! [`Deferral`]: decides which writes a standalone node answers without a sync (S1 to S5).
//!
//! Such a node has one journal, so a crash takes all of it back to the last sync. Only the cursors of clients
//! escape. A synced reservation covers the offsets that deferred messages may get, and a start after a crash
//! skips them, so that no position is given to two messages.
//!
//! ```text
//!  journal:  … │ 7 8 reserve │ 9 10 11 12 reserve │         13 14 are deferred
//!  a start:  7 … 12, and the next message gets 65,549
//! ```
//!
//! Reservations are only in the journal. A flush begins when nothing is deferred, and ends them.
//!
//! Each synced batch begins with the deferred changes (S2), because an append has no offsets, so a missing
//! one would move all later messages. Without the skip at a start (S4), a resuming subscriber would miss new
//! messages. An orderly stop syncs before it flushes (S5), or a crash during the stop would leave cursors
//! beyond the log.

use super::stored_log::StoredLog;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::store::Change;
use multibeam_wire::Offset;
use std::collections::{BTreeMap, BTreeSet};

/// The offsets that a batch reserves after the end of a log.
const RESERVED_OFFSETS: u64 = 65_536;

/// The most memory of the deferred changes.
const DEFERRED_BYTES_MAX: usize = 1 << 20;

type Changes = Vec<(PartitionId, Change)>;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Deferral {
    /// They are applied in memory, and are in no file.
    changes: Changes,
    bytes: usize,
    /// The number of flushes and steps of maintenance that are running or about to begin.
    pauses: u32,
    /// The partitions that have reserved offsets since the last flush, and those that had done so before it.
    reserving: BTreeSet<PartitionId>,
    interrupted: BTreeSet<PartitionId>,
}

impl Deferral {
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether these changes may be applied and answered without a sync (S1). `bytes_max` is a further limit
    /// for all that is deferred.
    pub fn allows<'a>(
        &self,
        changes: &[(PartitionId, Change)],
        bytes_max: usize,
        log_of: impl Fn(PartitionId) -> Option<&'a StoredLog>,
    ) -> bool {
        let mut appended = BTreeMap::<PartitionId, u64>::new();
        let mut may_wait = |(partition, change): &(PartitionId, Change)| {
            let Some(log) = log_of(*partition) else { return false };
            match change {
                Change::Append(entries) => {
                    let count = appended.entry(*partition).or_default();
                    *count += entries.len() as u64;
                    entries.iter().all(|entry| entry.needs_no_sync() && entry.trim.is_none())
                        && log.reserved_to.is_some_and(|to| log.extent().end.0 + *count <= to.0)
                }
                Change::Commit(to) => {
                    let committed = to.0.saturating_sub(log.commit().0) as usize;
                    !log.header.tail.iter().take(committed).any(|entry| entry.is_purge())
                }
                Change::Reset(_)
                | Change::Open { .. }
                | Change::Snapshot(_)
                | Change::Delete
                | Change::Relabel(_)
                | Change::Trim(_)
                | Change::DropMoved { .. }
                | Change::Reserve(_) => false,
            }
        };
        self.pauses == 0
            && changes.iter().all(&mut may_wait)
            && self.bytes + bytes_of(changes) <= bytes_max.min(DEFERRED_BYTES_MAX)
    }

    /// Keeps changes that were applied without a sync.
    pub fn push(&mut self, changes: Changes) {
        self.bytes += bytes_of(&changes);
        self.changes.extend(changes);
    }

    /// Takes the deferred changes, with which the next synced batch has to begin (S2).
    pub fn take(&mut self) -> Changes {
        self.bytes = 0;
        std::mem::take(&mut self.changes)
    }

    /// Ends a batch that will be synced with the reservations for its partitions (S2).
    pub fn reserve(&mut self, changes: &mut Changes, classes: &ClassSet) {
        let wanting = changes.iter().filter(|(_, change)| change.wants_reservation());
        let mut partitions: BTreeSet<PartitionId> = wanting.map(|(partition, _)| *partition).collect();
        if partitions.is_empty() {
            return;
        }
        self.reserving.extend(&partitions);
        // Each of these would otherwise need a sync of its own.
        partitions.append(&mut self.interrupted);
        // The pending child of a split has the offsets of its parent, and must never skip any.
        partitions.retain(|partition| classes.contains(*partition));
        changes
            .extend(partitions.into_iter().map(|partition| (partition, Change::Reserve(RESERVED_OFFSETS))));
    }

    /// Nothing is deferred until [`Deferral::resume`] (S3).
    pub const fn pause(&mut self) {
        self.pauses += 1;
    }

    pub const fn resume(&mut self) {
        self.pauses -= 1;
    }

    /// A flush begins, after which the journal may overwrite the reservations.
    ///
    /// # Panics
    /// If changes are deferred, because they would be stored twice (S3).
    pub fn handle_flush(&mut self) {
        assert!(self.changes.is_empty(), "a flush begins while changes are deferred");
        self.interrupted = std::mem::take(&mut self.reserving);
    }
}

fn bytes_of(changes: &[(PartitionId, Change)]) -> usize {
    changes.iter().map(|change| size_of_val(change) + change.1.bytes()).sum()
}

impl StoredLog {
    /// Applies [`Change::Reserve`].
    pub(super) fn reserve(&mut self, offsets: u64) {
        self.reserved_to = self.reserved_to.max(Some(Offset(self.extent().end.0 + offsets)));
    }

    /// Whether the journal has reserved offsets, so that clients may have cursors beyond its end.
    #[must_use]
    pub const fn has_reservation(&self) -> bool {
        self.reserved_to.is_some()
    }

    /// Moves the commit offset to the end of the reservation, if there is one (S4).
    ///
    /// # Panics
    /// If the tail of such a replica is not committed.
    pub fn skip_reservation(&mut self) {
        let Some(to) = self.reserved_to.take().filter(|to| *to > self.header.commit) else { return };
        assert!(self.header.tail.is_empty(), "the skipped offsets would have entries");
        // The offsets have no messages, like those of trims, so a reader before them does not lag.
        self.header.trims.last_run.extend(self.header.commit, to);
        self.header.commit = to;
        self.header.last_entry = None;
        self.unflushed.open.to = to;
        self.mark_changed();
    }
}
