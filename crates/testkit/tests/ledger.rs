//! Users share the budgets of a shard: one of them may take nearly all, and gives way to the others (P7,
//! P11).

use crate::support::{Node, Peer, hello, publish, subscribe};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::mutations::{Mutation, detects};
use multibeam_node::config::LoopLimits;
use multibeam_shard::footprint;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::{CloseCode, Cursor, Cursors, ErrorCode, Payload, Position, Start, SubscriptionId};
use std::net::IpAddr;
use std::time::Duration;

/// The user that takes too much. Clients without a token are users by their addresses.
const GREEDY: u8 = 0;

fn node(config: ShardConfig, limits: LoopLimits) -> Node {
    Node::new(config, limits, Caps { descriptors: 256, tx_bytes: 1 << 20, ..Caps::default() })
}

fn address(user: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, user])
}

/// Connects, and returns the code if that is refused.
fn arrive(node: &mut Node, user: u8) -> Result<Peer, u16> {
    let mut peer = node.connect_from(address(user));
    peer.send(node, &hello());
    peer.reject(node).map_or(Ok(peer), |(code, _)| Err(code))
}

/// Sends a request, and returns the code if it is refused.
fn refusal(node: &mut Node, peer: &mut Peer, request: &Payload<'_>) -> Option<u16> {
    peer.send(node, request);
    let error = peer.receive(node).into_iter().find(|frame| frame.starts_with("Error"))?;
    error.split_once("code: ")?.1.split(',').next()?.parse().ok()
}

#[test]
fn one_user_takes_nearly_all_memory_and_gives_way_to_others() {
    const BUDGET: u64 = 1 << 20;
    let mut node =
        node(ShardConfig { users_bytes_max: BUDGET as usize, ..shard_config() }, LoopLimits::default());
    let mut greedy: Vec<Peer> = (0..8).map(|_| node.client_from(address(GREEDY))).collect();
    let mut refused = None;
    for id in 1..4000 {
        refused = refusal(
            &mut node,
            &mut greedy[id as usize % 8],
            &subscribe(id, &format!("chat.{id}"), Start::New),
        );
        assert_eq!(node.stat(Stat::Displaced), 0, "it was displaced although no other user needs space");
        if refused.is_some() {
            break;
        }
    }
    assert_eq!(refused, Some(ErrorCode::UsersBytesMax as u16));
    assert!(node.stat(Stat::UsersBytes) > BUDGET / 8 * 7);
    assert_eq!(arrive(&mut node, GREEDY).err(), Some(CloseCode::UsersBytesMax as u16));
    for user in 1..=40 {
        let mut peer = arrive(&mut node, user).unwrap_or_else(|code| panic!("user {user} got {code}"));
        let request = subscribe(1, "user.1.msg", Start::New);
        assert!(refusal(&mut node, &mut peer, &request).is_none(), "a small user can't subscribe");
        assert!(node.stat(Stat::UsersBytes) <= BUDGET);
    }
    let byes: Vec<u16> = greedy.iter_mut().filter_map(|peer| peer.bye(&mut node)).collect();
    assert_eq!(byes, [CloseCode::UsersBytesMax as u16; 2]);
}

#[test]
fn user_with_all_connections_gives_one_to_each_new_user() {
    let mut node = node(shard_config(), LoopLimits { connections_max: 10, ..LoopLimits::default() });
    let mut greedy: Vec<Peer> = (0..10).map(|_| node.client_from(address(GREEDY))).collect();
    assert_eq!(arrive(&mut node, GREEDY).err(), Some(CloseCode::ConnectionsMax as u16));
    for user in 1..=3 {
        arrive(&mut node, user).unwrap_or_else(|code| panic!("user {user} got {code}"));
    }
    let byes: Vec<u16> = greedy.iter_mut().filter_map(|peer| peer.bye(&mut node)).collect();
    assert_eq!(byes, [CloseCode::ConnectionsMax as u16; 3]);
}

#[test]
fn filter_is_charged_for_each_of_its_segments() {
    detects(Mutation::FilterIndexFree, || {
        let [shallow, deep] = ["news.aaaaaaaaaaaaa.*", "news.a.a.a.a.a.a.a.*"].map(|filter| {
            let mut node = node(shard_config(), LoopLimits::default());
            node.client().send(&mut node, &subscribe(1, filter, Start::New));
            node.stat(Stat::UsersBytes)
        });
        assert!(deep > shallow, "both filters cost the same");
    });
}

