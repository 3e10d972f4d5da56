//! Credentials of a session: the newest token, and when to ask the application for the next one.
//!
//! ```text
//!   Idle ──renewal, refusal or retry──► Wanted ──driver──► Running ──token, error or time limit──► Idle
//! ```
//!
//! The lifetime of a token is known only from AUTHORIZED.

use super::backoff::Backoff;
use super::outputs::Notice;
use crate::config::{Config, millis};
use crate::error::ConnectionError;
use crate::token::{Source, TokenSource};
use multibeam_random::Random;
use multibeam_wire::limits::TOKEN_BYTES_MAX;
use std::collections::VecDeque;
use std::fmt;

/// Shortest time between AUTHORIZED and the renewal. A function that returns the same token again would
/// otherwise be called ever faster towards the end of that token.
const RENEWAL_MS_MIN: u64 = 1000;

/// A token that was fetched longer ago may have expired, if its lifetime is very short.
const FRESH_MS: u64 = 3000;

/// Counts the tokens of a session, so that a connection can tell whether it has sent the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TokenNumber(u64);

/// Counts how often the application has asked for a new token. The user may be another one each time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Refresh(u64);

struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("..")
    }
}

/// State of the call of the application's function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fetch {
    Idle { next_at_ms: Option<u64> },
    Wanted,
    Running { until_ms: u64 },
}

#[derive(Debug)]
pub(super) struct Credentials {
    /// Whether the application can supply another token.
    is_renewable: bool,
    token: Option<Secret>,
    number: TokenNumber,
    /// From this time on no connection is opened before there is another token.
    usable_until_ms: u64,
    is_usable: bool,
    /// The token is unusable only because of [`Self::demand_fresh`].
    is_set_aside: bool,
    fetch: Fetch,
    /// The rights may have changed since the running call began, so another call follows it.
    is_call_outdated: bool,
    refresh: Refresh,
    /// The value of `refresh` when the last call began.
    call_refresh: Refresh,
    /// The value of `call_refresh` for the present token.
    token_refresh: Refresh,
    /// When the last call began.
    called_ms: u64,
    /// When the present token arrived.
    fetched_ms: u64,
    /// Why the last call has failed, if it has.
    failure: Option<ConnectionError>,
    timeout_ms: u64,
    backoff: Backoff,
}

impl Credentials {
    pub(super) fn new(source: Option<&TokenSource>, config: &Config) -> Self {
        let (token, is_renewable) = match source.map(|TokenSource { source }| source) {
            None => (None, false),
            Some(Source::Fixed(token)) => (Some(Secret(token.clone())), false),
            Some(Source::Function(_)) => (None, true),
        };
        Self {
            is_renewable,
            token,
            number: TokenNumber::default(),
            usable_until_ms: u64::MAX,
            is_usable: !is_renewable,
            is_set_aside: false,
            fetch: if is_renewable { Fetch::Wanted } else { Fetch::Idle { next_at_ms: None } },
            is_call_outdated: false,
            // Asking for the first token counts too.
            refresh: Refresh(is_renewable.into()),
            call_refresh: Refresh(0),
            token_refresh: Refresh(0),
            called_ms: 0,
            fetched_ms: 0,
            failure: None,
            timeout_ms: millis(config.token_timeout),
            backoff: Backoff::new(millis(config.backoff_min), millis(config.backoff_max)),
        }
    }

    pub(super) const fn is_renewable(&self) -> bool {
        self.is_renewable
    }

    /// Whether a connection may be opened, as of the last [`Self::expire`].
    pub(super) const fn is_usable(&self) -> bool {
        self.is_usable
    }

    /// The newest token; empty if there is none.
    pub(super) fn token(&self) -> &str {
        self.token.as_ref().map_or("", |secret| &secret.0)
    }

    pub(super) const fn number(&self) -> TokenNumber {
        self.number
    }

    /// The newest refresh of the application.
    pub(super) const fn last_refresh(&self) -> Refresh {
        self.refresh
    }

    /// The refresh that produced the present token.
    pub(super) const fn token_refresh(&self) -> Refresh {
        self.token_refresh
    }

    pub(super) const fn is_fetching(&self) -> bool {
        matches!(self.fetch, Fetch::Running { .. })
    }

    /// The result of the last call, unless another one is due or running.
    pub(super) fn result(&self) -> Option<Result<(), &ConnectionError>> {
        matches!(self.fetch, Fetch::Idle { .. }).then(|| self.failure.as_ref().map_or(Ok(()), Err))
    }

    /// Whether there is no usable token yet, and a call for one is due or running that does not follow a
    /// failure.
    pub(super) fn expects_token(&self) -> bool {
        !self.is_usable && self.failure.is_none() && self.result().is_none()
    }

    /// Asks for a new token now. The present one stays in use meanwhile.
    pub(super) fn refresh(&mut self, notices: &mut VecDeque<Notice>) {
        if self.is_fetching() {
            self.is_call_outdated = true;
        } else if self.is_renewable {
            self.fetch = Fetch::Wanted;
            notices.push_back(Notice::TokenFetch);
        }
    }

    /// As [`Self::refresh`], for the application, whose user may have changed.
    pub(super) fn refresh_for_application(&mut self, notices: &mut VecDeque<Notice>) {
        self.refresh.0 += u64::from(self.is_renewable);
        self.refresh(notices);
    }

    /// Whether the last call that has ended was a failure.
    pub(super) const fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Asks for a new token as soon as the last call is a second old.
    pub(super) fn refresh_soon(&mut self, now_ms: u64) {
        self.refresh_by(now_ms.max(self.called_ms + RENEWAL_MS_MIN), false);
    }

