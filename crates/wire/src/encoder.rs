//! Encoder: writes the frames of one direction of a connection.

use crate::codec::{Count, Writer};
use crate::compact::{Compact, Last};
use crate::frame::{Delivery, Payload};
use crate::header::{FrameType, HEADER_BYTES, Header};
use crate::ids::Seq;
use crate::limits::PAYLOAD_BYTES_MAX;

/// Buffer growth by this constant compiles to a few stores, by a variable length to a call of `memset`. Most
/// headers with their payload fields are shorter.
const SHORT_BYTES: usize = 64;

/// Encodes the frames of one direction, with fixed or compact headers.
///
/// Its state is the header of the previous frame, which compact headers refer to. It is `Copy`, so that a
/// caller can encode frames in advance and go back to the state of the last frame that was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Encoder {
    last: Last,
    compact: bool,
}

impl Encoder {
    /// Creates the encoder of a new connection, which writes fixed headers.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an encoder with compact headers whose previous frame had these header fields.
    #[must_use]
    pub const fn resume(seq: Seq, ack_seq: Seq, window: u16) -> Self {
        Self { last: Last { seq, ack_seq, window }, compact: true }
    }

    /// Uses compact headers from now on, for the frame types that have them.
    pub const fn agree_compact(&mut self) {
        self.compact = true;
    }

    /// Appends a complete frame to `out` and returns the length of its payload.
    ///
    /// # Panics
    /// If a string, list, body or payload exceeds its limit in [`crate::limits`], or a field breaks a
    /// documented rule. Callers check their input before they build a frame.
    pub fn encode(
        &mut self,
        payload: &Payload<'_>,
        seq: Seq,
        ack_seq: Seq,
        window: u16,
        out: &mut Vec<u8>,
    ) -> usize {
        self.encode_with(payload, payload.tail(), (seq, ack_seq, window), out)
    }

    /// As [`Encoder::encode`], but without the body, which the caller has to send after it.
    ///
    /// # Panics
    /// As [`Encoder::encode`].
    pub fn encode_head(
        &mut self,
        payload: &Payload<'_>,
        seq: Seq,
        ack_seq: Seq,
        window: u16,
        out: &mut Vec<u8>,
    ) {
        self.encode_with(payload, &[], (seq, ack_seq, window), out);
    }

    /// Appends the frame up to its body, and then `tail`.
    fn encode_with(
        &mut self,
        payload: &Payload<'_>,
        tail: &[u8],
        (seq, ack_seq, window): (Seq, Seq, u16),
        out: &mut Vec<u8>,
    ) -> usize {
        let mut head = Count::default();
        payload.put_head(&mut head);
        let len = head.bytes + payload.tail().len();
        let frame_type = payload.frame_type();
        let header = header(frame_type, seq, ack_seq, window, len);
        if self.compact && frame_type.has_compact_form() {
            let compact = Compact::new(&header, &self.last);
            compact.put(&mut head);
            append(out, head.bytes, tail, |writer| {
                compact.put(writer);
                payload.put_head(writer);
            });
        } else {
            out.reserve(HEADER_BYTES + head.bytes + tail.len());
            out.extend_from_slice(&header.to_bytes());
            if len > 0 {
                append(out, head.bytes, tail, |writer| payload.put_head(writer));
            }
        }
        self.last = Last::of(&header);
        len
    }
}

/// Appends `head_bytes` bytes written by `put`, then `tail`.
#[inline]
fn append(out: &mut Vec<u8>, head_bytes: usize, tail: &[u8], put: impl FnOnce(&mut Writer<'_>)) {
    let mut writer = add_head(out, head_bytes, tail.len());
    put(&mut writer);
    writer.finish();
    out.extend_from_slice(tail);
}

/// Appends `head_bytes` zeros, reserves `tail_bytes` more, and returns a writer over the zeros.
#[inline(always)]
fn add_head(out: &mut Vec<u8>, head_bytes: usize, tail_bytes: usize) -> Writer<'_> {
    out.reserve(head_bytes + tail_bytes);
    let start = out.len();
    if head_bytes <= SHORT_BYTES && out.capacity() - start >= SHORT_BYTES {
        out.extend_from_slice(&[0; SHORT_BYTES]);
        out.truncate(start + head_bytes);
    } else {
        out.resize(start + head_bytes, 0);
    }
    Writer::new(&mut out[start..])
}

fn header(frame_type: FrameType, seq: Seq, ack_seq: Seq, window: u16, len: usize) -> Header {
    assert!(len <= PAYLOAD_BYTES_MAX, "{len} bytes of payload in a {} frame", frame_type.label());
    Header { frame_type, seq, ack_seq, window, len: len as u16 }
}

impl Payload<'_> {
    /// Appends this payload as a frame with a fixed header; see [`Encoder::encode`].
    ///
    /// # Panics
    /// As [`Encoder::encode`].
    pub fn encode(&self, seq: Seq, ack_seq: Seq, window: u16, out: &mut Vec<u8>) -> usize {
        Encoder::new().encode(self, seq, ack_seq, window, out)
    }
}

impl Delivery<'_> {
    /// Appends this delivery as a frame whose compact header has only the length. Such a frame has the same
    /// bytes on every connection. `payload_bytes` is the result of [`Delivery::payload_bytes`].
    ///
    /// # Panics
    /// As [`Encoder::encode`], and if `payload_bytes` is wrong.
    #[inline(always)]
    pub fn encode_with_implied_header(&self, payload_bytes: usize, out: &mut Vec<u8>) {
        let last = Last::default();
        let header = header(FrameType::Data, last.seq.next(), last.ack_seq, last.window, payload_bytes);
        let compact = Compact::new(&header, &last);
        let mut head = Count { bytes: payload_bytes - self.body.len() };
        compact.put(&mut head);
        let mut writer = add_head(out, head.bytes, self.body.len());
        compact.put(&mut writer);
        self.put_head(&mut writer);
        writer.finish();
        out.extend_from_slice(self.body);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ChannelId, Metadata, Offset, Position};

    #[test]
    fn implied_header_gives_the_same_frame_as_a_compact_encoder() {
        for body_bytes in [0, 200, 20_000] {
            let delivery = Delivery {
                channel: ChannelId(3),
                position: Position::new(7, 300),
                prev: Offset(290),
                skipped: false,
                topic: Some("news.1"),
                metadata: Metadata::default(),
                body: &vec![5; body_bytes],
            };
            let mut expected = Vec::new();
            let mut encoder = Encoder::resume(Seq(0), Seq(0), 0);
            encoder.encode(&Payload::Delivery(delivery), Seq(1), Seq(0), 0, &mut expected);
            let mut frame = Vec::new();
            delivery.encode_with_implied_header(delivery.payload_bytes(), &mut frame);
            assert_eq!(frame, expected, "a body of {body_bytes} bytes");
        }
    }
}
