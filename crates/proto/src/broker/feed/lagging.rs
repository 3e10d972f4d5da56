//! Queue of the topic logs whose messages wait for a free slot in the ring to another shard.
//!
//! One publish can queue thousands of logs, if a client has that many matching filters. So only the head of the queue is in the
//! order of arrival, and the rest is served round-robin by client (P11).
//!
//! A log first uses the share of its first subscriber. Once it has had to wait, the reader's shard chooses the subscriber with
//! the fewest subscriptions. So a client can't slow a topic down for others by subscribing to it.

use crate::broker::base::round_robin::RoundRobin;
use crate::broker::base::{ClientSlot, LogSlot};
use crate::broker::log::Logs;
use crate::broker::log::topic_log::{Reader, ReaderCursor};
use crate::ids::TopicLogId;
use std::collections::VecDeque;

/// Length of the head, which needs no allocations. A ring of the default size takes this many commands at once.
pub(crate) const HEAD_MAX: usize = 256;

/// A reader that has not got all messages of a topic log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lagging {
    log: TopicLogId,
    reader: Reader,
    copy: TopicLogId,
    /// The client whose share it waits for, unless it went straight to the head.
    pub(super) waits_for: Option<ClientSlot>,
}

impl Lagging {
    /// The slot of the topic log, and the index among its readers. `None` if the reader has left.
    pub(super) fn find(&self, logs: &Logs) -> Option<(LogSlot, usize)> {
        let slot = logs.slot(self.log)?;
        Some((slot, logs[slot].find_copy(self.reader, self.copy)?))
    }
}

#[derive(Debug, Default)]
pub(super) struct LaggingQueue {
    head: VecDeque<Lagging>,
    rest: RoundRobin<Lagging>,
}

impl LaggingQueue {
    pub(super) fn push(&mut self, logs: &Logs, slot: LogSlot, cursor: &ReaderCursor) {
        let lagging =
            Lagging { log: logs.id(slot), reader: cursor.reader, copy: cursor.topic_log, waits_for: None };
        if self.head.len() < HEAD_MAX && self.rest.is_empty() {
            self.head.push_back(lagging);
        } else {
            self.rest.push(cursor.client, Lagging { waits_for: Some(cursor.client), ..lagging });
            self.rest.tidy(|lagging| lagging.find(logs).is_some());
        }
    }

    pub(super) fn pop(&mut self) -> Option<Lagging> {
        self.head.pop_front().or_else(|| self.rest.pop())
    }

    /// Undoes [`LaggingQueue::pop`].
    pub(super) fn put_back(&mut self, lagging: Lagging) {
        self.head.push_front(lagging);
    }
}
