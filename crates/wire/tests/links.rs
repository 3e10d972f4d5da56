//! Encoding and decoding of link frames.

use crate::drawn_link::{payload, payload_of, types};
use multibeam_wire::link::{LinkDecoder, LinkDirection, LinkFrame, LinkFrameType};
use multibeam_wire::{
    CloseCode, Fault, Incompatible, InvalidPayload, Malformed, Misbehaved, Rejection, Seq, Step,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeSet;

const DIRECTIONS: [LinkDirection; 2] = [LinkDirection::ToAcceptor, LinkDirection::ToDialler];

fn decoder(direction: LinkDirection) -> LinkDecoder {
    let mut decoder = LinkDecoder::new(direction);
    decoder.established();
    decoder
}

fn direction() -> impl Strategy<Value = LinkDirection> {
    proptest::sample::select(&DIRECTIONS[..])
}

#[test]
fn every_frame_type_is_drawn_and_allowed_only_in_its_direction() {
    let drawn: BTreeSet<_> = DIRECTIONS.iter().flat_map(|direction| types(*direction)).collect();
    assert_eq!(drawn.into_iter().collect::<Vec<_>>(), LinkFrameType::ALL);
    let mut runner = TestRunner::deterministic();
    for direction in DIRECTIONS {
        for frame_type in LinkFrameType::ALL {
            let drawn = payload_of(*frame_type).new_tree(&mut runner).unwrap().current();
            let mut bytes = Vec::new();
            drawn.with(|payload| payload.encode(Seq(1), Seq(2), 3, &mut bytes));
            assert_eq!(bytes[3], *frame_type as u8);
            let is_allowed = types(direction).contains(frame_type);
            let wrong = Misbehaved::WrongDirection(frame_type.label());
            match decoder(direction).step(&bytes) {
                Ok(Step::Frame(frame, _)) if is_allowed => {
                    assert_eq!(frame.payload.frame_type(), *frame_type)
                }
                other => assert_eq!(other, Err(wrong.into())),
            }
        }
    }
}

proptest! {
    /// The decoder gets no more bytes than it asked for, and decodes each input twice.
    #[test]
    fn encoded_stream_is_decoded_to_the_same_frames(
        (direction, sent) in direction()
            .prop_flat_map(|d| (Just(d), vec((payload(d), any::<(u32, u32, u16)>()), 0..8))),
    ) {
        let (mut bytes, mut lens) = (Vec::new(), Vec::new());
        for (payload, (seq, ack, window)) in &sent {
            lens.push(payload.with(|payload| payload.encode(Seq(*seq), Seq(*ack), *window, &mut bytes)));
        }
        let decoder = decoder(direction);
        let (mut at, mut at_hand, mut found) = (0, 0, 0);
        while found < sent.len() {
            let input = &bytes[at..at + at_hand];
            let step = decoder.step(input).unwrap();
            prop_assert_eq!(decoder.step(input), Ok(step));
            match step {
                Step::Partial(needed) => {
                    prop_assert!(needed > at_hand);
                    at_hand = needed;
                }
                Step::Frame(frame, used) => {
                    prop_assert_eq!(used, at_hand);
                    let (payload, (seq, ack, window)) = &sent[found];
                    payload.with(|payload| assert_eq!(payload, frame.payload));
                    let header = frame.header;
                    prop_assert_eq!((header.seq.0, header.ack_seq.0, header.window), (*seq, *ack, *window));
                    prop_assert_eq!(usize::from(header.len), lens[found]);
                    (at, at_hand, found) = (at + used, 0, found + 1);
                }
            }
        }
        prop_assert_eq!(at, bytes.len());
    }

    /// Except where a part is the rest of the payload.
    #[test]
    fn bytes_after_the_last_field_are_rejected(
        (direction, sent) in direction().prop_flat_map(|d| (Just(d), payload(d))),
        surplus in 1usize..20,
    ) {
        let mut bytes = Vec::new();
        let (at, frame_type) =
            sent.with(|payload| (payload.encode(Seq(1), Seq(0), 1, &mut bytes), payload.frame_type()));
        let has_part =
            matches!(frame_type, LinkFrameType::Request | LinkFrameType::Response | LinkFrameType::State);
        prop_assume!(!has_part);
        bytes.extend(std::iter::repeat_n(0xEE, surplus));
        bytes[14..16].copy_from_slice(&((at + surplus) as u16).to_be_bytes());
        let invalid =
            InvalidPayload { frame: frame_type.label(), field: "end", at, fault: Fault::Surplus(surplus) };
        prop_assert_eq!(decoder(direction).step(&bytes), Err(Malformed::from(invalid).into()));
    }

    /// A frame that is accepted is what the encoder would write.
    #[test]
    fn damaged_frames_do_not_panic(
        (direction, sent) in direction().prop_flat_map(|d| (Just(d), payload(d))),
        damages in vec((any::<Index>(), any::<u8>()), 0..4),
        cut in proptest::option::of(any::<Index>()),
        is_established: bool,
    ) {
        let mut bytes = Vec::new();
        sent.with(|payload| payload.encode(Seq(1), Seq(0), 1, &mut bytes));
        for (at, byte) in damages {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len()));
        }
        let reader = if is_established { decoder(direction) } else { LinkDecoder::new(direction) };
        match reader.step(&bytes) {
            Ok(Step::Partial(needed)) => {
                prop_assert!(needed > bytes.len());
                prop_assert!(needed <= 16 + 65_535);
            }
            Ok(Step::Frame(frame, used)) => {
                let header = frame.header;
                prop_assert!(used <= bytes.len());
                let mut again = Vec::new();
                frame.payload.encode(header.seq, header.ack_seq, header.window, &mut again);
                prop_assert_eq!(&again[..], &bytes[..used]);
            }
            Err(_) => {}
        }
    }
}

