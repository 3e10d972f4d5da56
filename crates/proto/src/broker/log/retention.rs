//! Retention: evicts messages by the limits of their topic, by age, and by the memory budget of the shard.

use super::frames::{ENTRY_BYTES, Frames};
use super::limits::Limits;
use super::memory::{Item, Owner, PoolKind, takes_over};
use super::{Evictions, Logs};
use crate::broker::base::LogSlot;
use crate::broker::log::topic_log::{Arrival, TopicLog};
use crate::time::Time;
use multibeam_random::mix;
use std::time::Duration;

/// Interval between checks for expired messages, in microseconds. Retention ages are at least 1 s.
const TICK_US: u64 = 100_000;

/// Longest frame of a message without its topic, sender, headers and body.
const FRAME_OVERHEAD_MAX: usize = 4 + 5 + 1 + 10 + 10 + 10 + 10 + 3 + 2 + 2;

/// Its usual length.
const FRAME_OVERHEAD: usize = 20;

/// The most logs that one call of [`Logs::keep_within_budget`] moves to the pools of bursts, so that it takes a bounded time.
const SPARED_MAX: usize = 64;

/// The most logs that one call of [`Logs::expire`] looks at.
const EXPIRED_LOGS_MAX: usize = 1024;

impl Logs {
    /// The charge for the messages of a log.
    #[inline]
    pub(super) fn messages_of(topic_log: &TopicLog) -> Item {
        Item::of_messages((topic_log.pool, topic_log.partition.class), topic_log.owner, topic_log.memory())
    }

    #[inline]
    fn limits_of(&self, slot: LogSlot) -> Limits {
        Limits::of(&self[slot], self.classes.class(self[slot].partition.class), self.cache_messages_max)
    }

    /// Appends a message to a log, and evicts older ones beyond the limits of its class.
    pub(crate) fn append(&mut self, slot: LogSlot, arrival: &Arrival<'_>) {
        let publisher = if self[slot].filter {
            Owner::NOBODY
        } else {
            Owner::of(arrival.entry.properties.user, self.secret)
        };
        if self[slot].owner == Owner::NOBODY && publisher != Owner::NOBODY {
            self.set_owner(slot, publisher);
        }
        self.ensure_capacity(slot, arrival);
        if self[slot].is_original_topic() {
            self.index_message(slot, arrival.position.offset, arrival.prev);
        }
        self.change(slot, 1, |topic_log, limits| add(topic_log, limits, arrival));
        if publisher != self[slot].owner {
            let bytes = ENTRY_BYTES + FRAME_OVERHEAD + arrival.entry.content_bytes();
            let random = mix(mix(self.secret ^ arrival.position.offset.0) ^ u64::from(slot));
            if takes_over(bytes, self[slot].memory_used(), random) {
                self.set_owner(slot, publisher);
            }
        }
    }

    /// When the memory budget is used up, a log that is among the largest evicts its own messages instead of growing. This keeps
    /// logs of similar size from constantly taking memory from each other.
    fn ensure_capacity(&mut self, slot: LogSlot, arrival: &Arrival<'_>) {
        let topic_log = &self[slot];
        let bytes = arrival.entry.content_bytes()
            + if topic_log.filter { arrival.entry.topic.len() } else { 0 }
            + FRAME_OVERHEAD_MAX;
        let has_capacity =
            |topic_log: &TopicLog| topic_log.frames().is_none_or(|frames| frames.has_capacity(bytes));
        if has_capacity(topic_log)
            || !self.pools.is_short(topic_log.memory().max(bytes), self.budgets.messages)
            || topic_log.pool != PoolKind::Retained
            || topic_log.frames().is_some_and(Frames::has_several_segments)
            || !self.pools.is_largest(Self::messages_of(topic_log))
            || self.spare(slot, arrival.entry.ingress.at_age(Duration::ZERO))
        {
            return;
        }
        let evicted = self.change(slot, 0, |topic_log, _| topic_log.evict_while(|log| !has_capacity(log)));
        self.evictions.by_budget += evicted as u64;
    }

    /// Lets a log with retained messages count as a burst instead of evicting them, if they are all young and bursts have room for them.
    /// Returns whether it has done so.
    fn spare(&mut self, slot: LogSlot, now: Time) -> bool {
        let is_spared = self.limits_of(slot).is_young(&self[slot], now)
            && self.pools.has_room_for_burst(self[slot].memory(), self.budgets.messages);
        if is_spared {
            self.move_to_pool(slot, PoolKind::Burst);
        }
        is_spared
    }

    fn move_to_pool(&mut self, slot: LogSlot, kind: PoolKind) {
        self.change(slot, 0, |topic_log, _| {
            topic_log.pool = kind;
            0
        });
    }

    /// Applies `change` to a log, and updates the totals of memory and messages. `change` adds `added` messages, and returns the
    /// number that it evicted.
    pub(super) fn change(
        &mut self,
        slot: LogSlot,
        added: usize,
        change: impl FnOnce(&mut TopicLog, &Limits) -> usize,
    ) -> usize {
        let limits = self.limits_of(slot);
        let topic_log = self.table.at_mut(slot).expect("the slot has a topic log");
        let before = Self::messages_of(topic_log);
        let was_burst =
            topic_log.pool == PoolKind::Burst || (limits.is_cache && limits.has_surplus(topic_log));
        let stored = topic_log.len();
        let floor = (!self.trackers.is_empty() && topic_log.is_indexed).then(|| topic_log.first_prev());
        let evicted = change(topic_log, &limits);
        debug_assert!(added > 0 || evicted > 0 || stored == topic_log.len());
        self.messages = self.messages + topic_log.len() - stored;
        let is_burst = topic_log.pool == PoolKind::Burst || limits.has_surplus(topic_log);
        topic_log.pool = match (limits.is_cache, is_burst) {
            (true, _) => PoolKind::Cache,
            (false, true) => PoolKind::Burst,
            (false, false) => PoolKind::Retained,
        };
        let needs_timer = topic_log.expires == 0 || (is_burst && !was_burst);
        let after = Self::messages_of(topic_log);
        self.pools.update(slot, before, after);
        if floor.is_some_and(|floor| floor != topic_log.first_prev()) && !self.is_outdated(slot) {
            self.track_loss(slot);
        }
        if after.bytes == 0 && after.owner != Owner::NOBODY {
            self.set_owner(slot, Owner::NOBODY);
        }
        if needs_timer && let Some(at) = limits.next_change(&self[slot], is_burst) {
            self.schedule_expiry(slot, at);
        }
        evicted
    }

