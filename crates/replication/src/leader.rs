//! Leader of a partition: sends its tail to the other replicas, counts their acknowledgements, and proposes
//! changes of the in-sync set.
//!
//! ```text
//!  replica in the in-sync set:       link ──► OPEN ──► ENTRIES …
//!  any other:  link ──► ASK ──► HAVE ──► SNAPSHOT … ──► OPEN ──► ENTRIES … ──► proposed ──► in the set
//! ```
//!
//! A commit requires the replicas that the partition state lists as in sync, and those that the leader has
//! proposed to add. The log itself belongs to [`super::Replication`].
//!
//! | part | state |
//! | --- | --- |
//! | [`Followers`] | what each other replica has been sent, has acknowledged, and how quickly |
//! | [`Proposals`] | the changes of the partition state that may still be applied, including a hand-over |
//! | [`JoinWait`] | the pause of commits that lets a replica catch up |
//! | [`Seal`] | the pause of appends for the switch to new classes |
//! | [`Validation`] | the answers that show a restarted leader that its log is complete |
//! | [`Policy`] | none: it reads the partition state and the followers, and says what that state should be |
//!
//! A leader on disk that has just started does not know whether its log is complete, because its disk may
//! have gone back to an earlier state. So it first validates its log by comparing it with those of the others
//! (D8). The controller's placement says which replicas the partition should have.

mod follower;
mod followers;
mod join_wait;
mod policy;
mod proposals;
mod seal;

pub(crate) use follower::LeaderLog;
pub use follower::REPLICA_STALL_MAX;
pub(crate) use join_wait::has_almost_caught_up;
pub use policy::Writability;
pub use proposals::PROPOSAL_RETRY;

use crate::pace::SlowReplicas;
use crate::transfer::Transfer;
use crate::validation::Validation;
use follower::{Follower, Sender};
use followers::Followers;
use join_wait::JoinWait;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{ReplicaMessage, SnapshotChunk};
use multibeam_model::routes::{PartitionInfo, Proposal, SplitStage};
use multibeam_model::store::WriteFault;
use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;
use policy::Policy;
use proposals::Proposals;
use seal::{Progress, Seal};
use std::time::Duration;
use tracing::debug;

/// The preferred replica gets the leadership back once the partition state has not changed for this long.
/// Each hand-over delays publishes until all nodes have applied it.
pub const HAND_OVER_AFTER: Duration = Duration::from_secs(5);

/// Maximum bytes of uncommitted entries per partition. At the limit, publishes wait.
pub const TAIL_BYTES_MAX: usize = 1 << 20;

/// A deadline that has always passed. The shard checks a partition with such a deadline at short intervals.
const OVERDUE: Time = Time(0);

/// The leader's tail begins after `applied` and ends at `end`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TailRange {
    pub(crate) applied: Offset,
    pub(crate) end: Offset,
}

/// The fields of [`ReplicaMessage::Ack`] that the leader uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack {
    pub(crate) leader_epoch: u64,
    pub(crate) last: Offset,
    pub(crate) fault: Option<WriteFault>,
}

/// Why an ACK does not count. The leader logs and drops it, and keeps the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RejectedAck {
    /// Stale: the leadership ended while the ACK was on its way.
    #[error("this replica does not lead")]
    NotLeader,
    /// Stale: another leader may have replaced the acknowledged entries since (R5).
    #[error("it belongs to another leader epoch")]
    OtherEpoch,
    /// Stale: the partition state has no use for that process any more.
    #[error("its sender is not a follower")]
    NotAFollower,
    /// A leader's log only grows during its epoch, so this ACK is not about that log. If it counted, the
    /// leader would later commit entries at those offsets that the replica has never got.
    ///
    /// No correct replica sends it, because a replica states an epoch only for a tail of that epoch.
    #[error("it is beyond the end of the log")]
    BeyondEnd,
}

