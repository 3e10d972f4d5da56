//! Minimum vertex cover: the fewest nodes that touch every link of a graph.
//!
//! The search branches on the node with most links: either it is in the cover, or all its neighbours are
//! (Cygan et al., "Parameterized Algorithms", section 3.1).

use crate::placement::MEMBERS_MAX;
use multibeam_wire::link::NodeId;
use std::collections::BTreeSet;

/// Maximum number of covers that are compared. The problem is NP-hard, but the first cover is the greedy one,
/// and the graphs of real faults have few others that are as small.
const COVERS_MAX: u32 = 64;

/// Maximum number of search steps, each of which visits all nodes.
const STEPS_MAX: u32 = 10_000;

/// A set of nodes, with a bit for each index in [`Graph::nodes`].
type Set = u128;

// A set must have a bit for each member, and one for a controller that is not a member.
const _: () = assert!(MEMBERS_MAX < Set::BITS as usize);

/// An undirected graph. A node may be linked with itself, and is in every cover then.
#[derive(Debug)]
pub(super) struct Graph {
    nodes: Vec<NodeId>,
    neighbours: Vec<Set>,
}

struct Search<'a, F, C> {
    graph: &'a Graph,
    cost: F,
    /// The size, the cost and the nodes of the best cover so far. Tuples compare in that order.
    best: Option<(u32, C, Set)>,
    steps: u32,
    covers: u32,
}

impl Graph {
    pub(super) fn new(links: &BTreeSet<(NodeId, NodeId)>) -> Self {
        let nodes: BTreeSet<NodeId> = links.iter().copied().flat_map(<[NodeId; 2]>::from).collect();
        let mut graph = Self { neighbours: vec![0; nodes.len()], nodes: nodes.into_iter().collect() };
        for &(a, b) in links {
            for (from, to) in [(a, b), (b, a)] {
                let at = graph.nodes.partition_point(|node| *node < from);
                let to = graph.set_of(&[to]);
                graph.neighbours[at] |= to;
            }
        }
        graph
    }

    pub(super) fn neighbours(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.binary_search(&node).map_or(Vec::new(), |at| self.nodes_of(self.neighbours[at]))
    }

    /// A smallest cover that contains the nodes of `forced` that have links; of several, the one with the
    /// lowest cost.
    pub(super) fn cover<C: Ord>(&self, forced: &[NodeId], cost: impl Fn(&[NodeId]) -> C) -> Vec<NodeId> {
        let loops = (0..self.nodes.len()).fold(0, |set, at| set | (self.neighbours[at] & (1 << at)));
        let mut search = Search { graph: self, cost, best: None, steps: 0, covers: 0 };
        search.extend(self.set_of(forced) | loops);
        search.best.map_or(Vec::new(), |(_, _, cover)| self.nodes_of(cover))
    }

    fn set_of(&self, nodes: &[NodeId]) -> Set {
        nodes.iter().filter_map(|node| self.nodes.binary_search(node).ok()).fold(0, |set, at| set | (1 << at))
    }

    fn nodes_of(&self, set: Set) -> Vec<NodeId> {
        (0..self.nodes.len()).filter(|at| set & (1 << at) != 0).map(|at| self.nodes[at]).collect()
    }
}

impl<F: Fn(&[NodeId]) -> C, C: Ord> Search<'_, F, C> {
    /// Tries the covers that contain `chosen`.
    fn extend(&mut self, chosen: Set) {
        let size = chosen.count_ones();
        self.steps += 1;
        let is_exhausted = self.steps > STEPS_MAX || self.covers >= COVERS_MAX;
        // The limits apply only once there is a cover, so that the search always has a result.
        if self.best.as_ref().is_some_and(|(smallest, ..)| size > *smallest || is_exhausted) {
            return;
        }
        let open = self.graph.neighbours.iter().enumerate().filter(|(at, _)| chosen & (1 << at) == 0);
        let open = open.map(|(at, neighbours)| (at, neighbours & !chosen)).filter(|(_, rest)| *rest != 0);
        if let Some((at, neighbours)) = open.max_by_key(|(_, rest)| rest.count_ones()) {
            self.extend(chosen | (1 << at));
            self.extend(chosen | neighbours);
            return;
        }
        self.covers += 1;
        let found = (size, (self.cost)(&self.graph.nodes_of(chosen)), chosen);
        if self.best.as_ref().is_none_or(|best| found < *best) {
            self.best = Some(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The reference tries every set of seven nodes. The cost of a set is the sum of its ids.
        #[test]
        fn cover_is_the_cheapest_of_the_smallest(
            links in proptest::collection::btree_set((0..7_u64, 0..7_u64), 1..12)
        ) {
            let covers = |set: &Vec<u64>| links.iter().all(|(a, b)| set.contains(a) || set.contains(b));
            let sets = (0..128)
                .map(|bits| (0..7).filter(|node| bits & (1 << node) != 0).collect::<Vec<u64>>());
            let rank = |set: &Vec<u64>| (set.len(), set.iter().sum::<u64>());
            let expected = sets.filter(covers).map(|set| rank(&set)).min();
            let graph = Graph::new(&links.iter().map(|(a, b)| (NodeId(*a), NodeId(*b))).collect());
            let found = graph.cover(&[], |nodes| nodes.iter().map(|node| node.0).sum::<u64>());
            let found: Vec<u64> = found.iter().map(|node| node.0).collect();
            prop_assert!(covers(&found));
            prop_assert_eq!(Some(rank(&found)), expected);
        }
    }

    #[test]
    fn smaller_side_of_a_large_split_is_the_cover() {
        let links = (0..40).flat_map(|a| (40..100).map(move |b| (NodeId(a), NodeId(b)))).collect();
        assert_eq!(Graph::new(&links).cover(&[], |_| ()), (0..40).map(NodeId).collect::<Vec<_>>());
    }
}
