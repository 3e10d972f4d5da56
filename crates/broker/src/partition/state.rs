//! Partition on its home shard: its replica, and the publishes of this node's clients that have no result
//! yet.
//!
//! ```text
//!             ┌─ this node leads ──► append to the tail ──► commit ──┐
//!  publish ───┤                                                     ├──► result
//!             └─ another node leads ──► send it there ──► PUBLISHED ─┘
//! ```
//!
//! After a leader change, all unanswered publishes go through these steps again, marked as retries.

use super::dedup::History;
use super::publish_queue::Charge;
use super::restored_tail::RestoredTail;
use super::tail_numbers::TailNumbers;
use super::times::{TimeIndex, next_time_ms};
use super::trims::TrimSchedule;
use crate::commands::command::Attempt;
use crate::commands::pieces::Common;
use crate::commands::switch::Ticket;
use crate::numbers::RequestNumber;
use crate::partition::reservations::Reservations;
use multibeam_model::budget::Budget;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::limits::LEADER_WAIT_MAX;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::PartitionInfo;
use multibeam_model::trim::TrimRun;
use multibeam_model::{ConnectionId, Replica, Time};
use multibeam_replication::Replication;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Outcome, Position, ProducerId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Pause after a node has answered that it is not the leader. New metadata reaches all nodes within
/// milliseconds.
const NOT_LEADER_PAUSE: Duration = Duration::from_millis(20);

/// Messages that a leader remembers after it has refused them for lack of capacity. The next message of a
/// publisher usually follows at once. If it comes later, it is refused and has to be retried.
const REFUSED_MAX: usize = 64;

/// Where the result of a publish goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this shard.
    Client(ConnectionId, RequestNumber),
    /// The message at `index` of the publish request in `slot`.
    Request { slot: u32, index: u32 },
    /// A publish that another node has forwarded on `link`, with that node's id for it.
    Peer { node: NodeId, link: u64, number: u64 },
    /// A publish that another shard has passed on after a switch of the classes.
    Rerouted(Ticket),
}

/// How far a publish has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PublishStage {
    /// It was neither appended nor forwarded in this attempt.
    Waiting,
    /// This node leads, and acknowledges the publish once this offset is committed.
    Appended(Offset),
    /// It was sent to the leader on another node, which will return its result.
    Forwarded,
}

/// A publish without a result.
#[derive(Debug)]
pub(super) struct Publish {
    /// The id of the publish on this home shard.
    pub(super) number: u64,
    pub(super) entry: Arc<Entry>,
    /// The likely slot of its topic log, which saves a lookup.
    pub(super) topic_log: LogSlot,
    pub(super) attempt: Attempt,
    /// The metadata epoch when it was last appended or forwarded, or 0 before that. It becomes
    /// [`Attempt::retry_of`] if the publish is sent again. The epoch of its arrival would be too early,
    /// because a node that has just started takes publishes before it has any metadata.
    sent_in: Generation,
    /// When the publisher's shard read it.
    pub(super) accepted_at: Time,
    /// When this home shard got it.
    pub(super) received_at: Time,
    /// From then on it is refused unless it can be appended at once.
    pub(super) overdue_at: Time,
    /// When it was last appended or forwarded.
    pub(super) sent_at: Time,
    pub(super) origin: Origin,
    pub(super) stage: PublishStage,
    /// Whether [`Partition::take_newly_waiting_requests`] has seen it in this attempt.
    has_waited: bool,
    /// Set for an expensive publish, which uses a part of its user's quantum in the publish queue.
    pub(super) charge: Option<Charge>,
}

impl Publish {
    /// A publish whose result goes to `origin`. Its node has read it at `accepted_at`.
    #[inline]
    pub(super) fn new(
        entry: Arc<Entry>,
        attempt: Attempt,
        origin: Origin,
        accepted_at: Time,
        now: Time,
    ) -> Self {
        Self {
            number: 0,
            entry,
            topic_log: 0,
            attempt,
            sent_in: Generation(0),
            accepted_at,
            received_at: now,
            overdue_at: now + LEADER_WAIT_MAX,
            sent_at: now,
            origin,
            stage: PublishStage::Waiting,
            has_waited: false,
            charge: None,
        }
    }

