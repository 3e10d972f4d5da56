//! Charges each topic log to a budget, and evicts idle ones.
//!
//! | log | is charged to |
//! | --- | --- |
//! | with subscribers, or with readers on other shards | the user of the first subscriber on each shard, in the ledger |
//! | with readers on other nodes | a budget as large as `topics_bytes_max`, in which larger users are refused first |
//! | idle | `topics_bytes_max`, see [`super::memory`] |
//!
//! So a subscription can't take the space of stored topics, and a publish never has to be refused for lack of it.

use super::Logs;
use super::memory::{Item, Owner, PoolKind};
use super::topic_log::{Source, TopicLog};
use crate::broker::base::LogSlot;
use crate::broker::base::budget::{Budget, Usage};
use crate::broker::base::entry::Entry;
use crate::class::is_session_record;
use crate::mutations::{self, Mutation};

/// A topic log without messages, with its entries in the indexes and in the pools.
pub(crate) const LOG_BYTES: usize = 320;

/// A node of the index of filters.
const SEGMENT_BYTES: usize = 64;

/// What a filter remembers about the losses of its topics.
const TRACKER_BYTES: usize = 256;

/// Texts up to this length are stored inline.
const INLINE_BYTES_MAX: usize = 23;

/// Topics that get a second chance before one is evicted, so that an eviction takes a bounded time.
const SECOND_CHANCES_MAX: usize = 64;

/// Which budget of [`Logs`] a topic log is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    ForUsers,
    ForNodes,
    Idle,
    /// It is idle, and was used since it was queued.
    IdleAndUsed,
}

/// Memory of a topic log without messages on its home shard, and of `copies` of it on other shards.
pub(crate) fn log_bytes(text: &str, is_filter: bool, copies: usize) -> usize {
    let name = if text.len() > INLINE_BYTES_MAX { 2 * size_of::<usize>() + text.len() } else { 0 };
    let index = if is_filter && !mutations::on(Mutation::FilterIndexFree) {
        TRACKER_BYTES + name + SEGMENT_BYTES * text.split('.').count()
    } else {
        0
    };
    (1 + copies) * (LOG_BYTES + name) + index
}

impl TopicLog {
    fn home_bytes(&self) -> usize {
        log_bytes(&self.text, self.filter, 0)
    }

    /// Its charge as an idle topic. The one that was queued first has the highest rank.
    fn idle_item(&self) -> Item {
        let bytes = if matches!(self.kept, Kept::Idle | Kept::IdleAndUsed) { self.home_bytes() } else { 0 };
        Item {
            pool: (PoolKind::Retained, self.partition.class),
            owner: self.owner,
            rank: u64::MAX - self.queued,
            bytes,
        }
    }

    /// Whether another node has asked to follow it since it was last idle.
    pub(crate) fn is_kept_for_nodes(&self) -> bool {
        self.kept == Kept::ForNodes
    }

    fn bytes_for_nodes(&self) -> usize {
        if self.is_kept_for_nodes() { self.home_bytes() } else { 0 }
    }
}

impl Logs {
    /// Changes who pays for a log.
    fn recharge(&mut self, slot: LogSlot, change: impl FnOnce(&mut TopicLog)) {
        let log = self.table.at_mut(slot).expect("the slot has a topic log");
        let before = log.idle_item();
        self.bytes_for_nodes -= log.bytes_for_nodes();
        change(log);
        self.bytes_for_nodes += log.bytes_for_nodes();
        let after = log.idle_item();
        if before.bytes + after.bytes > 0 {
            self.idle.update(slot, before, after);
        }
    }

    /// Gives a topic and its messages to another user.
    pub(super) fn set_owner(&mut self, slot: LogSlot, owner: Owner) {
        let messages = Self::messages_of(&self[slot]);
        if messages.bytes > 0 {
            self.pools.update(slot, messages, Item { owner, ..messages });
        }
        self.recharge(slot, |log| log.owner = owner);
    }

