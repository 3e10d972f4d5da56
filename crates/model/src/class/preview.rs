//! [`Preview`]: decides whether a change of the classes may begin, and explains it to the operator.
//!
//! ```text
//!  Preview ─► EstimateRequest ─► shards and stores ─► NodeEstimate ─► Preview::assess ─► Assessment
//! ```

use super::assessment::{SetSummary, counted, size};
use super::plan::sources;
use super::{
    Amounts, Assessment, Class, ClassError, ClassId, ClassSet, EstimateRequest, Layout, Loss, LossCause,
    Move, NodeEstimate, PartitionId, PartitionSet, Pattern, Plan, PlanId, SetOrigin, Storage,
};
use crate::limits::{ID_PARTITIONS_MAX, SUBSCRIPTIONS_MAX, filters_per_session};
use multibeam_wire::TopicFilter;
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a topic in memory takes beside its messages, roughly.
const TOPIC_BYTES: u64 = 320;

/// With the partitions that splits have added to its filters, a connection may subscribe to this many times
/// the partitions that it could without them. Some of its requests visit all its cursors, which would
/// otherwise hold up the other clients of its shard.
pub const CURSORS_GROWTH_MAX: usize = 16;

/// A change of the classes that has not been proposed yet.
#[derive(Clone, Debug)]
pub struct Preview {
    before: Arc<ClassSet>,
    /// The classes once the change has begun.
    begun: ClassSet,
}

/// What the members have answered to an [`EstimateRequest`].
#[derive(Clone, Debug, Default)]
pub struct ClusterEstimate {
    /// Each node that has answered, with the name by which the operator knows it.
    pub nodes: Vec<(String, NodeEstimate)>,
    /// The names of those that have not.
    pub silent: Vec<String>,
    /// The topic or filter of each consumer group.
    pub groups: Vec<SmolStr>,
}

/// The topics that are in one set before the change and in one after it, which may be the same.
#[derive(Clone, Copy)]
struct Transfer<'a> {
    from: &'a PartitionSet,
    to: &'a PartitionSet,
}

impl Transfer<'_> {
    fn stays(self) -> bool {
        self.from.id == self.to.id
    }

    fn is_emptied(self) -> bool {
        !self.stays() && self.to.origin == SetOrigin::Empty
    }

    fn is_copied(self) -> bool {
        !self.stays() && !self.is_emptied()
    }

    fn retains_less(self) -> bool {
        !self.is_emptied() && self.to.settings.retains_less_than(&self.from.settings)
    }

    fn sum(self, stored: &BTreeMap<(PartitionId, ClassId), Amounts>) -> Amounts {
        let mut sum = Amounts::default();
        let parts = self.from.partitions().filter_map(|partition| stored.get(&(partition, self.to.id)));
        parts.for_each(|amounts| sum.add(*amounts));
        sum
    }
}

impl Preview {
    /// # Errors
    /// Those of [`ClassSet::replaced_by`].
    pub fn new(before: Arc<ClassSet>, classes: Vec<Class>) -> Result<Self, ClassError> {
        Ok(Self { begun: before.replaced_by(classes, &[])?, before })
    }

    /// The classes that the change was worked out for.
    #[must_use]
    pub const fn before(&self) -> &Arc<ClassSet> {
        &self.before
    }

    /// The classes after the change.
    #[must_use]
    pub fn classes(&self) -> &[Class] {
        self.begun.intended()
    }

    /// The plan that the change begins or continues. There is none if no topic moves.
    #[must_use]
    pub fn plan(&self) -> Option<PlanId> {
        self.begun.plan().map(Plan::id)
    }

    /// Whether a set begins empty, so that [`ClusterEstimate::groups`] is needed.
    #[must_use]
    pub fn empties_topics(&self) -> bool {
        self.transfers().any(Transfer::is_emptied)
    }

    /// Whether any topic may keep less after the change, so that an operator has to decide about it.
    #[must_use]
    pub fn may_lose_messages(&self) -> bool {
        self.transfers().any(|transfer| transfer.is_emptied() || transfer.retains_less())
    }

    /// Whether messages are copied to a disk.
    #[must_use]
    pub fn copies_to_disk(&self) -> bool {
        self.transfers().any(|transfer| transfer.is_copied() && transfer.to.settings.storage == Storage::Disk)
    }

    /// The most bytes that a node copies to its disk.
    #[must_use]
    pub fn largest_copy_to_disk(&self, cluster: &ClusterEstimate) -> u64 {
        cluster.nodes.iter().map(|(_, node)| self.copies_on_disk(node)).max().unwrap_or(0)
    }

