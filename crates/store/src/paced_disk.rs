//! [`PacedDisk`]: passes large writes on to a disk in pieces, and counts the pieces that it has taken.
//!
//! A sync of several megabytes holds up the syncs of other files on the same disk, and looks like a disk that
//! hangs. The pieces keep the disk's queue short, and their count shows that a slow disk is working.

use crate::disk::{Disk, Usage};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The write-back begins whenever this many bytes are written. A disk stores them in a millisecond or two.
const PIECE_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct PacedDisk {
    disk: Arc<dyn Disk>,
    counts: Mutex<Counts>,
}

#[derive(Debug)]
struct Counts {
    /// The bytes since the last write-back, and since the last sync.
    piece_bytes: usize,
    unsynced_bytes: usize,
    unsynced_bytes_max: usize,
    /// The write-backs and syncs that have ended.
    steps: u64,
}

impl PacedDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        let counts = Counts { piece_bytes: 0, unsynced_bytes: 0, unsynced_bytes_max: usize::MAX, steps: 0 };
        Self { disk, counts: Mutex::new(counts) }
    }

    /// Syncs whenever this many bytes are written. A file system that ignores the write-back, or a disk with
    /// a large cache, shows its progress only in this way.
    pub(crate) fn set_unsynced_bytes_max(&self, bytes: usize) {
        self.counts().unsynced_bytes_max = bytes;
    }

    /// A number that grows whenever the disk has stored something.
    pub(crate) fn steps(&self) -> u64 {
        self.counts().steps
    }

    pub(crate) fn has_unsynced_writes(&self) -> bool {
        self.counts().unsynced_bytes > 0
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the disk if enough is written, and counts the piece that follows.
    fn begin_piece(&self, bytes: usize) -> io::Result<()> {
        let Counts { piece_bytes, unsynced_bytes, unsynced_bytes_max, .. } = *self.counts();
        if unsynced_bytes >= unsynced_bytes_max {
            self.sync()?;
        } else if piece_bytes >= PIECE_BYTES {
            self.disk.write_back()?;
            let mut counts = self.counts();
            counts.piece_bytes = 0;
            counts.steps += 1;
        }
        let mut counts = self.counts();
        counts.piece_bytes += bytes;
        counts.unsynced_bytes += bytes;
        Ok(())
    }
}

impl Disk for PacedDisk {
    fn len(&self) -> io::Result<u64> {
        self.disk.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync()?;
        let mut counts = self.counts();
        counts.piece_bytes = 0;
        counts.unsynced_bytes = 0;
        counts.steps += 1;
        Ok(())
    }

    fn keep(&self) -> io::Result<()> {
        self.disk.keep()
    }

    fn run_at_low_priority(&self, work: &mut (dyn FnMut() + Send)) {
        self.disk.run_at_low_priority(work);
    }

    fn usage(&self) -> io::Result<Option<Usage>> {
        self.disk.usage()
    }

    fn allocate(&self, spare_bytes: u64) {
        self.disk.allocate(spare_bytes);
    }

    fn evict_from_cache(&self) {
        self.disk.evict_from_cache();
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        for (offset, piece) in (offset..).step_by(PIECE_BYTES).zip(data.chunks(PIECE_BYTES)) {
            self.begin_piece(piece.len())?;
            self.disk.write(offset, piece)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;

    #[test]
    fn large_write_shows_progress_and_is_synced_on_its_way() {
        let file = MemoryDisk::default();
        let disk = PacedDisk::new(Arc::new(file.open()));
        disk.set_unsynced_bytes_max(4 * PIECE_BYTES);
        disk.write(0, &[1; 4096]).unwrap();
        assert_eq!((disk.steps(), disk.has_unsynced_writes()), (0, true));
        disk.sync().unwrap();
        let data: Vec<u8> = (0..10 * PIECE_BYTES).map(|at| (at % 251) as u8).collect();
        disk.write(4096, &data).unwrap();
        assert_eq!((disk.steps(), file.syncs()), (10, 3));
        let mut stored = vec![0; data.len()];
        disk.read(4096, &mut stored).unwrap();
        assert!(stored == data);
    }

    #[test]
    fn failed_write_back_fails_the_write() {
        let file = MemoryDisk::default();
        let disk = PacedDisk::new(Arc::new(file.open()));
        disk.write(0, &vec![1; PIECE_BYTES]).unwrap();
        file.fail_when(|| true);
        assert!(disk.begin_piece(1).is_err());
    }
}
