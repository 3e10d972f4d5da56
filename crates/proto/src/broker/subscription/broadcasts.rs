//! [`Broadcasts`]: wakes the subscribers of large topic logs over several turns, only as fast as the event
//! loop can send to them.
//!
//! Each log has one *pass* over its subscribers at a time. Passes are served round-robin, first by the user
//! whose message began them. A pass goes from the last subscriber to the first. When a subscriber leaves, the
//! last one takes its index, so no subscriber can move into the part that a pass has completed.

use super::{Subscriptions, SubscriptionsState};
use crate::broker::base::fair_queue::{FairQueue, UserKey};
use crate::broker::base::identity::UserId;
use crate::broker::base::{LogSlot, Turn, work};
use crate::broker::clients::Client;
use crate::broker::log::Logs;
use crate::broker::log::topic_log::{TopicLog, Waking};
use crate::ids::TopicLogId;

/// Subscribers that a pass wakes before the next pass is served.
const STEP: usize = 32;

/// The pending subscriptions of a client that are examined to decide whether its output may wait.
const PENDING_EXAMINED_MAX: usize = 8;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    passes: FairQueue<Pass>,
}

#[derive(Clone, Copy, Debug)]
struct Pass {
    log: TopicLogId,
    /// The subscribers below this index are not woken yet.
    unwoken_below: usize,
}

impl Pass {
    /// A pass that has not begun, and so covers all subscribers that the log has by then.
    const fn new(log: TopicLogId) -> Self {
        Self { log, unwoken_below: usize::MAX }
    }
}

impl Broadcasts {
    pub(super) fn has_backlog(&self) -> bool {
        !self.passes.is_empty()
    }

    /// Whether the subscriber with this index will be woken for the present state of a log. For checks.
    pub(super) fn will_wake(&self, logs: &Logs, slot: LogSlot, index: usize) -> bool {
        let pass = self.passes.iter().find(|pass| pass.log == logs.id(slot));
        pass.is_some_and(|pass| index < pass.unwoken_below || logs[slot].waking == Waking::Outdated)
    }

    pub(super) fn invariants(&self, logs: &Logs) {
        // The pass of a log that was removed stays in the queue until it is served.
        let passes = self.passes.iter().filter(|pass| logs.slot(pass.log).is_some()).count();
        assert_eq!(
            passes,
            logs.iter().filter(|log| log.waking != Waking::Done).count(),
            "passes and logs differ"
        );
    }
}

/// Whether the messages of a topic log are broadcasts on this shard.
#[inline]
pub(super) fn is_large(log: &TopicLog, turn: &Turn) -> bool {
    log.subscribers.len() > turn.config.small_fan_out_max
}

impl SubscriptionsState {
    /// Whether all that the subscriptions of a client have to deliver belongs to broadcasts. The gap for a
    /// new generation counts as one, because all subscribers of the partition get it.
    #[inline]
    pub(crate) fn has_only_broadcasts(client: &Client, logs: &Logs, turn: &Turn) -> bool {
        let cursors = &client.cursors;
        let pending = std::iter::successors(cursors.first_pending(), |index| cursors.pending_after(*index));
        pending.take(PENDING_EXAMINED_MAX).all(|index| {
            let sub = &cursors[index];
            let log = &logs[sub.log];
            is_large(log, turn) || sub.cursor.generation < log.generation()
        })
    }
}

impl Subscriptions<'_> {
    /// Makes sure that a pass visits all subscribers of a topic log from now on. A new pass waits in the
    /// round-robin queue of `publisher`, whose message has caused it.
    pub(super) fn begin_pass(&mut self, slot: LogSlot, publisher: UserId) {
        self.logs[slot].waking = match self.logs[slot].waking {
            Waking::Done => {
                // The publisher may be connected elsewhere, and have no account here.
                let user = UserKey::of(publisher, self.turn.setup.seed);
                self.state.broadcasts.passes.push(user, Pass::new(self.logs.id(slot)));
                Waking::Queued
            }
            Waking::Queued => Waking::Queued,
            // The subscribers that the pass has visited may have run out of messages again. Restarting it
            // could starve the others, so a further pass follows it.
            Waking::Running | Waking::Outdated => Waking::Outdated,
        };
    }

    /// Wakes as many subscribers as the event loop has capacity for in this turn. Called after the commits of
    /// a turn. An unfinished pass is queued again, and a finished one is followed by another if its log has
    /// changed meanwhile.
    pub(super) fn advance_broadcasts(&mut self) {
        let passes = &mut self.state.broadcasts.passes;
        let mut capacity = self.turn.output_capacity;
        while capacity > 0
            && let Some((user, pass)) = passes.pop_and_postpone()
        {
            // The log may have been removed since the pass was queued.
            let Some(slot) = self.logs.slot(pass.log) else { continue };
            let log = &mut self.logs[slot];
            let end = pass.unwoken_below.min(log.subscribers.len());
            let start = end.saturating_sub(STEP.min(capacity));
            for subscriber in &log.subscribers[start..end] {
                self.clients.wake_subscriber(*subscriber);
            }
            capacity -= end - start;
            self.turn.work += work::of_subscribers(end - start);
            let is_outdated = log.waking == Waking::Outdated;
            if start > 0 {
                log.waking = if is_outdated { Waking::Outdated } else { Waking::Running };
                passes.push(user, Pass { unwoken_below: start, ..pass });
            } else if is_outdated {
                log.waking = Waking::Queued;
                passes.push(user, Pass::new(pass.log));
            } else {
                log.waking = Waking::Done;
            }
        }
    }
}
