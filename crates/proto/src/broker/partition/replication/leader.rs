//! Leader of a partition: sends its tail to the other replicas, counts their acknowledgements, and proposes changes
//! of the in-sync set.
//!
//! ```text
//!  replica in the in-sync set:       link ──► OPEN ──► ENTRIES …
//!  any other:  link ──► ASK ──► HAVE ──► SNAPSHOT … ──► OPEN ──► ENTRIES … ──► proposed ──► in the set
//! ```
//!
//! A proposal is settled only by a later partition_epoch in the metadata: a time-out or a rejection does not show
//! that an earlier attempt will not be applied. Until then, the replicas that it would add are required too.

use super::hand_over::HandOver;
use super::pace::{Probe, Sample, SlowReplicas};
use super::proof::Proof;
use super::transfer::Transfer;
use super::{Entry, PartitionInfo, Proposal, ReplicaMessage, Replication, SnapshotChunk};
use crate::broker::mail::store::WriteFault;
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// A replica that acknowledges nothing for so long is dropped from the in-sync set. Well below the publish deadline.
pub const REPLICA_STALL_MAX: Duration = Duration::from_millis(1500);

/// A proposal that was not applied after this time is made again.
pub const PROPOSAL_RETRY: Duration = Duration::from_millis(1000);

/// The preferred replica gets the leadership back once the record has not changed for this long. Each hand-over delays publishes
/// until all nodes have applied it.
pub const HAND_OVER_AFTER: Duration = Duration::from_secs(5);

/// Commits wait for a replica that has almost caught up, so that it can join the in-sync set under continuous load. This is the
/// length of the first wait. Catching up takes up to three round trips, so the length doubles after each unsuccessful wait.
const JOIN_WAIT_MIN: Duration = Duration::from_millis(100);
const JOIN_WAIT_MAX: Duration = Duration::from_millis(800);

/// Replaces [`JOIN_WAIT_MAX`] on disk, where a replica may need two slow syncs.
const JOIN_WAIT_ON_DISK_MAX: Duration = Duration::from_millis(1600);

/// Time from the end of one such wait to the next.
const JOIN_WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// A replica has almost caught up if it lacks at most this many messages.
const JOIN_DISTANCE_MAX: u64 = 1024;

/// A slow replica is dropped only if this many others remain, even if `min_in_sync` is lower, because latency is no reason to
/// give up the second copy.
const COPIES_WITHOUT_SLOW_MIN: usize = 2;

/// Maximum bytes of uncommitted entries per partition. At the limit, publishes wait.
pub const TAIL_BYTES_MAX: usize = 1 << 20;

/// Why a publish cannot be appended now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishStop {
    /// Another node leads the partition, or none.
    NotLeader,
    /// Fewer than `min_in_sync` replicas can be reached.
    TooFewReplicas,
    /// The other replicas are behind.
    TailFull,
    /// A replica that catches up needs the publishers to slow down.
    Braking,
}

/// Whether the disks of a partition let its leader store a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writability {
    Writable,
    /// The leader's own store cannot write, and another replica is about to lead.
    HandingOver,
    /// Too few of the in-sync replicas can write, or the leader cannot and has no successor.
    Blocked(WriteFault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// There is no link.
    Unlinked,
    /// Nothing was sent yet.
    Linked,
    /// The leader is waiting for HAVE.
    Asked,
    /// The replica has everything up to this offset, once the chunks in flight have arrived.
    Has(Offset),
    /// OPEN was sent, and the replica now gets ENTRIES.
    Open { sent: Offset, commit_sent: Offset },
}

/// Another replica, as the leader sees it.
#[derive(Debug)]
struct Follower {
    replica: Replica,
    phase: Phase,
    /// The replica has acknowledged everything up to here in this `leader_epoch` (R5).
    acked: Option<Offset>,
    /// Since when the replica has been behind without making progress.
    behind_since: Option<Time>,
    /// The fault that it has reported last. This lets an idle partition drop it before a publish is delayed.
    fault: Option<WriteFault>,
    transfer: Transfer,
    probe: Option<Probe>,
    /// The result of the last probe, until it is passed to [`SlowReplicas`].
    sample: Option<Sample>,
    /// Until when [`SlowReplicas`] considers the replica slow.
    slow_until: Option<Time>,
}

impl Follower {
    fn new(replica: Replica, phase: Phase, now: Time) -> Self {
        Self {
            replica,
            phase,
            acked: None,
            behind_since: Some(now),
            fault: None,
            transfer: Transfer::default(),
            probe: None,
            sample: None,
            slow_until: None,
        }
    }

    fn is_stalled(&self, now: Time) -> bool {
        self.fault == Some(WriteFault::Stalled)
            || self.behind_since.is_some_and(|since| now.since(since) >= REPLICA_STALL_MAX)
    }
}

#[derive(Debug)]
pub(super) struct Leader {
    own: Replica,
    is_on_disk: bool,
    /// The fault of this node's store.
    pub(super) fault: Option<WriteFault>,
    info: PartitionInfo,
    followers: Vec<Follower>,
    /// Replicas that unsettled proposals would add (R2).
    proposed: Vec<Replica>,
    /// The member that leadership is handed to.
    successor: Option<NodeId>,
    /// Set from the proposal of a successor until the record changes.
    hand_over: Option<HandOver>,
    last_appended: Option<(Offset, Time)>,
    /// The last message that did not fit into a frame.
    last_large: Option<Offset>,
    /// When the last unsettled proposal was made.
    proposed_at: Option<Time>,
    /// The replica that commits wait for, and until when.
    joining: Option<(Replica, Time)>,
    /// Length of the next wait.
    join_wait: Duration,
    /// Commits do not wait for another joining replica before this time.
    next_join: Time,
    /// Whether the wait has ended and the delayed commits have not been made yet.
    are_commits_due: bool,
    /// Publishes up to here may be acknowledged.
    acked: Offset,
    /// When the record last changed.
    changed_at: Time,
    /// Set until a leader on disk that has just started knows that its log is complete. It sends nothing but ASK meanwhile.
    proof: Option<Proof>,
    /// Whether [`Leader::take_proof`] has returned true.
    has_begun: bool,
}

