//! The reason codes of MQTT for close codes and error codes.

use multibeam_wire::mqtt::{Version, reason};
use multibeam_wire::{CloseClass, CloseCode, ErrorCode};

/// Whether a request may succeed if the client repeats it on a new connection. MQTT clients repeat nothing
/// that was refused with a reason code, so the connection is closed instead.
pub(super) const fn is_temporary(code: ErrorCode) -> bool {
    use ErrorCode::{
        CursorAhead, Deadline, DedupExpired, DiskStalled, NumberPassed, NumberReused, Offline,
        PredecessorFailed,
    };
    matches!(
        code,
        Offline
            | DiskStalled
            | Deadline
            | NumberPassed
            | NumberReused
            | DedupExpired
            | CursorAhead
            | PredecessorFailed
    )
}

pub(super) const fn is_lack_of_rights(code: ErrorCode) -> bool {
    use ErrorCode::{
        Forbidden, PresenceUnavailable, TokenExpired, TokenInvalid, TokenRevoked, TopicReserved,
    };
    matches!(
        code,
        Forbidden | TopicReserved | TokenInvalid | TokenExpired | TokenRevoked | PresenceUnavailable
    )
}

/// The reason for a publish that is refused, and for a connection that is closed because a request has
/// failed.
pub(super) const fn of_failure(code: ErrorCode) -> u8 {
    use ErrorCode::{
        BodyTooLong, FilterInvalid, GroupInvalid, GroupsUnavailable, HeadersInvalid, TopicInvalid,
    };
    if is_temporary(code) {
        reason::UNSPECIFIED_ERROR
    } else if is_lack_of_rights(code) {
        reason::NOT_AUTHORIZED
    } else if matches!(code, TopicInvalid | FilterInvalid | GroupInvalid) {
        reason::TOPIC_NAME_INVALID
    } else if matches!(code, BodyTooLong | HeadersInvalid | GroupsUnavailable) {
        reason::IMPLEMENTATION_SPECIFIC_ERROR
    } else {
        reason::QUOTA_EXCEEDED
    }
}

/// The reason in SUBACK for a subscription that is refused.
pub(super) const fn of_subscription(code: ErrorCode, version: Version) -> u8 {
    match (version, of_failure(code)) {
        (Version::V3, _) => reason::UNSPECIFIED_ERROR,
        (Version::V5, reason::TOPIC_NAME_INVALID) => reason::TOPIC_FILTER_INVALID,
        (Version::V5, reason) => reason,
    }
}

/// The reason in DISCONNECT. `particular` is the reason that the protocol has chosen, if any.
///
/// It is `None` if the client has ended the connection itself, or should simply connect again. The library of
/// mosquitto stops for good after any DISCONNECT, but reconnects after a plain close.
pub(super) fn of_close(code: CloseCode, particular: Option<u8>) -> Option<u8> {
    const BY_CODE: [(CloseCode, u8); 4] = [
        (CloseCode::HeartbeatTimeout, reason::KEEP_ALIVE_TIMEOUT),
        (CloseCode::TooSlow, reason::QUOTA_EXCEEDED),
        (CloseCode::RightsReduced, reason::NOT_AUTHORIZED),
        (CloseCode::TokenExpired, reason::MAXIMUM_CONNECT_TIME),
    ];
    let by_code = BY_CODE.iter().find(|(listed, _)| *listed == code).map(|(_, reason)| *reason);
    particular.filter(|reason| *reason != reason::UNSPECIFIED_ERROR).or(by_code).or(match code.class() {
        CloseClass::Normal | CloseClass::Node => None,
        CloseClass::Malformed => Some(reason::MALFORMED_PACKET),
        CloseClass::Overloaded => Some(reason::QUOTA_EXCEEDED),
        CloseClass::Token => Some(reason::NOT_AUTHORIZED),
        CloseClass::Incompatible | CloseClass::Misbehaved => Some(reason::UNSPECIFIED_ERROR),
    })
}

/// The code in the CONNACK that refuses a connection. `particular` is the reason that the protocol has
/// chosen, if any.
///
/// It is `None` for temporary conditions. Common clients stop retrying after any CONNACK with an error, but
/// retry after a plain close.
pub(super) fn of_refusal(code: CloseCode, particular: Option<u8>, version: Version) -> Option<u8> {
    let reason = match (particular, code) {
        (Some(reason::UNSPECIFIED_ERROR | reason::SESSION_TAKEN_OVER), _) => return None,
        (Some(reason), _) => reason,
        (None, CloseCode::TokenInvalid | CloseCode::TokenExpired) => reason::BAD_USER_NAME_OR_PASSWORD,
        (None, code) if matches!(code.class(), CloseClass::Token | CloseClass::Incompatible) => {
            reason::NOT_AUTHORIZED
        }
        (None, _) => return None,
    };
    // The return codes of MQTT 3.1.1 are in its section 3.2.2.3.
    match (version, reason) {
        (Version::V5, _) => Some(reason),
        (Version::V3, reason::UNSUPPORTED_PROTOCOL_VERSION) => Some(1),
        (Version::V3, reason::CLIENT_IDENTIFIER_NOT_VALID) => Some(2),
        (Version::V3, reason::QUOTA_EXCEEDED) => Some(3),
        (Version::V3, reason::BAD_USER_NAME_OR_PASSWORD) => Some(4),
        (Version::V3, reason::NOT_AUTHORIZED) => Some(5),
        (Version::V3, _) => None,
    }
}
