//! Monitors: checks that look into the running nodes, because what clients see can hide a fault for a long
//! time.
//!
//! [`Monitors`] is told of each turn of a shard and of each byte on a client connection. [`ClusterMonitor`]
//! reads the control planes between two steps. Both also record the [facts](crate::history::Fact) that only
//! the nodes can show.

mod class_changes;
pub mod client_connections;
pub mod cluster;
mod copies;
mod disasters;
mod drains;
mod generations;
mod leftovers;
mod memory;
mod node_connections;
mod partitions;
mod replicas;
pub(crate) mod retention;
pub(crate) mod work;

pub use cluster::ClusterMonitor;
pub(crate) use partitions::is_available;

use crate::history::{Fact, PublishId, What};
use crate::oracles::p10_recovery;
use crate::platform::{ConnectionEvent, Incarnation, Observer, Phase, World};
use copies::Copies;
use memory::Memory;
use multibeam_model::class::PartitionId;
use multibeam_shard::Shard;
use multibeam_testkit::Fault;
use multibeam_wire::Generation;
use node_connections::NodeConnections;
use replicas::Replicas;
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};

/// The faults with which the kernel model ends a connection before the node can send anything.
const REFUSALS: [Fault; 3] = [Fault::Aborted, Fault::RegisterFails, Fault::OutOfDescriptors];

/// The checks of the shards and the client connections of all nodes.
#[derive(Default)]
pub struct Monitors {
    replicas: RefCell<Replicas>,
    copies: RefCell<Copies>,
    /// By node and incarnation.
    processes: RefCell<BTreeMap<(usize, usize), Process>>,
    expiring: RefCell<Expiring>,
}

/// What the monitors know of one incarnation of a node.
struct Process {
    memory: Memory,
    connections: NodeConnections,
    /// How many sockets its kernel had refused at the last turn.
    refusals: u64,
    /// What each shard held after its last turn, once the clients have left.
    leftovers: BTreeMap<usize, Vec<String>>,
}

/// The publishes that have a time to live.
#[derive(Default)]
struct Expiring {
    publishes: BTreeSet<PublishId>,
    /// The number of entries of the history that have been read.
    read: usize,
}

impl Monitors {
    /// Checks what has to hold after each step of the simulation.
    pub fn check_step(&self, world: &World) {
        let now_us = world.time_us();
        for (index, node) in world.nodes.iter().enumerate() {
            let Some(incarnation) = node.incarnation() else { continue };
            work::check(world, &incarnation);
            // Either the node is stuck, or a fault has triggered the watchdog.
            if let Some(reason) = incarnation.supervisor.stuck() {
                world.fail(p10_recovery::ORACLE, format!("{}: {reason}", node.name));
            }
            if !incarnation.killed.get() && !incarnation.exit_expected.get() {
                let is_suspended = incarnation.pause.is_suspended_since(now_us);
                let mut process = self.process(world, &incarnation);
                let failures =
                    process.connections.check(&world.plan.node, is_suspended, world.is_member(index), now_us);
                world.history.failures.borrow_mut().extend(failures);
            }
        }
    }

    /// Whether a leader has committed a message in this generation of a partition.
    #[must_use]
    pub fn has_messages(&self, id: PartitionId, generation: Generation) -> bool {
        self.replicas.borrow().has_messages(id, generation)
    }

    /// What the members of the cluster still hold for clients, after those have left.
    #[must_use]
    pub fn leftovers(&self, world: &World) -> Vec<String> {
        let mut all = Vec::new();
        for (index, node) in world.nodes.iter().enumerate() {
            let is_member = world.is_member(index) && !world.is_foreign_node(index);
            let Some(incarnation) = node.incarnation().filter(|_| is_member) else { continue };
            let process = self.process(world, &incarnation);
            if process.leftovers.len() < incarnation.stats.borrow().len() {
                all.push(format!("a shard of {} has had no turn", node.name));
            }
            all.extend(process.leftovers.values().flatten().map(|what| format!("at {}, {what}", node.name)));
        }
        all
    }

    fn process(&self, world: &World, incarnation: &Incarnation) -> RefMut<'_, Process> {
        let new = || Process {
            memory: Memory::default(),
            connections: NodeConnections::new(
                world.nodes[incarnation.node].host.clock_rate_ppm,
                world.plan.changes_classes(),
            ),
            refusals: 0,
            leftovers: BTreeMap::new(),
        };
        RefMut::map(self.processes.borrow_mut(), |all| {
            all.entry((incarnation.node, incarnation.index)).or_insert_with(new)
        })
    }

    fn has_time_to_live(&self, world: &World, publish: PublishId) -> bool {
        let expiring = &mut *self.expiring.borrow_mut();
        let entries = world.history.entries();
        for entry in &entries[expiring.read..] {
            if let What::Invoke { publish, ttl_ms: Some(_), .. } = entry.what {
                expiring.publishes.insert(publish);
            }
        }
        expiring.read = entries.len();
        expiring.publishes.contains(&publish)
    }
}

impl Observer for Monitors {
    fn turn_ended(&self, world: &World, incarnation: &Incarnation, index: usize, shard: &Shard) {
        let mut process = self.process(world, incarnation);
        process.memory.check(world, incarnation, index, shard);
        if world.phase.get() == Phase::Over {
            process
                .leftovers
                .insert(index, leftovers::find(&world.plan, &incarnation.stats.borrow()[index], shard));
        }
        let refusals = REFUSALS.iter().map(|fault| incarnation.chooser.borrow().injected(*fault)).sum();
        if std::mem::replace(&mut process.refusals, refusals) != refusals {
            world.history.note(Fact::SocketRefused { node: incarnation.node });
        }
        // The other cluster may have the same generations.
        if world.is_foreign_node(incarnation.node) || world.has_failed() {
            return;
        }
        if let Err(detail) = self.replicas.borrow_mut().observe(shard, world.plan.cluster.nodes == 1) {
            world.fail(replicas::ORACLE, detail);
        }
        self.copies.borrow_mut().check_leaders(world, shard);
    }

    fn connection_changed(
        &self,
        world: &World,
        incarnation: &Incarnation,
        number: u64,
        event: ConnectionEvent<'_>,
    ) {
        let now_us = world.time_us();
        let connections = &mut self.process(world, incarnation).connections;
        match event {
            ConnectionEvent::Opened { sockets, id } => connections.open(number, sockets, id, now_us),
            ConnectionEvent::Received(bytes) => connections.node_received(number, bytes, now_us),
            ConnectionEvent::HalfClosed => connections.half_closed(number, now_us),
            ConnectionEvent::Sent(bytes) => {
                for (publish, after_us) in connections.node_sent(number, bytes, &world.plan.node, now_us) {
                    if self.has_time_to_live(world, publish) {
                        world.history.record(What::Sent { publish, after_us });
                    }
                }
            }
            ConnectionEvent::Drained => connections.drained(number, now_us),
            ConnectionEvent::Ended => connections.close(number),
        }
    }
}
