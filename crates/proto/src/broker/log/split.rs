//! [`Split`]: what a change of the classes leaves behind in the topic logs of a shard.
//!
//! While a plan is pending, a topic that moves has a log in its parent and one in its child, possibly on the
//! same shard. Its name alone finds the parent's log before the switch, and the child's from then on.
//!
//! A log has *departed* if its partition no longer has its topic: because the topic has moved, or because the
//! plan of that partition was dropped. There may be a million of them, so a scan removes them over several
//! turns. Until then, pages and snapshots treat the log of a moved topic as if it were gone. Its messages are
//! no loss for the parent, because the child has them (G2).

use super::Logs;
use super::idle::Kept;
use super::topic_log::{Arrival, Source, TopicLog};
use crate::broker::base::LogSlot;
use crate::class::{ClassId, ClassSet, PartitionId, PartitionSet, Residence};
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use tracing::debug;

/// The slots that the scan visits in one turn.
const SCANNED_MAX: LogSlot = 512;

/// The evicted messages of a filter whose positions are remembered. A subscriber that is further behind
/// relies on pages alone, like any slow one.
const REMEMBERED_MAX: usize = 64;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Split {
    /// The partitions of this set and of later ones are the children of the pending plan.
    first_pending: ClassId,
    /// The slots below this one have not been checked since the last change of the classes.
    unchecked: LogSlot,
    /// The departed logs that the scan has left, because they are still in use.
    in_use: BTreeSet<LogSlot>,
    /// Whether there may be departed logs. Otherwise no lookup has to ask the classes.
    has_departed: bool,
    /// The last seal of each partition that has been split.
    seals: BTreeMap<PartitionId, Position>,
    /// From a switch until all subscriptions are migrated: for the last messages that it has evicted from the
    /// log of a filter, the range from the message before each to that one.
    evicted: Option<BTreeMap<LogSlot, Vec<Range<Position>>>>,
}

impl Split {
    pub(super) fn new(classes: &ClassSet) -> Self {
        let seals = classes.switches_since(0).flat_map(|switch| &switch.seals);
        Self {
            first_pending: classes.plan().map_or(ClassId(u16::MAX), |plan| plan.id().0),
            unchecked: 0,
            in_use: BTreeSet::new(),
            has_departed: false,
            seals: seals.map(|(id, seal)| (*id, *seal)).collect(),
            evicted: None,
        }
    }

    /// Whether [`Logs::remove_departed`] has work to do.
    pub(super) fn has_work(&self) -> bool {
        self.has_departed && (self.unchecked > 0 || self.in_use.is_empty())
    }

    pub(super) fn handle_removal(&mut self, slot: LogSlot) {
        self.in_use.remove(&slot);
        if let Some(evicted) = &mut self.evicted {
            evicted.remove(&slot);
        }
    }

    /// Whether a partition that this shard knows is a child in the pending plan.
    #[inline]
    pub(super) fn is_pending(&self, partition: PartitionId) -> bool {
        partition.class >= self.first_pending
    }
}

impl Logs {
    /// Applies any change of the classes. What has departed is removed in the following turns, except for the
    /// logs with subscribers or readers, which go when they are released.
    pub(crate) fn set_classes(&mut self, classes: Arc<ClassSet>) {
        let before = std::mem::replace(&mut self.classes, Arc::clone(&classes));
        debug!(
            version = classes.version(),
            has_plan = classes.plan().is_some(),
            "changing the classes of the topic logs"
        );
        let evicted = self.split.evicted.take();
        self.split =
            Split { unchecked: self.table.end(), has_departed: true, evicted, ..Split::new(&classes) };
        self.values.set_classes(&classes);
        self.ages.remove_unknown(&classes);
        if classes.version() != before.version() {
            self.loan.handle_switch(self.ages.now());
            let parents = classes.switches_since(before.version()).flat_map(|switch| switch.seals.keys());
            let sets: BTreeSet<ClassId> = parents.map(|parent| parent.class).collect();
            let is_added = |set: &&PartitionSet| {
                classes.switches_since(before.version()).any(|switch| switch.added.contains(&set.id))
            };
            let added: Vec<_> = classes.layout().sets().iter().filter(is_added).collect();
            self.split.evicted.get_or_insert_default();
            sets.into_iter().for_each(|set| self.evict_sealed_from_filters(set, &added));
        }
    }

    /// Evicts the messages up to the seal from the logs of filters in a set of parents, because subscribers
    /// would get those of moved topics from the children again. These logs are caches, so a subscriber that
    /// is behind reads pages, which have only the topics that stay. A filter that matches nothing in the
    /// `added` sets keeps its messages.
    ///
    /// No subscriber may get another message first, so this is not spread over turns. It only visits the logs
    /// that have messages, which the budget for caches limits.
    fn evict_sealed_from_filters(&mut self, set: ClassId, added: &[&PartitionSet]) {
        for slot in self.pools.caches_of(set) {
            let log = &self[slot];
            if let Some(&seal) = self.split.seals.get(&log.partition)
                && log.filter
                && added.iter().any(|set| set.scope.overlaps_filter(&log.text))
            {
                self.evict_up_to(slot, seal);
            }
        }
    }

    /// Evicts messages from the log of a filter, and remembers where the last ones were.
    #[cold]
    fn evict_up_to(&mut self, slot: LogSlot, to: Position) {
        let log = self.table.at(slot).expect("the slot has a topic log");
        if let Some(evicted) = self.split.evicted.as_mut().filter(|_| !log.subscribers.is_empty()) {
            let range = |index| Some(log.position(log.prev(index)?)..log.position(log.offset(index)?));
            let indexes = log.next_index() - log.len() as u64..log.index_after(to);
            let ranges = evicted.entry(slot).or_default();
            ranges.splice(..0, indexes.rev().take(REMEMBERED_MAX).filter_map(range));
            ranges.truncate(REMEMBERED_MAX);
        }
        let is_due = |log: &TopicLog| log.first().is_some_and(|first| log.position(first.offset) <= to);
        self.change(slot, |log, _| {
            log.evict_while(is_due);
            log.tidy();
        });
    }

