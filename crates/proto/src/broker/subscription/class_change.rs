//! [`ClassChange`]: removes the topic logs that new classes move to other partitions, before the shard begins to use these classes.
//!
//! A moved topic begins anew in a later generation, so its subscribers are dismissed: they reconnect, resume, and get a gap for what
//! they have missed. This takes many turns on a large shard, which keeps serving by the old classes meanwhile. The logs that it opens in
//! that time are examined last.

use super::Subscriptions;
use crate::broker::base::{LogSlot, work};
use crate::broker::log::topic_log::TopicLog;
use crate::class::ClassSet;
use multibeam_wire::CloseCode;
use smol_str::SmolStr;
use std::sync::Arc;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct ClassChange {
    classes: Arc<ClassSet>,
    /// The logs in the slots below this are not examined yet.
    unchecked: LogSlot,
    /// The last filter that was examined, and whether it moves. The logs of a filter tend to be neighbours.
    last_filter: Option<(SmolStr, bool)>,
}

impl ClassChange {
    /// Whether the topic of a log, or a topic of its filter, gets another partition.
    fn moves(&mut self, log: &TopicLog, before: &ClassSet) -> bool {
        let (text, after) = (log.text.as_str(), &self.classes);
        if !log.filter {
            return after.partition_of(text) != log.partition;
        }
        self.last_filter.take_if(|(known, _)| known != text);
        let (_, moves) = self.last_filter.get_or_insert_with(|| {
            let is_system = before.on_connect() != after.on_connect()
                && before.on_connect().is_some_and(|id| before.class(id).pattern.as_filter() == text);
            let is_same = before.partitions_of_filter(text).eq(after.partitions_of_filter(text));
            (log.text.clone(), is_system || !is_same)
        });
        *moves
    }
}

impl Subscriptions<'_> {
    pub(crate) fn begin_class_change(&mut self, classes: Arc<ClassSet>) -> ClassChange {
        self.logs.watch_opened();
        ClassChange { classes, unchecked: self.logs.end(), last_filter: None }
    }

    /// Continues for one share of the turn. Returns true once no log is left that moves. The new classes have to be applied at once then.
    pub(crate) fn advance_class_change(&mut self, change: &mut ClassChange) -> bool {
        let work_max = self.turn.end_of_share();
        while let Some(slot) = change.unchecked.checked_sub(1) {
            if self.turn.work >= work_max {
                return false;
            }
            change.unchecked -= u32::from(self.clear_step(change, slot));
        }
        for slot in self.logs.take_opened() {
            while !self.clear_step(change, slot) {}
        }
        true
    }

    /// If the log in a slot moves, dismisses one of its subscribers, or removes the log if it has none. Returns whether the slot is done.
    fn clear_step(&mut self, change: &mut ClassChange, slot: LogSlot) -> bool {
        self.turn.work += work::MATCH;
        let Some(log) = self.logs.at(slot).filter(|log| change.moves(log, &self.turn.config.classes)) else {
            return true;
        };
        let Some(subscriber) = log.subscribers.last() else {
            self.turn.work += work::LOG;
            self.feeds().remove_moved(slot);
            return true;
        };
        let id = self.clients.id(subscriber.client);
        if !self.dismiss(id, CloseCode::TopicsMoved) {
            self.close(id, CloseCode::TopicsMoved);
        }
        false
    }
}
