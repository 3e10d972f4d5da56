//! [`MessageStore`]: the replicas on disk of one node.

mod export;
mod horizon;
mod maintenance;
mod source;
mod state;

pub use export::ExportError;
pub use state::StoreMetrics;

use crate::catalog::Catalog;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::journal::{Batch, Journal};
use crate::settings::StoreSettings;
use crate::tables::{self, BLOCKS};
use multibeam_proto::store::{
    self, LogExtents, Read, ReadResult, Restored, RestoredReplica, StoreStatus, StoredLog, Write,
};
use multibeam_proto::{ClassId, Time};
use multibeam_wire::link::StoreId;
use redb::{Database, WriteTransaction};
use source::{ReplicaSource, Unreadable};
use state::State;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Writes wait while the journal has this many times the bytes at which it is flushed.
const BACKLOG_JOURNALS_MAX: usize = 4;

/// The message store of a node.
///
/// Three kinds of calls wait for the disk, and they can do so at the same time: [`MessageStore::write`], [`MessageStore::read`] and
/// [`MessageStore::maintain`]. After an error of any of them, the store must not be used any more.
#[derive(Debug)]
pub struct MessageStore {
    id: StoreId,
    settings: StoreSettings,
    journal: Mutex<Journal>,
    messages: Database,
    disk: Arc<dyn Disk>,
    /// It is locked for a whole step of maintenance, and before `state`.
    catalog: Mutex<Catalog>,
    /// It is never locked while waiting for the disk.
    state: Mutex<State>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic ends the process.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Begins a transaction on the file of messages that lets a start after a crash skip reading the whole file.
fn begin_write(messages: &Database) -> Result<WriteTransaction, StorageError> {
    let mut transaction = messages.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

impl MessageStore {
    /// Opens the store, and returns the replicas that it has. If the file of messages is empty, this creates a store with `new_id`.
    ///
    /// It reads the summaries and the journal, but no blocks.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn open(
        journal: Arc<dyn Disk>,
        disk: Arc<dyn Disk>,
        settings: StoreSettings,
        new_id: StoreId,
    ) -> Result<(Self, Restored), StorageError> {
        let is_new = disk.is_empty()?;
        let messages = tables::open(&disk, Database::builder().set_cache_size(settings.cache_bytes))?;
        let transaction = begin_write(&messages)?;
        let mut catalog = if is_new {
            Catalog { id: new_id.0, store_id: new_id.0, ..Catalog::default() }
        } else {
            Catalog::read(&transaction)?
        };
        let id = StoreId(catalog.id);
        let block_bytes = settings.sweeps.block_bytes;
        let mut state = State::new(&catalog, &settings);
        let mut summaries = std::collections::BTreeMap::new();
        for (number, listed) in &mut catalog.replicas {
            let mut summary = listed.read(&transaction, *number)?;
            state.insert(listed.partition, *number, StoredLog::restore(&mut summary, block_bytes));
            summaries.insert(*number, summary);
        }
        let journal = if is_new {
            transaction.open_table(BLOCKS)?;
            Journal::create(journal, id)?
        } else {
            Journal::open(journal, id, catalog.flushed, |number, batch| {
                state.apply(number, batch, block_bytes)
            })?
        };
        // Only what this process applies shows that a replica is proven.
        state.proven.clear();
        let store = Self {
            id: StoreId(catalog.store_id),
            settings,
            journal: Mutex::new(journal),
            messages,
            disk,
            catalog: Mutex::new(catalog),
            state: Mutex::new(state),
        };
        // After a failed sync, the journal may have been read from the kernel's cache alone. So it is flushed before it is used (D14).
        let flushed = store.flush(transaction, &mut lock(&store.catalog), Vec::new())?;
        store.disk.keep()?;
        for (number, summary) in flushed {
            summaries.entry(number).or_default().merge(summary);
        }
        let restored = summaries.into_iter().filter_map(|(number, summary)| {
            let catalog = lock(&store.catalog);
            let partition = catalog.replicas.get(&number)?.partition;
            let closed = catalog.closed.as_ref().filter(|(_, proven)| proven.contains(&partition));
            let closed_by = closed.map(|(process, _)| *process);
            Some((partition, RestoredReplica { closed_by, ..summary.into_restored() }))
        });
        let restored = restored.collect();
        store.check_space()?;
        Ok((store, restored))
    }

    #[must_use]
    pub const fn id(&self) -> StoreId {
        self.id
    }

    #[must_use]
    pub const fn settings(&self) -> &StoreSettings {
        &self.settings
    }

    /// The cluster that its messages are from, see [`multibeam_proto::Routes::origin`]. `None` if it has no message.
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

    /// Stores the changes of several shards with one sync. Reads see them once this has returned.
    ///
    /// # Errors
    /// See [`StorageError`]. The changes may be stored or not.
    pub fn write(&self, writes: Vec<Write>) -> Result<(), StorageError> {
        let mut journal = lock(&self.journal);
        let mut batch = Batch::default();
        let mut state = lock(&self.state);
        for Write { context, changes, repairs } in writes {
            batch.origin = context.origin;
            batch.changes.extend(changes);
            state.repairs.extend(repairs);
            state.set_context(context);
        }
        let flushed = state.flushed;
        drop(state);
        if !batch.changes.is_empty() {
            let (number, bytes) = journal.append(&batch, flushed)?;
            let mut state = lock(&self.state);
            state.apply(number, &batch, self.settings.sweeps.block_bytes);
            state.unflushed_bytes += bytes;

            state.metrics.written_bytes += bytes as u64;
        }
        self.check_space()
    }

    /// Answers a read of a shard.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn read(&self, read: &Read) -> Result<ReadResult, StorageError> {
        let Some(mut source) =
            ReplicaSource::new(self, read.partition).filter(|source| source.generation == read.generation)
        else {
            return Ok(ReadResult::Missing);
        };
        let horizon_ms = lock(&self.state).horizon.at(read.context.clock.wall_ms);
        match store::read(&mut source, read, horizon_ms) {
            Ok(result) => Ok(result),
            Err(Unreadable::Damaged) => Ok(ReadResult::Damaged),
            Err(Unreadable::Gone) => Ok(ReadResult::Missing),
            Err(Unreadable::Failed(error)) => Err(error),
        }
    }

    /// Whether the next [`MessageStore::write`] has to wait for a flush, which bounds the memory of unflushed messages.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        let state = lock(&self.state);
        state.unflushed_bytes >= BACKLOG_JOURNALS_MAX * state.journal_bytes_max && state.can_flush()
    }

    /// When [`MessageStore::maintain`] has to be called next. `None` while the node has no class on disk.
    #[must_use]
    pub fn next_maintenance(&self) -> Option<Time> {
        let state = lock(&self.state);
        let is_urgent = state.unflushed_bytes >= state.journal_bytes_max || !state.repairs.is_empty();
        state
            .context
            .as_ref()
            .map(|_| if is_urgent && state.can_flush() { Time(0) } else { state.next_maintenance })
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

    fn check_space(&self) -> Result<(), StorageError> {
        let usage = self.disk.usage()?;
        lock(&self.state).set_usage(usage, &self.settings);
        Ok(())
    }
}