    /// The position of the message that follows a cursor in the log of a filter, if a switch has evicted it.
    pub(crate) fn evicted_after(&self, slot: LogSlot, cursor: Position) -> Option<Position> {
        let ranges = self.split.evicted.as_ref()?.get(&slot)?;
        ranges.iter().find(|range| range.contains(&cursor)).map(|range| range.end)
    }

    /// Called when no subscription needs [`Logs::evicted_after`] any more.
    pub(crate) fn forget_evicted(&mut self) {
        self.split.evicted = None;
    }

    /// As [`Logs::evict_sealed_from_filters`], for a message that has just been appended to the log of a
    /// filter. It may have been on its way from a shard or node that had not switched yet.
    #[inline]
    pub(super) fn evict_if_moved(&mut self, slot: LogSlot, arrival: &Arrival<'_>) {
        let log = &self[slot];
        if log.source != Source::Replica
            && self.split.seals.get(&log.partition).is_some_and(|seal| arrival.position <= *seal)
            && self.classes.residence(&arrival.entry.topic, log.partition) == Residence::Moved
        {
            self.evict_up_to(slot, arrival.position);
        }
    }

    /// Checks a new log, which a request from before the last switch may have opened in the former partition
    /// of its topic. A publish that found it by its name would go there.
    pub(super) fn note_if_departed(&mut self, slot: LogSlot) {
        let log = &self[slot];
        if self.classes.version() > 0 && !log.filter && !self.classes.belongs_to(&log.text, log.partition) {
            self.split.has_departed = true;
            self.split.in_use.insert(slot);
        }
    }

    /// Whether the name of a topic stands for this log, and not for one in a pending or former partition.
    #[inline]
    pub(crate) fn is_present(&self, topic: &TopicLog) -> bool {
        !self.split.is_pending(topic.partition) && !self.has_departed(topic)
    }

    /// Whether this is the log of a topic that its partition no longer has.
    #[inline]
    pub(super) fn has_departed(&self, log: &TopicLog) -> bool {
        self.split.has_departed && !log.filter && !self.classes.belongs_to(&log.text, log.partition)
    }

    /// Whether this is the log of a topic whose messages a child has taken over.
    #[inline]
    pub(super) fn has_moved(&self, log: &TopicLog) -> bool {
        self.has_departed(log) && self.classes.residence(&log.text, log.partition) == Residence::Moved
    }

    /// Whether no reader of its partition has to be told of the messages of a log when that is removed.
    pub(super) fn leaves_no_loss(&self, log: &TopicLog) -> bool {
        self.has_moved(log) || (self.has_departed(log) && !self.classes.has_replicas(log.partition))
    }

    /// A number that changes whenever a budget evicts messages or a topic.
    pub(crate) const fn budget_evictions(&self) -> u64 {
        self.evictions.by_budget + self.evictions.topics
    }

    /// For each topic of a parent whose last message up to `to` is known: the offset of that message, and the
    /// offset up to which the topic has lost messages that had not expired. The result is sorted.
    ///
    /// That message may be evicted. A child that forgot such a topic would give its subscribers a gap that
    /// the parent does not.
    pub(crate) fn heads_up_to(&self, parent: PartitionId, to: Offset) -> Vec<(Offset, Offset)> {
        let head_of = |log: &TopicLog| {
            let start = log.first_prev();
            let head = if log.first().is_some_and(|first| first.offset <= to) {
                log.offset(log.index_after(log.position(to)) - 1)
            } else {
                (start > log.lost() && start.offset <= to).then_some(start.offset)
            };
            Some((head?, start.offset.min(log.overflow_to())))
        };
        let logs = self.stored_logs(parent).map(|slot| &self[slot]);
        let mut heads: Vec<_> = logs.filter(|log| !log.filter).filter_map(head_of).collect();
        heads.sort_unstable();
        heads
    }

    /// Evicts the messages of a pending child's log up to an offset, because its parent has done so.
    pub(crate) fn follow_eviction(&mut self, slot: LogSlot, to: Offset) {
        let is_evicted = |log: &TopicLog| log.first().is_some_and(|first| first.offset <= to);
        if is_evicted(&self[slot]) {
            self.change(slot, |log, _| {
                log.evict_while(is_evicted);
                log.tidy();
            });
        }
    }

    /// Continues the scan for departed logs. Once all of them are gone, it also drops the indexes of the
    /// partitions that no longer exist.
    pub(super) fn remove_departed(&mut self) {
        if !self.split.has_work() {
            return;
        }
        let end = self.split.unchecked;
        self.split.unchecked = end.saturating_sub(SCANNED_MAX);
        for slot in self.split.unchecked..end {
            let Some(log) = self.at(slot).filter(|log| self.has_departed(log)) else { continue };
            if matches!(log.kept, Kept::Idle(_)) && log.is_idle() {
                self.evict_topic(slot);
            } else {
                self.split.in_use.insert(slot);
            }
        }
        if self.split.unchecked == 0 && self.split.in_use.is_empty() {
            debug!("all topic logs follow the present classes");
            self.split.has_departed = false;
            // The logs of filters go with their subscribers. The next change removes what they leave here.
            self.partitions.retain(|id, logs| {
                let has_logs =
                    !logs.stored.is_empty() || !logs.proxied.is_empty() || self.outdated.has_logs(*id);
                has_logs || self.classes.has_replicas(*id)
            });
        }
    }
}
