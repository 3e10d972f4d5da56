//! [`Durability`]: what a replica on disk has given to the store, and how much of that is synced.
//!
//! Changes are queued here until the shard begins its next write, and only one write is in flight at a time.

use crate::TAIL_BYTES_MAX;
use crate::following::LogRefusal;
use multibeam_model::Time;
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::EntryId;
use multibeam_model::store::{Change, WriteFault};
use multibeam_wire::link::{Incarnation, NodeId};
use multibeam_wire::{Generation, Offset, Position};
use std::sync::Arc;

/// A replica takes no more entries while so many bytes wait for the disk. Commits never get this far ahead of
/// a replica that they wait for, so this only stops one that is outside of the in-sync set.
pub(crate) const UNSYNCED_BYTES_MAX: usize = 3 * TAIL_BYTES_MAX;

/// The state of a replica that only one on disk has.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    /// Changes for the next write.
    changes: Vec<Change>,
    changes_bytes: usize,
    /// The commit offset that the store has after all changes so far.
    commit: Offset,
    writing: Option<Writing>,
    /// The log is synced up to here. It is `None` until the tail of the present leader is synced (D3).
    pub(crate) durable: Option<Offset>,
    /// The store can read the messages up to here.
    pub(crate) readable: Position,
    /// The `leader_epoch` of the last OPEN that this replica has applied, or its own once it leads.
    pub(crate) tail_epoch: u64,
    /// Whether a leader has confirmed the log since this process started. Until then, the disk may have gone
    /// back to an earlier state.
    pub(crate) is_validated: bool,
    /// See [`multibeam_model::store::RestoredReplica::closed_by`].
    pub(crate) closed_by: Option<Incarnation>,
    /// See [`multibeam_model::store::RestoredReplica::is_rebuilt`].
    pub(crate) is_rebuilt: bool,
    /// The generation that this replica has last given to its log (D19).
    pub(crate) relabelled_to: Generation,
    /// See [`Replication::has_deferred_record`](super::Replication::has_deferred_record).
    pub(crate) has_deferred_record: bool,
    /// The leader that sends a snapshot, and is told after each write how much of it is synced.
    pub(crate) copies_from: Option<NodeId>,
    /// The last committed entry, if it is known.
    pub(crate) last_committed: Option<EntryId>,
    pub(crate) is_disk_full: bool,
    /// Whether the replicas of its shard have used up their memory for entries that are not synced.
    pub(crate) is_memory_short: bool,
    pub(crate) fault: Option<WriteFault>,
    /// Whether it has refused the last entries of its leader.
    pub(crate) has_refused: bool,
    /// Set while the partition state has no use for this replica.
    pub(crate) leave: Option<Leave>,
}

/// What a replica needs to ask the leader whether it may delete its log, from a partition state that has no
/// use for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leave {
    pub(crate) leader: NodeId,
    pub(crate) leader_epoch: u64,
    pub(crate) partition_epoch: u64,
    /// When the leader is asked next.
    pub(crate) ask_at: Time,
}

/// A write that the store has not answered yet.
#[derive(Debug)]
struct Writing {
    /// The end of the log in that write, unless the tail has been replaced since.
    end: Option<Offset>,
    /// The commit offset in that write.
    commit: Position,
    bytes: usize,
}

impl Durability {
    /// For a replica that the store has with this commit offset.
    pub(crate) fn restored(commit: Position, last_committed: Option<EntryId>, tail_epoch: u64) -> Self {
        Self { commit: commit.offset, readable: commit, last_committed, tail_epoch, ..Self::default() }
    }

