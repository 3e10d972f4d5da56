//! Restore: turns backups with messages into the data directory of the first node of a new cluster. The node
//! does not run meanwhile.
//!
//! Messages keep their offsets, but their partitions begin a new generation. The partition state names the
//! former one, so that groups, sessions and cursors go on from where they were (D21).

use crate::config::NodeConfig;
use crate::control::{self, IdentityError};
use crate::platform::Platform;
use crate::storage::{CONSENSUS_FILE, JOURNAL_FILE, MESSAGES_FILE, Storage};
use multibeam_cluster::metadata::{BadBackup, ClusterMetadata};
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::entry::Clock;
use multibeam_model::store::{Change, Context, Space, Write};
use multibeam_store::backup::{Counts, Manifest, Page, read_frame, read_manifest};
use multibeam_store::{MessageStore, StorageError};
use multibeam_wire::link::StoreId;
use multibeam_wire::{Offset, Position};

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

/// Why a backup can't be checked or restored, or a data directory can't be marked as restored. The field
/// `backup` is the name that was given to [`BackupFile::open`].
#[derive(Debug, thiserror::Error)]
pub enum OfflineRestoreError {
    #[error("there is no backup")]
    NoBackup,
    #[error("can't read {backup}: {error}")]
    Unreadable { backup: String, error: io::Error },
    #[error("the pages of {backup} are incomplete or out of order")]
    BrokenPages { backup: String },
    #[error("{backup} has more data after its backup; list several backups as separate files")]
    TrailingData { backup: String },
    #[error("{backup} is from another cluster than the other backups, or has other topic classes")]
    ForeignBackup { backup: String },
    #[error("{} already has the file {file}; restore into an empty data directory", directory.display())]
    DirectoryNotEmpty { directory: PathBuf, file: &'static str },
    #[error(
        "{} has no file {MESSAGES_FILE}; name the restored data directory with --config or --data-dir",
        directory.display()
    )]
    NoStore { directory: PathBuf },
    #[error("the volume of the data directory is too small for the backup")]
    VolumeTooSmall,
    /// The restore has failed after it began to write, so the directory may have a part of the backup.
    #[error("{error}; empty {} before you use it again", directory.display())]
    Unfinished { directory: PathBuf, error: Box<OfflineRestoreError> },
    // Not `transparent`: its message already includes its source, which the command line would print again.
    #[error("{0}")]
    Metadata(BadBackup),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StorageError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A backup whose manifest has been read.
#[derive(Debug)]
pub struct BackupFile<R> {
    name: String,
    manifest: Manifest,
    pages: R,
    is_final: bool,
}

impl<R: Read> BackupFile<R> {
    /// `name` is used in errors.
    ///
    /// # Errors
    /// The input can't be read, is not a backup, or is from a newer version.
    pub fn open(name: String, mut input: R) -> io::Result<Self> {
        Ok(Self { name, manifest: read_manifest(&mut input)?, pages: input, is_final: false })
    }

    /// States whether the cluster has stopped, and has stored nothing that the backup lacks. The partitions
    /// then keep their generations, so that no reader gets a gap.
    #[must_use]
    pub fn with_final_state(self, is_final: bool) -> Self {
        Self { is_final, ..self }
    }

    /// Reads the whole backup as a restore would, but writes nothing. `progress` gets the number of messages
    /// so far.
    ///
    /// # Errors
    /// The backup can't be read, is incomplete, or is damaged.
    pub fn check(self, progress: impl Fn(u64)) -> Result<Counts, OfflineRestoreError> {
        ClusterMetadata::restored(&self.manifest.metadata).map_err(OfflineRestoreError::Metadata)?;
        let classes = self.manifest.classes.clone();
        let mut counts = Counts::new(&classes, self.manifest.partitions.len());
        self.for_each_page(|partition, page| {
            counts.add(&classes, partition, &page);
            progress(counts.messages);
            Ok(())
        })?;
        Ok(counts)
    }

