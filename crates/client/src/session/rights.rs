//! [`Rights`]: gets the tokens that subscriptions need, and lets a subscription wait for its token.
//!
//! A subscription with a token of its own goes through these steps on each connection:
//!
//! ```text
//!   call of the function ─► SUBSCRIPTION_TOKEN ─► SUBSCRIPTION_AUTHORIZED ─► SUBSCRIBE
//!            ▲                       │                                          │
//!            └── expired or revoked ─┴──────────────────────────────────────────┘
//! ```
//!
//! Any other subscription that is refused for its rights waits for one new token of the connection, and is
//! requested once more.

use super::backoff::Backoff;
use super::credentials::{Credentials, TokenNumber};
use super::outputs::Notice;
use super::state::SessionState;
use super::subscriptions::Subscriptions;
use crate::config::{Config, millis};
use crate::error::{ConnectionError, RefusalError};
use crate::token::TokenSource;
use multibeam_wire::{ErrorCode, Outcome, SubscriptionAuthorized, SubscriptionId};
use std::collections::{BTreeMap, VecDeque};

#[derive(Debug)]
struct OwnToken {
    source: TokenSource,
    credentials: Credentials,
    /// The token that was last sent on the current connection.
    sent: Option<TokenNumber>,
    /// Pauses while the function returns tokens that the node refuses.
    backoff: Backoff,
}

/// What a node has refused or ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refused {
    Token,
    Subscribe,
    /// It has ended a subscription with UNSUBSCRIBED.
    Subscription,
}

#[derive(Debug, Default)]
pub(super) struct Rights {
    tokens: BTreeMap<SubscriptionId, OwnToken>,
    /// Subscriptions that wait for a new token of the connection, each with the error that ends it if there
    /// is none.
    awaiting_renewal: Vec<(SubscriptionId, RefusalError)>,
}

impl Rights {
    /// Gives a subscription that has not been requested yet a token of its own.
    pub(super) fn add(&mut self, id: SubscriptionId, source: TokenSource, config: &Config) {
        let credentials = Credentials::new(Some(&source), config);
        let backoff = Backoff::new(millis(config.backoff_min), millis(config.backoff_max));
        self.tokens.insert(id, OwnToken { source, credentials, sent: None, backoff });
    }

    pub(super) fn handle_connected(&mut self, subscriptions: &mut Subscriptions) {
        for (id, token) in &mut self.tokens {
            token.sent = None;
            subscriptions.hold(*id);
        }
    }

    /// Drops the tokens of subscriptions that have ended. The node has to drop them too.
    pub(super) fn remove_ended(&mut self, subscriptions: &mut Subscriptions) {
        let ended: Vec<_> = self.tokens.extract_if(.., |id, _| !subscriptions.is_active(*id)).collect();
        ended
            .into_iter()
            .filter(|(_, token)| token.sent.is_some())
            .for_each(|(id, _)| subscriptions.unsubscribe(id));
    }

    /// A subscription whose function has to be called now.
    pub(super) fn start_fetch(&mut self, now_ms: u64) -> Option<(SubscriptionId, TokenSource)> {
        let mut tokens = self.tokens.iter_mut();
        tokens.find_map(|(id, token)| {
            token.credentials.start_fetch(now_ms).then(|| (*id, token.source.clone()))
        })
    }

    /// The next token to send, which counts as sent from now on.
    pub(super) fn take_unsent(&mut self) -> Option<(SubscriptionId, &str)> {
        let is_unsent = |token: &OwnToken| {
            token.credentials.is_usable() && token.sent != Some(token.credentials.number())
        };
        let (id, token) = self.tokens.iter_mut().find(|(_, token)| is_unsent(token))?;
        token.sent = Some(token.credentials.number());
        Some((*id, token.credentials.token()))
    }

    /// Whether a token is about to arrive. Publishes wait for it, because they may need its rights.
    pub(super) fn expect_token(&self) -> bool {
        self.tokens.values().any(|token| token.credentials.expects_token())
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.tokens.values().filter_map(|token| token.credentials.next_deadline_ms()).min()
    }

