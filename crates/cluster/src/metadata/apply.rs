//! Applies batches to the metadata, and refuses operations that would break a rule.
//!
//! A node that joins with the same store keeps its replicas on disk (D6). Otherwise, after a power loss, the
//! first node to return would leave the in-sync set, although it may have the last good copy. A node with
//! another store loses them (D7), or an empty store could lead the same generation from its beginning.

use super::codec::EPOCH_MAX;
use super::{
    ADDRESS_BYTES_MAX, ClusterMetadata, DEPARTED_MAX, Departed, Departure, LOST_MAX, Member, MemberState,
    PartitionRecord, TicketKey,
};
use crate::placement::{MEMBERS_MAX, WEIGHT_MAX};
use multibeam_model::Replica;
use multibeam_model::ancestors::Ancestors;
use multibeam_model::class::{Class, DropReason, PartitionId, Pattern, PlanId};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::SplitStage;
use multibeam_model::store::DiskState;
use multibeam_token::Revocation;
use multibeam_wire::limits::ZONE_BYTES_MAX;
use multibeam_wire::link::{DiskId, Incarnation, NodeId, StoreId};
use multibeam_wire::{Generation, Position};
use smol_str::SmolStr;

/// What the controller knows of the log with which a new generation begins (D19).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct KeptLog {
    /// The log is known to be committed up to here. The end of that part may be in its tail.
    pub committed: Position,
    /// A tail with at least this epoch has the committed messages. `None` if the tail cannot be trusted. The
    /// chosen replica had then committed all of these messages itself.
    pub tail_epoch: Option<u64>,
}

/// One change of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum Op {
    /// Adds a node, or a later incarnation of a member. Replicas of its earlier incarnation are deleted,
    /// except where one is the last. Those on disk are kept if the node has the same store as before (D6,
    /// D7).
    Join {
        node: NodeId,
        incarnation: Incarnation,
        disk: DiskId,
        store: StoreId,
        address: SmolStr,
        clients: SmolStr,
        /// 1 to [`WEIGHT_MAX`].
        weight: u8,
        zone: SmolStr,
        feature_level: u16,
    },
    /// The member is about to stop, and gets no partitions any more.
    Drain {
        node: NodeId,
        incarnation: Incarnation,
        /// The node is not expected back: [`MemberState::Draining`] instead of [`MemberState::Stopping`].
        for_good: bool,
    },
    /// Ends the membership of a node and its leadership of partitions. Its replicas stay in the partition
    /// states: they may be the only ones with the newest messages.
    Remove {
        node: NodeId,
        incarnation: Incarnation,
        /// [`Departure::Stopped`] is recorded as [`Departure::Drained`] if the member was draining and no
        /// in-sync set names it. A member that has announced its stop is always recorded as stopped.
        reason: Departure,
    },
    /// An operator declares a former member lost: its disk and its replicas will not return, and that
    /// incarnation may not join again.
    DeclareLost { node: NodeId, incarnation: Incarnation },
    /// Replaces the topic classes, or begins a plan if topics have to move for that.
    SetClasses {
        classes: Vec<Class>,
        /// The patterns of those that may begin without the messages and last values of their topics.
        discard: Vec<Pattern>,
    },
    /// Ends a pending change of the classes without its switch.
    DropPlan { plan: PlanId, reason: DropReason },
    Create {
        partition: PartitionId,
        /// One of `in_sync`.
        leader: NodeId,
        /// Initial in-sync replicas; the log is empty.
        in_sync: Vec<Replica>,
    },
    /// Gives a leader to a partition that has none. The in-sync set stays as it is.
    Elect {
        partition: PartitionId,
        /// The partition_epoch that the partition state must have (R1).
        if_epoch: u64,
        /// A member in the in-sync set.
        leader: NodeId,
    },
    /// The leader of a partition changes the in-sync set, or hands over its leadership. Always a new
    /// partition_epoch, even without a difference: no earlier proposal can be applied after it.
    Change {
        partition: PartitionId,
        /// The partition_epoch that the partition state must have (R1).
        if_epoch: u64,
        /// The present leader.
        proposer: NodeId,
        /// One of `in_sync` that was in sync before, and is a member.
        leader: NodeId,
        /// Replicas that were not in sync before must be members.
        in_sync: Vec<Replica>,
        /// It counts only for a parent, and only if the leader and the in-sync set stay as they are. The
        /// last seal of a plan is its switch.
        split: SplitStage,
    },
    /// Begins a new generation of a partition that has no leader.
    Renew {
        partition: PartitionId,
        /// The partition_epoch that the partition state must have (R1).
        if_epoch: u64,
        /// One of `in_sync`.
        leader: NodeId,
        /// Initial in-sync replicas. Their logs are empty, unless `kept` is set.
        in_sync: Vec<Replica>,
        /// Set if the leader is the only replica, and keeps its log (D19).
        kept: Option<KeptLog>,
        reason: RenewReason,
    },
    /// All nodes use the formats and rules of that level from now on. Refused unless all members support it.
    RaiseFeatureLevel { to: u16 },
    /// Adds the next key for session tickets, and drops the oldest.
    AddTicketKey(TicketKey),
    /// All nodes refuse the tokens that were issued to a subject so far.
    Revoke(Revocation),
    /// If the batch makes an epoch, that is at least `to`. The controller ends each batch with the agreed
    /// time in milliseconds, so that no epoch is used twice even if the metadata goes back to a backup (R13).
    AdvanceEpoch { to: u64 },
    /// A member reports the state of its disk.
    SetDiskState { node: NodeId, incarnation: Incarnation, state: DiskState },
    /// The classes in the configuration of a standalone node, which have this hash, have come into force.
    RecordConfigured { hash: u64 },
    /// Forgets some of the revocations from before a time, in seconds since 1970, whose tokens have expired.
    ForgetRevocations { before_s: u64 },
}

