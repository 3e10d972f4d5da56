//! Messages between a home shard and the store thread, which keeps the partitions of classes on disk.
//!
//! A shard has one [`Write`] in flight at a time, and a few [`Read`]s. Each request has a reserved reply
//! slot.

mod health;
mod shares;

pub use health::{DiskProgress, DiskState, ProgressWatch, WriteFault, WriteHealth};
pub use shares::UserCells;
pub use shares::{CellKey, RefusedUsers, UserAmounts};

use crate::class::{ALL_MESSAGES, ClassSet, PartitionId};
use crate::entry::{Clock, Entry};
use crate::page::{Page, PageRequest};
use crate::replica_message::SnapshotChunk;
use crate::trim::{Limits, Shortened, Trim};
use multibeam_wire::link::Incarnation;
use multibeam_wire::{Generation, Offset, Position};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StoreRequest {
    /// Answered by [`StoreReply::Written`].
    Write(Write),
    /// Answered by [`StoreReply::Read`] with the same number.
    Read(u64, Read),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StoreReply {
    /// Reads see the changes. They are synced, unless a standalone node has deferred that (S1).
    Written,
    Read(u64, ReadResult),
}

/// What the store has to know of the cluster. It comes with each request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Context {
    /// The epoch of the cluster metadata that the other fields come from.
    pub epoch: u64,
    /// See [`crate::routes::Routes::origin`].
    pub origin: u64,
    pub classes: Arc<ClassSet>,
    pub clock: Clock,
}

/// Changes that become durable together or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    pub context: Context,
    pub changes: Vec<(PartitionId, Change)>,
    /// Replacements for damaged blocks. They are not part of the journal.
    pub repairs: Vec<(Damage, SnapshotChunk)>,
}

impl Write {
    /// Moves the commit offsets that do not depend on the other changes to a write of their own, which may be
    /// stored first. `stored_end` gives the end of a replica's log in the store.
    pub fn take_commits(&mut self, stored_end: impl Fn(PartitionId) -> Option<Offset>) -> Option<Self> {
        // After any other change than an append, the offset may name other entries than the stored ones.
        let mut changed = BTreeSet::new();
        let is_independent = |(partition, change): &mut (PartitionId, Change)| {
            let is_stored = matches!(change, Change::Commit(to) if Some(*to) <= stored_end(*partition));
            if !is_stored && !matches!(change, Change::Append(_)) {
                changed.insert(*partition);
            }
            is_stored && !changed.contains(partition)
        };
        let changes: Vec<_> = self.changes.extract_if(.., is_independent).collect();
        (!changes.is_empty()).then(|| Self { context: self.context.clone(), changes, repairs: Vec::new() })
    }

    /// The sum of [`Change::bytes`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.changes.iter().map(|(_, change)| change.bytes()).sum()
    }
}

/// A change of a replica, as the journal stores it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// The replica begins this generation, without messages.
    Reset(Generation),
    /// Entries are added to the tail.
    Append(Vec<Arc<Entry>>),
    /// The leader of `epoch` replaces all entries after an offset.
    Open { epoch: u64, after: Offset, entries: Vec<Arc<Entry>> },
    /// The entries up to this offset are committed.
    Commit(Offset),
    /// A chunk of a snapshot that begins at the commit offset.
    Snapshot(Box<SnapshotChunk>),
    /// The node has no replica of the partition any more.
    Delete,
    /// The replica keeps its messages, and they belong to this generation from now on (D19).
    Relabel(Generation),
    /// The disk is too full to catch up. The replica applies this committed trim of its leader early, which
    /// may free space (D22).
    Trim(Box<Trim>),
    /// The home shard has switched to the classes of this version, and never again reads the topics that they
    /// have taken from the partition (G5). `seal` is the last position of such a topic, if that is known.
    DropMoved { version: u32, seal: Option<Position> },
    /// So many offsets after the end of the log may get messages without a sync (S2). Only the store itself
    /// adds this change.
    Reserve(u64),
}

impl Change {
    /// Whether a build of feature level 1 could not read it.
    #[must_use]
    pub fn needs_level_2(&self) -> bool {
        let has_new_trim =
            |entry: &Entry| entry.trim.as_ref().is_some_and(|trim| trim.limits.needs_level_2());
        match self {
            Self::Append(entries) | Self::Open { entries, .. } => {
                entries.iter().any(|entry| has_new_trim(entry))
            }
            Self::Snapshot(chunk) => chunk.trims.as_ref().is_some_and(|trims| {
                trims.present.limits.needs_level_2()
                    || trims.former.iter().any(|it| it.limits.needs_level_2())
            }),
            Self::Trim(trim) => trim.limits.needs_level_2(),
            Self::Reserve(_) => true,
            Self::Reset(_) | Self::Commit(_) | Self::Delete | Self::Relabel(_) | Self::DropMoved { .. } => {
                false
            }
        }
    }

    /// Whether it has a message that a reservation would have saved the sync for.
    #[must_use]
    pub fn wants_reservation(&self) -> bool {
        matches!(self, Self::Append(entries) if entries.iter().any(|entry| entry.needs_no_sync()))
    }

    /// The memory of its messages or its chunk, which is more than the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Append(entries) | Self::Open { entries, .. } => {
                entries.iter().map(|entry| entry.bytes()).sum()
            }
            Self::Snapshot(chunk) => chunk.bytes(),
            Self::Reset(_)
            | Self::Commit(_)
            | Self::Delete
            | Self::Relabel(_)
            | Self::Trim(_)
            | Self::DropMoved { .. }
            | Self::Reserve(_) => 0,
        }
    }
}

