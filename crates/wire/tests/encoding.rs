//! The encoder panics on frames that a decoder would reject: both enforce the same limits.

use multibeam_wire::limits::{
    ADDRESS_BYTES_MAX, ADDRESSES_MAX, AGENT_BYTES_MAX, BODY_BYTES_MAX, DETAIL_BYTES_MAX,
    HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, HELLO_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX,
    PARTS_MAX, PAYLOAD_BYTES_MAX, RECEIPT_RANGES_MAX, RECENT_MAX, SENDER_BYTES_MAX, TOKEN_BYTES_MAX,
    TOPIC_BYTES_MAX,
};
use multibeam_wire::{
    Addresses, Bye, ChannelId, CloseCode, Cursor, Cursors, Delivery, ErrorCode, Features, Gap, GapReason,
    GoAway, Headers, HeadersError, Hello, KeyResult, Keys, Metadata, Offset, Outcome, Part, Parts, Payload,
    Position, ProducerId, Publish, Receipt, Receipts, Refusal, Reject, Replay, Results, Seq, Start,
    Subscribe, Subscribed, SubscriptionId, SystemStart,
};
use std::panic::catch_unwind;

fn payload_bytes(payload: &Payload<'_>) -> usize {
    payload.encode(Seq(0), Seq(0), 0, &mut Vec::new())
}

fn encodes(payload: Payload<'_>) -> bool {
    catch_unwind(|| payload_bytes(&payload)).is_ok()
}

const POSITION: Position = Position::new(1, 5);

fn publish_to_keys<'a>(number: u64, keys: &'a [&'a str], body: &'a [u8]) -> Publish<'a> {
    Publish { keys: Keys::new(keys), ..Publish::new(number, "user.*.msg", body) }
}

fn delivers(offset: u64, prev: u64, topic: Option<&str>, body: &[u8]) -> bool {
    let (position, prev) = (Position::new(1, offset), Offset(prev));
    encodes(Payload::Delivery(Delivery {
        channel: ChannelId(1),
        position,
        prev,
        skipped: false,
        topic,
        metadata: Metadata::default(),
        body,
    }))
}

fn subscribes_after_each(partitions: &[u32]) -> bool {
    let cursor = |partition: &u32| Cursor { partition: *partition, position: POSITION, replay_to: None };
    let cursors: Vec<_> = partitions.iter().map(cursor).collect();
    let start = Start::AfterEach(Cursors::new(&cursors));
    encodes(Payload::Subscribe(Subscribe {
        subscription: SubscriptionId(1),
        topic: ">",
        start,
        presence: true,
    }))
}

fn begins(partitions: &[u32]) -> bool {
    let part = |partition: &u32| Part {
        channel: ChannelId(1),
        partition: *partition,
        from: POSITION,
        head: POSITION,
        count: 0,
        gap: false,
        waits: false,
    };
    let parts: Vec<_> = partitions.iter().map(part).collect();
    encodes(Payload::Subscribed(Subscribed { subscription: SubscriptionId(1), parts: Parts::new(&parts) }))
}

#[test]
fn number_and_length_of_keys_are_limited() {
    let (longest, longer) = ("x".repeat(KEY_BYTES_MAX), "x".repeat(KEY_BYTES_MAX + 1));
    let publishes = |keys: &[&str]| encodes(Payload::Publish(publish_to_keys(1, keys, b"")));
    assert!(publishes(&[longest.as_str(); KEYS_MAX]));
    assert!(!publishes(&["x"; KEYS_MAX + 1]));
    assert!(!publishes(&[&longer]));
}

#[test]
fn last_number_of_a_publish_fits_64_bits() {
    let publishes = |number, keys: &[&str]| encodes(Payload::Publish(publish_to_keys(number, keys, b"")));
    assert!(publishes(u64::MAX, &["x"]));
    assert!(publishes(u64::MAX - 1, &["x", "y"]));
    assert!(!publishes(u64::MAX, &["x", "y"]));
}

#[test]
fn publish_takes_one_number_per_message() {
    let numbers = |keys: &[&str]| publish_to_keys(7, keys, b"").numbers();
    assert_eq!((numbers(&[]), numbers(&["x"]), numbers(&["x", "y", "x"])), (1, 1, 3));
}

