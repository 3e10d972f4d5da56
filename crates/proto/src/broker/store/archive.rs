//! [`Archive`]: the heads that have moved from memory to the file, so that a store can have more topics than fit into its memory (K3).
//!
//! ```text
//!  directory:   "a.1" ──────────► "m.7" ──────────► "t.2" ──────────►
//!  file:        │ head block 4 │  │ head block 9 │  │ head block 5 │
//! ```
//!
//! A *head block* has the archived heads from its first name up to that of the next block. It never changes, but is replaced by blocks
//! with new ids. A head in memory takes precedence over an archived one. The directory stays in memory, and is stored in the summaries.

mod lookup;
mod moves;

pub use lookup::{FetchedHeads, MissingHeads, load_heads};
pub(super) use lookup::{read_head, with_heads};
pub use moves::archive_heads;

use super::summary::Head;
use crate::broker::mail::store::CellKey;
use multibeam_random::mix;
use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

/// The memory of an entry in the directory, with a name of usual length and the unused capacity of the tree.
const LISTED_BYTES: usize = 512;

/// The size of a Bloom filter in words. For a block of 250 heads, about one absent name in 40 passes it.
const BLOOM_WORDS: usize = 32;
const BLOOM_PROBES: usize = 4;

/// Names a head block within its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeadBlockId(pub u64);

/// Encoded topic names with their heads, sorted by name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeadBlock(#[serde(with = "serde_bytes")] Vec<u8>);

/// What the directory says of a head block, so that most searches need not read it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) id: HeadBlockId,
    heads: usize,
    bytes: usize,
    /// The highest [`Head::last`] and [`Head::start`].
    pub(super) last_max: Offset,
    pub(super) start_max: Offset,
    /// The earliest time of a head without messages.
    oldest_empty_ms: Option<u64>,
    /// A Bloom filter of the names, which saves the lookup for most new topics.
    bloom: Box<[u64; BLOOM_WORDS]>,
}

#[derive(Debug, Default)]
pub(super) struct Archive {
    /// By the first name of each block.
    directory: BTreeMap<SmolStr, Listing>,
    /// The space that the blocks take in the file.
    file_bytes: u64,
    /// The blocks that the next flush has to store, and those that it has to remove.
    pub(super) unflushed: BTreeMap<HeadBlockId, Arc<HeadBlock>>,
    pub(super) replaced: Vec<HeadBlockId>,
    /// The name with which the next move begins.
    hand: SmolStr,
    /// No archived head without messages is older. It is exact whenever the hand has gone round.
    oldest_empty_ms: Option<u64>,
}

impl HeadBlock {
    fn new(heads: &[(SmolStr, Head)]) -> Self {
        let encoded = heads.iter().try_fold(Vec::new(), |bytes, head| postcard::to_extend(head, bytes));
        Self(encoded.expect("all sequences have a known length"))
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = (&str, Head)> {
        let mut rest = &self.0[..];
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

/// The words and bits that stand for a name in a Bloom filter. The filters are stored, so this is a part of the file's format.
fn bloom_bits(topic: &str, secret: CellKey) -> [(usize, u64); BLOOM_PROBES] {
    let word_of = |bytes: &[u8]| bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let hash = topic.as_bytes().chunks(8).fold(secret.0, |hash, bytes| mix(hash ^ word_of(bytes)));
    std::array::from_fn(|probe| {
        let bit = usize::from((hash >> (16 * probe)) as u16);
        (bit / 64 % BLOOM_WORDS, 1 << (bit % 64))
    })
}

fn oldest_empty_ms(directory: &BTreeMap<SmolStr, Listing>) -> Option<u64> {
    directory.values().filter_map(|listing| listing.oldest_empty_ms).min()
}

impl Archive {
    pub(super) fn new(directory: BTreeMap<SmolStr, Listing>) -> Self {
        Self {
            file_bytes: directory.values().map(Listing::file_bytes).sum(),
            oldest_empty_ms: oldest_empty_ms(&directory),
            directory,
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.directory.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.directory.len() * LISTED_BYTES
    }

    pub(super) const fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Whether a block has not been replaced. This visits the whole directory.
    pub(super) fn has_block(&self, id: HeadBlockId) -> bool {
        self.directory.values().any(|listing| listing.id == id)
    }

    /// The blocks from the one that covers a name on, each with its first name.
    pub(super) fn blocks_from(&self, name: &str) -> impl Iterator<Item = (&SmolStr, &Listing)> + use<'_> {
        let first = self.covering(name).map_or("", |(first, _)| first);
        self.directory.range::<str, _>((Included(first), Unbounded))
    }

    /// The block that may have the head of a topic.
    fn block_of(&self, topic: &str, secret: CellKey) -> Option<HeadBlockId> {
        let (_, listing) = self.covering(topic)?;
        bloom_bits(topic, secret)
            .iter()
            .all(|(word, bit)| listing.bloom[*word] & bit != 0)
            .then_some(listing.id)
    }

    fn covering(&self, name: &str) -> Option<(&SmolStr, &Listing)> {
        self.directory.range::<str, _>((Unbounded, Included(name))).next_back()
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
