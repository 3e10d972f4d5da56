//! Staged output: encoded, unsent frames and their effects.
//!
//! The effect of a frame changes the state once the socket has accepted that frame. A compact header leaves
//! out the fields that have not changed since the previous frame.

use crate::driver::writer::{FrameRange, Splice};
use multibeam_broker::log::frames::{StoredFrame, payload_bytes};
use multibeam_broker::subscription::lookahead::Batch;
use multibeam_model::body::SharedBody;
use multibeam_model::ids::SubIndex;
use multibeam_wire::{
    ChannelId, Encoder, FrameType, GapReason, HEADER_BYTES, Header, Payload, Position, Seq, flow,
};
use std::ops::Range;
use std::sync::Arc;

/// A part of the staged output with its effect.
#[derive(Clone, Copy, Debug)]
pub struct Staged {
    pub(super) bytes: usize,
    /// The acknowledgement that it carries.
    pub(super) ack: Seq,
    pub(super) effect: Effect,
    /// Its subscription has nothing to send after it.
    pub(super) is_last: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    /// Removes the first queued answer.
    Answer,
    /// Removes this number of receipts.
    Receipts(usize),
    /// None besides the header.
    Header,
    /// Marks the latest change of the redirect as sent.
    Redirect,
    /// Moves the cursor past a gap. If `is_joined`, the next frame has to be sent with it: on a slow
    /// connection its message would otherwise be evicted first, and a gap would follow the gap.
    Gap { sub: SubIndex, to: Position, reason: GapReason, is_joined: bool },
    /// Moves the cursor past offsets without a matching message.
    Progress { sub: SubIndex, to: Position },
    /// No effect. The next frame has to be sent with it, because it completes the answer.
    Parts,
    /// Moves the cursor past messages. `credit_each` is the credit of each of them, or `None` if their
    /// credits differ.
    Messages { sub: SubIndex, batch: Batch, credit_each: Option<u32> },
    /// Moves the cursor past a large message, whose remaining frames have to follow.
    FirstPiece { sub: SubIndex, batch: Batch },
    /// A further piece of its body.
    Piece,
    /// Its DATA frame.
    EndOfLarge,
    /// Ends the output of the session.
    Bye,
}

impl Effect {
    /// The subscription whose cursor it moves.
    pub(super) const fn sub(&self) -> Option<SubIndex> {
        match *self {
            Self::Gap { sub, .. }
            | Self::Progress { sub, .. }
            | Self::Messages { sub, .. }
            | Self::FirstPiece { sub, .. } => Some(sub),
            Self::Answer
            | Self::Parts
            | Self::Receipts(_)
            | Self::Header
            | Self::Redirect
            | Self::Piece
            | Self::EndOfLarge
            | Self::Bye => None,
        }
    }
}

/// How the frames for a subscription differ from the stored ones.
#[derive(Clone, Copy)]
pub(super) struct Framing {
    pub(super) compact: bool,
    /// The stored channel and that of the subscription, if they differ.
    pub(super) channels: Option<(ChannelId, ChannelId)>,
}

impl Framing {
    /// Whether stored frames can be sent unchanged.
    pub(super) const fn is_stored(self) -> bool {
        self.compact && self.channels.is_none()
    }

    /// Credit and length on the wire of a stored frame with this length.
    #[inline]
    pub(super) fn sizes(self, stored_bytes: usize) -> (u32, usize) {
        let payload = payload_bytes(stored_bytes);
        if self.is_stored() {
            return (flow::credit(payload as u32), stored_bytes);
        }
        self.changed_sizes(payload)
    }

    /// As [`Framing::sizes`], for a stored frame with this payload that has to be encoded again.
    #[inline(never)]
    fn changed_sizes(self, payload: usize) -> (u32, usize) {
        // The channel is a varint, so another channel can change the length.
        let payload = self
            .channels
            .map_or(payload, |(stored, own)| payload - varint_bytes(stored.0) + varint_bytes(own.0));
        let header = if self.compact { 1 + varint_bytes(payload as u32) } else { HEADER_BYTES };
        (flow::credit(payload as u32), header + payload)
    }
}