fn too_long(frame: &'static str) -> Malformed {
    Malformed::TooLong { frame, len: 577, len_max: 576 }
}

#[test]
fn invalid_header_is_rejected_at_the_first_wrong_byte() {
    let step = |bytes| -> Result<Step<LinkFrame<'_>>, Rejection> {
        LinkDecoder::new(LinkDirection::ToAcceptor).step(bytes)
    };
    for (bytes, rejection) in [
        (&b"\x00"[..], Malformed::Magic.into()),
        (b"MB\x00", Incompatible::Version(0).into()),
        (b"MB\x01\x00", Malformed::UnknownType(0).into()),
        (b"MB\x01\x48", Malformed::UnknownType(72).into()),
        (b"MB\x01\x41\0\0\0\0\0\0\0\0\0\0\0\0", Misbehaved::WrongDirection("LINK_WELCOME").into()),
        (b"MB\x01\x40\0\0\0\0\0\0\0\0\0\0\x02\x41", too_long("LINK_HELLO").into()),
    ] {
        assert_eq!(step(bytes), Err(rejection), "{bytes:?}");
        assert_eq!(step(&bytes[..bytes.len() - 1]), Ok(Step::Partial(16)), "{bytes:?}");
    }
}

/// Each case: what the rejection says after the name of the frame type, frame type, payload.
#[test]
fn invalid_payloads_are_rejected_by_field_and_offset() {
    let identity = [&[1; 17][..], &[1; 9], &[1; 2]].concat();
    for (what, frame_type, payload) in [
        ("field detail at byte 1: the payload ends within it", LinkFrameType::Bye, &b"\x00\x05abcd"[..]),
        ("field disk id at byte 18: the payload ends within it", LinkFrameType::Hello, &identity[..22]),
        (
            "field purpose at byte 28: unknown value 2",
            LinkFrameType::Hello,
            &[&identity[..], &[2, 0]].concat(),
        ),
        (
            "field address at byte 29: 129 exceeds the limit of 128",
            LinkFrameType::Hello,
            &[&identity[..], &[0, 0x81, 1]].concat(),
        ),
        ("field epoch at byte 1: the payload ends within it", LinkFrameType::Heartbeat, b"\x01"),
        ("field flags at byte 1: unknown value 254", LinkFrameType::Lease, b"\x01\xff\x01\x01"),
        ("field epoch at byte 4: the payload ends within it", LinkFrameType::Lease, b"\x01\x01\x01\x01"),
        (
            "field voters at byte 7: 8 exceeds the limit of 7",
            LinkFrameType::Lease,
            b"\x01\x01\x01\x01\x01\x09\x01\x08",
        ),
        (
            "field voters at byte 16: must be in ascending order",
            LinkFrameType::Lease,
            &[&b"\x01\x01\x01\x01\x01\x09\x01\x02"[..], &[1; 16], b"\x00"].concat(),
        ),
        (
            "field kind at byte 1: 65536 exceeds the limit of 65535",
            LinkFrameType::Request,
            b"\x01\x80\x80\x04\x00\x00",
        ),
        ("field flags at byte 2: unknown value 2", LinkFrameType::Request, b"\x01\x02\x03"),
        ("field flags at byte 1: unknown value 2", LinkFrameType::Response, b"\x01\x02"),
        (
            "field part at byte 2: 65025 exceeds the limit of 65024",
            LinkFrameType::Response,
            &[&b"\x01\x00"[..], &[0; 65_025]].concat(),
        ),
        ("field to at byte 1: must be greater than from", LinkFrameType::State, b"\x05\x05\x00"),
        ("field to at byte 1: must be greater than from", LinkFrameType::State, b"\x05\x04\x02"),
        ("field flags at byte 2: unknown value 4", LinkFrameType::State, b"\x05\x06\x07"),
    ] {
        let mut bytes = b"MB\x01\0\0\0\0\0\0\0\0\0\0\0".to_vec();
        bytes[3] = frame_type as u8;
        bytes.extend((payload.len() as u16).to_be_bytes());
        bytes.extend_from_slice(payload);
        let rejection = decoder(LinkDirection::ToAcceptor).step(&bytes).unwrap_err();
        let what = format!("{}: {what}", frame_type.label());
        assert_eq!((rejection.to_string(), rejection.close_code()), (what, CloseCode::BadPayload));
    }
}

#[test]
fn payload_length_is_limited_until_the_handshake_is_over() {
    for (direction, frame_type) in [
        (LinkDirection::ToAcceptor, LinkFrameType::Hello),
        (LinkDirection::ToDialler, LinkFrameType::Welcome),
    ] {
        let mut bytes = b"MB\x01\0\0\0\0\0\0\0\0\0\0\0\x02\x40".to_vec();
        bytes[3] = frame_type as u8;
        assert_eq!(LinkDecoder::new(direction).step(&bytes), Ok(Step::Partial(592)));
        bytes[15] += 1;
        assert_eq!(LinkDecoder::new(direction).step(&bytes), Err(too_long(frame_type.label()).into()));
        assert_eq!(decoder(direction).step(&bytes), Ok(Step::Partial(593)));
    }
}
