//! MQTT clients of one shard, packet by packet.

mod access;
mod full_node;
mod large_messages;
mod like_mosquitto;
mod order;
mod shared_subscriptions;
mod splits;
mod why;

use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::config::{Access, ShardConfig};
use multibeam_broker::stats::Stat;
use multibeam_model::mutations::Mutation;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{detects, example_class_set, shard_config};
use multibeam_token::Policy;
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Filters, Options, Packet, Properties, Property, Publish, Qos, Value, Version,
    decode, reason,
};
use multibeam_wire::{Direction, Offset, Start, Step};
use std::time::Duration;

fn node() -> Node {
    Node::new(shard_config(), LoopLimits::default(), Caps::default())
}

struct Device {
    peer: Peer,
    version: Version,
}

fn session(client_id: &str) -> Connect<'_> {
    Connect { client_id, ..Connect::default() }
}

fn clean(client_id: &str) -> Connect<'_> {
    Connect { version: Version::V5, is_clean: true, ..session(client_id) }
}

fn message<'a>(topic: &'a str, payload: &'a str, qos: Qos) -> Publish<'a> {
    Publish {
        topic,
        payload: payload.as_bytes(),
        qos,
        id: u16::from(qos != Qos::AtMostOnce),
        ..Publish::default()
    }
}

impl Device {
    /// Returns the device, and all that it has received.
    fn connect(node: &mut Node, connect: Connect<'_>) -> (Self, Vec<String>) {
        let mut device = Self { peer: node.connect(), version: connect.version };
        let received = device.ask(node, &Packet::Connect(connect));
        (device, received)
    }

    fn subscribed(node: &mut Node, connect: Connect<'_>, filter: &str, qos: Qos) -> Self {
        let (mut device, _) = Self::connect(node, connect);
        assert_eq!(device.subscribe(node, filter, qos), [format!("SUBACK [{}]", qos as u8)]);
        device
    }

    fn subscribe(&mut self, node: &mut Node, filter: &str, qos: Qos) -> Vec<String> {
        let mut buffer = Vec::new();
        let filters = Filters::encode(&[(filter, Some(Options(qos as u8)))], &mut buffer);
        self.ask(node, &Packet::Subscribe { id: 9, properties: Properties::NONE, filters })
    }

    fn publish(&mut self, node: &mut Node, publish: Publish<'_>) -> Vec<String> {
        self.ask(node, &Packet::Publish(publish))
    }

    fn acknowledge(&mut self, node: &mut Node, kind: AckKind, id: u16) -> Vec<String> {
        self.ask(node, &Packet::Ack(Ack::new(kind, id)))
    }

    fn ask(&mut self, node: &mut Node, packet: &Packet<'_>) -> Vec<String> {
        self.ask_all(node, std::slice::from_ref(packet))
    }

