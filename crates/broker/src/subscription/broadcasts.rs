//! [`Broadcasts`]: wakes the subscribers of large topic logs over several turns, only as fast as the event
//! loop can send to them.
//!
//! Each log has one pass over its subscribers at a time. Passes are served round-robin, first by the user
//! whose message began them. A pass goes from the last subscriber to the first. When a subscriber leaves, the
//! last one takes its index, so no subscriber can move into the part that a pass has completed.
//!
//! A new pass may be held back for a moment, see [`Hold`].
//!
//! The size of a fan-out decides its priority. Serving users round-robin would not be enough, because each of
//! a million subscribers is another user.

use super::broadcast_hold::{Broadcast, Hold, RETAINED_BYTES_MIN, RETAINED_MESSAGES_MIN};
use super::{Subscriptions, SubscriptionsState};
use crate::clients::Client;
use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::log::Logs;
use crate::log::topic_log::{TopicLog, Waking};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::entry::Entry;
use multibeam_model::identity::UserId;
use multibeam_model::ids::LogSlot;
use multibeam_model::{Time, TopicLogId};
use std::time::Duration;

/// Subscribers that a pass wakes before the next pass is served.
const STEP: usize = 32;

/// The pending subscriptions of a client that are examined to decide whether its output may wait.
const PENDING_EXAMINED_MAX: usize = 8;

/// A message with a shorter time to live is never held back.
const HELD_LIFETIME_MIN: Duration = Duration::from_secs(1);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    passes: FairQueue<Pass>,
    hold: Hold,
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

    pub(super) fn has_held(&self) -> bool {
        self.hold.next_release().is_some()
    }

    pub(super) fn wake(&self) -> Wake {
        Wake::now_if(self.has_backlog()).min(Wake::at(self.hold.next_release()))
    }

    /// Queues a new pass over a log, or holds it back.
    fn begin(&mut self, user: UserKey, log: TopicLogId, now: Time) {
        if !self.hold.try_hold(log, user, now) {
            self.passes.push(user, Pass::new(log));
        }
    }

    fn all_passes(&self) -> impl Iterator<Item = Pass> {
        self.passes.iter().copied().chain(self.hold.waiting().map(Pass::new))
    }

    /// Whether the subscriber with this index will be woken for the present state of a log. For checks.
    pub(super) fn will_wake(&self, logs: &Logs, slot: LogSlot, index: usize) -> bool {
        let pass = self.all_passes().find(|pass| pass.log == logs.id(slot));
        pass.is_some_and(|pass| index < pass.unwoken_below || logs[slot].waking == Waking::Outdated)
    }

    pub(super) fn invariants(&self, logs: &Logs) {
        // The pass of a log that was removed stays in the queue until it is served.
        let passes = self.all_passes().filter(|pass| logs.slot(pass.log).is_some()).count();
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
    pub fn has_only_broadcasts(client: &Client, logs: &Logs, turn: &Turn) -> bool {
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
    /// Counts a new message of a large topic log towards the load of broadcasts.
    pub(super) fn count_broadcast(&mut self, slot: LogSlot, entry: &Entry) {
        let (log, config) = (&self.logs[slot], &self.turn.config);
        let retain = config.classes.class(log.partition.class).retain;
        let lifetimes = [retain.age, entry.properties.borrowed().ttl_ms().map(Duration::from_millis)];
        let broadcast = Broadcast {
            log: self.logs.id(slot),
            bytes: entry.body.len(),
            can_wait: retain.messages >= RETAINED_MESSAGES_MIN
                && retain.bytes >= RETAINED_BYTES_MIN
                && lifetimes.into_iter().flatten().all(|lifetime| lifetime >= HELD_LIFETIME_MIN),
            delivery_time: config.quiet_delivery_interval * log.subscribers.len() as u32,
        };
        self.state.broadcasts.hold.add(broadcast, self.turn.now);
    }

    /// Makes sure that a pass visits all subscribers of a topic log from now on. A new pass waits in the
    /// round-robin queue of `publisher`, whose message has caused it.
    pub(super) fn begin_pass(&mut self, slot: LogSlot, publisher: UserId) {
        self.logs[slot].waking = match self.logs[slot].waking {
            Waking::Done => {
                // The publisher may be connected elsewhere, and have no account here.
                let user = UserKey::of(publisher, self.turn.setup.seed);
                self.state.broadcasts.begin(user, self.logs.id(slot), self.turn.now);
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
        let broadcasts = &mut self.state.broadcasts;
        while let Some((log, user)) = broadcasts.hold.poll_release(self.turn.now) {
            broadcasts.passes.push(user, Pass::new(log));
        }
        let mut capacity = self.turn.output_capacity;
        while capacity > 0
            && let Some((user, pass)) = broadcasts.passes.pop_and_postpone()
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
                broadcasts.passes.push(user, Pass { unwoken_below: start, ..pass });
            } else if is_outdated {
                log.waking = Waking::Queued;
                broadcasts.begin(user, pass.log, self.turn.now);
            } else {
                log.waking = Waking::Done;
            }
        }
    }
}
