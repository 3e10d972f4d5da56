//! Protocol errors of a peer that close its connection. Each kind has its own close code.

use crate::close::{CloseClass, CloseCode};
use crate::ids::Seq;
use std::fmt;

/// A protocol error. The connection has to be closed: the input after it cannot be interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Incompatible(#[from] Incompatible),
    #[error(transparent)]
    Misbehaved(#[from] Misbehaved),
}

/// Bytes that are not a valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("frame does not begin with \"MB\"")]
    Magic,
    #[error("frame type {0} is unknown")]
    UnknownType(u8),
    #[error(transparent)]
    Payload(#[from] InvalidPayload),
    #[error("{frame}: payload of {len} bytes exceeds the limit of {len_max}")]
    TooLong { frame: &'static str, len: u64, len_max: usize },
    /// A reserved bit is set, a number is out of range, or a field repeats the implied value.
    #[error("{frame}: field {field} at byte {at} of the compact header {fault}")]
    CompactHeader { frame: &'static str, field: &'static str, at: usize, fault: &'static str },
    #[error("PROXY header of the load balancer is missing or malformed")]
    ProxyHeader,
}

/// A payload with a field that breaks a rule of `docs/reference/protocol.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub struct InvalidPayload {
    /// Name of the frame type.
    pub frame: &'static str,
    /// Name of the field in the document.
    pub field: &'static str,
    /// Offset of the field in the payload.
    pub at: usize,
    pub fault: Fault,
}

impl fmt::Display for InvalidPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { frame, field, at, fault } = self;
        if let Fault::Surplus(bytes) = fault {
            write!(f, "{frame}: the fields end at byte {at}, the payload at byte {}", at + bytes)
        } else {
            write!(f, "{frame}: field {field} at byte {at}: {fault}")
        }
    }
}

/// What is wrong with a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("the payload ends within it")]
    Incomplete,
    /// Not the shortest encoding, or more than 64 bits.
    #[error("invalid varint")]
    Varint,
    #[error("not UTF-8")]
    Utf8,
    /// A number, the length of a string or body, or the number of items in a list.
    #[error("{value} exceeds the limit of {max}")]
    Above { value: u64, max: u64 },
    #[error("unknown value {0}")]
    Unknown(u64),
    /// A rule for this field or for the items of a list.
    #[error("{0}")]
    Rule(&'static str),
    /// Bytes after the last field.
    #[error("{0} bytes after the last field")]
    Surplus(usize),
}

/// A version or setting that is not supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    #[error("protocol version {0} is not supported")]
    Version(u8),
    /// Base-two logarithm of the unit.
    #[error("window unit of 2^{0} bytes is not between 16 B and 32 KiB")]
    WindowUnit(u64),
}

/// Valid frames that break a rule of `docs/reference/protocol.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Misbehaved {
    #[error("{0} is not allowed in this direction")]
    WrongDirection(&'static str),
    #[error(
        "{frame}: sequence number {found} received, expected {expected}",
        found = .found.0, expected = .expected.0
    )]
    SeqBroken { frame: &'static str, expected: Seq, found: Seq },
    /// It went backwards or beyond the last frame sent.
    #[error(
        "{frame}: acknowledgement of {ack} is outside of {acked} to {sent}",
        ack = .ack.0, acked = .acked.0, sent = .sent.0
    )]
    AckInvalid {
        frame: &'static str,
        /// Previous acknowledgement.
        acked: Seq,
        ack: Seq,
        /// Last frame sent.
        sent: Seq,
    },
    #[error("DATA: {credit} bytes exceed the window: {in_flight} of {window_bytes} bytes are in flight")]
    WindowExceeded {
        /// Credit of the frames before this one, see [`crate::flow::credit`].
        in_flight: u64,
        credit: u64,
        window_bytes: u64,
    },
}