/// The state of one leader epoch. See the module's documentation.
#[derive(Debug)]
pub(crate) struct Leader {
    /// Only for the debug log.
    partition: PartitionId,
    own: Replica,
    is_on_disk: bool,
    /// The fault of this node's store.
    own_fault: Option<WriteFault>,
    record: PartitionInfo,
    followers: Followers,
    proposals: Proposals,
    join_wait: JoinWait,
    /// Set while the partition is a parent in a change of the classes.
    seal: Option<Box<Seal>>,
    /// Publishes up to here may be acknowledged to their clients.
    acked_to_publishers: Offset,
    /// Set until a leader on disk that has just started knows that its log is complete. It sends nothing but
    /// ASK meanwhile.
    validation: Option<Validation>,
    /// Whether [`Leader::begin_if_validated`] has returned true.
    has_begun: bool,
}

impl Leader {
    /// A leader without a partition state. [`Leader::update`] has to follow.
    pub(crate) fn new(
        partition: PartitionId,
        own: Replica,
        is_on_disk: bool,
        is_validated: bool,
        now: Time,
    ) -> Self {
        Self {
            partition,
            own,
            is_on_disk,
            own_fault: None,
            record: PartitionInfo::default(),
            followers: Followers::new(is_on_disk),
            proposals: Proposals::new(now),
            join_wait: JoinWait::new(now),
            seal: None,
            acked_to_publishers: Offset(0),
            validation: (!is_validated).then(Validation::default),
            has_begun: false,
        }
    }

    /// Applies the present partition state, which has the leader epoch of this leader. `end` is the end of
    /// the log. `connected` has the processes that this node has a link to. Followers are added and removed
    /// to match the partition state.
    pub(crate) fn update(&mut self, record: PartitionInfo, connected: &[Replica], end: Offset, now: Time) {
        // The beginning and the end of a plan change the partition state, so no seal of an earlier plan can
        // be applied.
        let plan = record.split.map(|split| split.plan);
        if plan != self.seal.as_ref().map(|seal| seal.plan()) {
            self.seal = plan.map(|plan| Box::new(Seal::new(self.partition, plan)));
        }
        // Each proposal names the partition epoch that it replaces, so none of them can be applied any more.
        if record.partition_epoch > self.record.partition_epoch {
            debug!(
                partition = %self.partition,
                partition_epoch = record.partition_epoch,
                in_sync = %node_list(&record.in_sync),
                min_in_sync = record.min_in_sync,
                "leader has a new record"
            );
            self.proposals.handle_new_record(now);
            self.join_wait.handle_new_record(self.partition);
            if let Some(seal) = &mut self.seal {
                seal.handle_new_record(record.stage(), now);
            }
        }
        self.record = record;
        let listed = self.record.in_sync.iter().chain(self.proposals.added()).chain(&self.record.placed);
        let others = listed.copied().filter(|replica| *replica != self.own);
        self.followers.set_replicas(self.partition, others, connected, now);
        debug_assert!(
            self.followers.iter().all(|follower| follower.acked() <= Some(end)),
            "the log of a leader has shrunk to {end:?}"
        );
    }

    /// Ends the validation if it is complete. Returns true once: when this leader first knows that its log is
    /// complete, which is at once if it needs no validation.
    pub(crate) fn begin_if_validated(&mut self) -> bool {
        if self.validation.take_if(|validation| validation.is_complete(&self.record)).is_some() {
            debug!(partition = %self.partition, "no replica is ahead of the restarted leader");
            // A replica that was ahead may have been chosen, and has left since.
            self.proposals.forget_successor();
        }
        if self.validation.is_some() || self.has_begun {
            return false;
        }
        self.has_begun = true;
        true
    }

    pub(crate) const fn epoch(&self) -> u64 {
        self.record.leader_epoch
    }

    pub(crate) const fn in_sync_count(&self) -> usize {
        self.record.in_sync.len()
    }

    pub(crate) const fn set_own_fault(&mut self, fault: Option<WriteFault>) {
        self.own_fault = fault;
    }

