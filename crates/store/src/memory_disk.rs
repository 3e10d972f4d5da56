//! A [`Disk`] in memory, for the simulator and for tests. Synced writes survive a loss of power; each
//! unsynced write survives, is lost, or is torn between its sectors.

use crate::disk::{Disk, DiskJob};
use crate::disk::{PAGE_BYTES, SECTOR_BYTES, Usage};
use crate::error::StorageError;
use crate::tables::{self, BLOCKS};
use redb::{ReadableDatabase, ReadableTable};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

/// The file of a node, which outlives its process. Clones are the same file.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    shared: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The content as of the last sync, which a power loss keeps.
    durable: Vec<u8>,
    /// The content that reads see, with the unsynced changes.
    present: Vec<u8>,
    unsynced: Vec<Change>,
    /// The numbers of the pages that have been written.
    written_pages: BTreeSet<u64>,
    /// Number of the process that has it open. Calls of earlier processes fail.
    process: u64,
    /// The file has been given its name; before that, the next process finds it empty.
    kept: bool,
    /// Decides for each write and sync whether it fails.
    fails: Option<Box<dyn FnMut() -> bool + Send>>,
    /// After a failure all calls fail until the next process.
    failed: bool,
    failures: u64,
    syncs: u64,
    /// What it reports, whatever is written.
    usage: Option<Usage>,
    /// The size of a volume that this file fills. It applies unless `usage` is set.
    capacity: Option<u64>,
}

impl State {
    fn clear(&mut self) {
        self.durable.clear();
        self.present.clear();
        self.unsynced.clear();
        self.written_pages.clear();
    }
}

#[derive(Debug)]
enum Change {
    Len(u64),
    Write(u64, Vec<u8>),
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Len(len) => bytes.resize(*len as usize, 0),
            Self::Write(offset, data) => {
                let end = *offset as usize + data.len();
                // The change of length before this write was lost.
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*offset as usize..end].copy_from_slice(data);
            }
        }
    }
}

