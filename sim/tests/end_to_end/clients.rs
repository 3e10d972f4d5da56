//! Clients of the end-to-end test, and the history of what they observe.

use multibeam::load::Stopwatch;
use multibeam::local_cluster::Layout;
use multibeam_client::{Client, Config, Cursor, Event, GapReason, PartitionId, Start, TcpConnector};
use multibeam_random::Random;
use multibeam_sim::history::{End, Entry, History, Places, PublishId, What};
use multibeam_sim::plan::{Plan, StartPlan, Target};
use multibeam_sim::workload::{body, publish_of};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

pub(crate) const PUBLISHERS: usize = 3;

/// Two of them have filters.
const SUBSCRIBERS: usize = 6;

pub(crate) const DEADLINE: Duration = Duration::from_secs(10);

/// Pause between two publishes of a client.
const PUBLISH_EACH: Duration = Duration::from_millis(4);

/// A subscriber begins a new session after this time at most.
const SESSION_MAX_MS: u64 = 12_000;

const LOOK_EACH: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
struct State {
    history: History,
    open: usize,
    /// The last message of each topic.
    last: BTreeMap<usize, PublishId>,
    /// By subscription.
    got: Vec<BTreeSet<PublishId>>,
    delivered: u64,
    sessions: u64,
    failure: Option<String>,
}

/// All clients, and what they have observed.
pub(crate) struct World {
    shared: Rc<Shared>,
    publishers: Vec<Client>,
}

struct Shared {
    plan: Plan,
    servers: Vec<String>,
    begun: Stopwatch,
    state: RefCell<State>,
    publishes: Cell<bool>,
    /// Publishes of each client.
    numbers: RefCell<Vec<u64>>,
}

impl World {
    pub(crate) fn start(layout: &Layout, plan: &Plan, seed: u64) -> Self {
        let shared = Rc::new(Shared {
            plan: plan.clone(),
            servers: layout.places.iter().map(|place| place.clients.to_string()).collect(),
            begun: Stopwatch::start(),
            state: RefCell::new(State { got: vec![BTreeSet::new(); SUBSCRIBERS], ..State::default() }),
            publishes: Cell::new(true),
            numbers: RefCell::new(vec![0; PUBLISHERS]),
        });
        let publishers: Vec<Client> = (0..PUBLISHERS).map(|index| shared.connect(index)).collect();
        for subscription in 0..SUBSCRIBERS {
            tokio::task::spawn_local(
                Rc::clone(&shared).follow(subscription, Random::new(seed + subscription as u64)),
            );
        }
        for (index, client) in publishers.iter().enumerate() {
            let (shared, client) = (Rc::clone(&shared), client.clone());
            let mut random = Random::new(seed ^ (index as u64 + 1) << 32);
            tokio::task::spawn_local(async move {
                while shared.publishes.get() {
                    let topic = random.below(shared.plan.workload.topics.len() as u64) as usize;
                    tokio::task::spawn_local(Rc::clone(&shared).publish(client.clone(), index, topic));
                    tokio::time::sleep(PUBLISH_EACH).await;
                }
            });
        }
        Self { shared, publishers }
    }

    /// What went wrong so far.
    pub(crate) fn failure(&self) -> Option<String> {
        self.shared.state.borrow().failure.clone()
    }

    /// Publishes a last message to each topic, and waits until all publishes have results and all subscriptions have it.
    pub(crate) async fn finish(&self, within: Duration) -> Result<(), String> {
        let shared = &self.shared;
        shared.publishes.set(false);
        let watch = Stopwatch::start();
        for topic in 0..shared.plan.workload.topics.len() {
            while !Rc::clone(shared).publish(self.publishers[0].clone(), 0, topic).await {
                if watch.elapsed() > within {
                    return Err(format!("P10: topic {topic} takes no publish after the last fault"));
                }
            }
        }
        loop {
            let missing = shared.missing();
            let Some(missing) = missing else { return Ok(()) };
            if watch.elapsed() > within {
                return Err(format!("P10: {} s after the last fault {missing}", within.as_secs()));
            }
            tokio::time::sleep(LOOK_EACH).await;
        }
    }

    pub(crate) fn history(&self) -> History {
        self.shared.state.borrow().history.clone()
    }

    pub(crate) fn summary(&self) -> String {
        let state = self.shared.state.borrow();
        let count = |end| {
            let is = |entry: &&Entry| matches!(&entry.what, What::Ended { end: known, .. } if *known == end);
            state.history.iter().filter(is).count()
        };
        format!(
            "{} messages stored, {} refused, {} unknown, {} deliveries in {} sessions",
            count(End::Stored),
            count(End::NotStored),
            count(End::Unknown),
            state.delivered,
            state.sessions
        )
    }
}

impl Shared {
    fn record(&self, what: What) {
        let time_us = self.begun.elapsed().as_micros() as u64;
        self.state.borrow_mut().history.push(Entry { time_us, what });
    }

    fn connect(&self, index: usize) -> Client {
        let mut servers = self.servers.clone();
        servers.rotate_left(index % self.servers.len());
        let config = Config { servers, publish_deadline: Some(DEADLINE), ..Config::new("") };
        Client::connect(config, TcpConnector)
    }

