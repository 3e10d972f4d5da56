//! Partitions that need a leader, a new generation, or to be created.

use super::copies::{Copies, MemberLogs, best_copy};
use super::{ControllerInput, OPS_MAX};
use crate::assignment::Assignment;
use crate::metadata::{Batch, ClusterMetadata, KeptLog, Op, PartitionRecord, Refusal, RenewReason};
use multibeam_model::class::PartitionId;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::store::LogExtent;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Position};
use std::collections::{BTreeMap, BTreeSet};

/// Where replicas should be, and the partitions that wait for replicas.
#[derive(Clone, Debug, Default)]
pub(super) struct Partitions {
    assignment: Assignment,
    /// Epoch of metadata in which all partition states were found complete.
    settled: Option<u64>,
    /// Partitions without an in-sync replica among the members, and since when this controller has seen that.
    /// A new generation waits anew, also if its replicas fail before the controller has seen it online.
    offline: BTreeMap<(PartitionId, Generation), Time>,
    /// The offline partitions that an operator has abandoned, so that they do not wait any longer.
    abandoned: BTreeSet<(PartitionId, Generation)>,
    pub(super) copies: Copies,
}

impl Partitions {
    /// Makes the next [`Partitions::complete`] examine all partition states, even if the epoch is the same.
    pub(super) fn invalidate(&mut self) {
        self.settled = None;
    }

    /// Restarts the timers of offline partitions, because this node has not seen which nodes were members
    /// meanwhile.
    pub(super) fn restart_offline(&mut self) {
        self.offline.clear();
        self.abandoned.clear();
        self.settled = None;
    }

    /// Gives up the messages of all partitions without a replica among the members. Returns how many there
    /// are.
    pub(super) fn abandon_offline(&mut self, metadata: &ClusterMetadata) -> usize {
        let is_away = |record: &PartitionRecord| {
            record.leader.is_none() && !record.in_sync.iter().any(|replica| metadata.is_current(replica))
        };
        let records = metadata.records().iter();
        self.abandoned = records
            .filter(|(_, record)| is_away(record))
            .map(|(id, record)| (*id, record.generation))
            .collect();
        self.abandoned.len()
    }

    /// Appends what the partition states will need once `ops` are applied. Operations that would be refused
    /// are taken out, and returned with the reason.
    ///
    /// A partition without a leader gets an election if an in-sync replica is a member, and a new generation
    /// if its replicas are given up. A partition that the metadata lacks is created. What exceeds [`OPS_MAX`]
    /// is left to the next batch.
    pub(super) fn complete(
        &mut self,
        input: &ControllerInput<'_>,
        ops: &mut Vec<Op>,
        now: Time,
    ) -> Vec<(Op, Refusal)> {
        let mut refused = Vec::new();
        let is_settled = self.settled == Some(input.metadata.epoch());
        let is_waiting =
            self.abandoned.is_empty() && !self.offline.values().any(|since| is_overdue(input, *since, now));
        // This runs after each event, so the partition states are only examined if their outcome can have
        // changed.
        if ops.is_empty() && is_settled && is_waiting {
            return refused;
        }
        // The partition states have to fit the members after `ops`, so those are tried on a copy of the
        // metadata.
        let applied;
        let metadata = if ops.is_empty() {
            input.metadata
        } else {
            let mut scratch = input.metadata.clone();
            let outcome = scratch.apply(&Batch { if_epoch: None, ops: ops.clone() });
            // Removing from the end keeps the remaining indexes valid.
            for (at, refusal) in outcome.refused.into_iter().rev() {
                refused.push((ops.remove(at), refusal));
            }
            applied = scratch;
            &applied
        };
        self.assignment.update(metadata, input.config.replace_after, now);
        let mut offline = BTreeMap::new();
        let mut awaits_survivor = false;
        for (id, record) in metadata.records().iter().filter(|(_, record)| record.leader.is_none()) {
            let has_member = record.in_sync.iter().any(|replica| metadata.is_current(replica));
            // The nodes that a recovery has given up may have continued this generation. If a survivor were
            // simply elected, it could give their offsets to other messages.
            if has_member && metadata.predates_recovery(record.generation) {
                let running = running_replicas(input, metadata, record, now);
                // `of_all` returns `None` until all members have said how far their logs go, and has them
                // asked.
                let logs = if running.is_empty() { None } else { self.copies.of_all(metadata) };
                let op =
                    logs.and_then(|logs| renew_at_survivor(metadata, &self.assignment, *id, running, logs));
                awaits_survivor |= op.is_none();
                ops.extend(op.filter(|_| ops.len() < OPS_MAX));
                continue;
            }
            let op = elect(metadata, &self.assignment, *id, record).or_else(|| {
                let since = self.offline_since(input, metadata, *id, record, now);
                offline.insert((*id, record.generation), since);
                self.renew_if_given_up(metadata, *id, record, is_overdue(input, since, now))
            });
            if ops.len() < OPS_MAX {
                ops.extend(op);
            }
        }
        self.abandoned.retain(|key| offline.contains_key(key));
        self.offline = offline;
        let is_created = |id: &PartitionId| metadata.records().contains_key(id);
        let partitions = metadata.classes().into_iter().flat_map(|classes| classes.partitions());
        for partition in partitions.filter(|id| !is_created(id)) {
            if ops.len() >= OPS_MAX {
                break;
            }
            let in_sync = self.assignment.placed(metadata, partition);
            // No member can take replicas, so no other partition can be created either.
            let Some(leader) = in_sync.first().map(|replica| replica.node) else { break };
            ops.push(Op::Create { partition, leader, in_sync });
        }
        if ops.is_empty() && !self.copies.is_wanted() && !awaits_survivor {
            self.settled = Some(input.metadata.epoch());
        }
        refused
    }