/// Why a partition begins a new generation (R3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum RenewReason {
    /// All replicas are dead.
    Dead,
    /// No process with a replica has been a member for `abandon_after`, or an operator does not want to wait
    /// for them.
    Away,
    /// The cluster was recovered from a lost quorum, and the lost nodes may have continued this generation
    /// (D19).
    Recovered,
}

/// Operations that are applied in order and make at most one epoch. Those that are refused are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Batch {
    /// If set, the batch is refused in any other epoch.
    pub if_epoch: Option<u64>,
    pub ops: Vec<Op>,
}

/// Result of a batch.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Outcome {
    /// The epoch after the batch.
    pub epoch: u64,
    /// Whether the batch made a new epoch.
    pub changed: bool,
    /// Refused operations by their index in the batch.
    pub refused: Vec<(usize, Refusal)>,
}

/// Why an operation was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum Refusal {
    #[error("the cluster metadata changed in the meantime (now epoch {0}); retry")]
    OtherEpoch(u64),
    #[error("the cluster already knows incarnation {} of node {:016x}, or a newer one", .1.0, .0.0)]
    StaleIncarnation(NodeId, Incarnation),
    #[error("node {:016x} is not a member, or has restarted in the meantime", .0.0)]
    NoSuchMember(NodeId),
    #[error("node {:016x} is not a former member, or has restarted in the meantime", .0.0)]
    NotFormerMember(NodeId),
    #[error(
        "the data directory belongs to node {:016x}; use that node's name, or an empty data directory",
        .0.0
    )]
    DiskTaken(NodeId),
    #[error("the cluster already has the maximum of {MEMBERS_MAX} members")]
    TooManyMembers,
    #[error(
        "the node's address or zone is too long, or its weight is out of range; check its [cluster] settings"
    )]
    BadMember,
    #[error("the topic classes are invalid; run 'multibeam classes apply' to see why")]
    BadClasses,
    #[error("the partition already exists")]
    AlreadyCreated,
    #[error("the partition does not exist")]
    NoSuchPartition,
    /// R1.
    #[error("the partition changed in the meantime (now partition_epoch {0})")]
    StaleEpoch(u64),
    /// The replica names another incarnation than the node has now (R1), or is listed twice.
    #[error("the replica on node {:016x} is out of date", .0.0)]
    NotCurrent(NodeId),
    /// R3.
    #[error("the partition would have no in-sync replica")]
    EmptyInSync,
    #[error("node {:016x} cannot lead: it was not in sync", .0.0)]
    NotInSync(NodeId),
    #[error("node {:016x} does not lead the partition", .0.0)]
    NotLeader(NodeId),
    /// It may still acknowledge messages until its lease has ended.
    #[error("node {:016x} leads the partition; remove that node first", .0.0)]
    HasLeader(NodeId),
    /// R3.
    #[error("the replica on node {:016x} may return", .0.0)]
    NotDead(NodeId),
    /// R3.
    #[error("the replica on node {:016x} has returned", .0.0)]
    NotAway(NodeId),
    #[error("the build of node {:016x} is too old for feature level {level}; upgrade it", .0.0, level = .1)]
    TooOld(NodeId, u16),
    /// The process has replicas that count as dead.
    #[error("node {:016x} has shut down or was declared lost; restart it, and it rejoins without its stored \
         messages", .0.0)]
    DeclaredLost(NodeId),
    /// The earlier process may still run, and is not fenced.
    #[error(
        "node {:016x} is already a member with a different data directory or address; that member must be \
         removed first",
        .0.0
    )]
    OtherDisk(NodeId),
    #[error("node {:016x} cannot leave the cluster, because all other members are leaving too", .0.0)]
    LastMember(NodeId),
    #[error(
        "the limit for revoked users is reached; remove the key that signed the tokens \
         instead, or use tokens with a shorter lifetime"
    )]
    RevocationsFull,
    #[error(
        "too many removals from topics are stored, in total or for this user; revoke all of the user's \
         tokens instead (/v1/disconnect), or lower auth.lifetime_max_ms"
    )]
    RemovalsFull,
    #[error(
        "the application of this key has used up its share of the space for revocations or removals; retry \
         when older ones have expired, or ask an operator to send the request"
    )]
    RevocationShareUsed,
}

