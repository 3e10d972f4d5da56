//! Marks: the first offset of a topic log that a stored session or a group has not acknowledged (K2).
//!
//! A census sets them, see `services/census.rs`. They only change the order of eviction, so a gap never depends on a mark.

use super::Logs;
use super::budgets::StoredBytes;
use super::frames::Frames;
use super::matching::candidates;
use super::memory::PoolKind;
use super::topic_log::{TopicLog, TopicLogName};
use crate::broker::base::LogSlot;
use crate::time::Time;
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;

const UNMARKED: Offset = Offset(u64::MAX);

/// The marks of one log. The present one stays in force until the census has found all backlogs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marks {
    present: Offset,
    /// What the running census has found so far.
    next: Offset,
}

impl Default for Marks {
    fn default() -> Self {
        Self { present: UNMARKED, next: UNMARKED }
    }
}

impl TopicLog {
    pub(super) fn marks(&self) -> Marks {
        self.frames().map(|frames| frames.marks).unwrap_or_default()
    }

    /// Whether any of its messages is owed.
    pub(super) fn is_owed(&self) -> bool {
        self.marks().present != UNMARKED && self.len() > 0
    }

    /// Whether its message at this offset is owed.
    pub(crate) fn is_owed_at(&self, offset: Offset) -> bool {
        offset >= self.marks().present
    }

    #[inline]
    pub(super) fn is_first_owed(&self) -> bool {
        self.is_owed() && self.first().is_some_and(|first| self.is_owed_at(first.offset))
    }
}

impl Logs {
    /// Examines up to `step` topics of this node's replica from the name `from` on, and adds the logs of those that `name` selects to
    /// `found`. Returns their number, and the name with which the next call has to go on unless it has reached the end.
    pub(crate) fn find_topics(
        &self,
        name: &TopicLogName,
        from: &str,
        step: usize,
        found: &mut Vec<LogSlot>,
    ) -> (usize, Option<SmolStr>) {
        let Some(partition) = self.partitions.get(&name.partition) else { return (0, None) };
        let mut topics = candidates(&partition.topics.names, &name.text, from);
        let mut examined = 0;
        for (topic, slot) in topics.by_ref().take(step) {
            examined += 1;
            found.extend(name.selects(topic).then_some(*slot));
        }
        (examined, topics.next().map(|(topic, _)| topic.clone()))
    }

    /// The memory that the messages of a log after `cursor` need, without what the running census has marked already.
    pub(crate) fn unmarked_after(&self, slot: LogSlot, cursor: Position) -> StoredBytes {
        let log = &self[slot];
        let Some(frames) = log.frames() else { return StoredBytes::default() };
        let start = log.relative_index(log.index_after(cursor));
        let end = frames.passed(Offset(frames.marks.next.0 - 1));
        if start >= end {
            return StoredBytes::default();
        }
        let messages = frames.memory_used_from(start) - frames.memory_used_from(end);
        if frames.marks.next == UNMARKED {
            StoredBytes { messages: messages + size_of::<Frames>(), topics: log.home_bytes(), values: 0 }
        } else {
            StoredBytes { messages, ..StoredBytes::default() }
        }
    }

    /// Marks the messages of a log after `cursor` as owed.
    pub(crate) fn mark_after(&mut self, slot: LogSlot, cursor: Position) {
        let log = &self[slot];
        let Some(first) = log.offset(log.index_after(cursor)) else { return };
        let Marks { present, next } = log.marks();
        self.set_marks(slot, Marks { present: present.min(first), next: next.min(first) });
        // The census has only counted the memory that is in use.
        if self[slot].pool == PoolKind::Owed && self[slot].has_slack() {
            self.shrink(slot);
        }
    }

    /// Marks a message as owed because the replica from which it was copied has. A census still has to measure its backlog.
    pub(crate) fn mark_copied(&mut self, slot: LogSlot, offset: Offset) {
        let marks = self[slot].marks();
        self.set_marks(slot, Marks { present: marks.present.min(offset), ..marks });
    }

    /// Ends a census for the log in this slot, if there is one. Only a complete census replaces the former mark, and only if it began after
    /// the log was copied.
    pub(crate) fn settle_marks(&mut self, slot: LogSlot, is_complete: bool, began_at: Time) {
        let Some(log) = self.at(slot) else { return };
        let Marks { present, next } = log.marks();
        let replaces = is_complete && log.listed_at() <= began_at;
        self.set_marks(slot, Marks { present: if replaces { next } else { present }, next: UNMARKED });
    }

    /// A complete census that began at this time has settled all marks.
    pub(crate) const fn handle_census(&mut self, began_at: Time) {
        self.ages.handle_census(began_at);
    }

    /// The memory of the logs that have nothing but owed messages.
    pub(crate) fn owed_bytes(&self) -> usize {
        self.pools.bytes_of(PoolKind::Owed)
    }

    /// What has been added to the budgets for messages and topics since the start, other than for caches.
    pub(crate) const fn added(&self) -> StoredBytes {
        StoredBytes { messages: self.ages.stored_bytes() as usize, topics: self.idle_bytes_added, values: 0 }
    }

    /// Lets the messages of a log count as mere history, because too much is owed.
    pub(super) fn revoke_mark(&mut self, slot: LogSlot) {
        self.evictions.marks += 1;
        self.set_marks(slot, Marks::default());
    }

    fn set_marks(&mut self, slot: LogSlot, marks: Marks) {
        if self[slot].marks() != marks {
            self.change(slot, 0, |log, _| {
                log.set_marks(marks);
                0
            });
        }
    }
}
