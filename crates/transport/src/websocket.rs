//! WebSocket (RFC 6455) on the side of a server, without extensions: the upgrade from HTTP, and frames.
//!
//! ```text
//!  ┌─────┬─────┬────────┬──────┬────────┬───────────────────┬───────────┬─────────
//!  │ FIN │ RSV │ opcode │ MASK │ length │ length, if longer │ mask      │ payload …
//!  │ 1   │ 3   │ 4      │ 1    │ 7 bits │ 0, 2 or 8 bytes   │ 4 bytes   │
//!  └─────┴─────┴────────┴──────┴────────┴───────────────────┴───────────┴─────────
//! ```
//!
//! The decoder passes on the payload of a message as it arrives, so messages and fragments need no limit.

mod origins;
mod upgrade;

pub use origins::{OriginError, OriginVerdict, Origins};
pub(crate) use upgrade::HEADERS_MAX;
pub use upgrade::{REQUEST_BYTES_MAX, Upgrade, UpgradeError, refuse};

use std::ops::Range;

/// The subprotocol whose binary messages carry the frames of the Multibeam protocol.
pub const SUBPROTOCOL: &str = "mb.v1";

/// What the messages of a WebSocket carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subprotocol {
    Native,
    Mqtt,
    /// The Protobuf records of Centrifugo's SDKs.
    Centrifuge,
}

impl Subprotocol {
    /// The names that a client may offer, in the order of preference. `mqttv3.1` is that of MQTT 3.1.
    pub const NAMES: [(&str, Self); 4] = [
        (SUBPROTOCOL, Self::Native),
        ("mqtt", Self::Mqtt),
        ("mqttv3.1", Self::Mqtt),
        ("centrifuge-protobuf", Self::Centrifuge),
    ];
}

/// Longest payload of a ping, pong or close frame.
const CONTROL_BYTES_MAX: usize = 125;

const FIN: u8 = 0x80;
const MASKED: u8 = 0x80;
const CONTINUATION: u8 = 0;

/// Type of a frame that is not a continuation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opcode {
    Text = 1,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// Status codes of close frames.
pub mod status {
    pub const NORMAL: u16 = 1000;
    pub const PROTOCOL_ERROR: u16 = 1002;
    pub const UNSUPPORTED_DATA: u16 = 1003;
    pub const INVALID_DATA: u16 = 1007;
    pub const POLICY_VIOLATION: u16 = 1008;
    pub const TRY_AGAIN_LATER: u16 = 1013;
    /// Centrifugo's SDKs show the reason of this status to their application, and do not reconnect.
    pub const WRONG_SUBPROTOCOL: u16 = 3501;
    /// The first status code that applications may define.
    pub const PRIVATE: u16 = 4000;
}

/// A control frame, or a part of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub opcode: Opcode,
    /// Range of its unmasked payload in the input. The next piece begins where it ends.
    pub payload: Range<usize>,
    /// Whether this piece completes its message.
    pub is_last: bool,
}

/// A frame that breaks the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Violation {
    /// Status code for the close frame.
    pub status: u16,
    pub detail: &'static str,
}

const fn violation(detail: &'static str) -> Violation {
    Violation { status: status::PROTOCOL_ERROR, detail }
}

/// Decodes the frames of a client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Decoder {
    /// Bytes of the current frame that have not arrived.
    remaining: u64,
    /// The mask, rotated so that its first byte applies to the next byte of the payload.
    mask: [u8; 4],
    /// Type of the message that has begun, if any.
    message: Option<Opcode>,
    /// Whether the current frame is the last one of its message.
    is_final: bool,
}

struct Header {
    /// `None` for a continuation.
    opcode: Option<Opcode>,
    is_final: bool,
    length: u64,
    mask: [u8; 4],
    bytes: usize,
}

