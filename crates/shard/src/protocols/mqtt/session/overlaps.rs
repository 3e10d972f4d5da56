//! [`Overlaps`]: which subscriptions of a session can match the same topic. A client of MQTT 3 expects one
//! copy of such a message.

use super::Subscription;
use multibeam_model::Time;
use multibeam_wire::mqtt::names;
use std::collections::{BTreeMap, BTreeSet};

/// Beyond this many pairs, further subscriptions get copies of their own.
const PAIRS_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub(in super::super) struct Overlaps {
    /// `None` while no subscriptions overlap, as in most sessions.
    table: Option<Box<Pairs>>,
}

#[derive(Debug, Default)]
struct Pairs {
    /// The numbers of two subscriptions, in both orders.
    pairs: BTreeSet<(u32, u32)>,
    /// For the younger subscription of each pair: a time from which it gets every message.
    begun_at: BTreeMap<u32, Time>,
}

impl Overlaps {
    /// Compares a subscription that has begun by `now` with the older ones of its session.
    pub(super) fn add<'a>(
        &mut self,
        older: impl Iterator<Item = &'a Subscription>,
        new: &Subscription,
        now: Time,
    ) {
        // A shared subscription gets only some of the messages, so it can't stand in for another one.
        let is_plain = |subscription: &Subscription| names::split_shared(&subscription.filter).0.is_none();
        let overlaps = |other: &&Subscription| {
            can_overlap(&other.filter, &new.filter) && is_plain(other) && is_plain(new)
        };
        for other in older.filter(overlaps) {
            let table = self.table.get_or_insert_default();
            if table.pairs.len() < PAIRS_MAX {
                table.pairs.extend([(other.number, new.number), (new.number, other.number)]);
                table.begun_at.insert(new.number, now);
            }
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        let others: Vec<u32> = self.of(number).collect();
        if let Some(table) = &mut self.table {
            for other in others {
                table.pairs.remove(&(number, other));
                table.pairs.remove(&(other, number));
            }
            table.begun_at.remove(&number);
        }
        self.table.take_if(|table| table.pairs.is_empty());
    }

    /// The subscriptions that overlap with one.
    pub(in super::super) fn of(&self, number: u32) -> impl Iterator<Item = u32> {
        self.table
            .iter()
            .flat_map(move |table| table.pairs.range((number, 0)..=(number, u32::MAX)))
            .map(|(_, other)| *other)
    }

    /// Whether the subscription `other` had begun when a message arrived that `own` gets.
    pub(in super::super) fn had_begun(&self, other: u32, own: u32, arrived_at: Time) -> bool {
        let begun_at = self.table.as_ref().and_then(|table| table.begun_at.get(&other));
        // Numbers rise, so a subscription with a lower one had begun before `own`.
        other < own || begun_at.is_some_and(|at| arrived_at > *at)
    }

    pub(super) fn bytes(&self) -> usize {
        self.table
            .as_ref()
            .map_or(0, |table| size_of::<Pairs>() + 16 * table.pairs.len() + 32 * table.begun_at.len())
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