impl ClusterMetadata {
    /// Applies the operations of a batch in order. One that is refused changes nothing, and does not stop the
    /// others. The batch makes one new epoch if any operation has changed something.
    pub fn apply(&mut self, batch: &Batch) -> Outcome {
        let before = self.epoch;
        let mut outcome = Outcome { epoch: before, changed: false, refused: Vec::new() };
        let is_other_epoch = batch.if_epoch.is_some_and(|epoch| epoch != before);
        // Operations record the epoch that their batch makes, so it is set first, and taken back if nothing
        // changes.
        self.epoch = next_epoch(before, batch);
        for (at, op) in batch.ops.iter().enumerate() {
            let result = if is_other_epoch { Err(Refusal::OtherEpoch(before)) } else { self.apply_op(op) };
            match result {
                Ok(changed) => outcome.changed |= changed,
                Err(refusal) => outcome.refused.push((at, refusal)),
            }
        }
        if !outcome.changed {
            self.epoch = before;
        }
        outcome.epoch = self.epoch;
        outcome
    }

    /// Applies an operation in the epoch that its batch makes. Returns whether anything changed; an operation
    /// that has been done already is no error.
    fn apply_op(&mut self, op: &Op) -> Result<bool, Refusal> {
        match op {
            Op::Join { node, incarnation, disk, store, address, clients, weight, zone, feature_level } => {
                let member = Member {
                    incarnation: *incarnation,
                    disk: *disk,
                    store: *store,
                    address: address.clone(),
                    clients: clients.clone(),
                    weight: *weight,
                    zone: zone.clone(),
                    state: MemberState::Up,
                    disk_state: DiskState::Usable,
                    feature_level: *feature_level,
                    joined: self.epoch,
                    predecessor: None,
                };
                self.join(*node, member)
            }
            Op::Drain { node, incarnation, for_good } => self.drain(*node, *incarnation, *for_good),
            Op::Remove { node, incarnation, reason } => self.remove(*node, *incarnation, *reason),
            Op::DeclareLost { node, incarnation } => {
                let gone = self.departed.get_mut(node).filter(|gone| gone.incarnation == *incarnation);
                let gone = gone.ok_or(Refusal::NotFormerMember(*node))?;
                let before = std::mem::replace(&mut gone.reason, Departure::Lost);
                let disk = gone.disk;
                self.lower_min_in_sync();
                Ok(self.declare_lost(disk) || before != Departure::Lost)
            }
            Op::SetDiskState { node, incarnation, state } => {
                let member = self.members.get_mut(node).filter(|member| member.incarnation == *incarnation);
                let member = member.ok_or(Refusal::NoSuchMember(*node))?;
                Ok(std::mem::replace(&mut member.disk_state, *state) != *state)
            }
            Op::SetClasses { classes, discard } => self.set_classes(classes, discard),
            Op::RecordConfigured { hash } => Ok(self.configured_hash.replace(*hash) != Some(*hash)),
            Op::DropPlan { plan, reason } => Ok(self.drop_plan(*plan, *reason)),
            Op::RaiseFeatureLevel { to } => self.raise_feature_level(*to),
            Op::AddTicketKey(key) => Ok(self.add_ticket_key(key)),
            Op::Revoke(revocation) => self.revoke(revocation),
            Op::ForgetRevocations { before_s } => Ok(self.forget_revocations(*before_s)),
            Op::AdvanceEpoch { .. } => Ok(false),
            Op::Create { partition, leader, in_sync } => {
                if self.records.contains_key(partition) {
                    return Err(Refusal::AlreadyCreated);
                }
                if self.classes.as_ref().is_some_and(|classes| !classes.contains(*partition)) {
                    return Err(Refusal::NoSuchPartition);
                }
                let in_sync = self.current_set(in_sync)?;
                check_in_sync(*leader, &in_sync)?;
                let record = PartitionRecord {
                    generation: Generation(self.epoch),
                    is_renewed: self.has_lost_progress,
                    partition_epoch: 1,
                    leader_epoch: 1,
                    leader: Some(*leader),
                    in_sync,
                    min_in_sync: self.min_in_sync(*partition).min(self.copies_max()),
                    keeps_log: false,
                    kept_tail_epoch: None,
                    first_generation: Generation(self.epoch),
                    ancestors: Ancestors::default(),
                    split: SplitStage::Copying,
                };
                self.records.insert(*partition, record);
                Ok(true)
            }
            Op::Elect { partition, if_epoch, leader } => self.elect(*partition, *if_epoch, *leader),
            Op::Change { partition, if_epoch, proposer, leader, in_sync, split } => {
                self.change(*partition, *if_epoch, *proposer, *leader, in_sync, *split)
            }
            Op::Renew { partition, if_epoch, leader, in_sync, kept, reason } => {
                self.renew(*partition, *if_epoch, *leader, in_sync, *kept, *reason)
            }
        }
    }

