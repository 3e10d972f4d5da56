//! G6 and G9: subscriptions and saved cursors continue when their partitions are split.

use super::{Subscriber, World, class};
use crate::support::subscribe;
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::Replica;
use multibeam_model::class::{ClassSet, Overflow};
use multibeam_model::routes::Routes;
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_wire::{CloseCode, Cursor, Cursors, GapReason, Position, Start};
use std::collections::BTreeMap;
use std::sync::Arc;

const RETAINED: u32 = 1000;

/// One of them covers the parent and its children, one only the children, one only one child, and the last
/// only the parent.
const TEXTS: [&str; 4] = ["t.>", "t.*.a", "t.3.a", "t.stays.b"];

/// A world in which all topics are in one partition, with its classes.
fn world(config: ShardConfig) -> (World, ClassSet) {
    let classes = example_class_set(vec![class("t.>", 1, Overflow::Gap, RETAINED)]);
    (World::with(ShardConfig { classes: Arc::new(classes.clone()), scan_step: 64, ..config }), classes)
}

/// Gives the topics `t.*.a` a key and this many partitions. Their former partition stays.
fn split(world: &mut World, before: &ClassSet, partitions: u16) -> ClassSet {
    let mut classes = before.configured().to_vec();
    classes.retain(|class| class.pattern.as_str() != "t.{id}.a");
    classes.insert(0, class("t.{id}.a", partitions, Overflow::Gap, RETAINED));
    world.node.split(before, classes)
}

/// Publishes to topics that move and to one that stays, and notes the topic of each message.
fn publish(world: &mut World, rounds: usize, published: &mut Vec<String>) {
    for _ in 0..rounds {
        let topics: Vec<_> = (0..9).map(|id| format!("t.{id}.a")).chain(["t.stays.b".to_owned()]).collect();
        world.publish(&topics);
        published.extend(topics);
    }
}

/// The numbers of the messages of each topic, in their order.
fn by_topic<'a>(messages: impl Iterator<Item = (&'a String, u64)>) -> BTreeMap<&'a String, Vec<u64>> {
    let mut numbers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    messages.for_each(|(topic, number)| numbers.entry(topic).or_default().push(number));
    numbers
}

/// Checks that a subscriber has got each matching message after the first `skipped` once, and no gap.
#[track_caller]
fn assert_has_all(subscriber: &Subscriber, published: &[String], skipped: usize) {
    let text = &subscriber.text;
    let matches = |(topic, _): &(&String, u64)| multibeam_wire::TopicFilter::matches(text, topic);
    let expected = by_topic(published.iter().zip(1..).skip(skipped).filter(matches));
    let received = by_topic(subscriber.messages.iter().map(|(topic, number)| (topic, *number)));
    assert_eq!(received, expected, "{text}");
    assert_eq!(subscriber.gaps, [], "{text}");
    assert_eq!(subscriber.refusal, None, "{text}");
}

/// A subscriber whose window holds only one message.
fn slow(world: &mut World, text: &str, start: Start<'_>) -> Subscriber {
    let mut subscriber = Subscriber::new(&mut world.node, text);
    subscriber.peer.raw.window = 4;
    subscriber.peer.send(&mut world.node, &subscribe(1, text, start));
    subscriber.read_once(&mut world.node);
    subscriber
}

#[test]
fn connected_subscribers_get_each_message_once_across_two_splits() {
    let (mut world, first) = world(shard_config());
    let mut published = Vec::new();
    let mut quick = TEXTS.map(|text| world.read(text, Start::New));
    let mut lagging = TEXTS.map(|text| slow(&mut world, text, Start::New));
    publish(&mut world, 50, &mut published);
    quick.iter_mut().for_each(|subscriber| subscriber.read(&mut world.node));
    let second = split(&mut world, &first, 2);
    publish(&mut world, 5, &mut published);
    split(&mut world, &second, 4);
    publish(&mut world, 5, &mut published);
    for subscriber in quick.iter_mut().chain(&mut lagging) {
        subscriber.read(&mut world.node);
        assert_has_all(subscriber, &published, 0);
    }
}

#[test]
fn replay_goes_on_in_the_children() {
    let (mut world, before) = world(shard_config());
    let mut published = Vec::new();
    publish(&mut world, 50, &mut published);
    let mut subscribers = TEXTS.map(|text| slow(&mut world, text, Start::First));
    assert!(subscribers[0].messages.len() < published.len());
    split(&mut world, &before, 4);
    publish(&mut world, 2, &mut published);
    for subscriber in &mut subscribers {
        subscriber.read(&mut world.node);
        assert_has_all(subscriber, &published, 0);
    }
}

#[test]
fn saved_cursor_of_a_filter_resumes_after_two_splits() {
    let (mut world, first) = world(shard_config());
    let mut published = Vec::new();
    publish(&mut world, 3, &mut published);
    // These keep their cursors, because they do not read what follows.
    let absent = ["t.>", "t.*.a", "t.3.*"].map(|text| world.read(text, Start::First));
    let seen = published.len();
    publish(&mut world, 3, &mut published);
    let second = split(&mut world, &first, 2);
    publish(&mut world, 3, &mut published);
    split(&mut world, &second, 4);
    publish(&mut world, 3, &mut published);
    for subscriber in absent {
        assert_has_all(&subscriber.resume(&mut world), &published, seen);
    }
}