/// The leader's tail begins after `applied` and ends at `end`.
#[derive(Debug, Clone, Copy)]
pub(super) struct TailRange {
    pub(super) applied: Offset,
    pub(super) end: Offset,
}

impl Leader {
    pub(super) fn new(own: Replica, is_on_disk: bool, is_proven: bool, now: Time) -> Self {
        Self {
            own,
            is_on_disk,
            fault: None,
            info: PartitionInfo::default(),
            followers: Vec::new(),
            proposed: Vec::new(),
            successor: None,
            hand_over: None,
            last_appended: None,
            last_large: None,
            proposed_at: None,
            joining: None,
            join_wait: JOIN_WAIT_MIN,
            next_join: now,
            are_commits_due: false,
            acked: Offset(0),
            changed_at: now,
            proof: (!is_proven).then(Proof::default),
            has_begun: false,
        }
    }

    /// Returns true once, as soon as this leader knows that its log is complete.
    pub(super) fn take_proof(&mut self) -> bool {
        if self.proof.take_if(|proof| proof.is_complete(&self.info)).is_some() {
            self.successor = None;
        }
        self.proof.is_none() && !std::mem::replace(&mut self.has_begun, true)
    }

    /// Handles what only the HAVE of a replica on disk means.
    pub(super) fn handle_have_on_disk(&mut self, from: Replica, is_ahead: bool) {
        if let Some(proof) = &mut self.proof {
            proof.add_answer(from, is_ahead);
        }
        // It may have deleted what it had acknowledged (D11).
        if self.is_on_disk
            && !self.required().any(|required| required == from)
            && let Some(follower) = self.follower(from)
        {
            follower.acked = None;
        }
    }

    /// Whether a node that knows the record of `partition_epoch` may delete its replica (D11).
    pub(super) fn may_drop(&self, node: NodeId, partition_epoch: u64) -> bool {
        self.proof.is_none() && self.info.partition_epoch >= partition_epoch && !self.concerns(node)
    }

    /// Whether commits wait for a replica that is about to join.
    pub(super) fn awaits_join(&self) -> bool {
        self.joining.is_some()
    }

    pub(super) fn epoch(&self) -> u64 {
        self.info.leader_epoch
    }

    pub(super) fn update(&mut self, info: PartitionInfo, connected: &[Replica], end: Offset, now: Time) {
        if info.partition_epoch > self.info.partition_epoch {
            self.proposed.clear();
            self.proposed_at = None;
            self.hand_over = None;
            self.successor = None;
            self.end_join(|_, _| true);
            self.changed_at = now;
            self.join_wait = JOIN_WAIT_MIN;
        }
        self.info = info;
        let own = self.own;
        let info = &self.info;
        let proposed = &self.proposed;
        let others = || {
            let listed = info.in_sync.iter().chain(proposed).chain(&info.placed);
            listed.copied().filter(|replica| *replica != own)
        };
        self.followers.retain(|follower| others().any(|replica| replica == follower.replica));
        for replica in others() {
            if self.followers.iter().any(|follower| follower.replica == replica) {
                continue;
            }
            let phase = if connected.contains(&replica) { Phase::Linked } else { Phase::Unlinked };
            self.followers.push(Follower::new(replica, phase, now));
        }
        debug_assert!(self.followers.iter().all(|follower| follower.acked.is_none_or(|acked| acked <= end)));
    }

    pub(super) fn connected(&mut self, peer: Replica) {
        for follower in self.followers.iter_mut().filter(|follower| follower.replica == peer) {
            follower.phase = Phase::Linked;
            follower.transfer = Transfer::default();
        }
    }

    pub(super) fn disconnected(&mut self, node: NodeId) {
        for follower in self.followers.iter_mut().filter(|follower| follower.replica.node == node) {
            follower.phase = Phase::Unlinked;
            follower.transfer = Transfer::default();
        }
        self.end_probes(false, |follower, _| follower.node == node);
        self.end_join(|joining, _| joining.node == node);
    }

    /// Lets commits continue if they wait for a joining replica that the predicate matches.
    fn end_join(&mut self, matches: impl FnOnce(Replica, Time) -> bool) {
        self.are_commits_due |= self.joining.take_if(|(joining, until)| matches(*joining, *until)).is_some();
    }

    fn follower(&mut self, replica: Replica) -> Option<&mut Follower> {
        let matches = |known: Replica| {
            known == replica
                || (known.node == replica.node && mutations::on(Mutation::AckOfEarlierIncarnation))
        };
        self.followers.iter_mut().find(|follower| matches(follower.replica))
    }

    /// Handles HAVE: the replica has everything up to `commit`. `applied` is the leader's commit offset.
    pub(super) fn has(&mut self, from: Replica, commit: Offset, applied: Offset, now: Time) {
        let Some(follower) = self.follower(from).filter(|known| known.phase != Phase::Unlinked) else {
            return;
        };
        follower.phase = Phase::Has(commit);
        follower.transfer.go_back();
        self.time_answer(from, commit, now);
        if is_near(commit, applied) {
            self.begin_join(from, now);
        }
    }