    /// Applies [`Op::Join`]. Returns false if the node is this member already. A later process of a node has
    /// a higher incarnation number.
    fn join(&mut self, node: NodeId, mut member: Member) -> Result<bool, Refusal> {
        let Member { incarnation, disk, ref address, ref clients, weight, .. } = member;
        let fits = (1..=ADDRESS_BYTES_MAX).contains(&address.len())
            && clients.len() <= ADDRESS_BYTES_MAX
            && member.zone.len() <= ZONE_BYTES_MAX
            && (1..=WEIGHT_MAX).contains(&weight);
        if !fits {
            return Err(Refusal::BadMember);
        }
        if member.feature_level < self.feature_level() {
            return Err(Refusal::TooOld(node, self.feature_level()));
        }
        let existing = self.members.get(&node);
        // A controller repeats a join whose outcome it has not learned.
        if existing.is_some_and(|existing| {
            *existing
                == Member {
                    joined: existing.joined,
                    predecessor: existing.predecessor,
                    disk_state: existing.disk_state,
                    ..member.clone()
                }
        }) {
            return Ok(false);
        }
        if let Some(existing) = existing
            && incarnation <= existing.incarnation
        {
            return Err(Refusal::StaleIncarnation(node, existing.incarnation));
        }
        // Only the lock on the same data directory proves that the earlier process has ended.
        if existing.is_some_and(|existing| !existing.is_restarted_as(disk, address)) {
            return Err(Refusal::OtherDisk(node));
        }
        // A removed node may join again in the same incarnation: it may have the last replica of a partition.
        if let Some(gone) = self.departed.get(&node)
            && (incarnation < gone.incarnation || (incarnation == gone.incarnation && disk != gone.disk))
        {
            return Err(Refusal::StaleIncarnation(node, gone.incarnation));
        }
        // The replicas of such a process count as dead, so their partitions may be given up without them.
        if self
            .departed
            .get(&node)
            .is_some_and(|gone| gone.reason.ends_process() && gone.incarnation == incarnation)
        {
            return Err(Refusal::DeclaredLost(node));
        }
        if let Some((other, _)) = self.members.iter().find(|(id, other)| **id != node && other.disk == disk) {
            return Err(Refusal::DiskTaken(*other));
        }
        if existing.is_none() && self.members.len() >= MEMBERS_MAX {
            return Err(Refusal::TooManyMembers);
        }
        let before = self.departed.get(&node).map(|gone| gone.disk);
        // The old disk counts as lost, unless another member uses it now.
        let is_used = |before: &DiskId| self.members.values().any(|member| member.disk == *before);
        if let Some(before) = before.filter(|before| *before != disk && !is_used(before)) {
            self.declare_lost(before);
        }
        self.lost.retain(|lost| *lost != disk);
        let departed =
            self.departed.remove(&node).map(|gone| (gone.incarnation, gone.store, gone.predecessor));
        let earlier =
            self.members.get(&node).map(|before| (before.incarnation, before.store, before.predecessor));
        // Replicas on disk pass to the new process only with the same store. Another one lacks their
        // messages.
        let earlier = earlier.or(departed).filter(|(_, store, _)| *store == member.store);
        let continued = earlier.map(|(incarnation, ..)| Replica { node, incarnation });
        member.predecessor = earlier.and_then(
            |(before, _, predecessor)| if before == incarnation { predecessor } else { Some(before) },
        );
        self.members.insert(node, member);
        self.origin = if self.origin == 0 { self.epoch } else { self.origin };
        // The new process has none of the state that a leader keeps in memory.
        self.end_leadership(node);
        self.update_replicas_of(Replica { node, incarnation }, continued);
        Ok(true)
    }