#[test]
fn cursors_are_charged_until_their_subscribe_arrives() {
    let mut node = node(shard_config(), LoopLimits::default());
    let mut peer = node.client();
    let idle = node.stat(Stat::UsersBytes);
    let cursors =
        [0, 1].map(|partition| Cursor { partition, position: Position::new(1, 0), replay_to: None });
    peer.send(&mut node, &Payload::Cursors(Cursors::new(&cursors)));
    assert!(node.stat(Stat::UsersBytes) >= idle + size_of_val(&cursors) as u64, "they cost nothing");
    assert!(refusal(&mut node, &mut peer, &subscribe(1, "not a topic.", Start::New)).is_some());
    assert_eq!(node.stat(Stat::UsersBytes), idle);
}

#[test]
fn shared_topic_is_charged_once_and_all_charges_end() {
    let mut node = node(shard_config(), LoopLimits::default());
    let mut peers = [1, 2].map(|user| node.client_from(address(user)));
    let mut charge = |user: usize, request: &Payload<'_>| {
        let before = node.stat(Stat::UsersBytes).cast_signed();
        peers[user].send(&mut node, request);
        node.stat(Stat::UsersBytes).cast_signed() - before
    };
    let [first, second] = [0, 1].map(|user| charge(user, &subscribe(1, "chat.1", Start::New)));
    assert_eq!(first - second, footprint().idle_topic as i64);
    let released = [0, 1].map(|user| -charge(user, &Payload::Unsubscribe(SubscriptionId(1))));
    assert_eq!(released, [second, first], "the second user has taken over the charge for the topic");
    for user in [0, 1] {
        charge(user, &subscribe(2, "chat.*", Start::New));
        charge(user, &subscribe(3, "chat.*", Start::Group("workers")));
    }
    node.advance(Duration::from_millis(500));
    peers.iter().for_each(|peer| node.sockets.borrow_mut().reset(peer.socket));
    node.advance(Duration::from_secs(1));
    assert_eq!([node.stat(Stat::Users), node.stat(Stat::UsersBytes)], [0, 0]);
}

#[test]
fn user_with_many_groups_leaves_groups_to_others() {
    let mut node = node(ShardConfig { groups_bytes_max: 400 << 10, ..shard_config() }, LoopLimits::default());
    let mut join = |peer: &mut Option<Peer>, user, id| {
        let peer = peer.get_or_insert_with(|| node.client_from(address(user)));
        let refused = refusal(&mut node, peer, &subscribe(id, &format!("jobs.{id}"), Start::Group("g")));
        node.advance(Duration::from_millis(120));
        refused
    };
    let mut greedy: [Option<Peer>; 8] = Default::default();
    let refused = (1..100).find_map(|id| join(&mut greedy[id as usize % 8], GREEDY, id));
    assert_eq!(refused, Some(ErrorCode::GroupsMax as u16));
    assert!(
        (1..=12).all(|user| join(&mut None, user, 100 + u32::from(user)).is_none()),
        "a small user was refused",
    );
}

/// Publishes one message to each topic.
fn fill(node: &mut Node, user: u8, number: &mut u64, topics: impl Iterator<Item = String>, body: &[u8]) {
    let mut peer = node.client_from(address(user));
    for topic in topics {
        *number += 1;
        assert_eq!(refusal(node, &mut peer, &publish(*number, &topic, body)), None);
    }
}

fn retained(node: &mut Node, topic: &str) -> usize {
    let mut reader = node.client();
    reader.send(node, &subscribe(1, topic, Start::First));
    reader.receive(node).iter().filter(|frame| frame.starts_with("Delivery")).count()
}

#[test]
fn flood_of_topics_evicts_those_of_its_own_class_and_user() {
    let config = ShardConfig { topics_bytes_max: 100 * footprint().idle_topic, ..shard_config() };
    let (mut node, mut number) = (node(config, LoopLimits::default()), 0);
    fill(&mut node, 1, &mut number, (0..45).map(|n| format!("user.{n}.msg")), b"inbox");
    fill(&mut node, 2, &mut number, (0..5).map(|n| format!("chat.{n}.2")), b"hello");
    fill(&mut node, GREEDY, &mut number, (0..300).map(|n| format!("chat.{n}.0")), b"");
    assert_eq!(node.stat(Stat::TopicsEvicted), 250);
    assert_eq!(retained(&mut node, "user.0.msg"), 1, "another class has lost a topic");
    assert_eq!(retained(&mut node, "chat.0.2"), 1, "another user has lost a topic");
}

