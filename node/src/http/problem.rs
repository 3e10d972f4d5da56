//! Errors of the HTTP API: a status, and a body with the same numbers as the protocol has.

use super::json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use multibeam_proto::http::{status_of_close, status_of_refusal};
use multibeam_token::TokenError;
use multibeam_wire::{CloseCode, ErrorCode};
use serde::Serialize;

/// The text for a malformed request may quote it, and is cut to this length.
const MALFORMED_BYTES_MAX: usize = 1024;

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
        let error = error.to_string();
        Self::new(StatusCode::BAD_REQUEST, &error[..error.floor_char_boundary(MALFORMED_BYTES_MAX)])
    }

    pub(super) fn unavailable(error: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }

    pub(super) fn refused(code: ErrorCode, error: impl ToString) -> Self {
        let status = status_of(status_of_refusal(code));
        Self { code: Some(Code { code: code as u16, name: code.label() }), ..Self::new(status, error) }
    }

    pub(super) fn closed(code: CloseCode, error: impl ToString) -> Self {
        let status = status_of(status_of_close(code));
        Self { code: Some(Code { code: code as u16, name: code.label() }), ..Self::new(status, error) }
    }

    pub(super) fn with_retry_after(self, after_ms: u32) -> Self {
        Self { retry_after_s: after_ms.div_ceil(1000).max(1).into(), ..self }
    }

    /// Adds whether a message is certainly not stored.
    pub(super) fn with_outcome(self, is_not_stored: bool) -> Self {
        Self { outcome: Some(if is_not_stored { "not_stored" } else { "unknown" }), ..self }
    }
}

fn status_of(number: u16) -> StatusCode {
    StatusCode::from_u16(number).expect("a status has three digits")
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
