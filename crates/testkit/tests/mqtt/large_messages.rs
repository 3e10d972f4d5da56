//! Messages that do not fit into a frame, between clients of MQTT and of the native protocol.

use super::{Device, NOTHING, clean, message, node, session};
use crate::support::{Node, Peer, publish, subscribe};
use crate::tokens;
use multibeam_broker::stats::Stat;
use multibeam_testkit::sockets::Caps;
use multibeam_token::{Claims, Limits};
use multibeam_wire::limits::PIECE_BYTES;
use multibeam_wire::mqtt::{Connect, Packet, Publish, Qos};
use multibeam_wire::{Payload, Start};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// A text in which a piece that is lost, repeated or moved makes a difference.
fn text(bytes: usize) -> String {
    let mut text: String = (0..bytes / 4 + 8).map(|number| format!("{number:03},")).collect();
    text.truncate(bytes);
    text
}

fn upload(node: &mut Node, peer: &mut Peer, number: u64, topic: &str, body: &str) {
    body.as_bytes().chunks(PIECE_BYTES).for_each(|piece| peer.send(node, &Payload::Body(piece)));
    peer.send(node, &publish(number, topic, b""));
}

#[test]
fn message_keeps_its_bytes_and_its_place_among_small_ones() {
    let node = &mut node();
    let mut reader = Device::subscribed(node, clean("reader"), "a/#", Qos::AtMostOnce);
    let (mut writer, _) = Device::connect(node, clean("writer"));
    // The first lengths are around the limits of a packet and of a frame.
    for bytes in [61_000, 65_010, 65_024, 65_025, 228_000, MIB] {
        let large = text(bytes);
        let publishes = ["before", &large, "after"].map(|payload| message("a/b", payload, Qos::AtLeastOnce));
        assert_eq!(writer.ask_all(node, &publishes.map(Packet::Publish)), ["PubAck #1 0x0"; 3]);
        let expected = ["before", &large, "after"].map(|payload| format!("a/b {payload} q0 #0"));
        assert!(reader.receive(node) == expected, "the message of {bytes} bytes differs");
    }
}

#[test]
fn readers_that_have_stopped_share_the_body() {
    let large = text(MIB);
    let charged_with = |count: usize| {
        let node = &mut node();
        let subscribed = |id: usize| Device::subscribed(node, clean(&id.to_string()), "a/#", Qos::AtMostOnce);
        let mut readers: Vec<_> = (0..count).map(subscribed).collect();
        let mut native = node.client();
        upload(node, &mut native, 1, "a.b", &large);
        node.advance(Duration::from_millis(300));
        let charged = node.shard.shard().memory().charged;
        for reader in &mut readers {
            assert!(reader.receive(node) == [format!("a/b {large} q0 #0")]);
        }
        charged
    };
    let for_each = (charged_with(9) - charged_with(1)) / 8;
    // A copy of what the socket has refused would take at least a piece.
    assert!(for_each < Caps::default().tx_bytes + PIECE_BYTES, "{for_each} bytes for each reader");
}

#[test]
fn native_upload_reaches_a_session_that_was_offline() {
    let node = &mut node();
    Device::subscribed(node, session("a"), "a/b", Qos::AtLeastOnce).vanish(node);
    let large = text(MIB);
    let mut native = node.client();
    upload(node, &mut native, 1, "a.b", &large);
    let (_, received) = Device::connect(node, session("a"));
    assert!(received == ["CONNACK 0x0 present".to_owned(), format!("a/b {large} q1 #1")]);
}

#[test]
fn retained_message_may_be_large() {
    let node = &mut node();
    let large = text(228_000);
    let (mut device, _) = Device::connect(node, clean("a"));
    device.publish(node, Publish { is_retained: true, ..message("a/b", &large, Qos::AtLeastOnce) });
    let received = device.subscribe(node, "a/+", Qos::AtMostOnce);
    assert!(received == ["SUBACK [0]".to_owned(), format!("a/b {large} q0 #0 retained")]);
}

