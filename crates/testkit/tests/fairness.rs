//! P11: one client cannot harm another.

use crate::support::{Node, publish, subscribe};
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::mutations::{Mutation, activate};
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, shard_config};
use multibeam_wire::{CloseCode, Payload, Start};
use std::sync::Arc;

type Case = fn() -> Result<(), String>;

fn check(case: Case, mutation: Mutation) {
    assert_eq!(case(), Ok(()));
    activate(Some(mutation));
    let result = case();
    activate(None);
    assert!(result.is_err(), "{} was not detected", mutation.name());
}

/// A node whose classes keep any number of messages, so that only the memory budget evicts them.
fn node(config: ShardConfig) -> Node {
    let classes = example_classes().into_iter().map(|mut class| {
        class.retain.messages = 65_536;
        class
    });
    let classes = Arc::new(example_class_set(classes.collect()));
    let caps = Caps { rx_bytes: 1 << 20, tx_bytes: 1 << 20, ..Caps::default() };
    Node::new(ShardConfig { classes, ..config }, LoopLimits::default(), caps)
}

/// Publishes `count` messages to each of these topics in turn.
fn flood(node: &mut Node, topics: &[String], count: usize, bytes: usize) {
    let mut attacker = node.client();
    let mut number = 0;
    for _ in 0..count {
        for topic in topics {
            number += 1;
            attacker.send(node, &publish(number, topic, &vec![7; bytes]));
        }
        attacker.receive(node);
    }
}

/// Publishes 20 messages to `topic`, lets `attack` run, and reads the topic from the beginning.
fn keeps_history(topic: &str, attack: impl FnOnce(&mut Node)) {
    let mut node = node(ShardConfig { messages_bytes_max: 400_000, ..shard_config() });
    let mut victim = node.client();
    for number in 1..=20 {
        victim.send(&mut node, &publish(number, topic, &[1; 100]));
    }
    victim.receive(&mut node);
    attack(&mut node);
    assert!(node.stat(Stat::EvictedByBudget) > 0, "the attack did not fill the memory");
    victim.send(&mut node, &subscribe(1, topic, Start::First));
    let received = victim.receive(&mut node);
    let messages = received.iter().filter(|frame| frame.starts_with("Delivery")).count();
    assert_eq!(messages, 20);
}

#[test]
fn flood_in_another_class_evicts_nothing() {
    let topics: Vec<String> = (0..50).map(|n| format!("chat.{n}")).collect();
    keeps_history("alarm.fire", |node| flood(node, &topics, 20, 1000));
}

#[test]
fn topic_that_floods_loses_its_own_messages_first() {
    keeps_history("chat.quiet", |node| flood(node, &["chat.flood".to_owned()], 2000, 1000));
}

/// Replays filters, all with one packet, while topics have `count` messages each.
fn replays_in_steps(topics: &[String], count: usize, filters: &[&str]) {
    let mut node = node(ShardConfig { scan_step: 100, connection_work_max: 500, ..shard_config() });
    flood(&mut node, topics, count, 1);
    let before = node.stat(Stat::TurnWorkMax);
    let mut subscriber = node.client();
    let mut bytes = Vec::new();
    for (subscription, filter) in (1..).zip(filters) {
        bytes.extend(subscriber.raw.encode(&subscribe(subscription, filter, Start::First)));
    }
    subscriber.send_raw(&mut node, &bytes);
    let answers = subscriber.receive(&mut node);
    assert_eq!(answers.iter().filter(|frame| frame.starts_with("Subscribed")).count(), filters.len());
    let work = node.stat(Stat::TurnWorkMax);
    assert!(node.stat(Stat::Pages) > 10, "{work} units of work in a turn");
    assert!(work < before.max(2000), "{work} units of work in a turn");
}

#[test]
fn filters_that_match_few_of_many_topics_are_replayed_in_steps() {
    let topics: Vec<String> = (0..20_000).map(|n| format!("site.{n}.a")).collect();
    replays_in_steps(&topics, 1, &["site.*.x", "site.*.y"]);
}

#[test]
fn overlapping_filters_are_replayed_in_steps() {
    let filters = ["chat.*.a.b", "chat.1.*.b", "chat.1.a.*", "chat.*.*.b", "chat.1.*.*", "chat.*.*.*"];
    replays_in_steps(&["chat.1.a.b".to_owned()], 1000, &filters);
}

/// A filter text for each `number` below 64. All match this topic.
const OVERLAPPED: &str = "chat.1.2.3.4.5.6";

fn overlapping(number: u32) -> String {
    let segment = |n: u32| if number >> n & 1 == 1 { "*".to_owned() } else { (n + 1).to_string() };
    format!("chat.{}", (0..6).map(segment).collect::<Vec<_>>().join("."))
}

