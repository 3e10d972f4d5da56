//! The start of a store: it reads the catalog, loads the state of each replica from its summaries, replays
//! the journal, and flushes it.
//!
//! The journal has the changes that were synced, but not flushed to the file of messages yet.

use super::state::State;
use super::{MessageStore, lock};
use crate::catalog::Catalog;
use crate::disk::Disk;
use crate::error::{StorageError, catch_damage};
use crate::journal::{Ending, Journal, Mark, Ring};
use crate::paced_disk::PacedDisk;
use crate::replica::{StoredLog, Summary};
use crate::settings::{BACKLOG_JOURNALS_MAX, StoreSettings};
use crate::tables::{self, BLOCKS};
use multibeam_model::Time;
use multibeam_model::store::{CellKey, Restored, RestoredReplica};
use multibeam_random::mix;
use multibeam_wire::link::StoreId;
use redb::{Database, ReadTransaction, ReadableDatabase};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The journal takes at most this part of its volume.
const RING_VOLUME_PART: u64 = 32;

/// The size of the smallest journal.
const RING_BYTES_MIN: u64 = 256 << 10;

/// Random numbers for a store that is created, or that may have lost messages.
#[derive(Clone, Copy, Debug)]
pub struct Entropy {
    pub store_id: StoreId,
    /// It must not follow from the id, which operators can see.
    pub secret: u64,
}

impl MessageStore {
    /// Opens the store, and returns the replicas that it has. If both files are empty, this creates a store.
    /// That id and the secret of a new store come from `entropy`. `disk` is the file of messages.
    ///
    /// It reads the summaries and the journal, but no blocks. If the last batch of the journal is damaged,
    /// the store takes a new id.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn open(
        journal: Arc<dyn Disk>,
        disk: Arc<dyn Disk>,
        settings: StoreSettings,
        entropy: Entropy,
    ) -> Result<(Self, Restored), StorageError> {
        let is_new = disk.is_empty()?;
        // The journal is created second, so this is no interrupted creation. A new store would hide the loss.
        if is_new && !journal.is_empty()? {
            return Err(StorageError::Incomplete("the file 'messages' is missing or empty"));
        }
        let journal_disk = Arc::new(PacedDisk::new(journal));
        let messages_disk = Arc::new(PacedDisk::new(disk));
        let journal: Arc<dyn Disk> = journal_disk.clone();
        let disk: Arc<dyn Disk> = messages_disk.clone();
        let messages = tables::open(&disk, Database::builder().set_cache_size(settings.cache_bytes))?;
        if is_new {
            create(&messages, entropy)?;
            // The catalog says that there is no journal yet, so a start after a power loss goes on from here.
            disk.keep()?;
        }
        let transaction = messages.begin_read()?;
        let mut catalog = Catalog::read(&transaction)?;
        let mut state = State::new(&catalog, &settings);
        let mut summaries = BTreeMap::new();
        for (number, listed) in &mut catalog.replicas {
            let mut summary = listed.read(&transaction, *number)?;
            let log = StoredLog::restore(&mut summary, settings.compactions.block_bytes, catalog.cell_key);
            state.insert(listed.partition, *number, log);
            summaries.insert(*number, summary);
        }
        let journal = open_journal(journal, &transaction, &mut catalog, &mut state, &settings, entropy)?;
        drop(transaction);
        // The flush below has to succeed on a full volume too.
        journal.release_spare_space()?;
        // The replay has applied OPENs of an earlier process. Only one that this process accepts proves that
        // the disk has not gone back to an earlier state.
        state.validated.clear();
        state.announce_retention_clock();
        let store = Self {
            id: StoreId(catalog.store_id),
            settings,
            journal: Mutex::new(journal),
            messages,
            journal_disk,
            messages_disk,
            catalog: Mutex::new(catalog),
            state: Mutex::new(state),
        };
        // After a failed sync, the journal may have been read from the kernel's cache alone. So it is flushed
        // before it is used (D14).
        let flushed = store.flush_now(&mut lock(&store.catalog))?;
        // All batches are flushed now, so the damaged pages of the journal can be overwritten. The spare
        // space is taken again for the next start.
        lock(&store.journal).clear_damage()?;
        lock(&store.journal).hold_spare_space();
        // These summaries have what the replay of the journal has changed.
        for (number, summary) in flushed {
            summaries.entry(number).or_default().merge(summary);
        }
        let restored = restored(&lock(&store.catalog), summaries);
        store.check_space(Time(0))?;
        Ok((store, restored))
    }
}

