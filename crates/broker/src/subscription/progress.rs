//! [`ProgressQueue`]: the topic logs whose progress has to be announced or requested.
//!
//! The progress of a log is a position up to which it has no further message. Progress has three uses:
//!
//! * It moves the cursors of a lane past the messages that went to the other lanes. A topic only knows the
//!   offset up to which it has lost messages, and not which lanes they were in. A cursor that rested at the
//!   last message of its own lane would therefore get a gap when the later messages are evicted, although it
//!   has missed nothing.
//! * It tells a client that reads several logs in one order that a quiet log has no earlier message on its
//!   way.
//! * It moves the cursors of quiet subscriptions in memory to the present before their client moves. The
//!   next node could not tell them that none of the topics which it has evicted since then was theirs.

use super::Subscriptions;
use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::commands::command::Redirect;
use crate::log::topic_log::{Source, SubscriberRef, TopicLog};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::class::is_internal;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::{ConnectionId, Time, TopicLogId};
use multibeam_wire::Position;
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The progress of a lane is announced at most this often, because each time costs a frame.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(500);

/// The pause after a request has found its ring full.
const RING_FULL_PAUSE: Duration = Duration::from_millis(1);

/// A log is listed at most once.
#[derive(Debug, Default)]
pub(super) struct ProgressQueue {
    /// The logs of lanes, each with the time at which its progress is announced.
    lanes: VecDeque<(Time, TopicLogId)>,
    /// The logs whose progress a client or a reader waits for.
    wanted: FairQueue<TopicLogId>,
    /// None of those is served before this time.
    paused_until: Time,
    /// The logs below this slot are still to be brought up to date, because the node is about to stop.
    unvisited: LogSlot,
    /// The clients that were last asked to move for the sake of balance, until their cursors are in
    /// `leaving`.
    unvisited_leavers: Vec<ConnectionId>,
    /// Their cursors, by the logs whose progress they wait for.
    leaving: BTreeMap<TopicLogId, Vec<SubscriberRef>>,
}

/// Whether a quiet cursor in a log could get a false gap on another node.
fn needs_progress(log: &TopicLog, turn: &Turn) -> bool {
    !log.subscribers.is_empty() && !turn.is_on_disk(log.partition.class) && !is_internal(&log.text)
}

impl ProgressQueue {
    pub(super) fn wake(&self, now: Time) -> Wake {
        let wanted = match self.wanted.is_empty() {
            true => Wake::Idle,
            false if self.paused_until <= now => Wake::Now,
            false => Wake::At(self.paused_until),
        };
        Wake::earliest([
            wanted,
            Wake::at(self.lanes.front().map(|(at, _)| *at)),
            Wake::now_if(self.unvisited > 0 || !self.unvisited_leavers.is_empty()),
        ])
    }

    /// The next log to serve, with the user that waits for it. Lanes come first, because the pause does not
    /// apply to them.
    fn pop_due(&mut self, now: Time) -> Option<(UserKey, TopicLogId)> {
        match self.lanes.pop_front_if(|(at, _)| *at <= now) {
            Some((_, id)) => Some((UserKey::NONE, id)),
            None if self.paused_until <= now => self.wanted.pop_and_postpone(),
            None => None,
        }
    }
}

