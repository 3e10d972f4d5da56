//! Invalid input: the decoder never panics, rejects each error as early as possible, and accepts only the
//! canonical encoding of a frame.

use crate::document::document;
use crate::drawn::frames;
use crate::stream::Stream;
use crate::{drawn, reference};
use multibeam_wire::{
    COMPACT_HEADER_BYTES_MAX, CloseCode, Decoder, Direction, Fault, Frame, FrameType, Header, Incompatible,
    InvalidPayload, Malformed, Misbehaved, Rejection, Seq, Step, limits::PAYLOAD_BYTES_MAX,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

const ZEROS: Header = Header { frame_type: FrameType::Bye, seq: Seq(0), ack_seq: Seq(0), window: 0, len: 0 };

fn decoder(direction: Direction, is_compact: bool) -> Decoder {
    let mut decoder = Decoder::new(direction);
    decoder.established();
    if is_compact {
        decoder.agree_compact();
    }
    decoder
}

/// Decodes all frames and checks the invariants of each step.
fn read_all<'a>(mut decoder: Decoder, bytes: &'a [u8], mut each: impl FnMut(&Frame<'a>, &Header, &'a [u8])) {
    let (mut rest, mut last) = (bytes, ZEROS);
    loop {
        match decoder.step(rest) {
            Ok(Step::Partial(needed)) => {
                assert!(needed > rest.len(), "{needed} bytes needed, {} available", rest.len());
                assert!(needed <= 16.max(COMPACT_HEADER_BYTES_MAX) + PAYLOAD_BYTES_MAX);
                return;
            }
            Ok(Step::Frame(frame, used)) => {
                assert!(used > usize::from(frame.header.len));
                assert!(used <= rest.len());
                each(&frame, &last, &rest[..used]);
                decoder.advance(&frame.header);
                (rest, last) = (&rest[used..], frame.header);
            }
            Err(_) => return,
        }
    }
}

/// Checks that an accepted frame is what the encoder would write.
fn assert_canonical(frame: &Frame<'_>, last: &Header, bytes: &[u8]) {
    let header = &frame.header;
    let (head, payload) = bytes.split_at(bytes.len() - usize::from(header.len));
    if head.len() == 16 && head[0] == b'M' {
        assert_eq!(head, header.to_bytes());
    } else {
        assert_eq!(head, reference::compact_header(header, last));
    }
    let mut again = Vec::new();
    frame.payload.encode(header.seq, header.ack_seq, header.window, &mut again);
    assert_eq!(&again[16..], payload);
}

/// A change to a valid stream.
#[derive(Clone, Debug)]
enum Damage {
    Flip(Index, u8),
    Set(Index, u8),
    Insert(Index, Vec<u8>),
    Remove(Index),
    Cut(Index),
}

fn damage() -> impl Strategy<Value = Damage> {
    prop_oneof![
        4 => (any::<Index>(), 0u8..8).prop_map(|(at, bit)| Damage::Flip(at, bit)),
        4 => any::<(Index, u8)>().prop_map(|(at, byte)| Damage::Set(at, byte)),
        2 => (any::<Index>(), vec(any::<u8>(), 1..5)).prop_map(|(at, bytes)| Damage::Insert(at, bytes)),
        2 => any::<Index>().prop_map(Damage::Remove),
        1 => any::<Index>().prop_map(Damage::Cut),
    ]
}

fn apply(damage: &Damage, bytes: &mut Vec<u8>) {
    if bytes.is_empty() {
        return;
    }
    let len = bytes.len();
    match damage {
        Damage::Flip(at, bit) => bytes[at.index(len)] ^= 1 << bit,
        Damage::Set(at, byte) => bytes[at.index(len)] = *byte,
        Damage::Insert(at, more) => {
            let at = at.index(len);
            bytes.splice(at..at, more.iter().copied());
        }
        Damage::Remove(at) => {
            bytes.remove(at.index(len));
        }
        Damage::Cut(at) => bytes.truncate(at.index(len)),
    }
}

