//! [`Limits`]: which messages one topic log keeps.
//!
//! Only the log of a topic in a replica in memory has history. Other logs are caches of the latest messages:
//! the copies on other shards and nodes, the logs of filters, and the logs of topics on disk. A subscriber
//! that is behind a cache reads pages. The caches of a topic that conflates have the limits of its history,
//! so that conflation needs no page while memory is plentiful.

use super::topic_log::{Source, TopicLog};
use crate::log::segment::IndexEntry;
use multibeam_model::Time;
use multibeam_model::class::{
    BURST_BYTES_MAX, Class, Overflow, RETAIN_BYTES_MAX, RETAIN_MESSAGES_MAX, Retention, Storage,
};
use multibeam_model::mutations::{self, Mutation};
use std::time::Duration;

/// The most bytes in a cache.
const CACHE_BYTES_MAX: u32 = 4 << 20;

/// The oldest message in a cache.
const CACHE_AGE_MAX: Duration = Duration::from_secs(300);

/// The log of a filter retains at least this many messages. A topic may retain a single one, while the filter
/// covers many topics, and its subscribers should not need a page for each burst.
const FILTER_MESSAGES_MIN: u32 = 256;

/// A number of messages, and the bytes of their frames.
#[derive(Clone, Copy, Debug)]
struct Size {
    messages: usize,
    bytes: usize,
    /// Whether messages with QoS 0 are left out of the number if the oldest message has another QoS (K6).
    spares_reliable: bool,
}

impl Size {
    /// Lowers the size to the limits of a cache of this many messages. `None` leaves it unchanged.
    fn lowered(self, cache_messages_max: Option<usize>) -> Self {
        let Some(messages_max) = cache_messages_max else { return self };
        Self {
            messages: self.messages.min(messages_max),
            bytes: self.bytes.min(CACHE_BYTES_MAX as usize),
            ..self
        }
    }

    /// Whether a log is larger, after `added` further messages that do not have QoS 0. A single message is
    /// never too large.
    #[inline(always)]
    fn is_exceeded(self, log: &TopicLog, added: usize) -> bool {
        let Some(frames) = log.frames() else { return added > self.messages };
        let len = frames.len();
        // Messages with QoS 0 must not displace a message that was promised to arrive. The last condition may
        // decode a frame, so this is only evaluated for a log that is too long.
        let is_spared = || {
            self.spares_reliable
                && len - log.at_most_once() + added <= self.messages
                && !log.is_first_at_most_once()
        };
        (len + added > self.messages && !is_spared()) || (len > 1 && frames.frame_bytes() > self.bytes)
    }
}

/// The [`Retention`] of a class, as it applies to one of its logs. One is built for each message, so the
/// rarely needed limits are computed on demand.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits<'a> {
    pub(super) is_cache: bool,
    retained: Size,
    retain: &'a Retention,
    /// The most messages in a cache, if this log is one whose limits are lowered.
    lowered_to: Option<usize>,
}

impl TopicLog {
    /// Whether the log only repeats messages that are retained elsewhere.
    #[inline]
    pub(crate) fn is_cache(&self, class: &Class) -> bool {
        self.filter || class.storage == Storage::Disk || self.source != Source::Replica
    }

    /// Whether the messages that are missing in this log are retained nowhere else.
    #[inline]
    pub(crate) fn has_whole_history(&self, class: &Class) -> bool {
        // The cache of a topic that conflates has the limits of the original log. Once it is full, it has all
        // that the original has, unless that keeps further messages for a burst.
        let is_full_copy = || {
            class.overflow == Overflow::Conflate
                && !self.filter
                && class.storage == Storage::Memory
                && class.retain.burst.is_zero()
                && self.len() >= class.retain.messages as usize
        };
        !self.is_cache(class) || is_full_copy()
    }
}

