//! [`SubscriptionTokens`]: the tokens that clients have presented for single subscriptions.
//!
//! Such a token allows its own subscription, and lets the connection publish within its rights. It lasts
//! until the subscription ends or the token expires. No other subscription can depend on it, so its end
//! concerns only one.

use multibeam_model::ids::ClientSlot;
use multibeam_token::Authorization;
use multibeam_wire::SubscriptionId;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of these tokens per client. A publish may be compared with all of them.
pub(super) const TOKENS_PER_CLIENT_MAX: usize = 1024;

/// Maximum size of the claims `publish` of all these tokens of a client, for the same reason.
pub(super) const PUBLISH_FILTERS_BYTES_MAX: usize = 64 << 10;

/// Memory of the index entries of a token.
pub(super) const INDEX_BYTES: usize = 96;

#[derive(Debug, Default)]
pub(super) struct SubscriptionTokens {
    tokens: BTreeMap<(ClientSlot, SubscriptionId), Box<Authorization>>,
    /// By the wall clock, in milliseconds.
    by_expiry: BTreeSet<(u64, ClientSlot, SubscriptionId)>,
}

impl SubscriptionTokens {
    pub(super) fn get(&self, slot: ClientSlot, subscription: SubscriptionId) -> Option<&Authorization> {
        self.tokens.get(&(slot, subscription)).map(Box::as_ref)
    }

    pub(super) fn of_client(
        &self,
        slot: ClientSlot,
    ) -> impl Iterator<Item = (SubscriptionId, &Authorization)> {
        let all = self.tokens.range((slot, SubscriptionId(0))..=(slot, SubscriptionId(u32::MAX)));
        all.map(|((_, subscription), token)| (*subscription, token.as_ref()))
    }

    /// The subscription must have no token.
    pub(super) fn insert(&mut self, slot: ClientSlot, subscription: SubscriptionId, token: Authorization) {
        self.by_expiry.insert((token.expires_ms, slot, subscription));
        let replaced = self.tokens.insert((slot, subscription), Box::new(token));
        assert!(replaced.is_none(), "{subscription:?} has a token already");
    }

    pub(super) fn remove(
        &mut self,
        slot: ClientSlot,
        subscription: SubscriptionId,
    ) -> Option<Box<Authorization>> {
        let token = self.tokens.remove(&(slot, subscription))?;
        self.by_expiry.remove(&(token.expires_ms, slot, subscription));
        Some(token)
    }

    pub(super) fn remove_client(&mut self, slot: ClientSlot) {
        while let Some(subscription) = { self.of_client(slot).next().map(|(subscription, _)| subscription) } {
            self.remove(slot, subscription);
        }
    }

    /// The token that expires first, with that time.
    pub(super) fn first_expiry(&self) -> Option<(u64, ClientSlot, SubscriptionId)> {
        self.by_expiry.first().copied()
    }
}
