//! [`Archive`]: the index entries that have moved from memory to the file, so that a store can have more
//! topics than fit into its memory (K3).
//!
//! ```text
//!  recent:  "a.1" ─────────────────────────────► "t.2" ─────────────────────────────►
//!           │          index block 12          │ │          index block 13          │
//!  base:    "a.1" ──────────► "m.7" ───────────► "t.2" ──────────► "w.5" ───────────►
//!           │ index block 4 │ │ index block 9  │ │ index block 5 │ │ index block 6  │
//! ```
//!
//! Each [`HeadBlock`] has the archived index entries from its first name up to that of the next block of its
//! [`Level`]. It never changes, but is replaced by blocks with new ids. Most index entries are in base
//! blocks. Up to ten of these form a group, which also has one recent block for the index entries that have
//! arrived since its base blocks were written. With a single level, an archive that is much larger than the
//! memory would have to rewrite a whole block for every one or two index entries. This is a log-structured
//! merge-tree with two levels (O'Neil et al., 1996).
//!
//! An index entry in memory takes precedence over a recent one, and that over one in a base block. The
//! directory of all blocks stays in memory, and is stored in the summaries.

mod lookup;
mod moves;

pub use lookup::{FetchedHeads, MissingHeads};
pub(super) use lookup::{load_heads, read_head, with_heads};
pub use moves::archive_heads;

use super::summary::Head;
use multibeam_model::store::CellKey;
use multibeam_random::mix;
use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

/// The memory of an entry in the directory, with a name of usual length and the unused capacity of the tree.
const LISTED_BYTES: usize = 512;

/// The size of a Bloom filter in words. For a block of 250 index entries, about one absent name in 40 passes
/// it.
const BLOOM_WORDS: usize = 32;
const BLOOM_PROBES: usize = 4;

/// Names an index block within its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeadBlockId(pub u64);

/// The two kinds of index blocks, in the order of their precedence. See the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Level {
    Recent,
    Base,
}

/// The key of a block in the directory: its first name and its level. A recent block has the first name of
/// its group, so it comes just before the base blocks of that.
pub(super) type DirectoryKey = (SmolStr, Level);

/// Encoded topic names with their index entries, sorted by name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeadBlock {
    pub(super) level: Level,
    #[serde(with = "serde_bytes")]
    encoded: Vec<u8>,
}

/// What the directory says of an index block, so that most searches need not read it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) id: HeadBlockId,
    heads: usize,
    bytes: usize,
    /// The highest [`Head::last`] and [`Head::start`].
    pub(super) last_max: Offset,
    pub(super) start_max: Offset,
    /// The earliest time of an index entry without messages.
    oldest_empty_ms: Option<u64>,
    /// A Bloom filter of the names, which saves the lookup for most new topics.
    bloom: Box<[u64; BLOOM_WORDS]>,
}

#[derive(Debug, Default)]
pub(super) struct Archive {
    /// The blocks of each level by their first names.
    directory: [BTreeMap<SmolStr, Listing>; 2],
    /// The space that the blocks take in the file.
    file_bytes: u64,
    /// The blocks that the next flush has to store, and those that it has to remove.
    pub(super) unflushed: BTreeMap<HeadBlockId, Arc<HeadBlock>>,
    pub(super) replaced: Vec<HeadBlockId>,
    /// The name with which the next move begins. Moves go round the names in order, as in the clock
    /// algorithm.
    hand: SmolStr,
    /// No archived index entry without messages is older. It is exact whenever the clock hand has gone round.
    oldest_empty_ms: Option<u64>,
}

impl HeadBlock {
    fn new(level: Level, heads: &[(SmolStr, Head)]) -> Self {
        let mut encoded = Vec::new();
        for head in heads {
            postcard::to_extend(head, &mut encoded).expect("all sequences have a known length");
        }
        Self { level, encoded }
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = (&str, Head)> {
        let mut rest = &self.encoded[..];
        std::iter::from_fn(move || {
            (!rest.is_empty()).then(|| {
                let (head, later) =
                    postcard::take_from_bytes(rest).expect("the checksum of the block is right");
                rest = later;
                head
            })
        })
    }
}

impl Listing {
    fn new(id: HeadBlockId, heads: &[(SmolStr, Head)], bytes: usize, secret: CellKey) -> Self {
        let mut bloom = Box::new([0; BLOOM_WORDS]);
        for (word, bit) in heads.iter().flat_map(|(topic, _)| bloom_bits(topic, secret)) {
            bloom[word] |= bit;
        }
        let all = || heads.iter().map(|(_, head)| head);
        Self {
            id,
            heads: heads.len(),
            bytes,
            last_max: all().map(|head| head.last).max().unwrap_or_default(),
            start_max: all().map(|head| head.start).max().unwrap_or_default(),
            oldest_empty_ms: all().filter(|head| head.is_empty()).map(|head| head.time_ms).min(),
            bloom,
        }
    }

