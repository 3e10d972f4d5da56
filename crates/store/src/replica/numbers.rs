//! Decides which sequence numbers a checkpoint keeps. As in memory, producers give up old numbers before any
//! of them is evicted.
//!
//! After a start, these numbers let the replica recognize the retry of a publish that it has already stored.
//!
//! The producer of an MQTT session at QoS 2 may use its numbers in any order. An idempotency key counts as a
//! producer too, and is treated as recent while its window lasts.

use multibeam_model::identity::{is_idempotency_key, is_unordered};
use multibeam_model::replica_message::{StoredNumber, numbers_kept_max, numbers_kept_min};
use multibeam_wire::{Offset, ProducerId};
use std::collections::BTreeMap;

/// One part in this many of the limit is for the latest numbers, whose publishes may still be in flight.
const LATEST_PART: usize = 4;

/// The numbers of one producer.
#[derive(Default)]
struct Producer {
    count: usize,
    last: Offset,
    /// It stands for an idempotency key that is within its window.
    is_young_key: bool,
    /// It is evicted only after all others.
    is_spared: bool,
    /// The number before its next one was dropped.
    has_dropped: bool,
}

/// Shortens a list that is sorted by offset to `count_max`, not counting the keys with messages after
/// `young_after_ms`. Returns whether it has evicted a whole producer.
pub(super) fn trim(numbers: &mut Vec<StoredNumber>, count_max: usize, young_after_ms: u64) -> bool {
    let mut producers: BTreeMap<ProducerId, Producer> = BTreeMap::new();
    for stored in &*numbers {
        let producer = producers.entry(stored.producer).or_default();
        producer.count += 1;
        producer.last = stored.offset;
        producer.is_young_key |= is_idempotency_key(stored.producer) && stored.time_ms >= young_after_ms;
    }
    let counted = producers.iter().filter(|(_, producer)| !producer.is_young_key);
    let count: usize = counted.map(|(id, producer)| producer.count.min(numbers_kept_max(*id))).sum();
    let mut excess = count.saturating_sub(count_max);
    let old_to = numbers.iter().nth_back(count_max / LATEST_PART).map_or(Offset(0), |stored| stored.offset);
    // The first pass drops single numbers, oldest first: always those beyond what a producer may keep, and
    // old ones for as long as the list is too long.
    numbers.retain_mut(|stored| {
        let producer = producers.get_mut(&stored.producer).expect("all producers are counted");
        let is_beyond_window = producer.count > numbers_kept_max(stored.producer);
        let is_old = stored.offset <= old_to && producer.count > numbers_kept_min(stored.producer);
        let is_given_up = !is_beyond_window && excess > 0 && is_old && !is_idempotency_key(stored.producer);
        let is_dropped = is_beyond_window || is_given_up;
        excess -= usize::from(is_given_up);
        producer.count -= usize::from(is_dropped);
        stored.follows_dropped |= producer.has_dropped;
        producer.has_dropped = is_dropped;
        !is_dropped
    });
    if excess == 0 {
        return false;
    }
    // That was not enough, so the second pass evicts whole producers, beginning with the one that has been
    // idle longest. A count of zero marks a producer as evicted.
    spare_unordered(&mut producers, count_max / 2);
    let mut by_age: Vec<_> = producers.values_mut().filter(|producer| !producer.is_young_key).collect();
    by_age.sort_unstable_by_key(|producer| (producer.is_spared, producer.last));
    for producer in by_age {
        if excess > 0 {
            excess = excess.saturating_sub(std::mem::take(&mut producer.count));
        }
    }
    numbers.retain(|stored| producers[&stored.producer].count > 0);
    true
}

/// Spares the latest producers of QoS 2, up to `count_max` numbers. As in memory, other producers must not
/// evict them.
fn spare_unordered(producers: &mut BTreeMap<ProducerId, Producer>, count_max: usize) {
    let mut unordered: Vec<_> = producers.iter_mut().filter(|(id, _)| is_unordered(**id)).collect();
    unordered.sort_unstable_by_key(|(_, producer)| producer.last);
    let mut count = 0;
    for (_, producer) in unordered.into_iter().rev() {
        count += producer.count;
        producer.is_spared = count <= count_max;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::net::IpAddr;
    use multibeam_model::identity::{producer_of_key, unordered_producer};

    #[test]
    fn sessions_at_qos_2_outlast_other_producers_up_to_half_of_the_limit() {
        let sessions = (0..8).map(|session| unordered_producer(None, session));
        let producers = sessions.chain((0..100).map(ProducerId));
        let number =
            |(producer, offset)| StoredNumber { producer, offset: Offset(offset), ..StoredNumber::default() };
        let mut numbers: Vec<_> = producers.zip(1..).map(number).collect();
        assert!(trim(&mut numbers, 10, 0));
        let offsets: Vec<_> = numbers.iter().map(|stored| stored.offset.0).collect();
        assert_eq!(offsets, [4, 5, 6, 7, 8, 104, 105, 106, 107, 108]);
    }

    #[test]
    fn old_numbers_go_before_producers_and_young_keys_stay() {
        let producer = producer_of_key(None, IpAddr::from([10, 0, 0, 1]).into(), b"key");
        let key = StoredNumber { producer, time_ms: 5, ..StoredNumber::default() };
        let of_devices = (0..1000).map(|index| StoredNumber {
            producer: ProducerId((index % 10).into()),
            number: index / 10,
            offset: Offset(index + 1),
            ..StoredNumber::default()
        });
        let mut numbers: Vec<_> = std::iter::once(key).chain(of_devices).collect();
        assert!(!trim(&mut numbers, 50, 5));
        assert_eq!((numbers.len(), numbers.iter().filter(|stored| stored.follows_dropped).count()), (51, 10));
        assert!(trim(&mut numbers, 0, 5));
        assert_eq!(numbers, [key]);
        assert!(trim(&mut numbers, 0, 6));
        assert_eq!(numbers, []);
    }
}
