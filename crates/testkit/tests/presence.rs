//! Subscriptions that do not make their users present.

use crate::support::{Node, Peer, publish, subscribe};
use crate::tokens::{SECRET, START_S, access, claims, client, sign};
use multibeam_broker::commands::command::{RuntimeCommand, ShardCommand};
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::config::ShardConfig;
use multibeam_model::class::{Class, Pattern, catch_all};
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_token::Claims;
use multibeam_wire::{Payload, Start, Subscribe, SubscriptionId};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

const ROOM: &str = "room.7";

fn node_with(config: ShardConfig) -> Node {
    let config =
        ShardConfig { presence: ["room.*".into()].into(), access: access(SECRET, START_S), ..config };
    Node::new(config, LoopLimits::default(), Caps::default())
}

fn user(subject: &str) -> Claims {
    let subscribe = [ROOM, "$presence.room.7", "$group.*"].map(str::to_owned).into();
    Claims { subscribe, publish: vec![ROOM.to_owned()], exp: START_S + 3600, ..claims(subject) }
}

fn without_presence(id: u32, topic: &str) -> Payload<'_> {
    let subscription = SubscriptionId(id);
    Payload::Subscribe(Subscribe { subscription, topic, start: Start::New, presence: false })
}

fn enter(node: &mut Node, subject: &str, request: &Payload<'_>) -> Peer {
    let mut peer = client(node, &user(subject));
    peer.send(node, request);
    assert!(!peer.receive(node).iter().any(|frame| frame.starts_with("Error")));
    peer
}

/// The subjects that `GET /v1/presence` lists, in alphabetical order.
pub(crate) fn listed(node: &mut Node, topic: &str) -> Vec<String> {
    node.command(ShardCommand::Query(1, Arc::new(Query::Presence { topic: topic.into(), listed: 100 })));
    let mut mailbox = node.mailbox_of(1);
    let result = loop {
        if let (_, RuntimeCommand::QueryResult(1, result)) = mailbox.receive().expect("the query is answered")
        {
            break *result;
        }
    };
    let QueryResult::Presence { count, subscribers } = result else { panic!("{result:?}") };
    assert_eq!(count, subscribers.len() as u64);
    let mut subjects: Vec<String> = subscribers
        .into_iter()
        .map(|(_, subscriber)| subscriber.subject.unwrap_or_default().into())
        .collect();
    subjects.sort();
    subjects
}

/// The subjects in the summary, once all delays are over. Its reader has turned presence off too, which must
/// not keep the summary from it.
fn summarized(node: &mut Node) -> Vec<String> {
    summarized_field(node, "sub")
}

fn summarized_field(node: &mut Node, field: &str) -> Vec<String> {
    node.advance(Duration::from_secs(5));
    let mut reader = enter(node, "reader", &without_presence(1, "$presence.room.7.summary"));
    node.advance(Duration::from_secs(2));
    reader.raw.push(&node.sockets.borrow_mut().pull(reader.socket, usize::MAX));
    let mut summary = Value::Null;
    while let Some(frame) = reader.raw.next_frame().unwrap() {
        if let Payload::Delivery(delivery) = frame.payload {
            summary = serde_json::from_slice(delivery.body).unwrap();
        }
    }
    reader.send(node, &Payload::Unsubscribe(SubscriptionId(1)));
    let users = summary["users"].as_array().expect("a summary has arrived");
    users.iter().map(|user| user[field].as_str().unwrap().to_owned()).collect()
}

#[track_caller]
fn assert_only_present(node: &mut Node, subject: &str) {
    assert_eq!(listed(node, ROOM), [subject]);
    assert_eq!(summarized(node), [subject]);
}

#[test]
fn subscription_without_presence_gets_messages_and_is_not_listed() {
    let node = &mut node_with(shard_config());
    let mut ann = enter(node, "ann", &without_presence(1, ROOM));
    let mut bob = enter(node, "bob", &subscribe(1, ROOM, Start::New));
    bob.send(node, &publish(1, ROOM, b"hello"));
    assert!(ann.receive(node).iter().any(|frame| frame.starts_with("Delivery")));
    assert_only_present(node, "bob");
}

#[test]
fn user_leaves_although_its_subscription_without_presence_stays() {
    let node = &mut node_with(shard_config());
    let mut ann = enter(node, "ann", &without_presence(1, ROOM));
    ann.send(node, &subscribe(2, ROOM, Start::New));
    assert_only_present(node, "ann");
    ann.send(node, &Payload::Unsubscribe(SubscriptionId(2)));
    let _bob = enter(node, "bob", &subscribe(1, ROOM, Start::New));
    assert_only_present(node, "bob");
}

#[test]
fn user_has_the_info_of_its_newest_subscription_that_is_left() {
    let node = &mut node_with(shard_config());
    let [mut first, _second, mut third] = ["first", "second", "third"].map(|info| {
        let mut tab = client(node, &Claims { info: Some(info.into()), ..user("ann") });
        tab.send(node, &subscribe(1, ROOM, Start::New));
        tab
    });
    first.send(node, &Payload::Unsubscribe(SubscriptionId(1)));
    assert_eq!(summarized_field(node, "info"), ["third"]);
    third.send(node, &Payload::Unsubscribe(SubscriptionId(1)));
    assert_eq!(summarized_field(node, "info"), ["second"]);
}

#[test]
fn later_subscription_with_the_same_id_has_presence() {
    let node = &mut node_with(shard_config());
    let mut ann = enter(node, "ann", &without_presence(1, ROOM));
    ann.send(node, &Payload::Unsubscribe(SubscriptionId(1)));
    ann.send(node, &subscribe(1, ROOM, Start::New));
    assert_only_present(node, "ann");
}

#[test]
fn neither_a_new_token_nor_a_split_makes_a_user_present() {
    let class =
        |pattern, partitions| Class { pattern: Pattern::new(pattern).unwrap(), partitions, ..catch_all() };
    let before = example_class_set(vec![class("room.>", 1)]);
    let node = &mut node_with(ShardConfig { classes: before.clone().into(), ..shard_config() });
    let mut ann = enter(node, "ann", &without_presence(1, ROOM));
    let _bob = enter(node, "bob", &subscribe(1, ROOM, Start::New));
    ann.send(node, &Payload::Token(&sign(&Claims { info: Some("Ann".into()), ..user("ann") })));
    assert_only_present(node, "bob");

    let mut classes = before.configured().to_vec();
    classes.insert(0, class("room.{id}", 4));
    node.split(&before, classes);
    node.advance(Duration::from_millis(500));
    assert_only_present(node, "bob");
}

#[test]
fn member_of_a_group_is_not_present() {
    let node = &mut node_with(shard_config());
    let _ann = enter(node, "ann", &subscribe(1, ROOM, Start::Group("archive")));
    let _bob = enter(node, "bob", &subscribe(1, ROOM, Start::New));
    node.advance(Duration::from_secs(1));
    assert_only_present(node, "bob");
}

#[test]
fn list_finds_a_user_among_more_subscriptions_without_presence_than_one_turn_passes() {
    let node = &mut node_with(ShardConfig { connection_work_max: 64, ..shard_config() });
    let _bob = enter(node, "bob", &subscribe(1, ROOM, Start::New));
    let mut ann = client(node, &user("ann"));
    for id in 0..50 {
        ann.send(node, &without_presence(id, ROOM));
    }
    assert_eq!(ann.receive(node).iter().filter(|frame| frame.starts_with("Subscribed")).count(), 50);
    assert_eq!(listed(node, ROOM), ["bob"]);
}
