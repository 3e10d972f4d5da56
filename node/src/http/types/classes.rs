//! The topic classes of the cluster, their partition sets, and changes of them.

use multibeam_model::class::{Class, ClassSet, PartitionSet, Pattern, PlanId, Storage};
use serde::{Deserialize, Serialize};

/// `GET /classes`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClassesRequest {}

/// `POST /classes`. The body may also be the bare list of classes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyClassesRequest {
    pub classes: Vec<Class>,
    /// The patterns of the classes that may lose stored data.
    #[serde(default)]
    pub discard: Vec<Pattern>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AppliedClasses {
    /// The plan that moves topics, which [`ClassChangeRequest`] follows. `None` if the classes apply already.
    pub plan: Option<PlanId>,
}

/// `POST /classes/plan`. It has the same body as the change that it asks about.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AssessClassesRequest(pub ApplyClassesRequest);

/// `GET /classes/change`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClassChangeRequest {
    /// Without it, the answer is about the pending plan.
    pub plan: Option<PlanId>,
}

/// `POST /classes/cancel`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CancelClassChangeRequest {}

/// `GET /classes/sets`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PartitionSetsRequest {}

/// Partitions that share some topics of a class.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartitionSetInfo {
    /// The first number in the names of its partitions, such as the 3 of `3/7`.
    pub id: u16,
    /// The pattern of its class.
    pub class: String,
    /// It has the topics that match one of these, and that no earlier set has.
    pub filters: Vec<String>,
    /// The segment that chooses the partition, counted from 1. `None` if the whole name does.
    pub key_segment: Option<u16>,
    pub partitions: u16,
    pub storage: Storage,
    pub state: PartitionSetState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PartitionSetState {
    Active,
    /// It serves its topics with the partitions of a class that they no longer belong to.
    Retired,
    /// It gets its topics with the switch of the pending plan.
    Pending,
}

impl PartitionSetInfo {
    /// The present sets in order of precedence, followed by the new ones of a pending plan.
    #[must_use]
    pub fn all(classes: &ClassSet) -> Vec<Self> {
        let describe = |set: &PartitionSet| Self {
            id: set.id.0,
            class: set.settings.pattern.to_string(),
            filters: set.scope.filters(),
            key_segment: set.key.map(|index| u16::from(index) + 1),
            partitions: set.settings.partitions,
            storage: set.settings.storage,
            state: match set.is_retired {
                _ if classes.is_later(set.id) => PartitionSetState::Pending,
                true => PartitionSetState::Retired,
                false => PartitionSetState::Active,
            },
        };
        let pending = classes.plan().into_iter().flat_map(|plan| plan.new_sets());
        classes.layout().sets().iter().chain(pending).map(describe).collect()
    }
}

/// `GET /classes/topic`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicLocationRequest {
    pub topic: String,
}

/// The class and the partition of a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicLocation {
    pub topic: String,
    pub class: String,
    pub key: String,
    /// The id of its set and its index, as in receipts and cursors.
    pub partition: String,
    /// The number of partitions of the set.
    pub of: u16,
}

impl TopicLocation {
    /// The name of the topic must be valid.
    #[must_use]
    pub fn of(classes: &ClassSet, topic: &str) -> Self {
        let (set, key) = classes.layout().set_of(topic);
        Self {
            topic: topic.to_owned(),
            class: set.settings.pattern.to_string(),
            key: key.to_owned(),
            partition: classes.partition_of(topic).to_string(),
            of: set.settings.partitions,
        }
    }
}
