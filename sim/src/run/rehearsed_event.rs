//! The run of one event of a [rehearsal](crate::rehearsal).
//!
//! The cluster forms, the clients start, and the event hits the nodes where it does most harm. Afterwards an
//! operator does what the cluster cannot do by itself, and new subscribers read what is left. Each stage
//! waits for a condition, because the settings decide how long it takes.

mod record;
mod steps;

pub use record::{Action, Ending, EventRecord};

use super::routine::Routine;
use super::{Schedule, recovery};
use crate::clients::Shared;
use crate::history::What;
use crate::monitors::ClusterMonitor;
use crate::run::timeline::Recorder;

use crate::clients::workload::connector::host_of;
use crate::plan::{Event, RehearsalPlan};
use crate::platform::SimPlatform;
use crate::platform::{Phase, World};
use multibeam_client::Client;
use multibeam_node::control::Cluster;
use std::collections::BTreeSet;
use std::rc::Rc;
use turmoil::Sim;

/// Time for each stage, plus what slow networks, slow disks and long leases add. It exceeds the 30 s that the
/// SDK gives a publish.
const STAGE_MAX_MS: u64 = 40_000;

/// Time with a load before the event, in which clients get used to a steady stream and topics get a history.
const BEFORE_MS: u64 = 3_000;

/// Time with a load after the nodes are ready again.
const AFTER_MS: u64 = 1_000;

/// Interval at which the conditions of the stages are checked, and the timeline is sampled.
const SAMPLE_EACH_MS: u64 = 50;

/// A stage has taken too long, or an oracle has failed.
struct Aborted;

pub(super) struct RehearsedEvent<'a, 'sim> {
    sim: &'a mut Sim<'sim>,
    world: &'a Rc<World>,
    shared: &'a Shared,
    plan: &'a RehearsalPlan,
    schedule: &'a mut Schedule,
    oracles: &'a mut ClusterMonitor,
    recorder: Option<&'a mut Recorder>,
    /// When the fault ended.
    ended_ms: Option<u64>,
    record: EventRecord,
}

impl<'a, 'sim> RehearsedEvent<'a, 'sim> {
    pub(super) fn new(
        sim: &'a mut Sim<'sim>,
        shared: &'a Shared,
        plan: &'a RehearsalPlan,
        schedule: &'a mut Schedule,
        oracles: &'a mut ClusterMonitor,
        recorder: Option<&'a mut Recorder>,
    ) -> Self {
        Self {
            sim,
            world: &shared.world,
            shared,
            plan,
            oracles,
            recorder,
            schedule,
            ended_ms: None,
            record: EventRecord::default(),
        }
    }

    pub(super) fn run(mut self) -> EventRecord {
        self.record.ending = if self.form_cluster().is_err() {
            Ending::NeverReady
        } else if self.cause_event().and_then(|()| self.recover()).and_then(|()| self.read_all()).is_err() {
            Ending::NotRecovered
        } else {
            Ending::Recovered
        };
        self.record
    }

    fn form_cluster(&mut self) -> Result<(), Aborted> {
        self.world.phase.set(Phase::Forming);
        self.run_until(self.stage_max_ms(), is_healthy)?;
        self.world.phase.set(Phase::Faults);
        let shared = self.shared;
        self.run_until(self.stage_max_ms(), |world| {
            let starts_at_end = |subscriber: usize| world.plan.workload.subscribers[subscriber].starts_at_end;
            shared
                .progress
                .subscriptions
                .borrow()
                .iter()
                .all(|it| it.received > 0 || starts_at_end(it.subscriber))
        })?;
        self.run_for(BEFORE_MS)
    }

    fn cause_event(&mut self) -> Result<(), Aborted> {
        let RehearsalPlan { event, setup, .. } = self.plan;
        self.record = worst_target(self.shared, self.plan);
        self.world.log(self.now_ms(), &format!("the event {} begins", event.name()));
        if event.needs_repair() {
            let repaired_us = self.record.began_us + setup.outage_seconds * 1_000_000;
            self.record.actions.push((repaired_us, Action::Repair));
        }
        let drain_ms = self.world.plan.node_config().cluster.drain_max.as_millis() as u64;
        let step_max_ms = setup.outage_seconds * 1000 + drain_ms + self.stage_max_ms();
        let mut routine = Routine::with_steps(
            self.world,
            steps::steps_of(*event, setup, &self.record.nodes),
            self.now_ms(),
        );
        loop {
            let now_ms = self.now_ms();
            if routine.take_steps(self.sim, self.schedule, now_ms) {
                self.ended_ms = Some(now_ms);
                return Ok(());
            }
            if routine.waited_ms(now_ms) > step_max_ms {
                return Err(Aborted);
            }
            self.tick()?;
        }
    }

    fn recover(&mut self) -> Result<(), Aborted> {
        // Nodes that were away have to start before their state means anything.
        self.run_for(SAMPLE_EACH_MS)?;
        if self.plan.event == Event::DiskLost && self.record.has_hit_majority && self.world.nodes.len() > 1 {
            self.recover_quorum();
        }
        self.run_until(self.stage_max_ms(), is_healthy)?;
        self.run_for(AFTER_MS)
    }

    fn recover_quorum(&mut self) {
        let survivor = &self.world.nodes[(self.record.nodes[0] + 1) % self.world.nodes.len()];
        survivor.recovery.notify_one();
        self.world.log(self.now_ms(), &format!("operator: recovers the cluster at {}", survivor.name));
        self.record.actions.push((self.world.time_us(), Action::Recover));
    }

