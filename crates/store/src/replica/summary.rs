//! Summaries: all that a node has to know of a replica when it starts, so that it reads no block then.
//!
//! Each flush stores a summary of what has changed. From time to time the summaries of a replica are merged
//! into one, its checkpoint.
//!
//! Rebuilding this state from blocks would make a start slower the more was published. It would also fail at
//! a damaged block, which no other replica can repair before the node has joined the cluster.

use super::archive::{DirectoryKey, HeadBlock, HeadBlockId, Listing};
use super::block::{Run, Totals};
use super::expiry::Expiring;
use super::incomplete::IncompleteRanges;
use super::moved::{MovedTopics, Residents};
use super::numbers;
use multibeam_model::class::{ClassSet, PartitionId, Residence};
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{EntryId, SnapshotChunk, StoredNumber};
use multibeam_model::store::{RestoredReplica, UserAmounts, UserCells};
use multibeam_model::trim::{FormerLimits, Limits, Trim, Trims};
use multibeam_wire::{Generation, Offset};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The usual size of an encoded index entry without its name.
const ENCODED_HEAD_BYTES: usize = 24;

/// The index entry of a topic: what is known of it without reading a block.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// The last message, which may have been removed.
    pub(super) last: Offset,
    /// The log start offset: no message up to here is retained.
    pub(super) start: Offset,
    pub(super) totals: Totals,
    /// The time of the last message.
    pub(super) time_ms: u64,
    /// The user in whose share the topic counts.
    pub(super) creator: UserCells,
    /// The number of offsets before `start` whose messages had all expired.
    pub(super) expired_offsets: u32,
    /// The [`Run`] up to and including the last message.
    pub(super) run: Run,
    /// The totals before each entry that has replaced limits which the topic had exceeded. They are saved
    /// with its next message.
    pub(super) saved_totals: Box<[(Offset, Totals)]>,
}

impl Head {
    /// Whether all messages of the topic are removed.
    pub(super) fn is_empty(&self) -> bool {
        self.last <= self.start
    }

    /// The totals of the topic before the entry that has replaced some former limits. `None` if those had
    /// displaced nothing.
    pub(super) fn totals_before(&self, replaced_at: Offset) -> Option<Totals> {
        // The topic has had no message since, so its totals are still the same.
        if self.last < replaced_at {
            return Some(self.totals);
        }
        self.saved_totals.iter().find(|(at, _)| *at == replaced_at).map(|(_, totals)| *totals)
    }

    /// Keeps what [`Head::totals_before`] needs, before the message at an offset is added.
    pub(super) fn save_totals(&mut self, trims: &Trims, offset: Offset) {
        let saved = |former: &FormerLimits| {
            let totals = self.totals_before(former.replaced_at)?;
            let is_needed = former.replaced_at <= offset && totals.exceed(former.limits.retention);
            is_needed.then_some((former.replaced_at, totals))
        };
        self.saved_totals = trims.former.iter().filter_map(saved).collect();
    }

    /// The removed messages after this offset had all expired.
    pub(super) const fn overflow_to(&self) -> Offset {
        Offset(self.start.0 - self.expired_offsets as u64)
    }

    /// The size of a topic's index entry in the share of its creator. An index entry is stored twice.
    pub(super) const fn share_bytes(topic: &str) -> u64 {
        2 * (ENCODED_HEAD_BYTES + topic.len()) as u64
    }
}

