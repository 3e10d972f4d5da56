//! Golden frames and rejections, byte by byte. A changed line is a change of the protocol.
//!
//! A line of `goldens/frames.txt` is `name | stream | bytes | frame`; `notation.rs` describes the streams,
//! `rendering.rs` the frames. For a rejection, `! CLOSE_CODE error` replaces the frame. A stream that ends
//! with `rules SENT WINDOW IN_FLIGHT` has a valid frame that is checked against flow control: SENT is the
//! last sequence number that the receiver sent, WINDOW the bytes that it allows, IN_FLIGHT those in flight.

use crate::notation::{Reader, hex, parse_hex};
use multibeam_wire::link::LinkFrameType;
use multibeam_wire::{
    CloseClass, CloseCode, FrameType, GapReason, Incompatible, Payload, Rejection, Seq, Step, WindowUnit,
    flow,
};
use std::collections::BTreeSet;

const GOLDENS: &str = include_str!("goldens/frames.txt");

struct Golden<'a> {
    name: &'a str,
    stream: &'a str,
    bytes: Vec<u8>,
    expected: &'a str,
}

fn goldens() -> Vec<Golden<'static>> {
    parse(GOLDENS)
}

fn parse(text: &str) -> Vec<Golden<'_>> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines
        .map(|line| {
            let cells: Vec<_> = line.splitn(4, '|').map(str::trim).collect();
            let [name, stream, bytes, expected] = cells[..] else { panic!("not four cells: {line}") };
            Golden { name, stream, bytes: parse_hex(bytes), expected }
        })
        .collect()
}

/// Decodes the bytes: the frame as text and encoded again, or the rejection.
fn read(golden: &Golden<'_>) -> (String, Vec<u8>) {
    let (stream, rules) = match golden.stream.split_once(" rules ") {
        Some((stream, rules)) => (stream, Some(rules)),
        None => (golden.stream, None),
    };
    if let Some(rules) = rules {
        return (
            check_rules(stream, rules, &golden.bytes).map_or_else(rejected, |()| "! accepted".to_owned()),
            Vec::new(),
        );
    }
    match Reader::new(stream).next(&golden.bytes) {
        Ok((found, used)) => {
            assert_eq!(used, golden.bytes.len(), "{}: bytes after the frame", golden.name);
            (found.line, found.again)
        }
        Err(rejection) => (rejected(rejection), Vec::new()),
    }
}

fn rejected(rejection: Rejection) -> String {
    format!("! {} {rejection}", rejection.close_code().label())
}

/// Checks a valid frame against flow control and the limits of HELLO.
fn check_rules(stream: &str, rules: &str, bytes: &[u8]) -> Result<(), Rejection> {
    let Reader::Client { decoder, .. } = Reader::new(stream) else { panic!("rules of a link") };
    let numbers: Vec<u32> = rules.split(' ').map(|word| word.parse().unwrap()).collect();
    let after: Vec<&str> = stream.split(' ').skip_while(|word| *word != "after").collect();
    let [sent, window, in_flight] = numbers[..] else { panic!("not three numbers: {rules}") };
    let (seq, acked) = (Seq(after[1].parse().unwrap()), Seq(after[2].parse().unwrap()));
    let Step::Frame(frame, _) = decoder.step(bytes)? else { panic!("incomplete") };
    flow::in_order(seq, &frame.header)?;
    flow::newly_acked(acked, &frame.header, Seq(sent))?;
    if frame.header.frame_type == FrameType::Data {
        flow::within_window(window.into(), in_flight.into(), frame.header.len.into())?;
    }
    if let Payload::Hello(hello) = frame.payload
        && WindowUnit::from_number(hello.window_unit_log2).is_none()
    {
        return Err(Incompatible::WindowUnit(hello.window_unit_log2).into());
    }
    Ok(())
}

#[test]
fn golden_frames_decode_and_encode_as_listed() {
    let mut wrong = Vec::new();
    for golden in goldens() {
        let (found, again) = read(&golden);
        let is_frame = !golden.expected.starts_with('!');
        let bytes = if is_frame && again != golden.bytes { again } else { golden.bytes.clone() };
        if found != golden.expected || bytes != golden.bytes {
            wrong.push(format!("{} | {} | {} | {found}", golden.name, golden.stream, hex(&bytes)));
        }
    }
    assert!(wrong.is_empty(), "these lines differ, the present result is:\n{}\n", wrong.join("\n"));
}

/// A later version may accept what an earlier one has rejected, so this checks only the valid frames.
#[test]
fn fixtures_of_frames_keep_their_meaning() {
    for version in multibeam_fixtures::versions() {
        let text = multibeam_fixtures::read(&version.join("frames.txt"));
        for golden in parse(&text).iter().filter(|golden| !golden.expected.starts_with('!')) {
            let recorded = (golden.expected.to_owned(), golden.bytes.clone());
            assert_eq!(read(golden), recorded, "{} of {}", golden.name, version.display());
        }
    }
}

