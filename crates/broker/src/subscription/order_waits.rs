//! [`OrderWaits`]: the clients that hold a message back, because an earlier one for another of their
//! subscriptions may be on its way.
//!
//! A wait usually ends within a turn or two, when the watermark of the partition reaches the message.
//! Otherwise the client requests the progress of its own topic logs, so that it does not depend on the
//! lagging logs of other users (P11).
//!
//! No log of this shard receives a further message before the watermark of its partition. The progress of a
//! log says the same for that log alone.

use super::Subscriptions;
use crate::log::topic_log::SubscriberRef;
use crate::turn::wake::Wake;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::{ClientSlot, LogSlot, SubIndex};
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time before the first request for progress. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// A client has at most one wait in each partition. That of a client that has left ends at its next check.
#[derive(Debug, Default)]
pub(super) struct OrderWaits {
    all: BTreeMap<(PartitionId, ClientSlot), Wait>,
    by_position: BTreeSet<(PartitionId, Position, ClientSlot)>,
    by_time: BTreeSet<(Time, PartitionId, ClientSlot)>,
    /// Some finished waits are left for the next turn.
    has_backlog: bool,
}

#[derive(Clone, Copy, Debug)]
struct Wait {
    /// A quiet subscription of the client. Waking it makes the client look at its messages again.
    sub: SubIndex,
    /// The message that is held back.
    position: Position,
    /// When the client next requests the progress of its logs, and the pause after that.
    check_at: Time,
    pause: Duration,
}

impl OrderWaits {
    /// Wakes `quiet` once its client knows that no message of the partition before `position` is on its way.
    pub(super) fn begin(
        &mut self,
        quiet: SubscriberRef,
        partition: PartitionId,
        position: Position,
        now: Time,
    ) {
        let new = Wait { sub: quiet.sub, position, check_at: now + PAUSE_MIN, pause: PAUSE_MIN };
        // A wait for the same message keeps its timer, or a steady stream of later messages would postpone it
        // for ever.
        let earlier = self.remove(partition, quiet.client).filter(|earlier| earlier.position == position);
        self.insert(partition, quiet.client, Wait { sub: quiet.sub, ..earlier.unwrap_or(new) });
    }

    pub(super) fn wake(&self) -> Wake {
        Wake::now_if(self.has_backlog).min(Wake::at(self.by_time.first().map(|(at, ..)| *at)))
    }

    pub(super) fn invariants(&self) {
        assert_eq!(
            [self.by_position.len(), self.by_time.len()],
            [self.all.len(); 2],
            "a wait is not indexed"
        );
    }

    fn insert(&mut self, partition: PartitionId, client: ClientSlot, wait: Wait) {
        self.all.insert((partition, client), wait);
        self.by_position.insert((partition, wait.position, client));
        self.by_time.insert((wait.check_at, partition, client));
    }

    fn remove(&mut self, partition: PartitionId, client: ClientSlot) -> Option<Wait> {
        let wait = self.all.remove(&(partition, client))?;
        self.by_position.remove(&(partition, wait.position, client));
        self.by_time.remove(&(wait.check_at, partition, client));
        Some(wait)
    }
}

impl Subscriptions<'_> {
    /// Ends the waits that are over, and checks those that are due, within one share of the turn each.
    pub(super) fn advance_order_waits(&mut self) {
        self.end_waits_below_watermarks();
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some((at, partition, client)) = self.state.order_waits.by_time.first().copied()
            && at <= self.turn.now
        {
            self.check_order_wait(partition, client);
        }
    }

    /// Ends the waits for messages that the watermarks have reached. Those beyond one share of the turn are
    /// left as a backlog.
    fn end_waits_below_watermarks(&mut self) {
        self.state.order_waits.has_backlog = false;
        let work_max = self.turn.end_of_share();
        let mut from = Default::default();
        while let Some((partition, position, client)) =
            self.state.order_waits.by_position.range(from..).next().copied()
        {
            if self.feeds.watermark(partition, self.partitions) < position {
                // The later waits of this partition are beyond its watermark too, so the search goes on with
                // the next partition.
                from = (partition, Position::new(u64::MAX, u64::MAX), ClientSlot::MAX);
            } else if self.turn.work < work_max {
                self.end_order_wait(partition, client);
            } else {
                self.state.order_waits.has_backlog = true;
                return;
            }
        }
    }

    /// Requests the progress of the logs that a client still waits for, or ends its wait if there are none.
    fn check_order_wait(&mut self, partition: PartitionId, client: ClientSlot) {
        let wait = self.state.order_waits.all[&(partition, client)];
        // Waits are not removed when their subscriptions end, so that may have happened since.
        if self.clients.sub(SubscriberRef { client, sub: wait.sub }).is_none() {
            return self.end_order_wait(partition, client);
        }
        let cursors = &self.clients[client].cursors;
        self.turn.work += work::SUBSCRIPTION + u64::from(cursors.end());
        let lagging = cursors.iter().filter(|(_, sub)| {
            let log = &self.logs[sub.log];
            let complete_to = sub.cursor.max(log.last()).max(log.passed());
            // The lane of a group takes no part in the order, and a waiting cursor wakes its client when it
            // starts.
            log.partition == partition
                && log.lane.is_whole()
                && !sub.is_waiting()
                && complete_to.next() < wait.position
        });
        let lagging: Vec<LogSlot> = lagging.map(|(_, sub)| sub.log).collect();
        if lagging.is_empty() {
            return self.end_order_wait(partition, client);
        }
        let user = self.clients.ledger.user_key(client);
        lagging.into_iter().for_each(|slot| self.want_progress(slot, user));
        let next =
            Wait { check_at: self.turn.now + wait.pause, pause: PAUSE_MAX.min(2 * wait.pause), ..wait };
        // The wait is inserted anew, because its time is part of a key.
        self.state.order_waits.remove(partition, client);
        self.state.order_waits.insert(partition, client, next);
    }

    fn end_order_wait(&mut self, partition: PartitionId, client: ClientSlot) {
        self.turn.work += work::SUBSCRIPTION;
        let wait = self.state.order_waits.remove(partition, client).expect("the wait is indexed");
        let subscriber = SubscriberRef { client, sub: wait.sub };
        // The subscription may have ended since.
        if self.clients.sub(subscriber).is_some() {
            self.clients.wake_subscriber(subscriber);
        }
    }
}
