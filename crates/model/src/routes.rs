//! Routes: what the cluster metadata says about each partition, as one immutable snapshot for all shards.

use crate::ancestors::Ancestors;
use crate::class::{ClassSet, PartitionId, PlanId};
use crate::ids::Replica;
use multibeam_token::Revocations;
use multibeam_wire::limits::{ADDRESS_BYTES_MAX, ADDRESSES_MAX};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Position};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How far a parent has come in a pending change of the classes, according to its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum SplitStage {
    /// Its replicas are filling its children. The state of a partition that is no parent says so too.
    #[default]
    Copying,
    /// The children have almost caught up on all in-sync replicas.
    Near,
    /// The log ends at this offset, and all in-sync replicas have their children complete up to it. The
    /// leader appends nothing until the partition state has changed again (G4).
    Sealed(Offset),
}

/// What the cluster metadata says about a parent in a pending change of the classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SplitInfo {
    pub plan: PlanId,
    pub stage: SplitStage,
    /// Whether all parents are near or sealed, so that a seal is likely to be followed by the switch.
    pub is_switch_near: bool,
}

/// What the cluster metadata says about a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PartitionInfo {
    pub generation: Generation,
    /// Increases with each change of the partition state.
    pub partition_epoch: u64,
    /// Identifies the current leadership, and increases with each new one.
    pub leader_epoch: u64,
    pub leader: Option<NodeId>,
    /// Replicas that have every acknowledged message, sorted by node.
    pub in_sync: Vec<Replica>,
    /// The replicas in `in_sync` that are currently not members of the cluster.
    pub absent: Vec<Replica>,
    /// The replicas in `in_sync` whose nodes are stopping, and are expected back.
    pub stopping: Vec<Replica>,
    /// The replicas that the partition should have, with the preferred leader first. All are members of the
    /// cluster.
    pub placed: Vec<Replica>,
    /// No publish is acknowledged while the in-sync set is smaller than this.
    pub min_in_sync: usize,
    /// Whether `min_in_sync` would be higher if the partition state were written now. The leader then
    /// proposes the same set again.
    pub is_outdated: bool,
    /// Whether the partition has had an earlier generation, whose messages are lost.
    pub is_renewed: bool,
    /// The number of replicas in `in_sync` that are lost for good.
    pub dead: usize,
    /// Whether this node should have no replica, and all nodes that should are in sync.
    pub is_elsewhere: bool,
    /// Whether the only in-sync replica keeps the log that it has from an earlier generation (D19).
    pub keeps_log: bool,
    /// The lowest epoch with which the tail of that log has the messages that `ancestors` counts as
    /// committed. `None` if no tail can be trusted to have them.
    pub kept_tail_epoch: Option<u64>,
    pub ancestors: Ancestors,
    /// The process of this node that was a member before this one, if it had the same store (D18).
    pub predecessor: Option<multibeam_wire::link::Incarnation>,
    /// Set if the partition gives topics away in a pending change of the classes.
    pub split: Option<SplitInfo>,
}

impl PartitionInfo {
    /// The stage in its partition state, which is `Copying` unless it is a parent.
    pub fn stage(&self) -> SplitStage {
        self.split.map_or(SplitStage::Copying, |split| split.stage)
    }

    /// Whether enough of the in-sync replicas are members of the cluster to acknowledge a publish.
    pub const fn has_enough_replicas(&self) -> bool {
        self.in_sync.len() - self.absent.len() >= self.min_in_sync
    }
}

impl PartitionInfo {
    /// A partition with two replicas, both in sync and required. The first one leads. For tests.
    pub fn of_two(in_sync: [Replica; 2]) -> Self {
        Self {
            generation: Generation(1),
            partition_epoch: 1,
            leader_epoch: 1,
            leader: Some(in_sync[0].node),
            in_sync: in_sync.into(),
            min_in_sync: 2,
            ..Self::default()
        }
    }
}

/// One period in which a node is a member of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Membership {
    pub node: NodeId,
    /// The epoch in which it has joined.
    pub joined: u64,
}

/// A change of the partition state, for the controller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    /// The change applies only if the partition state still has this `partition_epoch`.
    pub if_epoch: u64,
    /// The proposer, or the replica that it hands its leadership to.
    pub leader: NodeId,
    pub in_sync: Vec<Replica>,
    /// It counts only for a parent, and only if the leader and the in-sync set stay as they are.
    pub split: SplitStage,
}

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Routes {
    /// This process.
    pub own: Replica,
    /// Epoch of the metadata.
    pub epoch: u64,
    /// Tells this cluster from any other, for the store.
    pub origin: u64,
    /// Set for a node without a cluster, which leads all partitions: their generation.
    alone: Option<Generation>,
    /// `None` until the cluster has set its classes. Until then, the node's configuration applies.
    pub classes: Option<Arc<ClassSet>>,
    pub revoked: Arc<Revocations>,
    /// Ordered by node.
    pub members: Vec<Replica>,
    /// The epoch in which each member has joined. It differs each time that a node joins.
    pub joined: BTreeMap<NodeId, u64>,
    /// Former members, each with the epoch in which it was removed.
    pub removed: BTreeMap<Replica, u64>,
    /// The time that the voters agree on minus the monotonic clock of this node, in milliseconds. It is
    /// accurate to about a second.
    pub agreed_offset_ms: Option<i64>,
    /// A standalone node admits no clients until it has switched to the classes of its configuration. They
    /// could otherwise get acknowledgements from memory for topics that the operator has put on disk.
    pub awaits_classes: bool,
    /// Whether all nodes know patches of owned values, which they do from feature level 2 on.
    pub allows_patches: bool,
    partitions: BTreeMap<PartitionId, PartitionInfo>,
    /// Client addresses of other nodes.
    others: Vec<SmolStr>,
}

