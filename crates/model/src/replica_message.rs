//! Messages between the replicas of a partition.
//!
//! Messages arrive in order. Those that a replica has not read when the link ends are lost, so a message of
//! an old link is never read after one of the next link.
//!
//! A replica that lacks entries which have left the leader's tail copies a snapshot of the committed state.

use crate::ancestors::Ancestors;
use crate::entry::{Entry, Ingress, PropertiesRef};
use crate::identity::{is_idempotency_key, is_unordered};
use crate::page::losses::Losses;
use crate::store::WriteFault;
use crate::trim::{Trim, Trims};
use multibeam_wire::limits::DEDUP_WINDOW;
use multibeam_wire::{Generation, Offset, ProducerId};
use smol_str::SmolStr;
use std::sync::Arc;

/// An entry that borrows from the receive buffer.
#[derive(Debug, serde::Deserialize)]
pub struct ReceivedEntry<'a> {
    pub producer: ProducerId,
    pub number: u64,
    pub topic: &'a str,
    pub ingress: Ingress,
    pub time_ms: u64,
    #[serde(borrow)]
    pub properties: PropertiesRef<'a>,
    pub body: &'a [u8],
    pub trim: Option<Box<Trim>>,
}

/// A retained message in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Retained<E = Arc<Entry>> {
    pub offset: Offset,
    /// Offset of the previous message of its topic, which may have been evicted.
    pub prev: Offset,
    /// The message, without its producer's sequence number.
    pub entry: E,
}

/// Where the log of a topic begins, and why its earlier messages are gone.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct TopicStart {
    pub topic: SmolStr,
    /// The offset of its first message, or its end offset if it has none.
    pub listed_at: Offset,
    pub losses: Losses,
}

/// Topics without messages in one chunk.
pub const EMPTIED_MAX: usize = 1 << 10;

/// Identifies an entry of a log. A leader gives an entry its time when it appends it, so two logs with the
/// same `EntryId` have got that entry from the same leader, and agree up to its offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct EntryId {
    offset: Offset,
    time_ms: u64,
    producer: ProducerId,
    number: u64,
}

impl EntryId {
    pub const fn new(offset: Offset, entry: &Entry) -> Self {
        Self { offset, time_ms: entry.time_ms, producer: entry.producer, number: entry.number }
    }

    pub const fn offset(self) -> Offset {
        self.offset
    }
}

/// A producer that gives up old sequence numbers keeps at least this many.
pub const NUMBERS_KEPT_MIN: usize = 4;

/// The same for an MQTT session at QoS 2. Its client can't be told that an outcome is unknown, and most have
/// up to 20 messages in flight.
const UNORDERED_KEPT_MIN: usize = 32;

/// The most messages at QoS 2 that may be stored before the stored state of their session has them.
pub const UNORDERED_KEPT_MAX: usize = 512;

/// How many of its numbers a producer keeps while memory is short.
pub const fn numbers_kept_min(producer: ProducerId) -> usize {
    if is_unordered(producer) { UNORDERED_KEPT_MIN } else { NUMBERS_KEPT_MIN }
}

/// How many it keeps otherwise.
pub const fn numbers_kept_max(producer: ProducerId) -> usize {
    if is_unordered(producer) { UNORDERED_KEPT_MAX } else { DEDUP_WINDOW }
}

/// What deduplication has to know of a stored message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct StoredNumber {
    pub producer: ProducerId,
    pub number: u64,
    pub offset: Offset,
    /// When it was stored, in milliseconds since 1970. It is 0 unless the producer stands for an idempotency
    /// key.
    pub time_ms: u64,
    /// The producer may have stored earlier numbers that are not known any more.
    pub follows_dropped: bool,
}

impl StoredNumber {
    pub const fn of(entry: &Entry, offset: Offset) -> Self {
        let time_ms = if is_idempotency_key(entry.producer) { entry.time_ms } else { 0 };
        Self { producer: entry.producer, number: entry.number, offset, time_ms, follows_dropped: false }
    }
}

