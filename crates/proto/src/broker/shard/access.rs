//! Access of clients: verifies their tokens, checks their rights, and closes sessions whose tokens expire or are revoked.
//!
//! A revocation names a subject or a key, and no session. So after each one the shard checks all its sessions, some in
//! each turn.

use super::{Farewell, Shard, session_mut};
use crate::broker::config::Access;
use crate::broker::session::Phase;
use crate::broker::stats::Stat;
use crate::broker::work;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_token::{Authorization, Filters, Manage, Rights, Token, TokenError};
use multibeam_wire::limits::DETAIL_BYTES_MAX;
use multibeam_wire::{CloseCode, ErrorCode, SubscriptionId};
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
    /// Tokens were revoked since the last check of all sessions began.
    is_due: bool,
    /// The present check has not looked at the slots below this.
    unchecked: u32,
    /// At most two for each session: its first missing right, and its close.
    denials: VecDeque<Denial>,
}

impl AccessChecks {
    pub(super) const fn has_backlog(&self) -> bool {
        self.is_due || self.unchecked > 0
    }
}

impl Shard {
    /// The next client that was refused because of its token or its rights.
    pub fn poll_denial(&mut self) -> Option<Denial> {
        self.checks.denials.pop_front()
    }

    /// The authorization for the token of a HELLO; `None` for an anonymous client.
    pub(super) fn authenticate(
        &mut self,
        token: &str,
        now: Time,
    ) -> Result<Option<Authorization>, TokenError> {
        let policy = &self.config.access.policy;
        if token.is_empty() || policy.keys.is_empty() {
            return if policy.anonymous.is_some() { Ok(None) } else { Err(TokenError::Missing) };
        }
        self.verify(token, now).map(Some)
    }

    fn verify(&mut self, token: &str, now: Time) -> Result<Authorization, TokenError> {
        let access = &self.config.access;
        self.work += work::of_parsed(token.len());
        let token = Token::parse(token)?;
        self.work += work::SIGNATURE * access.policy.keys_for(&token).count() as u64;
        let authorization =
            access.policy.verify(&token, &self.topics.routes().revoked, access.wall_ms(now))?;
        self.stats.add(Stat::Tokens, 1);
        Ok(authorization)
    }

    /// Handles TOKEN.
    pub(super) fn renew(&mut self, id: ConnectionId, token: &str, now: Time) -> Result<(), TokenError> {
        let authorization = self.verify(token, now)?;
        let Some(session) = session_mut(&mut self.sessions, id) else { return Ok(()) };
        let Some(present) =
            session.authorization.as_deref_mut().filter(|present| present.subject == authorization.subject)
        else {
            return Err(TokenError::Invalid(
                "its sub is not that of the token in HELLO; reconnect".to_owned(),
            ));
        };
        let has_same_rights = present.rights.subscribe == authorization.rights.subscribe;
        if !mutations::on(Mutation::RenewalIgnored) {
            *present = authorization;
        }
        session.requests.answer_token();
        self.touch(id);
        if !has_same_rights && !self.may_keep_subscriptions(id) {
            self.close(id, CloseCode::RightsReduced);
        }
        Ok(())
    }

    fn may_keep_subscriptions(&mut self, id: ConnectionId) -> bool {
        let Some(session) = session_mut(&mut self.sessions, id) else { return true };
        let (policy, authorization) = (&self.config.access.policy, session.authorization.as_deref());
        let own = session.subscriptions.iter().filter(|(_, sub)| sub.id != SubscriptionId::SYSTEM);
        let texts = own.filter_map(|(_, sub)| Some(&self.topics.at(sub.topic_log)?.text));
        texts.chain(&self.groups.rights_needed(id.slot)).all(|text| {
            self.work += work::of_parsed(
                authorization.map_or(0, |authorization| authorization.rights.subscribe.bytes()),
            );
            policy.allows(authorization, |rights| rights.subscribe.allow(text))
        })
    }