    /// Lets it wait longer, see [`multibeam_model::limits::SPLIT_ALLOWANCE`].
    #[inline]
    pub(super) fn with_allowance(self, allowance: std::time::Duration) -> Self {
        Self { overdue_at: self.overdue_at + allowance, ..self }
    }

    pub(super) fn is_overdue(&self, now: Time) -> bool {
        now >= self.overdue_at
    }

    /// The outcome to report if the publish fails now: unknown if it may have been stored.
    pub(super) fn outcome(&self) -> Outcome {
        let is_fresh = self.stage == PublishStage::Waiting && self.attempt.retry_of.is_none();
        if is_fresh { Outcome::NotStored } else { Outcome::Unknown }
    }
}

/// What is still needed of a publish that has its result. It is much cheaper to move than a [`Publish`].
pub(super) struct EndedPublish {
    pub(super) entry: Arc<Entry>,
    pub(super) origin: Origin,
    pub(super) charge: Option<Charge>,
}

impl From<Publish> for EndedPublish {
    fn from(Publish { entry, origin, charge, .. }: Publish) -> Self {
        Self { entry, origin, charge }
    }
}

/// How much of the leader's snapshot this replica has applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AppliedSnapshot {
    /// Start of the first of the consecutive chunks.
    pub(super) began: Offset,
    /// End of the last chunk.
    pub(super) to: Offset,
    /// From the last chunk: the highest end offset, up to `to`, of the topics that the leader has evicted.
    pub(super) evicted_to: Offset,
    /// The leader may have evicted topics between two chunks. For a topic without a message since then, the
    /// next message reports a gap up to here.
    pub(super) uncertain_to: Offset,
}

#[derive(Debug)]
pub(super) struct Partition {
    pub(super) replication: Replication,
    /// The leader according to the cluster metadata.
    pub(super) leader: Option<NodeId>,
    /// Whether no in-sync replica is a member of the cluster.
    pub(super) is_offline: bool,
    pub(super) applied_snapshot: AppliedSnapshot,
    /// Set while the next chunk to apply is the piece of a parent's chunk.
    pub(super) inherited: Option<Arc<Common>>,
    /// Whether this replica in memory has applied a chunk, and has not caught up since.
    pub(super) is_copying: bool,
    /// While this is set, no subscription starts in the logs of the replica.
    pub(super) restored_tail: Option<RestoredTail>,
    pub(super) times: TimeIndex,
    pub(super) trims: TrimSchedule,
    pub(super) last_trim_run: TrimRun,
    /// The reserved topics. There are none unless this node leads.
    pub(super) reservations: Reservations,
    /// The generation according to the cluster metadata, with the highest offset that another node has
    /// confirmed as its leader.
    confirmed: Position,
    /// Publishes without a result, in order of arrival.
    publishes: VecDeque<Publish>,
    next_number: u64,
    /// Number of publishes at the front of `publishes` that were appended or forwarded.
    in_progress: usize,
    /// Whether the leader has answered a forwarded publish. Until then only one is in flight. Otherwise a
    /// node that has just become leader could reject the first and accept the second, and the first would
    /// arrive out of order.
    has_leader_answered: bool,
    /// The sequence numbers in the tail, for a leader. Deduplication has only those of committed messages.
    tail_numbers: TailNumbers,
    /// Producer and sequence number of the last messages that were refused for lack of capacity.
    refused: VecDeque<(ProducerId, u64)>,
    /// This node has no in-sync replica. Readers use the proxied topic logs.
    pub(super) is_proxy: bool,
    /// Number of generations that have begun since this process started.
    resets: u16,
    /// Whether the partition is queued to be checked for waiting publishes and entries to commit.
    pub(super) is_queued: bool,
    /// Nothing is forwarded before this time, because the leader did not know yet that it leads.
    pub(super) paused_until: Option<Time>,
    /// Nothing is forwarded while the leader pauses for a seal, because it could not hold this node back.
    pub(super) is_switch_near: bool,
    /// The commit offset that this leader of a parent has last announced for the present partition state, and
    /// whether it had answered all publishes then.
    announced: Option<(Offset, bool)>,
    /// When the shard has to check it again.
    pub(super) timer: Option<Time>,
}

