//! P11: a user gets one share of the work of a shard, however many connections it has. Here users are
//! addresses.

use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::commands::command::{ShardCommand, Stored};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::PartitionId;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, raw_client, shard_config};
use multibeam_wire::{ErrorCode, Generation, Keys, Payload, Position, Publish, Start};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

const HOSTILE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 66));

/// Connections of one user, each with a producer id of its own.
fn crowd(node: &mut Node, count: u128) -> Vec<Peer> {
    let connect = |number| {
        let mut peer = node.connect_from(HOSTILE);
        peer.send(node, &Payload::Hello(raw_client::hello(100 + number)));
        peer.receive(node);
        peer
    };
    (0..count).map(connect).collect()
}

/// Sends publishes that the node reads in its next turn.
fn push_publishes(node: &Node, peer: &mut Peer, topic: &str, count: u64) {
    let bytes: Vec<u8> =
        (1..=count).flat_map(|number| peer.raw.encode(&publish(number, topic, b"x"))).collect();
    peer.push(node, &bytes);
}

/// Publishes a message, and returns by how much a statistic has grown when that is answered.
fn growth_during_publish(node: &mut Node, peer: &mut Peer, stat: Stat) -> u64 {
    let before = node.stat(stat);
    push_publishes(node, peer, "quiet", 1);
    while !peer.take_sent(node, &mut Vec::new()) {
        node.turn();
    }
    node.stat(stat) - before
}

#[test]
fn input_of_many_connections_delays_a_neighbour_no_more_than_that_of_one() {
    // In the second case a turn is full before a share is used up.
    for (connection_work_max, turn_work_max) in [(200, 1200), (1200, 200)] {
        let [one, many] = [1, 100].map(|count| {
            let config = ShardConfig { connection_work_max, turn_work_max, ..shard_config() };
            let mut node = Node::new(config, LoopLimits::default(), Caps::default());
            let (mut crowd, mut neighbour) = (crowd(&mut node, count), node.client());
            crowd.iter_mut().for_each(|peer| push_publishes(&node, peer, "flood", 150));
            (0..3).for_each(|_| node.turn());
            growth_during_publish(&mut node, &mut neighbour, Stat::Stored)
        });
        assert!(many <= 2 * one, "{many} publishes came first, and {one} with one connection");
    }
}

#[test]
fn output_to_many_connections_of_one_user_does_not_come_before_that_of_a_neighbour() {
    let limits = LoopLimits { send_budget: 8, stage_bytes: 16 << 10, ..LoopLimits::default() };
    // The message is no broadcast, which any other output would overtake.
    let config = ShardConfig { small_fan_out_max: 100, ..shard_config() };
    let mut node = Node::new(config, limits, Caps::default());
    let (mut crowd, mut neighbour) = (crowd(&mut node, 100), node.client());
    for peer in &mut crowd {
        peer.send(&mut node, &subscribe(1, "flood", Start::New));
    }
    let bytes = crowd[0].raw.encode(&publish(7, "flood", &[7; 2000]));
    crowd[0].push(&node, &bytes);
    node.turn();
    let deliveries = growth_during_publish(&mut node, &mut neighbour, Stat::Delivered);
    assert!(deliveries <= 16, "{deliveries} deliveries came first");
}

