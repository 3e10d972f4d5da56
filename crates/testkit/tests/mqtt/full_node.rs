//! A node whose budgets are full keeps what a session or a group still waits for (K2, K7).

use super::{Device, NOTHING, Node, clean, message, session};
use multibeam_broker::commands::command::{Redirect, ShardCommand};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::mutations::Mutation;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::detects;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::mqtt::{AckKind, Packet, Qos, Version};
use std::net::Ipv4Addr;
use std::time::Duration;

const MESSAGES_BYTES_MAX: usize = 256 << 10;

fn node() -> Node {
    let config = ShardConfig {
        messages_bytes_max: MESSAGES_BYTES_MAX,
        topics_bytes_max: 64 << 10,
        ..ShardConfig::default()
    };
    Node::new(config, LoopLimits::default(), Caps::default())
}

/// A client that is a user of its own, because it has its own address.
fn publisher(node: &mut Node, user: u8) -> Device {
    let peer = node.connect_from(Ipv4Addr::new(10, 0, 0, user).into());
    let mut device = Device { peer, version: Version::V5 };
    device.ask(node, &Packet::Connect(clean(&format!("user-{user}"))));
    device
}

/// Forty meters fill the budget for messages twice.
fn send_readings(node: &mut Node) {
    let evicted = node.stat(Stat::EvictedByBudget);
    let mut meters: Vec<Device> = (1..=40).map(|user| publisher(node, user)).collect();
    for reading in 0..2 * MESSAGES_BYTES_MAX / 1000 {
        let topic = format!("meter/{}", reading % 40);
        meters[reading % 40].publish(node, message(&topic, &"x".repeat(1000), Qos::AtLeastOnce));
    }
    assert!(node.stat(Stat::EvictedByBudget) > evicted);
}

/// The back end fills the budget for topics twice.
fn send_replies(node: &mut Node) {
    send_to_new_topics(node, "reply");
}

/// The same with topics under a first level. It makes all others with two levels there uncertain.
fn send_to_new_topics(node: &mut Node, level: &str) {
    let mut backend = publisher(node, 0);
    for number in 0..400 {
        backend.publish(node, message(&format!("{level}/n{number}"), "ok", Qos::AtLeastOnce));
    }
    assert!(node.stat(Stat::TopicsEvicted) > 0);
}

fn send_command(node: &mut Node) {
    publisher(node, 0).publish(node, message("cmd/7/valve", "close", Qos::AtLeastOnce));
}

fn has_command(node: &mut Node) -> bool {
    let (mut valve, mut received) = Device::connect(node, session("valve"));
    received.extend(valve.receive(node));
    received.iter().any(|packet| packet.starts_with("cmd/7/valve close"))
}

#[test]
fn command_for_a_session_or_a_group_outlasts_floods_beside_an_abandoned_logger() {
    detects(Mutation::OwedNotMarked, || {
        for filter in ["cmd/7/valve", "cmd/+/valve", "$share/valves/cmd/#"] {
            for flood in [send_readings, send_replies] {
                let node = &mut node();
                Device::subscribed(node, session("logger"), "#", Qos::AtLeastOnce).vanish(node);
                Device::subscribed(node, session("valve"), filter, Qos::AtLeastOnce).vanish(node);
                send_command(node);
                flood(node);
                assert!(has_command(node), "{filter}");
                assert!(node.stat(Stat::BacklogsUnprotected) > 0, "the logger has pinned the memory");
            }
        }
    });
}

#[test]
fn command_outlasts_readings_at_qos_0_under_the_same_filter() {
    detects(Mutation::OwedNotMarked, || {
        let node = &mut node();
        Device::subscribed(node, session("valve"), "cmd/#", Qos::AtLeastOnce).vanish(node);
        send_command(node);
        let mut backend = publisher(node, 0);
        for reading in 0..4 * MESSAGES_BYTES_MAX / 1000 {
            let topic = format!("cmd/{}/level", reading % 40);
            backend.ask(node, &Packet::Publish(message(&topic, &"x".repeat(1000), Qos::AtMostOnce)));
        }
        assert!(has_command(node));
    });
}

