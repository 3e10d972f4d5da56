//! [`ReplicaSource`]: finds the blocks of one replica in memory or in the file, and checks them.

use super::{MessageStore, lock};
use crate::catalog::head_block_key;
use crate::error::{StorageError, catch_damage};
use crate::tables::{self, BLOCKS};
use multibeam_proto::PartitionId;
use multibeam_proto::store::{Block, Damage, HeadBlock, HeadBlockId, Source, StoredLog};
use multibeam_wire::{Generation, Offset};
use redb::ReadableDatabase;
use std::sync::Arc;

#[derive(Debug)]
pub(super) enum Unreadable {
    /// The block has a wrong checksum. The status of the store asks for its repair.
    Damaged,
    /// The replica has been deleted, or has begun another generation.
    Gone,
    Failed(StorageError),
}

impl Unreadable {
    /// Returns an error only if the store can't go on.
    pub(super) fn into_failure(self) -> Result<(), StorageError> {
        match self {
            Self::Damaged | Self::Gone => Ok(()),
            Self::Failed(error) => Err(error),
        }
    }
}

pub(super) struct ReplicaSource<'a> {
    store: &'a MessageStore,
    partition: PartitionId,
    pub(super) number: u64,
    pub(super) generation: Generation,
    /// The size of the blocks that it has read from the file.
    pub(super) read_bytes: usize,
}

impl<'a> ReplicaSource<'a> {
    pub(super) fn new(store: &'a MessageStore, partition: PartitionId) -> Option<Self> {
        let state = lock(&store.state);
        let (number, log) = state.replicas.get(&partition)?;
        Some(Self { store, partition, number: *number, generation: log.generation(), read_bytes: 0 })
    }

    /// Reads the block that covers an offset. If it is damaged, this returns its range by the keys.
    fn read(&mut self, offset: Offset) -> Result<Result<Block, Damage>, StorageError> {
        let blocks = self.store.messages.begin_read()?.open_table(BLOCKS)?;
        let missing = || {
            StorageError::damaged(format!("the messages at offset {} of a partition are missing", offset.0))
        };
        let (key, value) =
            blocks.range((self.number, offset.0)..(self.number + 1, 0))?.next().ok_or_else(missing)??;
        self.read_bytes += value.value().len();
        if let Some(block) = tables::decode::<Block>(key.value(), value.value()) {
            return if block.from < offset && offset <= block.to { Ok(Ok(block)) } else { Err(missing()) };
        }
        let before = blocks.range((self.number, 0)..(self.number, offset.0))?.next_back().transpose()?;
        let from = Offset(before.map_or(0, |(key, _)| key.value().1));
        let to = Offset(key.value().1);
        Ok(Err(Damage { partition: self.partition, generation: self.generation, from, to }))
    }
}

impl Source for ReplicaSource<'_> {
    type Error = Unreadable;

    fn block(&mut self, offset: Offset) -> Result<Arc<Block>, Unreadable> {
        // A block leaves the memory only once the file has it.
        let flushes = lock(&self.store.state).metrics.flushes;
        if let Some(block) = self.with_log(|log| log.unflushed_block(offset))? {
            return Ok(block);
        }
        let result = catch_damage(|| self.read(offset));
        let mut state = lock(&self.store.state);
        state.metrics.blocks_read += 1;
        let flushed_to = match state.replicas.get(&self.partition) {
            Some((number, log)) if (*number, log.generation()) == (self.number, self.generation) => {
                log.flushed_to()
            }
            Some(_) | None => return Err(Unreadable::Gone),
        };
        match result.map_err(Unreadable::Failed)? {
            Ok(block) => Ok(Arc::new(block)),
            // It may have been repaired since.
            Err(_) if state.metrics.flushes != flushes => {
                drop(state);
                self.block(offset)
            }
            Err(damage) if damage.from < offset && (offset..=flushed_to).contains(&damage.to) => {
                state.add_damage(damage);
                Err(Unreadable::Damaged)
            }
            Err(_) => Err(Unreadable::Failed(StorageError::damaged("the key of a block is wrong"))),
        }
    }

    fn head_block(&mut self, id: HeadBlockId) -> Result<Option<Arc<HeadBlock>>, Unreadable> {
        if let Some(block) = self.with_log(|log| log.unflushed_head_block(id))? {
            return Ok(Some(block));
        }
        let key = head_block_key(self.number, id);
        match catch_damage(|| tables::read_document::<HeadBlock>(&self.store.messages.begin_read()?, key)) {
            Ok((block, has_damaged_copy)) => {
                let block = Arc::new(block);
                if has_damaged_copy {
                    self.with_log(|log| log.repair_head_block(id, Arc::clone(&block)))?;
                }
                Ok(Some(block))
            }
            // A block leaves the file only after it has left the directory.
            Err(_) if !self.with_log(|log| log.has_head_block(id))? => Ok(None),
            Err(error) => Err(Unreadable::Failed(error)),
        }
    }

    fn with_log<T>(&mut self, work: impl FnOnce(&mut StoredLog) -> T) -> Result<T, Unreadable> {
        let mut state = lock(&self.store.state);
        let replica = state.replicas.get_mut(&self.partition);
        let replica =
            replica.filter(|(number, log)| (*number, log.generation()) == (self.number, self.generation));
        replica.map(|(_, log)| work(log)).ok_or(Unreadable::Gone)
    }
}