impl Partition {
    pub(super) fn new(own: Replica) -> Self {
        Self {
            replication: Replication::new(own),
            leader: None,
            is_offline: false,
            applied_snapshot: AppliedSnapshot::default(),
            inherited: None,
            is_copying: false,
            restored_tail: None,
            times: TimeIndex::default(),
            trims: TrimSchedule::default(),
            last_trim_run: TrimRun::default(),
            reservations: Reservations::default(),
            confirmed: Position::default(),
            publishes: VecDeque::new(),
            next_number: 0,
            in_progress: 0,
            has_leader_answered: false,
            tail_numbers: TailNumbers::default(),
            refused: VecDeque::new(),
            is_proxy: false,
            resets: 0,
            is_queued: false,
            paused_until: None,
            is_switch_near: false,
            announced: None,
            timer: None,
        }
    }

    /// Applies the partition state from new metadata. `id` is only for the log. This node may begin or cease
    /// to lead, and may become a proxy. If the leader changes, all unanswered publishes start again.
    pub(super) fn update(&mut self, id: PartitionId, info: PartitionInfo, now: Time) {
        // A partition state never has an empty in-sync set, so that stands for a partition without one.
        let has_record = !info.in_sync.is_empty();
        // A replica outside of the in-sync set may have incomplete or outdated messages.
        let is_proxy = has_record && !info.in_sync.contains(&self.replication.own());
        let is_offline = has_record
            && info.leader.is_none()
            && info.in_sync.iter().all(|replica| info.absent.contains(replica));
        if is_proxy != self.is_proxy || is_offline != self.is_offline || info.leader != self.leader {
            debug!(
                partition = %id,
                leader = info.leader.map(tracing::field::display),
                leader_epoch = info.leader_epoch,
                generation = info.generation.0,
                is_proxy,
                is_offline,
                "the leader or the role of this node has changed"
            );
        }
        let leader_epoch_before = self.replication.leader_epoch();
        let leader_before = self.leader;
        self.is_proxy = is_proxy;
        self.is_offline = is_offline;
        self.leader = info.leader;
        self.is_switch_near = info.split.is_some_and(|split| split.is_switch_near);
        self.announced = None;
        // Offsets of another generation say nothing about this one.
        if self.confirmed.generation != info.generation {
            self.confirmed = Position { generation: info.generation, offset: Offset(0) };
        }
        self.replication.update(info, now);
        if self.replication.leader_epoch() != leader_epoch_before || self.leader != leader_before {
            self.handle_leader_change(id);
        }
        // The time limit for a restored tail begins only when the replica is in sync, because readers do not
        // use it before that.
        if has_record
            && !is_proxy
            && let Some(tail) = &mut self.restored_tail
        {
            tail.begin_wait(now);
        }
    }

    /// Restarts the unanswered publishes, and discards all state that belongs to one leadership.
    pub(super) fn handle_leader_change(&mut self, id: PartitionId) {
        self.restart_publishes(id);
        // The holders repeat their requests to each new leader.
        self.reservations = Reservations::default();
        // An earlier leader may have appended the entries in the tail. Their retries have to be recognised
        // too.
        self.tail_numbers = TailNumbers::default();
        for (entry, offset) in self.replication.tail().zip(self.replication.applied().0 + 1..) {
            if !entry.is_only_trim() {
                self.tail_numbers.add(entry.producer, entry.number, Offset(offset));
            }
        }
        // A new leader checks anew which old messages the retention removes.
        self.trims = TrimSchedule::new(self.replication.tail());
    }

