//! Backups. Those of both formats begin with the same line, and the format of their metadata tells them
//! apart.

use crate::classes::{Class, Classes, Metadata, Revocations};
use crate::messages::Chunk;
use crate::{Rank, Source};
use anyhow::{Result, bail, ensure};
use multibeam_cluster::metadata::{Backup, BadBackup};
use multibeam_model::class::{PartitionId, stable_hash};
use multibeam_store::backup::{self, read_frame};
use multibeam_wire::{Offset, Position};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::Path;

const MAGIC: &[u8] = b"multibeam backup 1\n";

/// The format of the metadata is its first field, after the length of the first frame.
const FORMAT_AT: usize = MAGIC.len() + 4;

#[derive(Deserialize)]
struct MetadataBackup<const F: u8> {
    #[serde(rename = "format")]
    _format: u32,
    cluster: String,
    epoch: u64,
    classes: Vec<Class<F>>,
    revocations: Revocations,
    checksum: String,
}

#[derive(Deserialize)]
struct Manifest<const F: u8> {
    metadata: MetadataBackup<F>,
    classes: Classes<F>,
    partitions: Vec<(PartitionId, Position)>,
}

#[derive(Deserialize)]
struct Page<const F: u8> {
    chunks: Vec<Chunk<F>>,
    next: Option<(bool, Offset)>,
    values_at: Offset,
}

/// Whether a file that begins with these bytes is a backup that has to be converted.
#[must_use]
pub fn is_old_backup(beginning: &[u8]) -> bool {
    beginning.starts_with(MAGIC)
}

/// Converts the JSON of a backup without messages. Returns `None` if its `format` needs no conversion.
///
/// # Errors
/// The backup is damaged.
pub fn read_metadata_backup(format: u32, json: &str) -> Result<Option<Backup>> {
    fn read<const F: u8>(json: &str) -> Result<Option<Backup>> {
        let old: MetadataBackup<F> = serde_json::from_str(json)?;
        let mut classes = Classes::default();
        classes.replace(old.classes.clone());
        Ok(Some(old.converted(&classes)?.backup()))
    }
    match format {
        1 => read::<1>(json),
        2 => read::<5>(json),
        _ => Ok(None),
    }
}

impl<const F: u8> MetadataBackup<F> {
    fn converted(self, classes: &Classes<F>) -> Result<Metadata> {
        let hash = stable_hash(&postcard::to_vec(&(self.epoch, &self.classes, &self.revocations))?);
        ensure!(self.checksum == format!("{hash:016x}"), BadBackup::Damaged);
        let Self { cluster, epoch, revocations, .. } = self;
        Ok(Metadata { format: F, cluster, epoch, classes: classes.converted()?, revocations, nodes: 0 })
    }
}

pub(crate) fn open(path: &Path) -> Result<(Metadata, Box<dyn Source>)> {
    let mut file = File::open(path)?;
    let mut beginning = Vec::new();
    (&mut file).take(FORMAT_AT as u64 + 1).read_to_end(&mut beginning)?;
    match beginning.get(FORMAT_AT).filter(|_| is_old_backup(&beginning)) {
        Some(1) => BackupFile::<1>::open(file),
        Some(2) => BackupFile::<5>::open(file),
        _ => bail!("it is not a backup of an early build; 'multibeam restore' reads later ones"),
    }
}

struct BackupFile<const F: u8> {
    file: File,
    /// The commit position of each partition, and where its pages begin in the file.
    partitions: BTreeMap<PartitionId, (Position, u64)>,
}

impl<const F: u8> BackupFile<F> {
    fn open(file: File) -> Result<(Metadata, Box<dyn Source>)> {
        let mut input = BufReader::new(&file);
        input.seek(SeekFrom::Start(MAGIC.len() as u64))?;
        let manifest: Manifest<F> = read_frame(&mut input)?;
        let mut partitions = BTreeMap::new();
        for (partition, commit) in manifest.partitions {
            partitions.insert(partition, (commit, input.stream_position()?));
            while read_frame::<Page<F>>(&mut input)?.next.is_some() {}
        }
        ensure!(input.read(&mut [0])? == 0, "it has more data after its backup");
        Ok((manifest.metadata.converted(&manifest.classes)?, Box::new(Self { file, partitions })))
    }
}

impl<const F: u8> Source for BackupFile<F> {
    fn copies(&self) -> BTreeMap<PartitionId, Rank> {
        // A backup has only committed messages, so the longer one is the better.
        let rank = |Position { generation, offset }| Rank { generation, leader_epoch: 0, end: offset };
        self.partitions.iter().map(|(partition, (commit, _))| (*partition, rank(*commit))).collect()
    }

    fn read(&self, partition: PartitionId, visit: &mut dyn FnMut(backup::Page) -> Result<()>) -> Result<()> {
        let mut input = BufReader::new(&self.file);
        input.seek(SeekFrom::Start(self.partitions[&partition].1))?;
        loop {
            let Page::<F> { chunks, next, values_at } = read_frame(&mut input)?;
            let chunks = chunks.into_iter().map(Chunk::converted).collect();
            visit(backup::Page { chunks, values_at, ..backup::Page::default() })?;
            if next.is_none() {
                return Ok(());
            }
        }
    }
}