    /// Sends the packets in one write.
    fn ask_all(&mut self, node: &mut Node, packets: &[Packet<'_>]) -> Vec<String> {
        let mut bytes = Vec::new();
        for packet in packets {
            packet.encode(self.version, &mut bytes);
        }
        self.peer.send_raw(node, &bytes);
        self.receive(node)
    }

    fn receive(&mut self, node: &mut Node) -> Vec<String> {
        node.advance(Duration::from_millis(100));
        let mut bytes = Vec::new();
        // The socket holds only a part of a large message.
        loop {
            let piece = node.sockets.borrow_mut().pull(self.peer.socket, usize::MAX);
            if piece.is_empty() {
                break;
            }
            bytes.extend(piece);
            node.run();
        }
        let (mut rest, mut received) = (&bytes[..], Vec::new());
        while let Step::Frame(packet, length) =
            decode(rest, self.version, Direction::ToClient, usize::MAX).unwrap()
        {
            received.push(describe(&packet));
            rest = &rest[length..];
        }
        received
    }

    fn vanish(self, node: &mut Node) {
        node.sockets.borrow_mut().reset(self.peer.socket);
        node.advance(Duration::from_millis(100));
    }
}

fn describe(packet: &Packet<'_>) -> String {
    let flag = |is_set, name| if is_set { name } else { "" };
    if let Packet::Publish(Publish { is_duplicate, qos, is_retained, topic, id, payload, .. }) = *packet {
        let flags = [flag(is_duplicate, " dup"), flag(is_retained, " retained")];
        let payload = String::from_utf8_lossy(payload);
        format!("{topic} {payload} q{} #{id}{}", qos as u8, flags.concat())
    } else if let Packet::ConnAck { is_session_present, reason, .. } = *packet {
        format!("CONNACK {reason:#x}{}", flag(is_session_present, " present"))
    } else if let Packet::Ack(Ack { kind, id, reason }) = *packet {
        format!("{kind:?} #{id} {reason:#x}")
    } else if let Packet::SubAck { reasons, .. } = *packet {
        format!("SUBACK {reasons:?}")
    } else if let Packet::Disconnect { reason, .. } = *packet {
        format!("DISCONNECT {reason:#x}")
    } else {
        format!("{packet:?}")
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn native_and_mqtt_clients_share_their_topics() {
    let node = &mut node();
    let (mut device, mut native) =
        (Device::subscribed(node, clean("a"), "plant/#", Qos::AtMostOnce), node.client());
    native.send(node, &subscribe(1, "plant.v1~2E2", Start::New));
    native.send(node, &publish(1, "plant.oven", b"native"));
    assert_eq!(device.receive(node), ["plant/oven native q0 #0"]);
    native.receive(node);
    assert_eq!(device.publish(node, message("plant/v1.2", "x", Qos::AtMostOnce)), ["plant/v1.2 x q0 #0"]);
    assert!(native.receive(node).iter().any(|frame| frame.contains("body: [120]")));
}

#[test]
fn delivery_has_the_lower_qos_and_the_retained_message_comes_first() {
    let node = &mut node();
    let (mut publisher, _) = Device::connect(node, clean("a"));
    let retained = Publish { is_retained: true, ..message("plant/oven", "old", Qos::AtLeastOnce) };
    assert_eq!(publisher.publish(node, retained), ["PubAck #1 0x0"]);
    let (mut device, _) = Device::connect(node, clean("b"));
    assert_eq!(
        device.subscribe(node, "plant/+", Qos::ExactlyOnce),
        ["SUBACK [2]", "plant/oven old q1 #1 retained"]
    );
    publisher.publish(node, message("plant/oven", "new", Qos::AtMostOnce));
    assert_eq!(device.receive(node), ["plant/oven new q0 #0"]);
}

#[test]
fn session_gets_what_was_in_flight_and_what_it_has_missed() {
    let node = &mut node();
    let (mut publisher, _) = Device::connect(node, clean("a"));
    let mut device = Device::subscribed(node, session("b"), "plant/+", Qos::AtLeastOnce);
    for payload in ["1", "2"] {
        publisher.publish(node, message("plant/oven", payload, Qos::AtLeastOnce));
    }
    assert_eq!(device.acknowledge(node, AckKind::PubAck, 1), ["plant/oven 1 q1 #1", "plant/oven 2 q1 #2"]);
    device.vanish(node);
    publisher.publish(node, message("plant/oven", "3", Qos::AtLeastOnce));
    let (_, received) = Device::connect(node, session("b"));
    assert_eq!(received, ["CONNACK 0x0 present", "plant/oven 2 q1 #2 dup", "plant/oven 3 q1 #3"]);
    assert_eq!(Device::connect(node, clean("b")).1, ["CONNACK 0x0"]);
}

#[test]
fn publish_at_qos_2_is_stored_once_although_it_is_repeated_on_another_connection() {
    let node = &mut node();
    let mut device = Device::subscribed(node, clean("a"), "plant/oven", Qos::AtMostOnce);
    let (mut publisher, _) = Device::connect(node, session("b"));
    let once = message("plant/oven", "x", Qos::ExactlyOnce);
    assert_eq!(publisher.publish(node, once), ["PubRec #1 0x0"]);
    publisher.vanish(node);
    let (mut publisher, _) = Device::connect(node, session("b"));
    assert_eq!(publisher.publish(node, Publish { is_duplicate: true, ..once }), ["PubRec #1 0x0"]);
    assert_eq!(publisher.acknowledge(node, AckKind::PubRel, 1), ["PubComp #1 0x0"]);
    assert_eq!(device.receive(node).len(), 1);
    publisher.publish(node, once);
    assert_eq!(device.receive(node).len(), 1, "after PUBREL the same packet id is a new message");
}

/// Otherwise they would soon displace the one that another client is about to repeat.
#[test]
fn publishes_of_a_session_at_qos_2_share_one_producer() {
    let node = &mut node();
    let (mut publisher, _) = Device::connect(node, session("b"));
    for id in 1..=100 {
        publisher.publish(node, Publish { id, ..message("plant/oven", "x", Qos::ExactlyOnce) });
        publisher.acknowledge(node, AckKind::PubRel, id);
    }
    let bytes = node.stat(Stat::DedupBytes) as usize;
    assert!(bytes < 100 * multibeam_shard::footprint().producer, "{bytes}");
}

#[test]
fn delivery_at_qos_2_keeps_its_packet_id_after_an_early_pubrec() {
    let node = &mut node();
    let mut device = Device::subscribed(node, session("a"), "plant/oven", Qos::ExactlyOnce);
    Device::connect(node, clean("b")).0.publish(node, message("plant/oven", "x", Qos::ExactlyOnce));
    assert_eq!(device.receive(node), ["plant/oven x q2 #1"]);
    device.vanish(node);
    let (mut device, mut bytes) = (Device { peer: node.connect(), version: Version::V3 }, Vec::new());
    Packet::Connect(session("a")).encode(Version::V3, &mut bytes);
    device.peer.push(node, &bytes);
    assert_eq!(
        device.acknowledge(node, AckKind::PubRec, 1),
        ["CONNACK 0x0 present", "plant/oven x q2 #1 dup"]
    );
    assert_eq!(device.acknowledge(node, AckKind::PubRec, 1), ["PubRel #1 0x0"]);
}

#[test]
fn session_keeps_its_packets_in_flight_in_a_generation_that_has_kept_their_messages() {
    let node = &mut node();
    let mut device = Device::subscribed(node, session("a"), "plant/oven", Qos::ExactlyOnce);
    let (mut publisher, _) = Device::connect(node, clean("b"));
    publisher.publish(node, message("plant/oven", "x", Qos::ExactlyOnce));
    publisher.publish(node, Publish { id: 2, ..message("plant/oven", "y", Qos::AtLeastOnce) });
    assert_eq!(device.receive(node), ["plant/oven x q2 #1", "plant/oven y q1 #2"]);
    device.acknowledge(node, AckKind::PubAck, 2);
    device.vanish(node);
    node.keep_log(shard_config().classes, "plant.oven", 2);
    let (_, packets) = Device::connect(node, session("a"));
    assert_eq!(packets, ["CONNACK 0x0 present", "plant/oven x q2 #1 dup"]);
}

#[test]
fn repeated_pubrel_causes_no_write() {
    let node = &mut node();
    let (mut device, _) = Device::connect(node, session("a"));
    // The first packet of a new session makes it present.
    device.acknowledge(node, AckKind::PubRel, 1);
    let writes = node.stat(Stat::MqttSessionWrites);
    assert_eq!(device.acknowledge(node, AckKind::PubRel, 1), ["PubComp #1 0x0"]);
    assert_eq!(node.stat(Stat::MqttSessionWrites), writes);
}

#[test]
fn repeated_subscription_gets_the_retained_message_again() {
    let node = &mut node();
    let mut device = Device::subscribed(node, session("a"), "plant/+", Qos::AtMostOnce);
    device.publish(node, Publish { is_retained: true, ..message("plant/oven", "x", Qos::AtMostOnce) });
    assert_eq!(
        device.subscribe(node, "plant/+", Qos::AtMostOnce),
        ["SUBACK [0]", "plant/oven x q0 #0 retained"]
    );
}

/// A repeated subscription gets no new packets until its earlier ones are done. One of those is reserved for
/// a message that is never sent.
#[test]
fn gap_does_not_wait_for_the_packet_that_it_replaces() {
    let node = &mut node();
    let mut properties = Vec::new();
    Property::SessionExpiry.put(Value::Number(60), &mut properties);
    Property::MaximumPacketSize.put(Value::Number(300), &mut properties);
    Property::ReceiveMaximum.put(Value::Number(2), &mut properties);
    let connect =
        Connect { is_clean: false, properties: Properties::from_encoded(&properties), ..clean("a") };
    let mut device = Device::subscribed(node, connect.clone(), "plant/oven", Qos::ExactlyOnce);
    device.subscribe(node, "$gap", Qos::AtLeastOnce);
    device.vanish(node);
    for payload in ["short", &"x".repeat(400)] {
        Device::connect(node, clean("b")).0.publish(node, message("plant/oven", payload, Qos::ExactlyOnce));
    }
    let (mut device, received) = Device::connect(node, connect);
    assert_eq!(received, ["CONNACK 0x0 present", "plant/oven short q2 #1"]);
    let mut received = device.subscribe(node, "plant/oven", Qos::ExactlyOnce);
    received.extend(device.acknowledge(node, AckKind::PubRec, 1));
    received.extend(device.acknowledge(node, AckKind::PubComp, 1));
    assert!(received.iter().any(|packet| packet.starts_with("$gap")), "{received:?}");
}

#[test]
fn unacknowledged_notice_of_a_gap_is_sent_again_after_a_reconnect() {
    let node = &mut node();
    let mut properties = Vec::new();
    Property::SessionExpiry.put(Value::Number(60), &mut properties);
    Property::MaximumPacketSize.put(Value::Number(300), &mut properties);
    let connect =
        Connect { is_clean: false, properties: Properties::from_encoded(&properties), ..clean("a") };
    let mut device = Device::subscribed(node, connect.clone(), "plant/oven", Qos::AtLeastOnce);
    device.subscribe(node, "$gap", Qos::AtLeastOnce);
    let too_long = "x".repeat(400);
    Device::connect(node, clean("b")).0.publish(node, message("plant/oven", &too_long, Qos::AtLeastOnce));
    let is_notice = |packet: &String| packet.starts_with("$gap");
    assert!(device.receive(node).iter().any(is_notice));
    device.vanish(node);
    let (mut device, received) = Device::connect(node, connect.clone());
    assert!(received.iter().any(is_notice), "{received:?}");
    device.acknowledge(node, AckKind::PubAck, 2);
    device.vanish(node);
    assert_eq!(Device::connect(node, connect).1, ["CONNACK 0x0 present"]);
}

#[test]
fn will_is_published_unless_the_client_disconnects() {
    let node = &mut node();
    let mut watcher = Device::subscribed(node, clean("a"), "status/+", Qos::AtMostOnce);
    let with_will = || Connect { will: Some(message("status/b", "gone", Qos::AtMostOnce)), ..clean("b") };
    Device::connect(node, with_will())
        .0
        .ask(node, &Packet::Disconnect { reason: reason::SUCCESS, properties: Properties::NONE });
    assert_eq!(watcher.receive(node), NOTHING);
    Device::connect(node, with_will()).0.vanish(node);
    assert_eq!(watcher.receive(node), ["status/b gone q0 #0"]);
}

#[test]
fn stop_of_the_node_sends_no_disconnect_after_which_clients_give_up() {
    let node = &mut node();
    let (mut device, _) = Device::connect(node, clean("a"));
    node.stop();
    assert_eq!(device.receive(node), NOTHING);
    assert!(device.peer.ended(node));
}

#[test]
fn second_connection_takes_the_session_over() {
    let node = &mut node();
    let (mut first, _) = Device::connect(node, clean("a"));
    assert_eq!(Device::connect(node, clean("a")).1, ["CONNACK 0x0"]);
    assert_eq!(first.receive(node), ["DISCONNECT 0x8e"]);
    assert!(first.peer.ended(node));
    assert_eq!(node.stat(Stat::MqttSessionWrites), 0, "transient sessions have no record");
}

#[test]
fn transient_and_persistent_sessions_replace_each_other() {
    let node = &mut node();
    let (mut transient, _) = Device::connect(node, clean("a"));
    let mut persistent = Device::subscribed(node, session("a"), "plant/+", Qos::AtLeastOnce);
    assert_eq!(transient.receive(node), ["DISCONNECT 0x8e"]);
    let (mut transient, received) = Device::connect(node, clean("a"));
    assert_eq!(received, ["CONNACK 0x0"]);
    assert!(persistent.receive(node).is_empty());
    assert!(persistent.peer.ended(node));
    assert_eq!(transient.receive(node), NOTHING);
    transient.vanish(node);
    assert_eq!(
        Device::connect(node, session("a")).1,
        ["CONNACK 0x0"],
        "the clean session has ended the stored one"
    );
}

#[test]
fn connection_without_an_expiry_resumes_a_stored_session() {
    let node = &mut node();
    Device::subscribed(node, session("a"), "plant/+", Qos::AtLeastOnce).vanish(node);
    Device::connect(node, clean("b")).0.publish(node, message("plant/oven", "x", Qos::AtLeastOnce));
    let (_, received) = Device::connect(node, Connect { is_clean: false, ..clean("a") });
    assert_eq!(received, ["CONNACK 0x0 present", "plant/oven x q1 #1"]);
}

#[test]
fn one_of_many_simultaneous_connections_gets_the_session_at_once() {
    let (node, mut bytes) = (&mut node(), Vec::new());
    Packet::Connect(session("a")).encode(Version::V3, &mut bytes);
    let mut devices: Vec<_> =
        (0..30).map(|_| Device { peer: node.connect(), version: Version::V3 }).collect();
    devices.iter_mut().for_each(|device| device.peer.push(node, &bytes));
    node.advance(Duration::from_secs(1));
    let states = devices.iter_mut().map(|device| (device.receive(node).len(), device.peer.ended(node)));
    assert_eq!(states.filter(|(_, has_ended)| !has_ended).collect::<Vec<_>>(), [(1, false)]);
    assert!(node.stat(Stat::MqttSessionWrites) < 100, "{} writes", node.stat(Stat::MqttSessionWrites));
}

#[test]
fn new_session_is_saved_once_although_it_has_no_subscription() {
    let node = &mut node();
    let (mut device, _) = Device::connect(node, session("a"));
    node.advance(Duration::from_secs(1));
    device.ask(node, &Packet::PingReq);
    node.advance(Duration::from_secs(20));
    assert_eq!(node.stat(Stat::MqttSessionWrites), 2);
}

#[test]
fn new_session_is_present_only_after_its_client_has_answered_the_connack() {
    let node = &mut node();
    let (mut impatient, mut bytes) = (Device { peer: node.connect(), version: Version::V3 }, Vec::new());
    Packet::Connect(session("a")).encode(Version::V3, &mut bytes);
    impatient.peer.push(node, &bytes);
    impatient.ask(node, &Packet::PingReq);
    // This one may have been on its way as well.
    impatient.ask(node, &Packet::PingReq);
    impatient.vanish(node);
    let (mut device, received) = Device::connect(node, session("a"));
    assert_eq!(received, ["CONNACK 0x0"]);
    node.advance(Duration::from_secs(1));
    device.ask(node, &Packet::PingReq);
    device.vanish(node);
    assert_eq!(Device::connect(node, session("a")).1, ["CONNACK 0x0 present"]);
}

#[test]
fn transient_session_stores_no_message_unless_it_takes_an_id_over() {
    let node = &mut node();
    let stored = |node: &mut Node| node.shard.shard().replicas().map(|(_, it)| it.applied().0).sum::<u64>();
    let _first = Device::connect(node, clean("first"));
    let before = stored(node);
    Device::connect(node, clean("second")).0.vanish(node);
    let _second = Device::connect(node, clean("second"));
    assert_eq!(stored(node), before);
    let _third = Device::connect(node, clean("second"));
    assert_eq!(stored(node), before + 1);
}

#[test]
fn transient_sessions_leave_no_topics_behind() {
    let node = &mut node();
    let _devices: Vec<_> =
        (0..50).map(|number| Device::connect(node, clean(&format!("d{number}")))).collect();
    assert!(node.stat(Stat::Topics) < 25, "{} topic logs", node.stat(Stat::Topics));
}

#[test]
fn refused_publish_gets_a_reason_code_or_ends_the_connection() {
    let node = &mut node();
    let reserved = message("$presence/room", "x", Qos::AtLeastOnce);
    assert_eq!(Device::connect(node, clean("a")).0.publish(node, reserved), ["PubAck #1 0x87"]);
    let (mut old, _) = Device::connect(node, session("b"));
    assert_eq!(old.publish(node, reserved), NOTHING);
    assert!(old.peer.ended(node));
}

/// A device publishes a retained message for which there is no memory between two others. Returns its
/// answers, and what a subscriber gets.
fn publish_around_a_refusal(connect: Connect<'_>, qos: Qos) -> (Vec<String>, Vec<String>) {
    let config = ShardConfig { values_bytes_max: 1 << 20, ..shard_config() };
    let node = &mut Node::new(config, LoopLimits::default(), Caps::default());
    let payload = "x".repeat(1000);
    let (mut filler, _) = Device::connect(node, clean("filler"));
    for number in 0.. {
        let topic = format!("full/{number}");
        let value = Publish { is_retained: true, ..message(&topic, &payload, Qos::AtLeastOnce) };
        if filler.publish(node, value) != ["PubAck #1 0x0"] {
            break;
        }
    }
    let mut watcher = Device::subscribed(node, clean("watcher"), "plant/oven", Qos::AtMostOnce);
    let publishes = [
        Publish { id: 1, ..message("plant/oven", "1", qos) },
        Publish { id: 2, is_retained: true, ..message("plant/oven", &payload, qos) },
        message("plant/oven", "3", Qos::AtMostOnce),
        Publish { id: 4, ..message("plant/oven", "4", qos) },
    ];
    let answers = Device::connect(node, connect).0.ask_all(node, &publishes.map(Packet::Publish));
    (answers, watcher.receive(node))
}

#[test]
fn later_publishes_do_not_overtake_one_that_the_client_will_repeat() {
    detects(Mutation::MqttPublishOvertakes, || {
        for qos in [Qos::AtLeastOnce, Qos::ExactlyOnce] {
            let (_, received) = publish_around_a_refusal(session("a"), qos);
            assert_eq!(received, ["plant/oven 1 q0 #0"]);
        }
    });
}

#[test]
fn publish_that_is_refused_for_good_does_not_block_later_ones() {
    let (answers, received) = publish_around_a_refusal(clean("a"), Qos::AtLeastOnce);
    assert_eq!(answers, ["PubAck #1 0x0", "PubAck #2 0x97", "PubAck #4 0x0"]);
    assert_eq!(received, ["plant/oven 1 q0 #0", "plant/oven 3 q0 #0", "plant/oven 4 q0 #0"]);
}

/// A partition never stores a sequence number after a higher one, so a publish of the first connection can't
/// be stored late.
#[test]
fn resumed_session_keeps_its_producer_and_has_higher_sequence_numbers() {
    let node = &mut node();
    for _ in 0..2 {
        let (mut device, _) = Device::connect(node, session("a"));
        device.publish(node, message("oven", "x", Qos::AtLeastOnce));
        device.vanish(node);
    }
    let partition = example_class_set(Vec::new()).partition_of("oven");
    let stored = node.shard.shard().committed_after(partition, Offset(0));
    let [(first_producer, 1, _), (second_producer, number, _)] = stored[..] else { panic!("{stored:?}") };
    assert_eq!(first_producer, second_producer);
    assert!(number > u64::from(u32::MAX), "{number}");
}

#[test]
fn new_session_is_saved_before_the_first_answer() {
    let publish = Packet::Publish(message("plant/oven", "x", Qos::AtLeastOnce));
    for (packet, answer) in [(publish, "PubAck #1 0x0"), (Packet::PingReq, "PingResp")] {
        let node = &mut node();
        let (mut device, _) = Device::connect(node, session("a"));
        node.advance(Duration::from_secs(1));
        assert_eq!(device.ask(node, &packet), [answer]);
        assert_eq!(node.stat(Stat::MqttSessionWrites), 2);
    }
}

#[test]
fn acknowledgement_of_the_wrong_kind_is_a_protocol_error() {
    let node = &mut node();
    let mut device = Device::subscribed(node, clean("a"), "plant/oven", Qos::AtLeastOnce);
    device.publish(node, message("plant/oven", "x", Qos::AtLeastOnce));
    assert_eq!(device.acknowledge(node, AckKind::PubRec, 1), ["DISCONNECT 0x82"]);
}

#[test]
fn silent_client_is_closed_after_one_and_a_half_keep_alive_intervals() {
    let node = &mut node();
    let (mut device, _) = Device::connect(node, Connect { keep_alive_s: 10, ..clean("a") });
    node.advance(Duration::from_secs(14));
    assert_eq!(device.receive(node), NOTHING);
    node.advance(Duration::from_secs(2));
    assert_eq!(device.receive(node), ["DISCONNECT 0x8d"]);
}

/// The probes would disconnect a device that sleeps for longer than the system waits for them.
#[test]
fn tcp_keep_alive_is_only_enabled_for_mqtt_keep_alive_zero() {
    let node = &mut node();
    let has_keep_alive = [0, u16::MAX].map(|keep_alive_s| {
        let (device, _) = Device::connect(node, Connect { keep_alive_s, ..clean("") });
        node.sockets.borrow().has_keep_alive(device.peer.socket)
    });
    assert_eq!(has_keep_alive, [true, false]);
}

#[test]
fn tcp_waits_for_a_device_as_long_as_its_keep_alive_allows() {
    let node = &mut node();
    let (device, _) = Device::connect(node, Connect { keep_alive_s: 600, ..clean("") });
    assert_eq!(node.sockets.borrow().ack_timeout(device.peer.socket), Some(Duration::from_secs(900)));
}

#[test]
fn address_that_guesses_passwords_has_one_login_at_a_time() {
    let node = &mut node();
    let policy = Policy { anonymous: None, asks_backend: true, ..Policy::default() };
    node.set_access(Access { policy: policy.into(), ..Access::default() });
    for host in [1, 1, 1, 1, 2] {
        let mut device = Device { peer: node.connect_from([10, 0, 0, host].into()), version: Version::V5 };
        device.ask(
            node,
            &Packet::Connect(Connect { username: Some("ann"), password: Some(b"guess"), ..clean("a") }),
        );
    }
    assert_eq!(node.stat(Stat::Logins), 2);
}

#[test]
fn request_that_changes_nothing_does_not_save_the_session() {
    let node = &mut node();
    let mut device = Device::subscribed(node, session("a"), "news", Qos::AtLeastOnce);
    let writes = ["other", "news", "news"].map(|filter| {
        let before = node.stat(Stat::MqttSessionWrites);
        let mut buffer = Vec::new();
        let filters = Filters::encode(&[(filter, None)], &mut buffer);
        assert_eq!(device.ask(node, &Packet::Unsubscribe { id: 1, filters }).len(), 1);
        node.stat(Stat::MqttSessionWrites) - before
    });
    assert_eq!(writes, [0, 1, 0]);
}

/// Lets the user at an address retain messages until one is refused. Returns how many were stored.
fn retain_until_refused(node: &mut Node, host: u8, payload: &str) -> usize {
    let mut device = Device { peer: node.connect_from([10, 0, 0, host].into()), version: Version::V5 };
    device.ask(node, &Packet::Connect(clean("")));
    let is_stored = |number: &usize| {
        let topic = format!("a/{host}/{number}");
        let retained = Publish { is_retained: true, ..message(&topic, payload, Qos::AtLeastOnce) };
        device.publish(node, retained) == ["PubAck #1 0x0"]
    };
    (0..1000).take_while(is_stored).count()
}

#[test]
fn each_user_gets_its_quota_of_last_values() {
    let config = ShardConfig { values_bytes_per_user_max: 35_000, ..shard_config() };
    let node = &mut Node::new(config, LoopLimits::default(), Caps::default());
    assert_eq!([1, 2].map(|host| retain_until_refused(node, host, &"x".repeat(10_000))), [3, 3]);
}

#[test]
fn handful_of_users_cannot_take_all_last_values() {
    let config = ShardConfig { values_bytes_max: 1 << 20, ..shard_config() };
    let node = &mut Node::new(config, LoopLimits::default(), Caps::default());
    assert!(retain_until_refused(node, 1, &"x".repeat(10_000)) > 80);
    for host in 2..10 {
        retain_until_refused(node, host, "x");
    }
    assert!(retain_until_refused(node, 10, "x") > 0);
}
