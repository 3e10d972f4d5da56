//! Store of a node: one redb database on a [`Disk`], with the state of the consensus and the node's own
//! properties.
//!
//! ```text
//!  entries   index          -> entry
//!  state     name           -> format, vote, committed, purged, snapshot, writes
//!  facts     name           -> bytes: properties of the node
//! ```
//!
//! Writes are synced before the call returns. The exception is `committed`, which a node can find out again.
//! A running node writes with [`Store::in_background`], because a disk may take seconds. After the first
//! error every operation fails, and [`Store::fault`] returns that error.
//!
//! A commit in two phases lets redb tell a damaged last commit from one that a power loss has interrupted.
//! Only the identity of the node is written that way. The writes of a running voter take one sync, because a
//! failover waits for nine of them in sequence. If the last of them is damaged, redb falls back to the commit
//! before it, and peers notice by [`Store::writes`] that the disk has gone back.

mod log;
mod snapshot;
#[cfg(test)]
mod tests;

pub(crate) use log::Log;
pub(crate) use snapshot::StoredSnapshot;

use crate::types::{Instant, Types};
use multibeam_cluster::metadata::Undecodable;
use multibeam_model::mutations::{self, Mutation};
use multibeam_store::{Backend, Disk};
use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use redb::{
    Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, StorageError, TableDefinition,
    WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// Format of keys and values. Increase it with any change, and keep reading the earlier ones.
const FORMAT: u8 = 3;

/// Cache of redb. It holds the whole of a usual file; a larger one is read from the disk, which happens only
/// when a node starts or lags behind.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// Space that is allocated after the end of the file. A node ends when a write to this store fails, so a full
/// volume must not cause that.
const SPARE_BYTES: u64 = 8 * 1024 * 1024;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");
const PROPERTIES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");

/// Why the store can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("can't open the Raft store: {0}; check the data directory and the disk")]
    Open(String),
    #[error(
        "the Raft store has format {0}, but this build reads format {FORMAT}; use the build that wrote it"
    )]
    Format(u8),
    /// The file is not as it was written.
    #[error("the Raft store is damaged: {0}; start the node with an empty data directory")]
    Damaged(String),
    /// openraft asked for a range of entries that ends before it begins.
    #[error(
        "entries {0} to {1} of the Raft log are inconsistent, because a node sent entries from another \
         cluster; start that node with an empty data directory"
    )]
    OtherLog(u64, u64),
    /// Entries or a snapshot of a later build.
    #[error("{0}")]
    Later(Undecodable),
    /// The change may or may not be on the disk.
    #[error(
        "Raft store: {doing} failed: {why}; check whether the disk is full or broken, and restart the node"
    )]
    Failed {
        /// The operation.
        doing: &'static str,
        /// The error of the file system or database.
        why: String,
    },
}

impl StoreError {
    pub(crate) fn undecodable(what: &str) -> Self {
        Self::Damaged(format!("the {what} can't be decoded"))
    }
}

impl From<StoreError> for std::io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}

/// An open store. Clones share the database.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    database: Database,
    /// The first error.
    fault: OnceLock<StoreError>,
    /// Index of the last entry that openraft reported as committed.
    committed: Mutex<Option<u64>>,
    last_entry: Mutex<Option<crate::types::LogId>>,
    writes: Mutex<WriteTimes>,
    /// See [`Store::writes`].
    counted_writes: Mutex<u64>,
    /// The newest snapshot, cached to send the same bytes to each node.
    snapshot: Mutex<Option<StoredSnapshot>>,
    /// The number of entries that the stored snapshot contains. Its receivers are also woken when the store
    /// fails.
    snapshot_entries: watch::Sender<u64>,
    disk: Arc<dyn Disk>,
}

/// How long durable writes take.
#[derive(Debug, Default)]
struct WriteTimes {
    /// When each write in progress was asked for, the oldest first.
    began: VecDeque<Instant>,
    last: Duration,
}

/// Counts a write in [`WriteTimes`] until it is dropped.
struct TimedWrite<'a> {
    times: &'a Mutex<WriteTimes>,
    began: Instant,
}

impl<'a> TimedWrite<'a> {
    fn begin(times: &'a Mutex<WriteTimes>) -> Self {
        let began = Types::now();
        lock(times).began.push_back(began);
        Self { times, began }
    }
}

