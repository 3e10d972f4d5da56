//! [`EarlyLogs`]: the topic logs that have learnt of a new generation before the routes of their shard have.
//!
//! Only the partition state of that generation says where a cursor from an earlier one goes on (D21). So such
//! cursors wait for the routes, which usually follow within milliseconds.

use super::Subscriptions;
use crate::log::topic_log::TopicLog;
use crate::turn::Turn;
use multibeam_model::TopicLogId;
use multibeam_model::ids::LogSlot;
use std::collections::BTreeSet;

/// The logs whose subscribers are woken by the next change of the routes, which also empties the set.
pub(super) type EarlyLogs = BTreeSet<TopicLogId>;

/// Whether the routes are older than the generation of a log.
pub(super) fn is_early(log: &TopicLog, turn: &Turn) -> bool {
    turn.routes().record(log.partition).is_some_and(|record| record.generation < log.generation())
}

impl Subscriptions<'_> {
    /// Makes sure that the subscribers of a log are woken by the next routes, if they may have to wait for
    /// those.
    pub(super) fn note_if_early(&mut self, slot: LogSlot) {
        if is_early(&self.logs[slot], self.turn) {
            self.state.early_logs.insert(self.logs.id(slot));
        }
    }

    /// Wakes the subscribers that have waited for new routes. Called when the partitions follow those.
    pub fn handle_routes(&mut self) {
        self.trace.handle_routes(self.turn.routes(), self.turn.now);
        self.feeds().watch_parents();
        self.check_socketless();
        for id in std::mem::take(&mut self.state.early_logs) {
            // The log may have been removed since. If it is still early, this lists it again.
            if let Some(slot) = self.logs.slot(id) {
                self.notify_change(slot);
            }
        }
    }
}