/// A chunk of a snapshot, for a replica that is catching up: the committed state of the partition after
/// `from`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct SnapshotChunk<E = Arc<Entry>> {
    pub from: Offset,
    /// After applying the chunk, the replica has everything up to this offset.
    pub to: Offset,
    /// Sorted by offset.
    pub retained: Vec<Retained<E>>,
    /// The offsets of those that a session or a group has not acknowledged. The copy may fill a budget before
    /// the replica's own backlog scan has ended.
    pub owed: Vec<Offset>,
    /// If `evicted_to` is after `from`: the topics in memory that were not evicted, each as the offset of its
    /// last message up to `from`. The replica keeps what it has of them. The list is sorted.
    pub continued: Vec<Offset>,
    /// Topics whose messages up to an offset are not retained, each with that offset. Those without any
    /// message are always listed.
    pub emptied: Vec<(String, Offset)>,
    /// The topics in memory that begin in this chunk and have lost earlier messages, sorted by
    /// `TopicStart::listed_at`.
    pub starts: Vec<TopicStart>,
    /// Highest end offset of the topics that were evicted as a whole.
    pub evicted_to: Offset,
    /// The same for topics that a parent in memory had evicted before it was copied to the disk. No topic
    /// that the store knows lacks a message for that reason. This holds only among the chunks of one replica,
    /// so another node gets it as part of `evicted_to`.
    pub inherited_to: Offset,
    /// Whether the chunk covers a damaged block on disk whose messages no replica had.
    pub is_incomplete: bool,
    /// Sequence numbers of producers, including those of evicted messages, sorted by offset.
    pub numbers: Vec<StoredNumber>,
    /// Whether producers were evicted from the deduplication table, so that `numbers` is incomplete.
    pub has_evicted_producers: bool,
    /// The last values that were set after `from`, sorted by offset.
    pub values: Vec<(Offset, E)>,
    /// Set if values were deleted since `from`: the offsets of all values up to `to`, each as the distance
    /// from the one before.
    pub kept_values: Option<Vec<u64>>,
    /// The time of the leader's last committed message.
    pub time_ms: u64,
    /// The entry at `to`, if that is the last one that a leader on disk has committed.
    pub last_entry: Option<EntryId>,
    /// On disk: the trims that were committed when the chunk was read, which may be after `to`.
    pub trims: Option<Box<Trims>>,
}

/// A message between the leader of a partition and another replica. `E` is the type of its entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a message is encoded or handled at once, and is not queued")]
pub enum ReplicaMessage<E = Arc<Entry>> {
    /// Leader → replica outside of the in-sync set: asks for its commit offset. Answered by `Have`.
    ///
    /// It has the ancestors of the generation, because the replica may not have that partition state yet.
    Ask { generation: Generation, leader_epoch: u64, ancestors: Ancestors },
    /// Replica → leader: it has everything of that generation up to `commit`.
    ///
    /// Its log goes on to `end`, with entries from the leader of `tail_epoch`. Only replicas on disk use
    /// these two (D9).
    Have { generation: Generation, commit: Offset, tail_epoch: u64, end: Offset },
    /// Leader → replica: a snapshot chunk with committed state that the replica lacks. Answered by `Have`. A
    /// replica on disk answers with `Copied`, unless the leader has to go back.
    Snapshot { generation: Generation, leader_epoch: u64, chunk: SnapshotChunk<E> },
    /// Leader → replica: all entries after `commit`. They replace what the replica has there.
    Open { generation: Generation, leader_epoch: u64, commit: Offset, entries: Vec<E> },
    /// Leader → replica: the next entries, and the new commit offset. It has neither an epoch nor offsets, so
    /// it counts only after an `Open` on the same link.
    Entries { commit: Offset, entries: Vec<E> },
    /// Replica → leader: it has all entries up to `last`. With a `fault`, it may not be able to store the
    /// next one. Its shard sets `free_key_bytes` if it is short of memory for idempotency keys.
    Ack { leader_epoch: u64, last: Offset, fault: Option<WriteFault>, free_key_bytes: Option<u32> },
    /// Replica on disk → leader: it has synced the snapshot up to `to`. It sends no `Ack` while it copies, so
    /// this reports its `fault` too.
    Copied { to: Offset, fault: Option<WriteFault> },
    /// Replica → leader: it has accepted a later leader.
    Refused { accepted_epoch: u64 },
    /// Replica on disk → leader: the partition state with this `partition_epoch` has no use for it, so it
    /// would like to delete its messages.
    Leave { partition_epoch: u64 },
    /// Leader → replica: it may delete its messages.
    Drop { leader_epoch: u64 },
    /// Replica of a parent → leader: in the plan of the partition state with this `partition_epoch`, the
    /// children on its node are complete up to `to`, and synced if they are on disk.
    Divided { partition_epoch: u64, to: Offset },
}

impl<E> ReplicaMessage<E> {
    /// Converts each entry of the message with `entry`. Decoding uses this to copy the entries out of the
    /// receive buffer.
    pub fn with_entries<F>(self, entry: impl FnMut(E) -> F) -> ReplicaMessage<F> {
        match self {
            Self::Ask { generation, leader_epoch, ancestors } => {
                ReplicaMessage::Ask { generation, leader_epoch, ancestors }
            }
            Self::Have { generation, commit, tail_epoch, end } => {
                ReplicaMessage::Have { generation, commit, tail_epoch, end }
            }
            Self::Leave { partition_epoch } => ReplicaMessage::Leave { partition_epoch },
            Self::Drop { leader_epoch } => ReplicaMessage::Drop { leader_epoch },
            Self::Divided { partition_epoch, to } => ReplicaMessage::Divided { partition_epoch, to },
            Self::Snapshot { generation, leader_epoch, chunk } => {
                let chunk = chunk.with_entries(entry);
                ReplicaMessage::Snapshot { generation, leader_epoch, chunk }
            }
            Self::Open { generation, leader_epoch, commit, entries } => {
                let entries = entries.into_iter().map(entry).collect();
                ReplicaMessage::Open { generation, leader_epoch, commit, entries }
            }
            Self::Entries { commit, entries } => {
                ReplicaMessage::Entries { commit, entries: entries.into_iter().map(entry).collect() }
            }
            Self::Ack { leader_epoch, last, fault, free_key_bytes } => {
                ReplicaMessage::Ack { leader_epoch, last, fault, free_key_bytes }
            }
            Self::Copied { to, fault } => ReplicaMessage::Copied { to, fault },
            Self::Refused { accepted_epoch } => ReplicaMessage::Refused { accepted_epoch },
        }
    }
}

