//! [`ReplicaSource`]: finds the blocks of one replica in memory or in the file, and checks them.
//!
//! There are two kinds of damage. If only the checksum of a block is wrong, the keys still tell its range of
//! offsets, and another replica can repair it while the node runs. If the structure of the file is wrong,
//! such as a key or a page of redb, the damage is fatal: the node stops, and needs a salvage.

use super::state::Replica;
use super::{MessageStore, lock};
use crate::catalog::head_block_key;
use crate::error::{StorageError, catch_damage};
use crate::replica::{Block, HeadBlock, HeadBlockId, Source, StoredLog};
use crate::tables::{self, BLOCKS, Document};
use multibeam_model::class::PartitionId;
use multibeam_model::store::Damage;
use multibeam_wire::{Generation, Offset};
use redb::{ReadableDatabase, ReadableTable};
use std::sync::Arc;

/// Why a block can't be read.
#[derive(Debug)]
pub(super) enum Unreadable {
    /// The block has a wrong checksum. The status of the store now asks for a repair, and the store goes on.
    NeedsRepair(Damage),
    /// The replica has been deleted, or has begun another generation.
    Gone,
    /// The disk has failed or the structure of the file is damaged, so the node has to stop.
    Fatal(StorageError),
}

/// What the file has for an offset, if its structure is intact.
enum FileBlock {
    Intact(Block),
    /// The value has a wrong checksum. Its range is taken from its key and from that of the block before.
    WrongChecksum(Damage),
}

impl Unreadable {
    /// Returns an error only if the store can't go on.
    pub(super) fn fail_if_fatal(self) -> Result<(), StorageError> {
        match self {
            Self::NeedsRepair(_) | Self::Gone => Ok(()),
            Self::Fatal(error) => Err(error),
        }
    }
}

/// Access to the replica that a partition had when this was created. Once a write has deleted or reset that
/// replica, or moved it to a new generation, calls return [`Unreadable::Gone`].
pub(super) struct ReplicaSource<'a> {
    store: &'a MessageStore,
    partition: PartitionId,
    /// The first part of the replica's keys in the file.
    pub(super) number: u64,
    pub(super) generation: Generation,
    /// The size of the blocks that it has read from the file.
    pub(super) read_bytes: usize,
    /// Whether it shares those blocks with other readers.
    pub(super) uses_cache: bool,
}

impl<'a> ReplicaSource<'a> {
    /// Returns `None` if the store has no replica of the partition.
    pub(super) fn new(store: &'a MessageStore, partition: PartitionId) -> Option<Self> {
        let state = lock(&store.state);
        let Replica { number, log } = state.replicas.get(&partition)?;
        Some(Self {
            store,
            partition,
            number: *number,
            generation: log.generation(),
            read_bytes: 0,
            uses_cache: false,
        })
    }

    /// Whether a replica of the partition is still the one that this source was created for.
    fn is_same(&self, replica: &Replica) -> bool {
        replica.number == self.number && replica.log.generation() == self.generation
    }

    /// Reads the block that covers an offset from the file. An error is fatal, unless the replica is gone.
    fn read_from_file(&mut self, offset: Offset) -> Result<FileBlock, StorageError> {
        let blocks = self.store.messages.begin_read()?.open_table(BLOCKS)?;
        // The blocks of a replica leave no offset out, so a hole means that the file has lost a key.
        let missing = || {
            StorageError::fatal_damage(format!(
                "the messages at offset {} of a partition are missing",
                offset.0
            ))
        };
        // The key of a block has its last offset, so the first key from the offset on is the right one.
        let (key, value) =
            blocks.range((self.number, offset.0)..(self.number + 1, 0))?.next().ok_or_else(missing)??;
        self.read_bytes += value.value().len();
        if let Some(block) = tables::decode::<Block>(key.value(), value.value()) {
            let covers_offset = block.from < offset && offset <= block.to;
            return if covers_offset { Ok(FileBlock::Intact(block)) } else { Err(missing()) };
        }
        let before = blocks.range((self.number, 0)..(self.number, offset.0))?.next_back().transpose()?;
        let from = Offset(before.map_or(0, |(key, _)| key.value().1));
        let to = Offset(key.value().1);
        let damage = Damage { partition: self.partition, generation: self.generation, from, to };
        Ok(FileBlock::WrongChecksum(damage))
    }
}

