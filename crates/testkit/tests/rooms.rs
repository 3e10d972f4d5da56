//! Rights to single topics on one shard: tokens of subscriptions, removals, and classes for back ends.

use crate::support::{Node, Peer, publish, subscribe};
use crate::tokens::{SECRET, START_S, access, claims, client, ended, node, revoke_for, sign};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::Class;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, shard_config};
use multibeam_token::{Claims, Manage};
use multibeam_wire::{ErrorCode, Payload, Start, SubscriptionId, SubscriptionToken};
use std::time::Duration;

/// A token for two seconds that allows a subscription to `room.7`, and publishing there.
fn room(subject: &str) -> Claims {
    Claims {
        sub: subject.to_owned(),
        iat: Some(START_S),
        exp: START_S + 2,
        subscription: Some("room.7".to_owned()),
        publish: vec!["room.7".to_owned()],
        ..Claims::default()
    }
}

/// Sends a request, and returns the code of its error, if it gets one.
fn refusal(peer: &mut Peer, node: &mut Node, request: &Payload<'_>) -> Option<ErrorCode> {
    peer.send(node, request);
    let error = peer.receive(node).into_iter().find(|frame| frame.starts_with("Error"))?;
    let code = error.split_once("code: ").unwrap().1.split(',').next().unwrap();
    ErrorCode::from_number(code.parse().unwrap())
}

/// Presents a token for subscription 1.
fn present(peer: &mut Peer, node: &mut Node, claims: &Claims) -> Option<ErrorCode> {
    let token = SubscriptionToken { subscription: SubscriptionId(1), token: &sign(claims) };
    refusal(peer, node, &Payload::SubscriptionToken(token))
}

/// A client of user 42 whose subscription 1 is to `room.7`, and whose subscription 2 is to `chat.42.a`.
fn member(node: &mut Node) -> Peer {
    let mut peer = client(node, &claims("42"));
    assert_eq!(present(&mut peer, node, &room("42")), None);
    for (id, topic) in [(1, "room.7"), (2, "chat.42.a")] {
        assert_eq!(refusal(&mut peer, node, &subscribe(id, topic, Start::New)), None);
    }
    peer
}

/// Whether a message that another user publishes to `room.7` reaches the client.
fn hears_the_room(peer: &mut Peer, node: &mut Node) -> bool {
    // All clients here have the same producer id, so the same user's publish would count as a retry.
    let subject = format!("other-{}", node.stat(Stat::Stored));
    let mut other = client(node, &Claims { publish: vec!["room.7".to_owned()], ..claims(&subject) });
    assert_eq!(refusal(&mut other, node, &publish(1, "room.7", b"")), None);
    !peer.receive(node).is_empty()
}

#[test]
fn token_of_a_subscription_allows_only_that_subscription_and_its_publishes() {
    let mut node = node();
    let mut peer = member(&mut node);
    assert!(hears_the_room(&mut peer, &mut node));
    for (request, code) in [
        (subscribe(3, "room.7", Start::New), Some(ErrorCode::Forbidden)),
        (publish(1, "room.7", b""), None),
        (publish(2, "room.8", b""), Some(ErrorCode::Forbidden)),
        (Payload::Unsubscribe(SubscriptionId(1)), None),
        (publish(3, "room.7", b""), Some(ErrorCode::Forbidden)),
        (subscribe(1, "room.7", Start::New), Some(ErrorCode::Forbidden)),
    ] {
        assert_eq!(refusal(&mut peer, &mut node, &request), code, "{request:?}");
    }
}

#[test]
fn token_of_a_subscription_must_be_current_and_for_the_same_user() {
    let mut node = node();
    let mut peer = client(&mut node, &claims("42"));
    for (token, code) in [
        (room("43"), ErrorCode::TokenInvalid),
        (Claims { exp: START_S - 20, ..room("42") }, ErrorCode::TokenExpired),
    ] {
        assert_eq!(present(&mut peer, &mut node, &token), Some(code));
        let refused = refusal(&mut peer, &mut node, &subscribe(1, "room.7", Start::New));
        assert_eq!(refused, Some(ErrorCode::Forbidden));
    }
}

#[test]
fn subscription_ends_with_its_token_unless_that_is_renewed() {
    let mut node = node();
    let [mut renewing, mut other] = [0, 1].map(|_| member(&mut node));
    node.advance(Duration::from_millis(1900));
    assert_eq!(present(&mut renewing, &mut node, &Claims { exp: START_S + 4, ..room("42") }), None);
    assert_eq!(ended(&mut other, &mut node), []);
    node.advance(Duration::from_millis(200));
    assert_eq!(ended(&mut renewing, &mut node), []);
    assert_eq!(ended(&mut other, &mut node), [(1, ErrorCode::TokenExpired)]);
    assert!(!hears_the_room(&mut other, &mut node));
    assert!(hears_the_room(&mut renewing, &mut node));
}