    fn copies_on_disk(&self, node: &NodeEstimate) -> u64 {
        let to_disk = self.transfers().filter(|it| it.is_copied() && it.to.settings.storage == Storage::Disk);
        let amounts = to_disk.map(|transfer| transfer.sum(&node.estimate.stored));
        amounts.map(|it| it.bytes.saturating_add(it.value_bytes)).fold(0, u64::saturating_add)
    }

    /// What the nodes have to count. `None` if the change concerns nothing that is stored.
    #[must_use]
    pub fn estimate_request(&self) -> Option<EstimateRequest> {
        let concerned = self.transfers().filter(|transfer| !transfer.stays() || transfer.retains_less());
        let sets: BTreeSet<ClassId> = concerned.map(|transfer| transfer.from.id).collect();
        (!sets.is_empty()).then(|| EstimateRequest {
            before: self.before.layout().clone(),
            after: self.after().clone(),
            sets,
            moves_topics: self.plan().is_some(),
            empties_topics: self.empties_topics(),
        })
    }

    /// Judges the change by what the nodes have found. `discard` has the classes that may lose stored data.
    #[must_use]
    pub fn assess(&self, cluster: &ClusterEstimate, discard: &[Pattern]) -> Assessment {
        // All replicas of a partition have the same data, and the one that is furthest counts.
        let mut stored = BTreeMap::<_, Amounts>::new();
        for (key, amounts) in cluster.nodes.iter().flat_map(|(_, node)| &node.estimate.stored) {
            stored.entry(*key).or_default().raise_to(*amounts);
        }
        let copied = self.transfers().filter(|transfer| transfer.is_copied());
        let mut assessment = Assessment {
            moves: copied.map(|transfer| self.describe(transfer, transfer.sum(&stored))).collect(),
            notes: self.notes_on_partitions(),
            ..Assessment::default()
        };
        if !cluster.silent.is_empty() {
            let silent = cluster.silent.join(", ");
            assessment.notes.push(format!("The numbers may be too low, because {silent} did not answer."));
        }
        assessment.notes.extend(self.classes().iter().filter_map(|class| self.note_on_filters(class)));
        // A plan that is running has passed these checks, and its copies already use the capacity.
        if self.before.plan().is_some() {
            return assessment;
        }
        let mut losses = self.losses_of_empty_sets(&stored, cluster);
        losses.extend(self.losses_by_retention(&stored, cluster));
        for pattern in discard.iter().filter(|it| losses.iter().all(|(loss, _)| loss.class != it.as_str())) {
            assessment.notes.push(format!("--discard '{pattern}' is not needed for what is stored now."));
        }
        for (loss, advice) in losses {
            if discard.iter().any(|pattern| pattern.as_str() == loss.class) {
                assessment.losses.push(loss);
            } else {
                let class = &loss.class;
                assessment.refusals.push(format!("{loss}; {advice}, or allow that with --discard '{class}'"));
            }
        }
        assessment.refusals.extend(cluster.nodes.iter().flat_map(|(name, node)| self.shortages(name, node)));
        assessment
    }

    fn after(&self) -> &Layout {
        self.begun.plan().map_or(self.begun.layout(), Plan::layout)
    }

