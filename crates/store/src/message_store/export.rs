//! Export: reads the pages of a backup while the node runs.
//!
//! The store keeps nothing between two pages. It reads them like the chunks for a replica that catches up, so they have only retained
//! messages, and a slow client holds up neither flushes nor sweeps.

use super::source::ReplicaSource;
use super::{MessageStore, lock};
use crate::backup::{Cursor, Page};
use crate::error::StorageError;
use multibeam_proto::PartitionId;
use multibeam_proto::replication::SnapshotChunk;
use multibeam_proto::store::{
    Change, Clock, Context, Damage, Read, ReadKind, ReadResult, Source, Summary, Write,
};
use multibeam_wire::{Generation, Offset};
use redb::ReadableDatabase;

/// A page of last values ends after this many bytes.
const VALUES_BYTES_MAX: usize = 4 << 20;

/// A page of messages has up to this many chunks.
const CHUNKS_MAX: usize = 16;

/// See [`Read::step`]. It limits a chunk to about 256 KiB.
const READ_STEP: u32 = 4096;

/// Why a page of a backup can't be read.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("a partition has left this node or has been reset during the backup; repeat the command")]
    Gone,
    #[error(
        "a block of messages is damaged, and is being repaired or given up; repeat the command in a few seconds"
    )]
    Damaged,
    #[error(transparent)]
    Failed(#[from] StorageError),
}

impl MessageStore {
    /// The commit offset of a replica, if the store has that generation of it.
    #[must_use]
    pub fn commit(&self, partition: PartitionId, generation: Generation) -> Option<Offset> {
        let state = lock(&self.state);
        state
            .replicas
            .get(&partition)
            .filter(|(_, log)| log.generation() == generation)
            .map(|(_, log)| log.commit())
    }

    /// Prepares a store that no node runs for [`MessageStore::export_offline`], with the classes that it has seen last. Returns `None`
    /// if it was never part of a cluster.
    ///
    /// It commits the tails, because they may have acknowledged messages (D5). A restore begins a new generation, so it may keep all.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn begin_offline_export(&self, clock: Clock) -> Result<Option<Context>, StorageError> {
        let Some((epoch, classes)) = lock(&self.catalog).classes.clone() else { return Ok(None) };
        let context = Context { epoch, origin: lock(&self.state).origin, classes, clock };
        let extents = self.extents().into_iter().filter(|(id, _)| context.classes.contains(*id));
        let changes = extents.map(|(id, log)| (id, Change::Commit(log.end))).collect();
        self.write(vec![Write { context: context.clone(), changes, repairs: Vec::new() }])?;
        Ok(Some(context))
    }

    /// As [`MessageStore::export`]. No other replica can repair a damaged block, so its messages are given up.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn export_offline(
        &self,
        context: &Context,
        partition: PartitionId,
        generation: Generation,
        cursor: Cursor,
    ) -> Result<Page, ExportError> {
        loop {
            match self.export(partition, generation, cursor) {
                Err(ExportError::Damaged) => {}
                result => return result,
            }
            let give_up = |damage: &Damage| {
                let Damage { from, to, .. } = *damage;
                (*damage, SnapshotChunk { from, to, evicted_to: to, ..SnapshotChunk::default() })
            };
            let repairs = self.status().damaged.iter().map(give_up).collect();
            self.write(vec![Write { context: context.clone(), changes: Vec::new(), repairs }])?;
            self.maintain(context.clock.now)?;
            if !self.status().damaged.is_empty() {
                return Err(ExportError::Damaged);
            }
        }
    }

    /// Reads a page of a backup. After [`ExportError::Failed`], the next maintenance fails too, so that the node stops.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn export(
        &self,
        partition: PartitionId,
        generation: Generation,
        cursor: Cursor,
    ) -> Result<Page, ExportError> {
        let page = if cursor.is_in_messages {
            self.export_messages(partition, generation, cursor)
        } else {
            self.export_values(partition, cursor.after)
        };
        if let Err(ExportError::Failed(error)) = &page {
            lock(&self.state).failure.get_or_insert_with(|| error.clone());
        }
        page
    }

    fn export_messages(
        &self,
        partition: PartitionId,
        generation: Generation,
        cursor: Cursor,
    ) -> Result<Page, ExportError> {
        let context = lock(&self.state).context.clone().ok_or(ExportError::Gone)?;
        let mut chunks = Vec::new();
        let mut after = cursor.after;
        while chunks.len() < CHUNKS_MAX {
            let context = context.clone();
            let kind = ReadKind::Snapshot(after);
            let chunk = match self.read(&Read {
                context,
                partition,
                generation,
                end: Offset(u64::MAX),
                step: READ_STEP,
                kind,
            })? {
                ReadResult::Chunk(chunk) => *chunk,
                ReadResult::Damaged => return Err(ExportError::Damaged),
                ReadResult::Missing | ReadResult::Page(_) => return Err(ExportError::Gone),
            };
            after = chunk.to;
            chunks.push(chunk);
            // Continue until the commit offset stops moving, because a newer message may have displaced one during the read.
            if self.commit(partition, generation) == Some(after) {
                return Ok(Page { chunks, ..Page::default() });
            }
        }
        Ok(Page { chunks, next: Some(Cursor { after, ..cursor }), values_at: Offset(0) })
    }

    /// No flush runs meanwhile, so each value is either in the summaries or among the unflushed changes.
    fn export_values(&self, partition: PartitionId, after: Offset) -> Result<Page, ExportError> {
        let mut catalog = lock(&self.catalog);
        let mut source = ReplicaSource::new(self, partition).ok_or(ExportError::Gone)?;
        let mut summary = match catalog.replicas.get_mut(&source.number) {
            Some(listed) => {
                listed.read(&self.messages.begin_read().map_err(StorageError::from)?, source.number)?
            }
            None => Summary::default(),
        };
        let values_at = source
            .with_log(|log| {
                log.add_unflushed_values(&mut summary);
                log.commit()
            })
            .map_err(|_| ExportError::Gone)?;
        drop(catalog);
        let mut values = summary.take_values();
        let mut bytes = 0;
        values.retain(|(offset, value)| {
            let is_wanted = *offset > after && bytes < VALUES_BYTES_MAX;
            bytes += if is_wanted { value.bytes() } else { 0 };
            is_wanted
        });
        let next = match values.last() {
            Some((after, _)) if bytes >= VALUES_BYTES_MAX => Cursor { is_in_messages: false, after: *after },
            Some(_) | None => Cursor { is_in_messages: true, after: Offset(0) },
        };
        Ok(Page {
            chunks: vec![SnapshotChunk { values, ..SnapshotChunk::default() }],
            next: Some(next),
            values_at,
        })
    }
}
