//! Behaviour that the standards leave open, and that programs written for mosquitto rely on.

use super::{Device, NOTHING, clean, message, node, session};
use multibeam_broker::stats::Stat;
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Filters, Options, Packet, Properties, Property, Publish, Qos, Value, Version,
};
use std::time::Duration;

#[test]
fn bridge_gets_no_echo_and_may_announce_its_state() {
    let node = &mut node();
    let state = "$SYS/broker/connection/home/state";
    let will = Some(Publish { is_retained: true, ..message(state, "0", Qos::AtLeastOnce) });
    let mut bridge =
        Device::subscribed(node, Connect { is_bridge: true, will, ..session("b") }, "#", Qos::AtMostOnce);
    assert_eq!(bridge.publish(node, message(state, "1", Qos::AtLeastOnce)), ["PubAck #1 0x0"]);
    assert_eq!(bridge.publish(node, message("a", "own", Qos::AtMostOnce)), NOTHING);
    let (mut other, _) = Device::connect(node, clean("other"));
    other.publish(node, Publish { is_retained: true, ..message("a", "kept", Qos::AtMostOnce) });
    assert_eq!(bridge.receive(node), ["a kept q0 #0 retained"]);
}

#[test]
fn overlapping_subscriptions_give_one_copy_only_in_version_3() {
    for (connect, copies) in [(session("a"), 1), (clean("a"), 2)] {
        let node = &mut node();
        let mut device = Device::subscribed(node, connect, "home/#", Qos::AtMostOnce);
        device.subscribe(node, "home/+/light", Qos::AtMostOnce);
        let received = device.publish(node, message("home/hall/light", "on", Qos::AtMostOnce));
        assert_eq!(received, vec!["home/hall/light on q0 #0"; copies]);
    }
}

#[test]
fn qos_0_flows_while_the_window_is_full() {
    let node = &mut node();
    let mut reader = Device::subscribed(node, session("reader"), "commands", Qos::AtLeastOnce);
    reader.subscribe(node, "readings", Qos::AtMostOnce);
    let (mut writer, _) = Device::connect(node, clean("writer"));
    writer.ask_all(node, &[message("commands", "x", Qos::AtLeastOnce); 40].map(Packet::Publish));
    assert_eq!(reader.receive(node).len(), 20);
    writer.publish(node, message("readings", "21", Qos::AtMostOnce));
    assert_eq!(reader.receive(node), ["readings 21 q0 #0"]);
}

#[test]
fn equal_messages_at_qos_2_are_all_stored_whatever_their_packet_ids() {
    let node = &mut node();
    let (mut device, _) = Device::connect(node, session("a"));
    let before = node.stat(Stat::Duplicates);
    let mut reader = Device::subscribed(node, clean("reader"), "a", Qos::AtMostOnce);
    let ids = [1, 65, 1, 129, 65, 1];
    for id in ids {
        device.publish(node, Publish { id, ..message("a", "x", Qos::ExactlyOnce) });
        device.ask(node, &Packet::Ack(Ack::new(AckKind::PubRel, id)));
    }
    assert_eq!((reader.receive(node).len(), node.stat(Stat::Duplicates)), (ids.len(), before));
}

#[test]
fn expiry_of_a_year_is_not_cut() {
    const YEAR_S: u32 = 365 * 24 * 3600;
    let node = &mut node();
    let mut expiry = Vec::new();
    Property::MessageExpiry.put(Value::Number(YEAR_S), &mut expiry);
    let properties = Properties::from_encoded(&expiry);
    let publish = Publish { properties, ..message("a", "x", Qos::AtMostOnce) };
    let mut device = Device::subscribed(node, clean("a"), "a", Qos::AtMostOnce);
    let mut packet = Vec::new();
    publish.encode(device.version, &mut packet);
    device.peer.send_raw(node, &packet);
    node.advance(Duration::from_millis(100));
    assert_eq!(node.sockets.borrow_mut().pull(device.peer.socket, usize::MAX), packet);
}

#[test]
fn subscription_is_stored_although_the_client_awaits_no_answer() {
    let node = &mut node();
    let mut filters = Vec::new();
    let filters = Filters::encode(&[("bell", Some(Options(1)))], &mut filters);
    let packets = [
        Packet::Connect(session("a")),
        Packet::Subscribe { id: 1, properties: Properties::NONE, filters },
        Packet::Disconnect { reason: 0, properties: Properties::NONE },
    ];
    let mut device = Device { peer: node.connect(), version: Version::V3 };
    device.ask_all(node, &packets);
    let (mut writer, _) = Device::connect(node, clean("writer"));
    writer.publish(node, message("bell", "ring", Qos::AtLeastOnce));
    assert_eq!(Device::connect(node, session("a")).1, ["CONNACK 0x0 present", "bell ring q1 #1"]);
}
