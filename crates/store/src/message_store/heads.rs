//! Keeps the index entries of topics within their budget, and finds the archived ones that a batch needs
//! (K3).
//!
//! The index entry of a topic names its last record, so a message can only be applied while that index entry
//! is in memory. Idle ones are archived in index blocks in the file.
//!
//! The thread that writes the journal looks archived index entries up itself. A lookup on another thread
//! would let the store's commit offset lag behind the shard's, which reads, snapshots and backups would all
//! have to allow for.

use super::source::{ReplicaSource, Unreadable};
use super::state::{Replica, State};
use super::{MessageStore, lock};
use crate::catalog::head_block_key;
use crate::error::StorageError;
use crate::journal::Batch;
use crate::replica::{self, FetchedHeads, HeadBlock, MissingHeads, Source};
use crate::tables::Key;
use multibeam_model::class::PartitionId;
use multibeam_model::store::Context;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

/// The distance between two levels of [`Pressure`] is an eighth of the budget, and at least this.
const LEVEL_BYTES_MIN: usize = 32 << 10;

/// How full the budget for index entries is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    None,
    /// Over three quarters are used. The next maintenance archives index entries.
    Archiving,
    /// Maintenance does not wait for its interval.
    Urgent,
    /// Writes wait for maintenance.
    Full,
}

impl Pressure {
    pub(super) fn of(used: usize, bytes_max: usize) -> Self {
        let excess_bytes = used.saturating_sub(bytes_max - bytes_max / 4);
        let level_bytes = (bytes_max / 8).max(LEVEL_BYTES_MIN);
        match excess_bytes.div_ceil(level_bytes) {
            0 => Self::None,
            1 => Self::Archiving,
            2 => Self::Urgent,
            _ => Self::Full,
        }
    }
}

impl State {
    /// The memory that counts against the budget for index entries. This visits all replicas.
    pub(super) fn count_head_bytes(&self, bytes_max: usize) -> usize {
        let bytes: usize = self.logs().map(|(_, log)| log.head_bytes()).sum();
        let directory_bytes: usize = self.logs().map(|(_, log)| log.directory_bytes()).sum();
        // Moves would take too few index entries for each block if the directories could use up the whole
        // budget.
        bytes + directory_bytes.min(bytes_max / 2)
    }

    pub(super) fn head_pressure(&self, bytes_max: usize) -> Pressure {
        Pressure::of(self.count_head_bytes(bytes_max), bytes_max)
    }

    /// Applies a batch of the journal while no other thread uses the store. `read` returns an index block of
    /// the file. The archived index entries that the batch needs are loaded first. A start and a salvage use
    /// this.
    pub(super) fn replay(
        &mut self,
        batch: &Batch,
        block_bytes: usize,
        read: impl Fn(Key) -> Result<HeadBlock, StorageError>,
    ) -> Result<(), StorageError> {
        let mut fetched = BTreeMap::new();
        loop {
            let missing = self.load_heads(batch, &fetched);
            if missing.is_empty() {
                self.apply(batch, block_bytes);
                return Ok(());
            }
            for (partition, missing) in missing {
                let number = self.replicas[&partition].number;
                let read = |id| read(head_block_key(number, id)).map(|block| Some(Arc::new(block)));
                fetched.entry(partition).or_default().fetch(missing, read)?;
            }
        }
    }

    /// Brings the index entries that a batch needs into memory. Returns those that have to be fetched first.
    fn load_heads(
        &mut self,
        batch: &Batch,
        fetched: &BTreeMap<PartitionId, FetchedHeads>,
    ) -> BTreeMap<PartitionId, MissingHeads> {
        let nothing = FetchedHeads::default();
        let mut all = BTreeMap::new();
        for (partition, change) in &batch.changes {
            // A replica that this batch creates has no archived index entries.
            let Some(Replica { log, .. }) = self.replicas.get_mut(partition) else { continue };
            let mut missing: MissingHeads = all.remove(partition).unwrap_or_default();
            let bytes_before = log.head_bytes();
            log.load_heads_for(change, fetched.get(partition).unwrap_or(&nothing), &mut missing);
            self.head_bytes += log.head_bytes() - bytes_before;
            if !missing.is_empty() {
                all.insert(*partition, missing);
            }
        }
        all
    }
}

impl MessageStore {
    /// Locks the state at a moment at which it has all index entries that a batch needs in memory.
    pub(super) fn lock_with_heads(&self, batch: &Batch) -> Result<MutexGuard<'_, State>, StorageError> {
        let mut fetched = BTreeMap::new();
        loop {
            let mut state = lock(&self.state);
            let missing = state.load_heads(batch, &fetched);
            if missing.is_empty() {
                return Ok(state);
            }
            // The state must not be locked while the file is read. Maintenance may archive other index
            // entries meanwhile, so all are checked again.
            drop(state);
            for (partition, missing) in missing {
                let mut source = ReplicaSource::new(self, partition).expect("only a write removes a replica");
                let result = fetched.entry(partition).or_default().fetch(missing, |id| source.head_block(id));
                result.or_else(Unreadable::fail_if_fatal)?;
            }
        }
    }

    /// Archives index entries of the replicas that have most, until enough memory is free or it has used the
    /// bytes of one step. Returns whether it has done anything. The catalog has to be locked. This also
    /// deletes index entries that have long had no messages, as of the time `retention_clock_ms`. The caller
    /// has to flush the result.
    pub(super) fn archive_heads(
        &self,
        context: &Context,
        retention_clock_ms: u64,
    ) -> Result<bool, StorageError> {
        let free_bytes = lock(&self.state).metrics.usage.map_or(u64::MAX, |usage| usage.free_bytes);
        // The replaced blocks are freed only after the flush.
        let bytes_max = (self.settings.compactions.step_bytes as u64).min(free_bytes / 4) as usize;
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(partition) = self.next_archived(context, retention_clock_ms)
        {
            // A write may have deleted the replica since it was chosen.
            let Some(mut source) = ReplicaSource::new(self, partition) else { continue };
            let retention = context.classes.class(partition.class).retain;
            match replica::archive_heads(
                &mut source,
                retention,
                retention_clock_ms,
                self.settings.compactions.block_bytes,
            ) {
                Ok(written) => bytes += written,
                Err(error) => error.fail_if_fatal()?,
            }
        }
        Ok(bytes > 0)
    }

    /// The replica in which to archive next: the one with the most index entries if memory is short, and
    /// otherwise one with empty index entries that are overdue for deletion.
    fn next_archived(&self, context: &Context, retention_clock_ms: u64) -> Option<PartitionId> {
        let state = lock(&self.state);
        let next = if state.head_pressure(self.settings.topics_bytes_max) > Pressure::None {
            state.logs().max_by_key(|(_, log)| log.head_bytes())
        } else {
            state.logs().find(|(id, log)| {
                log.has_obsolete_heads(context.classes.class(id.class).retain, retention_clock_ms)
            })
        };
        next.map(|(partition, _)| partition)
    }
}
