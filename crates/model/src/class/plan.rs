//! [`Plan`] and [`Switch`]: a change of the classes that moves topics, before and after it takes effect.
//!
//! The replicas of each parent first copy the topics that its children take. Its leader then seals it, and
//! appends nothing more. The last seal is the switch, at which the new classes become the present ones (G3).

use super::{Class, ClassId, Layout, PartitionId, PartitionSet, Pattern, SetOrigin};
use multibeam_wire::Position;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Identifies a plan. It is the id of its first new set, and those are never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PlanId(pub ClassId);

/// Classes that will replace the present ones once their new partitions are complete.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Plan {
    pub(super) id: PlanId,
    pub(super) classes: Vec<Class>,
    pub(super) layout: Layout,
    /// The new sets that begin empty, and whose topics may lose what they have stored.
    discarding: Vec<ClassId>,
    parents: BTreeSet<PartitionId>,
}

/// Why a plan has ended without its switch. Nothing has changed then, except for the settings of classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DropReason {
    /// An operator has cancelled it.
    Cancelled,
    /// This node has no memory left for its copies.
    Memory(NodeId),
    /// This node has no disk space left for its copies.
    Disk(NodeId),
    /// This set would begin empty, but its topics have messages or last values.
    NotEmpty(ClassId),
}

/// What a plan does with the messages and the last value of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// They stay in their partition.
    Stays,
    /// They are copied to this child.
    Child(PartitionId),
    /// The topic moves to a set that begins empty, and the operator has allowed the loss.
    Discarded,
    /// The topic moves to this set, which begins empty. The plan fails if the topic has anything stored.
    MustBeEmpty(ClassId),
}

impl Plan {
    /// The plan that leads from the `present` layout to `layout`. `discard` has the patterns of the new
    /// classes that may begin without what their topics have stored.
    pub(super) fn new(
        id: PlanId,
        present: &Layout,
        classes: Vec<Class>,
        layout: Layout,
        discard: &[Pattern],
    ) -> Self {
        let mut discarding = Vec::new();
        let mut parents = BTreeSet::new();
        for set in layout.sets.iter().filter(|set| set.id >= id.0) {
            match set.origin {
                SetOrigin::Split { .. } => {
                    parents.extend(set.partitions().filter_map(|child| set.parent_of(child.index)));
                }
                SetOrigin::Empty if discard.contains(&set.settings.pattern) => discarding.push(set.id),
                // These have no children, but only their seals can show that the topics are still empty.
                SetOrigin::Empty => parents.extend(sources(present, set)),
            }
        }
        Self { id, classes, layout, discarding, parents }
    }

    /// The same plan for classes that differ only in their settings, and so have the same partitions.
    pub(super) fn with_settings(&self, classes: Vec<Class>, layout: Layout) -> Self {
        Self { classes, layout, ..self.clone() }
    }

    #[must_use]
    pub const fn id(&self) -> PlanId {
        self.id
    }

    /// The classes after the switch.
    #[must_use]
    pub fn classes(&self) -> &[Class] {
        &self.classes
    }

    /// The partition sets after the switch.
    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The sets that do not exist before the switch.
    pub fn new_sets(&self) -> impl Iterator<Item = &PartitionSet> {
        self.layout.sets.iter().filter(|set| set.id >= self.id.0)
    }

    /// The partitions that have to be sealed for the switch.
    #[must_use]
    pub const fn parents(&self) -> &BTreeSet<PartitionId> {
        &self.parents
    }

    /// The children of all parents.
    pub fn children(&self) -> impl Iterator<Item = PartitionId> {
        self.new_sets().filter(|set| set.origin != SetOrigin::Empty).flat_map(PartitionSet::partitions)
    }

    pub fn children_of(&self, parent: PartitionId) -> impl Iterator<Item = PartitionId> {
        self.new_sets().flat_map(move |set| {
            set.partitions().filter(move |child| set.parent_of(child.index) == Some(parent))
        })
    }

    /// The parent of a partition, if that is one of the children of this plan.
    #[must_use]
    pub fn parent_of(&self, child: PartitionId) -> Option<PartitionId> {
        let is_new = child.class >= self.id.0 && self.layout.contains(child);
        self.layout.set(child.class).filter(|_| is_new)?.parent_of(child.index)
    }

    #[must_use]
    pub fn destination(&self, topic: &str) -> Destination {
        let (set, _) = self.layout.set_of(topic);
        match set.origin {
            _ if set.id < self.id.0 => Destination::Stays,
            SetOrigin::Split { .. } => Destination::Child(self.layout.partition_of(topic)),
            SetOrigin::Empty if self.discarding.contains(&set.id) => Destination::Discarded,
            SetOrigin::Empty => Destination::MustBeEmpty(set.id),
        }
    }
}

/// The partitions of a layout that can have topics of a set that is not in it.
pub(super) fn sources<'a>(layout: &'a Layout, set: &'a PartitionSet) -> impl Iterator<Item = PartitionId> {
    layout.sets.iter().enumerate().flat_map(|(at, from)| {
        let is_visible = |common: &_| !layout.sets[..at].iter().any(|earlier| earlier.scope.covers(common));
        let common = from.scope.intersection(&set.scope).filter(is_visible);
        let indexes = common.map_or(0..0, |common| from.indexes_of_scope(&common));
        indexes.map(|index| PartitionId { class: from.id, index })
    })
}

/// A change of the classes that has moved topics. It is kept, because cursors and the progress of groups may
/// still refer to the partitions before it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Switch {
    /// The [version](super::ClassSet::version) that it has made.
    pub version: u32,
    /// The partition sets before it.
    pub before: Layout,
    /// The ids of the sets that it has added.
    pub added: std::ops::Range<ClassId>,
    /// The last position of each parent before it. A child has the same messages of its topics up to there,
    /// and uses the later offsets for its own (G2).
    #[serde(with = "as_pairs")]
    pub seals: BTreeMap<PartitionId, Position>,
    /// The partitions whose topics have moved to sets that began empty, without their messages.
    pub emptied: BTreeSet<PartitionId>,
}

impl Switch {
    /// Whether topics may have left a partition in this change.
    #[must_use]
    pub fn takes_from(&self, partition: PartitionId) -> bool {
        self.seals.contains_key(&partition) || self.emptied.contains(&partition)
    }
}

/// The partition from which a child has taken its topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    pub partition: PartitionId,
    /// Its last position before the switch.
    pub seal: Position,
}

/// Encodes seals as a list of pairs, because the keys of a map in JSON, the format of a backup, are strings.
mod as_pairs {
    use super::{BTreeMap, PartitionId, Position};
    use serde::{Deserialize, Deserializer, Serializer};

    type Seals = BTreeMap<PartitionId, Position>;

    pub(super) fn serialize<S: Serializer>(seals: &Seals, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(seals)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Seals, D::Error> {
        Vec::<(PartitionId, Position)>::deserialize(deserializer).map(Seals::from_iter)
    }
}
