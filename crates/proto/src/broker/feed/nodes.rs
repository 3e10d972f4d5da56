//! Readers on other nodes, which follow topic logs of this home shard because they have no replica of the partition.
//!
//! Each node has a queue of the logs with messages for it, ordered by the offset of the next message. So it gets the messages of
//! a partition in order, and each of them once, however many of its copies need it.

use super::readers::Follow;
use super::scans::Task;
use super::shared_entries::copy_entry;
use super::{Feeds, FeedsState};
use crate::broker::base::fair_queue::UserKey;
use crate::broker::base::{LogSlot, work};
use crate::broker::log::topic_log::{NextSent, Reader, ReaderCursor};
use crate::broker::log::{Logs, TopicLogName};
use crate::broker::mail::peer_message::{FollowChange, PeerMessage};
use crate::class::PartitionId;
use crate::ids::TopicLogId;
use crate::mutations::{self, Mutation};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, TopicFilter};
use std::collections::BTreeSet;
use std::ops::Bound;

/// The nodes that have followed topic logs on their present links, and those whose links have ended.
#[derive(Debug, Default)]
pub(super) struct NodeReaders {
    linked: Vec<NodeReader>,
    /// Numbers of readers that still have to be removed from the logs, each with the next slot to look at.
    ended: Vec<(u16, LogSlot)>,
}

#[derive(Debug)]
struct NodeReader {
    node: NodeId,
    /// Its number in [`Reader::Node`].
    number: u16,
    /// Logs with something to send, each with the offset of its next message, or 0 if a loss or a progress comes first.
    waiting: BTreeSet<(PartitionId, Offset, TopicLogId)>,
    /// Partitions are served round-robin.
    last_served: PartitionId,
}

impl NodeReader {
    /// The log with the next message of the next partition.
    fn pop(&mut self) -> Option<(PartitionId, Offset, TopicLogId)> {
        let end = (self.last_served, Offset(u64::MAX), TopicLogId { slot: u32::MAX, generation: u32::MAX });
        let after = self.waiting.range((Bound::Excluded(end), Bound::Unbounded)).next();
        let next = *after.or_else(|| self.waiting.first())?;
        self.last_served = next.0;
        self.waiting.take(&next)
    }

    /// Whether a log of this partition has something to send.
    fn has_waiting(&self, partition: PartitionId) -> bool {
        let next = self.waiting.range((partition, Offset(0), TopicLogId::default())..).next();
        next.is_some_and(|next| next.0 == partition)
    }

    /// Another log whose next message is the same.
    fn pop_same(&mut self, partition: PartitionId, offset: Offset) -> Option<TopicLogId> {
        let next = self.waiting.range((partition, offset, TopicLogId::default())..).next();
        let next = *next.filter(|next| (next.0, next.1) == (partition, offset))?;
        self.waiting.take(&next).map(|(.., id)| id)
    }

    fn queue(&mut self, logs: &Logs, slot: LogSlot, cursor: &ReaderCursor) {
        let log = &logs[slot];
        let offset = match log.next_sent(cursor) {
            Some(NextSent::Message(index)) => log.offset(index).expect("the index is in the log"),
            Some(NextSent::Lost(_) | NextSent::Progress(_)) | None => Offset(0),
        };
        self.waiting.insert((log.partition, offset, logs.id(slot)));
    }

