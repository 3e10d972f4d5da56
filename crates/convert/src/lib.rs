//! Reads the data directories and backups of store formats 1 and 5, and turns them into a backup of the
//! present format, which `restore` then loads. No code of a running node uses this crate.
//!
//! ```text
//!  directory: consensus, messages, journal ─┐
//!                                           ├─► pages of each partition ─► records ─► backup
//!  backup ──────────────────────────────────┘
//! ```
//!
//! The parameter `F` of a type or function is the store format. Begin reading at [`Conversion`].
//!
//! The fixtures `format-1` and `format-5` were written by the commits 1d6ce5de and 4c078688.

#![forbid(unsafe_code)]

mod backup;
mod classes;
mod consensus;
mod database;
mod directory;
mod encoding;
mod journal;
mod messages;
mod records;
mod replica;

pub use backup::{is_old_backup, read_metadata_backup};

use anyhow::{Context as _, Result, bail, ensure};
use classes::Metadata;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_store::backup::{Cursor, Manifest, Page, frame};
use multibeam_wire::{Generation, Offset, Position};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The stored states of groups and sessions in one page.
const RECORDS_PER_PAGE: usize = 1024;

/// A data directory or a backup.
trait Source: Sync {
    /// The partitions of which it has a copy.
    fn copies(&self) -> BTreeMap<PartitionId, Rank>;

    /// Passes on the pages of one of those: first the last values, then the messages.
    fn read(&self, partition: PartitionId, visit: &mut dyn FnMut(Page) -> Result<()>) -> Result<()>;
}

/// Of several copies of a partition, the highest has all acknowledged messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    generation: Generation,
    /// The epoch of the leader whose entries the copy ends with.
    leader_epoch: u64,
    end: Offset,
}

/// The data of one cluster, ready to be written as a backup.
pub struct Conversion {
    metadata: Metadata,
    sources: Vec<(PathBuf, Box<dyn Source>)>,
    /// The best copy of each partition, with the index of its source.
    copies: BTreeMap<PartitionId, (Rank, usize)>,
    is_final: bool,
}

impl Conversion {
    /// Opens backups or data directories of one cluster. It changes none of them.
    ///
    /// # Errors
    /// A source is unreadable, damaged or from another cluster. Unless `allows_loss` is set, the directory of
    /// each node is needed.
    pub fn open(paths: &[PathBuf], allows_loss: bool) -> Result<Self> {
        let are_directories = paths.iter().all(|path| path.is_dir());
        ensure!(
            are_directories || !paths.iter().any(|path| path.is_dir()),
            "name either data directories or backups, and not both"
        );
        let mut newest: Option<Metadata> = None;
        let mut cluster = None;
        let mut sources = Vec::new();
        let mut copies = BTreeMap::new();
        for path in paths {
            let opened =
                if are_directories { directory::open(path, allows_loss) } else { backup::open(path) };
            let (metadata, source) = opened.with_context(|| unreadable(path))?;
            if !metadata.cluster.is_empty() {
                let is_same = *cluster.get_or_insert_with(|| metadata.cluster.clone()) == metadata.cluster;
                ensure!(is_same, "{} is from another cluster than the others", path.display());
            }
            for (partition, rank) in source.copies() {
                let best = copies.entry(partition).or_insert((rank, sources.len()));
                *best = (rank, sources.len()).max(*best);
            }
            newest = newest.into_iter().chain([metadata]).max_by_key(|metadata| metadata.epoch);
            sources.push((path.clone(), source));
        }
        let mut metadata = newest.context("there is nothing to convert")?;
        if metadata.nodes > paths.len() && !allows_loss {
            bail!(
                "the cluster had {} nodes, and the others may have messages that are missing here; copy \
                 their data directories to this machine and name each after 'convert', or add --allow-loss",
                metadata.nodes
            );
        }
        let classes = &metadata.classes;
        for (partition, (rank, _)) in copies.extract_if(.., |partition, _| !classes.contains(*partition)) {
            ensure!(
                allows_loss || rank.end == Offset(0),
                "partition {partition} has messages of a class that was removed; add --allow-loss to drop them"
            );
        }
        let generations = copies.values().map(|(rank, _)| rank.generation.0);
        metadata.epoch = generations.fold(metadata.epoch, u64::max);
        Ok(Self { metadata, sources, copies, is_final: are_directories && !allows_loss })
    }