impl Routes {
    #[must_use]
    pub fn new(
        own: Replica,
        epoch: u64,
        classes: Option<Arc<ClassSet>>,
        partitions: BTreeMap<PartitionId, PartitionInfo>,
    ) -> Self {
        Self { own, epoch, classes, partitions, ..Self::default() }
    }

    /// Adds the client addresses of other nodes, in the order in which clients should try them.
    #[must_use]
    pub fn with_others(self, addresses: impl Iterator<Item = SmolStr>) -> Self {
        // They are sent to clients in one frame, which has these limits.
        let others = addresses.filter(|address| address.len() <= ADDRESS_BYTES_MAX).take(ADDRESSES_MAX);
        Self { others: others.collect(), ..self }
    }

    pub fn others(&self) -> SmallVec<&str, ADDRESSES_MAX> {
        self.others.iter().map(SmolStr::as_str).collect()
    }

    /// Routes of a node that leads all partitions, without other replicas.
    #[must_use]
    pub fn alone(own: Replica, generation: Generation) -> Self {
        let routes = Self::new(own, generation.0, None, BTreeMap::new());
        Self {
            alone: Some(generation),
            allows_patches: true,
            members: vec![own],
            joined: [(own.node, generation.0)].into(),
            ..routes
        }
    }

    /// The [version](ClassSet::version) of their classes.
    pub fn classes_version(&self) -> u32 {
        self.classes.as_ref().map_or(0, |classes| classes.version())
    }

    /// Whether these routes have overtaken the `other` ones. That takes a switch of the classes, which a
    /// shard may learn from another shard while earlier routes of the runtime are still on their way.
    pub fn have_overtaken(&self, other: &Self) -> bool {
        self.epoch > other.epoch && self.classes_version() >= other.classes_version().max(1)
    }

    pub fn is_member(&self, node: Replica) -> bool {
        self.members.binary_search(&node).is_ok()
    }

    /// The membership of this node, while it is a member.
    pub fn own_membership(&self) -> Option<Membership> {
        let joined = self.joined.get(&self.own.node).filter(|_| self.is_member(self.own));
        joined.map(|joined| Membership { node: self.own.node, joined: *joined })
    }

    /// Whether a membership has ended. Routes that are older than it can't tell.
    pub fn has_ended(&self, Membership { node, joined }: Membership) -> bool {
        self.epoch >= joined && self.joined.get(&node) != Some(&joined)
    }

    /// The node that leads a partition, if any does.
    pub fn leader(&self, id: PartitionId) -> Option<NodeId> {
        if self.alone.is_some() { Some(self.own.node) } else { self.partitions.get(&id)?.leader }
    }

    /// The `leader_epoch` of a partition, while it has a leader.
    pub fn leader_epoch(&self, id: PartitionId) -> Option<u64> {
        if self.alone.is_some() {
            return Some(1);
        }
        self.partitions.get(&id).filter(|record| record.leader.is_some()).map(|record| record.leader_epoch)
    }

    /// The state of a partition in a cluster.
    pub fn record(&self, id: PartitionId) -> Option<&PartitionInfo> {
        self.partitions.get(&id)
    }

    /// Moves a position from an earlier generation to the present one, as far as their logs agree (D21).
    /// Other positions stay as they are.
    pub fn continued(&self, id: PartitionId, position: Position) -> Position {
        let Some(record) = self.record(id) else { return position };
        let offset = record.ancestors.common_offset(position.generation).min(position.offset);
        // Without a common part the position keeps its generation, so that its subscriber is told of the
        // change by a gap.
        if offset.0 > 0 { Position { generation: record.generation, offset } } else { position }
    }

    /// The states of all partitions.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, &PartitionInfo)> {
        self.partitions.iter().map(|(id, info)| (*id, info))
    }

    /// Ids of all partitions whose state is known.
    pub fn ids(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.keys().copied()
    }

    /// The state of a partition. A partition without a state gets a default one, which has no leader.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> PartitionInfo {
        if let Some(generation) = self.alone {
            return PartitionInfo {
                generation,
                partition_epoch: 1,
                leader_epoch: 1,
                leader: Some(self.own.node),
                in_sync: vec![self.own],
                absent: Vec::new(),
                placed: vec![self.own],
                min_in_sync: 1,
                ..PartitionInfo::default()
            };
        }
        self.partitions.get(&id).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_do_not_fit_into_a_frame_are_left_out() {
        let mut addresses = vec!["x".repeat(ADDRESS_BYTES_MAX + 1)];
        addresses.extend((0..=ADDRESSES_MAX).map(|n| format!("n{n}:1")));
        let routes = Routes::default().with_others(addresses.iter().map(SmolStr::new));
        assert_eq!(routes.others()[..], addresses[1..=ADDRESSES_MAX]);
    }
}
