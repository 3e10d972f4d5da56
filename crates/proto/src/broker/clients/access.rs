//! Access: verifies the tokens of clients, and checks their rights.
//!
//! A revocation names a subject or a key, not a connection. So after each one the shard checks all its clients, some in each turn.
//! It does the same when the policy changes, since that gives rights too.

use super::ledger::token_bytes;
use super::{Clients, ClientsState, CloseDetail, Phase};
use crate::broker::base::config::Access;
use crate::broker::base::stats::Stat;
use crate::broker::base::{ClientSlot, work};
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_token::{Authorization, Filters, Manage, Rights, Token, TokenError};
use multibeam_wire::limits::DETAIL_BYTES_MAX;
use multibeam_wire::{CloseCode, ErrorCode};
use std::collections::VecDeque;

/// Start of the topic of the console. The rest is a secret that the admin server tells.
pub const CONSOLE_PREFIX: &str = "$.console-";

/// A client that was refused, for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub connection: ConnectionId,
    /// Number and name of a close code or an error code.
    pub code: (u16, &'static str),
    pub detail: String,
}

#[derive(Debug, Default)]
pub(super) struct AccessChecks {
    /// See [`crate::Shard::set_metadata_current_until`].
    current_until: Time,
    /// Rights may have shrunk since the last check of all clients began.
    is_due: bool,
    /// The present check has not looked at the slots below this.
    unchecked: ClientSlot,
    /// At most two for each client: its first missing right, and its close.
    denials: VecDeque<Denial>,
}

impl AccessChecks {
    pub(super) const fn has_backlog(&self) -> bool {
        self.is_due || self.unchecked > 0
    }

    pub(super) fn report_close(&mut self, connection: ConnectionId, code: CloseCode, detail: String) {
        self.denials.push_back(Denial { connection, code: (code as u16, code.label()), detail });
    }
}

impl ClientsState {
    pub(crate) fn poll_denial(&mut self) -> Option<Denial> {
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

    pub(crate) const fn set_metadata_current_until(&mut self, until: Time) {
        self.checks.current_until = until;
    }

    /// Tokens were revoked, or the policy has changed, so all clients have to be checked.
    pub(crate) fn request_revocation_check(&mut self) {
        self.checks.is_due = !mutations::on(Mutation::RevokedSessionsKept);
    }

    /// Begins the check if one is due. A check in progress is completed first, so that frequent revocations reach all slots.
    pub(crate) fn begin_revocation_check(&mut self) {
        if self.checks.unchecked == 0 && std::mem::take(&mut self.checks.is_due) {
            self.checks.unchecked = self.slots();
        }
    }

    /// The next open client that the check has not looked at.
    pub(crate) fn poll_unchecked(&mut self) -> Option<ConnectionId> {
        loop {
            let next = self.last_below(self.checks.unchecked);
            self.checks.unchecked = next.map_or(0, |id| id.slot);
            if self[next?.slot].phase == Phase::Open {
                return next;
            }
        }
    }
}

impl Clients<'_> {
    pub(crate) fn set_access(&mut self, access: Access) {
        if self.turn.config.access.policy != access.policy {
            self.state.request_revocation_check();
        }
        self.turn.config.access = access;
    }

    /// The authorization for the token of a new client, or `None` for an anonymous client.
    pub(super) fn authenticate(
        &mut self,
        token: &str,
        now: Time,
    ) -> Result<Option<Authorization>, TokenError> {
        let policy = &self.turn.config.access.policy;
        if token.is_empty() || policy.keys.is_empty() {
            return if policy.anonymous.is_some() { Ok(None) } else { Err(TokenError::Missing) };
        }
        self.verify(token, now).map(Some)
    }

    fn verify(&mut self, token: &str, now: Time) -> Result<Authorization, TokenError> {
        if now >= self.state.checks.current_until && !mutations::on(Mutation::OldRevocationsBelieved) {
            return Err(TokenError::NotReady);
        }
        let access = &self.turn.config.access;
        self.turn.work += work::of_parsed(token.len());
        let token = Token::parse(token)?;
        self.turn.work += work::SIGNATURE * access.policy.keys_for(&token).count() as u64;
        let authorization = access.policy.verify(&token, &self.turn.routes().revoked, access.wall_ms(now))?;
        self.turn.stats.add(Stat::Tokens, 1);
        Ok(authorization)
    }

