//! Gives the shards what the cluster metadata says about partitions, and proposes the changes that leaders need.

use super::{Cluster, requests, runtime::Proposals};
use crate::platform::Platform;
use crate::storage::{JOURNAL_FILE, MESSAGES_FILE};
use multibeam_proto::cluster::metadata::{Batch, ClusterMetadata, Member, MemberState, Op};
use multibeam_proto::replication::{PartitionInfo, Proposal};
use multibeam_proto::{PartitionId, Replica, Routes, Time};
use multibeam_wire::link::{DiskId, NodeId};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Changes that reach the controller within this time become one epoch. After the loss of a node, all leaders propose one
/// for each partition.
const MERGED_WITHIN: Duration = Duration::from_millis(50);

/// Shards are told when the agreed time has moved by more than this against the monotonic clock.
const AGREED_STEP_MS: u64 = 1000;

/// Operations in one request, and in one batch.
const OPS_MAX: usize = 256;

/// Changes that wait at the controller. More are dropped, and proposed again by the leaders.
const CHANGES_MAX: usize = 16 * 1024;

/// Time for new classes or revocations to be agreed on and to reach this node.
pub(super) const APPLIED_MAX: Duration = Duration::from_secs(5);
/// Time for the controller to answer.
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// Changes of partition records and topic classes that wait for the next epoch.
#[derive(Debug, Default)]
pub(super) struct WaitingChanges {
    ops: Vec<Op>,
    /// Whether a task that proposes the operations is running.
    is_proposed: bool,
}

impl WaitingChanges {
    /// Queues operations, and returns whether a task has to be started to propose them.
    fn add(&mut self, ops: Vec<Op>) -> bool {
        if self.ops.len() + ops.len() <= CHANGES_MAX {
            self.ops.extend(ops);
        }
        !std::mem::replace(&mut self.is_proposed, true)
    }

    /// The next batch. After `None` the task ends.
    fn next_batch(&mut self) -> Option<Vec<Op>> {
        self.is_proposed = !self.ops.is_empty();
        let count = self.ops.len().min(OPS_MAX);
        self.is_proposed.then(|| self.ops.drain(..count).collect())
    }
}

impl<P: Platform> Cluster<P> {
    /// Gives the shards the present metadata, unless they have it.
    pub(super) fn update_routes(&self) {
        let agent = self.inner.agent.borrow();
        let metadata = agent.metadata();
        let (voters, assignment) = (agent.voters().present.disks().len(), agent.assignment());
        let (version, now) = ((metadata.epoch(), voters, assignment.version()), self.now());
        let before = self.inner.control.routes();
        if before.origin != metadata.origin() && self.has_foreign_messages(metadata.origin()) {
            return self.fail(format!("the files {JOURNAL_FILE} and {MESSAGES_FILE} in the data directory have messages of another cluster; move them away, and start the node again"));
        }
        let own =
            Replica { node: agent.node_identity().node, incarnation: agent.node_identity().incarnation };
        let agreed_offset_ms =
            self.agreed_ms().map(|agreed_ms| agreed_ms.cast_signed() - (now.0 / 1000).cast_signed());
        let has_time_moved = agreed_offset_ms.is_some_and(|offset_ms| {
            before.agreed_offset_ms.is_none_or(|before_ms| before_ms.abs_diff(offset_ms) > AGREED_STEP_MS)
        });
        if self.inner.routed.replace(version) == version && !has_time_moved {
            return;
        }
        let facts = |(id, record): (&PartitionId, &multibeam_proto::cluster::metadata::PartitionRecord)| {
            let absent = record.in_sync.iter().filter(|replica| !metadata.is_current(replica));
            let placed = assignment.placed(metadata, *id);
            let is_up = metadata.is_current(&own) && metadata.members()[&own.node].state == MemberState::Up;
            let replicas =
                metadata.classes().map_or(usize::MAX, |classes| classes.class(id.class).replicas.into());
            let is_elsewhere = is_up
                && placed.len() >= replicas
                && !record.in_sync.contains(&own)
                && placed.iter().all(|replica| record.in_sync.contains(replica));
            let facts = PartitionInfo {
                generation: record.generation,
                is_elsewhere,
                dead: record.in_sync.iter().filter(|replica| metadata.is_dead(*id, replica)).count(),
                partition_epoch: record.partition_epoch,
                leader_epoch: record.leader_epoch,
                leader: record.leader,
                absent: absent.copied().collect(),
                in_sync: record.in_sync.clone(),
                placed,
                min_in_sync: usize::from(record.min_in_sync).min(voters / 2 + 1),
                is_outdated: metadata.is_outdated(*id, record),
                is_renewed: record.is_renewed,
            };
            (*id, facts)
        };

        let partitions: BTreeMap<PartitionId, PartitionInfo> = metadata.records().iter().map(facts).collect();
        // Once the node has caught up it stays ready, because a replica that lags later is no reason to reject clients.
        if metadata.is_current(&own) && self.inner.catching_up.get() != Some(0) {
            let is_copying = |facts: &&PartitionInfo| {
                let has_other_leader = facts.leader.is_some_and(|leader| leader != own.node);
                has_other_leader && facts.placed.contains(&own) && !facts.in_sync.contains(&own)
            };
            self.inner.catching_up.set(Some(partitions.values().filter(is_copying).count()));
        }
        let classes = metadata.classes().cloned();
        let mut routes = Routes::new(own, metadata.epoch(), classes, partitions);
        routes.origin = metadata.origin();
        routes.revoked = Arc::clone(metadata.revoked());
        let replica =
            |(node, member): (&NodeId, &Member)| Replica { node: *node, incarnation: member.incarnation };
        routes.members = metadata.members().iter().map(replica).collect();
        routes.joined = metadata.members().iter().map(|(node, member)| (*node, member.joined)).collect();
        routes.agreed_offset_ms = agreed_offset_ms.or(before.agreed_offset_ms);
        routes.removed = metadata.removed().collect();
        let others =
            client_addresses(metadata.members(), own.node).filter(|_| self.inner.settings.announce_nodes);
        self.inner.control.set_routes(Arc::new(routes.with_others(others)));
    }