impl Drop for TimedWrite<'_> {
    fn drop(&mut self) {
        let mut times = lock(self.times);
        if let Some(at) = times.began.iter().position(|began| *began == self.began) {
            times.began.remove(at);
        }
        times.last = self.began.elapsed();
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code under these locks leaves a partial update when it panics.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Store {
    /// The format that this build writes.
    pub const FORMAT: u8 = FORMAT;

    /// Opens the store on `disk`, or creates it on an empty one. Reads the whole file and verifies its
    /// checksums.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn open(disk: impl Disk) -> Result<Self, StoreError> {
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let is_new = disk.is_empty().map_err(|error| StoreError::Open(error.to_string()))?;
        let backend = Backend::with_spare_space(Arc::clone(&disk), SPARE_BYTES);
        if !is_new && !backend.has_valid_header().map_err(|error| StoreError::Open(error.to_string()))? {
            return Err(StoreError::Damaged("wrong checksum of the header".to_owned()));
        }
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        let database = builder.create_with_backend(backend).map_err(open_error)?;
        let fault = OnceLock::new();
        let committed = Mutex::default();
        let snapshot = Mutex::default();
        let store = Self {
            inner: Arc::new(Inner {
                database,
                fault,
                committed,
                last_entry: Mutex::default(),
                counted_writes: Mutex::default(),
                writes: Mutex::default(),
                snapshot,
                snapshot_entries: watch::Sender::new(0),
                disk,
            }),
        };
        store.check_format()?;
        if is_new {
            store.inner.disk.keep().map_err(|error| StoreError::Open(error.to_string()))?;
        }
        store.set_snapshot(store.state("snapshot")?);
        *lock(&store.inner.counted_writes) = store.state("writes")?.unwrap_or(0);
        Ok(store)
    }

    /// Reads a property of the node.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    pub fn property(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.read("reading a property", |transaction| {
            let table = transaction.open_table(PROPERTIES)?;
            Ok(table.get(name)?.map(|value| value.value().to_vec()))
        })
    }

    /// Sets properties, and removes those with `None`, in one durable transaction.
    ///
    /// # Errors
    /// [`StoreError::Failed`]. Whether the change was stored is known after the store is opened again.
    pub fn put_properties(&self, properties: &[(&str, Option<&[u8]>)]) -> Result<(), StoreError> {
        self.write("writing properties", Durability::Immediate, |transaction| {
            transaction.set_two_phase_commit(true);
            put(transaction, properties)
        })
    }

    /// Sets a property with one sync. Damage to the file can undo that without notice, so no guarantee may
    /// depend on it.
    ///
    /// # Errors
    /// As [`Store::put_properties`].
    pub fn put_hint(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        self.write("writing properties", Durability::Immediate, |transaction| {
            put(transaction, &[(name, Some(value))])
        })
    }

    /// Sets a property that other nodes rely on, so it counts in [`Store::writes`].
    ///
    /// # Errors
    /// As [`Store::put_properties`].
    pub fn put_counted_property(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        let work = |transaction: &WriteTransaction| put(transaction, &[(name, Some(value))]);
        self.write_counted("writing properties", Durability::Immediate, work)
    }

    /// Number of durable writes that other nodes may rely on: votes, log entries, snapshots and counted
    /// properties.
    #[must_use]
    pub fn writes(&self) -> u64 {
        *lock(&self.inner.counted_writes)
    }

    /// Deletes everything but these properties, in one durable transaction. No consensus may be running.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    pub fn clear(&self, kept: &[&str]) -> Result<(), StoreError> {
        self.write("emptying the store", Durability::Immediate, |transaction| {
            transaction.open_table(ENTRIES)?.retain(|_, _| false)?;
            transaction.open_table(STATE)?.retain(|name, _| name == "format")?;
            transaction.open_table(PROPERTIES)?.retain(|name, _| kept.contains(&name))?;
            Ok(())
        })?;
        self.set_snapshot(None);
        *lock(&self.inner.counted_writes) = 0;
        Ok(())
    }

    /// Runs `work` where it may wait for the disk, and waits for its result without blocking the thread. It
    /// runs even if the caller stops waiting. Jobs run one after the other, in the order of the calls.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let _timed = TimedWrite::begin(&self.inner.writes);
        self.queue(work).await
    }

    /// As [`Store::in_background`], for work that does not sync and so says nothing about the speed of the
    /// disk.
    async fn queue<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (done, result) = oneshot::channel();
        let (finished, is_finished) = oneshot::channel();
        let store = self.clone();
        self.inner.disk.run(Box::new(move || drop(done.send(work(&store)))));
        // The work has ended when the next job begins. By then it has dropped its clone, so the caller may
        // close the store.
        self.inner.disk.run(Box::new(move || finished.send(()).unwrap_or_default()));
        let ended = |_| {
            self.failed(StoreError::Failed {
                doing: "a write",
                why: "the disk's thread has ended".to_owned(),
            })
        };
        is_finished.await.map_err(ended)?;
        result.await.map_err(ended)?
    }

    /// Duration of the last [`Store::in_background`], or the age of the oldest one in progress if that is
    /// longer. It includes the wait for earlier ones.
    #[must_use]
    pub fn write_time(&self) -> Duration {
        let writes = lock(&self.inner.writes);
        writes.began.front().map_or(writes.last, |began| began.elapsed().max(writes.last))
    }

    /// The first error, after which every operation fails.
    pub(crate) fn fault(&self) -> Option<&StoreError> {
        self.inner.fault.get()
    }

    /// Waits until the store has failed.
    pub(crate) async fn await_fault(&self) {
        drop(self.inner.snapshot_entries.subscribe().wait_for(|_| self.fault().is_some()).await);
    }

    /// Records an error; the node has to stop.
    pub(crate) fn failed(&self, error: StoreError) -> StoreError {
        let _ = self.inner.fault.set(error.clone());
        self.inner.snapshot_entries.send_modify(|_| ());
        error
    }

    fn check_format(&self) -> Result<(), StoreError> {
        let found = self.write("creating the tables", Durability::Immediate, |transaction| {
            transaction.open_table(ENTRIES)?;
            transaction.open_table(PROPERTIES)?;
            let mut table = transaction.open_table(STATE)?;
            let found = table.get("format")?.map(|value| value.value().to_vec());
            if found.is_none() {
                table.insert("format", [FORMAT].as_slice())?;
            }
            Ok(found)
        })?;
        match found.as_deref() {
            None | Some([FORMAT]) => Ok(()),
            Some(&[other, ..]) => Err(StoreError::Format(other)),
            Some([]) => Err(StoreError::Damaged("empty format".to_owned())),
        }
    }

    /// Reads a value of the consensus.
    fn state<T: DeserializeOwned>(&self, name: &'static str) -> Result<Option<T>, StoreError> {
        let bytes = self.read("reading the state", |transaction| {
            let table = transaction.open_table(STATE)?;
            Ok(table.get(name)?.map(|value| value.value().to_vec()))
        })?;
        bytes.map(|bytes| self.decode(name, &bytes)).transpose()
    }

    fn put_state(
        &self,
        name: &'static str,
        durability: Durability,
        value: &impl Serialize,
    ) -> Result<(), StoreError> {
        let bytes = encode(value);
        self.write_counted("writing the state", durability, |transaction| {
            transaction.open_table(STATE)?.insert(name, bytes.as_slice())?;
            Ok(())
        })
    }

    fn decode<T: DeserializeOwned>(&self, what: &'static str, bytes: &[u8]) -> Result<T, StoreError> {
        postcard::from_bytes(bytes).map_err(|_| self.failed(StoreError::undecodable(what)))
    }

    fn read<T>(
        &self,
        doing: &'static str,
        work: impl FnOnce(&redb::ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        let run = || work(&self.inner.database.begin_read()?);
        run().map_err(|error| self.failed(StoreError::Failed { doing, why: error.to_string() }))
    }

    /// Runs `work` in one transaction, which counts in [`Store::writes`] if it is durable.
    fn write_counted(
        &self,
        doing: &'static str,
        durability: Durability,
        work: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), StoreError> {
        let writes = self.writes() + u64::from(matches!(durability, Durability::Immediate));
        self.write(doing, durability, |transaction| {
            transaction.open_table(STATE)?.insert("writes", encode(&writes).as_slice())?;
            work(transaction)
        })?;
        *lock(&self.inner.counted_writes) = writes;
        Ok(())
    }

    /// Runs `work` in one transaction.
    fn write<T>(
        &self,
        doing: &'static str,
        durability: Durability,
        work: impl FnOnce(&mut WriteTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        let run = || {
            let mut transaction = self.inner.database.begin_write()?;
            transaction.set_durability(durability)?;
            let value = work(&mut transaction)?;
            transaction.commit()?;
            Ok(value)
        };
        run().map_err(|error: redb::Error| self.failed(StoreError::Failed { doing, why: error.to_string() }))
    }
}

fn put(transaction: &WriteTransaction, properties: &[(&str, Option<&[u8]>)]) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(PROPERTIES)?;
    for (name, value) in properties {
        match value {
            Some(value) => table.insert(name, value)?,
            None => table.remove(name)?,
        };
    }
    Ok(())
}

fn open_error(error: DatabaseError) -> StoreError {
    if let DatabaseError::Storage(StorageError::Corrupted(damage)) = error {
        StoreError::Damaged(damage)
    } else {
        StoreError::Open(error.to_string())
    }
}

/// Durability of votes and log entries, which other nodes rely on.
fn synced() -> Durability {
    if mutations::on(Mutation::VoteBeforeFsync) { Durability::None } else { Durability::Immediate }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard fails only for sequences of unknown length")
}
