//! Errors, grouped by the call that returns them.
//!
//! `is_not_stored` tells whether a request certainly had no effect, `is_retryable` whether the same request
//! may succeed later.

mod connection;
mod keys;
mod store;

pub use connection::ConnectionError;
pub use keys::KeysError;
pub use store::CursorStoreError;

use multibeam_wire::limits::GROUP_BYTES_MAX;
use multibeam_wire::limits::{IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX, RECENT_MAX};
use multibeam_wire::{ErrorCode, FilterError, HeadersError, Outcome, Refusal, TemplateError, TopicError};

/// Error response of a node to a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail} ({})", .code.map_or("unknown code", ErrorCode::label))]
pub struct RefusalError {
    /// Reason; `None` if this client is older than the code.
    pub code: Option<ErrorCode>,
    /// Number of the code in the protocol.
    pub number: u16,
    /// Whether the request may have had an effect.
    pub outcome: Outcome,
    /// Description by the node.
    pub detail: String,
}

impl RefusalError {
    /// Whether the request certainly had no effect.
    #[must_use]
    pub const fn is_not_stored(&self) -> bool {
        matches!(self.outcome, Outcome::NotStored)
    }

    /// Whether the same request may succeed later. That is the case if a limit or a deadline was the cause,
    /// or the producer sequence number of the message, since another attempt takes a new one.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self.code {
            Some(
                ErrorCode::DedupExpired
                | ErrorCode::TopicsMax
                | ErrorCode::SubscriptionsMax
                | ErrorCode::GroupsMax
                | ErrorCode::UsersBytesMax
                | ErrorCode::TokenLimit
                | ErrorCode::GroupsUnavailable
                | ErrorCode::ValuesFull
                | ErrorCode::DiskFull
                | ErrorCode::DiskStalled
                | ErrorCode::DedupFull
                | ErrorCode::ValueChanged
                | ErrorCode::PredecessorFailed
                | ErrorCode::PublishRate
                | ErrorCode::Deadline
                | ErrorCode::NumberPassed
                | ErrorCode::Offline,
            ) => true,
            Some(
                ErrorCode::TopicInvalid
                | ErrorCode::BodyTooLong
                | ErrorCode::HeadersInvalid
                | ErrorCode::SubscriptionTaken
                | ErrorCode::SubscriptionUnknown
                | ErrorCode::CursorAhead
                | ErrorCode::FilterInvalid
                | ErrorCode::KeysInvalid
                | ErrorCode::GroupInvalid
                | ErrorCode::CursorMismatch
                | ErrorCode::NumberReused
                | ErrorCode::TopicReserved
                | ErrorCode::TokenInvalid
                | ErrorCode::TokenExpired
                | ErrorCode::TokenRevoked
                | ErrorCode::PresenceUnavailable
                | ErrorCode::Forbidden,
            )
            | None => false,
        }
    }
}

impl RefusalError {
    /// An error response without a description.
    pub(crate) fn new(number: u16, outcome: Outcome) -> Self {
        let code = ErrorCode::from_number(number.into());
        Self { code, number, outcome, detail: code.map_or("", ErrorCode::sentence).to_owned() }
    }
}

impl From<&Refusal<'_>> for RefusalError {
    fn from(refusal: &Refusal<'_>) -> Self {
        Self {
            code: ErrorCode::from_number(refusal.code.into()),
            number: refusal.code,
            outcome: refusal.outcome,
            detail: refusal.detail.to_owned(),
        }
    }
}

/// Why a publish failed. [`Self::is_not_stored`] tells whether the message is certainly not stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// Invalid topic; nothing was sent.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// The template and one of the keys don't form a valid topic; nothing was sent.
    #[error(transparent)]
    Template(#[from] TemplateError),
    /// No keys, or too many for one publish; nothing was sent.
    #[error("a publish needs 1 to {KEYS_MAX} keys, but this one has {count}")]
    KeyCount {
        /// Number of keys.
        count: usize,
    },
    /// A key is too long; nothing was sent.
    #[error("a key is {len} bytes long, but at most {KEY_BYTES_MAX} are allowed")]
    KeyTooLong {
        /// Length of the key in bytes.
        len: usize,
    },
    /// The idempotency key is empty or too long; nothing was sent.
    #[error("an idempotency key needs 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, but this one has {len}")]
    IdempotencyKey {
        /// Length of the key in bytes.
        len: usize,
    },
    /// Invalid headers; nothing was sent.
    #[error(transparent)]
    Headers(#[from] HeadersError),
    /// The body is too long; nothing was sent.
    #[error("the message body is {len} bytes long, but at most {len_max} are allowed")]
    BodyTooLong {
        /// Length of the body in bytes.
        len: usize,
        /// Maximum length for a message with these keys and headers.
        len_max: usize,
    },
    /// The node refused the publish. [`RefusalError::outcome`] tells whether it may have had an effect.
    #[error("the publish was refused: {0}")]
    Refused(RefusalError),
    /// The message is not stored for every key.
    #[error(transparent)]
    Keys(#[from] KeysError),
    /// The message was sent, but the answer did not arrive before the deadline or the end of the client. It
    /// may or may not be stored.
    #[error("the publish was sent but not confirmed; it may or may not be stored")]
    Unknown,
    /// The message could not be sent before the deadline. It is not stored.
    #[error("the publish could not be sent in time; it is not stored")]
    TimedOut,
    /// The time to live was over before the message could be sent. It is not stored.
    #[error("the message expired before it could be sent; it is not stored")]
    Expired,
    /// The client's user changed before the publish had ended. Do not repeat it, because it would get the new
    /// user as its sender.
    #[error(
        "the user changed before the publish had ended; the message {}",
        if *.was_sent { "may or may not be stored" } else { "is not stored" }
    )]
    UserChanged {
        /// Whether the message was sent, so that it may be stored.
        was_sent: bool,
    },
    /// The client was closed before the message was sent. It is not stored.
    #[error("the client is closed; the message was not sent")]
    Closed,
}