    /// The time from which an offline partition counts towards `abandon_after`. It starts again when it is
    /// up, if only an operator may give up the messages.
    fn offline_since(
        &self,
        input: &ControllerInput<'_>,
        metadata: &ClusterMetadata,
        partition: PartitionId,
        record: &PartitionRecord,
        now: Time,
    ) -> Time {
        let since = self.offline.get(&(partition, record.generation)).copied().unwrap_or(now);
        // An excluded node that is heard still has its messages.
        let is_kept = |replica: &Replica| {
            metadata.is_excluded(replica.node)
                && !metadata.is_dead(partition, replica)
                && (replica.node == input.own.node
                    || input.peers.hears(replica.node, replica.incarnation, now))
        };
        // So does a disk, however long its node is away (D12).
        let is_protected = metadata.is_on_disk(partition) || record.in_sync.iter().any(is_kept);
        if is_overdue(input, since, now) && is_protected { now } else { since }
    }

    /// Begins a new generation of an offline partition, unless it has to keep waiting for its replicas. For a
    /// partition on disk, this first has the logs of all members requested, and returns `None` meanwhile.
    ///
    /// The replicas are given up if all are dead and no absent node may have a copy, if the partition
    /// `is_overdue` by `abandon_after`, or if an operator has abandoned it.
    fn renew_if_given_up(
        &mut self,
        metadata: &ClusterMetadata,
        partition: PartitionId,
        record: &PartitionRecord,
        is_overdue: bool,
    ) -> Option<Op> {
        let is_on_disk = metadata.is_on_disk(partition);
        let is_dead = record.in_sync.iter().all(|replica| metadata.is_dead(partition, replica));
        // A node that is away may have the best of the copies that were not in sync.
        let may_have_copy = || {
            let replicas = metadata.classes().map_or(1, |classes| classes.class(partition.class).replicas);
            is_on_disk && replicas > 1 && metadata.has_absent_nodes()
        };
        let is_given_up = (is_dead && !may_have_copy())
            || is_overdue
            || self.abandoned.contains(&(partition, record.generation))
            || (!is_on_disk && mutations::on(Mutation::AbandonedAtOnce));
        if !is_given_up {
            return None;
        }
        let best =
            if is_on_disk { best_copy(partition, record, self.copies.of_all(metadata)?) } else { None };
        renew(metadata, &self.assignment, partition, record, best)
    }
}

