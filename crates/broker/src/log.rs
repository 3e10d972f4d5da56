//! [`Logs`]: the topic logs of a shard, with the indexes for filters, last values, retention, and the memory
//! budget.
//!
//! A log is found by its name or its slot. This module knows nothing about replication, so callers pass in a
//! partition's end.
//!
//! The subscribers of a log are clients of this shard, and its readers are other shards or nodes that keep a
//! copy of it. Some details of the state of a log:
//!
//! * Without subscribers and readers it is idle. An idle topic stays only for its messages, and may be
//!   evicted as a whole.
//! * Its end offset, `head`, is that of its newest message, even if that message has been evicted.
//! * On a proxy it follows a log of another node, because this node has no replica of the partition.
//! * It may still have the state of an earlier generation of its partition, see `outdated`.
//! * It has departed if its partition no longer has its topic, see `split`.
//!
//! Each topic has its own log, and the partition has none, because messages are retained per topic. In one
//! log per partition, each topic would evict at its own pace, and leave holes between the messages of the
//! others.

mod ages;
pub mod blocks;
pub mod budgets;
pub(crate) mod chunks;
mod copy_times;
mod evicted;
mod eviction;
mod filters;
pub mod frames;
pub mod idle;
mod limits;
pub mod loan;
pub(crate) mod marks;
mod memory;
mod outdated;
pub(crate) mod pages;
pub mod patch;
pub(crate) mod removals;
mod retention;
pub(crate) mod seek;
pub mod segment;
mod split;
#[cfg(test)]
mod split_tests;
mod temporary_limit;
pub mod topic_log;
pub mod values;
pub mod version_mark;

use multibeam_model::log_name::TopicLogName;
pub use topic_log::TopicLogState;

use crate::collections::columns::Table;
use crate::collections::slot_index::SlotIndex;
use crate::config::ShardConfig;
use crate::console::topic_for_log;
use crate::turn::wake::Wake;
use ages::Ages;
use budgets::StoredBytes;
use copy_times::CopyTimes;
use evicted::EvictedTopics;
use filters::FilterIndex;
use loan::Loan;
use memory::{Item, PoolKind, Pools};
use multibeam_model::class::{ClassSet, LaneId, PartitionId};
use multibeam_model::ids::LogSlot;
use multibeam_model::page::losses::LossTracker;
use multibeam_model::{ShardId, Time, TopicLogId};
use multibeam_random::mix;
use multibeam_wire::{ChannelId, Generation, Offset, Position};
use outdated::OutdatedLogs;
use pages::TopicIndex;
use removals::Removals;
use smol_str::SmolStr;
use split::Split;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use temporary_limit::TemporaryLimit;
use topic_log::{Source, TopicLog};
use tracing::debug;
use values::Values;

/// See the module's documentation. Indexing panics if the slot has no log.
#[derive(Debug)]
pub struct Logs {
    /// The slots of all logs, by the hash of their [`NameKey`].
    names: SlotIndex,
    /// The topic log that was found last, cached because each publish looks up its topic several times.
    /// It is only a hint: the slot may be empty, or have another log by now.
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
    /// Counts the requests for a tracker, so that each tracker gets another id.
    trackers_opened: u64,
    /// Buffer for the filters that match a topic.
    matching: Vec<LogSlot>,
    pub values: Values,
    /// The memory of messages, and the order in which they are evicted.
    pools: Pools,
    /// The present limits, including what the shard has borrowed and any temporary limit.
    pub budgets: StoredBytes,
    /// What it could still borrow beyond those.
    pub(crate) borrowable: StoredBytes,
    /// As in [`crate::config::ShardConfig`].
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
    /// When a replica of this shard last caught up by a snapshot.
    last_copy_finished_at: Time,
    ages: Ages,
    /// The memory of the logs that other nodes follow, without their messages.
    bytes_for_nodes: usize,
    evictions: Evictions,
    split: Split,
    loan: Loan,
    temporary_limit: Option<TemporaryLimit>,
    pub(crate) removals: Removals,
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
    evicted: EvictedTopics,
    topics: TopicIndex,
    copy_times: CopyTimes,
}

