//! [`LaneProgress`]: moves the cursors of a lane past the messages that went to the other lanes of its topics.
//!
//! A topic only knows the offset up to which it has lost messages, and not which lanes they were in. A cursor that rested at the last
//! message of its own lane would therefore get a gap when the later messages are evicted, although it has missed nothing.

use super::Subscriptions;
use crate::broker::base::wake::Wake;
use crate::broker::base::{LogSlot, work};
use crate::ids::TopicLogId;
use crate::time::Time;
use multibeam_wire::Position;
use std::collections::VecDeque;
use std::time::Duration;

/// The progress of a lane is announced at most this often, because each time costs a frame and a write of the group's record.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(500);

/// The logs of lanes whose progress has to be announced, each with the time for that. A log is listed at most once.
#[derive(Debug, Default)]
pub(super) struct LaneProgress(VecDeque<(Time, TopicLogId)>);

impl LaneProgress {
    pub(super) fn wake(&self) -> Wake {
        Wake::at(self.0.front().map(|(at, _)| *at))
    }
}

impl Subscriptions<'_> {
    /// A message of one of the topics of a lane belongs to another lane.
    #[inline]
    pub(super) fn pass_over(&mut self, slot: LogSlot) {
        if !std::mem::replace(&mut self.logs[slot].is_progress_queued, true) {
            self.state.lane_progress.0.push_back((self.turn.now + ANNOUNCE_AFTER, self.logs.id(slot)));
        }
    }

    /// Tells subscribers and readers of the progress that is due, within one share of the turn.
    pub(super) fn announce_progress(&mut self) {
        let now = self.turn.now;
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some((_, id)) = self.state.lane_progress.0.pop_front_if(|(at, _)| *at <= now)
        {
            self.turn.work += work::MATCH;
            // The group may have left since.
            let Some(slot) = self.logs.slot(id) else { continue };
            let log = &mut self.logs[slot];
            log.is_progress_queued = false;
            // The node may have lost its replica since, and with it what it knows of the partition.
            let Some(end) = self.partitions.end_of_replica(log.partition) else { continue };
            if end.generation == log.generation() && end > log.last() && !self.logs.is_outdated(slot) {
                self.logs[slot].pass_to(end.offset);
                self.notify_change(slot);
            }
        }
    }

    /// The log that a copy follows has no further message up to a position.
    pub(crate) fn handle_progress(&mut self, id: TopicLogId, to: Position) {
        if let Some(slot) = self.feeds().find_copy(id)
            && self.logs[slot].generation() == to.generation
        {
            self.logs[slot].pass_to(to.offset);
            self.notify_change(slot);
        }
    }
}