    /// # Errors
    /// [`ErrorCode::Forbidden`].
    #[inline]
    pub(super) fn check_publish(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        self.check_right(id, "publish", topic, |rights| &rights.publish)
    }

    /// # Errors
    /// [`ErrorCode::Forbidden`].
    pub(super) fn check_subscribe(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        if topic.starts_with(CONSOLE_PREFIX)
            && let Some(session) = self.session(id)
            && self
                .config
                .access
                .policy
                .allows(session.authorization.as_deref(), |it| it.may(Manage::Monitor))
        {
            return Ok(());
        }
        self.check_right(id, "subscribe", topic, |rights| &rights.subscribe)
    }

    #[inline]
    fn check_right(
        &mut self,
        id: ConnectionId,
        right: &str,
        topic: &str,
        filters: impl Fn(&Rights) -> &Filters,
    ) -> Result<(), ErrorCode> {
        let Some(session) = session_mut(&mut self.sessions, id).filter(|_| !id.is_own()) else {
            return Ok(());
        };
        let authorization = session.authorization.as_deref();
        self.work +=
            work::of_parsed(authorization.map_or(0, |authorization| filters(&authorization.rights).bytes()));
        if self.config.access.policy.allows(authorization, |rights| filters(rights).allow(topic))
            || mutations::on(Mutation::RightsIgnored)
        {
            return Ok(());
        }
        self.stats.add(Stat::Forbidden, 1);
        if !std::mem::replace(&mut session.was_forbidden, true) {
            let detail = match authorization {
                Some(Authorization { subject, .. }) => {
                    format!("the token of {subject:?} has no right to {right} to {topic:?}")
                }
                None => format!("clients without a token have no right to {right} to {topic:?}"),
            };
            let code = (ErrorCode::Forbidden as u16, ErrorCode::Forbidden.label());
            self.checks.denials.push_back(Denial { connection: id, code, detail });
        }
        Err(ErrorCode::Forbidden)
    }

    /// Closes a session because of its token.
    pub(super) fn deny(&mut self, id: ConnectionId, error: &TokenError) {
        let (code, mut detail) = (error.close_code(), error.to_string());
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        self.close(id, code);
        self.farewells.insert(id.slot, Farewell::Bye(detail.clone()));
        self.report_refusal(id, code, detail);
    }

    pub(super) fn report_refusal(&mut self, id: ConnectionId, code: CloseCode, detail: String) {
        self.checks.denials.push_back(Denial { connection: id, code: (code as u16, code.label()), detail });
    }

    pub(super) fn set_access(&mut self, access: Access) {
        if self.config.access.policy != access.policy {
            self.begin_revocation_check();
        }
        self.config.access = access;
    }

    pub(super) fn begin_revocation_check(&mut self) {
        self.checks.is_due = !mutations::on(Mutation::RevokedSessionsKept);
    }

    pub(super) fn continue_revocation_check(&mut self) {
        // A check in progress is completed first, so that frequent revocations reach all slots.
        if self.checks.unchecked == 0 && std::mem::take(&mut self.checks.is_due) {
            self.checks.unchecked = self.sessions.slots();
        }
        let work_max = self.work + self.config.connection_work_max;
        while self.work < work_max
            && let Some(slot) = self.checks.unchecked.checked_sub(1)
        {
            self.checks.unchecked = slot;
            let Some(session) = self.sessions.at(slot).filter(|it| it.phase == Phase::Open) else { continue };
            let (policy, revoked) = (&self.config.access.policy, &self.topics.routes().revoked);
            self.work += work::SUBSCRIPTION;
            let id = ConnectionId { slot, generation: session.generation };
            let checked = match &session.authorization {
                Some(authorization) => policy.check_revocation(authorization, revoked).map(|()| true),
                None if policy.anonymous.is_none() => Err(TokenError::Missing),
                None => Ok(self.may_keep_subscriptions(id)),
            };
            match checked {
                Ok(true) => continue,
                Ok(false) => self.close(id, CloseCode::RightsReduced),
                Err(error) => self.deny(id, &error),
            }
            self.work += work::FRAME;
        }
    }
}
