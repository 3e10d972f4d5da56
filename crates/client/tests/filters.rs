//! Filters: positions are checked and resumed separately in each partition.

use crate::support;
use crate::support::{ClientFrame, Rig, after, after_each, at, config, filter_channel};
use multibeam_client::{Event, FilterError, GapReason, Part, PartitionId, Start, SubscribeError};
use multibeam_wire::limits::EARLY_CREDIT_BYTES;
use multibeam_wire::{CloseCode, Gap, HEADER_BYTES, Header, Payload, Position, Seq, SubscriptionId};

const FILTER: &str = "alarm.>";

/// A subscription to [`FILTER`] that begins in partition 1 at offset 10 and in partition 2 at offset 20.
fn filter(rig: &mut Rig, start: Start) -> SubscriptionId {
    let id = rig.subscribe_to(FILTER, start);
    begin(rig, id, &[(1, 10), (2, 20)]);
    assert!(matches!(rig.next(id), Some(Event::Subscribed { parts }) if parts.len() == 2));
    id
}

fn begin(rig: &mut Rig, id: SubscriptionId, froms: &[(u32, u64)]) {
    let parts: Vec<_> = froms.iter().map(|&(partition, from)| rig.node.part(partition, from, from)).collect();
    let bytes = rig.node.subscribed_to(id, &parts);
    rig.input(&bytes);
}

fn deliver(rig: &mut Rig, partition: u32, topic: &str, offset: u64, prev: u64) {
    let bytes = rig.node.delivery_of(filter_channel(partition), topic, offset, prev);
    rig.input(&bytes);
}

#[track_caller]
fn assert_closed_with(rig: &Rig, code: CloseCode) {
    assert!(rig.closing);
    assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(code as u16)));
}

#[test]
fn subscribed_event_has_start_and_replay_count_of_each_partition() {
    let mut rig = Rig::connected(config());
    let id = rig.subscribe_to(FILTER, Start::First);
    assert_eq!(rig.starts(), [Start::First]);
    let gone = multibeam_wire::Part { gap: true, count: 3, ..rig.node.part(2, 4, 9) };
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 7, 7), gone]);
    rig.input(&bytes);
    let part = |partition, from, head, replay_count, gap| Part {
        partition: PartitionId(partition),
        from: at(from),
        head: at(head),
        replay_count,
        gap,
    };
    let parts = vec![part(1, 7, 7, 0, false), part(2, 4, 9, 3, true)];
    assert_eq!(rig.next(id), Some(Event::Subscribed { parts }));
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(1, 7), (2, 4)])));
}

#[test]
fn gaps_and_duplicates_are_found_in_each_partition() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    deliver(&mut rig, 2, "alarm.fire.north", 21, 20);
    deliver(&mut rig, 1, "alarm.fire", 11, 10);
    // A gap in partition 1, and a duplicate in partition 2.
    deliver(&mut rig, 1, "alarm.water", 14, 13);
    deliver(&mut rig, 2, "alarm.fire", 21, 20);
    let topics: Vec<_> =
        (0..2).map(|_| rig.message(id)).map(|it| (it.topic.to_string(), it.partition.0)).collect();
    assert_eq!(topics, [("alarm.fire.north".to_owned(), 2), ("alarm.fire".to_owned(), 1)]);
    let gap = Event::Gap { partition: PartitionId(1), from: at(11), to: at(13), reason: GapReason::Silent };
    assert_eq!(rig.next(id), Some(gap));
    assert_eq!(rig.message(id).position, at(14));
    assert_eq!(rig.next(id), None);
    let stats = rig.session.stats();
    assert_eq!((stats.silent_gaps, stats.duplicates_dropped, stats.messages), (1, 1, 3));
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(1, 14), (2, 21)])));
    rig.advance(500);
    assert_eq!(rig.node.acked_by_client, Seq(4), "one acknowledgement for all channels");
}