    /// Replaces the token of a client. Returns whether its rights have changed.
    pub(crate) fn renew(&mut self, id: ConnectionId, token: &str, now: Time) -> Result<bool, TokenError> {
        let renewed = self.verify(token, now)?;
        let client = &mut self.state[id.slot];
        let Some(present) =
            client.authorization.as_deref_mut().filter(|present| present.subject == renewed.subject)
        else {
            return Err(TokenError::Invalid(
                "it can only replace a token with the same sub; reconnect with it in HELLO".to_owned(),
            ));
        };
        let has_changed = present.rights != renewed.rights;
        let (released, charged) = (token_bytes(present), token_bytes(&renewed));
        *present = renewed;
        client.requests.answer_token();
        self.state.ledger.adjust(id.slot, released, charged);
        self.state.touch(id.slot);
        Ok(has_changed)
    }

    /// Checks that the token of a client is not revoked, or that clients still need none.
    pub(crate) fn check_revocation(&self, id: ConnectionId) -> Result<(), TokenError> {
        let policy = &self.turn.config.access.policy;
        match self.state[id.slot].authorization() {
            Some(authorization) => policy.check_revocation(authorization, &self.turn.routes().revoked),
            None if policy.anonymous.is_none() => Err(TokenError::Missing),
            None => Ok(()),
        }
    }

    /// Whether a client has the right to subscribe to a topic or filter. A missing right is not reported.
    pub(crate) fn may_subscribe(&mut self, id: ConnectionId, text: &str) -> bool {
        let (policy, authorization) = (&self.turn.config.access.policy, self.state[id.slot].authorization());
        let is_monitor = || policy.allows(authorization, |rights| rights.may(Manage::Monitor));
        (text.starts_with(CONSOLE_PREFIX) && is_monitor())
            || self.has_right(id, text, |rights| &rights.subscribe)
            || (mutations::on(Mutation::WildcardGrantsAll)
                && self.has_right(id, ">", |rights| &rights.subscribe))
    }

    /// Fails with [`ErrorCode::Forbidden`].
    #[inline]
    pub(crate) fn check_publish(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        if self.has_right(id, topic, |rights| &rights.publish) {
            Ok(())
        } else {
            self.forbid(id, "publish", topic)
        }
    }

    /// Fails with [`ErrorCode::Forbidden`].
    pub(crate) fn check_subscribe(&mut self, id: ConnectionId, text: &str) -> Result<(), ErrorCode> {
        if self.may_subscribe(id, text) { Ok(()) } else { self.forbid(id, "subscribe", text) }
    }

    #[inline]
    fn has_right(&mut self, id: ConnectionId, topic: &str, filters: impl Fn(&Rights) -> &Filters) -> bool {
        let authorization = self.state[id.slot].authorization();
        self.turn.work +=
            work::of_parsed(authorization.map_or(0, |authorization| filters(&authorization.rights).bytes()));
        id.is_internal()
            || self.turn.config.access.policy.allows(authorization, |rights| filters(rights).allow(topic))
    }

    /// Counts and reports a missing right.
    #[cold]
    fn forbid(&mut self, id: ConnectionId, right: &str, topic: &str) -> Result<(), ErrorCode> {
        if mutations::on(Mutation::RightsIgnored) {
            return Ok(());
        }
        self.turn.stats.add(Stat::Forbidden, 1);
        let client = &mut self.state[id.slot];
        if !std::mem::replace(&mut client.was_forbidden, true) {
            let detail = match client.authorization() {
                Some(Authorization { subject, .. }) => {
                    format!("the token of {subject:?} has no right to {right} to {topic:?}")
                }
                None => format!("clients without a token have no right to {right} to {topic:?}"),
            };
            let code = (ErrorCode::Forbidden as u16, ErrorCode::Forbidden.label());
            self.state.checks.denials.push_back(Denial { connection: id, code, detail });
        }
        Err(ErrorCode::Forbidden)
    }
}