    /// Lets all publishes wait again. Those that were appended or forwarded become retries, because they may
    /// be stored. `id` is only for the log.
    pub(super) fn restart_publishes(&mut self, id: PartitionId) {
        if self.in_progress > 0 {
            debug!(
                partition = %id,
                count = self.in_progress,
                leader = self.leader.map(tracing::field::display),
                "restarting unanswered publishes"
            );
        }
        for publish in self.publishes.iter_mut().take(self.in_progress) {
            publish.stage = PublishStage::Waiting;
            // A publish that is a retry already keeps the generation of its very first attempt.
            if publish.attempt.retry_of.is_none() {
                publish.attempt.is_resent_by_node = true;
                publish.attempt.retry_of = Some(publish.sent_in);
            }
        }
        for publish in &mut self.publishes {
            publish.has_waited = false;
        }
        self.in_progress = 0;
        self.has_leader_answered = false;
    }

    /// Whether this node leads the partition. The metadata alone does not decide that, because the replica
    /// may have heard of a later leader.
    #[inline]
    pub(super) fn leads(&self) -> bool {
        self.replication.leader_epoch().is_some()
    }

    pub(super) fn generation(&self) -> Generation {
        self.replication.generation()
    }

    /// Offset of the last message committed.
    pub(super) fn applied(&self) -> Offset {
        self.replication.applied()
    }

    /// Records a position that is known to be committed, such as that of a publish that this node has
    /// forwarded.
    pub(super) fn handle_receipt(&mut self, position: Position) {
        if position.generation == self.confirmed.generation {
            self.confirmed = self.confirmed.max(position);
        }
    }

    /// As leader, the commit position unless it was announced already, and whether every publish that may be
    /// stored has its result.
    pub(super) fn take_announcement(&mut self) -> Option<(Position, bool)> {
        let offset = self.applied();
        // Publishes are appended in order, so none was unless the first one may be stored.
        let is_answered = self.publishes.front().is_none_or(|first| first.outcome() == Outcome::NotStored);
        let present = Some((offset, is_answered));
        let is_new = std::mem::replace(&mut self.announced, present) < present;
        is_new.then_some((Position { generation: self.generation(), offset }, is_answered))
    }

    /// The leader has returned the results of all publishes that it has stored up to a position. Those that
    /// still wait for the result of their first attempt can therefore only be stored after it.
    pub(super) fn handle_answered(&mut self, to: Position) {
        if to.generation != self.confirmed.generation {
            return;
        }
        for Publish { attempt, .. } in self.publishes.iter_mut().take(self.in_progress) {
            if attempt.retry_of.is_none() {
                attempt.sent_after = attempt.sent_after.max(to.offset);
            }
        }
    }

    /// The highest offset of the present generation that this node knows to be committed.
    fn highest_commit(&self) -> Offset {
        // The replica may still have the log of an earlier generation.
        let applied = if self.generation() == self.confirmed.generation { self.applied() } else { Offset(0) };
        applied.max(self.confirmed.offset)
    }

    /// The key under which the sequence numbers of producers are stored.
    pub(super) fn history(&self, partition: PartitionId) -> History {
        History { partition, resets: self.resets }
    }

    /// Forgets what belongs to the messages of the last generation. Deduplication finds none of their
    /// sequence numbers afterwards, because [`Partition::history`] changes.
    pub(super) fn reset(&mut self) {
        self.applied_snapshot = AppliedSnapshot::default();
        self.inherited = None;
        self.times = TimeIndex::default();
        self.last_trim_run = TrimRun::default();
        self.resets = self.resets.wrapping_add(1);
    }

