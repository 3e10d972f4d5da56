//! [`Logs`]: the topic logs of a shard, with the indexes for filters, last values, retention, and the memory budget.
//!
//! A log is found by its name or its slot. This module knows nothing about replication, so callers pass in a partition's end.

mod ages;
pub(crate) mod blocks;
pub(crate) mod budgets;
pub(crate) mod chunks;
mod copy_times;
mod eviction;
mod filters;
pub(crate) mod frames;
pub(crate) mod idle;
mod limits;
pub(crate) mod losses;
mod marks;
pub(crate) mod matching;
mod memory;
mod outdated;
pub(crate) mod pages;
mod retention;
pub(crate) mod seek;
mod segment;
pub(crate) mod topic_log;
pub(crate) mod values;

pub use pages::{Page, PageRequest};
pub use topic_log::{TopicLogName, TopicLogState};

use crate::broker::base::LogSlot;
use crate::broker::base::columns::Table;
use crate::broker::base::config::ShardConfig;
use crate::broker::base::entry::Entry;
use crate::broker::base::slot_index::SlotIndex;
use crate::broker::base::wake::Wake;
use crate::class::{ClassId, ClassSet, LaneId, PartitionId};
use crate::ids::{ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use ages::Ages;
use budgets::StoredBytes;
use copy_times::CopyTimes;
use filters::FilterIndex;
use losses::LossTracker;
use memory::{Item, Pools};
use multibeam_random::mix;
use multibeam_wire::{ChannelId, Generation, Offset, Position};
use outdated::OutdatedLogs;
use pages::TopicIndex;
use smol_str::SmolStr;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use topic_log::{Source, TopicLog};
use values::Values;

/// See the module's documentation. Indexing panics if the slot has no log.
#[derive(Debug)]
pub(crate) struct Logs {
    names: SlotIndex,
    /// The topic log that was found last, cached because each publish looks up its topic several times.
    recent: Cell<LogSlot>,
    /// Key of the hash, secret because clients choose the names.
    secret: u64,
    table: Table<TopicLog>,
    /// The partitions whose home is this shard.
    partitions: BTreeMap<PartitionId, PartitionLogs>,
    outdated: OutdatedLogs,
    classes: Arc<ClassSet>,
    /// The filters in partitions whose home is this shard.
    filters: FilterIndex,
    /// The losses of the filters that have needed it for their pages, by the slots of their logs.
    trackers: BTreeMap<LogSlot, LossTracker>,
    trackers_opened: u64,
    /// Buffer for the filters that match a topic.
    matching: Vec<LogSlot>,
    pub(crate) values: Values,
    /// The memory of messages.
    pools: Pools,
    /// The present limits, including what the shard has borrowed.
    pub(crate) budgets: StoredBytes,
    /// What it could still borrow beyond those.
    pub(crate) borrowable: StoredBytes,
    /// As in [`crate::ShardConfig`].
    cache_messages_max: usize,
    /// Logs with messages that will expire, ordered by the tick of their next expiry.
    expiry: BTreeSet<(u32, LogSlot)>,
    /// Number of stored messages.
    messages: usize,
    /// Large logs that were removed and wait for [`Logs::free_removed`].
    removed: Vec<TopicLog>,
    /// The memory of the idle topic logs of this home shard, without their messages.
    idle: Pools,
    /// What was added to that since the start, other than for caches.
    idle_bytes_added: usize,
    last_copy_finished_at: Time,
    ages: Ages,
    /// The memory of the logs that other nodes follow, without their messages.
    bytes_for_nodes: usize,
    evictions: Evictions,
    /// Set while logs may exist of topics that a change of the classes has moved to other partitions. They are not found by name.
    has_moved_topics: bool,
}

/// The logs of one partition on its home shard.
#[derive(Debug, Default)]
struct PartitionLogs {
    /// Logs of this node's replica, except for the outdated ones.
    stored: BTreeSet<LogSlot>,
    /// The logs of filters among them.
    filters: BTreeSet<LogSlot>,
    /// Logs that follow those of another node.
    proxied: BTreeSet<LogSlot>,
    /// Highest head of all evicted topics. Up to here, the history of a topic without a log is uncertain.
    evicted_to: Position,
    topics: TopicIndex,
    copy_times: CopyTimes,
}

/// Messages evicted by age and by the memory budget. Evictions by the limits of a topic are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Evictions {
    pub(crate) by_age: u64,
    pub(crate) by_budget: u64,
    /// The parts of `by_budget` and `with_topics` that were still young.
    pub(crate) young_by_budget: u64,
    pub(crate) young_with_topics: u64,
    /// Idle topics that were evicted as a whole.
    pub(crate) topics: u64,
    /// The messages that those had.
    pub(crate) with_topics: u64,
    /// Logs that have lost their marks, because too much was owed.
    pub(crate) marks: u64,
}

