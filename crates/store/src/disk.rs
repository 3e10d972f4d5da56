//! The file interface of the consensus and of the message store, implemented by the operating system and by
//! the simulator.

use crate::sorted_writes::SortedWrites;
use multibeam_model::class::stable_hash;
use redb::{BackendError, StorageBackend};
use std::sync::Arc;
use std::{fmt, io};

/// A job that may block on the disk.
pub type DiskJob = Box<dyn FnOnce() + Send>;

/// Space on a volume, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// What is allocated for one file.
    pub file_bytes: u64,
    pub free_bytes: u64,
    pub volume_bytes: u64,
}

/// A file with random access. Synced data survives a power loss.
///
/// One store uses it at a time, from several threads. After an error the store rejects all
/// operations, and the node is expected to stop. A dropped store writes once more to close cleanly; a
/// simulated power loss has to fail these writes.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Length in bytes.
    ///
    /// # Errors
    /// Those of the file system.
    fn len(&self) -> io::Result<u64>;

    /// # Errors
    /// Those of the file system.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `out` from `offset` on, including data that is not synced yet.
    ///
    /// # Errors
    /// Those of the file system. The kind is `UnexpectedEof` if the file is too short, and `InvalidData` if
    /// the disk can't read a sector.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// Those of the file system.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Returns once all earlier writes and the length would survive a power loss.
    ///
    /// # Errors
    /// Those of the file system. Data written since the last sync may then be lost, even if a later call
    /// succeeds.
    fn sync(&self) -> io::Result<()>;

    /// Lets the disk begin to store the earlier writes, after waiting for those of the previous call. The
    /// next sync then has little left to do. It makes nothing durable, and some file systems ignore it.
    ///
    /// # Errors
    /// As for [`Disk::sync`], which may not report the same error again.
    fn write_back(&self) -> io::Result<()> {
        Ok(())
    }

    /// Marks a new file as complete. Until then it is empty again when it is opened next, because its
    /// creation was interrupted. Has no effect on a complete file.
    ///
    /// # Errors
    /// Those of the file system; the file may be marked or not.
    fn keep(&self) -> io::Result<()>;

    /// Runs jobs in the order of the calls, on a thread where they may block on the disk. The caller must not
    /// block, so this returns before a slow job is done. The default implementation is for disks that never
    /// block.
    fn run(&self, job: DiskJob) {
        job();
    }

    /// As [`Disk::run`], for a job that only reads. Such jobs may run at the same time as each other and as
    /// those of [`Disk::run`].
    fn run_read(&self, job: DiskJob) {
        self.run(job);
    }

    /// Calls `work` once at a low priority, and waits for it. It may starve, so it must take no lock that
    /// writes and reads of messages need.
    fn run_at_low_priority(&self, work: &mut (dyn FnMut() + Send)) {
        work();
    }

    /// The space that this file takes, and that of its volume. `None` if the volume has no limit.
    ///
    /// # Errors
    /// Those of the file system.
    fn usage(&self) -> io::Result<Option<Usage>> {
        Ok(None)
    }

    /// Tries to allocate the whole length of the file and `spare_bytes` after its end, so that writing to it
    /// succeeds when the volume is full. Truncating the file releases the spare space.
    fn allocate(&self, _spare_bytes: u64) {}

    /// Removes the synced pages of the file from the kernel's cache. After large reads and writes, the kernel
    /// keeps them in large units, and would count a whole unit for each small write.
    fn evict_from_cache(&self) {}

    /// Writes `data` at `offset`, within the length of the file.
    ///
    /// # Errors
    /// Those of the file system.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;
}

/// Size of the unit that a disk writes atomically. The header of a database, at offset 0, is smaller.
pub(crate) const SECTOR_BYTES: usize = 512;

/// Size of the unit in which the kernel writes to a disk, and in which disks fail.
pub(crate) const PAGE_BYTES: usize = 4096;

/// Whether a read has failed because of that part of the file, so that other parts may still be readable.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
}

/// As [`Disk::read`], but pages that are unreadable or beyond the end of the file are filled with zeros.
pub(crate) fn read_or_zero(disk: &dyn Disk, offset: u64, out: &mut [u8]) -> io::Result<()> {
    match disk.read(offset, out) {
        Err(error) if is_damage(&error) => {}
        result => return result,
    }
    // One bad sector fails the whole read, so each page is tried by itself.
    for (offset, page) in (offset..).step_by(PAGE_BYTES).zip(out.chunks_mut(PAGE_BYTES)) {
        match disk.read(offset, page) {
            Err(error) if is_damage(&error) => page.fill(0),
            result => result?,
        }
    }
    Ok(())
}

/// Checksum at the end of the first sector.
const CHECKSUM_BYTES: usize = size_of::<u64>();

/// Adapter for redb.
///
/// redb has checksums for all pages, but not for the part of its header that says which of its two last
/// commits is the newer one. With that bit flipped, the last vote or log entry would be lost without notice.
/// So the adapter adds a checksum to each write of the header, in the same sector.
#[derive(Debug)]
pub struct Backend {
    disk: Arc<dyn Disk>,
    spare_bytes: Option<u64>,
    writes: SortedWrites,
}

impl Backend {
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, spare_bytes: None, writes: SortedWrites::default() }
    }

    /// Keeps the whole file allocated, and so many bytes after its end. The database can then be written on a
    /// full volume.
    #[must_use]
    pub fn with_spare_space(disk: Arc<dyn Disk>, spare_bytes: u64) -> Self {
        disk.allocate(spare_bytes);
        Self { spare_bytes: Some(spare_bytes), ..Self::new(disk) }
    }

    /// Whether the header of an existing database is as it was written.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn has_valid_header(&self) -> io::Result<bool> {
        let mut sector = [0; SECTOR_BYTES];
        if self.disk.len()? < SECTOR_BYTES as u64 {
            return Ok(false);
        }
        self.disk.read(0, &mut sector)?;
        let (header, checksum) = sector.split_at(SECTOR_BYTES - CHECKSUM_BYTES);
        Ok(stable_hash(header).to_be_bytes() == checksum)
    }

    /// Writes redb's header as a whole sector that ends with its checksum, so that a power loss cannot
    /// separate the two.
    fn write_header(&self, data: &[u8]) -> io::Result<()> {
        let mut sector = [0; SECTOR_BYTES];
        let (header, checksum) = sector.split_at_mut(SECTOR_BYTES - CHECKSUM_BYTES);
        let used = header.get_mut(..data.len());
        used.ok_or_else(|| io::Error::other("the header of the database is too long"))?.copy_from_slice(data);
        checksum.copy_from_slice(&stable_hash(header).to_be_bytes());
        self.writes.write(&*self.disk, 0, &sector)
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.writes.read(&*self.disk, offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.writes.pass_on(&*self.disk)?;
        self.disk.set_len(len)?;
        if let Some(spare_bytes) = self.spare_bytes {
            self.disk.allocate(spare_bytes);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.writes.pass_on(&*self.disk)?;
        Ok(self.disk.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let written =
            if offset == 0 { self.write_header(data) } else { self.writes.write(&*self.disk, offset, data) };
        Ok(written?)
    }
}