#[test]
fn reported_gap_moves_cursor_of_its_partition_only() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    let gap = multibeam_wire::Gap {
        channel: filter_channel(2),
        from: at(20),
        to: at(25),
        reason: multibeam_wire::GapReason::Expired,
    };
    let bytes = rig.node.frame(&multibeam_wire::Payload::Gap(gap));
    rig.input(&bytes);
    deliver(&mut rig, 2, "alarm.a", 26, 25);
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    let reason = GapReason::Reported(multibeam_wire::GapReason::Expired);
    let gap = Event::Gap { partition: PartitionId(2), from: at(20), to: at(25), reason };
    assert_eq!(rig.next(id), Some(gap));
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(1, 10), (2, 25)])));
    assert_eq!((rig.message(id).position, rig.message(id).position), (at(26), at(11)));
    assert_eq!(rig.session.stats().silent_gaps, 0);
}

#[test]
fn reconnect_resumes_in_every_known_partition() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    deliver(&mut rig, 2, "alarm.a", 21, 20);
    rig.reopen();
    assert_eq!(rig.starts(), [Start::After(after_each(&[(1, 10), (2, 21)]))]);
    begin(&mut rig, id, &[(1, 10), (2, 21)]);
    deliver(&mut rig, 1, "alarm.b", 11, 10);
    assert_eq!((rig.message(id).position, rig.message(id).position), (at(21), at(11)));
    assert_eq!(rig.next(id), None, "the Subscribed event is not repeated");
}

#[test]
fn partitions_are_replaced_by_those_of_new_connection() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    rig.reopen();
    // The filter no longer covers partition 1, but partition 3.
    begin(&mut rig, id, &[(2, 20), (3, 5)]);
    deliver(&mut rig, 3, "alarm.c", 6, 5);
    assert_eq!(rig.message(id).position, at(11));
    assert!(matches!(rig.next(id), Some(Event::Subscribed { parts }) if parts[0].partition.0 == 3));
    assert_eq!(rig.message(id).position, at(6));
    assert_eq!(rig.session.stats().silent_gaps, 0);
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(2, 20), (3, 6)])));
    rig.reopen();
    assert_eq!(rig.starts(), [Start::After(after_each(&[(2, 20), (3, 6)]))]);
}

#[test]
fn subscription_begins_later_in_partitions_out_of_reach() {
    let mut rig = Rig::connected(config());
    let id = rig.subscribe_to(FILTER, Start::New);
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 10, 10), rig.node.waiting_part(2)]);
    rig.input(&bytes);
    let partitions = vec![PartitionId(2)];
    assert_eq!(rig.next(id), Some(Event::Unreachable { partitions }));
    assert!(matches!(rig.next(id), Some(Event::Subscribed { parts }) if parts.len() == 1));
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    begin(&mut rig, id, &[(1, 11), (2, 20)]);
    deliver(&mut rig, 2, "alarm.b", 21, 20);
    assert_eq!(rig.message(id).position, at(11));
    let begun = rig.next(id);
    assert!(
        matches!(&begun, Some(Event::Subscribed { parts }) if parts.len() == 1 && parts[0].from == at(20)),
        "{begun:?}"
    );
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(1, 11), (2, 20)])));
    assert_eq!(rig.message(id).position, at(21));
    assert_eq!(rig.session.stats().silent_gaps, 0);
}

/// The next node can reach the partition, but knows no cursor there, and sends everything.
#[test]
fn subscription_to_new_messages_gets_no_old_ones_from_a_partition_that_was_out_of_reach() {
    let mut rig = Rig::connected(config());
    let id = rig.subscribe_to(FILTER, Start::New);
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 10, 10), rig.node.waiting_part(2)]);
    rig.input(&bytes);
    rig.reopen();
    assert_eq!(rig.starts(), [Start::After(after_each(&[(1, 10)]))]);
    let all = multibeam_wire::Part { from: Default::default(), ..rig.node.part(2, 0, 20) };
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 10, 10), all]);
    rig.input(&bytes);
    deliver(&mut rig, 2, "alarm.old", 20, 0);
    deliver(&mut rig, 2, "alarm.new", 21, 20);
    let events: Vec<_> = std::iter::from_fn(|| rig.next(id)).collect();
    let [
        Event::Unreachable { .. },
        Event::Subscribed { .. },
        Event::Subscribed { parts },
        Event::Message(new),
    ] = &events[..]
    else {
        panic!("{events:?}")
    };
    assert_eq!((parts[0].from, parts[0].replay_count), (at(20), 0));
    assert_eq!((new.position, rig.session.stats().duplicates_dropped), (at(21), 0));
}

