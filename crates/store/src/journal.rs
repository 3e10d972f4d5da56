//! [`Journal`]: the batches of changes that are synced and not flushed yet.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::tables;
use multibeam_proto::PartitionId;
use multibeam_proto::mutations::{self, Mutation};
use multibeam_proto::store::Change;
use multibeam_wire::link::StoreId;
use redb::{Database, ReadableDatabase, TableDefinition};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The batches by their numbers, which begin at 1. Number 0 has the id of the store.
const BATCHES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("batches");

/// The journal is only read when the node starts.
const CACHE_BYTES: usize = 1 << 20;

/// Changes that become durable together.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The cluster that they are from.
    pub(crate) origin: u64,
    pub(crate) changes: Vec<(PartitionId, Change)>,
}

#[derive(Debug)]
pub(crate) struct Journal {
    database: Database,
    disk: Arc<dyn Disk>,
    id: StoreId,
    /// The number of the last batch.
    last: u64,
    /// The batches up to this number have been removed.
    trimmed: u64,
    allocated_bytes: u64,
}

impl Journal {
    /// Begins an empty journal for a new store, in place of whatever the file has.
    pub(crate) fn create(disk: Arc<dyn Disk>, id: StoreId) -> Result<Self, StorageError> {
        disk.set_len(0)?;
        let mut journal = Self::on(disk, id)?;
        journal.put(0, &tables::encode((id.0, 0), &id.0), 0)?;
        journal.disk.keep()?;
        Ok(journal)
    }

    /// Opens the journal of a store, and passes the batches after number `flushed` to `replay`, each with its number.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        id: StoreId,
        flushed: u64,
        mut replay: impl FnMut(u64, &Batch),
    ) -> Result<Self, StorageError> {
        if disk.is_empty()? {
            return Err(StorageError::damaged("its journal is missing"));
        }
        let mut journal = Self { last: flushed, ..Self::on(disk, id)? };
        let batches = journal.database.begin_read()?.open_table(BATCHES)?;
        if batches.get(0)?.and_then(|bytes| tables::decode((id.0, 0), bytes.value())) != Some(id.0) {
            return Err(StorageError::damaged("its journal belongs to another store"));
        }
        for stored in batches.range(flushed + 1..)? {
            // The checksum covers the number, so this also finds a batch that is missing.
            let Some(batch) = tables::decode((id.0, journal.last + 1), stored?.1.value()) else {
                if mutations::on(Mutation::DamagedBatchSkipped) {
                    break;
                }
                return Err(StorageError::damaged(
                    "a batch of its journal is missing or has a wrong checksum",
                ));
            };
            journal.last += 1;
            replay(journal.last, &batch);
        }
        Ok(journal)
    }

    fn on(disk: Arc<dyn Disk>, id: StoreId) -> Result<Self, StorageError> {
        let mut builder = Database::builder();
        builder
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(!mutations::on(Mutation::DamagedBatchSkipped));
        Ok(Self {
            database: tables::open(&disk, &builder)?,
            disk,
            id,
            last: 0,
            trimmed: 0,
            allocated_bytes: 0,
        })
    }

    /// Adds a batch with one sync, and removes those up to number `flushed`, whose flush is synced (D14). Returns the number and the
    /// size of the batch.
    pub(crate) fn append(&mut self, batch: &Batch, flushed: u64) -> Result<(u64, usize), StorageError> {
        let number = self.last + 1;
        let bytes = tables::encode((self.id.0, number), batch);
        self.put(number, &bytes, flushed)?;
        self.last = number;
        Ok((number, bytes.len()))
    }

    /// Removes the batches up to number `flushed` without waiting for the next one.
    pub(crate) fn trim(&mut self, flushed: u64) -> Result<(), StorageError> {
        if flushed > self.trimmed {
            self.put(0, &tables::encode((self.id.0, 0), &self.id.0), flushed)?;
        }
        Ok(())
    }

    fn put(&mut self, number: u64, bytes: &[u8], flushed: u64) -> Result<(), StorageError> {
        let transaction = self.database.begin_write()?;
        {
            let mut batches = transaction.open_table(BATCHES)?;
            if flushed > self.trimmed {
                batches.retain_in(1..=flushed, |_, _| false)?;
            }
            batches.insert(number, bytes)?;
        }
        transaction.commit()?;
        self.trimmed = flushed;
        let len = self.disk.len()?;
        if std::mem::replace(&mut self.allocated_bytes, len) != len {
            self.disk.allocate(0);
        }
        Ok(())
    }
}