impl MemoryDisk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the disk for the next process, whose jobs run at once. Handles of earlier processes fail from
    /// now on.
    #[must_use]
    pub fn open(&self) -> OpenMemoryDisk {
        self.open_with(|job| job())
    }

    /// As [`Self::open`], but jobs are passed to `run`.
    pub fn open_with(&self, run: impl Fn(DiskJob) + Send + Sync + 'static) -> OpenMemoryDisk {
        let mut state = self.state();
        state.process += 1;
        state.failed = false;
        if !state.kept {
            state.clear();
        }
        OpenMemoryDisk { disk: self.clone(), process: state.process, run: Box::new(run) }
    }

    /// Whether the next process will find a file that is not empty.
    #[must_use]
    pub fn exists(&self) -> bool {
        let state = self.state();
        state.kept && !state.present.is_empty()
    }

    /// The process is killed. Its writes are kept.
    pub fn kill(&self) {
        self.state().process += 1;
    }

    /// The machine loses power: `survives` decides for each unsynced write whether it is stored, lost or
    /// torn.
    pub fn lose_power(&self, mut survives: impl FnMut() -> bool) {
        let mut state = self.state();
        state.process += 1;
        let State { durable, present, unsynced, .. } = &mut *state;
        for change in unsynced.drain(..) {
            match change {
                Change::Write(offset, data) => {
                    let first_bytes = (SECTOR_BYTES - offset as usize % SECTOR_BYTES).min(data.len());
                    let (first, rest) = data.split_at(first_bytes);
                    // Most writes survive as a whole or not at all. The others are torn between their
                    // sectors.
                    let whole = (survives() || survives()).then(&mut survives);
                    let mut at = offset;
                    for sector in [first].into_iter().chain(rest.chunks(SECTOR_BYTES)) {
                        if whole.unwrap_or_else(&mut survives) {
                            Change::Write(at, sector.to_vec()).apply(durable);
                        }
                        at += sector.len() as u64;
                    }
                }
                Change::Len(_) if survives() => change.apply(durable),
                Change::Len(_) => {}
            }
        }
        present.clone_from(durable);
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&self) {
        let mut state = self.state();
        state.process += 1;
        state.clear();
        state.kept = false;
    }

    /// What a snapshot of the volume has: all that was synced.
    #[must_use]
    pub fn copy(&self) -> Vec<u8> {
        let state = self.state();
        if state.kept { state.durable.clone() } else { Vec::new() }
    }

    /// Replaces the disk by a [copy](Self::copy).
    pub fn restore(&self, copy: Vec<u8>) {
        self.wipe();
        let mut state = self.state();
        state.kept = !copy.is_empty();
        state.present = copy.clone();
        state.durable = copy;
    }

    /// From now on, `fails` decides for each write and sync whether it fails.
    pub fn fail_when(&self, fails: impl FnMut() -> bool + Send + 'static) {
        self.state().fails = Some(Box::new(fails));
    }

    /// Flips one bit of the file, which is counted from its start.
    pub fn flip_bit(&self, bit: usize) {
        let State { durable, present, unsynced, .. } = &mut *self.state();
        let at = bit as u64 / 8;
        // A write that is not synced yet is in the kernel's cache, where the disk can't damage it.
        let covers = |change: &Change| match change {
            Change::Write(offset, data) => (*offset..offset + data.len() as u64).contains(&at),
            Change::Len(_) => false,
        };
        let present = (!unsynced.iter().any(covers)).then_some(present);
        for byte in present.into_iter().chain([durable]).filter_map(|bytes| bytes.get_mut(bit / 8)) {
            *byte ^= 1 << (bit % 8);
        }
    }

    /// Sets the free and the total bytes that the volume reports, or lets it have no limit.
    pub fn set_volume(&self, volume: Option<(u64, u64)>) {
        self.set_usage(volume.map(|(free_bytes, volume_bytes)| Usage {
            file_bytes: 0,
            free_bytes,
            volume_bytes,
        }));
    }

    /// As [`MemoryDisk::set_volume`], with the size that the file reports for itself.
    pub fn set_usage(&self, usage: Option<Usage>) {
        self.state().usage = usage;
    }

    /// Puts the file on a volume of this size, whose free space shrinks as the file grows. Writes never fail
    /// for that.
    pub fn set_capacity(&self, volume_bytes: Option<u64>) {
        self.state().capacity = volume_bytes;
    }

    /// Number of failed calls.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.state().failures
    }

    /// Number of successful syncs.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state();
        write!(f, "{} bytes, {} changes not synced", state.present.len(), state.unsynced.len())
    }
}

/// Handle of one process.
pub struct OpenMemoryDisk {
    disk: MemoryDisk,
    process: u64,
    run: Box<dyn Fn(DiskJob) + Send + Sync>,
}

impl fmt::Debug for OpenMemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.disk.fmt(f)
    }
}

/// The kind of a call. Only one that writes can begin a simulated failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

impl OpenMemoryDisk {
    /// Runs a call on the file, unless the process is gone or the disk fails.
    fn with<T>(&self, access: Access, call: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state();
        if state.process != self.process {
            return Err(io::Error::other("the process that opened this file is gone"));
        }
        if state.failed || (access == Access::Write && state.fails.as_mut().is_some_and(|fails| fails())) {
            state.failed = true;
            state.failures += 1;
            return Err(io::Error::other("the simulated disk failed"));
        }
        call(&mut state)
    }

    fn change(&self, change: Change) -> io::Result<()> {
        self.with(Access::Write, |state| {
            change.apply(&mut state.present);
            let page_bytes = PAGE_BYTES as u64;
            match &change {
                Change::Len(len) => _ = state.written_pages.split_off(&len.div_ceil(page_bytes)),
                Change::Write(offset, data) => {
                    let end = (offset + data.len() as u64).div_ceil(page_bytes);
                    state.written_pages.extend(offset / page_bytes..end);
                }
            }
            state.unsynced.push(change);
            Ok(())
        })
    }
}