impl Decoder {
    /// Decodes the next piece, and unmasks it in place. `None`: `input` is too short, and is unchanged.
    ///
    /// # Errors
    /// The connection has to be closed.
    pub fn step(&mut self, input: &mut [u8]) -> Result<Option<Piece>, Violation> {
        if let Some(opcode) = self.message.filter(|_| self.remaining > 0) {
            return Ok((!input.is_empty()).then(|| self.data(opcode, input, 0)));
        }
        let Some(header) = Header::decode(input)? else { return Ok(None) };
        let opcode = match (header.opcode, self.message) {
            (Some(opcode @ (Opcode::Close | Opcode::Ping | Opcode::Pong)), _) => {
                return control(opcode, &header, input);
            }
            (Some(opcode), None) | (None, Some(opcode)) => opcode,
            (Some(_), Some(_)) => return Err(violation("a message began within another one")),
            (None, None) => return Err(violation("a continuation frame came without a message")),
        };
        let Header { length, mask, is_final, bytes, .. } = header;
        *self = Self { remaining: length, mask, message: Some(opcode), is_final };
        Ok(Some(self.data(opcode, input, bytes)))
    }

    fn data(&mut self, opcode: Opcode, input: &mut [u8], start: usize) -> Piece {
        let length = self.remaining.min((input.len() - start) as u64) as usize;
        unmask(&mut input[start..start + length], self.mask);
        self.mask.rotate_left(length % 4);
        self.remaining -= length as u64;
        let is_last = self.is_final && self.remaining == 0;
        if is_last {
            self.message = None;
        }
        Piece { opcode, payload: start..start + length, is_last }
    }
}

impl Header {
    fn decode(input: &[u8]) -> Result<Option<Self>, Violation> {
        let [first, second, rest @ ..] = input else { return Ok(None) };
        let opcode = match first & !FIN {
            CONTINUATION => None,
            1 => Some(Opcode::Text),
            2 => Some(Opcode::Binary),
            8 => Some(Opcode::Close),
            9 => Some(Opcode::Ping),
            10 => Some(Opcode::Pong),
            _ => return Err(violation("a frame has a reserved bit or an unknown opcode")),
        };
        if second & MASKED == 0 {
            return Err(violation("a frame of the client is not masked"));
        }
        let (extended, lengths) = match second & !MASKED {
            126 => (2, 126..=0xffff),
            127 => (8, 0x1_0000..=u64::MAX >> 1),
            _ => (0, 0..=125),
        };
        let Some(mask) = rest.get(extended..).and_then(<[u8]>::first_chunk) else { return Ok(None) };
        let short = if extended == 0 { u64::from(second & !MASKED) } else { 0 };
        let length = rest[..extended].iter().fold(short, |length, byte| length << 8 | u64::from(*byte));
        if !lengths.contains(&length) {
            return Err(violation("the length of a frame is too large, or not in its shortest form"));
        }
        Ok(Some(Self { opcode, is_final: first & FIN != 0, length, mask: *mask, bytes: 6 + extended }))
    }
}

fn control(opcode: Opcode, header: &Header, input: &mut [u8]) -> Result<Option<Piece>, Violation> {
    if !header.is_final || header.length > CONTROL_BYTES_MAX as u64 {
        return Err(violation("a control frame is fragmented or longer than 125 bytes"));
    }
    let payload = header.bytes..header.bytes + header.length as usize;
    let Some(bytes) = input.get_mut(payload.clone()) else { return Ok(None) };
    unmask(bytes, header.mask);
    if opcode == Opcode::Close {
        check_close(bytes)?;
    }
    Ok(Some(Piece { opcode, payload, is_last: true }))
}

fn check_close(payload: &[u8]) -> Result<(), Violation> {
    let is_valid = |status| matches!(status, 1000..=1003 | 1007..=1014 | 3000..=4999);
    match payload {
        [] => Ok(()),
        [high, low, reason @ ..] if is_valid(u16::from_be_bytes([*high, *low])) => {
            let detail = "the reason in a close frame is not UTF-8";
            str::from_utf8(reason).map(|_| ()).map_err(|_| Violation { status: status::INVALID_DATA, detail })
        }
        _ => Err(violation("a close frame has an invalid status")),
    }
}

fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = bytes.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    rest.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
}

/// Appends a frame of a server whose payload consists of `parts`.
pub fn encode(opcode: Opcode, parts: &[&[u8]], out: &mut Vec<u8>) {
    out.push(FIN | opcode as u8);
    encode_length(parts.iter().map(|part| part.len()).sum(), out);
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// Appends the header of a frame of a server with a binary message, or with a part of one.
pub(crate) fn encode_binary_header(length: usize, is_first: bool, is_last: bool, out: &mut Vec<u8>) {
    let opcode = if is_first { Opcode::Binary as u8 } else { CONTINUATION };
    out.push(if is_last { FIN | opcode } else { opcode });
    encode_length(length, out);
}

fn encode_length(length: usize, out: &mut Vec<u8>) {
    match u16::try_from(length) {
        Ok(short @ 0..=125) => out.push(short as u8),
        Ok(medium) => {
            out.push(126);
            out.extend_from_slice(&medium.to_be_bytes());
        }
        Err(_) => {
            out.push(127);
            out.extend_from_slice(&(length as u64).to_be_bytes());
        }
    }
}

/// Appends a close frame, with as much of `reason` as fits.
pub fn encode_close(status: u16, reason: &str, out: &mut Vec<u8>) {
    let reason = &reason[..reason.floor_char_boundary(CONTROL_BYTES_MAX - 2)];
    encode(Opcode::Close, &[&status.to_be_bytes(), reason.as_bytes()], out);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Example of RFC 6455, section 5.7.
    const HELLO: [u8; 11] = [0x81, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];

    #[test]
    fn message_is_unmasked_however_it_is_cut() {
        for cut in 6..HELLO.len() {
            let mut decoder = Decoder::default();
            let mut bytes = HELLO;
            assert_eq!(decoder.step(&mut bytes[..5]), Ok(None));
            let first = decoder.step(&mut bytes[..cut]).unwrap().unwrap();
            assert_eq!(first, Piece { opcode: Opcode::Text, payload: 6..cut, is_last: false });
            assert!(decoder.step(&mut bytes[cut..]).unwrap().unwrap().is_last);
            assert_eq!(&bytes[6..], b"Hello");
        }
    }

    #[test]
    fn invalid_frames_are_rejected() {
        for (bytes, part) in [
            (&b"\xc2\x80\0\0\0\0"[..], "reserved bit"),
            (b"\x83\x80\0\0\0\0", "unknown opcode"),
            (b"\x82\x00", "not masked"),
            (b"\x82\xfe\0\x7d\0\0\0\0", "shortest form"),
            (b"\x82\xff\x80\0\0\0\0\0\0\0\0\0\0\0", "too large"),
            (b"\x80\x80\0\0\0\0", "without a message"),
            (b"\x09\x80\0\0\0\0", "fragmented"),
            (b"\x89\xfe\0\x7e\0\0\0\0", "longer than 125"),
            (b"\x88\x81\0\0\0\0\x03", "invalid status"),
            (b"\x88\x82\0\0\0\0\x03\xed", "invalid status"),
            (b"\x88\x83\0\0\0\0\x03\xe8\xff", "not UTF-8"),
        ] {
            let error = Decoder::default().step(&mut bytes.to_vec()).unwrap_err();
            assert!(error.detail.contains(part), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn lengths_are_encoded_in_their_shortest_form() {
        for (length, header) in [
            (125, &[0x82, 125][..]),
            (126, &[0x82, 126, 0, 126]),
            (65_535, &[0x82, 126, 255, 255]),
            (65_536, &[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]),
        ] {
            let mut out = Vec::new();
            encode(Opcode::Binary, &[&vec![7; length - 1], &[7]], &mut out);
            assert!(out.starts_with(header), "{length}");
            assert_eq!(out.len(), header.len() + length, "{length}");
        }
    }
}
