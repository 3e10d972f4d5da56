//! Retention: evicts messages by the limits of their topic and by age, and keeps the charge for each log up
//! to date.
//!
//! A log has a surplus if it exceeds the limits for the number or the bytes, which only messages within the
//! burst time of their class may do. After that time, a message expires if it has QoS 0 or has outlived its
//! time to live.

use super::idle::Kept;
use super::limits::Limits;
use super::memory::{Item, Owner, PoolId, PoolKind, takes_over};
use super::{Evictions, Logs};
use crate::log::segment::ENTRY_BYTES;
use crate::log::topic_log::{Arrival, TopicLog};
use multibeam_model::Time;
use multibeam_model::entry::is_at_most_once;
use multibeam_model::ids::LogSlot;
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
        Item {
            pool: PoolId { kind: topic_log.pool, class: topic_log.partition.class },
            owner: topic_log.owner,
            rank,
            bytes,
        }
    }

    /// Appends a message to a log, and evicts older ones beyond the limits of its class. It does not enforce
    /// the memory budget, for which the caller has to call [`Logs::keep_within_budget`].
    pub fn append(&mut self, slot: LogSlot, arrival: &Arrival<'_>) {
        let Arrival { position, prev, entry } = *arrival;
        let log = &self[slot];
        let is_original_topic = log.is_original_topic();
        let is_filter = log.filter;
        // The log of a filter has the messages of many topics, so it is charged to none of their publishers.
        let publisher = if is_filter { Owner::NOBODY } else { Owner::of(entry.properties.user, self.secret) };
        if log.owner == Owner::NOBODY && publisher != Owner::NOBODY {
            self.set_owner(slot, publisher);
        }
        if is_original_topic {
            self.index_message(slot, position.offset, prev);
        }
        self.change(slot, |topic_log, limits| add(topic_log, limits, arrival));
        let bytes = ENTRY_BYTES + FRAME_OVERHEAD + entry.content_bytes();
        let log = self.table.at_mut(slot).expect("the slot has a topic log");
        // The traffic of a class decides when its young messages may be evicted.
        if log.pool != PoolKind::Cache {
            self.ages.add_stored(log.partition.class, bytes, self.budgets.messages);
        }
        // A log is charged to one of its publishers, which is drawn by the size of its messages. The secret
        // keeps clients from predicting the draw, and so from making another user pay.
        let random = || mix(mix(self.secret ^ position.offset.0) ^ u64::from(slot));
        let is_taken_over = publisher != log.owner && takes_over(bytes, log.memory_used(), random());
        // An `Owner` is only a hash, and copies of the log need the user itself.
        if (is_taken_over || publisher == log.owner) && publisher != Owner::NOBODY {
            log.set_user(entry.properties.user);
        }
        if is_taken_over {
            self.set_owner(slot, publisher);
        }
        if is_filter {
            self.evict_if_moved(slot, arrival);
        }
    }

    /// Applies `change` to a log, and returns its result. Every change of the messages or pins of a log has
    /// to go through here, because this updates what depends on them: the totals, the pools, the loss
    /// trackers, the owner and the timer.
    pub(super) fn change<T>(
        &mut self,
        slot: LogSlot,
        change: impl FnOnce(&mut TopicLog, &Limits<'_>) -> T,
    ) -> T {
        let topic_log = self.table.at_mut(slot).expect("the slot has a topic log");
        let class = self.classes.class(topic_log.partition.class);
        let limits = Limits::of(topic_log, class, self.cache_messages_max);
        let before = Self::messages_of(topic_log);
        let had_surplus = limits.has_surplus(topic_log);
        let len_before = topic_log.len();
        // Reading the first entry may cost a cache miss, so it is only done if a tracker may need it.
        let tracked_start =
            (!self.trackers.is_empty() && topic_log.is_indexed).then(|| topic_log.first_prev());

        let result = change(topic_log, &limits);

        self.messages = self.messages + topic_log.len() - len_before;
        let has_surplus = limits.has_surplus(topic_log);
        // The time is stored with the frames, so it is unset if the log has just allocated those.
        let is_new = topic_log.len() > 0 && topic_log.listed_at() == Time(0);
        if is_new {
            topic_log.set_listed_at(self.ages.next_stamp());
        }
        // The age is not computed here. Eviction corrects it when the log comes first in its pool.
        topic_log.pool = match topic_log.pool {
            PoolKind::Loan => PoolKind::Loan,
            _ if limits.is_cache => PoolKind::Cache,
            _ if topic_log.is_first_owed() => PoolKind::Owed,
            PoolKind::Old if !is_new => PoolKind::Old,
            PoolKind::Cache | PoolKind::Old | PoolKind::Young | PoolKind::Owed => PoolKind::Young,
        };
        let is_idle = matches!(topic_log.kept, Kept::Idle(_));
        // A running timer is left alone, because one that fires too early only sets the next. But a new
        // surplus has to go when the burst time is over, which may be long before that timer.
        let needs_timer = topic_log.expiry_tick == 0 || (has_surplus && !had_surplus);
        let next_change = if needs_timer { limits.next_change(topic_log, has_surplus) } else { None };
        let after = Self::messages_of(topic_log);
        self.pools.update(slot, before, after);
        // The offsets of an outdated log are from another generation than those of the trackers.
        if tracked_start.is_some_and(|start| start != topic_log.first_prev()) && !self.is_outdated(slot) {
            self.track_loss(slot);
        }
        // The next publisher becomes the owner of an empty log.
        if after.bytes == 0 && after.owner != Owner::NOBODY {
            self.set_owner(slot, Owner::NOBODY);
        }
        if is_idle {
            self.update_idle(slot);
        }
        if let Some(at) = next_change {
            self.schedule_expiry(slot, at);
        }
        result
    }

    /// Lets [`Logs::expire`] look at a log at this time, instead of any other.
    fn schedule_expiry(&mut self, slot: LogSlot, at: Time) {
        // Rounding up makes sure that the message is due when the timer fires. The tick 0 means that there is
        // no timer.
        let tick = u32::try_from(at.0.div_ceil(TICK_US)).unwrap_or(u32::MAX).max(1);
        let before = std::mem::replace(&mut self[slot].expiry_tick, tick);
        self.expiry.remove(&(before, slot));
        self.expiry.insert((tick, slot));
    }

    /// Evicts messages that exceed the age limit of their class or have expired, surplus that is not young
    /// any more, and values whose time to live is over. The work of one call is bounded, and
    /// `Logs::next_expiry` stays in the past while some is left. This also continues what a change of the
    /// classes has left to do.
    pub fn expire(&mut self, now: Time) {
        self.values.expire(now);
        self.remove_departed();
        self.repay_loan(now);
        self.review_temporary_limit(now);
        self.advance_ages();
        for _ in 0..EXPIRED_LOGS_MAX {
            let is_due = |(tick, _): &(u32, LogSlot)| u64::from(*tick) * TICK_US <= now.0;
            let Some((_, slot)) = self.expiry.first().copied().filter(is_due) else { break };
            self.expiry.pop_first();
            // Without a timer, `change` sets the one for the next message.
            self[slot].expiry_tick = 0;
            let too_old = self.change(slot, |topic_log, limits| evict_by_time(topic_log, limits, now));
            // The messages of a cache are counted where they are retained.
            if self[slot].pool != PoolKind::Cache {
                self.evictions.by_age += too_old as u64;
            }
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
    pub const fn set_time(&mut self, now: Time) {
        self.ages.set_time(now);
    }

    /// Bytes allocated for messages and their indexes.
    pub fn message_bytes(&self) -> usize {
        self.pools.bytes()
    }

    /// Number of stored messages.
    pub fn messages(&self) -> usize {
        self.messages
    }

    pub(crate) fn evictions(&self) -> Evictions {
        self.evictions
    }
}

/// Adds a message, and evicts older ones that exceed the limits.
fn add(topic_log: &mut TopicLog, limits: &Limits<'_>, arrival: &Arrival<'_>) {
    // The message was received a moment ago. If it is older, a timer evicts what this leaves.
    let now = arrival.entry.ingress.at_age(Duration::ZERO);
    // The log of a filter may have copies of the purged messages. Its subscribers read those of other topics
    // by pages.
    if arrival.entry.is_purge() {
        topic_log.evict_while(|_| true);
    }
    // A message with QoS 0 must not displace one with another QoS.
    let displaces_others =
        !is_at_most_once(&arrival.entry.properties.headers) || topic_log.at_most_once() == topic_log.len();
    // Evict first, because one message above the limit would double the memory of the index.
    make_room(topic_log, limits, usize::from(displaces_others), now);
    // Messages are missing before this one. Nothing says that they had expired, so subscribers have to be
    // told of a loss.
    if arrival.prev > topic_log.last().offset {
        topic_log.note_overflow(arrival.prev);
    }
    topic_log.append(arrival);
    // The limit for bytes can only be checked now that the frame is encoded.
    evict_surplus(topic_log, limits, now);
}

/// Evicts all messages whose time is over, and frees unused memory. Returns the number of those that exceeded
/// the age limit.
fn evict_by_time(topic_log: &mut TopicLog, limits: &Limits<'_>, now: Time) -> usize {
    evict_surplus(topic_log, limits, now);
    while limits.is_first_spent(topic_log, now) && topic_log.evict_spent() {}
    let too_old = topic_log.evict_while(|log| log.first().is_some_and(|first| limits.is_too_old(first, now)));
    topic_log.tidy();
    too_old
}

/// Evicts the messages beyond the limits for the number and the bytes.
#[inline]
fn evict_surplus(topic_log: &mut TopicLog, limits: &Limits<'_>, now: Time) {
    let added = 0;
    make_room(topic_log, limits, added, now);
}

/// Evicts the messages that would be beyond the limits after `added` further ones.
#[inline]
fn make_room(topic_log: &mut TopicLog, limits: &Limits<'_>, added: usize, now: Time) {
    while limits.is_first_displaced(topic_log, added, now) && evict_first(topic_log, limits, now) {}
}

/// Evicts the oldest message. Returns false if the log is empty. It is not inlined, so that the check before
/// it stays cheap.
#[inline(never)]
fn evict_first(topic_log: &mut TopicLog, limits: &Limits<'_>, now: Time) -> bool {
    // A subscriber that misses an expired message gets a gap with the reason `Expired`, which is no loss.
    if limits.is_first_spent(topic_log, now) { topic_log.evict_spent() } else { topic_log.evict() }
}
