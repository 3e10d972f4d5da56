//! P16: sessions keep all that they have when their partitions are split.

use super::{Device, NOTHING, Node, clean, message, session};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::{Class, ClassSet, OWN_PATTERN, Pattern};
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, shard_config};
use multibeam_wire::mqtt::{AckKind, Connect, Qos};
use std::sync::Arc;
use std::time::Duration;

struct World {
    node: Node,
    classes: ClassSet,
    publisher: Device,
}

fn class(pattern: &str, partitions: u16) -> Class {
    Class { pattern: Pattern::new(pattern).unwrap(), partitions, ..example_classes().pop().unwrap() }
}

impl World {
    /// All topics of the tests are in one partition.
    fn new() -> Self {
        let classes = example_class_set(vec![class(">", 1)]);
        let config = ShardConfig { classes: Arc::new(classes.clone()), ..shard_config() };
        let mut node = Node::new(config, LoopLimits::default(), Caps::default());
        let (publisher, _) = Device::connect(&mut node, clean("publisher"));
        Self { node, classes, publisher }
    }

    /// Adds a class, or raises its partitions.
    fn split(&mut self, pattern: &str, partitions: u16) {
        let mut classes = self.classes.configured().to_vec();
        match classes.iter_mut().find(|class| class.pattern.as_str() == pattern) {
            Some(class) => class.partitions = partitions,
            None => classes.insert(0, class(pattern, partitions)),
        }
        self.classes = self.node.split(&self.classes, classes);
    }

    fn publish(&mut self, topic: &str, payload: &str, qos: Qos) {
        self.publisher.publish(&mut self.node, message(topic, payload, qos));
        if qos == Qos::ExactlyOnce {
            self.publisher.acknowledge(&mut self.node, AckKind::PubRel, 1);
        }
    }

    /// Resumes a session, and returns its deliveries. Partitions have no order between them, so they are
    /// sorted.
    fn resume(&mut self, client_id: &str) -> (Device, Vec<String>) {
        let (mut device, mut received) = Device::connect(&mut self.node, session(client_id));
        received.extend(device.receive(&mut self.node));
        assert_eq!(received.remove(0), "CONNACK 0x0 present");
        received.sort();
        (device, received)
    }
}

/// Leaves out the packet ids, which depend on the order of the partitions.
fn messages(received: Vec<String>) -> Vec<String> {
    let mut messages: Vec<_> =
        received.iter().map(|text| text.split(" q").next().unwrap().to_owned()).collect();
    messages.sort();
    messages
}

#[test]
fn connected_sessions_stay_and_nothing_is_written_for_them() {
    let world = &mut World::new();
    // The partitions of a new node have no partition states yet, and the first ones count as a new
    // generation.
    world.split("other.a.{id}", 2);
    let mut devices = [session("a"), clean("b")]
        .map(|connect| Device::subscribed(&mut world.node, connect, "+/oven", Qos::AtLeastOnce));
    world.node.advance(Duration::from_secs(10));
    let writes = world.node.stat(Stat::MqttSessionWrites);
    world.split("plant.{id}", 4);
    world.node.advance(Duration::from_secs(1));
    assert_eq!(world.node.stat(Stat::MqttSessionWrites), writes);
    world.publish("plant/oven", "1", Qos::AtLeastOnce);
    world.publish("home/oven", "2", Qos::AtLeastOnce);
    for device in &mut devices {
        assert_eq!(device.receive(&mut world.node), ["plant/oven 1 q1 #1", "home/oven 2 q1 #2"]);
    }
}

#[test]
fn absent_session_gets_what_it_has_missed_across_two_splits() {
    let world = &mut World::new();
    let mut device = Device::subscribed(&mut world.node, session("a"), "+/+", Qos::AtLeastOnce);
    device.subscribe(&mut world.node, "$gap", Qos::AtMostOnce);
    world.publish("plant/oven", "seen", Qos::AtLeastOnce);
    device.acknowledge(&mut world.node, AckKind::PubAck, 1);
    device.vanish(&mut world.node);
    world.publish("plant/oven", "1", Qos::AtLeastOnce);
    world.split("plant.{id}", 2);
    world.publish("plant/mill", "2", Qos::AtLeastOnce);
    world.publish("home/oven", "3", Qos::AtLeastOnce);
    world.split("plant.{id}", 8);
    world.publish("plant/oven", "4", Qos::AtLeastOnce);
    let expected = ["home/oven 3", "plant/mill 2", "plant/oven 1", "plant/oven 4"];
    assert_eq!(messages(world.resume("a").1), expected);
}

