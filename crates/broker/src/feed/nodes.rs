//! Readers on other nodes, which follow topic logs of this home shard because they have no replica of the
//! partition.
//!
//! Each node has a queue of the logs with messages for it, ordered by the offset of the next message. So it
//! gets the messages of a partition in order, and each of them once, however many of its copies need it.
//!
//! Besides messages, a log may report that its messages up to a position are lost. It may also report its
//! progress: a position up to which it has no further message.

use super::readers::Follow;
use super::scans::Task;
use super::shared_entries::copy_entry;
use super::{Feeds, FeedsState};
use crate::collections::fair_queue::UserKey;
use crate::commands::peer_message::{FollowChange, PeerMessage};
use crate::console::topic_for_log;
use crate::log::Logs;
use crate::log::topic_log::{NextSent, Reader, ReaderCursor};
use crate::turn::work;
use multibeam_model::TopicLogId;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, Position, TopicFilter};
use std::collections::BTreeSet;
use std::ops::Bound;
use tracing::debug;

/// A loss or a progress is queued with this offset, which no message has, so that it is sent before any
/// message.
const BEFORE_MESSAGES: Offset = Offset(0);

/// The nodes that have followed topic logs on their present links, and those whose links have ended.
#[derive(Debug, Default)]
pub(super) struct NodeReaders {
    linked: Vec<NodeReader>,
    /// Readers that still have to be removed from the logs.
    ended: Vec<EndedReader>,
}

/// A reader whose link has ended. A shard may have a million logs, so it is removed from them over several
/// turns.
#[derive(Clone, Copy, Debug)]
struct EndedReader {
    /// Its number in [`Reader::Node`].
    number: u16,
    /// The logs from this slot on may still have it.
    next_slot: LogSlot,
}

/// A log with something to send. The order of the fields is the order of sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WaitingLog {
    partition: PartitionId,
    /// The offset of its next message when it was queued, or [`BEFORE_MESSAGES`].
    offset: Offset,
    log: TopicLogId,
}

/// What a log sends next to a node.
struct Outgoing {
    /// The node's copy of the log.
    copy: TopicLogId,
    next: NextSent,
}

#[derive(Debug)]
struct NodeReader {
    node: NodeId,
    /// Its number in [`Reader::Node`].
    number: u16,
    waiting: BTreeSet<WaitingLog>,
    /// Partitions are served round-robin.
    last_served: PartitionId,
}

impl NodeReader {
    /// Takes the log with the next message of the next partition.
    fn pop(&mut self) -> Option<WaitingLog> {
        let end_of_last_served = WaitingLog {
            partition: self.last_served,
            offset: Offset(u64::MAX),
            log: TopicLogId { slot: u32::MAX, generation: u32::MAX },
        };
        let after = self.waiting.range((Bound::Excluded(end_of_last_served), Bound::Unbounded)).next();
        let next = *after.or_else(|| self.waiting.first())?;
        self.last_served = next.partition;
        self.waiting.take(&next)
    }

    /// The first log of a partition that is queued with this offset or a later one.
    fn first_from(&self, partition: PartitionId, offset: Offset) -> Option<WaitingLog> {
        let next = self.waiting.range(WaitingLog { partition, offset, log: TopicLogId::default() }..).next();
        next.filter(|next| next.partition == partition).copied()
    }

    /// Whether a log of this partition has something to send.
    fn has_waiting(&self, partition: PartitionId) -> bool {
        self.first_from(partition, BEFORE_MESSAGES).is_some()
    }

    /// Takes another log whose next message is the one at this offset.
    fn pop_same(&mut self, partition: PartitionId, offset: Offset) -> Option<WaitingLog> {
        let next = self.first_from(partition, offset).filter(|next| next.offset == offset)?;
        self.waiting.take(&next)
    }

    /// Queues the log in `slot` at the offset of what the node with this cursor gets next.
    fn queue(&mut self, logs: &Logs, slot: LogSlot, cursor: &ReaderCursor) {
        let log = &logs[slot];
        let offset = match log.next_sent(cursor) {
            Some(NextSent::Message(index)) => log.offset(index).expect("the index is in the log"),
            Some(NextSent::Lost(_) | NextSent::Progress(_)) | None => BEFORE_MESSAGES,
        };
        self.waiting.insert(WaitingLog { partition: log.partition, offset, log: logs.id(slot) });
    }

