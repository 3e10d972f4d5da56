//! The sequence numbers that a child gets from its parent in a change of the classes (G8).
//!
//! A number whose topic is unknown goes to every child, so the copies can be many times the original. They
//! must not push out the producers that are publishing. A full table therefore leaves out the copies that no
//! retry is likely to ask for, and records them as forgotten.

use super::{Dedup, History, seconds};
use crate::commands::pieces::{Common, Forgotten, ForgottenNumbers, NumberAges};
use crate::partition::times::TimeIndex;
use multibeam_model::Time;
use multibeam_model::identity::is_idempotency_key;
use multibeam_model::replica_message::{SnapshotChunk, StoredNumber};
use multibeam_wire::Offset;

/// A message is old after this many seconds. That is longer than any link can delay a retry of a node.
const OLD_S: u32 = 120;

/// The number of offsets before the end of a parent whose messages are recent. A full tail has fewer.
const RECENT_OFFSETS: u64 = 8192;

/// The ages of the messages of a parent that has committed up to `applied`. The wall clock shows `wall_ms`.
pub(in crate::partition) fn number_ages(times: &TimeIndex, applied: Offset, wall_ms: u64) -> NumberAges {
    NumberAges {
        old_to: times.before(wall_ms.saturating_sub(1000 * u64::from(OLD_S))),
        recent_after: Offset(applied.0.saturating_sub(RECENT_OFFSETS)),
    }
}

impl Dedup {
    /// What the tables may have evicted of the messages after an offset.
    pub(in crate::partition) fn forgotten_after(&self, history: History, after: Offset) -> ForgottenNumbers {
        ForgottenNumbers {
            producers: self.producers.evictions.after(history, after),
            unordered: self.unordered.evictions.after(history, after),
            keys: self.keys.evictions.after(history, after),
        }
    }

    /// As [`Dedup::handle_chunk`], for the chunk of a child. It takes over the exact bounds of what the
    /// parent has forgotten, so that the publishes which are in flight at the switch are known to be new
    /// (G9).
    pub(in crate::partition) fn handle_piece(
        &mut self,
        history: History,
        chunk: &SnapshotChunk,
        common: &Common,
        now: Time,
    ) {
        self.producers.set_time(now);
        self.unordered.set_time(now);
        for stored in &chunk.numbers {
            let content = chunk.content_at(stored.offset);
            if is_idempotency_key(stored.producer) {
                let age_ms = chunk.time_ms.saturating_sub(stored.time_ms);
                self.keys.add_copy(history, stored, content, age_ms, now);
            } else {
                self.add_or_forget(history, stored, content, common.number_ages, now);
            }
        }
        self.producers.reserve(self.unordered.bytes());
        let ForgottenNumbers { producers, unordered, keys } = common.forgotten;
        if let Some(forgotten) = producers {
            self.producers.mark_forgotten(history, forgotten);
        }
        if let Some(forgotten) = unordered {
            self.unordered.mark_forgotten(history, forgotten);
        }
        if let Some(Forgotten { to, stored_s }) = keys {
            self.keys.evictions.add(history, to, stored_s);
        }
    }

    /// Remembers the number of a producer, unless that would displace more useful ones. `content` is set if
    /// the child has its message.
    fn add_or_forget(
        &mut self,
        history: History,
        stored: &StoredNumber,
        content: Option<u32>,
        ages: NumberAges,
        now: Time,
    ) {
        let is_old = stored.offset <= ages.old_to;
        let table = self.table_mut(stored.producer);
        let is_wanted = match content {
            Some(_) => !is_old || !table.is_full(),
            None => (!is_old && stored.offset > ages.recent_after) || !table.is_half_full(),
        };
        // A hole among the numbers of a known producer would make a stored message look new.
        if is_wanted || table.contains(history, stored.producer) {
            table.add_copied(history, stored, content);
        } else {
            let stored_s = seconds(now).saturating_sub(if is_old { OLD_S } else { 0 });
            table.mark_forgotten(history, Forgotten { to: stored.offset, stored_s });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command::Attempt;
    use crate::config::ShardConfig;
    use crate::partition::dedup::{KEY_BYTES, Verdict};
    use multibeam_model::class::PartitionId;
    use multibeam_model::entry::Entry;
    use multibeam_wire::{Generation, ProducerId};

    const NOW: Time = Time(1_000_000_000);
    const CHILD: History = History { partition: PartitionId::from_number(1 << 16), resets: 1 };

    fn small_table() -> Dedup {
        Dedup::new(1, &ShardConfig { dedup_bytes_max: 16 << 10, ..ShardConfig::default() })
    }

    /// A retry by the node, which has first sent the message after this offset.
    fn resent_after(offset: u64) -> Attempt {
        let retry_of = Some(Generation(1));
        Attempt { retry_of, is_resent_by_node: true, sent_after: Offset(offset), predecessor: None }
    }

    #[test]
    fn child_is_uncertain_only_of_what_its_parent_has_forgotten() {
        let mut dedup = small_table();
        let producers = Some(Forgotten { to: Offset(10), stored_s: seconds(NOW) });
        let common =
            Common { forgotten: ForgottenNumbers { producers, ..Default::default() }, ..Common::default() };
        dedup.handle_piece(
            CHILD,
            &SnapshotChunk { to: Offset(100), ..SnapshotChunk::default() },
            &common,
            NOW,
        );
        let verdicts = [9, 10].map(|offset| dedup.look_up(CHILD, &Entry::default(), resent_after(offset)));
        assert_eq!(verdicts, [Verdict::Expired, Verdict::Fresh]);
    }

    #[test]
    fn young_copies_of_keys_beyond_the_budget_are_on_loan() {
        let mut dedup = small_table();
        for at in 1..=1000 {
            let entry = Entry { producer: ProducerId(at.into()), number: 1, ..Entry::default() };
            dedup.keys.add_copy(CHILD, &StoredNumber::of(&entry, Offset(at)), None, 0, NOW);
        }
        assert_eq!((dedup.keys.bytes(), dedup.keys.loan_bytes()), (0, 1000 * KEY_BYTES - (16 << 10)));
        dedup.keys.evict(NOW + 2 * ShardConfig::default().idempotency_window);
        assert_eq!(dedup.keys.loan_bytes(), 0);
    }

    #[test]
    fn numbers_of_unknown_topics_do_not_evict_other_producers() {
        let mut dedup = small_table();
        let neighbour = History { partition: PartitionId::default(), resets: 0 };
        let entry =
            |producer: u64| Entry { producer: ProducerId(producer.into()), number: 1, ..Entry::default() };
        dedup.handle_commit(neighbour, Offset(1), &entry(0), NOW);

        let numbers = (1..=1000).map(|at| StoredNumber::of(&entry(at), Offset(at))).collect();
        let chunk = SnapshotChunk { to: Offset(1000), numbers, ..SnapshotChunk::default() };
        let number_ages = NumberAges { old_to: Offset(0), recent_after: Offset(999) };
        dedup.handle_piece(CHILD, &chunk, &Common { number_ages, ..Common::default() }, NOW);

        let retry = |history, producer| dedup.look_up(history, &entry(producer), resent_after(0));
        assert_eq!(retry(neighbour, 0), Verdict::Stored(Offset(1)));
        assert_eq!(retry(CHILD, 999), Verdict::Expired);
        assert_eq!(retry(CHILD, 1000), Verdict::Stored(Offset(1000)));
    }
}