    /// Takes what a log has next for this node, and queues the log again if there is more. Returns the node's copy with it, or
    /// `None` if the log does not continue at `offset` any more.
    fn take_next(
        &mut self,
        logs: &mut Logs,
        id: TopicLogId,
        offset: Offset,
    ) -> Option<(TopicLogId, NextSent)> {
        let slot = logs.slot(id)?;
        let at = logs[slot].find_reader(Reader::Node(self.number))?;
        let Some(next) = logs[slot].next_sent(&logs[slot].readers()[at]) else {
            logs[slot].caught_up(at);
            return None;
        };
        let is_expected = match next {
            NextSent::Lost(_) | NextSent::Progress(_) => offset == Offset(0),
            NextSent::Message(index) => {
                logs[slot].offset(index) == Some(offset) || mutations::on(Mutation::OtherMessageShared)
            }
        };
        let has_more = !is_expected || logs[slot].sent(at, next);
        let cursor = &logs[slot].readers()[at];
        if has_more && !mutations::on(Mutation::CaughtUpTooEarly) {
            self.queue(logs, slot, cursor);
        }
        is_expected.then_some((cursor.topic_log, next))
    }
}

impl NodeReaders {
    fn find(&self, node: NodeId) -> Option<usize> {
        self.linked.iter().position(|reader| reader.node == node)
    }

    /// The reader that a node is on its present link.
    fn open(&mut self, node: NodeId) -> Reader {
        let at = self.find(node).unwrap_or_else(|| {
            let number = (0..=u16::MAX)
                .find(|number| !self.knows(Reader::Node(*number)))
                .expect("there are fewer links than numbers");
            self.linked.push(NodeReader {
                node,
                number,
                waiting: BTreeSet::new(),
                last_served: PartitionId::default(),
            });
            self.linked.len() - 1
        });
        Reader::Node(self.linked[at].number)
    }

    /// Whether topic logs may have this reader.
    pub(super) fn knows(&self, reader: Reader) -> bool {
        let Reader::Node(number) = reader else { return true };
        self.linked.iter().any(|known| known.number == number)
            || self.ended.iter().any(|(ended, _)| *ended == number)
    }

    /// Queues a topic log that has something to send to a node, unless the link to that node has ended.
    pub(super) fn queue(&mut self, number: u16, logs: &Logs, slot: LogSlot, cursor: &ReaderCursor) {
        if let Some(reader) = self.linked.iter_mut().find(|reader| reader.number == number) {
            reader.queue(logs, slot, cursor);
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.ended.is_empty()
    }
}

impl FeedsState {
    /// Whether topic logs have something to send to a node.
    pub(crate) fn has_deliveries(&self, node: NodeId) -> bool {
        self.nodes.find(node).is_some_and(|at| !self.nodes.linked[at].waiting.is_empty())
    }

    /// The link to a node has ended. The node is removed from the logs that it followed over the next turns.
    pub(super) fn end_node_reader(&mut self, node: NodeId) {
        if let Some(at) = self.nodes.find(node) {
            let number = self.nodes.linked.swap_remove(at).number;
            self.unanswered.retain(|follow| follow.reader != Reader::Node(number));
            self.scans.cancel(Task::Unfollow(number));
            self.nodes.ended.push((number, 0));
        }
    }
}

impl Feeds<'_> {
    /// The next message for the copies that a node has.
    pub(crate) fn poll_delivery(&mut self, node: NodeId) -> Option<(PartitionId, PeerMessage)> {
        let at = self.state.nodes.find(node)?;
        let reader = &mut self.state.nodes.linked[at];
        loop {
            let (partition, offset, id) = reader.pop()?;
            let (copy, index) = match reader.take_next(self.logs, id, offset) {
                None => continue,
                Some((topic_log, NextSent::Lost(to))) => {
                    return Some((partition, PeerMessage::Lost { topic_log, to }));
                }
                Some((topic_log, NextSent::Progress(to))) => {
                    return Some((partition, PeerMessage::Progress { topic_log, to }));
                }
                Some((copy, NextSent::Message(index))) => (copy, index),
            };
            let log = &self.logs[id.slot];
            let (stored, delivery) = log.message(index).expect("the index is in the log");
            let position = delivery.position;
            let mut to = vec![(copy, delivery.prev)];
            let entry = copy_entry(log, stored, &delivery, self.outbox.entries());
            self.turn.work += work::READER;
            while let Some(other) = reader.pop_same(partition, offset) {
                if let Some((copy, NextSent::Message(index))) = reader.take_next(self.logs, other, offset) {
                    to.push((copy, self.logs[other.slot].prev(index).expect("the index is in the log")));
                }
            }
            let watermark =
                self.partitions.end_of_replica(partition).filter(|_| !reader.has_waiting(partition));
            return Some((partition, PeerMessage::Delivered { position, to, entry, watermark }));
        }
    }

