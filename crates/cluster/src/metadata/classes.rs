//! Changes of the topic classes in the metadata: begins a plan, collects the seals of its parents, and
//! switches to its classes (G3, G4).

use super::{ClusterMetadata, PartitionRecord, Refusal};
use multibeam_model::class::{Class, ClassSet, DropReason, PartitionId, Pattern, PlanId};
use multibeam_model::routes::SplitStage;
use multibeam_wire::Position;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What has become of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanState {
    /// This metadata is from before the plan began.
    Unknown,
    /// Its parents are copying, and `near` of them have almost caught up.
    Pending {
        parents: usize,
        near: usize,
    },
    Switched,
    /// The reason is only kept for the last plan that was dropped.
    Dropped(Option<DropReason>),
}

impl ClusterMetadata {
    /// The last plan that was dropped, so that the command which waits for it can say why.
    #[must_use]
    pub const fn dropped_plan(&self) -> Option<(PlanId, DropReason)> {
        self.dropped_plan
    }

    #[must_use]
    pub fn plan_state(&self, id: PlanId) -> PlanState {
        let Some(classes) = &self.classes else { return PlanState::Unknown };
        if let Some(plan) = classes.plan().filter(|plan| plan.id() == id) {
            let records = plan.parents().iter().filter_map(|parent| self.records.get(parent));
            let near = records.filter(|record| record.split != SplitStage::Copying).count();
            PlanState::Pending { parents: plan.parents().len(), near }
        } else if classes.switches_since(0).any(|switch| switch.added.start == id.0) {
            PlanState::Switched
        } else if classes.is_later(id.0) {
            PlanState::Unknown
        } else {
            PlanState::Dropped(self.dropped_plan.filter(|(plan, _)| *plan == id).map(|(_, reason)| reason))
        }
    }

    /// Whether the children of all parents have almost caught up, so that their leaders may seal them.
    #[must_use]
    pub fn is_switch_near(&self) -> bool {
        let is_near = |id| self.records.get(id).is_some_and(|record| record.split != SplitStage::Copying);
        self.classes
            .as_ref()
            .and_then(|classes| classes.plan())
            .is_some_and(|plan| plan.parents().iter().all(is_near))
    }

    /// Whether a partition gives topics away in the pending plan.
    #[must_use]
    pub fn is_parent(&self, partition: PartitionId) -> bool {
        self.plan_of_parent(partition).is_some()
    }

    /// The pending plan, if a partition gives topics away in it.
    pub(super) fn plan_of_parent(&self, partition: PartitionId) -> Option<PlanId> {
        let plan = self.classes.as_ref()?.plan()?;
        plan.parents().contains(&partition).then(|| plan.id())
    }

    /// Applies [`Op::SetClasses`](super::Op::SetClasses), and returns whether anything has changed.
    pub(super) fn set_classes(&mut self, classes: &[Class], discard: &[Pattern]) -> Result<bool, Refusal> {
        if self.feature_level() < 2 && classes.iter().any(Class::needs_level_2) {
            return Err(Refusal::BadClasses);
        }
        let set = match &self.classes {
            Some(present) => present.replaced_by(classes.to_vec(), discard),
            None => ClassSet::complete(classes.to_vec()),
        };
        let set = set.map_err(|_| Refusal::BadClasses)?;
        if self.classes.as_deref() == Some(&set) {
            return Ok(false);
        }
        let had_plan = self.classes.as_ref().is_some_and(|present| present.plan().is_some());
        self.replace_classes(set);
        if !had_plan {
            self.restart_parents();
        }
        // A plan whose sets all begin empty by the operator's choice has no parent to wait for.
        self.switch_if_sealed();
        Ok(true)
    }

    /// Applies [`Op::DropPlan`](super::Op::DropPlan). Returns false if that plan has ended already.
    pub(super) fn drop_plan(&mut self, id: PlanId, reason: DropReason) -> bool {
        let is_pending = |classes: &&Arc<ClassSet>| classes.plan().is_some_and(|plan| plan.id() == id);
        let Some(classes) = self.classes.as_ref().filter(is_pending) else { return false };
        let without_plan = classes.without_plan();
        self.restart_parents();
        self.replace_classes(without_plan);
        self.dropped_plan = Some((id, reason));
        true
    }

    /// Changes the partition state of each parent. That clears its seal, and refuses the proposals that are
    /// still on their way, so that no proposal of one plan can count for another (G4).
    fn restart_parents(&mut self) {
        let Some(plan) = self.classes.as_ref().and_then(|classes| classes.plan()) else { return };
        for parent in plan.parents() {
            self.records.entry(*parent).and_modify(PartitionRecord::begin_epoch);
        }
    }

    /// Makes the pending classes the present ones if all parents are sealed. Each child continues the history
    /// of its parent, on the same replicas. The controller creates the partitions that begin empty later.
    pub(super) fn switch_if_sealed(&mut self) {
        let Some(classes) = self.classes.clone() else { return };
        let Some(plan) = classes.plan() else { return };
        let seal_of = |parent: &PartitionId| {
            let record = self.records.get(parent)?;
            let SplitStage::Sealed(offset) = record.split else { return None };
            Some((*parent, Position { generation: record.generation, offset }))
        };
        let Some(seals) = plan.parents().iter().map(seal_of).collect::<Option<BTreeMap<_, _>>>() else {
            return;
        };
        self.restart_parents();
        for parent in plan.parents() {
            // The epochs go on too. A publish that is rerouted to a child may name a leadership of the
            // parent, and would wait for the child to reach it.
            let record = PartitionRecord { keeps_log: false, ..self.records[parent].clone() };
            self.records.extend(plan.children_of(*parent).map(|child| (child, record.clone())));
        }
        let switched = classes.switched(seals);
        // The progress of groups is stored in the internal class, and is lost if that begins empty.
        let internal = switched.internal_class();
        self.has_lost_progress |= classes.internal_class().is_some_and(|before| {
            let is_split = |class| switched.parent_of(PartitionId { class, index: 0 }).is_some();
            !internal.is_some_and(|after| after == before || is_split(after))
        });
        self.replace_classes(switched);
    }

    /// Deletes the states of partitions that these classes do not have. It lowers the `min_in_sync` of a
    /// partition to that of its class, but never raises it.
    fn replace_classes(&mut self, classes: ClassSet) {
        self.records.retain(|partition, _| classes.contains(*partition));
        for (partition, record) in &mut self.records {
            record.min_in_sync = record.min_in_sync.min(classes.class(partition.class).min_in_sync);
        }
        self.classes = Some(Arc::new(classes));
    }
}
