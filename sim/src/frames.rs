//! Decoder of frames for the monitors. It shares no code with node and client, so that a bug in their codec
//! is not repeated in the checks.
//!
//! A stream that is not valid stops its [`FrameReader`] for good; P9 is checked elsewhere.

/// Frame types.
pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEARTBEAT: u8 = 1;
    pub const HELLO: u8 = 4;
    pub const WELCOME: u8 = 5;
    pub const GAP: u8 = 9;
    pub const ERROR: u8 = 10;
    pub const GOAWAY: u8 = 11;
    pub const REJECT: u8 = 12;
    pub const BYE: u8 = 13;
    pub const RECEIPTS: u8 = 15;
    pub const AUTHORIZED: u8 = 17;
    pub const PING: u8 = 18;
    pub const PARTS: u8 = 21;
    pub const UNSUBSCRIBED: u8 = 24;
    pub const BODY: u8 = 25;
}

const MAGIC: [u8; 2] = [0x4d, 0x42];
const FIXED_BYTES: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame {
    /// Offset in the stream.
    pub start: u64,
    /// See [`kind`].
    pub kind: u8,
    pub seq: u32,
    pub ack: u32,
    /// In window units.
    pub window: u16,
    /// That of a DATA frame ends with the pieces that have come before it in BODY frames.
    pub payload: Vec<u8>,
}

impl Frame {
    /// The first `N` numbers of the payload.
    #[must_use]
    pub fn numbers<const N: usize>(&self) -> Option<[u64; N]> {
        let mut numbers = [0; N];
        let mut rest = self.payload.as_slice();
        for number in &mut numbers {
            let (value, bytes) = varint(rest)?;
            *number = value;
            rest = &rest[bytes..];
        }
        Some(numbers)
    }

    /// Body of a DATA frame to a client. Before it are channel, flags, position, distance and time, and
    /// then topic (flag 2), sender (flag 4) and headers (flag 8), each with its length.
    #[must_use]
    pub fn body(&self) -> Option<&[u8]> {
        let mut rest = self.payload.as_slice();
        let number = |rest: &mut &[u8]| {
            let (value, bytes) = varint(rest)?;
            *rest = &rest[bytes..];
            Some(value as usize)
        };
        let _channel = number(&mut rest)?;
        let flags = number(&mut rest)?;
        for _generation_offset_distance_time in 0..4 {
            number(&mut rest)?;
        }
        for _field in 0..(flags & (2 | 4 | 8)).count_ones() {
            let bytes = number(&mut rest)?;
            rest = rest.get(bytes..)?;
        }
        Some(rest)
    }
}

/// Reads one direction of a connection.
#[derive(Debug, Default)]
pub struct FrameReader {
    bytes: Vec<u8>,
    /// Offset of `bytes` in the stream.
    start: u64,
    last: Frame,
    /// The pieces for the next DATA frame.
    pieces: Vec<u8>,
    invalid: bool,
}

impl FrameReader {
    /// Whether the stream is at the end of a frame that may stand alone. A GAP is sent together with the next
    /// message, and PARTS with its SUBSCRIBED.
    #[must_use]
    pub const fn is_between_frames(&self) -> bool {
        self.bytes.is_empty() && !matches!(self.last.kind, kind::GAP | kind::PARTS | kind::BODY)
    }

    /// Adds bytes and calls `on` for each frame that they complete.
    pub fn push(&mut self, bytes: &[u8], mut on: impl FnMut(&Frame)) {
        if self.invalid {
            return;
        }
        self.bytes.extend_from_slice(bytes);
        let mut used = 0;
        loop {
            match next(&self.bytes[used..], &self.last) {
                Some(Ok((mut frame, bytes))) => {
                    frame.start = self.start + used as u64;
                    used += bytes;
                    match frame.kind {
                        kind::BODY => self.pieces.extend_from_slice(&frame.payload),
                        kind::DATA => frame.payload.extend(std::mem::take(&mut self.pieces)),
                        _ => {}
                    }
                    on(&frame);
                    self.last = Frame { payload: Vec::new(), ..frame };
                }
                Some(Err(())) => {
                    self.invalid = true;
                    self.bytes.clear();
                    return;
                }
                None => break,
            }
        }
        self.bytes.drain(..used);
        self.start += used as u64;
    }
}