impl Disk for OpenMemoryDisk {
    fn len(&self) -> io::Result<u64> {
        self.with(Access::Read, |state| Ok(state.present.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.with(Access::Read, |state| {
            let from = state.present.get(offset as usize..offset as usize + out.len());
            let from = from.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
            out.copy_from_slice(from);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(Change::Len(len))
    }

    fn sync(&self) -> io::Result<()> {
        self.with(Access::Write, |state| {
            state.syncs += 1;
            let State { durable, unsynced, .. } = state;
            for change in unsynced.drain(..) {
                change.apply(durable);
            }
            Ok(())
        })
    }

    fn write_back(&self) -> io::Result<()> {
        self.with(Access::Write, |_| Ok(()))
    }

    fn keep(&self) -> io::Result<()> {
        self.with(Access::Write, |state| {
            state.kept = true;
            Ok(())
        })
    }

    fn usage(&self) -> io::Result<Option<Usage>> {
        self.with(Access::Read, |state| {
            let filled = |volume_bytes: u64| {
                // Like a real file, it takes no space where nothing was written.
                let file_bytes = (state.written_pages.len() * PAGE_BYTES) as u64;
                Usage { file_bytes, free_bytes: volume_bytes.saturating_sub(file_bytes), volume_bytes }
            };
            Ok(state.usage.or_else(|| state.capacity.map(filled)))
        })
    }

    fn run(&self, job: DiskJob) {
        (self.run)(job);
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(Change::Write(offset, data.to_vec()))
    }
}

/// The stored bytes of each block in a [copy](MemoryDisk::copy) of a file of messages, so that a test can
/// find and damage them.
///
/// # Errors
/// The file is empty or damaged.
pub fn stored_blocks(file: &[u8]) -> Result<Vec<Vec<u8>>, StorageError> {
    let disk = MemoryDisk::default();
    disk.restore(file.to_vec());
    let database = tables::open(&(Arc::new(disk.open()) as Arc<dyn Disk>), &redb::Database::builder())?;
    let blocks = database.begin_read()?.open_table(BLOCKS)?;
    blocks.iter()?.map(|block| Ok(block?.1.value().to_vec())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(disk: &MemoryDisk) -> Vec<u8> {
        let open = disk.open();
        let mut bytes = vec![0; open.len().unwrap() as usize];
        open.read(0, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn synced_writes_survive_power_loss() {
        for (survives, expected) in [(false, b"ab"), (true, b"ac")] {
            let disk = MemoryDisk::default();
            let open = disk.open();
            open.set_len(2).unwrap();
            open.write(0, b"ab").unwrap();
            open.sync().unwrap();
            open.keep().unwrap();
            open.write(1, b"c").unwrap();
            disk.lose_power(|| survives);
            assert!(open.write(0, b"x").is_err());
            assert!(open.sync().is_err());
            assert_eq!(content(&disk), expected);
        }
    }

    #[test]
    fn unsynced_writes_survive_kill_but_not_wipe() {
        let disk = MemoryDisk::default();
        let open = disk.open();
        open.set_len(1).unwrap();
        open.write(0, b"a").unwrap();
        open.keep().unwrap();
        disk.kill();
        assert!(open.write(0, b"x").is_err());
        assert_eq!(content(&disk), b"a");
        disk.wipe();
        assert_eq!(content(&disk), b"");
    }

    #[test]
    fn file_without_name_is_empty_after_restart() {
        let disk = MemoryDisk::default();
        let open = disk.open();
        open.set_len(1).unwrap();
        open.sync().unwrap();
        disk.kill();
        assert_eq!(content(&disk), b"");
        let open = disk.open();
        open.set_len(1).unwrap();
        open.keep().unwrap();
        disk.wipe();
        disk.open().set_len(1).unwrap();
        assert_eq!(content(&disk), b"");
    }

    #[test]
    fn disk_error_persists_until_restart() {
        let disk = MemoryDisk::default();
        let open = disk.open();
        disk.fail_when(|| true);
        assert!(open.set_len(1).is_err());
        disk.fail_when(|| false);
        assert!(open.len().is_err());
        assert_eq!(disk.failures(), 2);
        assert_eq!(disk.open().len().unwrap(), 0);
    }
}
