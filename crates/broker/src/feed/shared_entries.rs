//! The entries that a home shard shares with readers on other shards.

use crate::log::segment::IndexEntry;
use crate::log::topic_log::TopicLog;
use crate::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::{Entry, EntryPool};
use multibeam_wire::{Delivery, Position, ProducerId};
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::sync::Arc;

/// As many entries as the rings to a few shards hold.
const SHARED_MAX: usize = 1024;

/// The memory of those entries. No budget pays for them once their messages are evicted.
const SHARED_BYTES_MAX: usize = 256 << 10;

/// Readers release entries in order. If the entry this many places after the oldest one is unused, the oldest
/// one has another owner.
const OVERTAKEN_BY: usize = 16;

/// Recently sent entries. All readers of a message get the same entry, and its memory is reused once they
/// have dropped it.
#[derive(Debug, Default)]
pub struct SharedEntries {
    recent: VecDeque<(PartitionId, Position, Arc<Entry>)>,
    /// The memory of the entries in `recent`.
    bytes: usize,
}

impl SharedEntries {
    /// Remembers the entry of a message, so that readers get it without a copy. It first returns older
    /// entries that are unused to `pool`.
    pub(super) fn insert(
        &mut self,
        partition: PartitionId,
        position: Position,
        entry: &Arc<Entry>,
        pool: &mut EntryPool,
    ) {
        // The message is inserted for each of its readers, and for each log that has it.
        if self.recent.back().is_some_and(|(.., last)| Arc::ptr_eq(last, entry)) {
            return;
        }
        self.release(pool);
        self.bytes += entry.bytes();
        self.recent.push_back((partition, position, Arc::clone(entry)));
    }

    /// Returns the oldest entries to the pool, as far as all readers have dropped them.
    pub(super) fn release(&mut self, pool: &mut EntryPool) {
        while self.may_release_oldest()
            && let Some((.., oldest)) = self.recent.pop_front()
        {
            self.bytes -= oldest.bytes();
            pool.release(oldest);
        }
    }

    /// Whether the oldest entry is unused, or is given up although it is not. An entry can stay in use for
    /// long, for example as a last value, and must not keep the later ones alive.
    fn may_release_oldest(&self) -> bool {
        let is_unused = |at| self.recent.get(at).is_some_and(|(.., entry)| Arc::strong_count(entry) == 1);
        is_unused(0)
            || is_unused(OVERTAKEN_BY)
            || self.recent.len() >= SHARED_MAX
            || self.bytes > SHARED_BYTES_MAX
    }

    /// The entry for a message of a topic log. For a reader that lags, it may have to be copied from the log.
    /// `stored` and `delivery` are what [`TopicLog::message`] has returned for it. A new copy is remembered
    /// for the other readers.
    pub fn entry(
        &mut self,
        log: &TopicLog,
        stored: IndexEntry,
        delivery: &Delivery<'_>,
        pool: &mut EntryPool,
    ) -> Arc<Entry> {
        // Filters that lag are at different messages, so the newest entry may not be the one. The larger the
        // body, the longer a search is cheaper than another copy.
        let mut recent = self.recent.iter().rev().take(work::look_back(delivery.body.len()));
        if let Some((.., entry)) = recent
            .find(|(partition, position, _)| (*partition, *position) == (log.partition, delivery.position))
        {
            return Arc::clone(entry);
        }
        let entry = copy_entry(log, stored, delivery, pool);
        self.insert(log.partition, delivery.position, &entry, pool);
        entry
    }
}

/// Copies a message of a topic log into an entry.
pub(super) fn copy_entry(
    log: &TopicLog,
    stored: IndexEntry,
    delivery: &Delivery<'_>,
    pool: &mut EntryPool,
) -> Arc<Entry> {
    pool.fill(|entry| {
        // The entry is reused, and a log does not store the producer, which only deduplication needs.
        entry.producer = ProducerId::default();
        entry.number = 0;
        entry.ingress = stored.ingress;
        entry.topic = delivery.topic.map_or_else(|| log.text.clone(), SmolStr::new);
        entry.copy_content(delivery, log.large_body_of(delivery), stored.ttl_ms(), log.user());
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_that_stays_in_use_keeps_few_others_alive() {
        for (body_bytes, kept_max) in [(10, OVERTAKEN_BY + 1), (1 << 20, 1)] {
            let mut shared = SharedEntries::default();
            let mut pool = EntryPool::default();
            let mut send = |offset| {
                let entry = pool.fill(|entry| entry.body.set(&vec![0; body_bytes]));
                shared.insert(PartitionId::default(), Position::new(1, offset), &entry, &mut pool);
                entry
            };
            let _last_value = send(0);
            (1..50).for_each(|offset| drop(send(offset)));
            assert!(shared.recent.len() <= kept_max, "{} of {body_bytes} bytes", shared.recent.len());
        }
    }
}
