//! Manual acks: redelivery of dropped messages, and cursors. The conformance scripts have the rest.

use crate::support::{Rig, after, at, config, subscribed_event};
use multibeam_client::{Event, Start};
use multibeam_wire::{Seq, SubscriptionId};

fn manual(rig: &mut Rig) -> SubscriptionId {
    let id = rig.subscribe(Start::New);
    rig.session.set_manual_acks(id);
    let bytes = rig.node.subscribed(id, 0, 0);
    rig.input(&bytes);
    assert_eq!(rig.next(id), Some(subscribed_event(0, 0)));
    id
}

fn deliver(rig: &mut Rig, id: SubscriptionId, offsets: std::ops::RangeInclusive<u64>) {
    for offset in offsets {
        let bytes = rig.node.delivery(id, offset, offset - 1, &[0; 1000]);
        rig.input(&bytes);
    }
}

/// The number acknowledged to the node, after the longest delay of an acknowledgement.
fn acked(rig: &mut Rig) -> u32 {
    rig.advance(500);
    rig.node.acked_by_client.0
}

#[test]
fn nacked_message_is_redelivered_before_newer_ones() {
    let mut rig = Rig::connected(config());
    let id = manual(&mut rig);
    deliver(&mut rig, id, 1..=4);
    let ack_ids: Vec<_> = (1..=3).map(|_| rig.next_to_ack(id).1).collect();
    rig.session.nack(id, ack_ids[2]);
    rig.session.nack(id, ack_ids[0]);
    rig.session.nack(id, ack_ids[0]);
    let again = rig.message(id);
    assert_eq!((again.position, again.attempt), (at(1), 2));
    assert_eq!(rig.next_to_ack(id), (3, ack_ids[2]));
    assert_eq!(rig.next_to_ack(id).0, 4);
    assert_eq!(rig.next(id), None);
    assert_eq!(rig.session.stats().redeliveries, 2);
    assert_eq!(rig.session.stats().messages, 4);
    // An ack has no effect between nack and redelivery.
    rig.session.nack(id, ack_ids[1]);
    rig.ack(id, ack_ids[1]);
    assert_eq!(rig.message(id).attempt, 2);
    rig.ack(id, ack_ids[1]);
    rig.ack(id, ack_ids[0]);
    assert_eq!(rig.session.acked_cursor(id), Some(&after(2)));
    assert_eq!(acked(&mut rig), 2);
}

#[test]
fn unacked_message_delays_acknowledgement_but_not_cursors_of_other_subscriptions() {
    let mut rig = Rig::connected(config());
    let slow = manual(&mut rig);
    let other = rig.subscribe(Start::New);
    let bytes = rig.node.subscribed(other, 0, 0);
    rig.input(&bytes);
    deliver(&mut rig, slow, 1..=1);
    deliver(&mut rig, other, 1..=1);
    let (_, held) = rig.next_to_ack(slow);
    while rig.next(other).is_some() {}
    assert_eq!(rig.session.acked_cursor(other), Some(&after(1)));
    assert_eq!(acked(&mut rig), 0);
    rig.ack(slow, held);
    assert_eq!(acked(&mut rig), 2);
}

#[test]
fn automatic_ack_happens_when_next_event_is_requested() {
    let mut rig = Rig::connected(config());
    let id = rig.subscribe(Start::New);
    let bytes = rig.node.subscribed(id, 0, 0);
    rig.input(&bytes);
    deliver(&mut rig, id, 1..=2);
    rig.next(id);
    assert_eq!((rig.session.cursor(id), rig.session.acked_cursor(id)), (Some(&after(0)), None));
    let Some((Event::Message(_), None)) = rig.take(id) else { panic!("a message without a manual ack") };
    assert_eq!(rig.session.acked_cursor(id), Some(&after(0)));
    rig.session.auto_ack(id, rig.now_ms);
    assert_eq!(rig.session.acked_cursor(id), Some(&after(1)));
    assert_eq!(rig.node.last_sent, Seq(2));
    assert_eq!(acked(&mut rig), 1);
}
