//! Takes what is committed in a partition, acknowledges its publishes, and sets its timer.
//!
//! In each turn, the shard takes the queued partitions one by one. For each, it appends the waiting publishes
//! (see `append`), drains [`Partitions::poll_commit`] and [`Partitions::poll_acknowledged`], and ends with
//! [`Partitions::end_commits`].
//!
//! A commit is decided with a clock that was read after everything that it counts. That is the only place
//! where the lease matters: whatever was committed may be acknowledged and delivered at any later time.

use super::restored_tail::RestoredTail;
use super::state::{AppliedSnapshot, Publish, PublishStage};
use super::{Origin, Partitions, PartitionsState, Reply};
use crate::commands::command::{RuntimeCommand, Stored};
use crate::console::topic_for_log;
use crate::log::topic_log::Arrival;
use crate::stats::{Stat, Stats};
use crate::trace::Trace;
use crate::trace::history::MessageEvent;
use crate::trace::latency::{Stage, Timed};
use crate::trace::trace_event::TraceEvent;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::{PartitionId, Residence, is_internal};
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_replication::Committed;
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;
use std::time::Duration;
use tracing::debug;

/// A partition that waits for something overdue is checked again after this time.
const OVERDUE_RETRY: Duration = Duration::from_millis(100);

/// Partitions whose leadership is handed over at the same time. Publishes to them wait until all nodes have
/// the new partition state.
const HAND_OVERS_MAX: usize = 16;

/// Whether a partition needs the next turn at once, see [`Partitions::end_commits`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FurtherCommits {
    /// It may commit more without any new input, so the shard must not sleep.
    Due,
    /// Only new input or its timer can bring another commit.
    NotDue,
}

