//! [`Proof`]: a leader that has just started compares its log with those of other replicas before it leads (D8).
//!
//! Its disk may have gone back to an earlier state, as after a restore from a snapshot of the volume. Each acknowledged message is on
//! `min_in_sync` disks, so asking `min_in_sync` − 1 others finds a replica that still has all of them.

use crate::broker::base::routes::PartitionInfo;
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use multibeam_wire::link::NodeId;

/// The replicas that have answered, each with whether it is ahead of the leader.
#[derive(Debug, Default)]
pub(super) struct Proof(Vec<(Replica, bool)>);

impl Proof {
    pub(super) fn add_answer(&mut self, from: Replica, is_ahead: bool) {
        self.0.retain(|(replica, _)| replica.node != from.node);
        self.0.push((from, is_ahead));
    }

    fn answers<'a>(&'a self, info: &'a PartitionInfo) -> impl Iterator<Item = &'a (Replica, bool)> {
        self.0.iter().filter(|(replica, _)| info.in_sync.contains(replica))
    }

    /// A member that is ahead, and has to lead instead.
    pub(super) fn successor(&self, info: &PartitionInfo) -> Option<NodeId> {
        let mut ahead =
            self.answers(info).filter(|(replica, is_ahead)| *is_ahead && !info.absent.contains(replica));
        ahead.next().map(|(replica, _)| replica.node)
    }

    /// Whether enough replicas have no more than the leader. It does not wait for those that are dead.
    pub(super) fn is_complete(&self, info: &PartitionInfo) -> bool {
        let others = info.in_sync.len().saturating_sub(1 + info.dead);
        let confirmed = self.answers(info).filter(|(_, is_ahead)| !is_ahead).count();
        let is_confirmed =
            confirmed >= others.min(info.min_in_sync.saturating_sub(1)) && self.successor(info).is_none();
        is_confirmed || mutations::on(Mutation::LeadsUnproven)
    }
}