impl PublishError {
    /// The error code of the protocol that describes this error, also if the client found it without asking a
    /// node. With several keys, it is the code of the first key that failed.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Topic(_) => Some(ErrorCode::TopicInvalid),
            Self::Template(_) | Self::KeyCount { .. } | Self::KeyTooLong { .. } => {
                Some(ErrorCode::KeysInvalid)
            }
            Self::Headers(_) => Some(ErrorCode::HeadersInvalid),
            Self::BodyTooLong { .. } => Some(ErrorCode::BodyTooLong),
            Self::Refused(refusal) => refusal.code,
            Self::Keys(keys) => keys.results.iter().find_map(|result| result.as_ref().err()?.code),
            Self::Unknown | Self::TimedOut | Self::Expired => Some(ErrorCode::Deadline),
            Self::IdempotencyKey { .. } | Self::UserChanged { .. } | Self::Closed => None,
        }
    }

    /// Whether the message is certainly not stored; with several keys, under none of them.
    #[must_use]
    pub fn is_not_stored(&self) -> bool {
        match self {
            Self::Topic(_)
            | Self::Template(_)
            | Self::KeyCount { .. }
            | Self::KeyTooLong { .. }
            | Self::Headers(_)
            | Self::BodyTooLong { .. }
            | Self::TimedOut
            | Self::Expired
            | Self::IdempotencyKey { .. }
            | Self::Closed => true,
            Self::Refused(refusal) => refusal.is_not_stored(),
            Self::Keys(error) => error.is_not_stored(),
            Self::UserChanged { was_sent } => !was_sent,
            Self::Unknown => false,
        }
    }

    /// Whether publishing the same message again may succeed. Unless the message is
    /// [certainly not stored](Self::is_not_stored), this may store the message twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Topic(_)
            | Self::Template(_)
            | Self::KeyCount { .. }
            | Self::KeyTooLong { .. }
            | Self::Headers(_)
            | Self::BodyTooLong { .. }
            | Self::Expired
            | Self::IdempotencyKey { .. }
            | Self::UserChanged { .. }
            | Self::Closed => false,
            Self::Refused(refusal) => refusal.is_retryable(),
            Self::Keys(error) => error.is_retryable(),
            Self::Unknown | Self::TimedOut => true,
        }
    }
}

/// Why a subscription could not be created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// Invalid topic.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// Invalid filter.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// The cursor is that of a filter and the subscription follows a topic, or the reverse.
    #[error(
        "the cursor does not fit this subscription; use a cursor that was saved for the same topic or filter"
    )]
    CursorMismatch,
    /// The name of a consumer group is invalid.
    #[error("invalid group name; use 1 to {GROUP_BYTES_MAX} bytes without dots, spaces or wildcards")]
    GroupInvalid,
    /// The client has the maximum number of subscriptions.
    #[error("too many subscriptions; drop one first, or use another client")]
    TooManySubscriptions,
    /// The client has a subscription to the system messages already.
    #[error("the client is already subscribed to system messages")]
    SystemSubscribed,
    /// The client does not ask for system messages.
    #[error("system messages are turned off; set Config::system_messages")]
    SystemOff,
    /// The cursor could not be loaded.
    #[error(transparent)]
    Store(#[from] CursorStoreError),
    /// The client is closed.
    #[error("the client is closed")]
    Closed,
}

impl SubscribeError {
    /// Whether the same call may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Topic(_)
            | Self::Filter(_)
            | Self::CursorMismatch
            | Self::GroupInvalid
            | Self::SystemOff
            | Self::Closed => false,
            Self::TooManySubscriptions | Self::SystemSubscribed => true,
            Self::Store(error) => error.is_retryable(),
        }
    }
}

/// Why a page of the history could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// The topic, filter or cursor is invalid, or the client has too many subscriptions.
    #[error(transparent)]
    Subscribe(SubscribeError),
    /// The node refused the request.
    #[error("the request for history was refused: {0}")]
    Refused(RefusalError),
    /// The node can't reach a partition, or the partitions of the filter changed while the page was read.
    #[error(
        "part of the history is unavailable at the moment, because a partition is unreachable or has \
         changed; retry later"
    )]
    Unreachable,
    /// The limit is out of range.
    #[error("the limit must be a number of messages from 1 to {RECENT_MAX}")]
    Limit,
    /// The client is closed.
    #[error("the client is closed")]
    Closed,
}

impl HistoryError {
    /// Whether the same call may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Subscribe(error) => error.is_retryable(),
            Self::Refused(refusal) => refusal.is_retryable(),
            Self::Unreachable => true,
            Self::Limit | Self::Closed => false,
        }
    }
}

impl From<SubscribeError> for HistoryError {
    fn from(error: SubscribeError) -> Self {
        if error == SubscribeError::Closed { Self::Closed } else { Self::Subscribe(error) }
    }
}