#[test]
fn keys_and_body_share_the_payload_limit() {
    let key = "x".repeat(KEY_BYTES_MAX);
    let keys = [key.as_str(); KEYS_MAX];
    let body_bytes_max = PAYLOAD_BYTES_MAX - publish_to_keys(1, &keys, b"").payload_bytes();
    assert!(body_bytes_max < BODY_BYTES_MAX);
    let body = vec![7; body_bytes_max + 1];
    let fitting = publish_to_keys(1, &keys, &body[..body_bytes_max]);
    assert_eq!(fitting.payload_bytes(), PAYLOAD_BYTES_MAX);
    assert_eq!(payload_bytes(&Payload::Publish(fitting)), PAYLOAD_BYTES_MAX);
    let longer = publish_to_keys(1, &keys, &body);
    assert_eq!(longer.payload_bytes(), PAYLOAD_BYTES_MAX + 1);
    assert!(!encodes(Payload::Publish(longer)));
}

#[test]
fn fields_of_a_delivery_are_limited() {
    let (longest, longer) = ("x".repeat(TOPIC_BYTES_MAX), "x".repeat(TOPIC_BYTES_MAX + 1));
    let body = vec![7; BODY_BYTES_MAX + 1];
    assert!(delivers(5, 4, Some(&longest), &body[..BODY_BYTES_MAX]));
    assert!(!delivers(5, 4, Some(&longer), b""));
    assert!(!delivers(5, 4, None, &body));
    assert!(!delivers(5, 5, None, b""));
    assert!(!delivers(5, 6, None, b""));
}

/// Encoded headers of exactly `bytes` bytes, which is more than 131.
fn headers_of(bytes: usize) -> Vec<u8> {
    let mut encoded = Vec::new();
    Headers::encode([("a", "x".repeat(bytes - 4).as_str())], &mut encoded);
    encoded
}

#[test]
fn sender_and_headers_of_a_delivery_are_limited() {
    let topic = "x".repeat(TOPIC_BYTES_MAX);
    let fits = |sender_bytes, headers_bytes, body_bytes| {
        let (sender, headers) = ("x".repeat(sender_bytes), headers_of(headers_bytes));
        let headers = Headers::from_encoded(&headers);
        encodes(Payload::Delivery(Delivery {
            channel: ChannelId(u32::MAX),
            position: Position::new(u64::MAX, u64::MAX),
            prev: Offset(0),
            skipped: true,
            topic: Some(&topic),
            metadata: Metadata { time_ms: u64::MAX, sender: Some(&sender), headers, is_last_value: true },
            body: &vec![7; body_bytes],
        }))
    };
    let body_bytes_max = BODY_BYTES_MAX - HEADERS_BYTES_MAX;
    assert!(fits(SENDER_BYTES_MAX, HEADERS_BYTES_MAX, body_bytes_max));
    assert!(!fits(1, HEADERS_BYTES_MAX, body_bytes_max + 1));
    assert!(!fits(1, HEADERS_BYTES_MAX + 1, 0));
    assert!(!fits(0, 200, 0));
    assert!(!fits(SENDER_BYTES_MAX + 1, 200, 0));
}

#[test]
fn headers_of_a_publish_are_checked_against_each_rule() {
    let check =
        |names: &[&str]| Headers::encode(names.iter().map(|name| (*name, "")), &mut Vec::new()).check();
    let longer = "x".repeat(HEADER_NAME_BYTES_MAX + 1);
    assert_eq!(check(&[]), Ok(()));
    assert_eq!(check(&["a", "A", "!~", "a$", &longer[1..]]), Ok(()));
    for name in ["", "a b", "a\n", "\x7f", "größe", &longer] {
        assert_eq!(check(&["a", name]), Err(HeadersError::NameInvalid), "{name:?}");
    }
    assert_eq!(check(&["$qos"]), Err(HeadersError::NameReserved));
    assert_eq!(check(&["a", "b", "a"]), Err(HeadersError::NameRepeated));
    let many: Vec<_> = (1..=HEADERS_MAX + 1).map(|bytes| &longer[..bytes]).collect();
    assert_eq!((check(&many[1..]), check(&many)), (Ok(()), Err(HeadersError::TooMany)));
    let check_length = |bytes| Headers::from_encoded(&headers_of(bytes)).check();
    assert_eq!(check_length(HEADERS_BYTES_MAX), Ok(()));
    assert_eq!(check_length(HEADERS_BYTES_MAX + 1), Err(HeadersError::TooLong(HEADERS_BYTES_MAX + 1)));
}

#[test]
fn count_of_recent_messages_is_limited() {
    let subscribes = |count| {
        let start = Start::Replay(Replay::Recent(count), Cursors::new(&[]));
        encodes(Payload::Subscribe(Subscribe {
            subscription: SubscriptionId(1),
            topic: "a",
            start,
            presence: true,
        }))
    };
    assert!(subscribes(1));
    assert!(subscribes(RECENT_MAX));
    assert!(!subscribes(0));
    assert!(!subscribes(RECENT_MAX + 1));
}