impl Rejection {
    /// Close code for the BYE.
    #[must_use]
    pub const fn close_code(&self) -> CloseCode {
        match self {
            Self::Malformed(Malformed::Magic) => CloseCode::BadMagic,
            Self::Malformed(Malformed::UnknownType(_)) => CloseCode::UnknownType,
            Self::Malformed(Malformed::Payload(_)) => CloseCode::BadPayload,
            Self::Malformed(Malformed::TooLong { .. }) => CloseCode::FrameTooLong,
            Self::Malformed(Malformed::CompactHeader { .. }) => CloseCode::BadCompactHeader,
            Self::Malformed(Malformed::ProxyHeader) => CloseCode::BadProxyHeader,
            Self::Incompatible(Incompatible::Version(_)) => CloseCode::BadVersion,
            Self::Incompatible(Incompatible::WindowUnit(_)) => CloseCode::BadWindowUnit,
            Self::Misbehaved(Misbehaved::WrongDirection(_)) => CloseCode::WrongDirection,
            Self::Misbehaved(Misbehaved::SeqBroken { .. }) => CloseCode::SeqBroken,
            Self::Misbehaved(Misbehaved::AckInvalid { .. }) => CloseCode::AckInvalid,
            Self::Misbehaved(Misbehaved::WindowExceeded { .. }) => CloseCode::WindowExceeded,
        }
    }

    /// Class of [`Self::close_code`].
    #[must_use]
    pub const fn class(&self) -> CloseClass {
        match self {
            Self::Malformed(_) => CloseClass::Malformed,
            Self::Incompatible(_) => CloseClass::Incompatible,
            Self::Misbehaved(_) => CloseClass::Misbehaved,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::DETAIL_BYTES_MAX;
    use std::collections::BTreeSet;

    /// A node sends the text of a rejection as the detail of its BYE.
    #[test]
    fn longest_rejection_fits_a_detail() {
        let frame = "LINK_HEARTBEAT";
        let max = u64::MAX;
        let fault = Fault::Above { value: max, max };
        let invalid = InvalidPayload { frame, field: "heartbeat interval", at: 65_535, fault };
        let seq = Seq(u32::MAX);
        let longest: [Rejection; 4] = [
            Malformed::from(invalid).into(),
            Malformed::TooLong { frame, len: max, len_max: usize::MAX }.into(),
            Misbehaved::AckInvalid { frame, acked: seq, ack: seq, sent: seq }.into(),
            Misbehaved::WindowExceeded { in_flight: max, credit: max, window_bytes: max }.into(),
        ];
        for rejection in longest {
            assert!(rejection.to_string().len() <= DETAIL_BYTES_MAX, "{rejection}");
        }
    }

    #[test]
    fn each_rejection_has_a_unique_close_code_of_its_class() {
        let seq = Seq(1);
        let all: &[Rejection] = &[
            Malformed::Magic.into(),
            Malformed::UnknownType(99).into(),
            Malformed::Payload(InvalidPayload { frame: "DATA", field: "flags", at: 0, fault: Fault::Varint })
                .into(),
            Malformed::TooLong { frame: "DATA", len: 2, len_max: 1 }.into(),
            Malformed::CompactHeader { frame: "DATA", field: "seq", at: 1, fault: "is too large" }.into(),
            Malformed::ProxyHeader.into(),
            Incompatible::Version(9).into(),
            Incompatible::WindowUnit(99).into(),
            Misbehaved::WrongDirection("WELCOME").into(),
            Misbehaved::SeqBroken { frame: "DATA", expected: seq, found: seq }.into(),
            Misbehaved::AckInvalid { frame: "DATA", acked: seq, ack: seq, sent: seq }.into(),
            Misbehaved::WindowExceeded { in_flight: 1, credit: 1, window_bytes: 1 }.into(),
        ];
        for rejection in all {
            assert_eq!(rejection.class(), rejection.close_code().class(), "{rejection}");
        }
        assert_eq!(all.iter().map(Rejection::close_code).collect::<BTreeSet<_>>().len(), all.len());
    }
}
