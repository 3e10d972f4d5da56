//! [`HeadScan`]: estimates from the index entries of a replica what a change of the classes would move or
//! delete.
//!
//! It reads nothing from the file. A block of archived index entries counts for the set of its first name.

use super::stored_log::StoredLog;
use multibeam_model::class::{Amounts, ClassId, Estimate, EstimateRequest, PartitionId, TopicSize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// The index entries of one step. The store is locked meanwhile, for less than a millisecond.
const STEP_HEADS: usize = 2048;

/// A scan of one replica, in steps between which the replica may change.
#[derive(Debug)]
pub struct HeadScan {
    partition: PartitionId,
    /// The last topic that was counted.
    counted_to: SmolStr,
    by_set: BTreeMap<ClassId, Amounts>,
}

impl HeadScan {
    #[must_use]
    pub fn new(partition: PartitionId) -> Self {
        Self { partition, counted_to: SmolStr::default(), by_set: BTreeMap::new() }
    }

    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Counts some more topics, and returns the result after the last ones.
    pub fn step(&mut self, log: &StoredLog, request: &EstimateRequest) -> Option<Estimate> {
        // After a crash, the tail has messages that were acknowledged (D20).
        let mut uncommitted = BTreeMap::<&str, TopicSize>::new();
        for entry in log.header.tail.iter().filter(|entry| !entry.is_only_trim()) {
            let size = uncommitted.entry(&entry.topic).or_default();
            size.messages += 1;
            size.bytes += (entry.topic.len() + entry.body.len()) as u64;
            size.is_young = true;
        }
        let rule = log.rule();
        let mut heads = log.heads.range::<str, _>((Excluded(self.counted_to.as_str()), Unbounded));
        for (topic, head) in heads.by_ref().take(STEP_HEADS) {
            let mut size = uncommitted.get(topic.as_str()).copied().unwrap_or_default();
            if !rule.is_empty(head) {
                // The totals also count the messages that are removed, and each message has its own offset.
                let messages = head.totals.messages.min(head.last.0 - head.start.0);
                size.messages += messages;
                size.bytes += head.totals.bytes / head.totals.messages.max(1) * messages;
                size.is_young |= head.last > rule.trims.present.burst_to;
            }
            self.count(request, topic, size);
            self.counted_to = topic.clone();
        }
        if heads.next().is_some() {
            return None;
        }
        for (topic, size) in uncommitted.into_iter().filter(|(topic, _)| !log.heads.contains_key(*topic)) {
            self.count(request, topic, size);
        }
        self.count_archived(log, request);
        Some(self.result(log))
    }

    fn count(&mut self, request: &EstimateRequest, topic: &str, size: TopicSize) {
        if let Some((set, amounts)) = request.measure(self.partition, topic, size) {
            self.by_set.entry(set).or_default().add(amounts);
        }
    }

    /// The directory has no totals, so each archived topic counts as one message of the average size of a
    /// topic. Any lower retention may delete it.
    fn count_archived(&mut self, log: &StoredLog, request: &EstimateRequest) {
        let bytes = log.bytes() / log.topics().max(1);
        for (first, topics) in log.archive.base_blocks() {
            let (from, _) = request.before.set_of(first);
            let (to, _) = request.after.set_of(first);
            let excess_messages = if to.settings.retains_less_than(&from.settings) { topics } else { 0 };
            let amounts = Amounts {
                topics,
                messages: topics,
                bytes: topics * bytes,
                excess_messages,
                ..Amounts::default()
            };
            self.by_set.entry(to.id).or_default().add(amounts);
        }
    }

    /// The index entries do not tell what age and compactions have removed, so the amounts are scaled down if
    /// their sum exceeds the size of the replica. Rounding up keeps a small amount from becoming none.
    fn result(&self, log: &StoredLog) -> Estimate {
        let counted: u64 = self.by_set.values().map(|amounts| amounts.bytes).sum();
        let in_tail: usize = log.header.tail.iter().map(|entry| entry.topic.len() + entry.body.len()).sum();
        let factor = ((log.bytes() + in_tail as u64).max(1) as f64 / counted.max(1) as f64).min(1.0);
        let scaled = |amount: u64| (amount as f64 * factor).ceil() as u64;
        let mut estimate = Estimate::default();
        for (set, amounts) in &self.by_set {
            let amounts = Amounts {
                messages: scaled(amounts.messages),
                bytes: scaled(amounts.bytes),
                excess_messages: scaled(amounts.excess_messages),
                ..*amounts
            };
            estimate.add_stored(self.partition, *set, amounts);
        }
        estimate
    }
}