    fn transfers(&self) -> impl Iterator<Item = Transfer<'_>> {
        let before = self.before.layout();
        self.after().sets().iter().flat_map(move |to| {
            let ids: BTreeSet<ClassId> = match to.origin {
                _ if before.set(to.id).is_some() => [to.id].into(),
                SetOrigin::Split { parent, .. } => [parent].into(),
                SetOrigin::Empty => sources(before, to).map(|partition| partition.class).collect(),
            };
            ids.into_iter().filter_map(move |id| Some(Transfer { from: before.set(id)?, to }))
        })
    }

    fn describe(&self, transfer: Transfer<'_>, stored: Amounts) -> Move {
        let Transfer { from, to } = transfer;
        let parents = match &to.origin {
            SetOrigin::Split { indexes, .. } => indexes.len() as u16,
            SetOrigin::Empty => from.settings.partitions,
        };
        let mut order = match to.key {
            _ if to.settings.partitions == parents => {
                "These topics keep their order among each other.".into()
            }
            Some(at) => format!("Topics stay in one order only if they have the same {}.", key_name(to, at)),
            None => "Each topic keeps its own order, but different topics are not ordered.".to_owned(),
        };
        let leaves_others = self.transfers().any(|other| other.from.id == from.id && other.to.id != to.id);
        if leaves_others {
            order +=
                &format!(" They are no longer ordered with the other topics of {}.", from.settings.pattern);
        }
        let place = |set: &PartitionSet, partitions| SetSummary {
            class: set.settings.pattern.to_string(),
            partitions,
            storage: set.settings.storage,
        };
        Move {
            filters: to.scope.filters(),
            from: place(from, parents),
            to: place(to, to.settings.partitions),
            stored,
            order,
            separates_topics: leaves_others || to.settings.partitions != parents,
        }
    }

    /// Says where the partitions will differ from what the classes state.
    fn notes_on_partitions(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for set in self.after().sets() {
            let Some(class) = self.classes().iter().find(|it| it.pattern == set.settings.pattern) else {
                continue;
            };
            let pattern = &class.pattern;
            let partitions = counted(set.settings.partitions.into(), "partition");
            let present = self.before.layout().set(set.id);
            let is_stated_anew = !self
                .before
                .configured()
                .iter()
                .any(|earlier| (&earlier.pattern, earlier.partitions) == (pattern, class.partitions));
            if set.is_retired && present.is_some_and(|present| present.settings.pattern != *pattern) {
                let place = if set.settings.storage == class.storage { "" } else { " on disk" };
                notes.push(format!(
                    "The topics {} get the settings of {pattern}, but stay in their {partitions}{place}, \
                     because partitions never merge.",
                    set.scope
                ));
            } else if !set.is_retired && set.settings.partitions > class.partitions && is_stated_anew {
                notes.push(format!(
                    "Class {pattern} has {partitions} instead of {}, because partitions never merge, and \
                     each one splits into the same number.",
                    class.partitions
                ));
            }
        }
        notes
    }

    /// Says which limits a client meets with filters that cover all partitions of a class. `None` if the
    /// class gets no new partitions, or has too few for that to matter.
    fn note_on_filters(&self, class: &Class) -> Option<String> {
        let sets = || self.after().sets().iter().filter(|set| set.settings.pattern == class.pattern);
        let set = sets().find(|set| self.before.layout().set(set.id).is_none())?;
        let partitions: usize = sets().map(|set| usize::from(set.settings.partitions)).sum();
        if partitions <= CURSORS_GROWTH_MAX {
            return None;
        }
        let in_place_of_key =
            set.key.map_or(String::new(), |at| format!(" in place of {}", key_name(set, at)));
        let growth = if set.origin == SetOrigin::Empty { 1 } else { CURSORS_GROWTH_MAX };
        let mut note = format!(
            "A filter with a wildcard{in_place_of_key} will read all {partitions} partitions of {}. A \
             persistent MQTT session can hold about {} of this kind with QoS 1 or 2, and any connection \
             about {}.",
            set.settings.pattern,
            counted(filters_per_session(partitions) as u64, "filter"),
            growth * SUBSCRIPTIONS_MAX / partitions,
        );
        if partitions > ID_PARTITIONS_MAX {
            note += &format!(
                " A stream of server-sent events resumes exactly only up to about {ID_PARTITIONS_MAX} \
                 partitions. With such a filter, it may get gaps and repeated messages."
            );
        }
        Some(note)
    }

    /// The losses of the sets that begin empty, each with advice on how to avoid it.
    fn losses_of_empty_sets(
        &self,
        stored: &BTreeMap<(PartitionId, ClassId), Amounts>,
        cluster: &ClusterEstimate,
    ) -> Vec<(Loss, String)> {
        let emptied: Vec<Transfer<'_>> = self.transfers().filter(|transfer| transfer.is_emptied()).collect();
        let loss_of = |transfers: &[Transfer<'_>]| {
            let set = transfers[0].to;
            let mut lost = Amounts::default();
            transfers.iter().for_each(|transfer| lost.add(transfer.sum(stored)));
            let sessions = cluster.nodes.iter().filter_map(|(_, node)| node.estimate.sessions.get(&set.id));
            // The name of a group's topic may come from another node.
            let reads_set = |text: &&SmolStr| {
                TopicFilter::check(text).is_ok()
                    && self.after().ranges_of_filter(text).any(|(other, _)| other.id == set.id)
            };
            let (cause, advice) = cause_of_emptying(transfers);
            let loss = Loss {
                class: set.settings.pattern.to_string(),
                cause,
                messages: lost.messages,
                values: lost.values,
                sessions: sessions.copied().fold(0, u64::saturating_add),
                groups: cluster.groups.iter().filter(reads_set).count() as u64,
            };
            (lost.messages > 0 || lost.values > 0).then_some((loss, advice))
        };
        emptied.chunk_by(|one, other| one.to.id == other.to.id).filter_map(loss_of).collect()
    }

    /// The losses by a lower retention, each under the class that the operator has changed, added or removed.
    fn losses_by_retention(
        &self,
        stored: &BTreeMap<(PartitionId, ClassId), Amounts>,
        cluster: &ClusterEstimate,
    ) -> Vec<(Loss, String)> {
        let mut excess_by_class = BTreeMap::<&Pattern, u64>::new();
        for transfer in self.transfers().filter(|transfer| transfer.retains_less()) {
            let [from, to] = [transfer.from, transfer.to].map(|set| &set.settings.pattern);
            let is_removed = !self.classes().iter().any(|class| class.pattern.is_equivalent(from));
            let excess = transfer.sum(stored).excess_messages;
            // No seal checks this loss later, so a node that has not answered counts as having messages.
            if excess > 0 || !cluster.silent.is_empty() {
                let sum = excess_by_class.entry(if is_removed { from } else { to }).or_default();
                *sum = sum.saturating_add(excess);
            }
        }
        let loss_of = |(pattern, messages): (&Pattern, u64)| {
            let cause = LossCause::LowerRetention;
            let loss =
                Loss { class: pattern.to_string(), cause, messages, values: 0, sessions: 0, groups: 0 };
            let advice = if cluster.silent.is_empty() {
                "keep the present limits of its topics"
            } else {
                "there may be more on the nodes that did not answer, so try again"
            };
            (loss, advice.to_owned())
        };
        excess_by_class.into_iter().map(loss_of).collect()
    }

    /// Why the copies or the new parts of subscriptions do not fit on a node.
    fn shortages(&self, name: &str, node: &NodeEstimate) -> Vec<String> {
        let mut copies_in_memory: u64 = 0;
        let copies_on_disk = self.copies_on_disk(node);
        for transfer in self.transfers().filter(|transfer| transfer.is_copied()) {
            let Amounts { topics, bytes, value_bytes, .. } = transfer.sum(&node.estimate.stored);
            // Last values are in memory with either storage.
            copies_in_memory = copies_in_memory.saturating_add(value_bytes);
            if transfer.to.settings.storage == Storage::Memory {
                let logs = topics.saturating_mul(TOPIC_BYTES);
                copies_in_memory = copies_in_memory.saturating_add(bytes).saturating_add(logs);
            }
        }
        let mut shortages = Vec::new();
        let subscriptions = node.estimate.subscription_bytes;
        if copies_in_memory.saturating_add(subscriptions) > node.free_memory_bytes {
            shortages.push(format!(
                "{name} needs {} of memory for the copies and {} for the new parts of subscriptions, but \
                 only {} of limits.users_bytes_max is available; raise that setting, move fewer topics at a \
                 time, or choose fewer partitions",
                size(copies_in_memory),
                size(subscriptions),
                size(node.free_memory_bytes),
            ));
        }
        if let Some(free_bytes) = node.free_disk_bytes.filter(|free_bytes| copies_on_disk > *free_bytes) {
            shortages.push(format!(
                "{name} needs {} of disk space for the copies, but only {} more fit on its volume; \
                 enlarge the volume, or move fewer topics at a time",
                size(copies_on_disk),
                size(free_bytes),
            ));
        }
        shortages
    }
}