#[test]
fn quiet_subscribers_need_no_page_and_get_no_gap_for_evicted_topics() {
    let (mut world, before) = world(ShardConfig { topics_bytes_max: 64 << 10, ..shard_config() });
    let mut quiet = ["t.quiet.*", "t.quiet.a"].map(|text| world.read(text, Start::New));
    let absent = world.read("t.quiet.*", Start::New);
    world.publish((0..2000).map(|id| format!("t.{id}.a")));
    let pages = world.node.stat(Stat::Pages);
    split(&mut world, &before, 1);
    world.publish(["t.quiet.a"]);
    for subscriber in &mut quiet {
        subscriber.read(&mut world.node);
        assert_eq!(
            (subscriber.numbers(), &subscriber.gaps[..]),
            (vec![2001], &[][..]),
            "{}",
            subscriber.text
        );
    }
    assert_eq!(world.node.stat(Stat::Pages), pages);
    // The saved cursor alone does not show that none of the evicted topics has matched.
    assert!(absent.resume(&mut world).gaps.iter().any(|(.., reason)| *reason == GapReason::Uncertain));
}

#[test]
fn quiet_filter_with_unsent_messages_gets_no_gap_for_evicted_topics() {
    // The first topic moves, and the second one stays although its filter gains a partition. The filter of
    // the third is not affected.
    for (text, topic) in [("t.quiet.*", "t.quiet.a"), ("t.quiet.*", "t.quiet.b"), ("t.*.b", "t.quiet.b")] {
        let (mut world, before) = world(ShardConfig { topics_bytes_max: 64 << 10, ..shard_config() });
        let mut subscriber = slow(&mut world, text, Start::New);
        let mut published = Vec::new();
        let others: Vec<_> = (0..2000).map(|id| format!("t.{id}.c")).collect();
        // The first message fills its window.
        for topics in [vec![topic.to_owned()], others, vec![topic.to_owned(); 2]] {
            world.publish(&topics);
            published.extend(topics);
        }
        split(&mut world, &before, 1);
        subscriber.read(&mut world.node);
        assert_has_all(&subscriber, &published, 0);
    }
}

#[test]
fn filter_that_is_hundreds_of_messages_behind_gets_no_gap_for_earlier_evictions() {
    let (mut world, before) = world(ShardConfig { topics_bytes_max: 64 << 10, ..shard_config() });
    let mut subscriber = slow(&mut world, "t.quiet.*", Start::New);
    let mut published = Vec::new();
    let others: Vec<_> = (0..2000).map(|id| format!("t.{id}.c")).collect();
    let unsent = ["a", "b", "d", "e"].iter().cycle().take(200).map(|last| format!("t.quiet.{last}"));
    // The first message fills its window.
    for topics in [vec!["t.quiet.a".to_owned()], others, unsent.collect()] {
        world.publish(&topics);
        published.extend(topics);
    }
    split(&mut world, &before, 1);
    subscriber.read(&mut world.node);
    assert_has_all(&subscriber, &published, 0);
}

#[test]
fn limit_on_subscriptions_ends_none_that_gains_partitions() {
    let (mut world, before) = world(ShardConfig { subscriptions_max: 1, ..shard_config() });
    let mut subscriber = world.read("t.>", Start::New);
    split(&mut world, &before, 64);
    let mut published = Vec::new();
    publish(&mut world, 1, &mut published);
    subscriber.read(&mut world.node);
    assert_has_all(&subscriber, &published, 0);
}

#[test]
fn client_at_its_limit_of_subscriptions_gets_them_all_again_after_a_split() {
    let (mut world, classes) = world(ShardConfig { subscriptions_max: 8, ..shard_config() });
    split(&mut world, &classes, 16);
    let mut peer = world.node.client();
    let mut is_refused = |id| {
        peer.send(&mut world.node, &subscribe(id, "t.>", Start::New));
        peer.receive(&mut world.node).iter().any(|frame| frame.starts_with("Error"))
    };
    assert!(!(1..=8).any(&mut is_refused));
    assert!(is_refused(9));
}

/// The classes of its configuration may lack children that the cursor names. The subscription would later
/// inherit its positions in them from the parent, and get their messages again.
#[test]
fn node_without_the_classes_of_its_cluster_refuses_the_cursor_of_a_filter() {
    let (mut world, _) = world(shard_config());
    let routes = Routes::new(Replica::default(), 0, None, BTreeMap::new());
    world.node.command(ShardCommand::Routes(Arc::new(routes)));
    // A cursor is refused anyway if its generation has begun within a minute of the node's time.
    let generation = 1 << 40;
    let in_child = [Cursor { partition: 40 << 16, position: Position::new(generation, 7), replay_to: None }];
    let mut subscriber = world.subscribe("t.>", Start::AfterEach(Cursors::new(&in_child)));
    assert_eq!(subscriber.peer.bye(&mut world.node), Some(CloseCode::TopicsMoved as u16));
}
