//! Access: verifies the tokens of clients, and checks their rights.
//!
//! A revocation names a subject or a key, not a connection. So after each one the shard checks all its
//! clients, some in each turn. It does the same when the policy changes, since that gives rights too.
//!
//! A node accepts tokens only if it has recently held a lease, because that shows that it has all revocations
//! (P13). Requiring a lease at every moment would turn clients away after each short pause. The node only
//! lists the `topics` of a token for a native client, which subscribes itself, because only the client knows
//! its cursors.

use super::subscription_tokens::{INDEX_BYTES, PUBLISH_FILTERS_BYTES_MAX, TOKENS_PER_CLIENT_MAX};
use super::{Clients, ClientsState, CloseDetail, Phase};
use crate::config::Access;
use crate::console::{CONSOLE_PREFIX, topic_for_log};
use crate::stats::Stat;
use crate::turn::{Turn, work};
use multibeam_model::class::NOTICE_PATTERN;
use multibeam_model::ids::ClientSlot;
use multibeam_model::ids::has_socket;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, Time};
use multibeam_token::{Action, Authorization, Manage, Policy, Revocations, Token, TokenError};
use multibeam_wire::limits::{DETAIL_BYTES_MAX, TOPIC_BYTES_MAX};
use multibeam_wire::{CloseCode, ErrorCode, PRESENCE_PREFIX, PRESENCE_SUMMARY_SUFFIX, SubscriptionId};
use std::collections::VecDeque;
use tracing::debug;

/// A client that was refused, for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub connection: ConnectionId,
    /// Number and name of a close code or an error code.
    pub code: (u16, &'static str),
    pub detail: String,
}

/// The outcome of [`Clients::renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    /// The new token allows the same as the old one.
    Unchanged,
    /// The subscriptions of the client have to be checked against the new token.
    NeedsCheck,
}

/// Why the token of a subscription was not accepted. Its previous token stays.
#[derive(Debug)]
pub(crate) enum SubscriptionTokenError {
    /// The request has to be refused with this code.
    Refused(ErrorCode),
    /// This node can't check tokens at present, so the client has to be closed.
    Fatal(TokenError),
}

/// A check lists up to this many clients, and otherwise visits all.
const AFFECTED_MAX: usize = 4096;

/// The clients that a check of rights has to visit.
#[derive(Debug, Default)]
struct Affected {
    /// All those with a slot below this.
    below: ClientSlot,
    listed: Vec<ConnectionId>,
}

impl Affected {
    const fn is_empty(&self) -> bool {
        self.below == 0 && self.listed.is_empty()
    }
}

#[derive(Debug, Default)]
pub(super) struct AccessChecks {
    /// Until this time, the shard is known to have all revocations. From then on it accepts no token.
    current_until: Time,
    /// The clients whose rights may have shrunk since the present check began.
    due: Affected,
    /// The clients that the present check has not looked at.
    unchecked: Affected,
    /// The epoch of the metadata when the present check began, and the same for the last one that is
    /// complete.
    began_in: u64,
    checked_in: u64,
    /// For each client: its first missing right, its close, and each message that is too large.
    denials: VecDeque<Denial>,
}

/// Whether a topic or filter needs no right. Every client can ask for the notices when it connects, so it may
/// also subscribe to them.
fn needs_no_right(text: &str) -> bool {
    NOTICE_PATTERN.strip_suffix('>').is_some_and(|prefix| text.starts_with(prefix))
}

impl AccessChecks {
    pub(super) const fn has_backlog(&self) -> bool {
        !self.due.is_empty() || !self.unchecked.is_empty()
    }

    pub(super) fn report_close(&mut self, connection: ConnectionId, code: CloseCode, detail: String) {
        self.denials.push_back(Denial { connection, code: (code as u16, code.label()), detail });
    }
}

impl ClientsState {
    pub fn poll_denial(&mut self) -> Option<Denial> {
        self.checks.denials.pop_front()
    }

    /// Tells a closing client, and the log, what is wrong with its token.
    pub(crate) fn report_denial(&mut self, id: ConnectionId, error: &TokenError) {
        let mut detail = error.to_string();
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        self.set_close_detail(id.slot, CloseDetail::Text(detail.clone()));
        self.checks.report_close(id, error.close_code(), detail);
    }

