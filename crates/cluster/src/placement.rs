//! Placement: consistent hashing of partitions over members; a pure function, the same on every machine.
//!
//! It gives the order in which nodes are preferred for the replicas of a partition; [`super::Assignment`]
//! chooses among them.
//!
//! `consistent_hash_ring` does the hashing. This wrapper adds what a cluster needs: a hash that does not
//! depend on the byte order of the machine or the version of Rust, more virtual nodes, and a check for weight
//! 0, with which the ring would search forever.

use consistent_hash_ring::{Ring, RingBuilder};
use multibeam_model::class::{PartitionId, stable_hash};
use multibeam_wire::link::NodeId;
use std::hash::{BuildHasher, Hash, Hasher};

/// Virtual nodes per unit of weight. With 128, the shares of members of equal weight vary by 4 to 9 %, which
/// is less than the random variation with a few hundred partitions per node.
const VNODES: usize = 128;

/// Maximum number of virtual nodes of all members: as many as a hundred members of weight 1 have. The time to
/// build a ring grows with the square of this number, and the controller builds one between two heartbeats
/// whenever members change.
const VNODES_MAX: usize = VNODES * MEMBERS_MAX;

/// Most members of a cluster.
pub const MEMBERS_MAX: usize = 100;

/// Highest weight: such a member gets 8 times as many partitions as one of weight 1.
pub const WEIGHT_MAX: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("node {:016x} has weight 0; leave out nodes that take no partitions", .0.0)]
    NoWeight(NodeId),
    #[error("node {id:016x} has weight {1}; the maximum is {WEIGHT_MAX}", id = .0.0)]
    TooHeavy(NodeId, u8),
    #[error("duplicate node {:016x}", .0.0)]
    Duplicate(NodeId),
    #[error("{0} nodes; the maximum is {MEMBERS_MAX}")]
    TooMany(usize),
}

/// See the module's documentation.
#[derive(Clone)]
pub struct Placement {
    ring: Ring<NodeId, Stable>,
}

impl Placement {
    /// The placement among members with their weights; their order does not matter. Takes 0.1 s at most: if
    /// the weights add up to more than [`MEMBERS_MAX`], a unit of weight has fewer virtual nodes.
    ///
    /// # Errors
    /// A weight is out of range, or there are too many or duplicate members.
    pub fn among(members: &[(NodeId, u8)]) -> Result<Self, PlacementError> {
        if members.len() > MEMBERS_MAX {
            return Err(PlacementError::TooMany(members.len()));
        }
        let mut sorted = members.to_vec();
        sorted.sort_unstable();
        if let Some(pair) = sorted.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(PlacementError::Duplicate(pair[0].0));
        }
        let units = sorted.iter().map(|(_, weight)| usize::from(*weight)).sum::<usize>().max(1);
        let vnodes = VNODES.min(VNODES_MAX / units);
        let mut builder = RingBuilder::new(Stable);
        for (node, weight) in sorted {
            if weight == 0 {
                return Err(PlacementError::NoWeight(node));
            }
            if weight > WEIGHT_MAX {
                return Err(PlacementError::TooHeavy(node, weight));
            }
            builder = builder.weighted_node(node, vnodes * usize::from(weight));
        }
        Ok(Self { ring: builder.build() })
    }

    /// All members in order of preference for a partition: the first should lead, the next ones should have
    /// replicas.
    pub fn preferred_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.ring.replicas(Key { partition }).copied()
    }
}

impl std::fmt::Debug for Placement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Placement").field("members", &self.ring.len()).finish_non_exhaustive()
    }
}

/// A partition as it is hashed. The prefix keeps it apart from a member with the same number.
struct Key {
    partition: PartitionId,
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(b"partition");
        state.write(&self.partition.number().to_le_bytes());
    }
}

/// Hashes numbers as little-endian bytes.
#[derive(Clone, Copy, Debug)]
struct Stable;

impl BuildHasher for Stable {
    type Hasher = StableHasher;

    fn build_hasher(&self) -> StableHasher {
        StableHasher { input: [0; HASH_INPUT_BYTES_MAX], len: 0 }
    }
}

/// The ring hashes a [`Key`], or a node id with the number of a virtual node.
const HASH_INPUT_BYTES_MAX: usize = 16;

/// Collects its input, because [`stable_hash`] takes all of it at once.
struct StableHasher {
    input: [u8; HASH_INPUT_BYTES_MAX],
    len: usize,
}