    /// Handles COPIED: the replica has synced the snapshot up to `to`. The leader's store can read the messages up to `readable`.
    pub(super) fn copied(
        &mut self,
        from: Replica,
        to: Offset,
        fault: Option<WriteFault>,
        readable: Offset,
        applied: Offset,
        now: Time,
    ) {
        let Some(follower) = self.follower(from) else { return };
        follower.fault = fault;
        let Phase::Has(sent) = follower.phase else { return };
        follower.transfer.handle_copied(to, applied, now);
        self.time_answer(from, to, now);
        // Under load, the store can never read the newest commits.
        if is_near(sent, applied) || sent >= readable {
            self.begin_join(from, now);
        }
    }

    /// Lets commits wait for a replica that has almost caught up.
    fn begin_join(&mut self, replica: Replica, now: Time) {
        let is_wanted = self.info.placed.contains(&replica) && !self.info.in_sync.contains(&replica);
        if is_wanted && !self.is_left_out(replica, now) && self.proposed_at.is_none() && now >= self.next_join
        {
            let until = now + self.join_wait;
            self.joining = Some((replica, until));
            self.next_join = until + JOIN_WAIT_INTERVAL;
            let wait_max = if self.is_on_disk { JOIN_WAIT_ON_DISK_MAX } else { JOIN_WAIT_MAX };
            self.join_wait = (self.join_wait * 2).min(wait_max);
        }
    }

    /// Handles ACK: the replica has everything up to `last`.
    pub(super) fn acked(
        &mut self,
        from: Replica,
        leader_epoch: u64,
        last: Offset,
        fault: Option<WriteFault>,
        tail: TailRange,
        now: Time,
    ) {
        let TailRange { applied, end } = tail;
        if (leader_epoch != self.epoch() && !mutations::on(Mutation::AckOfEarlierEpoch)) || last > end {
            return;
        }
        let Some(follower) = self.follower(from) else { return };
        follower.fault = fault;
        if follower.acked.is_none_or(|acked| acked < last) {
            follower.acked = Some(last);
            follower.behind_since = Some(now);
        }
        if last == end {
            follower.behind_since = None;
        }
        self.time_answer(from, last, now);
        // A replica on disk takes no entries while it is far behind.
        if last < applied && (is_near(last, applied) || self.is_on_disk) && fault != Some(WriteFault::Stalled)
        {
            self.begin_join(from, now);
        }
    }

    /// Records that an entry was appended, so replicas that had caught up are now behind.
    fn appended(&mut self, offset: Offset, now: Time) {
        self.last_appended = Some((offset, now));
        if let Some(hand_over) = &mut self.hand_over {
            hand_over.handle_appended(offset, now);
        }
        for follower in &mut self.followers {
            follower.behind_since.get_or_insert(now);
            // A new replica that is still copying the snapshot is expected to be late.
            let is_timed = || follower.slow_until.is_some() || self.info.in_sync.contains(&follower.replica);
            // A large message takes long on any link, and delays those after it.
            let is_after_large = follower.acked >= self.last_large;
            if follower.probe.is_none() && follower.phase != Phase::Unlinked && is_after_large && is_timed() {
                follower.probe = Some(Probe::new(offset, now));
            }
        }
    }

    /// Whether the other in-sync replicas with which `replica` is compared have an entry; `None` if there are too few.
    fn others_have(&self, replica: Replica, offset: Offset) -> Option<bool> {
        let needed = self.copies_without_slow() - 1;
        let others = self.followers.iter().filter(|other| other.replica != replica);
        let others = others.filter(|other| self.info.in_sync.contains(&other.replica));
        (others.clone().count() >= needed)
            .then(|| others.filter(|other| other.acked >= Some(offset)).count() >= needed)
    }

    /// Updates the probes when a replica has acknowledged everything up to `last`.
    fn time_answer(&mut self, from: Replica, last: Offset, now: Time) {
        for at in 0..self.followers.len() {
            let Follower { replica, probe: Some(mut probe), .. } = self.followers[at] else { continue };
            probe.check(now);
            if self.others_have(replica, probe.offset) == Some(true) {
                probe.others_have_it();
            }
            self.followers[at].probe = Some(probe);
        }
        self.end_probes(true, |follower, offset| follower == from && offset <= last);
    }

    fn end_probes(&mut self, is_answered: bool, matches: impl Fn(Replica, Offset) -> bool) {
        for at in 0..self.followers.len() {
            let replica = self.followers[at].replica;
            if let Some(probe) = self.followers[at].probe.take_if(|probe| matches(replica, probe.offset)) {
                let has_others = self.others_have(replica, probe.offset).is_some();
                self.followers[at].sample = Some(probe.end(is_answered, has_others, self.is_on_disk));
            }
        }
    }

    /// Passes the samples to `slow`, and reads back which replicas are slow.
    fn update_paces(&mut self, slow: &mut SlowReplicas, now: Time) {
        for follower in &mut self.followers {
            if let Some(probe) = &mut follower.probe {
                probe.check(now);
            }
            if let Some(sample) = follower.sample.take() {
                slow.record(follower.replica, &sample, now);
            }
            follower.slow_until = slow.until(follower.replica, now);
        }
    }

    /// Other replicas that a commit needs: those of the record, and those that may have been added to it (R2).
    fn required(&self) -> impl Iterator<Item = Replica> {
        let proposed = self.proposed.iter().filter(|_| !mutations::on(Mutation::RecordedSetOnly));
        let is_dropped = |replica: &Replica| {
            self.proposed_at.is_some()
                && self.info.absent.contains(replica)
                && mutations::on(Mutation::DroppedReplicaIgnored)
        };
        let required = self.info.in_sync.iter().chain(proposed).copied();
        required.filter(move |replica| *replica != self.own && !is_dropped(replica))
    }

