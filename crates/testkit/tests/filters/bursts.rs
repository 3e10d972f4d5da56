//! P14: a topic keeps a burst beyond its limits while the messages are young, and gives the memory back
//! afterwards.

use super::{World, class};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::{Class, Overflow, Retention};
use multibeam_model::mutations::Mutation;
use multibeam_testkit::{detects, example_class_set, shard_config};
use multibeam_wire::{GapReason, Position, Start};
use std::sync::Arc;
use std::time::Duration;

const RETAINED: u32 = 10;

/// It is shorter than the time after which a silent client is closed.
const BURST: Duration = Duration::from_secs(5);

/// A node with one partition for `t.>`, so that the number of a message is its offset.
fn world(messages_bytes_max: usize) -> World {
    let class = class("t.>", 1, Overflow::Gap, RETAINED);
    let class = Class { retain: Retention { burst: BURST, ..class.retain }, ..class };
    let classes = Arc::new(example_class_set(vec![class]));
    World::with(ShardConfig { classes, messages_bytes_max, ..shard_config() })
}

fn publish_burst(world: &mut World, topic: &str, hundreds: usize) {
    (0..hundreds).for_each(|_| world.publish([topic; 100]));
}

#[test]
fn subscribers_of_a_topic_and_of_a_filter_get_all_of_a_burst() {
    detects(Mutation::BurstEvicted, || {
        let mut world = world(1 << 30);
        let subscribers = ["t.a", "t.*"].map(|text| world.read(text, Start::New));
        // This is more than a window, a cache and a segment.
        publish_burst(&mut world, "t.a", 400);
        for mut subscriber in subscribers {
            subscriber.read(&mut world.node);
            assert!(subscriber.gaps.is_empty());
            assert!(subscriber.numbers().into_iter().eq(1..=40_000));
        }
    });
}

#[test]
fn surplus_is_evicted_and_its_memory_is_freed_once_it_is_not_young() {
    let mut world = world(1 << 30);
    publish_burst(&mut world, "t.a", 200);
    world.node.advance(BURST - Duration::from_secs(1));
    publish_burst(&mut world, "t.a", 1);
    world.node.advance(Duration::from_secs(2));
    assert!(world.read("t.a", Start::First).numbers().into_iter().eq(20_001..=20_100));
    world.node.advance(BURST);
    assert!(world.node.stat(Stat::MessageBytes) < 2_000);
    let late = world.read("t.a", Start::After(Position::new(3, 0)));
    assert_eq!(late.gaps, [(0, 20_090, GapReason::Overflow)]);
    assert_eq!(late.messages.len(), RETAINED as usize);
}

#[test]
fn burst_keeps_a_quarter_of_a_budget_that_older_messages_have_filled() {
    const BUDGET: usize = 1 << 20;
    let mut world = world(BUDGET);
    (0..8_000).step_by(100).for_each(|first| world.publish((first..first + 100).map(|at| format!("t.{at}"))));
    assert!(world.node.stat(Stat::MessageBytes) as usize > BUDGET * 9 / 10);
    world.node.advance(BURST + Duration::from_secs(1));
    let before = world.published;
    publish_burst(&mut world, "t.a", 20);
    assert!(world.read("t.a", Start::First).numbers().into_iter().eq(before + 1..=before + 2_000));
}

#[test]
fn surplus_beyond_a_quarter_of_the_budget_gives_way_to_retained_messages() {
    let mut world = world(1 << 20);
    (0..2_000)
        .step_by(100)
        .for_each(|first| world.publish((first..first + 100).map(|at| format!("t.b.{at}"))));
    world.node.advance(BURST + Duration::from_secs(1));
    publish_burst(&mut world, "t.a", 400);
    assert_eq!(world.read("t.b.*", Start::First).messages.len(), 2_000);
    assert!((2_000..40_000).contains(&world.read("t.a", Start::First).messages.len()));
}