impl Partitions<'_> {
    /// Number of partitions that may have something to commit.
    pub fn queued_count(&self) -> usize {
        self.state.commit_queue.len()
    }

    /// The first of them, which stays first until [`Partitions::end_commits`] is called for it. If a change
    /// of the classes has removed that partition, this drops it from the queue and returns `None`.
    pub fn next_queued(&mut self) -> Option<PartitionId> {
        let id = *self.state.commit_queue.front()?;
        if self.state.table.get(id).is_none() {
            self.state.commit_queue.pop_front();
            return None;
        }
        Some(id)
    }

    /// Offset of the last message that was committed; `None` if the partition is not open.
    pub fn applied(&self, id: PartitionId) -> Option<Offset> {
        self.state.table.get(id).map(|partition| partition.applied())
    }

    /// Whether [`Partitions::poll_commit`] has a reset or a snapshot to return.
    pub fn has_unapplied_changes(&self, id: PartitionId) -> bool {
        self.state.partition(id).replication.has_unpolled_changes()
    }

    /// Takes the next change that is committed; as leader only with a lease. This applies it to the last
    /// values and to deduplication, and the caller applies it to the topic logs. Snapshot chunks are left to
    /// the caller as a whole.
    pub fn poll_commit(&mut self, id: PartitionId, has_lease: bool) -> Option<Committed> {
        let partition = self.state.partition_mut(id);
        let committed = partition.replication.poll_commit(has_lease, self.turn.now)?;
        match &committed {
            // Such an entry only applies the retention. Its offset is noted, so that readers do not wait for
            // a message there.
            Committed::Entry(offset, entry) if entry.is_only_trim() => partition.last_trim_run.push(*offset),
            Committed::Entry(offset, entry) => self.apply_message(id, *offset, entry),
            // Both begin from an empty state. The caller then applies the chunk that a restored replica
            // brings.
            Committed::Reset(generation) | Committed::Restored(generation, _) => {
                debug!(
                    partition = %id,
                    generation = generation.0,
                    is_from_store = matches!(committed, Committed::Restored(..)),
                    "resetting the committed state"
                );
                partition.reset();
                self.logs.values.clear(id);
            }
            Committed::Relabelled(start) => {
                debug!(partition = %id, %start, "keeping the committed state in a new generation");
                // A partition whose log continues in a new generation keeps its last values. In memory it
                // also keeps its logs, and what it knows of their gaps.
                if partition.replication.is_on_disk() {
                    partition.applied_snapshot = AppliedSnapshot::default();
                }
            }
            Committed::Snapshot(_) => {}
        }
        Some(committed)
    }

    /// Applies a committed message to all state of its partition but the topic logs.
    #[inline]
    fn apply_message(&mut self, id: PartitionId, offset: Offset, entry: &Entry) {
        let classes = &self.turn.config.classes;
        let partition = self.state.partition_mut(id);
        partition.remove_tail_number(entry.producer, entry.number);
        partition.times.push(entry.time_ms, offset);
        // A change of the classes may have moved the topic to another partition while the message was in the
        // tail.
        if entry.properties.is_last_value && classes.partition_of(&entry.topic) == id {
            self.logs.values.apply(id, offset, entry);
        }
        let history = partition.history(id);
        // The store learns of this commit later. Until then, a page from the disk would have the purged
        // messages.
        if entry.is_purge() && partition.replication.is_on_disk() {
            let position = Position { generation: partition.generation(), offset };
            self.state.storage.purges.insert(id, position);
        }
        self.state.dedup.handle_commit(history, offset, entry, self.turn.now);
        // The messages of probes and groups are not counted, so that an idle node shows none.
        if !is_internal(&entry.topic) {
            let is_unpartitioned = classes.class(id.class).partitions == 1;
            self.turn.stats.add(Stat::Stored, 1);
            if is_unpartitioned {
                self.turn.stats.add(Stat::StoredUnpartitioned, 1);
                self.state.topic_sample.handle_commit(id, offset, &entry.topic);
            }
        }
    }

    /// The log of a committed message's topic, which is opened if needed. `None` if the topic has left the
    /// partition since the message was appended, or if the message belongs into no log.
    #[inline(always)]
    pub(crate) fn log_for(&mut self, id: PartitionId, offset: Offset, topic: &SmolStr) -> Option<LogSlot> {
        self.logs.hinted_topic(topic, id).or_else(|| self.find_or_open_log(id, offset, topic))
    }

    /// As [`Partitions::log_for`], if the publish has left no valid hint. A message that gets no log is
    /// recorded as evicted, unless a child has it.
    #[inline(never)]
    fn find_or_open_log(&mut self, id: PartitionId, offset: Offset, topic: &SmolStr) -> Option<LogSlot> {
        if let Some(slot) = self.logs.find_topic_in(id, topic) {
            return Some(slot);
        }
        let classes = &self.turn.config.classes;
        let position = Position { generation: self.state.partition(id).generation(), offset };
        match classes.residence(topic, id) {
            // The logs of a partition on disk are caches for its readers, and a pending child has none. Like
            // a replica after a restart, it begins with all its messages in the store.
            Residence::Here if classes.is_pending(id) && classes.is_on_disk(id.class) => {}
            Residence::Here => {
                let name = TopicLogName::of_topic(topic.clone(), id);
                return Some(self.state.open_log(self.logs, self.turn, &name));
            }
            Residence::Moved => return None,
            Residence::Discarded => debug!(
                partition = %id,
                %position,
                topic = topic_for_log(topic),
                "dropping a committed message whose topic has begun anew in another partition"
            ),
        }
        self.logs.note_evicted(id, position);
        None
    }

    /// Appends a committed message to the log of its topic. `prev` is the message before it there, if this
    /// node may have missed that. Returns whether it was appended. It is not if a snapshot has said that
    /// later messages of the topic are lost.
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
        let is_idle = log.is_idle();
        if offset <= head.offset {
            debug!(
                partition = %log.partition,
                topic = topic_for_log(&entry.topic),
                offset = offset.0,
                %head,
                "dropping a committed message that is not after the head of its topic"
            );
            // The log may have been opened just for this message. If it is idle, it has to count against the
            // budget of idle topics all the same.
            self.logs.charge_if_idle(slot);
            return false;
        }
        // Subscribers get a gap if `prev` is after the end offset. A snapshot may have left out messages of
        // any topic up to `uncertain_to`, so a message without a stated predecessor has to assume the worst.
        let uncertain_to = self.state.partition(log.partition).applied_snapshot.uncertain_to;
        let prev = prev.unwrap_or(uncertain_to).max(head.offset);
        let position = Position { offset, ..head };
        self.logs.append(slot, &Arrival { position, prev, entry });
        if is_idle {
            self.logs.charge_if_idle(slot);
        }
        true
    }

    /// Acknowledges committed publishes, until one of them is of a client of this shard, and returns its
    /// reply. The results for other shards and nodes go to the outbox.
    pub fn poll_acknowledged(&mut self, id: PartitionId, now: Time) -> Option<Reply> {
        loop {
            let partition = self.state.partition_mut(id);
            let (offset, publish) = partition.first_acked()?;
            let position = Position { generation: partition.generation(), offset };
            let stored = Stored { partition: id, position, replicas: partition.replication.in_sync() as u8 };
            record_stored(&mut self.turn.stats, self.trace, stored, publish, now);
            let ended = partition.pop_acked();
            if let Some(reply) = self.finish(id, ended, Ok(stored)) {
                return Some(reply);
            }
        }
    }

    /// Traces the messages after `before` at a replica that does not lead. With `TraceEvent::Replicated` they
    /// are those up to the end of the tail, and with any other event those up to the commit offset.
    pub fn trace_replica(&mut self, id: PartitionId, event: TraceEvent, before: Offset, now: Time) {
        let partition = self.state.partition(id);
        let offset =
            if event == TraceEvent::Replicated { partition.replication.end() } else { partition.applied() };
        // A leader traces each of its messages when it acknowledges the publish.
        if offset > before && !partition.leads() {
            let to = Position { generation: partition.generation(), offset };
            self.trace.record_message(id, to, now, MessageEvent::Range { before, event });
        }
    }

    /// Ends this turn's commits of the first queued partition: takes its proposal, sets its timer, and queues
    /// what it has to write.
    pub fn end_commits(&mut self, id: PartitionId, now: Time) -> FurtherCommits {
        // As leader on disk, this also asks the store which messages have aged, if that is due.
        let next_trim_check = self.check_trims(id, now);
        let state = &mut *self.state;
        assert_eq!(state.commit_queue.pop_front(), Some(id));

        let partition = state.partition_mut(id);
        // A replica in memory has applied the last chunk of its snapshot, and gets single entries again.
        if partition.is_copying && partition.replication.has_caught_up() {
            debug!(partition = %id, applied = partition.applied().0, "finished copying a snapshot");
            partition.is_copying = false;
            self.logs.finish_copy(id);
        }
        if partition.replication.is_parent() {
            state.splits.parents.note_change(id);
        }
        state.collect_proposal(id, now);
        // Commits may have waited for a joining replica, or publishes for a seal. If that wait has just
        // ended, no input will come that triggers them.
        let are_commits_due = state.partition_mut(id).replication.take_due_commits();
        state.set_timer(id, next_trim_check, now);

        // A leader with open work stays queued, because a commit can also become possible without a message
        // for this partition, as when the lease returns. Other replicas are queued again by their input.
        let partition = state.partition_mut(id);
        partition.is_queued = !partition.is_settled() && partition.leads();
        if partition.is_queued {
            state.commit_queue.push_back(id);
        }
        state.queue_write(id, now);
        if are_commits_due { FurtherCommits::Due } else { FurtherCommits::NotDue }
    }

    /// Passes what the commits of this turn have left to do on to other shards, the store and the runtime.
    pub fn end_turn(&mut self, now: Time) {
        self.send_rerouted();
        // This comes before the store is served, because it may need reads.
        self.advance_splits(now);
        self.send_to_store(now);
        self.send_proposals();
    }

    /// Sends proposed changes of partition states to the runtime thread. They are made again if they get
    /// lost. Also tells it of slow replicas. What does not fit into the ring waits for a later turn.
    fn send_proposals(&mut self) {
        let runtime = self.turn.setup.runtime_thread();
        if !self.state.proposals.is_empty() && self.outbox.quotas_mut().take(runtime) {
            let proposals = std::mem::take(&mut self.state.proposals);
            self.outbox.send_to_runtime(RuntimeCommand::Propose(proposals.into()));
        }
        // The slot is taken before the event is, because that would be lost if the ring were full.
        while self.state.slow_replicas.has_event()
            && self.outbox.quotas_mut().take(runtime)
            && let Some((replica, until)) = self.state.slow_replicas.poll_event()
        {
            self.outbox.send_to_runtime(RuntimeCommand::SlowReplica { replica, until });
        }
    }

    /// Queues the partitions whose timers have expired.
    pub fn run_timers(&mut self, now: Time) {
        while let Some((at, id)) = self.state.timers.first().copied()
            && at <= now
        {
            self.state.timers.pop_first();
            // A change of the classes may have removed it.
            if let Some(partition) = self.state.table.get_mut(id) {
                partition.timer = None;
                self.state.queue_commit(id);
            }
        }
    }
}

