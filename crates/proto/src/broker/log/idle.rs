//! Charges each topic log to a budget.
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
use super::topic_log::TopicLog;
use crate::broker::base::LogSlot;
use crate::broker::base::budget::{Budget, Usage};
use crate::broker::base::entry::Entry;
use crate::class::is_session_record;
use crate::mutations::{self, Mutation};
use crate::time::Time;

/// A topic log without messages, with its entries in the indexes and in the pools.
pub(crate) const LOG_BYTES: usize = 320;

/// A node of the index of filters.
const SEGMENT_BYTES: usize = 64;

/// What a filter remembers about the losses of its topics.
const TRACKER_BYTES: usize = 256;

/// Texts up to this length are stored inline.
const INLINE_BYTES_MAX: usize = 23;

/// Which budget of [`Logs`] a topic log is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    ForUsers,
    ForNodes,
    Idle(PoolKind),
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
    pub(super) fn home_bytes(&self) -> usize {
        log_bytes(&self.text, self.filter, 0)
    }

    /// Its charge as an idle topic.
    fn idle_item(&self) -> Item {
        let (kind, bytes) =
            if let Kept::Idle(kind) = self.kept { (kind, self.home_bytes()) } else { (PoolKind::Young, 0) };
        Item {
            pool: (kind, self.partition.class),
            owner: self.owner,
            rank: Item::rank_by_age(self.idle_since),
            bytes,
        }
    }

    /// Its pool as an idle topic. That is `by_age` unless it is owed or has no messages of its own.
    #[inline]
    fn idle_pool(&self, by_age: PoolKind) -> PoolKind {
        match self.pool {
            _ if self.len() == 0 => PoolKind::Cache,
            PoolKind::Cache => PoolKind::Cache,
            _ if self.is_owed() => PoolKind::Owed,
            PoolKind::Old | PoolKind::Young | PoolKind::Owed => by_age,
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
        if matches!(self[slot].kept, Kept::Idle(_)) {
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

    /// Charges a topic of this node's replica as an idle one, if it has just become that.
    #[inline]
    pub(crate) fn charge_if_idle(&mut self, slot: LogSlot) {
        let log = &self[slot];
        if matches!(log.kept, Kept::Idle(_)) || !log.is_original_topic() || !log.is_idle() {
            return;
        }
        let kind = log.idle_pool(PoolKind::Young);
        self.idle_bytes_added += if kind == PoolKind::Cache { 0 } else { log.home_bytes() };
        let now = self.ages.stamp();
        self.recharge(slot, |log| {
            log.kept = Kept::Idle(kind);
            log.idle_since = now;
        });
    }

    /// Moves an idle topic to another pool if it has got or lost all its messages, or a mark.
    #[inline]
    pub(super) fn update_idle(&mut self, slot: LogSlot) {
        let Kept::Idle(before) = self[slot].kept else { return };
        let after = self[slot].idle_pool(if before == PoolKind::Old { before } else { PoolKind::Young });
        if after != before {
            self.recharge(slot, |log| log.kept = Kept::Idle(after));
        }
    }

    /// Lists an idle topic with the time of its last message. Returns whether the topic has moved in the order of eviction.
    pub(super) fn relist_idle(&mut self, slot: LogSlot) -> bool {
        let log = &self[slot];
        let last = log.next_index().checked_sub(1).and_then(|index| log.entry(index));
        let time = last.map_or(Time(0), |last| self.stored_at(slot, last)).max(log.idle_since);
        let kept = Kept::Idle(log.idle_pool(self.pool_by_age(slot, time)));
        if (kept, time) == (log.kept, log.idle_since) {
            return false;
        }
        self.recharge(slot, |log| {
            log.kept = kept;
            log.idle_since = time;
        });
        true
    }

    /// Evicts the log of a session record on disk after a write, unless it has a reader. The record is only ever read as a last value, so
    /// the log would be a second copy for each session.
    #[inline]
    pub(crate) fn evict_if_unneeded(&mut self, slot: LogSlot, written: &Entry) {
        if written.properties.is_last_value
            && is_session_record(&written.topic)
            && matches!(self[slot].kept, Kept::Idle(_))
            && self[slot].is_idle()
            && self[slot].pool == PoolKind::Cache
        {
            self.evict_topic(slot);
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
