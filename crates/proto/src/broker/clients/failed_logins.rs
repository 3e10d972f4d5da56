//! [`FailedLogins`]: counts wrong passwords, and says how long the next login has to wait.
//!
//! The wait comes before the password is checked, so a guesser learns nothing by leaving early. It also
//! applies between the attempts for one name, so many connections of a shard guess no faster than one.
//! Failures count only for the address that they come from, so a stranger at another one cannot lock a user
//! out.

use crate::broker::base::identity::UserId;
use crate::time::Time;
use multibeam_token::digest;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Wrong passwords for one name before its logins wait. This allows for typing errors.
const FREE_FAILURES: u32 = 3;

/// Names with wrong passwords before all logins of their address wait. Many devices may share an address.
const FREE_NAMES: u32 = 20;

/// The wait doubles with each failure. The longest one leaves time to check the password within the
/// handshake.
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(2);

/// Failures are forgotten this long after the last one.
const KEPT_FOR: Duration = Duration::from_mins(10);

/// Counters of a shard, which take about 200 KiB. The one that was raised longest ago is evicted.
const COUNTERS_MAX: usize = 2048;

/// The address and the user name of a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LoginSource {
    address: UserId,
    /// A cryptographic hash, or 0 for the counter of the address itself.
    name: u64,
}

impl LoginSource {
    pub(super) fn new(address: UserId, name: &str) -> Self {
        Self { address, name: digest(&[name.as_bytes()]) as u64 }
    }

    const fn whole_address(self) -> Self {
        Self { address: self.address, name: 0 }
    }
}

#[derive(Debug, Default)]
pub(super) struct FailedLogins {
    counters: BTreeMap<LoginSource, Counter>,
    by_age: BTreeSet<(Time, LoginSource)>,
}

#[derive(Clone, Copy, Debug)]
struct Counter {
    failures: u32,
    raised_at: Time,
}

fn delay_after(doublings: u32) -> Duration {
    DELAY_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(DELAY_MAX)
}

impl FailedLogins {
    /// How long a login has to wait before it is checked. It also evicts the counters that are too old.
    pub(super) fn delay(&mut self, source: LoginSource, now: Time) -> Duration {
        self.evict(now);
        // The failures beyond the free ones, or `None` while some are still free.
        let excess = |source, free| self.counters.get(&source)?.failures.checked_sub(free);
        let doublings = excess(source, FREE_FAILURES).max(excess(source.whole_address(), FREE_NAMES));
        doublings.map_or(Duration::ZERO, delay_after)
    }

    /// When the password of this name may be checked again, if the wait after its last failure is not over.
    /// `is_being_checked` says that another attempt has no answer yet, which counts as failing now.
    ///
    /// The counter of the address does not apply here. Otherwise one guesser would keep all devices behind
    /// that address from connecting.
    pub(super) fn blocked_until(
        &self,
        source: LoginSource,
        is_being_checked: bool,
        now: Time,
    ) -> Option<Time> {
        let counter = self.counters.get(&source)?;
        let since = if is_being_checked { now } else { counter.raised_at };
        let until = since + delay_after(counter.failures.checked_sub(FREE_FAILURES)?);
        (until > now).then_some(until)
    }

    pub(super) fn handle_failure(&mut self, source: LoginSource, now: Time) {
        // Each name counts once, so that one device with an old password does not slow down its neighbours.
        if !self.counters.contains_key(&source) {
            self.raise(source.whole_address(), now);
        }
        self.raise(source, now);
        self.evict(now);
    }

    pub(super) fn handle_success(&mut self, source: LoginSource) {
        self.remove(source);
        // Behind a proxy, most logins are right, and the address must not stay slow.
        if let Some(counter) = self.counters.get_mut(&source.whole_address()) {
            counter.failures = counter.failures.saturating_sub(1);
        }
    }

    fn raise(&mut self, source: LoginSource, now: Time) {
        let before = self.remove(source).map_or(0, |counter| counter.failures);
        // The limit lets a few successes end the wait after any number of failures.
        self.counters.insert(source, Counter { failures: (before + 1).min(2 * FREE_NAMES), raised_at: now });
        self.by_age.insert((now, source));
    }

    fn remove(&mut self, source: LoginSource) -> Option<Counter> {
        let counter = self.counters.remove(&source)?;
        self.by_age.remove(&(counter.raised_at, source));
        Some(counter)
    }

    fn evict(&mut self, now: Time) {
        while let Some(&(raised_at, source)) = self.by_age.first()
            && (self.counters.len() > COUNTERS_MAX || now.since(raised_at) >= KEPT_FOR)
        {
            self.remove(source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_that_tries_many_names_waits_and_takes_bounded_memory() {
        let source = |address, name: u64| LoginSource::new(UserId::new(address), &name.to_string());
        let mut failed = FailedLogins::default();
        for name in 0..5000 {
            failed.handle_failure(source(1, name), Time(name));
        }
        let now = Time(5000);
        assert_eq!(failed.counters.len(), COUNTERS_MAX);
        assert_eq!(failed.delay(source(1, 9999), now), DELAY_MAX);
        assert_eq!(failed.delay(source(2, 4999), now), Duration::ZERO);
        assert_eq!(failed.delay(source(1, 9999), now + KEPT_FOR), Duration::ZERO);
    }
}
