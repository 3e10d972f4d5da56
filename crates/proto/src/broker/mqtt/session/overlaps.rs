//! [`Overlaps`]: which subscriptions of a session can match the same topic. A client of MQTT 3 expects one copy of such a message.

use super::Subscription;
use crate::time::Time;
use multibeam_wire::mqtt::names;
use std::collections::{BTreeMap, BTreeSet};

/// Beyond this many pairs, further subscriptions get copies of their own.
const PAIRS_MAX: usize = 16 << 10;

/// Most sessions have none.
#[derive(Debug, Default)]
pub(in super::super) struct Overlaps(Option<Box<Pairs>>);

#[derive(Debug, Default)]
struct Pairs {
    /// The numbers of two subscriptions, in both orders.
    pairs: BTreeSet<(u32, u32)>,
    /// For the younger subscription of each pair: a time from which it gets every message.
    begun_at: BTreeMap<u32, Time>,
}

impl Overlaps {
    /// Compares a subscription that has begun by `now` with the older ones of its session.
    pub(in super::super) fn add(&mut self, older: &[Subscription], new: &Subscription, now: Time) {
        let is_plain = |subscription: &Subscription| names::split_shared(&subscription.filter).0.is_none();
        for other in older
            .iter()
            .filter(|other| can_overlap(&other.filter, &new.filter) && is_plain(other) && is_plain(new))
        {
            let known = self.0.get_or_insert_default();
            if known.pairs.len() < PAIRS_MAX {
                known.pairs.extend([(other.number, new.number), (new.number, other.number)]);
                known.begun_at.insert(new.number, now);
            }
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        for other in self.of(number).collect::<Vec<_>>() {
            let Some(known) = &mut self.0 else { return };
            known.pairs.remove(&(number, other));
            known.pairs.remove(&(other, number));
        }
        if let Some(known) = &mut self.0 {
            known.begun_at.remove(&number);
        }
        self.0.take_if(|known| known.pairs.is_empty());
    }

    /// The subscriptions that overlap with one.
    pub(in super::super) fn of(&self, number: u32) -> impl Iterator<Item = u32> {
        self.0
            .iter()
            .flat_map(move |known| known.pairs.range((number, 0)..=(number, u32::MAX)))
            .map(|(_, other)| *other)
    }

    /// Whether the subscription `other` had begun when a message arrived that `own` gets.
    pub(in super::super) fn had_begun(&self, other: u32, own: u32, arrived_at: Time) -> bool {
        let begun_at = self.0.as_ref().and_then(|known| known.begun_at.get(&other));
        other < own || begun_at.is_some_and(|at| arrived_at > *at)
    }

    pub(super) fn bytes(&self) -> usize {
        self.0
            .as_ref()
            .map_or(0, |known| size_of::<Pairs>() + 16 * known.pairs.len() + 32 * known.begun_at.len())
    }
}

/// Whether some topic matches both filters. A topic name is a filter too.
pub(in super::super) fn can_overlap(first: &str, second: &str) -> bool {
    let mut levels = [first, second].map(|filter| filter.split('/'));
    loop {
        match levels.each_mut().map(Iterator::next) {
            [Some("#"), _] | [_, Some("#")] | [None, None] => return true,
            [Some(first), Some(second)] if first == second || first == "+" || second == "+" => {}
            [_, _] => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_overlap_if_a_topic_matches_both() {
        for (first, second, overlap) in
            [("a/#", "a", true), ("a/+/c", "+/b/#", true), ("a/+", "a", false), ("a/b", "a/c", false)]
        {
            assert_eq!(
                [can_overlap(first, second), can_overlap(second, first)],
                [overlap; 2],
                "{first} {second}"
            );
        }
    }
}
