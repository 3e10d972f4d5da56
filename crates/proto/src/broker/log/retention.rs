//! Retention: evicts messages by the limits of their topic, by age, and by the memory budget of the shard.

use super::frames::ENTRY_BYTES;
use super::memory::{Item, Owner, takes_over};
use super::{Evictions, Logs};
use crate::broker::base::LogSlot;
use crate::broker::log::topic_log::{Arrival, TopicLog};
use crate::class::Retention;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_random::mix;
use std::time::Duration;

/// Interval between checks for expired messages, in microseconds. Retention ages are at least 1 s.
const TICK_US: u64 = 100_000;

/// Longest frame of a message without its topic, sender, headers and body.
const FRAME_OVERHEAD_MAX: usize = 4 + 5 + 1 + 10 + 10 + 10 + 10 + 3 + 2 + 2;

/// Its usual length.
const FRAME_OVERHEAD: usize = 20;

impl Logs {
    /// The charge for the messages of a log, in the pool of its class or in that for all filters.
    #[inline]
    pub(super) fn messages_of(topic_log: &TopicLog) -> Item {
        Item::of_messages(
            (!topic_log.filter).then_some(topic_log.partition.class),
            topic_log.owner,
            topic_log.memory(),
        )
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
        self.change(slot, 1, |topic_log, retain| add(topic_log, retain, arrival));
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
            || !self.pools.is_short(topic_log.memory().max(bytes), self.bytes_max)
            || !self.pools.is_largest(Self::messages_of(topic_log))
        {
            return;
        }
        let evicted = self.change(slot, 0, |topic_log, _| {
            let mut evicted = 0;
            while !has_capacity(topic_log) && topic_log.evict() {
                evicted += 1;
            }
            evicted
        });
        self.evictions.by_budget += evicted as u64;
    }

    /// Applies `change` to a log, and updates the totals of memory and messages. `change` adds `added` messages, and returns the
    /// number that it evicted.
    pub(super) fn change(
        &mut self,
        slot: LogSlot,
        added: usize,
        change: impl FnOnce(&mut TopicLog, &Retention) -> usize,
    ) -> usize {
        let topic_log = self.table.at_mut(slot).expect("the slot has a topic log");
        let class = topic_log.partition.class;
        let before = Self::messages_of(topic_log);
        let stored = topic_log.len();
        let floor = (!self.trackers.is_empty() && topic_log.is_indexed).then(|| topic_log.first_prev());
        let class = self.classes.class(class);
        let evicted = change(topic_log, &class.retain_in_memory(topic_log.filter));
        debug_assert!(added > 0 || evicted > 0 || stored == topic_log.len());
        self.messages = self.messages + topic_log.len() - stored;
        let after = Self::messages_of(topic_log);
        self.pools.update(slot, before, after);
        if floor.is_some_and(|floor| floor != topic_log.first_prev()) {
            self.track_loss(slot);
        }
        if after.bytes == 0 && after.owner != Owner::NOBODY {
            self.set_owner(slot, Owner::NOBODY);
        }
        self.schedule_expiry(slot);
        evicted
    }

    /// Schedules the expiry of a log's first message.
    fn schedule_expiry(&mut self, slot: LogSlot) {
        let Some(topic_log) = self.table.at_mut(slot).filter(|topic_log| topic_log.expires == 0) else {
            return;
        };
        let Some(first) = topic_log.frames().and_then(|frames| frames.first()) else { return };
        let Some(age) = age(&self.classes.class(topic_log.partition.class).retain) else { return };
        let tick = first.ingress.at_age(age).0.div_ceil(TICK_US);
        topic_log.expires = u32::try_from(tick).unwrap_or(u32::MAX).max(1);
        self.expiry.insert((topic_log.expires, slot));
    }

    /// Evicts messages that exceed the age limit of their class, and values whose time to live is over.
    pub(crate) fn expire(&mut self, now: Time) {
        self.values.expire(now);
        while let Some((tick, slot)) = self.expiry.first().copied()
            && u64::from(tick) * TICK_US <= now.0
        {
            self.expiry.pop_first();
            self[slot].expires = 0;
            let evicted = self.change(slot, 0, |topic_log, retain| {
                let Some(age) = age(retain) else { return 0 };
                let mut evicted = 0;
                while let Some(first) = topic_log.frames().and_then(|frames| frames.first())
                    && first.ingress.at_age(age) <= now
                    && topic_log.evict()
                {
                    evicted += 1;
                }
                topic_log.tidy();
                evicted
            });
            self.evictions.by_age += evicted as u64;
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
    pub(crate) fn keep_within_budget(&mut self) {
        while let Some(slot) = self.pools.next_to_shrink(self.bytes_max) {
            let evicted = self.change(slot, 0, |topic_log, _| topic_log.give_back());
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
fn add(topic_log: &mut TopicLog, retain: &Retention, arrival: &Arrival<'_>) -> usize {
    let mut evicted = 0;
    // The log of a filter may have copies of the purged messages. Its subscribers read those of other topics by pages.
    let messages_max = if arrival.entry.is_purge() { 1 } else { retain.messages as usize };
    // Evict first, because one message above the limit would double the memory of the index.
    while topic_log.len() >= messages_max && topic_log.evict() {
        evicted += 1;
    }
    topic_log.append(arrival);
    while topic_log.exceeds(retain.bytes) && topic_log.evict() {
        evicted += 1;
    }
    evicted
}

fn age(retain: &Retention) -> Option<Duration> {
    let age = retain.age?;
    Some(if mutations::on(Mutation::AgeTooEarly) { age / 2 } else { age })
}