#[test]
fn packets_in_flight_keep_their_ids_and_acknowledged_ones_are_not_repeated() {
    for leaves_first in [true, false] {
        let world = &mut World::new();
        let mut device = Device::subscribed(&mut world.node, session("a"), "+/+", Qos::ExactlyOnce);
        world.publish("plant/oven", "1", Qos::ExactlyOnce);
        world.publish("home/oven", "2", Qos::AtLeastOnce);
        world.publish("plant/mill", "3", Qos::AtLeastOnce);
        world.publish("home/door", "4", Qos::AtLeastOnce);
        for id in [2, 3] {
            device.acknowledge(&mut world.node, AckKind::PubAck, id);
        }
        if leaves_first {
            device.vanish(&mut world.node);
            world.split("plant.{id}", 4);
        } else {
            world.split("plant.{id}", 4);
            device.vanish(&mut world.node);
        }
        assert_eq!(world.resume("a").1, ["home/door 4 q1 #4 dup", "plant/oven 1 q2 #1 dup"]);
    }
}

#[test]
fn packet_whose_message_is_gone_is_released_once_all_children_have_passed_it() {
    let world = &mut World::new();
    let device = Device::subscribed(&mut world.node, session("a"), "plant/+", Qos::ExactlyOnce);
    world.publish("plant/oven", "1", Qos::ExactlyOnce);
    device.vanish(&mut world.node);
    world.split("plant.{id}", 4);
    world.node.advance(Duration::from_secs(700));
    assert_eq!(world.resume("a").1, ["PubRel #1 0x0"]);
}

#[test]
fn session_keeps_subscriptions_that_have_outgrown_its_limit() {
    let world = &mut World::new();
    let mut device = Device::subscribed(&mut world.node, session("a"), "plant/+/heat", Qos::AtLeastOnce);
    for filter in ["plant/+/speed", "plant/+/noise"] {
        device.subscribe(&mut world.node, filter, Qos::AtLeastOnce);
    }
    device.vanish(&mut world.node);
    world.split("plant.{id}.*", 512);
    world.resume("a").0.vanish(&mut world.node);
    world.publish("plant/oven/noise", "1", Qos::AtLeastOnce);
    assert_eq!(messages(world.resume("a").1), ["plant/oven/noise 1"]);
}

#[test]
fn held_shared_subscription_keeps_its_backlog_for_a_new_member() {
    const FILTER: &str = "$share/workers/plant/+";
    let world = &mut World::new();
    let first = Device::subscribed(&mut world.node, session("first"), FILTER, Qos::AtMostOnce);
    world.publish("plant/oven", "seen", Qos::AtLeastOnce);
    world.node.advance(Duration::from_secs(1));
    first.vanish(&mut world.node);
    world.publish("plant/oven", "1", Qos::AtLeastOnce);
    world.split("plant.{id}", 4);
    world.publish("plant/mill", "2", Qos::AtLeastOnce);
    let (mut second, _) = Device::connect(&mut world.node, clean("second"));
    let mut received = second.subscribe(&mut world.node, FILTER, Qos::AtMostOnce);
    world.node.advance(Duration::from_secs(1));
    received.extend(second.receive(&mut world.node));
    assert_eq!(messages(received), ["SUBACK [0]", "plant/mill 2", "plant/oven 1"]);
}

#[test]
fn split_of_the_records_keeps_sessions_wills_and_client_ids() {
    let world = &mut World::new();
    Device::subscribed(&mut world.node, session("absent"), "gone", Qos::AtLeastOnce).vanish(&mut world.node);
    let will = Some(message("gone", "x", Qos::AtLeastOnce));
    let (mut with_will, _) = Device::connect(&mut world.node, Connect { will, ..clean("will") });
    let (mut transient, _) = Device::connect(&mut world.node, clean("transient"));
    world.split(OWN_PATTERN, 32);
    assert_eq!(with_will.receive(&mut world.node), NOTHING);
    assert_eq!(transient.receive(&mut world.node), NOTHING);
    with_will.vanish(&mut world.node);
    assert_eq!(world.resume("absent").1, ["gone x q1 #1"]);
    Device::connect(&mut world.node, clean("transient"));
    assert_eq!(transient.receive(&mut world.node), ["DISCONNECT 0x8e"]);
}
