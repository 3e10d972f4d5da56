//! [`State`]: what the store keeps in memory.

use super::block_cache::BlockCache;
use super::retention_clock::RetentionClock;
use crate::catalog::Catalog;
use crate::disk::Usage;
use crate::error::StorageError;
use crate::journal::{Batch, Mark};
use crate::replica::{Deferral, FileUse, FlushPace, Headroom, StoredLog};
use crate::settings::StoreSettings;
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::store::{Change, Context, Damage, Space, StoreStatus};
use multibeam_wire::Offset;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tracing::debug;

/// A flush begins at the latest when the batches have this size. It gets larger only if flushes fall behind.
const FLUSH_AT_BYTES: usize = 4 << 20;

/// A flush may need this much space, beside twice the size of its batches.
const FLUSH_BYTES_MIN: u64 = 4 << 20;

/// Counters and gauges of the message store. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreMetrics {
    /// The stored messages, including those that a compaction will remove.
    pub message_bytes: u64,
    /// The file of messages and its volume, if that is known.
    pub usage: Option<Usage>,
    pub space: Space,
    /// The part of the file that is in use, and what the file could have.
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    pub topics: u64,
    /// The memory of the index entries of these topics.
    pub topic_bytes: u64,
    pub written_bytes: u64,
    pub flushes: u64,
    /// Blocks that were read from the file, for subscribers, other replicas and compactions.
    pub blocks_read: u64,
    /// Blocks that are known to be damaged and are not repaired yet.
    pub damaged_blocks: u64,
    pub repaired_blocks: u64,
    /// Damaged blocks, or parts of them, of which no in-sync replica had an intact copy.
    pub lost_blocks: u64,
}

/// A replica that the store has now.
#[derive(Debug)]
pub(super) struct Replica {
    /// The first part of its keys in the file. A replica that is reset gets a new number, so that its old
    /// blocks can be removed later.
    pub(super) number: u64,
    pub(super) log: StoredLog,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) replicas: BTreeMap<PartitionId, Replica>,
    /// The replicas that have accepted the tail of a leader (an OPEN) since the store was opened. That proves
    /// that the disk has not gone back to an earlier state (D18).
    pub(super) validated: BTreeSet<PartitionId>,
    pub(super) last_number: u64,
    /// This setting can change while the store is open.
    pub(super) reserve_bytes: u64,
    pub(super) origin: u64,
    /// The first batch that is not applied, and the first one that is not flushed.
    pub(super) applied: Mark,
    pub(super) flushed: Mark,
    /// The size of the unflushed batches without their padding.
    pub(super) unflushed_bytes: usize,
    pub(super) deferral: Deferral,
    pub(super) cached_blocks: BlockCache,
    /// The size of the journal's file.
    pub(super) ring_bytes: u64,
    /// The journal is flushed at the latest when it has this many bytes.
    pub(super) journal_bytes_max: usize,
    /// `None` if nobody measures the time of flushes, as in a restore.
    pub(super) pace: Option<FlushPace>,
    /// The size of the batches that the last step of maintenance has flushed.
    pub(super) last_flush_bytes: usize,
    pub(super) headroom: Headroom,
    pub(super) file_use: FileUse,
    /// Whether the store has, or is about to get, something that feature level 1 does not know.
    pub(super) needs_level_2: bool,
    /// Whether the file says so already.
    pub(super) has_level_2_format: bool,
    /// The replicas that a backup is reading.
    pub(super) exported: BTreeMap<PartitionId, super::export::CompactionPause>,
    /// The newest context that a shard has sent.
    pub(super) context: Option<Context>,
    /// The classes that the last flush has stored.
    pub(super) stored_classes: Option<Arc<ClassSet>>,
    /// The messages that other replicas have sent for damaged blocks, until the next step of maintenance.
    pub(super) repairs: BTreeMap<Damage, SnapshotChunk>,
    /// An error that a backup has met, of which the store thread does not know yet.
    pub(super) failure: Option<StorageError>,
    pub(super) status: Arc<StoreStatus>,
    pub(super) metrics: StoreMetrics,
    /// [`State::count_head_bytes`] at the last check of the space, and what writes have added since. Each
    /// write needs it.
    pub(super) head_bytes: usize,
    /// The size of all summaries.
    pub(super) summary_bytes: u64,
    pub(super) retention_clock: RetentionClock,
    pub(super) next_maintenance: Time,
    pub(super) next_flush: Time,
    pub(super) next_space_check: Time,
    /// [`StoreMetrics::written_bytes`] at the last check of the space.
    pub(super) checked_bytes: u64,
    /// The partition with which the next compaction step begins.
    pub(super) next_compacted: PartitionId,
}