    /// Handles the logs that a node begins or ceases to follow.
    pub(crate) fn handle_follow_changes(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        changes: Vec<FollowChange>,
    ) {
        if !self.outbox.is_linked(node) {
            return;
        }
        let reader = self.state.nodes.open(node);
        for FollowChange { topic_log: copy, text, filter, lane, after, user_bytes } in changes {
            // Nothing that another node sends may make this one panic.
            if TopicFilter::check(&text).is_err() {
                continue;
            }
            let name = TopicLogName { text: text.into(), partition, filter, lane };
            match after {
                Some(after) => self.state.unanswered.push(Follow {
                    reader,
                    copy,
                    name,
                    share: UserKey::NONE,
                    after,
                    user_bytes,
                }),
                None => self.handle_unfollow(reader, copy, &name),
            }
        }
    }

    /// Removes a node from all topic logs of a partition over the next turns, and then confirms that.
    pub(crate) fn handle_unfollow_all(&mut self, node: NodeId, partition: PartitionId) {
        let Some(at) = self.state.nodes.find(node) else {
            return self.outbox.answer(node, partition, PeerMessage::Unfollowed);
        };
        let number = self.state.nodes.linked[at].number;
        self.state
            .unanswered
            .retain(|follow| (follow.reader, follow.name.partition) != (Reader::Node(number), partition));
        self.state.scans.begin(partition, Task::Unfollow(number));
    }

    /// Removes all nodes that follow a topic log, and tells them to follow it again.
    pub(super) fn end_node_readers(&mut self, slot: LogSlot) {
        let mut at = 0;
        while let Some(cursor) = self.logs[slot].readers().get(at).copied() {
            if let Reader::Node(number) = cursor.reader {
                self.logs[slot].remove_reader(at);
                self.answer_node(
                    number,
                    self.logs[slot].partition,
                    PeerMessage::Ended { topic_log: cursor.topic_log },
                );
            } else {
                at += 1;
            }
        }
    }

    /// Removes a node from the log in a slot, if there is a log. Also releases a log that was opened for a node but has no reader yet.
    pub(super) fn remove_reader(&mut self, slot: LogSlot, reader: Reader) {
        let Some(log) = self.logs.at(slot) else { return };
        match log.find_reader(reader) {
            Some(at) => _ = self.logs[slot].remove_reader(at),
            None if log.is_kept_for_nodes() => {}
            None => return,
        }
        self.release(slot);
    }

    /// Continues to remove the nodes whose links have ended, as far as the turn allows.
    pub(crate) fn remove_ended_nodes(&mut self) {
        while let Some((number, next)) = self.state.nodes.ended.first().copied()
            && !self.turn.is_work_done()
        {
            // The table may have shrunk since.
            let end = self.logs.end().max(next);
            let until = end.min(next.saturating_add(self.turn.config.scan_step));
            (next..until).for_each(|slot| self.remove_reader(slot, Reader::Node(number)));
            self.turn.work += u64::from(until - next);
            if until == end {
                self.state.nodes.ended.remove(0);
            } else {
                self.state.nodes.ended[0].1 = until;
            }
        }
    }

    /// Queues an answer for a reader, unless its link has ended.
    pub(super) fn answer_node(&mut self, number: u16, partition: PartitionId, answer: PeerMessage) {
        if let Some(reader) = self.state.nodes.linked.iter().find(|reader| reader.number == number) {
            self.outbox.answer(reader.node, partition, answer);
        }
    }
}
