//! Outdated logs: the topic logs that still have the state from before their partition began a new
//! generation.
//!
//! A partition may have a million logs, which is too many to reset in one turn. So they are only set aside,
//! and a scan resets them one by one. A log that gets a message, a subscriber or a reader before that is
//! reset first.
//!
//! Pages and snapshots do not see an outdated log, and treat its topic like one without a log. To its
//! subscribers it is like a copy that has not yet learnt of the generation.
//!
//! If the new generation keeps the messages in memory, [`Logs::relabel`] updates all logs at once instead.

use super::Logs;
use super::evicted::EvictedTopics;
use super::pages::TopicIndex;
use crate::turn::work;
use multibeam_model::TopicLogId;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_wire::{Generation, Offset, Position};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};
use std::mem;
use tracing::debug;

/// Outdated logs make room for new messages while less than one part in this many of the budget is free.
const FREE_SHARE: usize = 8;

/// The most logs that are reset to make room for one message.
const RESETS_FOR_MEMORY_MAX: u64 = 32;

/// The outdated logs of a shard.
#[derive(Debug, Default)]
pub(super) struct OutdatedLogs {
    /// Only partitions that have such logs are listed.
    partitions: BTreeMap<PartitionId, OutdatedPartition>,
    /// The logs whose subscribers and readers have not been told of the reset. It is emptied in each turn.
    reset: VecDeque<TopicLogId>,
}

#[derive(Debug, Default)]
struct OutdatedPartition {
    slots: BTreeSet<LogSlot>,
    start: ResetPoint,
    /// The former index of names. One entry is freed with each log.
    names: btree_map::IntoKeys<SmolStr, LogSlot>,
}

/// Where the logs of a partition begin when they are reset.
#[derive(Clone, Copy, Debug, Default)]
struct ResetPoint {
    generation: Generation,
    /// The logs of topics may lack the messages up to here.
    topics_lost_to: Offset,
    /// The same for the logs of filters.
    filters_lost_to: Offset,
}

impl OutdatedLogs {
    fn contains(&self, partition: PartitionId, slot: LogSlot) -> bool {
        self.partitions.get(&partition).is_some_and(|outdated| outdated.slots.contains(&slot))
    }

    pub(super) fn has_logs(&self, partition: PartitionId) -> bool {
        self.partitions.contains_key(&partition)
    }

    fn first(&self) -> Option<LogSlot> {
        self.partitions.values().next()?.slots.first().copied()
    }

    /// Takes a log off the list, if it is there.
    pub(super) fn remove(&mut self, partition: PartitionId, slot: LogSlot) {
        if let Some(outdated) = self.partitions.get_mut(&partition)
            && outdated.slots.remove(&slot)
        {
            // Dropping a million names at once would stall the shard, so one is freed with each log.
            outdated.names.next();
            if outdated.slots.is_empty() {
                self.partitions.remove(&partition);
            }
        }
    }

    pub(super) fn has_unpolled_resets(&self) -> bool {
        !self.reset.is_empty()
    }
}

impl Logs {
    /// Makes all logs of a partition's replica outdated, and empties its indexes. The caller has to begin the
    /// scan that resets them. `start` is the position in the new generation after which the logs begin.
    pub(crate) fn begin_generation(&mut self, id: PartitionId, start: Position) {
        self.remove_trackers(id);
        let partition = self.partitions.entry(id).or_default();
        partition.evicted = EvictedTopics::before(start);
        partition.filters.clear();
        let TopicIndex { names, .. } = mem::take(&mut partition.topics);
        // Some logs may still be outdated from the generation before.
        let mut slots = self.outdated.partitions.remove(&id).unwrap_or_default().slots;
        slots.append(&mut partition.stored);
        debug!(partition = %id, %start, outdated = slots.len(), "topic logs begin a new generation");
        if !slots.is_empty() {
            let Position { generation, offset } = start;
            let start = ResetPoint { generation, topics_lost_to: offset, filters_lost_to: offset };
            self.outdated.partitions.insert(id, OutdatedPartition { slots, start, names: names.into_keys() });
        }
    }

    /// Ends the tracking of losses in a partition, because the offsets of one generation mean nothing in the
    /// next.
    fn remove_trackers(&mut self, id: PartitionId) {
        self.trackers.retain(|slot, _| self.table.at(*slot).is_some_and(|log| log.partition != id));
    }

    /// Moves the messages of a replica in memory to the generation of `end`, which is the position of its
    /// last message (D19).
    ///
    /// Unlike a reset, this is not spread over turns, because pages and snapshots have to see all topics. It
    /// happens only after a recovery from a lost quorum, before the partition accepts publishes again.
    pub(crate) fn relabel(&mut self, id: PartitionId, end: Position) {
        debug!(partition = %id, %end, "moving the messages of all topic logs to a new generation");
        // An outdated log has messages that the replica has given up, and these must not reach the new
        // generation.
        while let Some(slot) = self.next_outdated(id, LogSlot::MIN) {
            self.reset_outdated(slot);
        }
        self.remove_trackers(id);
        let partition = self.partitions.entry(id).or_default();
        partition.evicted.relabel(end.generation);
        for slot in partition.stored.clone() {
            if self[slot].filter {
                // Its subscribers read the messages by pages.
                self.restart(slot, end.generation);
                self.lose(slot, end.offset);
            } else {
                self.change(slot, |log, _| log.relabel(end.generation));
            }
            if !self[slot].is_idle() {
                self.outdated.reset.push_back(self.id(slot));
            }
        }
    }

