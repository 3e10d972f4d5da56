//! Replaces the log of a running node without a majority: to recover from a lost quorum, or to begin with a
//! backup.
//!
//! The node hands its own Raft a snapshot, as if a leader of a much later term had sent it. Raft then drops
//! its log and takes metadata and voters from the snapshot, as it does on any follower that lags. So nothing
//! has to restart.

use super::{Boxed, Consensus};
use crate::error::ConsensusError;
use crate::machine::{Machine, Published};
use crate::store::{Log, StoredSnapshot};
use crate::types::{LeaderId, LogId, SnapshotMeta, StoredMembership, Vote};
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_wire::limits::VOTERS_MAX;
use multibeam_wire::link::DiskId;
use openraft::storage::RaftStateMachine;
use openraft::{Membership, RaftLogReader};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The supposed sender of the snapshot. No disk has this id.
const NO_LEADER: u64 = 0;

impl Consensus {
    /// The metadata after all entries of this node's log, as if it had become leader. Entries that it does
    /// not know to be committed may have been acknowledged.
    ///
    /// # Errors
    /// [`ConsensusError::Stopped`] if the store can't be read.
    pub fn metadata_of_whole_log(&self) -> Boxed<'_, Result<Arc<ClusterMetadata>, ConsensusError>> {
        Box::pin(async move {
            let store = &self.inner.store;
            let published = Arc::new(Published::default());
            let mut machine = Machine::load(store.clone(), Arc::clone(&published)).map_err(unreadable)?;
            let (applied, _) = machine.applied_state().await.map_err(unreadable)?;
            let first = applied.map_or(0, |applied| applied.index + 1);
            let entries =
                Log { store: store.clone() }.try_get_log_entries(first..).await.map_err(unreadable)?;
            machine.apply_entries(entries).map_err(unreadable)?;
            Ok(published.metadata())
        })
    }

    /// Replaces log, metadata and voters, durably. The caller must keep all nodes away that may still follow
    /// the former voters. Nodes with an empty log or a part of the former one can be added.
    ///
    /// # Errors
    /// [`ConsensusError::BadVoters`] or [`ConsensusError::Stopped`].
    pub fn replace<'a>(
        &'a self,
        voters: &'a [DiskId],
        metadata: &'a ClusterMetadata,
    ) -> Boxed<'a, Result<(), ConsensusError>> {
        Box::pin(async move {
            let set: BTreeSet<u64> = voters.iter().map(|disk| disk.0).collect();
            if set.len() > VOTERS_MAX || !set.contains(&self.inner.id.0) {
                return Err(ConsensusError::BadVoters(self.inner.id));
            }
            // Term and index have to exceed those of all other nodes, which are unknown. The epoch does: it
            // counts milliseconds, and each election and entry takes longer than one.
            let status = self.status();
            let term = metadata.epoch().max(status.term + 1);
            let index = metadata.epoch().max(status.last_log.map_or(0, |last| last + 1));
            let last = LogId::new(LeaderId { term, node_id: NO_LEADER }, index);
            let meta = SnapshotMeta {
                last_log_id: Some(last),
                last_membership: StoredMembership::new(Some(last), Membership::from(set)),
            };
            let snapshot = StoredSnapshot { meta, metadata: metadata.encode().into() }.snapshot();
            let installed =
                self.inner.raft.install_full_snapshot(Vote::new_committed(term, NO_LEADER), snapshot);
            installed.await.map(drop).map_err(|fatal| self.stopped(&fatal))
        })
    }
}

fn unreadable(error: impl ToString) -> ConsensusError {
    ConsensusError::Stopped(error.to_string())
}
