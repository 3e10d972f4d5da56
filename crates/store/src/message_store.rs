//! [`MessageStore`]: the replicas on disk of one node.
//!
//! A write appends one batch of changes to the journal, which is a ring in a file of fixed size, and then
//! applies it in memory. A flush moves what many batches have changed to the file of messages, which frees
//! their part of the ring. The catalog is the root of that file.
//!
//! The index entry of a topic names its last record. Index entries are in memory up to a budget, and are
//! archived in the file beyond that. The shards send a context with each request: the topic classes and the
//! clock.

mod block_cache;
mod estimate;
mod export;
mod flush;
mod heads;
mod maintenance;
mod open;
mod retention_clock;
mod salvage;
mod source;
mod space;
mod state;
mod write;

pub use export::ExportError;
pub use open::Entropy;
pub(crate) use retention_clock::StoredRetentionClock;
pub use salvage::{LostRange, Salvage, salvage};
pub use state::StoreMetrics;
pub use write::Written;

use crate::catalog::Catalog;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::journal::Journal;
use crate::paced_disk::PacedDisk;
use crate::replica;
use crate::settings::{BACKLOG_JOURNALS_MAX, StoreSettings};
use heads::Pressure;
use multibeam_model::Time;
use multibeam_model::class::ClassId;
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::store::{
    Damage, DiskProgress, LogExtents, Read, ReadKind, ReadResult, Space, StoreStatus, Write,
};
use multibeam_wire::link::StoreId;
use redb::Database;
use source::{ReplicaSource, Unreadable};
use state::State;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tracing::debug;

/// Writes check the free space at this interval.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// Tails below this part of the journal are not worth a wait.
const SMALL_TAILS_PART: usize = 64;

/// The message store of a node.
///
/// Three kinds of calls wait for the disk, and they can do so at the same time: [`MessageStore::write`],
/// [`MessageStore::read`] and [`MessageStore::maintain`]. After an error of any of them, the store must not
/// be used any more.
#[derive(Debug)]
pub struct MessageStore {
    id: StoreId,
    settings: StoreSettings,
    /// It is locked for a whole write, and before `catalog`.
    journal: Mutex<Journal>,
    messages: Database,
    journal_disk: Arc<PacedDisk>,
    messages_disk: Arc<PacedDisk>,
    /// It is locked for a whole step of maintenance, and before `state`.
    catalog: Mutex<Catalog>,
    /// It is never locked while waiting for the disk.
    state: Mutex<State>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // After a panic, the node stops and acknowledges nothing more.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MessageStore {
    #[must_use]
    pub const fn id(&self) -> StoreId {
        self.id
    }

    #[must_use]
    pub const fn settings(&self) -> &StoreSettings {
        &self.settings
    }

