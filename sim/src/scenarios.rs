//! Scenarios: stories with clients and an oracle of their own, on a further host beside the usual workload.
//!
//! One of 39 seeds has one. Its cluster has no hostile clients and few faults, so that the oracle can demand more: no repeated
//! message, or no second refusal. With `is_rough` a node is killed meanwhile. Another one of 39 has the story of the `neighbour`,
//! whose only hostile clients are its floods, and one of 117 has that of the `broadcast`. One of 39 is an `ordinary_day`, and another
//! one a day of `maintenance`.
//!
//! The stories of the `journal` and the `devices` are different: they run in ordinary plans, with all their faults. That of the `rooms` runs in both ways.

mod broadcast;
mod devices;
mod groups;
mod journal;
mod maintenance;
mod neighbour;
pub(crate) mod operator;
mod ordinary_day;
mod readiness;
mod reload;
mod rooms;
mod stations;
mod storm;

pub(crate) use rooms::configure as configure_rooms;

use crate::cluster::plan::ClusterPlan;
use crate::plan::{CLIENT_PORT, ClassPlan, FaultEvent, NodeFault, OverflowPlan, Plan};
use crate::random::Random;
use crate::workload::CONNECTS_MAX;
use crate::workload::connector::host_of;
use crate::world::World;
use multibeam_client::{Client, Config, Connector, State, TokenSource};
use multibeam_node::config::NodeConfig;
use multibeam_testkit::core::OWN_PATTERN;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use turmoil::net::TcpStream;

/// Name of their host.
pub(crate) const HOST: &str = "scenario";

const SEEDS_EACH: u64 = 39;

/// When the story begins: the cluster has formed.
const BEGIN_MS: u64 = 3_000;

/// Time for the nodes to complete what a story has begun.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scenario {
    pub story: Story,
    pub is_rough: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Story {
    Storm,
    Groups,
    Rooms,
    Reload,
    Readiness,
    Stations,
    Neighbour,
    Broadcast,
    OrdinaryDay,
    Maintenance,
}

impl Scenario {
    /// The scenario of a seed, if it has one.
    #[must_use]
    pub fn of(seed: u64) -> Option<Self> {
        let stories = [Story::Storm, Story::Groups, Story::Rooms, Story::Reload, Story::Readiness];
        let number = seed / SEEDS_EACH;
        if seed % SEEDS_EACH == SEEDS_EACH / 2 {
            return Some(Self { story: Story::Neighbour, is_rough: number % 2 == 1 });
        }
        if seed % SEEDS_EACH == SEEDS_EACH / 4 {
            return Some(Self { story: Story::OrdinaryDay, is_rough: number % 2 == 1 });
        }
        if seed % SEEDS_EACH == 3 * SEEDS_EACH / 4 {
            return Some(Self { story: Story::Maintenance, is_rough: false });
        }
        if seed % (3 * SEEDS_EACH) == 3 * SEEDS_EACH - 3 {
            return Some(Self { story: Story::Broadcast, is_rough: false });
        }
        let scenario = match (stories[number as usize % stories.len()], number % 2 == 1) {
            // These two have no rough form.
            (Story::Readiness, true) => Self { story: Story::Stations, is_rough: false },
            (story, is_rough) => Self { story, is_rough },
        };
        (seed % SEEDS_EACH == SEEDS_EACH - 1).then_some(scenario)
    }

