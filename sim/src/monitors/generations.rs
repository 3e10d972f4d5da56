//! P1 as a user sees it: a partition loses its messages only if all of its in-sync replicas were destroyed.
//!
//! The oracle for gaps (P3) accepts the loss of a whole generation once it is reported. This monitor asks why
//! the generation has ended. It judges by the processes and disks of the simulation, and not by what the
//! controller believes of them.

use crate::history::{Fact, Period};
use crate::oracles::Anomaly;
use crate::platform::World;
use multibeam_cluster::metadata::{ClusterMetadata, Departure, PartitionRecord};
use multibeam_model::Replica;
use multibeam_model::class::PartitionId;
use std::collections::BTreeMap;

const ORACLE: &str = "P1";

/// The processes that the nodes of the cluster have had.
#[derive(Default)]
pub(super) struct Processes {
    /// The node of each process, and when the process was first seen.
    all: BTreeMap<Replica, (usize, u64)>,
    /// The process that each node has now.
    running: BTreeMap<usize, Replica>,
}

impl Processes {
    /// Records which processes have begun and ended since the last step.
    pub(super) fn observe(&mut self, world: &World) {
        for node in 0..world.plan.cluster.nodes {
            let now = world.nodes[node].process();
            let before = match now {
                Some(process) => self.running.insert(node, process),
                None => self.running.remove(&node),
            };
            if let Some(process) = before.filter(|before| Some(*before) != now) {
                world.history.note(Fact::ProcessEnded { process });
            }
            if let Some(process) = now {
                self.all.entry(process).or_insert((node, world.time_us()));
            }
        }
    }

    /// Checks the next metadata of the cluster.
    pub(super) fn check_generations(
        &self,
        world: &World,
        before: &ClusterMetadata,
        metadata: &ClusterMetadata,
    ) {
        let period = Period::until(world.time_us());
        for (id, old) in before.records() {
            if let Some(child) = child_of_later_generation(before, metadata, *id) {
                self.check_end(world, (*id, old), before.is_on_disk(*id), child, metadata);
            }
            match metadata.records().get(id) {
                None if metadata.classes().is_some_and(|classes| classes.last_seal(*id).is_some()) => {}
                None if was_unused(world, before, metadata, *id) => {}
                // A survivor or a backup may have earlier classes.
                None if Anomaly::ClusterRebuilt { period }.applies(&world.history.facts) => {}
                None if Anomaly::ClassesChanged { period }.applies(&world.history.facts) => {}
                None => {
                    world.fail(ORACLE, format!("{id:?} was deleted, although no operator has allowed that"))
                }
                Some(record) if record.generation != old.generation => {
                    self.check_end(world, (*id, old), metadata.is_on_disk(*id), record, metadata)
                }
                Some(_) => {}
            }
        }
    }

    fn check_end(
        &self,
        world: &World,
        (id, old): (PartitionId, &PartitionRecord),
        is_on_disk: bool,
        record: &PartitionRecord,
        metadata: &ClusterMetadata,
    ) {
        let facts = &world.history.facts;
        let now_us = world.time_us();
        // A restore or a recovery gives up the replicas on disk, and those in memory of the lost nodes.
        // `operations::recover` checks that the messages of the survivor are kept.
        let began_us = generation_began_us(world, id, old);
        let is_given_up = is_on_disk || metadata.predates_recovery(old.generation);
        if is_given_up && (Anomaly::ClusterRebuilt { period: Period::new(began_us, now_us) }).applies(facts) {
            return;
        }
        let is_lost = |replica: &Replica| {
            if is_on_disk {
                self.is_lost_on_disk(world, *replica)
            } else {
                self.is_lost_in_memory(world, *replica, metadata)
            }
        };
        if let Some(survivor) = old.in_sync.iter().find(|replica| !is_lost(replica)) {
            let place = if is_on_disk { "on disk" } else { "in memory" };
            let next = record.generation.0;
            world.fail(
                ORACLE,
                format!(
                    "{id:?} has begun the generation {next} at {now_us} us, although {survivor:?} has \
                     its messages {place}"
                ),
            );
        }
    }