    /// Asks for new tokens for all subscriptions that have their own.
    pub(super) fn refresh(&mut self, notices: &mut VecDeque<Notice>) {
        self.tokens.values_mut().for_each(|token| token.credentials.refresh(notices));
    }
}

impl SessionState {
    /// The function of a subscription has returned. An empty token ends the subscription.
    pub(super) fn handle_subscription_token(
        &mut self,
        id: SubscriptionId,
        fetched: Result<String, ConnectionError>,
        now_ms: u64,
    ) -> Result<(), ConnectionError> {
        let token = self.rights.tokens.get_mut(&id).filter(|token| token.credentials.is_fetching());
        let Some(token) = token else { return Ok(()) };
        if fetched.as_ref().is_ok_and(String::is_empty) {
            let detail = "The application has no token for this subscription.".to_owned();
            let error =
                RefusalError { detail, ..RefusalError::new(ErrorCode::Forbidden as u16, Outcome::NotStored) };
            self.subscriptions.fail(id, error, &mut self.notices);
            self.rights.remove_ended(&mut self.subscriptions);
            return Ok(());
        }
        token.credentials.handle_fetched(fetched, now_ms, &mut self.random)
    }

    /// Returns the error of a call that has taken too long.
    pub(super) fn handle_subscription_token_timeouts(&mut self, now_ms: u64) -> Result<(), ConnectionError> {
        self.rights.remove_ended(&mut self.subscriptions);
        let mut result = Ok(());
        for token in self.rights.tokens.values_mut() {
            result =
                result.and(token.credentials.handle_timeout(now_ms, &mut self.random, &mut self.notices));
        }
        result
    }

    pub(super) fn handle_subscription_authorized(&mut self, authorized: SubscriptionAuthorized, now_ms: u64) {
        let SubscriptionAuthorized { subscription, valid_ms } = authorized;
        if let Some(OwnToken { credentials, sent: Some(sent), .. }) =
            self.rights.tokens.get_mut(&subscription)
        {
            credentials.handle_authorized(*sent, valid_ms.into(), now_ms, &mut self.random);
            if credentials.is_usable() {
                self.subscriptions.release(subscription);
            }
        }
    }

    /// Lets a subscription wait for another token if that may help, and otherwise ends it with the error.
    pub(super) fn handle_subscription_refusal(
        &mut self,
        id: SubscriptionId,
        refused: Refused,
        error: RefusalError,
        now_ms: u64,
    ) {
        if refused != Refused::Token {
            self.subscriptions.handle_ended_by_node(id);
        }
        let is_stale = matches!(error.code, Some(ErrorCode::TokenExpired | ErrorCode::TokenRevoked));
        let is_first_refusal = refused == Refused::Subscribe
            && (is_stale || error.code == Some(ErrorCode::Forbidden))
            && self.subscriptions.take_retry(id);
        match self.rights.tokens.get_mut(&id) {
            Some(token) if token.credentials.is_renewable() && (is_stale || is_first_refusal) => {
                if refused == Refused::Subscription {
                    token.backoff.reset();
                }
                token.credentials.refresh_by(now_ms + token.backoff.next_ms(&mut self.random), true);
            }
            None if is_first_refusal && self.credentials.is_renewable() => {
                // Subscriptions share a call, unless it has begun already: the user may have got the right
                // since.
                if self.rights.awaiting_renewal.is_empty() || self.credentials.is_fetching() {
                    self.credentials.refresh(&mut self.notices);
                }
                self.rights.awaiting_renewal.push((id, error));
            }
            Some(_) | None => self.subscriptions.fail(id, error, &mut self.notices),
        }
    }

    /// Continues or ends the subscriptions that wait for a new token of the connection, once its call has
    /// ended.
    pub(super) fn end_renewal(&mut self) {
        let Some(result) = self.credentials.result() else { return };
        for (id, error) in self.rights.awaiting_renewal.drain(..) {
            match result {
                Ok(()) => self.subscriptions.release(id),
                Err(_) => self.subscriptions.fail(id, error, &mut self.notices),
            }
        }
    }
}
