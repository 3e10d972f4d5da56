//! Lets a shard borrow from the node's budgets for messages, topics and last values between its turns.
//! [`StoredBytes`] has the rules. It also tells the shard how much of the node's memory for clients the
//! children of a split may use (G10).

use super::Loop;
use crate::shard::kernel::Kernel;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::log::budgets::StoredBytes;
use multibeam_broker::log::loan::loan_capacity;
use multibeam_rings::Reserve;
use std::sync::Arc;

/// A shard reports its use of the memory for clients in steps of this part of its share, so that it rarely
/// writes to the counter that all shards read.
const USERS_STEP_PART: usize = 256;

/// The parts of the budgets that belong to no shard.
#[derive(Clone, Debug)]
pub struct Reserves {
    /// The equal part of each budget for one shard, of which it lends some to the reserve.
    part: StoredBytes,
    messages: Arc<Reserve>,
    topics: Arc<Reserve>,
    values: Arc<Reserve>,
    sessions: Arc<Reserve>,
    /// The memory that clients and the children of a split may use together. Clients take theirs in any case.
    users: Arc<Reserve>,
    users_step: usize,
}

impl Reserves {
    /// The reserves of a node with this many shards, each of which has the settings `config`.
    #[must_use]
    pub fn new(config: &ShardConfig, shards: usize) -> Self {
        let part = StoredBytes::part_of(config);
        let reserve = |part| Arc::new(Reserve::new(shards * StoredBytes::lent(part)));
        Self {
            part,
            messages: reserve(part.messages),
            topics: reserve(part.topics),
            values: reserve(part.values),
            sessions: reserve(part.sessions),
            users: Arc::new(Reserve::new(loan_capacity(shards * config.users_bytes_max, 0, 0))),
            users_step: (config.users_bytes_max / USERS_STEP_PART).max(1),
        }
    }
}

#[derive(Debug)]
pub(super) struct Borrowed {
    reserves: Reserves,
    borrowed: StoredBytes,
    /// What the shard has taken from [`Reserves::users`].
    reported: usize,
}

/// Borrows or gives back what is due for one budget, and returns the limit of the shard. `part` is the
/// shard's equal part of the budget, `used` is what it stores, and `loan` is what it has borrowed, which is
/// updated.
#[inline]
fn adjust(reserve: &Reserve, part: usize, used: usize, loan: &mut usize) -> usize {
    let wanted = StoredBytes::wanted_loan(part, used, *loan);
    if wanted > *loan {
        *loan += reserve.borrow(wanted - *loan);
    } else if wanted < *loan {
        reserve.give_back(*loan - wanted);
        *loan = wanted;
    }
    part - StoredBytes::lent(part) + *loan
}

/// As [`adjust`], for last values. A shard gets those from its disk and from other nodes whatever its limit
/// is, and another shard may have borrowed the reserve first. It then takes its equal part, and the shards
/// that have more give back what they do not use.
#[inline]
fn adjust_values(reserve: &Reserve, part: usize, used: usize, loan: &mut usize) -> usize {
    let own = part - StoredBytes::lent(part);
    let limit = adjust(reserve, part, used, loan);
    if limit < used.min(part) {
        // The shard already uses more than it could borrow, so it takes the rest of its equal part.
        reserve.overdraw(part - limit);
        *loan += part - limit;
    } else if limit > used.max(part) {
        // Another shard may have overdrawn the reserve, which borrowed but unused bytes make up for.
        let returned = reserve.excess().min(limit - used.max(part));
        if returned > 0 {
            reserve.give_back(returned);
            *loan -= returned;
        }
    }
    own + *loan
}

/// Reports that a shard uses `used` of the memory for clients and children, and returns how much it may use.
/// `reported` is what it has taken from the reserve, which is updated.
#[inline]
fn adjust_users(reserve: &Reserve, step: usize, used: usize, reported: &mut usize) -> usize {
    if used > *reported {
        let more = (used - *reported).next_multiple_of(step);
        reserve.overdraw(more);
        *reported += more;
    } else if used + 2 * step < *reported {
        reserve.give_back(*reported - used - step);
        *reported = used + step;
    }
    (*reported + reserve.left()).saturating_sub(reserve.excess())
}

impl<K: Kernel> Loop<K> {
    /// Makes the shard share its budgets with the other shards that have these reserves.
    #[must_use]
    pub fn with_reserves(mut self, reserves: Reserves) -> Self {
        self.borrowed = Some(Borrowed { reserves, borrowed: StoredBytes::default(), reported: 0 });
        self.adjust_borrowing();
        self
    }

    /// Borrows or gives back according to what the shard stores now, and tells it the resulting limits.
    pub(super) fn adjust_borrowing(&mut self) {
        let Some(Borrowed { reserves, borrowed, reported }) = &mut self.borrowed else { return };
        let part = reserves.part;
        let used = self.shard.stored_bytes();
        let limits = StoredBytes {
            messages: adjust(&reserves.messages, part.messages, used.messages, &mut borrowed.messages),
            topics: adjust(&reserves.topics, part.topics, used.topics, &mut borrowed.topics),
            values: adjust_values(&reserves.values, part.values, used.values, &mut borrowed.values),
            sessions: adjust_values(&reserves.sessions, part.sessions, used.sessions, &mut borrowed.sessions),
        };
        let borrowable = StoredBytes {
            messages: reserves.messages.left(),
            topics: reserves.topics.left(),
            values: reserves.values.left(),
            sessions: reserves.sessions.left(),
        };
        self.shard.set_stored_bytes_max(limits, borrowable);
        let (users_bytes, loan_bytes) = self.shard.users_and_loan_bytes();
        let bytes_max =
            adjust_users(&reserves.users, reserves.users_step, users_bytes + loan_bytes, reported);
        self.shard.set_loan_bytes_max(bytes_max.saturating_sub(users_bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_on_one_shard_may_use_what_the_clients_of_all_shards_leave_free() {
        let reserve = Reserve::new(1000);
        let [mut of_children, mut of_clients] = [0; 2];
        adjust_users(&reserve, 10, 200, &mut of_clients);
        assert_eq!(adjust_users(&reserve, 10, 700, &mut of_children), 800);
        adjust_users(&reserve, 10, 400, &mut of_clients);
        assert_eq!(adjust_users(&reserve, 10, 700, &mut of_children), 600, "the clients come first");
        adjust_users(&reserve, 10, 0, &mut of_clients);
        assert_eq!(adjust_users(&reserve, 10, 700, &mut of_children), 990);
    }

    #[test]
    fn shard_that_restores_its_values_last_still_gets_its_part() {
        let part = 16 << 20;
        let reserve = Reserve::new(2 * StoredBytes::lent(part));
        let mut borrowed = [0; 2];
        let mut turn = || borrowed.each_mut().map(|loan| adjust_values(&reserve, part, part / 16 * 15, loan));
        turn();
        assert_eq!((turn(), reserve.excess()), ([part; 2], 0));
    }
}