/// The state of a replica that each summary has in full.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReplicaState {
    pub(super) generation: Generation,
    pub(super) commit: Offset,
    /// The entries after the commit offset. They may have been acknowledged, and a later leader may still
    /// replace them (D5).
    pub(super) tail: VecDeque<Arc<Entry>>,
    /// The `leader_epoch` of the leader that the tail is from.
    pub(super) tail_epoch: u64,
    /// Whether a snapshot chunk was stored after that leader's tail.
    pub(super) is_copying: bool,
    /// See [`RestoredReplica::is_rebuilt`].
    pub(super) is_rebuilt: bool,
    /// The time of the last committed message.
    pub(super) time_ms: u64,
    /// The entry at the commit offset. It is unknown only in the middle of a snapshot, after a restore from a
    /// backup, and after skipped offsets.
    pub(super) last_entry: Option<EntryId>,
    /// Up to here, topics may have had messages of which no index entry tells.
    pub(super) evicted_to: Offset,
    /// The same, but only for topics without an index entry, see [`SnapshotChunk::inherited_to`].
    pub(super) inherited_to: Offset,
    /// The incomplete chunks that a snapshot or a repair has brought, and the blocks that were lost together
    /// with their index entries.
    pub(super) incomplete: IncompleteRanges,
    pub(super) trims: Trims,
    /// The leader's last trim while the disk is too full to catch up. Its limits apply in addition, until the
    /// log goes on.
    pub(super) early_trim: Option<Trim>,
    pub(super) compactions: Compactions,
    pub(super) moved: MovedTopics,
    pub(super) expiring: Expiring,
    /// The size of the records and index entries of each user.
    pub(super) bytes_by_user: UserAmounts,
    /// The number of topics that have an index entry, in memory or archived.
    pub(super) topics: u64,
    pub(super) last_head_block: HeadBlockId,
}

impl ReplicaState {
    /// Up to here, a topic without an index entry may have had messages.
    pub(super) fn unknown_to(&self) -> Offset {
        self.evicted_to.max(self.inherited_to)
    }
}

/// What compactions have done, and what decides when the next one is due.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Compactions {
    /// The size of all records.
    pub(super) bytes: u64,
    /// An estimate of how much of that newer messages have displaced.
    pub(super) displaced_bytes: u64,
    /// What the last complete compaction has left only because it was young.
    pub(super) surplus_bytes: u64,
    /// The last purged record that no compaction has begun to remove.
    pub(super) purged_to: Option<Offset>,
    /// The time of the oldest record, if there is one.
    pub(super) oldest_ms: Option<u64>,
    /// The last record that was removed for its age, and its time.
    pub(super) aged: (Offset, u64),
    /// The highest log start offset of all topics, and when one of them was last raised.
    pub(super) removed: (Offset, u64),
    /// Compactions have removed the messages that are too old up to here.
    pub(super) aged_to: Offset,
    /// When the last compaction of all blocks began, and the limits that it applied.
    pub(super) complete: Option<(u64, Limits)>,
    /// The bursts had ended up to here when it began.
    pub(super) burst_to: Offset,
    /// That compaction has not ended, so it begins again after a restart. A repair that needs a complete
    /// compaction sets this too.
    pub(super) is_unfinished: bool,
}

impl Compactions {
    /// The highest log start offset of all topics.
    pub(super) const fn removed_to(&self) -> Offset {
        let (to, _) = self.removed;
        to
    }

    /// When the log start offset of any topic was last raised.
    pub(super) const fn removed_ms(&self) -> u64 {
        let (_, wall_ms) = self.removed;
        wall_ms
    }

    /// Records that the log start offset of a topic was raised.
    pub(super) fn record_removal(&mut self, to: Offset, wall_ms: u64) {
        self.removed = (self.removed_to().max(to), self.removed_ms().max(wall_ms));
    }
}

/// The state of a replica apart from its messages, or the changes of that state since the summary before.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    pub(super) header: ReplicaState,
    /// The index entries in memory, and the directory of the archive. In both, `None` removes the entry of an
    /// earlier summary.
    pub(super) heads: BTreeMap<SmolStr, Option<Head>>,
    pub(super) directory: BTreeMap<DirectoryKey, Option<Listing>>,
    /// The sequence numbers of producers, sorted by offset.
    pub(super) numbers: Vec<StoredNumber>,
    pub(super) has_evicted_producers: bool,
    /// The last values by topic. One with an empty body deletes that of an earlier summary.
    pub(super) values: BTreeMap<SmolStr, (Offset, Arc<Entry>)>,
    /// From a snapshot: up to the first offset, only the values in this sorted list still exist.
    pub(super) kept_values: Option<(Offset, Vec<Offset>)>,
}

