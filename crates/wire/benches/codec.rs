//! Benchmarks of encoding and decoding frames, with fixed and with compact headers. Run them with
//! `just bench-wire`.

#![allow(clippy::unwrap_used, reason = "a benchmark fails by a panic")]

use divan::Bencher;
use divan::counter::ItemsCount;
use multibeam_wire::{
    ChannelId, Decoder, Delivery, Direction, Encoder, FrameType, Header, Metadata, Offset, Payload, Position,
    Publish, Receipt, Receipts, Seq, Step,
};
use std::hint::black_box;

/// Frames of one iteration. They are few enough to stay in the CPU cache.
const FRAMES: u32 = 100;

const WINDOW: u16 = 64;

/// The acknowledged sequence number before the first frame.
const FIRST_ACK: u32 = 7;

static BODY: [u8; 1024] = [b'x'; 1024];

/// A kind of frame. The numbers are lengths of bodies.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Publish(usize),
    Delivery(usize),
    Heartbeat,
    Ack,
    FourReceipts,
}

const KINDS: [Kind; 9] = [
    Kind::Publish(0),
    Kind::Publish(128),
    Kind::Publish(1024),
    Kind::Delivery(0),
    Kind::Delivery(128),
    Kind::Delivery(1024),
    Kind::Heartbeat,
    Kind::Ack,
    Kind::FourReceipts,
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Headers {
    Fixed,
    Compact,
}

fn main() {
    divan::main();
}

#[divan::bench(args = KINDS)]
fn encode_fixed(bencher: Bencher<'_, '_>, kind: Kind) {
    measure_encoding(bencher, kind, Headers::Fixed);
}

#[divan::bench(args = KINDS)]
fn encode_compact(bencher: Bencher<'_, '_>, kind: Kind) {
    measure_encoding(bencher, kind, Headers::Compact);
}

#[divan::bench(args = KINDS)]
fn decode_fixed(bencher: Bencher<'_, '_>, kind: Kind) {
    measure_decoding(bencher, kind, Headers::Fixed);
}

#[divan::bench(args = KINDS)]
fn decode_compact(bencher: Bencher<'_, '_>, kind: Kind) {
    measure_decoding(bencher, kind, Headers::Compact);
}

fn measure_encoding(bencher: Bencher<'_, '_>, kind: Kind, headers: Headers) {
    let mut bytes = Vec::new();
    bencher.counter(ItemsCount::new(FRAMES)).bench_local(|| {
        encode(black_box(kind), headers, &mut bytes);
        black_box(&bytes);
    });
}

fn measure_decoding(bencher: Bencher<'_, '_>, kind: Kind, headers: Headers) {
    let mut bytes = Vec::new();
    encode(kind, headers, &mut bytes);
    bencher.counter(ItemsCount::new(FRAMES)).bench_local(|| decode(kind, headers, black_box(&bytes)));
}

/// Replaces the content of `out` with the frames that follow a first heartbeat.
fn encode(kind: Kind, headers: Headers, out: &mut Vec<u8>) {
    let mut encoder = Encoder::new();
    encoder.encode(&Payload::Heartbeat, Seq(0), Seq(FIRST_ACK), WINDOW, out);
    out.clear();
    if headers == Headers::Compact {
        encoder.agree_compact();
    }
    let receipts = [1000, 1001, 1002, 1003].map(|seq| Receipt {
        seq: Seq(seq),
        count: 1,
        partition: 3,
        position: Position::new(1, 100_000),
        replicas: 2,
    });
    for number in 1..=FRAMES {
        let offset = 100_000 + u64::from(number);
        let (payload, seq, ack) = match kind {
            Kind::Publish(bytes) => (
                Payload::Publish(Publish::new(offset, "alarm.fire.hall7", &BODY[..bytes])),
                number,
                FIRST_ACK,
            ),
            Kind::Delivery(bytes) => (Payload::Delivery(delivery(offset, &BODY[..bytes])), number, FIRST_ACK),
            Kind::Heartbeat => (Payload::Heartbeat, 0, FIRST_ACK),
            Kind::Ack => (Payload::Ack, 0, FIRST_ACK + number),
            Kind::FourReceipts => (Payload::Receipts(Receipts::new(&receipts)), 0, FIRST_ACK + number),
        };
        encoder.encode(&payload, Seq(seq), Seq(ack), WINDOW, out);
    }
}

fn delivery(offset: u64, body: &[u8]) -> Delivery<'_> {
    Delivery {
        channel: ChannelId(5),
        position: Position::new(1, offset),
        prev: Offset(offset - 3),
        skipped: false,
        topic: None,
        metadata: Metadata { time_ms: 1_800_000_000_000 + offset, ..Metadata::default() },
        body,
    }
}

fn decode(kind: Kind, headers: Headers, mut bytes: &[u8]) {
    let mut decoder = Decoder::new(match kind {
        Kind::Publish(_) | Kind::Heartbeat | Kind::Ack => Direction::ToNode,
        Kind::Delivery(_) | Kind::FourReceipts => Direction::ToClient,
    });
    decoder.established();
    let heartbeat = Header {
        frame_type: FrameType::Heartbeat,
        seq: Seq(0),
        ack_seq: Seq(FIRST_ACK),
        window: WINDOW,
        len: 0,
    };
    decoder.advance(&heartbeat);
    if headers == Headers::Compact {
        decoder.agree_compact();
    }
    while let Step::Frame(frame, used) = decoder.step(bytes).unwrap() {
        decoder.advance(&frame.header);
        // Receipts are decoded only when they are used.
        if let Payload::Receipts(receipts) = &frame.payload {
            for receipt in receipts.iter() {
                black_box(receipt);
            }
        }
        black_box(&frame);
        bytes = &bytes[used..];
    }
    assert!(bytes.is_empty(), "the last frame is incomplete");
}
