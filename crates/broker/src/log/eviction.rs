//! Eviction: keeps the messages and the idle topics within their budgets, in the order that [`super::memory`]
//! gives.
//!
//! An append does not update the time with which a log is listed, because that would cost several operations
//! on trees for each message. So the time may be too early, and is corrected when the log comes first.
//!
//! The debug log has a line for each topic that is evicted or emptied. Other evictions of messages are the
//! normal state of a full node, so they only get a line with the totals now and then.
//!
//! Each log is in one pool, see [`PoolKind`]. A cache only repeats messages that are retained elsewhere. The
//! retention pin of a log says which messages a stored session or a group has not acknowledged. Any other
//! message is young at first and old later. A young one loses its protection once later messages of its class
//! have taken much of the budget.

use super::Logs;
use super::copy_times::CopyTimes;
use super::idle::Kept;
use super::memory::PoolKind;
use super::topic_log::TopicLog;
use crate::console::topic_for_log;
use crate::log::segment::IndexEntry;
use multibeam_model::Time;
use multibeam_model::ids::LogSlot;
use tracing::debug;

/// The logs whose times are corrected in one call, which bounds its time. The next call goes on with the
/// eviction.
const CORRECTIONS_MAX: usize = 256;

/// Until then, a budget may be exceeded by one part in this many.
pub(super) const OVERRUN_PART: usize = 256;

/// The logs of each budget that become old in one turn.
const AGED_MAX: usize = 256;

/// The debug log gets the totals once for this many messages that the budget has evicted.
const EVICTED_PER_LOG_LINE: u64 = 4096;

/// What one of the two budgets holds.
#[derive(Clone, Copy)]
enum Charged {
    Messages,
    IdleTopics,
}

/// What the correction of its time has done to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relisted {
    /// The log was listed correctly.
    Unchanged,
    /// The log has another position in the order of eviction, so another log may come first now.
    Moved,
}

impl Logs {
    /// Evicts messages until their memory is within the budget. A small excess may be left for the next call,
    /// see `CORRECTIONS_MAX`.
    #[inline]
    pub fn keep_within_budget(&mut self) {
        while self.pools.exceeds(self.budgets.messages)
            && let Some(slot) = self.next_victim(Charged::Messages)
        {
            self.evict_messages(slot);
        }
    }

    /// Evicts idle topics until their memory is within the budget. A small excess may be left for the next
    /// call, see `CORRECTIONS_MAX`.
    #[inline]
    pub fn evict_idle(&mut self) {
        while self.idle.exceeds(self.budgets.topics)
            && let Some(slot) = self.next_victim(Charged::IdleTopics)
        {
            self.evict_idle_topic(slot);
        }
    }

    /// Moves some of the young logs whose time is over to the old ones.
    pub(super) fn advance_ages(&mut self) {
        for charged in [Charged::Messages, Charged::IdleTopics] {
            for _ in 0..AGED_MAX {
                let pools = match charged {
                    Charged::Messages => &self.pools,
                    Charged::IdleTopics => &self.idle,
                };
                let Some(slot) = pools.next_aged(|class| self.ages.old_before(class, &self.classes)) else {
                    break;
                };
                self.relist(charged, slot);
            }
        }
    }

    /// The time from which a message of this log counts as young: when it was received, or when this replica
    /// has copied it.
    pub(super) fn stored_at(&self, slot: LogSlot, message: &IndexEntry) -> Time {
        let copied_at = self.copy_times(slot).and_then(|times| times.copied_at(message.offset));
        message.received_at().max(copied_at.unwrap_or_default())
    }

    pub(super) fn copy_times(&self, slot: LogSlot) -> Option<&CopyTimes> {
        self.partitions.get(&self[slot].partition).map(|partition| &partition.copy_times)
    }

    /// The pool for a message of this log and this time, if that is neither cached nor pinned.
    pub(super) fn pool_by_age(&self, slot: LogSlot, time: Time) -> PoolKind {
        let old_before = self.ages.old_before(self[slot].partition.class, &self.classes);
        if time < old_before { PoolKind::Old } else { PoolKind::Young }
    }

    /// The log that has to give way in a budget that is exceeded. `None` if that takes long to find, and can
    /// wait.
    #[inline(never)]
    fn next_victim(&mut self, charged: Charged) -> Option<LogSlot> {
        let (pools, bytes_max) = match charged {
            Charged::Messages => (&self.pools, self.budgets.messages),
            Charged::IdleTopics => (&self.idle, self.budgets.topics),
        };
        // A budget that is exceeded by too much cannot wait for a later call, however many times have to be
        // corrected.
        let is_urgent = pools.exceeds(bytes_max + bytes_max / OVERRUN_PART);
        let corrections_max = if is_urgent { usize::MAX } else { CORRECTIONS_MAX };
        for _ in 0..corrections_max {
            let slot = match charged {
                Charged::Messages => {
                    self.pools.next_victim(self.budgets.messages, |class| self.ages.superseded_before(class))
                }
                // Traffic is only measured for messages, so no idle topic loses its protection to it.
                Charged::IdleTopics => self.idle.next_victim(self.budgets.topics, |_| Time(0)),
            };
            let slot = slot.expect("a budget that is exceeded has a log");
            // The log may have come first only because it was listed with a time that is too early.
            if self.relist(charged, slot) == Relisted::Unchanged {
                return Some(slot);
            }
        }
        None
    }