/// Decodes the first frame of `bytes`; `None` if it is incomplete.
fn next(bytes: &[u8], last: &Frame) -> Option<Result<(Frame, usize), ()>> {
    let (mut frame, start, len) =
        if *bytes.first()? == MAGIC[0] { fixed(bytes)? } else { compact(bytes, last)? };
    if frame.kind > kind::BODY {
        return Some(Err(()));
    }
    let end = start + usize::try_from(len).ok().filter(|len| *len <= usize::from(u16::MAX))?;
    frame.payload = bytes.get(start..end)?.to_vec();
    Some(Ok((frame, end)))
}

fn fixed(bytes: &[u8]) -> Option<(Frame, usize, u64)> {
    let head = bytes.get(..FIXED_BYTES)?;
    let word = |at: usize| u32::from_be_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let half = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
    let known = head[..2] == MAGIC && head[2] == 1;
    let kind = if known { head[3] } else { u8::MAX };
    let frame = Frame { kind, seq: word(4), ack: word(8), window: half(12), ..Frame::default() };
    Some((frame, FIXED_BYTES, half(14).into()))
}

fn compact(bytes: &[u8], last: &Frame) -> Option<(Frame, usize, u64)> {
    let lead = bytes[0];
    let kind = if lead & 0x80 == 0 { lead & 0x0f } else { u8::MAX };
    let mut at = 1;
    let mut field = |present: bool| {
        if !present {
            return Some(0);
        }
        let (value, bytes) = varint(&bytes[at..])?;
        at += bytes;
        Some(value)
    };
    let implied = last.seq.wrapping_add(u32::from(matches!(kind, 0 | 6 | 8 | 9)));
    let seq = implied.wrapping_add(field(lead & 0x10 != 0)? as u32);
    let ack = last.ack.wrapping_add(field(lead & 0x20 != 0)? as u32);
    let window = field(lead & 0x40 != 0)?;
    let window = if lead & 0x40 == 0 { last.window } else { window as u16 };
    let len = field(true)?;
    Some((Frame { kind, seq, ack, window, ..Frame::default() }, at, len))
}

/// Decodes a LEB128 number and returns it with its length.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut value = 0_u64;
    for (at, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Some((value, at + 1));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
        digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
    }

    fn split(bytes: &[u8], piece: usize) -> Vec<(u8, u32, u32, u16, usize)> {
        let mut splitter = FrameReader::default();
        let mut seen = Vec::new();
        for piece in bytes.chunks(piece) {
            splitter.push(piece, |frame| {
                seen.push((frame.kind, frame.seq, frame.ack, frame.window, frame.payload.len()));
            });
        }
        seen
    }

    /// Compact example of docs/reference/protocol.md.
    #[test]
    fn fixed_and_compact_headers_decode_from_any_chunks() {
        let bytes = hex(
            "4D42 01 05 00000000 00000000 0040 0009  02 0A 904E 01 4D 8002 01   27 01 07  01 05 00 0129 0129 \
             00 10  05 00 012A 01 80A0F1C2B134 736D6F6B65   22 01 00   01 00   63 02 AC 02 00",
        );
        let all = [
            (kind::WELCOME, 0, 0, 64, 9),
            (7, 0, 1, 64, 7),
            (kind::DATA, 1, 1, 64, 16),
            (2, 1, 2, 64, 0),
            (1, 1, 2, 64, 0),
            (3, 1, 4, 300, 0),
        ];
        for piece in [1, 2, 7, 1000] {
            assert_eq!(split(&bytes, piece), all, "in pieces of {piece}");
        }
    }

    #[test]
    fn payload_numbers_decode() {
        let welcome = Frame { payload: hex("02 0A 904E 01"), ..Frame::default() };
        assert_eq!(welcome.numbers::<3>(), Some([2, 10, 10_000]));
        assert_eq!(welcome.numbers::<5>(), None);
    }

    #[test]
    fn body_of_data_frame_decodes() {
        let plain = Frame { payload: hex("05 00 012A 01 E807 736D6F6B65"), ..Frame::default() };
        assert_eq!(plain.body(), Some(b"smoke".as_slice()));
        let filtered = Frame { payload: hex("05 02 012A 01 E807 01 61 66697265"), ..Frame::default() };
        assert_eq!(filtered.body(), Some(b"fire".as_slice()));
        let payload = hex("05 1E 012A 01 E807 01 61 03 616E6E 04 016B 0176 66697265");
        assert_eq!(Frame { payload, ..Frame::default() }.body(), Some(b"fire".as_slice()));
    }

    #[test]
    fn invalid_frame_stops_reader() {
        let bytes = hex("4D42 02 05 00000000 00000000 0040 0000  4D42 01 01 00000000 00000000 0040 0000");
        assert_eq!(split(&bytes, 3), []);
    }
}
