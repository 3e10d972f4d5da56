//! Records what a change of the metadata has done to the partitions and to the topics of the workload.
//!
//! `generations` has checked that each loss has a cause, so these facts may excuse what clients notice of it.

use crate::history::{Fact, Period};
use crate::platform::World;
use multibeam_testkit::core::metadata::{ClusterMetadata, PartitionRecord};

pub(super) fn note_changes(world: &World, before: &ClusterMetadata, metadata: &ClusterMetadata) {
    let facts = &world.history.facts;
    // The change was applied during the last step, and a client may have noticed it then.
    let now_us = world.time_us();
    let last_step = Period::new(now_us.saturating_sub(world.plan.network.tick_ms * 1000), now_us);
    for (id, old) in before.records() {
        let partition = id.number();
        match metadata.records().get(id) {
            None => facts.record(Fact::PartitionRemoved { partition }, last_step),
            Some(record) if record.generation != old.generation => {
                let has_copy = record.first_generation != record.generation;
                facts.record(
                    Fact::GenerationEnded { partition, next: record.generation, has_copy },
                    last_step,
                );
                if let Some(kept) = record.ancestors.parent() {
                    facts.record(Fact::LogKept { partition, next: record.generation, kept }, last_step);
                }
            }
            Some(_) => {}
        }
    }
    for (id, record) in metadata.records() {
        let fact = Fact::PartitionUnavailable { partition: id.number() };
        if !before.records().contains_key(id) {
            // Clients may publish while the cluster still forms.
            facts.record(fact, Period::until(now_us));
        }
        if is_available(metadata, record) {
            facts.end(fact, now_us);
        } else {
            facts.record(fact, Period::since(last_step.from_us));
        }
    }
    let (Some(old), Some(new)) = (before.classes(), metadata.classes()) else { return };
    for (topic, name) in world.plan.workload.topics.iter().enumerate() {
        let from = old.partition_of(name).number();
        let to = new.partition_of(name).number();
        if from != to {
            facts.record(Fact::TopicMoved { topic, from, to }, last_step);
        }
    }
}

/// Whether a partition has a leader, and enough in-sync replicas on members.
pub(crate) fn is_available(metadata: &ClusterMetadata, record: &PartitionRecord) -> bool {
    let present = record.in_sync.iter().filter(|replica| metadata.is_current(replica));
    record.leader.is_some() && present.count() >= record.min_in_sync.into()
}