impl State {
    pub(super) fn new(catalog: &Catalog, settings: &StoreSettings) -> Self {
        let Catalog { last_number, origin, flushed, cell_key, .. } = *catalog;
        Self {
            last_number,
            origin,
            applied: flushed,
            journal_bytes_max: settings.journal_bytes,
            reserve_bytes: settings.reserve_bytes,
            status: Arc::new(StoreStatus { cell_key, ..StoreStatus::default() }),
            flushed,
            file_use: catalog.file_use.unwrap_or_default(),
            needs_level_2: catalog.file_use.is_some(),
            has_level_2_format: catalog.file_use.is_some(),
            retention_clock: RetentionClock::new(catalog.retention_clock),
            stored_classes: catalog.classes.clone().map(|(_, classes)| classes),
            ..Self::default()
        }
    }

    pub(super) fn insert(&mut self, partition: PartitionId, number: u64, log: StoredLog) {
        self.replicas.insert(partition, Replica { number, log });
    }

    pub(super) fn logs(&self) -> impl Iterator<Item = (PartitionId, &StoredLog)> + Clone {
        self.replicas.iter().map(|(partition, replica)| (*partition, &replica.log))
    }

    /// Keeps the context of a write, unless it is from older metadata. Shards learn of new metadata at
    /// different times.
    pub(super) fn set_context(&mut self, context: Context) {
        if self.context.as_ref().is_none_or(|present| present.epoch <= context.epoch) {
            self.context = Some(context);
        }
    }

    /// Applies a batch that is synced or deferred. The index entries that it needs must be in memory.
    /// `block_bytes` is the size of the blocks of a replica that the batch creates.
    pub(super) fn apply(&mut self, batch: &Batch, block_bytes: usize) {
        self.origin = batch.origin;
        for (partition, change) in &batch.changes {
            log_change(*partition, change);
            match change {
                Change::Reset(generation) => {
                    self.remove(*partition);
                    self.last_number += 1;
                    let log = StoredLog::new(*generation, block_bytes, self.status.cell_key);
                    self.insert(*partition, self.last_number, log);
                }
                Change::Delete => self.remove(*partition),
                Change::Relabel(_) => {
                    // The next read finds the block again, and asks for its repair in the new generation.
                    self.end_damage(*partition);
                    self.apply_to_log(*partition, change);
                }
                Change::Open { .. } => {
                    // A leader has confirmed the log, so an orderly close may record it as current (D18).
                    self.validated.insert(*partition);
                    self.apply_to_log(*partition, change);
                }
                Change::Append(_)
                | Change::Commit(_)
                | Change::Snapshot(_)
                | Change::Trim(_)
                | Change::DropMoved { .. }
                | Change::Reserve(_) => {
                    self.apply_to_log(*partition, change);
                }
            }
        }
    }

    fn apply_to_log(&mut self, partition: PartitionId, change: &Change) {
        // A salvage leaves out the replicas whose summaries are lost, and still replays the journal.
        let Some(Replica { log, .. }) = self.replicas.get_mut(&partition) else {
            debug!(
                %partition,
                "ignoring a change of a replica that the store does not have"
            );
            return;
        };
        let bytes_before = log.head_bytes();
        let limits_before = log.limits();
        log.apply(change);
        self.head_bytes += log.head_bytes() - bytes_before;
        // The next leader of the partition finds shortened limits in the status.
        if log.limits() != limits_before {
            self.next_space_check = Time(0);
        }
    }

    /// Removes a replica from memory. The next flush notices that, and later ones remove its blocks.
    fn remove(&mut self, partition: PartitionId) {
        self.replicas.remove(&partition);
        self.validated.remove(&partition);
        self.end_damage(partition);
    }

    /// Records a damaged block, unless one of the same partition is being repaired.
    pub(super) fn add_damage(&mut self, damage: Damage) {
        if !self.is_damaged(damage.partition) {
            let Damage { partition, from, to, .. } = damage;
            tracing::warn!(
                %partition,
                after = from.0,
                to = to.0,
                "a block of messages on disk is damaged, and will be repaired if another replica has it; \
                 check the disk"
            );
            Arc::make_mut(&mut self.status).damaged.insert(damage);
        }
    }

