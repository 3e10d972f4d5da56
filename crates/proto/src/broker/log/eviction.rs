//! Eviction: keeps the messages and the idle topics within their budgets, in the order that [`super::memory`] gives.
//!
//! An append does not update the time with which a log is listed, because that would cost several operations on trees for each message.
//! So the time may be too early, and is corrected when the log comes first.

use super::Logs;
use super::copy_times::CopyTimes;
use super::frames::IndexEntry;
use super::idle::Kept;
use super::memory::PoolKind;
use crate::broker::base::LogSlot;
use crate::time::Time;

/// The logs whose times are corrected in one call, which bounds its time. The next call goes on with the eviction.
const CORRECTIONS_MAX: usize = 256;

/// Until then, a budget may be exceeded by one part in this many.
pub(super) const OVERRUN_PART: usize = 256;

/// The logs of each budget that become old in one turn.
const AGED_MAX: usize = 256;

/// What one of the two budgets holds.
#[derive(Clone, Copy)]
enum Charged {
    Messages,
    IdleTopics,
}

impl Logs {
    /// Evicts messages until their memory is within the budget.
    #[inline]
    pub(crate) fn keep_within_budget(&mut self) {
        while self.pools.is_short(0, self.budgets.messages)
            && let Some(slot) = self.next_victim(Charged::Messages)
        {
            self.evict_messages(slot);
        }
    }

    /// Evicts idle topics until their memory is within the budget.
    #[inline]
    pub(crate) fn evict_idle(&mut self) {
        while self.idle.is_short(0, self.budgets.topics)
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

    /// The time from which a message of this log counts as young: when it was received, or when this replica has copied it.
    pub(super) fn stored_at(&self, slot: LogSlot, message: &IndexEntry) -> Time {
        let copied_at = self.copy_times(slot).and_then(|times| times.copied_at(message.offset));
        message.received_at().max(copied_at.unwrap_or_default())
    }

    pub(super) fn copy_times(&self, slot: LogSlot) -> Option<&CopyTimes> {
        self.partitions.get(&self[slot].partition).map(|partition| &partition.copy_times)
    }

    /// The pool for a message of this log and this time, if that is neither cached nor owed.
    pub(super) fn pool_by_age(&self, slot: LogSlot, time: Time) -> PoolKind {
        let old_before = self.ages.old_before(self[slot].partition.class, &self.classes);
        if time < old_before { PoolKind::Old } else { PoolKind::Young }
    }

    /// The log that has to give way in a budget that is exceeded. `None` if that takes long to find, and can wait.
    fn next_victim(&mut self, charged: Charged) -> Option<LogSlot> {
        let (pools, bytes_max) = match charged {
            Charged::Messages => (&self.pools, self.budgets.messages),
            Charged::IdleTopics => (&self.idle, self.budgets.topics),
        };
        let is_urgent = pools.is_short(0, bytes_max + bytes_max / OVERRUN_PART);
        for _ in 0..if is_urgent { usize::MAX } else { CORRECTIONS_MAX } {
            let slot = match charged {
                Charged::Messages => {
                    self.pools.next_victim(self.budgets.messages, |class| self.ages.superseded_before(class))
                }
                Charged::IdleTopics => self.idle.next_victim(self.budgets.topics, |_| Time(0)),
            };
            let slot = slot.expect("a budget that is exceeded has a log");
            if !self.relist(charged, slot) {
                return Some(slot);
            }
        }
        None
    }

    /// Lists a log with its true time. Returns whether it has moved in the order.
    fn relist(&mut self, charged: Charged, slot: LogSlot) -> bool {
        match charged {
            Charged::Messages => self.relist_messages(slot),
            Charged::IdleTopics => self.relist_idle(slot),
        }
    }

    fn relist_messages(&mut self, slot: LogSlot) -> bool {
        let log = &self[slot];
        let before = Self::messages_of(log);
        let time = log.first().map_or(Time(0), |first| self.stored_at(slot, first)).max(log.listed_at());
        if matches!(log.pool, PoolKind::Old | PoolKind::Young) {
            self[slot].pool = self.pool_by_age(slot, time);
            self[slot].set_listed_at(time);
        }
        let after = Self::messages_of(&self[slot]);
        self.pools.update(slot, before, after);
        before != after
    }

    fn evict_messages(&mut self, slot: LogSlot) {
        let class = self[slot].partition.class;
        let is_young = self[slot].pool == PoolKind::Young;
        let evicts_before = match self[slot].pool {
            // The messages of a cache are not lost.
            PoolKind::Cache => {
                self.change(slot, 0, |log, _| log.give_back(|_| true));
                return;
            }
            PoolKind::Old => self.ages.old_before(class, &self.classes),
            PoolKind::Young => self.ages.superseded_before(class),
            PoolKind::Owed if self[slot].has_slack() => return self.shrink(slot),
            PoolKind::Owed => return self.revoke_mark(slot),
        };
        let copied_later_after =
            self.copy_times(slot).and_then(|times| times.last_copied_before(evicts_before));
        let is_due = |message: &IndexEntry| {
            message.received_at() < evicts_before
                && copied_later_after.is_none_or(|after| message.offset <= after)
        };
        let evicted = self.change(slot, 0, |log, _| {
            log.give_back(|log| !log.is_first_owed() && log.first().is_some_and(is_due))
        });
        self.evictions.by_budget += evicted as u64;
        self.evictions.young_by_budget += if is_young { evicted as u64 } else { 0 };
    }

    fn evict_idle_topic(&mut self, slot: LogSlot) {
        if !self[slot].is_idle() {
            self.leave_idle(slot);
        } else if self.is_outdated(slot) {
            self.remove(slot);
        } else if self[slot].is_owed() {
            self.revoke_mark(slot);
        } else {
            if self[slot].pool != PoolKind::Cache {
                self.evictions.with_topics += self[slot].len() as u64;
            }
            if self[slot].kept == Kept::Idle(PoolKind::Young) {
                self.evictions.young_with_topics += self[slot].len() as u64;
            }
            self.evict_topic(slot);
            self.evictions.topics += 1;
        }
    }

    /// Frees the unused memory of a log.
    pub(super) fn shrink(&mut self, slot: LogSlot) {
        self.change(slot, 0, |log, _| {
            log.shrink();
            0
        });
    }
}