/// Encodes frames one after the other, as if all previous ones were sent.
pub(super) struct OutputBuilder<'a> {
    pub(super) out: &'a mut Vec<u8>,
    pub(super) staged: &'a mut Vec<Staged>,
    /// Where this output begins in `out`.
    pub(super) start: usize,
    pub(super) bytes_max: usize,
    pub(super) compact: bool,
    /// The sequence number of the last delivery, including staged ones.
    pub(super) seq: Seq,
    /// The acknowledgement that the client has once it gets the frames that are staged so far.
    pub(super) sent_ack: Seq,
    /// The acknowledgement that the next frame carries.
    pub(super) ack: Seq,
    /// The window for the client's publishes, in the unit of the session.
    pub(super) window: u16,
    /// Credit of all deliveries in flight, including staged ones.
    pub(super) in_flight: u32,
    pub(super) range: Option<FrameRange>,
    /// `None` if bodies have to be copied.
    pub(super) splices: Option<&'a mut Vec<Splice>>,
    pub(super) spliced_bytes: usize,
}

impl OutputBuilder<'_> {
    pub(super) fn bytes(&self) -> usize {
        self.out.len() - self.start + self.spliced_bytes + self.range.map_or(0, |range| range.bytes)
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes() >= self.bytes_max
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Encodes a frame, and records its effect.
    pub(super) fn frame(&mut self, payload: &Payload<'_>, effect: Effect) {
        let before = self.out.len();
        self.encoder_for(payload).encode(payload, self.seq, self.ack, self.window, self.out);
        self.record(self.out.len() - before, effect);
    }

    /// As [`Self::frame`], for a BODY frame with this range of a body.
    pub(super) fn piece(&mut self, body: &SharedBody, range: Range<usize>, effect: Effect) {
        let payload = Payload::Body(&body[range.clone()]);
        let Some(splices) = self.splices.take() else { return self.frame(&payload, effect) };
        let before = self.out.len();
        self.encoder_for(&payload).encode_head(&payload, self.seq, self.ack, self.window, self.out);
        self.spliced_bytes += range.len();
        self.record(self.out.len() - before + range.len(), effect);
        splices.push(Splice::new(self.out.len(), Arc::clone(body), range));
        self.splices = Some(splices);
    }

    /// The encoder for the next frame, which gets its sequence number here.
    #[inline]
    fn encoder_for(&mut self, payload: &Payload<'_>) -> Encoder {
        let encoder =
            if self.compact { Encoder::resume(self.seq, self.sent_ack, self.window) } else { Encoder::new() };
        if payload.frame_type().sequenced() {
            self.seq = self.seq.next();
        }
        encoder
    }

    #[inline]
    fn record(&mut self, bytes: usize, effect: Effect) {
        self.sent_ack = self.ack;
        self.staged.push(Staged { bytes, ack: self.ack, effect, is_last: false });
    }

    /// Stages an ACK if the latest acknowledgement was not sent yet, because stored frames imply it.
    pub(super) fn stage_ack_if_owed(&mut self) {
        if self.compact && self.sent_ack != self.ack {
            self.frame(&Payload::Ack, Effect::Header);
        }
    }

    /// Copies a stored message with the header and channel of this session. `skipped` sets the flag that says
    /// that the message stands for earlier ones. The caller records the effect.
    pub(super) fn copy(&mut self, stored: &StoredFrame<'_>, channel: ChannelId, skipped: bool) {
        let len = varint_bytes(channel.0) + stored.rest.len();
        self.seq = self.seq.next();
        if self.compact {
            self.out.push(FrameType::Data as u8);
            put_varint(self.out, len as u32);
        } else {
            let header = Header {
                frame_type: FrameType::Data,
                seq: self.seq,
                ack_seq: self.ack,
                window: self.window,
                len: len as u16,
            };
            self.out.extend_from_slice(&header.to_bytes());
            self.sent_ack = self.ack;
        }
        put_varint(self.out, channel.0);
        // The flags are the first byte after the channel.
        let flags_at = self.out.len();
        self.out.extend_from_slice(stored.rest);
        if skipped {
            self.out[flags_at] |= SKIPPED;
        }
    }
}

/// Bit in the flags of a delivery.
const SKIPPED: u8 = 1;

/// The length of a varint, which has seven bits in each byte.
fn varint_bytes(value: u32) -> usize {
    (31 - (value | 1).leading_zeros()) as usize / 7 + 1
}

fn put_varint(out: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
