//! P18: one uncertain range gives one gap, and a client that moves gets none.

use super::{Subscriber, World, class};
use crate::support::{hello, subscribe};
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::Overflow;
use multibeam_model::mutations::Mutation;
use multibeam_testkit::{detects, example_class_set, shard_config};
use multibeam_wire::{CloseCode, Cursors, Features, GapReason, Hello, Payload, Start};
use std::sync::Arc;
use std::time::Duration;

fn world() -> World {
    let classes = Arc::new(example_class_set(vec![class("a.>", 1, Overflow::Gap, 100)]));
    World::with(ShardConfig { classes, topics_bytes_max: 64 << 10, ..shard_config() })
}

/// Publishes twenty times to `a.kept`, each time before so many one-time topics that most of those are
/// evicted.
fn flood(world: &mut World) {
    for round in 0..20 {
        world.publish(["a.kept"]);
        world.publish((0..20).map(|number| format!("a.once-{round}-{number}")));
    }
    assert!(world.node.stat(Stat::TopicsEvicted) > 100);
}

#[test]
fn filter_gets_one_gap_that_names_all_evicted_messages_and_then_the_retained_ones() {
    let mut world = world();
    // A log of the filter itself would cache the messages.
    let cursors = Vec::from_iter(world.read("a.*.other", Start::New).cursors.into_values());
    let _keeps_its_topic = world.read("a.kept", Start::New);
    flood(&mut world);
    let start = Start::AfterEach(Cursors::new(&cursors));
    let without_feature = world.read("a.*", start);
    assert!(without_feature.gaps.len() > 5, "{:?}", without_feature.gaps);

    let Payload::Hello(plain) = hello() else { unreachable!() };
    let mut peer = world.node.connect();
    peer.send(&mut world.node, &Payload::Hello(Hello { features: Features::RANGES, ..plain }));
    peer.receive(&mut world.node);
    peer.raw.ack = None;
    peer.send(&mut world.node, &subscribe(1, "a.*", start));
    let mut reader = Subscriber { peer, ..Subscriber::new(&mut world.node, "a.*") };
    reader.read(&mut world.node);
    assert_eq!(reader.numbers(), without_feature.numbers());
    let (_, last_lost, _) = without_feature.gaps.last().unwrap();
    assert_eq!(reader.gaps, [(1, *last_lost, GapReason::Uncertain)]);
}

#[test]
fn quiet_client_that_moves_for_balance_gets_no_gap_for_evicted_topics() {
    for is_asked in [false, true] {
        let mut world = world();
        let mut quiet = world.read("*.quiet", Start::New);
        flood(&mut world);
        if is_asked {
            world.node.command(ShardCommand::Balance { clients: 2, to: Arc::default() });
        }
        quiet.read(&mut world.node);
        let mut cursors = Vec::from_iter(quiet.cursors.values().copied());
        cursors.sort_by_key(|cursor| cursor.partition);
        // The topic has no log yet, like on another node.
        let moved = world.read("a.quiet", Start::After(cursors[0].position));
        assert_eq!(moved.gaps.is_empty(), is_asked);
    }
}

#[test]
fn topic_that_begins_after_unrelated_ones_were_evicted_has_lost_nothing() {
    detects(Mutation::GapsForAnyEvictedTopic, || {
        let mut world = world();
        let cursors = Vec::from_iter(world.read("a.*.other", Start::New).cursors.into_values());
        flood(&mut world);
        world.publish(["a.late.1"]);
        let of_filter = Start::AfterEach(Cursors::new(&cursors));
        for (name, start) in [("a.late.*", of_filter), ("a.late.1", Start::After(cursors[0].position))] {
            let reader = world.read(name, start);
            assert_eq!((reader.numbers().len(), reader.gaps), (1, vec![]), "{name}");
        }
    });
}

#[test]
fn filter_learns_of_an_emptied_topic_whose_last_subscriber_leaves_after_unrelated_evictions() {
    let mut class = class("a.>", 1, Overflow::Gap, 100);
    class.retain.age = Some(Duration::from_secs(1));
    let classes = Arc::new(example_class_set(vec![class]));
    let mut world = World::with(ShardConfig { classes, topics_bytes_max: 64 << 10, ..shard_config() });
    let cursors = Vec::from_iter(world.read("a.*.other", Start::New).cursors.into_values());
    let mut last = world.read("a.early.1", Start::New);
    world.publish(["a.early.1"]);
    last.read(&mut world.node);
    world.node.advance(Duration::from_secs(5));
    flood(&mut world);
    last.peer.send(&mut world.node, &Payload::bye(CloseCode::Normal));
    world.node.advance(Duration::from_secs(5));
    let reader = world.read("a.early.*", Start::AfterEach(Cursors::new(&cursors)));
    assert_eq!((reader.numbers().len(), reader.gaps.len()), (0, 1));
}
