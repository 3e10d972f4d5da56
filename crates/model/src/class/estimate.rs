//! [`EstimateRequest`] and [`Estimate`]: which stored data a change of the classes concerns, and how much of
//! it a node has.
//!
//! The numbers serve the operator's decision, and need not be exact. A plan checks for itself that its copies
//! fit (G10), and that the topics of a set that begins empty have nothing stored.

use super::{BURST_BYTES_MAX, ClassId, Layout, PartitionId, Retention, SetOrigin, Storage};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Tells the shards and the store of a node what to count.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EstimateRequest {
    pub before: Layout,
    pub after: Layout,
    /// The present sets that give topics away, or whose topics will retain less.
    pub(crate) sets: BTreeSet<ClassId>,
    /// Whether any topic gets another partition. If not, values and subscriptions are not concerned.
    pub moves_topics: bool,
    /// Whether a new set begins empty. If not, stored sessions are not concerned.
    pub empties_topics: bool,
}

/// What some topics have stored, in one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Amounts {
    /// The topics that have messages.
    pub topics: u64,
    pub messages: u64,
    /// The size of these messages.
    pub bytes: u64,
    /// The messages that the new retention may delete earlier than the present one.
    pub excess_messages: u64,
    /// The last values, and their size.
    pub values: u64,
    pub value_bytes: u64,
}

/// The messages that a topic has had, of which it may retain only the last ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct TopicSize {
    pub messages: u64,
    pub bytes: u64,
    /// Whether its burst may protect some of them.
    pub is_young: bool,
}

/// The result of an [`EstimateRequest`] on one shard or node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Estimate {
    /// By the present partition of the topics, and by their set after the change.
    pub(crate) stored: BTreeMap<(PartitionId, ClassId), Amounts>,
    /// The memory that the new parts of subscriptions will take.
    pub subscription_bytes: u64,
    /// The stored MQTT sessions that read from each set that begins empty.
    pub sessions: BTreeMap<ClassId, u64>,
}

/// What a node has of the data that a change concerns, and its free capacity for copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEstimate {
    pub estimate: Estimate,
    /// What its children may borrow (G10).
    pub free_memory_bytes: u64,
    /// The bytes of messages for which its volume has space. `None` if the volume has no known limit.
    pub free_disk_bytes: Option<u64>,
}

impl EstimateRequest {
    /// The present partitions whose data has to be counted, in ascending order.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.sets.iter().filter_map(|id| self.before.set(*id)).flat_map(|set| set.partitions())
    }

    /// The set of a topic after the change, and what the topic has stored. `None` if the request does not
    /// concern the partition, or if the topic has left it in an earlier change.
    pub fn measure(
        &self,
        partition: PartitionId,
        topic: &str,
        size: TopicSize,
    ) -> Option<(ClassId, Amounts)> {
        if size.messages == 0 || !self.sets.contains(&partition.class) {
            return None;
        }
        let (from, _) = self.before.set_of(topic);
        let (to, _) = self.after.set_of(topic);
        let mut amounts = size.amounts(from.settings.retain, to.settings.retain);
        if from.settings.storage == Storage::Disk {
            let when_full = size.amounts(from.settings.promised(), to.settings.promised());
            amounts.excess_messages = amounts.excess_messages.max(when_full.excess_messages);
        }
        (from.id == partition.class).then_some((to.id, amounts))
    }

    /// The number of partitions that a valid topic or filter gains.
    pub fn added_parts(&self, text: &str) -> usize {
        let before = self.before.partitions_of_filter(text).count();
        self.after.partitions_of_filter(text).count().saturating_sub(before)
    }

    /// The new sets that begin empty, and can have topics of a valid topic or filter.
    pub fn emptied_sets(&self, text: &str) -> impl Iterator<Item = ClassId> {
        let sets = self.after.ranges_of_filter(text).map(|(set, _)| set);
        sets.filter(|set| set.origin == SetOrigin::Empty && self.before.set(set.id).is_none())
            .map(|set| set.id)
    }
}

impl TopicSize {
    fn average_bytes(self) -> u64 {
        (self.bytes / self.messages.max(1)).max(1)
    }

    /// The number of messages that these limits keep after the burst has ended.
    fn kept_by(self, limits: Retention) -> u64 {
        let by_bytes = (u64::from(limits.bytes) / self.average_bytes()).max(1);
        self.messages.min(limits.messages.into()).min(by_bytes)
    }

    fn amounts(self, before: Retention, after: Retention) -> Amounts {
        let lasting = self.kept_by(before);
        let in_burst = self.messages.min(u64::from(BURST_BYTES_MAX) / self.average_bytes());
        let messages = if self.is_young && !before.burst.is_zero() { lasting.max(in_burst) } else { lasting };
        // A lower age ends every message earlier, also those that are still young enough today.
        let excess_messages = if after.age.unwrap_or(Duration::MAX) < before.age.unwrap_or(Duration::MAX) {
            messages
        } else if after.burst < before.burst {
            messages.saturating_sub(self.kept_by(after))
        } else {
            lasting.saturating_sub(self.kept_by(after))
        };
        let bytes = messages * self.average_bytes();
        Amounts { topics: 1, messages, bytes, excess_messages, ..Amounts::default() }
    }
}

impl Amounts {
    /// The numbers may come from another node, so sums saturate.
    pub fn add(&mut self, other: Self) {
        self.combine(other, u64::saturating_add);
    }

    /// Keeps the larger of each pair of numbers, for two replicas of the same topics.
    pub(super) fn raise_to(&mut self, other: Self) {
        self.combine(other, u64::max);
    }

    fn combine(&mut self, other: Self, with: fn(u64, u64) -> u64) {
        self.topics = with(self.topics, other.topics);
        self.messages = with(self.messages, other.messages);
        self.bytes = with(self.bytes, other.bytes);
        self.excess_messages = with(self.excess_messages, other.excess_messages);
        self.values = with(self.values, other.values);
        self.value_bytes = with(self.value_bytes, other.value_bytes);
    }
}

impl Estimate {
    pub fn add_stored(&mut self, from: PartitionId, to: ClassId, amounts: Amounts) {
        self.stored.entry((from, to)).or_default().add(amounts);
    }

    /// Adds the estimate of another shard or of the store of the same node.
    pub fn merge(&mut self, other: Self) {
        for ((from, to), amounts) in other.stored {
            self.add_stored(from, to, amounts);
        }
        for (set, sessions) in other.sessions {
            *self.sessions.entry(set).or_default() += sessions;
        }
        self.subscription_bytes += other.subscription_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::catch_all;

    #[test]
    fn excess_counts_the_messages_that_lower_limits_delete_earlier() {
        let before = catch_all().retain;
        let excess = |messages, after| {
            let size = TopicSize { messages, bytes: 100 * messages, is_young: true };
            size.amounts(before, after).excess_messages
        };
        assert_eq!(excess(5000, before), 0);
        assert_eq!(excess(10, Retention { messages: 10, ..before }), 0);
        assert_eq!(excess(5000, Retention { messages: 10, ..before }), 990);
        assert_eq!(excess(30, Retention { bytes: 1000, ..before }), 20);
        assert_eq!(excess(5000, Retention { burst: Duration::ZERO, ..before }), 4000);
        assert_eq!(excess(3, Retention { age: Some(Duration::from_secs(60)), ..before }), 3);
    }
}