    /// Records what a log has next for this node as sent, and queues the log again if there is more. Returns
    /// `None` if nothing is to be sent for this entry of the queue.
    fn take_next(&mut self, logs: &mut Logs, waiting: WaitingLog) -> Option<Outgoing> {
        // Entries stay in the queue when their log is removed, or when the node stops following it.
        let slot = logs.slot(waiting.log)?;
        let at = logs[slot].find_reader(Reader::Node(self.number))?;
        let cursor = logs[slot].readers()[at];
        // A reader that has caught up is marked as not queued, so that the next message queues it again.
        let Some(next) = logs[slot].next_sent(&cursor) else {
            logs[slot].record_caught_up(at);
            return None;
        };
        let is_as_queued = match next {
            NextSent::Lost(_) | NextSent::Progress(_) => waiting.offset == BEFORE_MESSAGES,
            NextSent::Message(index) => logs[slot].offset(index) == Some(waiting.offset),
        };
        if !is_as_queued {
            // The log has changed since it was queued, for example by an eviction. Sending its present next
            // message here would break the order of the partition, or pass it off as the one that other logs
            // have at this offset.
            self.queue(logs, slot, &cursor);
            return None;
        }
        let has_more = logs[slot].record_sent(at, next);
        if has_more {
            self.queue(logs, slot, &logs[slot].readers()[at]);
        }
        Some(Outgoing { copy: cursor.topic_log, next })
    }
}

impl NodeReaders {
    fn find(&self, node: NodeId) -> Option<usize> {
        self.linked.iter().position(|reader| reader.node == node)
    }