    /// The offset up to which the leader may commit now; `None` if it may commit nothing.
    pub(super) fn commit_offset(&mut self, end: Offset, now: Time) -> Option<Offset> {
        let acked = self.lowest_ack(end)?;
        let may_commit = self.hand_over.as_mut().is_none_or(|hand_over| hand_over.may_commit(acked, now));
        (may_commit || mutations::on(Mutation::HandOverNotStopped)).then_some(acked)
    }

    /// The lowest acknowledgement of the required replicas; `None` until all have acknowledged an OPEN of this leader_epoch.
    fn lowest_ack(&self, end: Offset) -> Option<Offset> {
        if self.proof.is_some() {
            return None;
        }
        let acked = |replica: Replica| {
            self.followers.iter().find(|follower| follower.replica == replica).and_then(|known| known.acked)
        };
        if mutations::on(Mutation::OneAckEnough) {
            return self.required().map(acked).max().unwrap_or(Some(end));
        }
        self.required().try_fold(end, |lowest, replica| Some(lowest.min(acked(replica)?)))
    }

    /// Allows acknowledgements of what is committed, unless the recorded set is too small.
    pub(super) fn settle_acks(&mut self, applied: Offset) {
        let unsettled = if mutations::on(Mutation::ProposedCountAsInSync) { self.proposed.len() } else { 0 };
        if self.info.in_sync.len() + unsettled >= self.info.min_in_sync {
            self.acked = applied;
        }
    }

    /// As [`Replication::snapshot_needed`].
    pub(super) fn snapshot_needed(&self, to: NodeId, applied: Offset) -> Option<Offset> {
        // An earlier incarnation may still be in the set.
        let is_linked = |known: &&Follower| known.replica.node == to && known.phase != Phase::Unlinked;
        let follower = self.followers.iter().find(is_linked).filter(|_| self.proof.is_none())?;
        match follower.phase {
            Phase::Has(offset) if offset < applied && follower.transfer.may_send_chunk() => Some(offset),
            Phase::Open { sent, commit_sent } if sent < applied => Some(commit_sent),
            Phase::Unlinked | Phase::Linked | Phase::Asked | Phase::Has(_) | Phase::Open { .. } => None,
        }
    }

    pub(super) fn poll_message(
        &mut self,
        to: NodeId,
        generation: Generation,
        applied: Offset,
        tail: &VecDeque<Arc<Entry>>,
        make_chunk: impl FnOnce(Offset) -> SnapshotChunk,
    ) -> Option<ReplicaMessage> {
        let leader_epoch = self.epoch();
        let is_linked = |known: &&mut Follower| known.replica.node == to && known.phase != Phase::Unlinked;
        let follower = self.followers.iter_mut().find(is_linked)?;
        let end = Offset(applied.0 + tail.len() as u64);
        let is_on_disk = self.is_on_disk;
        let send_chunk = |follower: &mut Follower, from| {
            let chunk = make_chunk(from);
            follower.phase = if is_on_disk { Phase::Has(chunk.to) } else { Phase::Asked };
            if is_on_disk {
                follower.transfer.handle_sent(chunk.to, chunk.bytes());
            }
            ReplicaMessage::Snapshot { generation, leader_epoch, chunk }
        };
        match follower.phase {
            Phase::Asked if mutations::on(Mutation::CommitBeforeOpen) => {
                Some(ReplicaMessage::Entries { commit: applied, entries: Vec::new() })
            }
            Phase::Unlinked | Phase::Asked => None,
            Phase::Has(_) if self.proof.is_some() => None,
            // Replicas of the in-sync set have everything that is committed, so they get the tail at once.
            Phase::Linked if self.proof.is_some() || !self.info.in_sync.contains(&follower.replica) => {
                follower.phase = Phase::Asked;
                Some(ReplicaMessage::Ask { generation, leader_epoch, ancestors: self.info.ancestors.clone() })
            }
            Phase::Has(offset) if offset < applied => {
                follower.transfer.may_send_chunk().then(|| send_chunk(follower, offset))
            }
            Phase::Has(_) if !follower.transfer.may_send_tail() => None,
            Phase::Has(_) | Phase::Linked if mutations::on(Mutation::TailClearedFirst) => {
                follower.phase = Phase::Open { sent: applied, commit_sent: applied };
                Some(ReplicaMessage::Open { generation, leader_epoch, commit: applied, entries: Vec::new() })
            }
            Phase::Has(_) | Phase::Linked => {
                follower.phase = Phase::Open { sent: end, commit_sent: applied };
                follower.transfer = Transfer::default();
                let entries = tail.iter().cloned().collect();
                Some(ReplicaMessage::Open { generation, leader_epoch, commit: applied, entries })
            }
            // The replica is not required, and so much was committed meanwhile that the tail has a gap.
            Phase::Open { sent, commit_sent } if sent < applied => Some(send_chunk(follower, commit_sent)),
            Phase::Open { sent, commit_sent } if sent < end || commit_sent < applied => {
                follower.phase = Phase::Open { sent: end, commit_sent: applied };
                let first = usize::try_from(sent.0 - applied.0).unwrap_or(usize::MAX);
                let entries = tail.iter().skip(first).cloned().collect();
                Some(ReplicaMessage::Entries { commit: applied, entries })
            }
            Phase::Open { .. } => None,
        }
    }

    /// Whether the leader may have messages for `node`.
    pub(super) fn concerns(&self, node: NodeId) -> bool {
        self.followers.iter().any(|follower| follower.replica.node == node)
    }

