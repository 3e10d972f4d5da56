//! [`LaneKey`]: a lane between two changes of its partition. Each has an owned value of its own (G7).
//!
//! A partition that stays after a split needs new owned values too. Its lanes pass the offsets of the topics
//! that have moved without delivering them, so their later progress must not count for the children.

use multibeam_model::class::{ClassSet, GroupOrder, Lane, LaneId, PartitionId};
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LaneKey {
    pub(super) id: LaneId,
    /// The [version](ClassSet::version) of the last switch that has added the partition or has taken topics
    /// from it, or 0.
    pub(super) version: u32,
}

/// The [`LaneKey::version`] that the lanes of a partition had when the classes had the version `at`.
fn version_at(classes: &ClassSet, partition: PartitionId, at: u32) -> u32 {
    let mut switches = classes.switches_since(0).rev().skip_while(|switch| switch.version > at);
    let last =
        switches.find(|switch| switch.added.contains(&partition.class) || switch.takes_from(partition));
    last.map_or(0, |switch| switch.version)
}

impl LaneKey {
    /// The present lanes of a group on a valid topic or filter.
    pub(super) fn present(classes: &ClassSet, text: &str, order: GroupOrder) -> BTreeSet<Self> {
        let key = |id: LaneId| Self { id, version: version_at(classes, id.partition, classes.version()) };
        classes.lanes_of(text, order).into_iter().map(key).collect()
    }

    /// The lanes that such a group had before each switch. Some of them may still be present.
    pub(super) fn earlier(classes: &ClassSet, text: &str, order: GroupOrder) -> BTreeSet<Self> {
        let mut lanes = BTreeSet::new();
        for switch in classes.switches_since(0) {
            let key =
                |id: LaneId| Self { id, version: version_at(classes, id.partition, switch.version - 1) };
            lanes.extend(switch.before.lanes_of(text, order).into_iter().map(key));
        }
        lanes
    }

    /// Whether the progress of this lane applies to the messages that a partition has now.
    pub(super) fn applies_to(self, partition: PartitionId, classes: &ClassSet) -> bool {
        classes
            .sources_of(partition)
            .any(|(source, last)| source == self.id.partition && self.version <= last)
    }

    /// Those of the `former` lanes that [apply to](LaneKey::applies_to) the partition of this one.
    pub(super) fn predecessors<'a, T>(
        self,
        former: &'a BTreeMap<Self, T>,
        classes: &'a ClassSet,
    ) -> impl Iterator<Item = &'a T> {
        classes.sources_of(self.id.partition).flat_map(move |(partition, last)| {
            let first = Self { id: LaneId { partition, lane: Lane::LOWEST }, version: 0 };
            let of_source = former.range(first..).take_while(move |(key, _)| key.id.partition == partition);
            of_source.filter(move |(key, _)| key.version <= last).map(|(_, value)| value)
        })
    }

    /// The last position that this lane could have delivered, if a split has ended it.
    pub(super) fn seal(self, classes: &ClassSet) -> Option<Position> {
        classes.switches_since(self.version).find_map(|switch| switch.seals.get(&self.id.partition).copied())
    }
}
