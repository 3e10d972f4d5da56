//! Data directory of a node: durable files, and a lock against other processes.

use multibeam_store::Usage;
use multibeam_store::{Disk, DiskJob};
use rustix::fs::{Advice, FallocateFlags, FlockOperation, fadvise, fallocate, flock, fstatvfs};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Mutex, OnceLock};

const LOCK_FILE: &str = "lock";

/// A file system whose files do not last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volatile {
    Memory,
    Container,
}

impl Volatile {
    /// The kind of the file system with this path, unless it keeps its files or can't be examined.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        const RAMFS_MAGIC: u32 = 0x8584_58f6;
        let kind = rustix::fs::statfs(path).ok()?.f_type;
        let is_memory = kind == libc::TMPFS_MAGIC || kind as u32 == RAMFS_MAGIC;
        is_memory.then_some(Self::Memory).or((kind == libc::OVERLAYFS_SUPER_MAGIC).then_some(Self::Container))
    }

    /// What it means for a data directory.
    #[must_use]
    pub const fn consequence(self) -> &'static str {
        match self {
            Self::Memory => "the directory is in memory (tmpfs), so a reboot loses all messages",
            Self::Container => {
                "the directory is part of a container (overlay), so replacing the container loses all messages"
            }
        }
    }

    #[must_use]
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Memory => "put data_dir on a disk",
            Self::Container => "mount a persistent volume at data_dir",
        }
    }
}

/// A locked directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// Closing the file releases the lock, also when the process is killed.
    lock: Arc<File>,
}

impl DataDir {
    /// Creates the directory if necessary, and locks it.
    ///
    /// # Errors
    /// Names the directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        let advice = "choose another directory with --data-dir";
        let unusable = |error: io::Error| {
            let text = format!("can't use the data directory {}: {error}; {advice}", path.display());
            io::Error::new(error.kind(), text)
        };
        std::fs::create_dir_all(path).map_err(unusable)?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(LOCK_FILE))
            .map_err(unusable)?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { path: path.to_owned(), lock: Arc::new(lock) }),
            Err(Errno::WOULDBLOCK) => {
                let text =
                    format!("another node uses the data directory {}; stop it, or {advice}", path.display());
                Err(io::Error::new(io::ErrorKind::ResourceBusy, text))
            }
            Err(error) => Err(unusable(error.into())),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens a random-access file; a new one is empty, and temporary until [`Disk::keep`].
    ///
    /// # Errors
    /// Names the file.
    pub fn open_disk(&self, name: &str) -> io::Result<DiskFile> {
        let path = self.file(name);
        let open = || {
            let mut open = OpenOptions::new();
            open.read(true).write(true);
            let file = match open.open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    // Only for the owner, since the cluster metadata has keys.
                    open.create(true).truncate(true).mode(0o600).open(fresh_name(&path))?
                }
                found => found?,
            };
            // The lock of the directory does not help if its file has been deleted.
            if flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    "another node uses it; stop that node",
                ));
            }
            // After a failed sync, Linux keeps pages in its cache that have never reached the disk. This
            // process must not build on them.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
            // A single thread, with unchanged priority.
            let jobs = start_threads([format!("write-{name}")], 0)?;
            let lock = Arc::clone(&self.lock);
            Ok(DiskFile { file, path: path.clone(), jobs, reads: OnceLock::new(), _lock: lock })
        };
        open().map_err(|error| named("open", &path, &error))
    }

    /// Whether a file exists and is not empty.
    ///
    /// # Errors
    /// Names the file.
    pub fn has_disk(&self, name: &str) -> io::Result<bool> {
        let path = self.file(name);
        match path.metadata() {
            Ok(metadata) => Ok(metadata.len() > 0),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(named("open", &path, &error)),
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        assert!(!name.is_empty(), "{name:?} as a file name");
        assert!(!name.contains(['/', '.']), "{name:?} as a file name");
        assert_ne!(name, LOCK_FILE, "{name:?} as a file name");
        self.path.join(name)
    }
}