    /// Returns whether the message is stored.
    async fn publish(self: Rc<Self>, client: Client, publisher: usize, topic: usize) -> bool {
        let number = {
            let mut numbers = self.numbers.borrow_mut();
            numbers[publisher] += 1;
            numbers[publisher]
        };
        let publish = PublishId { publisher, process: 1, number };
        let body = body(publish, 16);
        self.record(What::Invoke { publish, topics: vec![topic], ttl_ms: None, bytes: body.len() });
        {
            let mut state = self.state.borrow_mut();
            state.open += 1;
            state.last.insert(topic, publish);
        }
        let result = client.publish(&self.plan.workload.topics[topic], body).await;
        let (end, receipts) = match &result {
            Ok(published) => {
                let receipts = published.receipts.iter();
                (
                    End::Stored,
                    receipts.map(|receipt| (receipt.partition.0 & 0xffff, receipt.position)).collect(),
                )
            }
            Err(error) if error.is_not_stored() => (End::NotStored, Vec::new()),
            Err(_) => (End::Unknown, Vec::new()),
        };
        self.record(What::Ended { publish, end, receipts });
        self.state.borrow_mut().open -= 1;
        result.is_ok()
    }

    /// A subscriber that begins a new session from time to time, and continues from its cursor.
    async fn follow(self: Rc<Self>, subscription: usize, mut random: Random) {
        let is_filter = subscription < 2;
        let target =
            if is_filter { Target::Filter("faults.*".to_owned()) } else { Target::Topic(subscription) };
        let text = if is_filter { "faults.*" } else { &self.plan.workload.topics[subscription] };
        let mut places: Option<Places> = None;
        loop {
            self.state.borrow_mut().sessions += 1;
            let after = places.clone();
            let start = after.as_ref().map_or(Start::New, |after| {
                let parts = after.iter().map(|(partition, position)| (PartitionId(*partition), *position));
                match after.values().next() {
                    Some(position) if !is_filter => Start::from(*position),
                    _ => Start::After(Cursor::of_filter(parts).unwrap()),
                }
            });
            self.record(What::Subscribe {
                subscription,
                target: target.clone(),
                after,
                start: StartPlan::New,
            });
            let client = self.connect(PUBLISHERS + subscription);
            let mut stream = client.subscribe(text, start).unwrap();
            let (session, time) =
                (Stopwatch::start(), Duration::from_millis(random.between(1_000, SESSION_MAX_MS)));
            // The last session stays.
            while !self.publishes.get() || session.elapsed() < time {
                let Ok(event) = tokio::time::timeout(LOOK_EACH, stream.next()).await else { continue };
                let Some(event) = event else {
                    return self.fail(format!("subscription {subscription} ended"));
                };
                self.observe(subscription, event, places.get_or_insert_default());
            }
            client.close().await;
        }
    }

    fn observe(&self, subscription: usize, event: Event, places: &mut Places) {
        let what = match event {
            Event::Subscribed { parts } => {
                let from: Places = parts.iter().map(|part| (part.partition.0, part.from)).collect();
                for (partition, position) in &from {
                    places.entry(*partition).or_insert(*position);
                }
                let head = parts.iter().map(|part| (part.partition.0, part.head)).collect();
                What::Subscribed { subscription, from, head }
            }
            Event::Message(message) => {
                let (partition, position) = (message.partition.0, message.position);
                places.insert(partition, position);
                let topics = &self.plan.workload.topics;
                let topic = topics.iter().position(|topic| topic == message.topic.as_str());
                let publish = publish_of(&message.body);
                let mut state = self.state.borrow_mut();
                state.delivered += 1;
                state.got[subscription].extend(publish);
                What::Delivered { subscription, topic, partition, position, publish }
            }
            Event::Gap { partition, from, to, reason } => {
                places.insert(partition.0, to);
                let reason = match reason {
                    GapReason::Reported(reason) => Some(reason),
                    GapReason::Silent => None,
                };
                What::Gap { subscription, partition: partition.0, from, to, reason }
            }
            Event::Unreachable { .. } => return,
            Event::Ended(error) => return self.fail(format!("subscription {subscription} ended: {error}")),
            other @ (Event::Progress { .. } | _) => {
                return self.fail(format!("subscription {subscription} received {other:?}"));
            }
        };
        self.record(what);
    }

    fn fail(&self, failure: String) {
        self.state.borrow_mut().failure.get_or_insert(failure);
    }

    /// Why the clients are not at the end.
    fn missing(&self) -> Option<String> {
        let state = self.state.borrow();
        if state.open > 0 {
            return Some(format!("{} publishes have no result", state.open));
        }
        (0..SUBSCRIBERS).find_map(|subscription| {
            let own = state.last.iter().filter(|(topic, _)| subscription < 2 || **topic == subscription);
            let (topic, _) = own.into_iter().find(|(_, last)| !state.got[subscription].contains(last))?;
            Some(format!("subscription {subscription} lacks the last message of topic {topic}"))
        })
    }
}
