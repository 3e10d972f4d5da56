//! Lanes: the parts of a partition that a consumer group gives to different members.
//!
//! A group has at least [`LANES_MIN`] lanes in each class, however few partitions that has. A lane selects
//! messages by a hash, so every shard can tell which lane a message is in, and the partition stores nothing
//! for it.
//!
//! Each lane has a log of its own. In one shared log, each member would have to read everything, because
//! stored frames name their predecessor. A class that conflates is never divided by offset, because a message
//! can only replace earlier ones if the same member gets them.

use super::{Layout, Overflow, PartitionId, PartitionSet, stable_hash};
use multibeam_wire::limits::{LANE_SHIFT, PARTITIONS_MAX};
use multibeam_wire::{Offset, TopicFilter};
use serde::{Deserialize, Serialize};

/// The least number of lanes in a class. It divides evenly among 1, 2, 3, 4, 6, 8 and 12 members.
const LANES_MIN: u8 = 24;

const _: () = assert!(super::PARTITIONS_MAX <= 1 << LANE_SHIFT);
const _: () = assert!((LANES_MIN as u32) << LANE_SHIFT <= 1 << 16);

/// Which order a consumer group keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum GroupOrder {
    /// One member gets all messages of a key in order, or those of a topic if its class has no key.
    #[default]
    ByKey,
    /// The messages of one topic are spread over the members too.
    Unordered,
}

/// What decides the lane of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
enum Spread {
    #[default]
    Topic,
    /// The segment of its topic with this index, which is the key of its class.
    Segment(u8),
    Offset,
}

/// A part of the messages of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lane {
    index: u8,
    /// The number of lanes in the partition.
    count: u8,
    spread: Spread,
}

impl Default for Lane {
    fn default() -> Self {
        Self::WHOLE
    }
}

impl Lane {
    /// The only lane of a partition that is not divided.
    pub const WHOLE: Self = Self { index: 0, count: 1, spread: Spread::Topic };

    /// A value that sorts before all lanes, for the start of a range of them.
    pub const LOWEST: Self = Self { count: 0, ..Self::WHOLE };

    #[inline]
    pub const fn is_whole(self) -> bool {
        self.count <= 1
    }

    /// This lane and the others that divide a partition with it.
    pub fn division(self) -> impl Iterator<Item = Self> {
        (0..self.count).map(move |index| Self { index, ..self })
    }

    /// The lane of this [division](Lane::division) that has all messages of a topic, if there is one.
    pub(crate) fn of_topic(self, topic: &str) -> Option<Self> {
        let key = match self.spread {
            _ if self.is_whole() => return Some(self),
            Spread::Topic => topic,
            Spread::Segment(at) => topic.split('.').nth(at.into()).unwrap_or(topic),
            Spread::Offset => return None,
        };
        Some(Self { index: self.index_of(key.as_bytes()), ..self })
    }

    /// The first lane of its [division](Lane::division), which identifies the division.
    pub(crate) const fn first(self) -> Self {
        Self { index: 0, ..self }
    }

    /// Whether a message can be in both lanes. Those with the same spread take remainders of the same hash,
    /// which agree modulo each common divisor of their counts.
    pub fn overlaps(self, other: Self) -> bool {
        let divides_both =
            |divisor: &u8| self.count.is_multiple_of(*divisor) && other.count.is_multiple_of(*divisor);
        let mut divisors = (2..=self.count).filter(divides_both);
        self.spread != other.spread || divisors.all(|divisor| self.index % divisor == other.index % divisor)
    }

    /// The lane that has all messages of the topics of this one.
    pub fn with_all_offsets(self) -> Self {
        if self.spread == Spread::Offset { Self::WHOLE } else { self }
    }

    /// Whether a topic can have messages in this lane.
    #[inline]
    pub fn has_topic(self, topic: &str) -> bool {
        self.is_whole()
            || match self.spread {
                Spread::Topic => self.has_hash_of(topic.as_bytes()),
                Spread::Segment(at) => {
                    self.has_hash_of(topic.split('.').nth(at.into()).unwrap_or(topic).as_bytes())
                }
                Spread::Offset => true,
            }
    }

    /// Whether the message at an offset is in this lane, provided that [its topic is](Lane::has_topic).
    #[inline]
    pub fn has_offset(self, offset: Offset) -> bool {
        // The offsets of one topic can have a stride, so the remainder of the offset itself would not do.
        self.is_whole() || self.spread != Spread::Offset || self.has_hash_of(&offset.0.to_le_bytes())
    }

    /// The last offset after `after` and up to `to` that [can be in this lane](Lane::has_offset), or `after`
    /// if there is none.
    pub fn last_offset(self, after: Offset, to: Offset) -> Offset {
        // A valid lane has one offset in 24, so the limit is only for a name that another node has got wrong.
        const EXAMINED_MAX: usize = 1024;
        let offsets = (after.0 + 1..=to.0).rev().map(Offset).enumerate();
        let mut own =
            offsets.filter(|(examined, offset)| *examined == EXAMINED_MAX || self.has_offset(*offset));
        own.next().map_or(after, |(_, offset)| offset)
    }

    /// How many of this many messages of one of its topics are in this lane, on average.
    pub fn share_of(self, messages: u64) -> u64 {
        if self.spread == Spread::Offset { messages.div_ceil(self.count.max(1).into()) } else { messages }
    }

    fn has_hash_of(self, bytes: &[u8]) -> bool {
        self.index_of(bytes) == self.index
    }

    /// The lower half of the hash has chosen the partition, so it would leave lanes empty.
    fn index_of(self, bytes: &[u8]) -> u8 {
        ((stable_hash(bytes) >> 32) % u64::from(self.count)) as u8
    }