    /// Whether any log is outdated, or waits for [`Logs::poll_reset`].
    #[inline]
    pub(crate) fn has_pending_resets(&self) -> bool {
        !self.outdated.partitions.is_empty() || self.outdated.has_unpolled_resets()
    }

    #[inline]
    pub(crate) fn is_outdated(&self, slot: LogSlot) -> bool {
        !self.outdated.partitions.is_empty() && self.is_listed_as_outdated(slot)
    }

    #[cold]
    fn is_listed_as_outdated(&self, slot: LogSlot) -> bool {
        self.outdated.contains(self[slot].partition, slot)
    }

    /// The first outdated log of a partition from slot `from` on.
    pub(crate) fn next_outdated(&self, id: PartitionId, from: LogSlot) -> Option<LogSlot> {
        self.outdated.partitions.get(&id)?.slots.range(from..).next().copied()
    }

    /// Records that a snapshot may lack messages of outdated topics up to an offset.
    pub(crate) fn note_outdated_topics_lost(&mut self, id: PartitionId, to: Offset) {
        if let Some(OutdatedPartition { start, .. }) = self.outdated.partitions.get_mut(&id) {
            start.topics_lost_to = start.topics_lost_to.max(to);
        }
    }

    /// Records that a snapshot may lack messages of outdated filters up to an offset.
    pub(crate) fn note_outdated_filters_lost(&mut self, id: PartitionId, to: Offset) {
        if let Some(OutdatedPartition { start, .. }) = self.outdated.partitions.get_mut(&id) {
            start.filters_lost_to = start.filters_lost_to.max(to);
        }
    }

    /// Resets a log if it is outdated. An idle one is removed instead. Any other one loses its messages,
    /// begins the new generation, and is queued for [`Logs::poll_reset`].
    pub(crate) fn reset_outdated(&mut self, slot: LogSlot) {
        if !self.is_outdated(slot) {
            return;
        }
        let id = self[slot].partition;
        let start = self.outdated.partitions[&id].start;
        self.outdated.remove(id, slot);
        // `begin_generation` has emptied the indexes of the partition.
        self[slot].is_indexed = false;
        if self[slot].is_idle() {
            return self.remove(slot);
        }
        let is_filter = self[slot].filter;
        let partition = self.partitions.entry(id).or_default();
        partition.stored.insert(slot);
        if is_filter {
            partition.filters.insert(slot);
        }
        self.outdated.reset.push_back(self.id(slot));
        self.restart(slot, start.generation);
        let lost = if is_filter { start.filters_lost_to } else { start.topics_lost_to };
        if lost > Offset(0) {
            // `Logs::lose` would report it as a new loss, but pages already know it from the partition's
            // `evicted_to`.
            self.clear(slot, |log| log.lose(lost));
        }
    }

    /// As [`Logs::reset_outdated`], for the log with this name if there is one.
    pub(crate) fn reset_outdated_by_name(&mut self, name: &TopicLogName) {
        if self.outdated.partitions.contains_key(&name.partition)
            && let Some(slot) = self.find_name(name)
        {
            self.reset_outdated(slot);
        }
    }

    /// As [`Logs::reset_outdated`], for all logs that would get a message of this topic. Returns the work it
    /// took.
    #[cold]
    pub(crate) fn reset_outdated_matching(&mut self, topic: &SmolStr, partition: PartitionId) -> u64 {
        if !self.outdated.partitions.contains_key(&partition) {
            return 0;
        }
        self.reset_outdated_by_name(&TopicLogName::of_topic(topic.clone(), partition));
        let mut filters = Vec::new();
        let work = self.find_filters(topic, partition, &mut filters);
        // The index of filters still has the outdated ones, which would otherwise get the message in their
        // old generation.
        filters.into_iter().for_each(|slot| self.reset_outdated(slot));
        work
    }

    /// Resets some outdated logs if memory is short, so that their messages do not displace new ones. Returns
    /// the work it took.
    #[cold]
    pub(crate) fn reset_outdated_for_memory(&mut self) -> u64 {
        let budget = self.budgets.messages;
        let mut count = 0;
        while count < RESETS_FOR_MEMORY_MAX
            && self.pools.would_exceed(budget / FREE_SHARE, budget)
            && let Some(slot) = self.outdated.first()
        {
            self.reset_outdated(slot);
            count += 1;
        }
        count * work::SUBSCRIPTION
    }

    /// Takes the next log whose subscribers and readers have to be told of the new generation.
    pub(crate) fn poll_reset(&mut self) -> Option<TopicLogId> {
        self.outdated.reset.pop_front()
    }

    pub(super) fn outdated_invariants(&self) {
        for (id, outdated) in &self.outdated.partitions {
            assert!(!outdated.slots.is_empty(), "{id:?} has no outdated logs");
            assert!(outdated.slots.is_disjoint(&self.partitions[id].stored));
            for log in outdated.slots.iter().map(|slot| &self[*slot]) {
                assert_eq!(log.partition, *id, "{} is outdated in another partition", log.text);
            }
        }
    }
}