/// The topics of partition 2 have moved to partition 3, which the node reaches only later.
#[test]
fn subscription_to_new_messages_misses_nothing_of_an_added_partition_that_was_out_of_reach() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    rig.reopen();
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 10, 10), rig.node.waiting_part(3)]);
    rig.input(&bytes);
    let from = Position::default();
    let all = multibeam_wire::Part { from, ..rig.node.part(3, 0, 1) };
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 10, 10), all]);
    rig.input(&bytes);
    let reason = multibeam_wire::GapReason::Generation;
    let bytes = rig.node.frame(&Payload::Gap(Gap { channel: filter_channel(3), from, to: at(0), reason }));
    rig.input(&bytes);
    deliver(&mut rig, 3, "alarm.moved", 1, 0);
    assert!(matches!(rig.next(id), Some(Event::Unreachable { .. })));
    assert!(matches!(rig.next(id), Some(Event::Subscribed { .. })));
    let reason = GapReason::Reported(reason);
    assert_eq!(rig.next(id), Some(Event::Gap { partition: PartitionId(3), from, to: at(0), reason }));
    assert_eq!(rig.message(id).position, at(1));
}

#[test]
fn cursor_stays_while_its_partition_is_out_of_reach() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    rig.reopen();
    let bytes = rig.node.subscribed_to(id, &[rig.node.part(1, 10, 10), rig.node.waiting_part(2)]);
    rig.input(&bytes);
    assert_eq!(rig.next(id), Some(Event::Unreachable { partitions: vec![PartitionId(2)] }));
    rig.reopen();
    assert_eq!(rig.starts(), [Start::After(after_each(&[(1, 10), (2, 20)]))]);
    begin(&mut rig, id, &[(1, 10), (2, 20)]);
    assert!(matches!(rig.next(id), Some(Event::Subscribed { parts }) if parts.len() == 1));
    deliver(&mut rig, 2, "alarm.a", 21, 20);
    assert_eq!(rig.message(id).position, at(21));
}

/// Its metadata is older: the subscription goes on in partition 2 at the next node.
#[test]
fn cursor_of_a_partition_that_a_stale_node_does_not_know_stays() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    deliver(&mut rig, 2, "alarm.a", 21, 20);
    rig.node.generation = 0;
    rig.reopen();
    rig.node.generation = 1;
    begin(&mut rig, id, &[(1, 10)]);
    assert_eq!(rig.message(id).position, at(21));
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(1, 10), (2, 21)])));
    rig.reopen();
    assert_eq!(rig.starts(), [Start::After(after_each(&[(1, 10), (2, 21)]))]);
}

/// Its metadata is older: partition 1 still belongs to the filter there.
#[test]
fn stale_node_repeats_no_message_of_a_former_partition() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    assert_eq!(rig.message(id).position, at(11));
    rig.node.generation = 2;
    rig.reopen();
    rig.node.generation = 1;
    begin(&mut rig, id, &[(2, 20)]);
    rig.reopen();
    begin(&mut rig, id, &[(1, 0), (2, 20)]);
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    deliver(&mut rig, 1, "alarm.a", 12, 11);
    assert_eq!(rig.message(id).position, at(12));
    assert_eq!(rig.session.stats().duplicates_dropped, 0, "the node could not know");
}

/// The message was queued before the application learns that the filter has another partition.
#[test]
fn message_of_a_former_partition_moves_the_cursor() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    rig.node.generation = 2;
    rig.reopen();
    rig.node.generation = 1;
    begin(&mut rig, id, &[(3, 30)]);
    assert_eq!(rig.message(id).position, at(11));
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(1, 11), (2, 20)])));
    assert!(matches!(rig.next(id), Some(Event::Subscribed { .. })));
    assert_eq!(rig.session.cursor(id), Some(&after_each(&[(3, 30)])));
    assert_eq!(rig.next(id), None);
    assert_eq!(rig.session.acked_cursor(id), Some(&after_each(&[(3, 30)])));
}

#[test]
fn gap_is_reported_if_node_begins_after_requested_cursor() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::After(after_each(&[(1, 7)])));
    deliver(&mut rig, 1, "alarm.a", 11, 10);
    deliver(&mut rig, 2, "alarm.a", 21, 20);
    let gap = Event::Gap { partition: PartitionId(1), from: at(7), to: at(10), reason: GapReason::Silent };
    assert_eq!(rig.next(id), Some(gap));
    assert_eq!((rig.message(id).position, rig.message(id).position), (at(11), at(21)));
}