    /// Looks for an earlier attempt of a publish in the tail. Only a leader keeps the sequence numbers for
    /// this up to date.
    pub(super) fn find_in_tail(&self, sought: &Entry) -> InTail {
        let Some((number, offset)) = self.tail_numbers.next(sought.producer, sought.number) else {
            return InTail::Absent;
        };
        if number > sought.number {
            return InTail::Passed;
        }
        // It may have been committed without this replica, which then got it in a snapshot from the new
        // leader.
        let Some(index) = offset.0.checked_sub(self.applied().0 + 1) else { return InTail::Passed };
        match self.replication.tail().nth(index as usize) {
            Some(entry) if entry.identity() == sought.identity() => InTail::At(offset),
            Some(_) | None => InTail::Reused,
        }
    }

    /// Whether the tail has a message of the producer with this sequence number or, unless it is unordered, a
    /// higher one.
    pub(super) fn tail_has_reached(&self, producer: ProducerId, number: u64) -> bool {
        self.tail_numbers.next(producer, number).is_some()
    }

    /// Records that a message was refused for lack of capacity.
    pub(super) fn record_refused_as_full(&mut self, producer: ProducerId, number: u64) {
        if self.refused.len() == REFUSED_MAX {
            self.refused.pop_front();
        }
        self.refused.push_back((producer, number));
    }

    /// Whether a message was recently refused for lack of capacity.
    pub(super) fn was_refused_as_full(&self, producer: ProducerId, number: u64) -> bool {
        self.refused.contains(&(producer, number))
    }

    /// Records the sequence number of an entry that was appended to the tail.
    pub(super) fn add_tail_number(&mut self, producer: ProducerId, number: u64, offset: Offset) {
        self.tail_numbers.add(producer, number, offset);
    }

    /// Removes the sequence number of an entry that was committed and has left the tail.
    pub(super) fn remove_tail_number(&mut self, producer: ProducerId, number: u64) {
        self.tail_numbers.remove(producer, number);
    }

    /// Queues a publish, and gives it the next id. `topic_log` is the likely slot of its topic log.
    #[inline]
    pub(super) fn queue_publish(&mut self, publish: Publish, topic_log: LogSlot) {
        self.next_number += 1;
        let queued = self.publishes.push_back_mut(publish);
        queued.number = self.next_number;
        queued.topic_log = topic_log;
    }

    /// The next publish that was neither appended nor forwarded.
    pub(super) fn next_waiting(&self) -> Option<&Publish> {
        self.publishes.get(self.in_progress)
    }

    /// The time of the last entry, in milliseconds since 1970.
    pub(super) fn last_time_ms(&self) -> u64 {
        self.replication.tail().next_back().map_or(self.times.last_ms(), |last| last.time_ms)
    }

    /// Gives [`Partition::next_waiting`] its time, which is not earlier than that of the last entry, and
    /// returns it for appending. There is one exception: if the last entry is far ahead of both `wall_ms` and
    /// `trusted_ms`, a time that the store knows to have passed, then a wrong clock has dated it, and its
    /// time is not followed.
    pub(super) fn stamp_next(&mut self, wall_ms: u64, trusted_ms: Option<u64>) -> Arc<Entry> {
        let last_ms = self.last_time_ms();
        let shared = &mut self.publishes[self.in_progress].entry;
        // This copies the entry only if an earlier attempt still shares it, whose time must not change.
        let entry = Arc::make_mut(shared);
        entry.time_ms = next_time_ms(last_ms, wall_ms, trusted_ms);
        if mutations::on(Mutation::TimeGoesBack) {
            entry.time_ms = wall_ms;
        }
        Arc::clone(shared)
    }

    /// Whether the user of the next waiting publish is large in this budget, judged by its further publishes
    /// in this partition.
    pub(super) fn is_next_user_large(&self, budget: Budget) -> bool {
        /// This runs for each refusal during a flood, so it looks only at the front of the queue.
        const EXAMINED_MAX: usize = 1024;
        let Some(next) = self.next_waiting() else { return false };
        let user = next.entry.properties.user;
        // The next publish itself does not count, so that a user's only message is spared whatever its size.
        let further = self.publishes.iter().skip(self.in_progress).take(EXAMINED_MAX).skip(1);
        let mut bytes = 0;
        for publish in further.filter(|publish| publish.entry.properties.user == user) {
            bytes += publish.entry.bytes();
            if budget.is_large(bytes) {
                return true;
            }
        }
        false
    }

