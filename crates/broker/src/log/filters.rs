//! Index of filters: finds all filters that match a topic without comparing it with each of them.
//!
//! It is a trie with one root for each partition. All nodes are in one table and are found by a hash of their
//! parent and their segment, so a segment takes the same small amount of memory however the trie branches.
//!
//! ```text
//!   alarm.*, alarm.>, *.fire        root ─┬─ alarm ─┬─ *     [alarm.*]
//!                                         │         └─ >     [alarm.>]
//!                                         └─ * ── fire       [*.fire]
//! ```

use super::hash;
use crate::collections::columns::Table;
use crate::collections::slot_index::SlotIndex;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use smallvec::SmallVec;
use smol_str::SmolStr;

/// No filter has an empty segment, so a root is never taken for the child of a node whose slot equals the
/// number of the partition.
const ROOT_SEGMENT: &str = "";

/// The topic logs of filters, by text and partition.
#[derive(Debug)]
pub(crate) struct FilterIndex {
    /// Key of the hash, which is secret because clients choose the filters.
    secret: u64,
    nodes: Table<Node>,
    children: SlotIndex,
}

/// A node of the trie, for all filters that begin with the same segments.
#[derive(Debug)]
struct Node {
    /// The slot of the parent. A root has the number of its partition here, and an empty segment.
    parent: u32,
    segment: SmolStr,
    /// Number of filters that end here or below.
    filters: u32,
    /// The logs of the filter that ends here. There are several if groups divide it into lanes.
    logs: SmallVec<LogSlot, 2>,
}

impl FilterIndex {
    pub(crate) fn new(secret: u64) -> Self {
        Self { secret, nodes: Table::default(), children: SlotIndex::default() }
    }

    fn child(&self, parent: u32, segment: &str) -> Option<u32> {
        let is_same = |slot: &u32| {
            self.nodes.at(*slot).is_some_and(|node| node.parent == parent && node.segment == segment)
        };
        self.children.find(hash(self.secret, segment, parent.into()), is_same)
    }

    fn node_mut(&mut self, slot: u32) -> &mut Node {
        self.nodes.at_mut(slot).expect("the slot has a node")
    }

    /// Adds a log of a filter in a partition, with the nodes that its path still lacks.
    pub(crate) fn insert(&mut self, filter: &str, partition: PartitionId, log: LogSlot) {
        let mut parent = partition.number();
        for segment in path(filter) {
            parent = self.child(parent, segment).unwrap_or_else(|| self.add_child(parent, segment));
            self.node_mut(parent).filters += 1;
        }
        self.node_mut(parent).logs.push(log);
    }

    /// Adds a node that no filter uses yet, and returns its slot.
    fn add_child(&mut self, parent: u32, segment: &str) -> u32 {
        let node = Node { parent, segment: segment.into(), filters: 0, logs: SmallVec::new() };
        let (slot, _) = self.nodes.insert(node);
        let segment_hash = hash(self.secret, segment, parent.into());
        self.children.insert(segment_hash, slot, rehash(self.secret, &self.nodes));
        slot
    }

