//! [`FailedLogins`]: counts wrong passwords, and says how long the next login has to wait.
//!
//! The wait comes before the password is checked, so a guesser learns nothing by leaving early. It also
//! applies between the attempts for one name, so many connections of a shard guess no faster than one.
//! Failures count only for the address that they come from, so a stranger at another one cannot lock a user
//! out.
//!
//! Two rules protect the user from neighbours behind the same address. A wrong password that is repeated, as
//! by a device that was not updated, is no new guess and holds up no other attempt. And a client that has
//! logged in before does not wait for the guesses of others. That ends with its own first wrong password,
//! so a guesser who knows its client id gets one more guess in ten minutes.

use crate::commands::login::Login;
use multibeam_model::Time;
use multibeam_model::identity::UserId;
use multibeam_token::{KnownClients, digest};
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

/// Counters of a shard, which take about 300 KiB. The one that was raised longest ago is evicted.
const COUNTERS_MAX: usize = 2048;

/// Wrong passwords of one name that are recognized when they are repeated.
const WRONG_KEPT: usize = 4;

/// A login with a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) source: LoginSource,
    /// The source of all clients with this name and address. It differs from `source` for a known client.
    of_name: LoginSource,
    /// Cryptographic hashes: of the address, the name and the client id, and of the name and the password.
    pub(super) client: u64,
    password: u64,
}

impl Attempt {
    /// `None` for a cookie, because a browser sends an old one without any guessing.
    pub(super) fn of(
        login: &Login,
        address: UserId,
        known: &KnownClients,
        failed: &FailedLogins,
    ) -> Option<Self> {
        let name = login.name()?;
        let client_id = login.client_id.as_deref().unwrap_or_default();
        let client = digest(&[&address.bits().to_le_bytes(), name.as_bytes(), client_id.as_bytes()]) as u64;
        let password = digest(&[name.as_bytes(), login.password.as_deref().unwrap_or_default()]) as u64;
        let own = LoginSource { address, name: client };
        let of_name = LoginSource::new(address, &name);
        let source =
            if known.contains(client) && !failed.counters.contains_key(&own) { own } else { of_name };
        Some(Self { source, of_name, client, password })
    }
}

/// The address and the user name of a login, or its client if that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LoginSource {
    address: UserId,
    /// A cryptographic hash, or 0 for the counter of the address itself.
    name: u64,
}

impl LoginSource {
    fn new(address: UserId, name: &str) -> Self {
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

#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    failures: u32,
    raised_at: Time,
    /// The last wrong passwords, and when the newest was first tried.
    wrong: [u64; WRONG_KEPT],
    guessed_at: Time,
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

    /// When a new password for this name may be checked, if the wait after the last guess is not over. A
    /// guess among the `unanswered` attempts counts as failing now.
    ///
    /// The counter of the address does not apply here. Otherwise one guesser would keep all devices behind
    /// that address from connecting.
    pub(super) fn blocked_until<'a>(
        &self,
        attempt: &Attempt,
        mut unanswered: impl Iterator<Item = &'a Attempt>,
        now: Time,
    ) -> Option<Time> {
        let counter = self.counters.get(&attempt.source)?;
        let is_guess =
            |other: &Attempt| other.source == attempt.source && !counter.wrong.contains(&other.password);
        let since = if unanswered.any(is_guess) { now } else { counter.guessed_at };
        let until = since + delay_after(counter.failures.checked_sub(FREE_FAILURES)?);
        (until > now && is_guess(attempt)).then_some(until)
    }

    pub(super) fn handle_failure(&mut self, attempt: Attempt, now: Time) {
        let Attempt { of_name: source, password, .. } = attempt;
        if attempt.source != source {
            self.raise(attempt.source, now);
        }
        // Each name counts once, so that one device with an old password does not slow down its neighbours.
        if !self.counters.contains_key(&source) {
            self.raise(source.whole_address(), now);
        }
        let counter = self.raise(source, now);
        if !counter.wrong.contains(&password) {
            counter.wrong.rotate_right(1);
            counter.wrong[0] = password;
            counter.guessed_at = now;
        }
        self.evict(now);
    }

    pub(super) fn handle_success(&mut self, Attempt { source, client, .. }: Attempt) {
        self.remove(LoginSource { name: client, ..source });
        self.remove(source);
        // Behind a proxy, most logins are right, and the address must not stay slow.
        if let Some(counter) = self.counters.get_mut(&source.whole_address()) {
            counter.failures = counter.failures.saturating_sub(1);
        }
    }

    fn raise(&mut self, source: LoginSource, now: Time) -> &mut Counter {
        let before = self.remove(source).unwrap_or_default();
        self.by_age.insert((now, source));
        // The limit lets a few successes end the wait after any number of failures.
        let failures = (before.failures + 1).min(2 * FREE_NAMES);
        self.counters.entry(source).or_insert(Counter { failures, raised_at: now, ..before })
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
    fn only_new_guesses_hold_up_a_login_and_none_that_of_a_known_client() {
        let known = KnownClients::default();
        let attempt_after = |failed: &FailedLogins, client_id: &str, password: u8| {
            let (client_id, username) = (Some(client_id.to_owned()), Some("ann".to_owned()));
            let login = Login { client_id, username, password: Some(vec![password]), ..Login::default() };
            Attempt::of(&login, UserId::new(1), &known, failed).unwrap()
        };
        let attempt = |client_id, password| attempt_after(&FailedLogins::default(), client_id, password);
        known.prepare();
        known.insert(attempt("phone", 0).client);
        let mut failed = FailedLogins::default();
        let second = |second: u64| Time(second * 1_000_000);
        (0..10).for_each(|at| failed.handle_failure(attempt("old", 1), second(at)));
        let waits = |failed: &FailedLogins, attempt, running| {
            failed.blocked_until(&attempt, [running].iter(), second(10)).is_some()
        };
        assert!(!waits(&failed, attempt("new", 0), attempt("old", 1)));
        assert!(waits(&failed, attempt("new", 0), attempt("guesser", 2)));
        failed.handle_failure(attempt("guesser", 2), second(9));
        assert!(waits(&failed, attempt("guesser", 3), attempt("old", 1)));
        assert!(!waits(&failed, attempt("phone", 0), attempt("guesser", 3)));
        failed.handle_failure(attempt("phone", 4), second(9));
        assert!(waits(&failed, attempt_after(&failed, "phone", 5), attempt("old", 1)));
    }

    #[test]
    fn address_that_tries_many_names_waits_and_takes_bounded_memory() {
        let source = |address, name: u64| LoginSource::new(UserId::new(address), &name.to_string());
        let mut failed = FailedLogins::default();
        for name in 0..5000 {
            failed.handle_failure(
                Attempt { source: source(1, name), of_name: source(1, name), client: 1, password: 1 },
                Time(name),
            );
        }
        let now = Time(5000);
        assert_eq!(failed.counters.len(), COUNTERS_MAX);
        assert_eq!(failed.delay(source(1, 9999), now), DELAY_MAX);
        assert_eq!(failed.delay(source(2, 4999), now), Duration::ZERO);
        assert_eq!(failed.delay(source(1, 9999), now + KEPT_FOR), Duration::ZERO);
    }
}
