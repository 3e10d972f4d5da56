//! Errors of the HTTP API: a status, and a body with the same codes as the protocol.

use super::json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use multibeam_broker::http::{ErrorBody, status_of_close, status_of_refusal};
use multibeam_token::TokenError;
use multibeam_wire::{CloseCode, ErrorCode, Outcome};

/// The text for a malformed request may quote it, and is cut to this length.
const MALFORMED_BYTES_MAX: usize = 1024;

/// Why a request, or one message of it, failed.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    pub(super) body: ErrorBody,
    /// Seconds after which a caller that the surge control has refused may try again.
    retry_after_s: u64,
}

impl Problem {
    pub(super) fn new(status: StatusCode, error: impl ToString) -> Self {
        Self { status, body: ErrorBody::new(error, None), retry_after_s: 1 }
    }

    pub(super) fn malformed(error: impl ToString) -> Self {
        let error = error.to_string();
        Self::new(StatusCode::BAD_REQUEST, &error[..error.floor_char_boundary(MALFORMED_BYTES_MAX)])
    }

    pub(super) fn unavailable(error: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }

    /// A query to all nodes got no answer.
    pub(super) fn no_node_answered() -> Self {
        Self::unavailable("no node of the cluster answered in time; try again")
    }

    /// A query to the shards of this node got no answer.
    pub(super) fn shards_stalled() -> Self {
        Self::unavailable(
            "this node did not answer in time and may be overloaded; try again, or check /healthz",
        )
    }

    pub(super) fn refused(code: ErrorCode, error: impl ToString) -> Self {
        let status = status_of(status_of_refusal(code));
        Self { status, body: ErrorBody::new(error, Some(code.into())), retry_after_s: 1 }
    }

    pub(super) fn closed(code: CloseCode, error: impl ToString) -> Self {
        let status = status_of(status_of_close(code));
        Self { status, body: ErrorBody::new(error, Some(code.into())), retry_after_s: 1 }
    }

    pub(super) fn with_retry_after(self, after_ms: u32) -> Self {
        Self { retry_after_s: after_ms.div_ceil(1000).max(1).into(), ..self }
    }

    /// Adds whether a message is certainly not stored.
    pub(super) fn with_outcome(self, is_not_stored: bool) -> Self {
        let outcome = if is_not_stored { Outcome::NotStored } else { Outcome::Unknown };
        Self { body: self.body.with_outcome(outcome), ..self }
    }
}

fn status_of(number: u16) -> StatusCode {
    StatusCode::from_u16(number).expect("a status has three digits")
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = json(self.status, &self.body);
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
