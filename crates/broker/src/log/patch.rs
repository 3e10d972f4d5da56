//! Patches: small changes of a large owned value, stored as a second last value beside it.
//!
//! ```text
//!  tag of the changed value (8 bytes) │ tag of its base (8) │ pieces
//! ```
//!
//! A patch has all changes since its base, which is the owned value as it was last written whole. It applies
//! while the stored value has the tag of that base, and is stale afterwards. The two count as one value,
//! whose tag is that of the patch if that applies.

use foldhash::fast::FixedState;
use multibeam_model::class::{PATCH_SUFFIX, SESSION_SUFFIX};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::collections::HashMap;

/// A smaller value is always written whole, because a second value would cost more than it saves.
pub(crate) const BASE_BYTES_MIN: usize = 1024;

/// A patch has at most this part of the size of its base. Beyond that, the owned value is written whole.
const PATCH_PART: usize = 4;

const TAG_BYTES: usize = 8;

/// A run of bytes that is at least twice as long is found wherever it has moved.
const BLOCK_BYTES: usize = 16;

/// New bytes, and a range of the base that follows them.
#[derive(Serialize, Deserialize)]
struct Piece<'a> {
    #[serde(with = "serde_bytes")]
    added: &'a [u8],
    from: usize,
    len: usize,
}

/// The topic of the patch of an owned value, if its kind has patches.
pub(crate) fn patch_topic(record_topic: &str) -> Option<SmolStr> {
    record_topic.strip_suffix(SESSION_SUFFIX).map(|key| format_smolstr!("{key}{PATCH_SUFFIX}"))
}

/// The topic of the owned value that a patch belongs to. `None` for any other internal topic.
pub(crate) fn record_topic(patch_topic: &str) -> Option<SmolStr> {
    patch_topic.strip_suffix(PATCH_SUFFIX).map(|key| format_smolstr!("{key}{SESSION_SUFFIX}"))
}

/// The memory for the copy of a base, for a part of an owned value that has this size. An owned value has two
/// such parts.
pub const fn base_bytes(part_bytes: usize) -> usize {
    if part_bytes < BASE_BYTES_MIN / 2 { 0 } else { part_bytes }
}

/// Whether two owned values or patches are of the same version.
pub(crate) fn has_same_tag(first: &[u8], second: &[u8]) -> bool {
    first.first_chunk::<TAG_BYTES>().is_some_and(|tag| second.starts_with(tag))
}

pub(crate) fn applies(patch: &[u8], base: &[u8]) -> bool {
    patch.get(TAG_BYTES..).is_some_and(|rest| has_same_tag(rest, base))
}

/// The patch that turns `base` into `record`, if that is worth having. The owned value is then no larger than
/// the two together.
pub(crate) fn make(base: &[u8], record: &[u8]) -> Option<Vec<u8>> {
    let (tag, changed) = record.split_first_chunk::<TAG_BYTES>()?;
    let mut patch = [*tag, *base.first_chunk()?].concat();
    postcard::to_extend(&pieces(base, changed), &mut patch).expect("pieces can be encoded");
    (patch.len() <= base.len() / PATCH_PART && record.len() <= base.len() + patch.len()).then_some(patch)
}

fn pieces<'a>(base: &[u8], mut rest: &'a [u8]) -> Vec<Piece<'a>> {
    let mut blocks = HashMap::with_capacity_and_hasher(base.len() / BLOCK_BYTES, FixedState::default());
    for (index, block) in base.as_chunks::<BLOCK_BYTES>().0.iter().enumerate() {
        blocks.entry(block).or_insert(index * BLOCK_BYTES);
    }
    let find = |(at, block)| Some((at, *blocks.get(block)?));
    let is_equal = |(first, second): &(&u8, &u8)| first == second;
    let mut pieces = Vec::new();
    while let Some((at, from)) = rest.array_windows::<BLOCK_BYTES>().enumerate().find_map(find) {
        let before = rest[..at].iter().rev().zip(base[..from].iter().rev()).take_while(is_equal).count();
        let after = rest[at..].iter().zip(&base[from..]).take_while(is_equal).count();
        pieces.push(Piece { added: &rest[..at - before], from: from - before, len: before + after });
        rest = &rest[at + after..];
    }
    pieces.push(Piece { added: rest, from: 0, len: 0 });
    pieces
}

/// The changed value. `None` if the patch is stale or invalid.
pub(crate) fn apply(base: &[u8], patch: &[u8]) -> Option<Vec<u8>> {
    let (tags, pieces) = patch.split_at_checked(2 * TAG_BYTES).filter(|_| applies(patch, base))?;
    let mut record = tags[..TAG_BYTES].to_vec();
    for Piece { added, from, len } in postcard::from_bytes::<Vec<Piece<'_>>>(pieces).ok()? {
        record.extend_from_slice(added);
        record.extend_from_slice(base.get(from..)?.get(..len)?);
        if record.len() > base.len() + patch.len() {
            return None;
        }
    }
    Some(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    #[test]
    fn stored_patch_keeps_its_meaning() {
        let patch = b"new tag.old tag.\x02\x01+\x0a\x03\x02!!\x00\x00";
        assert_eq!(apply(b"old tag.abcdefg", patch).unwrap(), b"new tag.+cde!!");
        assert_eq!(apply(b"any tag.abcdefg", patch), None);
        assert_eq!(apply(b"old tag.abcd", patch), None);
    }

    proptest! {
        #[test]
        fn patch_grows_with_the_edits_and_gives_back_the_record(
            base in vec(any::<u8>(), 2 * BASE_BYTES_MIN..8 * BASE_BYTES_MIN),
            edits in vec((any::<prop::sample::Index>(), 0..300usize, vec(any::<u8>(), 0..20)), 0..6),
        ) {
            let mut record = base.clone();
            record[0] ^= 1;
            for (at, removed, added) in &edits {
                let at = TAG_BYTES + at.index(record.len() - TAG_BYTES);
                record.splice(at..record.len().min(at + removed), added.iter().copied());
            }
            let patch = make(&base, &record).unwrap();
            prop_assert!(patch.len() <= 32 + 64 * edits.len());
            prop_assert_eq!(apply(&record, &patch), None);
            prop_assert_eq!(apply(&base, &patch), Some(record));
        }
    }
}
