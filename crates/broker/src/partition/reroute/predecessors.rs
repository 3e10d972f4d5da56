//! The predecessors of rerouted publishes.
//!
//! A publish may name the previous message of its publisher in the same partition, and is then refused unless
//! that is stored. After a split, the two may be in different partitions, and the child would wait in vain.
//! So [`Chains`] finds the nearest earlier message that goes to the same partition. A predecessor that has
//! its result already is no longer needed, unless [`Refusals`] says that it may have failed.

use crate::commands::call::CALL_MAX;
use crate::commands::command::Predecessor;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::limits::{LEADER_WAIT_MAX, SPLIT_ALLOWANCE};
use multibeam_random::mix;
use multibeam_wire::{ErrorCode, ProducerId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long after a refusal a publish that names the refused one may still be waiting. An HTTP call goes on
/// publishing until its end, whereas an MQTT connection stops as soon as it learns of the refusal.
const REFUSAL_RELEVANT: Duration = CALL_MAX.saturating_add(LEADER_WAIT_MAX).saturating_add(SPLIT_ALLOWANCE);

/// The refusals that [`Refusals`] remembers exactly.
const EXACT_MAX: usize = 4096;

/// Cells of [`Refusals`]. With 10 refused producers, 1 % of the others share a cell with one of them.
const CELLS: usize = 1024;

/// The publishes without a result, in order, each linked to its predecessor before the switch.
#[derive(Debug, Default)]
pub(super) struct Chains {
    links: Vec<Link>,
    /// The index in `links` for each producer and sequence number.
    indexes: BTreeMap<(ProducerId, u64), usize>,
}

#[derive(Debug)]
struct Link {
    /// The new partition of the publish.
    target: PartitionId,
    /// Its predecessor and the index of that, which is always lower than its own.
    previous: Option<(Predecessor, usize)>,
}

impl Chains {
    pub(super) fn contains(&self, predecessor: Predecessor) -> bool {
        self.index_of(predecessor).is_some()
    }

    /// Adds the next publish, and returns its predecessor in its new partition.
    pub(super) fn push(
        &mut self,
        entry: &Entry,
        predecessor: Option<Predecessor>,
        target: PartitionId,
    ) -> Option<Predecessor> {
        let previous = predecessor.and_then(|predecessor| Some((predecessor, self.index_of(predecessor)?)));
        self.indexes.insert((entry.producer, entry.number), self.links.len());
        self.links.push(Link { target, previous });
        let mut earlier = std::iter::successors(previous, |(_, index)| self.links[*index].previous);
        earlier.find(|(_, index)| self.links[*index].target == target).map(|(predecessor, _)| predecessor)
    }

    fn index_of(&self, predecessor: Predecessor) -> Option<usize> {
        self.indexes.get(&(predecessor.producer, predecessor.number)).copied()
    }
}

/// The publishes that this shard has recently refused.
///
/// A flood of refusals must take no memory, so those that do not fit go to a hash table without keys, by
/// their producer. If two producers share a cell, a publish may be refused at a switch without need, and is
/// then retried. One is never stored out of order.
#[derive(Debug)]
pub(crate) struct Refusals {
    /// For a producer and a sequence number, when the refusal stops being relevant.
    exact: BTreeMap<(ProducerId, u64, Cause), Time>,
    /// For each cell, when its last refusal stops being relevant.
    relevant_until: Box<[Time]>,
    /// Key of the hash, secret because clients choose their ids.
    secret: u64,
}

/// Why a publish was refused, as far as the next one of its publisher is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// Some publishers give such a message up, see [`Predecessor::is_dropped_if_full`].
    LackOfCapacity,
    Other,
}

impl Refusals {
    pub(super) fn new(secret: u64) -> Self {
        Self { exact: BTreeMap::new(), relevant_until: vec![Time(0); CELLS].into(), secret }
    }