impl Summary {
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.header.generation
    }

    /// Applies the next summary.
    pub fn merge(&mut self, later: Self) {
        self.header = later.header;
        // A checkpoint may have millions of index entries, so its tree is taken over and not built again.
        if self.heads.is_empty() {
            self.heads = later.heads;
        } else {
            self.heads.extend(later.heads);
        }
        self.directory.extend(later.directory);
        self.numbers.extend(later.numbers);
        self.has_evicted_producers |= later.has_evicted_producers;
        self.values.extend(later.values);
        if let Some((to, kept)) = later.kept_values {
            self.values.retain(|_, (offset, _)| *offset > to || kept.binary_search(offset).is_ok());
        }
    }

    /// Removes what a checkpoint does not need, once all summaries are merged: deleted values, those whose
    /// time to live has ended by both `wall_ms` and the time of the log, and the sequence numbers beyond
    /// `numbers_max`, except those of idempotency keys within their `window`.
    pub fn trim(&mut self, wall_ms: u64, numbers_max: usize, window: Duration) {
        self.heads.retain(|_, head| head.is_some());
        self.directory.retain(|_, listing| listing.is_some());
        // The time of the last trim is the same on all replicas, so one wrong clock deletes no value.
        let passed_ms = wall_ms.min(self.header.trims.present.time_ms);
        self.values.retain(|_, (_, value)| {
            let ttl_ms = value.properties.ttl_ms;
            !value.body.is_empty() && (ttl_ms == 0 || passed_ms < value.time_ms + ttl_ms)
        });
        let young_after_ms = self.header.time_ms.min(wall_ms).saturating_sub(window.as_millis() as u64);
        self.has_evicted_producers |= numbers::trim(&mut self.numbers, numbers_max, young_after_ms);
    }

    /// Removes the tail from a checkpoint that is stored together with a later summary, which replaces it.
    pub fn remove_tail(&mut self) {
        self.header.tail.clear();
    }

    /// The version of the classes with which the home shard has last said that topics have moved away, or 0.
    #[must_use]
    pub const fn moved_version(&self) -> u32 {
        self.header.moved.version
    }

    /// Removes the last values of the topics that have left the partition, if its home shard has said so and
    /// these classes can tell which they are.
    pub fn remove_moved_values(&mut self, partition: PartitionId, classes: &Arc<ClassSet>) {
        if self.header.moved.is_described_by(partition, classes) {
            let residents = Residents::new(partition, classes);
            self.values.retain(|topic, _| residents.residence(topic) == Residence::Here);
        }
    }

    /// The index blocks of a merged summary. The recent block of each group comes before its base blocks.
    #[must_use]
    pub fn head_blocks(&self) -> Vec<HeadBlockId> {
        self.directory.values().flatten().map(|listing| listing.id).collect()
    }

    /// Adds the index entries of a block, unless it has later versions of them.
    pub fn add_heads(&mut self, block: &HeadBlock) {
        for (topic, head) in block.heads() {
            let own = self.heads.entry(topic.into()).or_default();
            // The offsets of an index entry only grow, so the higher ones are those of the later version.
            if own.as_ref().is_none_or(|own| (own.last, own.start) < (head.last, head.start)) {
                *own = Some(head);
            }
        }
    }

    /// Takes the last values out of a merged summary, sorted by offset.
    pub fn take_values(&mut self) -> Vec<(Offset, Arc<Entry>)> {
        let values =
            std::mem::take(&mut self.values).into_values().filter(|(_, value)| !value.body.is_empty());
        let mut values: Vec<_> = values.collect();
        values.sort_unstable_by_key(|(offset, _)| *offset);
        values
    }

    /// What the shard needs of a merged summary. The caller has to fill in `closed_by`, which only the
    /// catalog knows.
    #[must_use]
    pub fn into_restored(mut self) -> RestoredReplica {
        let ReplicaState { generation, commit, tail_epoch, time_ms, last_entry, is_rebuilt, .. } =
            self.header;
        let values = self.take_values();
        let committed = SnapshotChunk {
            to: commit,
            // The messages stay on disk, so for the logs in the shard's memory they are all evicted.
            evicted_to: commit,
            numbers: self.numbers,
            has_evicted_producers: self.has_evicted_producers,
            values,
            // Any value may have been deleted, so the snapshots of this replica have to list those that are
            // left.
            kept_values: Some(Vec::new()),
            time_ms,
            last_entry,
            trims: Some(Box::new(self.header.trims)),
            ..SnapshotChunk::default()
        };
        RestoredReplica {
            generation,
            tail_epoch,
            committed,
            tail: self.header.tail,
            closed_by: None,
            is_rebuilt,
        }
    }
}