    fn known(&self, replica: Replica) -> Option<&Follower> {
        self.followers.iter().find(|known| known.replica == replica)
    }

    /// Whether a replica of the in-sync set is neither absent, stalled nor left out.
    fn stays(&self, replica: Replica, now: Time) -> bool {
        let is_wanted = || !self.is_surplus(replica, now) && !self.is_left_out(replica, now);
        // It may be the former leader, which still commits for a while, see `HandOver`.
        let may_lead = || self.known(replica).is_some_and(|known| known.acked.is_none());
        replica == self.own || (self.is_present(replica, now) && (is_wanted() || may_lead()))
    }

    fn is_present(&self, replica: Replica, now: Time) -> bool {
        !self.info.absent.contains(&replica)
            && self.known(replica).is_some_and(|known| !known.is_stalled(now))
    }

    fn is_slow(&self, replica: Replica) -> bool {
        self.known(replica).is_some_and(|known| known.slow_until.is_some())
    }

    fn copies_without_slow(&self) -> usize {
        self.info.min_in_sync.max(COPIES_WITHOUT_SLOW_MIN)
    }

    fn fault_of(&self, replica: Replica) -> Option<WriteFault> {
        if replica == self.own { self.fault } else { self.known(replica)?.fault }
    }

    /// Whether a replica is slow or its store has a fault, and enough healthy replicas are in sync without it.
    fn is_left_out(&self, replica: Replica, now: Time) -> bool {
        let copies = if self.fault_of(replica).is_some() {
            self.info.min_in_sync.max(1)
        } else if self.is_slow(replica) {
            self.copies_without_slow()
        } else {
            return false;
        };
        let is_linked = |other| self.known(other).is_some_and(|known| known.phase != Phase::Unlinked);
        let is_sound = |other: &&Replica| {
            let keeps_up = || is_linked(**other) && self.is_present(**other, now) && !self.is_slow(**other);
            self.info.placed.contains(other)
                && self.fault_of(**other).is_none()
                && (**other == self.own || keeps_up())
        };
        self.info.in_sync.iter().filter(is_sound).count() >= copies
    }

    fn cannot_write(&self) -> bool {
        self.fault > Some(WriteFault::Recovering)
    }

    fn writability(&self, now: Time) -> Writability {
        let present = || self.info.in_sync.iter().filter(|replica| !self.info.absent.contains(replica));
        let faults = || {
            present()
                .filter_map(|replica| self.fault_of(*replica))
                .filter(|fault| *fault > WriteFault::Recovering)
        };
        let Some(worst) = faults().max() else { return Writability::Writable };
        if present().count() - faults().count() < self.info.min_in_sync {
            return Writability::Blocked(worst);
        }
        match self.fault.filter(|_| self.cannot_write()) {
            None => Writability::Writable,
            Some(_) if self.healthy_follower(now).is_some() => Writability::HandingOver,
            Some(fault) => Writability::Blocked(fault),
        }
    }

    /// Whether a replica is no longer needed: it is not in the placement, and all that are in it are in sync or left out.
    fn is_surplus(&self, replica: Replica, now: Time) -> bool {
        let PartitionInfo { placed, in_sync, stopping, .. } = &self.info;
        // A surplus copy is deleted, so it stays while a disk that should replace it cannot write. A node that only stops keeps its copy.
        let is_awaited = |other: Replica| {
            !self.is_left_out(other, now) || (!stopping.contains(&replica) && self.fault_of(other).is_some())
        };
        !placed.is_empty()
            && !placed.contains(&replica)
            && placed.iter().all(|other| in_sync.contains(other) || !is_awaited(*other))
    }

    /// Whether a replica outside of the in-sync set has caught up, and is not left out.
    fn is_level(&self, replica: Replica, applied: Offset, now: Time) -> bool {
        let has_all = |known: &Follower| {
            known.acked.is_some_and(|acked| acked >= applied) || mutations::on(Mutation::AddedBelowCommit)
        };
        !self.info.in_sync.contains(&replica)
            && !self.is_left_out(replica, now)
            && self.known(replica).is_some_and(|known| {
                matches!(known.phase, Phase::Open { .. })
                    && has_all(known)
                    && known.fault != Some(WriteFault::Stalled)
            })
    }

    /// Whether the record needs no change. Most calls end here, without an allocation.
    fn is_content(&self, applied: Offset, now: Time) -> bool {
        self.proposed_at.is_none()
            && self.successor.is_none()
            && !self.info.is_outdated
            && self.info.in_sync.iter().all(|replica| self.stays(*replica, now))
            && !self.info.placed.iter().any(|replica| self.is_level(*replica, applied, now))
    }

    /// The in-sync set that the leader wants: without replicas that are absent, stalled or slow, with those that have
    /// caught up.
    fn wanted(&self, applied: Offset, now: Time) -> Vec<Replica> {
        let stays = |replica: &&Replica| self.stays(**replica, now);
        let is_level = |replica: &&Replica| self.is_level(**replica, applied, now);
        let added: Vec<Replica> = self.info.placed.iter().filter(is_level).copied().collect();
        let mut set: Vec<Replica> = self.info.in_sync.iter().filter(stays).copied().collect();
        let least = self.info.min_in_sync.min(self.info.in_sync.len());
        if set.len() + added.len() < least && !mutations::on(Mutation::DropBelowMinInSync) {
            set.clone_from(&self.info.in_sync);
        }
        set.extend(added);
        set.sort_unstable();
        set
    }