#[test]
fn renewal_for_another_topic_ends_the_subscription() {
    let mut node = node();
    let mut peer = member(&mut node);
    let token = sign(&Claims { subscription: Some("room.8".to_owned()), ..room("42") });
    let token = SubscriptionToken { subscription: SubscriptionId(1), token: &token };
    peer.send(&mut node, &Payload::SubscriptionToken(token));
    assert_eq!(ended(&mut peer, &mut node), [(1, ErrorCode::Forbidden)]);
}

#[test]
fn removed_user_stays_connected_and_needs_a_newer_token_to_return() {
    let mut node = node();
    let mut peer = member(&mut node);
    revoke_for(&mut node, "42", Some("room.*"));
    assert_eq!(ended(&mut peer, &mut node), [(1, ErrorCode::TokenRevoked)]);
    assert!(!hears_the_room(&mut peer, &mut node));

    // The old token would also allow a topic outside of the room.
    let old = Claims { publish: vec!["typing.7".to_owned()], ..room("42") };
    assert_eq!(present(&mut peer, &mut node, &old), Some(ErrorCode::TokenRevoked));
    for request in [subscribe(1, "room.7", Start::New), publish(1, "typing.7", b"")] {
        assert_eq!(refusal(&mut peer, &mut node, &request), Some(ErrorCode::Forbidden));
    }
    assert_eq!(refusal(&mut peer, &mut node, &publish(2, "chat.42.a", b"")), None);

    assert_eq!(present(&mut peer, &mut node, &Claims { iat: Some(START_S + 1), ..room("42") }), None);
    assert_eq!(refusal(&mut peer, &mut node, &subscribe(1, "room.7", Start::New)), None);
    assert!(hears_the_room(&mut peer, &mut node));
}

#[test]
fn removal_also_ends_wider_filters_and_concerns_no_other_user() {
    let mut node = node();
    let mut peers = ["42", "43"].map(|subject| client(&mut node, &claims(subject)));
    for peer in &mut peers {
        for (id, topic) in [(1, "chat.7.a"), (2, "chat.*.a"), (3, "chat.8.a")] {
            peer.send(&mut node, &subscribe(id, topic, Start::New));
        }
    }
    revoke_for(&mut node, "42", Some("chat.7.>"));
    let mut removed = ended(&mut peers[0], &mut node);
    removed.sort_unstable_by_key(|(id, _)| *id);
    assert_eq!(removed, [1, 2].map(|id| (id, ErrorCode::TokenRevoked)));
    assert_eq!(ended(&mut peers[1], &mut node), []);
}

#[test]
fn removal_from_a_part_of_a_room_leaves_the_rest_of_its_token() {
    let mut node = node();
    let mut peer = client(&mut node, &claims("42"));
    let all = "room.*".to_owned();
    revoke_for(&mut node, "42", Some("room.7"));
    let token = Claims { subscription: Some(all.clone()), publish: vec![all], ..room("42") };
    assert_eq!(present(&mut peer, &mut node, &token), None);
    for (request, code) in [
        (subscribe(1, "room.7", Start::New), Some(ErrorCode::TokenRevoked)),
        (publish(1, "room.7", b""), Some(ErrorCode::TokenRevoked)),
        (publish(2, "room.8", b""), None),
    ] {
        assert_eq!(refusal(&mut peer, &mut node, &request), code, "{request:?}");
    }
}

#[test]
fn filters_that_a_publish_is_compared_with_are_limited() {
    let mut node = node();
    let mut peer = client(&mut node, &claims("42"));
    let token = sign(&Claims { publish: vec!["x".repeat(200); 10], ..room("42") });
    let refused = (0..100).position(|id| {
        let token = SubscriptionToken { subscription: SubscriptionId(id), token: &token };
        refusal(&mut peer, &mut node, &Payload::SubscriptionToken(token)) == Some(ErrorCode::SubscriptionsMax)
    });
    assert_eq!(refused, Some(32));
}

