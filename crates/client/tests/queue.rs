//! The publish queue: limits, reconnects, deadlines, times to live; several keys; receipts.

use crate::support::{ClientFrame, Rig, TOPIC, at, config, stored};
use multibeam_client::{
    Config, ErrorCode, Outcome, PartitionId, Publish, PublishError, Receipt, TemplateError, TopicError,
};
use multibeam_wire::{self as wire, Features, KeyResult, Payload, Position, Refusal, Seq};
use std::time::Duration;

/// Number, key count and time to live of each publish received on this connection.
fn sent(rig: &Rig) -> Vec<(u64, usize, Option<u64>)> {
    let publish = |received: &ClientFrame| match received {
        ClientFrame::Publish { number, keys, ttl_ms, .. } => Some((*number, keys.len(), *ttl_ms)),
        _ => None,
    };
    rig.received.iter().filter_map(|(_, _, received)| publish(received)).collect()
}

fn to_users(count: usize) -> Publish {
    Publish::to_each("user.*.msg", (0..count).map(|user| user.to_string()), "hello")
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn publishes_queued_while_disconnected_are_sent_in_order() {
    let mut rig = Rig::new(config());
    for _ in 0..300 {
        rig.publish(b"x");
    }
    assert_eq!(rig.accepted.len(), 300);
    rig.open();
    rig.welcome();
    let numbers: Vec<_> = sent(&rig).iter().map(|sent| sent.0).collect();
    assert_eq!(numbers, (1..=256).collect::<Vec<_>>(), "as many as the deduplication window");
    rig.reopen();
    let ack = rig.node.acks(256);
    rig.input(&ack);
    assert_eq!(rig.publishes()[..2], [(1, Some(1)), (2, Some(1))]);
    assert_eq!(rig.publishes().last(), Some(&(300, None)));
}

#[test]
fn full_queue_returns_message_or_delays_publish() {
    for by_bytes in [false, true] {
        let limits = if by_bytes {
            Config { publish_queue_bytes_max: 65_535, ..config() }
        } else {
            Config { publish_queue_messages_max: 2, ..config() }
        };
        let body = vec![0; if by_bytes { 30_000 } else { 1 }];
        let mut rig = Rig::new(limits);
        let held = [rig.publish(&body), rig.publish(&body)];
        let publish = Publish::to(TOPIC, body.clone()).ttl(SECOND);
        let full = rig.session.reserve(publish.clone()).unwrap_err();
        assert_eq!((&full.publish, full.messages), (&publish, 2));
        assert!(full.is_not_stored());
        assert!(full.is_retryable());
        let waits = rig.publish(&body);
        assert_eq!(rig.accepted, held);
        rig.open();
        rig.welcome();
        let ack = rig.node.acks(1);
        rig.input(&ack);
        assert_eq!(rig.accepted.last(), Some(&waits));
        // The waiting publish has taken the free slot.
        assert!(rig.session.reserve(Publish::to(TOPIC, body)).is_err());
        let ack = rig.node.acks(3);
        rig.input(&ack);
        assert_eq!(rig.outcomes, [(held[0], stored()), (held[1], stored()), (waits, stored())]);
        assert!(rig.session.reserve(publish).is_ok());
    }
}

/// A small publish does not overtake a large one that waits for capacity.
#[test]
fn waiting_publishes_are_accepted_in_order() {
    let mut rig = Rig::new(Config { publish_queue_bytes_max: 65_535, ..config() });
    rig.publish(&[0; 30_000]);
    let (large, small) = (rig.publish(&[0; 60_000]), rig.publish(b"x"));
    assert_eq!(rig.accepted.len(), 1);
    assert!(rig.session.reserve(Publish::to(TOPIC, "x")).is_err());
    rig.session.cancel_publish(large);
    rig.pump();
    assert_eq!(rig.accepted.last(), Some(&small));
}

#[test]
fn publish_ends_at_its_own_deadline() {
    let mut rig = Rig::new(Config { publish_deadline: None, publish_queue_messages_max: 3, ..config() });
    let long = rig.publish_with(Publish::to(TOPIC, "long").deadline(10 * SECOND));
    let short = rig.publish_with(Publish::to(TOPIC, "short").deadline(SECOND));
    let never = rig.publish(b"never");
    let waiting = rig.publish_with(Publish::to(TOPIC, "waiting").deadline(2 * SECOND));
    assert_eq!(rig.accepted.len(), 3);
    rig.advance(999);
    assert_eq!(rig.outcomes, []);
    rig.advance(1);
    assert_eq!(rig.outcomes, [(short, Err(PublishError::TimedOut))]);
    assert_eq!(rig.accepted.last(), Some(&waiting), "the expired publish made room");
    rig.open();
    rig.welcome();
    rig.advance(9_000);
    assert_eq!(
        rig.outcomes[1..],
        [(waiting, Err(PublishError::Unknown)), (long, Err(PublishError::Unknown))]
    );
    assert!(!PublishError::Unknown.is_not_stored());
    assert!(PublishError::TimedOut.is_not_stored());
    rig.reopen();
    assert_eq!(rig.publishes(), [(2, Some(1))], "ended publishes are not resent");
    let ack = rig.node.acks(1);
    rig.input(&ack);
    assert_eq!(rig.outcome(never), Some(stored()));
}

#[test]
fn limit_in_flight_counts_numbers_not_frames() {
    let mut rig = Rig::connected(config());
    for _ in 0..5 {
        rig.publish_with(to_users(60));
    }
    assert_eq!(sent(&rig).len(), 4, "240 numbers, and 300 would be too many");
    rig.publish(b"later");
    assert_eq!(sent(&rig).len(), 4, "later publishes don't overtake");
    let ack = rig.node.acks(1);
    rig.input(&ack);
    assert_eq!(sent(&rig)[4..], [(241, 60, None), (301, 0, None)]);
    // The limit counts from the first unanswered number, even if later ones are answered.
    let mut rig = Rig::connected(config());
    for _ in 0..4 {
        rig.publish_with(to_users(64));
    }
    for seq in 2..=4 {
        let refusal = Refusal::new(Seq(seq), ErrorCode::TopicsMax, Outcome::NotStored);
        let bytes = rig.node.frame(&Payload::Error(refusal));
        rig.input(&bytes);
    }
    rig.publish(b"x");
    assert_eq!(sent(&rig).len(), 4);
    let ack = rig.node.acks(4);
    rig.input(&ack);
    assert_eq!(sent(&rig).len(), 5);
}

/// A publish that ended at its deadline counts until the node has answered it.
#[test]
fn numbers_of_expired_publish_count_until_answered() {
    let mut rig = Rig::connected(Config { publish_in_flight_max: 4, ..config() });
    rig.publish_with(to_users(3).deadline(SECOND));
    rig.advance(1_000);
    assert_eq!(rig.outcomes.len(), 1);
    rig.publish_with(to_users(2));
    assert_eq!(sent(&rig).len(), 1);
    let ack = rig.node.acks(1);
    rig.input(&ack);
    assert_eq!(sent(&rig)[1..], [(4, 2, None)]);
    // They also stop counting when the connection is lost.
    rig.advance(4_999);
    rig.publish_with(to_users(3));
    rig.advance(1);
    assert_eq!(sent(&rig).len(), 2);
    rig.reopen();
    assert_eq!(sent(&rig), [(6, 3, None)]);
}

#[test]
fn numbers_of_expired_publish_not_yet_resent_are_free_at_once() {
    let mut rig = Rig::connected(Config { publish_in_flight_max: 4, ..config() });
    rig.publish(&[0; 900]);
    let many = Publish::to_each("user.*.msg", ["1", "2", "3"], [0; 900]).deadline(2 * SECOND);
    rig.publish_with(many);
    rig.node.window = 1;
    rig.reopen();
    assert_eq!(sent(&rig), [(1, 0, None)], "the other does not fit into the window");
    rig.advance(2_000);
    assert_eq!(rig.outcomes.len(), 1);
    let ack = rig.node.acks(1);
    rig.input(&ack);
    rig.publish_with(to_users(3));
    assert_eq!(sent(&rig)[1..], [(5, 3, None)]);
}

#[test]
fn publish_with_more_keys_than_limit_is_sent_alone() {
    let mut rig = Rig::connected(Config { publish_in_flight_max: 2, ..config() });
    rig.publish_with(to_users(5));
    rig.publish(b"x");
    assert_eq!(sent(&rig).len(), 1);
    let ack = rig.node.acks(1);
    rig.input(&ack);
    for _ in 0..2 {
        rig.publish(b"x");
    }
    assert_eq!(sent(&rig)[1..], [(6, 0, None), (7, 0, None)]);
}

#[test]
fn invalid_publish_is_rejected_before_it_is_queued() {
    let mut rig = Rig::new(config());
    let key = "k".repeat(129);
    let len = wire::limits::MESSAGE_BYTES_MAX + 1;
    for (publish, error) in [
        (Publish::to("a..b", "x"), PublishError::Topic(TopicError::EmptySegment)),
        (Publish::to("a.*", "x"), PublishError::Topic(TopicError::BadCharacter)),
        (Publish::to_each("a.b", ["1"], "x"), PublishError::Template(TemplateError::Wildcard)),
        (Publish::to_each("a.*", ["1", "2.3"], "x"), PublishError::Template(TemplateError::Key)),
        (Publish::to_each("a.*", [""; 0], "x"), PublishError::KeyCount { count: 0 }),
        (to_users(65), PublishError::KeyCount { count: 65 }),
        (Publish::to_each("a.*", [key], "x"), PublishError::KeyTooLong { len: 129 }),
        (Publish::to("a", vec![0; len]), PublishError::BodyTooLong { len, len_max: len - 1 }),
    ] {
        assert!(error.is_not_stored());
        assert!(!error.is_retryable());
        assert_eq!(rig.session.publish(publish, 0), Err(error));
    }
    assert_eq!(rig.session.next_deadline_ms(), Some(0), "nothing is queued");
}

#[test]
fn publish_with_all_fields_at_maximum_fits_into_frame() {
    let keys: Vec<_> = (0..64).map(|number| format!("{number:0>128}")).collect();
    let template = format!("{}.*", "t".repeat(126));
    let body = vec![7; 65_024 - 1 - 64 * 130];
    let mut rig = Rig::connected(Config { window_bytes: 1 << 20, ..config() });
    rig.publish_with(Publish::to_each(template, keys, body).ttl(SECOND * 4_000_000));
    rig.publish_with(Publish::to("t".repeat(255), vec![7; 65_024]).ttl(SECOND * 4_000_000));
    rig.reopen();
    assert_eq!(sent(&rig).len(), 2);
}

#[test]
fn message_that_exceeds_the_queue_is_sent_in_pieces() {
    let mut rig = Rig::connected(Config { publish_queue_bytes_max: 70_000, ..config() });
    rig.publish_with(Publish::to("a", vec![7; 100_000]));
    rig.reopen();
    let piece =
        |(.., frame): &(_, _, ClientFrame)| if let ClientFrame::Body(bytes) = frame { *bytes } else { 0 };
    assert_eq!(rig.received.iter().map(piece).sum::<usize>(), 100_000);
    assert_eq!(sent(&rig).len(), 1);
}

fn receipt(seq: u32, count: u32, partition: u32, offset: u64) -> wire::Receipt {
    wire::Receipt { seq: Seq(seq), count, partition, position: Position::new(1, offset), replicas: 2 }
}

fn expected(partition: u32, offset: u64) -> Receipt {
    Receipt { partition: PartitionId(partition), position: Position::new(1, offset), replicas: 2 }
}

#[test]
fn publish_with_keys_ends_with_a_result_for_each_key() {
    let stored = |offset| KeyResult::Stored { partition: 5, position: at(offset), replicas: 2 };
    let refused = |outcome| KeyResult::Refused { code: ErrorCode::TopicsMax as u16, outcome };
    let mut rig = Rig::connected(config());
    let mut outcome = |results: &[KeyResult]| {
        let publish_id = rig.publish_with(to_users(2));
        let seq = rig.node.ack.0 + 1;
        let bytes = rig.node.acks_keys(seq, seq, results);
        rig.input(&bytes);
        rig.outcome(publish_id).unwrap()
    };
    assert_eq!(outcome(&[stored(2), stored(1)]).unwrap().receipts, [expected(5, 2), expected(5, 1)]);
    let PublishError::Keys(some) = outcome(&[stored(3), refused(Outcome::NotStored)]).unwrap_err() else {
        panic!("an error for each key")
    };
    assert_eq!(some.results[0], Ok(expected(5, 3)));
    assert_eq!(some.results[1].as_ref().unwrap_err().code, Some(ErrorCode::TopicsMax));
    assert!(!some.is_not_stored());
    assert!(some.is_retryable());
    let sentence = some.to_string();
    assert!(sentence.starts_with("the message was not stored for 1 of 2 keys; first error: "), "{sentence}");
    assert!(
        outcome(&[refused(Outcome::NotStored), refused(Outcome::NotStored)]).unwrap_err().is_not_stored()
    );
    assert!(!outcome(&[refused(Outcome::Unknown), refused(Outcome::NotStored)]).unwrap_err().is_not_stored());
    // A faulty node: the results do not fit the keys, or there are none.
    assert_eq!(outcome(&[stored(4)]), Err(PublishError::Unknown));
    let publish_id = rig.publish_with(to_users(2));
    let ack = rig.node.acks(rig.node.ack.0 + 1);
    rig.input(&ack);
    assert_eq!(rig.outcome(publish_id), Some(Err(PublishError::Unknown)));
}

#[test]
fn receipt_for_unsent_frame_ends_connection() {
    let far_below = receipt(1 << 31 | 2, (1 << 31) - 2, 0, 1);
    for bad in [receipt(2, 1, 0, 1), receipt(1, 2, 0, 1), receipt(1, u32::MAX, 0, 1), far_below] {
        let mut rig = Rig::connected(config());
        rig.publish(b"1");
        let bytes = rig.node.acks_with(1, &[bad]);
        rig.input(&bytes);
        assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(304)), "{bad:?}");
        assert_eq!(rig.outcomes, []);
    }
}

#[test]
fn receipts_are_ignored_unless_requested() {
    for asked in [true, false] {
        let mut rig = Rig::connected(Config { receipts: asked, ..config() });
        let ClientFrame::Hello { features, .. } = rig.received[0].2 else { panic!("HELLO") };
        assert_eq!(features.has(Features::RECEIPTS), asked);
        let publish_id = rig.publish(b"1");
        let bytes = rig.node.acks_with(1, &[receipt(1, 1, 5, 41)]);
        rig.input(&bytes);
        assert_eq!(rig.outcome(publish_id).unwrap().unwrap().receipts.len(), usize::from(asked));
    }
}