    /// The seeds that have this scenario.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        (0..).filter(move |seed| Self::of(*seed) == Some(self))
    }

    /// Replaces the cluster and the faults of a plan.
    pub(crate) fn adapt(self, plan: &mut Plan) {
        let mut random = Random::new(plan.seed, "scenario");
        let (nodes, replicas, own_partitions) =
            if self.story == Story::Readiness { (5, 1, 1) } else { (3, 3, 2) };
        plan.cluster = ClusterPlan {
            nodes,
            first_voters: 3,
            start_ms: vec![0; nodes],
            rates_ppm: vec![1_000_000; nodes],
            voters: 3,
            replicas,
            ..ClusterPlan::single_node()
        };
        plan.kernel = Vec::new();
        plan.hostile = Vec::new();
        plan.host.slow_shard = None;
        for bytes in [
            &mut plan.host.rx_bytes,
            &mut plan.host.tx_bytes,
            &mut plan.host.relay_bytes,
            &mut plan.host.link_bytes,
        ] {
            *bytes = 4096;
        }
        plan.host.backlog = 1024;
        plan.network.tcp_capacity = plan.network.tcp_capacity.max(4 * CONNECTS_MAX);
        plan.network.latency_ms_max = plan.network.latency_ms_max.min(5);
        plan.network.latency_ms_min = plan.network.latency_ms_min.min(plan.network.latency_ms_max);
        if self.story == Story::OrdinaryDay {
            plan.scenario = Some(self);
            return ordinary_day::adapt(plan, self.is_rough, &mut random);
        }
        if self.story == Story::Maintenance {
            plan.scenario = Some(self);
            return maintenance::adapt(plan, plan.seed / SEEDS_EACH, &mut random);
        }
        let node = &mut plan.node;
        node.keep_messages();
        node.connections_max = 1000;
        node.hello_timeout_ms = 4_000;
        node.heartbeat_ms = node.heartbeat_ms.max(2_000);
        node.ack_timeout_ms = node.ack_timeout_ms.max(5_000);
        let class = |pattern: &str, partitions, messages| ClassPlan {
            pattern: pattern.to_owned(),
            partitions,
            overflow: OverflowPlan::Gap,
            messages,
            bytes: 1 << 20,
            age_ms: None,
            burst_ms: 0,
            is_on_disk: false,
            on_connect: false,
        };
        let last = node.classes.len() - 1;
        let own = [class(OWN_PATTERN, own_partitions, 1), class(groups::PATTERN, groups::PARTITIONS, 4096)];
        node.classes.splice(last..last, own);
        plan.workload.subscribers.truncate(2);
        for subscriber in &mut plan.workload.subscribers {
            // They have to read all that is published during the story, since nothing is evicted.
            subscriber.handle_ms = 0;
            subscriber.client.window_bytes = subscriber.client.window_bytes.max(16_384);
            subscriber.client.server %= nodes;
        }
        plan.workload.publishers.iter_mut().for_each(|publisher| publisher.client.server %= nodes);
        let fault = match self.story {
            Story::Readiness => readiness::FAULT,
            Story::Broadcast => broadcast::FAULT,
            Story::Groups | Story::Rooms | Story::Reload if self.is_rough => {
                NodeFault::Kill { node: random.length(0..=2), for_ms: 2_500 }
            }
            Story::Storm
            | Story::Groups
            | Story::Rooms
            | Story::Reload
            | Story::Stations
            | Story::OrdinaryDay
            | Story::Maintenance
            | Story::Neighbour => NodeFault::SlowLink { a: 0, b: 1, latency_ms: 20, for_ms: 1_000 },
        };
        plan.faults = vec![(BEGIN_MS + random.range(1_500..=2_500), FaultEvent::Node(fault))];
        plan.heal_at_ms = BEGIN_MS + 6_000;
        plan.scenario = Some(self);
        if self.story == Story::Neighbour {
            neighbour::adapt(plan, self.is_rough, &mut random);
        } else if self.story == Story::Broadcast {
            broadcast::adapt(plan);
        } else if self.story == Story::Rooms {
            plan.add_tokens(&mut random);
            plan.add_rooms();
        }
    }

    pub(crate) fn configure(self, config: &mut NodeConfig) {
        // A client that is moved to another node connects once more, and leaves its group for a moment.
        config.cluster.redirect_rate = 0;
        match self.story {
            Story::Storm => config.shard.admissions_per_second = storm::RATE,
            Story::Reload => reload::add_source(config),
            Story::Stations => config.shard.history_entries = 65_536,
            Story::Neighbour => neighbour::configure(config),
            Story::Groups
            | Story::Rooms
            | Story::Readiness
            | Story::Broadcast
            | Story::OrdinaryDay
            | Story::Maintenance => {}
        }
    }
}

