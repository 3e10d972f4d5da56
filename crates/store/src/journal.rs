//! [`Journal`]: the batches of changes that are synced and not flushed yet.
//!
//! The file is a ring of sectors. A batch begins and ends at a page of 4 KiB, so a small one costs one write
//! of one page, and no write touches a page of an earlier batch. The file has its full length from the start,
//! and every sector in it has a valid checksum. A sync therefore changes no metadata of the file system, and
//! a torn write can be told from damage (D15).
//!
//! ```text
//!          flushed            end
//!  ┌──────────┬────┬────────┬──┬─────────────────────┐
//!  │ obsolete │ 17 │   18   │19│ obsolete or unused  │
//!  └──────────┴────┴────────┴──┴─────────────────────┘
//! ```
//!
//! The journal is our own code, because no library that we found works through the simulator's disk interface
//! without threads of its own, and tells a torn write from damage. The messages stay in redb, because files
//! of our own would need a cleaner.

mod scan;
mod sector;

pub(crate) use scan::Ending;

use crate::disk::{Disk, PAGE_BYTES, SECTOR_BYTES};
use crate::error::StorageError;
use multibeam_model::class::PartitionId;
use multibeam_model::store::Change;
use scan::Scan;
use sector::{Label, PAYLOAD_BYTES};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

const PAGE_SECTORS: u64 = (PAGE_BYTES / SECTOR_BYTES) as u64;

/// The whole file is read or filled in pieces of this many sectors, which is 1 MiB.
const PIECE_SECTORS: u64 = 2048;

/// The spare space is this part of the ring.
const SPARE_PART: u64 = 4;

/// Changes that become durable together.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The cluster that they are from.
    pub(crate) origin: u64,
    pub(crate) changes: Vec<(PartitionId, Change)>,
}

impl Batch {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("all sequences have a known length")
    }
}

/// Where a batch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The number of the batch. Unused sectors belong to batch 0.
    batch: u64,
    /// How many sectors were written before it. It does not wrap around.
    sector: u64,
    /// The number of the batch that ends there, or 0 if the file need not have it.
    previous: u64,
}

impl Default for Mark {
    fn default() -> Self {
        Self { batch: 1, sector: 0, previous: 0 }
    }
}

impl Mark {
    /// Where the batch after this one begins, if this one has so many sectors.
    const fn after(self, sectors: u64) -> Self {
        Self { batch: self.batch + 1, sector: self.sector + sectors, previous: self.batch }
    }

    /// The space in the ring between an earlier `Mark` and this one.
    pub(crate) const fn bytes_since(self, earlier: Self) -> u64 {
        (self.sector - earlier.sector) * SECTOR_BYTES as u64
    }
}

/// What the catalog knows of the file of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ring {
    /// The checksums cover it, so the sectors of another journal are not valid.
    id: u64,
    sectors: u64,
}

impl Ring {
    /// `bytes` is rounded up to whole pages.
    pub(crate) const fn new(id: u64, bytes: u64) -> Self {
        Self { id, sectors: bytes.div_ceil(PAGE_BYTES as u64) * PAGE_SECTORS }
    }

    pub(crate) const fn bytes(self) -> u64 {
        self.sectors * SECTOR_BYTES as u64
    }

    /// The ranges of the file, in sectors, that `count` sectors take from `first` on. There are two if they
    /// wrap around.
    fn ranges(self, first: u64, count: u64) -> impl Iterator<Item = Range<u64>> {
        let start = first % self.sectors;
        let end = self.sectors.min(start + count);
        [start..end, 0..count - (end - start)].into_iter().filter(|range| !range.is_empty())
    }

    /// The whole file in pieces.
    fn pieces(self) -> impl Iterator<Item = Range<u64>> {
        let starts = (0..self.sectors).step_by(PIECE_SECTORS as usize);
        starts.map(move |start| start..self.sectors.min(start + PIECE_SECTORS))
    }
}

#[derive(Debug)]
pub(crate) struct Journal {
    disk: Arc<dyn Disk>,
    ring: Ring,
    /// Where the next batch begins.
    end: Mark,
    /// The first sectors of the pages that [`Journal::open`] has found damaged.
    damaged_pages: Vec<u64>,
}

impl Journal {
    /// Begins an empty journal in place of whatever the file has.
    pub(crate) fn create(disk: Arc<dyn Disk>, ring: Ring) -> Result<Self, StorageError> {
        disk.set_len(ring.bytes())?;
        let journal = Self { disk, ring, end: Mark::default(), damaged_pages: Vec::new() };
        ring.pieces().try_for_each(|piece| journal.clear(piece))?;
        journal.disk.sync()?;
        // Until it is marked as complete, the file would be empty again at the next start.
        journal.disk.keep()?;
        journal.disk.evict_from_cache();
        Ok(journal)
    }