    pub(super) fn is_damaged(&self, partition: PartitionId) -> bool {
        self.status.damaged.iter().any(|damage| damage.partition == partition)
    }

    /// A damaged block has been replaced up to an offset. Its rest is listed at once, because no read may
    /// come for it while the other replicas still have it.
    pub(super) fn end_repair(&mut self, damage: Damage, to: Offset) {
        // The replica may have been replaced during the flush.
        if !self.status.damaged.contains(&damage) {
            return;
        }
        self.end_damage(damage.partition);
        if to < damage.to {
            self.add_damage(Damage { from: to, ..damage });
        }
    }

    fn end_damage(&mut self, partition: PartitionId) {
        // Changing the status copies it while the shards share it, so it is left alone if nothing changes.
        if self.is_damaged(partition) {
            Arc::make_mut(&mut self.status).damaged.retain(|damage| damage.partition != partition);
        }
    }

    /// Whether the context has classes after a switch that the file does not know yet.
    pub(super) fn has_unstored_switch(&self) -> bool {
        let stored_version = self.stored_classes.as_ref().map_or(0, |classes| classes.version());
        self.context.as_ref().is_some_and(|context| context.classes.version() > stored_version)
    }

    /// Whether the volume has space for a flush. Without it the journal keeps the changes, and reads go on.
    pub(super) fn can_flush(&self) -> bool {
        self.metrics
            .usage
            .is_none_or(|usage| usage.free_bytes >= FLUSH_BYTES_MIN + 2 * self.unflushed_bytes as u64)
    }

    /// Lowers the size of a step of maintenance to what the disk can write in a short time.
    pub(super) fn paced(&self, bytes: usize) -> usize {
        self.pace.as_ref().map_or(bytes, |pace| pace.bytes().min(bytes))
    }

    /// Whether enough is unflushed for a flush before its interval.
    pub(super) fn is_flush_urgent(&self) -> bool {
        self.unflushed_bytes >= self.paced(self.journal_bytes_max).min(FLUSH_AT_BYTES)
            || self.ring_used_bytes() >= self.ring_bytes / 2
    }

    pub(super) const fn ring_used_bytes(&self) -> u64 {
        self.applied.bytes_since(self.flushed)
    }

    /// Tells the shards how far the retention clock has got.
    pub(super) fn announce_retention_clock(&mut self) {
        let trusted_ms = self.retention_clock.trusted_ms();
        if trusted_ms != self.status.trusted_ms {
            Arc::make_mut(&mut self.status).trusted_ms = trusted_ms;
        }
    }

    pub(super) fn metrics(&self) -> StoreMetrics {
        StoreMetrics {
            message_bytes: self.logs().map(|(_, log)| log.bytes()).sum(),
            topics: self.logs().map(|(_, log)| log.topics()).sum(),
            topic_bytes: self.logs().map(|(_, log)| (log.head_bytes() + log.directory_bytes()) as u64).sum(),
            space: self.status.space,
            damaged_blocks: self.status.damaged.len() as u64,
            ..self.metrics
        }
    }
}

/// Logs a change, unless it is one of those that each message causes.
fn log_change(partition: PartitionId, change: &Change) {
    match change {
        Change::Append(_) | Change::Commit(_) | Change::Reserve(_) => {}
        Change::Reset(generation) => {
            debug!(%partition, generation = generation.0, "storing an empty replica")
        }
        Change::Delete => debug!(%partition, "deleting a stored replica"),
        Change::Relabel(generation) => {
            debug!(%partition, generation = generation.0, "relabelling a stored replica");
        }
        Change::Open { epoch, after, entries } => {
            debug!(%partition, epoch, after = after.0, entries = entries.len(), "replacing the stored tail");
        }
        Change::Snapshot(chunk) => debug!(
            %partition,
            from = chunk.from.0,
            to = chunk.to.0,
            messages = chunk.retained.len(),
            is_incomplete = chunk.is_incomplete,
            "storing a snapshot chunk"
        ),
        Change::DropMoved { version, .. } => {
            debug!(%partition, version, "dropping the topics that have moved")
        }
        Change::Trim(trim) => debug!(%partition, aged_to = trim.aged_to.0, "applying a trim early"),
    }
}