    /// Updates the in-sync sets that name an earlier process of a node that has `joined`. Replicas on disk
    /// pass to the new process if they are of the `continued` one, and all others are dead.
    fn update_replicas_of(&mut self, joined: Replica, continued: Option<Replica>) {
        let Replica { node, incarnation } = joined;
        for (partition, record) in &mut self.records {
            let Some(at) = record
                .in_sync
                .iter()
                .position(|replica| replica.node == node && replica.incarnation != incarnation)
            else {
                continue;
            };
            let is_on_disk = self.classes.as_ref().is_some_and(|classes| classes.is_on_disk(partition.class));
            if is_on_disk && Some(record.in_sync[at]) == continued {
                record.in_sync[at].incarnation = incarnation;
            } else if record.in_sync.len() > 1 {
                record.in_sync.remove(at);
            } else {
                // An in-sync set is never empty. The dead replica shows the controller that a new generation
                // is due.
                continue;
            }
            record.begin_epoch();
        }
    }

    /// Applies [`Op::Drain`], and returns whether the state of the member has changed. A member that leaves
    /// for good never goes back to one that only stops.
    fn drain(&mut self, node: NodeId, incarnation: Incarnation, for_good: bool) -> Result<bool, Refusal> {
        let has_successor = self.has_successor(node);
        let member = self.members.get_mut(&node).filter(|member| member.incarnation == incarnation);
        let member = member.ok_or(Refusal::NoSuchMember(node))?;
        // Commands at different nodes may each have counted on the other node to stay.
        if for_good && member.state != MemberState::Draining && !has_successor {
            return Err(Refusal::LastMember(node));
        }
        let state = member.state.max(if for_good { MemberState::Draining } else { MemberState::Stopping });
        let has_changed = std::mem::replace(&mut member.state, state) != state;
        if has_changed && for_good {
            self.lower_min_in_sync();
        }
        Ok(has_changed)
    }

    /// The most copies that a message can have with the nodes that stay or may return.
    fn copies_max(&self) -> u8 {
        u8::try_from(self.lasting_nodes()).unwrap_or(u8::MAX).max(1)
    }

    /// An operator has taken a node out of the cluster, so partitions cannot need more copies than there are
    /// nodes left.
    fn lower_min_in_sync(&mut self) {
        let copies_max = self.copies_max();
        self.records.values_mut().for_each(|record| record.min_in_sync = record.min_in_sync.min(copies_max));
    }

