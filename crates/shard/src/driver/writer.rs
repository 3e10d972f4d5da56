//! Where the output of a connection goes, and how much of it.

use super::long_body::LongBody;
use multibeam_broker::log::Logs;
use multibeam_broker::turn::Turn;
use multibeam_model::Time;
use multibeam_model::body::SharedBody;
use multibeam_model::ids::LogSlot;
use std::ops::Range;

/// Argument of [`crate::shard::Shard::stage`]: the buffers of the event loop, and the limits of one send.
#[derive(Debug)]
pub struct Staging<'a> {
    /// Output is appended to these.
    pub bytes: &'a mut Vec<u8>,
    pub splices: &'a mut Vec<Splice>,
    /// The output exceeds this by at most one frame or splice.
    pub bytes_max: usize,
    /// The length of a splice that the protocol does not have to cut. With 0, bodies are copied.
    pub splice_bytes: usize,
    /// Whether a [`FrameRange`] may follow the bytes.
    pub takes_range: bool,
}

/// Result of [`crate::shard::Shard::stage`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Output {
    /// The length of the appended bytes and splices.
    pub bytes: usize,
    /// Frames of a topic log that follow them, not copied.
    pub range: Option<FrameRange>,
    pub boundary: Boundary,
}

/// What the end of some output means for a WebSocket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Boundary {
    /// The protocol is a stream of bytes, which may be cut into messages anywhere.
    #[default]
    Any,
    /// The client needs whole records in each message, and the output ends with a whole one.
    EndOfMessage,
    /// The output ends within a record, so the next output has to continue the same message.
    WithinMessage,
}

/// A range of frames in a topic log. It is valid until the shard changes.
#[derive(Clone, Copy, Debug)]
pub struct FrameRange {
    pub(crate) log: LogSlot,
    pub(crate) first: u64,
    pub(crate) count: u32,
    pub bytes: usize,
}

/// A part of a body that is sent from the memory that all its receivers share.
#[derive(Clone, Debug)]
pub struct Splice {
    /// It is sent before the byte with this index in the buffer.
    pub at: usize,
    body: SharedBody,
    range: Range<usize>,
}

/// The output of one connection in one send, for an [`Encode`](super::protocol::Encode).
pub(crate) struct Writer<'a> {
    /// The protocol appends to this.
    pub(crate) bytes: &'a mut Vec<u8>,
    pub(crate) now: Time,
    /// The client has been chosen to leave, and may be closed before its next ping.
    pub(crate) is_leaving: bool,
    pub(super) start: usize,
    pub(super) bytes_max: usize,
    pub(super) work_max: u64,
    pub(super) splice_bytes: usize,
    /// A send has at most one, which is then all that the tail of the connection has to refer to.
    pub(super) splice: Option<Splice>,
    pub(super) long_body: Option<LongBody>,
}

impl FrameRange {
    pub(crate) fn frames<'a>(&self, logs: &'a Logs) -> &'a [u8] {
        let log = &logs[self.log];
        let at = log.relative_index(self.first);
        log.frames().expect("the log has not changed").slice(at..at + self.count as usize)
    }
}

impl Splice {
    pub(crate) const fn new(at: usize, body: SharedBody, range: Range<usize>) -> Self {
        Self { at, body, range }
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.body[self.range.clone()]
    }

    /// Removes bytes that were sent from its start.
    pub const fn advance(&mut self, count: usize) {
        self.range.start += count;
    }

    /// The memory to charge to a connection that keeps this. The broker charges for a body until its last
    /// part is staged. After that, those that still refer to it divide the charge.
    #[must_use]
    pub fn charged_bytes(&self) -> usize {
        let is_last = self.range.end == self.body.len();
        if is_last { self.body.len() / SharedBody::strong_count(&self.body) } else { 0 }
    }
}

impl Writer<'_> {
    /// Where the output of this send begins in `bytes`.
    pub(crate) const fn start(&self) -> usize {
        self.start
    }

    /// The length of the output from an index in `bytes` on, which is not after the splice.
    pub(crate) fn len_from(&self, at: usize) -> usize {
        self.bytes.len() - at + self.splice.as_ref().map_or(0, |splice| splice.range.len())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len_from(self.start) == 0
    }

    /// Whether a further frame may be written.
    pub(crate) const fn has_capacity(&self, turn: &Turn) -> bool {
        !self.is_full(turn) && self.long_body.is_none()
    }

    /// Makes a body follow what is written so far. Nothing else is written until it is complete, which may
    /// take many sends.
    pub(crate) fn append_long(&mut self, body: LongBody) {
        debug_assert!(self.long_body.is_none(), "a body begins within another");
        self.long_body = Some(body);
    }

    pub(crate) const fn is_within_body(&self) -> bool {
        self.long_body.is_some()
    }

    /// Moves the last `count` bytes to the index `at`, which is not after the splice. That is for a header
    /// with the length of what follows.
    pub(crate) fn move_back(&mut self, count: usize, at: usize) {
        self.bytes[at..].rotate_right(count);
        if let Some(splice) = &mut self.splice {
            splice.at += count;
        }
    }

    pub(super) const fn space(&self) -> usize {
        (self.start + self.bytes_max).saturating_sub(self.bytes.len())
    }

    pub(super) const fn is_full(&self, turn: &Turn) -> bool {
        self.space() == 0 || self.splice.is_some() || turn.work >= self.work_max
    }
}
