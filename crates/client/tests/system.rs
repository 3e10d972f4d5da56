//! System messages: acknowledged and dropped until the application subscribes to them.

use crate::support::{ClientFrame, Rig, after, at, config};
use multibeam_client::{Config, Event, GapReason, PartitionId, SubscribeError};
use multibeam_wire::{ChannelId, Part, SubscriptionId, SystemStart};

const CHANNEL: ChannelId = ChannelId(77);

fn begin(rig: &mut Rig, from: u64) {
    let part = Part { channel: CHANNEL, ..rig.node.part(9, from, from) };
    let bytes = rig.node.subscribed_to(SubscriptionId::SYSTEM, &[part]);
    rig.input(&bytes);
}

fn deliver(rig: &mut Rig, offset: u64, prev: u64) {
    let bytes = rig.node.delivery_of(CHANNEL, "sys.drain", offset, prev);
    rig.input(&bytes);
}

/// What HELLO asked for.
fn system(rig: &Rig) -> SystemStart {
    match &rig.received[0].2 {
        ClientFrame::Hello { system, .. } => *system,
        other => panic!("{other:?}"),
    }
}

#[test]
fn system_messages_without_subscription_are_acknowledged_and_counted() {
    let mut rig = Rig::connected(config());
    assert_eq!(system(&rig), SystemStart::New);
    begin(&mut rig, 3);
    deliver(&mut rig, 4, 3);
    deliver(&mut rig, 6, 4);
    rig.advance(500);
    assert_eq!(rig.node.acked_by_client.0, 2);
    let stats = rig.session.stats();
    assert_eq!((stats.system_dropped, stats.messages, stats.silent_gaps), (2, 0, 0));
    rig.reopen();
    assert_eq!(system(&rig), SystemStart::After(at(6)), "the cursor is kept over reconnects");
    assert_eq!(rig.starts(), [], "no SUBSCRIBE is sent for them");
}

#[test]
fn system_subscription_gets_later_messages_and_reports_gaps() {
    let mut rig = Rig::connected(config());
    begin(&mut rig, 3);
    deliver(&mut rig, 4, 3);
    let id = rig.session.subscribe_system().unwrap();
    assert_eq!(rig.session.subscribe_system(), Err(SubscribeError::SystemSubscribed));
    assert_eq!(rig.next(id), None);
    assert_eq!(rig.session.cursor(id), Some(&after(4)));
    deliver(&mut rig, 5, 4);
    deliver(&mut rig, 9, 8);
    let message = rig.message(id);
    assert_eq!((message.topic.as_str(), message.position), ("sys.drain", at(5)));
    let gap = Event::Gap { partition: PartitionId(9), from: at(5), to: at(8), reason: GapReason::Silent };
    assert_eq!(rig.next(id), Some(gap));
    assert_eq!(rig.message(id).position, at(9));
    assert_eq!(rig.session.stats().system_dropped, 1);
    rig.reopen();
    assert_eq!(system(&rig), SystemStart::After(at(9)));
    begin(&mut rig, 9);
    deliver(&mut rig, 10, 9);
    assert_eq!(rig.message(id).position, at(10));
}

#[test]
fn dropping_system_subscription_acknowledges_queued_and_later_messages() {
    let mut rig = Rig::connected(config());
    let id = rig.session.subscribe_system().unwrap();
    rig.session.set_manual_acks(id);
    begin(&mut rig, 0);
    assert!(
        matches!(rig.next(id), Some(Event::Subscribed { .. })),
        "SUBSCRIBED arrived after the application subscribed"
    );
    deliver(&mut rig, 1, 0);
    deliver(&mut rig, 2, 1);
    let (_, held) = rig.next_to_ack(id);
    rig.session.unsubscribe(id, rig.now_ms);
    rig.pump();
    deliver(&mut rig, 3, 2);
    rig.advance(500);
    assert_eq!(rig.node.acked_by_client.0, 3);
    assert!(!rig.received.iter().any(|(_, _, received)| matches!(received, ClientFrame::Unsubscribe(_))));
    // A new subscription is not affected by acks of the old one.
    assert_eq!(rig.session.subscribe_system(), Ok(id));
    rig.ack(id, held);
    deliver(&mut rig, 4, 3);
    assert_eq!(rig.message(id).position, at(4));
    assert_eq!(rig.session.stats().system_dropped, 1);
    rig.ack(id, held);
    assert_eq!(rig.session.acked_cursor(id), Some(&after(3)));
}

#[test]
fn client_without_system_messages_does_not_ask_for_them() {
    let mut rig = Rig::connected(Config { system_messages: false, ..config() });
    assert_eq!(system(&rig), SystemStart::None);
    assert_eq!(rig.session.subscribe_system(), Err(SubscribeError::SystemOff));
}
