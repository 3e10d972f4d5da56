//! [`Removals`]: the topics that a parent in memory removes while it is copied to children on disk.
//!
//! Such a child may have the first messages of a topic that its parent evicts before the copy has reached the
//! others. A snapshot only says up to which offset whole topics were evicted, which would make all topics of
//! the child uncertain. With the names, only those topics get a gap.

use super::topic_log::TopicLog;
use multibeam_model::class::PartitionId;
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};

/// The names that a shard keeps until the copies reach them. Budgets evict the oldest topics first, and a
/// copy soon passes those, so there are usually few.
const NAMES_MAX: usize = 16 << 10;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    parents: BTreeMap<PartitionId, Ahead>,
    /// The number of names in all parents.
    names: usize,
}

/// What a parent has removed ahead of its copy.
#[derive(Debug, Default)]
struct Ahead {
    copied_to: Position,
    /// The end offset and the name of each topic.
    named: BTreeSet<(Offset, SmolStr)>,
    unnamed_to: Offset,
}

/// What a parent has removed in the range of a chunk since its copy has begun.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Removed {
    /// The end offset and the name of each topic.
    pub(crate) named: Vec<(Offset, SmolStr)>,
    /// Up to here, any other topic may lack messages too.
    pub(crate) unnamed_to: Offset,
}

impl Removals {
    /// Records that the chunk after `from` and up to `to` has just been read for the copy of a parent.
    pub(crate) fn advance(&mut self, parent: PartitionId, from: Offset, to: Position) -> Removed {
        let ahead = self.parents.entry(parent).or_default();
        if from == Offset(0) {
            // The children have nothing yet, so none of their topics can be incomplete.
            self.names -= std::mem::take(ahead).named.len();
        }
        ahead.copied_to = to;
        let later = ahead.named.split_off(&(Offset(to.offset.0 + 1), SmolStr::default()));
        let named = Vec::from_iter(std::mem::replace(&mut ahead.named, later));
        self.names -= named.len();
        Removed { named, unnamed_to: ahead.unnamed_to.min(to.offset) }
    }

    #[inline]
    pub(super) fn handle_removal(&mut self, log: &TopicLog) {
        let Some(ahead) = self.parents.get_mut(&log.partition) else { return };
        let head = log.head();
        if !log.is_original_topic()
            || head.generation != ahead.copied_to.generation
            || head <= ahead.copied_to
        {
            return;
        }
        if self.names < NAMES_MAX {
            self.names += usize::from(ahead.named.insert((head.offset, log.text.clone())));
        } else {
            ahead.unnamed_to = ahead.unnamed_to.max(head.offset);
        }
    }

    /// Records that a partition lacks messages of unknown topics up to an offset.
    pub(super) fn handle_unnamed(&mut self, partition: PartitionId, to: Offset) {
        if let Some(ahead) = self.parents.get_mut(&partition) {
            ahead.unnamed_to = ahead.unnamed_to.max(to);
        }
    }
}
