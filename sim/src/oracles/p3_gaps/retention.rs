//! The reference model of retention: which messages a topic certainly has, by the settings of its class and
//! the publishes to it.
//!
//! A publish whose result or position is unknown may have displaced any other message, so it counts as a
//! later one.

use super::expiry::earliest_us;
use super::known::{Known, MessageId, PublishInfo};
use super::reasons::COARSE_US;
use crate::history::{End, Period};
use crate::oracles::Anomaly;
use crate::plan::OverflowPlan;

/// The bytes of young messages that a topic keeps.
const BURST_BYTES: usize = 64 << 20;

/// What a topic keeps on a crowded disk if its class shortens, and if it refuses and states no limits.
const FLOOR_BYTES: u32 = 16 << 10;
const FLOOR_MESSAGES: u32 = 1_000;

/// The longest time for which a standalone node defers a sync.
const DEFERRED_US_MAX: u64 = 10_000_000;

/// Upper bound of the bytes that a stored message takes beside body and topic.
const OVERHEAD: usize = 64;

impl Known<'_> {
    /// Whether the topic of a message still has it at that time.
    pub(in crate::oracles) fn is_retained(&self, message: MessageId, now_us: u64) -> bool {
        let Some(own) = self.publishes.get(&message.0) else { return false };
        let class = self.plan.class(message.1);
        if !self.is_within_limits(message, own, class.messages, class.bytes, now_us)
            || self.may_be_unsynced(message)
        {
            return false;
        }
        if class.is_on_disk {
            let is_floor = || match class.messages {
                _ if class.shortens => {
                    self.is_within_limits(message, own, class.messages, class.bytes.min(FLOOR_BYTES), now_us)
                }
                u32::MAX => self.is_within_limits(message, own, FLOOR_MESSAGES, BURST_BYTES as u32, now_us),
                _ => true,
            };
            return is_floor() || !Anomaly::Shortened { period: Period::until(now_us) }.applies(self.facts);
        }
        let period = Period::new(own.invoked_us, now_us + COARSE_US);
        !Anomaly::BudgetFull { partition: self.partition_of(message), period }.applies(self.facts)
    }

    /// Whether a crash may have taken a message before its deferred sync (S1).
    pub(in crate::oracles) fn may_be_unsynced(&self, message: MessageId) -> bool {
        let (Some(own), Some(seen_us)) = (self.publishes.get(&message.0), self.first_seen_us.get(&message))
        else {
            return false;
        };
        let period = Period::new(own.invoked_us, seen_us + DEFERRED_US_MAX);
        self.is_at_most_once(message)
            && self.may_be_on_disk(message.1)
            && Anomaly::SyncDeferred { period }.applies(self.facts)
    }

    /// Whether its class keeps a message at that time, with these limits for the number and the bytes.
    fn is_within_limits(
        &self,
        message: MessageId,
        own: &PublishInfo,
        messages_max: u32,
        bytes_max: u32,
        now_us: u64,
    ) -> bool {
        let class = self.plan.class(message.1);
        let may_have_age = |age_ms| self.may_have_age(own, self.may_be_on_disk(message.1), age_ms, now_us);
        if class.age_ms.is_some_and(may_have_age) || self.is_spent(message, now_us) {
            return false;
        }
        let is_young = !may_have_age(class.effective_burst_ms());
        // Messages with QoS 0 displace only each other (K6).
        let is_spared = class.overflow != OverflowPlan::Conflate && !self.is_at_most_once(message);
        let mut bytes = size(self, message.1, own);
        let mut count = 1;
        // The search stops at the first message that displaces this one. Otherwise it would take minutes in a
        // run with a flood.
        self.later(message, now_us).all(|(later, asked)| {
            bytes += size(self, message.1, asked);
            count += usize::from(!(is_spared && self.is_at_most_once(later)));
            let fits_limits = count <= messages_max as usize && bytes <= bytes_max as usize;
            fits_limits || (is_young && bytes <= BURST_BYTES)
        })
    }

    /// Whether a node with a correct wall clock may take a message to be `age_ms` old at that time.
    pub(super) fn may_have_age(&self, own: &PublishInfo, is_on_disk: bool, age_ms: u64, now_us: u64) -> bool {
        own.invoked_us + earliest_us(self.plan, is_on_disk, age_ms) <= now_us + COARSE_US
    }

    /// Whether a topic may have freed a message that no subscriber can expect any more. On disk, that is one
    /// that has expired. In memory and in a class that shortens, it is also one that is not young any more,
    /// and has QoS 0 or has expired.
    pub(super) fn is_spent(&self, message: MessageId, now_us: u64) -> bool {
        let class = self.plan.class(message.1);
        let Some(own) = self.publishes.get(&message.0) else { return false };
        let may_have_age = |age_ms| self.may_have_age(own, self.may_be_on_disk(message.1), age_ms, now_us);
        let may_have_expired = own.ttl_ms.is_some_and(may_have_age);
        if (class.is_on_disk && !class.shortens) || (may_have_expired && self.may_be_on_disk(message.1)) {
            return may_have_expired;
        }
        let burst_ms = class.effective_burst_ms();
        burst_ms > 0 && may_have_age(burst_ms) && (self.is_at_most_once(message) || may_have_expired)
    }

    fn is_at_most_once(&self, message: MessageId) -> bool {
        self.plan.mqtt_publisher(message.0.publisher).is_some_and(|knobs| knobs.qos == 0)
    }

    /// Whether the nodes remember that the topic of a message has had it, even if it is evicted. On disk,
    /// they forget topics that have lost all their messages to the age limit.
    pub(super) fn is_remembered(&self, message: MessageId, now_us: u64) -> bool {
        let class = self.plan.class(message.1);
        let may_be_forgotten = self.may_be_on_disk(message.1) && class.age_ms.is_some();
        !may_be_forgotten && !self.has_moved(message, now_us)
    }

    /// Whether the topic of a message has left the partition of that message by that time.
    ///
    /// A node that lags may store a message in the former partition after the move, so an earlier move counts
    /// too.
    pub(super) fn has_moved(&self, message: MessageId, now_us: u64) -> bool {
        // A retry across the move is stored in both partitions, and only its last position is known here.
        let position = self.position_of.get(&message).filter(|_| !self.repeated.contains(&message));
        let partition = position.map(|(partition, _)| *partition);
        Anomaly::TopicLeft { topic: message.1, partition, period: Period::until(now_us) }.applies(self.facts)
    }

    /// As [`Known::is_retained`], for a subscription that stays in the partition of the message. A topic that
    /// moves to another partition loses its messages, and a subscription to that topic gets a gap between two
    /// generations for them.
    pub(super) fn is_retained_for_filter(&self, message: MessageId, now_us: u64) -> bool {
        self.is_retained(message, now_us) && !self.has_moved(message, now_us)
    }

    /// Whether the topic of a message may have a later one at that time.
    pub(super) fn may_be_replaced(&self, message: MessageId, now_us: u64) -> bool {
        self.later(message, now_us).next().is_some()
    }

    /// The publishes that may be stored after a message in its topic.
    fn later(&self, message: MessageId, now_us: u64) -> impl Iterator<Item = (MessageId, &PublishInfo)> {
        let own = self.publishes.get(&message.0);
        let others =
            self.of_topic.get(&message.1).into_iter().flatten().filter(move |publish| **publish != message.0);
        let others = others.filter_map(move |publish| {
            let asked = self.publishes.get(publish).filter(|asked| asked.invoked_us <= now_us + COARSE_US)?;
            (!lies_before(self, (*publish, message.1), asked, message, own?))
                .then_some(((*publish, message.1), asked))
        });
        // Each repetition of an MQTT client may be stored as well.
        let own_copies =
            own.into_iter().flat_map(move |own| std::iter::repeat_n((message, own), own.repeats));
        others
            .flat_map(|(other, asked)| std::iter::repeat_n((other, asked), 1 + asked.repeats))
            .chain(own_copies)
    }
}

fn size(known: &Known<'_>, topic: usize, asked: &PublishInfo) -> usize {
    asked.bytes + known.plan.workload.topics[topic].len() + OVERHEAD
}

/// Whether `other` is definitely not stored after `message`.
fn lies_before(
    known: &Known<'_>,
    other: MessageId,
    asked: &PublishInfo,
    message: MessageId,
    own: &PublishInfo,
) -> bool {
    if known.repeated.contains(&other) || known.repeated.contains(&message) {
        return false;
    }
    if let (Some(place), Some(own)) = (known.position_of.get(&other), known.position_of.get(&message)) {
        return place < own;
    }
    match asked.ended {
        Some((_, End::NotStored)) => true,
        Some((at_us, End::Stored)) => at_us < own.invoked_us,
        Some((_, End::Unknown)) | None => false,
    }
}
