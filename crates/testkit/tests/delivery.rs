//! Deliveries to a subscriber: start positions, gaps, and windows.

use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::TopicLogId;
use multibeam_model::log_name::TopicLogName;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{classes_keeping, example_class_set, shard_config};
use multibeam_wire::{Payload, Position, Seq, Start, SubscriptionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

fn node(retain: u32) -> Node {
    let config = ShardConfig {
        classes: classes_keeping(retain),
        topics_bytes_max: 4 * multibeam_shard::footprint().idle_topic,
        ..shard_config()
    };
    Node::new(config, LoopLimits::default(), Caps { tx_bytes: 1 << 20, ..Caps::default() })
}

/// Publishes `count` messages to `topic`, with numbers from `first` on.
fn fill(node: &mut Node, publisher: &mut Peer, topic: &str, first: u64, count: u64) {
    for number in first..first + count {
        publisher.send(node, &publish(number, topic, b"body"));
    }
    publisher.receive(node);
}

/// Channel of a frame.
fn channel(frame: &str) -> Option<&str> {
    frame.split("ChannelId(").nth(1)?.split(')').next()
}

/// Channel of a subscription, from SUBSCRIBED.
fn channel_of(received: &[String], subscription: u32) -> Option<&str> {
    let name = format!("SubscriptionId({subscription})");
    channel(received.iter().find(|frame| frame.starts_with("Subscribed") && frame.contains(&name))?)
}

/// Received frames in short form: `s 3:2..3:4` subscribed, `d 3:5` delivered, `g 3:1..3:4 reason` gap.
fn summary(peer: &mut Peer, node: &mut Node) -> Vec<String> {
    let position = |text: &str| {
        let numbers: Vec<&str> =
            text.split(|c: char| !c.is_ascii_digit()).filter(|part| !part.is_empty()).collect();
        format!("{}:{}", numbers[0], numbers[1])
    };
    let field =
        |frame: &str, name: &str| position(frame.split(&format!(" {name}: Position")).nth(1).unwrap());
    let shorten = |frame: String| {
        if frame.starts_with("Subscribed") {
            Some(format!("s {}..{}", field(&frame, "from"), field(&frame, "head")))
        } else if frame.starts_with("Delivery") {
            Some(format!("d {}", field(&frame, "position")))
        } else if frame.starts_with("Gap") {
            let reason = frame.rsplit("reason: ").next().unwrap().split(',').next().unwrap().to_lowercase();
            Some(format!("g {}..{} {reason}", field(&frame, "from"), field(&frame, "to")))
        } else {
            None
        }
    };
    peer.receive(node).into_iter().filter_map(shorten).collect()
}

#[test]
fn subscription_starts_new_last_or_after_cursor() {
    let mut node = node(8);
    let mut publisher = node.client();
    fill(&mut node, &mut publisher, "a", 1, 3);
    let mut subscriber = node.client();
    subscriber.send(&mut node, &subscribe(1, "a", Start::New));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 3:3..3:3"]);
    subscriber.send(&mut node, &subscribe(2, "a", Start::Last));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 3:2..3:3", "d 3:3"]);
    subscriber.send(&mut node, &subscribe(3, "a", Start::After(Position::new(3, 1))));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 3:1..3:3", "d 3:2", "d 3:3"]);
    fill(&mut node, &mut publisher, "a", 4, 1);
    assert_eq!(summary(&mut subscriber, &mut node), ["d 3:4"; 3]);
}

#[test]
fn slow_subscriber_gets_one_gap_and_the_retained_messages() {
    let mut node = node(2);
    let mut publisher = node.client();
    let mut subscriber = node.client();
    subscriber.raw.window = 0;
    subscriber.send(&mut node, &subscribe(1, "a", Start::New));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 3:0..3:0"]);
    fill(&mut node, &mut publisher, "a", 1, 5);
    assert_eq!(summary(&mut subscriber, &mut node), [""; 0], "the window is 0");
    assert!(node.stat(Stat::WindowFull) > 0);
    subscriber.raw.window = 100;
    subscriber.send(&mut node, &Payload::WindowUpdate);
    assert_eq!(summary(&mut subscriber, &mut node), ["g 3:0..3:3 overflow", "d 3:4", "d 3:5"]);
}

#[test]
fn cursor_of_earlier_generation_causes_gap() {
    let mut node = node(8);
    let mut subscriber = node.client();
    // The gap is sent although no message is stored yet.
    subscriber.send(&mut node, &subscribe(1, "a", Start::After(Position::new(2, 7))));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 2:7..3:0", "g 2:7..3:0 generation"]);
    let mut publisher = node.client();
    fill(&mut node, &mut publisher, "a", 1, 1);
    assert_eq!(summary(&mut subscriber, &mut node), ["d 3:1"]);
    subscriber.send(&mut node, &subscribe(2, "a", Start::After(Position::new(1, 900))));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 1:900..3:1", "g 1:900..3:0 generation", "d 3:1"]);
}

#[test]
fn cursor_of_evicted_topic_causes_uncertain_gap() {
    let mut node = node(8);
    let mut publisher = node.client();
    // All in one partition, which remembers only the last evicted position.
    for (number, topic) in (1..).zip(["alarm.a", "alarm.b", "alarm.c", "alarm.d", "alarm.e"]) {
        fill(&mut node, &mut publisher, topic, number, 1);
    }
    assert_eq!(node.stat(Stat::TopicsEvicted), 1);
    let mut subscriber = node.client();
    subscriber.send(&mut node, &subscribe(1, "alarm.a", Start::After(Position::new(3, 0))));
    assert_eq!(summary(&mut subscriber, &mut node), ["s 3:0..3:1", "g 3:0..3:1 uncertain"]);
    fill(&mut node, &mut publisher, "alarm.a", 6, 1);
    assert_eq!(summary(&mut subscriber, &mut node), ["d 3:6"]);
}

#[test]
fn channels_of_a_session_are_distinct() {
    let mut node = node(8);
    let mut publisher = node.client();
    let mut subscriber = node.client();
    for subscription in 1..=9 {
        let topic = if subscription == 5 { "b" } else { "a" };
        subscriber.send(&mut node, &subscribe(subscription, topic, Start::New));
    }
    let received = subscriber.receive(&mut node);
    let find_channel = |received: &[String], name| channel_of(received, name).unwrap().to_owned();
    let mut channels: BTreeMap<_, _> = (1..=9).map(|name| (name, find_channel(&received, name))).collect();
    // The first channel has the number of the topic log, and may be reused.
    for ended in [1, 4, 7] {
        subscriber.send(&mut node, &Payload::Unsubscribe(SubscriptionId(ended)));
    }
    for again in [4, 1, 7] {
        subscriber.send(&mut node, &subscribe(again, "a", Start::New));
        channels.insert(again, find_channel(&subscriber.receive(&mut node), again));
    }
    let distinct: BTreeSet<_> = channels.values().collect();
    assert_eq!(distinct.len(), 9, "{channels:?}");
    fill(&mut node, &mut publisher, "a", 1, 1);
    let received = subscriber.receive(&mut node);
    let received: BTreeSet<_> = received.iter().map(|frame| channel(frame).unwrap()).collect();
    let expected = channels.iter().filter(|(subscription, _)| **subscription != 5);
    assert_eq!(received, expected.map(|(_, channel)| channel.as_str()).collect());
}

/// When all messages after an uncertain position are evicted, the gap before the first retained message is
/// certain. A follower must report this like the home shard.
#[test]
fn eviction_makes_gap_certain_for_followers() {
    let config = ShardConfig {
        classes: classes_keeping(2),
        topics_bytes_max: 4 * multibeam_shard::footprint().idle_topic,
        ..shard_config()
    };
    let mut node = Node::with_idle_shards(1, config, LoopLimits::default(), Caps::default());
    // All in one partition, which remembers only the last evicted position.
    let names = (0..).map(|n| format!("t{n}"));
    let classes = example_class_set(Vec::new());
    let mut here = names.filter(|name| classes.partition_of(name).home(2).0 == 0);
    let first = here.next().unwrap();
    let partition = classes.partition_of(&first);
    let topics: Vec<_> = std::iter::once(first.clone())
        .chain(here.filter(|name| classes.partition_of(name) == partition).take(4))
        .collect();
    let mut publisher = node.client();
    for (number, topic) in (1..).zip(&topics) {
        fill(&mut node, &mut publisher, topic, number, 1);
    }
    let mut follower = node.mailbox_of(1);
    let mut state_after = |node: &mut Node, publisher: &mut Peer, first, count| {
        fill(node, publisher, &topics[0], first, count);
        let name = TopicLogName::of_topic(topics[0].as_str().into(), partition);
        follower.send_to_shard(
            0,
            ShardCommand::Follow {
                topic_log: TopicLogId { slot: 0, generation: 0 },
                name,
                share: multibeam_broker::collections::fair_queue::UserKey::NONE,
                user_bytes: 0,
            },
        );
        follower.flush();
        follower.arm();
        node.run();
        let mut followed = None;
        while let Some((_, command)) = follower.receive() {
            if let ShardCommand::Followed { result, .. } = command {
                followed = Some(result.unwrap());
            }
            follower.drained();
            node.run();
        }
        let state = followed.unwrap();
        (state.start.0, state.uncertain_to.0)
    };
    assert_eq!(
        state_after(&mut node, &mut publisher, 6, 2),
        (6, 1),
        "the topic was evicted with its first message"
    );
    assert_eq!(state_after(&mut node, &mut publisher, 8, 2), (8, 1));
}

#[test]
fn unsubscribe_ends_deliveries() {
    let mut node = node(8);
    let mut publisher = node.client();
    let mut subscriber = node.client();
    subscriber.send(&mut node, &subscribe(1, "a", Start::New));
    subscriber.send(&mut node, &subscribe(2, "a", Start::New));
    subscriber.send(&mut node, &Payload::Unsubscribe(SubscriptionId(1)));
    let subscribed = subscriber.receive(&mut node);
    fill(&mut node, &mut publisher, "a", 1, 1);
    let received = subscriber.receive(&mut node);
    assert_eq!(received.len(), 1, "{received:?}");
    assert_eq!(channel(&received[0]), channel_of(&subscribed, 2));
    // One subscription, and the system topics of both clients.
    assert_eq!(node.stat(Stat::Subscriptions), 1 + 2);
}

#[test]
fn small_window_allows_one_frame_at_a_time() {
    let mut node = node(8);
    let mut publisher = node.client();
    let mut subscriber = node.client();
    // One unit of 16 bytes: less than any delivery.
    subscriber.raw.window = 1;
    subscriber.send(&mut node, &subscribe(1, "a", Start::New));
    subscriber.receive(&mut node);
    for number in 1..=3 {
        publisher.send(&mut node, &publish(number, "a", &[7; 50]));
    }
    for expected in 1..=3 {
        assert_eq!(summary(&mut subscriber, &mut node), [format!("d 3:{expected}")]);
        assert_eq!(summary(&mut subscriber, &mut node), [""; 0]);
        subscriber.raw.ack = Some(Seq(expected));
        subscriber.send(&mut node, &Payload::Ack);
    }
}

#[test]
fn retried_publish_is_acknowledged_and_stored_once() {
    let mut node = node(8);
    let mut subscriber = node.client();
    subscriber.send(&mut node, &subscribe(1, "a", Start::New));
    subscriber.receive(&mut node);
    for _ in 0..2 {
        let mut publisher = node.client();
        publisher.send(&mut node, &publish(5, "a", b"once"));
        assert_eq!(publisher.receive(&mut node), ["Ack"]);
    }
    assert_eq!(summary(&mut subscriber, &mut node), ["d 3:1"]);
    assert_eq!((node.stat(Stat::Stored), node.stat(Stat::Duplicates)), (1, 1));
}

#[test]
fn busy_topic_does_not_starve_other_topics() {
    let limits = LoopLimits { send_bytes: 1, ..LoopLimits::default() };
    let mut node = Node::new(shard_config(), limits, Caps::default());
    let mut publisher = node.client();
    let mut subscriber = node.client();
    subscriber.raw.window = 3;
    for (subscription, topic) in [(1, "busy"), (2, "calm")] {
        subscriber.send(&mut node, &subscribe(subscription, topic, Start::New));
    }
    let subscribed = subscriber.receive(&mut node);
    fill(&mut node, &mut publisher, "busy", 1, 20);
    fill(&mut node, &mut publisher, "calm", 21, 1);
    let calm = channel_of(&subscribed, 2);
    let mut received = Vec::new();
    for ack in 1..=4 {
        received.extend(subscriber.receive(&mut node));
        subscriber.raw.ack = Some(Seq(ack));
        subscriber.send(&mut node, &Payload::Ack);
    }
    assert!(received.iter().any(|frame| channel(frame) == calm), "{received:?}");
}

#[test]
fn node_sends_heartbeat_in_each_interval() {
    let config = ShardConfig { heartbeat_interval: Duration::from_secs(2), ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let mut peer = node.client();
    for _ in 0..5 {
        node.advance(Duration::from_secs(2));
        assert_eq!(peer.receive(&mut node), ["Heartbeat"]);
        peer.send(&mut node, &Payload::Heartbeat);
    }
}

#[test]
fn topics_without_subscribers_are_replaced() {
    let mut node = node(8);
    let mut client = node.client();
    for (subscription, topic) in (1..).zip(["a", "b", "c", "d"]) {
        client.send(&mut node, &subscribe(subscription, topic, Start::New));
    }
    client.receive(&mut node);
    client.send(&mut node, &publish(1, "e", b"x"));
    assert_eq!(client.receive(&mut node), ["Ack"], "topics with subscribers are charged to their users");
    for subscription in 1..=4 {
        client.send(&mut node, &Payload::Unsubscribe(SubscriptionId(subscription)));
    }
    client.receive(&mut node);
    for (number, topic) in (2..).zip(["e", "f", "g", "h", "i"]) {
        client.send(&mut node, &publish(number, topic, b"x"));
        assert_eq!(client.receive(&mut node), ["Ack"], "{topic}");
    }
    // One of the five is a system topic. The first four had no messages to forget.
    assert_eq!((node.stat(Stat::Topics), node.stat(Stat::TopicsEvicted)), (5, 1));
}
