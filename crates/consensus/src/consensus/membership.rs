//! Changes of the learners and voters.

use super::{Boxed, Consensus, propose_error};
use crate::error::ProposeError;
use crate::network::NODES_MAX;
use crate::status::{Role, Status};
use crate::types::{Payload, Raft};
use multibeam_cluster::PROMOTE_LAG_MAX;
use multibeam_wire::limits::VOTERS_MAX;
use multibeam_wire::link::{DiskId, Voters};
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, EmptyNode, Membership, Precondition};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

impl Consensus {
    /// Adds a learner and returns before it has the log; see [`Status::replication`]. Has no effect on
    /// existing learners and voters.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn add_learner(&self, disk: DiskId, within: Duration) -> Boxed<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let nodes = self.status().replication;
            if nodes.len() >= NODES_MAX && !nodes.contains_key(&disk) {
                return Err(ProposeError::TooManyNodes);
            }
            let add = ChangeMembers::AddNodes([(disk.0, EmptyNode::new())].into());
            self.change(within, append_change(self.inner.raft.clone(), add)).await
        })
    }

    /// Removes learners, without telling them. Ignores voters and unknown nodes.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn remove_learners<'a>(
        &'a self,
        disks: &'a [DiskId],
        within: Duration,
    ) -> Boxed<'a, Result<(), ProposeError>> {
        Box::pin(async move {
            let Voters { present, before, .. } = self.status().voters;
            let learns = |disk: &&DiskId| !present.contains(**disk) && !before.contains(**disk);
            let set: BTreeSet<u64> = disks.iter().filter(learns).map(|disk| disk.0).collect();
            let remove = ChangeMembers::RemoveNodes(set);
            self.change(within, append_change(self.inner.raft.clone(), remove)).await
        })
    }

    /// Replaces the set of voters. Removed ones are not told. A new one must be a learner that lacks at most
    /// [`PROMOTE_LAG_MAX`] entries.
    ///
    /// The change takes two log entries. If the leader stops between them, both sets have to agree on every
    /// decision, as [`Status::voters`] shows, until this is called again with either set.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn change_voters<'a>(
        &'a self,
        voters: &'a [DiskId],
        within: Duration,
    ) -> Boxed<'a, Result<(), ProposeError>> {
        Box::pin(async move {
            let set: BTreeSet<u64> = voters.iter().map(|disk| disk.0).collect();
            if set.is_empty() || set.len() > VOTERS_MAX {
                return Err(ProposeError::BadVoters);
            }
            let status = self.status();
            if status.role == Role::Leader {
                voters.iter().try_for_each(|disk| check_promotable(&status, *disk))?;
            }
            self.change(within, replace_voters(self.inner.raft.clone(), set)).await
        })
    }

    /// Runs a membership change. It continues after the timeout, since an interrupted change would stay half
    /// done.
    async fn change(
        &self,
        within: Duration,
        work: impl Future<Output = Result<(), ProposeError>> + Send + 'static,
    ) -> Result<(), ProposeError> {
        let Status { role, leader, .. } = self.status();
        if role != Role::Leader {
            return Err(if role == Role::Stopped {
                ProposeError::Stopped
            } else {
                ProposeError::NotLeader(leader)
            });
        }
        match timeout(within, tokio::spawn(work)).await {
            Ok(Ok(result)) => result,
            Ok(Err(_panicked)) => Err(ProposeError::Stopped),
            Err(_elapsed) => Err(ProposeError::Unknown),
        }
    }
}

/// Checks that `disk` is a voter, or a learner that has nearly the whole log.
fn check_promotable(status: &Status, disk: DiskId) -> Result<(), ProposeError> {
    let Voters { present, before, .. } = status.voters;
    if present.contains(disk) || before.contains(disk) {
        return Ok(());
    }
    let matched = status.replication.get(&disk).ok_or(ProposeError::NotLearner(disk))?;
    let near = |matched: u64| status.last_log.is_some_and(|last| matched + PROMOTE_LAG_MAX >= last);
    if matched.is_some_and(near) { Ok(()) } else { Err(ProposeError::NotCaughtUp(disk)) }
}

/// Replaces the voters by way of a joint configuration. openraft would skip that if the majorities of both
/// sets overlap, but the rules for leases rely on it.
async fn replace_voters(raft: Raft, voters: BTreeSet<u64>) -> Result<(), ProposeError> {
    let stored = Arc::clone(&raft.metrics().borrow_watched().membership_config);
    let replace = ChangeMembers::ReplaceAllVoters(voters.clone());
    let present = match stored.membership().get_joint_config().as_slice() {
        [present] if *present != voters => present.clone(),
        _joint_or_unchanged => return append_change(raft, replace).await,
    };
    let nodes = stored.membership().nodes().map(|(id, _node)| *id);
    let joint = Membership::new_with_defaults(vec![present, voters], nodes);
    let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *stored.log_id() };
    raft.append_membership(joint, Payload::Blank, [unchanged]).await.map_err(propose_error)?;
    // The joint configuration is committed, so a controller will complete the change even if this fails.
    append_change(raft, replace).await.map_err(|_| ProposeError::Unknown)
}

/// Appends a change to the log, and waits until it is applied.
async fn append_change(raft: Raft, change: ChangeMembers<u64, EmptyNode>) -> Result<(), ProposeError> {
    let keeps_former_voters = false;
    raft.change_membership(change, keeps_former_voters).await.map(drop).map_err(propose_error)
}
