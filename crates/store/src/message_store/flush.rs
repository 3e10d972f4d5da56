//! The flush: moves what the batches of the journal have changed to the file of messages, in one transaction.
//!
//! It locks the state at its beginning and at its end. The work in between needs no such lock, so it can run
//! at a low priority without holding up a write or a read.

use super::block_cache::BlockCache;
use super::state::State;
use super::{MessageStore, lock};
use crate::catalog::{Catalog, Listed, head_block_key};
use crate::disk::Disk;
use crate::error::{StorageError, catch_damage};
use crate::replica::{Flush, Rewrite, Summary};
use crate::tables::{self, BLOCKS, begin_write};
use multibeam_model::class::PartitionId;
use redb::WriteTransaction;
use std::sync::Arc;

/// A smaller flush ends before the scheduler would notice its priority.
const LOW_PRIORITY_BYTES_MIN: usize = 256 << 10;

/// Replacements for the blocks of the replica with a number.
pub(super) type Rewrites = Vec<(u64, Rewrite)>;

/// Whether a flush gives way to the shards when the processors are busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Normal,
    Low,
}

/// What a flush has taken from the state.
pub(super) struct Changes {
    /// Each replica with changes, and its number.
    replicas: Vec<(PartitionId, u64, Flush)>,
    /// The numbers of the replicas that were deleted or reset.
    former: Vec<u64>,
    batch_bytes: usize,
}

impl MessageStore {
    /// Stores all that the batches so far have changed, without compactions or checkpoints. Returns the new
    /// summaries by the numbers of their replicas.
    pub(super) fn flush_now(&self, catalog: &mut Catalog) -> Result<Vec<(u64, Summary)>, StorageError> {
        self.flush(catalog, &Vec::new(), Priority::Normal, |_, _, _| Ok(()))
    }

    /// As [`MessageStore::flush_now`]. The transaction begins with `chores`, and also stores the blocks of
    /// compactions and repairs in `rewrites`. Afterwards, the journal may overwrite the batches.
    pub(super) fn flush(
        &self,
        catalog: &mut Catalog,
        rewrites: &Rewrites,
        priority: Priority,
        chores: impl Fn(&WriteTransaction, &mut Catalog, &Changes) -> Result<(), StorageError> + Sync,
    ) -> Result<Vec<(u64, Summary)>, StorageError> {
        let changes = lock(&self.state).begin_flush(catalog);
        let mut result = None;
        let mut store = || {
            result = Some(catch_damage(|| {
                let transaction = begin_write(&self.messages)?;
                chores(&transaction, catalog, &changes)?;
                changes.store(&transaction, catalog, rewrites)?;
                Ok(transaction.commit()?)
            }));
        };
        match priority {
            Priority::Normal => store(),
            Priority::Low => self.messages_disk.run_at_low_priority(&mut store),
        }
        result.expect("the disk has run the work")?;
        lock(&self.state).end_flush(catalog, &changes);
        Ok(changes.replicas.into_iter().map(|(_, number, flush)| (number, flush.summary)).collect())
    }
}

impl State {
    /// The priority for the flush of a step of maintenance. It is normal once flushes fall behind, because
    /// writes would soon wait for them.
    pub(super) fn flush_priority(&self, rewrites: &Rewrites) -> Priority {
        let is_large = self.unflushed_bytes >= LOW_PRIORITY_BYTES_MIN || !rewrites.is_empty();
        let is_behind = self.unflushed_bytes >= self.paced(self.journal_bytes_max);
        if is_large && !is_behind { Priority::Low } else { Priority::Normal }
    }

    /// Takes the changes of all replicas together with the position in the journal, so that a start replays
    /// exactly the batches that this flush lacks.
    fn begin_flush(&mut self, catalog: &mut Catalog) -> Changes {
        self.deferral.handle_flush();
        catalog.flushes += 1;
        catalog.flushed = self.applied;
        catalog.last_number = self.last_number;
        catalog.origin = self.origin;
        if let Some(context) = &self.context {
            catalog.classes = Some((context.epoch, Arc::clone(&context.classes)));
            self.needs_level_2 = self.needs_level_2 || context.classes.needs_level_2();
        }
        catalog.file_use = self.needs_level_2.then_some(self.file_use);
        let is_current = |number: &u64, partition| {
            self.replicas.get(partition).is_some_and(|replica| replica.number == *number)
        };
        let former = catalog
            .replicas
            .iter()
            .filter(|(number, listed)| !is_current(number, &listed.partition))
            .map(|(number, _)| *number)
            .collect();
        let replicas = self.replicas.iter_mut().filter_map(|(partition, replica)| {
            Some((*partition, replica.number, replica.log.begin_flush()?))
        });
        Changes { replicas: replicas.collect(), former, batch_bytes: self.unflushed_bytes }
    }

    fn end_flush(&mut self, catalog: &Catalog, changes: &Changes) {
        for (partition, number, flush) in &changes.replicas {
            // A write may have replaced the replica while the state was not locked.
            if let Some(replica) =
                self.replicas.get_mut(partition).filter(|replica| replica.number == *number)
            {
                replica.log.end_flush(flush);
            }
        }
        // Only now may the journal overwrite these batches. Before the commit, a power loss would have left
        // them in neither file (D14).
        self.flushed = catalog.flushed;
        self.has_level_2_format = catalog.file_use.is_some();
        self.stored_classes = catalog.classes.clone().map(|(_, classes)| classes);
        self.unflushed_bytes -= changes.batch_bytes;
        self.last_flush_bytes = changes.batch_bytes;
        self.summary_bytes = catalog.replicas.values().map(|listed| listed.bytes() as u64).sum();
        self.metrics.flushes += 1;
        self.cached_blocks = BlockCache::default();
    }
}

impl Changes {
    /// Whether the replica with this number gets a new summary.
    pub(super) fn has_summary(&self, number: u64) -> bool {
        self.replicas.iter().any(|(_, changed, _)| *changed == number)
    }

    fn store(
        &self,
        transaction: &WriteTransaction,
        catalog: &mut Catalog,
        rewrites: &Rewrites,
    ) -> Result<(), StorageError> {
        // A replica that was deleted or reset leaves the catalog now. Later steps remove its blocks.
        catalog.replicas.retain(|number, _| !self.former.contains(number));
        catalog.garbage.extend(&self.former);
        let mut table = transaction.open_table(BLOCKS)?;
        // The old blocks go first, because a new one may have the same key.
        for (number, rewrite) in rewrites {
            rewrite.removed.iter().try_for_each(|to| table.remove((*number, to.0)).map(drop))?;
        }
        let rewritten = rewrites.iter().map(|(number, rewrite)| (*number, &rewrite.blocks));
        let added = self.replicas.iter().map(|(_, number, flush)| (*number, &flush.blocks));
        for (number, blocks) in rewritten.chain(added) {
            for block in blocks {
                table.insert((number, block.to.0), &*tables::encode((number, block.to.0), block))?;
            }
        }
        drop(table);
        for (partition, number, flush) in &self.replicas {
            let listed = catalog.replicas.entry(*number).or_insert_with(|| Listed::new(*partition));
            listed.add_summary(transaction, *number, &flush.summary)?;
            for key in flush.replaced_head_blocks.iter().map(|id| head_block_key(*number, *id)) {
                tables::remove_documents(transaction, key, (key.0, key.1 + 1))?;
            }
            for (id, block) in &flush.head_blocks {
                tables::put_document(transaction, head_block_key(*number, *id), block)?;
            }
        }
        catalog.write(transaction)
    }
}
