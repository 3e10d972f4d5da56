//! Publish rates: a token bucket for each user that has a limit and has published lately.
//!
//! A bucket holds the messages of one second. It is not part of the user's account, because it has to outlast
//! the connections of the user. Each shard has its own buckets, and allows the whole rate: a user usually has
//! only one connection.
//!
//! The writes of stored MQTT sessions have the same rate, in buckets of their own. Otherwise the CONNECT of a
//! client with a low rate would use up its first publish.

use super::Clients;
use crate::config::RATE_UNLIMITED;
use crate::stats::Stat;
use multibeam_model::identity::User;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::ErrorCode;
use std::collections::BTreeMap;

const SECOND_NS: u64 = 1_000_000_000;

/// Full buckets are not removed from a table with fewer entries.
const TIDY_MIN: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Rates {
    /// When the bucket of each user is full again, in nanoseconds.
    full_at_ns: BTreeMap<User, u64>,
    /// Number of entries at which the full buckets are removed.
    tidy_at: usize,
}

impl Rates {
    /// Whether a user may publish `count` messages. More than a bucket holds are allowed when it is full.
    fn allows(&self, user: &User, rate: u32, count: usize, now_ns: u64) -> bool {
        let used_ns = self.full_at_ns.get(user).map_or(0, |full_at_ns| full_at_ns.saturating_sub(now_ns));
        used_ns == 0 || used_ns + cost_ns(rate, count) <= SECOND_NS
    }

    /// Takes `count` messages, even if the bucket lacks them. Returns when it is full again.
    fn take(&mut self, user: &User, rate: u32, count: usize, now_ns: u64) -> u64 {
        if let Some(full_at_ns) = self.full_at_ns.get_mut(user) {
            *full_at_ns = now_ns.max(*full_at_ns) + cost_ns(rate, count);
            return *full_at_ns;
        }
        // A full bucket is the same as none. Removing them only when the table has doubled keeps the cost per
        // publish constant.
        if self.full_at_ns.len() >= self.tidy_at {
            self.full_at_ns.retain(|_, full_at_ns| *full_at_ns > now_ns);
            self.tidy_at = TIDY_MIN.max(2 * self.full_at_ns.len());
        }
        let full_at_ns = now_ns + cost_ns(rate, count);
        self.full_at_ns.insert(user.clone(), full_at_ns);
        full_at_ns
    }
}

/// The time in which a bucket regains this many messages.
fn cost_ns(rate: u32, count: usize) -> u64 {
    count as u64 * SECOND_NS / u64::from(rate.max(1))
}

impl Clients<'_> {
    /// The messages per second that the user of a client may publish, if that is limited.
    ///
    /// A rate in its token replaces the setting. A client that acts for the node itself has no limit.
    #[inline]
    pub(crate) fn publish_rate(&self, id: ConnectionId) -> Option<u32> {
        let of_token =
            self.state[id.slot].authorization().and_then(|token| token.limits.publishes_per_second);
        Some(of_token.map_or(self.turn.config.publishes_per_second, u32::from))
            .filter(|rate| *rate < RATE_UNLIMITED && !self.state[id.slot].is_trusted())
    }

    /// Whether the user of a client may publish `count` more messages now.
    pub(crate) fn allows_rate(&self, id: ConnectionId, rate: u32, count: usize, now: Time) -> bool {
        self.state.ledger.account_of(id.slot).is_none_or(|account| {
            self.state.rates.allows(
                &self.state.ledger.account(account).user,
                rate,
                count,
                now.0.saturating_mul(1000),
            )
        })
    }

    /// Fails with [`ErrorCode::PublishRate`] if the user of a client may not publish `count` more messages
    /// now.
    pub(crate) fn check_rate(
        &mut self,
        id: ConnectionId,
        rate: u32,
        count: usize,
        now: Time,
    ) -> Result<(), ErrorCode> {
        if self.allows_rate(id, rate, count, now) {
            return Ok(());
        }
        self.turn.stats.add(Stat::RateLimited, 1);
        Err(ErrorCode::PublishRate)
    }

    /// Counts the first write of a stored session. Fails with [`ErrorCode::PublishRate`] if its user has to
    /// wait for that.
    ///
    /// A client without a rate or without an account always passes. A refused attempt uses none of the rate.
    pub(crate) fn admit_session(&mut self, id: ConnectionId) -> Result<(), ErrorCode> {
        let Some((rate, account)) = self.publish_rate(id).zip(self.state.ledger.account_of(id.slot)) else {
            return Ok(());
        };
        let user = &self.state.ledger.account(account).user;
        let now_ns = self.turn.now.0.saturating_mul(1000);
        if !self.state.session_rates.allows(user, rate, 1, now_ns) {
            self.turn.stats.add(Stat::RateLimited, 1);
            return Err(ErrorCode::PublishRate);
        }
        self.state.session_rates.take(user, rate, 1, now_ns);
        Ok(())
    }

    /// Counts a later write of a stored session, and returns when it may begin. A client has at most one that
    /// waits.
    pub(crate) fn schedule_save(&mut self, id: ConnectionId, now: Time) -> Time {
        let Some((rate, account)) = self.publish_rate(id).zip(self.state.ledger.account_of(id.slot)) else {
            return now;
        };
        let user = &self.state.ledger.account(account).user;
        let full_at_ns = self.state.session_rates.take(user, rate, 1, now.0.saturating_mul(1000));
        now.max(Time(full_at_ns.saturating_sub(SECOND_NS) / 1000))
    }

    /// Counts messages that a client has published.
    pub(crate) fn count_published(&mut self, id: ConnectionId, rate: u32, count: usize, now: Time) {
        let Some(account) = self.state.ledger.account_of(id.slot) else { return };
        self.state.rates.take(
            &self.state.ledger.account(account).user,
            rate,
            count,
            now.0.saturating_mul(1000),
        );
    }
}