/// The key of a set as its pattern names it, such as `{id}`. A set that has the key of its parent may have no
/// name for it.
fn key_name(set: &PartitionSet, at: u8) -> String {
    match set.settings.pattern.as_str().split('.').nth(at.into()) {
        Some(segment) if segment.starts_with('{') => segment.to_owned(),
        _ => format!("segment {}", usize::from(at) + 1),
    }
}

/// Why a set begins empty, and how the operator can avoid that. `transfers` are all that lead to the set.
fn cause_of_emptying(transfers: &[Transfer<'_>]) -> (LossCause, String) {
    let to = transfers[0].to;
    let leaves_disk = |Transfer { from, to }: &Transfer<'_>| {
        (transfers.len() == 1 || from.settings.pattern == to.settings.pattern)
            && (from.settings.storage, to.settings.storage) == (Storage::Disk, Storage::Memory)
    };
    if transfers.iter().any(leaves_disk) {
        return (LossCause::LeavesDisk, "keep storage = \"disk\"".to_owned());
    }
    let is_narrower = |set: &&PartitionSet| {
        let [own, new] = [*set, to].map(|set| set.settings.pattern.scope());
        new.covers(own) && !own.covers(new)
    };
    let advice = match transfers.iter().map(|transfer| transfer.from).find(is_narrower) {
        _ if to.settings.on_connect => "set on_connect only for topics that are in one partition".to_owned(),
        Some(narrower) => format!("list the class {} before it, omit its key", narrower.settings.pattern),
        None => "keep the key that its topics have now, omit the key".to_owned(),
    };
    (LossCause::Merge, advice)
}

#[cfg(test)]
mod tests;