/// Messages evicted by age and by the memory budget. Evictions by the limits of a topic are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evictions {
    pub(crate) by_age: u64,
    pub(crate) by_budget: u64,
    /// The parts of `by_budget` and `with_topics` that were still young.
    pub(crate) young_by_budget: u64,
    pub(crate) young_with_topics: u64,
    /// Idle topics that were evicted as a whole.
    pub(crate) topics: u64,
    /// The messages that those had.
    pub(crate) with_topics: u64,
    /// Logs that have lost their pins, because they protected too much.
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
    pub fn new(secret: u64, config: &ShardConfig) -> Self {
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
            values: Values::new(Arc::clone(&config.classes)),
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
            split: Split::new(&config.classes),
            loan: Loan::new(config.users_bytes_max),
            temporary_limit: None,
            removals: Removals::default(),
            classes: Arc::clone(&config.classes),
        }
    }

    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// An upper bound (exclusive) for the slots of topic logs.
    pub(crate) fn end(&self) -> LogSlot {
        self.table.end()
    }

    /// Finds a log by its key, even if it is outdated. The result becomes the hint for the next lookup.
    #[inline(always)]
    fn find(&self, key: NameKey<'_>) -> Option<LogSlot> {
        if self.has_key(self.recent.get(), key) {
            return Some(self.recent.get());
        }
        let found = self.names.find(key.hash(self.secret), |slot| self.has_key(*slot, key));
        self.recent.set(found.unwrap_or_default());
        found
    }

    #[inline(always)]
    fn has_key(&self, slot: LogSlot, key: NameKey<'_>) -> bool {
        let Some(log) = self.table.at(slot) else { return false };
        if log.text.as_str() != key.text
            || log.filter != key.filter_lane.is_some()
            || log.is_proxied() != key.is_proxied
        {
            return false;
        }
        match (key.filter_lane, key.partition) {
            (Some(lane), _) => lane == log.lane_id(),
            (None, Some(partition)) => partition == log.partition,
            (None, None) => self.is_present(log),
        }
    }

    /// Slot of the topic log that was found last.
    pub(crate) fn recent(&self) -> LogSlot {
        self.recent.get()
    }

    /// Hints that the next lookup is probably for the log in `slot`.
    pub(crate) fn hint_next(&self, slot: LogSlot) {
        self.recent.set(slot);
    }

    /// The log of a topic in the partition that the present classes give it, unless the log is outdated.
    pub fn find_topic(&self, topic: &str) -> Option<LogSlot> {
        self.find(NameKey::of_topic(topic)).filter(|slot| !self.is_outdated(*slot))
    }

    /// The log of a topic in a present or pending partition, unless the log is outdated or has departed.
    pub(crate) fn find_topic_in(&self, partition: PartitionId, topic: &str) -> Option<LogSlot> {
        let slot = self.find(NameKey { partition: Some(partition), ..NameKey::of_topic(topic) })?;
        (!self.is_outdated(slot) && !self.has_departed(&self[slot])).then_some(slot)
    }

    /// The result of [`Logs::find_topic_in`], if that is the log that was found last.
    #[inline(always)]
    pub(crate) fn hinted_topic(&self, topic: &SmolStr, partition: PartitionId) -> Option<LogSlot> {
        let recent = self.recent.get();
        let log = self.at(recent)?;
        let is_wanted = log.text == *topic && log.partition == partition && !log.filter && !log.is_proxied();
        (is_wanted && !self.has_departed(log) && !self.is_outdated(recent)).then_some(recent)
    }

    /// The log with this name in the partition that the name states, even if it is outdated or has departed.
    pub fn find_name(&self, name: &TopicLogName) -> Option<LogSlot> {
        self.find(NameKey::of_name(name))
    }

    /// As [`Logs::find_name`], for a log of this home shard that follows one of another node.
    pub fn find_proxied(&self, name: &TopicLogName) -> Option<LogSlot> {
        self.find(NameKey { is_proxied: true, ..NameKey::of_name(name) })
    }

    /// The id of the log in a slot. For an empty slot, it is an id that no log ever has.
    pub fn id(&self, slot: LogSlot) -> TopicLogId {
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
        // Comparing the names would wait for the very cache miss that the prefetch is meant to hide.
        if let Some(slot) = self.names.find(NameKey::of_topic(topic).hash(self.secret), |_| true) {
            self.prefetch(slot);
        }
    }

    /// The slot of a topic log; `None` if it was removed.
    pub fn slot(&self, id: TopicLogId) -> Option<LogSlot> {
        // Slots are reused, so another log may have this one by now.
        (self.table.used(id.slot)? == id.generation).then_some(id.slot)
    }

    /// The logs with this name: the log of this node's replica (or a copy of it), and the proxied log. Both
    /// exist while readers move from one to the other.
    pub(crate) fn find_both(&self, name: &TopicLogName) -> impl Iterator<Item = LogSlot> + use<> {
        [self.find_name(name), self.find_proxied(name)].into_iter().flatten()
    }

    /// The logs of a partition in this node's replica, ordered by slot. Outdated logs are left out.
    pub(crate) fn stored_logs(&self, id: PartitionId) -> impl Iterator<Item = LogSlot> {
        self.partitions.get(&id).into_iter().flat_map(|logs| logs.stored.iter().copied())
    }

    /// The first of [`Logs::stored_logs`] from the slot `from` on.
    pub(crate) fn next_stored(&self, id: PartitionId, from: LogSlot) -> Option<LogSlot> {
        self.partitions.get(&id)?.stored.range(from..).next().copied()
    }

    /// The first proxied log of a partition from the slot `from` on.
    pub(crate) fn next_proxied(&self, id: PartitionId, from: LogSlot) -> Option<LogSlot> {
        self.partitions.get(&id)?.proxied.range(from..).next().copied()
    }

    /// Whether a partition has any proxied log.
    pub(crate) fn has_proxied(&self, id: PartitionId) -> bool {
        self.partitions.get(&id).is_some_and(|logs| !logs.proxied.is_empty())
    }

    /// The number of logs of a partition in this node's replica.
    pub(crate) fn count_of_partition(&self, id: PartitionId) -> usize {
        self.partitions.get(&id).map_or(0, |logs| logs.stored.len())
    }

    /// The logs of the filters in a partition of this node's replica.
    pub(crate) fn filters_of_partition(&self, id: PartitionId) -> impl Iterator<Item = LogSlot> {
        self.partitions.get(&id).into_iter().flat_map(|logs| logs.filters.iter().copied())
    }

    /// Highest end offset of the topics of a partition that were evicted as a whole in this generation.
    pub fn evicted_to(&self, id: PartitionId, generation: Generation) -> Offset {
        self.partitions.get(&id).map_or(Offset(0), |logs| logs.evicted.to(generation))
    }

    /// The same for the evicted topics that a topic or filter may have matched.
    fn evicted_to_for(&self, id: PartitionId, text: &str, generation: Generation) -> Offset {
        self.partitions.get(&id).map_or(Offset(0), |logs| logs.evicted.to_for(text, generation))
    }

    /// Records that a topic of the partition has no log although it had a message at `head`.
    pub fn note_evicted(&mut self, id: PartitionId, head: Position) {
        self.removals.handle_unnamed(id, head.offset);
        self.partitions.entry(id).or_default().evicted.add(None, head);
    }

    /// Opens a topic log on its home shard. `end` is the last message of the partition that was applied to
    /// the logs. The log is not evicted until it is released or gets a message.
    pub fn open_home(&mut self, name: &TopicLogName, home: ShardId, end: Position) -> LogSlot {
        // The caller must not see the state of an earlier generation. The reset may remove the log.
        self.reset_outdated_by_name(name);
        let Some(slot) = self.find_name(name) else { return self.insert_home(name, home, end) };
        // This takes the log out of the budget for idle topics.
        self.leave_idle(slot);
        slot
    }

    /// Creates an empty log of this node's replica, and adds it to the indexes of its partition and of the
    /// filters. The arguments are those of [`Logs::open_home`].
    fn insert_home(&mut self, name: &TopicLogName, home: ShardId, end: Position) -> LogSlot {
        let Position { generation, offset: last } = end;
        let evicted_to = self.evicted_to_for(name.partition, &name.text, generation);
        // The log of a filter begins at the end of the partition, and earlier messages are read by pages. A
        // topic may have had a log that was evicted, so its history is only known after the highest end
        // offset of its family.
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
        if self.split.is_pending(name.partition) && !name.filter {
            self[slot].pool = PoolKind::Loan;
        }
        let partition = self.partitions.entry(name.partition).or_default();
        partition.stored.insert(slot);
        if name.filter {
            partition.filters.insert(slot);
            self.filters.insert(&name.text, name.partition, slot);
        }
        slot
    }

    /// Opens a new copy of a topic log. `source` says whether it follows another shard or another node. The
    /// copy has no state until the log that it follows has sent one.
    ///
    /// # Panics
    /// If the copy exists already.
    pub fn open_copy(&mut self, name: &TopicLogName, home: ShardId, source: Source) -> LogSlot {
        debug_assert_ne!(source, Source::Replica, "the log of a replica is not a copy");
        let is_proxied = source == Source::Upstream;
        let existing = if is_proxied { self.find_proxied(name) } else { self.find_name(name) };
        assert_eq!(existing, None, "{} is already followed", name.text);
        let slot = self.insert(name, home, source, TopicLogState::default());
        if is_proxied {
            self.partitions.entry(name.partition).or_default().proxied.insert(slot);
        }
        slot
    }

    /// Creates a log without messages, and makes it findable by its name. The caller adds it to the lists of
    /// its partition.
    fn insert(
        &mut self,
        name: &TopicLogName,
        home: ShardId,
        source: Source,
        state: TopicLogState,
    ) -> LogSlot {
        // The slot serves as the channel in the stored frames, because no other log of this shard has the
        // same one.
        let (vacant_slot, _) = self.table.vacancy();
        let topic_log = TopicLog::new(name, ChannelId(vacant_slot), home, source, state);
        let name_hash = NameKey::of_log(&topic_log).hash(self.secret);
        let (slot, _) = self.table.insert(topic_log);
        self.names.insert(name_hash, slot, rehash(self.secret, &self.table));
        self.note_if_departed(slot);
        slot
    }

    /// Removes a topic log from all indexes and budgets. Unlike [`Logs::evict_topic`], it leaves no trace of
    /// the messages.
    pub(crate) fn remove(&mut self, slot: LogSlot) {
        self.discharge(slot);
        let topic_log = &self[slot];
        let messages = Self::messages_of(topic_log);
        let name_hash = NameKey::of_log(topic_log).hash(self.secret);
        self.names.remove(name_hash, slot, rehash(self.secret, &self.table));
        let topic_log = self.table.remove(slot).expect("the slot has a topic log");
        self.pools.update(slot, messages, Item { bytes: 0, ..messages });
        self.expiry.remove(&(topic_log.expiry_tick, slot));
        self.messages -= topic_log.len();
        self.outdated.remove(topic_log.partition, slot);
        self.split.handle_removal(slot);
        self.removals.handle_removal(&topic_log);
        // The copy of a log on another shard is in none of these lists, so its partition may have no entry.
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

    /// Frees one removed topic log, and returns its size. This is deferred because returning much memory to
    /// the system is slow, and a client with many filters removes all their logs at once.
    pub fn free_removed(&mut self) -> Option<usize> {
        self.removed.pop().map(|topic_log| topic_log.memory())
    }

    /// Removed logs and values have to be freed, resets announced, and messages evicted when they expire.
    /// A change of the classes leaves work too.
    pub fn wake(&self) -> Wake {
        Wake::now_if(
            !self.removed.is_empty()
                || self.split.has_work()
                || self.values.has_removals()
                || self.values.has_changes()
                || self.outdated.has_unpolled_resets(),
        )
        .min(Wake::at(self.next_expiry()))
        .min(self.loan.wake())
        .min(self.temporary_limit_wake())
    }

    /// Begins a new generation of a topic log, without messages.
    pub(crate) fn restart(&mut self, slot: LogSlot, generation: Generation) {
        let log = &self[slot];
        debug!(
            partition = %log.partition,
            topic = topic_for_log(&log.text),
            last = %log.last(),
            generation = generation.0,
            "restarting a topic log in a new generation"
        );
        self.clear(slot, |topic_log| topic_log.restart(generation));
    }

    /// Discards the messages of a topic log, because later ones, up to `lost`, may be missing. The log begins
    /// anew after `lost`. The caller has to tell its subscribers and readers.
    pub(crate) fn lose(&mut self, slot: LogSlot, lost: Offset) {
        let log = &self[slot];
        debug!(
            partition = %log.partition,
            topic = topic_for_log(&log.text),
            source = ?log.source,
            last = %log.last(),
            lost_to = lost.0,
            discarded = log.len(),
            "topic log has lost a range of messages"
        );
        if log.is_original_topic() {
            // Pages of filters find the losses of topics through the index of names, also of topics without a
            // message.
            self.index_name(slot);
        }
        self.clear(slot, |topic_log| topic_log.lose(lost));
    }

    /// Calls a function that discards all messages of a log, and updates the budgets and indexes.
    fn clear(&mut self, slot: LogSlot, discard: impl FnOnce(&mut TopicLog)) {
        self.change(slot, |topic_log, _| discard(topic_log));
    }

    /// Whether any filter has a log on this shard.
    pub(crate) fn has_filters(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Appends the logs of all filters that match a topic to `found`, with all their lanes. Returns the work
    /// it took.
    pub(crate) fn find_filters(&self, topic: &str, partition: PartitionId, found: &mut Vec<LogSlot>) -> u64 {
        self.filters.find(topic, partition, found).into()
    }

    /// Releases a topic log of this home shard that has no subscribers and no readers. It is removed if it
    /// belongs to a filter, whose messages its topics have too, if it never had a message, or if it has
    /// departed. Otherwise it stays for its messages, and is charged to the budget for idle topics.
    pub(crate) fn release(&mut self, slot: LogSlot) {
        let topic_log = &self[slot];
        let evicted_to = self.evicted_to_for(topic_log.partition, &topic_log.text, topic_log.generation());
        // A log that is opened later begins at `evicted_to`, so it would report the same gaps as this one.
        let has_nothing_to_keep = topic_log.len() == 0 && topic_log.head().offset <= evicted_to;
        if topic_log.filter || has_nothing_to_keep {
            self.remove(slot);
        } else if self.has_departed(topic_log) {
            self.evict_topic(slot);
        } else {
            self.charge_if_idle(slot);
        }
    }

    /// Evicts a topic log with its messages. Its partition remembers the end offset, so that later
    /// subscriptions can report a gap, unless a child has taken the topic over.
    pub fn evict_topic(&mut self, slot: LogSlot) {
        // The end offset of an outdated log is in an earlier generation, and says nothing about the present
        // one.
        if self.is_outdated(slot) || self.leaves_no_loss(&self[slot]) {
            return self.remove(slot);
        }
        let head = self[slot].head();
        let log = self.table.at(slot).expect("the slot has a topic log");
        let topic = (!log.filter).then_some(log.text.as_str());
        self.partitions.entry(log.partition).or_default().evicted.add(topic, head);
        if self[slot].is_indexed && !self.trackers.is_empty() {
            // Loss trackers only learn of messages that leave an existing log, so the log is emptied before
            // it is removed.
            self.clear(slot, |topic_log| topic_log.lose(head.offset));
        }
        self.remove(slot);
    }

    pub fn invariants(&self) {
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
                for log in slots.iter().map(|slot| &self[*slot]) {
                    assert_eq!(log.partition, *id, "{} is listed for another partition", log.text);
                    assert_eq!(log.is_proxied(), is_proxied, "{} is in the wrong list", log.text);
                }
            }
        }
        assert_eq!(self.messages, logs().map(|(_, topic_log)| topic_log.len()).sum::<usize>());
        for (slot, topic_log) in logs().filter(|(_, topic_log)| topic_log.expiry_tick > 0) {
            assert!(self.expiry.contains(&(topic_log.expiry_tick, slot)), "{} never expires", topic_log.text);
        }
    }
}