/// A request for committed messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Read {
    pub context: Context,
    pub partition: PartitionId,
    pub generation: Generation,
    /// The result has no message after this offset.
    pub end: Offset,
    /// Limits the work and the size of the result, see the broker's `ShardConfig::scan_step`.
    pub step: u32,
    pub kind: ReadKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReadKind {
    /// A page for a subscription.
    Page(PageRequest),
    /// The messages after an offset, for a replica that catches up.
    Snapshot(Offset),
    /// The messages after an offset, for a replica whose copy of them is damaged. The chunk ends before a
    /// block that is damaged here too. If that is the first one, the chunk reports its range as lost.
    Repair(Offset),
    /// The messages after an offset, for a backup. They include those that only messages after [`Read::end`]
    /// have displaced.
    Backup(Offset),
    /// The next trim with these limits, for the leader. Its time is at most the one on which the cluster
    /// agrees, in milliseconds since 1970.
    Trim { limits: Limits, agreed_ms: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReadResult {
    Page(Box<Page>),
    /// It has the messages only. The shard adds sequence numbers and last values.
    Chunk(Box<SnapshotChunk>),
    Trim(Box<NextTrim>),
    /// The read has met a damaged block, which [`StoreStatus::damaged`] lists.
    Damaged,
    /// The store does not have that generation of the partition.
    Missing,
}

/// What a leader would have to append now to apply the retention of its class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NextTrim {
    pub trim: Trim,
    /// It is false if the trim would remove nothing now, so that it can wait for the next message.
    pub is_needed: bool,
    /// When a further trim will be needed if no message is added, in milliseconds since 1970.
    pub next_ms: Option<u64>,
}

/// The offsets of a block whose checksum is wrong: after `from`, up to and including `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Damage {
    pub partition: PartitionId,
    pub generation: Generation,
    pub from: Offset,
    pub to: Offset,
}

/// How much space is left on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    #[default]
    Enough,
    /// Only the reserve is left. Leaders hand their partitions over, or refuse publishes.
    Low,
    /// Half of the reserve is used as well. Replicas take no more entries, so their leaders drop them.
    Full,
}

/// How the space on the disk limits a replica (F3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Shortening {
    /// The limits of its last committed trim.
    pub present: Limits,
    /// The limits that a leader on this disk should state after those.
    pub due: Limits,
    /// Whether the present bytes leave some topic fewer than [`crate::class::FLOOR_MESSAGES`].
    pub keeps_few: bool,
}

impl Shortening {
    /// Whether topics keep less than their class states, or fewer messages than they would in memory (F5).
    #[must_use]
    pub fn is_severe(&self) -> bool {
        match self.present.shortened {
            Shortened::No => false,
            Shortened::Bytes => self.keeps_few || self.present.retention.messages != ALL_MESSAGES,
            Shortened::Age => true,
        }
    }
}

/// What the store tells all shards whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StoreStatus {
    pub space: Space,
    /// Whether so little space is left that the node should get no further replicas.
    pub is_nearly_full: bool,
    /// The same without delays. Space that is free inside the file counts at once.
    pub lacks_headroom: bool,
    /// Whether the messages take half of the space that they could have (F2).
    pub is_crowded: bool,
    /// The replicas whose limits are lower than those of their class, or should be.
    pub shortened: BTreeMap<PartitionId, Shortening>,
    /// Why the partitions should not depend on this store now.
    pub fault: Option<WriteFault>,
    /// The key for the set of refused users.
    pub cell_key: CellKey,
    /// The users that have used up their share of the space. Leaders refuse their publishes.
    pub refused_bytes: RefusedUsers,
    /// A time that has passed by the store's retention clock, in whole minutes as milliseconds since 1970. A
    /// wall clock that is wrong for a while hardly moves it.
    pub trusted_ms: Option<u64>,
    /// At most one block of each partition.
    pub damaged: BTreeSet<Damage>,
}

impl StoreStatus {
    /// Whether the disk is so full that a plan with children on it has to be dropped, before publishes are
    /// refused (G10).
    #[must_use]
    pub fn endangers_copy(&self) -> bool {
        self.lacks_headroom || self.space > Space::Enough
    }
}

/// What a shard needs of a replica that the store had when the node started.
#[derive(Clone, Debug)]
pub struct RestoredReplica {
    pub generation: Generation,
    pub tail_epoch: u64,
    /// The committed state without its messages, which stay on disk.
    pub committed: SnapshotChunk,
    pub tail: VecDeque<Arc<Entry>>,
    /// The process that has closed the store in order while this replica was validated (D18).
    pub closed_by: Option<Incarnation>,
    /// A salvage has rebuilt its state from the blocks, so it may lack index entries and last values that no
    /// repair brings back. It keeps its log only if it becomes the leader of a new generation (D19).
    pub is_rebuilt: bool,
}

impl RestoredReplica {
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.generation
    }
}

/// The replicas that the store had when the node started.
pub type Restored = BTreeMap<PartitionId, RestoredReplica>;

/// How far the log of a replica goes, as far as it is synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogExtent {
    pub generation: Generation,
    pub commit: Offset,
    /// The `leader_epoch` of the leader that the entries after `commit` are from.
    pub tail_epoch: u64,
    pub end: Offset,
    /// Whether it has stored a snapshot chunk since it got its tail.
    pub is_copying: bool,
    /// See [`RestoredReplica::is_rebuilt`].
    pub is_rebuilt: bool,
    /// The size of its committed messages.
    pub bytes: u64,
}

impl LogExtent {
    /// The position of its last committed message.
    #[must_use]
    pub const fn committed(&self) -> Position {
        Position { generation: self.generation, offset: self.commit }
    }
}

/// The replicas of a store that have had a message.
pub type LogExtents = BTreeMap<PartitionId, LogExtent>;
