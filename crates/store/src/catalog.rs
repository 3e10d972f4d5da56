//! [`Catalog`]: the root of the file of messages. It lists the replicas and their summaries, and each flush stores it.

use crate::error::StorageError;
use crate::tables::{self, BLOCKS, Key};
use multibeam_proto::PartitionId;
use multibeam_proto::store::Summary;
use multibeam_wire::link::Incarnation;
use redb::{ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Format of both files. Increase it with any change.
const FORMAT: u8 = 3;

/// The documents of the store itself. The numbers of replicas begin at 1.
const FORMAT_KEY: Key = (0, 0);
const CATALOG_KEY: Key = (0, 1);

/// A start reads at most this many summaries of a replica.
const SUMMARIES_MAX: u64 = 256;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    /// The checksums of the journal cover it.
    pub(crate) id: u64,
    /// The id that the cluster knows the store by. It is replaced when the volume is restored from a snapshot.
    pub(crate) store_id: u64,
    /// The last process that has closed the store in order with proven replicas, and their partitions (D18).
    pub(crate) closed: Option<(Incarnation, BTreeSet<PartitionId>)>,
    /// The cluster that the messages are from; 0 before the first one.
    pub(crate) origin: u64,
    /// The number of the last batch of the journal that this file has.
    pub(crate) flushed: u64,
    /// The highest number that a replica has had. Each generation of a partition gets a new one.
    pub(crate) last_number: u64,
    /// The time at which sweeps measure ages, in milliseconds since 1970.
    pub(crate) horizon_ms: u64,
    pub(crate) replicas: BTreeMap<u64, Listed>,
    /// The numbers of former replicas whose blocks are still to be removed.
    pub(crate) garbage: Vec<u64>,
}

/// A replica in the catalog.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) partition: PartitionId,
    /// The numbers of its summaries. The first one is its checkpoint.
    summaries: Range<u64>,
    checkpoint_bytes: usize,
    later_bytes: usize,
    /// One copy of a summary is damaged, so a new checkpoint is due.
    has_damage: bool,
}

impl Catalog {
    pub(crate) fn read(transaction: &WriteTransaction) -> Result<Self, StorageError> {
        match tables::read_document(transaction, FORMAT_KEY)?.0 {
            FORMAT => Ok(tables::read_document(transaction, CATALOG_KEY)?.0),
            other => Err(StorageError::Format(other)),
        }
    }

    pub(crate) fn write(&self, transaction: &WriteTransaction) -> Result<(), StorageError> {
        tables::put_document(transaction, FORMAT_KEY, &FORMAT)?;
        tables::put_document(transaction, CATALOG_KEY, self).map(drop)
    }

    /// Removes former replicas, until about `bytes_max` of their blocks are gone.
    pub(crate) fn collect_garbage(
        &mut self,
        transaction: &WriteTransaction,
        bytes_max: usize,
    ) -> Result<(), StorageError> {
        let mut blocks = transaction.open_table(BLOCKS)?;
        let mut bytes = 0;
        while let Some(number) = self.garbage.last().copied() {
            tables::remove_documents(transaction, (number, 0), (number + 1, 0))?;
            let mut end = None;
            for block in blocks.range((number, 0)..(number + 1, 0))? {
                let (key, value) = block?;
                if bytes >= bytes_max {
                    end = Some(key.value());
                    break;
                }
                bytes += value.value().len();
            }
            blocks.retain_in((number, 0)..end.unwrap_or((number + 1, 0)), |_, _| false)?;
            if end.is_some() {
                break;
            }
            self.garbage.pop();
        }
        Ok(())
    }
}

impl Listed {
    /// The size of its summaries, with both copies.
    pub(crate) const fn bytes(&self) -> usize {
        2 * (self.checkpoint_bytes + self.later_bytes)
    }

    pub(crate) fn add_summary(
        &mut self,
        transaction: &WriteTransaction,
        number: u64,
        summary: &Summary,
    ) -> Result<(), StorageError> {
        let bytes = tables::put_document(transaction, (number, self.summaries.end), summary)?;
        *(if self.summaries.is_empty() { &mut self.checkpoint_bytes } else { &mut self.later_bytes }) +=
            bytes;
        self.summaries.end += 1;
        Ok(())
    }

    /// Reads and merges its summaries.
    pub(crate) fn read(
        &mut self,
        transaction: &WriteTransaction,
        number: u64,
    ) -> Result<Summary, StorageError> {
        let mut merged = Summary::default();
        for summary in self.summaries.clone() {
            let (summary, has_damage) = tables::read_document(transaction, (number, summary))?;
            self.has_damage |= has_damage;
            merged.merge(summary);
        }
        Ok(merged)
    }

    pub(crate) fn needs_checkpoint(&self, bytes_min: usize) -> bool {
        let count = self.summaries.end - self.summaries.start;
        self.has_damage || count > SUMMARIES_MAX || self.later_bytes > self.checkpoint_bytes.max(bytes_min)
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
        *self = Self { partition: self.partition, summaries: end..end, ..Self::default() };
        self.add_summary(transaction, number, merged)
    }
}
