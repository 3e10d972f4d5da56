//! Filters: invalid filters, cursors and deliveries. The conformance scripts have the rest.

use crate::support;
use crate::support::{ClientFrame, Rig, after, after_each, config, filter_channel};
use multibeam_client::{Event, FilterError, Start, SubscribeError};
use multibeam_wire::{CloseCode, SubscriptionId};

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
