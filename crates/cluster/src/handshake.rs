//! Handshake between nodes: decides from the ids of both sides whether they talk to each other.
//!
//! Both sides check before any message of the Raft group passes.

use crate::metadata::ClusterMetadata;
use multibeam_wire::link::{ClusterId, Identity, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeVerdict {
    Accepted,
    /// This node has no cluster yet and takes the peer's cluster id, which must be durable before the
    /// connection is used.
    Adopt(ClusterId),
    Refused(RefusedPeer),
}

/// Why a peer is refused.
///
/// Both sides show the message, so it must read the same from either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum RefusedPeer {
    #[error(
        "the nodes belong to different clusters, {:032x} and {:032x}; check the address and both data \
         directories",
        .theirs.0, .ours.0
    )]
    OtherCluster { theirs: ClusterId, ours: ClusterId },
    #[error("a node connected to itself")]
    SelfConnection,
    /// This node has no cluster, and its configuration does not name the peer's address.
    #[error(
        "a new node accepts only peers that are listed in its cluster.initial_voters or cluster.join; add \
         the other node's address there"
    )]
    NotConfigured,
    #[error(
        "two running nodes have the same name (node id {:016x}); give each node its own name and an empty \
         data directory",
        .0.0
    )]
    DuplicateNodeId(NodeId),
    #[error(
        "the name of node {id:016x} is still taken by a node with another disk and address; if that is \
         gone, run 'multibeam cluster remove {id:016x}'",
        id = .0.0
    )]
    NameTaken(NodeId),
    #[error(
        "the nodes have different values of cluster.cluster_name; check the address and both configurations"
    )]
    OtherClusterName,
    #[error(
        "two nodes have the same disk id, because a data directory was copied; start one of them with an \
         empty data directory"
    )]
    DuplicateDiskId,
    #[error(
        "the cluster knows a newer process of node {:016x}; if two processes have the same name, stop one \
         of them",
        .0.0
    )]
    StaleIncarnation(NodeId),
    #[error(
        "the cluster was recovered after losing its quorum, and one node still has the old cluster id; \
         that node's log says whether it rejoins by itself or needs an empty data directory"
    )]
    Recovered,
    #[error(
        "the data directory of node {:016x} was rolled back to an earlier state; that node clears it and \
         rejoins by itself",
        .0.0
    )]
    RolledBack(NodeId),
}

/// Checks the handshake of a peer. `invited`: the configuration of this node names the peer's address.
/// Without that condition, a node without a cluster would join the first one that connects to it.
#[must_use]
pub fn check_peer(
    own: &Identity,
    peer: &Identity,
    invited: bool,
    metadata: &ClusterMetadata,
) -> HandshakeVerdict {
    if (peer.node, peer.disk, peer.incarnation) == (own.node, own.disk, own.incarnation) {
        return HandshakeVerdict::Refused(RefusedPeer::SelfConnection);
    }
    // The former majority of a recovered cluster may still run, and its log must not mix with the new one.
    if own.cluster.succeeds(peer.cluster) || peer.cluster.succeeds(own.cluster) {
        return HandshakeVerdict::Refused(RefusedPeer::Recovered);
    }
    let none = ClusterId::default();
    if own.cluster != none && peer.cluster != none && own.cluster != peer.cluster {
        let theirs = peer.cluster;
        let ours = own.cluster;
        return HandshakeVerdict::Refused(RefusedPeer::OtherCluster { theirs, ours });
    }
    if peer.disk == own.disk {
        return HandshakeVerdict::Refused(RefusedPeer::DuplicateDiskId);
    }
    if peer.node == own.node {
        return HandshakeVerdict::Refused(RefusedPeer::DuplicateNodeId(own.node));
    }
    // A later process of that node has joined, so this one is outdated or runs on a copy of an old disk.
    if metadata.last_incarnation(peer.node).is_some_and(|last| peer.incarnation < last) {
        return HandshakeVerdict::Refused(RefusedPeer::StaleIncarnation(peer.node));
    }
    let adopts = own.cluster == none && peer.cluster != none;
    if adopts && !invited {
        return HandshakeVerdict::Refused(RefusedPeer::NotConfigured);
    }
    if adopts { HandshakeVerdict::Adopt(peer.cluster) } else { HandshakeVerdict::Accepted }
}