    /// The preferred leader among the in-sync replicas, if it is not this node. A replica that is slow, or whose store has a
    /// fault, is chosen only if this node has to give up the partition and all others are no better.
    fn preferred(&self, now: Time) -> Option<NodeId> {
        let is_other = |first: &&Replica| **first != self.own;
        let placed = &self.info.placed;
        let is_quick = |replica: &&Replica| !self.is_slow(**replica) && self.fault_of(**replica).is_none();
        let first = if placed.contains(&self.own) {
            placed.first().filter(is_quick)
        } else {
            placed.iter().find(is_quick).or(placed.first())
        };
        let first = first.filter(is_other)?;
        (self.info.in_sync.contains(first) && self.stays(*first, now)).then_some(first.node)
    }

    /// An in-sync replica that can write and makes progress. It prefers one that has had no fault lately, and then follows the placement.
    fn healthy_follower(&self, now: Time) -> Option<NodeId> {
        let is_healthy = |known: &&Follower| {
            known.acked.is_some()
                && matches!(known.phase, Phase::Open { .. })
                && known.fault <= Some(WriteFault::Recovering)
                && self.info.in_sync.contains(&known.replica)
                && self.stays(known.replica, now)
        };
        let rank = |known: &&Follower| {
            (
                known.fault,
                self.info.placed.iter().position(|placed| *placed == known.replica).unwrap_or(usize::MAX),
            )
        };
        self.followers.iter().filter(is_healthy).min_by_key(rank).map(|known| known.replica.node)
    }

    /// The offset up to which the replicas that catch up let the leader append now.
    fn append_limit(&self, now: Time) -> Option<Offset> {
        self.followers.iter().filter_map(|known| known.transfer.append_limit(now)).min()
    }

    /// When leadership may be handed to [`Leader::preferred`]: at once by a node that should not have a replica any more,
    /// such as one that drains.
    fn hand_over_at(&self) -> Time {
        let stays = self.info.placed.contains(&self.own);
        self.changed_at + if stays { HAND_OVER_AFTER } else { Duration::ZERO }
    }

    fn poll_proposal(&mut self, applied: Offset, now: Time) -> Option<Proposal> {
        self.end_join(|_, until| until <= now);
        if let Some(proof) = &self.proof {
            self.successor = proof.successor(&self.info);
        }
        if self.proof.as_ref().map_or_else(|| self.is_content(applied, now), |_| self.successor.is_none()) {
            return None;
        }
        let retry_at = self.proposed_at.map(|at| at + PROPOSAL_RETRY);
        if retry_at.is_some_and(|at| now < at) {
            return None;
        }
        if retry_at.is_some() && mutations::on(Mutation::TimeoutIsRejection) {
            self.proposed.clear();
        }
        let in_sync =
            if self.proof.is_some() { self.info.in_sync.clone() } else { self.wanted(applied, now) };
        // The successor has to be in sync before the proposal.
        let may_lead = |replica: &&Replica| in_sync.contains(replica) && Some(replica.node) == self.successor;
        let leader = self.info.in_sync.iter().find(may_lead).map_or(self.own.node, |replica| replica.node);
        let is_same = in_sync == self.info.in_sync && leader == self.own.node && !self.info.is_outdated;
        if is_same && self.proposed_at.is_none() {
            return None;
        }
        if leader != self.own.node {
            self.hand_over.get_or_insert_with(|| HandOver::new(self.last_appended));
        }
        let new = in_sync.iter().filter(|replica| !self.info.in_sync.contains(replica));
        let new: Vec<Replica> = new.filter(|replica| !self.proposed.contains(replica)).copied().collect();
        self.proposed.extend(new);
        self.end_join(|_, _| true);
        self.proposed_at = Some(now);
        Some(Proposal { if_epoch: self.info.partition_epoch, leader, in_sync })
    }

    /// Whether the leader can reach enough in-sync replicas to acknowledge a publish.
    fn has_enough_replicas(&self) -> bool {
        let is_open = |replica: &&Replica| {
            **replica == self.own
                || self
                    .followers
                    .iter()
                    .any(|known| known.replica == **replica && matches!(known.phase, Phase::Open { .. }))
        };
        self.proof.is_none() && self.info.in_sync.iter().filter(is_open).count() >= self.info.min_in_sync
    }

    /// When [`Replication::poll_proposal`] has to be called again.
    fn next_proposal(&self) -> Option<Time> {
        let retry = self.proposed_at.map(|at| at + PROPOSAL_RETRY);
        let in_sync = |known: &&Follower| self.info.in_sync.contains(&known.replica);
        let stalls = self.followers.iter().filter(in_sync).filter_map(|known| known.behind_since);
        let hand_over = self.preferred(self.changed_at).map(|_| self.hand_over_at());
        let own =
            retry.or_else(|| Time::earliest(stalls.min().map(|since| since + REPLICA_STALL_MAX), hand_over));
        let paces = self
            .followers
            .iter()
            .flat_map(|known| [known.probe.and_then(|probe| probe.next_check()), known.slow_until]);
        paces.chain([own, self.joining.map(|(_, until)| until)]).flatten().min()
    }
}

/// Whether a replica that has everything up to `last` has almost caught up.
const fn is_near(last: Offset, applied: Offset) -> bool {
    applied.0.saturating_sub(last.0) <= JOIN_DISTANCE_MAX
}

impl Replication {
    /// As leader: whether the disks let it store a publish now.
    #[must_use]
    pub fn writability(&self, now: Time) -> Writability {
        self.leader.as_ref().map_or(Writability::Writable, |leader| leader.writability(now))
    }

    fn transfers(&self) -> impl Iterator<Item = (NodeId, &Transfer)> {
        self.leader
            .iter()
            .flat_map(|leader| &leader.followers)
            .map(|known| (known.replica.node, &known.transfer))
    }

