//! [`Inheritance`]: where a lane without progress begins, given the progress of its group's former lanes
//! (G7).
//!
//! ```text
//!  former lane 0   ──────────────►│
//!  former lane 1   ───────────────────────────►│
//!  new lane                       ├─ skips 1 ──┴──── delivers all ────►
//!                               start
//! ```
//!
//! A message keeps its position in a split (G2), so a former progress needs no translation.
//!
//! A new lane stores the positions of the former lanes with its own progress until it has passed them, so
//! that a later owner skips the same messages. Its requests for pages carry them too, so that evicted
//! messages which a faster lane had done do not count as lost.

#[cfg(test)]
mod tests;

use super::lane_key::LaneKey;
use super::progress::LaneProgress;
use multibeam_model::class::{ClassSet, GroupOrder, Lane, LaneId};
use multibeam_model::page::losses::{DONE_MAX, Done};
use multibeam_wire::Position;
use std::cmp::Reverse;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Inheritance {
    /// The group has acknowledged all messages of the lane up to here. It is `None` unless the former lanes
    /// with a progress cover the whole lane.
    pub(super) start: Option<Position>,
    /// What it has acknowledged after that.
    pub(super) done: Vec<Done>,
}

impl Inheritance {
    /// What a lane gets from its [predecessors](LaneKey::predecessors).
    pub(super) fn new(lane: Lane, predecessors: &[&LaneProgress], classes: &ClassSet) -> Self {
        let done_to = done_to(predecessors, classes);
        // A partition may have been divided in several ways, and each complete division gives a start.
        let lowest_of_division = |any: &Lane| {
            let sources = any.division().filter(|other| other.overlaps(lane));
            sources.map(|source| done_to.get(&source)).min().flatten()
        };
        let start = done_to.keys().filter_map(lowest_of_division).max().copied();
        // The other lanes of its own division have none of its messages.
        let overlaps = |other: Lane| other == lane || !lane.division().any(|own| own == other);
        let mut done: Vec<_> = done_to
            .into_iter()
            .filter(|(other, to)| Some(*to) > start && overlaps(*other))
            .map(|(lane, to)| Done { lane, to })
            .collect();
        // An entry that is left out only causes repeats.
        done.sort_by_key(|done| Reverse(done.to));
        done.truncate(DONE_MAX);
        Self { start, done }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.start.is_none() && self.done.is_empty()
    }
}

/// For each lane that the owned values mention, the highest position up to which its messages are
/// acknowledged.
fn done_to(records: &[&LaneProgress], classes: &ClassSet) -> BTreeMap<Lane, Position> {
    let decided = records.iter().filter(|record| record.position.is_some());
    let first_version = decided.map(|record| record.lane.version).min();
    let mut done_to = BTreeMap::new();
    for record in records {
        // A lane that never began would have preferred the progress of its own predecessors to its fallback.
        let fallback =
            record.fallback.filter(|_| first_version.is_none_or(|first| first >= record.lane.version));
        let seal = record.lane.seal(classes);
        let own = record.position.or(fallback).map(|position| Done {
            lane: record.lane.id.lane,
            to: seal.map_or(position, |seal| position.min(seal)),
        });
        for Done { lane, to } in own.into_iter().chain(record.done.iter().copied()) {
            let highest = done_to.entry(lane).or_insert(to);
            *highest = to.max(*highest);
        }
    }
    done_to
}

/// The position at which each present lane of a group would begin, from all owned values of that group.
pub(super) fn present_progress(
    records: Vec<LaneProgress>,
    text: &str,
    order: GroupOrder,
    classes: &ClassSet,
) -> Vec<(LaneId, Position)> {
    let lanes = LaneKey::present(classes, text, order);
    let (present, former): (BTreeMap<_, _>, BTreeMap<_, _>) =
        records.into_iter().map(|record| (record.lane, record)).partition(|(lane, _)| lanes.contains(lane));
    let progress_of = |lane: LaneKey| {
        let own = present.get(&lane);
        let inherited = || {
            let predecessors: Vec<_> = lane.predecessors(&former, classes).collect();
            Inheritance::new(lane.id.lane, &predecessors, classes).start
        };
        let position = own.and_then(|own| own.position).or_else(inherited).or_else(|| own?.fallback)?;
        Some((lane.id, position))
    };
    lanes.iter().copied().filter_map(progress_of).collect()
}