/// The memory of smaller logs is freed when they are removed, that of others by [`Logs::free_removed`].
const FREED_LATER_BYTES: usize = 64 << 10;

impl Index<LogSlot> for Logs {
    type Output = TopicLog;

    #[inline]
    #[track_caller]
    fn index(&self, slot: LogSlot) -> &TopicLog {
        self.table.at(slot).expect("the slot has a topic log")
    }
}

impl IndexMut<LogSlot> for Logs {
    #[inline]
    #[track_caller]
    fn index_mut(&mut self, slot: LogSlot) -> &mut TopicLog {
        self.table.at_mut(slot).expect("the slot has a topic log")
    }
}

impl Logs {
    pub(crate) fn new(secret: u64, config: &ShardConfig) -> Self {
        Self {
            names: SlotIndex::default(),
            recent: Cell::new(0),
            secret,
            table: Table::default(),
            partitions: BTreeMap::new(),
            outdated: OutdatedLogs::default(),
            filters: FilterIndex::new(secret),
            trackers: BTreeMap::new(),
            trackers_opened: 0,
            matching: Vec::new(),
            values: Values::default(),
            pools: Pools::default(),
            budgets: StoredBytes::part_of(config),
            borrowable: StoredBytes::default(),
            cache_messages_max: config.cache_messages_max,
            expiry: BTreeSet::new(),
            messages: 0,
            removed: Vec::new(),
            idle: Pools::default(),
            idle_bytes_added: 0,
            last_copy_finished_at: Time(0),
            ages: Ages::default(),
            bytes_for_nodes: 0,
            evictions: Evictions::default(),
            has_moved_topics: false,
            classes: Arc::clone(&config.classes),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// An upper bound (exclusive) for the slots of topic logs.
    pub(crate) fn end(&self) -> LogSlot {
        self.table.end()
    }

    fn find(&self, text: &str, filter: Option<LaneId>, is_proxied: bool) -> Option<LogSlot> {
        let same = |slot: &LogSlot| {
            self.table.at(*slot).is_some_and(|topic_log| {
                topic_log.text.as_str() == text
                    && topic_log.filter == filter.is_some()
                    && topic_log.is_proxied() == is_proxied
                    && filter.map_or_else(|| !self.has_moved(topic_log), |at| at == topic_log.lane_id())
            })
        };
        if same(&self.recent.get()) {
            return Some(self.recent.get());
        }
        let found = self.names.find(name_hash(self.secret, text, filter, is_proxied), same);
        self.recent.set(found.unwrap_or_default());
        found
    }

    #[inline]
    fn has_moved(&self, topic: &TopicLog) -> bool {
        self.has_moved_topics && self.classes.partition_of(&topic.text) != topic.partition
    }

    /// Slot of the topic log that was found last.
    pub(crate) fn recent(&self) -> LogSlot {
        self.recent.get()
    }

    /// Hints that the next lookup is probably for the log in `slot`.
    pub(crate) fn hint_next(&self, slot: LogSlot) {
        self.recent.set(slot);
    }

    /// The log of a topic, unless it is outdated.
    pub(crate) fn find_topic(&self, topic: &str) -> Option<LogSlot> {
        self.find(topic, None, false).filter(|slot| !self.is_outdated(*slot))
    }

    /// As [`Logs::find_topic`], but faster if the same log was found last.
    #[inline]
    pub(crate) fn find_known(&self, topic: &SmolStr) -> Option<LogSlot> {
        let is_wanted =
            |log: &TopicLog| log.text == *topic && !log.filter && !log.is_proxied() && !self.has_moved(log);
        let recent = self.recent.get();
        if self.at(recent).is_some_and(is_wanted) && !self.is_outdated(recent) {
            Some(recent)
        } else {
            self.find_topic(topic)
        }
    }

    /// The log with this name, even if it is outdated.
    pub(crate) fn find_name(&self, name: &TopicLogName) -> Option<LogSlot> {
        self.find(&name.text, name.key(), false)
    }

    /// As [`Logs::find_name`], for a log of this home shard that follows one of another node.
    pub(crate) fn find_proxied(&self, name: &TopicLogName) -> Option<LogSlot> {
        self.find(&name.text, name.key(), true)
    }

    pub(crate) fn id(&self, slot: LogSlot) -> TopicLogId {
        TopicLogId { slot, generation: self.table.used(slot).unwrap_or_default() }
    }

    pub(crate) fn at(&self, slot: LogSlot) -> Option<&TopicLog> {
        self.table.at(slot)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &TopicLog> {
        self.table.iter().map(|(.., log)| log)
    }

    pub(crate) fn prefetch(&self, slot: LogSlot) {
        self.table.prefetch(slot);
    }

    /// Prefetches the log that most likely belongs to `topic`.
    pub(crate) fn prefetch_topic(&self, topic: &str) {
        if let Some(slot) = self.names.find(name_hash(self.secret, topic, None, false), |_| true) {
            self.prefetch(slot);
        }
    }

    /// The slot of a topic log; `None` if it was removed.
    pub(crate) fn slot(&self, id: TopicLogId) -> Option<LogSlot> {
        let used = self.table.used(id.slot)?;
        if used == id.generation || mutations::on(Mutation::StaleToken) { Some(id.slot) } else { None }
    }

    /// The logs with this name: the log of this node's replica (or a copy of it), and the proxied log. Both exist while readers
    /// move from one to the other.
    pub(crate) fn find_both(&self, name: &TopicLogName) -> impl Iterator<Item = LogSlot> + use<> {
        [self.find_name(name), self.find_proxied(name)].into_iter().flatten()
    }

    /// The logs of a partition of this home shard, starting at slot `from`: either the proxied ones or those of this node's
    /// replica. Outdated logs are left out.
    pub(crate) fn of_partition(
        &self,
        id: PartitionId,
        is_proxied: bool,
        from: LogSlot,
    ) -> impl Iterator<Item = LogSlot> {
        let slots =
            self.partitions.get(&id).map(|logs| if is_proxied { &logs.proxied } else { &logs.stored });
        slots.into_iter().flat_map(move |slots| slots.range(from..).copied())
    }

    /// The number of logs of a partition in this node's replica.
    pub(crate) fn count_of_partition(&self, id: PartitionId) -> usize {
        self.partitions.get(&id).map_or(0, |logs| logs.stored.len())
    }

    /// The logs of the filters in a partition of this node's replica.
    pub(crate) fn filters_of_partition(&self, id: PartitionId) -> impl Iterator<Item = LogSlot> {
        self.partitions.get(&id).into_iter().flat_map(|logs| logs.filters.iter().copied())
    }

    /// Highest head of the topics of a partition that were evicted as a whole in this generation.
    pub(crate) fn evicted_to(&self, id: PartitionId, generation: Generation) -> Offset {
        let evicted_to = self.partitions.get(&id).map(|logs| logs.evicted_to);
        evicted_to.filter(|to| to.generation == generation).map_or(Offset(0), |to| to.offset)
    }

    /// Records that a topic of the partition has no log although it had a message at `head`.
    pub(crate) fn note_evicted(&mut self, id: PartitionId, head: Position) {
        let evicted_to = &mut self.partitions.entry(id).or_default().evicted_to;
        *evicted_to = head.max(*evicted_to);
    }

    /// Returns the last values that have moved, each with the partition that it was in. The caller has to remove the logs that have
    /// moved, and then call [`Logs::end_class_change`].
    pub(crate) fn set_classes(&mut self, classes: Arc<ClassSet>) -> Vec<(PartitionId, Arc<Entry>)> {
        let losing: Vec<ClassId> = self.classes.losing_topics_to(&classes).map(|(id, _)| id).collect();
        let moved = self.values.remove_moved(&losing, |topic| classes.partition_of(topic));
        self.classes = classes;
        self.has_moved_topics = true;
        moved
    }

    /// Removes the state of the partitions whose class no longer exists.
    pub(crate) fn end_class_change(&mut self) {
        self.has_moved_topics = false;
        self.ages.remove_unknown(&self.classes);
        self.partitions.retain(|id, _| self.classes.contains(*id));
    }

    /// Opens a topic log on its home shard. `end` is the last message of the partition that was applied to the logs. The log is not
    /// evicted until it is released or gets a message.
    pub(crate) fn open_home(&mut self, name: &TopicLogName, home: ShardId, end: Position) -> LogSlot {
        self.reset_outdated_by_name(name);
        let Some(slot) = self.find_name(name) else { return self.insert_home(name, home, end) };
        self.leave_idle(slot);
        slot
    }

    fn insert_home(&mut self, name: &TopicLogName, home: ShardId, end: Position) -> LogSlot {
        let Position { generation, offset: last } = end;
        let evicted_to = self.evicted_to(name.partition, generation);
        // The log of a filter begins here. Earlier messages are read by pages.
        let start = if name.filter { last } else { evicted_to };
        let state = TopicLogState {
            generation,
            start,
            head: start,
            head_prev: start,
            uncertain_to: evicted_to,
            newest: None,
        };
        let slot = self.insert(name, home, Source::Replica, state);
        let partition = self.partitions.entry(name.partition).or_default();
        partition.stored.insert(slot);
        if name.filter {
            partition.filters.insert(slot);
            self.filters.insert(&name.text, name.partition, slot);
        }
        slot
    }

    /// Opens a new copy of a topic log on another shard, or on another node if `is_proxied` is set.
    pub(crate) fn open_copy(&mut self, name: &TopicLogName, home: ShardId, is_proxied: bool) -> LogSlot {
        let known = if is_proxied { self.find_proxied(name) } else { self.find_name(name) };
        assert!(known.is_none(), "{} is already followed", name.text);
        let state = TopicLogState::default();
        let source = if is_proxied { Source::Upstream } else { Source::HomeShard };
        let slot = self.insert(name, home, source, state);
        if is_proxied {
            self.partitions.entry(name.partition).or_default().proxied.insert(slot);
        }
        slot
    }

    fn insert(
        &mut self,
        name: &TopicLogName,
        home: ShardId,
        source: Source,
        state: TopicLogState,
    ) -> LogSlot {
        let channel = ChannelId(self.table.vacancy().0);
        let topic_log = TopicLog::new(name, channel, home, source, state);
        let (slot, _) = self.table.insert(topic_log);
        let own = name_hash(self.secret, &name.text, name.key(), source == Source::Upstream);
        self.names.insert(own, slot, rehash(self.secret, &self.table));
        slot
    }

    /// Removes a topic log.
    pub(crate) fn remove(&mut self, slot: LogSlot) {
        self.discharge(slot);
        let topic_log = &self[slot];
        let messages = Self::messages_of(topic_log);
        let own = name_hash(self.secret, &topic_log.text, key(topic_log), topic_log.is_proxied());
        self.names.remove(own, slot, rehash(self.secret, &self.table));
        let topic_log = self.table.remove(slot).expect("the slot has a topic log");
        self.pools.update(slot, messages, Item { bytes: 0, ..messages });
        self.expiry.remove(&(topic_log.expires, slot));
        self.messages -= topic_log.len();
        self.outdated.remove(topic_log.partition, slot);
        if let Some(partition) = self.partitions.get_mut(&topic_log.partition) {
            partition.stored.remove(&slot);
            partition.filters.remove(&slot);
            partition.proxied.remove(&slot);
            if topic_log.is_indexed {
                partition.topics.names.remove(&topic_log.text);
            }
        }
        if topic_log.filter && topic_log.source == Source::Replica {
            self.filters.remove(&topic_log.text, topic_log.partition, slot);
            self.trackers.remove(&slot);
        }
        if messages.bytes >= FREED_LATER_BYTES {
            self.removed.push(topic_log);
        }
    }

    /// Frees one removed topic log, and returns its size. This is deferred because returning much memory to the system is slow, and
    /// a client with many filters removes all their logs at once.
    pub(crate) fn free_removed(&mut self) -> Option<usize> {
        self.removed.pop().map(|topic_log| topic_log.memory())
    }

    /// Removed logs and values have to be freed, resets announced, and messages evicted when they expire.
    pub(crate) fn wake(&self) -> Wake {
        Wake::now_if(
            !self.removed.is_empty()
                || self.values.has_cleared()
                || self.values.has_changes()
                || self.outdated.has_unpolled_resets(),
        )
        .min(Wake::at(self.next_expiry()))
    }

    /// Begins a new generation of a topic log, without messages.
    pub(crate) fn restart(&mut self, slot: LogSlot, generation: Generation) {
        self.clear(slot, |topic_log| topic_log.restart(generation));
    }

    /// Discards the messages of a topic log, because later ones, up to `lost`, may be missing.
    pub(crate) fn lose(&mut self, slot: LogSlot, lost: Offset) {
        if self[slot].is_original_topic() {
            self.index_name(slot);
        }
        self.clear(slot, |topic_log| topic_log.lose(lost));
    }

    fn clear(&mut self, slot: LogSlot, clear: impl FnOnce(&mut TopicLog)) {
        self.change(slot, 0, |topic_log, _| {
            let messages = topic_log.len();
            clear(topic_log);
            messages
        });
    }

    /// Whether any filter has a log on this shard.
    pub(crate) fn has_filters(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Appends the logs of all filters that match a topic to `found`, with all their lanes. Returns the work it took.
    pub(crate) fn find_filters(&self, topic: &str, partition: PartitionId, found: &mut Vec<LogSlot>) -> u64 {
        self.filters.find(topic, partition, found).into()
    }

    /// Releases a topic log of this home shard that has no subscribers and no readers. It is removed if it belongs to a filter,
    /// whose messages its topics have too, or if it never had a message.
    pub(crate) fn release(&mut self, slot: LogSlot) {
        let topic_log = &self[slot];
        let evicted_to = self.evicted_to(topic_log.partition, topic_log.generation());
        if topic_log.filter || (topic_log.len() == 0 && topic_log.head().offset <= evicted_to) {
            self.remove(slot);
        } else {
            self.charge_if_idle(slot);
        }
    }

    /// Evicts a topic log with its messages. Its partition remembers the head, so that later subscriptions can report a gap.
    pub(crate) fn evict_topic(&mut self, slot: LogSlot) {
        if self.is_outdated(slot) {
            return self.remove(slot);
        }
        self.note_evicted(self[slot].partition, self[slot].head());
        if self[slot].is_indexed && !self.trackers.is_empty() {
            self.lose(slot, self[slot].head().offset);
        }
        self.remove(slot);
    }

    pub(crate) fn invariants(&self) {
        self.values.invariants();
        assert_eq!(self.names.len(), self.table.len(), "names and topic logs differ");
        self.idle_invariants();
        self.outdated_invariants();
        let logs = || self.table.iter().map(|(slot, _, topic_log)| (slot, topic_log));
        self.pools.invariants(logs().map(|(slot, topic_log)| (slot, Self::messages_of(topic_log))));
        assert!(
            self.message_bytes() <= self.budgets.messages + self.budgets.messages / eviction::OVERRUN_PART
                || self.messages == 0,
            "{} bytes of messages",
            self.message_bytes()
        );
        for (id, partition) in &self.partitions {
            let indexed = partition.stored.iter().filter(|slot| self[**slot].is_indexed);
            assert_eq!(indexed.count(), partition.topics.names.len(), "the names of {id:?} are miscounted");
            for (slots, is_proxied) in [(&partition.stored, false), (&partition.proxied, true)] {
                assert!(
                    slots
                        .iter()
                        .all(|slot| (self[*slot].partition, self[*slot].is_proxied()) == (*id, is_proxied))
                );
            }
        }
        assert_eq!(self.messages, logs().map(|(_, topic_log)| topic_log.len()).sum::<usize>());
        for (slot, topic_log) in logs().filter(|(_, topic_log)| topic_log.expires > 0) {
            assert!(self.expiry.contains(&(topic_log.expires, slot)), "{} never expires", topic_log.text);
        }
    }
}

fn key(topic_log: &TopicLog) -> Option<LaneId> {
    topic_log.filter.then_some(topic_log.lane_id())
}

/// Order of the field in which names are hashed, a Mersenne prime.
const FIELD: u64 = (1 << 61) - 1;

fn name_hash(secret: u64, text: &str, filter: Option<LaneId>, is_proxied: bool) -> u64 {
    hash(secret, text, filter.map_or(0, |lane| 1 + u64::from(lane.number())) << 1 | u64::from(is_proxied))
}

/// Hash of a text and a number of up to 40 bits: the value of a polynomial at a secret point, with their words as coefficients.
///
/// Two polynomials of degree n agree at n points at most, so clients can't find names that collide, and it takes a
/// fraction of the time of SipHash.
pub(crate) fn hash(secret: u64, text: &str, kind: u64) -> u64 {
    let point = mix(secret) >> 3;
    // The length distinguishes names that differ only in the zero padding of their last word.
    let mut sum = kind << 16 | text.len() as u64;
    let mut rest = text.as_bytes();
    while let Some((word, after)) = rest.split_first_chunk() {
        let [a, b, c, d, e, f, g] = *word;
        sum = times(sum, point) + u64::from_le_bytes([a, b, c, d, e, f, g, 0]);
        rest = after;
    }
    let last = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    mix(times(sum, point) + last)
}

/// Multiplies modulo [`FIELD`]. The result may be too high by a small multiple of it. `a` has up to 62 bits, `b` up to 61.
const fn times(a: u64, b: u64) -> u64 {
    let product = a as u128 * b as u128;
    let sum = (product as u64 & FIELD) + (product >> 61) as u64;
    (sum & FIELD) + (sum >> 61)
}

/// Returns a function that hashes the name of the log in a slot.
fn rehash(secret: u64, table: &Table<TopicLog>) -> impl Fn(&LogSlot) -> u64 + '_ {
    move |slot| {
        let hash = |log: &TopicLog| name_hash(secret, &log.text, key(log), log.is_proxied());
        table.at(*slot).map_or(0, hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn different_names_have_different_hashes() {
        let topics = (0..10_000).map(|n| format!("user.{n}.msg")).chain((0..250).map(|n| "a".repeat(n)));
        let partitions = [0, 1, 1 << 16]
            .map(|number| Some(LaneId { partition: PartitionId::from_number(number), ..LaneId::default() }));
        let kinds = partitions.into_iter().chain([None]);
        let kinds: Vec<_> = kinds.flat_map(|filter| [(filter, false), (filter, true)]).collect();
        let mut seen = HashSet::new();
        for topic in topics {
            for (filter, is_proxied) in &kinds {
                assert!(seen.insert(name_hash(1, &topic, *filter, *is_proxied)), "{topic} {filter:?}");
            }
        }
    }

    #[test]
    fn unused_topics_leave_no_entries() {
        let config = ShardConfig::default();
        let mut logs = Logs::new(1, &config);
        let stays = "a.that.stays";
        for topic in std::iter::once(stays.to_owned()).chain((0..10_000).map(|n| format!("user.{n}.msg"))) {
            let partition = config.classes.partition_of(&topic);
            let name = TopicLogName::of_topic((&*topic).into(), partition);
            let slot = logs.open_home(&name, ShardId(0), Position::new(1, 0));
            if topic != stays {
                // The log is queued as idle, and then removed.
                logs.charge_if_idle(slot);
                logs.release(slot);
            }
        }
        logs.invariants();
        assert_eq!(logs.len(), 1);
        assert_eq!(logs.topic_bytes(), 0);
    }
}
