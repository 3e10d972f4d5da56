//! Our error codes and close codes in the terms of Centrifugo's SDKs. These give up for good after any error
//! that is not temporary, and after some close codes. So only what a retry would meet again may be final.

use multibeam_wire::centrifuge::{Error, close, error};
use multibeam_wire::{CloseClass, CloseCode, ErrorCode, TopicFilter, TopicName};

/// A token is renewed this long before its end, or after three quarters of its time if that is later.
const RENEWAL_LEAD_MS: u64 = 60_000;

/// The close codes whose status differs from that of their class.
const CLOSE_STATUSES: [(CloseCode, u16); 11] = [
    (CloseCode::BadPayload, close::BAD_REQUEST),
    (CloseCode::HelloExpected, close::BAD_REQUEST),
    (CloseCode::HelloTwice, close::BAD_REQUEST),
    (CloseCode::FrameTooLong, close::MESSAGE_TOO_BIG),
    (CloseCode::OriginRefused, close::PERMISSION_DENIED),
    (CloseCode::TokenMissing, close::INVALID_TOKEN),
    (CloseCode::HeartbeatTimeout, close::NO_PONG),
    (CloseCode::TooSlow, close::SLOW),
    (CloseCode::Shutdown, close::SHUTDOWN),
    (CloseCode::TopicsMoved, close::INSUFFICIENT_STATE),
    (CloseCode::RequestFailed, close::INSUFFICIENT_STATE),
];

/// The status of the close frame.
pub(super) fn close_status(code: CloseCode) -> u16 {
    if let Some((_, status)) = CLOSE_STATUSES.iter().find(|(listed, _)| *listed == code) {
        return *status;
    }
    match code.class() {
        CloseClass::Normal => close::NORMAL,
        CloseClass::Overloaded => close::TOO_MANY_REQUESTS,
        CloseClass::Token => close::TOKEN_EXPIRED,
        CloseClass::Malformed | CloseClass::Incompatible | CloseClass::Misbehaved | CloseClass::Node => {
            close::RECONNECT
        }
    }
}

/// The error for a connect that is refused with this code, unless the close frame says enough. An invalid
/// token counts as expired, because its key may have been replaced, and only that makes an SDK fetch another.
pub(super) fn connect_error(code: CloseCode, message: String) -> Option<Error> {
    if code == CloseCode::TokenMissing {
        Some(final_error(error::UNAUTHORIZED, message))
    } else if code == CloseCode::OriginRefused {
        Some(final_error(error::PERMISSION_DENIED, message))
    } else {
        (code.class() == CloseClass::Token).then(|| temporary_error(error::TOKEN_EXPIRED, message))
    }
}

/// The error for a refused request that has no subscription token. A problem with a token is final here,
/// because the SDK has no token that it could replace for this request.
pub(super) fn refusal(code: ErrorCode) -> Error {
    let message = message_of(code);
    match code {
        ErrorCode::Forbidden
        | ErrorCode::TopicReserved
        | ErrorCode::TokenInvalid
        | ErrorCode::TokenExpired
        | ErrorCode::TokenRevoked => final_error(error::PERMISSION_DENIED, message),
        ErrorCode::BodyTooLong | ErrorCode::SubscriptionsMax => final_error(error::LIMIT_EXCEEDED, message),
        ErrorCode::PresenceUnavailable => final_error(error::NOT_AVAILABLE, message),
        ErrorCode::CursorAhead => final_error(error::UNRECOVERABLE_POSITION, message),
        ErrorCode::TopicInvalid
        | ErrorCode::FilterInvalid
        | ErrorCode::KeysInvalid
        | ErrorCode::HeadersInvalid
        | ErrorCode::CursorMismatch
        | ErrorCode::GroupInvalid => final_error(error::BAD_REQUEST, message),
        ErrorCode::PublishRate
        | ErrorCode::UsersBytesMax
        | ErrorCode::TokenLimit
        | ErrorCode::TopicsMax
        | ErrorCode::ValuesFull
        | ErrorCode::DedupFull
        | ErrorCode::GroupsMax => temporary_error(error::TOO_MANY_REQUESTS, message),
        ErrorCode::Deadline
        | ErrorCode::Offline
        | ErrorCode::DiskFull
        | ErrorCode::DiskStalled
        | ErrorCode::DedupExpired
        | ErrorCode::NumberReused
        | ErrorCode::NumberPassed
        | ErrorCode::PredecessorFailed
        | ErrorCode::ValueChanged
        | ErrorCode::SubscriptionTaken
        | ErrorCode::SubscriptionUnknown
        | ErrorCode::GroupsUnavailable => temporary_error(error::INTERNAL, message),
    }
}

/// As [`refusal`], for a subscription that has a token of its own, which its SDK can replace.
pub(super) fn refusal_with_token(code: ErrorCode) -> Error {
    if matches!(code, ErrorCode::TokenInvalid | ErrorCode::TokenExpired | ErrorCode::TokenRevoked) {
        temporary_error(error::TOKEN_EXPIRED, message_of(code))
    } else {
        refusal(code)
    }
}

fn message_of(code: ErrorCode) -> String {
    format!("{}: {}", code.label(), code.sentence())
}

pub(super) fn final_error(code: u32, message: impl Into<String>) -> Error {
    Error { code, message: message.into(), temporary: false }
}

pub(super) fn temporary_error(code: u32, message: impl Into<String>) -> Error {
    Error { code, message: message.into(), temporary: true }
}

/// Checks that a channel is a single topic. The position of a filter would not fit into an epoch and an
/// offset.
pub(super) fn check_channel(name: &str) -> Result<(), Error> {
    match TopicName::check(name) {
        Ok(()) => Ok(()),
        Err(_) if TopicFilter::check(name).is_ok() => Err(final_error(
            error::BAD_REQUEST,
            format!("Centrifugo's SDKs cannot use the filter {name}; subscribe to each topic by itself"),
        )),
        Err(_) => Err(refusal(ErrorCode::TopicInvalid)),
    }
}

/// After how many seconds a client is to renew a token that is valid for this long. It is never 0, which some
/// SDKs take for a missing field.
pub(super) fn ttl_s(valid_ms: u64) -> u32 {
    let renewal_ms = valid_ms - RENEWAL_LEAD_MS.min(valid_ms / 4);
    u32::try_from(renewal_ms / 1000).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_problem_of_the_node_ends_a_client_for_good() {
        let is_passing =
            |code: &&CloseCode| matches!(code.class(), CloseClass::Node | CloseClass::Overloaded);
        let timeouts = [CloseCode::HelloTimeout, CloseCode::HeartbeatTimeout, CloseCode::TokenExpired];
        for code in CloseCode::ALL.iter().filter(is_passing).chain(&timeouts) {
            assert!(!close::is_final(close_status(*code)), "{code:?}");
            assert!(connect_error(*code, String::new()).is_none_or(|error| error.temporary), "{code:?}");
        }
    }

    #[test]
    fn token_is_renewed_before_its_end() {
        assert_eq!([500, 8_000, 3_600_000].map(ttl_s), [1, 6, 3_540]);
    }
}
