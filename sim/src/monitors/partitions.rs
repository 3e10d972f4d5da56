//! Records what a change of the metadata has done to the partitions and to the topics of the workload.
//!
//! `generations` has checked that each loss has a cause, so these facts may explain what clients notice of
//! it.

use super::generations::child_of_later_generation;
use crate::history::{Fact, Period};
use crate::platform::World;
use multibeam_cluster::metadata::{ClusterMetadata, PartitionRecord};
use multibeam_model::class::PartitionId;
use multibeam_wire::Position;

pub(super) fn note_changes(world: &World, before: &ClusterMetadata, metadata: &ClusterMetadata) {
    let facts = &world.history.facts;
    // The change was applied during the last step, and a client may have noticed it then.
    let now_us = world.time_us();
    let last_step = Period::new(now_us.saturating_sub(world.plan.network.tick_ms * 1000), now_us);
    // This comes before the split is recorded, so that the children inherit the facts.
    for id in before.records().keys() {
        if let Some(child) = child_of_later_generation(before, metadata, *id) {
            note_next_generation(world, metadata, *id, child, last_step);
        }
    }
    let classes = before.classes().zip(metadata.classes());
    if let Some((old, new)) = classes {
        world.history.note_classes(&world.plan.workload.topics, old, new, last_step);
    }
    let has_parent = |id| metadata.classes().is_some_and(|classes| classes.parent_of(id).is_some());
    for (id, old) in before.records() {
        let partition = id.number();
        match metadata.records().get(id) {
            None => {
                facts.end(Fact::PartitionUnavailable { partition }, now_us);
                if !has_passed_on_all_topics(metadata, *id) {
                    facts.record(Fact::PartitionRemoved { partition }, last_step);
                }
            }
            Some(record) if record.generation != old.generation => {
                note_next_generation(world, metadata, *id, record, last_step);
            }
            Some(_) => {}
        }
    }
    for (id, record) in metadata.records() {
        let fact = Fact::PartitionUnavailable { partition: id.number() };
        if !before.records().contains_key(id) && !has_parent(*id) {
            // Clients may publish while the cluster still forms.
            facts.record(fact, Period::until(now_us));
        }
        if is_available(metadata, record) {
            facts.end(fact, now_us);
        } else {
            facts.record(fact, Period::since(last_step.from_us));
        }
    }
}

/// Records that a partition has begun the generation of `record` during a period.
fn note_next_generation(
    world: &World,
    metadata: &ClusterMetadata,
    id: PartitionId,
    record: &PartitionRecord,
    period: Period,
) {
    let facts = &world.history.facts;
    let next = record.generation;
    let has_copy = record.first_generation != next;
    if let Some(kept) = record.ancestors.parent() {
        facts.record(Fact::LogKept { partition: id.number(), next, kept }, period);
    }
    // The clients name the partition in which their sessions were at the start of the run, or after a split
    // that a restore has undone.
    let others = ended_ancestors(metadata, id).into_iter().chain(undone_children(world, metadata, id));
    for partition in others.chain([id.number()]) {
        facts.record(Fact::GenerationEnded { partition, next, has_copy }, period);
    }
}

/// Whether all topics of a former partition have gone to its children.
fn has_passed_on_all_topics(metadata: &ClusterMetadata, id: PartitionId) -> bool {
    metadata.classes().is_some_and(|classes| {
        classes.last_seal(id).is_some()
            && !classes.switches_since(0).any(|switch| switch.emptied.contains(&id))
    })
}

/// The ancestors of a partition that do not exist any more.
fn ended_ancestors(metadata: &ClusterMetadata, id: PartitionId) -> Vec<u32> {
    let Some(classes) = metadata.classes() else { return Vec::new() };
    let ancestors = classes.lineage(id).map(|parent| parent.partition);
    ancestors.filter(|ancestor| !classes.contains(*ancestor)).map(PartitionId::number).collect()
}

/// The children of a partition that do not exist any more, because the cluster has gone back to the time
/// before their split.
fn undone_children(world: &World, metadata: &ClusterMetadata, id: PartitionId) -> Vec<u32> {
    let undone = world
        .history
        .facts
        .find(|fact| if let Fact::SplitUndone { partition } = fact { Some(partition) } else { None });
    let splits = world.history.splits.borrow();
    let is_lost_child = |child: &u32| {
        !metadata.records().contains_key(&PartitionId::from_number(*child))
            && splits.descends_from(*child, Position::default(), id.number())
    };
    undone.into_iter().map(|(partition, _)| partition).filter(is_lost_child).collect()
}

/// Whether a partition has a leader, and enough in-sync replicas on members.
pub(crate) fn is_available(metadata: &ClusterMetadata, record: &PartitionRecord) -> bool {
    let present = record.in_sync.iter().filter(|replica| metadata.is_current(replica));
    record.leader.is_some() && present.count() >= record.min_in_sync.into()
}
