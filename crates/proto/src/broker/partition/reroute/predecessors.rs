//! The predecessors of rerouted publishes.
//!
//! A publish may name the previous message of its publisher in the same partition, and is then refused unless
//! that is stored. After a split, the two may be in different partitions, and the child would wait in vain.
//! So [`Chains`] finds the nearest earlier message that goes to the same partition. A predecessor that has
//! its result already is no longer needed, unless [`Refusals`] says that it may have failed.

use crate::broker::base::entry::Entry;
use crate::broker::mail::call::CALL_MAX;
use crate::broker::mail::command::Predecessor;
use crate::broker::partition::append::LEADER_WAIT_MAX;
use crate::class::PartitionId;
use crate::time::Time;
use multibeam_random::mix;
use multibeam_wire::{ErrorCode, ProducerId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long after a refusal a publish that names the refused one may still be waiting. An HTTP call goes on
/// publishing until its end, whereas an MQTT connection stops as soon as it learns of the refusal.
const REFUSAL_RELEVANT: Duration = CALL_MAX.saturating_add(LEADER_WAIT_MAX);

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

/// The producers whose publishes this shard has recently refused.
///
/// It is a hash table without keys, so that a flood of refusals takes no memory. If two producers share a
/// cell, a publish may be refused at a switch without need, and is then retried. One is never stored out of
/// order.
#[derive(Debug)]
pub(crate) struct Refusals {
    /// For each cell, when its last refusal stops being relevant.
    relevant_until: Box<[Time]>,
    /// Key of the hash, secret because clients choose their ids.
    secret: u64,
}

/// Why a publish was refused, as far as the next one of its publisher is concerned.
#[derive(Clone, Copy)]
enum Cause {
    /// Some publishers give such a message up, see [`Predecessor::is_dropped_if_full`].
    LackOfCapacity,
    Other,
}

impl Refusals {
    pub(super) fn new(secret: u64) -> Self {
        Self { relevant_until: vec![Time(0); CELLS].into(), secret }
    }

    #[cold]
    pub(crate) fn record(&mut self, producer: ProducerId, code: ErrorCode, now: Time) {
        // The node's own conditional writes fail in normal operation, and no publish depends on them.
        if code == ErrorCode::ValueChanged {
            return;
        }
        let is_full = matches!(code, ErrorCode::DiskFull | ErrorCode::DedupFull | ErrorCode::ValuesFull);
        let cell = self.cell(producer, if is_full { Cause::LackOfCapacity } else { Cause::Other });
        self.relevant_until[cell] = now + REFUSAL_RELEVANT;
    }

    /// Whether a message that has its result may have been refused, so that its publisher will retry it.
    pub(super) fn may_include(&self, predecessor: Predecessor, now: Time) -> bool {
        let has = |cause| now < self.relevant_until[self.cell(predecessor.producer, cause)];
        has(Cause::Other) || (!predecessor.is_dropped_if_full && has(Cause::LackOfCapacity))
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
        refusals.record(PRODUCER, ErrorCode::ValuesFull, now);
        assert!(refusals.may_include(predecessor(1), now));
        assert!(!refusals.may_include(dropped, now));
        refusals.record(PRODUCER, ErrorCode::Offline, now);
        assert!(refusals.may_include(dropped, now));
        assert!(!refusals.may_include(predecessor(1), now + REFUSAL_RELEVANT));
    }
}
