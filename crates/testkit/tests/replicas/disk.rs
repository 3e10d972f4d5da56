//! [`Disk`]: what the store of one node has synced of a partition.

use super::network::Process;
use multibeam_model::Time;
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::store::{Change, LogExtent, RestoredReplica};
use multibeam_wire::link::Incarnation;
use multibeam_wire::{Generation, Offset};
use std::sync::Arc;

#[derive(Clone, Default)]
pub(crate) struct Disk {
    pub(crate) generation: Generation,
    tail_epoch: u64,
    is_copying: bool,
    pub(crate) commit: usize,
    pub(crate) entries: Vec<Arc<Entry>>,
    /// Whether the present process has applied an OPEN.
    pub(crate) is_validated: bool,
    pub(crate) closed_by: Option<Incarnation>,
}

impl Disk {
    pub(crate) fn of(generation: Generation) -> Self {
        Self { generation, ..Self::default() }
    }

    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Reset(generation) => *self = Self { closed_by: self.closed_by, ..Self::of(generation) },
            Change::Delete => *self = Self::default(),
            Change::Relabel(generation) => self.generation = generation,
            // This disk keeps all entries, so that they can be compared.
            Change::Trim(_) | Change::DropMoved { .. } | Change::Reserve(_) => {}
            Change::Append(entries) => {
                self.entries.extend(entries);
                self.is_copying = false;
            }
            Change::Open { epoch, after, entries } => {
                self.is_copying &= self.tail_epoch == epoch && entries.is_empty();
                self.entries.truncate(after.0 as usize);
                self.entries.extend(entries);
                self.tail_epoch = epoch;
                self.is_validated = true;
            }
            Change::Commit(to) => self.commit = to.0 as usize,
            Change::Snapshot(chunk) => {
                let replaced = self.commit..self.entries.len().min(chunk.to.0 as usize);
                self.entries.splice(replaced, chunk.retained.into_iter().map(|retained| retained.entry));
                self.commit = chunk.to.0 as usize;
                self.is_copying = true;
            }
        }
    }

    /// Gives the log to a process that has just started.
    pub(crate) fn restore(&mut self, process: &mut Process, now: Time) {
        self.is_validated = false;
        let restored = RestoredReplica {
            is_rebuilt: false,
            generation: self.generation,
            tail_epoch: self.tail_epoch,
            committed: SnapshotChunk { to: Offset(self.commit as u64), ..SnapshotChunk::default() },
            tail: self.entries[self.commit..].iter().cloned().collect(),
            closed_by: self.closed_by,
        };
        process.state = self.entries[..self.commit].to_vec();
        let restored = (self.generation > Generation(0)).then_some(restored);
        process.replication.put_on_disk(restored, Clock { now, wall_ms: 0 });
    }

    /// `None` if it has no message.
    pub(crate) fn extent(&self) -> Option<LogExtent> {
        (!self.entries.is_empty()).then_some(LogExtent {
            generation: self.generation,
            commit: Offset(self.commit as u64),
            tail_epoch: self.tail_epoch,
            end: Offset(self.entries.len() as u64),
            is_copying: self.is_copying,
            ..LogExtent::default()
        })
    }
}
