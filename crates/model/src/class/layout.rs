//! [`Layout`]: the partition sets of all classes, which say in which partition each topic is.
//!
//! A class usually has one set. It has more if it has received the topics of other classes, because
//! partitions never merge (G1).

use super::pattern::default_key;
use super::{Class, ClassId, PartitionId, Scope, stable_hash};
use multibeam_wire::TopicFilter;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Partitions that share some topics of a class by the hash of their keys.
///
/// Its id, scope, key, number of partitions and storage never change. A change that needs others replaces it
/// by a set of children.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PartitionSet {
    pub id: ClassId,
    /// The set has the topics of this scope that no earlier set has.
    pub scope: Scope,
    /// The index of the segment that chooses the partition. Without one, the whole name does.
    pub key: Option<u8>,
    /// The settings of its class, with its own `partitions`, `storage` and `on_connect`.
    pub settings: Class,
    /// Whether it was made for a class that no longer has these topics, and has kept that class's partitions.
    pub is_retired: bool,
    pub origin: SetOrigin,
    /// Whether its topics may have had messages that a change of the classes has not carried over.
    pub(super) has_predecessor: bool,
}

/// How a partition set has come into being.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SetOrigin {
    /// Its partitions began without messages, in a generation of their own.
    Empty,
    /// Each of its partitions has taken its topics from one of these partitions of another set.
    Split { parent: ClassId, indexes: Range<u16> },
}

impl PartitionSet {
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let class = self.id;
        (0..self.settings.partitions).map(move |index| PartitionId { class, index })
    }

    /// The parent of its partition with this index, unless the set began empty.
    #[must_use]
    pub fn parent_of(&self, index: u16) -> Option<PartitionId> {
        let SetOrigin::Split { parent, indexes } = &self.origin else { return None };
        // The set has a multiple of the parents' number of partitions. If there are several parents, it also
        // has their key, so the same hash has chosen both the parent and the child.
        Some(PartitionId { class: *parent, index: indexes.start + index.checked_rem(indexes.len() as u16)? })
    }

    /// The key of a topic in its scope.
    fn key_of<'t>(&self, topic: &'t str) -> &'t str {
        match self.key {
            // This is faster for short segments than the pattern '.'.
            Some(at) => topic.split(['.']).nth(at.into()).unwrap_or(topic),
            None => default_key(topic),
        }
    }

    /// The key of all its topics that match a filter, if the filter has no wildcard in its place.
    pub(super) fn key_of_filter<'f>(&self, filter: &'f str) -> Option<&'f str> {
        self.key
            .map_or(Some(default_key(filter)), |at| filter.split('.').nth(at.into()))
            .filter(|key| !TopicFilter::has_wildcard(key))
    }

    /// The index of the partition for the topics with this key.
    fn index_of(&self, key: &str) -> u16 {
        (stable_hash(key.as_bytes()) % u64::from(self.settings.partitions)) as u16
    }

    /// The indexes of its partitions that can have topics with this key, or with any key.
    fn indexes_of(&self, key: Option<&str>) -> Range<u16> {
        key.map(|key| self.index_of(key)).map_or(0..self.settings.partitions, |only| only..only + 1)
    }

    /// The indexes of its partitions that can have topics of a part of its scope.
    pub(super) fn indexes_of_scope(&self, part: &Scope) -> Range<u16> {
        match (self.key, &part.filters()[..]) {
            (Some(at), _) => self.indexes_of(part.fixed_segment(at.into())),
            (None, [filter]) => self.indexes_of(self.key_of_filter(filter)),
            (None, _) => self.indexes_of(None),
        }
    }
}

/// Partition sets in order of precedence. A topic is in the first one whose scope has it, and every topic is
/// in one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layout {
    pub(super) sets: Vec<PartitionSet>,
}

impl Layout {
    #[must_use]
    pub fn sets(&self) -> &[PartitionSet] {
        &self.sets
    }

    #[inline]
    #[must_use]
    pub fn set(&self, id: ClassId) -> Option<&PartitionSet> {
        self.sets.iter().find(|set| set.id == id)
    }