/// K1.
#[test]
fn full_node_keeps_new_messages_that_make_their_topic_the_largest() {
    let config = ShardConfig { messages_bytes_max: 128 << 10, ..shard_config() };
    let (mut node, mut number) = (node(config, LoopLimits::default()), 0);
    for user in 20..100 {
        fill(&mut node, user, &mut number, (0..20).map(|_| format!("chat.{user}.1")), &[0; 100]);
    }
    assert!(node.stat(Stat::EvictedByBudget) > 0);
    fill(&mut node, 1, &mut number, (0..20).map(|_| "chat.config.1".to_owned()), &[0; 500]);
    assert_eq!(retained(&mut node, "chat.config.1"), 20);
}

/// K1. The order of eviction learns of these messages only when it reaches their topics.
#[test]
fn new_messages_in_many_of_the_oldest_topics_are_kept() {
    let config = ShardConfig { topics_bytes_max: 600 * footprint().idle_topic, ..shard_config() };
    let (mut node, mut number) = (node(config, LoopLimits::default()), 0);
    for devices in [0..600, 0..300, 600..610] {
        fill(&mut node, 1, &mut number, devices.map(|n| format!("chat.{n}.0")), b"command");
        node.advance(std::time::Duration::from_secs(1));
    }
    assert_eq!(node.stat(Stat::TopicsEvicted), 10);
    assert_eq!(retained(&mut node, "chat.0.0"), 2);
}

#[test]
fn flood_of_small_topics_leaves_the_messages_of_a_larger_one() {
    let config = ShardConfig { messages_bytes_max: 64 << 10, ..shard_config() };
    let (mut node, mut number) = (node(config, LoopLimits::default()), 0);
    fill(&mut node, 1, &mut number, (0..20).map(|_| "chat.room.1".to_owned()), &[0; 100]);
    fill(&mut node, GREEDY, &mut number, (0..400).map(|n| format!("chat.{n}.0")), &[0; 100]);
    assert!(node.stat(Stat::EvictedByBudget) > 0);
    assert_eq!(retained(&mut node, "chat.room.1"), 20, "another user has lost messages");
}

#[test]
fn messages_in_the_topics_of_another_user_are_charged_to_their_publisher() {
    let config = ShardConfig { messages_bytes_max: 256 << 10, ..shard_config() };
    let (mut node, mut number) = (node(config, LoopLimits::default()), 0);
    let rooms = || (0..40).map(|n| format!("chat.room.{n}"));
    fill(&mut node, 1, &mut number, (0..40).map(|_| "chat.orders.1".to_owned()), &[0; 500]);
    for _ in 0..20 {
        fill(&mut node, 1, &mut number, rooms(), b"");
        // Two users cancel each other out in a vote, after which the smallest message would decide it.
        for user in [GREEDY, 2] {
            fill(&mut node, user, &mut number, rooms(), &[0; 1000]);
        }
    }
    fill(&mut node, 1, &mut number, rooms(), b"");
    fill(&mut node, GREEDY, &mut number, (0..100).map(|n| format!("chat.more.{n}")), &[0; 1000]);
    assert!(node.stat(Stat::EvictedByBudget) > 0);
    assert_eq!(retained(&mut node, "chat.orders.1"), 40, "the first publisher has lost messages");
}

#[test]
fn user_cannot_take_a_topic_by_publishing_to_it_first() {
    let config = ShardConfig { topics_bytes_max: 100 * footprint().idle_topic, ..shard_config() };
    let (mut node, mut number) = (node(config, LoopLimits::default()), 0);
    let inbox = || std::iter::once("user.1.msg".to_owned());
    fill(&mut node, GREEDY, &mut number, inbox(), b"");
    fill(&mut node, 1, &mut number, inbox(), b"your order has shipped");
    fill(&mut node, GREEDY, &mut number, (2..300).map(|n| format!("user.{n}.msg")), b"");
    assert_eq!(retained(&mut node, "user.1.msg"), 2, "the inbox was evicted");
}