    /// Reads all pages, and checks that those of each partition continue each other.
    fn for_each_page(
        self,
        mut visit: impl FnMut(PartitionId, Page) -> Result<(), OfflineRestoreError>,
    ) -> Result<(), OfflineRestoreError> {
        let Self { name, manifest, mut pages, .. } = self;
        for (partition, commit) in manifest.partitions {
            let mut reached = Offset(0);
            let mut has_more = true;
            while has_more {
                let page: Page = read_frame(&mut pages)
                    .map_err(|error| OfflineRestoreError::Unreadable { backup: name.clone(), error })?;
                has_more = page.next.is_some();
                let is_in_order = page.chunks.iter().all(|chunk| {
                    let is_valid =
                        chunk.is_ordered() || (chunk.from == chunk.to && chunk.retained.is_empty());
                    is_valid && std::mem::replace(&mut reached, chunk.to) == chunk.from
                });
                if !is_in_order || page.is_after_switch || (!has_more && reached < commit.offset) {
                    return Err(OfflineRestoreError::BrokenPages { backup: name });
                }
                visit(partition, page)?;
            }
        }
        if pages.read(&mut [0])? > 0 {
            return Err(OfflineRestoreError::TrailingData { backup: name });
        }
        Ok(())
    }
}

/// Restores backups of one cluster into an empty data directory. A partition is taken from the backup that
/// has most of it. `progress` gets the number of messages so far.
///
/// # Errors
/// The directory is in use, a backup is damaged, the backups do not belong together, or the disk fails.
pub fn restore<P: Platform, R: Read>(
    platform: &P,
    config: &NodeConfig,
    backups: Vec<BackupFile<R>>,
    progress: impl Fn(u64),
) -> Result<Counts, OfflineRestoreError> {
    let newest = backups
        .iter()
        .map(|backup| &backup.manifest)
        .max_by_key(|manifest| manifest.metadata.epoch)
        .ok_or(OfflineRestoreError::NoBackup)?
        .clone();
    let is_foreign = |backup: &&BackupFile<R>| {
        let Manifest { metadata, classes, .. } = &backup.manifest;
        metadata.cluster != newest.metadata.cluster || classes.layout() != newest.classes.layout()
    };
    if let Some(BackupFile { name, .. }) = backups.iter().find(is_foreign) {
        return Err(OfflineRestoreError::ForeignBackup { backup: name.clone() });
    }
    for file in [CONSENSUS_FILE, JOURNAL_FILE, MESSAGES_FILE] {
        if platform.has_disk(file)? {
            return Err(OfflineRestoreError::DirectoryNotEmpty { directory: config.data_dir.clone(), file });
        }
    }
    load(platform, config, &newest, backups, progress).map_err(|error| OfflineRestoreError::Unfinished {
        directory: config.data_dir.clone(),
        error: Box::new(error),
    })
}

/// Marks the data directory of a stopped node as restored from a snapshot of its volume. Once all nodes have
/// started with this mark, each partition on disk continues with its best copy in a new generation (D19).
/// Returns the number of replicas that have messages.
///
/// # Errors
/// The directory has no store, the store is damaged, or the disk fails.
pub fn mark_restored<P: Platform>(platform: &P, config: &NodeConfig) -> Result<usize, OfflineRestoreError> {
    if !platform.has_disk(MESSAGES_FILE)? {
        return Err(OfflineRestoreError::NoStore { directory: config.data_dir.clone() });
    }
    let store = Storage::open(platform, config.store)?.0.store;
    store.replace_id(StoreId(platform.random()))?;
    Ok(store.extents().len())
}

