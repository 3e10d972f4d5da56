//! [`LoosePages`]: finds values in a damaged file without the tree that leads to them.
//!
//! A bad inner page of redb hides all pages below it, although they are intact. So this module looks at every
//! page of the file, and takes it for a leaf if it has that layout. Our own checksums then show whether a
//! value is real. Free pages may still have earlier versions of a value.
//!
//! | bytes | content of a leaf whose keys have a fixed length |
//! | --- | --- |
//! | 2 | the type 1, and padding |
//! | 2 | the number of values |
//! | 4 each | where the values end in the leaf, which may take several pages |
//! | 16 or 20 each | the keys |
//! | the rest | the values |
//!
//! This relies on the layout of redb's leaves, which is why the version of redb is pinned.

use crate::disk::{Disk, PAGE_BYTES, read_or_zero};
use crate::replica::Block;
use crate::tables::{self, Key};
use multibeam_wire::Offset;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

const LEAF: u8 = 1;
const BLOCK_KEY_BYTES: usize = 16;
const PIECE_KEY_BYTES: usize = 20;

/// No leaf of ours is larger.
const LEAF_BYTES_MAX: usize = 32 << 20;

/// The file is read in pieces of this size.
const READ_BYTES: usize = 1 << 20;

/// A search compares this many blocks. Those of different versions overlap, because compactions merge blocks.
const VERSIONS_MAX: usize = 256;

/// Where a value is in the file.
type Place = Range<u64>;

pub(super) struct LoosePages {
    disk: Arc<dyn Disk>,
    /// By the number of the replica, their last offset and the offset before their first.
    blocks: BTreeMap<(u64, Offset, Offset), Place>,
    /// All copies and versions of each piece of a value in `DOCUMENTS`.
    pieces: BTreeMap<(Key, u32), Vec<Place>>,
}

impl LoosePages {
    /// Reads the whole file.
    pub(super) fn find(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let mut found = Self { disk, blocks: BTreeMap::new(), pieces: BTreeMap::new() };
        let mut blocks_end = 0;
        for start in (0..found.disk.len()?).step_by(READ_BYTES) {
            let bytes = found.read(&(start..start + READ_BYTES as u64))?;
            for (offset, page) in (start..).step_by(PAGE_BYTES).zip(bytes.chunks(PAGE_BYTES)) {
                // A page inside a block has the body of a message, which a client may have made to look like
                // a leaf.
                if offset >= blocks_end {
                    blocks_end = found.add_page(offset, page)?;
                }
            }
        }
        Ok(found)
    }

    /// Of the blocks of a replica that end after one offset and up to another, the one that begins first.
    pub(super) fn block(&self, number: u64, after: Offset, to: Offset) -> io::Result<Option<Block>> {
        let within = self.blocks.range((number, Offset(after.0 + 1), Offset(0))..=(number, to, to));
        let first = within.take(VERSIONS_MAX).min_by_key(|((.., from), _)| after.max(*from));
        let Some(((_, end, _), place)) = first else { return Ok(None) };
        Ok(tables::decode((number, end.0), &self.read(place)?))
    }

    /// The intact versions of a value in `DOCUMENTS`. Only its last piece is tried in several versions.
    pub(super) fn documents<T: DeserializeOwned>(&self, key: Key) -> io::Result<Vec<T>> {
        let mut versions = Vec::new();
        let mut earlier = Vec::new();
        for (_, places) in self.pieces.range((key, 0)..=(key, u32::MAX)) {
            let mut full = None;
            for place in places {
                let piece = self.read(place)?;
                // A shorter piece is the last one of some version, which the checksum then confirms or
                // rejects.
                if piece.len() == tables::PIECE_BYTES {
                    full.get_or_insert(piece);
                } else {
                    versions.extend(tables::decode(key, &[&earlier[..], &piece].concat()));
                }
            }
            let Some(full) = full else { return Ok(versions) };
            earlier.extend(full);
        }
        // The last piece of a value may happen to be full.
        versions.extend(tables::decode(key, &earlier));
        Ok(versions)
    }

    /// Records the blocks or pieces of `DOCUMENTS` in a page, if it is a leaf. Returns where the last intact
    /// block of that leaf ends in the file, or 0 if it has none.
    fn add_page(&mut self, offset: u64, page: &[u8]) -> io::Result<u64> {
        let mut end = 0;
        for (key, place) in entries(offset, page, BLOCK_KEY_BYTES) {
            let key = key_of(key);
            let Some(block) = tables::decode::<Block>(key, &self.read(&place)?) else { continue };
            end = place.end;
            self.blocks.insert((key.0, block.to, block.from), place);
        }
        // A piece has no checksum of its own, so all candidates are kept until a value is assembled.
        if end == 0 {
            for (key, place) in entries(offset, page, PIECE_KEY_BYTES) {
                let piece = key.last_chunk().copied().map_or(0, u32::from_le_bytes);
                self.pieces.entry((key_of(key), piece)).or_default().push(place);
            }
        }
        Ok(end)
    }

    fn read(&self, place: &Place) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (place.end - place.start) as usize];
        read_or_zero(&*self.disk, place.start, &mut bytes)?;
        Ok(bytes)
    }
}

/// The keys and values of a page at an offset, if it can be a leaf with keys of this length.
fn entries(offset: u64, page: &[u8], key_bytes: usize) -> Vec<(&[u8], Place)> {
    let [LEAF, _, low, high, rest @ ..] = page else { return Vec::new() };
    let count = usize::from(u16::from_le_bytes([*low, *high]));
    let Some(table) = rest.get(..count * (size_of::<u32>() + key_bytes)) else { return Vec::new() };
    let (ends, keys) = table.split_at(count * size_of::<u32>());
    let mut start = page.len() - rest.len() + table.len();
    let mut entries = Vec::new();
    for (end, key) in ends.as_chunks().0.iter().zip(keys.chunks(key_bytes)) {
        let end = u32::from_le_bytes(*end) as usize;
        if end < start || end > LEAF_BYTES_MAX {
            return Vec::new();
        }
        entries.push((key, offset + start as u64..offset + end as u64));
        start = end;
    }
    entries
}

fn key_of(bytes: &[u8]) -> Key {
    let (numbers, _) = bytes.as_chunks();
    (u64::from_le_bytes(numbers[0]), u64::from_le_bytes(numbers[1]))
}