    /// Slots of the requests whose publishes have begun to wait for a leader since the last call, newest
    /// first. The caller frees their reply slots. A slot appears once for each of its publishes.
    pub(super) fn take_newly_waiting_requests(&mut self) -> Vec<u32> {
        let mut slots = Vec::new();
        for publish in self.publishes.iter_mut().skip(self.in_progress).rev() {
            // Publishes are added at the back, so the last call has seen all before this one too.
            if publish.has_waited {
                break;
            }
            publish.has_waited = true;
            if let Origin::Request { slot, .. } = publish.origin {
                slots.push(slot);
            }
        }
        slots
    }

    /// The next publish to send to the leader, unless forwarding has to wait.
    pub(super) fn next_to_forward(&self, now: Time) -> Option<&Publish> {
        let awaits_first_answer = !self.has_leader_answered && self.in_progress > 0;
        let is_paused = self.is_switch_near || self.paused_until.is_some_and(|until| now < until);
        if awaits_first_answer || is_paused { None } else { self.next_waiting() }
    }

    pub(super) const fn has_leader_answered(&self) -> bool {
        self.has_leader_answered
    }

    /// Handles the answer of the node `from` that it leads, and has queued a publish. This lets the other
    /// publishes follow, unless another node leads by now, or that publish is waiting for another attempt.
    pub(super) fn handle_accepted(&mut self, number: u64, from: NodeId) {
        let is_current = |first: &Publish| first.number == number && first.stage == PublishStage::Forwarded;
        self.has_leader_answered |=
            self.leader == Some(from) && self.publishes.front().is_some_and(is_current);
    }

    /// Restarts the publishes after a pause, because the new leader does not know yet that it leads.
    pub(super) fn wait_for_leader(&mut self, id: PartitionId, now: Time) {
        self.restart_publishes(id);
        self.paused_until = Some(now + NOT_LEADER_PAUSE);
    }

    /// Records that [`Partition::next_waiting`] was appended or forwarded, so that the one after it is next.
    /// `epoch` is the current metadata epoch.
    pub(super) fn mark_next_sent(&mut self, stage: PublishStage, epoch: u64, now: Time) {
        let commit = self.highest_commit();
        let publish = self.publishes.get_mut(self.in_progress).expect("a publish is waiting");
        publish.stage = stage;
        publish.sent_in = Generation(epoch);
        // The first attempt can only be stored after this offset. That lets a leader that has evicted only
        // older producers tell that a retry is new.
        if publish.attempt.retry_of.is_none() {
            publish.attempt.sent_after = commit;
        }
        publish.sent_at = now;
        self.in_progress += 1;
    }

    /// Removes [`Partition::next_waiting`] without appending or forwarding it.
    pub(super) fn remove_waiting(&mut self) -> Option<Publish> {
        self.publishes.remove(self.in_progress)
    }

    /// Removes all publishes, so that they can enter a partition again. Those that were appended or forwarded
    /// become retries, and results that are still on their way will be stale. `id` is only for the log.
    pub(super) fn take_publishes(&mut self, id: PartitionId) -> VecDeque<Publish> {
        self.restart_publishes(id);
        std::mem::take(&mut self.publishes)
    }