    /// Applies [`Op::Remove`]: the member becomes a former one, and its partitions lose their leader. At
    /// [`DEPARTED_MAX`] former members, the oldest one is dropped.
    fn remove(&mut self, node: NodeId, incarnation: Incarnation, reason: Departure) -> Result<bool, Refusal> {
        let member = self.members.get(&node).filter(|member| member.incarnation == incarnation);
        let Member { disk, store, address, zone, feature_level, state, predecessor, .. } =
            member.ok_or(Refusal::NoSuchMember(node))?.clone();
        let reason = match (state, reason) {
            (MemberState::Draining, Departure::Stopped) if self.records_of(node).next().is_none() => {
                Departure::Drained
            }
            // If all nodes stop together, no controller is left to get their sign-offs.
            (MemberState::Stopping, Departure::Failed | Departure::Excluded) => Departure::Stopped,
            _ => reason,
        };
        self.members.remove(&node);
        if self.departed.len() >= DEPARTED_MAX
            && let Some((oldest, _)) = self.departed.iter().min_by_key(|(_, departed)| departed.at)
        {
            let oldest = *oldest;
            self.departed.remove(&oldest);
        }
        self.departed.insert(
            node,
            Departed {
                incarnation,
                disk,
                store,
                address,
                zone,
                feature_level,
                at: self.epoch,
                predecessor,
                reason,
            },
        );
        // Its replicas stay in the in-sync sets: the process may still run, and have the only copy of the
        // newest messages. Only a leader, which has its own copy, may drop them.
        self.end_leadership(node);
        Ok(true)
    }

    fn raise_feature_level(&mut self, to: u16) -> Result<bool, Refusal> {
        if let Some((node, _)) = self.members.iter().find(|(_, member)| member.feature_level < to) {
            return Err(Refusal::TooOld(*node, to));
        }
        let is_higher = to > self.feature_level();
        if is_higher {
            // At level 1, only a standalone node has kept this up to date (U3).
            if self.feature_level() < 2 && self.members.len() + self.departed.len() > 1 {
                self.configured_hash = None;
            }
            self.feature_level = to;
        }
        Ok(is_higher)
    }

    /// Whether the operation expects a partition_epoch that is over, so that it would be refused (R1), or
    /// repeats a report.
    #[must_use]
    pub fn is_obsolete(&self, op: &Op) -> bool {
        if let Op::SetDiskState { node, state, .. } = op {
            // A node whose disk hangs may not learn that its report was applied.
            return self.members.get(node).is_none_or(|member| member.disk_state == *state);
        }
        let Op::Change { partition, if_epoch, .. } = op else { return false };
        self.records.get(partition).is_some_and(|record| record.partition_epoch > *if_epoch)
    }

    /// Whether a change of the partition state, even to the same replicas, would raise its `min_in_sync`.
    #[must_use]
    pub fn is_outdated(&self, partition: PartitionId, record: &PartitionRecord) -> bool {
        record.min_in_sync < record.in_sync.len() as u8 && record.min_in_sync < self.min_in_sync(partition)
    }

    /// Minimum number of in-sync replicas of a partition. A cluster of two nodes has to continue with one.
    /// Nodes that are only away count too.
    pub(crate) fn min_in_sync(&self, partition: PartitionId) -> u8 {
        let of_class = self.classes.as_ref().map_or(2, |classes| classes.class(partition.class).min_in_sync);
        if self.lasting_nodes() >= 3 { of_class } else { 1 }
    }

    /// Records a disk as lost. Returns whether that is new.
    fn declare_lost(&mut self, disk: DiskId) -> bool {
        if self.lost.contains(&disk) {
            return false;
        }
        if self.lost.len() >= LOST_MAX {
            self.lost.remove(0);
        }
        self.lost.push(disk);
        true
    }

    /// Ends the leadership of a node. The partitions that it led have no leader afterwards.
    fn end_leadership(&mut self, node: NodeId) {
        for record in self.records.values_mut().filter(|record| record.leader == Some(node)) {
            record.begin_epoch();
            record.set_leader(None);
        }
    }

    /// The partition state, if it is still at `if_epoch`.
    fn expected(&self, partition: PartitionId, if_epoch: u64) -> Result<&PartitionRecord, Refusal> {
        let record = self.records.get(&partition).ok_or(Refusal::NoSuchPartition)?;
        if record.partition_epoch != if_epoch && !mutations::on(Mutation::CompareAndSetSkipped) {
            return Err(Refusal::StaleEpoch(record.partition_epoch));
        }
        Ok(record)
    }

    /// The set sorted by node, if each replica is current.
    fn current_set(&self, in_sync: &[Replica]) -> Result<Vec<Replica>, Refusal> {
        let sorted = sorted(in_sync)?;
        match sorted.iter().find(|replica| !self.is_current(replica)) {
            Some(stale) => Err(Refusal::NotCurrent(stale.node)),
            None => Ok(sorted),
        }
    }