impl SnapshotChunk {
    /// The chunk that says in a repair that the messages after `from` and up to `to` are lost.
    #[must_use]
    pub fn lost(from: Offset, to: Offset) -> Self {
        Self { from, to, evicted_to: to, ..Self::default() }
    }

    /// The chunk that says in a repair that only these messages have survived after `from` and up to `to`.
    /// They must be in that range, and in ascending order.
    pub fn lost_except(from: Offset, to: Offset, retained: Vec<Retained>) -> Self {
        // Survivors may skip a lost predecessor. This flag makes the store list the range for their readers.
        Self { is_incomplete: !retained.is_empty(), retained, ..Self::lost(from, to) }
    }

    /// The size of its messages and last values.
    pub fn entry_bytes(&self) -> usize {
        let retained = self.retained.iter().map(|retained| &retained.entry);
        retained.chain(self.values.iter().map(|(_, value)| value)).map(|entry| entry.bytes()).sum()
    }

    /// The hash of the message at an offset, if the chunk retains that.
    pub fn content_at(&self, offset: Offset) -> Option<u32> {
        let at = self.retained.binary_search_by_key(&offset, |retained| retained.offset).ok()?;
        Some(self.retained[at].entry.content())
    }

    /// The memory of the whole chunk. The lists of topics can be much larger than the messages.
    pub fn bytes(&self) -> usize {
        let emptied_name_bytes: usize = self.emptied.iter().map(|(topic, _)| topic.len()).sum();
        let emptied_bytes = size_of_val(self.emptied.as_slice()) + emptied_name_bytes;
        let start_bytes: usize = self.starts.iter().map(|start| size_of_val(start) + start.topic.len()).sum();
        let kept_bytes = self.kept_values.as_deref().map_or(0, size_of_val);
        self.entry_bytes() + emptied_bytes + start_bytes + size_of_val(self.numbers.as_slice()) + kept_bytes
    }
}

impl<E> SnapshotChunk<E> {
    /// Prepares the chunk for a receiver that may have topics from another replica, which has evicted others.
    pub fn merge_inherited(&mut self) {
        self.evicted_to = self.evicted_to.max(std::mem::take(&mut self.inherited_to));
    }

    /// Converts each entry of the chunk with `entry`.
    pub fn with_entries<F>(self, mut entry: impl FnMut(E) -> F) -> SnapshotChunk<F> {
        let Self {
            from,
            to,
            retained,
            owed,
            continued,
            emptied,
            starts,
            evicted_to,
            inherited_to,
            is_incomplete,
            numbers,
            has_evicted_producers,
            values,
            kept_values,
            time_ms,
            last_entry,
            trims,
        } = self;
        let retained = retained
            .into_iter()
            .map(|message| Retained {
                offset: message.offset,
                prev: message.prev,
                entry: entry(message.entry),
            })
            .collect();
        let values = values.into_iter().map(|(offset, value)| (offset, entry(value))).collect();
        SnapshotChunk {
            from,
            to,
            retained,
            owed,
            continued,
            emptied,
            starts,
            evicted_to,
            inherited_to,
            is_incomplete,
            numbers,
            has_evicted_producers,
            values,
            kept_values,
            time_ms,
            last_entry,
            trims,
        }
    }

    /// Whether its messages are in order and within its range. The store relies on that, and the chunk comes
    /// from another node.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        let is_in_range = |offset: Offset| self.from < offset && offset <= self.to;
        self.from < self.to
            && self.retained.is_sorted_by(|earlier, later| earlier.offset < later.offset)
            && self
                .retained
                .iter()
                .all(|message| is_in_range(message.offset) && message.prev < message.offset)
            && self.values.is_sorted_by(|(earlier, _), (later, _)| earlier < later)
            && self.emptied.iter().all(|(_, to)| *to <= self.to)
            && self.starts.is_sorted_by_key(|start| start.listed_at)
            && self
                .starts
                .iter()
                .all(|start| is_in_range(start.listed_at) && start.losses.to <= start.listed_at)
    }
}