    /// The log is about to get a subscriber or a reader, or to be removed.
    pub(super) fn leave_idle(&mut self, slot: LogSlot) {
        if matches!(self[slot].kept, Kept::Idle | Kept::IdleAndUsed) {
            self.recharge(slot, |log| log.kept = Kept::ForUsers);
        }
    }

    /// Ends all charges for a log that is about to be removed.
    pub(super) fn discharge(&mut self, slot: LogSlot) {
        self.recharge(slot, |log| log.kept = Kept::ForUsers);
    }

    /// Whether another node may follow one more log for a user that has `user_bytes` there.
    pub(crate) fn has_capacity_for_node(&self, name: &super::TopicLogName, user_bytes: usize) -> bool {
        let bytes = log_bytes(&name.text, name.filter, 0);
        let total = self.bytes_for_nodes;
        let usage = Usage { own: user_bytes.min(total), total, ..Usage::default() }.with(bytes);
        self.find_name(name).is_some_and(|slot| self[slot].is_kept_for_nodes())
            || Budget::lasting(self.budgets.topics).admits(usage)
    }

    /// Another node follows the log. It is charged for that until it is idle.
    pub(crate) fn keep_for_nodes(&mut self, slot: LogSlot) {
        self.recharge(slot, |log| log.kept = Kept::ForNodes);
    }

    /// Marks a topic log of this home shard as used, so that it is evicted last.
    #[inline]
    pub(crate) fn touch(&mut self, slot: LogSlot) {
        let log = &mut self[slot];
        match log.kept {
            Kept::Idle | Kept::IdleAndUsed => log.kept = Kept::IdleAndUsed,
            Kept::ForUsers | Kept::ForNodes
                if log.source == Source::Replica && !log.filter && log.is_idle() =>
            {
                self.queue_idle(slot)
            }
            Kept::ForUsers | Kept::ForNodes => {}
        }
    }

    fn queue_idle(&mut self, slot: LogSlot) {
        self.queued += 1;
        let queued = self.queued;
        self.recharge(slot, |log| {
            log.kept = Kept::Idle;
            log.queued = queued;
        });
    }

    /// Evicts the log of a session record on disk after a write, unless it has a reader. The record is only ever read as a last value, so
    /// the log would be a second copy for each session.
    #[inline]
    pub(crate) fn evict_if_unneeded(&mut self, slot: LogSlot, written: &Entry) {
        if written.properties.is_last_value
            && is_session_record(&written.topic)
            && matches!(self[slot].kept, Kept::Idle | Kept::IdleAndUsed)
            && self[slot].is_idle()
            && self[slot].pool == PoolKind::Cache
        {
            self.evict_topic(slot);
        }
    }

    /// Evicts idle topics until their memory is within the budget.
    #[inline]
    pub(crate) fn evict_idle(&mut self) {
        let bytes_max = self.budgets.topics;
        let mut second_chances = 0;
        while self.idle.is_short(0, bytes_max)
            && let Some(slot) = self.idle.next_to_evict(bytes_max / self.classes.iter().count())
        {
            if !self[slot].is_idle() {
                self.leave_idle(slot);
            } else if self.is_outdated(slot) {
                self.remove(slot);
            } else if self[slot].kept == Kept::IdleAndUsed && second_chances < SECOND_CHANCES_MAX {
                second_chances += 1;
                self.queue_idle(slot);
            } else {
                if self[slot].pool != PoolKind::Cache {
                    self.evictions.with_topics += self[slot].len() as u64;
                }
                self.evict_topic(slot);
                self.evictions.topics += 1;
                second_chances = 0;
            }
        }
    }

    /// Bytes of the logs that are idle or are kept for other nodes, without their messages.
    pub(crate) fn topic_bytes(&self) -> usize {
        self.idle.bytes() + self.bytes_for_nodes
    }

    pub(super) fn idle_invariants(&self) {
        self.idle.invariants(self.table.iter().map(|(slot, _, log)| (slot, log.idle_item())));
        assert_eq!(self.bytes_for_nodes, self.iter().map(TopicLog::bytes_for_nodes).sum::<usize>());
    }
}