#[test]
fn names_are_unique() {
    let names: Vec<_> = goldens().iter().map(|golden| golden.name).collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
}

/// Frame types that occur in a stream with fixed or compact headers.
fn labels(stream: &str, is_compact: bool) -> BTreeSet<&'static str> {
    goldens()
        .iter()
        .filter(|golden| golden.stream.starts_with(stream) && !golden.expected.starts_with('!'))
        .filter(|golden| is_compact == (golden.bytes[0] != b'M'))
        .map(|golden| Reader::new(golden.stream).next(&golden.bytes).unwrap().0.label)
        .collect()
}

#[test]
fn every_frame_type_has_a_golden_in_each_form() {
    let fixed: BTreeSet<_> = labels("to-", false);
    assert_eq!(fixed, FrameType::ALL.iter().map(|t| t.label()).collect());
    let compact: BTreeSet<_> = labels("to-", true);
    let has_compact = FrameType::ALL.iter().filter(|frame_type| frame_type.has_compact_form());
    assert_eq!(compact, has_compact.map(|t| t.label()).collect());
    for stream in ["to-node", "to-client"] {
        assert!(labels(stream, false).contains("DATA"));
        assert!(labels(stream, true).contains("DATA"));
    }
    assert_eq!(labels("link ", false), LinkFrameType::ALL.iter().map(|t| t.label()).collect());
}

#[test]
fn every_optional_field_has_a_golden() {
    let lines: Vec<_> = goldens().iter().map(|golden| golden.expected).collect();
    let reasons = GapReason::ALL.iter().map(|reason| format!("GAP reason={}", reason.label()));
    let others = [
        "DATA retry_of=",
        "DATA ttl_ms=",
        "DATA key=",
        "DATA skipped=yes",
        "DATA time=1800000000000 topic=",
        "DATA sender=",
        "DATA header=",
        "DATA last_value=yes",
        "SUBSCRIBE start=values",
        "SUBSCRIBE start=since ",
        "SUBSCRIBE start=recent ",
        "SUBSCRIBE replay to ",
        "CURSORS replay to ",
        "HELLO system=none",
        "HELLO system=new",
        "HELLO system=after ",
        "SUBSCRIBE start=new",
        "SUBSCRIBE start=last",
        "SUBSCRIBE start=first",
        "SUBSCRIBE start=after ",
        "SUBSCRIBE start=after each cursor=",
        "SUBSCRIBED gap=yes",
        "SUBSCRIBED waits=yes",
        "RECEIPTS receipt=",
        "RESULTS stored=",
        "RESULTS refused=",
        "RESULTS unknown=",
        "ERROR outcome=not_stored",
        "ERROR outcome=unknown",
        "GOAWAY try=",
        "REJECT try=",
    ];
    for wanted in reasons.chain(others.map(str::to_owned)) {
        let (label, field) = wanted.split_once(' ').unwrap();
        let has = |line: &&str| line.starts_with(&format!("{label} ")) && line.contains(field);
        assert!(lines.iter().any(has), "no golden with {wanted}");
    }
    // Lists need a golden with more than one item.
    for twice in ["key=", "header=", "cursor=", "channel=", "receipt=", "try="] {
        assert!(lines.iter().any(|line| line.matches(twice).count() > 1), "no golden with two of {twice}");
    }
}

#[test]
fn every_rejection_has_a_golden() {
    let goldens = goldens();
    let rejections = goldens.iter().filter_map(|golden| golden.expected.strip_prefix("! "));
    let found: BTreeSet<_> = rejections.map(|rejection| rejection.split(' ').next().unwrap()).collect();
    // These depend on time or on the state of a session, not on bytes alone, or concern what precedes or
    // carries the frames.
    let of_no_frame = [
        CloseCode::BadProxyHeader,
        CloseCode::BadTls,
        CloseCode::BadUpgrade,
        CloseCode::BadWebSocket,
        CloseCode::BadMqtt,
        CloseCode::TlsRequired,
        CloseCode::TlsUnavailable,
        CloseCode::OriginRefused,
        CloseCode::HelloExpected,
        CloseCode::HelloTimeout,
        CloseCode::HelloTwice,
        CloseCode::HeartbeatTimeout,
        CloseCode::AckTimeout,
        CloseCode::StaleIncarnation,
        CloseCode::TooSlow,
        CloseCode::WrongCluster,
        CloseCode::FeatureMissing,
    ];
    let expected = CloseCode::ALL.iter().filter(|code| {
        let by_peer = match code.class() {
            CloseClass::Malformed | CloseClass::Incompatible | CloseClass::Misbehaved => true,
            CloseClass::Normal | CloseClass::Overloaded | CloseClass::Node | CloseClass::Token => false,
        };
        by_peer && !of_no_frame.contains(code)
    });
    assert_eq!(found, expected.map(|code| code.label()).collect());
}
