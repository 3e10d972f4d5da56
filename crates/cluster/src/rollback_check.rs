//! Rollback check of a node: whether its disk still fits the cluster, as its peers tell it in each handshake.
//!
//! A disk can't tell that it was replaced by an earlier copy of itself. So each node counts the writes that
//! others rely on, reports the count before anything that depends on them, and its peers remember it
//! ([`WriteCounters`]).

use crate::metadata::ClusterMetadata;
use crate::placement::MEMBERS_MAX;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::link::{ClusterId, DiskId, Identity, Incarnation, KnownPeer, LinkWelcome};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of disks whose writes are remembered: one for each possible member, and as many for former
/// ones.
const DISKS_MAX: usize = 2 * MEMBERS_MAX;

/// The highest count of writes that each other node has reported for its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCounters {
    writes_by_disk: BTreeMap<DiskId, u64>,
}

impl WriteCounters {
    /// Records a count. When the table is full, disks that `metadata` does not know or has given up are
    /// evicted.
    pub fn record(&mut self, disk: DiskId, writes: u64, metadata: &ClusterMetadata) {
        if writes <= self.writes(disk) || mutations::on(Mutation::RollbackUnnoticed) {
            return;
        }
        if self.writes_by_disk.len() >= DISKS_MAX {
            self.writes_by_disk
                .retain(|disk, _| metadata.address_of(*disk).is_some() && !metadata.is_lost(*disk));
        }
        if self.writes_by_disk.len() < DISKS_MAX || self.writes_by_disk.contains_key(&disk) {
            self.writes_by_disk.insert(disk, writes);
        }
    }

    #[must_use]
    pub fn writes(&self, disk: DiskId) -> u64 {
        self.writes_by_disk.get(&disk).copied().unwrap_or(0)
    }

    /// What a node of the cluster `own` tells a peer that has dialled it. `None`: this node can't tell yet
    /// whether the peer has survived the recovery, since it still has the metadata from before.
    #[must_use]
    pub fn describe_dialler(
        &self,
        own: ClusterId,
        peer: &Identity,
        metadata: &ClusterMetadata,
    ) -> Option<KnownPeer> {
        let listed = metadata.listed(peer.node, peer.disk).find(|listed| listed.node == peer.node);
        let (disk, incarnation) = listed.map(|listed| (listed.disk, listed.incarnation)).unwrap_or_default();
        let is_survivor = if own.succeeds(peer.cluster) { metadata.has_survived(own, peer)? } else { false };
        let is_ignored = disk == peer.disk && mutations::on(Mutation::RollbackUnnoticed);
        let incarnation = if is_ignored { Incarnation::default() } else { incarnation };
        Some(KnownPeer { disk, incarnation, disk_writes: self.writes(peer.disk), is_survivor })
    }
}

/// What a node knows of itself when it gets a LINK_WELCOME.
#[derive(Clone, Copy, Debug)]
pub struct OwnState<'a> {
    pub identity: &'a Identity,
    pub metadata: &'a ClusterMetadata,
    pub disk_writes: u64,
    /// Whether the node is a voter according to its own log.
    pub is_voter: bool,
    pub has_lease: bool,
}

/// What a LINK_WELCOME means for the node that gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackCheck {
    /// Nothing; the usual checks decide about the connection.
    Unchanged,
    /// Its disk is an earlier state of one that the cluster knows. It has to start again with an empty one.
    RolledBack,
    /// Its node has joined before with another disk and this incarnation, which is not lower than its own: a
    /// clock was wrong then, or is now. It has to start again with a higher one.
    IncarnationTooLow(Incarnation),
    /// Its cluster was recovered with it. It takes the new cluster id and keeps its messages.
    Survivor(ClusterId),
    /// Its cluster was recovered without it, and it has no vote. It has to start again with an empty disk.
    LeftOut(ClusterId),
    /// Its cluster was recovered without it, and it is a voter. Its disk may have changes that the recovered
    /// cluster lacks, so an operator has to give it up.
    Superseded(ClusterId),
}

impl RollbackCheck {
    /// Compares what this node knows of itself with what a peer that it has dialled remembers of it.
    #[must_use]
    pub fn of(own: &OwnState<'_>, welcome: &LinkWelcome) -> Self {
        let Identity { cluster, disk, incarnation, .. } = *own.identity;
        let recorded = welcome.dialler;
        let theirs = welcome.identity.cluster;
        // The peer's cluster has come from this node's by a recovery from a lost quorum.
        if theirs.succeeds(cluster) {
            return match (recorded.is_survivor, own.is_voter, own.has_lease) {
                (true, _, false) => Self::Survivor(theirs),
                (_, true, _) => Self::Superseded(theirs),
                (_, false, false) => Self::LeftOut(theirs),
                // The lease ends when the voters learn of the recovery.
                (_, false, true) => Self::Unchanged,
            };
        }
        // A node of an unrelated cluster knows nothing about this disk. The handshake refuses it.
        if cluster != theirs && cluster != ClusterId::default() {
            return Self::Unchanged;
        }
        let is_same_disk = recorded.disk == disk;
        // Writes and incarnations only grow, so a peer can remember higher ones only if this disk has gone
        // back.
        if recorded.disk_writes > own.disk_writes || (is_same_disk && recorded.incarnation > incarnation) {
            return Self::RolledBack;
        }
        // A process that has been a member was replaced by a later one, and stays out.
        let was_member = own.metadata.address_of(disk).is_some() || own.metadata.is_lost(disk);
        if !is_same_disk && recorded.incarnation >= incarnation && !was_member {
            return Self::IncarnationTooLow(recorded.incarnation);
        }
        Self::Unchanged
    }

