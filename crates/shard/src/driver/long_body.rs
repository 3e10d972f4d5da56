//! [`LongBody`]: a body that a connection writes in pieces, as its socket has room for them.
//!
//! It does not depend on the log, which may evict the message meanwhile. Without TLS, the pieces are
//! [splices](Splice) and are not copied. As a string of JSON, a body can take six times its length. It is
//! then escaped piece by piece, and the connections of a shard share the latest pieces.

use super::encoded::SHORT_BYTES_MAX;
use super::writer::{Splice, Writer};
use multibeam_broker::http::BodyEncoding;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::body::{SharedBody, UnsentBody};
use multibeam_model::class::PartitionId;
use multibeam_wire::Position;
use multibeam_wire::limits::PIECE_BYTES;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The smallest piece, which is written even if the send has less space.
const PIECE_BYTES_MIN: usize = 1024;

/// A shorter body is copied, so that it can share its send with other messages.
const SPLICED_BYTES_MIN: usize = PIECE_BYTES;

/// A body is escaped in steps of this length, a multiple of the three bytes that Base64 encodes together.
const ESCAPED_STEP: usize = SHORT_BYTES_MAX;

const _: () = assert!(ESCAPED_STEP.is_multiple_of(3));

/// The memory for the escaped pieces of a shard. It holds a body of 1 MiB in Base64.
const PIECES_BYTES_MAX: usize = 3 << 19;

/// The memory of a remembered piece apart from its bytes.
const ENTRY_BYTES: usize = 256;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct LongBody {
    body: UnsentBody,
    json: Option<JsonString>,
    /// What follows the body.
    pub(crate) suffix: Vec<u8>,
}

/// How the body of a message is written as the content of a string.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JsonString {
    pub(crate) encoding: BodyEncoding,
    pub(crate) partition: PartitionId,
    pub(crate) position: Position,
}

/// The latest escaped pieces. The oldest one goes when they need too much memory.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    by_id: BTreeMap<PieceId, Piece>,
    by_age: VecDeque<PieceId>,
    bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PieceId {
    partition: PartitionId,
    position: Position,
    /// Where it begins in the body.
    start: usize,
    /// It ends with the step in which it reaches this length.
    bytes_min: usize,
}

#[derive(Debug)]
struct Piece {
    escaped: SharedBody,
    /// How much of the body it stands for.
    source_bytes: usize,
}

impl LongBody {
    /// A body that is written as it is.
    pub(crate) const fn new(body: SharedBody) -> Self {
        Self { body: UnsentBody::new(body), json: None, suffix: Vec::new() }
    }

    pub(crate) const fn escaped(body: SharedBody, json: JsonString) -> Self {
        Self { body: UnsentBody::new(body), json: Some(json), suffix: Vec::new() }
    }

    pub(super) const fn whole(&self) -> &SharedBody {
        self.body.whole()
    }

    pub(super) const fn own_bytes(&self) -> usize {
        self.suffix.capacity()
    }

    /// Writes the next piece, and after the last one the suffix. Returns whether it is complete.
    pub(super) fn write_piece(&mut self, pieces: &mut Pieces, out: &mut Writer<'_>, turn: &mut Turn) -> bool {
        let is_spliced = out.splice_bytes > 0 && self.whole().len() >= SPLICED_BYTES_MIN;
        let start = self.body.written();
        let (source, range) = if let Some(JsonString { encoding, partition, position }) = self.json {
            // The cuts must not depend on the space in this send, or no other connection would have them.
            let bytes_min = if is_spliced { out.splice_bytes } else { 1 };
            let id = PieceId { partition, position, start, bytes_min };
            let piece = pieces.get(id, || Piece::escape(self.body.rest(), encoding, bytes_min, turn));
            self.body.take_piece(piece.source_bytes);
            (&piece.escaped, 0..piece.escaped.len())
        } else {
            let bytes_max = if is_spliced { out.splice_bytes } else { out.space() };
            self.body.take_piece(bytes_max.max(PIECE_BYTES_MIN));
            (self.body.whole(), start..self.body.written())
        };
        if is_spliced {
            out.splice = Some(Splice::new(out.bytes.len(), Arc::clone(source), range));
        } else {
            out.bytes.extend_from_slice(&source[range]);
        }
        let is_complete = self.body.rest().is_empty();
        if is_complete {
            out.bytes.extend_from_slice(&self.suffix);
        }
        is_complete
    }
}

impl Piece {
    fn escape(rest: &[u8], encoding: BodyEncoding, bytes_min: usize, turn: &mut Turn) -> Self {
        let mut escaped = Vec::with_capacity(rest.len().min(bytes_min + ESCAPED_STEP));
        let mut source_bytes = 0;
        for step in rest.chunks(ESCAPED_STEP) {
            encoding.write(step, &mut escaped);
            source_bytes += step.len();
            if escaped.len() >= bytes_min {
                break;
            }
        }
        escaped.shrink_to_fit();
        turn.work += work::of_parsed(escaped.len());
        Self { escaped: Arc::new(escaped), source_bytes }
    }

    fn memory(&self) -> usize {
        ENTRY_BYTES + self.escaped.len()
    }
}

impl Pieces {
    fn get(&mut self, id: PieceId, escape: impl FnOnce() -> Piece) -> &Piece {
        if !self.by_id.contains_key(&id) {
            let piece = escape();
            self.bytes += piece.memory();
            while self.bytes > PIECES_BYTES_MAX
                && let Some(oldest) = self.by_age.pop_front()
            {
                self.bytes -= self.by_id.remove(&oldest).map_or(0, |piece| piece.memory());
            }
            self.by_id.insert(id, piece);
            self.by_age.push_back(id);
        }
        &self.by_id[&id]
    }
}
