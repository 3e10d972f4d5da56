//! The file `journal`: the batches of changes that the file `messages` does not have yet.

use crate::encoding::{checked, decode};
use crate::messages::{Chunk, Entry};
use anyhow::{Context as _, Result, ensure};
use multibeam_model::class::PartitionId;
use multibeam_wire::{Generation, Offset};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};
use serde::Deserialize;
use std::path::Path;

const SECTOR_BYTES: usize = 512;

/// The cluster that the changes are from, and the changes.
pub(crate) type Batch<const F: u8> = (u64, Vec<(PartitionId, Change<F>)>);

#[derive(Deserialize)]
pub(crate) enum Change<const F: u8> {
    Reset(Generation),
    Append(Vec<Entry>),
    Open { epoch: u64, after: Offset, entries: Vec<Entry> },
    Commit(Offset),
    Snapshot(Box<Chunk<F>>),
    Delete,
    Relabel(Generation),
}

/// In format 1 the journal is a database. `id` is that of the store, and `flushed` the number of a batch.
pub(crate) fn read_table(directory: &Path, id: u64, flushed: u64) -> Result<Vec<Batch<1>>> {
    const BATCHES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("batches");
    let database = crate::database::open(directory, "journal")?;
    let table = database.begin_read()?.open_table(BATCHES)?;
    let is_own = table.get(0)?.is_some_and(|bytes| checked((id, 0), bytes.value()).is_some());
    ensure!(is_own, "its journal belongs to another store");
    let mut batches = Vec::new();
    for (number, stored) in (flushed + 1..).zip(table.range(flushed + 1..)?) {
        batches.push(decode(checked((id, number), stored?.1.value()).context("its journal is damaged")?)?);
    }
    Ok(batches)
}

/// In format 5 the journal is a ring of sectors with checksums.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Ring {
    id: u64,
    sectors: u64,
}

/// Where a batch begins in the ring.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Mark {
    batch: u64,
    sector: u64,
    _previous: u64,
}

/// The number of its batch, its index in that, and the number of sectors in the batch.
type Label = (u64, u32, u32);

impl Ring {
    /// The batches from a position on. Also returns whether damage may hide further ones.
    pub(crate) fn read(self, directory: &Path, flushed: Mark) -> Result<(Vec<Batch<5>>, bool)> {
        let file = std::fs::read(directory.join("journal")).context("can't read its file journal")?;
        let sector = |number: u64| -> Option<(Label, &[u8])> {
            let place = number.checked_rem(self.sectors)?;
            let bytes = checked((self.id, place), file.as_chunks::<SECTOR_BYTES>().0.get(place as usize)?)?;
            let (batch, rest) = bytes.split_first_chunk()?;
            let (index, rest) = rest.split_first_chunk()?;
            let (count, payload) = rest.split_first_chunk()?;
            Some((
                (u64::from_le_bytes(*batch), u32::from_le_bytes(*index), u32::from_le_bytes(*count)),
                payload,
            ))
        };
        let Mark { mut batch, sector: mut start, .. } = flushed;
        let mut batches = Vec::new();
        loop {
            let first = sector(start).filter(|((number, ..), _)| *number == batch);
            let count = first.map_or(1, |((.., count), _)| count);
            let part = |index| sector(start + u64::from(index)).filter(|it| it.0 == (batch, index, count));
            let Some(parts) = (0..count).map(|index| Some(part(index)?.1)).collect::<Option<Vec<_>>>() else {
                // A power loss tears only the last batch, and leaves each of its sectors valid.
                let is_damaged = (start..start + u64::from(count)).any(|number| sector(number).is_none());
                let has_later = (0..self.sectors).filter_map(sector).any(|((number, ..), _)| number > batch);
                return Ok((batches, is_damaged || has_later));
            };
            // The last sector is padded.
            batches.push(postcard::from_bytes(&parts.concat()).context("its journal is damaged")?);
            batch += 1;
            start += u64::from(count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_of_format_5_is_read() {
        for bytes in crate::encoding::samples("store-journal-batch") {
            assert_eq!(decode::<Batch<5>>(&bytes).unwrap().1.len(), 1);
        }
    }
}
