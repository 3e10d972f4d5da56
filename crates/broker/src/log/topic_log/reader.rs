//! The cursors of the shards and nodes that keep a copy of a topic log, and what each of them gets next.

use super::TopicLog;
use crate::collections::fair_queue::UserKey;
use multibeam_model::{ShardId, TopicLogId};
use multibeam_wire::Position;

/// A shard or node that keeps a copy of a topic log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// Another shard of this node.
    Shard(ShardId),
    /// The home shard on another node, identified by the number that this shard has assigned to the link.
    Node(u16),
}

/// The progress of a reader in a topic log.
#[derive(Clone, Copy, Debug)]
pub struct ReaderCursor {
    pub(crate) reader: Reader,
    /// The reader's copy of the log.
    pub topic_log: TopicLogId,
    /// The user on the reader's shard whose fair share of the ring this reader uses.
    pub(crate) share: UserKey,
    /// Everything up to here was sent, or is known to be lost.
    pub(crate) sent: Position,
    /// Index of the next message to send.
    pub(crate) next_index: u64,
    /// Whether it is in the queue of lagging readers of its shard.
    pub(crate) queued: bool,
}

/// What a reader gets next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextSent {
    /// All messages up to this position are lost.
    Lost(Position),
    /// The log has no further message up to this position, see `TopicLog::passed`.
    Progress(Position),
    /// The message with this index.
    Message(u64),
}

impl TopicLog {
    pub fn readers(&self) -> &[ReaderCursor] {
        self.readers.as_ref().map_or(&[], |readers| readers)
    }

    pub(crate) fn prefetch_readers(&self) {
        if let Some(readers) = self.readers.as_deref() {
            multibeam_model::prefetch::prefetch(readers);
        }
    }

    pub(crate) fn readers_mut(&mut self) -> &mut [ReaderCursor] {
        self.readers.as_mut().map_or(&mut [], |readers| readers)
    }

    /// Index of a reader among [`TopicLog::readers`].
    pub(crate) fn find_reader(&self, reader: Reader) -> Option<usize> {
        self.readers().iter().position(|cursor| cursor.reader == reader)
    }

    /// As [`TopicLog::find_reader`], if the reader still follows the log with this copy.
    pub(crate) fn find_copy(&self, reader: Reader, copy: TopicLogId) -> Option<usize> {
        self.readers().iter().position(|cursor| cursor.reader == reader && cursor.topic_log == copy)
    }

    pub(crate) fn add_reader(&mut self, cursor: ReaderCursor) {
        // Most topics that have a reader have only one.
        self.readers.get_or_insert_with(|| Box::new(Vec::with_capacity(1))).push(cursor);
    }

    /// Removes the reader at `at`. The last reader takes its index.
    pub(crate) fn remove_reader(&mut self, at: usize) -> ReaderCursor {
        self.readers.get_or_insert_default().swap_remove(at)
    }

    /// What a reader gets next, or `None` if it has caught up.
    pub(crate) fn next_sent(&self, reader: &ReaderCursor) -> Option<NextSent> {
        // The `prev` of a message cannot tell of a new generation or of an uncertain range, so these are sent
        // first.
        if reader.sent < self.lost() {
            return Some(NextSent::Lost(self.lost()));
        }
        // A reader that was overrun continues with the oldest message, whose `prev` shows what it has missed.
        let mut index = reader.next_index.max(self.first_index);
        // The reader may already have got this message from another replica.
        if self.offset(index).is_some_and(|offset| self.position(offset) <= reader.sent) {
            index = self.index_after(reader.sent);
        }
        if index < self.next_index() {
            return Some(NextSent::Message(index));
        }
        if reader.sent < self.last() {
            // The last messages were evicted, so no `prev` shows that they are missing.
            return Some(NextSent::Lost(self.last()));
        }
        (reader.sent < self.passed()).then_some(NextSent::Progress(self.passed()))
    }

    /// Records that `next` was sent to the reader at `at`. Returns whether more waits for it, in which case
    /// the caller has to queue it again.
    pub(crate) fn record_sent(&mut self, at: usize, next: NextSent) -> bool {
        let (sent, next_index) = match next {
            NextSent::Lost(to) => (to, self.readers()[at].next_index.max(self.first_index)),
            NextSent::Progress(to) => (to, self.next_index()),
            NextSent::Message(index) => {
                let offset = self.offset(index).unwrap_or_default();
                (self.position(offset), index + 1)
            }
        };
        // An uncertain range may be followed by evicted messages, which are a second loss.
        let has_more = self.next_index() > next_index || sent < self.last().max(self.passed());
        let reader = &mut self.readers_mut()[at];
        reader.sent = sent;
        reader.next_index = next_index;
        reader.queued = has_more;
        has_more
    }

    /// Records that the reader at `at` has caught up, and is no longer queued.
    pub(crate) fn record_caught_up(&mut self, at: usize) {
        let next_index = self.next_index();
        let reader = &mut self.readers_mut()[at];
        reader.queued = false;
        reader.next_index = next_index;
    }

    /// Removes all readers.
    pub(crate) fn take_readers(&mut self) -> Vec<ReaderCursor> {
        self.readers.take().map(|readers| *readers).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::topic_log::{Source, TopicLogState};
    use multibeam_model::class::PartitionId;
    use multibeam_model::log_name::TopicLogName;
    use multibeam_wire::{ChannelId, Generation, Offset};

    /// The log of a filter is opened at the end of a partition that has evicted whole topics. A copy that was
    /// told only of those would take a watermark as proof that it has all later messages.
    #[test]
    fn reader_that_continues_before_an_empty_log_learns_of_both_its_losses() {
        let end = Offset(94);
        let state = TopicLogState {
            generation: Generation(1),
            start: end,
            head: end,
            head_prev: end,
            uncertain_to: Offset(90),
            newest: None,
        };
        let name = TopicLogName::of_filter("a.>".into(), PartitionId::default());
        let mut log = TopicLog::new(&name, ChannelId(0), ShardId(0), Source::Replica, state);
        log.add_reader(ReaderCursor {
            reader: Reader::Node(0),
            topic_log: TopicLogId::default(),
            share: UserKey::NONE,
            sent: Position::new(1, 89),
            next_index: 0,
            queued: true,
        });
        let mut sent = Vec::new();
        while log.readers()[0].queued {
            let next = log.next_sent(&log.readers()[0]).unwrap();
            log.record_sent(0, next);
            sent.push(next);
        }
        assert_eq!(sent, [90, 94].map(|offset| NextSent::Lost(Position::new(1, offset))));
    }
}