    /// Asks for a new token by this time. With `is_refused` the present one is no longer used.
    pub(super) fn refresh_by(&mut self, at_ms: u64, is_refused: bool) {
        if !self.is_renewable {
            return;
        }
        self.is_usable &= !is_refused;
        if let Fetch::Idle { next_at_ms } = &mut self.fetch {
            *next_at_ms = Some(next_at_ms.map_or(at_ms, |due_ms| due_ms.min(at_ms)));
        }
    }

    pub(super) const fn next_deadline_ms(&self) -> Option<u64> {
        match self.fetch {
            Fetch::Idle { next_at_ms } => next_at_ms,
            Fetch::Wanted => None,
            Fetch::Running { until_ms } => Some(until_ms),
        }
    }

    /// Returns whether the driver has to call the function now.
    pub(super) fn start_fetch(&mut self, now_ms: u64) -> bool {
        let is_wanted = self.fetch == Fetch::Wanted;
        if is_wanted {
            self.fetch = Fetch::Running { until_ms: now_ms + self.timeout_ms };
            self.called_ms = now_ms;
            self.call_refresh = self.refresh;
        }
        is_wanted
    }

    /// Ends the running call. After an error the previous token stays in use.
    pub(super) fn handle_fetched(
        &mut self,
        fetched: Result<String, ConnectionError>,
        now_ms: u64,
        random: &mut Random,
    ) -> Result<(), ConnectionError> {
        let fetched = fetched.and_then(|token| check_length(&token).map(|()| token));
        let is_outdated = std::mem::take(&mut self.is_call_outdated);
        self.failure = fetched.as_ref().err().cloned();
        self.is_usable |= std::mem::take(&mut self.is_set_aside);
        match fetched {
            Ok(token) => {
                self.token = Some(Secret(token));
                self.fetched_ms = now_ms;
                self.number = TokenNumber(self.number.0 + 1);
                self.token_refresh = self.call_refresh;
                self.is_usable = true;
                self.usable_until_ms = u64::MAX;
                self.fetch = if is_outdated { Fetch::Wanted } else { Fetch::Idle { next_at_ms: None } };
                self.backoff.reset();
                Ok(())
            }
            Err(error) => {
                self.fetch = Fetch::Idle { next_at_ms: Some(now_ms + self.backoff.next_ms(random)) };
                Err(error)
            }
        }
    }

    /// A node has accepted the token `number`. Schedules the renewal.
    pub(super) fn handle_authorized(
        &mut self,
        number: TokenNumber,
        valid_ms: u64,
        now_ms: u64,
        random: &mut Random,
    ) {
        if !self.is_renewable || number != self.number {
            return;
        }
        self.usable_until_ms = now_ms + valid_ms;
        // A token that another node has refused is replaced as already scheduled.
        if matches!(self.fetch, Fetch::Idle { .. }) && self.is_usable {
            let renewal_ms = random.between(valid_ms * 6 / 10, valid_ms * 8 / 10);
            // Publishes may be waiting for an earlier call, such as the retry of one that has failed.
            self.refresh_by(now_ms + renewal_ms.max(RENEWAL_MS_MIN), false);
        }
    }

    /// A node has refused the token `number`.
    pub(super) fn handle_refused(&mut self, number: TokenNumber, notices: &mut VecDeque<Notice>) {
        if !self.is_renewable || number != self.number {
            return;
        }
        self.is_usable = false;
        if matches!(self.fetch, Fetch::Idle { .. }) {
            self.fetch = Fetch::Wanted;
            notices.push_back(Notice::TokenFetch);
        }
    }

    /// Sets a token aside if it is not fresh, and asks for another one. It is used again if that call fails.
    pub(super) fn demand_fresh(&mut self, now_ms: u64, notices: &mut VecDeque<Notice>) {
        if self.is_usable && self.failure.is_none() && now_ms > self.fetched_ms + FRESH_MS {
            self.handle_refused(self.number, notices);
            self.is_set_aside = true;
        }
    }

    pub(super) const fn expire(&mut self, now_ms: u64) {
        self.is_usable &= now_ms < self.usable_until_ms;
    }

    /// Asks for a call that is due, or ends one that takes too long.
    pub(super) fn handle_timeout(
        &mut self,
        now_ms: u64,
        random: &mut Random,
        notices: &mut VecDeque<Notice>,
    ) -> Result<(), ConnectionError> {
        self.expire(now_ms);
        if self.next_deadline_ms().is_none_or(|at_ms| now_ms < at_ms) {
            return Ok(());
        }
        notices.push_back(Notice::TokenFetch);
        if self.is_fetching() {
            let detail = format!("no result within {} ms", self.timeout_ms);
            return self.handle_fetched(Err(ConnectionError::TokenUnavailable { detail }), now_ms, random);
        }
        self.fetch = Fetch::Wanted;
        Ok(())
    }

    /// Ends the running call, and asks for no other.
    pub(super) fn close(&mut self, notices: &mut VecDeque<Notice>) {
        if self.is_fetching() {
            notices.push_back(Notice::TokenFetch);
        }
        self.is_renewable = false;
        self.fetch = Fetch::Idle { next_at_ms: None };
    }

    pub(super) fn invariants(&self) {
        let is_unscheduled = self.fetch == Fetch::Idle { next_at_ms: None };
        assert!(self.is_renewable || is_unscheduled);
        assert!(!self.is_renewable || self.is_usable || !is_unscheduled, "waits for a token forever");
    }
}

pub(super) const fn check_length(token: &str) -> Result<(), ConnectionError> {
    if token.len() > TOKEN_BYTES_MAX {
        Err(ConnectionError::TokenTooLong { len: token.len() })
    } else {
        Ok(())
    }
}
