//! Salvage: copies what is readable of a stopped store into a new file of messages.
//!
//! The copy has the changes of the journal, and its next start creates a new journal. Offsets whose blocks
//! can't be read get a damaged block, which the node then repairs from another replica, or reports as a gap
//! (D16).
//!
//! A replica that has lost a summary of its state, or a block of archived index entries, is rebuilt from its
//! blocks of messages.

mod loose_pages;
mod remains;

use super::state::{self, State};
use crate::catalog::{Catalog, Listed, head_block_key};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::journal::{Ending, Journal, Mark};
use crate::replica::{Block, FileUse, HeadBlock, SalvagedLog, StoredLog, Summary};
use crate::settings::StoreSettings;
use crate::tables::{self, BLOCKS};
use multibeam_model::class::PartitionId;
use multibeam_wire::link::StoreId;
use multibeam_wire::{Generation, Offset};
use redb::{Database, WriteTransaction};
use remains::{FoundCatalog, Remains};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The copy is committed after this many bytes, which bounds its memory.
const COMMIT_BYTES: usize = 64 << 20;

/// What a salvage has found.
#[derive(Clone, Debug, Default)]
pub struct Salvage {
    /// The messages that were copied. Retention may have ended for some of them.
    pub messages: u64,
    pub lost: Vec<LostRange>,
    /// The partitions whose state was rebuilt from their blocks. Their latest messages may be lost.
    pub rebuilt: Vec<PartitionId>,
    /// Whether the journal or the root of the file is missing or damaged, so that the latest messages of any
    /// partition may be lost.
    pub is_journal_lost: bool,
}

/// Offsets of a partition whose blocks can't be read: after `after`, up to and including `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostRange {
    pub partition: PartitionId,
    pub generation: Generation,
    pub after: Offset,
    pub to: Offset,
}

/// A replica of the old file.
struct Replica {
    number: u64,
    generation: Generation,
    log: SalvagedLog,
    /// The blocks of the file end here at the latest.
    flushed_to: Offset,
    /// The blocks after those of the file, which have the messages of the journal.
    unflushed: Vec<Arc<Block>>,
}

/// Copies the store in `journal` and `messages` into the empty file `copy`, and changes neither of the two.
/// If the end of a log may be lost, the copy has `new_id`, so that the cluster does not rely on it (D7).
/// `progress` gets the number of messages so far.
///
/// # Errors
/// No copy of the catalog is readable, or a call of the file system fails.
pub fn salvage(
    journal: Arc<dyn Disk>,
    messages: Arc<dyn Disk>,
    copy: &Arc<dyn Disk>,
    settings: &StoreSettings,
    new_id: StoreId,
    progress: impl Fn(u64),
) -> Result<Salvage, StorageError> {
    if messages.is_empty()? {
        return Err(StorageError::Incomplete("the file 'messages' is missing or empty"));
    }
    let source = Remains::open(messages, settings.cache_bytes)?;
    let mut report = Salvage::default();
    let (mut catalog, replicas) = load(&source, journal, settings, &mut report)?;
    if report.is_journal_lost || !report.rebuilt.is_empty() {
        catalog.store_id = new_id.0;
    }
    let target = tables::open(copy, Database::builder().set_cache_size(settings.cache_bytes))?;
    let mut writer = Writer::new(&target)?;
    for (partition, replica) in replicas {
        let number = replica.number;
        let listed = writer.copy_replica(&source, partition, replica, &mut report, &progress)?;
        catalog.replicas.insert(number, listed);
    }
    writer.finish(&catalog)?;
    Ok(report)
}