    /// Ids of all partitions.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.sets.iter().flat_map(PartitionSet::partitions)
    }

    #[must_use]
    pub fn partition_count(&self) -> usize {
        self.sets.iter().map(|set| usize::from(set.settings.partitions)).sum()
    }

    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.set(partition.class).is_some_and(|set| partition.index < set.settings.partitions)
    }

    /// Whether each topic has a partition, and each parent is older than its children. All ids have to be
    /// below `next`. Only a layout from a file can fail this.
    pub(super) fn is_well_formed(&self, next: ClassId) -> bool {
        let is_valid = |set: &PartitionSet| {
            let has_older_parent = match &set.origin {
                SetOrigin::Empty => true,
                SetOrigin::Split { parent, .. } => *parent < set.id,
            };
            set.id < next && set.settings.partitions > 0 && has_older_parent
        };
        self.sets.iter().all(is_valid) && self.sets.iter().any(|set| set.scope.covers_filter(">"))
    }

    /// The set of a valid topic, and the key: the part of its name that determines the partition.
    #[must_use]
    pub fn set_of<'t>(&self, topic: &'t str) -> (&PartitionSet, &'t str) {
        let Some(set) = self.sets.iter().find(|set| set.scope.matches(topic)) else {
            unreachable!("every topic is in a set, but not {topic}")
        };
        (set, set.key_of(topic))
    }

    #[must_use]
    pub fn partition_of(&self, topic: &str) -> PartitionId {
        let (set, key) = self.set_of(topic);
        PartitionId { class: set.id, index: set.index_of(key) }
    }

    /// The partitions that can have topics that match `filter`, which must be valid. There is at least one.
    pub fn partitions_of_filter(&self, filter: &str) -> impl Iterator<Item = PartitionId> {
        self.ranges_of_filter(filter)
            .flat_map(|(set, indexes)| indexes.map(|index| PartitionId { class: set.id, index }))
    }

    /// Whether a partition is among [`Layout::partitions_of_filter`].
    #[must_use]
    pub fn filter_covers(&self, filter: &str, partition: PartitionId) -> bool {
        self.ranges_of_filter(filter)
            .any(|(set, indexes)| set.id == partition.class && indexes.contains(&partition.index))
    }

    /// The sets that can have topics of a valid filter, each with the indexes of those partitions. That is
    /// one partition if the filter fixes the key, and all of them otherwise.
    pub(super) fn ranges_of_filter(&self, filter: &str) -> impl Iterator<Item = (&PartitionSet, Range<u16>)> {
        // Later sets have no topics of the filter if one set covers it.
        let covering = self.sets.iter().position(|set| set.scope.covers_filter(filter));
        // A filter that begins with a wildcard matches no topic that begins with `$`.
        let is_hidden = |set: &PartitionSet| filter.starts_with(['*', '>']) && set.scope.is_reserved();
        let sets = self.sets.iter().take(covering.map_or(self.sets.len(), |at| at + 1));
        sets.enumerate()
            .filter(move |(at, set)| {
                let is_covering = covering == Some(*at);
                set.scope.overlaps_filter(filter)
                    && !is_hidden(set)
                    && (is_covering || !self.is_shadowed(*at, filter))
            })
            .map(|(_, set)| (set, set.indexes_of(set.key_of_filter(filter))))
    }

    /// Whether an earlier set has all topics of a filter that are in the scope of the set at this index. A
    /// change of the classes could otherwise give the filter a partition whose parent it has never read, so
    /// that its cursors would have no position to inherit there.
    fn is_shadowed(&self, at: usize, filter: &str) -> bool {
        let mut earlier = self.sets[..at].iter().filter(|set| set.scope.overlaps_filter(filter)).peekable();
        earlier.peek().is_some()
            && self.sets[at]
                .scope
                .intersection(&Scope::of_filter(filter))
                .is_some_and(|common| earlier.any(|set| set.scope.covers(&common)))
    }
}