    /// The incarnation that keeps this node from joining, according to its own metadata. The join of an
    /// earlier process can be committed after the links of this one were established, so a LINK_WELCOME does
    /// not always show it.
    #[must_use]
    pub fn blocking_incarnation(own: &Identity, metadata: &ClusterMetadata) -> Option<Incarnation> {
        let was_member = metadata.address_of(own.disk).is_some() || metadata.is_lost(own.disk);
        let is_free = !was_member && !metadata.members().contains_key(&own.node);
        metadata.last_incarnation(own.node).filter(|last| is_free && *last > own.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::link::{Epoch, NodeId};

    const CLUSTER: ClusterId = ClusterId::new(0x1234 << 100);
    const DISK: DiskId = DiskId(7);

    fn identity(cluster: ClusterId) -> Identity {
        let node = NodeId(1);
        let incarnation = Incarnation(50);
        Identity { feature_level: 1, cluster, node, disk: DISK, incarnation, epoch: Epoch(0) }
    }

    /// The rollback check of a node with 20 writes.
    fn rollback_check(
        theirs: ClusterId,
        dialler: KnownPeer,
        is_voter: bool,
        has_lease: bool,
    ) -> RollbackCheck {
        let own = identity(CLUSTER);
        let metadata = ClusterMetadata::default();
        let own = OwnState { identity: &own, metadata: &metadata, disk_writes: 20, is_voter, has_lease };
        RollbackCheck::of(&own, &LinkWelcome { identity: identity(theirs), disk_writes: 0, dialler })
    }

    #[test]
    fn disk_is_rolled_back_if_the_cluster_knows_more_writes_or_a_later_start() {
        let of = |theirs, disk, incarnation, disk_writes| {
            let dialler =
                KnownPeer { disk, incarnation: Incarnation(incarnation), disk_writes, is_survivor: false };
            rollback_check(theirs, dialler, true, false)
        };
        assert_eq!(of(CLUSTER, DISK, 50, 20), RollbackCheck::Unchanged);
        assert_eq!(of(CLUSTER, DISK, 49, 21), RollbackCheck::RolledBack);
        assert_eq!(of(CLUSTER, DISK, 51, 0), RollbackCheck::RolledBack);
        assert_eq!(
            of(ClusterId::new(5), DISK, 51, 21),
            RollbackCheck::Unchanged,
            "another cluster has no say"
        );
        assert_eq!(of(CLUSTER, DiskId(8), 49, 0), RollbackCheck::Unchanged);
        assert_eq!(of(CLUSTER, DiskId(8), 50, 0), RollbackCheck::IncarnationTooLow(Incarnation(50)));
    }

    #[test]
    fn only_survivors_take_their_disks_into_a_recovered_cluster() {
        let later = CLUSTER.recovered(9);
        let of = |is_survivor, is_voter, has_lease| {
            rollback_check(later, KnownPeer { is_survivor, ..KnownPeer::default() }, is_voter, has_lease)
        };
        assert_eq!([of(true, true, false), of(true, false, false)], [RollbackCheck::Survivor(later); 2]);
        assert_eq!([of(false, true, false), of(true, true, true)], [RollbackCheck::Superseded(later); 2]);
        assert_eq!(
            [of(false, false, false), of(false, false, true)],
            [RollbackCheck::LeftOut(later), RollbackCheck::Unchanged]
        );
        let rival = CLUSTER.recovered(u64::MAX);
        assert!(later.recovered(1).succeeds(CLUSTER));
        assert!(!CLUSTER.succeeds(later));
        assert!(!rival.succeeds(later));
    }

    #[test]
    fn write_counters_keeps_the_highest_count_of_a_limited_number_of_disks() {
        let mut write_counters = WriteCounters::default();
        let metadata = ClusterMetadata::default();
        [5, 9, 7].into_iter().for_each(|writes| write_counters.record(DISK, writes, &metadata));
        assert_eq!(write_counters.writes(DISK), 9);
        (0..1000).for_each(|disk| write_counters.record(DiskId(disk), 1, &metadata));
        assert!(write_counters.writes_by_disk.len() <= DISKS_MAX);
        assert_eq!(write_counters.writes(DiskId(999)), 1);
    }
}
