//! The format of a backup with messages.
//!
//! A backup is a sequence of frames: a [`Manifest`], and then the [`Page`]s of each partition that it lists,
//! in that order. A frame is a length of four bytes, followed by the encoded value with its checksum. The
//! admin server returns one frame for each request.
//!
//! A backup has the partition sets and the seals of all switches, because saved cursors refer to them. A seal
//! keeps its generation through a restore.

use crate::tables::{self, Key};
use multibeam_cluster::metadata::{Backup, BadBackup};
use multibeam_model::ancestors::Ancestors;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_wire::{Generation, Offset, Position};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};

/// The beginning of a backup file. Increase the number with any change of the format.
pub const MAGIC: &[u8] = b"multibeam backup 6\n";

/// The beginning of a backup that has nothing of feature level 2.
const MAGIC_OF_LEVEL_1: &[u8] = b"multibeam backup 5\n";

/// Frames have no key, so all checksums begin with this one.
const KEY: Key = (0, 0);

/// What a backup contains.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub metadata: Backup,
    /// The classes of the metadata without a pending plan, with the ids by which partitions name them.
    pub classes: ClassSet,
    /// The partitions on disk of which an in-sync replica has answered, each with its commit position when
    /// the backup began.
    pub partitions: Vec<(PartitionId, Position)>,
    /// The ancestors of those partitions that have any.
    pub ancestors: BTreeMap<PartitionId, Ancestors>,
}

impl Manifest {
    /// The bytes that precede it in a file.
    #[must_use]
    pub const fn magic(&self) -> &'static [u8] {
        if self.metadata.needs_level_2() { MAGIC } else { MAGIC_OF_LEVEL_1 }
    }
}

/// What a backup has saved or a restore has loaded.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Counts {
    /// Without those of consumer groups.
    pub messages: u64,
    pub partitions: usize,
    /// The number of partitions on disk in the whole cluster.
    pub cluster_partitions: usize,
}

impl Counts {
    /// The counts before the first page.
    #[must_use]
    pub fn new(classes: &ClassSet, partitions: usize) -> Self {
        let cluster_partitions = classes.partitions().filter(|id| classes.is_on_disk(id.class)).count();
        Self { messages: 0, partitions, cluster_partitions }
    }

    pub fn add(&mut self, classes: &ClassSet, partition: PartitionId, page: &Page) {
        if Some(partition.class) != classes.internal_class() {
            self.messages += page.chunks.iter().map(|chunk| chunk.retained.len() as u64).sum::<u64>();
        }
    }

    #[must_use]
    pub const fn is_partial(self) -> bool {
        self.partitions < self.cluster_partitions
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { messages, partitions, cluster_partitions } = self;
        let plural = if *messages == 1 { "" } else { "s" };
        write!(
            f,
            "{messages} message{plural} from {partitions} of the {cluster_partitions} partitions on disk"
        )
    }
}

/// Where a page begins. It has all that is needed to read the page, so each page may come from another
/// replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    pub partition: PartitionId,
    pub generation: Generation,
    /// The [version](ClassSet::version) of the classes in the manifest.
    pub classes_version: u32,
    /// The backup has the messages up to here. It moves while last values are read, because none of those may
    /// be after it, and if a compaction may have run since.
    pub end: Offset,
    pub section: Section,
}

/// The last values of a partition come before its messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Section {
    Start,
    /// The values of the topics after one name, up to the last name that had a value at the start. By name, a
    /// value that keeps being replaced is still read only once.
    Values {
        after: String,
        last: String,
    },
    Messages {
        after: Offset,
    },
}

impl Cursor {
    /// The first page of a partition of a manifest.
    #[must_use]
    pub const fn first(partition: PartitionId, commit: Position, classes_version: u32) -> Self {
        let Position { generation, offset: end } = commit;
        Self { partition, generation, classes_version, end, section: Section::Start }
    }
}

/// A few megabytes of one partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// Each chunk continues the one before it. The chunks with last values are at offset 0.
    pub chunks: Vec<SnapshotChunk>,
    /// `None` in the last page of the partition.
    pub next: Option<Cursor>,
    /// In a page of last values: the commit offset at which they were read. Any later ones are among the
    /// messages.
    pub values_at: Offset,
    /// The classes have switched since the manifest, so that topics may have left the partitions that it
    /// lists. The page is empty, and the backup has to begin again.
    pub is_after_switch: bool,
}

impl Page {
    /// The answer to a cursor from before the last switch.
    #[must_use]
    pub fn after_switch() -> Self {
        Self { is_after_switch: true, ..Self::default() }
    }
}

#[must_use]
pub fn frame(value: &impl Serialize) -> Vec<u8> {
    let bytes = tables::encode(KEY, value);
    [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat()
}

/// Reads the beginning of a backup file, up to its first page.
///
/// # Errors
/// Those of [`read_frame`], and one that says so if the input is no backup or is from a newer version.
pub fn read_manifest(input: &mut impl Read) -> io::Result<Manifest> {
    let mut magic = Vec::new();
    input.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic != MAGIC && magic != MAGIC_OF_LEVEL_1 {
        let line = String::from_utf8_lossy(&magic);
        let format = line.strip_prefix("multibeam backup ").and_then(|number| number.trim().parse().ok());
        // A file that ends within the first line is cut off, and not of another format.
        return Err(match format.filter(|_| magic.len() == MAGIC.len()) {
            Some(1) => io::Error::other("it is from an early build, and can only be read from a file"),
            Some(2..=4) => io::Error::other("it is from an unreleased build, which this one cannot read"),
            Some(format) => io::Error::other(BadBackup::Newer(format)),
            None => io::Error::other("it is not a file of 'multibeam backup'"),
        });
    }
    let manifest: Manifest = read_frame(input)?;
    manifest.metadata.verify().map_err(io::Error::other)?;
    Ok(manifest)
}

/// Reads and decodes the next frame.
///
/// # Errors
/// Those of the input, and one of the kind `InvalidData` if the frame is incomplete or damaged.
pub fn read_frame<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<T> {
    let mut read = |count: u32| {
        let mut bytes = Vec::new();
        if input.by_ref().take(count.into()).read_to_end(&mut bytes)? < count as usize {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the backup is incomplete"));
        }
        Ok(bytes)
    };
    // The length is little-endian. The buffer grows with what is really read, so a damaged length can't
    // exhaust the memory.
    let length = read(4)?.iter().rev().fold(0, |length, byte| length << 8 | u32::from(*byte));
    tables::decode(KEY, &read(length)?)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the backup is damaged"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixtures_of_backups_keep_their_meaning() {
        multibeam_fixtures::check_samples::<Manifest>("backup-manifest");
        multibeam_fixtures::check_samples::<Page>("backup-page");
    }
}
