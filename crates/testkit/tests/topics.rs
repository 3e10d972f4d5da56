//! The queries of the console for the largest topics and for the subscriptions of a client.

use crate::support::{Node, publish, subscribe};
use multibeam_broker::commands::command::{RuntimeCommand, ShardCommand};
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::commands::topics::{TOPICS_LISTED_MAX, TopicList, TopicOrder};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::identity::ClientName;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::Start;
use std::assert_matches;
use std::net::IpAddr;
use std::sync::Arc;

fn ask(node: &mut Node, query: Query) -> QueryResult {
    node.command(ShardCommand::Query(1, Arc::new(query)));
    let Some((_, RuntimeCommand::QueryResult(1, result))) = node.mailbox_of(1).receive() else {
        panic!("no answer")
    };
    *result
}

fn topics(node: &mut Node, query: Query) -> TopicList {
    let QueryResult::Topics(list) = ask(node, query) else { panic!("not a list of topics") };
    list
}

/// The name, the subscribers and the messages of each topic.
fn rows(list: &TopicList) -> Vec<(&str, u64, u64)> {
    list.rows.iter().map(|row| (row.name.as_str(), row.subscribers, row.messages)).collect()
}

#[test]
fn topics_are_listed_by_size_and_a_filter_counts_each_subscriber_once() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let (mut first, mut second) = (node.client(), node.client());
    first.send(&mut node, &subscribe(1, "news.a", Start::New));
    second.send(&mut node, &subscribe(1, "news.a", Start::New));
    second.send(&mut node, &subscribe(2, "news.*", Start::New));
    first.send(&mut node, &publish(2, "news.b", b"x"));
    first.send(&mut node, &publish(3, "other", b"x"));
    assert_eq!(node.stat(Stat::Published), 2);

    let mut largest = |order| topics(&mut node, Query::LargestTopics { prefix: "news.".into(), order });
    assert_eq!(
        rows(&largest(TopicOrder::Subscribers)),
        [("news.a", 2, 0), ("news.*", 1, 0), ("news.b", 0, 1)]
    );
    assert_eq!(rows(&largest(TopicOrder::Memory))[0], ("news.b", 0, 1));
    let names = ["other", "news.*", "unknown", "not..valid"].map(Into::into).to_vec();
    assert_eq!(rows(&topics(&mut node, Query::Topics { names })), [("news.*", 1, 0), ("other", 0, 1)]);
}

#[test]
fn internal_topics_are_listed_only_for_their_prefix() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let mut client = node.client();
    client.send(&mut node, &subscribe(1, "news", Start::New));
    client.send(&mut node, &subscribe(2, "$notice.news", Start::New));

    let mut largest = |prefix: &str| {
        topics(&mut node, Query::LargestTopics { prefix: prefix.into(), order: TopicOrder::Subscribers })
    };
    assert_eq!(rows(&largest("")), [("news", 1, 0), ("sys.>", 1, 0)]);
    assert!(rows(&largest("$")).contains(&("$notice.news", 1, 0)));
}

#[test]
fn search_of_many_topics_takes_several_iterations_and_has_a_bounded_result() {
    let config = ShardConfig { turn_work_max: 2000, ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let mut writer = node.client();
    for number in 1..=500 {
        writer.send(&mut node, &publish(number, &format!("topic.{number}"), b"x"));
        writer.receive(&mut node);
    }
    let turns_before = node.stat(Stat::Turns);
    let list = topics(&mut node, Query::LargestTopics { prefix: "".into(), order: TopicOrder::Memory });
    assert_eq!((list.rows.len(), list.is_truncated), (TOPICS_LISTED_MAX, true));
    assert!(node.stat(Stat::Turns) - turns_before >= 9, "500 topics take 18,000 units of work");
}

#[test]
fn subscriptions_of_a_client_are_listed_once_each() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let (mut wanted, mut other) = (node.client_from(IpAddr::from([10, 0, 0, 1])), node.client());
    wanted.send(&mut node, &subscribe(1, "news.*", Start::New));
    wanted.send(&mut node, &subscribe(2, "chat", Start::New));
    other.send(&mut node, &subscribe(1, "other", Start::New));
    let result = ask(&mut node, Query::Subscriptions { client: ClientName::new("10.0.0.1") });
    let QueryResult::Subscriptions(connections) = result else { panic!("{result:?}") };
    assert_eq!(
        connections.iter().map(|row| &row.subscriptions[..]).collect::<Vec<_>>(),
        [["chat", "news.*", "sys.>"]]
    );
}

#[test]
fn subscriptions_of_each_connection_are_listed() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let _clients = [(); 5].map(|()| node.client_from(IpAddr::from([10, 0, 0, 1])));
    let result = ask(&mut node, Query::Subscriptions { client: ClientName::new("10.0.0.1") });
    assert_matches!(&result, QueryResult::Subscriptions(rows) if rows.len() == 5);
}
