//! The rights of a client: logins, new tokens, and the end of the subscriptions that are no longer allowed.

use super::Broker;
use crate::broker::base::work;
use crate::broker::clients::requests::Answer;
use crate::broker::mail::login::Login;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{CloseCode, ErrorCode, Outcome, SubscriptionId};
use smol_str::SmolStr;

impl Broker<'_> {
    /// Whether a password is to be passed to [`Broker::connect`] as a token, instead of being offered as a login.
    pub(crate) fn is_token(&mut self, id: ConnectionId, password: &str) -> bool {
        self.0.clients().is_token(id, password)
    }

    /// Has these credentials checked in [`Broker::connect`], if the client then presents no token.
    pub(crate) fn offer_login(&mut self, id: ConnectionId, login: Login) {
        self.0.clients().offer_login(id, login);
    }

    /// Checks that a client may publish to a topic.
    pub(crate) fn check_publish_right(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        self.check_topic(id, topic).map(|_| ())
    }

    /// Whether a client has the right to a topic. A missing right is not reported.
    pub(crate) fn may_subscribe(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        topic: &str,
    ) -> bool {
        self.0.clients().may_subscribe(id, subscription, topic).is_ok()
    }

    /// Replaces the token of a client, and ends the subscriptions that the new one does not allow. The client is closed if the token is
    /// invalid, or does not allow the connections of its user.
    pub(crate) fn renew(&mut self, id: ConnectionId, token: &str, now: Time) {
        if self.check_dismissal(id).is_err() {
            return;
        }
        match self.0.clients().renew(id, token, now) {
            Err(error) => self.deny(id, &error),
            Ok(_)
                if self
                    .0
                    .clients
                    .ledger
                    .exceeds_connections(id.slot, self.0.clients[id.slot].authorization()) =>
            {
                self.close(id, CloseCode::TokenLimit);
                self.0.clients.report_close(id, CloseCode::TokenLimit);
            }
            Ok(true) => drop(self.check_subscriptions(id)),
            Ok(false) => {}
        }
    }

    /// Takes the next request of a client, which sets or replaces the token of a subscription. It is answered with
    /// [`Answer::SubscriptionAuthorized`] or [`Answer::Refused`].
    pub(crate) fn authorize_subscription(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        token: &str,
        now: Time,
    ) {
        let request = self.0.clients[id.slot].requests.open(0, None);
        let answer = match self.0.clients().set_subscription_token(id, subscription, token, now) {
            Err(error) => return self.deny(id, &error),
            Ok(Err(code)) => Answer::Refused { request, code, outcome: Outcome::NotStored },
            Ok(Ok(valid_ms)) => Answer::SubscriptionAuthorized {
                request,
                subscription,
                valid_ms: valid_ms.try_into().unwrap_or(u32::MAX),
            },
        };
        self.0.clients.answer(id.slot, answer);
        self.end_forbidden(id, Some(subscription));
        self.displace();
    }

    /// Checks all subscriptions of an open client against its present rights and the present settings. Returns whether any has ended.
    pub(super) fn check_subscriptions(&mut self, id: ConnectionId) -> bool {
        let revoked = self.0.clients().revoked_subscription_tokens(id);
        revoked.iter().for_each(|subscription| self.withdraw(id, *subscription, ErrorCode::TokenRevoked));
        let has_ended = self.end_forbidden(id, None);
        self.0.subscriptions().refresh_presence(id);
        has_ended || !revoked.is_empty()
    }

    /// Ends one subscription, or all of them, if the rights do not allow it. Returns whether any has ended.
    fn end_forbidden(&mut self, id: ConnectionId, only: Option<SubscriptionId>) -> bool {
        // The system subscription needs no right. It ends with a change of its class, like the subscriptions of topics that move.
        let is_checked =
            |it: SubscriptionId| it != SubscriptionId::SYSTEM && only.is_none_or(|only| only == it);
        let cursors = &self.0.clients[id.slot].cursors;
        let subs = cursors.iter().map(|(_, sub)| (sub.id, &self.0.logs[sub.log].text));
        let mut needed: Vec<(SubscriptionId, SmolStr)> =
            subs.filter(|(it, _)| is_checked(*it)).map(|(it, text)| (it, text.clone())).collect();
        needed.extend(self.0.state.rights_needed(id.slot).filter(|(it, _)| is_checked(*it)));
        needed.dedup();
        self.0.turn.work += work::of_subscribers(cursors.end() as usize);
        let mut has_ended = false;
        for (subscription, text) in needed {
            if let Err(code) = self.0.clients().may_subscribe(id, subscription, &text)
                && !mutations::on(Mutation::ReducedRightsKept)
            {
                self.withdraw(id, subscription, code);
                has_ended = true;
            }
        }
        has_ended
    }

    /// Ends a subscription and its token, and tells the client why.
    pub(super) fn withdraw(&mut self, id: ConnectionId, subscription: SubscriptionId, code: ErrorCode) {
        self.0.clients.remove_subscription_token(id.slot, subscription);
        self.0.turn.work +=
            work::FRAME + work::of_subscribers(self.0.clients[id.slot].cursors.end() as usize);
        if !self.has_subscription(id, subscription) {
            return;
        }
        // Event streams and HTTP requests have a fixed list of topics, so they end as a whole.
        if !id.has_socket() || !self.0.clients[id.slot].acknowledges {
            return self.dismiss(id, CloseCode::RightsReduced);
        }
        self.end_subscription(id, subscription);
        self.0.clients.answer(id.slot, Answer::Unsubscribed { subscription, code });
    }
}