fn directed_frames() -> impl Strategy<Value = (Direction, Vec<drawn::DrawnFrame>)> {
    prop_oneof![Just(Direction::ToNode), Just(Direction::ToClient)]
        .prop_flat_map(|direction| (Just(direction), frames(direction, 4)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    #[test]
    fn random_bytes_never_panic(bytes in vec(any::<u8>(), 0..200), established: bool) {
        let framed = [&b"MB\x01"[..], &bytes].concat();
        for direction in [Direction::ToNode, Direction::ToClient] {
            for input in [&bytes, &framed] {
                for is_compact in [false, true] {
                    let decoder =
                        if established { decoder(direction, is_compact) } else { Decoder::new(direction) };
                    read_all(decoder, input, assert_canonical);
                }
            }
        }
    }

    /// Damaged frames reach more code of the decoder than random bytes.
    #[test]
    fn damaged_frames_never_panic_and_have_one_encoding(
        (direction, sent) in directed_frames(),
        is_compact: bool,
        damages in vec(damage(), 0..4),
    ) {
        let mut bytes = Stream::write(direction, &sent, 0, |_| is_compact).bytes;
        for damage in &damages {
            apply(damage, &mut bytes);
        }
        read_all(decoder(direction, true), &bytes, assert_canonical);
    }
}

fn step(bytes: &[u8], is_compact: bool) -> Result<Step<Frame<'_>>, Rejection> {
    let mut decoder = Decoder::new(Direction::ToNode);
    if is_compact {
        decoder.agree_compact();
    }
    decoder.step(bytes)
}

#[test]
fn errors_in_fixed_headers_are_reported_early() {
    let too_long = Malformed::TooLong { frame: "HELLO", len: 65_535, len_max: 16_896 };
    let empty = InvalidPayload { frame: "HELLO", field: "features", at: 0, fault: Fault::Incomplete };
    let empty = Malformed::from(empty).into();
    for (bytes, rejection) in [
        (&b"G"[..], Malformed::Magic.into()),
        (b"MX", Malformed::Magic.into()),
        (b"MB\x02", Incompatible::Version(2).into()),
        (b"MB\x01\x1a", Malformed::UnknownType(26).into()),
        (b"MB\x01\x40", Malformed::UnknownType(64).into()),
        (b"MB\x01\x05\0\0\0\0\0\0\0\0\0\0\0\0", Misbehaved::WrongDirection("WELCOME").into()),
        (b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\xff\xff", too_long.into()),
        (b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\0\0", empty),
    ] {
        for is_compact in [false, true] {
            if bytes[0] == b'M' || !is_compact {
                assert_eq!(step(bytes, is_compact), Err(rejection), "{bytes:?}");
                if rejection != empty {
                    assert!(
                        matches!(step(&bytes[..bytes.len() - 1], false), Ok(Step::Partial(_))),
                        "{bytes:?}"
                    );
                }
            }
        }
    }
    for len in 0..16 {
        assert_eq!(step(&b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\0\0"[..len], false), Ok(Step::Partial(16)));
    }
}

#[test]
fn errors_in_compact_headers_are_reported_early() {
    let header_of = |frame, field, at, fault| Malformed::CompactHeader { frame, field, at, fault }.into();
    let header = |field, fault| header_of("DATA", field, usize::from(field != "type"), fault);
    let (implied, too_large) = ("repeats the implied value", "is too large");
    let too_long = |len, len_max| Malformed::TooLong { frame: "DATA", len, len_max }.into();
    for (what, bytes, rejection) in [
        ("the reserved bit", &b"\x80"[..], header("type", "has bit 7 set")),
        ("a type without compact form", b"\x04", header_of("HELLO", "type", 0, "needs the fixed header")),
        ("BYE", b"\x1d", header_of("BYE", "type", 0, "needs the fixed header")),
        ("a type of the other direction", b"\x07", Misbehaved::WrongDirection("SUBSCRIBED").into()),
        ("a seq that is implied", b"\x10\x00", header("seq", implied)),
        ("an ack that is implied", b"\x20\x00", header("ack_seq", implied)),
        ("a window that is implied", b"\x40\x00", header("window", implied)),
        ("an overlong varint", b"\x10\x81\x00", header("seq", "is an invalid varint")),
        ("a seq of 33 bits", b"\x10\x80\x80\x80\x80\x10", header("seq", too_large)),
        ("an ack of 33 bits", b"\x20\x80\x80\x80\x80\x10", header("ack_seq", too_large)),
        ("a window of 17 bits", b"\x40\x80\x80\x04", header("window", too_large)),
        (
            "an endless varint",
            b"\x10\x80\x80\x80\x80\x80\x80\x80\x80\x80\x80",
            header("seq", "is an invalid varint"),
        ),
        ("a length of 17 bits", b"\x00\x80\x80\x04", too_long(65_536, PAYLOAD_BYTES_MAX)),
        ("a length before WELCOME", b"\x00\x81\x84\x01", too_long(16_897, 16_896)),
    ] {
        assert_eq!(step(bytes, true), Err(rejection), "{what}");
        if bytes.len() > 1 {
            let len = bytes.len();
            assert_eq!(step(&bytes[..len - 1], true), Ok(Step::Partial(len)), "{what}");
        }
    }
    assert_eq!(step(b"", true), Ok(Step::Partial(2)));
    assert_eq!(step(b"M", true), Ok(Step::Partial(16)));
    assert_eq!(step(b"\x01", false), Err(Malformed::Magic.into()));
}

/// Each case: what the rejection says after the name of the frame type, frame type, direction, payload.
#[test]
fn invalid_payloads_are_rejected_by_field_and_offset() {
    use Direction::{ToClient, ToNode};
    let hello = |rest: &[u8]| [&[0, 10][..], &[0; 16], rest].concat();
    let delivery = |flags, rest: &[u8]| [&[1, flags, 1, 5, 1, 9][..], rest].concat();
    let protocol = document("reference/protocol.md").replace([',', ':'], " ");
    for (what, frame_type, direction, payload) in [
        ("field number at byte 1: the payload ends within it", FrameType::Data, ToNode, &b"\x00"[..]),
        ("field flags at byte 0: unknown value 64", FrameType::Data, ToNode, b"\x41\x01\x01a"),
        ("field topic at byte 2: not UTF-8", FrameType::Data, ToNode, b"\x00\x01\x01\xff\x00"),
        ("field topic at byte 2: the payload ends within it", FrameType::Data, ToNode, b"\x00\x01\x03ab"),
        (
            "field topic at byte 2: 256 exceeds the limit of 255",
            FrameType::Data,
            ToNode,
            b"\x00\x01\x80\x02a",
        ),
        (
            "field topic at byte 2: 18446744073709551615 exceeds the limit of 255",
            FrameType::Data,
            ToNode,
            b"\x00\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        ),
        ("field generation at byte 4: the payload ends within it", FrameType::Data, ToNode, b"\x01\x01\x01a"),
        (
            "field time to live at byte 4: 4398046511104 exceeds the limit of 4294967295000",
            FrameType::Data,
            ToNode,
            b"\x02\x01\x01a\x80\x80\x80\x80\x80\x80\x01x",
        ),
        ("field keys at byte 4: must not be empty", FrameType::Data, ToNode, b"\x04\x01\x01*\x00"),
        (
            "field keys at byte 7: the payload ends within it",
            FrameType::Data,
            ToNode,
            b"\x04\x01\x01*\x02\x01a",
        ),
        ("field keys at byte 5: not UTF-8", FrameType::Data, ToNode, b"\x04\x01\x01*\x01\x01\xff"),
        ("field keys at byte 4: 65 exceeds the limit of 64", FrameType::Data, ToNode, b"\x04\x01\x01*\x41"),
        (
            "field keys at byte 5: 129 exceeds the limit of 128",
            FrameType::Data,
            ToNode,
            b"\x04\x01\x01*\x01\x81\x01",
        ),
        (
            "field keys at byte 13: the number of the last key exceeds 64 bits",
            FrameType::Data,
            ToNode,
            b"\x04\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01*\x02\x01a\x01b",
        ),
        (
            "field distance at byte 4: must be at least 1 and at most the offset",
            FrameType::Data,
            ToClient,
            b"\x01\x00\x01\x05\x00",
        ),
        (
            "field distance at byte 4: must be at least 1 and at most the offset",
            FrameType::Data,
            ToClient,
            b"\x01\x00\x01\x05\x06",
        ),
        (
            "field channel at byte 0: 4294967296 exceeds the limit of 4294967295",
            FrameType::Data,
            ToClient,
            b"\x80\x80\x80\x80\x10\x00\x01\x05\x01",
        ),
        ("field channel at byte 0: invalid varint", FrameType::Data, ToClient, b"\x81\x00\x00\x01\x05\x01"),
        ("field flags at byte 1: unknown value 224", FrameType::Data, ToClient, b"\x01\xff\x01\x01\x05\x01"),
        (
            "field topic at byte 6: the payload ends within it",
            FrameType::Data,
            ToClient,
            b"\x01\x02\x01\x05\x01\x09",
        ),
        ("field topic at byte 6: not UTF-8", FrameType::Data, ToClient, b"\x01\x02\x01\x05\x01\x09\x01\xff"),
        (
            "field body at byte 6: 65025 exceeds the limit of 65024",
            FrameType::Data,
            ToClient,
            &[&b"\x01\x00\x01\x05\x01\x09"[..], &[0; 65_025]].concat(),
        ),
        (
            "field time at byte 5: the payload ends within it",
            FrameType::Data,
            ToClient,
            b"\x01\x00\x01\x05\x01",
        ),
        ("field sender at byte 6: must not be empty", FrameType::Data, ToClient, &delivery(4, b"\x00")),
        ("field sender at byte 6: not UTF-8", FrameType::Data, ToClient, &delivery(4, b"\x01\xff")),
        (
            "field sender at byte 6: 129 exceeds the limit of 128",
            FrameType::Data,
            ToClient,
            &delivery(4, b"\x81\x01"),
        ),
        (
            "field headers at byte 6: must be one or more pairs of strings",
            FrameType::Data,
            ToClient,
            &delivery(8, b"\x00"),
        ),
        (
            "field headers at byte 6: must be one or more pairs of strings",
            FrameType::Data,
            ToClient,
            &delivery(8, b"\x05\x01a\x01b\x00"),
        ),
        (
            "field body at byte 10: 65022 exceeds the limit of 65021",
            FrameType::Data,
            ToClient,
            &delivery(8, &[&b"\x03\x01a\x00"[..], &[0; 65_022]].concat()),
        ),
        (
            "field headers at byte 4: the payload ends within it",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x04\x01a\x01",
        ),
        (
            "field headers at byte 4: 4097 exceeds the limit of 4096",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x81\x20",
        ),
        (
            "field headers at byte 4: must be one or more pairs of strings",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x00",
        ),
        (
            "field headers at byte 4: must be one or more pairs of strings",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x02\x01a\x01b",
        ),
        (
            "field headers at byte 4: must be one or more pairs of strings",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x03\x01a\x01b",
        ),
        (
            "field headers at byte 4: must be one or more pairs of strings",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x03\x01\xff\x00",
        ),
        (
            "field headers at byte 4: must be one or more pairs of strings",
            FrameType::Data,
            ToNode,
            b"\x08\x01\x01a\x04\x01a\x80\x00",
        ),
        (
            "field producer at byte 2: the payload ends within it",
            FrameType::Hello,
            ToNode,
            b"\x00\x0a\x01\x02\x03",
        ),
        ("field agent at byte 18: 65 exceeds the limit of 64", FrameType::Hello, ToNode, &hello(&[65])),
        ("field system at byte 19: the payload ends within it", FrameType::Hello, ToNode, &hello(&[0])),
        ("field system at byte 19: unknown value 3", FrameType::Hello, ToNode, &hello(&[0, 3])),
        (
            "field position at byte 21: the payload ends within it",
            FrameType::Hello,
            ToNode,
            &hello(&[0, 2, 7]),
        ),
        (
            "the fields end at byte 20, the payload at byte 22",
            FrameType::Hello,
            ToNode,
            &hello(&[0, 0, 7, 8]),
        ),
        (
            "field window unit at byte 1: unknown value 3",
            FrameType::Welcome,
            ToClient,
            b"\x00\x03\x01\x01\x01\x01\x01",
        ),
        (
            "field window unit at byte 1: unknown value 16",
            FrameType::Welcome,
            ToClient,
            b"\x00\x10\x01\x01\x01\x01\x01",
        ),
        (
            "field flags at byte 6: the payload ends within it",
            FrameType::Welcome,
            ToClient,
            b"\x00\x0a\x01\x01\x01\x01",
        ),
        ("field start at byte 12: unknown value 9", FrameType::Subscribe, ToNode, b"\x01\x0aalarm.fire\x09"),
        (
            "field position at byte 5: the payload ends within it",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01a\x02\x01",
        ),
        (
            "field cursors at byte 4: the payload ends within it",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x04",
        ),
        (
            "field partition at byte 9: the payload ends within it",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x04\x02\x00\x01\x05\x00",
        ),
        (
            "field partition at byte 5: 4294967296 exceeds the limit of 4294967295",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x04\x01\x80\x80\x80\x80\x10\x01\x05",
        ),
        (
            "field cursors at byte 4: must be sorted by partition, each partition once",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x04\x02\x07\x01\x05\x00\x07\x01\x06\x00",
        ),
        (
            "field cursors at byte 4: must be sorted by partition, each partition once",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x04\x02\x07\x01\x05\x00\x06\x01\x05\x00",
        ),
        (
            "field cursors at byte 4: 257 exceeds the limit of 256",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x04\x81\x02",
        ),
        (
            "field group at byte 4: 65 exceeds the limit of 64",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x05\x41",
        ),
        ("field start at byte 3: unknown value 8", FrameType::Subscribe, ToNode, b"\x01\x01*\x08"),
        (
            "field replay at byte 4: the payload ends within it",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06",
        ),
        ("field replay at byte 4: unknown value 3", FrameType::Subscribe, ToNode, b"\x01\x01*\x06\x03\x00"),
        (
            "field time at byte 5: invalid varint",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06\x01\x80\x00\x00",
        ),
        (
            "field count at byte 5: must be at least 1",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06\x02\x00\x00",
        ),
        (
            "field count at byte 5: 1001 exceeds the limit of 1000",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06\x02\xe9\x07\x00",
        ),
        (
            "field cursors at byte 5: the payload ends within it",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06\x00",
        ),
        (
            "field cursors at byte 5: must be sorted by partition, each partition once",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06\x00\x02\x07\x01\x05\x00\x07\x01\x05\x09",
        ),
        (
            "field replay_to at byte 9: the payload ends within it",
            FrameType::Subscribe,
            ToNode,
            b"\x01\x01*\x06\x00\x01\x00\x01\x05",
        ),
        (
            "field head at byte 7: the payload ends within it",
            FrameType::Subscribed,
            ToClient,
            b"\x01\x01\x05\x00\x00\x01\x01",
        ),
        (
            "field count at byte 9: the payload ends within it",
            FrameType::Subscribed,
            ToClient,
            b"\x01\x01\x05\x00\x00\x01\x01\x01\x01",
        ),
        (
            "field parts at byte 1: must be sorted by partition, each partition once",
            FrameType::Subscribed,
            ToClient,
            b"\x01\x02\x05\x00\x00\x01\x01\x01\x01\x00\x06\x00\x00\x01\x01\x01\x01\x00",
        ),
        (
            "field flags at byte 4: unknown value 4",
            FrameType::Subscribed,
            ToClient,
            b"\x01\x01\x05\x00\x04\x01\x01\x01\x01\x00",
        ),
        (
            "field parts at byte 1: 257 exceeds the limit of 256",
            FrameType::Subscribed,
            ToClient,
            b"\x01\x81\x02",
        ),
        ("field subscription at byte 0: the payload ends within it", FrameType::Unsubscribe, ToNode, b""),
        ("the fields end at byte 1, the payload at byte 2", FrameType::Unsubscribe, ToNode, b"\x01\x00"),
        (
            "field to at byte 3: must be greater than from",
            FrameType::Gap,
            ToClient,
            b"\x01\x01\x05\x01\x05\x01",
        ),
        (
            "field to at byte 3: must be greater than from",
            FrameType::Gap,
            ToClient,
            b"\x01\x02\x01\x01\x05\x01",
        ),
        ("field reason at byte 5: unknown value 0", FrameType::Gap, ToClient, b"\x01\x01\x05\x01\x06\x00"),
        ("field reason at byte 5: unknown value 7", FrameType::Gap, ToClient, b"\x01\x01\x05\x01\x06\x07"),
        (
            "field through at byte 6: must be greater than the offset of to",
            FrameType::Gap,
            ToClient,
            b"\x01\x01\x05\x01\x06\x06\x06",
        ),
        ("field outcome at byte 2: unknown value 2", FrameType::Error, ToClient, b"\x01\x01\x02\x00"),
        (
            "field code at byte 1: 65536 exceeds the limit of 65535",
            FrameType::Error,
            ToClient,
            b"\x01\x80\x80\x04\x00\x00",
        ),
        (
            "field addresses at byte 3: 9 exceeds the limit of 8",
            FrameType::GoAway,
            ToClient,
            b"\x01\x00\x00\x09",
        ),
        (
            "field addresses at byte 4: 129 exceeds the limit of 128",
            FrameType::GoAway,
            ToClient,
            b"\x01\x00\x00\x01\x81\x01",
        ),
        (
            "field retry after at byte 1: 4294967296 exceeds the limit of 4294967295",
            FrameType::Reject,
            ToClient,
            b"\x01\x80\x80\x80\x80\x10\x00\x00",
        ),
        ("field detail at byte 1: 201 exceeds the limit of 200", FrameType::Bye, ToNode, b"\x00\xc9\x01"),
        ("field results at byte 1: must not be empty", FrameType::Results, ToClient, b"\x01\x00"),
        ("field outcome at byte 2: unknown value 3", FrameType::Results, ToClient, b"\x01\x01\x03\x00"),
        (
            "field position at byte 5: the payload ends within it",
            FrameType::Results,
            ToClient,
            b"\x01\x01\x00\x07\x01",
        ),
        ("field results at byte 1: 65 exceeds the limit of 64", FrameType::Results, ToClient, b"\x01\x41"),
        ("field receipts at byte 0: must not be empty", FrameType::Receipts, ToClient, b"\x00"),
        (
            "field count at byte 2: must be at least 1",
            FrameType::Receipts,
            ToClient,
            b"\x01\x01\x00\x00\x01\x01\x01",
        ),
        (
            "field receipts at byte 0: 257 exceeds the limit of 256",
            FrameType::Receipts,
            ToClient,
            b"\x81\x02",
        ),
    ] {
        let header =
            Header { frame_type, seq: Seq(1), ack_seq: Seq(0), window: 1, len: payload.len() as u16 };
        let what = format!("{}: {what}", frame_type.label());
        let fixed = [&header.to_bytes()[..], payload].concat();
        let rejection = decoder(direction, false).step(&fixed).unwrap_err();
        assert_eq!((rejection.to_string(), rejection.close_code()), (what, CloseCode::BadPayload));
        let Rejection::Malformed(Malformed::Payload(invalid)) = rejection else { panic!("{rejection}") };
        let is_documented = invalid.field == "end" || protocol.contains(&format!(" {} ", invalid.field));
        assert!(is_documented, "reference/protocol.md has no field {:?}", invalid.field);
        if frame_type.has_compact_form() {
            let compact = [&reference::compact_header(&header, &ZEROS)[..], payload].concat();
            assert_eq!(decoder(direction, true).step(&compact), Err(rejection));
        }
    }
}

/// A list with its count; its items have the partitions 0, 1, 2 and so on.
fn ascending_partitions(count: u16, before: &[u8], after: &[u8]) -> Vec<u8> {
    let varint = |n: u16| if n < 128 { vec![n as u8] } else { vec![n as u8 | 128, (n >> 7) as u8] };
    let item = |partition| [before, &varint(partition), after].concat();
    varint(count).into_iter().chain((0..count).flat_map(item)).collect()
}

/// Shows that the too long lists above are rejected because of their length.
#[test]
fn lists_of_maximum_length_are_accepted() {
    use Direction::{ToClient, ToNode};
    for (frame_type, direction, payload) in [
        (FrameType::Data, ToNode, [&b"\x04\x01\x01*\x40"[..], &[0; 64]].concat()),
        (
            FrameType::Subscribe,
            ToNode,
            [&b"\x01\x01*\x04"[..], &ascending_partitions(256, b"", b"\x01\x05\x00")].concat(),
        ),
        (FrameType::Subscribe, ToNode, b"\x01\x01*\x04\x00".to_vec()),
        (
            FrameType::Subscribe,
            ToNode,
            [&b"\x01\x01*\x06\x02\xe8\x07"[..], &ascending_partitions(256, b"", b"\x01\x05\x09")].concat(),
        ),
        // The rules for headers are checked later, so that the node can refuse the publish and keep the
        // session.
        (FrameType::Data, ToNode, [&b"\x08\x01\x01a\x80\x20"[..], &[0; 4096]].concat()),
        (
            FrameType::Subscribed,
            ToClient,
            [&b"\x01"[..], &ascending_partitions(256, b"\x05", b"\x00\x01\x01\x01\x01\x00")].concat(),
        ),
        (FrameType::Results, ToClient, [&b"\x01\x40"[..], &[1; 128]].concat()),
        (FrameType::Receipts, ToClient, [&b"\x80\x02"[..], &[1; 256 * 6]].concat()),
    ] {
        let len = payload.len() as u16;
        let header = Header { frame_type, seq: Seq(1), ack_seq: Seq(0), window: 1, len };
        let bytes = [&header.to_bytes()[..], &payload].concat();
        let Ok(Step::Frame(frame, _)) = decoder(direction, false).step(&bytes) else { panic!("{bytes:?}") };
        let mut again = Vec::new();
        frame.payload.encode(Seq(1), Seq(0), 1, &mut again);
        assert_eq!(again, bytes);
    }
}

/// The limit only applies towards the node.
#[test]
fn payload_before_welcome_is_limited_to_the_longest_hello() {
    let hello = b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\x42\x00";
    let longer = b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\x42\x01";
    let early = Decoder::new(Direction::ToNode);
    assert_eq!(early.step(hello), Ok(Step::Partial(16_912)));
    assert_eq!(
        early.step(longer),
        Err(Malformed::TooLong { frame: "HELLO", len: 16_897, len_max: 16_896 }.into())
    );
    assert_eq!(decoder(Direction::ToNode, false).step(longer), Ok(Step::Partial(16_913)));
    let longest = b"MB\x01\x00\0\0\0\0\0\0\0\0\0\0\xff\xff";
    assert_eq!(decoder(Direction::ToNode, false).step(longest), Ok(Step::Partial(16 + 65_535)));
    assert_eq!(Decoder::new(Direction::ToClient).step(longest), Ok(Step::Partial(16 + 65_535)));
}