    /// The cluster that its messages are from, see [`multibeam_model::routes::Routes::origin`]. `None` if it
    /// has no message.
    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        let state = lock(&self.state);
        state.logs().any(|(_, log)| !log.is_empty()).then_some(state.origin)
    }

    /// Whether one of its replicas of a class has had a message.
    #[must_use]
    pub fn has_messages(&self, class: ClassId) -> bool {
        lock(&self.state).logs().any(|(partition, log)| partition.class == class && !log.is_empty())
    }

    /// How far the logs of its replicas go.
    #[must_use]
    pub fn extents(&self) -> LogExtents {
        let state = lock(&self.state);
        state
            .logs()
            .filter(|(_, log)| !log.is_empty())
            .map(|(partition, log)| (partition, log.extent()))
            .collect()
    }

    /// Answers a read of a shard.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn read(&self, read: &Read) -> Result<ReadResult, StorageError> {
        let Some(mut source) =
            ReplicaSource::new(self, read.partition).filter(|source| source.generation == read.generation)
        else {
            debug!(
                partition = %read.partition,
                generation = read.generation.0,
                "refusing a read of a generation that the store does not have"
            );
            return Ok(ReadResult::Missing);
        };
        source.uses_cache = matches!(read.kind, ReadKind::Page(_));
        // Ages are measured by the wall clock, but only as far as the store believes it.
        let retention_clock_ms =
            lock(&self.state).retention_clock.at(read.context.clock.now, read.context.clock.wall_ms);
        match replica::read(&mut source, read, retention_clock_ms) {
            Ok(result) => Ok(result),
            // The status now lists the block, so that its shard asks other replicas for it.
            Err(Unreadable::NeedsRepair(damage)) => self.answer_damaged_read(damage, read),
            Err(Unreadable::Gone) => {
                debug!(
                    partition = %read.partition,
                    generation = read.generation.0,
                    "abandoning a read, because its replica was deleted or has another generation"
                );
                Ok(ReadResult::Missing)
            }
            Err(Unreadable::Fatal(error)) => Err(error),
        }
    }

    /// Answers a read that has met a damaged block. A repair is told which range is missing here, because the
    /// node that asks may have a larger block, and would otherwise give up all of it.
    fn answer_damaged_read(&self, damage: Damage, read: &Read) -> Result<ReadResult, StorageError> {
        let ReadKind::Repair(from) = read.kind else { return Ok(ReadResult::Damaged) };
        if damage.from > from {
            return self.read(&Read { end: damage.from, ..read.clone() });
        }
        Ok(ReadResult::Chunk(Box::new(SnapshotChunk::lost(from, damage.to.min(read.end)))))
    }

    /// Whether these writes have to wait for a flush, which bounds the memory of unflushed messages and of
    /// index entries. If the volume has no space for a flush, they wait once they would fill three quarters
    /// of the journal.
    #[must_use]
    pub fn has_backlog<'a>(&self, writes: impl Iterator<Item = &'a Write>) -> bool {
        let state = lock(&self.state);
        if state.can_flush() {
            // Maintenance needs the context of a write, so the first write never waits for index entries.
            let pressure = state
                .context
                .as_ref()
                .map(|_| Pressure::of(state.head_bytes, self.settings.topics_bytes_max));
            return state.unflushed_bytes >= BACKLOG_JOURNALS_MAX * state.paced(state.journal_bytes_max)
                || pressure == Some(Pressure::Full);
        }
        // The volume has no space for a flush. A batch that does not fit into the ring would need one, and
        // its failure would end the process.
        let bytes: usize = writes.map(Write::bytes).sum();
        state.ring_used_bytes() + 2 * (bytes + state.deferral.bytes()) as u64 >= state.ring_bytes / 4 * 3
    }

    /// Takes the commit offsets out of writes that wait for a flush. Once they are written, the flush stores
    /// their entries as blocks.
    #[must_use]
    pub fn take_commits<'a>(&self, writes: impl Iterator<Item = &'a mut Write>) -> Vec<Write> {
        let state = lock(&self.state);
        // A commit needs the index entries of its topics, and space in the journal.
        let has_room = Pressure::of(state.head_bytes, self.settings.topics_bytes_max) < Pressure::Full;
        if !has_room || !state.can_flush() {
            return Vec::new();
        }
        let stored_end = |partition| state.replicas.get(&partition).map(|replica| replica.log.extent().end);
        writes.filter_map(|write| write.take_commits(stored_end)).collect()
    }

    /// Whether uncommitted entries would add a quarter or more to a flush, while the journal lets it wait.
    /// Those of a running write, which has `writing_bytes`, count too.
    #[must_use]
    pub fn has_large_tails(&self, writing_bytes: usize) -> bool {
        let state = lock(&self.state);
        let bytes = writing_bytes + state.logs().map(|(_, log)| log.tail_bytes()).sum::<usize>();
        bytes >= (state.unflushed_bytes / 8).max(state.journal_bytes_max / SMALL_TAILS_PART)
            && state.ring_used_bytes() < state.ring_bytes / 2
    }

    /// How far the disk has come with the work that writes wait for.
    #[must_use]
    pub fn progress(&self) -> DiskProgress {
        // A flush must not hide a journal that hangs.
        let messages = (!self.journal_disk.has_unsynced_writes()).then(|| self.messages_disk.steps());
        DiskProgress { journal: self.journal_disk.steps(), messages }
    }

    /// When [`MessageStore::maintain`] has to be called next. `None` while the node has no class on disk.
    #[must_use]
    pub fn next_maintenance(&self) -> Option<Time> {
        let state = lock(&self.state);
        state.context.as_ref()?;
        let is_urgent = state.is_flush_urgent()
            || !state.repairs.is_empty()
            || Pressure::of(state.head_bytes, self.settings.topics_bytes_max) >= Pressure::Urgent;
        // Time zero means at once. After a backup has met an error, maintenance returns it, which stops the
        // node.
        if (is_urgent && state.can_flush()) || state.failure.is_some() {
            return Some(Time(0));
        }
        Some(state.next_maintenance)
    }

    /// What the shards have to know. A new `Arc` is returned whenever that has changed.
    #[must_use]
    pub fn status(&self) -> Arc<StoreStatus> {
        Arc::clone(&lock(&self.state).status)
    }

    #[must_use]
    pub fn metrics(&self) -> StoreMetrics {
        lock(&self.state).metrics()
    }

    /// Measures the free space, and updates the status for the shards.
    fn check_space(&self, now: Time) -> Result<(), StorageError> {
        let usage = self.messages_disk.usage()?;
        let mut state = lock(&self.state);
        state.set_usage(usage, &self.settings, now);
        state.next_space_check = now + SPACE_INTERVAL;
        state.checked_bytes = state.metrics.written_bytes;
        // While publishes are refused there is no write, so only the maintenance can notice that the volume
        // has space again. A store that is short of space must not wait long for its compactions either.
        if state.status.space > Space::Enough || state.status.is_crowded {
            state.next_maintenance = state.next_maintenance.min(state.next_space_check);
        }
        Ok(())
    }
}
