//! Shows that after warm-up nothing is allocated between a publish and its acknowledged delivery.
//!
//! The test runs real event loops with the node's rings between shards, and in-memory sockets. It counts all
//! allocations of the loops.

use crate::wires::{Client, Node};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::ShardId;
use multibeam_model::class::{Class, Overflow, Pattern, Retention};
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_wire::Features;
use std::sync::Arc;
use std::time::Duration;

/// Rounds until deduplication windows, logs and eviction orders have their final size.
const WARM_UP: u64 = 1500;

/// Rounds without allocations: several times the retention of a topic.
const ROUNDS: u64 = 1500;

/// Time between publishes. All rounds take less than three heartbeat intervals, since the clients send no
/// heartbeats.
const PACE: Duration = Duration::from_millis(10);

const SUBSCRIBERS: usize = 20;

/// A reason to evict messages.
struct Case {
    name: &'static str,
    retain: Retention,
    overflow: Overflow,
    messages_bytes_max: usize,
    topics: u64,
    /// The metric that shows the eviction.
    evicted: Stat,
}

const KEPT: Retention = Retention { messages: 256, bytes: 4 << 20, age: None, burst: Duration::ZERO };

fn by_count() -> Case {
    Case {
        name: "count",
        retain: KEPT,
        overflow: Overflow::Gap,
        messages_bytes_max: 1 << 30,
        topics: 1,
        evicted: Stat::Stored,
    }
}

fn cases() -> [Case; 5] {
    [
        Case { name: "a small count", retain: Retention { messages: 8, ..KEPT }, ..by_count() },
        Case {
            name: "the last value",
            retain: Retention { messages: 1, ..KEPT },
            overflow: Overflow::Conflate,
            ..by_count()
        },
        Case { name: "bytes", retain: Retention { bytes: 16 << 10, ..KEPT }, ..by_count() },
        Case {
            name: "age",
            retain: Retention { age: Some(Duration::from_secs(1)), ..KEPT },
            evicted: Stat::EvictedByAge,
            ..by_count()
        },
        by_count(),
    ]
}

fn config(case: &Case) -> ShardConfig {
    let class = Class {
        pattern: Pattern::new("test.>").unwrap(),
        partitions: 16,
        overflow: case.overflow,
        retain: case.retain,
        on_connect: false,
        clients_publish: true,
        hide_sender: false,
        storage: multibeam_model::class::Storage::Memory,
        replicas: 1,
        min_in_sync: 1,
        when_full: Default::default(),
    };
    ShardConfig {
        classes: Arc::new(example_class_set(vec![class])),
        messages_bytes_max: case.messages_bytes_max,
        ..shard_config()
    }
}

/// Topics whose home shard is `home`.
fn topics_of(config: &ShardConfig, home: u16, shards: u16) -> impl Iterator<Item = String> {
    let names = (0..).map(|n| format!("test.topic.{n}"));
    names.filter(move |name| config.classes.partition_of(name).home(shards) == ShardId(home))
}

struct Scene {
    node: Node,
    topics: Vec<String>,
    publisher: Client,
    subscribers: Vec<Client>,
    rounds: u64,
}

impl Scene {
    /// Creates a node whose last shard is the topics' home shard. The publisher is connected to the first
    /// shard, subscribers to all shards. They subscribe to the topics, or to a filter.
    fn new(case: &Case, shards: u16, features: Features, filter: bool) -> Self {
        let config = config(case);
        let topics: Vec<String> = topics_of(&config, shards - 1, shards).take(case.topics as usize).collect();
        let mut node = Node::new(shards, &config);
        let publisher = node.client(0, features.with(Features::RECEIPTS), 1 << 16);
        let subscribe = |at| {
            let mut client = node.client(at % usize::from(shards), features, 1 << 16);
            let names = if filter { &["test.topic.*".to_owned()] } else { &topics[..] };
            (1..).zip(names).for_each(|(number, name)| client.subscribe(&mut node, number, name));
            client
        };
        let subscribers = (0..SUBSCRIBERS).map(subscribe).collect();
        Self { node, topics, publisher, subscribers, rounds: 0 }
    }

