//! [`Scan`]: the labels of all sectors of a journal, from which a start learns where the journal ends and why (D15).

use super::sector::{self, Label};
use super::{Batch, Mark, PAGE_SECTORS, Ring};
use crate::disk::{Disk, SECTOR_BYTES, read_or_zero};
use crate::error::StorageError;
use multibeam_proto::mutations::{self, Mutation};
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

    /// The batch that begins at a mark and the number of its sectors, if it is complete.
    pub(super) fn batch_at(&self, disk: &dyn Disk, mark: Mark) -> Result<Option<(Batch, u64)>, StorageError> {
        let Some(Label { count, .. }) = self.label(mark.sector).filter(|it| it.batch == mark.batch) else {
            return Ok(None);
        };
        let mut encoded = Vec::new();
        let mut expected = Label { batch: mark.batch, index: 0, count };
        for range in self.ring.ranges(mark.sector, count.into()) {
            for (place, bytes) in range.clone().zip(&read_sectors(disk, range)?) {
                match sector::decode(self.ring.id, place, bytes) {
                    Some((label, payload)) if label == expected => encoded.extend_from_slice(payload),
                    Some(_) | None => return Ok(None),
                }
                expected.index += 1;
            }
        }
        let batch = postcard::from_bytes(&encoded)
            .map_err(|_| StorageError::damaged("a batch of its journal can't be decoded"))?;
        Ok(Some((batch, count.into())))
    }

    /// Says why there is no complete batch at a mark.
    pub(super) fn ending(&self, end: Mark) -> Ending {
        let valid = || self.labels.iter().flatten();
        let count = valid().find(|it| it.batch == end.batch).map_or(PAGE_SECTORS, |it| it.count.into());
        let is_damaged = (end.sector..end.sector + count).any(|sector| self.label(sector).is_none());
        if valid().next().is_none() {
            Ending::Foreign
        } else if end.previous > 0 && self.label(end.sector - 1).is_some_and(|it| it.batch < end.previous) {
            Ending::Outdated
        } else if valid().any(|it| it.batch > end.batch) && !mutations::on(Mutation::DamagedBatchSkipped) {
            Ending::BatchMissing
        } else if is_damaged && !mutations::on(Mutation::DamageTakenForTornWrite) {
            Ending::LastBatchDamaged
        } else {
            Ending::Intact
        }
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