    /// Whether the store has messages that are not from the cluster with this origin. Using it would discard them (D13).
    fn has_foreign_messages(&self, origin: u64) -> bool {
        origin != 0
            && self.inner.messages.upgrade().and_then(|store| store.origin()).is_some_and(|own| own != origin)
    }

    /// Passes proposals of this node's leaders on to the controller, until the shards have ended.
    pub(super) async fn pass_on_proposals(self, mut proposals: Proposals) {
        while let Some(first) = proposals.recv().await {
            let mut changes = first.into_vec();
            while let Ok(more) = proposals.try_recv() {
                changes.extend(more);
            }
            let proposer = self.own().node;
            let op = |(partition, change): &(PartitionId, Proposal)| Op::Change {
                partition: *partition,
                if_epoch: change.if_epoch,
                proposer,
                leader: change.leader,
                in_sync: change.in_sync.clone(),
            };
            for changes in changes.chunks(OPS_MAX) {
                self.propose_changes(changes.iter().map(op).collect()).await;
            }
        }
    }

    /// Asks the controller to propose operations. Only the metadata shows whether that succeeded.
    pub(super) async fn propose_changes(&self, ops: Vec<Op>) {
        if self.inner.agent.borrow().raft_state().is_controller {
            return self.merge_changes(ops);
        }
        let bytes = requests::encode(&ops);
        self.ask_controller(requests::CHANGES, &bytes, |answer| (answer == [1]).then_some(())).await;
    }

    /// Proposes the operations that `missing` returns, once per heartbeat, until it returns none. Returns false if that has not
    /// happened by `deadline`.
    pub(super) async fn propose_until<E>(
        &self,
        deadline: Time,
        missing: impl Fn(&ClusterMetadata) -> Result<Vec<Op>, E>,
    ) -> Result<bool, E> {
        loop {
            let ops = missing(&self.metadata())?;
            if ops.is_empty() || self.now() >= deadline {
                return Ok(ops.is_empty());
            }
            self.propose_changes(ops).await;
            self.inner.platform.sleep(self.inner.settings.times.heartbeat).await;
        }
    }

    /// Time for the cluster to agree on the command of an operator, which may have to wait for an election.
    pub(super) fn agreed_max(&self) -> Duration {
        self.inner.settings.times.consensus_timeout * 3 / 2
    }

    /// Sends a request to one voter after the other, until `of_controller` accepts an answer.
    pub(super) async fn ask_controller<T>(
        &self,
        kind: u16,
        bytes: &[u8],
        of_controller: impl Fn(&[u8]) -> Option<T>,
    ) -> Option<T> {
        for voter in self.possible_controllers() {
            let answer = self.request(voter, kind, bytes.to_vec(), ANSWER_MAX).await;
            if let Some(answer) = answer.and_then(|answer| of_controller(&answer)) {
                return Some(answer);
            }
        }
        None
    }