    /// Whether the cluster has stored nothing after this data, so that its generations can go on.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        self.is_final
    }

    /// Writes a backup of the present format.
    ///
    /// # Errors
    /// A source is damaged, or the output fails.
    pub fn write_backup(&self, output: &mut impl Write) -> Result<()> {
        let classes = &self.metadata.classes;
        let mut records = self.read_records()?;
        let mut ends: BTreeMap<_, _> = (self.copies.iter())
            .map(|(id, (rank, _))| (*id, Position { generation: rank.generation, offset: rank.end }))
            .collect();
        for (partition, records) in &records {
            let end = ends.entry(*partition).or_insert(Position::new(self.metadata.epoch, 0));
            end.offset = Offset(records.len() as u64);
        }
        let manifest = Manifest {
            metadata: self.metadata.backup(),
            classes: classes.clone(),
            partitions: ends.into_iter().collect(),
            ancestors: BTreeMap::new(),
        };
        output.write_all(&[manifest.magic(), &frame(&manifest)].concat())?;
        for (partition, end) in manifest.partitions {
            // A restore only asks whether there is a next page.
            let next = Some(Cursor::first(partition, end, classes.version()));
            let mut write = |page| Ok(output.write_all(&frame(&Page { next: next.clone(), ..page }))?);
            match records.remove(&partition) {
                Some(records) => pages_of(&records).try_for_each(write)?,
                None => self.read(partition, &mut write)?,
            }
            output.write_all(&frame(&Page::default()))?;
        }
        Ok(output.flush()?)
    }

    fn read(&self, partition: PartitionId, visit: &mut dyn FnMut(Page) -> Result<()>) -> Result<()> {
        let (path, source) = &self.sources[self.copies[&partition].1];
        let mut moved = messages::MovedValues::default();
        let mut visit = |mut page: Page| {
            page.chunks.iter_mut().for_each(|chunk| moved.hide(chunk, page.values_at));
            visit(page)
        };
        source.read(partition, &mut visit).with_context(|| unreadable(path))
    }

    /// The stored states of groups and sessions in their present form. One may get another name, and with it
    /// another partition. No cursor refers to these partitions, so they are written anew.
    fn read_records(&self) -> Result<BTreeMap<PartitionId, Vec<Arc<Entry>>>> {
        let Metadata { classes, format, .. } = &self.metadata;
        let internal = self.copies.keys().filter(|id| Some(id.class) == classes.internal_class());
        let mut records: BTreeMap<_, _> = internal.clone().map(|id| (*id, Vec::new())).collect();
        let mut values = BTreeMap::new();
        for partition in internal {
            self.read(*partition, &mut |page| {
                for chunk in page.chunks {
                    let later = chunk.retained.into_iter().map(|message| (message.offset, message.entry));
                    for (offset, entry) in chunk.values.into_iter().chain(later) {
                        let is_newer = values.get(&entry.topic).is_none_or(|(known, _)| *known < offset);
                        if is_newer && entry.properties.is_last_value {
                            values.insert(entry.topic.clone(), (offset, entry));
                        }
                    }
                }
                Ok(())
            })?;
        }
        for (_, value) in values.into_values().filter(|(_, value)| !value.body.is_empty()) {
            let converted = records::convert(&value, *format, classes);
            for record in converted.with_context(|| format!("can't convert the record {}", value.topic))? {
                records.entry(classes.partition_of(&record.topic)).or_default().push(Arc::new(record));
            }
        }
        records.values_mut().for_each(|records| records.sort_by_key(|record| record.time_ms));
        Ok(records)
    }
}

/// Numbers the records of a partition from 1.
fn pages_of(records: &[Arc<Entry>]) -> impl Iterator<Item = Page> {
    (0..).step_by(RECORDS_PER_PAGE).zip(records.chunks(RECORDS_PER_PAGE)).map(|(from, records)| {
        let retain = |(offset, entry)| Retained { offset: Offset(offset), prev: Offset(0), entry };
        let chunk = SnapshotChunk {
            from: Offset(from),
            to: Offset(from + records.len() as u64),
            retained: (from + 1..).zip(records.iter().cloned()).map(retain).collect(),
            ..SnapshotChunk::default()
        };
        Page { chunks: vec![chunk], ..Page::default() }
    })
}

fn unreadable(path: &Path) -> String {
    format!("can't convert {}", path.display())
}
