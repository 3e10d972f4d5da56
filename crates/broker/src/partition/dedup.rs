//! Deduplication: recognises retried publishes by their producer and sequence number.
//!
//! Producers give their messages increasing sequence numbers. A higher number than the last stored one is
//! new, and a remembered one is a duplicate. Any other recent number was overtaken by a later one and will
//! never be stored, because a producer's messages must stay in order. A hash of the content detects a
//! producer that reuses a number for a different message. The exception is the unordered producer of an MQTT
//! session at QoS 2, for which every number is new unless it is remembered.
//!
//! An idempotency key stands for a producer too. It has few messages and has to last for a stated time,
//! whereas a connection has many, of which only the latest matter. So the two kinds have separate tables and
//! budgets.
//!
//! Unordered producers have a table of their own too, because MQTT cannot report that a number was forgotten.
//! Other producers never evict them, and they may take up to half of the budget of those.
//!
//! All messages of a session at QoS 2 share one unordered producer, because a client may send new publishes
//! before it repeats old ones. The memory for them therefore grows with the sessions, and not with their
//! messages.

mod evictions;
mod keys;
mod producers;
mod split;

pub use keys::KEY_BYTES;
pub use producers::{NUMBER_BYTES, PRODUCER_BYTES};
pub(super) use split::number_ages;

use crate::commands::command::Attempt;
use crate::config::ShardConfig;
use keys::Keys;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::identity::{is_idempotency_key, is_unordered};
use multibeam_model::replica_message::{SnapshotChunk, StoredNumber};
use multibeam_wire::{Offset, ProducerId};
use producers::Producers;

/// Identifies a partition since its last reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct History {
    pub(crate) partition: PartitionId,
    /// Number of generations that have begun since this process started. Lookups do not find entries of
    /// earlier generations.
    pub(crate) resets: u16,
}

/// Result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Not stored yet.
    Fresh,
    /// The message is stored at this offset.
    Stored(Offset),
    /// A different message is stored with this sequence number.
    Reused,
    /// The message is not stored and never will be, because a later sequence number is stored.
    Passed,
    /// It is unknown whether the message was stored, because its sequence number is older than the window, or
    /// its producer or key may have been evicted.
    Expired,
}

#[derive(Debug)]
pub(super) struct Dedup {
    producers: Producers,
    unordered: Producers,
    pub(super) keys: Keys,
}

/// The monotonic clock in whole seconds.
const fn seconds(time: Time) -> u32 {
    (time.0 / 1_000_000) as u32
}

impl Dedup {
    pub(super) fn new(secret: u64, config: &ShardConfig) -> Self {
        Self {
            producers: Producers::new(secret, config.dedup_bytes_max),
            unordered: Producers::new(secret, config.dedup_bytes_max / 2),
            keys: Keys::new(secret, config.dedup_bytes_max, config.idempotency_window),
        }
    }

    /// The memory of the producers that are not keys.
    pub(super) fn producer_bytes(&self) -> usize {
        self.producers.bytes() + self.unordered.bytes()
    }

    /// The number of those producers, each counted for every partition to which it publishes.
    pub(super) fn producer_count(&self) -> usize {
        self.producers.len() + self.unordered.len()
    }

    /// The table of a producer that is not a key.
    const fn table(&self, producer: ProducerId) -> &Producers {
        if is_unordered(producer) { &self.unordered } else { &self.producers }
    }

    const fn table_mut(&mut self, producer: ProducerId) -> &mut Producers {
        if is_unordered(producer) { &mut self.unordered } else { &mut self.producers }
    }

    /// Whether a message is among the committed ones. The caller has to search the tail. `attempt` tells
    /// whether and since when the publish is a retry. If its first attempt may have been evicted since, an
    /// unknown number is `Expired` and not `Fresh`.
    pub(super) fn look_up(&self, history: History, entry: &Entry, attempt: Attempt) -> Verdict {
        let Entry { producer, number, .. } = *entry;
        if is_idempotency_key(producer) {
            let may_be_evicted = self.keys.evictions.may_include(history, entry, attempt);
            self.keys.look_up(history, producer, number, || entry.content(), may_be_evicted)
        } else {
            let may_be_evicted = self.table(producer).evictions.may_include(history, entry, attempt);
            self.table(producer).look_up(history, producer, number, || entry.content(), may_be_evicted)
        }
    }

    /// Whether the producer is known to have stored a message with this sequence number or, unless it is
    /// unordered, a higher one.
    pub(super) fn has_reached(&self, history: History, producer: ProducerId, number: u64) -> bool {
        if is_idempotency_key(producer) {
            self.keys.has_reached(history, producer, number)
        } else {
            self.table(producer).has_reached(history, producer, number)
        }
    }

    /// Counts a retry as a use of its producer, because further retries may follow.
    pub(super) fn handle_retry(&mut self, history: History, producer: ProducerId) {
        self.table_mut(producer).handle_retry(history, producer);
    }