/// Temporary name of a file that is not complete yet.
fn fresh_name(path: &Path) -> PathBuf {
    path.with_extension("new")
}

/// Syncs the directory of a file, so that its name survives a power failure.
fn sync_names(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

/// Jobs that wait for the disk. Each belongs to a task that waits for its result, so there are only a few;
/// with more, the caller waits too.
const DISK_JOBS_MAX: usize = 1024;

/// Reads of one file that may wait for the disk at the same time.
const READERS: usize = 4;

/// Readers and flushes have a lower priority, so that they do not delay live messages when the processors are
/// busy.
const BACKGROUND_NICENESS: i32 = 10;

/// Starts threads that wait for the disk. They end after the last job once the sender is dropped.
fn start_threads(names: impl IntoIterator<Item = String>, niceness: i32) -> io::Result<SyncSender<DiskJob>> {
    let (jobs, receiver) = sync_channel::<DiskJob>(DISK_JOBS_MAX);
    let receiver = Arc::new(Mutex::new(receiver));
    for name in names {
        let receiver = Arc::clone(&receiver);
        let next = move || receiver.lock().ok()?.recv().ok();
        std::thread::Builder::new().name(name).spawn(move || {
            let _ = rustix::process::nice(niceness);
            std::iter::from_fn(next).for_each(|job| job());
        })?;
    }
    Ok(jobs)
}

/// A random-access file in the data directory, with a thread of its own for writes.
#[derive(Debug)]
pub struct DiskFile {
    file: File,
    path: PathBuf,
    jobs: SyncSender<DiskJob>,
    /// The threads for reads are started by the first one. If that fails, the thread for writes does their
    /// work.
    reads: OnceLock<Option<SyncSender<DiskJob>>>,
    /// A write may still run when the node has stopped; no other node may open the file before it is done.
    _lock: Arc<File>,
}

impl Disk for DiskFile {
    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|data| data.len()).map_err(|error| named("read", &self.path, &error))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset).map_err(|error| {
            // File systems with checksums report a bad sector with the other two codes.
            let is_bad_sector =
                matches!(Errno::from_io_error(&error), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN));
            let error = if is_bad_sector { io::Error::new(io::ErrorKind::InvalidData, error) } else { error };
            named("read", &self.path, &error)
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len).map_err(|error| named("write", &self.path, &error))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data().map_err(|error| named("write", &self.path, &error))
    }

    #[allow(unsafe_code, reason = "rustix does not have the call")]
    fn write_back(&self) -> io::Result<()> {
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: the descriptor is open, and the call uses no memory of this process. The range 0..0 means
        // the whole file.
        if unsafe { libc::sync_file_range(self.file.as_raw_fd(), 0, 0, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        // Some sandboxes do not offer the call, which says nothing about the disk.
        let is_missing = matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EOPNOTSUPP | libc::EPERM));
        if is_missing { Ok(()) } else { Err(named("write", &self.path, &error)) }
    }

    fn keep(&self) -> io::Result<()> {
        let keep = || {
            if !self.path.try_exists()? {
                std::fs::rename(fresh_name(&self.path), &self.path)?;
            }
            sync_names(&self.path)
        };
        keep().map_err(|error| named("write", &self.path, &error))
    }

    fn run(&self, job: DiskJob) {
        // Fails only if an earlier job panicked; then the caller notices that its job is gone.
        let _ = self.jobs.send(job);
    }

    fn run_read(&self, job: DiskJob) {
        let names = (0..READERS).map(|index| format!("read-{index}"));
        let readers = self.reads.get_or_init(|| start_threads(names, BACKGROUND_NICENESS).ok());
        let _ = readers.as_ref().unwrap_or(&self.jobs).send(job);
    }

    fn run_at_low_priority(&self, work: &mut (dyn FnMut() + Send)) {
        // Without privileges a thread cannot raise its priority again, so the work gets a thread of its own.
        let has_run = std::thread::scope(|scope| {
            let run = || {
                let _ = rustix::process::nice(BACKGROUND_NICENESS);
                work();
            };
            std::thread::Builder::new().name("flush".to_owned()).spawn_scoped(scope, run).is_ok()
        });
        if !has_run {
            work();
        }
    }

    fn usage(&self) -> io::Result<Option<Usage>> {
        let usage = || {
            let volume = fstatvfs(&self.file)?;
            let file_bytes = self.file.metadata()?.blocks() * 512;
            // As for `df`, blocks that only root may use are not part of the volume.
            let blocks = volume.f_blocks.saturating_sub(volume.f_bfree) + volume.f_bavail;
            let free_bytes = volume.f_bavail * volume.f_frsize;
            let volume_bytes = blocks * volume.f_frsize;
            Ok((volume_bytes > 0).then_some(Usage { file_bytes, free_bytes, volume_bytes }))
        };
        usage().map_err(|error| named("read", &self.path, &error))
    }

    fn allocate(&self, spare_bytes: u64) {
        // Not every file system can do that, and a write reports the error if space is missing.
        let _ = self.len().map(|len| fallocate(&self.file, FallocateFlags::KEEP_SIZE, 0, len + spare_bytes));
    }

    fn evict_from_cache(&self) {
        let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, offset).map_err(|error| named("write", &self.path, &error))
    }
}