#[test]
fn broadcasts_of_a_busy_shard_share_sends_and_private_messages_overtake_them() {
    let config = ShardConfig { quiet_delivery_interval: Duration::from_millis(5), ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let (mut crowd, mut publisher) = (crowd(&mut node, 20), node.client());
    for (peer, number) in crowd.iter_mut().zip(0..) {
        peer.send(&mut node, &subscribe(1, "alarm.all", Start::New));
        peer.send(&mut node, &subscribe(2, &format!("user.{number}.msg"), Start::New));
    }
    let topics = ["alarm.all", "alarm.all", "user.3.msg", "alarm.all"];
    for (number, topic) in (1..).zip(topics) {
        publisher.send(&mut node, &publish(number, topic, b"x"));
    }
    assert_eq!(node.stat(Stat::Delivered), 20 + 1);
    node.advance(Duration::from_millis(30));
    assert_eq!(node.stat(Stat::Delivered), 3 * 20 + 1);
}

/// A node with a ring of eight slots to a second shard that never runs, and the topics whose home that is.
fn node_with_idle_home(ring_replies: usize) -> (Node, impl Iterator<Item = String>) {
    // Without system topics, there are no other requests to the other shard.
    let mut classes = example_classes();
    classes.iter_mut().for_each(|class| class.on_connect = false);
    let classes = Arc::new(example_class_set(classes));
    let config = ShardConfig { ring_replies, classes: Arc::clone(&classes), ..shard_config() };
    let topics = (0..)
        .map(|number| format!("a{number}"))
        .filter(move |topic| classes.partition_of(topic).home(2).0 == 1);
    (Node::with_idle_shards(1, config, LoopLimits::default(), Caps::default()), topics)
}

#[test]
fn subscriptions_leave_slots_of_a_ring_to_publishes() {
    let (mut node, mut topics) = node_with_idle_home(8);
    let (mut subscriber, mut neighbour) = (node.client_from(HOSTILE), node.client());
    for (id, topic) in (1..50).zip(&mut topics) {
        subscriber.send(&mut node, &subscribe(id, &topic, Start::New));
    }
    neighbour.send(&mut node, &publish(1, &topics.next().unwrap(), b"x"));
    let mut home = node.mailbox_of(1);
    assert!(
        std::iter::from_fn(|| home.receive()).any(|(_, command)| matches!(command, ShardCommand::Publish(_)))
    );
}

#[test]
fn subscriptions_and_publishes_share_a_ring_that_stays_full() {
    for freed in [1, 8] {
        let (mut node, mut topics) = node_with_idle_home(256);
        let (mut subscriber, mut neighbour) = (node.client_from(HOSTILE), node.client());
        for (id, topic) in (1..50).zip(&mut topics) {
            subscriber.send(&mut node, &subscribe(id, &topic, Start::New));
        }
        push_publishes(&node, &mut neighbour, &topics.next().unwrap(), 50);
        node.run();

        let (mut home, mut commands) = (node.mailbox_of(1), Vec::new());
        while commands.len() < 24 {
            commands.extend((0..freed).map(|_| home.receive().unwrap().1));
            home.drained();
            node.run();
        }
        // The first eight commands were in the ring before any publish.
        let publishes = commands.iter().filter(|command| matches!(command, ShardCommand::Publish(_)));
        assert_eq!(publishes.count(), 8, "{freed} slots were freed at a time");
    }
}

#[test]
fn slots_of_a_full_ring_are_shared_by_user() {
    let (mut node, mut topics) = node_with_idle_home(8);
    let [flood, quiet] = [(); 2].map(|()| topics.next().unwrap());
    let (mut crowd, mut neighbour) = (crowd(&mut node, 60), node.client());
    crowd.iter_mut().for_each(|peer| push_publishes(&node, peer, &flood, 50));
    node.run();
    push_publishes(&node, &mut neighbour, &quiet, 4);
    node.run();

    // The home shard answers all requests at once, so each user could take all slots.
    let (mut home, mut topics) = (node.mailbox_of(1), Vec::new());
    for _ in 0..2 {
        while let Some((from, ShardCommand::Publish(mut request))) = home.receive() {
            topics.push(request.topic.to_string());
            let (partition, position) = (PartitionId::default(), Position::new(1, 1));
            request.results.push(Ok(Stored { partition, position, replicas: 1 }));
            home.send_to_shard(from, ShardCommand::Published(request));
        }
        home.drained();
        home.flush();
        home.arm();
        node.run();
    }
    assert_eq!((topics.len(), topics.iter().filter(|topic| **topic == quiet).count()), (16, 4));
}

/// The error that a request gets, if any.
fn refusal(node: &mut Node, peer: &mut Peer, publish: Publish<'_>) -> Option<String> {
    peer.send(node, &Payload::Publish(publish));
    peer.receive(node).into_iter().find(|frame| frame.starts_with("Error"))
}

#[test]
fn publish_rate_counts_each_key_and_all_connections_of_a_user() {
    let config = ShardConfig { publishes_per_second: 4, ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let one = |number| Publish::new(number, "user.1.msg", b"x");
    let many = |number, keys| Publish { keys: Keys::new(keys), ..Publish::new(number, "user.*.msg", b"x") };
    let mut first = node.client_from(HOSTILE);
    assert_eq!(refusal(&mut node, &mut first, many(1, &["1", "2", "3"])), None);
    node.sockets.borrow_mut().reset(first.socket);
    node.run();

    let (mut second, mut neighbour) = (node.client_from(HOSTILE), node.client());
    assert_eq!(refusal(&mut node, &mut second, one(4)), None);
    let retry = Publish { retry_of: Some(Generation(3)), ..one(4) };
    for (publish, outcome) in [(one(5), "NotStored"), (retry, "Unknown")] {
        let error = refusal(&mut node, &mut second, publish).unwrap();
        let expected = format!("code: {}, outcome: {outcome}", ErrorCode::PublishRate as u16);
        assert!(error.contains(&expected), "{error}");
        assert!(error.contains("publishes_per_second"), "{error}");
    }
    assert_eq!(refusal(&mut node, &mut neighbour, one(6)), None);

    // More keys than a second allows need a full bucket, and are paid for afterwards.
    let keys = ["1", "2", "3", "4", "5", "6", "7", "8"];
    for (pause_ms, publish, is_refused) in [
        (500, many(10, &keys), true),
        (500, many(20, &keys), false),
        (1000, one(30), true),
        (260, one(31), false),
    ] {
        node.advance(Duration::from_millis(pause_ms));
        assert_eq!(refusal(&mut node, &mut second, publish).is_some(), is_refused, "{publish:?}");
    }
}