    /// Voters that may be the controller, the most likely first.
    fn possible_controllers(&self) -> Vec<DiskId> {
        let agent = self.inner.agent.borrow();
        ordered(agent.leader(self.now()), agent.voters().all())
    }

    /// Runs on the controller. Proposes the first change at once, and merges those that arrive soon after it into one
    /// batch.
    pub(super) fn merge_changes(&self, ops: Vec<Op>) {
        if !self.inner.waiting_changes.borrow_mut().add(ops) {
            return;
        }
        let cluster = self.clone();
        self.inner.platform.spawn(async move {
            let next = || cluster.inner.waiting_changes.borrow_mut().next_batch();
            while let Some(mut ops) = next() {
                let is_full = ops.len() == OPS_MAX;
                // With slow disks, leaders repeat a change before it is applied. Each repetition would be another slow entry.
                let metadata = cluster.metadata();
                ops.retain(|op| !metadata.is_obsolete(op));
                if ops.is_empty() {
                    continue;
                }
                let _ = cluster.propose(Batch { if_epoch: None, ops }).await;
                if !is_full {
                    cluster.inner.platform.sleep(MERGED_WITHIN).await;
                }
            }
        });
    }
}

fn ordered(leader: Option<DiskId>, voters: impl Iterator<Item = DiskId>) -> Vec<DiskId> {
    leader.into_iter().chain(voters.filter(|voter| Some(*voter) != leader)).collect()
}

/// Client addresses of the members other than `own` that do not drain. Each node starts at a different index of the
/// list, so that its clients spread over the members when they have to leave it.
fn client_addresses(members: &BTreeMap<NodeId, Member>, own: NodeId) -> impl Iterator<Item = SmolStr> {
    let (before, after) = (members.range(..own), members.range(own..).filter(move |(node, _)| **node != own));
    let others = after.chain(before).filter(|(_, member)| member.state == MemberState::Up);
    others.map(|(_, member)| member.clients.clone()).filter(|address| !address.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_proto::cluster::metadata::MemberState;
    use multibeam_wire::link::{DiskId, Incarnation};

    #[test]
    fn other_voters_are_asked_after_the_known_leader() {
        let voters = || [1, 2, 3].map(DiskId).into_iter();
        assert_eq!(ordered(Some(DiskId(2)), voters()), [2, 1, 3].map(DiskId));
        assert_eq!(ordered(Some(DiskId(9)), voters()), [9, 1, 2, 3].map(DiskId), "it has lost its vote");
        assert_eq!(ordered(None, voters()), [1, 2, 3].map(DiskId));
    }

    #[test]
    fn changes_that_come_together_become_one_batch() {
        let op = |node| Op::DeclareLost { node: NodeId(node), incarnation: Default::default() };
        let mut waiting = WaitingChanges::default();
        assert!(waiting.add(vec![op(1)]));
        assert_eq!(waiting.next_batch(), Some(vec![op(1)]));
        assert!(!waiting.add(vec![op(2)]) && !waiting.add(vec![op(3)]));
        assert_eq!(waiting.next_batch(), Some(vec![op(2), op(3)]));
        assert_eq!(waiting.next_batch(), None);
        assert!(waiting.add((0..2 * CHANGES_MAX as u64).map(op).collect()), "a new task");
        assert_eq!(waiting.next_batch(), None, "more than may wait");
    }

    #[test]
    fn clients_of_each_node_try_another_one_first() {
        let member = |node: u64| Member {
            incarnation: Incarnation(1),
            disk: DiskId(node),
            address: "".into(),
            clients: if node == 4 { "".into() } else { format!("n{node}:1").into() },
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
            state: MemberState::Up,
            joined: 1,
        };
        let members: BTreeMap<_, _> = (1..=5).map(|node| (NodeId(node), member(node))).collect();
        let addresses = |own| client_addresses(&members, NodeId(own)).collect::<Vec<_>>();
        assert_eq!(addresses(2), ["n3:1", "n5:1", "n1:1"]);
        assert_eq!(addresses(3), ["n5:1", "n1:1", "n2:1"]);
        assert_eq!(addresses(9).len(), 4, "a removed node");
    }
}