#[test]
fn delivery_that_does_not_match_subscription_ends_connection() {
    for topic in ["news.fire", "alarm", "alarm..x"] {
        let mut rig = Rig::connected(config());
        filter(&mut rig, Start::New);
        deliver(&mut rig, 1, topic, 11, 10);
        assert_closed_with(&rig, CloseCode::BadPayload);
        assert_eq!(rig.session.stats().messages, 0);
    }
    // A delivery for a filter needs a topic; one for a topic must not have another.
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    let part = multibeam_wire::Part { channel: support::channel(id), ..rig.node.part(1, 10, 10) };
    let bytes = rig.node.subscribed_to(id, &[part]);
    rig.input(&bytes);
    let bytes = rig.node.delivery(id, 11, 10, b"x");
    rig.input(&bytes);
    assert_closed_with(&rig, CloseCode::BadPayload);
    let mut rig = Rig::connected(config());
    let id = rig.subscribe(Start::New);
    let bytes = rig.node.subscribed(id, 0, 0);
    rig.input(&bytes);
    let bytes = rig.node.delivery_of(support::channel(id), "a.c", 1, 0);
    rig.input(&bytes);
    assert_closed_with(&rig, CloseCode::BadPayload);
}

#[test]
fn subscribed_with_repeated_channel_or_surplus_partition_ends_connection() {
    // A repeated partition is rejected by the decoder, see the tests of the wire crate.
    let mut rig = Rig::connected(config());
    let id = rig.subscribe_to(FILTER, Start::New);
    let one = rig.node.part(1, 0, 0);
    let mut other = rig.node.part(2, 0, 0);
    other.channel = one.channel;
    let bytes = rig.node.subscribed_to(id, &[one, other]);
    rig.input(&bytes);
    assert_closed_with(&rig, CloseCode::BadPayload);
    let mut rig = Rig::connected(config());
    let id = rig.subscribe(Start::New);
    begin(&mut rig, id, &[(1, 0), (2, 0)]);
    assert_closed_with(&rig, CloseCode::BadPayload);
}

#[test]
fn channel_reassigned_to_dropped_subscription_delivers_nothing() {
    let mut rig = Rig::connected(config());
    let id = filter(&mut rig, Start::New);
    let dropped = rig.subscribe_to("alarm.*", Start::New);
    rig.session.unsubscribe(dropped, rig.now_ms);
    rig.pump();
    begin(&mut rig, dropped, &[(1, 50)]);
    deliver(&mut rig, 1, "alarm.x", 51, 50);
    assert_eq!(rig.next(id), None);
    assert!(!rig.closing);
    assert_eq!(rig.session.stats().silent_gaps, 0);
}

#[test]
fn invalid_filter_or_cursor_is_rejected_before_sending() {
    let mut rig = Rig::connected(config());
    let filter_cursor = Start::After(after_each(&[(1, 1)]));
    for (topic, start, error) in [
        ("alarm.>.x", Start::New, SubscribeError::Filter(FilterError::Wildcard)),
        ("alarm.*", Start::After(after(3)), SubscribeError::CursorMismatch),
        ("alarm.fire", filter_cursor, SubscribeError::CursorMismatch),
    ] {
        assert!(!error.is_retryable());
        assert_eq!(rig.session.subscribe(topic, start), Err(error), "{topic}");
    }
    rig.pump();
    assert_eq!(rig.starts(), []);
}

#[test]
fn subscriptions_beyond_the_early_credit_wait_for_welcome() {
    let mut rig = Rig::new(config());
    for _ in 0..200 {
        rig.subscribe(Start::New);
    }
    rig.open();
    let credit = |(_, header, _): &(u64, Header, ClientFrame)| {
        if header.frame_type.sequenced() { HEADER_BYTES + usize::from(header.len) } else { 0 }
    };
    let used: usize = rig.received.iter().map(credit).sum();
    assert!((EARLY_CREDIT_BYTES - 30..=EARLY_CREDIT_BYTES).contains(&used), "{used}");
    rig.welcome();
    assert_eq!(rig.starts().len(), 200);
}