/// Reads the summaries and replays the journal. Returns the catalog for the copy, which lists no replica yet.
/// `report` gets the rebuilt partitions, and whether the end of the journal may be lost.
fn load(
    source: &Remains,
    journal: Arc<dyn Disk>,
    settings: &StoreSettings,
    report: &mut Salvage,
) -> Result<(Catalog, BTreeMap<PartitionId, Replica>), StorageError> {
    let block_bytes = settings.compactions.block_bytes;
    let FoundCatalog { mut catalog, is_latest } = source.catalog()?;
    let mut state = State::new(&catalog, settings);
    let mut summaries = BTreeMap::new();
    let mut replicas = BTreeMap::new();
    for (number, listed) in std::mem::take(&mut catalog.replicas) {
        let Listed { partition, generation, .. } = listed;
        let mut merged = Summary::default();
        let mut is_complete = true;
        for summary in listed.summaries {
            match source.document((number, summary))? {
                Some(summary) => merged.merge(summary),
                None => is_complete = false,
            }
        }
        let head_block = |id| source.document::<HeadBlock>(head_block_key(number, id));
        for id in merged.head_blocks() {
            is_complete &= head_block(id)?.is_some();
        }
        if is_complete {
            state.insert(partition, number, StoredLog::restore(&mut merged, block_bytes, catalog.cell_key));
            summaries.insert(number, merged);
        } else {
            for id in merged.head_blocks() {
                head_block(id)?.iter().for_each(|block| merged.add_heads(block));
            }
            // The changes in the journal may not continue what is left, so they are not applied to this
            // replica.
            let log = SalvagedLog::incomplete(merged, generation, catalog.cell_key);
            // A lost summary may have had a higher commit offset, so all blocks that can be found are copied.
            let flushed_to = Offset(u64::MAX);
            replicas
                .insert(partition, Replica { number, generation, log, flushed_to, unflushed: Vec::new() });
            report.rebuilt.push(partition);
        }
    }
    if let Some(ring) = catalog.ring {
        let (_, ending) = Journal::open(journal, ring, catalog.flushed, |batch| {
            state.replay(batch, block_bytes, |key| source.head_block(key))
        })?;
        state.skip_reservations(block_bytes, |key| source.head_block(key))?;
        let is_intact =
            ending == Ending::Intact || (catalog.is_journal_obsolete && ending != Ending::BatchMissing);
        // A later catalog may have had batches that were too large for the journal.
        report.is_journal_lost = !is_intact || !is_latest;
    }
    for (partition, state::Replica { number, log }) in state.replicas {
        let generation = log.generation();
        let flushed_to = log.flushed_to();
        let (log, unflushed) = SalvagedLog::complete(summaries.remove(&number).unwrap_or_default(), log);
        replicas.insert(partition, Replica { number, generation, log, flushed_to, unflushed });
    }
    // The copy has no journal until its first start, and none of its replicas counts as closed in order.
    let catalog = Catalog {
        ring: None,
        flushed: Mark::default(),
        is_journal_obsolete: false,
        closed: None,
        garbage: Vec::new(),
        // The copy is a new file.
        file_use: catalog.file_use.map(|_| FileUse::default()),
        origin: state.origin,
        last_number: state.last_number,
        ..catalog
    };
    Ok((catalog, replicas))
}

/// Writes the new file.
struct Writer<'a> {
    database: &'a Database,
    /// It is `None` only between two transactions.
    transaction: Option<WriteTransaction>,
    uncommitted_bytes: usize,
}

impl<'a> Writer<'a> {
    fn new(database: &'a Database) -> Result<Self, StorageError> {
        let mut writer = Self { database, transaction: None, uncommitted_bytes: 0 };
        writer.transaction()?.open_table(BLOCKS)?;
        Ok(writer)
    }

    /// Copies the blocks of a replica in order, and then its index blocks and a checkpoint. Returns its entry
    /// for the catalog.
    fn copy_replica(
        &mut self,
        source: &Remains,
        partition: PartitionId,
        Replica { number, generation, mut log, flushed_to, unflushed }: Replica,
        report: &mut Salvage,
        progress: impl Fn(u64),
    ) -> Result<Listed, StorageError> {
        let mut unflushed = unflushed.into_iter();
        let mut reached = Offset(0);
        loop {
            let from_file = source.block(number, reached, flushed_to)?;
            let block = from_file.map(Arc::new).or_else(|| unflushed.next());
            // Offsets before the next readable block are lost. After the last block, so are those up to the
            // commit offset.
            let next = block.as_ref().map_or(log.end(reached), |block| block.from);
            if next > reached {
                report.lost.push(LostRange { partition, generation, after: reached, to: next });
                // An empty value has no valid checksum, so the node will ask other replicas for this range.
                self.insert((number, next.0), &[])?;
                log.skip(reached, next);
                reached = next;
            }
            let Some(block) = block else { break };
            let key = (number, block.to.0);
            self.insert(key, &tables::encode(key, &log.copy(&block, reached)))?;
            reached = block.to;
            progress(report.messages + log.messages());
        }
        for key in log.head_blocks().into_iter().map(|id| head_block_key(number, id)) {
            let block = source.head_block(key)?;
            log.count_heads(&block);
            tables::add_document(self.transaction()?, key, &block)?;
        }
        report.messages += log.messages();
        let mut listed = Listed::new(partition);
        listed.add_summary(self.transaction()?, number, &log.into_checkpoint(reached))?;
        Ok(listed)
    }

    fn insert(&mut self, key: tables::Key, bytes: &[u8]) -> Result<(), StorageError> {
        self.transaction()?.open_table(BLOCKS)?.insert(key, bytes)?;
        self.uncommitted_bytes += bytes.len();
        if self.uncommitted_bytes >= COMMIT_BYTES { self.commit() } else { Ok(()) }
    }

    fn finish(mut self, catalog: &Catalog) -> Result<(), StorageError> {
        catalog.write(self.transaction()?)?;
        self.commit()
    }

    /// The open transaction. One is begun if there is none.
    fn transaction(&mut self) -> Result<&WriteTransaction, StorageError> {
        let transaction = self.transaction.take().map_or_else(|| tables::begin_write(self.database), Ok)?;
        Ok(self.transaction.insert(transaction))
    }

    fn commit(&mut self) -> Result<(), StorageError> {
        self.uncommitted_bytes = 0;
        self.transaction.take().map_or(Ok(()), |transaction| Ok(transaction.commit()?))
    }
}
