//! A data directory. Its file `messages` has a catalog of the replicas, their summaries, and their blocks.

use crate::classes::{Classes, Metadata};
use crate::encoding::{Added, Key, checked, decode};
use crate::journal::{self, Batch, Change, Mark, Ring};
use crate::replica::Replica;
use crate::{Rank, Source, consensus, database};
use anyhow::{Context as _, Result, bail, ensure};
use multibeam_model::class::PartitionId;
use multibeam_model::entry::{Entry, Properties};
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_store::backup::Page;
use multibeam_wire::{Generation, Offset};
use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// The blocks, by the number of their replica and their last offset.
const BLOCKS: TableDefinition<'_, Key, &[u8]> = TableDefinition::new("blocks");

/// Two copies of the format, the catalog and the summaries, each in numbered pieces.
const DOCUMENTS: [TableDefinition<'_, (Key, u32), &[u8]>; 2] =
    [TableDefinition::new("documents"), TableDefinition::new("copies")];
const FORMAT_KEY: Key = (0, 0);
const CATALOG_KEY: Key = (0, 1);

/// A page ends with the block that takes it to this many messages.
const PAGE_MESSAGES: usize = 1024;

/// The same for the bytes of their bodies.
const PAGE_BYTES: usize = 1 << 20;

const LOSS_ADVICE: &str = "add --allow-loss to convert the rest";

#[derive(Deserialize)]
struct Catalog1 {
    id: u64,
    origin: u64,
    flushed: u64,
    _last_number: u64,
    _retention_clock_ms: u64,
    replicas: BTreeMap<u64, Listed<1>>,
    _garbage: Vec<u64>,
}

#[derive(Deserialize)]
struct Catalog5 {
    _flushes: u64,
    _cell_key: u64,
    ring: Option<Ring>,
    is_journal_obsolete: bool,
    _classes: Option<(u64, Classes<5>)>,
    _store_id: u64,
    _closed: Option<(u64, Vec<PartitionId>)>,
    origin: u64,
    flushed: Mark,
    _last_number: u64,
    _retention_clock: (u64, Option<u64>),
    replicas: BTreeMap<u64, Listed<5>>,
    _garbage: Vec<u64>,
}

#[derive(Deserialize)]
struct Listed<const F: u8> {
    partition: PartitionId,
    generation: Added<F, Generation>,
    summaries: Range<u64>,
    _rest: (u64, u64, bool),
}

#[derive(Deserialize)]
struct Block<'a> {
    _from: Offset,
    to: Offset,
    is_incomplete: bool,
    records: &'a [u8],
}

#[derive(Deserialize)]
struct Record<'a> {
    offset: Offset,
    prev: Offset,
    _totals: (u64, u64),
    time_ms: u64,
    topic: &'a str,
    properties: Properties,
    body: &'a [u8],
}

struct Directory {
    messages: Database,
    /// The cluster that the messages are from.
    origin: u64,
    replicas: BTreeMap<PartitionId, Replica>,
    allows_loss: bool,
}

pub(crate) fn open(path: &Path, allows_loss: bool) -> Result<(Metadata, Box<dyn Source>)> {
    let metadata = consensus::read(path)?;
    let messages = database::open(path, "messages")?;
    let transaction = messages.begin_read()?;
    let mut directory = Directory { messages, origin: 0, replicas: BTreeMap::new(), allows_loss };
    match (read_document::<u8>(&transaction, FORMAT_KEY)?, metadata.format) {
        (1, 1) => {
            let catalog: Catalog1 = read_document(&transaction, CATALOG_KEY)?;
            let batches = journal::read_table(path, catalog.id, catalog.flushed)?;
            directory.load(&transaction, catalog.origin, catalog.replicas, batches)?;
        }
        (5, 5) => {
            let catalog: Catalog5 = read_document(&transaction, CATALOG_KEY)?;
            let ring = catalog.ring.filter(|_| !catalog.is_journal_obsolete);
            let (batches, is_damaged) =
                ring.map(|ring| ring.read(path, catalog.flushed)).transpose()?.unwrap_or_default();
            ensure!(!is_damaged || allows_loss, "its journal is damaged; {LOSS_ADVICE}");
            directory.load(&transaction, catalog.origin, catalog.replicas, batches)?;
        }
        (format, _) => bail!("its store has format {format}, and only formats 1 and 5 can be converted"),
    }
    let cluster = if directory.origin == 0 { String::new() } else { directory.origin.to_string() };
    Ok((Metadata { cluster, ..metadata }, Box::new(directory)))
}