impl Hasher for StableHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.input[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    fn write_u64(&mut self, number: u64) {
        self.write(&number.to_le_bytes());
    }

    fn finish(&self) -> u64 {
        stable_hash(&self.input[..self.len])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::ClassId;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn partition(number: u16) -> PartitionId {
        PartitionId { class: ClassId(number >> 8), index: number & 0xff }
    }

    fn of(members: &[(u64, u8)]) -> Placement {
        let members: Vec<_> = members.iter().map(|(id, weight)| (NodeId(*id), *weight)).collect();
        Placement::among(&members).unwrap()
    }

    fn preferred(placement: &Placement, number: u16, replicas: usize) -> Vec<u64> {
        placement.preferred_nodes(partition(number)).take(replicas).map(|node| node.0).collect()
    }

    /// If this changes, an upgrade moves all partitions of a cluster.
    #[test]
    fn placement_is_the_same_in_every_release() {
        let placement = of(&[(1, 1), (2, 1), (3, 2), (0xdead_beef, 1), (u64::MAX, 3)]);
        let mut table = Vec::new();
        for number in 0..4096 {
            for node in placement.preferred_nodes(partition(number)).take(3) {
                table.extend(node.0.to_le_bytes());
            }
        }
        assert_eq!(stable_hash(&table), 0x9390_0d91_ee1e_0c6a);
        assert_eq!(preferred(&placement, 0, 3), [3, 1, u64::MAX]);
    }

    #[test]
    fn invalid_members_are_rejected() {
        let placement = |members: &[(NodeId, u8)]| Placement::among(members).map(|_| ()).unwrap_err();
        assert_eq!(placement(&[(NodeId(1), 0)]), PlacementError::NoWeight(NodeId(1)));
        assert_eq!(placement(&[(NodeId(1), 9)]), PlacementError::TooHeavy(NodeId(1), 9));
        assert_eq!(placement(&[(NodeId(1), 1), (NodeId(1), 2)]), PlacementError::Duplicate(NodeId(1)));
        let many: Vec<_> = (0..101).map(|id| (NodeId(id), 1)).collect();
        assert_eq!(placement(&many), PlacementError::TooMany(101));
        assert_eq!(
            PlacementError::NoWeight(NodeId(7)).to_string(),
            "node 0000000000000007 has weight 0; leave out nodes that take no partitions"
        );
    }

    #[test]
    fn placement_without_members_is_empty() {
        assert_eq!(of(&[]).preferred_nodes(partition(3)).next(), None);
    }

    #[test]
    fn number_of_virtual_nodes_is_limited() {
        for (members, weight, points) in
            [(100, 1, 12_800), (100, 8, 12_800), (60, 2, 12_720), (30, 8, 12_720), (3, 8, 3072)]
        {
            let placement = of(&(0..members).map(|id| (id, weight)).collect::<Vec<_>>());
            assert_eq!(placement.ring.vnodes(), points, "{members} of weight {weight}");
        }
    }

    #[test]
    fn partitions_are_proportional_to_weight() {
        let placement = of(&[(11, 1), (12, 1), (13, 2)]);
        let heavy = (0..4096).filter(|number| preferred(&placement, *number, 1) == [13]).count();
        assert!((1840..2250).contains(&heavy), "{heavy} of 4096, where 2048 would be half");
    }

    fn members() -> impl Strategy<Value = Vec<(u64, u8)>> {
        proptest::collection::btree_map(any::<u64>(), 1u8..3, 1..9)
            .prop_map(|members| members.into_iter().collect())
    }

    proptest! {
        #[test]
        fn each_partition_prefers_all_members_once_in_any_input_order(
            members in members(),
            number in 0u16..4096
        ) {
            let placement = of(&members);
            let reversed = of(&members.iter().rev().copied().collect::<Vec<_>>());
            let all = preferred(&placement, number, usize::MAX);
            prop_assert_eq!(&all, &preferred(&reversed, number, usize::MAX));
            let distinct: BTreeSet<u64> = all.iter().copied().collect();
            prop_assert_eq!(distinct, members.iter().map(|(id, _)| *id).collect());
            prop_assert_eq!(all.len(), members.len());
        }

        /// Only the replicas of a member that leaves are placed anew.
        #[test]
        fn replicas_on_remaining_members_stay(members in members(), leaver in any::<prop::sample::Index>()) {
            prop_assume!(members.len() > 3);
            let mut rest = members.clone();
            let (left, _) = rest.remove(leaver.index(members.len()));
            let before = of(&members);
            let after = of(&rest);
            for number in 0..256 {
                let before = preferred(&before, number, 3);
                let after = preferred(&after, number, 3);
                let stayed: Vec<u64> = before.iter().copied().filter(|node| *node != left).collect();
                prop_assert!(stayed.iter().all(|node| after.contains(node)), "{before:?} became {after:?}");
                if stayed.len() == before.len() {
                    prop_assert_eq!(before, after);
                }
            }
        }
    }
}
