//! [`TailNumbers`]: finds the uncommitted entries of a partition by their producer and sequence number.
//!
//! Deduplication knows only committed messages. Without this index, a retry that arrives before the commit of
//! its first attempt would be stored a second time.

use multibeam_model::identity::is_unordered;
use multibeam_wire::{Offset, ProducerId};
use std::collections::BTreeMap;

/// A producer and one of its sequence numbers.
type Key = (ProducerId, u64);

#[derive(Debug, Default)]
pub(super) struct TailNumbers {
    /// The newest entry. Most tails have only one, so keeping it out of the map saves an allocation.
    newest: Option<(Key, Offset)>,
    /// The entries before it.
    older: BTreeMap<Key, Offset>,
}

impl TailNumbers {
    /// The producer's lowest sequence number that is at least `number`, and its offset. Of an unordered
    /// producer, only that number counts.
    #[inline(always)]
    pub(super) fn next(&self, producer: ProducerId, number: u64) -> Option<(u64, Offset)> {
        // A leader without followers commits each entry before it appends the next.
        if self.newest.is_none() && self.older.is_empty() {
            return None;
        }
        let highest = if is_unordered(producer) { number } else { u64::MAX };
        let range = (producer, number)..=(producer, highest);
        let newest = self.newest.filter(|(key, _)| range.contains(key));
        let older = self.older.range(range).next().map(|(key, offset)| (*key, *offset));
        let ((_, lowest), offset) = older.into_iter().chain(newest).min()?;
        Some((lowest, offset))
    }

    /// Adds an entry that was appended to the tail.
    #[inline]
    pub(super) fn add(&mut self, producer: ProducerId, number: u64, offset: Offset) {
        if let Some((key, offset)) = self.newest.replace(((producer, number), offset)) {
            self.older.insert(key, offset);
        }
    }

    /// Removes an entry that has left the tail. It is not here if this replica has got it from its leader.
    pub(super) fn remove(&mut self, producer: ProducerId, number: u64) {
        if self.older.remove(&(producer, number)).is_none() {
            self.newest.take_if(|(key, _)| *key == (producer, number));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::VecDeque;

    proptest! {
        #[test]
        fn tail_numbers_agree_with_a_queue(steps in vec((any::<bool>(), 0u128..3), 1..60)) {
            let mut numbers = TailNumbers::default();
            let mut queue = VecDeque::new();
            for (number, (is_new, producer)) in (1..).zip(steps) {
                if is_new {
                    numbers.add(ProducerId(producer), number, Offset(number));
                    queue.push_back((ProducerId(producer), number));
                } else if let Some((producer, number)) = queue.pop_front() {
                    numbers.remove(producer, number);
                }
                for producer in (0..3).map(ProducerId) {
                    for from in [0, number / 2, number] {
                        let next = queue.iter().find(|(other, number)| *other == producer && *number >= from);
                        let next = next.map(|(_, number)| (*number, Offset(*number)));
                        prop_assert_eq!(numbers.next(producer, from), next);
                    }
                }
            }
        }
    }
}