fn read_document<T: DeserializeOwned>(transaction: &ReadTransaction, key: Key) -> Result<T> {
    for copy in DOCUMENTS {
        let mut bytes = Vec::new();
        for piece in transaction.open_table(copy)?.range((key, 0)..=(key, u32::MAX))? {
            bytes.extend_from_slice(piece?.1.value());
        }
        if let Some(bytes) = checked(key, &bytes) {
            return decode(bytes);
        }
    }
    bail!("its file messages is damaged")
}

impl Directory {
    fn load<const F: u8>(
        &mut self,
        transaction: &ReadTransaction,
        origin: u64,
        listed: BTreeMap<u64, Listed<F>>,
        batches: Vec<Batch<F>>,
    ) -> Result<()> {
        self.origin = batches.last().map_or(origin, |(origin, _)| *origin);
        for (number, Listed { partition, generation, summaries, .. }) in listed {
            let mut replica = Replica::new(Some(number), generation.0);
            for summary in summaries {
                replica.merge::<F>(read_document(transaction, (number, summary))?);
            }
            self.replicas.insert(partition, replica);
        }
        for (partition, change) in batches.into_iter().flat_map(|(_, changes)| changes) {
            if matches!(change, Change::Delete) {
                self.replicas.remove(&partition);
            } else if matches!(change, Change::Reset(_)) || self.replicas.contains_key(&partition) {
                self.replicas.entry(partition).or_default().apply(change)?;
            }
        }
        self.replicas.values_mut().try_for_each(Replica::commit_tail)
    }

    fn read_block(&self, key: Key, bytes: &[u8]) -> Result<SnapshotChunk> {
        let Some(bytes) = checked(key, bytes) else {
            ensure!(self.allows_loss, "a block of messages is damaged; {LOSS_ADVICE}");
            return Ok(SnapshotChunk { to: Offset(key.1), is_incomplete: true, ..SnapshotChunk::default() });
        };
        let Block { to, is_incomplete, mut records, .. } = decode(bytes)?;
        let mut retained = Vec::new();
        while !records.is_empty() {
            let (Record { offset, prev, time_ms, topic, properties, body, .. }, rest) =
                postcard::take_from_bytes(records)?;
            let (topic, body) = (topic.into(), body.to_vec().into());
            let entry = Arc::new(Entry { topic, time_ms, properties, body, ..Entry::default() });
            retained.push(Retained { offset, prev, entry });
            records = rest;
        }
        Ok(SnapshotChunk { to, retained, is_incomplete, ..SnapshotChunk::default() })
    }
}

impl Source for Directory {
    fn copies(&self) -> BTreeMap<PartitionId, Rank> {
        self.replicas.iter().map(|(partition, replica)| (*partition, replica.rank())).collect()
    }

    fn read(&self, partition: PartitionId, visit: &mut dyn FnMut(Page) -> Result<()>) -> Result<()> {
        let replica = &self.replicas[&partition];
        let end = replica.rank().end;
        let page = |chunks| Page { chunks, values_at: end, ..Page::default() };
        let table = self.messages.begin_read()?.open_table(BLOCKS).context("it has no table of blocks")?;
        let stored = replica.number.map(|number| table.range((number, 0)..(number + 1, 0))).transpose()?;
        let blocks = stored.into_iter().flatten().map(|stored| {
            let (key, bytes) = stored?;
            self.read_block(key.value(), bytes.value())
        });
        // The last one covers the offsets whose blocks a compaction has removed.
        let unflushed =
            replica.unflushed.iter().cloned().chain([SnapshotChunk { to: end, ..Default::default() }]);
        let mut chunk_of = replica.chunker();
        let (mut chunks, mut messages, mut bytes) = (vec![replica.first_chunk()], 0, 0);
        for block in blocks.chain(unflushed.map(Ok)) {
            let chunk = chunk_of(block?);
            messages += chunk.retained.len();
            bytes += chunk.retained.iter().map(|message| message.entry.body.len()).sum::<usize>();
            chunks.extend((chunk.from < chunk.to).then_some(chunk));
            if messages >= PAGE_MESSAGES || bytes >= PAGE_BYTES {
                visit(page(std::mem::take(&mut chunks)))?;
                messages = 0;
                bytes = 0;
            }
        }
        visit(page(chunks))
    }
}