    /// Whether `leader` may lead with this in-sync set: it belongs to it, and is a member.
    fn check_leader(&self, leader: NodeId, in_sync: &[Replica]) -> Result<(), Refusal> {
        check_in_sync(leader, in_sync)?;
        let is_current = in_sync.iter().any(|replica| replica.node == leader && self.is_current(replica));
        if is_current { Ok(()) } else { Err(Refusal::NotCurrent(leader)) }
    }

    /// Applies [`Op::Elect`]. It is refused unless the partition state is still at the partition_epoch
    /// `if_epoch`, has no leader, and has `leader` as an in-sync replica that is a member.
    fn elect(&mut self, partition: PartitionId, if_epoch: u64, leader: NodeId) -> Result<bool, Refusal> {
        let record = self.expected(partition, if_epoch)?;
        if let Some(present) = record.leader {
            return Err(Refusal::HasLeader(present));
        }
        self.check_leader(leader, &record.in_sync)?;
        let record = self.records.get_mut(&partition).ok_or(Refusal::NoSuchPartition)?;
        // Absent replicas stay in the set, because the new leader may have crashed already. They would then
        // be the only ones with the messages.
        record.begin_epoch();
        record.set_leader(Some(leader));
        Ok(true)
    }

    /// Applies [`Op::Change`]. It is refused unless the partition state is still at the partition_epoch
    /// `if_epoch`, and `proposer` leads the partition. A new replica on a member that is about to stop is
    /// left out without a refusal.
    fn change(
        &mut self,
        partition: PartitionId,
        if_epoch: u64,
        proposer: NodeId,
        leader: NodeId,
        in_sync: &[Replica],
        split: SplitStage,
    ) -> Result<bool, Refusal> {
        let record = self.expected(partition, if_epoch)?;
        if record.leader != Some(proposer) {
            return Err(Refusal::NotLeader(proposer));
        }
        let mut in_sync = sorted(in_sync)?;
        // A replica that is added must be of the present process of its node. If that has restarted since the
        // proposal, it no longer has what it had acknowledged.
        let is_new = |replica: &&Replica| !record.in_sync.contains(replica);
        // Those that are in sync may stay although their nodes are away: the leader drops them one by one.
        if let Some(stale) = in_sync.iter().filter(is_new).find(|replica| !self.is_current(replica)) {
            return Err(Refusal::NotCurrent(stale.node));
        }
        // A node that drains may already have seen that it has no replica, and is about to stop.
        let is_up = |replica: &Replica| self.members[&replica.node].state == MemberState::Up;
        in_sync.retain(|replica| record.in_sync.contains(replica) || is_up(replica));
        self.check_leader(leader, &in_sync)?;
        // Only a replica that was in sync before is known to have all committed messages.
        check_in_sync(leader, &record.in_sync)?;
        // The leader has only vouched for the children of the replicas in its partition state.
        let is_split_valid = self.is_parent(partition) && leader == proposer && in_sync == record.in_sync;
        let min_in_sync = self.min_in_sync(partition);
        let record = self.records.get_mut(&partition).ok_or(Refusal::NoSuchPartition)?;
        // The epoch grows even if nothing differs. That tells the leader that its earlier proposals can no
        // longer be applied, so that its commits need not wait for the replicas that they would add.
        record.begin_epoch();
        record.set_leader(Some(leader));
        record.set_in_sync(in_sync, min_in_sync);
        if is_split_valid {
            record.split = split;
            self.switch_if_sealed();
        }
        Ok(true)
    }

