//! Methods of a session for tokens: calls of the application's function, and the topics of the token.

use super::credentials::Refresh;
use super::{Link, Notice, Session};
use crate::cursor::{Cursor, Start};
use crate::error::{ConnectionError, SubscribeError};
use crate::status::State;
use crate::token::TokenSource;
use multibeam_wire::SubscriptionId;

impl Session {
    /// Returns whether to call the token function now, once for each call. Report its result with
    /// [`Self::handle_token`].
    pub fn poll_token_fetch(&mut self, now_ms: u64) -> bool {
        let starts = self.state.credentials.start_fetch(now_ms);
        // The time limit of the call is a new deadline.
        self.wake |= starts;
        starts
    }

    /// Whether the session still wants the result of the running call. If not, cancel the call.
    #[must_use]
    pub const fn is_fetching_token(&self) -> bool {
        self.state.credentials.is_fetching()
    }

    /// The token function has returned a token, or has failed. Ignored if the session no longer
    /// wants the result.
    pub fn handle_token(&mut self, fetched: Result<String, ConnectionError>, now_ms: u64) {
        if !self.is_fetching_token() {
            return;
        }
        let previous = self.state.credentials.token_refresh();
        let had_failed = self.state.credentials.has_failed();
        match self.state.credentials.handle_fetched(fetched, now_ms, &mut self.state.random) {
            Ok(()) => self.check_user(previous, had_failed),
            Err(error) => self.report_token_failure(error),
        }
        self.state.end_renewal();
        self.state.notices.push_back(Notice::TokenFetched);
        self.wake = true;
        self.invariants();
    }

    /// Ends the publishes and the connection that do not belong to the user of a new token. The refresh
    /// `previous` has produced the token before it, and `had_failed` says whether the token function has
    /// failed in between.
    fn check_user(&mut self, previous: Refresh, had_failed: bool) {
        let state = &mut self.state;
        let has_changed = state.user.handle_token(state.credentials.token());
        let current = state.credentials.token_refresh();
        // No token tells who the user was between two refreshes. If they were within one call, it is taken to
        // be the user before and after them, so that an application may refresh several times in a row.
        let is_former = |made_in| {
            if made_in <= previous { has_changed } else { made_in < current && (has_changed || had_failed) }
        };
        state.publishes.end_of_former_user(is_former, &mut state.notices);
        if let Link::Open(connection) = &mut self.link {
            connection.end_if_user_has_changed(state);
        }
    }

    /// Asks for a new token for the connection, and for each subscription that has its own.
    pub fn refresh_token(&mut self) {
        self.state.credentials.refresh_for_application(&mut self.state.notices);
        self.state.rights.refresh(&mut self.state.notices);
    }

    /// The result of the last call of the token function; `None` while another one is due or running.
    #[must_use]
    pub fn token_result(&self) -> Option<Result<(), ConnectionError>> {
        self.state.credentials.result().map(|result| result.map_err(Clone::clone))
    }

    /// Gives a subscription a token of its own. Call it before the output is next polled.
    pub fn set_subscription_token(&mut self, id: SubscriptionId, source: TokenSource) {
        self.state.rights.add(id, source, &self.config);
        self.state.subscriptions.hold(id);
        self.state.notices.push_back(Notice::TokenFetch);
    }

    /// Returns a subscription whose token function has to be called now, once for each call. Report its
    /// result with [`Self::handle_subscription_token`].
    pub fn poll_subscription_token_fetch(&mut self, now_ms: u64) -> Option<(SubscriptionId, TokenSource)> {
        let fetch = self.state.rights.start_fetch(now_ms).filter(|_| !self.closed);
        self.wake |= fetch.is_some();
        fetch
    }

    /// As [`Self::handle_token`], for the token of a subscription. An empty token ends the subscription.
    pub fn handle_subscription_token(
        &mut self,
        id: SubscriptionId,
        fetched: Result<String, ConnectionError>,
        now_ms: u64,
    ) {
        if let Err(error) = self.state.handle_subscription_token(id, fetched, now_ms) {
            self.report_token_failure(error);
        }
        self.wake = true;
    }

    /// Subscribes to the topics of the token from now on, until the last listener is removed.
    /// [`Notice::TokenTopics`] announces each subscription.
    ///
    /// # Errors
    /// As [`crate::Client::token_subscriptions`].
    pub fn add_token_listener(
        &mut self,
        saved: Vec<(String, Cursor)>,
        start_if_none: Start,
        now_ms: u64,
    ) -> Result<(), SubscribeError> {
        self.state.token_topics.set_starts(saved, start_if_none)?;
        self.state.token_topics.add_listener(&mut self.state.subscriptions, &mut self.state.notices);
        self.forward_acks(now_ms);
        self.wake = true;
        Ok(())
    }

    /// Reverts [`Self::add_token_listener`]. Subscriptions that were taken continue.
    pub fn remove_token_listener(&mut self, now_ms: u64) {
        self.state.token_topics.remove_listener(&mut self.state.subscriptions);
        self.forward_acks(now_ms);
        self.wake = true;
    }

    /// Takes a new subscription to a topic of the token, with that topic. The caller has to
    /// [unsubscribe](Self::unsubscribe) it, also after it has ended.
    pub fn take_token_subscription(&mut self) -> Option<(SubscriptionId, String)> {
        self.state.token_topics.take()
    }

    pub(super) fn handle_token_timeout(&mut self, now_ms: u64) {
        let state = &mut self.state;
        if let Err(error) = state.credentials.handle_timeout(now_ms, &mut state.random, &mut state.notices) {
            self.state.end_renewal();
            self.report_token_failure(error);
        }
        if let Err(error) = self.state.handle_subscription_token_timeouts(now_ms) {
            self.report_token_failure(error);
        }
    }

    /// A failure counts as a failed attempt to connect if it keeps the client from connecting.
    fn report_token_failure(&mut self, error: ConnectionError) {
        let blocks = matches!(self.link, Link::Waiting { .. }) && !self.state.credentials.is_usable();
        self.status.failures_in_row += u32::from(blocks);
        self.status.last_error = Some(error);
        self.set_state(if blocks { State::Waiting } else { self.status.state });
    }
}
