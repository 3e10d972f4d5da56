//! Staged output: encoded, unsent frames and their effects.

use super::FrameRange;
use crate::broker::topic_log::frames::StoredFrame;
use multibeam_wire::{ChannelId, Encoder, FrameType, GapReason, Header, Payload, Position, Seq};

/// A part of the staged output with its effect.
#[derive(Clone, Copy, Debug)]
pub struct Staged {
    pub(super) bytes: usize,
    /// The acknowledgement that it carries.
    pub(super) ack: Seq,
    pub(super) effect: Effect,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    /// Removes the first queued answer.
    Answer,
    /// Removes this number of receipts.
    Receipts(usize),
    /// None besides the header.
    Header,
    /// Marks this change of the redirect as sent.
    Redirect(u8),
    /// Moves the cursor past a gap. If `joined`, the next frame has to be sent with it: on a slow connection
    /// its message would otherwise be evicted first, and a gap would follow the gap.
    Gap {
        sub: u32,
        to: Position,
        reason: GapReason,
        joined: bool,
    },
    /// Moves the cursor past `count` messages from index `first` on.
    Deliveries {
        sub: u32,
        first: u64,
        count: u32,
        /// The first one replaces others.
        skipped: bool,
    },
    Bye,
}

/// Encodes frames one after the other, as if all previous ones were sent.
pub(super) struct OutputBuilder<'a> {
    pub(super) out: &'a mut Vec<u8>,
    pub(super) staged: &'a mut Vec<Staged>,
    pub(super) start: usize,
    pub(super) bytes_max: usize,
    pub(super) compact: bool,
    pub(super) seq: Seq,
    pub(super) sent_ack: Seq,
    pub(super) ack: Seq,
    pub(super) window: u16,
    /// Credit of all deliveries in flight, including staged ones.
    pub(super) in_flight: u32,
    pub(super) range: Option<FrameRange>,
}

impl OutputBuilder<'_> {
    pub(super) fn bytes(&self) -> usize {
        self.out.len() - self.start + self.range.map_or(0, |range| range.bytes)
    }

    pub(super) fn full(&self) -> bool {
        self.bytes() >= self.bytes_max
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    pub(super) fn frame(&mut self, payload: &Payload<'_>, effect: Effect) {
        let mut encoder =
            if self.compact { Encoder::resume(self.seq, self.sent_ack, self.window) } else { Encoder::new() };
        if payload.frame_type().sequenced() {
            self.seq = self.seq.next();
        }
        let before = self.out.len();
        encoder.encode(payload, self.seq, self.ack, self.window, self.out);
        self.sent_ack = self.ack;
        self.staged.push(Staged { bytes: self.out.len() - before, ack: self.ack, effect });
    }

    /// Stages an ACK if the latest acknowledgement was not sent yet, because stored frames imply it.
    pub(super) fn write_ack(&mut self) {
        if self.compact && self.sent_ack != self.ack {
            self.frame(&Payload::Ack, Effect::Header);
        }
    }

    /// Copies a stored message with the header and channel of this session.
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
        let flags = self.out.len();
        self.out.extend_from_slice(stored.rest);
        if skipped {
            self.out[flags] |= SKIPPED;
        }
    }
}

/// Bit in the flags of a delivery.
const SKIPPED: u8 = 1;

pub(super) fn varint_bytes(value: u32) -> usize {
    (31 - (value | 1).leading_zeros()) as usize / 7 + 1
}

fn put_varint(out: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
