//! [`Catalog`]: the root of the file of messages. It lists the replicas and their summaries, and each flush
//! stores it.
//!
//! Each replica has a number, which begins the keys of its blocks and of its values in `DOCUMENTS`, where
//! everything is stored twice. The state of a replica is a series of [`Summary`](crate::replica::Summary)
//! values: a checkpoint with all of it, and then the changes of each flush.

use crate::error::StorageError;
use crate::journal::{Mark, Ring};
use crate::message_store::StoredRetentionClock;
use crate::replica::{FileUse, HeadBlockId, Summary};
use crate::tables::{self, BLOCKS, Document, Key};
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::store::CellKey;
use multibeam_wire::Generation;
use multibeam_wire::link::Incarnation;
use redb::{ReadTransaction, ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Format of both files. Increase it with any change, and keep reading the earlier ones.
pub(crate) const FORMAT: u8 = 11;

/// A store keeps this format until it has something that needs feature level 2, so that a rollback works.
pub(crate) const FORMAT_OF_LEVEL_1: u8 = 10;

/// The number for the store's own values in `DOCUMENTS`. The numbers of replicas begin at 1.
pub(crate) const FORMAT_KEY: Key = (0, 0);
pub(crate) const CATALOG_KEY: Key = (0, 1);
const FILE_USE_KEY: Key = (0, 2);

/// The key of an index block in `DOCUMENTS`. The summaries of a replica have lower numbers.
pub(crate) const fn head_block_key(number: u64, id: HeadBlockId) -> Key {
    (number, 1 << 63 | id.0)
}

/// A start reads at most this many summaries of a replica.
const SUMMARIES_MAX: u64 = 256;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    /// The number of flushes so far, which tells a salvage the latest version.
    pub(crate) flushes: u64,
    /// A secret that no other store has.
    pub(crate) cell_key: CellKey,
    /// `None` until the file of the journal has been created.
    pub(crate) ring: Option<Ring>,
    /// Whether the store was closed in order, so that the journal has no acknowledged batch that this file
    /// lacks.
    pub(crate) is_journal_obsolete: bool,
    /// The epoch and the classes of the cluster metadata, so that a salvage can write a backup without that.
    pub(crate) classes: Option<(u64, Arc<ClassSet>)>,
    /// The id that the cluster knows the store by. It is replaced when the volume is restored from a
    /// snapshot.
    pub(crate) store_id: u64,
    /// The last process that has closed the store in order with validated replicas, and their partitions
    /// (D18).
    pub(crate) closed: Option<(Incarnation, BTreeSet<PartitionId>)>,
    /// The cluster that the messages are from; 0 before the first one.
    pub(crate) origin: u64,
    /// The first batch of the journal that this file does not have.
    pub(crate) flushed: Mark,
    /// The highest number that a replica has had. Each generation of a partition gets a new one.
    pub(crate) last_number: u64,
    /// The time at which ages are measured.
    pub(crate) retention_clock: StoredRetentionClock,
    pub(crate) replicas: BTreeMap<u64, Listed>,
    /// The numbers of former replicas whose blocks are still to be removed.
    pub(crate) garbage: Vec<u64>,
    /// A separate value in `DOCUMENTS`, which exactly the stores of [`FORMAT`] have.
    #[serde(skip)]
    pub(crate) file_use: Option<FileUse>,
}

/// A replica in the catalog.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) partition: PartitionId,
    pub(crate) generation: Generation,
    /// The numbers of its summaries. The first one is its checkpoint.
    pub(crate) summaries: Range<u64>,
    checkpoint_bytes: usize,
    later_bytes: usize,
    /// One copy of a summary is damaged, so a new checkpoint is due.
    has_damage: bool,
    /// The [`Summary::moved_version`] of the last summary, and that of the last checkpoint which has merged
    /// others. While they differ, the summaries may have last values that only a child should have.
    moved_version: u32,
    merged_version: u32,
}

impl Catalog {
    /// Reads the catalog. Fails if the file has another format, or if both copies of a value are damaged.
    pub(crate) fn read(transaction: &ReadTransaction) -> Result<Self, StorageError> {
        match tables::read_document(transaction, FORMAT_KEY)?.value {
            FORMAT_OF_LEVEL_1 => Ok(tables::read_document(transaction, CATALOG_KEY)?.value),
            FORMAT => {
                let file_use = Some(tables::read_document(transaction, FILE_USE_KEY)?.value);
                Ok(Self { file_use, ..tables::read_document(transaction, CATALOG_KEY)?.value })
            }
            other => Err(StorageError::Format(other)),
        }
    }