    /// The reader that a node is on its present link. It is added if the node has followed nothing on that
    /// link yet.
    fn open(&mut self, node: NodeId) -> Reader {
        let at = self.find(node).unwrap_or_else(|| {
            // The number of an ended link is not reused while logs may still have it, or the new reader would
            // inherit their cursors.
            let number = (0..=u16::MAX)
                .find(|number| !self.is_in_use(Reader::Node(*number)))
                .expect("there are fewer links than numbers");
            debug!(
                peer = %node, reader = ?Reader::Node(number),
                "node begins to follow topic logs on a new link"
            );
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
    pub(super) fn is_in_use(&self, reader: Reader) -> bool {
        let Reader::Node(number) = reader else { return true };
        self.linked.iter().any(|linked| linked.number == number)
            || self.ended.iter().any(|ended| ended.number == number)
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
    pub fn has_deliveries(&self, node: NodeId) -> bool {
        self.nodes.find(node).is_some_and(|at| !self.nodes.linked[at].waiting.is_empty())
    }

    /// The link to a node has ended. The node is removed from the logs that it followed over the next turns.
    pub(super) fn end_node_reader(&mut self, node: NodeId) {
        if let Some(at) = self.nodes.find(node) {
            let number = self.nodes.linked.swap_remove(at).number;
            self.unanswered.retain(|follow| follow.reader != Reader::Node(number));
            self.scans.cancel(Task::Unfollow(number));
            self.nodes.ended.push(EndedReader { number, next_slot: 0 });
            debug!(
                peer = %node, reader = ?Reader::Node(number),
                "removing the reader of an ended link from all topic logs"
            );
        }
    }
}

impl Feeds<'_> {
    /// Takes the next message, loss or progress for the copies that a node has. It counts as sent from then
    /// on. Returns `None` if nothing waits for the node.
    pub fn poll_delivery(&mut self, node: NodeId) -> Option<(PartitionId, PeerMessage)> {
        let at = self.state.nodes.find(node)?;
        let reader = &mut self.state.nodes.linked[at];
        loop {
            let waiting = reader.pop()?;
            let partition = waiting.partition;
            let Some(Outgoing { copy, next }) = reader.take_next(self.logs, waiting) else { continue };
            let log = &self.logs[waiting.log.slot];
            let index = match next {
                NextSent::Lost(to) => {
                    debug!(
                        %partition,
                        topic = topic_for_log(&log.text),
                        peer = %node,
                        %to,
                        "telling a node of lost messages"
                    );
                    return Some((partition, PeerMessage::Lost { topic_log: copy, to }));
                }
                NextSent::Progress(to) => {
                    return Some((partition, PeerMessage::Progress { topic_log: copy, to }));
                }
                NextSent::Message(index) => index,
            };
            let (stored, delivery) = log.message(index).expect("the index is in the log");
            let position = delivery.position;
            let mut to = vec![(copy, delivery.prev)];
            let entry = copy_entry(log, stored, &delivery, self.outbox.entries());
            self.turn.work += work::READER;
            // The message crosses the link once, with a list of all copies that get it. Each log has its own
            // `prev` for it.
            while let Some(other) = reader.pop_same(partition, waiting.offset) {
                if let Some(Outgoing { copy, next: NextSent::Message(index) }) =
                    reader.take_next(self.logs, other)
                {
                    to.push((copy, self.logs[other.log.slot].prev(index).expect("the index is in the log")));
                }
            }
            // The node has all messages up to the end of the partition only if no log has any left for it.
            let watermark =
                self.partitions.end_of_replica(partition).filter(|_| !reader.has_waiting(partition));
            return Some((partition, PeerMessage::Delivered { position, to, entry, watermark }));
        }
    }

    /// Sends a watermark to the nodes that have got all messages of a partition. The others get one with
    /// their last message.
    pub(super) fn send_watermark_to_nodes(&mut self, partition: PartitionId, to: Position) {
        for reader in self.state.nodes.linked.iter().filter(|reader| !reader.has_waiting(partition)) {
            if !self.outbox.is_link_congested(reader.node) {
                self.outbox.answer(reader.node, partition, PeerMessage::Watermark(to));
            }
        }
    }

    /// Handles the logs that a node begins or ceases to follow. A request to follow is only queued here, and
    /// is answered by `Feeds::answer_requests` after the commits of the turn.
    pub fn handle_follow_changes(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        changes: Vec<FollowChange>,
    ) {
        // Only the end of a link removes a reader, so one that is added without a link would stay behind.
        if !self.outbox.is_linked(node) {
            debug!(%partition, peer = %node, "ignoring requests to follow from a node without a link");
            return;
        }
        let reader = self.state.nodes.open(node);
        for FollowChange { topic_log: copy, text, filter, lane, after, user_bytes } in changes {
            // Nothing that another node sends may make this one panic.
            if TopicFilter::check(&text).is_err() {
                debug!(%partition, peer = %node, ?copy, "ignoring a request to follow an invalid filter");
                continue;
            }
            let name = TopicLogName { text: text.into(), partition, filter, lane };
            // A change with a position is a request to follow, and one without ends it.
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
    pub fn handle_unfollow_all(&mut self, node: NodeId, partition: PartitionId) {
        let Some(at) = self.state.nodes.find(node) else {
            // The node follows nothing on this link, but it waits for the confirmation all the same.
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
                let log = &self.logs[slot];
                debug!(
                    partition = %log.partition, topic = topic_for_log(&log.text), reader = ?cursor.reader,
                    "telling a node to follow a topic log again"
                );
                // The last reader takes this index, so `at` does not advance.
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

    /// Removes a node from the log in a slot, if there is a log. Also releases a log that was opened for a
    /// node but has no reader yet. A log that is left without subscribers and readers may be removed.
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
    pub fn remove_ended_nodes(&mut self) {
        while let Some(EndedReader { number, next_slot }) = self.state.nodes.ended.first().copied()
            && !self.turn.is_work_done()
        {
            // The table may have shrunk since.
            let end = self.logs.end().max(next_slot);
            let until = end.min(next_slot.saturating_add(self.turn.config.scan_step));
            (next_slot..until).for_each(|slot| self.remove_reader(slot, Reader::Node(number)));
            self.turn.work += u64::from(until - next_slot);
            if until == end {
                self.state.nodes.ended.remove(0);
            } else {
                self.state.nodes.ended[0].next_slot = until;
            }
        }
    }

    /// Queues an answer for a reader, unless its link has ended.
    pub(super) fn answer_node(&mut self, number: u16, partition: PartitionId, answer: PeerMessage) {
        match self.state.nodes.linked.iter().find(|reader| reader.number == number) {
            Some(reader) => self.outbox.answer(reader.node, partition, answer),
            None => {
                debug!(%partition, reader = ?Reader::Node(number), "dropping an answer for an ended link")
            }
        }
    }
}
