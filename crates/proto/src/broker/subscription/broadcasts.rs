//! [`Broadcasts`]: wakes the subscribers of large topic logs over several turns, only as fast as the event loop can send to them.
//!
//! Each log has one *pass* over its subscribers at a time, and the passes take turns. A pass goes from the last subscriber to the
//! first. When a subscriber leaves, the last one takes its index, so no subscriber can move into the part that a pass has completed.

use super::{Subscriptions, SubscriptionsState};
use crate::broker::base::{LogSlot, Turn, work};
use crate::broker::clients::Client;
use crate::broker::log::Logs;
use crate::broker::log::topic_log::{TopicLog, Waking};
use crate::ids::TopicLogId;
use crate::mutations::{self, Mutation};
use std::collections::VecDeque;

/// Subscribers that a pass wakes before the next pass gets its turn.
const STEP: usize = 32;

/// The pending subscriptions of a client that are examined to decide whether its output may wait.
const PENDING_EXAMINED_MAX: usize = 8;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    passes: VecDeque<Pass>,
}

#[derive(Clone, Copy, Debug)]
struct Pass {
    log: TopicLogId,
    /// The subscribers below this index are not woken yet.
    left: usize,
}

impl Broadcasts {
    pub(super) fn has_backlog(&self) -> bool {
        !self.passes.is_empty()
    }

    /// Whether the subscriber with this index will be woken for the present state of a log. For checks.
    pub(super) fn will_wake(&self, logs: &Logs, slot: LogSlot, index: usize) -> bool {
        let pass = self.passes.iter().find(|pass| pass.log == logs.id(slot));
        pass.is_some_and(|pass| index < pass.left || logs[slot].waking == Waking::Outdated)
    }
}

/// Whether the messages of a topic log are broadcasts on this shard.
#[inline]
pub(super) fn is_large(log: &TopicLog, turn: &Turn) -> bool {
    log.subscribers.len() > turn.config.small_fan_out_max && !mutations::on(Mutation::SingleOutputQueue)
}

impl SubscriptionsState {
    /// Whether all that the subscriptions of a client have to deliver belongs to broadcasts.
    #[inline]
    pub(crate) fn has_only_broadcasts(client: &Client, logs: &Logs, turn: &Turn) -> bool {
        let cursors = &client.cursors;
        let pending = std::iter::successors(cursors.first_pending(), |index| cursors.pending_after(*index));
        pending.take(PENDING_EXAMINED_MAX).all(|index| is_large(&logs[cursors[index].log], turn))
    }
}

impl Subscriptions<'_> {
    /// Makes sure that a pass visits all subscribers of a topic log from now on.
    pub(super) fn begin_pass(&mut self, slot: LogSlot) {
        self.logs[slot].waking = match self.logs[slot].waking {
            Waking::Done => {
                self.state.broadcasts.passes.push_back(Pass { log: self.logs.id(slot), left: usize::MAX });
                Waking::Queued
            }
            Waking::Queued => Waking::Queued,
            Waking::Running | Waking::Outdated => Waking::Outdated,
        };
    }

    /// Wakes as many subscribers as the event loop has capacity for in this turn.
    pub(super) fn advance_broadcasts(&mut self) {
        let mut capacity = self.turn.output_capacity;
        while capacity > 0
            && let Some(Pass { log, left }) = self.state.broadcasts.passes.pop_front()
        {
            let Some(slot) = self.logs.slot(log) else { continue };
            if self.logs[slot].waking == Waking::Queued {
                self.logs[slot].waking = Waking::Running;
            }
            let end = left.min(self.logs[slot].subscribers.len());
            let left = end.saturating_sub(STEP.min(capacity));
            capacity -= end - left;
            self.turn.work += work::of_subscribers(end - left);
            (left..end).rev().for_each(|index| self.visit(log, index));
            if left > 0 {
                self.state.broadcasts.passes.push_back(Pass { log, left });
            } else if let Some(slot) = self.logs.slot(log)
                && std::mem::replace(&mut self.logs[slot].waking, Waking::Done) == Waking::Outdated
            {
                self.begin_pass(slot);
            }
        }
    }

    /// Wakes a subscriber, or starts its subscription. Refusing that can remove subscribers, and the log.
    #[inline]
    fn visit(&mut self, log: TopicLogId, index: usize) {
        let Some(&subscriber) = self.logs.slot(log).and_then(|slot| self.logs[slot].subscribers.get(index))
        else {
            return;
        };
        if self.clients[subscriber.client].cursors[subscriber.sub].is_waiting() {
            self.try_start(subscriber, Ok(()));
        } else {
            self.clients.wake(subscriber);
        }
    }
}
