//! Zones: reorders nodes round-robin by zone, so that each zone is used once before any zone is used twice.

use multibeam_wire::link::NodeId;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The zone of each node. All nodes without one count as one zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Zones {
    /// Index into `sizes`.
    of_node: BTreeMap<NodeId, usize>,
    /// Number of nodes in each zone.
    sizes: Vec<usize>,
}

impl Zones {
    pub(super) fn new<'a>(nodes: impl Iterator<Item = (NodeId, &'a str)>) -> Self {
        let mut zones = Self::default();
        let mut indexes = BTreeMap::new();
        for (node, name) in nodes {
            let index = *indexes.entry(name).or_insert(zones.sizes.len());
            zones.sizes.resize(indexes.len(), 0);
            zones.sizes[index] += 1;
            zones.of_node.insert(node, index);
        }
        zones
    }

    /// Takes the first node of each zone in `order`, then the second of each, and so on. `order` names no
    /// node twice, and is read only as far as needed.
    pub(super) fn spread(&self, order: impl Iterator<Item = NodeId>) -> impl Iterator<Item = NodeId> {
        let mut order = order.fuse();
        let mut taken: SmallVec<usize, 4> = std::iter::repeat_n(0, self.sizes.len()).collect();
        let mut skipped = Vec::new();
        std::iter::from_fn(move || {
            // A zone is due if no other zone that has nodes left has been used less often.
            let unfinished = taken.iter().zip(&self.sizes).filter(|(taken, size)| taken < size);
            let round = unfinished.map(|(taken, _)| *taken).min()?;
            let is_due = |node: &NodeId| taken[self.of_node[node]] == round;
            let node = match skipped.iter().position(is_due) {
                Some(at) => skipped.remove(at),
                None => loop {
                    let Some(node) = order.next() else {
                        // The order lacks the remaining nodes of the zones that are due.
                        let at = (0..skipped.len()).min_by_key(|at| taken[self.of_node[&skipped[*at]]])?;
                        break skipped.remove(at);
                    };
                    if is_due(&node) {
                        break node;
                    }
                    skipped.push(node);
                },
            };
            taken[self.of_node[&node]] += 1;
            Some(node)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_are_used_round_robin_until_each_has_no_nodes_left() {
        let spread = |zones: [&str; 6]| {
            let nodes = || (0..6).map(NodeId);
            Zones::new(nodes().zip(zones)).spread(nodes()).map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(spread(["a", "a", "a", "b", "c", "b"]), [0, 3, 4, 1, 5, 2]);
        assert_eq!(spread([""; 6]), [0, 1, 2, 3, 4, 5]);
        let zones = Zones::new((0..).map(NodeId).zip(["a", "a", "a", "b", "b", "c"]));
        assert!(zones.spread((0..5).map(NodeId)).eq([0, 3, 1, 4, 2].map(NodeId)), "without the last zone");
    }
}