/// What tells a log from all others of its shard.
#[derive(Clone, Copy, Debug)]
struct NameKey<'a> {
    /// Topic name or filter.
    text: &'a str,
    /// The partition of a topic, or `None` for the one that it has now. It is not part of the hash, because a
    /// publish looks for its log before it knows the partition.
    partition: Option<PartitionId>,
    /// A filter has one log for each partition and lane. A topic has `None` here.
    filter_lane: Option<LaneId>,
    /// A name has two logs while its subscribers move between a replica and a proxied log.
    is_proxied: bool,
}

impl<'a> NameKey<'a> {
    const fn of_topic(topic: &'a str) -> Self {
        Self { text: topic, partition: None, filter_lane: None, is_proxied: false }
    }

    fn of_name(name: &'a TopicLogName) -> Self {
        Self { text: &name.text, partition: Some(name.partition), filter_lane: name.key(), is_proxied: false }
    }

    fn of_log(log: &'a TopicLog) -> Self {
        Self {
            text: &log.text,
            partition: Some(log.partition),
            filter_lane: log.filter.then_some(log.lane_id()),
            is_proxied: log.is_proxied(),
        }
    }

    #[inline]
    fn hash(self, secret: u64) -> u64 {
        let lane_number = self.filter_lane.map_or(0, |lane| 1 + u64::from(lane.number()));
        hash(secret, self.text, lane_number << 1 | u64::from(self.is_proxied))
    }
}

