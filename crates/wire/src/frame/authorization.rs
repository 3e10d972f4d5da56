//! AUTHORIZED, SUBSCRIPTION_TOKEN, SUBSCRIPTION_AUTHORIZED and UNSUBSCRIBED: tokens, and the subscriptions
//! that depend on them.

use super::subscription_id;
use crate::codec::{Reader, Sink, Unreadable};
use crate::error_code::ErrorCode;
use crate::ids::SubscriptionId;
use crate::limits::{DETAIL_BYTES_MAX, TOKEN_BYTES_MAX, TOKEN_TOPICS_MAX};
use crate::list::List;

/// AUTHORIZED: the node has accepted the client's latest token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Authorized<'a> {
    /// Milliseconds until the token expires, so that a client needs no clock that agrees with that of the
    /// node.
    pub valid_ms: u32,
    pub topics: Topics<'a>,
}

impl<'a> Authorized<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.valid_ms));
        self.topics.list.put(sink, TOKEN_TOPICS_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            valid_ms: reader.varint_u32("valid for")?,
            topics: Topics { list: List::read(reader, "topics", TOKEN_TOPICS_MAX)? },
        })
    }
}

/// Topics and filters that a token subscribes its client to, at most [`TOKEN_TOPICS_MAX`]. Not validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topics<'a> {
    list: List<'a, &'a str>,
}

impl<'a> Topics<'a> {
    #[must_use]
    pub const fn new(topics: &'a [&'a str]) -> Self {
        Self { list: List::Listed(topics) }
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a str> + Clone {
        self.list.iter()
    }
}

/// SUBSCRIPTION_TOKEN: the token for one subscription, which may not have been requested yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionToken<'a> {
    pub subscription: SubscriptionId,
    pub token: &'a str,
}

impl<'a> SubscriptionToken<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.subscription.0.into());
        sink.str(self.token, TOKEN_BYTES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self { subscription: subscription_id(reader)?, token: reader.str("token", TOKEN_BYTES_MAX)? })
    }
}

/// SUBSCRIPTION_AUTHORIZED: the node has accepted the token of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionAuthorized {
    pub subscription: SubscriptionId,
    /// Milliseconds until the token expires.
    pub valid_ms: u32,
}

impl SubscriptionAuthorized {
    pub(super) fn put<S: Sink>(self, sink: &mut S) {
        sink.varint(self.subscription.0.into());
        sink.varint(self.valid_ms.into());
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        Ok(Self { subscription: subscription_id(reader)?, valid_ms: reader.varint_u32("valid for")? })
    }
}

/// UNSUBSCRIBED: the node has ended a subscription, because the client has lost the right to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsubscribed<'a> {
    pub subscription: SubscriptionId,
    /// The number of an [`ErrorCode`].
    pub code: u16,
    pub detail: &'a str,
}

impl<'a> Unsubscribed<'a> {
    /// Creates the frame with the description of `code` as its detail.
    #[must_use]
    pub const fn new(subscription: SubscriptionId, code: ErrorCode) -> Self {
        Self { subscription, code: code as u16, detail: code.sentence() }
    }

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.subscription.0.into());
        sink.varint(self.code.into());
        sink.str(self.detail, DETAIL_BYTES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            subscription: subscription_id(reader)?,
            code: reader.varint_u16("code")?,
            detail: reader.str("detail", DETAIL_BYTES_MAX)?,
        })
    }
}