    /// Queues a change for the next write, and updates what the store will have after it.
    pub(crate) fn queue(&mut self, change: Change) {
        self.changes_bytes += change.bytes();
        match &change {
            // None of these changes the commit offset, or replaces anything that is synced.
            Change::Append(_) | Change::Trim(_) | Change::DropMoved { .. } | Change::Reserve(_) => {}
            Change::Open { epoch, .. } => {
                self.tail_epoch = *epoch;
                // The log is now that of a leader which has all committed messages.
                self.is_validated = true;
                self.is_rebuilt = false;
                self.forget_synced_tail();
            }
            Change::Snapshot(chunk) => {
                // Even an empty chunk has to be synced before the replica is idle.
                self.changes_bytes += 1;
                self.commit = chunk.to;
                self.last_committed = chunk.last_entry;
            }
            Change::Commit(to) => self.commit = *to,
            Change::Relabel(generation) => self.relabelled_to = *generation,
            // Both discard the whole log, so nothing that was known of it holds any more.
            Change::Reset(_) | Change::Delete => {
                self.relabelled_to = Generation(0);
                self.copies_from = None;
                self.commit = Offset(0);
                self.tail_epoch = 0;
                self.last_committed = None;
                self.readable = Position::default();
                // The write in flight belongs to the discarded log, and must not make that readable again.
                if let Some(writing) = &mut self.writing {
                    writing.commit = Position::default();
                }
                self.forget_synced_tail();
            }
        }

        self.changes.push(change);
    }

    /// Queues one more entry of the tail for the next write. Consecutive entries share a change.
    pub(crate) fn queue_entry(&mut self, entry: &Arc<Entry>) {
        if let Some(Change::Append(entries)) = self.changes.last_mut() {
            self.changes_bytes += entry.bytes();
            entries.push(Arc::clone(entry));
        } else {
            self.queue(Change::Append(vec![Arc::clone(entry)]));
        }
    }

    /// Queues a commit offset, unless the store has it.
    pub(crate) fn queue_commit(&mut self, applied: Offset) {
        if self.lacks_commit(applied) {
            self.queue(Change::Commit(applied));
        }
    }

    /// The tail has been replaced. Earlier syncs, including the one in flight, have stored other messages at
    /// the same offsets, so they must not be acknowledged (D3).
    fn forget_synced_tail(&mut self) {
        self.durable = None;
        if let Some(writing) = &mut self.writing {
            writing.end = None;
        }
    }

    pub(crate) const fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Whether the store would have a lower commit offset than `applied` after all queued changes.
    pub(crate) fn lacks_commit(&self, applied: Offset) -> bool {
        self.commit < applied
    }

    /// Takes the changes for a write. The log of the replica then ends at `end`.
    pub(crate) fn begin_write(&mut self, generation: Generation, end: Offset) -> Vec<Change> {
        let bytes = std::mem::take(&mut self.changes_bytes);
        let commit = Position { generation, offset: self.commit };
        self.writing = Some(Writing { end: Some(end), commit, bytes });
        std::mem::take(&mut self.changes)
    }

    /// Records that the write in flight is synced, if there is one. That may raise `durable` and `readable`.
    pub(crate) fn end_write(&mut self) {
        let Some(writing) = self.writing.take() else { return };
        self.readable = writing.commit;
        if let Some(end) = writing.end {
            self.durable = Some(end);
        }
    }

    /// The size of the changes that are queued or being written.
    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.changes_bytes + self.writing.as_ref().map_or(0, |writing| writing.bytes)
    }

    /// Decides whether the disk can take these entries of a leader now, or a chunk if there are none, and
    /// remembers a refusal. The replica then asks for them again once it [is idle](Durability::is_idle). An
    /// entry with only a trim has no message.
    pub(crate) fn admit(&mut self, entries: &[Arc<Entry>]) -> Result<(), LogRefusal> {
        // While memory is short, each replica may still take one message, so that none has to wait for the
        // others.
        let bytes_max = if self.is_memory_short { 0 } else { UNSYNCED_BYTES_MAX };
        // A full disk takes entries with a trim, which removes old messages, because only that can free it.
        let result = if self.is_disk_full && !entries.iter().any(|entry| entry.is_only_trim()) {
            Err(LogRefusal::DiskFull)
        } else if self.unsynced_bytes() > bytes_max {
            Err(LogRefusal::DiskBusy)
        } else {
            Ok(())
        };
        self.has_refused = result.is_err();
        result
    }

    /// Whether it may tell the leader how far its log goes, and so ask for more. Earlier, the leader would
    /// keep sending what this replica refuses again.
    pub(crate) fn is_idle(&self) -> bool {
        let would_refuse_again = self.is_disk_full && self.has_refused;
        !would_refuse_again && self.unsynced_bytes() == 0
    }
}
