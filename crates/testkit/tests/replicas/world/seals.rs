//! Changes of the classes in the [`World`]: its partition is a parent that stays, in one plan after another.
//!
//! The children on a node are only the number of messages that they have. A second parent has no replicas,
//! and changes its stage at will, so that a seal can wait for the switch or be cleared.

use super::super::network::tell;
use super::{PARTITION, World};
use multibeam_cluster::metadata::{ClusterMetadata, Op, RenewReason};
use multibeam_model::Replica;
use multibeam_model::class::{Class, DropReason, PartitionId, Pattern, PlanId, catch_all};
use multibeam_model::routes::SplitStage;
use multibeam_wire::{Generation, Offset, Position};
use std::collections::BTreeMap;

const OTHER_PARENT: PartitionId = PartitionId { index: 1, ..PARTITION };

/// The plans of one history. Each adds a class.
const PLANS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Seals {
    plans: usize,
    /// The children of each process.
    children: BTreeMap<Replica, Children>,
    /// For each message, the version of the classes that its leader had.
    appended_in: BTreeMap<u64, u32>,
    /// The seal of each switch, by the version that it has made.
    switches: BTreeMap<u32, Position>,
    cleared: usize,
    /// What was wrong at a switch.
    violation: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Children {
    plan: PlanId,
    generation: Generation,
    to: Offset,
}

fn version(metadata: &ClusterMetadata) -> u32 {
    metadata.classes().map_or(0, |classes| classes.version())
}

fn plan(metadata: &ClusterMetadata) -> Option<PlanId> {
    Some(metadata.classes()?.plan()?.id())
}

impl World {
    /// Lets the classes change during the history.
    pub(crate) fn with_plans(mut self) -> Self {
        let classes = vec![Class { partitions: 2, ..catch_all() }];
        assert!(self.apply(Op::SetClasses { classes, discard: Vec::new() }));
        self.seals = Some(Seals::default());
        self.begin_plan();
        self
    }

    pub(crate) fn switches(&self) -> usize {
        self.seals.as_ref().map_or(0, |seals| seals.switches.len())
    }

    /// The seals that were in the partition state, and were not followed by a switch.
    pub(crate) fn cleared_seals(&self) -> usize {
        self.seals.as_ref().map_or(0, |seals| seals.cleared)
    }

    fn seals(&mut self) -> &mut Seals {
        self.seals.as_mut().expect("the history has plans")
    }

    /// One random event of a plan.
    pub(super) fn step_of_plan(&mut self) -> Result<(), String> {
        let at = self.any_node();
        match self.random.below(32) {
            0 => self.cancel_plan(),
            1 => self.set_other_stage(SplitStage::Copying),
            2..4 => self.set_other_stage(SplitStage::Sealed(Offset(0))),
            4..8 => self.set_other_stage(SplitStage::Near),
            8..12 => self.begin_plan(),
            12..20 => {
                let count = self.random.below(3);
                self.copy(at, count);
            }
            20..26 => self.decide_proposal(),
            // A seal needs so many steps in a row that single events would hardly ever get there.
            _ => {
                let nodes: Vec<usize> = (0..self.views.len()).collect();
                nodes.iter().for_each(|at| self.copy(*at, u64::MAX));
                self.settle(&nodes)?;
                nodes.iter().for_each(|at| self.propose(*at));
            }
        }
        Ok(())
    }

    /// After the faults, all nodes copy and the other parent is sealed.
    pub(super) fn help_plan(&mut self) {
        if self.seals.is_some() {
            (0..self.views.len()).for_each(|at| self.copy(at, u64::MAX));
            self.set_other_stage(SplitStage::Sealed(Offset(0)));
        }
    }

    fn begin_plan(&mut self) {
        if plan(self.newest()).is_some() || self.seals().plans == PLANS_MAX {
            return;
        }
        self.seals().plans += 1;
        let pattern = Pattern::new(&format!("plan{}.>", self.seals().plans)).unwrap();
        let mut classes = self.newest().classes().unwrap().configured().to_vec();
        classes.insert(0, Class { pattern, partitions: 2, ..catch_all() });
        self.apply(Op::SetClasses { classes, discard: Vec::new() });
        assert!(self.newest().is_parent(PARTITION) && self.newest().is_parent(OTHER_PARENT));
    }

    fn cancel_plan(&mut self) {
        if let Some(plan) = plan(self.newest()) {
            self.apply(Op::DropPlan { plan, reason: DropReason::Cancelled });
        }
    }

    /// Gives the other parent this stage, or else takes one step towards a leader that can propose it.
    fn set_other_stage(&mut self, split: SplitStage) {
        let metadata = self.newest();
        let Some((node, member)) = metadata.members().first_key_value() else { return };
        let partition = OTHER_PARENT;
        let any_member = vec![Replica { node: *node, incarnation: member.incarnation }];
        let Some(record) = metadata.records().get(&partition) else {
            self.apply(Op::Create { partition, leader: *node, in_sync: any_member });
            return;
        };
        let if_epoch = record.partition_epoch;
        let only = record.in_sync[0];
        let op = match record.leader {
            _ if plan(metadata).is_none() || record.split == split => return,
            Some(leader) => {
                Op::Change { partition, if_epoch, proposer: leader, leader, in_sync: vec![only], split }
            }
            None if metadata.is_current(&only) => Op::Elect { partition, if_epoch, leader: only.node },
            None => {
                let is_back = metadata.members().contains_key(&only.node);
                let reason = if is_back { RenewReason::Dead } else { RenewReason::Away };
                Op::Renew { partition, if_epoch, leader: *node, in_sync: any_member, kept: None, reason }
            }
        };
        self.apply(op);
    }

    /// A node copies up to `count` further messages to its children, if it may.
    fn copy(&mut self, at: usize, count: u64) {
        let now = self.network.now;
        let Some(process) = self.network.processes[at].as_mut().filter(|it| it.replication.may_copy()) else {
            return;
        };
        let plan = plan(&self.metadata[self.views[at].seen]).expect("only a plan has parents");
        let empty = Children { plan, generation: process.replication.generation(), to: Offset(0) };
        let children = self.seals.as_mut().unwrap().children.entry(process.own).or_insert(empty);
        if (children.plan, children.generation) != (empty.plan, empty.generation) {
            *children = empty;
        }
        children.to = process.replication.applied().min(Offset(children.to.0.saturating_add(count)));
        if process.replication.copied() != Some(children.to) {
            process.replication.set_copied(Some(children.to), now);
            tell!(self.network, "{at} has copied up to {}", children.to.0);
        }
    }

    pub(super) fn note_append(&mut self, at: usize, number: u64) {
        if let Some(seals) = &mut self.seals {
            seals.appended_in.insert(number, version(&self.metadata[self.views[at].seen]));
        }
    }

    /// G3: at a switch, the children of each in-sync process end at the seal.
    pub(super) fn note_new_metadata(&mut self) {
        let Some(seals) = &mut self.seals else { return };
        let [.., before, after] = &self.metadata[..] else { return };
        if version(before) == version(after) {
            let is_sealed = |metadata: &ClusterMetadata| {
                matches!(metadata.records()[&PARTITION].split, SplitStage::Sealed(_))
            };
            seals.cleared += usize::from(is_sealed(before) && !is_sealed(after));
            return;
        }
        let seal = after.classes().unwrap().last_seal(PARTITION).unwrap();
        seals.switches.insert(version(after), seal);
        let complete = Children { plan: plan(before).unwrap(), generation: seal.generation, to: seal.offset };
        for replica in &after.records()[&PARTITION].in_sync {
            if seals.children.get(replica) != Some(&complete) {
                seals.violation =
                    Some(format!("G3: the children of {replica:?} do not end at the seal {seal}"));
            }
        }
    }

    /// G4: a message after a seal was appended by a leader that knew of the switch. Otherwise it might belong
    /// to a topic that has moved, and no child would have it.
    pub(super) fn check_seals(&self) -> Result<(), String> {
        let Some(seals) = &self.seals else { return Ok(()) };
        for (version, seal) in &seals.switches {
            let is_early = |number: &u64| seals.appended_in[number] < *version;
            if let Some(number) = self.network.oracle.numbers_after(*seal).find(is_early) {
                return Err(format!(
                    "G4: {number} follows the seal {seal}, but was appended before the switch"
                ));
            }
        }
        seals.violation.clone().map_or(Ok(()), Err)
    }
}
