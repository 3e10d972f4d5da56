//! Verdicts of `why` on messages that a subscription passes without sending them.

use super::{Device, clean, message, node};
use crate::support::Node;
use crate::why::verdicts;
use multibeam_broker::trace::why::Verdict::{Acknowledged, Gap, NotSubscribed};
use multibeam_wire::GapReason;
use multibeam_wire::mqtt::{
    AckKind, Connect, Filters, Options, Packet, Properties, Property, Publish, Qos, Value, Version,
};
use std::net::IpAddr;

const NO_LOCAL: u8 = 4;

/// The device that [`verdicts`] asks about. It allows packets of 300 bytes.
fn device(node: &mut Node) -> Device {
    let mut properties = Vec::new();
    Property::MaximumPacketSize.put(Value::Number(300), &mut properties);
    let connect = Connect { properties: Properties::from_encoded(&properties), ..clean("reader") };
    let mut device = Device { peer: node.connect_from(IpAddr::from([10, 0, 0, 1])), version: Version::V5 };
    device.ask(node, &Packet::Connect(connect));
    device
}

#[test]
fn message_that_is_too_large_for_the_client_is_a_gap() {
    let node = &mut node();
    let (mut writer, _) = Device::connect(node, clean("writer"));
    let long = "x".repeat(400);
    writer.publish(node, Publish { is_retained: true, ..message("a", &long, Qos::AtLeastOnce) });
    let mut reader = device(node);
    reader.subscribe(node, "a", Qos::AtLeastOnce);
    for payload in [&long, "short"] {
        writer.publish(node, message("a", payload, Qos::AtLeastOnce));
    }
    assert_eq!(reader.receive(node), ["a short q1 #1"]);
    reader.acknowledge(node, AckKind::PubAck, 1);
    let gap = Gap(GapReason::Overflow.number());
    assert_eq!(verdicts(node), [gap, gap, Acknowledged]);
}

#[test]
fn own_message_is_not_covered_by_a_subscription_with_no_local() {
    let node = &mut node();
    let mut reader = device(node);
    let mut buffer = Vec::new();
    let filters = Filters::encode(&[("a", Some(Options(NO_LOCAL | Qos::AtLeastOnce as u8)))], &mut buffer);
    reader.ask(node, &Packet::Subscribe { id: 9, properties: Properties::NONE, filters });
    reader.publish(node, message("a", "own", Qos::AtLeastOnce));
    Device::connect(node, clean("writer")).0.publish(node, message("a", "other", Qos::AtLeastOnce));
    assert_eq!(reader.receive(node), ["a other q1 #1"]);
    reader.acknowledge(node, AckKind::PubAck, 1);
    assert_eq!(verdicts(node), [NotSubscribed, Acknowledged]);
}
