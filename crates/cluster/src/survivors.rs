//! Decides whether a node may recover its cluster from a lost quorum, and which other nodes survive with it.

use crate::metadata::ClusterMetadata;
use crate::{Agent, CLOCK_DIFFERENCE_MAX_MS, PeerStatus};
use multibeam_model::Time;
use multibeam_wire::link::{ClusterId, DiskId, EntryId};
use std::time::Duration;

/// A node that recovers the cluster closes its links, and accepts them again within this time. So a node that
/// was heard more recently is not given up yet.
const SILENT_MIN: Duration = Duration::from_secs(4);

/// Why a node may not recover its cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotRecoverable {
    #[error(
        "this node has no cluster metadata to recover from; run the command on a node that has it, or use \
         'multibeam restore' with a backup"
    )]
    NoMetadata,
    #[error(
        "the quorum is not lost: this node reaches a majority of the voters, or a missing node responded a \
         moment ago; check 'multibeam cluster status', and use 'multibeam cluster remove' to remove single \
         nodes"
    )]
    QuorumReachable,
    #[error("the node at {0} has also survived, and recovery must run on that node; run the command there")]
    BetterSurvivor(String),
    #[error(
        "this node's clock is {0} s ahead of the voters' clocks, and recovery would make it the cluster's \
         time; correct the clock, or add --trust-clock if it is right"
    )]
    ClockAhead(u64),
}

impl Agent {
    /// Returns the disks of the other nodes that survive if this node recovers the cluster from `metadata`.
    ///
    /// Of the nodes that are linked with each other, only one may recover: that with the newest metadata. At
    /// equal epochs the voter with the most recent log is preferred, because it may hold entries that are not
    /// applied yet, and then the highest disk id.
    ///
    /// # Errors
    /// See [`NotRecoverable`]. With `trusts_clock`, never [`NotRecoverable::ClockAhead`].
    pub fn survivors(
        &self,
        metadata: &ClusterMetadata,
        trusts_clock: bool,
        now: Time,
    ) -> Result<Vec<DiskId>, NotRecoverable> {
        let own = self.node_identity();
        let clocks = self.clocks();
        if own.cluster == ClusterId::default() || metadata.epoch() == 0 {
            return Err(NotRecoverable::NoMetadata);
        }
        let is_listed = |disk: DiskId| metadata.address_of(disk).is_some() && !metadata.is_lost(disk);
        let peers =
            self.peers(now).filter(|status| status.peer.cluster == own.cluster && is_listed(status.disk));
        let (survivors, missing): (Vec<PeerStatus>, Vec<PeerStatus>) = peers.partition(PeerStatus::is_alive);
        let was_just_heard = |status: &PeerStatus| !status.silence.is_zero() && status.silence < SILENT_MIN;
        if !self.has_lost_quorum(now) || missing.iter().any(was_just_heard) {
            return Err(NotRecoverable::QuorumReachable);
        }
        // All survivors have to compare the same values, so this node uses those that it reports to the
        // others.
        let rank = |epoch: u64, disk: DiskId, last_entry: EntryId| {
            (epoch, clocks.voters().contains(disk).then_some(last_entry), is_listed(disk), disk)
        };
        let rank_of = |status: &&PeerStatus| {
            rank(status.peer.epoch.0, status.disk, status.peer.consensus.unwrap_or_default().last_entry)
        };
        let own_rank = rank(self.metadata().epoch(), own.disk, self.raft_state().last_entry);
        let best = survivors.iter().max_by_key(rank_of);
        if let Some(better) = best.filter(|best| rank_of(best) > own_rank) {
            return Err(NotRecoverable::BetterSurvivor(better.peer.address.to_string()));
        }
        let times = clocks.wall_ms(own.disk, now).zip(clocks.agreed_ms(metadata.epoch(), now));
        let ahead_ms = times.map_or(0, |(own_ms, agreed_ms)| own_ms.saturating_sub(agreed_ms));
        if ahead_ms > CLOCK_DIFFERENCE_MAX_MS && !trusts_clock {
            return Err(NotRecoverable::ClockAhead(ahead_ms / 1000));
        }
        Ok(survivors.iter().map(|status| status.disk).collect())
    }
}
