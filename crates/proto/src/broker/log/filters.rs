//! Index of filters: finds all filters that match a topic without comparing it with each of them.
//!
//! ```text
//!   alarm.*, alarm.>, *.fire        root ─ alarm ─┬─ *     [alarm.*]
//!                                     │           └ rest   [alarm.>]
//!                                     └─ * ── fire         [*.fire]
//! ```

use crate::broker::base::LogSlot;
use crate::class::PartitionId;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::str::Split;

/// Topic logs of filters by text and partition.
#[derive(Debug, Default)]
pub(crate) struct FilterIndex {
    root: Node,
}

/// A node of the trie, for all filters that begin with the same segments.
#[derive(Debug, Default)]
struct Node {
    segments: BTreeMap<SmolStr, Node>,
    /// Filters that continue with `*`.
    any: Option<Box<Node>>,
    /// Filters that end here, in order of their partitions: partition and slot of the topic log.
    here: Vec<(PartitionId, LogSlot)>,
    /// Filters that end with `>` after this segment.
    rest: Vec<(PartitionId, LogSlot)>,
}

impl FilterIndex {
    pub(crate) fn insert(&mut self, filter: &str, partition: PartitionId, slot: LogSlot) {
        let mut node = &mut self.root;
        for segment in filter.split('.') {
            node = match segment {
                ">" => return add(&mut node.rest, partition, slot),
                "*" => node.any.get_or_insert_default(),
                _ => node.segments.entry(SmolStr::new(segment)).or_default(),
            };
        }
        add(&mut node.here, partition, slot);
    }

    pub(crate) fn remove(&mut self, filter: &str, partition: PartitionId) {
        self.root.remove(filter.split('.'), partition);
    }

    /// Appends the topic logs of all filters that match `topic` in its partition. Returns the number of nodes
    /// visited.
    pub(crate) fn find(&self, topic: &str, partition: PartitionId, found: &mut Vec<LogSlot>) -> u32 {
        if self.root.is_empty() { 0 } else { self.root.find(topic.split('.'), partition, found) }
    }
}

fn add(logs: &mut Vec<(PartitionId, LogSlot)>, partition: PartitionId, slot: LogSlot) {
    let at = logs.partition_point(|(other, _)| *other < partition);
    debug_assert!(logs.get(at).is_none_or(|(other, _)| *other != partition), "{partition:?} has two logs");
    logs.insert(at, (partition, slot));
}

fn find_in(logs: &[(PartitionId, LogSlot)], partition: PartitionId, found: &mut Vec<LogSlot>) {
    if let Ok(at) = logs.binary_search_by_key(&partition, |(other, _)| *other) {
        found.push(logs[at].1);
    }
}

impl Node {
    fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.any.is_none() && self.here.is_empty() && self.rest.is_empty()
    }

    fn find(&self, mut segments: Split<'_, char>, partition: PartitionId, found: &mut Vec<LogSlot>) -> u32 {
        let Some(segment) = segments.next() else {
            find_in(&self.here, partition, found);
            return 1;
        };
        find_in(&self.rest, partition, found);
        let exact =
            self.segments.get(segment).map_or(0, |node| node.find(segments.clone(), partition, found));
        let any = self.any.as_ref().map_or(0, |node| node.find(segments, partition, found));
        1 + exact + any
    }

    fn remove(&mut self, mut segments: Split<'_, char>, partition: PartitionId) {
        let is_other = |(other, _): &(PartitionId, LogSlot)| *other != partition;
        match segments.next() {
            None => self.here.retain(is_other),
            Some(">") => self.rest.retain(is_other),
            Some("*") => {
                if let Some(node) = &mut self.any {
                    node.remove(segments, partition);
                }
                self.any.take_if(|node| node.is_empty());
            }
            Some(segment) => {
                let Some(node) = self.segments.get_mut(segment) else { return };
                node.remove(segments, partition);
                if node.is_empty() {
                    self.segments.remove(segment);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::ClassId;
    use multibeam_wire::TopicFilter;
    use proptest::prelude::*;

    fn texts(segment: &'static str) -> impl Strategy<Value = String> {
        proptest::collection::vec(segment, 1..5).prop_map(|segments| segments.join("."))
    }

    proptest! {
        #[test]
        fn agrees_with_comparing_each_filter(
            filters in proptest::collection::btree_set((texts("[ab*]"), any::<bool>(), 0u16..2), 0..40),
            removed in proptest::collection::vec(any::<bool>(), 40),
            topics in proptest::collection::vec(texts("[abc]"), 1..20),
        ) {
            let partition = |index| PartitionId { class: ClassId(1), index };
            let text = |filter: &str, rest: bool| if rest { format!("{filter}.>") } else { filter.to_owned() };
            let filters: Vec<_> =
                filters.into_iter().map(|(filter, rest, index)| (text(&filter, rest), partition(index))).collect();
            let mut index = FilterIndex::default();
            for (slot, (filter, partition)) in (0..).zip(&filters) {
                index.insert(filter, *partition, slot);
            }
            for ((filter, partition), _) in filters.iter().zip(&removed).filter(|(_, removed)| **removed) {
                index.remove(filter, *partition);
            }
            for topic in topics {
                let mut found = Vec::new();
                index.find(&topic, partition(1), &mut found);
                found.sort_unstable();
                let matches = |(at, (filter, in_partition)): (usize, &(String, PartitionId))| {
                    let same = !removed[at] && *in_partition == partition(1) && TopicFilter::matches(filter, &topic);
                    same.then_some(at as u32)
                };
                let expected: Vec<u32> = filters.iter().enumerate().filter_map(matches).collect();
                prop_assert_eq!(found, expected);
            }
            for (filter, partition) in &filters {
                index.remove(filter, *partition);
            }
            prop_assert!(index.root.is_empty());
        }
    }
}