fn named(act: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("can't {act} the file {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_is_locked() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let first = DataDir::open(&path).unwrap();
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert!(error.contains("another node uses"), "{error}");
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        drop(first);
        DataDir::open(&path).unwrap();
    }

    #[test]
    fn file_in_use_stays_locked_without_the_lock_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let disk = DataDir::open(&path).unwrap().open_disk("messages").unwrap();
        disk.keep().unwrap();
        std::fs::remove_file(path.join(LOCK_FILE)).unwrap();
        let error = DataDir::open(&path).unwrap().open_disk("messages").unwrap_err().to_string();
        assert!(error.contains("another node uses it"), "{error}");
    }

    #[test]
    fn disk_file_is_discarded_unless_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let dir = DataDir::open(&path).unwrap();
        let open = || dir.open_disk("consensus").unwrap();
        open().set_len(7).unwrap();
        let disk = open();
        assert!(disk.is_empty().unwrap());
        disk.set_len(3).unwrap();
        disk.keep().unwrap();
        disk.set_len(4).unwrap();
        disk.keep().unwrap();
        drop(disk);
        assert_eq!(open().len().unwrap(), 4);
        assert!(!path.join("consensus.new").exists());
    }

    #[test]
    fn job_that_waits_for_the_disk_does_not_block_the_caller() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let disk = DataDir::open(&path).unwrap().open_disk("consensus").unwrap();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (done, results) = std::sync::mpsc::channel();
        let first = done.clone();
        disk.run(Box::new(move || {
            released.recv().unwrap();
            first.send(1).unwrap();
        }));
        disk.run(Box::new(move || done.send(2).unwrap()));
        assert!(DataDir::open(&path).is_err(), "the file is still in use");
        release.send(()).unwrap();
        assert_eq!(results.iter().collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn work_at_low_priority_leaves_that_of_its_caller() {
        let folder = tempfile::tempdir().unwrap();
        let disk = DataDir::open(folder.path()).unwrap().open_disk("messages").unwrap();
        let niceness = || rustix::process::nice(0).unwrap();
        let own = niceness();
        let mut of_work = None;
        disk.run_at_low_priority(&mut || of_work = Some(niceness()));
        assert_eq!((of_work, niceness()), (Some((own + BACKGROUND_NICENESS).min(19)), own));
    }

    #[test]
    fn errors_name_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let dir = DataDir::open(&path).unwrap();
        std::fs::create_dir(path.join("consensus")).unwrap();
        let error = dir.open_disk("consensus").unwrap_err().to_string();
        assert!(error.contains(path.join("consensus").to_str().unwrap()), "{error}");
        let error = DataDir::open(&path.join("lock")).unwrap_err().to_string();
        assert!(error.contains("--data-dir"), "{error}");
    }
}