#[test]
fn cursors_are_sorted_and_unique() {
    assert!(subscribes_after_each(&[]));
    assert!(subscribes_after_each(&[7]));
    assert!(subscribes_after_each(&[6, 7]));
    assert!(!subscribes_after_each(&[7, 7]));
    assert!(!subscribes_after_each(&[7, 6]));
    let many: Vec<u32> = (0..=PARTS_MAX as u32).collect();
    assert!(subscribes_after_each(&many[1..]));
    assert!(!subscribes_after_each(&many));
}

#[test]
fn parts_are_sorted_and_unique() {
    assert!(begins(&[]));
    assert!(begins(&[7]));
    assert!(begins(&[6, 7]));
    assert!(!begins(&[7, 7]));
    assert!(!begins(&[7, 6]));
    let many: Vec<u32> = (0..=PARTS_MAX as u32).collect();
    assert!(begins(&many[1..]));
    assert!(!begins(&many));
}

#[test]
fn gap_is_not_empty() {
    let gap = |to| {
        Payload::Gap(Gap {
            channel: ChannelId(1),
            from: POSITION,
            to,
            reason: GapReason::Expired,
            through: None,
        })
    };
    assert!(encodes(gap(Position::new(1, 6))));
    assert!(encodes(gap(Position::new(2, 0))));
    assert!(!encodes(gap(POSITION)));
    assert!(!encodes(gap(Position::new(1, 4))));
}

#[test]
fn other_strings_and_lists_are_limited() {
    let text = "x".repeat(DETAIL_BYTES_MAX + 1);
    let bye = |bytes| Payload::Bye(Bye { code: 0, detail: &text[..bytes] });
    assert!(encodes(bye(DETAIL_BYTES_MAX)));
    assert!(!encodes(bye(DETAIL_BYTES_MAX + 1)));
    let token = "x".repeat(TOKEN_BYTES_MAX);
    assert!(encodes(Payload::Token(&token)));
    assert!(!encodes(Payload::Token(&format!("{token}x"))));
    let hello = |bytes| {
        Payload::Hello(Hello {
            features: Features(u64::MAX),
            window_unit_log2: u64::MAX,
            producer: ProducerId(u128::MAX),
            agent: &text[..bytes],
            system: SystemStart::After(Position::new(u64::MAX, u64::MAX)),
            token: &token,
        })
    };
    assert!(payload_bytes(&hello(AGENT_BYTES_MAX)) <= HELLO_BYTES_MAX);
    assert!(!encodes(hello(AGENT_BYTES_MAX + 1)));
    let goes_away = |addresses: &[&str]| {
        let addresses = Addresses::new(addresses);
        encodes(Payload::GoAway(GoAway { reason: 1, deadline_ms: 1, retry_after_ms: 1, addresses }))
    };
    assert!(goes_away(&[&text[..ADDRESS_BYTES_MAX]; ADDRESSES_MAX]));
    assert!(!goes_away(&[""; ADDRESSES_MAX + 1]));
    assert!(!goes_away(&[&text[..ADDRESS_BYTES_MAX + 1]]));
    let rejects = |addresses: &[&str]| {
        let addresses = Addresses::new(addresses);
        encodes(Payload::Reject(Reject { code: 400, retry_after_ms: 1, addresses, detail: "" }))
    };
    assert!(rejects(&[]));
    assert!(rejects(&[""; ADDRESSES_MAX]));
    assert!(!rejects(&[""; ADDRESSES_MAX + 1]));
    let receipt = Receipt { seq: Seq(1), count: 1, partition: 1, position: POSITION, replicas: 1 };
    let tells = |receipts: &[Receipt]| encodes(Payload::Receipts(Receipts::new(receipts)));
    assert!(tells(&[receipt; RECEIPT_RANGES_MAX]));
    assert!(!tells(&[receipt; RECEIPT_RANGES_MAX + 1]));
    assert!(!tells(&[]));
    assert!(!tells(&[Receipt { count: 0, ..receipt }]));
    let result = KeyResult::Refused { code: 1, outcome: Outcome::Unknown };
    let ends = |results: &[KeyResult]| encodes(Payload::Results(Results::new(Seq(1), results)));
    assert!(ends(&[result; KEYS_MAX]));
    assert!(!ends(&[]));
    assert!(!ends(&[result; KEYS_MAX + 1]));
}

/// Also to a peer that has not sent HELLO.
#[test]
fn description_of_each_code_fits_a_frame_before_hello() {
    for code in CloseCode::ALL {
        assert!(payload_bytes(&Payload::bye(*code)) <= HELLO_BYTES_MAX);
    }
    for code in ErrorCode::ALL {
        let refusal = Refusal::new(Seq(1), *code, Outcome::NotStored);
        assert!(payload_bytes(&Payload::Error(refusal)) <= HELLO_BYTES_MAX);
    }
}
