//! The format of a sector of the journal. A disk writes a sector as a whole or not at all.
//!
//! | bytes | content |
//! | --- | --- |
//! | 8 | the number of its batch |
//! | 4 | its index in the batch |
//! | 4 | the number of sectors in the batch |
//! | 492 | a part of the encoded batch, padded with zeros |
//! | 4 | a CRC-32 of the id of the journal, the sector's place in the file, and the bytes before |
//!
//! Numbers are little-endian.

use crate::disk::SECTOR_BYTES;
use crate::tables::checksum;

const LABEL_BYTES: usize = 16;
const CHECKED_BYTES: usize = SECTOR_BYTES - size_of::<u32>();
pub(super) const PAYLOAD_BYTES: usize = CHECKED_BYTES - LABEL_BYTES;

/// Says which part of which batch a sector has. The default is that of an unused sector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Label {
    pub(super) batch: u64,
    pub(super) index: u32,
    pub(super) count: u32,
}

/// Fills a sector whose bytes are zero.
pub(super) fn encode(id: u64, place: u64, label: Label, payload: &[u8], sector: &mut [u8; SECTOR_BYTES]) {
    sector[..8].copy_from_slice(&label.batch.to_le_bytes());
    sector[8..12].copy_from_slice(&label.index.to_le_bytes());
    sector[12..LABEL_BYTES].copy_from_slice(&label.count.to_le_bytes());
    sector[LABEL_BYTES..LABEL_BYTES + payload.len()].copy_from_slice(payload);
    let (checked, stored) = sector.split_at_mut(CHECKED_BYTES);
    stored.copy_from_slice(&checksum((id, place), checked));
}

/// Returns the label and the payload of a sector, or `None` if it is damaged.
pub(super) fn decode(id: u64, place: u64, sector: &[u8; SECTOR_BYTES]) -> Option<(Label, &[u8])> {
    let (checked, stored) = sector.split_at(CHECKED_BYTES);
    let (batch, rest) = checked.split_first_chunk()?;
    let (index, rest) = rest.split_first_chunk()?;
    let (count, payload) = rest.split_first_chunk()?;
    let label = Label {
        batch: u64::from_le_bytes(*batch),
        index: u32::from_le_bytes(*index),
        count: u32::from_le_bytes(*count),
    };
    (checksum((id, place), checked) == stored).then_some((label, payload))
}
