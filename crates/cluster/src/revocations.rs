//! Decides whether the peer of a data link is sure to learn of each revocation before that is confirmed
//! (P13).
//!
//! Only members have to confirm a revocation. A node that was removed from the cluster may still have
//! clients, so it must get no further messages once it may have missed one.

use crate::isolation::has_long_been_excluded;
use crate::metadata::ClusterMetadata;
use multibeam_model::Replica;
use multibeam_wire::link::Epoch;

/// What one data link knows about the revocations that its peer has. The link passes it to
/// [`Agent::may_miss_revocation`](super::Agent::may_miss_revocation) whenever the metadata has changed.
#[derive(Clone, Copy, Debug)]
pub struct RevocationWatch {
    peer: Replica,
    /// The peer is sure to have the metadata of this epoch.
    peer_epoch_min: Epoch,
    /// The peer is sure to have all revocations up to this epoch.
    complete_to: Epoch,
}

impl RevocationWatch {
    /// Begins to watch a peer that is sure to have the metadata of `peer_epoch_min`.
    #[must_use]
    pub const fn new(peer: Replica, peer_epoch_min: Epoch) -> Self {
        Self { peer, peer_epoch_min, complete_to: peer_epoch_min }
    }

    /// Returns whether the peer may miss a revocation. `revoked_in` is the first epoch in which this node saw
    /// the revocations of `metadata`.
    pub(crate) fn update(&mut self, metadata: &ClusterMetadata, revoked_in: Epoch) -> bool {
        if revoked_in <= self.complete_to {
            self.complete_to = self.complete_to.max(Epoch(metadata.epoch()));
            return false;
        }
        let Replica { node, incarnation } = self.peer;
        // A peer that has been a member without interruption is asked about each later revocation.
        let is_asked = metadata
            .members()
            .get(&node)
            .is_some_and(|member| member.incarnation == incarnation && member.joined <= self.complete_to.0);
        // An excluded node can't tell whether its links work while revocations keep closing them (R12). So
        // they stay open as soon as that is safe.
        let has_no_clients = has_long_been_excluded(metadata, node, self.peer_epoch_min);
        !is_asked && !has_no_clients
    }
}