    /// A form of constant length for the name and the value of a group's stored progress.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 3] {
        let spread = match self.spread {
            Spread::Topic => 0,
            Spread::Offset => 1,
            Spread::Segment(at) => at.saturating_add(2),
        };
        [self.index, self.count, spread]
    }

    pub const fn from_bytes([index, count, spread]: [u8; 3]) -> Self {
        let spread = match spread {
            0 => Spread::Topic,
            1 => Spread::Offset,
            segment => Spread::Segment(segment - 2),
        };
        Self { index, count, spread }
    }
}

/// A lane of one partition, which is what a group assigns to a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LaneId {
    pub partition: PartitionId,
    pub lane: Lane,
}

impl LaneId {
    /// Its number in the protocol: that of the partition, with the lane in the bits that the index of the
    /// partition does not need.
    pub const fn number(self) -> u32 {
        self.partition.number() | (self.lane.index as u32) << LANE_SHIFT
    }
}

impl Layout {
    /// The lanes of a group on a valid topic or filter, ordered by partition.
    #[must_use]
    pub fn lanes_of(&self, text: &str, order: GroupOrder) -> Vec<LaneId> {
        let mut lanes = Vec::new();
        for (set, indexes) in self.ranges_of_filter(text) {
            let divided = divide(set, text, indexes.len(), order);
            for index in indexes {
                let partition = PartitionId { class: set.id, index };
                lanes.extend(
                    (0..divided.count).map(|index| LaneId { partition, lane: Lane { index, ..divided } }),
                );
            }
        }
        // A single member has to be able to take all of them.
        if lanes.len() > PARTITIONS_MAX {
            return self
                .partitions_of_filter(text)
                .map(|partition| LaneId { partition, lane: Lane::WHOLE })
                .collect();
        }
        lanes
    }
}

/// The first lane in each of the `partitions` that a group covers in a set.
///
/// Its `count` and `spread` apply to all lanes there. A partition stays whole if the group has enough
/// partitions, or if all its messages have one key and have to stay in order.
fn divide(set: &PartitionSet, text: &str, partitions: usize, order: GroupOrder) -> Lane {
    let has_one_key = !TopicFilter::has_wildcard(text) || set.key_of_filter(text).is_some();
    // A message can only stand for earlier ones of its topic if the same member gets them.
    let is_unordered = order == GroupOrder::Unordered && set.settings.overflow != Overflow::Conflate;
    if partitions >= LANES_MIN.into() || (has_one_key && !is_unordered) {
        return Lane::WHOLE;
    }
    let spread = match set.key {
        _ if is_unordered => Spread::Offset,
        Some(at) => Spread::Segment(at),
        None => Spread::Topic,
    };
    Lane { index: 0, count: LANES_MIN.div_ceil(partitions as u8), spread }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::{Class, ClassSet, Pattern, catch_all};
    use std::collections::BTreeSet;

    fn classes() -> ClassSet {
        let everything = catch_all();
        let class = |pattern, partitions, overflow| Class {
            pattern: Pattern::new(pattern).unwrap(),
            partitions,
            overflow,
            retain: crate::class::Retention { burst: std::time::Duration::ZERO, ..everything.retain },
            ..everything.clone()
        };
        ClassSet::new(vec![class("site.{id}.>", 16, Overflow::Gap), class("price.>", 1, Overflow::Conflate)])
            .unwrap()
    }

    /// The lanes that have a message, which has to be exactly one.
    fn lane_of(classes: &ClassSet, lanes: &[LaneId], topic: &str, offset: u64) -> LaneId {
        let has = |id: &&LaneId| {
            id.partition == classes.partition_of(topic)
                && id.lane.has_topic(topic)
                && id.lane.has_offset(Offset(offset))
        };
        let found: Vec<_> = lanes.iter().filter(has).collect();
        assert_eq!(found.len(), 1, "{topic} at {offset}");
        *found[0]
    }

    #[test]
    fn number_of_lanes_depends_on_partitions_keys_and_order() {
        use GroupOrder::{ByKey, Unordered};
        for (text, order, count) in [
            ("jobs", ByKey, 1),
            ("jobs", Unordered, 24),
            ("jobs.*", ByKey, 24),
            ("site.*.>", ByKey, 32),
            ("site.7.>", ByKey, 1),
            ("site.7.>", Unordered, 24),
            ("user.*.msg", Unordered, 128),
            ("price.gold", Unordered, 1),
        ] {
            let lanes = classes().lanes_of(text, order);
            assert_eq!(
                lanes.iter().map(|lane| lane.number()).collect::<BTreeSet<_>>().len(),
                count,
                "{text} {order:?}"
            );
            assert!(lanes.iter().all(|id| Lane::from_bytes(id.lane.to_bytes()) == id.lane));
        }
    }

    #[test]
    fn topics_of_a_key_share_a_lane_and_keys_use_all_lanes() {
        let classes = classes();
        let lanes = classes.lanes_of("site.*.>", GroupOrder::ByKey);
        let mut used = BTreeSet::new();
        for key in 0..1000 {
            let lane = lane_of(&classes, &lanes, &format!("site.{key}.a"), key);
            assert_eq!(lane, lane_of(&classes, &lanes, &format!("site.{key}.b.c"), key + 1));
            used.insert(lane);
        }
        assert_eq!(used.len(), lanes.len());
    }

    #[test]
    fn unordered_group_spreads_offsets_with_a_stride_over_all_lanes() {
        let classes = classes();
        let lanes = classes.lanes_of("jobs", GroupOrder::Unordered);
        let used: BTreeSet<_> = (1..1000).map(|at| lane_of(&classes, &lanes, "jobs", 24 * at)).collect();
        assert_eq!(used.len(), lanes.len());
    }
}
