//! Compact header: only the fields that differ from what the previous frame implies.
//!
//! ```text
//!   bit    7    6      5     4      3 … 0
//!        ┌───┬────────┬─────┬─────┬────────┐  ┌─────┐┌─────┐┌────────┐┌─────┐
//!        │ 0 │ window │ ack │ seq │  type  │  │ seq ││ ack ││ window ││ len │ payload …
//!        └───┴────────┴─────┴─────┴────────┘  └─────┘└─────┘└────────┘└─────┘
//!              presence of the fields          varints; len always
//! ```
//!
//! Implied are the next sequence number (the same one for an unsequenced frame) and an unchanged
//! acknowledgement and window. `seq` and `ack` are the difference to the implied value, `window` is the value
//! itself. A field that repeats the implied value is malformed, so that equal frames have equal bytes.
//!
//! A fixed header begins with 0x4D, which would be a BYE here, and BYE has no compact form. So the two forms
//! can be mixed in one stream.

use crate::codec::{Reader, Sink, Unreadable};
use crate::header::{FrameType, Header, MAGIC};
use crate::ids::Seq;
use crate::limits::PAYLOAD_BYTES_MAX;
use crate::rejection::{Malformed, Rejection};

const TYPE: u8 = 0x0F;
const SEQ: u8 = 0x10;
const ACK: u8 = 0x20;
const WINDOW: u8 = 0x40;
const RESERVED: u8 = 0x80;

/// Longest compact header: first byte, seq, ack, window, len.
pub const COMPACT_HEADER_BYTES_MAX: usize = 1 + 5 + 5 + 3 + 3;

/// Shortest compact header: first byte and len.
pub(crate) const COMPACT_HEADER_BYTES_MIN: usize = 2;

/// First byte of every fixed header.
pub(crate) const FIXED_LEAD: u8 = MAGIC.to_be_bytes()[0];

const _: () = {
    assert!(FIXED_LEAD & TYPE == FrameType::Bye as u8);
    assert!(!FrameType::Bye.has_compact_form());
    let mut at = 0;
    while at < FrameType::ALL.len() {
        let frame_type = FrameType::ALL[at];
        assert!(!frame_type.has_compact_form() || frame_type as u8 <= TYPE);
        at += 1;
    }
};

/// Header fields of the previous frame of a direction, in either form; zeros before the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Last {
    pub(crate) seq: Seq,
    pub(crate) ack_seq: Seq,
    pub(crate) window: u16,
}

impl Last {
    pub(crate) const fn of(header: &Header) -> Self {
        Self { seq: header.seq, ack_seq: header.ack_seq, window: header.window }
    }

    const fn implied_seq(&self, frame_type: FrameType) -> Seq {
        if frame_type.sequenced() { self.seq.next() } else { self.seq }
    }
}

/// Fields of a compact header before encoding.
pub(crate) struct Compact {
    lead: u8,
    seq_ahead: u32,
    ack_ahead: u32,
    window: u16,
    len: u16,
}

impl Compact {
    /// # Panics
    /// If the type has no compact form.
    #[inline]
    pub(crate) fn new(header: &Header, last: &Last) -> Self {
        assert!(header.frame_type.has_compact_form(), "{} has no compact header", header.frame_type.label());
        let seq_ahead = last.implied_seq(header.frame_type).distance(header.seq).cast_unsigned();
        let ack_ahead = last.ack_seq.distance(header.ack_seq).cast_unsigned();
        let mut lead = header.frame_type as u8;
        if seq_ahead != 0 {
            lead |= SEQ;
        }
        if ack_ahead != 0 {
            lead |= ACK;
        }
        if header.window != last.window {
            lead |= WINDOW;
        }
        Self { lead, seq_ahead, ack_ahead, window: header.window, len: header.len }
    }

    #[inline]
    pub(crate) fn put<S: Sink>(&self, sink: &mut S) {
        sink.byte(self.lead);
        if self.lead & (SEQ | ACK | WINDOW) != 0 {
            self.put_fields(sink);
        }
        sink.varint(u64::from(self.len));
    }