fn load<P: Platform, R: Read>(
    platform: &P,
    config: &NodeConfig,
    newest: &Manifest,
    backups: Vec<BackupFile<R>>,
    progress: impl Fn(u64),
) -> Result<Counts, OfflineRestoreError> {
    let opened = control::open(platform, &config.cluster)?;
    // A node must not start with a part of the messages, if the restore is interrupted.
    opened.begin_restore()?;
    let store = Storage::open(platform, config.store)?.0.store;
    // Each partition is taken from the backup with the highest commit position.
    let mut sources = BTreeMap::new();
    for (file, backup) in backups.iter().enumerate() {
        for (id, commit) in &backup.manifest.partitions {
            let source = sources.entry(*id).or_insert((*commit, file));
            *source = (*commit, file).max(*source);
        }
    }
    let mut metadata = ClusterMetadata::restored_with_messages(
        &newest.metadata,
        opened.replica(),
        opened.disk(),
        store.id(),
        sources.keys().copied(),
        platform.wall_ms(),
    )
    .map_err(OfflineRestoreError::Metadata)?;
    for (partition, (commit, _)) in sources.iter().filter(|(_, (_, file))| backups[*file].is_final) {
        metadata.continue_generation(*partition, commit.generation);
    }
    let mut loader = Loader {
        platform,
        store: &store,
        metadata: &metadata,
        classes: Arc::new(newest.classes.clone()),
        ends: BTreeMap::new(),
        values_at: Offset(0),
    };
    let mut counts = Counts::new(&newest.classes, sources.len());
    let ancestors: Vec<_> = backups.iter().map(|backup| backup.manifest.ancestors.clone()).collect();
    for (file, backup) in backups.into_iter().enumerate() {
        backup.for_each_page(|partition, page| {
            let (_, source_file) = sources[&partition];
            if source_file != file {
                return Ok(());
            }
            counts.add(&newest.classes, partition, &page);
            progress(counts.messages);
            loader.write(partition, page)
        })?;
    }
    // A backup goes beyond its manifest if messages were published while it ran.
    for (partition, offset) in loader.ends {
        let (Position { generation, .. }, file) = sources[&partition];
        if metadata.records()[&partition].generation == generation {
            continue;
        }
        let earlier = ancestors[file].get(&partition).cloned().unwrap_or_default();
        metadata.set_restored_ancestors(
            partition,
            earlier.continued(generation, Position { generation, offset }),
        );
    }
    store.flush_journal()?;
    opened.begin_cluster(platform, &metadata)?;
    Ok(counts)
}

/// Writes the pages of backups to the store.
struct Loader<'a, P> {
    platform: &'a P,
    store: &'a MessageStore,
    metadata: &'a ClusterMetadata,
    classes: Arc<ClassSet>,
    /// How far each partition is loaded.
    ends: BTreeMap<PartitionId, Offset>,
    /// See [`Page::values_at`], for the first page of the partition that is being loaded.
    values_at: Offset,
}

impl<P: Platform> Loader<'_, P> {
    fn write(&mut self, partition: PartitionId, page: Page) -> Result<(), OfflineRestoreError> {
        let mut changes = Vec::new();
        let end = self.ends.entry(partition).or_insert_with(|| {
            changes.push((partition, Change::Reset(self.metadata.records()[&partition].generation)));
            self.values_at = page.values_at;
            Offset(0)
        });
        for mut chunk in page.chunks {
            *end = chunk.to;
            let values = chunk
                .retained
                .iter()
                .filter(|message| message.entry.properties.is_last_value && message.offset > self.values_at);
            chunk.values.extend(values.map(|message| (message.offset, Arc::clone(&message.entry))));
            changes.push((partition, Change::Snapshot(Box::new(chunk))));
        }
        let clock = Clock { now: self.platform.now(), wall_ms: self.platform.wall_ms() };
        let context = Context {
            epoch: self.metadata.epoch(),
            origin: self.metadata.origin(),
            classes: Arc::clone(&self.classes),
            clock,
        };
        self.store.write(vec![Write { context, changes, repairs: Vec::new() }])?;
        if self.store.status().space > Space::Enough {
            return Err(OfflineRestoreError::VolumeTooSmall);
        }
        if self.store.next_maintenance().is_some_and(|at| at <= clock.now) {
            self.store.maintain(clock.now)?;
        }
        Ok(())
    }
}
