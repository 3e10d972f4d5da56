//! Seeking: finds where a subscription begins that asks for the messages since a time, or for a number of recent ones.
//!
//! The search goes backwards through the messages of the matching topics. It takes a limited amount of work for each page, and its
//! state is the [`Replay`] of the next request.

use super::Logs;
use super::blocks::Block;
use super::pages::{PageRequest, Replay, ReplayKind};
use super::topic_log::TopicLogName;
use crate::broker::base::LogSlot;
use crate::time::Time;
use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};
use std::collections::BinaryHeap;

/// What a search looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Seek {
    /// The last message before this time, in milliseconds since 1970.
    Since(u64),
    /// `count` more messages that have not expired. The oldest one that was found so far comes after `start`.
    Recent { count: u32, start: Offset },
}

impl Replay {
    /// How a replay goes on once the search for recent messages is over. The oldest one comes after `start`, and `missing` more were
    /// asked for. In that case the subscription begins with the oldest retained message, and has to learn whether earlier ones are gone.
    pub(crate) const fn after_recent(missing: u32, start: Offset) -> Self {
        if missing > 0 { Self::from_beginning(start) } else { Self::new(ReplayKind::Skip, start) }
    }
}

struct Search<'a> {
    logs: &'a Logs,
    seek: Seek,
    /// The messages after this offset have been examined.
    to: Offset,
    is_found: bool,
    examined: usize,
    step: usize,
    now: Time,
}

impl Search<'_> {
    /// Examines the messages of these topics back to an offset. Returns false if it stops before it gets there.
    fn walk(&mut self, topics: &[LogSlot], after: Offset) -> bool {
        let logs = self.logs;
        let before = |slot: LogSlot, index: u64| {
            let index = index.checked_sub(1)?;
            Some((logs[slot].offset(index).filter(|offset| *offset > after)?, slot, index))
        };
        let last = |slot: &LogSlot| before(*slot, logs[*slot].index_after(logs[*slot].position(self.to)));
        let mut heap: BinaryHeap<_> = topics.iter().filter_map(last).collect();
        while let Some((offset, slot, index)) = heap.pop() {
            self.examined += 1;
            self.to = Offset(offset.0 - 1);
            match &mut self.seek {
                Seek::Since(time_ms) => {
                    let (_, delivery) = logs[slot].message(index).expect("the index is in the log");
                    self.is_found = delivery.metadata.time_ms < *time_ms;
                    self.to = if self.is_found { offset } else { self.to };
                }
                Seek::Recent { .. }
                    if logs[slot].entry(index).is_some_and(|entry| entry.expired(self.now))
                        || logs[slot].has_moved_value_at(index) => {}
                Seek::Recent { count, start } => {
                    *count = count.saturating_sub(1);
                    *start = self.to;
                    self.is_found = *count == 0;
                }
            }
            if self.is_found || self.examined >= self.step {
                return false;
            }
            heap.extend(before(slot, index));
        }
        self.to = after;
        true
    }

    /// Examines the messages of a wide filter back to an offset, block by block.
    fn scan(&mut self, name: &TopicLogName, after: Offset) {
        let logs = self.logs;
        let mut entries =
            logs.partitions[&name.partition].topics.blocks.back_from(Block::of(self.to)).peekable();
        let mut topics = Vec::new();
        while let Some((block, _)) = entries.peek().copied().filter(|(block, _)| block.end() > after) {
            let listed = logs.take_matching(name, block, &mut entries, &mut topics);
            if !self.walk(&topics, block.after().max(after)) {
                return;
            }
            self.examined += listed;
            if self.examined >= self.step {
                return;
            }
        }
        self.to = after;
    }
}

impl Logs {
    /// Continues a search between the position of a request and `to` for about `step` messages. `topics` are the matching topics, or
    /// `None` for a wide filter.
    /// Returns how the replay goes on, and the number of messages and topics that were examined.
    pub(super) fn seek(
        &self,
        request: &PageRequest,
        topics: Option<&[LogSlot]>,
        seek: Seek,
        to: Offset,
        step: usize,
        now: Time,
    ) -> (Replay, usize) {
        let after = request.after.offset;
        // A resuming client has already passed the start. A new search would skip messages evicted since then without reporting a gap.
        if matches!(seek, Seek::Recent { .. }) && after > Offset(0) {
            return (Replay::new(ReplayKind::Skip, after), 0);
        }
        let mut search = Search { logs: self, seek, to, is_found: false, examined: 0, step, now };
        match topics {
            Some(topics) => _ = search.walk(topics, after),
            None => search.scan(&request.name, after),
        }
        let replay = match search.seek {
            seek if !search.is_found && search.to > after => Replay::new(ReplayKind::Seek(seek), search.to),
            Seek::Since(_) => Replay::new(ReplayKind::Skip, search.to),
            Seek::Recent { count, start } => Replay::after_recent(count, start),
        };
        (replay, search.examined)
    }
}
