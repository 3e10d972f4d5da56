//! Status of the consensus on one node.

use crate::store::Store;
use crate::types::{Raft, StoredMembership, Types, disk_ids};
use futures_util::FutureExt;
use multibeam_wire::link::{DiskId, EntryId, VoterSet, Voters};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant, RaftMetrics, ServerState};
use std::collections::BTreeMap;
use std::time::Duration;

/// Role of a node in the consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A majority follows this leader only while [`Status::quorum_acked`] is recent.
    Leader,
    Follower,
    Candidate,
    /// It has no vote, or is in no cluster yet.
    Learner,
    /// The consensus has stopped.
    Stopped,
}

/// Status of the consensus on one node. Log indexes count from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// The newest term that this node has seen.
    pub term: u64,
    /// The known leader, which may be this node.
    pub leader: Option<DiskId>,
    /// Index of the last log entry.
    pub last_log: Option<u64>,
    /// Id of the last entry that is stored.
    pub last_entry: EntryId,
    /// Index of the last entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry that is applied to the metadata.
    pub applied: Option<u64>,
    /// Term of the last applied entry; 0 without one.
    pub applied_term: u64,
    /// Index of the last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// The newest configuration in the log, committed or not; during a change it has both sets. `index` is
    /// the log index of that entry plus 1, and 0 without a configuration.
    pub voters: Voters,
    /// On a leader: the age of the latest request that a majority has answered, which is zero for the only
    /// voter. `None` until the first such answer.
    pub quorum_acked: Option<Duration>,
    /// On a leader: index of the last entry known to be on each node, including itself. `None` until a node
    /// has answered with an entry. The value of a dead node does not change.
    pub replication: BTreeMap<DiskId, Option<u64>>,
}

impl Status {
    pub(crate) fn of(raft: &Raft, store: &Store) -> Self {
        let mut receiver = raft.metrics();
        drop(receiver.borrow_and_update());
        // The task of openraft owns the sender.
        let ended = receiver.changed().now_or_never().is_some_and(|changed| changed.is_err());
        let metrics = receiver.borrow_watched();
        let applied = metrics.last_applied.map(|id| id.index);
        Self {
            role: role(&metrics, ended),
            term: metrics.current_term,
            leader: metrics.current_leader.map(DiskId),
            last_log: metrics.last_log_index,
            last_entry: store.last_entry(),
            committed: store.committed().max(applied),
            applied,
            applied_term: metrics.last_applied.map_or(0, |id| id.leader_id.term),
            snapshot: metrics.snapshot.map(|id| id.index),
            voters: voters(&metrics.membership_config),
            quorum_acked: quorum_acked(&metrics),
            replication: metrics.replication.iter().flatten().map(matched).collect(),
        }
    }
}

fn quorum_acked(metrics: &RaftMetrics<Types>) -> Option<Duration> {
    let is_alone = metrics.membership_config.membership().voter_ids().eq([metrics.id]);
    metrics.last_quorum_acked.map(|sent| if is_alone { Duration::ZERO } else { sent.elapsed() })
}

fn matched((id, last): (&u64, &Option<crate::types::LogId>)) -> (DiskId, Option<u64>) {
    (DiskId(*id), last.map(|last| last.index))
}

fn role(metrics: &RaftMetrics<Types>, ended: bool) -> Role {
    if ended || metrics.running_state.is_err() {
        return Role::Stopped;
    }
    match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}

fn voters(stored: &StoredMembership) -> Voters {
    let sets = stored.membership().get_joint_config();
    // `handle_rpc` and `change_voters` reject larger sets.
    let set = |at: usize| sets.get(at).and_then(|ids| VoterSet::new(disk_ids(ids.iter().copied())));
    let (present, before) = if sets.len() > 1 { (set(1), set(0)) } else { (set(0), None) };
    Voters {
        index: stored.log_id().map_or(0, |id| id.index + 1),
        present: present.unwrap_or_default(),
        before: before.unwrap_or_default(),
    }
}
