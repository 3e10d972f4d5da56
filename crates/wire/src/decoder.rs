//! Decoder: splits a stream of bytes into frames, wherever the stream was cut.
//!
//! [`Decoder`] reads from a slice and copies nothing; the caller keeps the bytes of an incomplete frame.
//! [`Inbound`] combines it with a buffer for one connection.

use crate::compact::{self, COMPACT_HEADER_BYTES_MIN, FIXED_LEAD, Last, Parsed};
use crate::frame::{Direction, Frame, Payload};
use crate::header::{FrameType, HEADER_BYTES, Header, parse_fixed};
use crate::limits::{HELLO_BYTES_MAX, PAYLOAD_BYTES_MAX};
use crate::rejection::{Malformed, Misbehaved, Rejection};

/// Result of decoding the start of the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<F> {
    /// A complete frame and its length in bytes.
    Frame(F, usize),
    /// An incomplete frame, and how many bytes of input are needed to continue.
    Partial(usize),
}

/// Decodes the frames of one direction. It holds no input, only the state of the handshake and the header
/// fields of the previous frame, which compact headers refer to.
///
/// For each frame call [`step`](Self::step), then [`advance`](Self::advance) once the frame is handled. A
/// frame that cannot be handled yet is decoded again later.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    last: Last,
    payload_bytes_max: u16,
    direction: Direction,
    compact: bool,
}

impl Decoder {
    /// Whether compact headers were agreed on.
    #[must_use]
    pub const fn is_compact(&self) -> bool {
        self.compact
    }

    /// Creates the decoder of a new connection.
    #[must_use]
    pub fn new(direction: Direction) -> Self {
        let payload_bytes_max = match direction {
            Direction::ToNode => HELLO_BYTES_MAX,
            Direction::ToClient => PAYLOAD_BYTES_MAX,
        };
        Self { last: Last::default(), payload_bytes_max: payload_bytes_max as u16, direction, compact: false }
    }

    /// Ends the handshake: allows payloads of full length.
    pub const fn established(&mut self) {
        self.payload_bytes_max = PAYLOAD_BYTES_MAX as u16;
    }

    /// Accepts compact headers besides fixed ones.
    pub const fn agree_compact(&mut self) {
        self.compact = true;
    }

    /// Decodes the frame at the start of `input`.
    ///
    /// # Errors
    /// See [`Rejection`]. The connection has to be closed: the start of the next frame is unknown.
    #[inline]
    pub fn step<'a>(&self, input: &'a [u8]) -> Result<Step<Frame<'a>>, Rejection> {
        let travels = |frame_type| travels(frame_type, self.direction);
        // Destructured on purpose: moving the whole header causes store-forwarding stalls, which cost more
        // than the rest of this function.
        let (Header { frame_type, seq, ack_seq, window, len }, start) = match input.first() {
            Some(&lead) if self.compact && lead != FIXED_LEAD => {
                match compact::parse(input, &self.last, travels)? {
                    Parsed::Header(header, bytes) => (header, bytes),
                    Parsed::Partial => return Ok(Step::Partial(input.len() + 1)),
                }
            }
            None if self.compact => return Ok(Step::Partial(COMPACT_HEADER_BYTES_MIN)),
            Some(_) | None => match parse_fixed(input)? {
                Some(header) => {
                    travels(header.frame_type)?;
                    (header, HEADER_BYTES)
                }
                None => return Ok(Step::Partial(HEADER_BYTES)),
            },
        };
        if len > self.payload_bytes_max {
            let frame = frame_type.label();
            let len_max = self.payload_bytes_max.into();
            return Err(Malformed::TooLong { frame, len: len.into(), len_max }.into());
        }
        let end = start + usize::from(len);
        let Some(payload) = input.get(start..end) else { return Ok(Step::Partial(end)) };
        let payload = Payload::decode(frame_type, self.direction, payload).map_err(Malformed::Payload)?;
        Ok(Step::Frame(Frame { header: Header { frame_type, seq, ack_seq, window, len }, payload }, end))
    }

    /// Marks the frame that [`step`](Self::step) returned as handled.
    pub const fn advance(&mut self, header: &Header) {
        self.last = Last::of(header);
    }
}

fn travels(frame_type: FrameType, direction: Direction) -> Result<(), Rejection> {
    let travels = match frame_type {
        FrameType::Data
        | FrameType::Body
        | FrameType::Heartbeat
        | FrameType::Ack
        | FrameType::WindowUpdate
        | FrameType::Bye => true,
        FrameType::Hello
        | FrameType::Subscribe
        | FrameType::Cursors
        | FrameType::Unsubscribe
        | FrameType::Token
        | FrameType::SubscriptionToken
        | FrameType::Ping => direction == Direction::ToNode,
        FrameType::Welcome
        | FrameType::Subscribed
        | FrameType::Gap
        | FrameType::Progress
        | FrameType::Parts
        | FrameType::Error
        | FrameType::GoAway
        | FrameType::Reject
        | FrameType::Results
        | FrameType::Receipts
        | FrameType::SubscriptionAuthorized
        | FrameType::Unsubscribed
        | FrameType::Authorized => direction == Direction::ToClient,
    };
    if travels { Ok(()) } else { Err(Misbehaved::WrongDirection(frame_type.label()).into()) }
}

/// A [`Decoder`] with its own buffer, for one connection of a client.
///
/// Holds at most one frame of maximum length besides the bytes that were pushed last.
#[derive(Debug)]
pub struct Inbound {
    decoder: Decoder,
    buffer: Vec<u8>,
    used: usize,
}

impl Inbound {
    /// Creates an empty buffer for frames sent in `direction`.
    #[must_use]
    pub fn new(direction: Direction) -> Self {
        Self { decoder: Decoder::new(direction), buffer: Vec::new(), used: 0 }
    }

    /// See [`Decoder::established`].
    pub const fn established(&mut self) {
        self.decoder.established();
    }

    /// See [`Decoder::agree_compact`]. Applies to frames that are already in the buffer, too.
    pub const fn agree_compact(&mut self) {
        self.decoder.agree_compact();
    }

    /// Appends received bytes. Call [`Self::next_frame`] until it returns `None` before the next push.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.used);
        self.used = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// Bytes in the buffer that [`Self::next_frame`] has not returned yet.
    #[must_use]
    pub const fn pending_bytes(&self) -> usize {
        self.buffer.len() - self.used
    }

    /// Returns the next complete frame; `None` if more bytes are needed.
    ///
    /// # Errors
    /// See [`Decoder::step`].
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, Rejection> {
        match self.decoder.step(&self.buffer[self.used..])? {
            Step::Partial(_) => Ok(None),
            Step::Frame(frame, bytes) => {
                self.used += bytes;
                self.decoder.advance(&frame.header);
                Ok(Some(frame))
            }
        }
    }
}