/// Whether a partition that is offline `since` that time has waited for `abandon_after`.
fn is_overdue(input: &ControllerInput<'_>, since: Time, now: Time) -> bool {
    input.config.abandon_after.is_some_and(|limit| now.since(since) >= limit)
}

/// Makes an in-sync replica the leader, if one is a member. Whether the others are still there is up to the
/// new leader: it drops them from the set.
fn elect(
    metadata: &ClusterMetadata,
    assignment: &Assignment,
    partition: PartitionId,
    record: &PartitionRecord,
) -> Option<Op> {
    let members = record.in_sync.iter().filter(|replica| metadata.is_current(replica));
    let members: Vec<NodeId> = members.map(|replica| replica.node).collect();
    let leader = assignment.leader(metadata, partition, &members)?;
    Some(Op::Elect { partition, if_epoch: record.partition_epoch, leader })
}

/// The nodes of the in-sync replicas that can be reached. After a recovery, the metadata may still name a
/// process that ended while there was no quorum.
fn running_replicas(
    input: &ControllerInput<'_>,
    metadata: &ClusterMetadata,
    record: &PartitionRecord,
    now: Time,
) -> Vec<NodeId> {
    let own = Replica { node: input.own.node, incarnation: input.own.incarnation };
    let is_running = |replica: &&Replica| {
        metadata.is_current(replica)
            && (**replica == own || input.peers.hears(replica.node, replica.incarnation, now))
    };
    record.in_sync.iter().filter(is_running).map(|replica| replica.node).collect()
}

/// Begins the first generation after a recovery with the log of the survivor that has committed most, so that
/// the others can keep theirs.
///
/// `survivors` are the nodes with a running in-sync replica, and `logs` has an entry for each of them. `None`
/// if there is no survivor.
fn renew_at_survivor(
    metadata: &ClusterMetadata,
    assignment: &Assignment,
    partition: PartitionId,
    mut survivors: Vec<NodeId>,
    logs: &MemberLogs,
) -> Option<Op> {
    let record = &metadata.records()[&partition];
    let committed = |node: &NodeId| {
        let log = logs[node].get(&partition).filter(|log| log.generation >= record.first_generation);
        log.map_or(Position { generation: record.generation, offset: Offset(0) }, LogExtent::committed)
    };
    let kept =
        survivors.iter().map(committed).max_by_key(|position| (position.offset, position.generation))?;
    survivors.retain(|node| committed(node) == kept);
    let leader = assignment.leader(metadata, partition, &survivors)?;
    Some(Op::Renew {
        partition,
        if_epoch: record.partition_epoch,
        leader,
        in_sync: record.in_sync.iter().filter(|replica| replica.node == leader).copied().collect(),
        // The survivor has committed all of that itself, so its tail is not needed.
        kept: Some(KeptLog { committed: kept, tail_epoch: None }),
        reason: RenewReason::Recovered,
    })
}

/// Begins a new generation, with the log of the member that has the `best` copy or else without messages.
fn renew(
    metadata: &ClusterMetadata,
    assignment: &Assignment,
    partition: PartitionId,
    record: &PartitionRecord,
    best: Option<(NodeId, KeptLog)>,
) -> Option<Op> {
    let in_sync = match best {
        Some((node, _)) => vec![Replica { node, incarnation: metadata.members().get(&node)?.incarnation }],
        None => assignment.placed(metadata, partition),
    };
    let leader = in_sync.first()?.node;
    let is_dead = record.in_sync.iter().all(|replica| metadata.is_dead(partition, replica));
    let reason = if is_dead { RenewReason::Dead } else { RenewReason::Away };
    Some(Op::Renew {
        partition,
        if_epoch: record.partition_epoch,
        leader,
        in_sync,
        kept: best.map(|(_, kept)| kept),
        reason,
    })
}
