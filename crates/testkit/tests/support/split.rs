//! Takes a [`Node`] through a change of the classes, in place of the control plane.

use super::Node;
use multibeam_broker::commands::command::{Command, RuntimeCommand, ShardCommand};
use multibeam_model::Replica;
use multibeam_model::class::{Class, ClassSet, PartitionId};
use multibeam_model::routes::{PartitionInfo, Routes, SplitInfo, SplitStage};
use multibeam_node::shard::kernel::Mailbox;
use multibeam_wire::{Generation, Position};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The generation of all partitions of a new [`Node`].
const GENERATION: Generation = Generation(3);

impl Node {
    /// Changes the classes from `before` to these, with a copy, the seals and the switch. Returns the classes
    /// after that.
    pub(crate) fn split(&mut self, before: &ClassSet, classes: Vec<Class>) -> ClassSet {
        let pending = before.replaced_by(classes, &[]).unwrap();
        let plan = pending.plan().expect("the change moves topics");
        let near = SplitInfo { plan: plan.id(), stage: SplitStage::Near, is_switch_near: true };
        self.set_records(&pending, |id| plan.parents().contains(&id).then_some(near));
        let mut seals = BTreeMap::new();
        let deadline = self.now + Duration::from_secs(1);
        while seals.len() < plan.parents().len() {
            assert!(self.now < deadline, "only these parents are sealed: {seals:?}");
            self.advance(Duration::from_millis(20));
            while let Some((_, command)) = self.runtime.pop() {
                let Command::Runtime(RuntimeCommand::Propose(proposals)) = command else { continue };
                for (id, proposal) in proposals {
                    if let SplitStage::Sealed(offset) = proposal.split {
                        seals.insert(id, Position { generation: GENERATION, offset });
                    }
                }
            }
            self.runtime.drained();
        }
        let switched = pending.switched(seals);
        self.set_records(&switched, |_| None);
        switched
    }

    /// Sends routes in which this node leads all partitions, and stays the same member of its cluster.
    fn set_records(&mut self, classes: &ClassSet, split: impl Fn(PartitionId) -> Option<SplitInfo>) {
        let alone = Routes::alone(Replica::default(), GENERATION);
        let epoch = 10 + 2 * u64::from(classes.version()) + u64::from(classes.plan().is_some());
        let record =
            |id| (id, PartitionInfo { partition_epoch: epoch, split: split(id), ..alone.partition(id) });
        let records = classes.partitions().map(record).collect();
        let mut routes = Routes::new(alone.own, epoch, Some(Arc::new(classes.clone())), records);
        routes.members = alone.members;
        routes.joined = alone.joined;
        self.command(ShardCommand::Routes(Arc::new(routes)));
    }
}