    /// Lets [`Logs::expire`] look at a log at this time, instead of any other.
    fn schedule_expiry(&mut self, slot: LogSlot, at: Time) {
        let tick = u32::try_from(at.0.div_ceil(TICK_US)).unwrap_or(u32::MAX).max(1);
        let before = std::mem::replace(&mut self[slot].expires, tick);
        self.expiry.remove(&(before, slot));
        self.expiry.insert((tick, slot));
    }

    /// Evicts messages that exceed the age limit of their class or are spent, surplus that is not young any more, and values whose time to
    /// live is over.
    pub(crate) fn expire(&mut self, now: Time) {
        self.values.expire(now);
        for _ in 0..EXPIRED_LOGS_MAX {
            let is_due = |(tick, _): &(u32, LogSlot)| u64::from(*tick) * TICK_US <= now.0;
            let Some((_, slot)) = self.expiry.first().copied().filter(is_due) else { break };
            self.expiry.pop_first();
            self[slot].expires = 0;
            let mut too_old = 0;
            self.change(slot, 0, |topic_log, limits| {
                let surplus = evict_displaced(topic_log, limits, 0, now);
                let mut spent = 0;
                while limits.is_first_spent(topic_log, now) && topic_log.evict_spent() {
                    spent += 1;
                }
                too_old =
                    topic_log.evict_while(|log| log.first().is_some_and(|it| limits.is_too_old(it, now)));
                topic_log.tidy();
                if !limits.is_young(topic_log, now) {
                    topic_log.pool = PoolKind::Retained;
                }
                surplus + spent + too_old
            });
            self.evictions.by_age += if self[slot].pool == PoolKind::Cache { 0 } else { too_old as u64 };
        }
    }

    /// When [`Logs::expire`] has to be called.
    pub(crate) fn next_expiry(&self) -> Option<Time> {
        Time::earliest(
            self.expiry.first().map(|(tick, _)| Time(u64::from(*tick) * TICK_US)),
            self.values.next_expiry(),
        )
    }

    /// Evicts messages until their memory is within the budget, see [`super::memory`].
    pub(crate) fn keep_within_budget(&mut self, now: Time) {
        let mut spared = 0;
        while let Some(slot) = self.pools.next_to_shrink(self.budgets.messages) {
            let pool = self[slot].pool;
            let evicted = match pool {
                PoolKind::Burst if self.limits_of(slot).has_surplus(&self[slot]) => {
                    self.change(slot, 0, |log, limits| log.give_back(|log| limits.has_surplus(log)))
                }
                PoolKind::Burst => {
                    self.move_to_pool(slot, PoolKind::Retained);
                    0
                }
                PoolKind::Retained if spared < SPARED_MAX && self.spare(slot, now) => {
                    spared += 1;
                    0
                }
                PoolKind::Retained => self.change(slot, 0, |log, _| log.give_back(|_| true)),
                // The messages of a cache are not lost.
                PoolKind::Cache => {
                    self.change(slot, 0, |log, _| log.give_back(|_| true));
                    0
                }
            };
            self.evictions.by_budget += evicted as u64;
        }
    }

    /// Bytes allocated for messages and their indexes.
    pub(crate) fn message_bytes(&self) -> usize {
        self.pools.bytes()
    }

    /// Number of stored messages.
    pub(crate) fn messages(&self) -> usize {
        self.messages
    }

    pub(crate) fn evictions(&self) -> Evictions {
        self.evictions
    }
}

/// Adds a message, and evicts older ones that exceed the limits. Returns the number of evicted messages.
fn add(topic_log: &mut TopicLog, limits: &Limits, arrival: &Arrival<'_>) -> usize {
    // The message was received a moment ago. If it is older, a timer evicts what this leaves.
    let now = arrival.entry.ingress.at_age(Duration::ZERO);
    // The log of a filter may have copies of the purged messages. Its subscribers read those of other topics by pages.
    let purged = if arrival.entry.is_purge() { topic_log.evict_while(|_| true) } else { 0 };
    // Evict first, because one message above the limit would double the memory of the index.
    let evicted = purged + evict_displaced(topic_log, limits, 1, now);
    if arrival.prev > topic_log.last().offset {
        topic_log.note_overflow(arrival.prev);
    }
    topic_log.append(arrival);
    evicted + evict_displaced(topic_log, limits, 0, now)
}

/// Evicts the messages that have to make room, after `added` further ones. Returns their number.
#[inline]
fn evict_displaced(topic_log: &mut TopicLog, limits: &Limits, added: usize, now: Time) -> usize {
    let mut evicted = 0;
    while limits.is_first_displaced(topic_log, added, now) {
        let has_evicted =
            if limits.is_first_spent(topic_log, now) { topic_log.evict_spent() } else { topic_log.evict() };
        if !has_evicted {
            break;
        }
        evicted += 1;
    }
    evicted
}
