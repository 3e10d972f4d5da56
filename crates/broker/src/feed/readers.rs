//! Readers: answers requests to follow the topic logs of this home shard, and sends their messages to other
//! shards.
//!
//! No message is queued for a reader. It has a cursor in the log, which waits while the ring is full.
//!
//! The watermark of a partition tells a shard that its copies will get no further message before that
//! position.

use super::proxy::Reach;
use super::{Feeds, Opener};
use crate::collections::fair_queue::UserKey;
use crate::commands::command::ShardCommand;
use crate::commands::peer_message::PeerMessage;
use crate::console::topic_for_log;
use crate::log::TopicLogState;
use crate::log::topic_log::{NextSent, Reader, ReaderCursor, TopicLog};
use crate::stats::Stat;
use crate::turn::work;
use multibeam_model::class::{Overflow, PartitionId};
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::{ShardId, TopicLogId};
use multibeam_wire::{ErrorCode, Generation, Position};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Other nodes have learnt of a switch and migrated their subscriptions within this time, or are isolated.
const MIGRATION_MAX: Duration = Duration::from_secs(60);

/// A request to follow a topic log.
#[derive(Debug)]
pub(super) struct Follow {
    pub(super) reader: Reader,
    /// The reader's copy of the log.
    pub(super) copy: TopicLogId,
    pub(super) name: TopicLogName,
    /// As in [`ReaderCursor`]. Not used for other nodes.
    pub(super) share: UserKey,
    /// The reader has everything up to here. The generation is 0 for a shard, and for a node whose copy is
    /// new.
    pub(super) after: Position,
    /// As in [`ShardCommand::Follow`].
    pub(super) user_bytes: u32,
}

impl Follow {
    /// Whether the reader is a node that has followed the log before, and wants the messages after those that
    /// it has.
    fn continues(&self) -> bool {
        self.after.generation > Generation(0)
    }

    const fn is_of_node(&self) -> bool {
        matches!(self.reader, Reader::Node(_))
    }
}

