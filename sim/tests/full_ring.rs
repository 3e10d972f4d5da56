//! P11 in a full ring: one user has 2,000 filters that match the same topic, and floods it. A neighbour on
//! the same shard subscribes to a quiet topic with the same home shard. They connect from different
//! addresses, which makes them different users.
//!
//! Each turn of an event loop takes a millisecond here and the ring is small, so the neighbour's simulated
//! latency shows how many commands are ahead of its messages.

use crate::single_node::{add_node, client};
use multibeam_broker::stats::Stat;
use multibeam_client::{Client, Event, Start, Subscription};
use multibeam_sim::draw::plain_plan;
use multibeam_sim::monitors::Monitors;
use multibeam_sim::plan::{ClusterPlan, Plan};
use multibeam_sim::platform::World;
use multibeam_sim::random::Random;
use std::assert_matches;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

const FILTERS: usize = 2_000;

const QUIET: &str = "quiet";

/// Commands that a shard handles in a turn, and places in a ring.
const COMMANDS: usize = 16;

/// Enough for the head of the queue, 256 commands, but not for one command of each filter.
const LATENCY_MAX: Duration = Duration::from_millis((FILTERS / COMMANDS / 2) as u64);

fn plan() -> Plan {
    let mut plan = plain_plan(0, ClusterPlan::single_node());
    plan.kernel.clear();
    let (host, node) = (&mut plan.host, &mut plan.node);
    (host.nap_permille, host.slow_shard, host.disk_fails_percent) = (1000, None, 0);
    (host.rx_bytes, host.tx_bytes, host.relay_bytes) = (65_536, 65_536, 65_536);
    (node.shards, node.ring_commands, node.ring_replies, node.command_budget) =
        (2, 2 * COMMANDS, 256, COMMANDS);
    (node.read_budget, node.read_chunk, node.send_budget) = (65_536, 4096, 64);
    (node.send_bytes, node.stage_bytes) = (65_536, 65_536);
    (node.turn_work_max, node.connection_work_max) = (1 << 20, 1 << 20);
    (node.messages_bytes_max, node.topics_max, node.requests_in_flight_max) = (1 << 30, 1 << 20, 256);
    (node.ack_timeout_ms, node.heartbeat_ms, node.connections_max) = (600_000, 600_000, 64);
    for class in &mut node.classes {
        (class.partitions, class.messages, class.bytes, class.age_ms) = (1, 1024, 1 << 20, None);
    }
    plan
}

/// Connects until the kernel gives the client to this shard.
async fn connect(world: &World, shard: u16, random: &mut Random) -> Client {
    let accepted = || {
        let node = world.nodes[0].incarnation().expect("the node has started");
        node.stats.borrow()[usize::from(shard)][Stat::Connections as usize]
    };
    loop {
        let before = accepted();
        let client = client(world, random.number());
        sleep(Duration::from_millis(100)).await;
        if accepted() > before {
            return client;
        }
        client.close().await;
    }
}

async fn subscribe(client: &Client, topics: impl IntoIterator<Item = String>) -> Vec<Subscription> {
    let subscribe = |topic: String| client.subscribe(&topic, Start::New).expect("the topic is valid");
    let mut subscriptions: Vec<Subscription> = topics.into_iter().map(subscribe).collect();
    for subscription in &mut subscriptions {
        let event = subscription.next().await;
        assert_matches!(event, Some(Event::Subscribed { .. }));
    }
    subscriptions
}

/// The home shard of both topics.
fn home(world: &World) -> u16 {
    world.plan.node_config().shard.classes.partition_of(QUIET).home(2).0
}

/// The neighbour's longest latency, without its first message.
async fn attack(world: &World, attacker: Client, attacker_is_first: bool) -> Duration {
    let flooded = format!("flood{}", ".a".repeat(11));
    let quiet = QUIET.to_owned();
    let random = &mut Random::new(1, "clients");
    let publisher = connect(world, home(world), random).await;
    let neighbour = connect(world, 1 - home(world), random).await;
    let _first = subscribe(&attacker, attacker_is_first.then(|| quiet.clone())).await;
    let mut messages = subscribe(&neighbour, [quiet.clone()]).await.remove(0);
    let filter = |number: usize| {
        (0..11).fold("flood".to_owned(), |text, bit| text + if number >> bit & 1 == 1 { ".*" } else { ".a" })
    };
    let _filters = subscribe(&attacker, (1..=FILTERS).map(filter)).await;
    let mut latencies = Vec::new();
    for _ in 0..4 {
        for topic in [&flooded, &flooded, &quiet] {
            publisher.publish(topic.as_str(), "x").await.expect("the message is stored");
        }
        let stored = Instant::now();
        assert!(matches!(messages.next().await, Some(Event::Message(_))));
        latencies.push(stored.elapsed());
    }
    println!("{latencies:?}");
    latencies.into_iter().skip(1).max().unwrap_or_default()
}

fn check(attacker_is_first: bool) {
    let (world, latency) =
        (World::new(plan(), false, Rc::<Monitors>::default()), Rc::new(Cell::new(Duration::ZERO)));
    let mut builder = turmoil::Builder::new();
    builder.rng_seed(1).simulation_duration(Duration::from_secs(60));
    let mut sim = builder.tcp_capacity(4096).max_message_latency(Duration::from_millis(1)).build();
    let mut config = world.plan.node_config();
    config.shard.subscriptions_max = 2 * FILTERS;
    add_node(&mut sim, &world, config);
    let (hand_over, attacker) = oneshot::channel();
    let (finish, finished) = oneshot::channel::<()>();
    let shared = Rc::clone(&world);
    sim.client("attacker", async move {
        sleep(Duration::from_millis(500)).await;
        _ = hand_over.send(connect(&shared, 1 - home(&shared), &mut Random::new(1, "attacker")).await);
        // The connection runs on this host for as long as this task does.
        _ = finished.await;
        Ok(())
    });
    let (shared, result) = (Rc::clone(&world), Rc::clone(&latency));
    sim.client("clients", async move {
        result.set(attack(&shared, attacker.await?, attacker_is_first).await);
        drop(finish);
        Ok(())
    });
    sim.run().expect("the neighbour gets all messages");
    assert!(world.history.failures.borrow().is_empty(), "{:?}", world.history.failures);
    assert!(latency.get() <= LATENCY_MAX, "{:?}", latency.get());
}

#[test]
fn neighbour_does_not_wait_for_the_filters_of_another_user() {
    check(false);
}

#[test]
fn attacker_that_subscribes_first_does_not_slow_the_topic_down() {
    check(true);
}