    /// Reads a journal, and passes its complete batches from `flushed` on to `replay`. It writes nothing.
    /// `flushed` is the first batch that the file of messages lacks. The returned [`Ending`] says what
    /// follows the last complete batch, and the caller has to decide whether that is a loss.
    ///
    /// The next batch skips a number, because the sectors of two torn attempts could otherwise combine into
    /// one batch. The catalog has to store [`Journal::end`] before anything is appended.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        ring: Ring,
        flushed: Mark,
        mut replay: impl FnMut(&Batch) -> Result<(), StorageError>,
    ) -> Result<(Self, Ending), StorageError> {
        let scan = Scan::read(&*disk, ring)?;
        let mut end = flushed;
        while let Some((batch, sectors)) = scan.batch_at(&*disk, end)? {
            replay(&batch)?;
            end = end.after(sectors);
        }
        disk.evict_from_cache();
        let ending = scan.ending(end);
        tracing::debug!(first = flushed.batch, next = end.batch, ?ending, "replayed the journal");
        end.batch += 1;
        // The page before the end may be cleared, or may be outdated in a journal that was not needed any
        // more.
        end.previous = 0;
        Ok((Self { disk, ring, end, damaged_pages: scan.damaged_pages() }, ending))
    }

    /// Keeps some space allocated after the end of the file. A start releases it, so that its flush succeeds
    /// on a full volume.
    pub(crate) fn hold_spare_space(&self) {
        self.disk.allocate(self.ring.bytes() / SPARE_PART);
    }

    pub(crate) fn release_spare_space(&self) -> Result<(), StorageError> {
        Ok(self.disk.set_len(self.ring.bytes())?)
    }

    /// Overwrites the damaged pages, so that a later torn write is not taken for damage. All batches have to
    /// be flushed, and the file needs its full length, which [`Journal::release_spare_space`] restores.
    pub(crate) fn clear_damage(&mut self) -> Result<(), StorageError> {
        if !self.damaged_pages.is_empty() {
            for first in std::mem::take(&mut self.damaged_pages) {
                self.clear(first..first + PAGE_SECTORS)?;
            }
            self.disk.sync()?;
        }
        Ok(())
    }

    pub(crate) const fn end(&self) -> Mark {
        self.end
    }

    /// Whether an encoded batch fits without overwriting those from `flushed` on (D14).
    pub(crate) const fn has_capacity(&self, encoded: &[u8], flushed: Mark) -> bool {
        // A start examines the page after the last batch, so that page must not belong to the first one.
        self.end.sector - flushed.sector + sectors_for(encoded) + PAGE_SECTORS <= self.ring.sectors
    }

    /// Adds an encoded batch with one sync. The caller must have checked [`Journal::has_capacity`], or this
    /// overwrites batches that are not flushed.
    pub(crate) fn append(&mut self, encoded: &[u8]) -> Result<(), StorageError> {
        let count = sectors_for(encoded);
        // The sectors that pad the batch to whole pages get a label too, and an empty payload.
        let mut payloads = encoded.chunks(PAYLOAD_BYTES);
        let mut label = Label { batch: self.end.batch, index: 0, count: count as u32 };
        for range in self.ring.ranges(self.end.sector, count) {
            self.write(range, |place, bytes| {
                sector::encode(self.ring.id, place, label, payloads.next().unwrap_or_default(), bytes);
                label.index += 1;
            })?;
        }
        self.disk.sync()?;
        self.end = self.end.after(count);
        Ok(())
    }

    /// Writes unused sectors.
    fn clear(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.write(range, |place, bytes| sector::encode(self.ring.id, place, Label::default(), &[], bytes))
    }

    /// Writes consecutive sectors with one call. `fill` gets the place of each and its bytes, which are zero.
    fn write(
        &self,
        range: Range<u64>,
        mut fill: impl FnMut(u64, &mut [u8; SECTOR_BYTES]),
    ) -> Result<(), StorageError> {
        let offset = range.start * SECTOR_BYTES as u64;
        let mut sectors = vec![[0; SECTOR_BYTES]; (range.end - range.start) as usize];
        range.zip(&mut sectors).for_each(|(place, bytes)| fill(place, bytes));
        Ok(self.disk.write(offset, sectors.as_flattened())?)
    }
}

/// The sectors that an encoded batch takes with its padding.
const fn sectors_for(encoded: &[u8]) -> u64 {
    (encoded.len().div_ceil(PAYLOAD_BYTES) as u64).next_multiple_of(PAGE_SECTORS)
}
