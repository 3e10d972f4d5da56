//! The rights of a client: logins, new tokens, and the end of the subscriptions that are no longer allowed.

use super::Broker;
use crate::clients::requests::Answer;
use crate::clients::{Abilities, Renewed, SubscriptionTokenError};
use crate::commands::login::Login;
use crate::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{CloseCode, ErrorCode, Outcome, SubscriptionId};
use smol_str::SmolStr;

impl Broker<'_> {
    /// Whether a password is to be passed to [`Broker::connect`] as a token, instead of being offered as a
    /// login.
    pub fn is_token(&mut self, id: ConnectionId, password: &str) -> bool {
        self.services.clients().is_token(id, password)
    }

    /// Has these credentials checked in [`Broker::connect`], if the client then presents no token.
    pub fn offer_login(&mut self, id: ConnectionId, login: Login) {
        self.services.clients().offer_login(id, login);
    }

    /// Checks that a client may publish to a topic.
    pub fn check_publish_right(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        self.check_topic(id, topic).map(|_| ())
    }

    /// Whether a client has the right to a topic. A missing right is not reported.
    pub fn may_subscribe(&mut self, id: ConnectionId, subscription: SubscriptionId, topic: &str) -> bool {
        self.services.clients().may_subscribe(id, subscription, topic).is_ok()
    }

    /// Replaces the token of a client, and ends the subscriptions that the new one does not allow. The client
    /// is closed if the token is invalid, or does not allow the connections of its user.
    pub fn renew(&mut self, id: ConnectionId, token: &str, now: Time) {
        // A dismissed client has lost its subscriptions without being told, so a new token must not keep it
        // connected.
        if self.check_dismissal(id).is_err() {
            return;
        }
        let renewed = match self.services.clients().renew(id, token, now) {
            Ok(renewed) => renewed,
            Err(error) => return self.deny(id, &error),
        };
        let authorization = self.services.clients[id.slot].authorization();
        if self.services.clients.ledger.exceeds_connections(id.slot, authorization) {
            self.close(id, CloseCode::TokenLimit);
            self.services.clients.report_close(id, CloseCode::TokenLimit);
        } else if renewed == Renewed::NeedsCheck {
            // The new token may allow less than the old one.
            self.check_subscriptions(id);
        }
    }

    /// Takes the next request of a client, which sets or replaces the token of a subscription. It is answered
    /// at once with [`Answer::SubscriptionAuthorized`] or [`Answer::Refused`], and that answer is also
    /// returned. The client is closed instead if this node can't check tokens at present.
    pub fn authorize_subscription(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        token: &str,
        now: Time,
    ) -> Option<Answer> {
        let request = self.services.clients[id.slot].requests.open_without_deadline();
        let answer = match self.services.clients().set_subscription_token(id, subscription, token, now) {
            Err(SubscriptionTokenError::Fatal(error)) => {
                self.deny(id, &error);
                return None;
            }
            Err(SubscriptionTokenError::Refused(code)) => {
                Answer::Refused { request, code, outcome: Outcome::NotStored }
            }
            Ok(valid_ms) => Answer::SubscriptionAuthorized {
                request,
                subscription,
                valid_ms: valid_ms.try_into().unwrap_or(u32::MAX),
            },
        };
        self.services.clients.answer(id.slot, answer);
        // The new token may allow less than the one that it replaces.
        self.end_forbidden(id, Some(subscription));
        // The token may have taken memory that a larger user has to give up.
        self.displace();
        Some(answer)
    }

    /// Lets the token of the subscription `from`, if it has one, also give its rights to `to`. The copy ends
    /// like any token of a subscription, and replaces an earlier one.
    pub fn share_subscription_token(
        &mut self,
        id: ConnectionId,
        from: SubscriptionId,
        to: SubscriptionId,
        now: Time,
    ) -> Result<(), ErrorCode> {
        self.services.clients().copy_subscription_token(id, from, to, now)?;
        self.end_forbidden(id, Some(to));
        Ok(())
    }

    /// Checks all subscriptions of an open client against its present rights and the present settings.
    /// Returns whether any has ended.
    pub(super) fn check_subscriptions(&mut self, id: ConnectionId) -> bool {
        let revoked = self.services.clients().revoked_subscription_tokens(id);
        revoked.iter().for_each(|subscription| self.withdraw(id, *subscription, ErrorCode::TokenRevoked));
        let all_subscriptions = None;
        let has_ended = self.end_forbidden(id, all_subscriptions);
        self.services.subscriptions().refresh_presence(id);
        has_ended || !revoked.is_empty()
    }

    /// Ends one subscription, or all of them, if the rights do not allow it. Returns whether any has ended.
    fn end_forbidden(&mut self, id: ConnectionId, only: Option<SubscriptionId>) -> bool {
        // The system subscription needs no right. It ends with a change of its class, like the subscriptions
        // of topics that move.
        let is_checked = |subscription: SubscriptionId| {
            subscription != SubscriptionId::SYSTEM && only.is_none_or(|only| only == subscription)
        };
        let cursors = &self.services.clients[id.slot].cursors;
        let checked = cursors.iter().filter(|(_, sub)| is_checked(sub.id));
        let mut needed: Vec<(SubscriptionId, SmolStr)> =
            checked.map(|(_, sub)| (sub.id, self.services.logs[sub.log].text.clone())).collect();
        // A member of a group needs its rights even while it has no cursor.
        needed.extend(
            self.services.state.rights_needed(id.slot).filter(|(subscription, _)| is_checked(*subscription)),
        );
        // A filter has a cursor in each of its partitions, and needs only one check.
        needed.dedup();
        self.services.turn.work += work::of_subscribers(cursors.end() as usize);
        let mut has_ended = false;
        for (subscription, text) in needed {
            if let Err(code) = self.services.clients().may_subscribe(id, subscription, &text) {
                self.withdraw(id, subscription, code);
                has_ended = true;
            }
        }
        has_ended
    }

    /// Ends a subscription and its token, and tells the client why. Called when its token has expired or was
    /// revoked, or its right is gone. A client whose protocol can't end a single subscription is dismissed:
    /// it loses all of them, and is closed.
    pub(super) fn withdraw(&mut self, id: ConnectionId, subscription: SubscriptionId, code: ErrorCode) {
        self.services.clients.remove_subscription_token(id.slot, subscription);
        self.services.turn.work +=
            work::FRAME + work::of_subscribers(self.services.clients[id.slot].cursors.end() as usize);
        // A token can exist without its subscription, and the subscription may have been withdrawn for
        // another of its rights.
        if !self.has_subscription(id, subscription) {
            return;
        }
        // Event streams and HTTP requests have a fixed list of topics, so they end as a whole.
        if !id.has_socket() || self.services.clients[id.slot].abilities == Abilities::FixedStream {
            return self.dismiss(id, CloseCode::RightsReduced);
        }
        self.end_subscription(id, subscription);
        self.services.clients.answer(id.slot, Answer::Unsubscribed { subscription, code });
    }
}