    /// Lists a log with its true time.
    fn relist(&mut self, charged: Charged, slot: LogSlot) -> Relisted {
        match charged {
            Charged::Messages => self.relist_messages(slot),
            Charged::IdleTopics => self.relist_idle(slot),
        }
    }

    /// Lists a log with the time of its first message, and moves it between the young and the old pool
    /// accordingly.
    fn relist_messages(&mut self, slot: LogSlot) -> Relisted {
        let log = &self[slot];
        let before = Self::messages_of(log);
        let first_stored_at = log.first().map_or(Time(0), |first| self.stored_at(slot, first));
        let time = first_stored_at.max(log.listed_at());
        // Caches and pinned logs stay in their pools at any age.
        if matches!(log.pool, PoolKind::Old | PoolKind::Young) {
            self[slot].pool = self.pool_by_age(slot, time);
            self[slot].set_listed_at(time);
        }
        let after = Self::messages_of(&self[slot]);
        self.pools.update(slot, before, after);
        if before == after { Relisted::Unchanged } else { Relisted::Moved }
    }

    /// Makes a log give up some memory. A pinned log loses its unused memory or its pin instead of messages.
    #[inline(never)]
    fn evict_messages(&mut self, slot: LogSlot) {
        let class = self[slot].partition.class;
        let pool = self[slot].pool;
        let evicts_before = match pool {
            // The messages of a cache are retained elsewhere, so they do not count as evicted.
            PoolKind::Cache => {
                self.change(slot, |log, _| log.give_back(|_| true));
                return;
            }
            PoolKind::Old => self.ages.old_before(class, &self.classes),
            PoolKind::Young => self.ages.superseded_before(class),
            PoolKind::Owed if self[slot].has_slack() => return self.shrink(slot),
            // Without its pin the log is in another pool, where it competes with all others.
            PoolKind::Owed => return self.revoke_mark(slot),
            PoolKind::Loan => unreachable!("a log on loan counts against no budget"),
        };
        // The first message goes in any case. Further ones go with it only if they would come first by their
        // own age too, and a message from a snapshot has the age of its copy.
        let copied_later_after =
            self.copy_times(slot).and_then(|times| times.last_copied_before(evicts_before));
        let is_due = |message: &IndexEntry| {
            message.received_at() < evicts_before
                && copied_later_after.is_none_or(|after| message.offset <= after)
        };
        let may_evict_first = |log: &TopicLog| !log.is_first_owed() && log.first().is_some_and(is_due);
        // `give_back` evicts at most about half of the log, and frees the unused memory.
        let evicted = self.change(slot, |log, _| log.give_back(may_evict_first));
        self.count_evicted(slot, pool, evicted as u64);
    }

    /// Counts and logs the messages that a log has lost to the budget while it was in `pool`.
    fn count_evicted(&mut self, slot: LogSlot, pool: PoolKind, evicted: u64) {
        let total_before = self.evictions.by_budget;
        self.evictions.by_budget += evicted;
        if pool == PoolKind::Young {
            self.evictions.young_by_budget += evicted;
        }
        let total = self.evictions.by_budget;
        let log = &self[slot];
        if log.len() == 0 {
            debug!(
                partition = %log.partition,
                topic = topic_for_log(&log.text),
                head = %log.head(),
                ?pool,
                evicted,
                "memory budget has evicted the last messages of a topic"
            );
        }
        if total_before.div_ceil(EVICTED_PER_LOG_LINE) != total.div_ceil(EVICTED_PER_LOG_LINE) {
            debug!(
                total,
                total_young = self.evictions.young_by_budget,
                budget_bytes = self.budgets.messages,
                partition = %log.partition,
                topic = topic_for_log(&log.text),
                evicted_to = %log.first_prev(),
                ?pool,
                "memory budget is evicting messages"
            );
        }
    }

    /// Takes a topic out of the budget for idle ones. A pinned topic only loses its pin, and goes when it
    /// comes first again.
    #[inline(never)]
    fn evict_idle_topic(&mut self, slot: LogSlot) {
        let log = &self[slot];
        // The log has got a subscriber or a reader since it was charged as idle.
        if !log.is_idle() {
            return self.leave_idle(slot);
        }
        // Its messages have ended with their generation, or are in a child now, so nothing is lost.
        if self.is_outdated(slot) || self.leaves_no_loss(log) {
            return self.remove(slot);
        }
        if log.is_owed() {
            return self.revoke_mark(slot);
        }
        let messages = log.len() as u64;
        let is_cache = log.pool == PoolKind::Cache;
        let is_young = log.kept == Kept::Idle(PoolKind::Young);
        debug!(
            partition = %log.partition,
            topic = topic_for_log(&log.text),
            head = %log.head(),
            messages,
            is_cache,
            is_young,
            budget_bytes = self.budgets.topics,
            "memory budget evicts an idle topic"
        );
        if !is_cache {
            self.evictions.with_topics += messages;
        }
        if is_young {
            self.evictions.young_with_topics += messages;
        }
        self.evict_topic(slot);
        self.evictions.topics += 1;
    }

    /// Frees the unused memory of a log.
    pub(super) fn shrink(&mut self, slot: LogSlot) {
        self.change(slot, |log, _| log.shrink());
    }
}
