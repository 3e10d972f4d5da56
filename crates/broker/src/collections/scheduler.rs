//! Scheduler: the order in which the event loop reads from connections, or sends to them.
//!
//! Connections are served in the order of their arrival while that costs less than one user's share of a
//! round, which needs no lookup of their users. Beyond that they are served round-robin by user: in a round,
//! each user gets one share, which its connections use one after the other. So a user gets no more by opening
//! more connections.

use super::fair_queue::{FairQueue, UserKey};
use multibeam_model::ids::ClientSlot;
use std::collections::VecDeque;

/// Maximum number of users that wait, and of connections that are sorted by user in one round. Further
/// connections stay in the order of their arrival, so that a broadcast needs neither much memory nor a long
/// round.
const SORTED_MAX: usize = 4096;

/// A queue of the slots of connections; see the module's documentation.
#[derive(Debug, Default)]
pub struct Scheduler {
    arrived: VecDeque<ClientSlot>,
    by_user: FairQueue<ClientSlot>,
    len: usize,
    step: Step,
    /// The cost of a share in this round.
    share: u64,
}

/// How far a round has come. `end` is the total cost at which the present share is used up.
#[derive(Clone, Copy, Debug, Default)]
enum Step {
    #[default]
    Over,
    /// This many connections have arrived before the round, and were not served yet.
    ByArrival { left: usize, end: u64 },
    /// This many users have not begun their share yet.
    ByUser { left: usize, serving: Option<Serving> },
}

/// The user whose share has begun.
#[derive(Clone, Copy, Debug)]
struct Serving {
    user: UserKey,
    /// The total cost at which its share is used up.
    end: u64,
}

impl Scheduler {
    #[inline]
    pub fn push(&mut self, slot: ClientSlot) {
        self.arrived.push_back(slot);
        self.len += 1;
    }

    /// Frees the memory of the queues if they are empty.
    pub fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }

    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Begins a round over the connections that are queued now, also if the last round is not over. `spent`
    /// is a total cost in the unit of `share`, which does not decrease during a round.
    pub fn begin_round(&mut self, spent: u64, share: u64) {
        // The user whose share was cut short goes to the end, or it would be first in every round that ends
        // early.
        if let Step::ByUser { serving: Some(Serving { user, .. }), .. } = self.step {
            self.by_user.postpone(user);
        }
        // While connections wait by user, new ones must not overtake them, so nothing is served by arrival.
        let end = if self.by_user.is_empty() { spent + share.max(1) } else { spent };
        self.step = Step::ByArrival { left: self.arrived.len(), end };
        self.share = share;
    }

    /// Takes the next connection of this round, or `None` if the round is over. `spent` is the total cost so
    /// far, as in [`Scheduler::begin_round`]. `user_of` is only called once the round is served by user.
    #[inline]
    pub fn next(&mut self, spent: u64, user_of: impl Fn(ClientSlot) -> UserKey) -> Option<ClientSlot> {
        if let Step::ByArrival { left, end } = &mut self.step {
            if *left > 0 && spent < *end {
                *left -= 1;
                self.len -= 1;
                return self.arrived.pop_front();
            }
            self.sort_by_user(user_of);
        }
        self.next_by_user(spent).inspect(|_| self.len -= 1)
    }

    /// Serves the rest of this round by user. A caller that ends a round early for lack of time calls this,
    /// since the cost of a share may never be reached.
    pub fn sort_by_user(&mut self, user_of: impl Fn(ClientSlot) -> UserKey) {
        if let Step::ByArrival { left, .. } = self.step {
            let count = left.min(SORTED_MAX.saturating_sub(self.by_user.users()));
            self.arrived.drain(..count).for_each(|slot| self.by_user.push(user_of(slot), slot));
            self.step = Step::ByUser { left: self.by_user.users(), serving: None };
        }
    }

    /// Takes the next connection of the user whose share is not used up yet, or begins the share of the next
    /// user. Ends the round when each user has had one share.
    fn next_by_user(&mut self, spent: u64) -> Option<ClientSlot> {
        let Step::ByUser { left, serving } = &mut self.step else { return None };
        if let Some(Serving { user, end }) = *serving {
            // The user is no longer first if all its connections have been served.
            if spent < end && self.by_user.first_user() == Some(user) {
                return self.by_user.pop();
            }
            self.by_user.postpone(user);
        }
        let Some(user) = self.by_user.first_user().filter(|_| *left > 0) else {
            self.step = Step::Over;
            return None;
        };
        *left -= 1;
        *serving = Some(Serving { user, end: spent + self.share });
        self.by_user.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a round with shares of 10. The tens of a slot are its user, and user 1 has expensive connections.
    fn round(scheduler: &mut Scheduler) -> Vec<u32> {
        let mut spent = 0;
        let mut served = Vec::new();
        scheduler.begin_round(spent, 10);
        while let Some(slot) = scheduler.next(spent, |slot| UserKey(slot / 10)) {
            spent += if slot / 10 == 1 { 10 } else { 1 };
            served.push(slot);
        }
        served
    }

    #[test]
    fn cheap_connections_are_served_in_order_and_expensive_ones_by_user() {
        let mut scheduler = Scheduler::default();
        [20, 30, 21].into_iter().for_each(|slot| scheduler.push(slot));
        assert_eq!(round(&mut scheduler), [20, 30, 21]);
        [10, 11, 12, 13, 20, 30, 21].into_iter().for_each(|slot| scheduler.push(slot));
        assert_eq!(round(&mut scheduler), [10, 11, 20, 21, 30]);
        scheduler.push(20);
        assert_eq!(round(&mut scheduler), [12, 20]);
        assert_eq!(round(&mut scheduler), [13]);
        assert!(scheduler.is_empty());
    }
}