/// Each of the two backlogs fits into half of the budget, but not together with the other one.
#[test]
fn command_stays_while_one_large_backlog_takes_the_place_of_another() {
    let config = ShardConfig { topics_bytes_max: 2 << 20, ..ShardConfig::default() };
    let node = &mut Node::new(config, LoopLimits::default(), Caps::default());
    for (client_id, filter) in [("valve", "cmd/7/valve"), ("first", "first/#"), ("second", "second/#")] {
        Device::subscribed(node, session(client_id), filter, Qos::AtLeastOnce).vanish(node);
    }
    send_command(node);
    let mut backend = publisher(node, 0);
    // Little time passes between the messages, so that they arrive in the middle of each backlog scan.
    let mut send = |node: &mut Node, kind: &str, count: usize| {
        for number in 0..count {
            let mut bytes = Vec::new();
            let topic = format!("{kind}/{number}");
            Packet::Publish(message(&topic, "ok", Qos::AtLeastOnce)).encode(Version::V5, &mut bytes);
            backend.peer.send_raw(node, &bytes);
            node.advance(Duration::from_millis(1));
            node.sockets.borrow_mut().pull(backend.peer.socket, usize::MAX);
        }
    };
    send(node, "first", 2_700);
    send(node, "second", 2_900);
    send(node, "reply", 1_000);
    Device::connect(node, clean("first"));
    send(node, "event", 1_500);
    assert!(node.stat(Stat::TopicsEvicted) > 0);
    assert!(has_command(node));
}

#[test]
fn message_is_owed_while_it_is_in_flight_and_not_after_its_acknowledgement() {
    detects(Mutation::OwedNotMarked, || {
        let node = &mut node();
        let valve = Device::subscribed(node, session("valve"), "cmd/7/valve", Qos::AtLeastOnce);
        send_command(node);
        valve.vanish(node);
        send_readings(node);
        assert!(node.stat(Stat::OwedBytes) > 0);
        let (mut valve, received) = Device::connect(node, session("valve"));
        assert_eq!(received[1..], ["cmd/7/valve close q1 #1 dup"]);
        valve.acknowledge(node, AckKind::PubAck, 1);
        send_readings(node);
        assert_eq!(node.stat(Stat::OwedBytes), 0);
    });
}

#[test]
fn gap_in_the_parent_topic_of_a_filter_names_that_topic() {
    let node = &mut node();
    let mut valve = Device::subscribed(node, session("valve"), "cmd/7/#", Qos::AtLeastOnce);
    valve.subscribe(node, "$gap", Qos::AtMostOnce);
    send_to_new_topics(node, "cmd");
    send_command(node);
    assert_eq!(valve.receive(node), ["cmd/7/valve close q1 #1"]);
    valve.acknowledge(node, AckKind::PubAck, 1);
    valve.vanish(node);
    let (_, received) = Device::connect(node, session("valve"));
    assert!(matches!(&received[1..], [gap] if gap.contains(r#""topic":"cmd/7""#)), "{received:?}");
}

#[test]
fn session_to_which_nothing_was_sent_counts_no_loss() {
    let node = &mut node();
    Device::subscribed(node, session("valve"), "cmd/7/#", Qos::AtLeastOnce).vanish(node);
    send_to_new_topics(node, "cmd");
    assert_eq!(Device::connect(node, session("valve")).1[1..], NOTHING);
    // Only the topic `cmd/7` is uncertain, because the filter matches none of the evicted topics.
    assert_eq!([Stat::MessagesLost, Stat::UncertainGaps].map(|stat| node.stat(stat)), [0, 1]);
}

#[test]
fn quiet_session_that_leaves_a_draining_node_gets_no_gap_for_evicted_topics() {
    let node = &mut node();
    let mut valve = Device::subscribed(node, session("valve"), "cmd/7", Qos::AtLeastOnce);
    valve.subscribe(node, "$gap", Qos::AtMostOnce);
    send_to_new_topics(node, "cmd");
    let within = Duration::from_secs(1);
    node.command(ShardCommand::Redirect(Redirect::Drain { until: node.now + 10 * within, within }));
    node.advance(2 * within);
    node.command(ShardCommand::Redirect(Redirect::None));
    assert_eq!(Device::connect(node, session("valve")).1[1..], NOTHING);
}
