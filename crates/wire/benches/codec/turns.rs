//! Benchmark candidates, and the clock.

use crate::load::Load;
use multibeam_wire::{Decoder, FrameType, Header, Payload, Seq, Step};
use rustix::time::{ClockId, clock_gettime};
use std::hint::black_box;

/// A measured operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Candidate {
    EncodeFixed,
    EncodeCompact,
    DecodeFixed,
    DecodeCompact,
    /// One `memcpy` per frame with fixed header: the cost of moving a frame without decoding it.
    CopyEach,
    /// One `memcpy` of all frames with fixed headers.
    CopyWhole,
}

impl Candidate {
    pub(crate) const ALL: &[Self] = &[
        Self::EncodeFixed,
        Self::EncodeCompact,
        Self::DecodeFixed,
        Self::DecodeCompact,
        Self::CopyEach,
        Self::CopyWhole,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::EncodeFixed => "encode fixed",
            Self::EncodeCompact => "encode compact",
            Self::DecodeFixed => "decode fixed",
            Self::DecodeCompact => "decode compact",
            Self::CopyEach => "memcpy each",
            Self::CopyWhole => "memcpy whole",
        }
    }
}

/// CPU time of this thread in nanoseconds.
pub(crate) fn thread_ns() -> u64 {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned()
}

/// Runs the candidate once over the load.
pub(crate) fn pass(candidate: Candidate, load: &Load, buffer: &mut Vec<u8>) {
    buffer.clear();
    match candidate {
        Candidate::EncodeFixed | Candidate::EncodeCompact => encode(candidate, load, buffer),
        Candidate::DecodeFixed | Candidate::DecodeCompact => {
            black_box(decode(candidate, load));
        }
        Candidate::CopyEach => copy_each(load, buffer),
        Candidate::CopyWhole => buffer.extend_from_slice(black_box(load.encoded(candidate))),
    }
    black_box(buffer.as_slice());
}

#[inline(never)]
fn encode(candidate: Candidate, load: &Load, buffer: &mut Vec<u8>) {
    let mut encoder = load.encoder(candidate);
    for index in 0..load.frames() {
        load.encode(&mut encoder, index, buffer);
    }
    debug_assert_eq!(buffer.as_slice(), load.encoded(candidate));
}

#[inline(never)]
fn copy_each(load: &Load, buffer: &mut Vec<u8>) {
    let mut rest = load.encoded(Candidate::CopyEach);
    for len in load.lens() {
        let (frame, next) = rest.split_at(*len);
        buffer.extend_from_slice(frame);
        rest = next;
    }
}

/// Decodes all frames and sums up their fields, so that no work is optimised away.
#[inline(never)]
fn decode(candidate: Candidate, load: &Load) -> u64 {
    let mut decoder = Decoder::new(load.kind.direction());
    decoder.established();
    let before =
        Header { frame_type: FrameType::Heartbeat, seq: Seq(0), ack_seq: Seq(7), window: 64, len: 0 };
    decoder.advance(&before);
    if candidate == Candidate::DecodeCompact {
        decoder.agree_compact();
    }
    let (mut rest, mut sum, mut frames) = (load.encoded(candidate), 0, 0);
    while let Step::Frame(frame, used) = decoder.step(rest).unwrap() {
        decoder.advance(&frame.header);
        sum += u64::from(frame.header.seq.0) + u64::from(frame.header.window) + checksum(&frame.payload);
        frames += 1;
        rest = &rest[used..];
    }
    assert_eq!(frames, load.frames());
    sum
}

#[inline(always)]
fn checksum(payload: &Payload<'_>) -> u64 {
    match payload {
        Payload::Publish(publish) => publish.number + (publish.topic.len() + publish.body.len()) as u64,
        Payload::Delivery(delivery) => {
            delivery.position.generation.0
                + delivery.position.offset.0
                + delivery.prev.0
                + u64::from(delivery.channel.0)
                + delivery.body.len() as u64
        }
        Payload::Receipts(receipts) => receipts.iter().map(|receipt| receipt.position.offset.0).sum(),
        Payload::Heartbeat
        | Payload::Ack
        | Payload::WindowUpdate
        | Payload::Hello(_)
        | Payload::Welcome(_)
        | Payload::Subscribe(_)
        | Payload::Subscribed(_)
        | Payload::Unsubscribe(_)
        | Payload::Gap(_)
        | Payload::Error(_)
        | Payload::GoAway(_)
        | Payload::Reject(_)
        | Payload::Bye(_)
        | Payload::Results(_)
        | Payload::Progress(_)
        | Payload::Cursors(_)
        | Payload::Parts(_)
        | Payload::SubscriptionToken(_)
        | Payload::SubscriptionAuthorized(_)
        | Payload::Unsubscribed(_)
        | Payload::Ping
        | Payload::Token(_)
        | Payload::Authorized(_) => 0,
    }
}