    /// Remembers the sequence number of a message that has just been committed.
    #[inline]
    pub(super) fn handle_commit(&mut self, history: History, offset: Offset, entry: &Entry, now: Time) {
        if is_idempotency_key(entry.producer) {
            let age_ms = 0;
            self.keys.add(history, &StoredNumber::of(entry, offset), Some(entry.content()), age_ms, now);
        } else {
            self.producers.set_time(now);
            self.unordered.set_time(now);
            let table = self.table_mut(entry.producer);
            table.add_stored(history, entry.producer, entry.number, offset, Some(entry.content()));
            // The two tables share one budget, and the ordered producers have to give way.
            if is_unordered(entry.producer) {
                self.producers.reserve(self.unordered.bytes());
            }
        }
    }

    /// Remembers the sequence numbers of a chunk from another replica or from the disk. This may evict other
    /// producers and keys to stay within the budgets.
    pub(super) fn handle_chunk(&mut self, history: History, chunk: &SnapshotChunk, now: Time) {
        self.producers.set_time(now);
        self.unordered.set_time(now);
        for stored in &chunk.numbers {
            // The chunk has no hashes, so the content is unknown for a message that it does not retain.
            let content = chunk.content_at(stored.offset);
            if is_idempotency_key(stored.producer) {
                // The age counts only up to the last message, so neither downtime nor the clock of this node
                // shortens a key's time.
                let age_ms = chunk.time_ms.saturating_sub(stored.time_ms);
                self.keys.add(history, stored, content, age_ms, now);
            } else {
                self.table_mut(stored.producer).add_copied(history, stored, content);
            }
        }
        self.producers.reserve(self.unordered.bytes());
        // The chunk does not say from which table, so an unknown retry is uncertain in all three.
        if chunk.has_evicted_producers {
            self.producers.mark_evicted(history, chunk.to);
            self.unordered.mark_evicted(history, chunk.to);
            self.keys.evictions.add(history, chunk.to, seconds(now));
        }
    }

    /// The sequence numbers of the messages after one offset and up to another, in any order. Of those with
    /// keys, it has only the first `keys_max`, which `clock` dates.
    pub(super) fn numbers_between(
        &self,
        history: History,
        after: Offset,
        to: Offset,
        keys_max: usize,
        clock: Clock,
    ) -> Vec<StoredNumber> {
        let mut numbers = self.producers.numbers_between(history, after, to);
        numbers.extend(self.unordered.numbers_between(history, after, to));
        let keyed = self.keys.numbers_after(history, after, clock.now, clock.wall_ms);
        numbers.extend(keyed.take_while(|stored| stored.offset <= to).take(keys_max));
        numbers
    }

    /// Whether producers or keys of this partition were evicted, so that their sequence numbers are unknown.
    pub(super) fn has_evicted(&self, history: History) -> bool {
        self.producers.has_evicted(history)
            || self.unordered.has_evicted(history)
            || self.keys.has_evicted(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::identity::unordered_producer;
    use multibeam_wire::Generation;

    #[test]
    fn other_producers_do_not_evict_a_session_at_qos_2() {
        let history = History { partition: PartitionId::default(), resets: 0 };
        let config = ShardConfig { dedup_bytes_max: 16 << 10, ..ShardConfig::default() };
        let mut dedup = Dedup::new(1, &config);
        let exact = Entry { producer: unordered_producer(None, 7), number: 99, ..Entry::default() };
        dedup.handle_commit(history, Offset(1), &exact, Time(0));
        for offset in 2..1000 {
            // They belong to many users, so that none of those has to give way first.
            let other =
                Entry { producer: ProducerId(u128::from(offset) << 100), number: 1, ..Entry::default() };
            dedup.handle_commit(history, Offset(offset), &other, Time(0));
            assert!(dedup.producer_bytes() <= config.dedup_bytes_max);
        }
        assert_eq!(dedup.look_up(history, &exact, Attempt::default()), Verdict::Stored(Offset(1)));
    }

    #[test]
    fn replica_that_has_just_copied_a_full_table_takes_publishes_that_were_first_sent_after_the_copy() {
        let history = History { partition: PartitionId::default(), resets: 0 };
        let mut dedup = Dedup::new(1, &ShardConfig::default());
        let chunk =
            SnapshotChunk { to: Offset(100), has_evicted_producers: true, ..SnapshotChunk::default() };
        dedup.handle_chunk(history, &chunk, Time(1_000_000));
        let resent = Attempt { retry_of: Some(Generation(1)), is_resent_by_node: true, ..Attempt::default() };
        let verdicts = [99, 100].map(|offset| {
            dedup.look_up(history, &Entry::default(), Attempt { sent_after: Offset(offset), ..resent })
        });
        assert_eq!(verdicts, [Verdict::Expired, Verdict::Fresh]);
    }
}