    /// Publishes a message and waits for all deliveries and acknowledgements.
    fn round(&mut self) {
        let Self { node, topics, publisher, subscribers, rounds } = self;
        *rounds += 1;
        let topic = &topics[(*rounds % topics.len() as u64) as usize];
        publisher.publish(node, *rounds, topic, &[7; 100]);
        node.run();
        for subscriber in &mut *subscribers {
            subscriber.receive(node);
            assert_eq!((subscriber.deliveries, subscriber.gaps), (*rounds, 0));
            subscriber.acknowledge(node);
        }
        publisher.receive(node);
        node.run();
        node.advance(PACE);
    }

    fn allocations(&mut self, name: &str) -> u64 {
        for _ in 0..WARM_UP {
            self.round();
        }
        self.node.reset_counts();
        let mut allocations = 0;
        for _ in 0..ROUNDS {
            self.round();
            if self.node.allocations > allocations {
                allocations = self.node.allocations;
                println!("{name}: {allocations} allocations up to round {}", self.rounds);
            }
        }
        self.node.check();
        allocations
    }
}

fn nothing_is_allocated(shards: u16, filter: bool) {
    for features in [Features::COMPACT, Features::NONE] {
        for case in cases() {
            let mut scene = Scene::new(&case, shards, features, filter);
            let name = format!("{} {features:?}", case.name);
            assert_eq!(scene.allocations(&name), 0, "{name}");
            let copies = if filter { 2 } else { 1 };
            assert_eq!(scene.node.stat(Stat::Stored), WARM_UP + ROUNDS);
            assert!(scene.node.stat(case.evicted) >= ROUNDS, "{name}: nothing was evicted");
            let kept = scene.node.stat(Stat::Messages);
            // Each shard keeps some messages of each partition for its filters.
            let relayed = if filter { 256 } else { 0 };
            let kept_max = (u64::from(case.retain.messages) * copies + relayed) * case.topics;
            assert!(kept <= kept_max * u64::from(shards), "{name}: {kept}");
        }
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn delivery_on_one_shard_does_not_allocate() {
    nothing_is_allocated(1, false);
}

/// The publish goes to the topic's home shard, and the message to the shards of the subscribers.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn delivery_across_shards_does_not_allocate() {
    nothing_is_allocated(2, false);
}

/// Filters have topic logs of their own, with a second copy of each message.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn delivery_to_a_filter_does_not_allocate() {
    nothing_is_allocated(1, true);
    nothing_is_allocated(2, true);
}

/// At the shard's memory budget one topic log grows while another shrinks. These logs hold only a few
/// messages, so that happens often, but not per subscriber.
#[test]
fn few_allocations_at_the_memory_budget() {
    let case = Case {
        name: "memory",
        messages_bytes_max: 64 << 10,
        topics: 32,
        evicted: Stat::EvictedByBudget,
        ..by_count()
    };
    for features in [Features::COMPACT, Features::NONE] {
        let mut scene = Scene::new(&case, 1, features, false);
        let allocations = scene.allocations(case.name);
        assert!(allocations < 3 * ROUNDS, "{allocations} for {ROUNDS} messages");
        assert!(scene.node.stat(case.evicted) >= ROUNDS, "nothing was evicted");
    }
}

#[test]
fn allocations_of_a_new_topic_are_counted() {
    let mut scene = Scene::new(&by_count(), 1, Features::COMPACT, false);
    assert_eq!(scene.allocations("known"), 0);
    scene.publisher.publish(&mut scene.node, scene.rounds + 1, "test.another", b"");
    scene.node.run();
    assert!(scene.node.allocations > 0);
}
