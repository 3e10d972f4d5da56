//! Errors of the HTTP API: a status, and a body with the same numbers as the protocol has.

use super::json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use multibeam_client::{ConnectionError, HistoryError, PublishError, RefusalError, SubscribeError};
use multibeam_token::TokenError;
use multibeam_wire::{CloseClass, CloseCode, ErrorCode};
use serde::Serialize;

/// Why a request, or one message of it, failed.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Problem {
    #[serde(skip)]
    status: StatusCode,
    pub(super) error: String,
    /// An error code or a close code of the protocol, if one applies.
    #[serde(flatten)]
    pub(super) code: Option<Code>,
    /// Of a publish: `not_stored` if the message is not stored, `unknown` if it may be.
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    /// Seconds after which a caller that the surge control has refused may try again.
    #[serde(skip)]
    retry_after_s: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Code {
    pub(super) code: u16,
    pub(super) name: &'static str,
}

impl Problem {
    pub(super) fn new(status: StatusCode, error: impl ToString) -> Self {
        Self { status, error: error.to_string(), code: None, outcome: None, retry_after_s: 1 }
    }

    pub(super) fn malformed(error: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error)
    }

    pub(super) fn unavailable(error: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }

    pub(super) fn refused(code: ErrorCode, error: impl ToString) -> Self {
        let status = match code {
            ErrorCode::TopicInvalid
            | ErrorCode::FilterInvalid
            | ErrorCode::KeysInvalid
            | ErrorCode::HeadersInvalid
            | ErrorCode::GroupInvalid
            | ErrorCode::CursorMismatch
            | ErrorCode::SubscriptionsMax
            | ErrorCode::SubscriptionTaken
            | ErrorCode::SubscriptionUnknown => StatusCode::BAD_REQUEST,
            ErrorCode::Forbidden | ErrorCode::TopicReserved => StatusCode::FORBIDDEN,
            ErrorCode::DedupExpired
            | ErrorCode::NumberReused
            | ErrorCode::NumberPassed
            | ErrorCode::CursorAhead => StatusCode::CONFLICT,
            ErrorCode::BodyTooLong => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorCode::ValuesFull => StatusCode::INSUFFICIENT_STORAGE,
            ErrorCode::TopicsMax
            | ErrorCode::GroupsMax
            | ErrorCode::GroupsUnavailable
            | ErrorCode::Deadline
            | ErrorCode::Offline => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { code: Some(Code { code: code as u16, name: code.label() }), ..Self::new(status, error) }
    }

    pub(super) fn closed(code: CloseCode, error: impl ToString) -> Self {
        let status = match code.class() {
            CloseClass::Token => StatusCode::UNAUTHORIZED,
            CloseClass::Incompatible => StatusCode::FORBIDDEN,
            CloseClass::Normal
            | CloseClass::Malformed
            | CloseClass::Misbehaved
            | CloseClass::Overloaded
            | CloseClass::Node => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { code: Some(Code { code: code as u16, name: code.label() }), ..Self::new(status, error) }
    }

    /// Adds whether a message is certainly not stored.
    pub(super) fn with_outcome(self, is_not_stored: bool) -> Self {
        Self { outcome: Some(if is_not_stored { "not_stored" } else { "unknown" }), ..self }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = json(self.status, &self);
        let advice = match self.status {
            StatusCode::UNAUTHORIZED => Some((header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                Some((header::RETRY_AFTER, self.retry_after_s.into()))
            }
            _ => None,
        };
        response.headers_mut().extend(advice);
        response
    }
}

impl From<TokenError> for Problem {
    fn from(error: TokenError) -> Self {
        Self::closed(error.close_code(), error)
    }
}

impl From<&RefusalError> for Problem {
    fn from(refusal: &RefusalError) -> Self {
        refusal.code.map_or_else(|| Self::unavailable(refusal), |code| Self::refused(code, &refusal.detail))
    }
}

impl From<&PublishError> for Problem {
    fn from(error: &PublishError) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the enum is not exhaustive")]
        let problem = match error {
            PublishError::Refused(refusal) => refusal.into(),
            PublishError::Topic(_) => Self::refused(ErrorCode::TopicInvalid, error),
            PublishError::Template(_) | PublishError::KeyCount { .. } | PublishError::KeyTooLong { .. } => {
                Self::refused(ErrorCode::KeysInvalid, error)
            }
            PublishError::Headers(_) => Self::refused(ErrorCode::HeadersInvalid, error),
            PublishError::BodyTooLong { .. } => Self::refused(ErrorCode::BodyTooLong, error),
            PublishError::Expired => Self::new(StatusCode::CONFLICT, error),
            _ => Self::refused(ErrorCode::Deadline, error),
        };
        problem.with_outcome(error.is_not_stored())
    }
}

impl From<SubscribeError> for Problem {
    fn from(error: SubscribeError) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the enum is not exhaustive")]
        match error {
            SubscribeError::Topic(_) => Self::refused(ErrorCode::TopicInvalid, error),
            SubscribeError::Filter(_) => Self::refused(ErrorCode::FilterInvalid, error),
            SubscribeError::CursorMismatch => Self::refused(ErrorCode::CursorMismatch, error),
            _ => Self::unavailable(error),
        }
    }
}

impl From<HistoryError> for Problem {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Subscribe(error) => error.into(),
            HistoryError::Refused(refusal) => (&refusal).into(),
            HistoryError::Unreachable => Self::refused(ErrorCode::Offline, error),
            HistoryError::Limit => Self::malformed(error),
            HistoryError::Closed => Self::unavailable(error),
        }
    }
}

impl From<ConnectionError> for Problem {
    fn from(error: ConnectionError) -> Self {
        if let ConnectionError::Bye { number, detail, .. } = &error
            && let Some(code) = CloseCode::from_number((*number).into())
        {
            return Self::closed(code, detail);
        }
        if let ConnectionError::Rejected { number, detail, retry_after_ms, .. } = &error
            && let Some(code) = CloseCode::from_number((*number).into())
        {
            return Self {
                retry_after_s: retry_after_ms.div_ceil(1000).max(1).into(),
                ..Self::closed(code, detail)
            };
        }
        Self::unavailable(error)
    }
}