impl Subscriptions<'_> {
    /// Schedules an announcement of the progress of a lane, because a message of its filter has gone to
    /// another lane.
    #[inline]
    pub(super) fn schedule_lane_progress(&mut self, slot: LogSlot) {
        if !std::mem::replace(&mut self.logs[slot].is_progress_queued, true) {
            self.state.progress.lanes.push_back((self.turn.now + ANNOUNCE_AFTER, self.logs.id(slot)));
        }
    }

    /// Brings the progress of a log up to date for `user`. The request may get lost, so the caller has to
    /// repeat it.
    pub(super) fn want_progress(&mut self, slot: LogSlot, user: UserKey) {
        if !std::mem::replace(&mut self.logs[slot].is_progress_queued, true) {
            self.state.progress.wanted.push(user, self.logs.id(slot));
            // Without this, the entries of removed logs could pile up in the queue.
            self.state.progress.wanted.tidy(|id| self.logs.slot(*id).is_some());
        }
    }

    /// Redirects all clients, or withdraws that. In a drain, their subscriptions in memory get their
    /// progress.
    pub fn set_redirect(&mut self, redirect: Redirect) {
        self.clients.set_redirect(redirect);
        self.state.progress.unvisited = if self.clients.is_draining() { self.logs.end() } else { 0 };
    }

    /// Asks some clients to move to other nodes. Their subscriptions in memory get their progress.
    pub fn balance(&mut self, clients: u32, to: Arc<[SmolStr]>) {
        self.state.progress.unvisited_leavers = self.clients.balance(clients, to);
        // The clients of the last request have left by now, or will not.
        self.state.progress.leaving.clear();
    }

    fn visit_leavers(&mut self) {
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some(id) = self.state.progress.unvisited_leavers.pop()
        {
            let cursors = self.clients.get(id).into_iter().flat_map(|client| client.cursors.iter());
            for (sub, slot) in Vec::from_iter(cursors.map(|(index, sub)| (index, sub.log))) {
                self.turn.work += work::MATCH;
                if needs_progress(&self.logs[slot], self.turn) {
                    let waiting = self.state.progress.leaving.entry(self.logs.id(slot)).or_default();
                    waiting.push(SubscriberRef { client: id.slot, sub });
                    self.want_progress(slot, UserKey::NONE);
                    // The log may have its progress already.
                    self.clients.wake_subscriber(SubscriberRef { client: id.slot, sub });
                }
            }
        }
    }

    fn visit_logs(&mut self) {
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some(slot) = self.state.progress.unvisited.checked_sub(1)
        {
            self.state.progress.unvisited = slot;
            self.turn.work += work::MATCH;
            if self.logs.at(slot).is_some_and(|log| needs_progress(log, self.turn)) {
                self.want_progress(slot, UserKey::NONE);
            }
        }
    }

    /// Handles the request of another shard or node for the progress of a log that it follows.
    pub fn handle_progress_request(&mut self, name: &TopicLogName) {
        for slot in self.logs.find_both(name) {
            self.want_progress(slot, UserKey::NONE);
        }
    }

    /// Announces the progress that is due, within one share of the turn. A copy asks its source instead.
    pub(super) fn announce_progress(&mut self) {
        self.visit_logs();
        self.visit_leavers();
        let now = self.turn.now;
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some((user, id)) = self.state.progress.pop_due(now)
        {
            self.turn.work += work::MATCH;
            // Its subscribers may have left since.
            let Some(slot) = self.logs.slot(id) else { continue };
            self.logs[slot].is_progress_queued = false;
            if self.logs[slot].source == Source::Replica {
                self.advance_progress_to_end(slot);
            } else if !self.feeds().request_progress(slot) {
                // The ring is full. Without the pause, the loop would take the same log again at once.
                self.want_progress(slot, user);
                self.state.progress.paused_until = now + RING_FULL_PAUSE;
            }
        }
    }

    /// Moves the progress of a log in this node's replica to the end of its partition.
    fn advance_progress_to_end(&mut self, slot: LogSlot) {
        let log = &self.logs[slot];
        // The node may have lost its replica since, and with it what it knows of the partition.
        let Some(end) = self.partitions.end_of_replica(log.partition) else { return };
        // A log that has not been reset for a new generation yet can't vouch for the offsets of that
        // generation.
        if end.generation == log.generation() && end > log.last() && !self.logs.is_outdated(slot) {
            self.advance_progress(slot, end);
        }
    }

    /// The log that a copy follows has no further message up to a position.
    pub fn handle_progress(&mut self, id: TopicLogId, to: Position) {
        if let Some(slot) = self.feeds().find_copy(id)
            && self.logs[slot].generation() == to.generation
        {
            self.advance_progress(slot, to);
        }
    }

    /// Records the progress of a log, and passes it on to its readers. The subscribers get it too if they
    /// read a lane, or have to leave.
    fn advance_progress(&mut self, slot: LogSlot, to: Position) {
        let is_for_leavers = self.clients.is_draining() && to > self.logs[slot].passed();
        self.logs[slot].pass_to(to.offset);
        for subscriber in self.state.progress.leaving.remove(&self.logs.id(slot)).into_iter().flatten() {
            if self.clients.sub(subscriber).is_some() {
                self.clients.wake_subscriber(subscriber);
            }
        }
        if self.logs[slot].lane.is_whole() && !is_for_leavers {
            // The log may have very many subscribers, and the few that wait for this have a timer.
            self.feeds().send_change(slot);
        } else {
            self.notify_change(slot);
        }
    }
}