impl<'a> Limits<'a> {
    /// The limits for a log of this class. Those of a cache are lowered to `cache_messages_max` and the
    /// constants above, unless the class conflates.
    #[inline]
    pub(super) fn of(log: &TopicLog, class: &'a Class, cache_messages_max: usize) -> Self {
        let is_cache = log.is_cache(class);
        let retain = &class.retain;
        let messages = retain.messages.max(if log.filter { FILTER_MESSAGES_MIN } else { 1 });
        let retained = Size {
            messages: messages.min(RETAIN_MESSAGES_MAX) as usize,
            bytes: retain.bytes.min(RETAIN_BYTES_MAX) as usize,
            spares_reliable: !is_cache && class.overflow != Overflow::Conflate,
        };
        // A cache of a class that conflates keeps the limits of the history, so that conflation needs no
        // pages.
        let lowered_to = (is_cache && class.overflow != Overflow::Conflate).then_some(cache_messages_max);
        Self { is_cache, retained: retained.lowered(lowered_to), retain, lowered_to }
    }

    /// Replaces `retained` for messages that are younger than [`Limits::burst`].
    fn young(&self) -> Size {
        let young = Size { messages: usize::MAX, bytes: BURST_BYTES_MAX as usize, spares_reliable: false };
        young.lowered(self.lowered_to)
    }

    fn burst(&self) -> Duration {
        if mutations::on(Mutation::BurstEvicted) { Duration::ZERO } else { self.retain.burst }
    }

    fn age(&self) -> Option<Duration> {
        let age = self.retain.age.map(|age| if mutations::on(Mutation::AgeTooEarly) { age / 2 } else { age });
        if self.lowered_to.is_some() {
            Some(age.map_or(CACHE_AGE_MAX, |age| age.min(CACHE_AGE_MAX)))
        } else {
            age
        }
    }

    /// Whether the log frees messages that [expire](Limits::first_spent_at) after the burst time.
    fn frees_spent(&self) -> bool {
        !self.is_cache && !self.burst().is_zero()
    }

    /// Whether a log has messages that it keeps only because they are young.
    #[inline]
    pub(super) fn has_surplus(&self, log: &TopicLog) -> bool {
        let added = 0;
        self.retained.is_exceeded(log, added)
    }

    /// Whether a log has messages, and all of them are young.
    pub(super) fn is_young(&self, log: &TopicLog, now: Time) -> bool {
        !self.burst().is_zero() && log.first().is_some_and(|first| now < first.ingress.at_age(self.burst()))
    }

    /// Whether the first message of a log has to make room, after `added` further messages.
    #[inline(always)]
    pub(super) fn is_first_displaced(&self, log: &TopicLog, added: usize, now: Time) -> bool {
        self.retained.is_exceeded(log, added)
            && (self.young().is_exceeded(log, added) || !self.is_young(log, now))
    }

    pub(super) fn is_too_old(&self, message: &IndexEntry, now: Time) -> bool {
        self.age().is_some_and(|age| message.ingress.at_age(age) <= now)
    }

    /// When the first message of a log expires, if ever: it is not young any more, and has QoS 0 or has
    /// outlived its time to live.
    fn first_spent_at(&self, log: &TopicLog) -> Option<Time> {
        let first = log.first().filter(|_| self.frees_spent())?;
        let old_at = first.ingress.at_age(self.burst());
        if log.is_first_at_most_once() { Some(old_at) } else { first.expires_at().map(|at| at.max(old_at)) }
    }

    #[inline]
    pub(super) fn is_first_spent(&self, log: &TopicLog, now: Time) -> bool {
        // No young message expires. Checking that first avoids decoding its frame for the QoS.
        self.frees_spent() && !self.is_young(log, now) && self.first_spent_at(log).is_some_and(|at| at <= now)
    }

    /// When the first message of a log gets too old, or expires. If the log [has a
    /// surplus](Limits::has_surplus), also when that message stops being young.
    pub(super) fn next_change(&self, log: &TopicLog, has_surplus: bool) -> Option<Time> {
        let first = log.first()?;
        let ages = self.age().into_iter().chain(has_surplus.then_some(self.burst()));
        ages.map(|age| first.ingress.at_age(age)).chain(self.first_spent_at(log)).min()
    }
}