    /// The block is stored twice, and the file rounds the space of a value up to a power of two.
    const fn file_bytes(&self) -> u64 {
        2 * self.bytes.next_power_of_two() as u64
    }
}

/// The words and bits that stand for a name in a Bloom filter. The filters are stored, so this is a part of
/// the file's format.
fn bloom_bits(topic: &str, secret: CellKey) -> [(usize, u64); BLOOM_PROBES] {
    let word_of = |bytes: &[u8]| bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let hash = topic.as_bytes().chunks(8).fold(secret.0, |hash, bytes| mix(hash ^ word_of(bytes)));
    std::array::from_fn(|probe| {
        // Each probe uses its own 16 bits of the one hash.
        let bit = usize::from((hash >> (16 * probe)) as u16);
        (bit / 64 % BLOOM_WORDS, 1 << (bit % 64))
    })
}

impl Archive {
    pub(super) fn new(listings: impl Iterator<Item = (DirectoryKey, Listing)>) -> Self {
        let mut archive = Self::default();
        listings.for_each(|(key, listing)| archive.add_to_directory(key, listing));
        archive
    }

    /// Adds a block to the directory.
    fn add_to_directory(&mut self, (first, level): DirectoryKey, listing: Listing) {
        self.file_bytes += listing.file_bytes();
        self.oldest_empty_ms = self.oldest_empty_ms.into_iter().chain(listing.oldest_empty_ms).min();
        self.directory[level as usize].insert(first, listing);
    }

    fn blocks(&self, level: Level) -> &BTreeMap<SmolStr, Listing> {
        &self.directory[level as usize]
    }

    fn listings(&self) -> impl Iterator<Item = &Listing> {
        self.directory.iter().flat_map(BTreeMap::values)
    }

    pub(super) fn is_empty(&self) -> bool {
        // A recent block only exists in a group, and each group has a base block.
        self.blocks(Level::Base).is_empty()
    }

    /// The first name and the number of index entries of each base block. Those have most of the archived
    /// index entries.
    pub(super) fn base_blocks(&self) -> impl Iterator<Item = (&SmolStr, u64)> {
        self.blocks(Level::Base).iter().map(|(first, listing)| (first, listing.heads as u64))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.directory.iter().map(BTreeMap::len).sum::<usize>() * LISTED_BYTES
    }

    pub(super) const fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Whether a block has not been replaced. This visits the whole directory.
    pub(super) fn has_block(&self, id: HeadBlockId) -> bool {
        self.listings().any(|listing| listing.id == id)
    }

    /// The blocks of a level from the one that covers a name on, each with its first name. The first block of
    /// a level also covers the names before its own.
    pub(super) fn blocks_from(
        &self,
        level: Level,
        name: &str,
    ) -> impl Iterator<Item = (&SmolStr, &Listing)> + use<'_> {
        let first = self.covering(level, name).map_or("", |(first, _)| first);
        self.blocks(level).range::<str, _>((Included(first), Unbounded))
    }

    /// The block of a level that covers a name, with its first name. There is one unless the archive is
    /// empty.
    pub(super) fn covering(&self, level: Level, name: &str) -> Option<(&SmolStr, &Listing)> {
        let blocks = self.blocks(level);
        blocks.range::<str, _>((Unbounded, Included(name))).next_back().or_else(|| blocks.first_key_value())
    }

    /// The blocks that may have the index entry of a topic, in the order of their precedence. A block whose
    /// Bloom filter lacks the name certainly does not have it, and is left out.
    fn blocks_of(&self, topic: &str, secret: CellKey) -> impl Iterator<Item = HeadBlockId> {
        let bits = bloom_bits(topic, secret);
        [Level::Recent, Level::Base].into_iter().filter_map(move |level| {
            let (_, listing) = self.covering(level, topic)?;
            bits.iter().all(|(word, bit)| listing.bloom[*word] & bit != 0).then_some(listing.id)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With other bits, a store would not find the topics that an earlier version has archived.
    #[test]
    fn bits_of_a_name_stay_the_same() {
        let bits = bloom_bits("user.4711.msg", CellKey(1)).map(|(word, bit)| (word, bit.ilog2()));
        assert_eq!(bits, [(9, 41), (7, 47), (17, 17), (21, 50)]);
    }
}
