//! Compares the tables of `docs/reference/protocol.md` and `docs/internals/cluster.md` with the code, and
//! decodes their examples.

use crate::drawn;
use crate::notation::{Reader, hex, parse_hex};
use multibeam_wire::link::LinkFrameType;
use multibeam_wire::{
    Cursors, Direction, Features, FrameType, GapReason, GoAwayReason, HEADER_BYTES, MAGIC, Payload, Position,
    Replay, Seq, Start, Subscribe, SubscriptionId, flow, limits,
};
use std::collections::BTreeSet;

const PROTOCOL: &str = "reference/protocol.md";
const LINKS: &str = "internals/cluster.md";

pub(crate) fn document(name: &str) -> String {
    std::fs::read_to_string(format!("{}/../../docs/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn cells(line: &str) -> Vec<String> {
    line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
}

/// The given columns of the first table in `section` that starts with them.
fn table(columns: &[&str], section: &str) -> Vec<Vec<String>> {
    table_of(PROTOCOL, columns, section)
}

fn table_of(document_name: &str, columns: &[&str], section: &str) -> Vec<Vec<String>> {
    let document = document(document_name);
    let head = format!("\n## {section}\n");
    let section = document.split(&head).nth(1).unwrap_or_else(|| panic!("no section {section:?}"));
    let section = section.split("\n## ").next().unwrap();
    let has_columns = |line: &str| {
        let head = cells(&line.to_lowercase());
        line.starts_with('|')
            && head.into_iter().take(columns.len()).eq(columns.iter().map(|it| it.to_lowercase()))
    };
    let mut lines = section.lines().skip_while(|line| !has_columns(line));
    assert!(lines.next().is_some(), "no table with the columns {columns:?} in {head:?}");
    lines
        .skip(1)
        .take_while(|line| line.starts_with('|'))
        .map(|line| cells(line)[..columns.len()].to_vec())
        .collect()
}

fn yes_or_no(is: bool) -> String {
    if is { "yes" } else { "no" }.to_owned()
}

#[test]
fn frame_types_match() {
    let from = |frame_type| {
        let travels = |direction| drawn::types(direction).contains(&frame_type);
        match (travels(Direction::ToNode), travels(Direction::ToClient)) {
            (true, true) => "both",
            (true, false) => "client",
            (false, true) => "node",
            (false, false) => "none",
        }
    };
    let row = |t: &FrameType| {
        let (sequenced, compact) = (yes_or_no(t.sequenced()), yes_or_no(t.has_compact_form()));
        vec![(*t as u8).to_string(), t.label().to_owned(), sequenced, compact, from(*t).to_owned()]
    };
    let expected: Vec<_> = FrameType::ALL.iter().map(row).collect();
    assert_eq!(table(&["type", "name", "sequenced", "compact", "from"], "Frame types"), expected);
}

#[test]
fn link_frame_types_match() {
    let row =
        |t: &LinkFrameType| vec![(*t as u8).to_string(), t.label().to_owned(), yes_or_no(t.sequenced())];
    let expected: Vec<_> = LinkFrameType::ALL.iter().map(row).collect();
    assert_eq!(table_of(LINKS, &["type", "name", "sequenced"], "Frame types"), expected);
}

#[test]
fn features_match() {
    let row = |(feature, name): &(Features, &str)| vec![feature.0.to_string(), (*name).to_owned()];
    let expected: Vec<_> = Features::ALL.iter().map(row).collect();
    assert_eq!(table(&["bit value", "name"], "Features"), expected);
}

#[test]
fn gap_reasons_match() {
    let row = |reason: &GapReason| vec![reason.number().to_string(), reason.label().to_owned()];
    let expected: Vec<_> = GapReason::ALL.iter().map(row).collect();
    assert_eq!(table(&["reason", "name"], "Deliveries and gaps"), expected);
}

fn encoded(start: Start<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let subscribe = Subscribe { subscription: SubscriptionId(1), topic: "", start, presence: true };
    Payload::Subscribe(subscribe).encode(Seq(0), Seq(0), 0, &mut bytes);
    // After the subscription id and the length of the empty topic.
    bytes.split_off(HEADER_BYTES + 2)
}

#[test]
fn replays_match() {
    let row = |(replay, name): (Replay, &str)| {
        vec![encoded(Start::Replay(replay, Cursors::new(&[])))[1].to_string(), name.to_owned()]
    };
    let expected = [(Replay::Values, "values"), (Replay::Since(0), "since"), (Replay::Recent(1), "recent")];
    assert_eq!(table(&["replay", "name"], "Replays"), expected.map(row));
}

#[test]
fn subscription_starts_match() {
    let row = |(start, name): (Start<'_>, &str)| vec![encoded(start)[0].to_string(), name.to_owned()];
    let expected = [
        (Start::New, "new"),
        (Start::Last, "last"),
        (Start::After(Position::default()), "after a position"),
        (Start::First, "first"),
        (Start::AfterEach(Cursors::new(&[])), "after a position in each partition"),
        (Start::Group(""), "group"),
        (Start::Replay(Replay::Values, Cursors::new(&[])), "replay"),
        (Start::UnorderedGroup(""), "unordered group"),
    ];
    assert_eq!(table(&["start", "name"], "Deliveries and gaps"), expected.map(row));
}

/// Numbers in the text, outside of the tables.
#[test]
fn numbers_in_the_text_match() {
    let (window, keys, early) = (limits::DEDUP_WINDOW, limits::KEYS_MAX, limits::EARLY_CREDIT_BYTES);
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let document = words(&document(PROTOCOL));
    for text in [
        format!("SUBSCRIBED for subscription {} after WELCOME", SubscriptionId::SYSTEM.0),
        format!("remembers the last {window} numbers of each producer"),
        format!("at most {window} unanswered numbers"),
        format!("{window} publishes, or {} of {keys} keys", window / keys),
        format!("has 1 to {} segments", limits::TOPIC_SEGMENTS_MAX),
        format!("uses {HEADER_BYTES} bytes of the receiver's window"),
        format!("up to {},{:03} bytes of them", early / 1000, early % 1000),
    ] {
        assert!(document.contains(&text), "{text:?} is missing in reference/protocol.md");
    }
}

#[test]
fn goaway_reasons_match() {
    let row = |reason: &GoAwayReason| vec![(*reason as u16).to_string(), reason.label().to_owned()];
    let expected: Vec<_> = GoAwayReason::ALL.iter().map(row).collect();
    assert_eq!(table(&["GOAWAY reason", "name"], "Redirects and retries"), expected);
}

#[test]
fn limits_match() {
    let expected = [
        ("payload of a frame", limits::PAYLOAD_BYTES_MAX),
        ("body of a message", limits::MESSAGE_BYTES_MAX),
        ("body and headers in one DATA; piece in BODY", limits::BODY_BYTES_MAX),
        ("headers of a message", limits::HEADERS_BYTES_MAX),
        ("headers of a publish (count)", limits::HEADERS_MAX),
        ("name of a header", limits::HEADER_NAME_BYTES_MAX),
        ("sender", limits::SENDER_BYTES_MAX),
        ("recent messages of a partition (count)", limits::RECENT_MAX as usize),
        ("topic name, filter or template", limits::TOPIC_BYTES_MAX),
        ("key", limits::KEY_BYTES_MAX),
        ("idempotency key", limits::IDEMPOTENCY_KEY_BYTES_MAX),
        ("keys in a publish (count)", limits::KEYS_MAX),
        ("cursors or parts in one frame (count)", limits::PARTS_MAX),
        ("partitions of a filter (count)", limits::PARTITIONS_MAX),
        ("name of a group", limits::GROUP_BYTES_MAX),
        ("payload of HELLO", limits::HELLO_BYTES_MAX),
        ("token", limits::TOKEN_BYTES_MAX),
        ("topics in an AUTHORIZED (count)", limits::TOKEN_TOPICS_MAX),
        ("topic in an AUTHORIZED", limits::TOKEN_TOPIC_BYTES_MAX),
        ("agent", limits::AGENT_BYTES_MAX),
        ("detail", limits::DETAIL_BYTES_MAX),
        ("address", limits::ADDRESS_BYTES_MAX),
        ("addresses in a GOAWAY or REJECT (count)", limits::ADDRESSES_MAX),
        ("receipts in a RECEIPTS (count)", limits::RECEIPT_RANGES_MAX),
    ];
    let of_links = [
        ("payload before LINK_WELCOME", limits::LINK_HELLO_BYTES_MAX),
        ("part of a message", limits::LINK_PART_BYTES_MAX),
        ("voters (count)", limits::VOTERS_MAX),
    ];
    let row = |&(what, limit): &(&str, usize)| vec![what.to_owned(), limit.to_string()];
    for (document, limits) in [(PROTOCOL, &expected[..]), (LINKS, &of_links)] {
        let rows: Vec<_> = limits.iter().map(row).collect();
        assert_eq!(table_of(document, &["what", "at most"], "Payloads"), rows);
    }
}

#[test]
fn every_payload_is_described() {
    let has_word = |text: &str, label: &str| text.split([' ', ',']).any(|word| word == label);
    let protocol = document(PROTOCOL);
    let (_, payloads) = protocol.split_once("\n## Payloads\n").unwrap();
    let lines = payloads.lines().take_while(|line| !line.starts_with("## "));
    let headings: Vec<_> = lines.filter(|line| line.starts_with("### ")).collect();
    for label in FrameType::ALL.iter().map(|frame_type| frame_type.label()) {
        assert!(headings.iter().any(|heading| has_word(heading, label)), "{label}");
    }
    let rows = table_of(LINKS, &["frame"], "Payloads");
    for label in LinkFrameType::ALL.iter().map(|frame_type| frame_type.label()) {
        assert!(rows.iter().any(|row| has_word(&row[0], label)), "{label}");
    }
}

#[test]
fn header_layout_matches() {
    let offsets: Vec<_> = table(&["offset"], "Header").into_iter().map(|mut row| row.remove(0)).collect();
    assert_eq!(offsets, ["0", "2", "3", "4", "8", "12", "14"]);
    let document = document(PROTOCOL);
    assert!(document.contains(&format!("starts with a header of {HEADER_BYTES} bytes")));
    assert!(document.contains(&format!("`{MAGIC:#X}`").replace("0X", "0x")));
}

/// A code block with frames.
struct Example {
    document: &'static str,
    /// Line number in the document.
    at: usize,
    stream: String,
    lines: Vec<String>,
}

fn examples(name: &'static str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut is_inside = false;
    for (index, line) in document(name).lines().enumerate() {
        if let Some(stream) = line.strip_prefix("```frames ") {
            let stream = stream.to_owned();
            examples.push(Example { document: name, at: index + 1, stream, lines: Vec::new() });
            is_inside = true;
        } else if line.starts_with("```") {
            is_inside = false;
        } else if is_inside {
            examples.last_mut().unwrap().lines.push(line.to_owned());
        }
    }
    examples
}

/// Decodes a block: lines of bytes, then a line that starts with `=` and describes the frame. Returns the
/// names of the frame types.
fn check(example: &Example) -> Vec<&'static str> {
    let mut reader = Reader::new(&example.stream);
    let (mut bytes, mut labels, mut last_seq) = (Vec::new(), Vec::new(), None);
    for (index, line) in example.lines.iter().enumerate() {
        let at = format!("line {} of {}", example.at + 1 + index, example.document);
        let Some(expected) = line.strip_prefix('=') else {
            bytes.extend(parse_hex(line.split('#').next().unwrap()));
            continue;
        };
        let (found, used) = reader.next(&bytes).unwrap_or_else(|rejection| panic!("{at}: {rejection}"));
        assert_eq!(found.line, expected.trim(), "{at}");
        assert_eq!(hex(&found.again), hex(&bytes[..used]), "{at}: wrong encoding, expected the left side");
        bytes.drain(..used);
        labels.push(found.label);
        if let Some(header) = found.header {
            let last = last_seq
                .replace(header.seq)
                .unwrap_or(Seq(header.seq.0 - u32::from(header.frame_type.sequenced())));
            flow::in_order(last, &header).unwrap_or_else(|broken| panic!("{at}: {broken}"));
        }
    }
    assert!(bytes.is_empty(), "block at line {}: no description of {}", example.at, hex(&bytes));
    labels
}

#[test]
fn examples_decode_to_their_description() {
    let examples: Vec<_> = [PROTOCOL, LINKS].into_iter().flat_map(examples).collect();
    let labels: BTreeSet<_> = examples.iter().flat_map(check).collect();
    let expected: Vec<_> = FrameType::ALL.iter().map(|frame_type| frame_type.label()).collect();
    for label in expected.iter().chain(&["LINK_HELLO", "LINK_WELCOME"]) {
        assert!(labels.contains(label), "no example of a {label}");
    }
    let lines: Vec<_> = examples.iter().flat_map(|example| &example.lines).collect();
    for field in [
        "key=",
        "system=none",
        "system=after",
        "cursor=",
        "topic=\"alarm.*\"",
        "refused=",
        "ttl_ms=",
        "retry_of=",
        "receipt=",
        "skipped=yes",
        "gap=yes",
        "waits=yes",
        "sender=",
        "header=",
        "last_value=yes",
        "start=values",
        "start=since",
        "start=recent",
        "replay to",
    ] {
        assert!(lines.iter().any(|line| line.contains(field)), "no example with {field}");
    }
    assert!(examples.iter().any(|example| example.stream.ends_with(" compact")), "no compact example");
}

#[test]
#[should_panic(expected = "the fields end at byte 0, the payload at byte 1")]
fn example_with_surplus_bytes_is_detected() {
    let lines =
        vec!["4D42 01 01 00000000 00000000 0000 0001 FF".into(), "= HEARTBEAT seq 0 ack 0 window 0".into()];
    check(&Example { document: "", at: 0, stream: "to-node".into(), lines });
}

#[test]
#[should_panic(expected = "no description of")]
fn example_with_undescribed_bytes_is_detected() {
    let lines = vec!["01 00 # HEARTBEAT".into()];
    check(&Example { document: "", at: 0, stream: "to-node compact".into(), lines });
}