    /// Removes the publishes whose topic matches `is_removed`.
    pub(super) fn remove_publishes(&mut self, mut is_removed: impl FnMut(&str) -> bool) -> Vec<Publish> {
        let mut removed = Vec::new();
        let mut kept = VecDeque::new();
        for (at, publish) in std::mem::take(&mut self.publishes).into_iter().enumerate() {
            if is_removed(&publish.entry.topic) {
                removed.push(publish);
            } else {
                kept.push_back((at, publish));
            }
        }
        // Those that were in progress stay at the front, but some of them may be gone, so they are counted
        // again.
        let in_progress = std::mem::take(&mut self.in_progress);
        for (at, publish) in kept {
            self.in_progress += usize::from(at < in_progress);
            self.publishes.push_back(publish);
        }
        removed
    }

    /// Removes a forwarded publish whose result has come from the node `from`. `None` if that result is
    /// stale: the publish has ended, or was restarted and is not at another node now.
    pub(super) fn remove_forwarded(&mut self, number: u64, from: NodeId) -> Option<Publish> {
        let at = self.publishes.binary_search_by_key(&number, |publish| publish.number).ok()?;
        if self.publishes[at].stage != PublishStage::Forwarded {
            return None;
        }
        // The late answer of a former leader does not show that the present one accepts publishes.
        self.has_leader_answered |= self.leader == Some(from);
        self.in_progress -= 1;
        self.publishes.remove(at)
    }

    /// As leader, the first publish if it may be acknowledged, with its offset. That needs its offset to be
    /// committed while the in-sync set has at least `min_in_sync` members.
    pub(super) fn first_acked(&self) -> Option<(Offset, &Publish)> {
        let acked = self.replication.acked()?;
        let publish = self.publishes.front()?;
        let PublishStage::Appended(offset) = publish.stage else { return None };
        (offset <= acked).then_some((offset, publish))
    }

    /// Removes the publish that [`Partition::first_acked`] has returned.
    pub(super) fn pop_acked(&mut self) -> EndedPublish {
        debug_assert!(self.first_acked().is_some());
        self.in_progress -= 1;
        let ended = self.publishes.pop_front().expect("a publish is acknowledged").into();
        if self.publishes.is_empty() {
            // This moves the queue back to the start of its buffer, so that it uses few cache lines.
            self.publishes.clear();
        }
        ended
    }

    pub(super) fn publish_bytes(&self) -> usize {
        self.publishes.iter().map(|publish| publish.entry.bytes()).sum()
    }

    pub(super) fn has_publishes(&self) -> bool {
        !self.publishes.is_empty()
    }

    /// Whether nothing waits for a commit or a result.
    pub(super) fn is_settled(&self) -> bool {
        self.publishes.is_empty() && self.replication.end() == self.applied()
    }
}

/// The result of looking up a producer's sequence number in the tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InTail {
    /// The tail has neither this sequence number nor a later one of its producer.
    Absent,
    /// An earlier attempt has appended the same message at this offset.
    At(Offset),
    /// The sequence number belongs to a different message.
    Reused,
    /// The sequence number is not in the tail, but a later one is.
    Passed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_publish_is_forwarded_until_the_leader_has_taken_it() {
        let mut partition = Partition::new(Replica::default());
        let now = Time(1_000_000);
        for seq in 1..=3 {
            let origin = Origin::Client(ConnectionId::default(), RequestNumber(seq));
            partition.queue_publish(Publish::new(Arc::default(), Attempt::default(), origin, now, now), 0);
        }
        let forward = |partition: &mut Partition, now| {
            let number = partition.next_to_forward(now)?.number;
            partition.mark_next_sent(PublishStage::Forwarded, 1, now);
            Some(number)
        };
        assert_eq!([(); 2].map(|()| forward(&mut partition, now)), [Some(1), None]);
        partition.wait_for_leader(PartitionId::default(), now);
        let now = now + NOT_LEADER_PAUSE;
        assert_eq!([(); 2].map(|()| forward(&mut partition, now)), [Some(1), None]);
        partition.leader = Some(NodeId(2));
        assert!(partition.remove_forwarded(1, NodeId(2)).is_some());
        assert_eq!([(); 3].map(|()| forward(&mut partition, now)), [Some(2), Some(3), None]);
    }
}
