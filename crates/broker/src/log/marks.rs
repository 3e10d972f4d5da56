//! Retention pins (`Marks`): the first offset of a topic log that a stored session or a group has not
//! acknowledged (K2).
//!
//! The messages from the pin on are evicted last. The backlog scan sets the pins: it reads all stored
//! sessions and groups, and admits their backlogs as far as half of each budget allows, see
//! [`crate::backlog_scan`]. Pins only change the order of eviction, so a gap never depends on one.

use super::Logs;
use super::budgets::StoredBytes;
use super::frames::Frames;
use super::memory::PoolKind;
use super::topic_log::TopicLog;
use crate::console::topic_for_log;
use multibeam_model::Time;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::matching::candidates;
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;
use tracing::debug;

/// It is after every message, so the lower of two pins is the one that protects more.
const UNMARKED: Offset = Offset(u64::MAX);

/// The pins of one log. The present one stays in force until the backlog scan has found all backlogs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marks {
    /// The pin that eviction respects.
    present: Offset,
    /// What the running backlog scan has found so far.
    next: Offset,
}

impl Default for Marks {
    fn default() -> Self {
        Self { present: UNMARKED, next: UNMARKED }
    }
}

/// How far a call of [`Logs::find_topics`] has come.
pub(crate) struct TopicSearch {
    /// The number of topics that were compared with the filter.
    pub(crate) examined: usize,
    /// The name with which the next call has to go on. `None` if the search has reached the end.
    pub(crate) rest: Option<SmolStr>,
}

impl TopicLog {
    pub(super) fn marks(&self) -> Marks {
        self.frames().map(|frames| frames.marks).unwrap_or_default()
    }

    /// Whether any of its messages is pinned.
    pub(super) fn is_owed(&self) -> bool {
        self.marks().present != UNMARKED && self.len() > 0
    }

    /// Whether its message at this offset is pinned.
    pub fn is_owed_at(&self, offset: Offset) -> bool {
        offset >= self.marks().present
    }

    #[inline]
    pub(super) fn is_first_owed(&self) -> bool {
        self.is_owed() && self.first().is_some_and(|first| self.is_owed_at(first.offset))
    }

    /// The memory that the messages after `cursor` and before `mark` need. Without a pin, that includes the
    /// log itself.
    fn bytes_before_mark(&self, cursor: Position, mark: Offset) -> StoredBytes {
        let Some(frames) = self.frames() else { return StoredBytes::default() };
        let start = self.relative_index(self.index_after(cursor));
        let end = frames.count_up_to(Offset(mark.0 - 1));
        if start >= end {
            return StoredBytes::default();
        }
        let messages = frames.memory_used_from(start) - frames.memory_used_from(end);
        if mark == UNMARKED {
            StoredBytes {
                messages: messages + size_of::<Frames>(),
                topics: self.home_bytes(),
                ..StoredBytes::default()
            }
        } else {
            StoredBytes { messages, ..StoredBytes::default() }
        }
    }
}

impl Logs {
    /// Examines up to `step` topics of this node's replica from the name `from` on, and adds the logs of
    /// those that `name` selects to `found`.
    pub(crate) fn find_topics(
        &self,
        name: &TopicLogName,
        from: &str,
        step: usize,
        found: &mut Vec<LogSlot>,
    ) -> TopicSearch {
        let Some(partition) = self.partitions.get(&name.partition) else {
            return TopicSearch { examined: 0, rest: None };
        };
        let mut topics = candidates(&partition.topics.names, &name.text, from);
        let mut examined = 0;
        for (topic, slot) in topics.by_ref().take(step) {
            examined += 1;
            found.extend((name.selects(topic) && !self.has_moved(&self[*slot])).then_some(*slot));
        }
        TopicSearch { examined, rest: topics.next().map(|(topic, _)| topic.clone()) }
    }

    /// The memory that the messages of a log after `cursor` need, without what the running backlog scan has
    /// admitted already.
    pub(crate) fn unadmitted_after(&self, slot: LogSlot, cursor: Position) -> StoredBytes {
        self[slot].bytes_before_mark(cursor, self[slot].marks().next)
    }

    /// Records that the running backlog scan has admitted the messages of a log after `cursor`. They get
    /// their pin from `Logs::mark_early` or [`Logs::settle_mark`].
    pub fn admit_after(&mut self, slot: LogSlot, cursor: Position) {
        let log = &self[slot];
        // The log needs no pin if the cursor has passed all its messages.
        let Some(first) = log.offset(log.index_after(cursor)) else { return };
        let marks = log.marks();
        self.set_marks(slot, Marks { next: marks.next.min(first), ..marks });
    }