#[test]
fn replays_of_other_clients_do_not_delay_a_short_one() {
    let mut node = node(ShardConfig { scan_step: 100, ..shard_config() });
    flood(&mut node, &[OVERLAPPED.to_owned()], 1000, 1);
    flood(&mut node, &["alarm.1".to_owned()], 1, 1);
    let mut neighbour = node.client();
    for mut attacker in (0..6).map(|_| node.client()).collect::<Vec<_>>() {
        let requests = (1..60)
            .flat_map(|filter| attacker.raw.encode(&subscribe(filter, &overlapping(filter), Start::First)));
        let requests: Vec<u8> = requests.collect();
        attacker.push(&node, &requests);
    }
    (0..8).for_each(|_| node.turn());
    let (request, before) =
        (neighbour.raw.encode(&subscribe(1, "alarm.*", Start::First)), node.stat(Stat::Pages));
    neighbour.push(&node, &request);
    let mut received = Vec::new();
    while !received.iter().any(|frame: &String| frame.starts_with("Delivery")) {
        node.turn();
        neighbour.take_sent(&node, &mut received);
    }
    // The others need 20,000 pages.
    assert!(node.stat(Stat::Pages) - before <= 100, "{} pages came first", node.stat(Stat::Pages) - before);
}

/// As when a client with many filters leaves.
#[test]
fn memory_of_removed_logs_is_freed_in_steps() {
    check(
        || {
            let mut node = node(ShardConfig { turn_work_max: 500, ..shard_config() });
            let mut subscriber = node.client();
            for filter in 1..64 {
                subscriber.send(&mut node, &subscribe(filter, &overlapping(filter), Start::New));
            }
            let answers = subscriber.receive(&mut node);
            assert_eq!(answers.iter().filter(|frame| frame.starts_with("Subscribed")).count(), 63);
            flood(&mut node, &[OVERLAPPED.to_owned()], 4000, 1);
            subscriber.receive(&mut node);
            let before = node.stat(Stat::TurnWorkMax);
            subscriber.send(&mut node, &Payload::bye(CloseCode::Normal));
            subscriber.receive(&mut node);
            assert!(node.stat(Stat::Subscriptions) < 63, "the filters are still in use");
            let work = node.stat(Stat::TurnWorkMax);
            // The client leaves its filters at once, which is 40 units in each of their 16 partitions.
            // Freeing a log takes 500.
            if work <= before + 63 * 16 * 40 + 500 {
                Ok(())
            } else {
                Err(format!("{work} units of work in a turn, {before} before"))
            }
        },
        Mutation::WorkUnlimited,
    );
}

#[test]
fn input_that_causes_much_work_waits_for_later_turns() {
    check(
        || {
            let config = ShardConfig { connection_work_max: 200, turn_work_max: 500, ..shard_config() };
            let mut node = node(config);
            let mut attacker = node.client();
            let mut bytes = Vec::new();
            for number in 1..=100 {
                bytes.extend(attacker.raw.encode(&publish(number, "chat.a", b"x")));
            }
            attacker.send_raw(&mut node, &bytes);
            attacker.receive(&mut node);
            assert_eq!((node.stat(Stat::Stored), attacker.raw.acked), (100, attacker.raw.sent));
            let work = node.stat(Stat::TurnWorkMax);
            if work < 600 { Ok(()) } else { Err(format!("{work} units of work in a turn")) }
        },
        Mutation::WorkUnlimited,
    );
}

#[test]
fn clients_do_not_publish_to_the_system_class() {
    let mut node = node(shard_config());
    let mut client = node.client();
    client.send(&mut node, &publish(1, "sys.news", b"not from an operator"));
    let received = client.receive(&mut node);
    assert!(received[0].contains("code: 17, outcome: NotStored"), "{received:?}");
    assert_eq!(node.stat(Stat::Stored), 0);
}

/// The home shard needs it to let users take turns in a full ring.
#[test]
fn request_to_follow_names_a_large_user() {
    let mut node = Node::with_idle_shards(1, shard_config(), LoopLimits::default(), Caps::default());
    let classes = example_class_set(Vec::new());
    let home_of = |topic: &String| classes.partition_of(topic).home(2).0;
    let topics = || (0..).map(|number| format!("a.{number}"));
    let mut remote = topics().filter(|topic| home_of(topic) == 1);
    // The local topics make the user large.
    let local = topics().filter(|topic| home_of(topic) == 0).take(100);
    let subscribed = remote.next().into_iter().chain(local).chain(remote.next());
    let mut client = node.client();
    for (subscription, topic) in (1..).zip(subscribed) {
        client.send(&mut node, &subscribe(subscription, &topic, Start::New));
    }
    let mut home = node.mailbox_of(1);
    let mut is_named = Vec::new();
    while let Some((_, command)) = home.receive() {
        if let ShardCommand::Follow { name, share, .. } = command
            && !name.filter
        {
            is_named.push(share != multibeam_broker::collections::fair_queue::UserKey::NONE);
        }
    }
    assert_eq!(is_named, [false, true]);
}