    /// Tells the log that a client was closed at a limit.
    pub(crate) fn report_close(&mut self, id: ConnectionId, code: CloseCode) {
        self.checks.report_close(id, code, code.sentence().to_owned());
    }

    /// Tells the log that a client was closed, with `detail` in place of the usual sentence for the code.
    pub(crate) fn report_close_with(&mut self, id: ConnectionId, code: CloseCode, detail: String) {
        self.checks.report_close(id, code, detail);
    }

    /// Fails unless the shard is known to have all revocations.
    pub(super) fn check_revocations_known(&self, now: Time) -> Result<(), TokenError> {
        if now < self.checks.current_until { Ok(()) } else { Err(TokenError::NotReady) }
    }

    pub const fn set_metadata_current_until(&mut self, until: Time) {
        self.checks.current_until = until;
    }

    /// The policy has changed, so all clients have to be checked.
    pub fn request_revocation_check(&mut self) {
        if !mutations::on(Mutation::RevokedSessionsKept) {
            self.checks.due = Affected { below: self.slots(), listed: Vec::new() };
        }
    }

    /// Whether all clients have been checked against the revocations of an epoch that the shard has.
    pub(crate) const fn are_rights_checked(&self, epoch: u64) -> bool {
        !self.checks.has_backlog() || self.checks.checked_in >= epoch
    }

    /// Whether a client has the right to subscribe to a topic, by itself or through the token of a
    /// subscription.
    pub(crate) fn may_subscribe(&self, slot: ClientSlot, policy: &Policy, topic: &str) -> bool {
        let allows = |token| policy.has_right(token, Action::Subscribe, topic);
        needs_no_right(topic)
            || allows(self[slot].authorization())
            || self.subscription_tokens.of_client(slot).any(|(_, token)| allows(Some(token)))
    }

    /// Removes the token of a subscription. Returns false if it has none.
    pub(crate) fn remove_subscription_token(
        &mut self,
        slot: ClientSlot,
        subscription: SubscriptionId,
    ) -> bool {
        let Some(token) = self.subscription_tokens.remove(slot, subscription) else { return false };
        self.ledger.release(slot, token.bytes() + INDEX_BYTES);
        true
    }

    /// When the next token of a subscription expires.
    pub(crate) fn next_token_expiry(&self, turn: &Turn) -> Option<Time> {
        let (expires_ms, ..) = self.subscription_tokens.first_expiry()?;
        Some(turn.config.access.time_of(expires_ms))
    }

    /// A subscription whose token has expired. The caller removes that token.
    pub(crate) fn expired_token(&self, turn: &Turn) -> Option<(ConnectionId, SubscriptionId)> {
        self.next_token_expiry(turn).filter(|at| *at <= turn.now)?;
        self.subscription_tokens.first_expiry().map(|(_, slot, subscription)| (self.id(slot), subscription))
    }

    /// Begins the check if one is due. A check in progress is completed first, so that frequent revocations
    /// reach all slots.
    ///
    /// `epoch` is that of the metadata which the shard has now. See [`ClientsState::are_rights_checked`].
    pub(crate) fn begin_revocation_check(&mut self, epoch: u64) {
        if self.checks.unchecked.is_empty() && !self.checks.due.is_empty() {
            debug!(
                epoch,
                listed = self.checks.due.listed.len(),
                slots = self.checks.due.below,
                "checking the rights of clients"
            );
            // The previous check is complete by now.
            self.checks.checked_in = std::mem::replace(&mut self.checks.began_in, epoch);
            self.checks.unchecked = std::mem::take(&mut self.checks.due);
        }
    }

    /// The next open client that the check has not looked at.
    pub(crate) fn poll_unchecked(&mut self) -> Option<ConnectionId> {
        // A client that is not open has no subscriptions. One that connects later is checked by its
        // handshake.
        while let Some(id) = self.checks.unchecked.listed.pop() {
            if self.get(id).is_some_and(|client| client.phase == Phase::Open) {
                return Some(id);
            }
        }
        loop {
            // After the listed clients, the check goes down through the slots, if it has to visit all
            // clients.
            let next = self.last_below(self.checks.unchecked.below);
            self.checks.unchecked.below = next.map_or(0, |id| id.slot);
            if self[next?.slot].phase == Phase::Open {
                return next;
            }
        }
    }
}

