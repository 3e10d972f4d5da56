//! Replay of a subscription: the stored messages that it begins with, and where they end in each partition.
//!
//! A replay omits messages, so a plain resume in the middle of it would deliver the wrong ones. A new
//! connection asks for the rest of the replay instead, up to the same end.

use crate::cursor::{Cursor, Start};
use crate::event::Part;
use crate::ids::PartitionId;
use multibeam_wire::{self as wire, Offset, Position};
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

#[derive(Debug)]
pub(super) struct Replay {
    pub(super) kind: wire::Replay,
    /// The last position of the replay, by the partitions of [`Cursor::positions`].
    ends: BTreeMap<PartitionId, Position>,
}

impl Replay {
    /// The replay that `start` asks for, if any.
    pub(super) fn of_start(start: &Start) -> Option<Self> {
        let kind = match start {
            Start::Values => wire::Replay::Values,
            Start::Since(time) => {
                let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
                wire::Replay::Since(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
            }
            Start::New | Start::Last | Start::First | Start::After(_) => return None,
        };
        Some(Self { kind, ends: BTreeMap::new() })
    }

    /// The newest `count` messages of each partition, up to `bound` or else to the head.
    pub(super) fn recent(count: u32, bound: Option<&Cursor>) -> Self {
        Self {
            kind: wire::Replay::Recent(count),
            ends: bound.into_iter().flat_map(Cursor::positions).collect(),
        }
    }

    /// The subscription has begun in these partitions, so the replay ends at their heads at the latest.
    pub(super) fn begin(&mut self, parts: &[Part], has_one_partition: bool) {
        for part in parts {
            let partition = if has_one_partition { PartitionId::default() } else { part.partition };
            let end = self.ends.entry(partition).or_insert(part.head);
            *end = part.head.min(*end);
        }
    }

    /// The last offset of the replay in `partition`, unless `received` has reached it.
    pub(super) fn end_after(&self, partition: PartitionId, received: Position) -> Option<Offset> {
        self.ends.get(&partition).filter(|end| received < **end).map(|end| end.offset)
    }

    /// Whether each partition of `received` has reached the end of the replay.
    pub(super) fn is_complete(&self, received: &Cursor) -> bool {
        received.positions().all(|(partition, position)| self.end_after(partition, position).is_none())
    }
}
