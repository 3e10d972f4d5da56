//! The publishes that a switch takes to a set that begins empty.
//!
//! Unlike a child, such a set may get the publishes of one producer from several partitions. They have to
//! enter it in the order of their sequence numbers, or it would refuse those that were overtaken.

use crate::commands::command::Attempt;
use crate::partition::publish_queue::Entering;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::identity::is_unordered;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Whether a publish goes to a partition that does not continue the history of its source.
pub(super) fn is_merged(source: PartitionId, target: PartitionId, classes: &ClassSet) -> bool {
    target != source && classes.lineage(target).all(|parent| parent.partition != source)
}

/// Whether the source may have stored a publish that this node has sent to it under the classes of `version`.
/// It has not if it was sealed before that. A source whose topics are discarded may have no seal.
pub(super) fn may_be_stored(attempt: Attempt, source: PartitionId, classes: &ClassSet, version: u32) -> bool {
    let switch = classes.switches_since(version).find(|switch| switch.takes_from(source));
    let seal = switch.and_then(|switch| switch.seals.get(&source));
    seal.is_none_or(|seal| attempt.retry_of < Some(seal.generation) || attempt.sent_after < seal.offset)
}

/// Interleaves the publishes of several sources. Those of each source keep their order, and the sequence
/// numbers of each ordered producer ascend, unless the producer itself has sent them in another order.
pub(super) fn in_order(publishes: Vec<Entering>) -> Vec<Entering> {
    let key = |entering: &Entering| {
        (entering.publish.entry.producer, entering.publish.entry.number, entering.partition)
    };
    let mut pending: BTreeSet<_> = publishes.iter().map(key).collect();
    let mut ordered = Vec::with_capacity(publishes.len());
    let mut queues = BTreeMap::<PartitionId, VecDeque<Entering>>::new();
    for entering in publishes {
        queues.entry(entering.partition).or_default().push_back(entering);
    }
    // The first publish of each of these sources waits for one of the next.
    let mut path: Vec<PartitionId> = Vec::new();
    while let Some(source) = path.pop().or_else(|| queues.keys().next().copied()) {
        let Some(first) = queues.get(&source).and_then(VecDeque::front).map(key) else {
            queues.remove(&source);
            continue;
        };
        let (producer, number, _) = first;
        let lowest = pending.range((producer, 0, PartitionId::from_number(0))..=first).next();
        let earlier = lowest.filter(|(_, other, _)| *other < number && !is_unordered(producer));
        // A cycle can only come from numbers that were sent out of order, so any way out of it will do.
        if let Some(&(_, _, other)) =
            earlier.filter(|(_, _, other)| *other != source && !path.contains(other))
        {
            path.extend([source, other]);
        } else {
            pending.remove(&first);
            ordered.extend(queues.get_mut(&source).and_then(VecDeque::pop_front));
        }
    }
    ordered
}