    /// Stops the load, and waits until each subscriber has the last message of each of its topics.
    fn read_all(&mut self) -> Result<(), Aborted> {
        let shared = self.shared;
        self.world.history.record(What::Healed);
        self.world.phase.set(Phase::Draining);
        self.run_until(self.stage_max_ms(), |_| recovery::not_ended(shared).is_empty())?;
        self.world.phase.set(Phase::Settling);
        self.run_until(self.stage_max_ms(), |_| recovery::not_settled(shared).is_empty())
    }

    fn stage_max_ms(&self) -> u64 {
        let cluster = &self.world.plan.cluster;
        // A failover takes about ten round trips and syncs.
        STAGE_MAX_MS + 3 * (10 * (cluster.round_trip_ms + cluster.sync_ms) + cluster.lease_ms)
    }

    fn run_until(&mut self, within_ms: u64, is_done: impl Fn(&World) -> bool) -> Result<(), Aborted> {
        let deadline_ms = self.now_ms() + within_ms;
        while !is_done(self.world) {
            if self.now_ms() >= deadline_ms {
                return Err(Aborted);
            }
            self.run_for(SAMPLE_EACH_MS)?;
        }
        Ok(())
    }

    fn run_for(&mut self, span_ms: u64) -> Result<(), Aborted> {
        let until_ms = self.now_ms() + span_ms;
        while self.now_ms() < until_ms {
            self.tick()?;
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), Aborted> {
        if let Err(error) = self.sim.step() {
            self.world.fail("host", error.to_string());
        }
        let now_ms = self.now_ms();
        self.world.history.step_us.set(now_ms * 1000);
        self.oracles.observe(now_ms);
        self.schedule.due(self.sim, now_ms);
        self.schedule.restart_exited(now_ms);
        // A machine without the process refuses connections, but a host without software would let them time
        // out.
        for node in self.world.nodes.iter().filter(|node| !node.is_up()) {
            if !self.sim.is_host_running(node.name) {
                self.sim.bounce(node.name);
            }
        }
        let begun = self.schedule.take_begun();
        if let Some(recorder) = &mut self.recorder
            && (now_ms.is_multiple_of(SAMPLE_EACH_MS) || !begun.is_empty())
        {
            recorder.sample(self.shared, begun, self.ended_ms, now_ms);
        }
        if self.world.has_failed() { Err(Aborted) } else { Ok(()) }
    }

    fn now_ms(&self) -> u64 {
        self.sim.elapsed().as_millis() as u64
    }
}

fn clusters(world: &World) -> impl Iterator<Item = Cluster<SimPlatform>> {
    world.nodes.iter().filter_map(|node| node.cluster.borrow().clone())
}

/// Whether all nodes that have been started are ready, and all partitions have their leaders and replicas.
fn is_healthy(world: &World) -> bool {
    let started = world.nodes.iter().filter(|node| node.is_up()).count();
    let is_ready = |cluster: &Cluster<SimPlatform>| cluster.lease_status().not_ready_reason().is_none();
    let has_settled = |cluster: Cluster<SimPlatform>| {
        let counts = cluster.partition_counts();
        counts.total > 0 && counts.with_leader == counts.total && counts.moving == 0
    };
    clusters(world).filter(is_ready).count() == started && clusters(world).all(has_settled)
}

/// Chooses the nodes whose failure does most harm: by taking the majority, by leading most classes, or by
/// including the controller.
fn worst_target(shared: &Shared, plan: &RehearsalPlan) -> EventRecord {
    let world = &shared.world;
    let is_controller = |node: &usize| {
        world.nodes[*node].cluster.borrow().as_ref().is_some_and(|it| it.status().role == "leader")
    };
    let records = plan.event.targets(&plan.setup).into_iter().map(|nodes| record_for(shared, nodes));
    let worst = records.min_by_key(|it| {
        (
            plan.aims_at_majority && !it.has_hit_majority,
            it.spared_classes.len(),
            !it.nodes.iter().any(is_controller),
        )
    });
    worst.expect("each event has a target")
}

fn record_for(shared: &Shared, nodes: Vec<usize>) -> EventRecord {
    let world = &shared.world;
    let has_hit_majority = !world.has_majority(|node| !nodes.contains(&node));
    let class_of = |topic| world.plan.class_of(topic);
    let topics = 0..world.plan.workload.topics.len();
    let is_hit = |topic: &usize| leader_of(world, *topic).is_none_or(|it| nodes.contains(&it));
    let hit: BTreeSet<usize> = topics.clone().filter(is_hit).map(class_of).collect();
    let loaded: BTreeSet<usize> = topics.map(class_of).collect();
    let is_elsewhere = |client: &Client| {
        let server = client.status().server;
        server.is_some_and(|server| nodes.iter().all(|node| world.name(*node) != host_of(&server)))
    };
    let clients = shared.processes.clients.borrow();
    EventRecord {
        began_us: world.time_us(),
        has_hit_majority,
        other_clients: (0..clients.len())
            .filter(|index| clients[*index].as_ref().is_some_and(is_elsewhere))
            .collect(),
        spared_classes: loaded.difference(&hit).copied().collect(),
        nodes,
        ..EventRecord::default()
    }
}

fn leader_of(world: &World, topic: usize) -> Option<usize> {
    let metadata = clusters(world).next()?.metadata();
    let partition = metadata.classes()?.partition_of(&world.plan.workload.topics[topic]);
    let leader = metadata.records().get(&partition)?.leader?;
    world
        .nodes
        .iter()
        .position(|node| node.cluster.borrow().as_ref().is_some_and(|it| it.own().node == leader))
}
