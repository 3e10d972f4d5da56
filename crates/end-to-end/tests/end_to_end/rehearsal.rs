//! Comparison of rehearsals with real processes. Both get the same settings, clients and event, and the same
//! code measures their histories. It prints a table of both.
//!
//! Only losses and the need for an operator decide the result. Pauses that differ are marked, because they
//! depend on the machine.

use crate::admin::Admin;
use crate::world::{LOOK_EACH, World};
use crate::{NODES, STEP_TIMEOUT, native};
use anyhow::{Context as _, Result, anyhow};
use multibeam::local_cluster::{LINKS_BRIDGE, Layout, Nodes, begin};
use multibeam_client::{Client, Config, Start, TcpConnector};
use multibeam_random::Random;
use multibeam_sim::history::{End, Places, What};
use multibeam_sim::plan::{ClientKnobs, Plan};
use multibeam_sim::rehearsal::{
    Action, Effect, Ending, Event, EventRecord, Pause, REBOOT_MS, Rehearsal, Settings, Setup, measure,
};
use multibeam_sim::run::Options;
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::sleep;

/// The name, the class with the load, and the settings from the section `[cluster]` on.
const CONFIGURATIONS: [(&str, &str, &str); 3] = [
    ("defaults", ">", ""),
    (
        "disk, long lease",
        "order.{id}",
        "lease_ms = 1500\n[limits]\ngoaway_spread_ms = 2000\n[[class]]\npattern = 'order.{id}'\n\
         storage = 'disk'\n",
    ),
    (
        "disk, one replica",
        "order.{id}",
        "[[class]]\npattern = 'order.{id}'\nstorage = 'disk'\nreplicas = 1\nmin_in_sync = 1\n",
    ),
];

const EVENTS: [Event; 5] =
    [Event::NodeKilled, Event::NodeFrozen, Event::NodeCutOff, Event::PowerLoss, Event::DiskLost];

const BRIDGES: [&str; 2] = [LINKS_BRIDGE, "clients"];

/// Time with a load before the event, and after it.
const CALM: Duration = Duration::from_secs(4);

/// The nodes run `program`, or else this test.
pub(crate) fn compare(program: Option<&str>) -> ExitCode {
    let mut disagreements = 0;
    println!("| Configuration | Event | Run | Publishing paused | Subscribers waited | Loss | Operator |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for (name, class, text) in CONFIGURATIONS {
        let settings = Settings::parse(name, &format!("[cluster]\n{text}")).unwrap();
        let rehearsal = Rehearsal::new(settings, Setup::DEFAULT, &[class.to_owned()]).unwrap();
        for event in EVENTS {
            let simulated = rehearsal.run(event, Options::default()).remove(0);
            assert_eq!(simulated.ending, Ending::Recovered, "{simulated:?}");
            let simulated = &simulated.classes[0].effect;
            let real = on_processes(rehearsal.plan(event, rehearsal.classes()), text, program);
            println!("| {name} | {} | rehearsed | {} |", event.name(), cells(simulated));
            println!("| | | real | {} |", cells(&real));
            if simulated.has_loss() != real.has_loss() || simulated.operator != real.operator {
                disagreements += 1;
            }
            if !is_close(simulated.publishing, real.publishing)
                || !is_close(simulated.delivery, real.delivery)
            {
                println!("*** The pauses differ by more than a factor of two and half a second.");
            }
        }
    }
    println!("{} passed, {disagreements} failed", CONFIGURATIONS.len() * EVENTS.len() - disagreements);
    if disagreements == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn cells(effect: &Effect) -> String {
    let loss = if effect.has_loss() { "yes" } else { "no" };
    let operator = effect.operator.map_or("no".to_owned(), |action| format!("{action:?}").to_lowercase());
    format!("{} | {} | {loss} | {operator}", effect.publishing, effect.delivery)
}

fn is_close(one: Pause, other: Pause) -> bool {
    let is_close = |a: u64, b: u64| a.abs_diff(b) <= a.min(b).max(500);
    let at_other_nodes = one.at_other_nodes_ms.zip(other.at_other_nodes_ms);
    is_close(one.longest_ms, other.longest_ms) && at_other_nodes.is_none_or(|(a, b)| is_close(a, b))
}

fn on_processes(plan: Plan, settings: &str, program: Option<&str>) -> Effect {
    let layout = Layout::prepare(NODES, plan.node.shards, 7400, None).unwrap().behind_proxy().unwrap();
    let mut layout = layout.on_hosts(settings).expect("the comparison needs root for its network namespaces");
    if let Some(program) = program {
        layout.places.iter_mut().for_each(|place| place.program = program.into());
    }
    let layout = Arc::new(layout);
    let result = layout.on_clients(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            let nodes = Nodes::start(&layout, false)?;
            let record = EventRecord::default();
            RealEvent { layout: &layout, nodes, world: World::new(plan), clients: Vec::new(), record }
                .run()
                .await
        })
    });
    let effect = result.unwrap_or_else(|failure| panic!("{failure:?}; logs: {}", layout.folder.display()));
    layout.tidy();
    effect
}

