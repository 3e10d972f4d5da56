//! A connection gets the messages of a partition in one order, across its subscriptions.

use super::{Device, Node, clean, message, session};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::mutations::Mutation;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::detects;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::mqtt::{Ack, AckKind, Packet, Publish, Qos};

/// The events of some doors, and an alarm that has one subscription for each door.
#[derive(Clone, Copy)]
struct Doors {
    doors: usize,
    /// The last level of the filters, which may be a wildcard.
    last_level: &'static str,
    qos: Qos,
    events: usize,
    event_bytes: usize,
    is_alarm_offline: bool,
}

const TWO_DOORS: Doors = Doors {
    doors: 2,
    last_level: "state",
    qos: Qos::AtLeastOnce,
    events: 200,
    event_bytes: 4,
    is_alarm_offline: false,
};

fn node() -> Node {
    // This leaves 512 KiB for pages.
    let config = ShardConfig { messages_bytes_max: 8 << 20, ..ShardConfig::default() };
    Node::new(config, LoopLimits::default(), Caps::default())
}

impl Doors {
    /// Checks that the alarm gets all events in order.
    fn check(self, node: &mut Node) {
        let (mut alarm, _) = Device::connect(node, session("alarm"));
        for door in 0..self.doors {
            alarm.subscribe(node, &format!("door/{door}/{}", self.last_level), self.qos);
        }
        let (alarm, first) = if self.is_alarm_offline {
            alarm.vanish(node);
            self.publish(node);
            Device::connect(node, session("alarm"))
        } else {
            self.publish(node);
            let first = alarm.receive(node);
            (alarm, first)
        };
        assert_eq!(read_all(node, alarm, first), Vec::from_iter(0..self.events));
    }

    fn publish(self, node: &mut Node) {
        let (mut writer, _) = Device::connect(node, clean("writer"));
        for event in 0..self.events {
            // Some doors have several events in a row.
            let topic = format!("door/{}/state", (event * 2 / 3) % self.doors);
            let payload = format!("{event:0width$}", width = self.event_bytes);
            writer.publish(node, Publish { id: 1, ..message(&topic, &payload, Qos::ExactlyOnce) });
            writer.acknowledge(node, AckKind::PubRel, 1);
        }
    }
}

/// Acknowledges packets until no more arrive, and returns the numbers of the events.
fn read_all(node: &mut Node, mut alarm: Device, mut received: Vec<String>) -> Vec<usize> {
    let mut events = Vec::new();
    while !received.is_empty() {
        let mut answers = Vec::new();
        for packet in &received {
            let (kind, id) = match packet.split(' ').collect::<Vec<_>>()[..] {
                ["PubRel", id, _] => (AckKind::PubComp, id),
                [_, payload, qos, id] => {
                    events.push(payload.parse().unwrap());
                    (if qos == "q2" { AckKind::PubRec } else { AckKind::PubAck }, id)
                }
                _ => continue,
            };
            answers.push(Packet::Ack(Ack::new(kind, id[1..].parse().unwrap())));
        }
        received = alarm.ask_all(node, &answers);
    }
    events
}

#[test]
fn topics_and_filters_keep_their_order_live_and_after_a_reconnect() {
    detects(Mutation::SubscriptionsNotMerged, || {
        for is_alarm_offline in [false, true] {
            for last_level in ["state", "+", "#"] {
                Doors { last_level, is_alarm_offline, ..TWO_DOORS }.check(&mut node());
            }
        }
    });
}

#[test]
fn more_filters_than_a_client_has_pages_read_each_page_once() {
    let node = &mut node();
    Doors { doors: 40, last_level: "+", is_alarm_offline: true, ..TWO_DOORS }.check(node);
    assert!(node.stat(Stat::Pages) <= 45, "{} pages", node.stat(Stat::Pages));
}

#[test]
fn order_holds_when_the_pages_do_not_fit_into_memory() {
    Doors { doors: 20, last_level: "+", event_bytes: 10_000, is_alarm_offline: true, ..TWO_DOORS }
        .check(&mut node());
}

#[test]
fn one_save_covers_the_messages_at_qos_2_of_several_subscriptions() {
    let writes = |doors| {
        let node = &mut node();
        Doors { doors, qos: Qos::ExactlyOnce, is_alarm_offline: true, ..TWO_DOORS }.check(node);
        // Each SUBSCRIBE has had a save of its own.
        node.stat(Stat::MqttSessionWrites) - doors as u64
    };
    assert_eq!(writes(30), writes(1));
}

#[test]
fn overlapping_subscriptions_of_mqtt_3_get_one_copy_at_qos_2() {
    let node = &mut node();
    let mut alarm = Device::subscribed(node, session("alarm"), "door/1/state", Qos::ExactlyOnce);
    alarm.subscribe(node, "door/+/state", Qos::ExactlyOnce);
    alarm.vanish(node);
    Doors { events: 9, ..TWO_DOORS }.publish(node);
    let (alarm, first) = Device::connect(node, session("alarm"));
    assert_eq!(read_all(node, alarm, first), Vec::from_iter(0..9));
}

#[test]
fn messages_are_released_in_the_order_of_their_receipts() {
    let node = &mut node();
    let mut alarm = Device::subscribed(node, session("alarm"), "door/+/state", Qos::ExactlyOnce);
    Doors { events: 2, ..TWO_DOORS }.publish(node);
    assert_eq!(alarm.receive(node).len(), 2);
    let receipts = [2, 1].map(|id| Packet::Ack(Ack::new(AckKind::PubRec, id)));
    assert_eq!(alarm.ask_all(node, &receipts), ["PubRel #2 0x0", "PubRel #1 0x0"]);
}
