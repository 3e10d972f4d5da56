//! REQUEST, RESPONSE and STATE: opaque messages, split into parts that fit a frame.

use super::handshake::Epoch;
use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::LINK_PART_BYTES_MAX;
use crate::rejection::Fault;

const PART_MORE: u64 = 1;
const STATE_SNAPSHOT: u64 = 2;

/// Part of a message: the rest of the payload. Parts of one message arrive in order; those of different
/// messages may be interleaved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part<'a> {
    /// Whether another part follows.
    pub more: bool,
    /// At most [`LINK_PART_BYTES_MAX`] bytes.
    pub bytes: &'a [u8],
}

impl<'a> Part<'a> {
    const fn flags(&self) -> u64 {
        if self.more { PART_MORE } else { 0 }
    }

    fn put_bytes<S: Sink>(&self, sink: &mut S) {
        assert!(self.bytes.len() <= LINK_PART_BYTES_MAX);
        sink.raw(self.bytes);
    }

    fn decode(flags: u64, reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self { more: flags & PART_MORE != 0, bytes: reader.tail("part", LINK_PART_BYTES_MAX)? })
    }
}

/// REQUEST.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// Number of the request on this connection; the response repeats it.
    pub number: u64,
    /// Kind of request, as defined by the nodes.
    pub kind: u16,
    pub part: Part<'a>,
}

impl<'a> Request<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.number);
        sink.varint(u64::from(self.kind));
        sink.varint(self.part.flags());
        self.part.put_bytes(sink);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let number = reader.varint("number")?;
        let kind = reader.varint_u16("kind")?;
        let flags = reader.flags(PART_MORE)?;
        Ok(Self { number, kind, part: Part::decode(flags, reader)? })
    }
}

/// RESPONSE: the answer to a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<'a> {
    pub number: u64,
    pub part: Part<'a>,
}

impl<'a> Response<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.number);
        sink.varint(self.part.flags());
        self.part.put_bytes(sink);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let number = reader.varint("number")?;
        let flags = reader.flags(PART_MORE)?;
        Ok(Self { number, part: Part::decode(flags, reader)? })
    }
}

/// STATE: cluster metadata for a node with an older epoch. Either all of it, or the changes after `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State<'a> {
    /// The epoch that the changes apply to; 0 for a snapshot.
    pub from: Epoch,
    /// The epoch that the receiver has afterwards.
    pub to: Epoch,
    /// Whether this is all of the metadata.
    pub snapshot: bool,
    pub part: Part<'a>,
}

impl<'a> State<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        assert!(self.from < self.to, "state from {:?} to {:?}", self.from, self.to);
        sink.varint(self.from.0);
        sink.varint(self.to.0);
        sink.varint(self.part.flags() | if self.snapshot { STATE_SNAPSHOT } else { 0 });
        self.part.put_bytes(sink);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let from = Epoch(reader.varint("from")?);
        let to = Epoch(reader.varint("to")?);
        if from >= to {
            return Err(reader.reject_value("to", to.0, Fault::Rule("must be greater than from")));
        }
        let flags = reader.flags(PART_MORE | STATE_SNAPSHOT)?;
        Ok(Self { from, to, snapshot: flags & STATE_SNAPSHOT != 0, part: Part::decode(flags, reader)? })
    }
}
