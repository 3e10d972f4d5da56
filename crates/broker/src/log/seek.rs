//! Seeking: finds where a subscription begins that asks for the messages since a time, or for a number of
//! recent ones.
//!
//! The search goes backwards through the messages of the matching topics. It takes a limited amount of work
//! for each page, and its state is the [`Replay`] of the next request.

use super::Logs;
use super::blocks::Block;
use multibeam_model::Time;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::{PageRequest, Replay, ReplayKind, Seek};
use multibeam_wire::Offset;
use std::collections::BinaryHeap;

/// The result of one step of a search.
pub(super) struct Sought {
    /// How the replay goes on.
    pub(super) replay: Replay,
    /// The number of messages and topics that were examined.
    pub(super) examined: usize,
}

/// How far [`Search::walk`] has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Walked {
    /// All messages back to the given offset were examined.
    Complete,
    /// The start was found, or the work for this page is done.
    Stopped,
}

/// One step of a search, which goes from newer messages to older ones.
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
    /// Examines the messages of these topics back to an offset.
    fn walk(&mut self, topics: &[LogSlot], after: Offset) -> Walked {
        let logs = self.logs;
        let before = |slot: LogSlot, index: u64| {
            let index = index.checked_sub(1)?;
            Some((logs[slot].offset(index).filter(|offset| *offset > after)?, slot, index))
        };
        let last = |slot: &LogSlot| before(*slot, logs[*slot].index_after(logs[*slot].position(self.to)));
        // The heap has the newest message of each topic that is not examined yet, with the highest offset on
        // top.
        let mut heap: BinaryHeap<_> = topics.iter().filter_map(last).collect();
        while let Some((offset, slot, index)) = heap.pop() {
            self.examined += 1;
            self.to = Offset(offset.0 - 1);
            match &mut self.seek {
                Seek::Since(time_ms) => {
                    let (_, delivery) = logs[slot].message(index).expect("the index is in the log");
                    self.is_found = delivery.metadata.time_ms < *time_ms;
                    // This message is too early, so the subscription begins after it.
                    if self.is_found {
                        self.to = offset;
                    }
                }
                // The subscriber would not get such a message, so it does not count.
                Seek::Recent { .. }
                    if logs[slot].entry(index).is_some_and(|entry| entry.expired(self.now)) => {}
                Seek::Recent { count, start } => {
                    *count = count.saturating_sub(1);
                    *start = self.to;
                    self.is_found = *count == 0;
                }
            }
            if self.is_found || self.examined >= self.step {
                return Walked::Stopped;
            }
            heap.extend(before(slot, index));
        }
        self.to = after;
        Walked::Complete
    }

    /// Examines the messages of a filter that matches too many topics to list them. It goes back to an
    /// offset, block by block, and stops early when the start is found or the step is used up.
    fn scan(&mut self, name: &TopicLogName, after: Offset) {
        let logs = self.logs;
        let mut entries =
            logs.partitions[&name.partition].topics.blocks.back_from(Block::of(self.to)).peekable();
        let mut topics = Vec::new();
        while let Some((block, _)) = entries.peek().copied().filter(|(block, _)| block.end() > after) {
            let listed = logs.take_matching(name, block, &mut entries, &mut topics);
            if self.walk(&topics, block.after().max(after)) == Walked::Stopped {
                return;
            }
            // The entries are counted after the walk, so that a block with many of them cannot use up the
            // step before its messages.
            self.examined += listed;
            if self.examined >= self.step {
                return;
            }
        }
        self.to = after;
    }
}

impl Logs {
    /// Continues a search between the position of a request and `to` for about `step` messages. `topics` are
    /// the matching topics, or `None` for a wide filter. The result is the replay for the next request: a
    /// further search, a skip to the start that was found, or all retained messages if there are fewer than
    /// were asked for.
    pub(super) fn seek(
        &self,
        request: &PageRequest,
        topics: Option<&[LogSlot]>,
        seek: Seek,
        to: Offset,
        step: usize,
        now: Time,
    ) -> Sought {
        let after = request.after.offset;
        // A resuming client has already passed the start. A new search would skip messages evicted since then
        // without reporting a gap.
        if matches!(seek, Seek::Recent { .. }) && after > Offset(0) {
            return Sought { replay: Replay::new(ReplayKind::Skip, after), examined: 0 };
        }
        let mut search = Search { logs: self, seek, to, is_found: false, examined: 0, step, now };
        match topics {
            Some(topics) => _ = search.walk(topics, after),
            None => search.scan(&request.name, after),
        }
        let replay = match search.seek {
            // The work for this page is done, and the next request continues the search.
            seek if !search.is_found && search.to > after => Replay::new(ReplayKind::Seek(seek), search.to),
            Seek::Since(_) => Replay::new(ReplayKind::Skip, search.to),
            Seek::Recent { count, start } => Replay::after_recent(count, start),
        };
        Sought { replay, examined: search.examined }
    }
}