impl Clients<'_> {
    /// Schedules a check of the clients whose subjects have new revocations. It is called before the routes
    /// are replaced.
    pub fn handle_revocations(&mut self, after: &Revocations, now: Time) {
        let before = &self.turn.routes().revoked;
        let state = &mut *self.state;
        // A client without a socket is checked before each of its calls instead.
        let slots = after.changed_subjects(before).flat_map(|id| state.ledger.connections_of_subject(id));
        let ids = slots.filter(|slot| has_socket(*slot)).map(|slot| state.id(slot));
        let affected: Vec<ConnectionId> = ids.take(AFFECTED_MAX).collect();
        // A forgotten revocation applies to all subjects. Its tokens have expired, unless a merge or a node
        // with other settings forgot it.
        let access = &self.turn.config.access;
        let expired_s = (access.wall_ms(now) / 1000).saturating_sub(access.policy.lifetime_max.as_secs());
        let concerns_all = after.all_subjects_s() > before.all_subjects_s().max(Some(expired_s));
        if concerns_all || state.checks.due.listed.len() + affected.len() >= AFFECTED_MAX {
            state.request_revocation_check();
        } else if !mutations::on(Mutation::RevokedSessionsKept) {
            state.checks.due.listed.extend(affected);
        }
    }

    /// Replaces the settings for tokens and rights. If the policy differs, all clients are checked against
    /// it.
    pub fn set_access(&mut self, access: Access) {
        if self.turn.config.access.policy != access.policy {
            self.state.request_revocation_check();
        }
        self.turn.config.access = access;
    }

    /// Parses and verifies a token, and counts the work. `subscriber` is set for the token of a subscription,
    /// and `None` for that of a connection.
    pub(super) fn verify(
        &mut self,
        token: &str,
        subscriber: Option<ConnectionId>,
        now: Time,
    ) -> Result<Authorization, TokenError> {
        // A node that is cut off from its cluster might accept a token that was revoked meanwhile.
        self.state.check_revocations_known(now)?;
        let access = &self.turn.config.access;
        self.turn.work += work::of_parsed(token.len());
        let token = Token::parse(token)?;
        self.turn.work += work::SIGNATURE * access.policy.keys_for(&token).count() as u64;
        let revoked = &self.turn.routes().revoked;
        let wall_ms = access.wall_ms(now);
        let verified = match subscriber {
            Some(id) => {
                access.policy.verify_for_subscription(&token, self.state[id.slot].subject(), revoked, wall_ms)
            }
            None => access.policy.verify(&token, revoked, wall_ms),
        };
        self.turn.stats.add(Stat::Tokens, verified.is_ok().into());
        self.turn
            .stats
            .add(Stat::UnknownKeys, verified.as_ref().is_err_and(TokenError::is_for_unknown_key).into());
        if verified.is_ok() {
            self.state.reported_claims.check(&token);
        }
        verified
    }

    /// Replaces the token of a client, and queues the answer. After an error, the old token stays.
    pub(crate) fn renew(&mut self, id: ConnectionId, token: &str, now: Time) -> Result<Renewed, TokenError> {
        let subscriber = None;
        let mut renewed = self.verify(token, subscriber, now)?;
        // The certificate belongs to the connection, so it carries over to the new token.
        if let Some(chain) = self.state[id.slot].authorization().and_then(Authorization::certificate) {
            self.turn.config.access.policy.add_certificate(&mut renewed, chain.clone())?;
        }
        let client = &mut self.state[id.slot];
        // The account and the producer of the client depend on its subject, so that can't change.
        let Some(present) =
            client.authorization.as_deref_mut().filter(|present| present.subject == renewed.subject)
        else {
            return Err(TokenError::Invalid(
                "its sub differs from that of the current token; reconnect to change the user".to_owned(),
            ));
        };
        // A token with the same rights needs a check too if it is older, because a removal from a topic may
        // cover it.
        let has_changed = !present.has_same_rights(&renewed)
            || present.info != renewed.info
            || renewed.issued_s() < present.issued_s();
        let released = present.bytes();
        let charged = renewed.bytes();
        *present = renewed;
        client.requests.answer_token();
        self.state.ledger.adjust(id.slot, released, charged);
        self.state.touch(id.slot);
        debug!(client = ?id, has_changed, "token renewed");
        Ok(if has_changed { Renewed::NeedsCheck } else { Renewed::Unchanged })
    }

    /// Checks that the token of a client is not revoked, or that clients still need none.
    ///
    /// The expiry of the token is not checked.
    pub(crate) fn check_revocation(&self, id: ConnectionId) -> Result<(), TokenError> {
        let policy = &self.turn.config.access.policy;
        match self.state[id.slot].authorization() {
            Some(authorization) => policy.check_revocation(authorization, &self.turn.routes().revoked),
            None => self.check_anonymous(id),
        }
    }

    /// Sets or replaces the token of a subscription, and returns for how many milliseconds it is valid.
    ///
    /// The token is charged to the user of the client. The result is `u64::MAX` on a node without keys. The
    /// request is refused if the token is invalid, if the client has too many such tokens, or if its user has
    /// no memory for it.
    pub(crate) fn set_subscription_token(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        token: &str,
        now: Time,
    ) -> Result<u64, SubscriptionTokenError> {
        if self.turn.config.access.policy.keys.is_empty() {
            // A node without keys ignores tokens, also those of connections.
            return Ok(u64::MAX);
        }
        let token = match self.verify(token, Some(id), now) {
            Ok(token) => token,
            Err(TokenError::NotReady) => return Err(SubscriptionTokenError::Fatal(TokenError::NotReady)),
            Err(error) => {
                let code = self.report_once(id, error.error_code(), || error.to_string());
                return Err(SubscriptionTokenError::Refused(code));
            }
        };
        self.store_subscription_token(id, subscription, token, now).map_err(SubscriptionTokenError::Refused)
    }

    /// Gives the subscription `to` a copy of the token of `from`, if that has one which is still valid. It
    /// fails like [`Clients::set_subscription_token`].
    pub(crate) fn copy_subscription_token(
        &mut self,
        id: ConnectionId,
        from: SubscriptionId,
        to: SubscriptionId,
        now: Time,
    ) -> Result<(), ErrorCode> {
        let wall_ms = self.turn.config.access.wall_ms(now);
        let token = self.state.subscription_tokens.get(id.slot, from);
        match token.filter(|token| token.check_expiry(wall_ms).is_ok()).cloned() {
            Some(token) => self.store_subscription_token(id, to, token, now).map(|_| ()),
            None => Ok(()),
        }
    }

    /// Charges and keeps a valid token, and returns for how many milliseconds it stays so.
    fn store_subscription_token(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        token: Authorization,
        now: Time,
    ) -> Result<u64, ErrorCode> {
        let tokens = &self.state.subscription_tokens;
        let mut others = 0;
        let mut filters_bytes = token.rights.publish.bytes();
        for (_, other) in tokens.of_client(id.slot).filter(|(other, _)| *other != subscription) {
            others += 1;
            filters_bytes += other.rights.publish.bytes();
        }
        self.turn.work += work::of_subscribers(others);
        // A publish may be compared with the filters of all these tokens, so their number and size bound its
        // work.
        if others >= TOKENS_PER_CLIENT_MAX || filters_bytes > PUBLISH_FILTERS_BYTES_MAX {
            return Err(ErrorCode::SubscriptionsMax);
        }
        // A renewal needs no free memory unless the new token is larger.
        let bytes = token.bytes() + INDEX_BYTES;
        let replaced = tokens.get(id.slot, subscription).map_or(0, |old| old.bytes() + INDEX_BYTES);
        if bytes > replaced
            && let Err(limit) = self.state.charge(id.slot, bytes - replaced, &self.turn.config)
        {
            return Err(limit.error_code());
        }
        self.state.ledger.release(id.slot, replaced.saturating_sub(bytes));
        let valid_ms = token.expires_ms - self.turn.config.access.wall_ms(now);
        self.state.subscription_tokens.remove(id.slot, subscription);
        self.state.subscription_tokens.insert(id.slot, subscription, token);
        Ok(valid_ms)
    }

    /// The subscriptions of a client whose tokens were revoked.
    ///
    /// That includes tokens whose user was removed from their topic after they were issued.
    pub(crate) fn revoked_subscription_tokens(&mut self, id: ConnectionId) -> Vec<SubscriptionId> {
        let policy = &self.turn.config.access.policy;
        let revoked = &self.turn.setup.routes.revoked;
        let tokens =
            self.state.subscription_tokens.of_client(id.slot).inspect(|_| self.turn.work += work::MATCH);
        tokens
            .filter(|(_, token)| {
                policy
                    .check_revocation(token, revoked)
                    .and_then(|()| Policy::check_removal(token, revoked))
                    .is_err()
            })
            .map(|(id, _)| id)
            .collect()
    }

    /// Checks the right of a subscription to a topic or filter. A missing right is not reported.
    pub(crate) fn may_subscribe(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        text: &str,
    ) -> Result<(), ErrorCode> {
        let policy = &self.turn.config.access.policy;
        let own = self.state[id.slot].authorization();
        // On a node without keys, no client can prove that it is an operator. The topic of the console has a
        // secret name, and `$SYS` follows the right to read all topics, which must not widen an access list.
        let all_monitor = || {
            policy.may_manage(None, Manage::Monitor)
                || (policy.keys.is_empty() && policy.identifies_clients())
        };
        let is_monitor = || policy.may_manage(own, Manage::Monitor) || all_monitor();
        let reads_all = || {
            policy.has_right(own, Action::Subscribe, ">")
                && !own.is_some_and(|own| policy.is_on_access_list(own))
        };
        let may_read_sys = || !all_monitor() || reads_all();
        // The right to monitor the node covers the topics of the console, and usually those below `$SYS`.
        let is_for_monitors =
            text.starts_with(CONSOLE_PREFIX) || (text.starts_with("$SYS.") && may_read_sys());
        if id.is_internal() || needs_no_right(text) || (is_for_monitors && is_monitor()) {
            return Ok(());
        }
        // In a topic of presence, the last segment stands for the users, and is no part of the right.
        let of_topic = text.strip_suffix(".*").or_else(|| text.strip_suffix(PRESENCE_SUMMARY_SUFFIX));
        let text = of_topic.filter(|_| text.starts_with(PRESENCE_PREFIX)).unwrap_or(text);
        // If the token of the connection does not allow it, that of the subscription may.
        check(self.turn, own, Action::Subscribe, text).or_else(|code| {
            let token = self.state.subscription_tokens.get(id.slot, subscription).ok_or(code)?;
            // Many tokens may expire at once, and removing them takes several turns.
            let is_expired = token.check_expiry(self.turn.config.access.wall_ms(self.turn.now)).is_err();
            if is_expired {
                return Err(ErrorCode::TokenExpired);
            }
            check(self.turn, Some(token), Action::Subscribe, text)
        })
    }

    /// Checks the right of a client to publish to a topic. The token of the connection or that of any
    /// subscription may give it, and a client that acts for the node itself needs none. A missing right is
    /// counted and logged, and fails with the code from [`Policy::check`].
    #[inline(always)]
    pub(crate) fn check_publish(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        match check(self.turn, self.state[id.slot].authorization(), Action::Publish, topic) {
            Err(code) if !self.state[id.slot].is_trusted() => {
                self.check_publish_with_subscription_tokens(id, topic, code)
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Checks whether the token of any subscription allows a publish that the token of the connection has
    /// failed with `code`.
    fn check_publish_with_subscription_tokens(
        &mut self,
        id: ConnectionId,
        topic: &str,
        code: ErrorCode,
    ) -> Result<(), ErrorCode> {
        let wall_ms = self.turn.config.access.wall_ms(self.turn.now);
        let tokens = self.state.subscription_tokens.of_client(id.slot).map(|(_, token)| token);
        let tokens = tokens
            .inspect(|token| self.turn.work += work::MATCH + work::of_parsed(token.rights.publish.bytes()));
        let with_right =
            tokens.filter(|token| token.check_expiry(wall_ms).is_ok() && token.rights.publish.allow(topic));
        // A removal that covers the newest token covers the others too.
        let newest = with_right.max_by_key(|token| token.issued_s());
        let result = newest.map_or(Err(code), |token| check(self.turn, Some(token), Action::Publish, topic));
        result.or_else(|code| self.forbid(id, Action::Publish, topic, code))
    }

    /// Checks the right of a subscription to a topic or filter with [`Clients::may_subscribe`]. Unlike that,
    /// it counts and logs a missing right.
    pub(crate) fn check_subscribe(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        text: &str,
    ) -> Result<(), ErrorCode> {
        self.may_subscribe(id, subscription, text)
            .or_else(|code| self.forbid(id, Action::Subscribe, text, code))
    }

    /// Whether a client may publish to the classes that are closed to clients. On a node without keys,
    /// anybody has all rights on the admin server, but not on the client port.
    pub(crate) fn is_backend(&self, id: ConnectionId) -> bool {
        let policy: &Policy = &self.turn.config.access.policy;
        let token = self.state[id.slot].authorization();
        token.is_some_and(|token| token.rights.may(Manage::Backend))
            || (!id.has_socket() && policy.may_manage(None, Manage::Backend))
    }

    /// Counts and reports a missing right, and fails with `code`.
    #[cold]
    fn forbid(
        &mut self,
        id: ConnectionId,
        action: Action,
        topic: &str,
        code: ErrorCode,
    ) -> Result<(), ErrorCode> {
        if mutations::on(Mutation::RightsIgnored) {
            return Ok(());
        }
        debug!(
            client = ?id,
            action = action.label(),
            topic = topic_for_log(topic),
            code = code.label(),
            "client lacks a right"
        );
        self.turn.stats.add(Stat::Forbidden, 1);
        let subject = self.state[id.slot].info().subject;
        let right = action.label();
        let policy = &self.turn.config.access.policy;
        let is_listed =
            self.state[id.slot].authorization().is_some_and(|user| policy.is_on_access_list(user));
        Err(self.report_once(id, code, || match subject {
            Some(subject) if code == ErrorCode::TokenRevoked => {
                format!("{subject:?} was removed from {topic:?} after its token was issued")
            }
            Some(subject) if is_listed => {
                format!("auth.acl_file gives {subject:?} no right to {right} to {topic:?}")
            }
            Some(subject) => format!("the token of {subject:?} has no right to {right} to {topic:?}"),
            None => format!("clients without a token have no right to {right} to {topic:?}"),
        }))
    }

    /// Logs a message that is refused because of its size.
    pub(crate) fn report_too_large(&mut self, id: ConnectionId, topic: &str, bytes: usize) {
        let code = ErrorCode::BodyTooLong;
        let limit = self.turn.config.message_bytes_max;
        let topic = &topic[..topic.floor_char_boundary(TOPIC_BYTES_MAX)];
        let detail = format!(
            "a message of {bytes} bytes for the topic {topic:?} exceeds limits.message_bytes_max, which is \
             {limit}"
        );
        self.state.checks.denials.push_back(Denial {
            connection: id,
            code: (code as u16, code.label()),
            detail,
        });
    }

    /// Logs the first request of a client that is refused, and no later one, so that a client can't flood the
    /// log. Returns `code`.
    pub(crate) fn report_once(
        &mut self,
        id: ConnectionId,
        code: ErrorCode,
        detail: impl FnOnce() -> String,
    ) -> ErrorCode {
        if !std::mem::replace(&mut self.state[id.slot].was_forbidden, true) {
            let denial = Denial { connection: id, code: (code as u16, code.label()), detail: detail() };
            self.state.checks.denials.push_back(denial);
        }
        code
    }
}

/// Checks that a token allows an action on a topic or filter, and that no removal from that topic covers it.
/// `token` is `None` for an anonymous client. The work is counted for the turn.
#[inline]
fn check(
    turn: &mut Turn,
    token: Option<&Authorization>,
    action: Action,
    text: &str,
) -> Result<(), ErrorCode> {
    turn.work +=
        work::of_parsed(token.map_or(0, |token| turn.config.access.policy.filter_bytes(token, action)));
    turn.config.access.policy.check(token, action, text, &turn.routes().revoked)
}
