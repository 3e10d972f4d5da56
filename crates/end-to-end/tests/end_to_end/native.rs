//! Clients that use the Rust SDK: publishers, subscribers and the members of groups.

use crate::proxy;
use crate::world::{LOOK_EACH, Promise, World};
use multibeam::load::Stopwatch;
use multibeam_client::{Client, Config, Cursor, Event, PartitionId, Start, Subscription, TcpConnector};
use multibeam_random::Random;
use multibeam_sim::history::{End, Places, PublishId, What};
use multibeam_sim::history::{body, publish_of};
use multibeam_sim::plan::{StartPlan, Target};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{sleep, timeout};

pub(crate) const PUBLISHERS: usize = 3;

pub(crate) const DEADLINE: Duration = Duration::from_secs(10);

/// Pause between two publishes of a client.
const PUBLISH_EACH: Duration = Duration::from_millis(10);

const SUBSCRIPTIONS: [&str; 4] = ["memory.native.*", "disk.native.*", "memory.native.0", "disk.native.0"];

/// The first group also gets the messages of the MQTT publisher.
const GROUPS: [&str; 2] = ["memory.*.*", "disk.native.*"];

const MEMBERS: usize = 2;

/// A subscriber begins a new session after this time at most.
const SESSION_MAX_MS: u64 = 12_000;

pub(crate) fn connect() -> Client {
    let config = Config {
        publish_deadline: Some(DEADLINE),
        backoff_max: Duration::from_millis(500),
        ..Config::new(proxy::ADDRESS)
    };
    Client::connect(config, TcpConnector)
}

pub(crate) fn start_publishers(world: &Rc<World>, seed: u64) {
    for index in 0..PUBLISHERS {
        world.add_publisher(index);
        let publisher = Publisher::new(world, connect(), index);
        spawn_local(publisher.run(Random::new(seed ^ (index as u64 + 1) << 32)));
    }
}

pub(crate) fn start_subscribers(world: &Rc<World>, seed: u64) {
    let mut random = Random::new(seed);
    for filter in SUBSCRIPTIONS {
        let reader = world.add_reader("native subscriber", filter, Promise::ExactlyOnce);
        spawn_local(follow(Rc::clone(world), reader, filter, Random::new(random.below(u64::MAX))));
    }
    for filter in GROUPS {
        let reader = world.add_reader("group", filter, Promise::AtLeastOnce);
        for _ in 0..MEMBERS {
            spawn_local(work(Rc::clone(world), reader, filter, Random::new(random.below(u64::MAX))));
        }
    }
}

pub(crate) struct Publisher {
    world: Rc<World>,
    client: Client,
    index: usize,
    /// The number of its last publish.
    number: u64,
}

impl Publisher {
    pub(crate) fn new(world: &Rc<World>, client: Client, index: usize) -> Self {
        Self { world: Rc::clone(world), client, index, number: 0 }
    }

    async fn run(mut self, mut random: Random) {
        let topics = self.world.plan.workload.topics.len();
        let mut open = JoinSet::new();
        while !self.world.is_ending() {
            open.spawn_local(self.publish(random.below(topics as u64) as usize));
            while open.try_join_next().is_some() {}
            sleep(PUBLISH_EACH).await;
        }
        open.join_all().await;
        for topic in 0..topics {
            while self.publish(topic).await != End::Stored {
                sleep(LOOK_EACH).await;
            }
        }
        self.world.handle_finished(self.index);
    }

    /// Queues a message at once, and returns a future that records its result.
    pub(crate) fn publish(&mut self, topic: usize) -> impl Future<Output = End> + use<> {
        self.number += 1;
        let publish = PublishId { publisher: self.index, process: 1, number: self.number };
        let body = body(publish, 16);
        let world = Rc::clone(&self.world);
        world.record(What::Invoke { publish, topics: vec![topic], ttl_ms: None, bytes: body.len() });
        let result = self.client.publish(&world.plan.workload.topics[topic], body);
        async move {
            let mut receipts = Vec::new();
            let end = match result.await {
                Ok(published) => {
                    for receipt in published.receipts.iter() {
                        receipts.push((receipt.partition.0, receipt.position));
                    }
                    world.handle_acknowledged(&world.plan.workload.topics[topic], publish);
                    End::Stored
                }
                Err(error) if error.is_not_stored() => End::NotStored,
                Err(_) => End::Unknown,
            };
            world.record(What::Ended { publish, end, receipts });
            end
        }
    }
}

/// A subscriber that begins a new session from time to time, and continues from its cursor.
async fn follow(world: Rc<World>, subscription: usize, filter: &str, mut random: Random) {
    let topic = world.topic_index(filter);
    let target = topic.map_or_else(|| Target::Filter(filter.to_owned()), Target::Topic);
    let mut places = Places::new();
    loop {
        let start = match places.values().next() {
            None => Start::New,
            Some(position) if topic.is_some() => Start::from(*position),
            Some(_) => {
                let parts = places.iter().map(|(partition, position)| (PartitionId(*partition), *position));
                Start::After(Cursor::of_filter(parts).unwrap())
            }
        };
        let after = (!places.is_empty()).then(|| places.clone());
        world.record(What::Subscribe { subscription, target: target.clone(), after, start: StartPlan::New });
        let client = connect();
        let mut events = client.subscribe(filter, start).unwrap();
        read_session(&world, subscription, &mut events, &mut random, |event| {
            record(&world, subscription, event, &mut places);
        })
        .await;
        client.close().await;
    }
}

/// A member of a group, which leaves from time to time and joins again.
async fn work(world: Rc<World>, reader: usize, filter: &str, mut random: Random) {
    loop {
        let client = connect();
        let mut events = client.subscribe_group(filter, &format!("workers-{reader}")).unwrap();
        read_session(&world, reader, &mut events, &mut random, |_| {}).await;
        client.close().await;
    }
}

/// Handles events for a random time. The last session does not end.
async fn read_session(
    world: &World,
    reader: usize,
    events: &mut Subscription,
    random: &mut Random,
    mut observe: impl FnMut(&Event),
) {
    let time = Duration::from_millis(random.between(1_000, SESSION_MAX_MS));
    let session = Stopwatch::start();
    while world.is_ending() || session.elapsed() < time {
        let Ok(event) = timeout(LOOK_EACH, events.next()).await else { continue };
        let Some(event) = event else { return world.fail_reader(reader, "has ended") };
        observe(&event);
        match event {
            Event::Subscribed { .. } => world.handle_subscribed(reader),
            Event::Message(message) => world.handle_message(reader, message.topic.as_str(), &message.body),
            Event::Unreachable { .. } => {}
            other @ (Event::Gap { .. } | Event::Progress { .. } | Event::Ended(_) | _) => {
                world.fail_reader(reader, &format!("received {other:?}"));
            }
        }
    }
}

/// Adds an event to the history, and moves the cursor past it.
pub(crate) fn record(world: &World, subscription: usize, event: &Event, places: &mut Places) {
    if let Event::Subscribed { parts } = event {
        let from: Places = parts.iter().map(|part| (part.partition.0, part.from)).collect();
        for (partition, position) in &from {
            places.entry(*partition).or_insert(*position);
        }
        let head = parts.iter().map(|part| (part.partition.0, part.head)).collect();
        world.record(What::Subscribed { subscription, from, head });
    } else if let Event::Message(message) = event {
        places.insert(message.partition.0, message.position);
        world.record(What::Delivered {
            subscription,
            topic: world.topic_index(message.topic.as_str()),
            partition: message.partition.0,
            position: message.position,
            publish: publish_of(&message.body),
        });
    }
}