    fn put_fields<S: Sink>(&self, sink: &mut S) {
        for (flag, value) in [(SEQ, self.seq_ahead), (ACK, self.ack_ahead), (WINDOW, u32::from(self.window))]
        {
            if self.lead & flag != 0 {
                sink.varint(u64::from(value));
            }
        }
    }
}

/// Result of [`parse`].
pub(crate) enum Parsed {
    /// A complete header and its length in bytes.
    Header(Header, usize),
    Partial,
}

/// Reads the compact header at the start of `input`; `travels` checks that the type may be sent in this
/// direction.
#[inline]
pub(crate) fn parse(
    input: &[u8],
    last: &Last,
    travels: impl Fn(FrameType) -> Result<(), Rejection>,
) -> Result<Parsed, Rejection> {
    let Some((&lead, rest)) = input.split_first() else { return Ok(Parsed::Partial) };
    let frame_type = FrameType::from_number(lead & TYPE).ok_or(Malformed::UnknownType(lead & TYPE))?;
    if lead & RESERVED != 0 {
        return Err(invalid(frame_type, "type", 0, "has bit 7 set").into());
    }
    if !frame_type.has_compact_form() {
        return Err(invalid(frame_type, "type", 0, "needs the fixed header").into());
    }
    travels(frame_type)?;
    let mut reader = Reader::new(rest);
    let mut seq = last.implied_seq(frame_type);
    let mut ack_seq = last.ack_seq;
    let mut window = last.window;
    if lead & SEQ != 0 {
        let Some(ahead) = number_other_than(0, frame_type, "seq", &mut reader)? else {
            return Ok(Parsed::Partial);
        };
        seq = seq.plus(ahead);
    }
    if lead & ACK != 0 {
        let Some(ahead) = number_other_than(0, frame_type, "ack_seq", &mut reader)? else {
            return Ok(Parsed::Partial);
        };
        ack_seq = ack_seq.plus(ahead);
    }
    if lead & WINDOW != 0 {
        let at = 1 + reader.offset();
        let value = number_other_than(window.into(), frame_type, "window", &mut reader)?;
        let Some(value) = value else { return Ok(Parsed::Partial) };
        window = u16::try_from(value).map_err(|_| invalid(frame_type, "window", at, TOO_LARGE))?;
    }
    let Some(len) = number(frame_type, "len", &mut reader)? else { return Ok(Parsed::Partial) };
    let frame = frame_type.label();
    let len_max = PAYLOAD_BYTES_MAX;
    let len = u16::try_from(len).map_err(|_| Malformed::TooLong { frame, len, len_max })?;
    let bytes = 1 + reader.offset();
    Ok(Parsed::Header(Header { frame_type, seq, ack_seq, window, len }, bytes))
}

const TOO_LARGE: &str = "is too large";

#[cold]
const fn invalid(frame_type: FrameType, field: &'static str, at: usize, fault: &'static str) -> Malformed {
    Malformed::CompactHeader { frame: frame_type.label(), field, at, fault }
}

/// Reads a varint that must differ from the implied value; `None` while it is incomplete.
#[inline]
fn number_other_than(
    implied: u32,
    frame_type: FrameType,
    field: &'static str,
    reader: &mut Reader<'_>,
) -> Result<Option<u32>, Malformed> {
    let at = 1 + reader.offset();
    match number(frame_type, field, reader)?.map(u32::try_from) {
        None => Ok(None),
        Some(Ok(value)) if value != implied => Ok(Some(value)),
        Some(Ok(_)) => Err(invalid(frame_type, field, at, "repeats the implied value")),
        Some(Err(_)) => Err(invalid(frame_type, field, at, TOO_LARGE)),
    }
}

/// Reads a varint; `None` while it is incomplete.
#[inline]
fn number(
    frame_type: FrameType,
    field: &'static str,
    reader: &mut Reader<'_>,
) -> Result<Option<u64>, Malformed> {
    let at = 1 + reader.offset();
    match reader.varint(field) {
        Ok(value) => Ok(Some(value)),
        Err(Unreadable) if reader.is_incomplete() => Ok(None),
        Err(Unreadable) => Err(invalid(frame_type, field, at, "is an invalid varint")),
    }
}