impl Feeds<'_> {
    /// Takes the request of another shard. It is answered by `Feeds::answer_requests`. `copy` is the copy
    /// on that shard, `share` the user whose fair share of the ring its messages use, and `user_bytes` the
    /// memory that is charged there to the user who has opened it.
    pub fn handle_follow(
        &mut self,
        from: ShardId,
        copy: TopicLogId,
        name: TopicLogName,
        share: UserKey,
        user_bytes: u32,
    ) {
        self.state.unanswered.push(Follow {
            reader: Reader::Shard(from),
            copy,
            name,
            share,
            after: Position::default(),
            user_bytes,
        });
    }

    /// Answers the requests of readers whose logs have a known state. Called after the commits of a turn.
    pub(crate) fn answer_requests(&mut self) {
        std::mem::take(&mut self.state.unanswered).into_iter().for_each(|follow| self.serve(follow));
    }

    /// Adds a reader to a topic log and answers with the state of the log, or keeps the request until that is
    /// known. It is refused if no node with the partition can be reached, or if the budget for the logs that
    /// other nodes follow has no space for it.
    fn serve(&mut self, follow: Follow) {
        let name = &follow.name;
        // In these cases the reader has other classes or other routes than this shard. The request waits
        // until this shard has caught up, or the reader has and withdraws it. A proxy serves no other node,
        // because that has to follow an in-sync replica.
        let lacks_replica = follow.is_of_node() && self.partitions.is_proxy(name.partition);
        if !name.is_placed(&self.turn.config.classes) || lacks_replica {
            return self.state.unanswered.push(follow);
        }
        // Subscriptions do not wait for a partition that cannot be reached, so the shard gets an answer now,
        // and a notice later.
        if let Reader::Shard(shard) = follow.reader
            && self.try_reach(name) == Reach::Unreachable
        {
            self.state.awaiting_reach.insert((name.partition, shard));
            // An earlier attempt to serve this request may have opened the log.
            if let Some(slot) = self.logs.find_proxied(name) {
                self.release(slot);
            }
            return self.answer(&follow, Err(ErrorCode::Offline));
        }
        // A node that has followed the log elsewhere may continue here, also beyond the limit. Otherwise a
        // failover or a split could cut off running subscriptions.
        let user_bytes = follow.user_bytes as usize;
        let continues = || follow.continues() || self.is_new_child(name.partition);
        if follow.is_of_node() && !continues() && !self.logs.has_capacity_for_node(name, user_bytes) {
            return self.answer(&follow, Err(ErrorCode::TopicsMax));
        }
        let slot = self.open_on_home_shard(name, Opener { user: UserKey::NONE, bytes: follow.user_bytes });
        // This charges the log to the budget for the logs that other nodes follow.
        if follow.is_of_node() {
            self.logs.keep_for_nodes(slot);
        }
        // The reader starts its subscriptions at the end offset in the answer, so that has to be known. A
        // replica that has just started may still have to commit old messages from its disk, which would then
        // look like new ones.
        if !self.logs[slot].has_state() || self.partitions.awaits_restored_tail(&self.logs[slot]) {
            return self.state.unanswered.push(follow);
        }
        let log = &self.logs[slot];
        // A copy usually caches only the latest messages. In a class that conflates it has the whole history.
        let wants_latest =
            self.turn.config.classes.class(name.partition.class).overflow != Overflow::Conflate;
        let start = if wants_latest && !follow.continues() { log.start_of_cache() } else { log.first_prev() };
        // Only a leader with a lease knows this. It confirms the reader's cursors without a further request.
        let newest = self.partitions.newest(name.partition, self.turn);
        let state = TopicLogState { start: start.offset, newest, ..log.state() };
        self.add_reader(slot, &follow, start, wants_latest);
        // The answer goes first, because a copy needs its state before its first message.
        self.answer(&follow, Ok(state));
        self.send_to(follow.reader);
    }

    /// Whether a partition is a child to which other nodes may still be migrating their subscriptions (G9).
    /// The budgets of their users bound what they follow meanwhile.
    fn is_new_child(&self, partition: PartitionId) -> bool {
        self.state.switched_at.is_some_and(|at| self.turn.now < at + MIGRATION_MAX)
            && self.turn.config.classes.parent_of(partition).is_some()
    }

    /// Answers a request to follow. A shard has reserved the slot for this reply with its request.
    pub(super) fn answer(&mut self, follow: &Follow, result: Result<TopicLogState, ErrorCode>) {
        let Follow { reader, copy: topic_log, ref name, .. } = *follow;
        if let Err(code) = result {
            debug!(
                partition = %name.partition, topic = topic_for_log(&name.text), ?reader, ?code,
                "refusing a request to follow"
            );
        }
        match reader {
            Reader::Shard(to) => self.outbox.send_to_shard(to, ShardCommand::Followed { topic_log, result }),
            Reader::Node(number) => {
                let result = result.map_err(|code| code as u16);
                self.answer_node(number, name.partition, PeerMessage::Followed { topic_log, result });
            }
        }
    }

    /// Adds the cursor of a reader, and queues it if the log has something for it. A new copy gets the
    /// messages after `start`. With `wants_latest`, the reader gets no more of the stored messages than a
    /// cache holds.
    fn add_reader(&mut self, slot: LogSlot, follow: &Follow, start: Position, wants_latest: bool) {
        let Follow { reader, copy, share, .. } = *follow;
        let is_new = !follow.continues();
        let log = &mut self.logs[slot];
        if let Some(at) = log.find_reader(reader) {
            let is_same_copy = log.readers()[at].topic_log == copy;
            if is_same_copy && is_new {
                // It only asks for a newer state, and its cursor stays where it is.
                return;
            }
            // Commands arrive in order, and a shard unfollows before it follows with another copy. Another
            // node may not.
            debug_assert!(follow.is_of_node(), "{reader:?} follows {} twice", follow.name.text);
            log.remove_reader(at);
        }
        let after = if is_new { start } else { follow.after };
        // The state in the answer tells a new reader what was evicted before.
        let sent = if is_new { log.lost().max(start) } else { after };
        // A cache would evict any earlier messages at once.
        let messages_max = if wants_latest { self.turn.config.cache_messages_max as u64 } else { u64::MAX };
        let next_index = log.index_after(after).max(log.next_index().saturating_sub(messages_max));
        let cursor = ReaderCursor { reader, topic_log: copy, share, sent, next_index, queued: false };
        log.add_reader(cursor);
        debug!(
            partition = %log.partition, topic = topic_for_log(&log.text), ?reader, ?copy, is_new, %after,
            next_offset = ?log.offset(next_index), last = %log.last(), "added a reader to a topic log"
        );
        if log.next_sent(&cursor).is_some() {
            let at = log.readers().len() - 1;
            if let Reader::Shard(shard) = reader {
                // The shard lowers its watermark until it has these messages, and needs a new one then.
                self.state.watermarks.owe(shard, log.partition, log.last());
            }
            self.queue(slot, at);
        }
    }

    /// A reader stops following a topic log. `copy` is the copy that it has removed. A log that is left
    /// without subscribers and readers is released.
    pub fn handle_unfollow(&mut self, reader: Reader, copy: TopicLogId, name: &TopicLogName) {
        // Requests that still wait have reserved reply slots, so they are answered. There are several if one
        // was repeated.
        let ended =
            self.state.unanswered.extract_if(.., |follow| (follow.reader, follow.copy) == (reader, copy));
        for follow in ended.collect::<Vec<_>>() {
            self.answer(&follow, Err(ErrorCode::SubscriptionUnknown));
        }
        // A name has two logs while this node gains or loses its replica.
        for slot in self.logs.find_both(name) {
            // Releasing the first of them may have removed the second.
            let Some(log) = self.logs.at(slot) else { continue };
            // The log lacks this reader if the request was never served, or if the reader follows the other
            // log of this name.
            if let Some(at) = log.find_copy(reader, copy) {
                debug!(
                    partition = %name.partition, topic = topic_for_log(&name.text), ?reader, ?copy,
                    "removing a reader from a topic log"
                );
                self.logs[slot].remove_reader(at);
            }
            if self.logs[slot].is_idle() {
                self.release(slot);
            }
        }
    }

    /// Counts the messages for a shard's copy against the fair share of another of its clients.
    pub fn handle_use_share(&mut self, from: ShardId, copy: TopicLogId, name: &TopicLogName, share: UserKey) {
        for slot in self.logs.find_both(name) {
            if let Some(at) = self.logs[slot].find_copy(Reader::Shard(from), copy) {
                self.logs[slot].readers_mut()[at].share = share;
            }
        }
    }

    /// Sends the newest message of a topic log, which is `entry`, to the readers that had all earlier ones.
    /// The others are queued already.
    #[inline]
    pub(crate) fn send_appended(&mut self, slot: LogSlot, entry: &Arc<Entry>) {
        for at in 0..self.logs[slot].readers().len() {
            let log = &self.logs[slot];
            let cursor = &self.logs[slot].readers()[at];
            if cursor.next_index == log.next_index() - 1 {
                // The shard gets the entry itself, which saves a copy from the log.
                if matches!(cursor.reader, Reader::Shard(_)) {
                    self.state.shared.insert(log.partition, log.last(), entry, self.outbox.entries());
                }
                let reader = self.queue(slot, at);
                self.send_to(reader);
            }
        }
    }

    /// Frees the entries that readers on other shards have handled. Called once per turn.
    pub(crate) fn release_shared(&mut self) {
        self.state.shared.release(self.outbox.entries());
    }

    /// Tells all readers of a topic log of a change other than a new message: a loss, a new generation or a
    /// progress.
    pub(crate) fn send_change(&mut self, slot: LogSlot) {
        for at in 0..self.logs[slot].readers().len() {
            let reader = self.queue(slot, at);
            self.send_to(reader);
        }
    }

    /// Queues the reader at this index of a topic log, which has something to send to it.
    fn queue(&mut self, slot: LogSlot, at: usize) -> Reader {
        // A reader is queued at most once for each log, which bounds the queues.
        let was_queued = std::mem::replace(&mut self.logs[slot].readers_mut()[at].queued, true);
        let cursor = &self.logs[slot].readers()[at];
        match cursor.reader {
            _ if was_queued => {}
            Reader::Shard(to) => self.state.lagging[usize::from(to.0)].push(self.logs, slot, cursor),
            Reader::Node(number) => self.state.nodes.queue(number, self.logs, slot, cursor),
        }
        cursor.reader
    }

    fn send_to(&mut self, reader: Reader) {
        // Messages for another node are sent at the end of the turn.
        if let Reader::Shard(to) = reader {
            self.send_messages(to);
        }
    }

    /// Sends the messages of queued topic logs to a shard, round-robin, while the ring has free slots. Once
    /// the turn has done its work, it only sends one.
    pub fn send_messages(&mut self, to: ShardId) {
        let queue = &mut self.state.lagging[usize::from(to.0)];
        let mut has_sent = false;
        while let Some(lagging) = queue.pop() {
            // The reader may have left since it was queued.
            let Some((slot, at)) = lagging.find(self.logs) else { continue };
            let cursor = self.logs[slot].readers()[at];
            let Some(next) = self.logs[slot].next_sent(&cursor) else {
                self.logs[slot].record_caught_up(at);
                continue;
            };
            // The first command is sent even in a full turn, so that busy clients cannot starve the readers.
            if has_sent && self.turn.is_work_done() {
                self.outbox.quotas_mut().postpone(to);
                return queue.put_back(lagging);
            }
            // The ring is full. The log stays first in the queue until a slot is free.
            if !self.outbox.quotas_mut().take(to) {
                self.turn.stats.add(Stat::RingFull, u64::from(matches!(next, NextSent::Message(_))));
                return queue.put_back(lagging);
            }
            has_sent = true;
            let has_more = self.logs[slot].record_sent(at, next);
            let topic_log = cursor.topic_log;
            let command = match next {
                NextSent::Lost(lost_to) => {
                    log_loss(&self.logs[slot], to, lost_to);
                    // The log stays first, so that the message after the loss follows at once.
                    if has_more {
                        queue.put_back(lagging);
                    }
                    ShardCommand::Lost { topic_log, to: lost_to }
                }
                NextSent::Progress(to) => {
                    debug_assert!(!has_more, "a progress comes after all messages");
                    // The log has no further message up to this position.
                    ShardCommand::Progress { topic_log, to }
                }
                NextSent::Message(index) => {
                    if has_more {
                        // The log goes to the end of the queue, so that one with many messages does not hold
                        // up the others.
                        queue.push(self.logs, slot, &cursor);
                    }
                    let log = &self.logs[slot];
                    let (stored, delivery) = log.message(index).expect("the index is in the log");
                    let entry = self.state.shared.entry(log, stored, &delivery, self.outbox.entries());
                    self.turn.work += work::READER;
                    let position = delivery.position;
                    let prev = delivery.prev;
                    let sent_at = self.turn.now;
                    // The message can serve as a watermark only if no earlier one can still come: no log
                    // waits for this ring, and this shard has itself got all up to here. Otherwise the shard
                    // is sent a watermark later.
                    let is_watermark = queue.is_empty()
                        && position <= self.state.watermarks.of(log.partition, self.partitions);
                    if !is_watermark {
                        self.state.watermarks.owe(to, log.partition, position);
                    }
                    ShardCommand::Append {
                        topic_log,
                        position,
                        prev,
                        entry,
                        sent_at,
                        waited_for: lagging.waits_for,
                        is_watermark,
                    }
                }
            };
            self.outbox.send_to_shard(to, command);
        }
    }
}

#[cold]
fn log_loss(log: &TopicLog, shard: ShardId, to: Position) {
    debug!(
        partition = %log.partition, topic = topic_for_log(&log.text), shard = shard.0, %to,
        "telling a shard of lost messages"
    );
}