    pub(crate) fn write(&self, transaction: &WriteTransaction) -> Result<(), StorageError> {
        let format = if self.file_use.is_some() { FORMAT } else { FORMAT_OF_LEVEL_1 };
        tables::put_document(transaction, FORMAT_KEY, &format)?;
        if let Some(file_use) = &self.file_use {
            tables::put_document(transaction, FILE_USE_KEY, file_use)?;
        }
        tables::put_document(transaction, CATALOG_KEY, self)
    }

    /// Removes former replicas, until about `bytes_max` of their blocks are gone. The rest follows in later
    /// calls. The caller has to store the catalog in the same transaction.
    pub(crate) fn collect_garbage(
        &mut self,
        transaction: &WriteTransaction,
        bytes_max: usize,
    ) -> Result<(), StorageError> {
        let mut blocks = transaction.open_table(BLOCKS)?;
        let mut bytes = 0;
        while let Some(number) = self.garbage.last().copied() {
            tables::remove_documents(transaction, (number, 0), (number + 1, 0))?;
            // The first block that has to wait for the next step, which keeps the transaction small.
            let mut first_kept = None;
            for block in blocks.range((number, 0)..(number + 1, 0))? {
                let (key, value) = block?;
                if bytes >= bytes_max {
                    first_kept = Some(key.value());
                    break;
                }
                bytes += value.value().len();
            }
            blocks.retain_in((number, 0)..first_kept.unwrap_or((number + 1, 0)), |_, _| false)?;
            if first_kept.is_some() {
                break;
            }
            self.garbage.pop();
        }
        Ok(())
    }
}

impl Listed {
    pub(crate) fn new(partition: PartitionId) -> Self {
        Self { partition, ..Self::default() }
    }

    /// The size of its summaries, with both copies.
    pub(crate) const fn bytes(&self) -> usize {
        2 * (self.checkpoint_bytes + self.later_bytes)
    }

    /// Stores the next summary of the replica with this number. The first one is its checkpoint.
    pub(crate) fn add_summary(
        &mut self,
        transaction: &WriteTransaction,
        number: u64,
        summary: &Summary,
    ) -> Result<(), StorageError> {
        let bytes = tables::add_document(transaction, (number, self.summaries.end), summary)?;
        self.generation = summary.generation();
        self.moved_version = summary.moved_version();
        if self.summaries.is_empty() {
            self.checkpoint_bytes += bytes;
        } else {
            self.later_bytes += bytes;
        }
        self.summaries.end += 1;
        Ok(())
    }

    /// Reads and merges its summaries. If a copy of one is damaged, a new checkpoint becomes due.
    pub(crate) fn read(
        &mut self,
        transaction: &ReadTransaction,
        number: u64,
    ) -> Result<Summary, StorageError> {
        let mut merged = Summary::default();
        for summary in self.summaries.clone() {
            let Document { value, has_damaged_copy } = tables::read_document(transaction, (number, summary))?;
            self.has_damage |= has_damaged_copy;
            merged.merge(value);
        }
        Ok(merged)
    }

    /// Whether its summaries should be merged. A checkpoint rewrites the whole state, so for the sake of
    /// space it waits until the later summaries are larger than the last checkpoint, and larger than
    /// `bytes_min`.
    pub(crate) fn needs_checkpoint(&self, bytes_min: usize) -> bool {
        let count = self.summaries.end - self.summaries.start;
        self.has_damage
            || self.moved_version != self.merged_version
            || count > SUMMARIES_MAX
            || self.later_bytes > self.checkpoint_bytes.max(bytes_min)
    }

    /// Replaces its summaries by one.
    pub(crate) fn set_checkpoint(
        &mut self,
        transaction: &WriteTransaction,
        number: u64,
        merged: &Summary,
    ) -> Result<(), StorageError> {
        let end = self.summaries.end;
        tables::remove_documents(transaction, (number, 0), (number, end))?;
        let merged_version = merged.moved_version();
        *self = Self { partition: self.partition, summaries: end..end, merged_version, ..Self::default() };
        self.add_summary(transaction, number, merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixtures_of_the_store_keep_their_meaning() {
        multibeam_fixtures::check_samples::<Catalog>("store-catalog");
        multibeam_fixtures::check_samples::<Summary>("store-summary");
        multibeam_fixtures::check_samples::<crate::replica::Block>("store-block");
        multibeam_fixtures::check_samples::<crate::journal::Batch>("store-journal-batch");
    }
}