    /// A replica on disk names the last process that has confirmed its files.
    fn is_lost_on_disk(&self, world: &World, replica: Replica) -> bool {
        let of_node =
            || self.all.iter().find(|(process, _)| process.node == replica.node).map(|(_, seen)| seen);
        self.all.get(&replica).or_else(of_node).is_some_and(|&(node, began_us)| {
            Anomaly::DiskLost { node, period: Period::new(began_us, world.time_us()) }
                .applies(&world.history.facts)
        })
    }

    /// A process that ends without a cause fails the run, and so does the removal of a node without a fault
    /// (P8).
    fn is_lost_in_memory(&self, world: &World, process: Replica, metadata: &ClusterMetadata) -> bool {
        let facts = &world.history.facts;
        // It has ended within the step in which it began.
        let Some(&(node, _)) = self.all.get(&process) else { return true };
        // A process leaves the cluster just before it exits. `drains` asks why its partitions have not moved.
        let has_left = metadata
            .departed()
            .get(&process.node)
            .is_some_and(|gone| matches!(gone.reason, Departure::Stopped | Departure::Drained));
        if has_left && world.nodes[node].incarnation().is_some_and(|own| own.exit_expected.get()) {
            world.history.note(Fact::ProcessEnded { process });
        }
        let cluster = &world.plan.cluster;
        let now_us = world.time_us();
        let is_abandoned =
            |from_us| Anomaly::ReplicaAbandoned { node, period: Period::new(from_us, now_us) }.applies(facts);
        Anomaly::ProcessEnded { process }.applies(facts)
            || (cluster.abandon_after_ms > 0
                && now_us
                    .checked_sub(cluster.shortest_us(cluster.abandon_after_ms))
                    .is_some_and(is_abandoned))
    }
}

/// If a partition has begun a generation and has then split, both since `before`, this returns the partition
/// state of one of its children. The monitors see both changes at once if they happen while the only node is
/// starting.
pub(super) fn child_of_later_generation<'a>(
    before: &ClusterMetadata,
    metadata: &'a ClusterMetadata,
    id: PartitionId,
) -> Option<&'a PartitionRecord> {
    let generation = before.records().get(&id)?.generation;
    let is_such_child = |child: PartitionId| {
        let parent = metadata.classes().and_then(|classes| classes.parent_of(child));
        !before.records().contains_key(&child)
            && parent.is_some_and(|parent| parent.partition == id && parent.seal.generation > generation)
    };
    metadata.records().iter().find(|(child, _)| is_such_child(**child)).map(|(_, record)| record)
}

/// Whether a partition had no topic of the workload, and has gone with the split of another one of its class.
/// A class whose pattern has a single key uses only one of its partitions.
fn was_unused(world: &World, before: &ClusterMetadata, metadata: &ClusterMetadata, id: PartitionId) -> bool {
    let Some((old, new)) = before.classes().zip(metadata.classes()) else { return false };
    let mut parents = new.switches_since(old.version()).flat_map(|switch| switch.seals.keys());
    parents.any(|parent| parent.class == id.class)
        && world.plan.workload.topics.iter().all(|topic| old.partition_of(topic) != id)
}

/// When the monitors saw a generation begin, or 0 if it is the first one of its partition.
fn generation_began_us(world: &World, id: PartitionId, record: &PartitionRecord) -> u64 {
    let is_own = |fact| {
        let Fact::GenerationEnded { partition, next, .. } = fact else { return false };
        partition == id.number() && next == record.generation
    };
    world
        .history
        .facts
        .find(|fact| is_own(fact).then_some(()))
        .first()
        .map_or(0, |(_, period)| period.from_us)
}
