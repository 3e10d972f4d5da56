//! Records in the history what a change of the classes has done.

use super::{Fact, History, Parent, Period, Split};
use multibeam_model::class::{ClassSet, PartitionId};

impl History {
    /// Records what the change from the classes `old` to the `new` ones has done during a period. `topics`
    /// are the names of the topics of the workload.
    pub(crate) fn note_classes(&self, topics: &[String], old: &ClassSet, new: &ClassSet, period: Period) {
        if new.version() < old.version() {
            self.facts.record(Fact::ClassesWentBack, period);
            let parents = old.switches_since(new.version()).flat_map(|switch| switch.seals.keys().copied());
            let children = old.partitions().filter(|partition| !new.contains(*partition));
            for partition in parents.chain(children) {
                self.facts.record(Fact::SplitUndone { partition: partition.number() }, period);
            }
        }
        self.note_splits(topics, old, new, period.until_us);
        for (topic, name) in topics.iter().enumerate() {
            let (from, to) = (old.partition_of(name), new.partition_of(name));
            if new.lineage(to).any(|parent| parent.partition == from) {
                self.facts.record(Fact::TopicInherited { topic, child: to.number() }, period);
            } else if from != to {
                self.facts.record(Fact::TopicMoved { topic, from: from.number(), to: to.number() }, period);
            }
        }
    }

    fn note_splits(&self, topics: &[String], old: &ClassSet, new: &ClassSet, now_us: u64) {
        let mut switches = new.switches_since(old.version()).peekable();
        while let Some(switch) = switches.next() {
            let layout = switches.peek().map_or(new.layout(), |next| &next.before);
            if !switch.emptied.is_empty() {
                self.note(Fact::TopicsBeganEmpty);
            }
            let parent = |(id, seal): (&PartitionId, _)| {
                let is_child = |child: &PartitionId| {
                    switch.added.contains(&child.class)
                        && new.parent_of(*child).is_some_and(|it| it.partition == *id)
                };
                let children: Vec<u32> =
                    layout.partitions().filter(is_child).map(PartitionId::number).collect();
                for child in &children {
                    self.facts.inherit(id.number(), *child, now_us);
                }
                (id.number(), Parent { seal, children })
            };
            let parents = switch.seals.iter().map(|(id, seal)| parent((id, *seal))).collect();
            let emptied = switch.emptied.iter().map(|id| id.number()).collect();
            let is_unused = |id: &PartitionId| {
                !layout.contains(*id) && topics.iter().all(|topic| switch.before.partition_of(topic) != *id)
            };
            let unused = switch.before.partitions().filter(is_unused).map(PartitionId::number).collect();
            self.splits.borrow_mut().all.push(Split { parents, emptied, unused, layout: layout.clone() });
        }
    }
}
