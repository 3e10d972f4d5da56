//! [`ClassSet`]: the classes of a cluster, their partitions, and how those have changed.
//!
//! A cluster that goes back to an earlier state skips set ids, because the lost state may have used them.
//! They are still used again if the same backup is restored twice, or if a cluster without classes on disk is
//! restored from snapshots. The new partitions then have later generations.

use super::change::{Ids, first_layout, next_layout};
use super::defaults::{add_missing, built_in};
use super::limits::{check_classes, check_layout};
use super::plan::sources;
use super::{
    Class, ClassError, ClassId, GroupOrder, LaneId, Layout, OWN_PATTERN, Parent, PartitionId, PartitionSet,
    Pattern, Plan, PlanId, SetOrigin, Storage, Switch,
};
use multibeam_wire::Position;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// More sets than an operator adds between a backup and its restore.
const IDS_SKIPPED: u16 = 64;

/// The switches that are remembered. A cursor from before them resumes with the oldest retained message.
const SWITCHES_MAX: usize = 256;

/// The classes of a cluster, in order of precedence.
///
/// Unless a method says otherwise, it describes the present partitions, and not those of a pending [`Plan`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClassSet {
    /// The classes as the operator has stated them.
    classes: Vec<Class>,
    layout: Layout,
    plan: Option<Arc<Plan>>,
    /// The oldest comes first.
    switches: Vec<Arc<Switch>>,
    /// The id of the next new set.
    next: ClassId,
}

/// What a [`ClassSet`] has beside the classes that the operator has stated. Cursors refer to it, so a backup
/// keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetHistory {
    layout: Layout,
    switches: Vec<Arc<Switch>>,
    next: ClassId,
}

/// Where the messages are that a partition has stored for a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Residence {
    /// The topic belongs to the partition.
    Here,
    /// A child of the partition has taken the topic, with its messages. They are no loss for the parent.
    Moved,
    /// The topic has begun anew in another partition, so its messages are lost.
    Discarded,
}

impl Default for ClassSet {
    fn default() -> Self {
        Self::new(Vec::new()).unwrap_or_else(|error| unreachable!("built-in classes: {error}"))
    }
}

impl ClassSet {
    /// As [`ClassSet::with_defaults`], with the classes of [`built_in`].
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn new(configured: Vec<Class>) -> Result<Self, ClassError> {
        Self::with_defaults(configured, built_in())
    }