impl PartitionsState {
    /// Whether publishes or entries wait for a commit.
    pub fn has_uncommitted(&self) -> bool {
        !self.commit_queue.is_empty()
    }

    /// Queues the change of its partition state that a leader wants now, if any, for
    /// [`Partitions::send_proposals`]. A replica on disk that the partition state has no use for queues its
    /// request to leave instead.
    #[inline]
    fn collect_proposal(&mut self, id: PartitionId, now: Time) {
        let may_hand_over = self.handing_over.len() < HAND_OVERS_MAX;
        let replication = &mut self.table.get_mut(id).expect("the partition is open").replication;
        let Some(proposal) = replication.poll_proposal(may_hand_over, &mut self.slow_replicas, now) else {
            return;
        };
        if replication.is_handing_over() {
            self.handing_over.insert(id);
        }
        // Only the latest proposal of a partition is kept, which bounds this list while the ring is full.
        self.proposals.retain(|(other, _)| *other != id);
        self.proposals.push((id, proposal));
    }

    /// Sets the timer of a partition to the earliest time at which it has something to do without any input.
    /// `next_trim_check` is when a leader on disk has to check its retention again, if at all.
    #[inline]
    fn set_timer(&mut self, id: PartitionId, next_trim_check: Option<Time>, now: Time) {
        let partition = self.partition_mut(id);
        let publish_overdue = partition.next_waiting().map(|publish| publish.overdue_at);
        let end_of_pause = partition.paused_until.filter(|until| *until > now);
        let tail_deadline = partition.restored_tail.and_then(RestoredTail::deadline);
        let next_proposal = partition.replication.next_proposal();
        let deadlines = [publish_overdue, end_of_pause, tail_deadline, next_trim_check, next_proposal];
        let earliest = deadlines.into_iter().fold(None, Time::earliest);
        // What is still overdue here can't be done now: a silent replica has to stay while too few others are
        // in sync. A timer in the past would keep the shard from ever sleeping.
        let timer = earliest.map(|at| if at > now { at } else { now + OVERDUE_RETRY });

        let timer_before = std::mem::replace(&mut partition.timer, timer);
        if timer_before != timer {
            if let Some(at) = timer_before {
                self.timers.remove(&(at, id));
            }
            if let Some(at) = timer {
                self.timers.insert((at, id));
            }
        }
    }
}