    #[cold]
    pub(crate) fn record(&mut self, producer: ProducerId, number: u64, code: ErrorCode, now: Time) {
        // The node's own conditional writes fail in normal operation, and no publish depends on them.
        if code == ErrorCode::ValueChanged {
            return;
        }
        let is_full = matches!(code, ErrorCode::DiskFull | ErrorCode::DedupFull | ErrorCode::ValuesFull);
        let cause = if is_full { Cause::LackOfCapacity } else { Cause::Other };
        if self.exact.len() >= EXACT_MAX {
            self.make_room(now);
        }
        self.exact.insert((producer, number, cause), now + REFUSAL_RELEVANT);
    }

    /// Frees at least half of [`Refusals::exact`], so that this is rarely needed.
    fn make_room(&mut self, now: Time) {
        self.exact.retain(|_, until| now < *until);
        if self.exact.len() > EXACT_MAX / 2 {
            for ((producer, _, cause), until) in std::mem::take(&mut self.exact) {
                let cell = self.cell(producer, cause);
                self.relevant_until[cell] = until.max(self.relevant_until[cell]);
            }
        }
    }

    /// Whether a message that has its result may have been refused, so that its publisher will retry it.
    pub(super) fn may_include(&self, predecessor: Predecessor, now: Time) -> bool {
        let Predecessor { producer, number, is_dropped_if_full } = predecessor;
        let has = |cause: Cause| {
            self.exact.get(&(producer, number, cause)).is_some_and(|until| now < *until)
                || now < self.relevant_until[self.cell(producer, cause)]
        };
        has(Cause::Other) || (!is_dropped_if_full && has(Cause::LackOfCapacity))
    }

    fn cell(&self, producer: ProducerId, cause: Cause) -> usize {
        let hash = mix(mix(self.secret ^ (producer.0 >> 64) as u64) ^ producer.0 as u64);
        (hash as usize % CELLS + cause as usize) % CELLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCER: ProducerId = ProducerId(7);

    fn predecessor(number: u64) -> Predecessor {
        Predecessor { producer: PRODUCER, number, is_dropped_if_full: false }
    }

    #[test]
    fn publish_follows_the_nearest_earlier_one_in_its_new_partition() {
        let mut chains = Chains::default();
        // The message with number 1 has its result already.
        let linked = [(2, 0), (3, 1), (4, 1), (5, 0), (6, 2)].map(|(number, index)| {
            let entry = Entry { producer: PRODUCER, number, ..Entry::default() };
            let target = PartitionId { index, ..PartitionId::default() };
            chains.push(&entry, Some(predecessor(number - 1)), target).map(|earlier| earlier.number)
        });
        assert_eq!(linked, [None, None, Some(3), Some(2), None]);
    }

    #[test]
    fn refusal_for_lack_of_capacity_only_stops_a_publisher_that_retries_it() {
        let now = Time(1_000_000);
        let dropped = Predecessor { is_dropped_if_full: true, ..predecessor(1) };
        let mut refusals = Refusals::new(1);
        refusals.record(PRODUCER, 1, ErrorCode::ValuesFull, now);
        assert!(refusals.may_include(predecessor(1), now));
        assert!(!refusals.may_include(dropped, now));
        refusals.record(PRODUCER, 1, ErrorCode::Offline, now);
        assert!(refusals.may_include(dropped, now));
        assert!(!refusals.may_include(predecessor(1), now + REFUSAL_RELEVANT));
    }

    #[test]
    fn refusal_stops_no_other_publish_and_outlasts_a_flood() {
        let now = Time(1_000_000);
        let mut refusals = Refusals::new(1);
        refusals.record(PRODUCER, 1, ErrorCode::Offline, now);
        (100..4000).for_each(|other| refusals.record(ProducerId(other), 2, ErrorCode::Offline, now));
        assert!(!refusals.may_include(predecessor(2), now));
        (0..10_000).for_each(|number| refusals.record(ProducerId(8), number, ErrorCode::Offline, now));
        assert!(refusals.may_include(predecessor(1), now));
        assert!(refusals.exact.len() <= EXACT_MAX);
    }
}
