//! Appends publishes to the tail of a leader, and takes what is committed.
//!
//! A commit is decided with a clock that was read after everything that it counts. That is the only place where the
//! lease matters: whatever was committed may be acknowledged and delivered at any later time.

use super::dedup::Verdict;
use super::replication::{Committed, Entry, PublishStop, Writability};
use super::requests::REPLY_SLOT_MAX;
use super::restored_tail::RestoredTail;
use super::state::{AppliedSnapshot, InTail, Progress, Publish};
use super::{Origin, Partitions, Reply};
use crate::broker::base::identity::is_idempotency_key;
use crate::broker::base::reservations::Request;
use crate::broker::base::stats::Stat;
use crate::broker::base::{LogSlot, work};
use crate::broker::log::TopicLogName;
use crate::broker::log::topic_log::Arrival;
use crate::broker::mail::command::{Attempt, Predecessor, PublishRefusal, RuntimeCommand, Stored};
use crate::broker::mail::store::WriteFault;
use crate::broker::trace::history::MessageEvent;
use crate::broker::trace::latency::{Stage, Timed};
use crate::broker::trace::trace_event::TraceEvent;
use crate::class::{PartitionId, is_internal};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{ErrorCode, Offset, Position};
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// A publish waits this long for a leader that can take it, and is then refused.
///
/// That covers a hand-over with the slowest supported disks. By default, a node that is cut off has also sent its waiting clients away
/// by then, and they repeat their publishes at a node that can take them.
pub(super) const LEADER_WAIT_MAX: Duration = Duration::from_secs(4);

/// A partition that waits for something overdue is checked again after this time.
const OVERDUE_RETRY: Duration = Duration::from_millis(100);

/// Partitions whose leadership is handed over at the same time. Publishes to them wait until all nodes have the new record.
const HAND_OVERS_MAX: usize = 16;

/// What [`Partitions::advance`] has done with the next waiting publish.
pub(crate) enum Advance {
    /// No publish is waiting.
    Idle,
    Appended,
    Refused(Option<Reply>),
    /// It goes on waiting. If this node `leads`, a commit may make space for it in the tail.
    Waits {
        leads: bool,
    },
}