/// Runs the story of the plan's scenario, or else the rooms, the devices or the journal. The plan's recovery waits for it.
pub(crate) async fn run_host(world: Rc<World>) {
    *world.story_awaits.borrow_mut() = Some("the scenario has not finished".to_owned());
    let stage = Stage::new(&world, "story");
    let Some(scenario) = world.plan.scenario else {
        if world.plan.has_rooms {
            drop(rooms::run(stage).await)
        } else if world.plan.has_devices {
            devices::run(stage).await
        } else {
            journal::run(stage).await
        }
        return std::future::pending().await;
    };
    tokio::time::sleep(Duration::from_millis(BEGIN_MS)).await;
    let (oracle, result) = match scenario.story {
        Story::Storm => ("storm", storm::run(stage).await),
        Story::Groups => ("groups", groups::run(stage).await),
        Story::Rooms => (rooms::ORACLE, rooms::run_scenario(stage).await),
        Story::Reload => ("reload", reload::run(stage).await),
        Story::Readiness => ("readiness", readiness::run(stage).await),
        Story::Stations => ("stations", stations::run(stage).await),
        Story::Neighbour => (crate::oracles::p11_fairness::ORACLE, neighbour::run(stage).await),
        Story::Broadcast => (crate::oracles::p11_fairness::ORACLE, broadcast::run(stage).await),
        Story::OrdinaryDay | Story::Maintenance => (crate::oracles::p14_ordinary_day::ORACLE, Ok(())),
    };
    if let Err(detail) = result {
        world.fail(oracle, detail);
    }
    world.story_awaits.take();
    std::future::pending().await
}

/// What the clients of a story share.
struct Stage {
    world: Rc<World>,
    is_rough: bool,
    random: RefCell<Random>,
    permits: Arc<Semaphore>,
}

/// Connects, and counts the attempts of one client.
#[derive(Clone)]
struct Attempts {
    count: Arc<Mutex<usize>>,
    permits: Arc<Semaphore>,
}

impl Attempts {
    fn count(&self) -> usize {
        *self.count.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connector for Attempts {
    type Stream = TcpStream;

    async fn connect(&self, server: &str) -> io::Result<TcpStream> {
        *self.count.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        let _permit = self.permits.acquire().await.map_err(io::Error::other)?;
        TcpStream::connect((host_of(server), CLIENT_PORT)).await
    }
}

impl Stage {
    /// `purpose` names its sequence of random numbers.
    fn new(world: &Rc<World>, purpose: &str) -> Rc<Self> {
        Rc::new(Self {
            world: Rc::clone(world),
            is_rough: world.plan.scenario.is_none_or(|scenario| scenario.is_rough),
            random: RefCell::new(Random::new(world.plan.seed, purpose)),
            permits: Arc::new(Semaphore::new(CONNECTS_MAX)),
        })
    }

    fn draw(&self, range: std::ops::RangeInclusive<u64>) -> u64 {
        self.random.borrow_mut().range(range)
    }

    async fn pause(&self, range_ms: std::ops::RangeInclusive<u64>) {
        tokio::time::sleep(Duration::from_millis(self.draw(range_ms))).await;
    }

    /// A client that tries this node first.
    fn client(&self, node: usize) -> (Client, Attempts) {
        self.client_with(node, None)
    }

    fn client_with(&self, node: usize, token: Option<TokenSource>) -> (Client, Attempts) {
        let nodes = self.world.plan.cluster.nodes;
        let servers = (0..nodes).map(|at| format!("{}:{CLIENT_PORT}", self.world.name((node + at) % nodes)));
        let seed = self.random.borrow_mut().number();
        let backoff_max = Duration::from_millis(500);
        let system_messages = false;
        let config = Config {
            servers: servers.collect(),
            token,
            backoff_max,
            system_messages,
            simulation_seed: Some(seed),
            ..Config::new("")
        };
        let attempts = Attempts { count: Arc::default(), permits: Arc::clone(&self.permits) };
        (Client::connect(config, attempts.clone()), attempts)
    }

    fn any_client(&self) -> Client {
        self.client(self.draw(0..=2) as usize).0
    }
}

async fn connected(client: &Client) {
    let mut status = client.status();
    while status.state != State::Connected {
        status = client.status_after(status.version).await;
    }
}

/// Repeats a check until it passes, for at most [`PATIENCE`].
async fn eventually(mut check: impl AsyncFnMut() -> Result<(), String>) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let result = check().await;
        if result.is_ok() || tokio::time::Instant::now() >= deadline {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