/// Counts and traces a publish that this node has committed as leader, or whose position it has got from the
/// leader.
pub(super) fn record_stored(
    stats: &mut Stats,
    trace: &mut Trace,
    stored: Stored,
    publish: &Publish,
    now: Time,
) {
    let Stored { partition, position, .. } = stored;
    let entry = &*publish.entry;
    let topic = entry.topic.as_str();
    // A forwarded publish is counted and timed by the node of its publisher.
    let is_of_this_node = !matches!(publish.origin, Origin::Peer { .. });
    stats.add(Stat::Published, u64::from(is_of_this_node && !is_internal(topic)));
    if !trace.includes(topic) {
        return;
    }
    let accepted = is_of_this_node.then_some(publish.accepted_at);
    if let Some(accepted) = accepted {
        let stage = Stage::Stored;
        let us = now.0.saturating_sub(accepted.0);
        trace.latencies().record(partition.class, stage, us, now, || {
            let topic = entry.topic.clone();
            let client = entry.producer.into();
            Timed { stage, us, ended: now, partition, position, topic, client }
        });
    }
    let event = MessageEvent::Publish {
        topic: entry.topic.clone(),
        accepted,
        received: publish.received_at,
        progressed: publish.sent_at,
        is_forwarded: publish.stage == PublishStage::Forwarded,
    };
    trace.record_message(partition, position, now, event);
}