impl Partitions<'_> {
    /// Number of partitions that may have something to commit.
    pub(crate) fn queued(&self) -> usize {
        self.state.uncommitted.len()
    }

    /// The next of them, which stays first until [`Partitions::end_commits`] is called for it. `None` if a change of the
    /// classes has removed that partition.
    pub(crate) fn next_queued(&mut self) -> Option<PartitionId> {
        let state = &mut *self.state;
        let removed = state.uncommitted.pop_front_if(|id| state.table.get(*id).is_none());
        state.uncommitted.front().copied().filter(|_| removed.is_none())
    }

    /// Appends the next waiting publish if this node leads, or refuses it if it has waited too long for a leader.
    pub(crate) fn advance(&mut self, partition: PartitionId, now: Time) -> Advance {
        let known = self.state.known(partition);
        let Some(publish) = known.next_waiting() else { return Advance::Idle };
        let attempt = publish.attempt;
        let waited = now.since(publish.received_at);
        self.logs.hint_next(publish.topic_log);
        let leads = known.replication.leader_epoch().is_some();
        let is_late = known.is_offline || publish.is_overdue(now);
        // Those for another node that leads are sent at the end of the turn.
        let is_full = self.has_too_many_publishes()
            && (leads || waited >= REPLY_SLOT_MAX || !self.has_leader(partition))
            && !self.is_next_spared(partition, leads);
        let work_before = self.turn.work;
        match if leads { self.append(partition, attempt, now) } else { Ok(None) } {
            Ok(Some(offset)) => {
                self.state.known(partition).progressed(
                    Progress::Appended(offset),
                    self.turn.routes().epoch,
                    now,
                );
                Advance::Appended
            }
            Ok(None) if is_late || is_full => {
                let writability = self.state.known(partition).replication.writability(now);
                let is_stalled = writability == Writability::Blocked(WriteFault::Stalled);
                self.refuse_waiting(
                    partition,
                    if is_stalled { ErrorCode::DiskStalled } else { ErrorCode::Offline },
                )
            }
            Ok(None) => {
                // The same attempt is made in each turn. If it could use up the turn, the commits would never count as done.
                self.turn.work = work_before;
                Advance::Waits { leads }
            }
            Err(code) => self.refuse_waiting(partition, code),
        }
    }

    /// Whether the next waiting publish may wait although memory is short, because its user has little in the partition. On disk, the
    /// windows of users bound that memory, see `UserWindows`. In memory it waits only for space in the tail of this leader.
    fn is_next_spared(&mut self, partition: PartitionId, leads: bool) -> bool {
        (leads || self.turn.is_on_disk(partition.class))
            && !self.state.known(partition).is_next_user_large(self.turn.config.publishes_budget())
            && !mutations::on(Mutation::UserWindowUnlimited)
    }

    /// The waiting publishes make no progress in this turn. Without a leader, they give up their reply slots.
    pub(crate) fn wait(&mut self, partition: PartitionId) {
        if !self.has_leader(partition) {
            for slot in self.state.known(partition).newly_waiting_requests() {
                self.free_reply_slot(slot);
            }
        }
    }

    /// Whether this node leads the partition, or has a link to the leader.
    pub(super) fn has_leader(&mut self, partition: PartitionId) -> bool {
        let known = self.state.known(partition);
        known.replication.leader_epoch().is_some()
            || known.leader.is_some_and(|node| self.outbox.is_linked(node))
    }

    fn refuse_waiting(&mut self, partition: PartitionId, code: ErrorCode) -> Advance {
        let publish = self.state.known(partition).remove_waiting().expect("a publish is waiting");
        Advance::Refused(self.refuse(partition, publish, code))
    }

    /// Refuses a publish that was neither appended nor forwarded in this attempt.
    pub(super) fn refuse(
        &mut self,
        partition: PartitionId,
        publish: Publish,
        code: ErrorCode,
    ) -> Option<Reply> {
        // The node's own conditional writes fail in normal operation.
        self.turn.stats.add(Stat::Refused, (code != ErrorCode::ValueChanged).into());
        let is_retry = publish.attempt.retry_of.is_some() && !mutations::on(Mutation::RetryRefusedAsDefinite);
        self.finish(partition, publish, Err(PublishRefusal::of_attempt(code, is_retry)))
    }

    /// Appends the next waiting message to the tail unless an earlier attempt is there, and returns its offset. What clients can notice
    /// changes only when it is committed. `None`: the leader can't take it now.
    fn append(
        &mut self,
        partition: PartitionId,
        attempt: Attempt,
        now: Time,
    ) -> Result<Option<Offset>, ErrorCode> {
        let trusted_ms = self.state.storage.status.trusted_ms;
        let known = self.state.known(partition);
        let entry = known.stamp_next(self.turn.wall_ms(now), trusted_ms);
        let may_be_lost =
            |first| first < known.generation() && !self.turn.is_first_generation_since(partition, first);
        if attempt.retry_of.is_some_and(may_be_lost) && !mutations::on(Mutation::FirstGenerationIgnored) {
            return Err(ErrorCode::DedupExpired);
        }
        let in_tail = if mutations::on(Mutation::TailNotDeduplicated) {
            InTail::No
        } else {
            known.find_in_tail(&entry)
        };
        let history = known.history(partition);
        let producer = entry.producer;
        let number = entry.number;
        match (self.state.dedup.look_up(history, &entry, attempt), in_tail) {
            (Verdict::Fresh, InTail::No) => {}
            (Verdict::Fresh, InTail::At(offset)) | (Verdict::Stored(offset), _) => {
                self.turn.stats.add(Stat::Duplicates, 1);
                self.state.dedup.handle_retry(history, producer);
                return Ok(Some(offset));
            }
            // MQTT takes `NumberReused` as proof that the first attempt is stored, but that one is not committed yet.
            (Verdict::Fresh, InTail::Other) if entry.is_exactly_once() => return Err(ErrorCode::Offline),
            (Verdict::Fresh, InTail::Other) | (Verdict::Reused, _) => return Err(ErrorCode::NumberReused),
            (Verdict::Fresh, InTail::Passed) | (Verdict::Passed, _) => return Err(ErrorCode::NumberPassed),
            (Verdict::Expired, _) => return Err(ErrorCode::DedupExpired),
        }
        if let Some(predecessor) = attempt.predecessor
            && !self.may_follow(partition, predecessor)
            && !mutations::on(Mutation::PredecessorIgnored)
        {
            return Err(ErrorCode::PredecessorFailed);
        }
        if !entry.properties.headers.is_empty() {
            self.check_obsolete(partition, &entry)?;
        }
        let expected_tag = entry.properties.is_last_value.then(|| entry.expected_tag()).flatten();
        if let Some(expected) = expected_tag {
            let is_unchanged = self.check_condition(partition, &entry, expected, now)?;
            if let Some(request) = Request::find(&entry.properties.headers) {
                if self.is_ahead_of_routes(partition, &request) {
                    return Ok(None);
                }
                self.apply_reservation(partition, &entry, &request)?;
            }
            let replication = &self.state.known(partition).replication;
            // With a lease, no other node can have changed the value.
            if is_unchanged && self.turn.has_lease && replication.is_ready() {
                return Ok(replication.acked());
            }
        }
        let replication = &self.state.known(partition).replication;
        let is_disk_full = match replication.is_on_disk().then(|| replication.writability(now)) {
            Some(Writability::HandingOver | Writability::Blocked(WriteFault::Stalled)) => return Ok(None),
            Some(Writability::Blocked(_)) => true,
            Some(Writability::Writable) | None => false,
        };
        if let Err(code) = self.check_capacity(partition, &entry, is_disk_full) {
            self.state.known(partition).note_full(producer, number);
            return Err(code);
        }
        if expected_tag == Some(0) && !entry.body.is_empty() {
            self.end_reservation(partition, &entry);
        }
        if mutations::on(Mutation::EvictedOnAppend)
            && let Some(slot) = self.logs.find_topic(&entry.topic)
        {
            self.logs.lose(slot, self.logs[slot].head().offset);
        }
        Ok(self.append_new(partition, entry, now).ok())
    }

    /// Appends a message that has passed all checks, together with a trim if one is due.
    #[inline]
    fn append_new(
        &mut self,
        partition: PartitionId,
        mut entry: Arc<Entry>,
        now: Time,
    ) -> Result<Offset, PublishStop> {
        let Entry { producer, number, .. } = *entry;
        let is_on_disk = self.state.known(partition).replication.is_on_disk();
        let limits = if is_on_disk { self.limits_to_state(partition) } else { None };
        let known = self.state.known(partition);
        let trim = limits.and_then(|limits| known.trims.carried(limits));
        if let Some(trim) = trim {
            // This copies the entry, so the publish has no trim if it has to go to another leader.
            Arc::make_mut(&mut entry).trim = Some(Box::new(trim));
        }
        let offset = known.replication.append(entry, now)?;
        known.appended(producer, number, offset);
        if let Some(trim) = &trim {
            known.trims.handle_appended(trim);
        }
        Ok(offset)
    }

    /// Whether a message may be stored now, because its predecessor is stored or will not be retried.
    fn may_follow(&mut self, partition: PartitionId, predecessor: Predecessor) -> bool {
        let Predecessor { producer, number, is_dropped_if_full } = predecessor;
        let known = self.state.known(partition);
        let history = known.history(partition);
        known.has_reached(producer, number)
            || (is_dropped_if_full && known.was_full(producer, number))
            || self.state.dedup.has_reached(history, producer, number)
    }

    /// `is_disk_full` says whether the partition depends on a replica whose disk is full.
    #[inline]
    fn check_capacity(
        &mut self,
        partition: PartitionId,
        entry: &Entry,
        is_disk_full: bool,
    ) -> Result<(), ErrorCode> {
        if self.state.known(partition).replication.is_on_disk() {
            self.state.storage.check_capacity(entry, is_disk_full)?;
        }
        if is_idempotency_key(entry.producer)
            && !self.state.dedup.keys.has_capacity(partition, entry.producer, self.turn.now)
        {
            return Err(ErrorCode::DedupFull);
        }
        let fits = || {
            let identifies_clients = self.turn.config.access.policy.identifies_clients();
            self.logs.values.has_capacity(partition, entry, self.logs.budgets, identifies_clients)
                && self.logs.values.is_within_quota(
                    partition,
                    entry,
                    self.turn.config.values_bytes_per_user_max,
                )
        };
        if entry.properties.is_last_value && !fits() {
            return Err(ErrorCode::ValuesFull);
        }
        Ok(())
    }

    /// Offset of the last message that was committed; `None` if the partition is not open.
    pub(crate) fn applied(&self, partition: PartitionId) -> Option<Offset> {
        self.state.table.get(partition).map(|known| known.last())
    }

    /// Whether [`Partitions::poll_commit`] has a reset or a snapshot to return.
    pub(crate) fn has_unapplied_changes(&mut self, partition: PartitionId) -> bool {
        self.state.known(partition).replication.has_unpolled_changes()
    }

    /// Takes the next change that is committed; as leader only with a lease. The caller applies it to the topic logs.
    pub(crate) fn poll_commit(&mut self, partition: PartitionId, has_lease: bool) -> Option<Committed> {
        let known = self.state.known(partition);
        let committed = known.replication.poll_commit(has_lease, self.turn.now)?;
        match &committed {
            Committed::Entry(offset, entry) if entry.is_only_trim() => known.last_trim_run.push(*offset),
            Committed::Entry(offset, entry) => {
                known.committed(entry.producer, entry.number);
                known.times.push(entry.time_ms, *offset);
                if entry.properties.is_last_value
                    && self.turn.config.classes.partition_of(&entry.topic) == partition
                {
                    self.logs.values.apply(partition, *offset, entry);
                }
                let history = known.history(partition);
                let generation = known.generation();
                if entry.is_purge() && known.replication.is_on_disk() {
                    self.state.storage.purges.insert(partition, Position { generation, offset: *offset });
                }
                self.state.dedup.handle_commit(history, *offset, entry, self.turn.now);
                // Not those of probes and groups, so that an idle node shows none.
                if !is_internal(&entry.topic) {
                    let is_unpartitioned = self.turn.config.classes.class(partition.class).partitions == 1;
                    self.turn.stats.add(Stat::Stored, 1);
                    self.turn.stats.add(Stat::StoredUnpartitioned, is_unpartitioned.into());
                }
            }
            Committed::Reset(_) | Committed::Restored(..) => {
                known.reset();
                self.logs.values.clear(partition);
            }
            // A relabelled partition keeps its last values. In memory it also keeps its logs, and what it knows of their gaps.
            Committed::Relabelled(_) if known.replication.is_on_disk() => {
                known.applied_snapshot = AppliedSnapshot::default()
            }
            Committed::Relabelled(_) | Committed::Snapshot(_) => {}
        }
        Some(committed)
    }

    /// The log of a committed message's topic, which is opened if needed. `None` if the topic has moved to another partition since
    /// the message was appended.
    pub(crate) fn log_for(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        topic: &SmolStr,
    ) -> Option<LogSlot> {
        let slot = self.logs.find_topic_fast(topic).or_else(|| {
            let name = TopicLogName::of_topic(topic.clone(), partition);
            name.is_placed(&self.turn.config.classes)
                .then(|| self.state.open_log(self.logs, self.turn, &name))
        });
        let slot = slot.filter(|slot| self.logs[*slot].partition == partition);
        if slot.is_none() {
            self.logs.note_evicted(
                partition,
                Position { generation: self.state.known(partition).generation(), offset },
            );
        }
        slot
    }

    /// Appends a committed message to the log of its topic. `prev` is the message before it there, if this node may have missed
    /// that. Returns false if a snapshot has said that later messages of the topic are lost.
    pub(crate) fn append_to_log(
        &mut self,
        slot: LogSlot,
        offset: Offset,
        prev: Option<Offset>,
        entry: &Entry,
    ) -> bool {
        let log = &self.logs[slot];
        self.turn.work += work::of_bytes(entry.content_bytes()) + work::of_subscribers(log.subscribers.len());
        let head = log.head();
        if offset <= head.offset {
            self.logs.charge_if_idle(slot);
            return false;
        }
        let prev =
            prev.unwrap_or(self.state.known(log.partition).applied_snapshot.uncertain_to).max(head.offset);
        let position = Position { offset, ..head };
        self.logs.append(slot, &Arrival { position, prev, entry });
        self.logs.charge_if_idle(slot);
        true
    }

    /// Acknowledges committed publishes, until one of them is of a client of this shard.
    pub(crate) fn poll_acknowledged(&mut self, partition: PartitionId, now: Time) -> Option<Reply> {
        loop {
            let known = self.state.known(partition);
            let (offset, publish) = known.pop_acked()?;
            let position = Position { generation: known.generation(), offset };
            let stored = Stored { partition, position, replicas: known.replication.in_sync() as u8 };
            if let Some(reply) = self.finish_stored(stored, publish, now) {
                return Some(reply);
            }
        }
    }

    /// This node has committed a publish as leader, or has got the result from the leader.
    pub(super) fn finish_stored(&mut self, stored: Stored, publish: Publish, now: Time) -> Option<Reply> {
        let Publish {
            ref entry,
            origin,
            progress,
            accepted_at,
            received_at: received,
            progressed_at: progressed,
            ..
        } = publish;
        let Stored { partition, position, .. } = stored;
        let accepted = (!matches!(origin, Origin::Peer { .. })).then_some(accepted_at);
        self.turn.stats.add(Stat::Published, u64::from(accepted.is_some() && !is_internal(&entry.topic)));
        if self.trace.includes(&entry.topic) {
            if let Some(accepted) = accepted {
                let stage = Stage::Stored;
                let us = now.0.saturating_sub(accepted.0);
                self.trace.latencies().record(partition.class, stage, us, now, || {
                    let topic = entry.topic.clone();
                    let client = entry.producer.into();
                    Timed { stage, us, ended: now, partition, position, topic, client }
                });
            }
            let topic = entry.topic.clone();
            let is_forwarded = progress == Progress::Forwarded;
            let event = MessageEvent::Publish { topic, accepted, received, progressed, is_forwarded };
            self.trace.record_message(partition, position, now, event);
        }
        self.finish(partition, publish, Ok(stored))
    }

    /// Traces that this replica has added the messages after `before` to its tail, or has applied them.
    pub(crate) fn trace_replica(
        &mut self,
        partition: PartitionId,
        event: TraceEvent,
        before: Offset,
        now: Time,
    ) {
        let known = self.state.known(partition);
        let offset = if event == TraceEvent::Replicated { known.replication.end() } else { known.last() };
        if offset > before && known.replication.leader_epoch().is_none() {
            let to = Position { generation: known.generation(), offset };
            self.trace.record_message(partition, to, now, MessageEvent::Range { before, event });
        }
    }

    /// Ends this turn's commits of the first queued partition: takes its proposal, and sets its timer. Returns whether it has
    /// further commits for the next turn.
    pub(crate) fn end_commits(&mut self, partition: PartitionId, now: Time) -> bool {
        let next_trim_check = self.check_trims(partition, now);
        let state = &mut *self.state;
        assert_eq!(state.uncommitted.pop_front(), Some(partition));
        let known = state.table.get_mut(partition).expect("the partition is open");
        if known.is_copying && known.replication.has_caught_up() {
            known.is_copying = false;
            self.logs.finish_copy(partition);
        }
        let may_hand_over = state.handing_over.len() < HAND_OVERS_MAX;
        if let Some(proposal) = known.replication.poll_proposal(may_hand_over, &mut state.slow_replicas, now)
        {
            state.handing_over.extend(known.replication.is_handing_over().then_some(partition));
            state.proposals.retain(|(known, _)| *known != partition);
            state.proposals.push((partition, proposal));
        }
        let are_commits_due = known.replication.take_due_commits();
        let waits = known.next_waiting().map(|publish| publish.received_at + LEADER_WAIT_MAX);
        let waits = Time::earliest(waits, known.paused_until.filter(|until| *until > now));
        let waits = Time::earliest(waits, known.restored_tail.and_then(RestoredTail::deadline));
        let waits = Time::earliest(waits, next_trim_check);
        // What is overdue can't be done now: a silent replica has to stay while too few others are in sync.
        let later = |at| if at > now { at } else { now + OVERDUE_RETRY };
        let timer = Time::earliest(waits, known.replication.next_proposal()).map(later);
        let before = std::mem::replace(&mut known.timer, timer);
        if before != timer {
            if let Some(before) = before {
                state.timers.remove(&(before, partition));
            }
            state.timers.extend(timer.map(|at| (at, partition)));
        }
        known.is_queued = !known.is_settled() && known.replication.leader_epoch().is_some();
        state.uncommitted.extend(known.is_queued.then_some(partition));
        state.note_changes(partition, now);
        are_commits_due
    }

    /// Sends proposed changes of partition records to the runtime thread. They are made again if they get lost. Also
    /// tells it of slow replicas.
    pub(crate) fn send_proposals(&mut self) {
        let runtime = self.turn.setup.runtime_thread();
        if !self.state.proposals.is_empty() && self.outbox.quotas_mut().take(runtime) {
            self.outbox
                .send_to_runtime(RuntimeCommand::Propose(std::mem::take(&mut self.state.proposals).into()));
        }
        while self.state.slow_replicas.has_news()
            && self.outbox.quotas_mut().take(runtime)
            && let Some((replica, until)) = self.state.slow_replicas.poll_news()
        {
            self.outbox.send_to_runtime(RuntimeCommand::SlowReplica { replica, until });
        }
    }

    /// Queues the partitions whose timers have expired.
    pub(crate) fn run_timers(&mut self, now: Time) {
        while let Some((at, partition)) = self.state.timers.first().copied()
            && at <= now
        {
            self.state.timers.pop_first();
            // A change of the classes may have removed it.
            if let Some(known) = self.state.table.get_mut(partition) {
                known.timer = None;
                self.state.queue_commit(partition);
            }
        }
    }
}

impl super::PartitionsState {
    /// Whether publishes or entries wait for a commit.
    pub(crate) fn has_uncommitted(&self) -> bool {
        !self.uncommitted.is_empty()
    }
}
