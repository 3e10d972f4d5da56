//! Salvage: repairs the message store of a stopped node, or turns it into a backup. It needs no file but
//! those of the store.

use crate::linux::os::{DataDir, version};
use crate::storage::{CONSENSUS_FILE, DAMAGE_FILE, JOURNAL_FILE, MESSAGES_FILE};
use multibeam_cluster::metadata::{Backup, FEATURE_LEVEL};
use multibeam_model::Time;
use multibeam_model::entry::Clock;
use multibeam_store::backup::{Cursor, Manifest, frame};
use multibeam_store::{
    Disk, Entropy, ExportError, MemoryDisk, MessageStore, Salvage, StorageError, StoreSettings,
};
use multibeam_wire::Position;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory in the data directory in which [`Job::repair`] keeps the former files.
const FORMER_FILES: &str = "before-salvage";

/// The name of the copy until it replaces the file of messages.
const COPY_FILE: &str = "salvaged";

/// Why a store can't be salvaged.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error(
        "{} has no file {MESSAGES_FILE}; name the data directory with --config or --data-dir",
        directory.display()
    )]
    NoStore { directory: PathBuf },
    /// The cluster metadata is lost, and there is no other node that has it.
    #[error("a single node cannot use its messages without the file {CONSENSUS_FILE}; add --backup FILE")]
    NoMetadata,
    #[error("{} has the files of an earlier salvage; delete it or move it away", directory.display())]
    EarlierSalvage { directory: PathBuf },
    #[error("the store has never had a message")]
    NeverWritten,
    #[error(transparent)]
    Store(#[from] StorageError),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What a salvage needs from its caller.
#[derive(Debug)]
pub struct Job<'a, F> {
    pub data_dir: &'a Path,
    pub settings: StoreSettings,
    pub entropy: Entropy,
    /// Whether the node runs alone. Otherwise it gets the cluster metadata from the other nodes.
    pub is_single: bool,
    /// Gets the number of messages that were copied so far.
    pub progress: F,
}

impl<F: Fn(u64)> Job<'_, F> {
    /// Replaces the store by a copy of all that is readable in it. Also returns the directory that now has
    /// the former files.
    ///
    /// One rename replaces the store, so an interrupted repair leaves either the old store or the new one.
    ///
    /// # Errors
    /// The directory is in use or has no store, too much of the store is damaged, or the disk fails or is
    /// full.
    pub fn repair(&self) -> Result<(Salvage, PathBuf), SalvageError> {
        let directory = self.open()?;
        let path = |name| self.data_dir.join(name);
        let former = path(FORMER_FILES);
        if self.is_single && !directory.has_disk(CONSENSUS_FILE)? {
            return Err(SalvageError::NoMetadata);
        }
        if former.exists() {
            return Err(SalvageError::EarlierSalvage { directory: former });
        }
        remove_if_present(&path(COPY_FILE))?;
        let copy: Arc<dyn Disk> = Arc::new(directory.open_disk(COPY_FILE)?);
        let copied = self.copy(&directory, &copy);
        // This gives the file its final name. That also happens after a failure, so that the next line can
        // remove it.
        copy.keep()?;
        let (report, _locks) = copied.inspect_err(|_| drop(fs::remove_file(path(COPY_FILE))))?;
        give_to_owner(&path(COPY_FILE), &path(MESSAGES_FILE))?;
        fs::create_dir(&former)?;
        // A link instead of a move keeps a file of messages in place at every moment.
        fs::hard_link(path(MESSAGES_FILE), former.join(MESSAGES_FILE))?;
        fs::rename(path(COPY_FILE), path(MESSAGES_FILE))?;
        File::open(self.data_dir)?.sync_all()?;
        // The next start creates another journal, whether or not this one is still there.
        for name in [JOURNAL_FILE, DAMAGE_FILE].into_iter().filter(|name| path(name).exists()) {
            fs::rename(path(name), former.join(name))?;
        }
        File::open(self.data_dir)?.sync_all()?;
        Ok((report, former))
    }

    /// Writes all that is readable in the store to `output`, as a backup without revocations. `scratch` is an
    /// empty directory for a copy of the store. `wall_ms` is the present time in milliseconds since 1970.
    ///
    /// # Errors
    /// As for [`Job::repair`], and those of `output`.
    pub fn back_up(
        &self,
        scratch: &Path,
        wall_ms: u64,
        output: &mut impl io::Write,
    ) -> Result<Salvage, SalvageError> {
        let directory = self.open()?;
        let scratch = DataDir::open(scratch)?;
        let copy: Arc<dyn Disk> = Arc::new(scratch.open_disk(MESSAGES_FILE)?);
        let (report, _locks) = self.copy(&directory, &copy)?;
        let journal = Arc::new(scratch.open_disk(JOURNAL_FILE)?);
        let (store, _) = MessageStore::open(journal, copy, self.settings, self.entropy)?;
        let context = store.begin_offline_export(Clock { now: Time(0), wall_ms })?;
        let context = context.ok_or(SalvageError::NeverWritten)?;
        // In a cluster, an empty replica may have moved to other nodes, which have its messages.
        let is_whole = |end: &Position| self.is_single || end.offset.0 > 0;
        let ends =
            store.ends().into_iter().filter(|(id, end)| context.classes.contains(*id) && is_whole(end));
        let manifest = Manifest {
            metadata: Backup::of_classes(context.origin, context.epoch, &context.classes),
            classes: (*context.classes).clone(),
            partitions: ends.collect(),
            ancestors: Default::default(),
        };
        output.write_all(&[manifest.magic(), &frame(&manifest)].concat())?;
        for (partition, end) in &manifest.partitions {
            let mut next = Some(Cursor::first(*partition, *end, context.classes.version()));
            while let Some(cursor) = next {
                let page = store.export_offline(&context, &cursor)?;
                output.write_all(&frame(&page))?;
                next = page.next;
            }
        }
        output.flush()?;
        Ok(report)
    }

    fn open(&self) -> Result<DataDir, SalvageError> {
        if !self.data_dir.join(MESSAGES_FILE).exists() {
            return Err(SalvageError::NoStore { directory: self.data_dir.to_owned() });
        }
        Ok(version::open_compatible(self.data_dir, FEATURE_LEVEL)?)
    }

    /// Copies all that is readable in the store to `copy`. A missing journal counts as an empty one. Also
    /// returns the old file of messages, which stays locked while it is open.
    fn copy(
        &self,
        directory: &DataDir,
        copy: &Arc<dyn Disk>,
    ) -> Result<(Salvage, Arc<dyn Disk>), SalvageError> {
        let messages: Arc<dyn Disk> = Arc::new(directory.open_disk(MESSAGES_FILE)?);
        let journal: Arc<dyn Disk> = if directory.has_disk(JOURNAL_FILE)? {
            Arc::new(directory.open_disk(JOURNAL_FILE)?)
        } else {
            Arc::new(MemoryDisk::default().open())
        };
        let old = Arc::clone(&messages);
        let report = multibeam_store::salvage(
            journal,
            old,
            copy,
            &self.settings,
            self.entropy.store_id,
            &self.progress,
        )?;
        Ok((report, messages))
    }
}

/// Lets the node open a file that root has written for it.
///
/// # Errors
/// Those of the file system.
pub fn give_to_owner(new: &Path, old: &Path) -> io::Result<()> {
    let (owner, own) = (old.metadata()?, new.metadata()?);
    if owner.uid() == own.uid() { Ok(()) } else { chown(new, Some(owner.uid()), Some(owner.gid())) }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    if path.exists() { fs::remove_file(path) } else { Ok(()) }
}
