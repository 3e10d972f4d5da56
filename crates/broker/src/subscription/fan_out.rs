//! Fan-out: adds messages to topic logs, and tells their subscribers and readers.
//!
//! Waking a subscriber only marks its cursor as pending, and nothing is copied for it. Readers are served
//! before the next message is added, which could evict this one.

use super::Subscriptions;
use super::broadcasts::is_large;
use crate::collections::fair_queue::UserKey;
use crate::console::topic_for_log;
use crate::log::segment::ENTRY_BYTES;
use crate::log::topic_log::Arrival;
use crate::trace::latency::{Sample, Stage, Timed, Tracing};
use crate::turn::work;
use multibeam_model::class::{PartitionId, Residence};
use multibeam_model::entry::Entry;
use multibeam_model::identity::UserId;
use multibeam_model::ids::LogSlot;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{Retained, SnapshotChunk, TopicStart};
use multibeam_model::{Time, TopicLogId};
use multibeam_wire::{Offset, Position};
use std::sync::Arc;
use tracing::debug;

/// Bytes that are copied to the logs of filters for one message, so that many filters can't make a large
/// message expensive (P11).
const COPIED_BYTES_MAX: usize = 256 << 10;

/// What a reference to a large body counts against that limit. It costs no time, but each log that holds it
/// counts the whole body.
const REFERENCE_BYTES: usize = COPIED_BYTES_MAX / 32;

/// Subscribers of a topic log that are compared when it needs the share of another user.
const SHARE_CANDIDATES_MAX: usize = 256;

/// Connections of the user with the present share that are searched for its subscription.
const SHARE_CONNECTIONS_MAX: usize = 4;

