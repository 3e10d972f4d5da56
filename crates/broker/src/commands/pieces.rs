//! The commands with which the home shard of a parent fills its children during a change of the classes.
//!
//! The parent divides each snapshot chunk of its own replica. A child gets the piece with the topics that
//! move to it, together with the part of the chunk that all children have in common. None of this leaves the
//! node.

use multibeam_model::class::{PartitionId, PlanId};
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{Retained, StoredNumber, TopicStart};
use multibeam_model::trim::Trims;
use multibeam_wire::{Generation, Offset, Position};
use std::sync::Arc;

/// A command between the home shards of a parent and of its children.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CopyCommand {
    /// To the shard of some children. It is answered by `Stored`, unless the plan ends first.
    Pieces(Box<Pieces>),
    /// To the shard of the parent: the children have applied their pieces of this chunk, and have synced them
    /// if they are on disk.
    Stored { serial: u64 },
}

/// One chunk of a parent, for those of its children that have the same home shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pieces {
    pub(crate) plan: PlanId,
    pub(crate) parent: PartitionId,
    /// The number of the chunk among all that the parent's shard has divided.
    pub(crate) serial: u64,
    pub(crate) common: Arc<Common>,
    /// A child is listed even if its piece is empty, because it needs the common part.
    pub(crate) children: Vec<(PartitionId, Piece)>,
}

/// What a chunk has of the topics of one child. The fields are those of a snapshot chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Piece {
    pub(crate) retained: Vec<Retained>,
    pub(crate) owed: Vec<Offset>,
    pub(crate) emptied: Vec<(String, Offset)>,
    pub(crate) starts: Vec<TopicStart>,
    pub(crate) numbers: Vec<StoredNumber>,
    pub(crate) values: Vec<(Offset, Arc<Entry>)>,
}

/// What all children need of a chunk. It is shared, because its lists may be long and a parent may have a
/// thousand children.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Common {
    pub(crate) generation: Generation,
    pub(crate) from: Offset,
    pub(crate) to: Offset,
    /// Whether the parent had committed nothing after `to`.
    pub(crate) is_at_end: bool,
    /// The highest end offset, up to `to`, of the topics that the parent has evicted as a whole.
    pub(crate) evicted_to: Offset,
    /// For children on disk: up to here, even a topic that they know may lack messages.
    pub(crate) unnamed_to: Offset,
    /// The parent's own replica may have missed messages of any topic up to here.
    pub(crate) uncertain_to: Offset,
    /// Whether the chunk covers a damaged block whose messages no replica had.
    pub(crate) is_incomplete: bool,
    /// Set if a parent in memory may have evicted topics with messages after `from`, and now and then while
    /// its budgets evict anything. It then has the sorted end offsets, as of `from`, of all topics that the
    /// parent still knows from before.
    pub(crate) intact_heads: Option<Vec<Offset>>,
    /// Some of those end offsets, sorted, each with the offset up to which the parent has evicted that topic.
    pub(crate) shortened: Vec<(Offset, Offset)>,
    /// Set if values were deleted since `from`: the sorted offsets of all values up to `to`.
    pub(crate) kept_values: Option<Vec<Offset>>,
    /// The sequence numbers that every child gets, sorted by offset (G8).
    pub(crate) numbers: Vec<StoredNumber>,
    pub(crate) number_ages: NumberAges,
    pub(crate) forgotten: ForgottenNumbers,
    /// The time of the parent's last message, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The parent's index of times if the chunk is at the end, and otherwise empty.
    pub(crate) times: Vec<(u64, Offset)>,
    pub(crate) trims: Option<Box<Trims>>,
}

impl Common {
    /// The empty chunk with which each copy begins. The children discard whatever they have.
    pub(crate) fn first(generation: Generation) -> Self {
        Self { generation, ..Self::default() }
    }

    pub(crate) fn is_first(&self) -> bool {
        self.to == Offset(0)
    }

    pub(crate) const fn end(&self) -> Position {
        Position { generation: self.generation, offset: self.to }
    }
}

/// Tells a shard that is short of memory which sequence numbers it can do without.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct NumberAges {
    /// The messages up to here are so old that no node still waits for their results.
    pub(crate) old_to: Offset,
    /// The results of the messages after this offset may still be on their way.
    pub(crate) recent_after: Offset,
}

/// For each table of deduplication, the sequence numbers that the parent had evicted before it could copy
/// them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ForgottenNumbers {
    pub(crate) producers: Option<Forgotten>,
    pub(crate) unordered: Option<Forgotten>,
    pub(crate) keys: Option<Forgotten>,
}

impl ForgottenNumbers {
    pub(crate) const fn has_any(&self) -> bool {
        self.producers.is_some() || self.unordered.is_some() || self.keys.is_some()
    }
}

/// A bound for the messages whose sequence numbers are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Forgotten {
    /// None of them has a higher offset.
    pub(crate) to: Offset,
    /// None of them was stored after this second of the monotonic clock.
    pub(crate) stored_s: u32,
}
