//! [`Scan`]: the labels of all sectors of a journal, from which a start learns where the journal ends and why
//! (D15).
//!
//! The label of a sector says which part of which batch it has. A disk writes a sector as a whole or not at
//! all, so a power loss leaves valid sectors of older batches, and only damage leaves invalid ones.

use super::sector::{self, Label};
use super::{Batch, Mark, PAGE_SECTORS, Ring};
use crate::disk::{Disk, SECTOR_BYTES, read_or_zero};
use crate::error::StorageError;
use std::ops::Range;

/// What follows the last complete batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Nothing follows, or a batch that a power loss has torn. No such batch was acknowledged.
    Intact,
    /// A damaged sector follows. It may have belonged to one more batch, which may have been acknowledged.
    LastBatchDamaged,
    /// A batch is incomplete although there are later ones.
    BatchMissing,
    /// No sector is valid, so the file is erased or that of another store.
    Foreign,
    /// The file is an older copy, which lacks a batch that was flushed.
    Outdated,
}

pub(super) struct Scan {
    ring: Ring,
    /// The label of each sector, or `None` if that is damaged.
    labels: Vec<Option<Label>>,
}

impl Scan {
    pub(super) fn read(disk: &dyn Disk, ring: Ring) -> Result<Self, StorageError> {
        let mut labels = Vec::new();
        for piece in ring.pieces() {
            let sectors = read_sectors(disk, piece.clone())?;
            let label = |(place, bytes)| sector::decode(ring.id, place, bytes).map(|(label, _)| label);
            labels.extend(piece.zip(&sectors).map(label));
        }
        Ok(Self { ring, labels })
    }

    /// The batch that begins at a `Mark` and the number of its sectors, if it is complete.
    pub(super) fn batch_at(&self, disk: &dyn Disk, mark: Mark) -> Result<Option<(Batch, u64)>, StorageError> {
        let Some(Label { count, .. }) = self.label(mark.sector).filter(|label| label.batch == mark.batch)
        else {
            return Ok(None);
        };
        let mut encoded = Vec::new();
        let mut expected = Label { batch: mark.batch, index: 0, count };
        for range in self.ring.ranges(mark.sector, count.into()) {
            for (place, bytes) in range.clone().zip(&read_sectors(disk, range)?) {
                match sector::decode(self.ring.id, place, bytes) {
                    Some((label, payload)) if label == expected => encoded.extend_from_slice(payload),
                    // The write was torn or the sector is damaged. `Scan::ending` tells which.
                    Some(_) | None => return Ok(None),
                }
                expected.index += 1;
            }
        }
        let batch = postcard::from_bytes(&encoded)
            .map_err(|_| StorageError::fatal_damage("a batch of its journal can't be decoded"))?;
        Ok(Some((batch, count.into())))
    }

    /// Says why there is no complete batch at a `Mark`.
    pub(super) fn ending(&self, end: Mark) -> Ending {
        let valid = || self.labels.iter().flatten();
        if valid().next().is_none() {
            return Ending::Foreign;
        }
        // The batch before this position was synced, so its last sector can be older only in an older copy of
        // the file.
        if end.previous > 0 && self.label(end.sector - 1).is_some_and(|label| label.batch < end.previous) {
            return Ending::Outdated;
        }
        // A batch is written only after the one before it is synced. So the incomplete one was acknowledged,
        // and taking it for the end would silently drop it and all later ones.
        if valid().any(|label| label.batch > end.batch) {
            return Ending::BatchMissing;
        }
        // Any sector of the next batch tells its length. If there is none, a batch of one page may have been
        // destroyed.
        let label_of_next = valid().find(|label| label.batch == end.batch);
        let sectors = label_of_next.map_or(PAGE_SECTORS, |label| label.count.into());
        let is_damaged = (end.sector..end.sector + sectors).any(|sector| self.label(sector).is_none());
        if is_damaged { Ending::LastBatchDamaged } else { Ending::Intact }
    }

    /// The first sector of each page that has a damaged one.
    pub(super) fn damaged_pages(&self) -> Vec<u64> {
        let pages = (0..).step_by(PAGE_SECTORS as usize).zip(self.labels.chunks(PAGE_SECTORS as usize));
        pages.filter(|(_, labels)| labels.contains(&None)).map(|(first, _)| first).collect()
    }

    fn label(&self, sector: u64) -> Option<Label> {
        self.labels[(sector % self.ring.sectors) as usize]
    }
}

fn read_sectors(disk: &dyn Disk, range: Range<u64>) -> Result<Vec<[u8; SECTOR_BYTES]>, StorageError> {
    let mut sectors = vec![[0; SECTOR_BYTES]; (range.end - range.start) as usize];
    read_or_zero(disk, range.start * SECTOR_BYTES as u64, sectors.as_flattened_mut())?;
    Ok(sectors)
}
