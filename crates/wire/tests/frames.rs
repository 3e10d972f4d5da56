//! Round trips of all frames between client and node, with both header forms and any split of the stream.
//! `hostile.rs` tests invalid input.

use crate::drawn::{frames, payload, payload_of, types};
use crate::reference;
use crate::stream::Stream;
use multibeam_wire::{
    ChannelId, CloseCode, Decoder, Delivery, Direction, Encoder, ErrorCode, Fault, FrameType, Header,
    InvalidPayload, Malformed, Metadata, Offset, Payload, Position, Seq, Step, limits::PAYLOAD_BYTES_MAX,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeSet;

const DIRECTIONS: [Direction; 2] = [Direction::ToNode, Direction::ToClient];

fn direction() -> impl Strategy<Value = Direction> {
    proptest::sample::select(&DIRECTIONS[..])
}

fn pieces() -> impl Strategy<Value = Vec<usize>> {
    vec(prop_oneof![3 => 1usize..4, 3 => 1usize..60, 1 => 1usize..70_000], 1..9)
}

#[test]
fn generators_cover_every_frame_type() {
    let drawn: BTreeSet<_> = DIRECTIONS.iter().flat_map(|d| types(*d)).copied().collect();
    assert_eq!(drawn.into_iter().collect::<Vec<_>>(), FrameType::ALL);
    let mut runner = TestRunner::deterministic();
    for direction in DIRECTIONS {
        for frame_type in types(direction) {
            let drawn = payload_of(*frame_type, direction).new_tree(&mut runner).unwrap().current();
            assert_eq!(drawn.with(|payload| payload.frame_type()), *frame_type);
        }
    }
}

proptest! {
    #[test]
    fn each_frame_type_round_trips(seq: u32, ack: u32, window: u16, seed: [u8; 32]) {
        let rng = proptest::test_runner::TestRng::from_seed(Default::default(), &seed);
        let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
        for direction in DIRECTIONS {
            for frame_type in types(direction) {
                let drawn = payload_of(*frame_type, direction).new_tree(&mut runner).unwrap().current();
                drawn.with(|payload| {
                    let mut bytes = Vec::new();
                    let len = payload.encode(Seq(seq), Seq(ack), window, &mut bytes);
                    assert_eq!(bytes.len(), 16 + len);
                    if let Payload::Delivery(delivery) = &payload {
                        assert_eq!(delivery.payload_bytes(), len);
                    }
                    if let Payload::Publish(publish) = &payload {
                        assert_eq!(publish.payload_bytes(), len);
                    }
                    let mut decoder = Decoder::new(direction);
                    decoder.established();
                    let Ok(Step::Frame(frame, used)) = decoder.step(&bytes) else { panic!("{payload:?}") };
                    assert_eq!((frame.payload, used), (payload, bytes.len()));
                    let header = frame.header;
                    assert_eq!((header.seq.0, header.ack_seq.0, header.window), (seq, ack, window));
                    assert_eq!((header.frame_type, usize::from(header.len)), (*frame_type, len));
                    assert_eq!(header.to_bytes(), bytes[..16]);
                    assert_eq!(Header::parse(&bytes), Ok(Some(header)));
                });
            }
        }
    }

    /// Sequence numbers jump, header forms alternate, and compact headers start anywhere in the stream.
    #[test]
    fn stream_of_both_forms_decodes_however_it_is_split(
        (direction, sent) in direction().prop_flat_map(|d| (Just(d), frames(d, 12))),
        agreed_at in 0usize..8,
        forms: u16,
        pieces in pieces(),
    ) {
        let stream = Stream::write(direction, &sent, agreed_at, |index| forms >> index & 1 == 1);
        stream.read_in_pieces(&sent, &pieces).unwrap();
        stream.read_with_stalls(&sent).unwrap();
    }

    /// Also compares the compact headers with the reference implementation.
    #[test]
    fn both_forms_decode_to_the_same_frames(
        (direction, sent) in direction().prop_flat_map(|d| (Just(d), frames(d, 12))),
    ) {
        let fixed = Stream::write(direction, &sent, 0, |_| false);
        let compact = Stream::write(direction, &sent, 0, |_| true);
        prop_assert_eq!(&fixed.headers, &compact.headers);
        prop_assert!(compact.bytes.len() <= fixed.bytes.len() + sent.len());
        fixed.read_with_stalls(&sent).unwrap();
        compact.read_with_stalls(&sent).unwrap();
        let mut last = Header { frame_type: FrameType::Bye, seq: Seq(0), ack_seq: Seq(0), window: 0, len: 0 };
        let mut at = 0;
        for header in &compact.headers {
            let expected = if header.frame_type.has_compact_form() {
                reference::compact_header(header, &last)
            } else {
                header.to_bytes().to_vec()
            };
            let written = &compact.bytes[at..at + expected.len()];
            prop_assert_eq!(written, &expected[..], "{:?} after {:?}", header, last);
            at += expected.len() + usize::from(header.len);
            last = *header;
        }
    }

    #[test]
    fn copy_of_the_encoder_can_undo_a_frame(
        first in frames(Direction::ToClient, 4),
        tried in payload(Direction::ToClient),
    ) {
        let mut encoder = Encoder::new();
        encoder.agree_compact();
        let mut out = Vec::new();
        for frame in &first {
            frame.payload.with(|p| encoder.encode(&p, frame.seq, frame.ack_seq, frame.window, &mut out));
        }
        let (before, mut twice) = (encoder, Vec::new());
        tried.with(|p| encoder.encode(&p, Seq(9), Seq(8), 7, &mut twice));
        let len = twice.len();
        encoder = before;
        tried.with(|p| encoder.encode(&p, Seq(9), Seq(8), 7, &mut twice));
        prop_assert_eq!(&twice[..len], &twice[len..]);
    }

    /// Except in a DATA frame, whose body is the rest of the payload.
    #[test]
    fn bytes_after_the_last_field_are_rejected(
        (direction, sent) in direction().prop_flat_map(|d| (Just(d), payload(d))),
        surplus in 1usize..20,
    ) {
        let mut bytes = Vec::new();
        let frame_type = sent.with(|payload| {
            payload.encode(Seq(1), Seq(0), 1, &mut bytes);
            payload.frame_type()
        });
        let at = bytes.len() - 16;
        // The longest payloads cannot grow.
        let surplus = surplus.min(PAYLOAD_BYTES_MAX - at);
        prop_assume!(!matches!(frame_type, FrameType::Data | FrameType::Body) && surplus > 0);
        bytes.extend(std::iter::repeat_n(0xEE, surplus));
        bytes[14..16].copy_from_slice(&((at + surplus) as u16).to_be_bytes());
        let mut decoder = Decoder::new(direction);
        decoder.established();
        let invalid =
            InvalidPayload { frame: frame_type.label(), field: "end", at, fault: Fault::Surplus(surplus) };
        prop_assert_eq!(decoder.step(&bytes), Err(Malformed::from(invalid).into()));
    }
}

fn delivery(offset: u64, body: &[u8]) -> Payload<'_> {
    Payload::Delivery(Delivery {
        channel: ChannelId(3),
        position: Position::new(1, offset),
        prev: Offset(offset - 1),
        skipped: false,
        topic: None,
        metadata: Metadata::default(),
        body,
    })
}

#[test]
fn steady_deliveries_have_headers_of_two_or_three_bytes() {
    let mut encoder = Encoder::new();
    encoder.agree_compact();
    encoder.encode(&delivery(1, &[7; 100]), Seq(1), Seq(5), 64, &mut Vec::new());
    for (seq, body_len, header_bytes) in [(2, 100, 2), (3, 1000, 3), (4, 0, 2)] {
        let mut out = Vec::new();
        let body = vec![7; body_len];
        let len = encoder.encode(&delivery(u64::from(seq), &body), Seq(seq), Seq(5), 64, &mut out);
        assert_eq!(out.len() - len, header_bytes);
    }
}

#[test]
fn codes_round_trip_through_their_numbers() {
    for code in CloseCode::ALL {
        assert_eq!(CloseCode::from_number(*code as u64), Some(*code));
        assert_eq!(CloseCode::ALL[code.index()], *code);
    }
    for code in ErrorCode::ALL {
        assert_eq!(ErrorCode::from_number(*code as u64), Some(*code));
    }
    for frame_type in FrameType::ALL {
        assert_eq!(FrameType::from_number(*frame_type as u8), Some(*frame_type));
    }
}