/// Writes an empty table of blocks and the first catalog into a new file of messages.
fn create(messages: &Database, entropy: Entropy) -> Result<(), StorageError> {
    let catalog =
        Catalog { cell_key: CellKey(entropy.secret), store_id: entropy.store_id.0, ..Catalog::default() };
    catch_damage(|| {
        let transaction = tables::begin_write(messages)?;
        transaction.open_table(BLOCKS)?;
        catalog.write(&transaction)?;
        Ok(transaction.commit()?)
    })
}

/// Replays the journal into `state`, or creates it if the catalog knows of none. Fails if the journal does
/// not belong to the file of messages, or lacks a batch before its last one. If only its end is damaged, the
/// store goes on under a new id. The caller has to store the changed `catalog`.
fn open_journal(
    disk: Arc<dyn Disk>,
    messages: &ReadTransaction,
    catalog: &mut Catalog,
    state: &mut State,
    settings: &StoreSettings,
    entropy: Entropy,
) -> Result<Journal, StorageError> {
    let Some(ring) = catalog.ring else {
        let bytes_max = disk.usage()?.map_or(u64::MAX, |usage| usage.volume_bytes / RING_VOLUME_PART);
        let bytes = bytes_max.min((BACKLOG_JOURNALS_MAX * settings.journal_bytes) as u64);
        let ring = Ring::new(mix(entropy.secret), bytes.max(RING_BYTES_MIN));
        catalog.ring = Some(ring);
        state.ring_bytes = ring.bytes();
        state.applied = Mark::default();
        return Journal::create(disk, ring);
    };
    if disk.is_empty()? {
        return Err(StorageError::Incomplete("the file 'journal' is missing or empty"));
    }
    let read = |key| Ok(tables::read_document(messages, key)?.value);
    let replay = |batch: &_| state.replay(batch, settings.compactions.block_bytes, read);
    let (journal, ending) = Journal::open(disk, ring, catalog.flushed, replay)?;
    // This does not depend on the settings, because the node may have joined a cluster since its crash.
    state.skip_reservations(settings.compactions.block_bytes, read)?;
    match ending {
        Ending::Intact => {}
        Ending::Foreign => {
            return Err(StorageError::Incomplete("the file 'journal' is erased or belongs to another store"));
        }
        // After an orderly stop, the file of messages has all batches, so the end of the journal does not
        // matter.
        Ending::Outdated if catalog.is_journal_obsolete => {}
        Ending::Outdated => {
            return Err(StorageError::Incomplete("the file 'journal' is older than the file 'messages'"));
        }
        Ending::BatchMissing => {
            return Err(StorageError::fatal_damage(
                "a batch of its journal is missing or has a wrong checksum",
            ));
        }
        Ending::LastBatchDamaged if catalog.is_journal_obsolete => {}
        Ending::LastBatchDamaged => {
            tracing::error!(
                "the end of the journal is damaged, so this node may have lost its last messages; they are \
                 copied from other replicas if there are any, and otherwise subscribers get a gap; check the \
                 disk"
            );
            // The cluster then takes these replicas for lost, and uses their logs only to begin new
            // generations (D7, D19).
            catalog.store_id = entropy.store_id.0;
            catalog.closed = None;
        }
    }
    // The flush of the start stores this before any batch is appended.
    catalog.is_journal_obsolete = false;
    state.ring_bytes = ring.bytes();
    state.applied = journal.end();
    Ok(journal)
}

/// What the shards need of the merged summaries. Each replica also names the process that has closed it in
/// order, if there is one (D18).
fn restored(catalog: &Catalog, summaries: BTreeMap<u64, Summary>) -> Restored {
    let restore = |(number, summary): (u64, Summary)| {
        let partition = catalog.replicas.get(&number)?.partition;
        let closed = catalog.closed.as_ref().filter(|(_, validated)| validated.contains(&partition));
        let closed_by = closed.map(|(process, _)| *process);
        Some((partition, RestoredReplica { closed_by, ..summary.into_restored() }))
    };
    summaries.into_iter().filter_map(restore).collect()
}