    /// Combines the `configured` classes, in their order, with the `defaults` whose pattern is not
    /// configured.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn with_defaults(configured: Vec<Class>, defaults: Vec<Class>) -> Result<Self, ClassError> {
        let mut classes = configured;
        // The catch-all class comes last, wherever it was configured.
        let everything =
            classes.iter().position(|class| class.pattern.is_everything()).map(|at| classes.remove(at));
        add_missing(&mut classes, defaults);
        if let Some(everything) = everything {
            classes.retain(|class| !class.pattern.is_everything());
            classes.push(everything);
        }
        Self::complete(classes)
    }

    /// The first classes of a cluster, which are exactly these. The last one has to match everything.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn complete(classes: Vec<Class>) -> Result<Self, ClassError> {
        check_classes(&classes)?;
        let mut ids = Ids { next: ClassId(0) };
        let layout = first_layout(&classes, &mut ids)?;
        check_layout(&layout)?;
        Ok(Self { classes, layout, plan: None, switches: Vec::new(), next: ids.next })
    }

    /// As [`ClassSet::complete`], for classes whose partitions already have ids, one for each class.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn with_ids(classes: Vec<Class>, ids: &[ClassId], next: ClassId) -> Result<Self, ClassError> {
        let Self { classes, mut layout, .. } = Self::complete(classes)?;
        for set in &mut layout.sets {
            // The first id of a class is its index, and any other one is from a change.
            let id = *ids.get(usize::from(set.id.0)).ok_or(ClassError::InvalidHistory)?;
            set.has_predecessor = std::mem::replace(&mut set.id, id) != id;
        }
        Self::restored(classes, SetHistory { layout, switches: Vec::new(), next })
    }

    /// The classes of a backup, with the [history](ClassSet::history) that they had.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn restored(classes: Vec<Class>, history: SetHistory) -> Result<Self, ClassError> {
        let SetHistory { layout, switches, next } = history;
        check_classes(&classes)?;
        for layout in switches.iter().map(|switch| &switch.before).chain([&layout]) {
            check_layout(layout)?;
            if !layout.is_well_formed(next) {
                return Err(ClassError::InvalidHistory);
            }
        }
        // Other methods compute the version before a switch, and the one after the last.
        let has_valid_versions = switches.iter().all(|switch| (1..u32::MAX).contains(&switch.version))
            && switches.is_sorted_by(|earlier, later| earlier.version < later.version);
        if !has_valid_versions {
            return Err(ClassError::InvalidHistory);
        }
        Ok(Self { classes, layout, plan: None, switches, next })
    }

    /// The present sets and the switches that have led to them, without a pending plan.
    #[must_use]
    pub fn history(&self) -> SetHistory {
        SetHistory { layout: self.layout.clone(), switches: self.switches.clone(), next: self.next }
    }

    /// Begins a change to these classes. If no topic has to move, the result has them as its present classes.
    /// Otherwise it has a [`Plan`], and only those new settings that are safe before the switch.
    ///
    /// `discard` has the patterns of the new classes that may begin without what their topics have stored.
    ///
    /// # Errors
    /// The first rule that is broken. While a plan is pending, only the settings of its classes may change.
    pub fn replaced_by(&self, classes: Vec<Class>, discard: &[Pattern]) -> Result<Self, ClassError> {
        check_classes(&classes)?;
        let (layout_before, classes_before) = match &self.plan {
            Some(plan) => (&plan.layout, &plan.classes),
            None => (&self.layout, &self.classes),
        };
        let mut ids = Ids { next: self.next };
        let layout = next_layout(layout_before, classes_before, &classes, &mut ids)?;
        check_layout(&layout)?;
        let moves_topics = ids.next != self.next;
        // Going back to the former classes would not stop a plan, although it would seem to. It would only
        // retire the new set, or keep its partitions.
        let changes_only_settings = classes.len() == classes_before.len()
            && classes.iter().zip(classes_before).all(|(new, old)| new.differs_only_in_settings(old));
        let plan = match &self.plan {
            None if !moves_topics => return Ok(Self { classes, layout, ..self.clone() }),
            None => Plan::new(PlanId(self.next), &self.layout, classes, layout, discard),
            Some(_) if moves_topics || !changes_only_settings => return Err(ClassError::PlanRunning),
            Some(plan) => plan.with_settings(classes, layout),
        };
        let mut next = Self { next: ids.next, ..self.clone() };
        next.adopt_settings(&plan);
        Ok(Self { plan: Some(Arc::new(plan)), ..next })
    }

    /// Gives the present classes their new settings, so that those need not wait for the copy.
    fn adopt_settings(&mut self, plan: &Plan) {
        for class in &mut self.classes {
            let Some(new) = plan.classes.iter().find(|new| new.pattern == class.pattern) else { continue };
            let has_parent = self.layout.sets.iter().any(|set| {
                set.settings.pattern == class.pattern
                    && set.partitions().any(|id| plan.parents().contains(&id))
            });
            // Topics that are about to move must not lose messages to the limits of those that stay.
            if new.storage != class.storage || (has_parent && new.retains_less_than(class)) {
                continue;
            }
            class.adopt_settings(new);
            let sets = self.layout.sets.iter_mut().filter(|set| set.settings.pattern == new.pattern);
            sets.for_each(|set| set.settings.adopt_settings(new));
        }
    }

    /// The classes after the switch of the pending plan, or the same ones if there is none. `seals` has the
    /// last position of each parent.
    #[must_use]
    pub fn switched(&self, seals: BTreeMap<PartitionId, Position>) -> Self {
        let Some(plan) = &self.plan else { return self.clone() };
        let empty_sets = plan.new_sets().filter(|set| set.origin == SetOrigin::Empty);
        let switch = Switch {
            version: self.version() + 1,
            before: self.layout.clone(),
            added: plan.id.0..self.next,
            seals,
            emptied: empty_sets.flat_map(|set| sources(&self.layout, set)).collect(),
        };
        let kept = &self.switches[self.switches.len().saturating_sub(SWITCHES_MAX - 1)..];
        Self {
            classes: plan.classes.clone(),
            layout: plan.layout.clone(),
            plan: None,
            switches: kept.iter().cloned().chain([Arc::new(switch)]).collect(),
            next: self.next,
        }
    }

    /// The same classes, whose next sets do not get the ids that a lost later state of the cluster has
    /// probably used. A cursor from that state would otherwise count in a partition of other topics.
    #[must_use]
    pub fn with_ids_skipped(&self) -> Self {
        // However often a cluster is restored, half of the ids are left for its changes.
        let skipped = if self.next.0 < u16::MAX / 2 { IDS_SKIPPED } else { 0 };
        Self { next: ClassId(self.next.0 + skipped), ..self.clone() }
    }

    /// The present classes without their pending plan. The ids of its sets are not used again.
    #[must_use]
    pub fn without_plan(&self) -> Self {
        Self { plan: None, ..self.clone() }
    }

    /// The classes as the operator has stated them, in order of precedence.
    #[must_use]
    pub fn configured(&self) -> &[Class] {
        &self.classes
    }

    /// The classes of the pending plan, or else the present ones.
    #[must_use]
    pub fn intended(&self) -> &[Class] {
        self.plan().map_or(&self.classes, Plan::classes)
    }

    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The change that has begun and has not been switched to yet.
    #[inline]
    #[must_use]
    pub fn plan(&self) -> Option<&Plan> {
        self.plan.as_deref()
    }

    /// The number of switches so far. Classes with the same version put each topic into the same partition.
    #[inline]
    #[must_use]
    pub fn version(&self) -> u32 {
        self.switches.last().map_or(0, |last| last.version)
    }

    /// The switches after a version, the oldest first.
    pub fn switches_since(&self, version: u32) -> impl DoubleEndedIterator<Item = &Switch> {
        let first = self.switches.partition_point(|switch| switch.version <= version);
        self.switches[first..].iter().map(Arc::as_ref)
    }

    /// Whether topics may have left a partition since a version.
    #[must_use]
    pub fn has_lost_topics_since(&self, partition: PartitionId, version: u32) -> bool {
        self.switches_since(version).any(|switch| switch.takes_from(partition))
    }

    /// The last seal of a partition. Up to there, it has had messages of topics that are elsewhere now.
    #[must_use]
    pub fn last_seal(&self, partition: PartitionId) -> Option<Position> {
        self.switches.iter().rev().find_map(|switch| switch.seals.get(&partition).copied())
    }

    /// Whether a split has added a present or former partition. No limit of a user counts those (G9).
    #[must_use]
    pub fn is_child(&self, partition: PartitionId) -> bool {
        self.parent_of(partition).is_some()
    }

    /// The parent of a present or former partition, unless that began empty.
    #[must_use]
    pub fn parent_of(&self, child: PartitionId) -> Option<Parent> {
        let at = self.switches.iter().position(|switch| switch.added.contains(&child.class))?;
        let after = self.switches.get(at + 1).map_or(&self.layout, |next| &next.before);
        let partition = after.set(child.class)?.parent_of(child.index)?;
        Some(Parent { partition, seal: *self.switches[at].seals.get(&partition)? })
    }

    /// The parent of a partition, the parent of that, and so on.
    pub fn lineage(&self, child: PartitionId) -> impl Iterator<Item = Parent> {
        std::iter::successors(self.parent_of(child), |parent| self.parent_of(parent.partition))
    }

    /// A partition and its ancestors, each with the last [version](ClassSet::version) in which it had the
    /// topics of that partition.
    pub fn sources_of(&self, partition: PartitionId) -> impl Iterator<Item = (PartitionId, u32)> {
        std::iter::successors(Some((partition, u32::MAX)), |(child, _)| {
            let switch = self.switches.iter().find(|switch| switch.added.contains(&child.class))?;
            Some((self.parent_of(*child)?.partition, switch.version - 1))
        })
    }

    /// The id and the settings of each partition set, in order of precedence.
    pub fn iter(&self) -> impl Iterator<Item = (ClassId, &Class)> {
        self.layout.sets.iter().map(|set| (set.id, &set.settings))
    }

    /// A present set, or one of the pending plan.
    #[inline]
    #[must_use]
    pub fn set(&self, id: ClassId) -> Option<&PartitionSet> {
        self.layout.set(id).or_else(|| self.plan()?.layout.set(id))
    }

    /// The settings of a present set, or of one of the pending plan. For any other id, those of the class of
    /// all other topics.
    #[inline]
    #[must_use]
    pub fn class(&self, id: ClassId) -> &Class {
        self.set(id).map_or_else(|| &self.classes[self.classes.len() - 1], |set| &set.settings)
    }

    /// Whether the partitions of a present or pending set are on disk.
    #[must_use]
    pub fn is_on_disk(&self, id: ClassId) -> bool {
        self.class(id).storage == Storage::Disk
    }

    /// Whether any present, pending or former class has a setting that feature level 1 does not know.
    #[must_use]
    pub fn needs_level_2(&self) -> bool {
        let former = self.switches.iter().map(|switch| &switch.before);
        let layouts = former.chain([&self.layout]).chain(self.plan().map(Plan::layout));
        let settings = layouts.flat_map(Layout::sets).map(|set| &set.settings);
        settings.chain(&self.classes).chain(self.intended()).any(Class::needs_level_2)
    }

    /// Ids of all partitions.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.layout.partitions()
    }

    /// Number of partitions of all classes.
    #[must_use]
    pub fn partition_count(&self) -> usize {
        self.layout.partition_count()
    }

    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.layout.contains(partition)
    }

    /// Whether a partition is a child in the pending plan. It has replicas, but no leader and no reader.
    #[inline]
    #[must_use]
    pub fn is_pending(&self, partition: PartitionId) -> bool {
        self.plan().is_some_and(|plan| plan.parent_of(partition).is_some())
    }

    /// Whether a partition is present or [pending](ClassSet::is_pending), so that its replicas have to stay.
    #[must_use]
    pub fn has_replicas(&self, partition: PartitionId) -> bool {
        self.contains(partition) || self.is_pending(partition)
    }

    /// Whether a present or pending partition is the one for a topic. While a plan is pending, a topic that
    /// moves belongs to both the parent and the child.
    #[must_use]
    pub fn belongs_to(&self, topic: &str, partition: PartitionId) -> bool {
        match self.plan() {
            Some(plan) if partition.class >= plan.id.0 => plan.layout.partition_of(topic) == partition,
            Some(_) | None => self.partition_of(topic) == partition,
        }
    }

    /// Where the messages are that a present, pending or former partition has stored for a topic.
    #[must_use]
    pub fn residence(&self, topic: &str, partition: PartitionId) -> Residence {
        if self.belongs_to(topic, partition) {
            Residence::Here
        } else if self.lineage(self.partition_of(topic)).any(|parent| parent.partition == partition) {
            Residence::Moved
        } else {
            Residence::Discarded
        }
    }

    /// Whether the id belongs to a set that only exists after a later switch.
    #[must_use]
    pub fn is_later(&self, class: ClassId) -> bool {
        class >= self.plan().map_or(self.next, |plan| plan.id.0)
    }

    /// Whether the topics of a set may have had messages that a change of the classes has not carried over.
    pub fn has_predecessor(&self, class: ClassId) -> bool {
        self.set(class).is_some_and(|set| set.has_predecessor)
    }

    /// The set of `topic`, and the key: the part of its name that determines the partition.
    #[must_use]
    pub fn class_of<'t>(&self, topic: &'t str) -> (ClassId, &'t str) {
        let (set, key) = self.layout.set_of(topic);
        (set.id, key)
    }

    #[must_use]
    pub fn partition_of(&self, topic: &str) -> PartitionId {
        self.layout.partition_of(topic)
    }

    /// Whether the class of a topic has `hide_sender`.
    pub fn hides_sender(&self, topic: &str) -> bool {
        self.layout.set_of(topic).0.settings.hide_sender
    }

    /// See [`Layout::partitions_of_filter`].
    pub fn partitions_of_filter(&self, filter: &str) -> impl Iterator<Item = PartitionId> {
        self.layout.partitions_of_filter(filter)
    }

    /// See [`Layout::filter_covers`].
    #[must_use]
    pub fn filter_covers(&self, filter: &str, partition: PartitionId) -> bool {
        self.layout.filter_covers(filter, partition)
    }

    /// See [`Layout::lanes_of`].
    #[must_use]
    pub fn lanes_of(&self, text: &str, order: GroupOrder) -> Vec<LaneId> {
        self.layout.lanes_of(text, order)
    }

    /// The set of the class with the pattern [`OWN_PATTERN`], if no class of the application takes topics
    /// from it.
    #[must_use]
    pub fn internal_class(&self) -> Option<ClassId> {
        let first = self.layout.sets.iter().find(|set| super::defaults::has_topics_of_groups(set))?;
        (first.settings.pattern.as_str() == OWN_PATTERN && !first.is_retired).then_some(first.id)
    }

    /// The set with [`Class::on_connect`].
    #[must_use]
    pub fn on_connect(&self) -> Option<ClassId> {
        self.iter().find(|(_, class)| class.on_connect).map(|(id, _)| id)
    }
}
