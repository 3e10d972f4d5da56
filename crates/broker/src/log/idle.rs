//! Charges each topic log to a budget.
//!
//! * A log with subscribers, or with readers on other shards, is charged to the user of the first subscriber
//!   on each shard, in the ledger.
//! * A log with readers on other nodes is charged to a budget as large as `topics_bytes_max`, in which larger
//!   users are refused first.
//! * A log without subscribers and readers is charged to `topics_bytes_max`, see `super::memory`.
//!
//! So a subscription can't take the space of stored topics, and a publish never has to be refused for lack of
//! it.

use super::Logs;
use super::eviction::Relisted;
use super::memory::{Item, Owner, PoolId, PoolKind};
use super::topic_log::TopicLog;
use multibeam_model::Time;
use multibeam_model::budget::{Budget, Usage};
use multibeam_model::class::is_session_record;
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::mutations::{self, Mutation};

/// A topic log without messages, with its entries in the indexes and in the pools.
pub const LOG_BYTES: usize = 320;

/// A node of the index of filters.
const SEGMENT_BYTES: usize = 64;

/// What a filter remembers about the losses of its topics.
const TRACKER_BYTES: usize = 256;

/// Texts up to this length are stored inline.
const INLINE_BYTES_MAX: usize = 23;

/// Which budget of [`Logs`] a topic log is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    /// None of them, because the ledger charges the users that subscribe.
    ForUsers,
    /// The budget for logs that other nodes follow.
    ForNodes,
    /// The budget for idle topics, in a pool of this kind.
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

/// As [`log_bytes`], for the log on the home shard alone.
fn home_log_bytes(text: &str, is_filter: bool) -> usize {
    let copies = 0;
    log_bytes(text, is_filter, copies)
}

impl TopicLog {
    pub(super) fn home_bytes(&self) -> usize {
        home_log_bytes(&self.text, self.filter)
    }

    /// Its charge as an idle topic. It has no bytes if the log is not charged as one, and is then in no pool.
    fn idle_item(&self) -> Item {
        let (kind, bytes) = match self.kept {
            Kept::Idle(kind) => (kind, self.home_bytes()),
            Kept::ForUsers | Kept::ForNodes => (PoolKind::Young, 0),
        };
        // If too many topics are pinned, the newest lose their pins. An old one would be evicted at once,
        // whereas a new one lasts until a backlog scan has decided which backlogs fit.
        let rank = if kind == PoolKind::Owed { Item::rank_by_youth } else { Item::rank_by_age };
        Item {
            pool: PoolId { kind, class: self.partition.class },
            owner: self.owner,
            rank: rank(self.idle_since),
            bytes,
        }
    }

    /// Its pool as an idle topic. That is `by_age` unless it is on loan, is pinned, or has no own messages.
    #[inline]
    fn idle_pool(&self, by_age: PoolKind) -> PoolKind {
        match self.pool {
            PoolKind::Loan => PoolKind::Loan,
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
    /// Applies a change of who pays for a log, and updates the budgets for idle topics and for other nodes.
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

    /// Ends the charge as an idle topic, so that a log that gets a subscriber or a reader cannot be evicted.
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
        let bytes = home_log_bytes(&name.text, name.filter);
        let total = self.bytes_for_nodes;
        // This node has no account for the user, so it takes what the user holds on its own node as its part
        // of this budget.
        let usage = Usage { own: user_bytes.min(total), total, ..Usage::default() }.with(bytes);
        // A log that is charged already needs no further memory for one more node.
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
        // Copies and the logs of filters are removed when they become idle, so they never need this budget.
        if log.is_idle() && log.is_original_topic() && !matches!(log.kept, Kept::Idle(_)) {
            self.charge_as_idle(slot);
        }
    }

    #[inline(never)]
    fn charge_as_idle(&mut self, slot: LogSlot) {
        let log = &self[slot];
        let kind = log.idle_pool(PoolKind::Young);
        // This total decides when the next backlog scan is due, and a cache has nothing that a backlog scan
        // could protect.
        if kind != PoolKind::Cache {
            self.idle_bytes_added += log.home_bytes();
        }
        let now = self.ages.next_stamp();
        self.recharge(slot, |log| {
            log.kept = Kept::Idle(kind);
            log.idle_since = now;
        });
    }

    /// Moves an idle topic to another pool if it has got or lost all its messages, or a pin.
    #[inline]
    pub(super) fn update_idle(&mut self, slot: LogSlot) {
        let Kept::Idle(before) = self[slot].kept else { return };
        // The age is not computed here, on the path of a message. `relist_idle` corrects it before the topic
        // is evicted.
        let by_age = if before == PoolKind::Old { PoolKind::Old } else { PoolKind::Young };
        let after = self[slot].idle_pool(by_age);
        if after != before {
            self.recharge(slot, |log| log.kept = Kept::Idle(after));
        }
    }

    /// Lists an idle topic with the time of its last message. Appends do not update that time, so eviction
    /// calls this before it evicts the topic. The topic may also move to another pool.
    pub(super) fn relist_idle(&mut self, slot: LogSlot) -> Relisted {
        let log = &self[slot];
        let last = log.next_index().checked_sub(1).and_then(|index| log.entry(index));
        let time = last.map_or(Time(0), |last| self.stored_at(slot, last)).max(log.idle_since);
        let kept = Kept::Idle(log.idle_pool(self.pool_by_age(slot, time)));
        if (kept, time) == (log.kept, log.idle_since) {
            return Relisted::Unchanged;
        }
        self.recharge(slot, |log| {
            log.kept = kept;
            log.idle_since = time;
        });
        Relisted::Moved
    }

    /// Evicts the log of a stored session on disk after a write, unless it has a reader. The session is only
    /// ever read as a last value, so the log would be a second copy for each session.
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
    pub fn topic_bytes(&self) -> usize {
        self.idle.bytes() + self.bytes_for_nodes
    }

    pub(super) fn idle_invariants(&self) {
        self.idle.invariants(self.table.iter().map(|(slot, _, log)| (slot, log.idle_item())));
        assert_eq!(self.bytes_for_nodes, self.iter().map(TopicLog::bytes_for_nodes).sum::<usize>());
    }
}