/// Order of the field in which names are hashed, a Mersenne prime.
const FIELD: u64 = (1 << 61) - 1;

/// Hash of a text and a number of up to 40 bits: the value of a polynomial at a secret point, with their
/// words as coefficients.
///
/// Two polynomials of degree n agree at n points at most, so clients can't find names that collide, and it
/// takes a fraction of the time of SipHash.
pub(crate) fn hash(secret: u64, text: &str, kind: u64) -> u64 {
    let point = mix(secret) >> 3;
    // The length distinguishes names that differ only in the zero padding of their last word.
    let mut sum = kind << 16 | text.len() as u64;
    let mut rest = text.as_bytes();
    // A word has seven bytes, because a coefficient has to be smaller than the order of the field.
    while let Some((word, after)) = rest.split_first_chunk() {
        let [a, b, c, d, e, f, g] = *word;
        sum = times(sum, point) + u64::from_le_bytes([a, b, c, d, e, f, g, 0]);
        rest = after;
    }
    // Both arms give the remaining bytes as a big-endian number, the first one without a loop.
    let last = match text.as_bytes().last_chunk() {
        Some(end) => u64::from_be_bytes(*end) & ((1 << (8 * rest.len())) - 1),
        None => rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    };
    mix(times(sum, point) + last)
}

/// Multiplies modulo [`FIELD`]. The result may be too high by a small multiple of it. `a` has up to 62 bits,
/// `b` up to 61.
const fn times(a: u64, b: u64) -> u64 {
    let product = a as u128 * b as u128;
    // 2^61 is 1 modulo `FIELD`, so adding the high bits to the low ones replaces a division.
    let sum = (product as u64 & FIELD) + (product >> 61) as u64;
    (sum & FIELD) + (sum >> 61)
}

/// Returns a function that hashes the name of the log in a slot.
fn rehash(secret: u64, table: &Table<TopicLog>) -> impl Fn(&LogSlot) -> u64 + '_ {
    move |slot| table.at(*slot).map_or(0, |log| NameKey::of_log(log).hash(secret))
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
            for &(filter_lane, is_proxied) in &kinds {
                let key = NameKey { text: &topic, partition: None, filter_lane, is_proxied };
                assert!(seen.insert(key.hash(1)), "{key:?}");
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
