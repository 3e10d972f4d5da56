//! [`Busiest`]: the users whose requests have recently caused the most work, for `multibeam top`.
//!
//! Work is sampled, and counted in a table of fixed size with the algorithm of Misra and Gries. So it costs
//! little for each request, and a user that causes a large part of the work is always listed.

use super::ClientsState;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::identity::User;
use multibeam_model::ids::ClientSlot;
use std::time::Duration;

const USERS_MAX: usize = 64;

/// The user whose request completes this much work is charged for all of it.
const SAMPLE_WORK: u64 = 4096;

/// Earlier work counts half after this time.
const HALF_LIFE_US: u64 = 10_000_000;

#[derive(Debug)]
pub(crate) struct Busiest {
    users: Vec<(User, u64)>,
    unsampled: u64,
    /// The number of half-lives at the last sample.
    period: u64,
}

impl Default for Busiest {
    fn default() -> Self {
        Self { users: Vec::with_capacity(USERS_MAX), unsampled: 0, period: 0 }
    }
}

impl Busiest {
    /// The number of half-lives since the last sample. It is at most 63, so that it is a valid shift.
    fn halvings(&self, now: Time) -> u64 {
        (now.0 / HALF_LIFE_US).saturating_sub(self.period).min(63)
    }

    /// Charges all work since the last sample to `user`, after halving the earlier work for each half-life
    /// that has passed.
    #[cold]
    fn sample(&mut self, user: &User, now: Time) {
        let work = std::mem::take(&mut self.unsampled);
        let halvings = self.halvings(now);
        self.period = now.0 / HALF_LIFE_US;
        self.users.iter_mut().for_each(|(_, work)| *work >>= halvings);
        match self.users.iter().position(|(listed, _)| listed == user) {
            Some(at) => self.users[at].1 += work,
            None if self.users.len() < USERS_MAX => self.users.push((user.clone(), work)),
            // The table is full, so all counters shrink instead. Those of small users reach 0 and free their
            // entries.
            None => self.users.iter_mut().for_each(|(_, counted)| *counted = counted.saturating_sub(work)),
        }
        self.users.retain(|(_, work)| *work > 0);
    }

    /// The users with their recent work.
    pub(crate) fn iter(&self, now: Time) -> impl Iterator<Item = (&User, Duration)> {
        let time =
            move |units: u64| work::UNIT * u32::try_from(units >> self.halvings(now)).unwrap_or(u32::MAX);
        self.users.iter().map(move |(user, units)| (user, time(*units)))
    }
}

impl ClientsState {
    /// Counts work that the requests of a client have caused.
    #[inline]
    pub fn record_work(&mut self, slot: ClientSlot, work: u64, now: Time) {
        self.busiest.unsampled += work;
        if self.busiest.unsampled >= SAMPLE_WORK {
            match self.ledger.account_of(slot) {
                Some(account) => self.busiest.sample(&self.ledger.account(account).user, now),
                // The connection is gone. The next user must not be charged for it.
                None => self.busiest.unsampled -= work,
            }
        }
    }
}