    /// Pins the admitted messages of a log after `cursor` before the backlog scan has ended, if that adds no
    /// more than `free` to what is pinned. Returns what it has added. It pins nothing if the partition has
    /// been copied from a snapshot since `backlog_scan_began_at`.
    pub(crate) fn mark_early(
        &mut self,
        slot: LogSlot,
        cursor: Position,
        free: StoredBytes,
        backlog_scan_began_at: Time,
    ) -> StoredBytes {
        let log = &self[slot];
        let added = log.bytes_before_mark(cursor, log.marks().present);
        match log.offset(log.index_after(cursor)) {
            Some(first) if added.is_within(free) && self.is_copy_finished(slot, backlog_scan_began_at) => {
                self.mark_from(slot, first);
                added
            }
            Some(_) | None => StoredBytes::default(),
        }
    }

    /// Puts a pin into force, unless an earlier one is.
    fn mark_from(&mut self, slot: LogSlot, first: Offset) {
        let marks = self[slot].marks();
        self.set_marks(slot, Marks { present: marks.present.min(first), ..marks });
        // The backlog scan has only counted the memory that is in use. Unused memory would let the pinned
        // logs exceed their share.
        if self[slot].pool == PoolKind::Owed && self[slot].has_slack() {
            self.shrink(slot);
        }
    }

    /// Pins a message because the replica from which it was copied has pinned it. A backlog scan still has to
    /// measure its backlog.
    pub fn mark_copied(&mut self, slot: LogSlot, offset: Offset) {
        let marks = self[slot].marks();
        self.set_marks(slot, Marks { present: marks.present.min(offset), ..marks });
    }

    /// Takes the pin off the messages in this slot that a complete backlog scan has not admitted. The slot
    /// may be empty.
    pub fn release_mark(&mut self, slot: LogSlot, backlog_scan_began_at: Time) {
        let Some(Marks { present, next }) = self.at(slot).map(TopicLog::marks) else { return };
        // A backlog scan releases before it sets new pins, because the pins of two backlog scans together
        // could exceed their share.
        if present < next && self.is_copy_finished(slot, backlog_scan_began_at) {
            self.set_marks(slot, Marks { present: next, next });
        }
    }

    /// Ends a backlog scan for the log in this slot, if there is one, and puts the pin that it has found into
    /// force. Returns false if admitted messages stay unpinned, because the partition has been copied by
    /// snapshot since `backlog_scan_began_at`.
    #[must_use]
    pub fn settle_mark(&mut self, slot: LogSlot, backlog_scan_began_at: Time) -> bool {
        let marks = self.at(slot).map(TopicLog::marks).unwrap_or_default();
        if marks.next == UNMARKED {
            return true;
        }
        let is_copy_finished = self.is_copy_finished(slot, backlog_scan_began_at);
        if is_copy_finished {
            self.mark_from(slot, marks.next);
        }
        self.set_marks(slot, Marks { next: UNMARKED, ..self[slot].marks() });
        let is_covered_by_leaders_mark = marks.present <= marks.next;
        is_copy_finished || is_covered_by_leaders_mark
    }

    /// Whether a backlog scan has seen the whole partition of a log. During a copy, it misses the backlogs
    /// that arrive later, and takes large ones for small. So the pins of the leader stay in force.
    fn is_copy_finished(&self, slot: LogSlot, backlog_scan_began_at: Time) -> bool {
        self.copy_times(slot).is_none_or(|times| times.is_finished_before(backlog_scan_began_at))
    }

    /// When the copy of any partition last ended.
    pub const fn last_copy_finished_at(&self) -> Time {
        self.last_copy_finished_at
    }

    /// A complete backlog scan that began at this time has settled all pins.
    pub(crate) const fn handle_backlog_scan(&mut self, began_at: Time) {
        self.ages.handle_backlog_scan(began_at);
    }

    /// The memory of the logs that have nothing but pinned messages.
    pub(crate) fn owed_bytes(&self) -> usize {
        self.pools.bytes_of(PoolKind::Owed)
    }

    /// What has been added to the budgets for messages and topics since the start, other than for caches.
    pub(crate) fn added(&self) -> StoredBytes {
        StoredBytes {
            messages: self.ages.stored_bytes() as usize,
            topics: self.idle_bytes_added,
            ..StoredBytes::default()
        }
    }

    /// Lets the messages of a log count as mere history, because the pins protect too much.
    pub(super) fn revoke_mark(&mut self, slot: LogSlot) {
        let log = &self[slot];
        debug!(
            partition = %log.partition, topic = topic_for_log(&log.text), owed_from = log.marks().present.0,
            head = %log.head(),
            "memory budget no longer protects the owed messages of a topic"
        );
        self.evictions.marks += 1;
        self.set_marks(slot, Marks::default());
    }

    /// Changes the pins of a log, which may move it to another pool.
    fn set_marks(&mut self, slot: LogSlot, marks: Marks) {
        if self[slot].marks() != marks {
            self.change(slot, |log, _| log.set_marks(marks));
        }
    }
}