impl Source for ReplicaSource<'_> {
    type Error = Unreadable;

    /// Returns the block that covers a committed offset, from memory or from the file. If its checksum is
    /// wrong, this lists it as damaged in the status of the store, which starts its repair.
    fn block(&mut self, offset: Offset) -> Result<Arc<Block>, Unreadable> {
        let state = lock(&self.store.state);
        let flushes_before = state.metrics.flushes;
        let replica = state.replicas.get(&self.partition).filter(|replica| self.is_same(replica));
        let cached = || state.cached_blocks.find(self.number, offset).filter(|_| self.uses_cache);
        // A block leaves the memory only once the file has it, so looking in this order can't miss it.
        if let Some(block) = replica.ok_or(Unreadable::Gone)?.log.unflushed_block(offset).or_else(cached) {
            return Ok(block);
        }
        drop(state);
        let result = catch_damage(|| self.read_from_file(offset));
        let mut state = lock(&self.store.state);
        state.metrics.blocks_read += 1;
        // This comes before the result is examined. The blocks of a deleted replica are removed from the
        // file, and that must not be taken for fatal damage.
        let Some(replica) = state.replicas.get(&self.partition).filter(|replica| self.is_same(replica))
        else {
            return Err(Unreadable::Gone);
        };
        let flushed_to = replica.log.flushed_to();
        let damage = match result.map_err(Unreadable::Fatal)? {
            FileBlock::Intact(block) => {
                let block = Arc::new(block);
                // A flush may have replaced the block since it was read.
                if self.uses_cache && state.metrics.flushes == flushes_before {
                    state.cached_blocks.insert(self.number, &block, self.store.settings.cached_block_bytes());
                }
                return Ok(block);
            }
            FileBlock::WrongChecksum(damage) => damage,
        };
        // A flush may have repaired the block since it was read. Reporting it would then ask for the repair
        // of an intact block.
        if state.metrics.flushes != flushes_before {
            drop(state);
            return self.block(offset);
        }
        // No checksum has confirmed the keys. If their range is impossible, a repair would replace the wrong
        // offsets.
        let is_range_possible = damage.from < offset && (offset..=flushed_to).contains(&damage.to);
        if !is_range_possible {
            return Err(Unreadable::Fatal(StorageError::fatal_damage("the key of a block is wrong")));
        }
        state.add_damage(damage);
        Err(Unreadable::NeedsRepair(damage))
    }

    /// Returns a block of archived index entries of topics, or `None` if it has been replaced. It is fatal if
    /// both of its copies are damaged.
    fn head_block(&mut self, id: HeadBlockId) -> Result<Option<Arc<HeadBlock>>, Unreadable> {
        if let Some(block) = self.with_log(|log| log.unflushed_head_block(id))? {
            return Ok(Some(block));
        }
        let key = head_block_key(self.number, id);
        match catch_damage(|| tables::read_document::<HeadBlock>(&self.store.messages.begin_read()?, key)) {
            Ok(Document { value, has_damaged_copy }) => {
                let block = Arc::new(value);
                // No other replica has the same index blocks, so the store repairs one from its own second
                // copy.
                if has_damaged_copy {
                    tracing::debug!(
                        partition = %self.partition,
                        head_block = id.0,
                        "storing a head block again, because one of its copies is damaged"
                    );
                    self.with_log(|log| log.repair_head_block(id, Arc::clone(&block)))?;
                }
                Ok(Some(block))
            }
            // A block leaves the file only after it has left the directory. So if the directory lacks it, it
            // was replaced meanwhile, and otherwise both copies are lost.
            Err(_) if !self.with_log(|log| log.has_head_block(id))? => Ok(None),
            Err(error) => Err(Unreadable::Fatal(error)),
        }
    }

    fn with_log<T>(&mut self, work: impl FnOnce(&mut StoredLog) -> T) -> Result<T, Unreadable> {
        let mut state = lock(&self.store.state);
        match state.replicas.get_mut(&self.partition) {
            Some(replica) if self.is_same(replica) => Ok(work(&mut replica.log)),
            Some(_) | None => Err(Unreadable::Gone),
        }
    }
}
