//! Retention: evicts messages by the limits of their topic and by age, and keeps the charge for each log up to date.

use super::frames::ENTRY_BYTES;
use super::idle::Kept;
use super::limits::Limits;
use super::memory::{Item, Owner, PoolKind, takes_over};
use super::{Evictions, Logs};
use crate::broker::base::LogSlot;
use crate::broker::base::entry::is_at_most_once;
use crate::broker::log::topic_log::{Arrival, TopicLog};
use crate::time::Time;
use multibeam_random::mix;
use std::time::Duration;

/// Interval between checks for expired messages, in microseconds. Retention ages are at least 1 s.
const TICK_US: u64 = 100_000;

/// The usual length of the frame of a message without its topic, sender, headers and body.
const FRAME_OVERHEAD: usize = 20;

/// The most logs that one call of [`Logs::expire`] looks at.
const EXPIRED_LOGS_MAX: usize = 1024;

impl Logs {
    /// The charge for the messages of a log.
    #[inline]
    pub(super) fn messages_of(topic_log: &TopicLog) -> Item {
        let bytes = topic_log.memory();
        let is_young = topic_log.pool == PoolKind::Young;
        let rank =
            if is_young { Item::rank_by_age(topic_log.listed_at()) } else { Item::rank_by_size(bytes) };
        Item { pool: (topic_log.pool, topic_log.partition.class), owner: topic_log.owner, rank, bytes }
    }

    #[inline]
    fn limits_of(&self, slot: LogSlot) -> Limits {
        let log = &self[slot];
        Limits::of(log, self.classes.class(log.partition.class), self.cache_messages_max)
    }

    /// Appends a message to a log, and evicts older ones beyond the limits of its class.
    pub(crate) fn append(&mut self, slot: LogSlot, arrival: &Arrival<'_>) {
        let Arrival { position, prev, entry } = *arrival;
        let log = &self[slot];
        let is_original_topic = log.is_original_topic();
        let publisher =
            if log.filter { Owner::NOBODY } else { Owner::of(entry.properties.user, self.secret) };
        if log.owner == Owner::NOBODY && publisher != Owner::NOBODY {
            self.set_owner(slot, publisher);
        }
        if is_original_topic {
            self.index_message(slot, position.offset, prev);
        }
        self.change(slot, 1, |topic_log, limits| add(topic_log, limits, arrival));
        let bytes = ENTRY_BYTES + FRAME_OVERHEAD + entry.content_bytes();
        let log = self.table.at_mut(slot).expect("the slot has a topic log");
        if log.pool != PoolKind::Cache {
            self.ages.add_stored(log.partition.class, bytes, self.budgets.messages);
        }
        let random = || mix(mix(self.secret ^ position.offset.0) ^ u64::from(slot));
        let is_taken_over = publisher != log.owner && takes_over(bytes, log.memory_used(), random());
        if (is_taken_over || publisher == log.owner) && publisher != Owner::NOBODY {
            log.set_user(entry.properties.user);
        }
        if is_taken_over {
            self.set_owner(slot, publisher);
        }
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
        let was_burst = limits.has_surplus(topic_log);
        let stored = topic_log.len();
        let floor = (!self.trackers.is_empty() && topic_log.is_indexed).then(|| topic_log.first_prev());
        let evicted = change(topic_log, &limits);
        debug_assert!(added > 0 || evicted > 0 || stored == topic_log.len());
        self.messages = self.messages + topic_log.len() - stored;
        let is_burst = limits.has_surplus(topic_log);
        let is_new = topic_log.len() > 0 && topic_log.listed_at() == Time(0);
        if is_new {
            topic_log.set_listed_at(self.ages.stamp());
        }
        topic_log.pool = match topic_log.pool {
            _ if limits.is_cache => PoolKind::Cache,
            _ if topic_log.is_first_owed() => PoolKind::Owed,
            PoolKind::Old if !is_new => PoolKind::Old,
            PoolKind::Cache | PoolKind::Old | PoolKind::Young | PoolKind::Owed => PoolKind::Young,
        };
        let is_idle = matches!(topic_log.kept, Kept::Idle(_));
        let needs_timer = topic_log.expires == 0 || (is_burst && !was_burst);
        let after = Self::messages_of(topic_log);
        self.pools.update(slot, before, after);
        if floor.is_some_and(|floor| floor != topic_log.first_prev()) && !self.is_outdated(slot) {
            self.track_loss(slot);
        }
        if after.bytes == 0 && after.owner != Owner::NOBODY {
            self.set_owner(slot, Owner::NOBODY);
        }
        if is_idle {
            self.update_idle(slot);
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
        self.advance_ages();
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

    /// Sets the time of the present turn.
    pub(crate) const fn set_time(&mut self, now: Time) {
        self.ages.set_time(now);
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
    let counts =
        !is_at_most_once(&arrival.entry.properties.headers) || topic_log.at_most_once() == topic_log.len();
    let evicted = purged + evict_displaced(topic_log, limits, counts.into(), now);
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
    while limits.is_first_displaced(topic_log, added, now) && evict_first(topic_log, limits, now) {
        evicted += 1;
    }
    evicted
}

/// Returns false if the log is empty. It is not inlined, so that the check before it stays cheap.
#[inline(never)]
fn evict_first(topic_log: &mut TopicLog, limits: &Limits, now: Time) -> bool {
    if limits.is_first_spent(topic_log, now) { topic_log.evict_spent() } else { topic_log.evict() }
}