    /// Judges the replicas as of `now`.
    const fn policy(&self, now: Time) -> Policy<'_> {
        let Self { own, own_fault, ref record, ref followers, .. } = *self;
        Policy { own, own_fault, record, followers, now }
    }

    pub(crate) fn handle_connected(&mut self, peer: Replica) {
        if let Some(follower) = self.followers.get_mut(peer) {
            follower.handle_connected();
        }
    }

    pub(crate) fn handle_disconnected(&mut self, node: NodeId) {
        self.followers.handle_disconnected(self.partition, node, &self.record);
        self.join_wait.handle_disconnected(self.partition, node);
    }

    /// Records that an entry was appended, so replicas that had caught up are now behind.
    #[inline]
    pub(crate) fn handle_appended(&mut self, offset: Offset, entry: &Entry, now: Time) {
        self.proposals.handle_appended(offset, now);
        self.followers.handle_appended(offset, entry, &self.record, now);
    }

    /// Handles ACK: the replica has everything up to `ack.last`. The commit follows in
    /// [`Leader::commit_limit`], after the lease has been checked.
    pub(crate) fn handle_ack(
        &mut self,
        from: Replica,
        ack: Ack,
        tail: TailRange,
        now: Time,
    ) -> Result<(), RejectedAck> {
        if ack.leader_epoch != self.epoch() {
            return Err(RejectedAck::OtherEpoch);
        }
        if ack.last > tail.end {
            return Err(RejectedAck::BeyondEnd);
        }
        // The incarnation has to match too, because a restarted process may have lost its entries (R5).
        let follower = self.followers.get_mut(from).ok_or(RejectedAck::NotAFollower)?;
        follower.set_fault(self.partition, ack.fault);
        follower.handle_ack(self.partition, ack.last, tail.end, now);
        // The time of each answer is measured, to find replicas that keep delaying commits.
        self.followers.time_answer(from, ack.last, &self.record, now);

        // Commits have overtaken this replica, so it can only join if they wait. A replica on disk takes no
        // entries while it is far behind, so any ACK of it shows that it is near enough.
        let lacks_commits = ack.last < tail.applied;
        let is_near = self.is_on_disk || has_almost_caught_up(ack.last, tail.applied);
        if lacks_commits && is_near && ack.fault != Some(WriteFault::Stalled) {
            self.wait_for_join(from, now);
        }
        Ok(())
    }

    /// Handles HAVE: the replica has everything up to `commit`, and the leader continues from there.
    /// `applied` is the leader's commit offset.
    pub(crate) fn handle_have(&mut self, from: Replica, commit: Offset, applied: Offset, now: Time) {
        let partition = self.partition;
        let replica = from.node;
        // The partition state may have changed since the leader asked.
        let Some(follower) = self.followers.get_mut(from).filter(|follower| follower.is_linked()) else {
            debug!(%partition, %replica, "ignoring HAVE: not a linked follower");
            return;
        };
        debug!(%partition, %replica, has = commit.0, commit = applied.0, "replica has stated its commit");
        // Whatever was sent beyond `commit` is sent again, because HAVE is also how a replica refuses a
        // message.
        follower.handle_have(commit);
        self.followers.time_answer(from, commit, &self.record, now);
        if has_almost_caught_up(commit, applied) {
            self.wait_for_join(from, now);
        }
    }

    /// Handles what a HAVE means in addition on disk. `is_ahead`: its log may have more than the leader's.
    pub(crate) fn handle_have_on_disk(&mut self, from: Replica, is_ahead: bool) {
        if let Some(validation) = &mut self.validation {
            debug!(partition = %self.partition, replica = %from.node, is_ahead, "compared the logs");
            validation.add_answer(from, is_ahead);
        }
        // A replica that is not required may have deleted its log since its last ACK. That ACK must not get
        // it into the in-sync set (D11).
        if self.is_on_disk
            && !self.required().any(|required| required == from)
            && let Some(follower) = self.followers.get_mut(from)
        {
            follower.forget_ack();
        }
    }

    /// Handles COPIED: the replica has synced the snapshot up to `to`. The leader has committed the messages
    /// up to `applied`, and its store can read those up to `readable`. `fault` says why the replica's store
    /// may be unable to write, if it has such a problem.
    pub(crate) fn handle_copied(
        &mut self,
        from: Replica,
        to: Offset,
        fault: Option<WriteFault>,
        readable: Offset,
        applied: Offset,
        now: Time,
    ) {
        let partition = self.partition;
        let Some(follower) = self.followers.get_mut(from) else {
            debug!(%partition, replica = %from.node, "ignoring COPIED: not a follower");
            return;
        };
        follower.set_fault(partition, fault);
        // The leader sends its tail without waiting for the last chunks, so their COPIED arrives later.
        let Some(sent) = follower.snapshot_sent() else {
            debug!(%partition, replica = %from.node, to = to.0, "ignoring COPIED: not copying");
            return;
        };
        // This makes room for further chunks. If the replica does not gain on the leader, it may also lift
        // the rate limit of snapshots, or slow the publishers down.
        follower.handle_copied(partition, to, applied, now);
        self.followers.time_answer(from, to, &self.record, now);
        // Under load, the store can never read the newest commits. A replica that has been sent all that is
        // readable therefore gets no nearer unless the commits wait.
        if has_almost_caught_up(sent, applied) || sent >= readable {
            self.wait_for_join(from, now);
        }
    }

    /// Lets commits wait for a replica that has almost caught up, if that can get it into the in-sync set.
    fn wait_for_join(&mut self, replica: Replica, now: Time) {
        // While a proposal is unsettled, the next one has to wait, so the pause would gain nothing.
        if self.policy(now).wants_to_add(replica) && !self.proposals.is_unsettled() {
            self.join_wait.begin_if_allowed(self.partition, replica, self.is_on_disk, now);
        }
    }

    /// Whether it no longer has to compare its log with those of other replicas (D8).
    pub(crate) const fn is_validated(&self) -> bool {
        self.validation.is_none()
    }

    /// Whether commits wait for a replica that is about to join.
    pub(crate) const fn awaits_join(&self) -> bool {
        self.join_wait.is_waiting()
    }

    /// Whether appends wait for a seal.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.seal
            .as_ref()
            .is_some_and(|seal| seal.is_paused() && !mutations::on(Mutation::SealedLeaderAppends))
    }

    /// Returns true once after each wait for a joining replica or a seal. The caller then has to append and
    /// to poll for commits again, because no further message may come that would cause that.
    pub(crate) fn take_due_commits(&mut self) -> bool {
        let has_resumed = self.seal.as_mut().is_some_and(|seal| seal.take_resumed());
        self.join_wait.take_due_commits() || has_resumed
    }

    /// The other replicas that a commit needs (R2).
    ///
    /// Any replica of the recorded set may become the next leader, even if this leader has proposed to drop
    /// it. A replica that it has proposed to add may be in the set already, without this node knowing.
    fn required(&self) -> impl Iterator<Item = Replica> {
        let required = self.record.in_sync.iter().chain(self.proposals.added());
        required.copied().filter(|replica| *replica != self.own)
    }

    /// The offset up to which the leader may commit now, if its own log counts up to `own_end`. `None` if it
    /// may commit nothing. During a hand-over, the acknowledgements extend the time in which it may commit.
    pub(crate) fn commit_limit(&mut self, own_end: Offset, now: Time) -> Option<Offset> {
        let acked = self.lowest_ack(own_end)?;
        self.proposals.renew_right_to_commit(acked, now).then_some(acked)
    }

    /// The offset that this leader and all required replicas have reached. `None` until all of them have
    /// acknowledged an OPEN of this leader epoch.
    #[inline(always)]
    fn lowest_ack(&self, own_end: Offset) -> Option<Offset> {
        // The log of an unvalidated leader may lack messages that were acknowledged (D8).
        if self.validation.is_some() {
            return None;
        }
        let acked = |replica| self.followers.get(replica).and_then(Follower::acked);
        if mutations::on(Mutation::OneAckEnough) {
            return self.required().map(acked).max().unwrap_or(Some(own_end));
        }
        let mut lowest = own_end;
        for replica in self.required() {
            lowest = lowest.min(acked(replica)?);
        }
        Some(lowest)
    }

    /// Lets the shard acknowledge the publishes up to `applied` to their clients, if they have enough copies.
    ///
    /// A commit needs all in-sync replicas, however few those are. With fewer than `min_in_sync`, a single
    /// crash could lose the message, so its publisher is not told yet that it is stored. Replicas that are
    /// only proposed do not count, because none of them can be elected unless the proposal is applied.
    pub(crate) const fn allow_acks_to_publishers(&mut self, applied: Offset) {
        if self.record.in_sync.len() >= self.record.min_in_sync {
            self.acked_to_publishers = applied;
        }
    }

    pub(crate) const fn acked_to_publishers(&self) -> Offset {
        self.acked_to_publishers
    }

    /// Whether this leader knows everything that was ever committed: it is validated, all required replicas
    /// have acknowledged an OPEN of its epoch, and it has not proposed a successor. `end` is the end of its
    /// log.
    pub(crate) fn is_ready(&self, end: Offset) -> bool {
        !self.is_handing_over() && self.lowest_ack(end).is_some()
    }

    /// Whether the leader can reach enough in-sync replicas to acknowledge a publish.
    pub(crate) fn has_enough_replicas(&self) -> bool {
        let gets_entries = |replica: &&Replica| {
            **replica == self.own || self.followers.get(**replica).is_some_and(Follower::is_open)
        };
        let mut reachable = self.record.in_sync.iter().filter(gets_entries);
        self.validation.is_none() && (0..self.record.min_in_sync).all(|_| reachable.next().is_some())
    }

    pub(crate) fn writability(&self, now: Time) -> Writability {
        self.policy(now).writability()
    }

    /// The offset up to which the replicas that catch up, and the copies of a parent, let the leader append
    /// now; `None` if there is no limit.
    #[inline]
    pub(crate) fn append_limit(&self, now: Time) -> Option<Offset> {
        let for_copies = self.seal.as_ref().and_then(|seal| seal.throttle().append_limit(now));
        // Only a replica on disk reports its progress with a snapshot.
        if !self.is_on_disk {
            return for_copies;
        }
        self.transfers().filter_map(|(_, transfer)| transfer.append_limit(now)).chain(for_copies).min()
    }

    /// The snapshot transfer to each follower, which is idle for most of them.
    pub(crate) fn transfers(&self) -> impl Iterator<Item = (NodeId, &Transfer)> {
        self.followers.iter().map(|follower| (follower.replica().node, follower.transfer()))
    }

    pub(crate) fn has_follower_on(&self, node: NodeId) -> bool {
        self.followers.iter().any(|follower| follower.replica().node == node)
    }

    /// Whether a node that knows the partition state with this `partition_epoch` may delete its replica
    /// (D11).
    ///
    /// Each replica that is in sync, proposed or placed has a follower. The leader's partition state must be
    /// as new as that of the node, and an unvalidated leader may still need the node's log.
    pub(crate) fn may_drop(&self, node: NodeId, partition_epoch: u64) -> bool {
        self.validation.is_none()
            && self.record.partition_epoch >= partition_epoch
            && !self.has_follower_on(node)
    }

    /// Whether the next snapshot chunk of a linked follower would begin after this offset. If not, reading
    /// that chunk from the disk is of no use.
    pub(crate) fn needs_chunk_after(&self, offset: Offset) -> bool {
        self.followers.iter().any(|follower| follower.next_chunk_start() == Some(offset))
    }

    /// If the next message to a node is a snapshot chunk, returns the offset after which it has to begin.
    /// `applied` is the leader's commit offset.
    pub(crate) fn snapshot_needed(&self, to: NodeId, applied: Offset) -> Option<Offset> {
        // An unvalidated leader sends nothing but ASK.
        if self.validation.is_some() {
            return None;
        }
        self.followers.linked_on(to)?.snapshot_needed(applied)
    }

    /// Returns the next ASK, SNAPSHOT, OPEN or ENTRIES for the follower on a node. The message counts as
    /// sent, so the caller must send it. `make_chunk` builds the chunk that begins after the given offset,
    /// and is only called for a SNAPSHOT. Returns `None` if the node has no linked follower, if that has been
    /// sent everything, or if the leader has to wait for its answer or for its own validation.
    pub(crate) fn poll_message(
        &mut self,
        to: NodeId,
        log: LeaderLog<'_>,
        make_chunk: impl FnOnce(Offset) -> SnapshotChunk,
    ) -> Option<ReplicaMessage> {
        let sender = Sender {
            partition: self.partition,
            record: &self.record,
            log,
            is_on_disk: self.is_on_disk,
            is_validated: self.is_validated(),
        };
        self.followers.linked_on_mut(to)?.poll_message(&sender, make_chunk)
    }

    /// Lets the next proposal name `to` as leader, if it is in sync then. Does nothing if that is this node,
    /// or if this leader [is not ready](Leader::is_ready). `end` is the end of the log.
    pub(crate) fn hand_over(&mut self, to: NodeId, end: Offset) {
        if self.is_ready(end) && to != self.own.node {
            self.proposals.set_successor(self.partition, Some(to));
        }
    }

    pub(crate) const fn is_handing_over(&self) -> bool {
        self.proposals.is_handing_over()
    }

    /// Returns a change of the partition state to propose, if one is due: another in-sync set, another
    /// leader, the next stage of a parent, or the repetition of a proposal that was not applied in time. From
    /// then on, commits need the replicas that it adds. `may_hand_over` says whether leadership may go to the
    /// preferred replica now. `slow` is shared by the leaders of a shard: it gets the answer times that this
    /// one has measured, and says which replicas are slow. `copied` says how far all in-sync replicas have
    /// copied a parent.
    pub(crate) fn poll_proposal(
        &mut self,
        may_hand_over: bool,
        slow: &mut SlowReplicas,
        tail: TailRange,
        copied: Option<Offset>,
        now: Time,
    ) -> Option<Proposal> {
        self.followers.exchange_samples(self.partition, slow, now);
        if let Some(successor) = self.due_successor(may_hand_over, now) {
            self.hand_over(successor, tail.end);
        }
        self.join_wait.end_if_expired(self.partition, now);
        // If an in-sync replica has turned out to be ahead of this restarted leader, that one has to lead.
        if let Some(validation) = &self.validation {
            self.proposals.set_successor(self.partition, validation.successor(&self.record));
        }
        let stage = self.wanted_stage(tail, copied, now);
        let is_needed = self.needs_proposal(tail.applied, now) || stage != self.record.stage();
        if !is_needed || self.proposals.retry_at().is_some_and(|at| now < at) {
            return None;
        }
        // An unvalidated leader only hands over. It could otherwise drop the replica that has what it lacks.
        let in_sync = match self.validation {
            Some(_) => self.record.in_sync.clone(),
            None => self.policy(now).wanted_in_sync(tail.applied),
        };
        let proposal = self.proposals.propose(self.own, &self.record, in_sync, stage, now)?;
        if let Some(seal) = &mut self.seal {
            seal.handle_proposed(proposal.split);
        }
        self.log_proposal(&proposal, tail.applied, now);
        // A replica that has caught up is required from now on, so commits can no longer overtake it.
        self.join_wait.end(self.partition, "the leader has made a proposal");
        Some(proposal)
    }

    /// The stage that the partition state should have. This may begin or end the pause for a seal.
    #[inline]
    fn wanted_stage(&mut self, tail: TailRange, copied: Option<Offset>, now: Time) -> SplitStage {
        let Some(split) = self.record.split else { return SplitStage::Copying };
        let end = self.is_ready(tail.end).then_some(tail.end);
        let seal = self.seal.as_mut().expect("the leader of a parent has a seal");
        seal.wanted_stage(split, Progress { copied, applied: tail.applied, end }, now)
    }

    /// The node that should take the partition over now, if any. That is a healthy follower if this node's
    /// store cannot write, and otherwise the preferred leader once its time has come. There is none while an
    /// earlier proposal may still be applied.
    fn due_successor(&self, may_hand_over: bool, now: Time) -> Option<NodeId> {
        if self.proposals.is_unsettled() {
            return None;
        }
        let policy = self.policy(now);
        if self.cannot_write() {
            // No publish succeeds until another replica leads, so the limit of hand-overs does not apply.
            policy.healthy_follower()
        } else if may_hand_over && now >= self.hand_over_at() {
            policy.preferred_leader()
        } else {
            None
        }
    }

    fn cannot_write(&self) -> bool {
        self.own_fault.is_some_and(WriteFault::prevents_writes)
    }

    /// When leadership may be handed to the preferred leader: at once by a node that should not have a
    /// replica any more, such as one that drains.
    fn hand_over_at(&self) -> Time {
        let keeps_replica = self.record.placed.contains(&self.own);
        self.proposals.record_changed_at() + if keeps_replica { HAND_OVER_AFTER } else { Duration::ZERO }
    }

    /// Whether the partition state may need a change. Most calls of `poll_proposal` end here, without an
    /// allocation.
    fn needs_proposal(&self, applied: Offset, now: Time) -> bool {
        if self.validation.is_some() {
            return self.proposals.has_successor();
        }
        self.proposals.is_unsettled()
            || self.proposals.has_successor()
            || self.record.is_outdated
            || self.policy(now).wants_other_in_sync(applied)
    }

    fn log_proposal(&self, proposal: &Proposal, applied: Offset, now: Time) {
        let partition = self.partition;
        debug!(
            %partition,
            partition_epoch = proposal.if_epoch,
            leader = %proposal.leader,
            in_sync = %node_list(&proposal.in_sync),
            commit = applied.0,
            "proposing a record"
        );
        for follower in self.followers.iter() {
            let replica = follower.replica();
            let is_in_sync = self.record.in_sync.contains(&replica);
            let is_proposed = proposal.in_sync.contains(&replica);
            let acked = follower.acked().map(|acked| acked.0);
            if is_proposed && !is_in_sync {
                debug!(%partition, replica = %replica.node, acked, "proposing to add a replica");
            } else if is_in_sync && !is_proposed {
                debug!(
                    %partition,
                    replica = %replica.node,
                    acked,
                    reason = self.policy(now).drop_reason(replica).map(tracing::field::debug),
                    "proposing to drop a replica"
                );
            }
        }
    }

    /// When [`Leader::poll_proposal`] has to be called again if nothing else happens: for a retry, a stalled
    /// replica, a hand-over, the timing of answers, or the end of a wait for a joining replica or a seal.
    /// The time may be in the past.
    pub(crate) fn next_proposal(&self) -> Option<Time> {
        // The leader keeps looking for a successor, or for the time at which it may append again.
        let is_braking = self.transfers().any(|(_, transfer)| transfer.is_braking())
            || self.seal.as_ref().is_some_and(|seal| seal.throttle().is_braking());
        if self.cannot_write() || is_braking {
            return Some(OVERDUE);
        }
        // Nothing is proposed before the retry of an unsettled proposal, so other reasons need no timer then.
        let proposal_at = self.proposals.retry_at().or_else(|| {
            // There is no clock here, so the replicas are judged as of the last change of the partition
            // state.
            let preferred = self.policy(self.proposals.record_changed_at()).preferred_leader();
            let hand_over_at = preferred.map(|_| self.hand_over_at());
            Time::earliest(self.followers.next_stall(&self.record), hand_over_at)
        });
        let seal_at = self.seal.as_ref().and_then(|seal| seal.deadline());
        [proposal_at, self.followers.next_pace_check(), self.join_wait.deadline(), seal_at]
            .into_iter()
            .flatten()
            .min()
    }
}

/// The nodes of some replicas, for the debug log.
fn node_list(replicas: &[Replica]) -> String {
    let nodes: Vec<String> = replicas.iter().map(|replica| replica.node.to_string()).collect();
    nodes.join(",")
}
