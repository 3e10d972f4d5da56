//! [`IncompleteRanges`]: the offsets at which a replica may lack messages without knowing their topics.
//!
//! A replica that gives up one of its own blocks still has the index entries and records that point into it,
//! so only the readers of those topics meet the loss. A replica that has copied such a block never had those
//! pointers. It lists the range here, and every reader that passes it gets a gap for what is missing.
//!
//! A page ends before a listed range, and the next page scans it, so a reader gets one gap for each lost
//! block and none between them. Ranges are never removed, but a replay ignores those that were already too
//! old when it began. A subscription that starts with the last messages scans no blocks. It gets a gap for
//! each range as a whole, unless it has a single topic with a later message.

use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};

/// Each summary has the whole list. Beyond this many ranges, the two nearest ones are merged. Readers
/// then also scan the intact blocks between them.
const RANGES_MAX: usize = 16;

/// The offsets after `from`, up to and including `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IncompleteRange {
    pub(super) from: Offset,
    pub(super) to: Offset,
}

/// Ranges in ascending order, which do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IncompleteRanges(Vec<IncompleteRange>);

impl IncompleteRanges {
    /// Adds the offsets after `from`, up to and including `to`.
    pub(super) fn add(&mut self, mut from: Offset, mut to: Offset) {
        for touched in self.0.extract_if(.., move |range| range.from <= to && from <= range.to) {
            from = from.min(touched.from);
            to = to.max(touched.to);
        }
        let index = self.0.partition_point(|range| range.to < from);
        self.0.insert(index, IncompleteRange { from, to });
        if self.0.len() > RANGES_MAX {
            self.merge_nearest();
        }
    }

    fn merge_nearest(&mut self) {
        let distance_to_previous = |index: &usize| self.0[*index].from.0 - self.0[index - 1].to.0;
        let index = (1..self.0.len()).min_by_key(distance_to_previous).expect("there are several ranges");
        self.0[index - 1].to = self.0.remove(index).to;
    }

    /// The first range that ends after an offset.
    pub(super) fn first_after(&self, offset: Offset) -> Option<IncompleteRange> {
        self.0.iter().find(|range| range.to > offset).copied()
    }

    /// Whether a range has one of the offsets after `from`, up to and including `to`.
    pub(super) fn overlaps(&self, from: Offset, to: Offset) -> bool {
        self.first_after(from).is_some_and(|range| range.from < to)
    }

    /// The end of the last range, or 0. Up to there, a topic may lack a message and still retain earlier
    /// ones.
    pub(super) fn end(&self) -> Offset {
        self.0.last().map_or(Offset(0), |range| range.to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ranges_cover_all_added_offsets_and_others_only_beyond_their_limit(
            added in vec((0..400u64, 1..8u64), 0..3 * RANGES_MAX),
        ) {
            let mut ranges = IncompleteRanges::default();
            for &(from, length) in &added {
                ranges.add(Offset(from), Offset(from + length));
            }
            prop_assert!(ranges.0.len() <= RANGES_MAX);
            for before in (0..410).map(Offset) {
                let is_added = added.iter().any(|&(from, length)| (from..from + length).contains(&before.0));
                let is_covered = ranges.overlaps(before, Offset(before.0 + 1));
                prop_assert!(is_covered == is_added || (is_covered && added.len() > RANGES_MAX));
            }
        }
    }
}