struct RealEvent<'a> {
    layout: &'a Arc<Layout>,
    nodes: Nodes<'a>,
    world: Rc<World>,
    /// Publishers first, and then subscribers.
    clients: Vec<Client>,
    record: EventRecord,
}

impl RealEvent<'_> {
    async fn run(mut self) -> Result<Effect> {
        begin(self.layout, &mut self.nodes, STEP_TIMEOUT).await?;
        self.wait_until_healthy().await?;
        let publishers = self.start_publishers();
        self.start_subscribers(false);
        sleep(CALM).await;
        self.cause_event().await?;
        self.wait_until_healthy().await?;
        sleep(CALM).await;
        self.world.begin_last_publishes();
        let mut publishers = publishers.join_all().await;
        self.start_subscribers(true);
        self.read_last_messages(&mut publishers[0]).await?;
        self.record.ending = Ending::Recovered;
        Ok(measure(&self.world.plan, &self.world.history(), &self.record).into_values().next().unwrap())
    }

    fn connect(&mut self, knobs: &ClientKnobs) -> Client {
        let mut servers: Vec<String> =
            self.layout.places.iter().map(|place| place.clients.to_string()).collect();
        servers.rotate_left(knobs.server);
        let client =
            Client::connect(Config { servers, system_messages: false, ..Config::new("") }, TcpConnector);
        self.clients.push(client.clone());
        client
    }

    fn start_publishers(&mut self) -> JoinSet<native::Publisher> {
        let mut tasks = JoinSet::new();
        for (index, plan) in self.world.plan.workload.publishers.clone().into_iter().enumerate() {
            let world = Rc::clone(&self.world);
            let mut publisher = native::Publisher::new(&world, self.connect(&plan.client), index);
            let mut random = Random::new(index as u64);
            tasks.spawn_local(async move {
                let mut open = JoinSet::new();
                while !world.is_ending() {
                    open.spawn_local(publisher.publish(random.below(plan.topics.len() as u64) as usize));
                    sleep(Duration::from_millis(random.between(1, 2 * plan.pause_ms))).await;
                }
                open.join_all().await;
                publisher
            });
        }
        tasks
    }

    fn start_subscribers(&mut self, is_end: bool) {
        let workload = self.world.plan.workload.clone();
        let mut numbers = 0..;
        for subscriber in &workload.subscribers {
            let client = (subscriber.starts_at_end == is_end).then(|| self.connect(&subscriber.client));
            for (subscription, number) in subscriber.subscriptions.iter().zip(&mut numbers) {
                let Some(client) = &client else { continue };
                let mut events =
                    client.subscribe(&workload.name_of(&subscription.target), Start::First).unwrap();
                let world = Rc::clone(&self.world);
                spawn_local(async move {
                    while let Some(event) = events.next().await {
                        native::record(&world, number, &event, &mut Places::new());
                    }
                });
            }
        }
    }

    async fn cause_event(&mut self) -> Result<()> {
        let event = self.world.plan.rehearsal.as_ref().unwrap().event;
        let node = self.worst_node().await?;
        let hit: Vec<usize> =
            if event == Event::PowerLoss { (0..NODES.into()).collect() } else { vec![node] };
        let layout = self.layout;
        let is_elsewhere = |client: &usize| {
            let server = self.clients[*client].status().server;
            hit.iter().all(|node| server != Some(layout.places[*node].clients.to_string()))
        };
        self.record.other_clients = (0..self.clients.len()).filter(is_elsewhere).collect();
        self.record.began_us = self.world.elapsed().as_micros() as u64;
        let network = layout.network.as_ref().unwrap();
        if event == Event::NodeKilled {
            self.nodes.kill(node);
            self.wait_for_repair().await;
            self.nodes.start_again(node)
        } else if event == Event::NodeFrozen {
            self.nodes.send(node, Signal::STOP);
            self.wait_for_repair().await;
            self.nodes.send(node, Signal::CONT);
            Ok(())
        } else if event == Event::NodeCutOff {
            network.cut(&layout.places[node].name, LINKS_BRIDGE)?;
            self.wait_for_repair().await;
            network.join(&layout.places[node].name, LINKS_BRIDGE)
        } else if event == Event::PowerLoss {
            self.reboot(&hit, false).await
        } else {
            self.reboot(&hit, true).await
        }
    }

    async fn wait_for_repair(&mut self) {
        sleep(Duration::from_secs(Setup::DEFAULT.outage_seconds)).await;
        self.record.actions.push((self.world.elapsed().as_micros() as u64, Action::Repair));
    }

    /// Pulls the cables before it kills the nodes, so that no peer sees a connection close.
    async fn reboot(&mut self, nodes: &[usize], loses_disk: bool) -> Result<()> {
        let network = self.layout.network.as_ref().unwrap();
        nodes.iter().for_each(|node| self.nodes.send(*node, Signal::STOP));
        let rebooted = sleep(Duration::from_millis(REBOOT_MS));
        for &node in nodes {
            BRIDGES.iter().try_for_each(|bridge| network.cut(&self.layout.places[node].name, bridge))?;
            self.nodes.kill(node);
        }
        if loses_disk {
            self.wait_for_repair().await
        } else {
            rebooted.await
        }
        for &node in nodes {
            let place = &self.layout.places[node];
            if loses_disk {
                std::fs::remove_dir_all(&place.data_dir).unwrap();
            }
            BRIDGES.iter().try_for_each(|bridge| network.join(&place.name, bridge))?;
            self.nodes.start_again(node)?;
        }
        Ok(())
    }

    /// A node that leads a topic, and if possible the controller.
    async fn worst_node(&self) -> Result<usize> {
        let plan = &self.world.plan;
        let classes = plan.settings.as_ref().unwrap().load()?.shard.classes;
        let partitions = plan.workload.topics.iter().map(|topic| classes.partition_of(topic));
        let partitions: Vec<Value> =
            partitions.map(|id| format!("{}/{}", id.class.0, id.index).into()).collect();
        let mut leaders = Vec::new();
        for node in 0..NODES.into() {
            let status = self.status(node).await?;
            let mut records = status["records"].as_array().unwrap().iter();
            if records
                .any(|record| partitions.contains(&record["partition"]) && record["leader"] == status["node"])
            {
                leaders.push((status["role"] == "leader", node));
            }
        }
        leaders.into_iter().max().map(|(_, node)| node).context("no topic has a leader")
    }

    async fn status(&self, node: usize) -> Result<Value> {
        Admin::new(self.layout).get(node, "/cluster").await?.json(self.layout.places[node].admin)
    }

    async fn wait_until_healthy(&self) -> Result<()> {
        let admin = Admin::new(self.layout);
        let wait = async {
            for node in 0..NODES.into() {
                while admin.check_ready(node).await.is_err()
                    || !self.status(node).await.is_ok_and(|status| status["partitions"]["moving"] == 0)
                {
                    sleep(4 * LOOK_EACH).await;
                }
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, wait).await.map_err(|_| anyhow!("the cluster is not healthy"))
    }

    /// Publishes to each topic, and waits until each subscription has got that message.
    async fn read_last_messages(&self, publisher: &mut native::Publisher) -> Result<()> {
        let workload = &self.world.plan.workload;
        let start = self.world.history().len();
        for topic in 0..workload.topics.len() {
            assert_eq!(publisher.publish(topic).await, End::Stored);
        }
        let subscriptions: usize = workload.subscribers.iter().map(|it| it.subscriptions.len()).sum();
        let missing = || {
            let mut last = BTreeSet::new();
            let mut finished = BTreeSet::new();
            for entry in &self.world.history()[start..] {
                if let What::Invoke { publish, .. } = entry.what {
                    last.insert(publish);
                } else if let What::Delivered { subscription, publish: Some(publish), .. } = entry.what
                    && last.contains(&publish)
                {
                    finished.insert(subscription);
                }
            }
            (finished.len() < subscriptions).then(|| "a subscription lacks its last message".to_owned())
        };
        self.world.wait_for(missing).await
    }
}