    /// Applies [`Op::Renew`]. The present epoch becomes the new generation. It begins empty, unless `kept` is
    /// set and `in_sync` has only the leader, which then continues its log. The ancestors record up to which
    /// offsets that log agrees with earlier generations.
    fn renew(
        &mut self,
        partition: PartitionId,
        if_epoch: u64,
        leader: NodeId,
        in_sync: &[Replica],
        kept: Option<KeptLog>,
        reason: RenewReason,
    ) -> Result<bool, Refusal> {
        let record = self.expected(partition, if_epoch)?;
        // A leader may still be acknowledging messages, which the new generation would lose.
        if let Some(present) = record.leader {
            return Err(Refusal::HasLeader(present));
        }
        let find =
            |is_kept: &dyn Fn(&Replica) -> bool| record.in_sync.iter().find(|replica| is_kept(replica));
        // The reason is checked again, because a replica may have returned since the controller proposed
        // this.
        match reason {
            RenewReason::Dead => {
                if let Some(alive) = find(&|replica| !self.is_dead(partition, replica)) {
                    return Err(Refusal::NotDead(alive.node));
                }
            }
            RenewReason::Away => {
                if let Some(back) = find(&|replica| self.is_current(replica)) {
                    return Err(Refusal::NotAway(back.node));
                }
            }
            RenewReason::Recovered => self.check_leader(leader, &record.in_sync)?,
        }
        let in_sync = self.current_set(in_sync)?;
        check_in_sync(leader, &in_sync)?;
        let generation = Generation(self.epoch);
        let min_in_sync = self.min_in_sync(partition);
        let record = self.records.get_mut(&partition).ok_or(Refusal::NoSuchPartition)?;
        let kept = kept.filter(|_| in_sync.len() == 1);
        record.ancestors = kept
            .map(|kept| record.ancestors.continued(record.generation, kept.committed))
            .unwrap_or_default();
        record.generation = generation;
        record.is_renewed = true;
        record.begin_epoch();
        record.set_leader(Some(leader));
        record.set_in_sync(in_sync, min_in_sync);
        record.keeps_log = kept.is_some();
        record.kept_tail_epoch = kept.and_then(|kept| kept.tail_epoch);
        if !record.keeps_log {
            record.first_generation = record.generation;
        }
        // The only sign of a restore from volume snapshots is that all partitions on disk are renewed. The
        // first one stands for them.
        if self.records.keys().find(|id| self.is_on_disk(**id)) == Some(&partition) {
            self.skip_class_ids();
        }
        Ok(true)
    }

    /// Skips the ids that the lost state of the cluster may have given to sets of partitions.
    pub(super) fn skip_class_ids(&mut self) {
        self.classes = self.classes.as_ref().map(|classes| classes.with_ids_skipped().into());
    }
}

/// The epoch that a batch makes.
fn next_epoch(before: u64, batch: &Batch) -> u64 {
    let least = |op: &Op| if let Op::AdvanceEpoch { to } = op { Some(*to) } else { None };
    let is_ignored = before > 0 && mutations::on(Mutation::EpochIgnoresTime);
    advanced(before, batch.ops.iter().filter_map(least).max().filter(|_| !is_ignored).unwrap_or(0))
}

/// The first epoch after `before` that is at least `least`. The result is capped, so that even an absurd
/// value leaves space for later epochs.
pub(super) fn advanced(before: u64, least: u64) -> u64 {
    least.min(EPOCH_MAX / 2).max(before + 1)
}

impl PartitionRecord {
    /// Begins the next partition_epoch. Each change clears a seal, because other replicas or another leader
    /// may follow from it, and those know nothing of the children (G4).
    pub(super) const fn begin_epoch(&mut self) {
        self.partition_epoch += 1;
        self.split = SplitStage::Copying;
    }

    /// Sets the leader. A different one begins a leader_epoch.
    fn set_leader(&mut self, leader: Option<NodeId>) {
        if leader != self.leader {
            self.leader_epoch = self.partition_epoch;
            self.leader = leader;
        }
    }

    /// Sets the in-sync set. `min_in_sync` applies once the set has had that many replicas.
    fn set_in_sync(&mut self, in_sync: Vec<Replica>, min_in_sync: u8) {
        self.min_in_sync = self.min_in_sync.max(min_in_sync.min(in_sync.len() as u8));
        // If this outlasted a change of the set, a disk that goes back later could pass its old log off as
        // that of the new generation.
        self.keeps_log &= in_sync == self.in_sync;
        self.in_sync = in_sync;
    }
}

/// The set sorted by node.
fn sorted(in_sync: &[Replica]) -> Result<Vec<Replica>, Refusal> {
    let mut sorted = in_sync.to_vec();
    sorted.sort_unstable();
    if let Some(pair) = sorted.windows(2).find(|pair| pair[0].node == pair[1].node) {
        return Err(Refusal::NotCurrent(pair[0].node));
    }
    if sorted.is_empty() { Err(Refusal::EmptyInSync) } else { Ok(sorted) }
}

fn check_in_sync(leader: NodeId, in_sync: &[Replica]) -> Result<(), Refusal> {
    if in_sync.iter().any(|replica| replica.node == leader) {
        Ok(())
    } else {
        Err(Refusal::NotInSync(leader))
    }
}
