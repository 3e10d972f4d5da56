//! [`Lag`]: the messages that wait for a group or a session, summed over its partitions.
//!
//! Shards count what they can find quickly, and report the rest as a range of offsets. An offset is at most
//! one message, although several lanes, or all children of a parent (G2), may have it in their ranges.

use super::sessions::StoredCursor;
use multibeam_model::class::{ClassSet, Lane, LaneId, PartitionId};
use multibeam_wire::Position;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// Messages that a group or a session has not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    pub messages: u64,
    /// The number may include messages of other topics in the same partitions.
    pub is_upper_bound: bool,
}

/// The lag in one lane or partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PartLag {
    pub(super) counted: u64,
    /// The number of offsets that were not examined. They may belong to other topics or lanes.
    unexamined: u64,
    /// The last of these.
    unexamined_to: Position,
}

/// The position up to which the messages of a topic or filter are read in one lane.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LaneCursor {
    pub(crate) text: SmolStr,
    pub(crate) lane: LaneId,
    pub(crate) position: Position,
}

impl From<&StoredCursor> for LaneCursor {
    fn from(StoredCursor { text, partition, position }: &StoredCursor) -> Self {
        Self {
            text: text.clone(),
            lane: LaneId { partition: *partition, lane: Lane::WHOLE },
            position: *position,
        }
    }
}

impl PartLag {
    /// The offsets after `from` up to `to` may be further messages.
    pub(crate) fn new(counted: u64, from: Position, to: Position) -> Self {
        // A position from an earlier generation says nothing about the present one, so all its offsets count.
        let passed = if from.generation == to.generation { from.offset.0 } else { 0 };
        let unexamined = if from < to { to.offset.0 - passed } else { 0 };
        Self { counted, unexamined, unexamined_to: to }
    }
}

impl Lag {
    /// Adds up the parts of one subscription. `classes` is `None` while the node has no metadata.
    pub(crate) fn of_parts(
        parts: impl IntoIterator<Item = (PartitionId, PartLag)>,
        classes: Option<&ClassSet>,
    ) -> Self {
        let mut counted: u64 = 0;
        // Each range is listed under the partition that has assigned its offsets.
        let mut ranges = Vec::new();
        for (mut partition, part) in parts {
            counted = counted.saturating_add(part.counted);
            let generation = part.unexamined_to.generation;
            let mut to = part.unexamined_to.offset.0;
            let from = to.saturating_sub(part.unexamined);
            while let Some(parent) = classes.and_then(|classes| classes.parent_of(partition))
                && parent.seal.generation == generation
                && from < parent.seal.offset.0
            {
                let inherited_to = to.min(parent.seal.offset.0);
                ranges.push(((partition, generation), inherited_to, to));
                partition = parent.partition;
                to = inherited_to;
            }
            ranges.push(((partition, generation), from, to));
        }
        ranges.sort_unstable();
        let mut estimated: u64 = 0;
        for of_one_log in ranges.chunk_by(|one, other| one.0 == other.0) {
            let mut covered_to = 0;
            for &(_, from, to) in of_one_log {
                estimated = estimated.saturating_add(to.saturating_sub(from.max(covered_to)));
                covered_to = covered_to.max(to);
            }
        }
        Self { messages: counted.saturating_add(estimated), is_upper_bound: estimated > 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::{Class, Pattern, catch_all};

    fn classes(partitions: u16) -> Vec<Class> {
        vec![Class { pattern: Pattern::new("a.{id}.>").unwrap(), partitions, ..catch_all() }, catch_all()]
    }

    /// Seals all parents at this offset of generation 5.
    fn grow(before: &ClassSet, partitions: u16, seal: u64) -> ClassSet {
        let planned = before.replaced_by(classes(partitions), &[]).unwrap();
        let parents = planned.plan().unwrap().parents().iter();
        planned.switched(parents.map(|parent| (*parent, Position::new(5, seal))).collect())
    }

    #[test]
    fn offsets_up_to_a_seal_count_once_for_each_parent() {
        let first = ClassSet::complete(classes(2)).unwrap();
        let second = grow(&first, 8, 100);
        let third = grow(&second, 64, 110);
        let lag = |classes: &ClassSet, from, generation, to| {
            let part = PartLag::new(0, Position::new(5, from), Position::new(generation, to));
            let parts = classes.partitions_of_filter("a.*.x").map(|partition| (partition, part));
            Lag::of_parts(parts, Some(classes)).messages
        };
        assert_eq!(lag(&first, 30, 5, 100), 2 * 70);
        assert_eq!(lag(&second, 30, 5, 100), 2 * 70, "a split alone adds nothing");
        assert_eq!(lag(&third, 30, 5, 111), 2 * 70 + 8 * 10 + 64);
        assert_eq!(lag(&third, 30, 5, 40), 2 * 10);
        assert_eq!(lag(&third, 110, 5, 111), 64);
        assert_eq!(lag(&third, 111, 5, 111), 0);
        assert_eq!(lag(&third, 30, 6, 3), 64 * 3, "a new generation has inherited nothing");
    }

    #[test]
    fn lanes_share_the_offsets_of_their_partition() {
        let part = |counted, from, to| {
            (PartitionId::default(), PartLag::new(counted, Position::new(5, from), Position::new(5, to)))
        };
        let lag = Lag::of_parts([part(1, 0, 10), part(2, 4, 10), part(0, 20, 25)], None);
        assert_eq!(lag, Lag { messages: 3 + 10 + 5, is_upper_bound: true });
        assert_eq!(Lag::of_parts([part(2, 4, 4)], None), Lag { messages: 2, is_upper_bound: false });
    }
}
