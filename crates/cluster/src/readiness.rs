//! What a rolling restart depends on: when a node that has started is ready, and when a node may be stopped.

use crate::Agent;
use crate::controller::{is_gone, stays};
use crate::metadata::{MemberState, PartitionRecord};
use multibeam_model::routes::PartitionInfo;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::{DiskId, NodeId};

/// A node waits for the voters to grow for at most this many consensus timeouts. The controller may be
/// configured for fewer voters.
const GROWTH_TIMEOUTS_MAX: u32 = 3;

/// What a node that has joined still waits for. Once it has all of that it stays ready, because a later fault
/// of another node is no reason to reject clients (P12).
#[derive(Clone, Copy, Debug, Default)]
pub struct Readiness {
    joined_at: Option<Time>,
    /// `None` before the node is a member.
    copying: Option<usize>,
    has_settled_vote: bool,
}

impl Readiness {
    /// The number of partitions for which the node has still to become an in-sync replica.
    #[must_use]
    pub fn copying(&self) -> usize {
        self.copying.unwrap_or(0)
    }

    /// Whether the node is a member that may still be due a vote.
    #[must_use]
    pub const fn awaits_vote(&self) -> bool {
        self.joined_at.is_some() && !self.has_settled_vote
    }

    /// Counts the partitions that this node still waits for, see [`Readiness::copying`]: those that are not
    /// created, have no leader, or lack the replica that is placed here. `partitions` are those of the
    /// agent's metadata. It does nothing before the node is a member.
    pub fn update_replicas<'a>(
        &mut self,
        agent: &Agent,
        partitions: impl Iterator<Item = &'a PartitionInfo>,
    ) {
        let metadata = agent.metadata();
        let own = agent.own_replica();
        // A node that has had all its replicas once stays ready.
        if !metadata.is_current(&own) || self.copying == Some(0) {
            return;
        }
        let has_absent_nodes = metadata.has_absent_nodes();
        let is_awaited = |info: &&PartitionInfo| {
            // A partition that waits for another node is reported in the status. It must not keep this one
            // out of service.
            let awaits_other = match info.leader {
                None => {
                    info.absent.len() == info.in_sync.len()
                        && (info.absent.len() > info.dead || has_absent_nodes)
                }
                Some(_) => !info.has_enough_replicas() && info.absent.len() > info.dead,
            };
            !awaits_other
                && (info.leader.is_none() || (info.placed.contains(&own) && !info.in_sync.contains(&own)))
        };
        let expected = metadata.classes().map_or(0, |classes| classes.partitions().count());
        self.copying =
            Some(partitions.filter(is_awaited).count() + expected.saturating_sub(metadata.records().len()));
    }

    /// Finds out whether this member still waits for a vote, see [`Readiness::awaits_vote`]. It does while
    /// its own vote is not committed, while the voters can grow, or while a voter has to be replaced. To be
    /// called after each input to the agent.
    pub fn update_vote(&mut self, agent: &Agent, now: Time) {
        if self.has_settled_vote || !agent.metadata().is_current(&agent.own_replica()) {
            return;
        }
        let input = agent.input();
        let joined_at = *self.joined_at.get_or_insert(now);
        let voters = agent.voters();
        let present = voters.present.disks();
        // A rolling replacement stops the next node as soon as this one is ready. So this one waits until a
        // vote that it is due has been committed; otherwise the cluster could lose its majority.
        let is_due = if present.contains(&input.own.disk) {
            !voters.before.is_empty() || (voters == input.raft.voters && !input.raft.voters_committed)
        } else {
            let grown = (present.len() + 1) | 1;
            let up =
                input.metadata.members().values().filter(|member| member.state == MemberState::Up).count();
            let can_grow = grown <= input.config.voters.min(up)
                && now.since(joined_at) < input.config.consensus_timeout * GROWTH_TIMEOUTS_MAX;
            present.is_empty() || can_grow || voters.all().any(|disk| is_gone(&input, disk))
        };
        self.has_settled_vote = !is_due;
    }
}

/// Why a node should not be stopped now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopRisk {
    #[error("only {left} of {voters} voters would be left, which is not a majority")]
    Voters { left: usize, voters: usize },
    #[error("{0} partitions would have fewer than min_in_sync in-sync replicas")]
    Replicas(usize),
}

impl Agent {
    /// This process, as the owner of replicas.
    #[must_use]
    pub const fn own_replica(&self) -> Replica {
        let own = self.node_identity();
        Replica { node: own.node, incarnation: own.incarnation }
    }

    /// What would stop working without a node. Other members that are about to stop do not count either.
    #[must_use]
    pub fn stop_risks(&self, node: NodeId, now: Time) -> Vec<StopRisk> {
        let input = self.input();
        let members = input.metadata.members();
        let remains = |disk: DiskId| {
            members.get(&node).is_none_or(|member| member.disk != disk) && stays(&input, disk, now)
        };
        let mut risks = Vec::new();
        let voters = self.voters();
        if !voters.majority(remains) {
            let left = voters.all().filter(|disk| remains(*disk)).count();
            risks.push(StopRisk::Voters { left, voters: voters.all().count() });
        }
        let is_kept =
            |replica: &&Replica| input.metadata.is_current(replica) && remains(members[&replica.node].disk);
        let is_short = |record: &&PartitionRecord| {
            record.in_sync.iter().filter(is_kept).count() < record.min_in_sync.into()
        };
        let short = input.metadata.records().values().filter(is_short).count();
        risks.extend((short > 0).then_some(StopRisk::Replicas(short)));
        risks
    }
}