#[test]
fn answers_wait_for_the_end_of_a_native_delivery() {
    let node = &mut node();
    let mut native = node.client();
    native.send(node, &subscribe(1, "a", Start::New));
    native.receive(node);
    let mut writer = node.client();
    upload(node, &mut writer, 1, "a", &text(100_000));
    native.send(node, &subscribe(2, "b", Start::New));
    let frames = native.receive(node);
    let mut kinds: Vec<_> = frames.iter().map(|frame| frame.split('(').next().unwrap()).collect();
    kinds.dedup();
    assert_eq!(kinds, ["Body", "Delivery", "Subscribed"]);
}

#[test]
fn node_asks_once_for_the_acknowledgement_that_a_large_message_waits_for() {
    let node = &mut node();
    let mut native = node.client();
    native.raw.window = 64;
    native.send(node, &subscribe(1, "a", Start::New));
    native.receive(node);
    let mut writer = node.client();
    writer.send(node, &publish(1, "a", b"small"));
    assert_eq!(native.receive(node).len(), 1);
    upload(node, &mut writer, 2, "a", &text(MIB));
    assert_eq!(native.receive(node), ["Heartbeat"]);
    native.raw.ack = None;
    native.send(node, &Payload::Ack);
    assert!(native.receive(node).last().unwrap().starts_with("Delivery"));
}

#[test]
fn larger_message_is_refused() {
    let node = &mut node();
    let mut reader = Device::subscribed(node, clean("reader"), "a", Qos::AtMostOnce);
    let (mut writer, _) = Device::connect(node, clean("writer"));
    assert_eq!(writer.publish(node, message("a", &text(MIB + 1), Qos::AtLeastOnce)), ["PubAck #1 0x83"]);
    let mut packet = Vec::new();
    message("a", &text(2 * MIB), Qos::AtLeastOnce).encode_head(writer.version, &mut packet);
    writer.peer.send_raw(node, &packet);
    assert_eq!(writer.receive(node), ["DISCONNECT 0x95"]);
    assert_eq!(reader.receive(node), NOTHING);
}

#[test]
fn body_is_charged_once_while_clients_do_not_read_it() {
    let node = &mut node();
    let readers =
        ["a", "b", "c", "d"].map(|name| Device::subscribed(node, clean(name), "a", Qos::AtMostOnce));
    let (mut writer, _) = Device::connect(node, clean("writer"));
    let before = node.stat(Stat::UsersBytes);
    let charged_mib = |node: &mut Node| {
        node.advance(Duration::from_millis(100));
        (node.stat(Stat::UsersBytes) + MIB as u64 / 2 - before) / MIB as u64
    };
    writer.publish(node, message("a", &text(MIB), Qos::AtLeastOnce));
    let [first, mut second, third, mut last] = readers;
    assert_eq!(charged_mib(node), 1);
    first.vanish(node);
    second.receive(node);
    third.vanish(node);
    assert_eq!(charged_mib(node), 1);
    last.receive(node);
    assert_eq!(charged_mib(node), 0);
}

#[test]
fn unfinished_upload_is_charged() {
    let node = &mut node();
    let mut peer = node.client();
    let before = node.stat(Stat::UsersBytes);
    (0..32).for_each(|_| peer.send(node, &Payload::Body(&[0; PIECE_BYTES])));
    assert!(node.stat(Stat::UsersBytes) >= before + MIB as u64 / 2);
    peer.send(node, &publish(1, "a", b""));
    peer.receive(node);
    assert!(node.stat(Stat::UsersBytes) < before + MIB as u64 / 8);
}

#[test]
fn large_message_of_another_user_does_not_count_against_the_limit_of_its_reader() {
    let node = &mut tokens::node();
    let limits = Limits { bytes: 200_000.try_into().ok(), ..Limits::default() };
    let [of_reader, of_writer] = [Claims { limits, ..tokens::claims("ann") }, tokens::claims("bob")]
        .map(|claims| tokens::sign(&claims));
    let connect = |token| Connect { username: Some("any"), password: Some(token), ..clean("a") };
    let mut reader = Device::subscribed(node, connect(of_reader.as_bytes()), "chat/bob/a", Qos::AtMostOnce);
    let (mut writer, _) = Device::connect(node, connect(of_writer.as_bytes()));
    for payload in [&*text(MIB), "small"] {
        writer.publish(node, message("chat/bob/a", payload, Qos::AtLeastOnce));
    }
    assert!(reader.receive(node).last().is_some_and(|last| last == "chat/bob/a small q0 #0"));
}