    /// Removes a log that was inserted with this filter, and the nodes that no other filter uses.
    pub(crate) fn remove(&mut self, filter: &str, partition: PartitionId, log: LogSlot) {
        let mut parent = partition.number();
        for segment in path(filter) {
            let slot = self.child(parent, segment).expect("the filter is in the index");
            self.node_mut(slot).filters -= 1;
            if self.node_mut(slot).filters == 0 {
                self.children.remove(
                    hash(self.secret, segment, parent.into()),
                    slot,
                    rehash(self.secret, &self.nodes),
                );
                self.nodes.remove(slot);
            }
            parent = slot;
        }
        // The last node is gone if no other filter has used it.
        if let Some(node) = self.nodes.at_mut(parent) {
            node.logs.retain(|other| *other != log);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Appends the logs of all filters that match `topic` in its partition. Returns the number of nodes that
    /// it has visited.
    #[inline]
    pub(crate) fn find(&self, topic: &str, partition: PartitionId, found: &mut Vec<LogSlot>) -> u32 {
        // The root only exists while the partition has a filter.
        let Some(root) = self.child(partition.number(), ROOT_SEGMENT) else { return 0 };
        // A wildcard in the first segment does not match the topics that begin with `$`.
        let with_wildcards = !topic.starts_with('$');
        self.find_below(root, topic, with_wildcards, found)
    }

    /// As [`FilterIndex::find`], for the filters below a node and the segments of the topic that are not
    /// matched yet. Without `with_wildcards`, the next segment has to match literally.
    fn find_below(
        &self,
        parent: u32,
        unmatched: &str,
        with_wildcards: bool,
        found: &mut Vec<LogSlot>,
    ) -> u32 {
        let (segment, later_segments) = match unmatched.split_once('.') {
            Some((segment, later_segments)) => (segment, Some(later_segments)),
            None => (unmatched, None),
        };
        let patterns: &[&str] = if with_wildcards { &[segment, "*", ">"] } else { &[segment] };
        let mut visited = 1;
        for &pattern in patterns {
            let Some(child) = self.child(parent, pattern) else { continue };
            match later_segments {
                Some(later_segments) if pattern != ">" => {
                    let with_wildcards = true;
                    visited += self.find_below(child, later_segments, with_wildcards, found);
                }
                // The topic ends here, or `>` matches all of its remaining segments.
                Some(_) | None => {
                    found.extend_from_slice(self.nodes.at(child).map_or(&[], |node| &node.logs))
                }
            }
        }
        visited
    }
}

/// The segments of the nodes on the way to a filter, beginning with that of the root.
fn path(filter: &str) -> impl Iterator<Item = &str> {
    std::iter::once(ROOT_SEGMENT).chain(filter.split('.'))
}

/// Returns a function that hashes the node in a slot.
fn rehash(secret: u64, nodes: &Table<Node>) -> impl Fn(&u32) -> u64 + '_ {
    move |slot| nodes.at(*slot).map_or(0, |node| hash(secret, &node.segment, node.parent.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::ClassId;
    use multibeam_wire::TopicFilter;
    use proptest::prelude::*;

    fn texts(segment: &'static str) -> impl Strategy<Value = String> {
        proptest::collection::vec(segment, 1..5).prop_map(|segments| segments.join("."))
    }

    proptest! {
        #[test]
        fn agrees_with_comparing_each_filter(
            filters in proptest::collection::btree_set((texts("[ab$*]"), any::<bool>(), 0u16..2), 0..40),
            removed in proptest::collection::vec(any::<bool>(), 40),
            topics in proptest::collection::vec(texts("[abc$]"), 1..20),
        ) {
            let partition = |index| PartitionId { class: ClassId(1), index };
            let text =
                |filter: &str, rest: bool| if rest { format!("{filter}.>") } else { filter.to_owned() };
            let filters: Vec<_> = filters
                .into_iter()
                .map(|(filter, rest, index)| (text(&filter, rest), partition(index)))
                .collect();
            let numbered = || (0..).zip(&filters);
            let mut index = FilterIndex::new(1);
            for (slot, (filter, partition)) in numbered() {
                index.insert(filter, *partition, slot);
            }
            for (slot, (filter, partition)) in numbered().filter(|(slot, _)| removed[*slot as usize]) {
                index.remove(filter, *partition, slot);
            }
            for topic in topics {
                let mut found = Vec::new();
                index.find(&topic, partition(1), &mut found);
                found.sort_unstable();
                let matches = |(at, (filter, in_partition)): (usize, &(String, PartitionId))| {
                    let is_listed = !removed[at] && *in_partition == partition(1);
                    (is_listed && TopicFilter::selects(filter, &topic)).then_some(at as u32)
                };
                let expected: Vec<u32> = filters.iter().enumerate().filter_map(matches).collect();
                prop_assert_eq!(found, expected);
            }
            for (slot, (filter, partition)) in numbered().filter(|(slot, _)| !removed[*slot as usize]) {
                index.remove(filter, *partition, slot);
            }
            prop_assert!(index.nodes.is_empty());
        }
    }
}
