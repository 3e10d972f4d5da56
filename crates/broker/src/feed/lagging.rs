//! Queue of the topic logs whose messages wait for a free slot in the ring to another shard.
//!
//! One publish can queue thousands of logs, if a user has that many matching filters. So only the head of the
//! queue is in the order of arrival, and the rest is served round-robin by user (P11).
//!
//! A log first uses the share of the user that has opened it if that is large, and otherwise one that all
//! small users have together. Once it has had to wait, the reader's shard chooses the smallest user among its
//! subscribers. So a user can't slow a topic down for others by subscribing to it.

use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::log::Logs;
use crate::log::topic_log::{Reader, ReaderCursor};
use multibeam_model::TopicLogId;
use multibeam_model::ids::LogSlot;
use std::collections::VecDeque;

/// Length of the head, which needs no allocations. A ring of the default size takes this many commands at
/// once.
pub const HEAD_MAX: usize = 256;

/// A reader that has not got all messages of a topic log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lagging {
    log: TopicLogId,
    reader: Reader,
    /// The reader's copy. If the reader follows the log anew with another one, this entry no longer counts.
    copy: TopicLogId,
    /// The user whose share it waits for, unless it went straight to the head.
    pub(super) waits_for: Option<UserKey>,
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
    rest: FairQueue<Lagging>,
}

impl LaggingQueue {
    /// Queues the reader with this cursor in the log in `slot`.
    pub(super) fn push(&mut self, logs: &Logs, slot: LogSlot, cursor: &ReaderCursor) {
        let lagging =
            Lagging { log: logs.id(slot), reader: cursor.reader, copy: cursor.topic_log, waits_for: None };
        // The head takes nothing while others wait in the rest, or new logs could overtake them without end.
        if self.head.len() < HEAD_MAX && self.rest.is_empty() {
            self.head.push_back(lagging);
        } else {
            self.rest.push(cursor.share, Lagging { waits_for: Some(cursor.share), ..lagging });
            // Readers can come and go faster than a full ring takes commands, and would leave their entries
            // behind.
            self.rest.tidy(|lagging| lagging.find(logs).is_some());
        }
    }

    /// Takes the next reader from the head, or else from the next user. It may have left since it was queued.
    pub(super) fn pop(&mut self) -> Option<Lagging> {
        if let Some(lagging) = self.head.pop_front() {
            return Some(lagging);
        }
        let next = self.rest.pop_and_postpone().map(|(_, lagging)| lagging);
        if next.is_none() {
            self.rest.release_memory();
        }
        next
    }

    pub(super) fn is_empty(&self) -> bool {
        self.head.is_empty() && self.rest.is_empty()
    }

    /// Undoes [`LaggingQueue::pop`].
    pub(super) fn put_back(&mut self, lagging: Lagging) {
        self.head.push_front(lagging);
    }
}