    /// As leader: the size of the snapshot chunks that a node has not synced yet.
    pub(crate) fn chunk_bytes_in_flight(&self, to: NodeId) -> usize {
        self.transfers().filter(|(node, _)| *node == to).map(|(_, transfer)| transfer.bytes()).sum()
    }

    /// As leader: whether the next snapshot chunk of a connected replica would begin after this offset.
    pub(crate) fn needs_chunk_after(&self, offset: Offset) -> bool {
        self.leader.iter().flat_map(|leader| &leader.followers).any(|known| match known.phase {
            Phase::Has(from) | Phase::Open { commit_sent: from, .. } => from == offset,
            Phase::Unlinked | Phase::Linked | Phase::Asked => false,
        })
    }

    /// The size of the chunks that any replica has still to confirm.
    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.transfers().map(|(_, transfer)| transfer.bytes()).sum()
    }

    /// Whether the snapshot for a node is exempt from the rate limit, because commits wait for it or the replica does not catch up.
    pub(crate) fn is_snapshot_urgent(&self, to: NodeId) -> bool {
        self.awaits_join() || self.transfers().any(|(node, transfer)| node == to && transfer.is_urgent())
    }

    /// As leader: the number of replicas that copy more slowly than messages are published, and so cannot catch up.
    pub(crate) fn losing_replicas(&self) -> usize {
        self.transfers().filter(|(_, transfer)| transfer.is_falling_behind()).count()
    }

    /// Whether commits wait for a replica that has almost caught up.
    #[must_use]
    pub fn awaits_join(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::awaits_join)
    }

    /// Whether commits that waited for a joining replica can be made now. Returns true only once per wait.
    pub fn take_due_commits(&mut self) -> bool {
        self.leader.as_mut().is_some_and(|leader| std::mem::take(&mut leader.are_commits_due))
    }

    /// Appends a publish, and returns its offset. It is committed later, or never.
    ///
    /// # Errors
    /// If this replica cannot take it now.
    pub fn append(&mut self, entry: Arc<Entry>, now: Time) -> Result<Offset, PublishStop> {
        let Some(leader) = &mut self.leader else { return Err(PublishStop::NotLeader) };
        if !leader.has_enough_replicas() {
            return Err(PublishStop::TooFewReplicas);
        }
        // Full disks can keep the tail from being committed, and only a trim frees them.
        if self.tail_bytes >= TAIL_BYTES_MAX && !entry.is_only_trim() {
            return Err(PublishStop::TailFull);
        }
        let offset = Offset(self.applied.0 + self.tail.len() as u64 + 1);
        if leader.is_on_disk && leader.append_limit(now).is_some_and(|limit| offset > limit) {
            return Err(PublishStop::Braking);
        }
        if entry.large_body().is_some() {
            leader.last_large = Some(offset);
        }
        leader.appended(offset, now);
        self.add_entry(entry);
        Ok(self.end())
    }

    /// The present leadership, if this replica leads. Once it has changed, publishes that were appended before have to
    /// be published again: their offsets may belong to other messages now.
    #[must_use]
    pub fn leader_epoch(&self) -> Option<u64> {
        self.leader.as_ref().map(Leader::epoch)
    }

    /// As leader: publishes up to here may be acknowledged.
    #[must_use]
    pub fn acked(&self) -> Option<Offset> {
        self.leader.as_ref().map(|leader| leader.acked)
    }

    /// As leader: size of the in-sync set.
    #[must_use]
    pub fn in_sync(&self) -> usize {
        self.leader.as_ref().map_or(0, |leader| leader.info.in_sync.len())
    }

    /// Whether this is a leader that knows everything that was ever committed: all required replicas have
    /// acknowledged an OPEN of its leader_epoch, and it has not proposed a successor.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.is_handing_over()
            && self.leader.as_ref().is_some_and(|leader| leader.lowest_ack(self.end()).is_some())
    }

    /// As leader: hands the partition over to another replica of the in-sync set with the next proposal.
    pub fn hand_over(&mut self, to: NodeId) {
        let is_ready = self.is_ready();
        if let Some(leader) = &mut self.leader
            && is_ready
            && to != self.own.node
        {
            leader.successor = Some(to);
        }
    }

    /// Whether this leader has proposed a successor, and does not know the result yet.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.hand_over.is_some())
    }

    /// As leader: returns a change of the partition record to propose, if one is needed. A change that was not
    /// applied in time is proposed again.
    ///
    /// `may_hand_over`: whether leadership may go to the replica that should have it. `slow` is shared by the leaders of a
    /// shard.
    pub fn poll_proposal(
        &mut self,
        may_hand_over: bool,
        slow: &mut SlowReplicas,
        now: Time,
    ) -> Option<Proposal> {
        self.ask_to_leave(now);
        let leader = self.leader.as_mut()?;
        leader.update_paces(slow, now);
        let successor = if leader.cannot_write() {
            leader.healthy_follower(now)
        } else {
            leader.preferred(now).filter(|_| now >= leader.hand_over_at())
        };
        if (may_hand_over || leader.cannot_write())
            && leader.proposed_at.is_none()
            && let Some(successor) = successor
        {
            self.hand_over(successor);
        }
        self.leader.as_mut()?.poll_proposal(self.applied, now)
    }

    /// When [`Replication::poll_proposal`] has to be called again, if nothing else happens.
    #[must_use]
    pub fn next_proposal(&self) -> Option<Time> {
        let Some(leader) = &self.leader else { return self.next_leave() };
        // It keeps looking for a successor, or for the time at which it may append again.
        let is_braking = || self.transfers().any(|(_, transfer)| transfer.is_braking());
        if leader.cannot_write() || is_braking() { Some(Time(0)) } else { leader.next_proposal() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::link::Incarnation;

    #[test]
    fn surplus_replica_is_dropped_once_the_others_are_in_sync_and_it_follows() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let proposed = |placed: &[u64], follows: bool| {
            let info = PartitionInfo {
                in_sync: [1, 2, 3].map(replica).into(),
                placed: placed.iter().copied().map(replica).collect(),
                ..PartitionInfo::of_two([replica(1), replica(2)])
            };
            let mut leader = Replication::new(replica(1));
            let now = Time(1_000_000);
            leader.update(info, now);
            if follows {
                leader.handle(
                    replica(3),
                    ReplicaMessage::Ack {
                        leader_epoch: 1,
                        last: Offset(0),
                        fault: None,
                        free_key_bytes: None,
                    },
                    now,
                );
            }
            leader.poll_proposal(true, &mut SlowReplicas::default(), now).map(|proposal| proposal.in_sync)
        };
        assert_eq!(proposed(&[1, 2, 4], true), None);
        assert_eq!(proposed(&[1, 2], false), None, "it may be the former leader");
        assert_eq!(proposed(&[1, 2], true), Some([1, 2].map(replica).into()));
    }

    #[test]
    fn replica_that_is_not_stopping_stays_while_the_disk_of_its_replacement_is_full() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let is_dropped = |stopping| {
            let info = PartitionInfo {
                in_sync: [1, 2, 3].map(replica).into(),
                placed: [1, 2, 4].map(replica).into(),
                stopping,
                ..PartitionInfo::of_two([replica(1), replica(2)])
            };
            let mut leader = Replication::new(replica(1));
            let now = Time(1_000_000);
            leader.update(info, now);
            for (node, fault) in [(2, None), (3, None), (4, Some(WriteFault::Full))] {
                leader.connected(replica(node));
                let ack =
                    ReplicaMessage::Ack { leader_epoch: 1, last: Offset(0), fault, free_key_bytes: None };
                leader.handle(replica(node), ack, now);
            }
            leader.poll_proposal(true, &mut SlowReplicas::default(), now).is_some()
        };
        assert_eq!([vec![], vec![replica(3)]].map(is_dropped), [false, true]);
    }

    #[test]
    fn leader_commits_during_a_hand_over_while_its_successor_follows() {
        let [own, next] = [1, 2].map(|node| Replica { node: NodeId(node), incarnation: Incarnation(1) });
        let mut leader = Replication::new(own);
        let mut now = Time(1_000_000);
        let ack = |last| ReplicaMessage::Ack { leader_epoch: 1, last, fault: None, free_key_bytes: None };
        leader.update(PartitionInfo::of_two([own, next]), now);
        leader.connected(next);
        leader.poll_message(next.node, |_| unreachable!("it is in sync"));
        leader.handle(next, ack(Offset(0)), now);
        while leader.poll_commit(true, now).is_some() {}
        leader.hand_over(next.node);
        leader.poll_proposal(true, &mut SlowReplicas::default(), now);
        assert!(leader.is_handing_over());
        let mut is_committed = |round_trip| {
            let offset = leader.append(Arc::default(), now).unwrap();
            now = now + round_trip;
            leader.handle(next, ack(offset), now);
            leader.poll_commit(true, now).is_some()
        };
        assert!((0..10).all(|_| is_committed(REPLICA_STALL_MAX / 2)));
        assert!(!is_committed(REPLICA_STALL_MAX));
    }

    /// The leader cannot drop the earlier incarnation, since too few replicas would be left.
    #[test]
    fn restarted_replica_gets_snapshot_while_its_earlier_incarnation_is_in_sync() {
        let replica =
            |node, incarnation| Replica { node: NodeId(node), incarnation: Incarnation(incarnation) };
        let own = replica(1, 1);
        let earlier = replica(2, 1);
        let restarted = replica(2, 2);
        let mut leader = Replication::new(own);
        let now = Time(1_000_000);
        let alone =
            PartitionInfo { in_sync: vec![own], min_in_sync: 1, ..PartitionInfo::of_two([own, earlier]) };
        leader.update(alone, now);
        leader.append(Arc::default(), now).unwrap();
        while leader.poll_commit(true, now).is_some() {}
        let placed = vec![own, restarted];
        let info = PartitionInfo { placed, partition_epoch: 2, ..PartitionInfo::of_two([own, earlier]) };
        leader.update(info, now);
        leader.connected(restarted);
        let ask = leader.poll_message(restarted.node, |_| unreachable!("nothing is known of it"));
        assert!(matches!(ask, Some(ReplicaMessage::Ask { .. })), "{ask:?}");
        leader.handle(
            restarted,
            ReplicaMessage::Have {
                generation: Generation(1),
                commit: Offset(0),
                tail_epoch: 0,
                end: Offset(0),
            },
            now,
        );
        assert_eq!(leader.snapshot_needed(restarted.node), Some(Offset(0)));
    }

    #[test]
    fn outdated_record_is_proposed_again() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let proposed = |is_outdated| {
            let info = PartitionInfo { is_outdated, ..PartitionInfo::of_two([1, 2].map(replica)) };
            let mut leader = Replication::new(replica(1));
            let now = Time(1_000_000);
            leader.update(info, now);
            leader.poll_proposal(true, &mut SlowReplicas::default(), now).map(|proposal| proposal.in_sync)
        };
        assert_eq!([false, true].map(proposed), [None, Some([1, 2].map(replica).into())]);
    }
}
