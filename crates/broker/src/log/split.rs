//! [`Split`]: what a change of the classes leaves behind in the topic logs of a shard.
//!
//! While a plan is pending, a topic that moves has a log in its parent and one in its child, possibly on the
//! same shard. Its name alone finds the parent's log before the switch, and the child's from then on.
//!
//! A log has departed if its partition no longer has its topic: because the topic has moved, or because the
//! plan of that partition was dropped. There may be a million of them, so a scan removes them over several
//! turns. Until then, pages and snapshots treat the log of a moved topic as if it were gone. Its messages are
//! no loss for the parent, because the child has them (G2).

use super::Logs;
use super::idle::Kept;
use super::loan::REPAID_AFTER;
use super::removals::Removals;
use super::topic_log::{Arrival, Source, TopicLog};
use multibeam_model::class::{ClassId, ClassSet, PartitionId, PartitionSet, Residence};
use multibeam_model::ids::LogSlot;
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use tracing::debug;

/// The slots that the scan visits in one turn.
const SCANNED_MAX: LogSlot = 512;

/// The scan also ends its turn once it has evicted this many messages of filters.
const EVICTED_MAX: usize = 16 << 10;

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
    /// From a switch until all subscriptions are migrated: for each message that it has evicted from the log
    /// of a filter with subscribers, the range from the message before it to that one. The ranges are sorted,
    /// and take less memory than the messages did.
    evicted: Option<BTreeMap<LogSlot, Vec<Range<Position>>>>,
    switched: Switched,
}

/// The partition sets of the switches after which the scan has not visited all logs yet.
#[derive(Debug, Default)]
struct Switched {
    parents: BTreeSet<ClassId>,
    added: Vec<PartitionSet>,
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
            switched: Switched::default(),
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
    pub fn set_classes(&mut self, classes: Arc<ClassSet>) {
        let before = std::mem::replace(&mut self.classes, Arc::clone(&classes));
        debug!(
            version = classes.version(),
            has_plan = classes.plan().is_some(),
            "changing the classes of the topic logs"
        );
        let evicted = self.split.evicted.take();
        let switched = std::mem::take(&mut self.split.switched);
        let unchecked = self.table.end();
        self.split = Split { unchecked, has_departed: true, evicted, switched, ..Split::new(&classes) };
        let plan_of = |classes: &ClassSet| classes.plan().map(|plan| plan.id());
        if plan_of(&classes) != plan_of(&before) {
            self.removals = Removals::default();
            self.delay_review(self.ages.now() + REPAID_AFTER);
        }
        self.values.set_classes(&classes);
        self.ages.remove_unknown(&classes);
        if classes.version() != before.version() {
            self.loan.handle_switch(self.ages.now());
            self.begin_temporary_limit();
            let parents = classes.switches_since(before.version()).flat_map(|switch| switch.seals.keys());
            self.split.switched.parents.extend(parents.map(|parent| parent.class));
            let is_added = |set: &&PartitionSet| {
                classes.switches_since(before.version()).any(|switch| switch.added.contains(&set.id))
            };
            self.split.switched.added.extend(classes.layout().sets().iter().filter(is_added).cloned());
            self.split.evicted.get_or_insert_default();
        }
    }

    /// Evicts the messages up to the seal if this is the log of a filter in a parent, because subscribers
    /// would get those of moved topics from the children again. Returns their number. These logs are caches,
    /// so a subscriber that is behind reads pages, which have only the topics that stay. A filter that
    /// matches nothing in the added sets keeps its messages.
    ///
    /// There may be a million filters, so the scan does this over several turns. A cursor that starts earlier
    /// has to call it for its log. That includes every cursor that is migrated.
    #[inline]
    pub(crate) fn evict_sealed(&mut self, slot: LogSlot) -> usize {
        let Switched { parents, added } = &self.split.switched;
        if !parents.is_empty()
            && let Some(log) =
                self.at(slot).filter(|log| log.filter && parents.contains(&log.partition.class))
            && let Some(&seal) = self.split.seals.get(&log.partition)
            && log.first().is_some_and(|first| log.position(first.offset) <= seal)
            && added.iter().any(|set| set.scope.overlaps_filter(&log.text))
        {
            self.evict_up_to(slot, seal)
        } else {
            0
        }
    }

    /// Evicts messages from the log of a filter, and remembers where they were. Returns their number.
    #[cold]
    fn evict_up_to(&mut self, slot: LogSlot, to: Position) -> usize {
        let log = self.table.at(slot).expect("the slot has a topic log");
        if let Some(evicted) = self.split.evicted.as_mut().filter(|_| !log.subscribers.is_empty()) {
            let range = |index| Some(log.position(log.prev(index)?)..log.position(log.offset(index)?));
            let indexes = log.next_index() - log.len() as u64..log.index_after(to);
            evicted.entry(slot).or_default().extend(indexes.filter_map(range));
        }
        let is_due = |log: &TopicLog| log.first().is_some_and(|first| log.position(first.offset) <= to);
        self.change(slot, |log, _| {
            let evicted = log.evict_while(is_due);
            log.tidy();
            evicted
        })
    }

    /// The position of the message that follows a cursor in the log of a filter, if a switch has evicted it.
    pub(crate) fn evicted_after(&self, slot: LogSlot, cursor: Position) -> Option<Position> {
        let ranges = self.split.evicted.as_ref()?.get(&slot)?;
        let range = ranges.get(ranges.partition_point(|range| range.end <= cursor))?;
        range.contains(&cursor).then_some(range.end)
    }

    /// Called when no subscription needs [`Logs::evicted_after`] any more.
    pub(crate) fn forget_evicted(&mut self) {
        self.split.evicted = None;
    }

    /// As [`Logs::evict_sealed`], for a message that has just been appended to the log of a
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

    /// Continues the scan for departed logs, and for filters with messages from before a switch. Once all
    /// departed logs are gone, it also drops the indexes of the partitions that no longer exist.
    pub(super) fn remove_departed(&mut self) {
        if !self.split.has_work() {
            return;
        }
        let last = self.split.unchecked.saturating_sub(SCANNED_MAX);
        let mut evicted = 0;
        while self.split.unchecked > last && evicted < EVICTED_MAX {
            self.split.unchecked -= 1;
            let slot = self.split.unchecked;
            evicted += self.evict_sealed(slot);
            let Some(log) = self.at(slot).filter(|log| self.has_departed(log)) else { continue };
            if matches!(log.kept, Kept::Idle(_)) && log.is_idle() {
                self.evict_topic(slot);
            } else {
                self.split.in_use.insert(slot);
            }
        }
        if self.split.unchecked == 0 {
            self.split.switched = Switched::default();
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
