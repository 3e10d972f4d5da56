//! A message as an event, which all streams of a shard share.
//!
//! A long body can take six times its length as JSON. It is kept as it is, and is escaped in pieces as
//! sockets have room for them. The streams of a shard share the latest pieces.

use crate::broker::base::body::{SharedBody, UnsentBody};
use crate::broker::base::{Turn, work};
use crate::broker::interface::encoded::{SHORT_BYTES_MAX, is_long};
use crate::broker::log::topic_log::TopicLog;
use crate::class::PartitionId;
use crate::http::{BodyEncoding, Message};
use multibeam_wire::Position;
use std::sync::Arc;

/// The piece of a long body that is encoded at once.
const PIECE_BYTES: usize = SHORT_BYTES_MAX;

/// The pieces that are remembered, which is enough for a body of 1.5 MiB. One that has more than doubled is
/// not, so they take at most 3 MiB.
const PIECES_MAX: usize = 512;

const END_OF_DATA: &[u8] = b"\"}\n";

#[derive(Debug, Default)]
pub(super) struct Encoded {
    /// The lines `event` and `data`. If the body is long, they end before it.
    pub(super) lines: Vec<u8>,
    /// Set if the body is long.
    encoding: Option<BodyEncoding>,
    /// A long body, unless it is so large that the log shares it.
    copy: Option<SharedBody>,
}

/// The unwritten part of an event with a long body.
#[derive(Debug)]
pub(super) struct LongBody {
    pub(super) body: UnsentBody,
    encoding: BodyEncoding,
    /// Names the next piece.
    next: PieceId,
    /// What follows the line `data`.
    pub(super) last_lines: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PieceId {
    partition: PartitionId,
    position: Position,
    number: u32,
}

/// Encoded pieces of long bodies. It is empty until it is needed.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    slots: Vec<Option<(PieceId, Box<[u8]>)>>,
}

impl Encoded {
    /// Makes this the message at an index of a log.
    pub(super) fn set(&mut self, log: &TopicLog, index: u64, turn: &mut Turn) {
        let position = log.position(log.offset(index).expect("the message is in the log"));
        let is_long = is_long(log, index);
        let (_, delivery) = log.message(index).expect("the message is in the log");
        let topic = delivery.topic.unwrap_or(&log.text);
        let metadata = delivery.metadata;
        let body = delivery.body;
        self.lines.clear();
        self.lines.extend_from_slice(b"event: message\ndata: ");
        let encoding =
            Message { topic, partition: log.partition, position, metadata, body }.write_head(&mut self.lines);
        self.encoding = is_long.then_some(encoding);
        self.copy = (is_long && log.large_body(index).is_none()).then(|| Arc::new(body.to_vec()));
        if !is_long {
            encoding.write(body, &mut self.lines);
            self.lines.extend_from_slice(END_OF_DATA);
        }
        turn.work += work::MESSAGE + work::of_parsed(self.lines.len()) + work::of_bytes(body.len());
    }

    /// The body that the stream still has to write in pieces, or `None` if `lines` has the whole message. The
    /// arguments are those of [`Encoded::set`].
    pub(super) fn long_body(&self, log: &TopicLog, index: u64) -> Option<LongBody> {
        let encoding = self.encoding?;
        let body =
            self.copy.as_ref().or_else(|| log.large_body(index)).expect("the body is copied or shared");
        let position = log.position(log.offset(index).expect("the message is in the log"));
        let next = PieceId { partition: log.partition, position, number: 0 };
        Some(LongBody { body: UnsentBody::new(Arc::clone(body)), encoding, next, last_lines: Vec::new() })
    }
}

impl LongBody {
    /// Writes the next piece. Returns true if that completes the event.
    pub(super) fn write_piece(&mut self, pieces: &mut Pieces, out: &mut Vec<u8>, turn: &mut Turn) -> bool {
        let PieceId { partition, position, number } = self.next;
        // Consecutive messages of the same length get consecutive slots.
        let message = position.offset.0.wrapping_add(u64::from(partition.number()) * 17) as usize;
        let first = message.wrapping_mul(self.body.whole().len().div_ceil(PIECE_BYTES));
        pieces.slots.resize(PIECES_MAX, None);
        let slot = &mut pieces.slots[first.wrapping_add(number as usize) % PIECES_MAX];
        let piece = self.body.take_piece(PIECE_BYTES);
        if let Some((_, encoded)) = slot.as_ref().filter(|(id, _)| *id == self.next) {
            out.extend_from_slice(encoded);
        } else {
            let before = out.len();
            self.encoding.write(piece, out);
            let encoded = &out[before..];
            turn.work += work::of_parsed(encoded.len());
            *slot = (encoded.len() <= 2 * PIECE_BYTES).then(|| (self.next, encoded.into()));
        }
        self.next.number += 1;
        let is_complete = self.body.rest().is_empty();
        if is_complete {
            out.extend_from_slice(END_OF_DATA);
            out.extend_from_slice(&self.last_lines);
        }
        is_complete
    }
}