#[test]
fn presence_of_a_topic_without_a_list_is_refused() {
    let config = ShardConfig { presence: ["room.*".into()].into(), ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let (mut peer, refused) = (node.client(), Some(ErrorCode::PresenceUnavailable));
    for (filter, code) in [
        ("$presence.news.*", refused),
        ("$presence.news.summary", refused),
        ("$presence.room.*.summary", refused),
        ("$presence.room.7", refused),
        ("$presence.room.7.*", None),
    ] {
        assert_eq!(refusal(&mut peer, &mut node, &subscribe(1, filter, Start::New)), code, "{filter}");
    }
}

/// Each user may have 4 KiB of values.
fn node_with_presence() -> Node {
    let config = ShardConfig {
        presence: ["room.>".into()].into(),
        access: access(SECRET, START_S),
        values_bytes_per_user_max: 4096,
        ..shard_config()
    };
    Node::new(config, LoopLimits::default(), Caps { backlog: 4096, descriptors: 4096, ..Caps::default() })
}

/// A user who subscribes to a topic, and who may also follow its presence.
fn enter(node: &mut Node, subject: &str, topic: &str) -> Peer {
    let rights = vec![topic.to_owned(), format!("$presence.{topic}")];
    let mut peer = client(node, &Claims { subscribe: rights, exp: START_S + 3600, ..claims(subject) });
    assert_eq!(refusal(&mut peer, node, &subscribe(1, topic, Start::New)), None);
    peer
}

/// The summaries that a client has got since the last call, each as its count and the length of its list.
fn summaries(peer: &mut Peer, node: &Node) -> Vec<(u64, usize)> {
    peer.raw.push(&node.sockets.borrow_mut().pull(peer.socket, usize::MAX));
    let mut found = Vec::new();
    while let Some(frame) = peer.raw.next_frame().unwrap() {
        if let Payload::Delivery(delivery) = frame.payload {
            let summary: serde_json::Value = serde_json::from_slice(delivery.body).unwrap();
            found.push((summary["count"].as_u64().unwrap(), summary["users"].as_array().unwrap().len()));
        }
    }
    found
}

const SUMMARY: &str = "$presence.room.7.summary";

#[test]
fn summary_counts_each_user_once_and_exists_only_while_it_has_a_reader() {
    let node = &mut node_with_presence();
    let mut peers = [("ann", "room.7"), ("ann", "room.7"), ("bob", "room.7"), ("cy", "room.7.side")]
        .map(|(subject, topic)| enter(node, subject, topic));
    node.advance(Duration::from_secs(3));
    let values = node.stat(Stat::Values);
    let refused = refusal(&mut peers[3], node, &subscribe(2, SUMMARY, Start::New));
    assert_eq!(refused, Some(ErrorCode::Forbidden));

    peers[0].send(node, &subscribe(2, SUMMARY, Start::New));
    node.advance(Duration::from_secs(3));
    assert_eq!(summaries(&mut peers[0], node), [(2, 2)]);
    peers[0].send(node, &Payload::Unsubscribe(SubscriptionId(2)));
    node.advance(Duration::from_secs(5));
    assert_eq!(node.stat(Stat::Values), values);
}

#[test]
fn user_without_space_for_values_keeps_the_summary_from_nobody() {
    let node = &mut node_with_presence();
    let mut first = enter(node, "mallory", "room.7");
    first.send(node, &subscribe(2, SUMMARY, Start::New));
    node.advance(Duration::from_secs(2));
    // The values for these rooms use up the quota of the first reader.
    let _rooms: Vec<Peer> = (100..140).map(|room| enter(node, "mallory", &format!("room.{room}"))).collect();
    node.advance(Duration::from_secs(2));

    let mut second = enter(node, "ann", "room.7");
    second.send(node, &subscribe(2, SUMMARY, Start::New));
    let _others: Vec<Peer> = (0..18).map(|user| enter(node, &format!("user-{user}"), "room.7")).collect();
    node.advance(Duration::from_secs(3));
    assert_eq!(summaries(&mut second, node).last(), Some(&(20, 20)));
}

#[test]
fn reader_of_a_summary_gets_as_much_while_a_large_room_fills_as_in_a_small_one() {
    let [few, many] = [100, 1000].map(|size| {
        let node = &mut node_with_presence();
        let mut reader = enter(node, "reader", "room.7");
        reader.send(node, &subscribe(2, SUMMARY, Start::New));
        for user in 1..size {
            enter(node, &user.to_string(), "room.7");
            node.advance(Duration::from_secs(2) / size);
        }
        node.advance(Duration::from_secs(2));
        let received = summaries(&mut reader, node);
        assert_eq!(received.last(), Some(&(size.into(), 20)));
        received.len()
    });
    assert_eq!(few, many, "{few} and {many} summaries");
    assert!(many <= 4, "{few} and {many} summaries");
}

#[test]
fn only_back_ends_publish_to_a_class_that_is_closed_to_clients() {
    let mut node = node();
    let closed = example_classes().into_iter().map(|class| Class { clients_publish: false, ..class });
    node.set_classes(example_class_set(closed.collect()), 4);
    for (manage, topic, code) in [
        (vec![], "chat.1.a", Some(ErrorCode::TopicReserved)),
        (vec![Manage::Backend], "chat.2.a", Some(ErrorCode::Forbidden)),
        (vec![Manage::Backend], "chat.1.a", None),
    ] {
        let mut peer = client(&mut node, &Claims { manage, ..claims("1") });
        assert_eq!(refusal(&mut peer, &mut node, &publish(1, topic, b"")), code);
    }
    assert_eq!(node.stat(Stat::Stored), 1);
}