impl Subscriptions<'_> {
    /// Adds a committed message to the logs of its topic and of matching filters. `prev` is the message
    /// before it in its topic, if this node may have missed that. Called for each committed entry of this
    /// node's replica, and for each message of a snapshot. It then evicts what exceeds the memory budgets.
    pub fn add_committed(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        prev: Option<Offset>,
        entry: &Arc<Entry>,
    ) {
        // A trim has an offset, so that it is replicated, but it is no message for subscribers.
        if entry.is_only_trim() {
            return;
        }
        // The logs of a partition are reset for a new generation over several turns. Those that get this
        // message have to be reset now, and some others if memory is short.
        if self.logs.has_pending_resets() {
            self.turn.work += self.logs.reset_outdated_matching(&entry.topic, partition);
            self.turn.work += self.logs.reset_outdated_for_memory();
            // Subscriptions that have waited for the generation must start before its first message.
            self.announce_resets();
        }
        let Some(slot) = self.partitions().log_for(partition, offset, &entry.topic) else {
            // The subscribers of filters get the message of a moved topic from its child, but have lost a
            // discarded one. With no bytes to copy, they get a gap for it.
            if self.turn.config.classes.residence(&entry.topic, partition) == Residence::Discarded {
                let copied_bytes_max = 0;
                self.add_to_filters(partition, offset, entry, copied_bytes_max);
            }
            return;
        };
        // The message is not appended if a snapshot has said that later messages of its topic are lost.
        if self.partitions().append_to_log(slot, offset, prev, entry) {
            self.notify(slot, entry);
            self.begin_sample(slot, entry, self.turn.now);
            if self.logs.has_filters() {
                self.add_to_filters(partition, offset, entry, COPIED_BYTES_MAX);
            }
            // Eviction comes last, because readers and filters have to get the message first. The first call
            // only concerns the log of a stored session on disk.
            self.logs.evict_if_unneeded(slot, entry);
            self.logs.evict_idle();
            self.logs.keep_within_budget();
        }
    }

    /// Copies a message to the logs of the filters that match it, up to `bytes_left` in all. The other logs
    /// begin anew after it, so that their subscribers look for it in a page.
    #[inline]
    fn add_to_filters(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        entry: &Arc<Entry>,
        mut bytes_left: usize,
    ) {
        // The buffer is put back at the end, so that no message allocates one.
        let mut matching = std::mem::take(&mut self.state.matching);
        self.turn.work += self.logs.find_filters(&entry.topic, partition, &mut matching);
        for filter in matching.drain(..) {
            let last = self.logs[filter].last();
            let lane = self.logs[filter].lane;
            self.turn.work += u64::from(!lane.is_whole());
            // A filter's log that began after this message does not need it.
            if offset <= last.offset || !lane.has_topic(&entry.topic) {
                continue;
            }
            if mutations::on(Mutation::FilterMissesMessage) && offset.0.is_multiple_of(8) {
                continue;
            }
            let is_in_lane = lane.has_offset(offset);
            // A message of another lane only moves the progress of this one. A purge is the exception: this
            // lane may have copies of the messages that it removes, so the log begins anew below.
            if !is_in_lane && !entry.is_purge() {
                self.schedule_lane_progress(filter);
                continue;
            }
            let reference_bytes = entry.large_body().map_or(0, |_| REFERENCE_BYTES);
            let bytes = ENTRY_BYTES + entry.topic.len() + entry.copied_bytes() + reference_bytes;
            let Some(rest) = bytes_left.checked_sub(bytes).filter(|_| is_in_lane) else {
                debug!(
                    %partition,
                    offset = offset.0,
                    filter = topic_for_log(&self.logs[filter].text),
                    is_in_lane,
                    "restarting the log of a filter instead of copying a message"
                );
                self.logs.lose(filter, offset);
                self.notify_change(filter);
                continue;
            };
            bytes_left = rest;
            self.turn.work += work::MATCH + work::of_bytes(entry.copied_bytes());
            self.logs
                .append(filter, &Arrival { position: Position { offset, ..last }, prev: last.offset, entry });
            self.notify(filter, entry);
            self.begin_sample(filter, entry, self.turn.now);
        }
        self.state.matching = matching;
    }

    /// Applies a chunk of the leader's snapshot. Subscribers get gaps for the messages that the leader had
    /// evicted.
    pub fn add_chunk(&mut self, partition: PartitionId, chunk: &SnapshotChunk) {
        // These logs have missed messages that the leader has evicted, so they begin anew after those.
        for (slot, lost) in self.partitions().begin_chunk(partition, chunk) {
            self.logs.lose(slot, lost);
            self.notify_change(slot);
        }
        let mut starts = chunk.starts.iter().peekable();
        for Retained { offset, prev, entry } in &chunk.retained {
            // Starts and messages are applied in the order of their offsets, because a start discards what
            // its log has so far.
            while let Some(start) = starts.next_if(|start| start.listed_at <= *offset) {
                self.adopt_start(partition, start);
            }
            self.add_committed(partition, *offset, Some(*prev), entry);
        }
        starts.for_each(|start| self.adopt_start(partition, start));
        // This applies the last values of the chunk, and the pins of the messages that sessions and groups
        // still need.
        self.partitions().end_chunk(partition, chunk);
        self.logs.evict_idle();
    }

    /// Lets the log of a topic begin where it does on the leader, so that both give the same reasons for
    /// their gaps.
    fn adopt_start(&mut self, partition: PartitionId, start: &TopicStart) {
        self.turn.work += work::LOG;
        if let Some(slot) = self.partitions().log_for(partition, start.listed_at, &start.topic)
            && self.logs.adopt_start(slot, start.listed_at, &start.losses)
        {
            self.notify_change(slot);
        }
    }

    /// Begins a new generation of a partition. Its logs are reset over several turns, and their subscribers
    /// get a gap.
    ///
    /// A replica that continues with what its store has begins at a later `start`, and its subscribers read
    /// earlier messages by pages.
    pub fn begin_generation(&mut self, partition: PartitionId, start: Position) {
        self.logs.begin_generation(partition, start);
        self.feeds.begin_reset(partition);
        // Subscribers of proxied logs may have waited for the replica.
        self.feeds.begin_switch(partition);
    }

    /// Begins a new generation of a partition that keeps its messages up to `end` (D19). Subscribers get a
    /// gap, and then continue from their cursors (D21).
    pub fn relabel(&mut self, partition: PartitionId, end: Position) {
        // The messages on disk stay in the store, so the logs begin empty after them. The chunk has no
        // messages. In memory, the logs are the only copy, and keep their messages.
        if self.turn.config.classes.is_on_disk(partition.class) {
            let chunk = self.partitions().relabelled_chunk(partition, end.offset);
            self.begin_generation(partition, end);
            self.add_chunk(partition, &chunk);
        } else {
            self.logs.relabel(partition, end);
            self.logs.keep_within_budget();
            self.feeds.begin_switch(partition);
        }
    }

    /// Tells the subscribers and readers of the logs that were reset.
    pub(super) fn announce_resets(&mut self) {
        while let Some(id) = self.logs.poll_reset() {
            // Its last subscriber may have left since, or may have been refused for another of these logs.
            let Some(slot) = self.logs.slot(id) else { continue };
            self.turn.work += work::SUBSCRIPTION;
            self.start_waiting(slot, Ok(()));
            self.notify_change(slot);
        }
    }

    /// Adds the next message to a copy, unless that was removed meanwhile. `prev` is the offset before the
    /// message in the log, and `stored_at` is when the log that the copy follows got it.
    pub fn add_to_copy(
        &mut self,
        id: TopicLogId,
        position: Position,
        prev: Offset,
        entry: &Arc<Entry>,
        stored_at: Time,
    ) {
        // `append` returns false for a message that the copy has passed already.
        if let Some(slot) = self.feeds().find_copy(id)
            && self.feeds().append(slot, position, prev, entry)
        {
            self.begin_sample(slot, entry, stored_at);
            self.logs.keep_within_budget();
            self.notify(slot, entry);
        }
    }

    /// The log that a copy follows has lost its messages up to a position.
    pub fn handle_lost(&mut self, id: TopicLogId, to: Position) {
        if let Some(slot) = self.feeds().find_copy(id) {
            let log = &self.logs[slot];
            debug!(
                topic = topic_for_log(&log.text),
                partition = %log.partition,
                last = %log.last(),
                %to,
                "copy of a topic log skips messages that its source has lost"
            );
            self.feeds().lose(slot, to);
            self.notify_change(slot);
        }
    }

    /// The home shard sends the messages for a copy within one user's fair share of the ring. A message has
    /// had to wait for the share of the user `current`, so this switches to that of the smallest user among
    /// the subscribers, which is served most often.
    pub fn choose_share(&mut self, id: TopicLogId, current: UserKey) {
        // The copy may have been removed while the message was on its way.
        let Some(slot) = self.logs.slot(id) else { return };
        let log = &self.logs[slot];
        let count = log.subscribers.len().min(SHARE_CANDIDATES_MAX);
        self.turn.work += work::of_subscribers(count);
        // Each message has other candidates, so that a crowd of one user cannot hide the other subscribers.
        let first = (log.next_index() as usize).wrapping_mul(count) % log.subscribers.len().max(1);
        let ledger = &self.clients.ledger;
        let user_at = |at: usize| ledger.user_key(log.subscribers[at % log.subscribers.len()].client);
        let subscribes =
            |client| self.clients[client].cursors.iter().take(count).any(|(_, sub)| sub.log == slot);
        // The present user may have unsubscribed since it was chosen, and is no candidate then.
        let is_subscriber = ledger.connections_of(current).take(SHARE_CONNECTIONS_MAX).any(subscribes);
        let users = (first..first + count).map(user_at).chain(is_subscriber.then_some(current));
        // Among users of equal size the present one wins, which saves a command.
        let smallest =
            users.min_by_key(|user| (ledger.bytes_of(*user).unwrap_or(usize::MAX), *user != current));
        if let Some(user) = smallest.filter(|user| *user != current) {
            self.feeds().use_share_of(slot, user);
        }
    }

    /// Sends a new message to the readers of a topic log. Its subscribers are woken after the last of
    /// consecutive messages.
    #[inline(always)]
    fn notify(&mut self, slot: LogSlot, entry: &Arc<Entry>) {
        let log = &self.logs[slot];
        let has_readers = !log.readers().is_empty();
        let is_broadcast = is_large(log, self.turn);
        self.charge_fan_out(log.subscribers.len());
        if is_broadcast {
            self.count_broadcast(slot, entry);
        }
        let unwoken = self.state.unwoken.replace((slot, entry.properties.user));
        if let Some((other, publisher)) = unwoken.filter(|(other, _)| *other != slot) {
            self.wake(other, publisher);
        }
        if has_readers {
            self.feeds().send_appended(slot, entry);
        }
    }

    /// Tells the subscribers and readers of a topic log, if it still exists, of a loss, a new generation or a
    /// progress.
    pub(super) fn notify_change(&mut self, slot: LogSlot) {
        if self.logs.at(slot).is_some() {
            // If the log has a later generation than the routes of this shard, the next routes have to wake
            // its subscribers again.
            self.note_if_early(slot);
            self.charge_fan_out(self.logs[slot].subscribers.len());
            self.wake(slot, UserId::default());
            self.feeds().send_change(slot);
        }
    }

    /// A message for many subscribers counts as up to a whole share of the turn, although they are woken
    /// later. This slows down its publisher, which would otherwise overrun them.
    #[inline]
    fn charge_fan_out(&mut self, subscribers: usize) {
        let work = work::of_subscribers(subscribers);
        self.turn.work += work.min(self.turn.config.connection_work_max);
    }

    /// Wakes the subscribers of the log that got the last message. Called after the commits of a turn.
    pub(super) fn wake_last(&mut self) {
        if let Some((slot, publisher)) = self.state.unwoken.take() {
            self.wake(slot, publisher);
        }
    }

    /// Wakes the subscribers of a topic log, if it still exists.
    fn wake(&mut self, slot: LogSlot, publisher: UserId) {
        match self.logs.at(slot) {
            Some(log) if is_large(log, self.turn) => self.begin_pass(slot, publisher),
            Some(log) => {
                log.subscribers.iter().for_each(|subscriber| self.clients.wake_subscriber(*subscriber))
            }
            None => {}
        }
    }

    /// Begins to measure the latency of the last message of a topic log for one subscriber, which is chosen
    /// round-robin.
    #[inline(always)]
    fn begin_sample(&mut self, slot: LogSlot, entry: &Entry, stored_at: Time) {
        let log = &self.logs[slot];
        let subscriber = match log.subscribers[..] {
            [] => return,
            [only] => only,
            ref subscribers => subscribers[log.next_index() as usize % subscribers.len()],
        };
        // A client has one sample at a time.
        if self.clients[subscriber.client].tracing != Tracing::None {
            return;
        }
        let connection = self.clients.id(subscriber.client);
        let client = &mut self.clients[subscriber.client];
        let sub = &client.cursors[subscriber.sub];
        let partition = log.partition;
        let position = log.last();
        // A cursor that waits, or is past the message, would not complete the sample.
        if self.trace.includes(&log.text)
            && !sub.is_waiting()
            && sub.cursor < position
            && let Some(vacancy) = self.trace.latencies().vacancy(subscriber.client)
        {
            client.tracing = Tracing::Send;
            let topic = entry.topic.clone();
            let client = client.producer().into();
            let message =
                Timed { stage: Stage::Stored, us: 0, ended: stored_at, partition, position, topic, client };
            *vacancy = Some(Sample { connection, sub: subscriber.sub, frame: None, message });
        }
    }
}
