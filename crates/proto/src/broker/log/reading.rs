//! Reads topic logs for subscriptions: the next output after a cursor, and the frames of messages.
//!
//! The log of a filter refers to messages in other logs. If a message was evicted there, subscribers get a gap instead. Frames
//! for a filter are encoded for its first subscriber and copied for the others.

use super::Logs;
use crate::broker::base::LogSlot;
use crate::broker::log::frames::{Frames, IndexEntry};
use crate::broker::log::topic_log::{Item, NextSent, NextStep, TopicLog};
use crate::ids::TopicLogId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Delivery, Position};

impl Logs {
    /// For the match at a relative index of a filter's log: the log that stores the message, and its index there.
    fn stored(&self, filter: &TopicLog, relative: usize) -> Option<(&TopicLog, u64)> {
        let matched = filter.matched(relative)?;
        let is_same = self.table.used(matched.log.slot) == Some(matched.log.generation);
        Some((self.table.at(matched.log.slot).filter(|_| is_same)?, matched.index))
    }

    fn item(&self, topic_log: &TopicLog, relative: usize, now: Time) -> Option<Item> {
        if !topic_log.filter {
            return topic_log.item(relative, now);
        }
        let matched = topic_log.matched(relative)?;
        let entry = self.stored(topic_log, relative).and_then(|(stored, index)| stored.entry(index));
        Some(Item {
            offset: matched.offset,
            prev: matched.prev,
            is_expired: entry.is_some_and(|entry| entry.expired(now)),
            is_evicted: entry.is_none(),
        })
    }

    /// Next output for a subscription to a log at `cursor`, whose next message has `index`.
    pub(crate) fn next_step(
        &self,
        topic_log: &TopicLog,
        cursor: Position,
        index: u64,
        now: Time,
    ) -> Option<NextStep> {
        if topic_log.filter {
            topic_log.next_step(cursor, index, |relative| self.item(topic_log, relative, now))
        } else {
            topic_log.next_step(cursor, index, |relative| topic_log.item(relative, now))
        }
    }

    /// Whether the message at `index` of a filter follows the previous one without a gap.
    pub(crate) fn chained(&self, topic_log: &TopicLog, index: u64, now: Time) -> bool {
        let relative = topic_log.relative_index(index);
        let Some(next) = self.item(topic_log, relative, now).filter(|next| !next.is_evicted) else {
            return false;
        };
        topic_log.offset(index - 1) == Some(next.prev)
            && (mutations::on(Mutation::ExpiredDelivered) || !next.is_expired)
    }

    /// The message at `index` as it is delivered; `None` if it was evicted.
    pub(crate) fn message<'a>(
        &'a self,
        topic_log: &'a TopicLog,
        index: u64,
    ) -> Option<(IndexEntry, Delivery<'a>)> {
        if !topic_log.filter {
            return topic_log.message(index);
        }
        let relative = usize::try_from(index.checked_sub(topic_log.first_index())?).ok()?;
        let matched = *topic_log.matched(relative)?;
        let (stored, at) = self.stored(topic_log, relative)?;
        let (entry, delivery) = stored.message(at)?;
        debug_assert_eq!(delivery.position.offset, matched.offset);
        let topic = delivery.topic.or(Some(&stored.text));
        Some((entry, Delivery { channel: topic_log.channel, prev: matched.prev, topic, ..delivery }))
    }

    /// What the reader at `at` of a log gets next. Evicted messages of a filter are skipped.
    pub(crate) fn next_sent(&mut self, slot: LogSlot, at: usize) -> Option<NextSent> {
        loop {
            let topic_log = &self[slot];
            let next = topic_log.next_sent(&topic_log.readers()[at])?;
            let NextSent::Message(index) = next else { return Some(next) };
            let is_stored = |(stored, at): (&TopicLog, u64)| stored.entry(at).is_some();
            if !topic_log.filter
                || self.stored(topic_log, topic_log.relative_index(index)).is_some_and(is_stored)
            {
                return Some(next);
            }
            self[slot].passed_over(at, index);
        }
    }

    /// Number of messages after `cursor`.
    pub(crate) fn count_after(&self, topic_log: &TopicLog, cursor: Position) -> u64 {
        let first = topic_log.index_after(cursor);
        if !topic_log.filter {
            return topic_log.next_index() - first;
        }
        let range = topic_log.relative_index(first)..topic_log.len();
        range
            .filter(|relative| {
                self.stored(topic_log, *relative).is_some_and(|(log, at)| log.entry(at).is_some())
            })
            .count() as u64
    }
}

/// Cache of encoded frames for consecutive messages of one filter. For the log of a topic, its methods return the stored frames.
#[derive(Debug, Default)]
pub(crate) struct FilterFrames {
    topic_log: TopicLogId,
    /// Index of the first message.
    first: u64,
    frames: Frames,
}

/// Once the cache has this many bytes, it is cleared, and encoding starts again at the requested message.
const FILTER_FRAMES_BYTES_MAX: usize = 64 * 1024;

impl FilterFrames {
    /// Prepares to read messages from `index` on.
    #[inline]
    pub(crate) fn start(&mut self, logs: &Logs, topic_log: &TopicLog, index: u64) {
        if !topic_log.filter {
            return;
        }
        let id = logs.id(topic_log.channel.0);
        let end = self.first + self.frames.len() as u64;
        let is_full = self.frames.frame_bytes() >= FILTER_FRAMES_BYTES_MAX;
        if self.topic_log != id || !(self.first..=end).contains(&index) || (index == end && is_full) {
            self.frames.clear();
            (self.topic_log, self.first) = (id, index);
        }
    }

    /// Length of the frame at `index`. The messages since [`FilterFrames::start`] must be read in order.
    #[inline]
    pub(crate) fn frame_len(&mut self, logs: &Logs, topic_log: &TopicLog, index: u64) -> usize {
        topic_log.frames().map_or_else(
            || self.encode(logs, topic_log, index),
            |frames| frames.frame_len(topic_log.relative_index(index)),
        )
    }

    fn encode(&mut self, logs: &Logs, topic_log: &TopicLog, index: u64) -> usize {
        let relative = (index - self.first) as usize;
        if relative == self.frames.len()
            && let Some((entry, delivery)) = logs.message(topic_log, index)
        {
            self.frames.push(&delivery, entry.ingress, entry.ttl_ms());
        }
        self.frames.frame_len(relative)
    }

    /// The frames of a log, and the relative index among them of the message at `index`.
    #[inline]
    pub(crate) fn frames<'a>(&'a self, topic_log: &'a TopicLog, index: u64) -> (&'a Frames, usize) {
        topic_log.frames().map_or_else(
            || (&self.frames, (index - self.first) as usize),
            |frames| (frames, topic_log.relative_index(index)),
        )
    }
}
