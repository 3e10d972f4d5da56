//! [`StoredLog`]: the part of a replica on disk that the store keeps in memory.
//!
//! The tail has the entries that are synced and not committed yet. A commit turns them into records in
//! blocks, and updates the index entry of each topic, which names its last record. A flush moves those blocks
//! to the file, together with a summary of what else has changed.
//!
//! Idle index entries are archived in the file. Trims say which messages are no longer retained, and
//! compactions remove those from the blocks.
//!
//! The store keeps the index entries, and not the shard, because reads, compactions and the encoding of
//! records need them on the store's threads. They have the full names of their topics, because a filter could
//! not be matched against hashes.

use super::archive::{Archive, HeadBlock, HeadBlockId};
use super::block::{Block, Blocks, Record, Run};
use super::compaction::Compaction;
use super::matches::Matches;
use super::moved::Residents;
use super::seek_index::SeekIndex;
use super::shortening::Gauge;
use super::summary::{Head, ReplicaState, Summary};
use multibeam_model::entry::Entry;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{EntryId, SnapshotChunk, StoredNumber};
use multibeam_model::store::{CellKey, Change, LogExtent, UserAmounts};
use multibeam_model::trim::Limits;
use multibeam_wire::{Generation, Offset};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Memory of an index entry with a short name, including the unused capacity of its tree.
const HEAD_BYTES: usize = 264;

/// A name of up to this many bytes is part of its entry.
const INLINE_NAME_BYTES: usize = 23;

/// What the allocation of a longer name takes beside its text.
const NAME_OVERHEAD: usize = 32;

/// One generation of a replica: its index entries, its tail, and what was committed since the last flush.
///
/// It gets only changes that are synced or deferred. Retention judges by committed messages alone (D17).
#[derive(Debug)]
pub struct StoredLog {
    pub(super) header: ReplicaState,
    /// The index entries in memory. A topic that is missing here may have an archived one, see
    /// [`super::archive`].
    pub(super) heads: BTreeMap<SmolStr, Head>,
    head_bytes: usize,
    pub(super) archive: Archive,
    pub(super) cell_key: CellKey,
    /// The blocks that are not flushed yet.
    pub(super) unflushed: Blocks,
    /// What has changed since the last flush began. Its header is filled in by the next one.
    changes: Option<Summary>,
    pub(super) compaction: Option<Compaction>,
    pub(super) gauge: Gauge,
    /// See [`super::deferral`].
    pub(super) reserved_to: Option<Offset>,
    /// Tells compactions which topics to drop, see [`StoredLog::handle_classes`].
    pub(super) residents: Residents,
    pub(super) seek_index: SeekIndex,
    pub(super) matches: Matches,
}

/// What a flush has to store for one replica.
#[derive(Debug)]
pub struct Flush {
    pub blocks: Vec<Arc<Block>>,
    pub summary: Summary,
    pub head_blocks: BTreeMap<HeadBlockId, Arc<HeadBlock>>,
    pub replaced_head_blocks: Vec<HeadBlockId>,
}

/// Why the first messages of a topic are removed. Subscribers learn that as the reason of their gap.
#[derive(Clone, Copy, Debug)]
pub(super) enum Removal {
    /// All these messages have QoS 0 and are past their burst, or their time to live has ended.
    Expired,
    /// Anything else, such as a limit of the class or a purge.
    Evicted,
}

impl StoredLog {
    /// An empty replica. Its blocks have about `block_bytes` each.
    #[must_use]
    pub fn new(generation: Generation, block_bytes: usize, cell_key: CellKey) -> Self {
        Self {
            header: ReplicaState { generation, ..ReplicaState::default() },
            heads: BTreeMap::new(),
            head_bytes: 0,
            archive: Archive::default(),
            cell_key,
            unflushed: Blocks::new(Offset(0), block_bytes),
            changes: Some(Summary::default()),
            residents: Residents::default(),
            compaction: None,
            gauge: Gauge::default(),
            reserved_to: None,
            seek_index: SeekIndex::default(),
            matches: Matches::default(),
        }
    }

    /// The replica with this merged summary. It takes the index entries out of it.
    #[must_use]
    pub fn restore(summary: &mut Summary, block_bytes: usize, cell_key: CellKey) -> Self {
        let header = summary.header.clone();
        let heads = std::mem::take(&mut summary.heads).into_iter();
        let heads: BTreeMap<_, _> = heads.filter_map(|(topic, head)| Some((topic, head?))).collect();
        let directory =
            summary.directory.iter().filter_map(|(key, listing)| Some((key.clone(), listing.clone()?)));
        Self {
            head_bytes: heads.keys().map(|topic| head_bytes(topic)).sum(),
            archive: Archive::new(directory),
            unflushed: Blocks::new(header.commit, block_bytes),
            header,
            heads,
            cell_key,
            changes: None,
            residents: Residents::default(),
            compaction: None,
            gauge: Gauge::default(),
            reserved_to: None,
            seek_index: SeekIndex::default(),
            matches: Matches::default(),
        }
    }

    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.header.generation
    }

    /// Whether it never had a message.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.header.commit == Offset(0) && self.header.tail.is_empty()
    }

    /// The size of its records in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.header.compactions.bytes
    }

    #[must_use]
    pub const fn bytes_by_user(&self) -> &UserAmounts {
        &self.header.bytes_by_user
    }

    /// The memory of the index entries that are not archived, in bytes.
    #[must_use]
    pub const fn head_bytes(&self) -> usize {
        self.head_bytes
    }

    /// The memory of the directory of archived index entries, in bytes.
    #[must_use]
    pub fn directory_bytes(&self) -> usize {
        self.archive.memory_bytes()
    }

    /// The space that archived index entries take in the file, in bytes.
    #[must_use]
    pub const fn archive_bytes(&self) -> u64 {
        self.archive.file_bytes()
    }

    /// The limits of its last committed trim.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        self.header.trims.present.limits
    }

    /// The last committed offset.
    #[must_use]
    pub const fn commit(&self) -> Offset {
        self.header.commit
    }

    /// The size of the entries that are not committed.
    #[must_use]
    pub fn tail_bytes(&self) -> usize {
        self.header.tail.iter().map(|entry| entry.bytes()).sum()
    }

    #[must_use]
    pub fn extent(&self) -> LogExtent {
        let ReplicaState { generation, commit, tail_epoch, is_copying, is_rebuilt, ref tail, .. } =
            self.header;
        LogExtent {
            generation,
            commit,
            tail_epoch,
            end: Offset(commit.0 + tail.len() as u64),
            is_copying,
            is_rebuilt,
            bytes: self.bytes(),
        }
    }

    #[must_use]
    pub const fn topics(&self) -> u64 {
        self.header.topics
    }

    /// An index block, unless it has been flushed.
    #[must_use]
    pub fn unflushed_head_block(&self, id: HeadBlockId) -> Option<Arc<HeadBlock>> {
        self.archive.unflushed.get(&id).cloned()
    }

    /// Whether an index block has not been replaced. This takes time for each block of the replica.
    #[must_use]
    pub fn has_head_block(&self, id: HeadBlockId) -> bool {
        self.archive.has_block(id)
    }

    /// Lets the next flush store an index block again, because one of its copies is damaged.
    pub fn repair_head_block(&mut self, id: HeadBlockId, block: Arc<HeadBlock>) {
        // A move may have replaced the block since it was read. Nothing would ever remove it from the file
        // again.
        if self.has_head_block(id) {
            self.archive.unflushed.insert(id, block);
            self.mark_changed();
        }
    }

    /// The blocks up to here are in the file.
    #[must_use]
    pub fn flushed_to(&self) -> Offset {
        self.unflushed.start()
    }

    /// The block that covers an offset, unless it has been flushed.
    #[must_use]
    pub fn unflushed_block(&self, offset: Offset) -> Option<Arc<Block>> {
        self.unflushed.find(offset)
    }

    #[must_use]
    pub const fn has_changes(&self) -> bool {
        self.changes.is_some()
    }

    /// Makes the next flush store a summary of this replica, which includes its header.
    pub(super) fn mark_changed(&mut self) {
        self.changes_mut();
    }

    /// The summary that the next flush will store. It is created if there was none.
    pub(super) fn changes_mut(&mut self) -> &mut Summary {
        self.changes.get_or_insert_default()
    }

    /// Applies a change. [`StoredLog::load_heads_for`] must have found no index entry missing, under the same
    /// lock.
    ///
    /// # Panics
    /// If the change does not continue the replica, or is one that replaces it.
    pub fn apply(&mut self, change: &Change) {
        if !matches!(change, Change::Reserve(_)) {
            self.mark_changed();
        }
        match change {
            Change::Append(entries) => {
                self.header.tail.extend(entries.iter().cloned());
                self.header.is_copying = false;
            }
            Change::Open { epoch, after, entries } => {
                // The shard records an OPEN only as it has applied it to its own copy of this log, so a
                // mismatch is a bug in this node.
                let kept = after.0.checked_sub(self.header.commit.0).expect("committed entries stay");
                assert!(kept <= self.header.tail.len() as u64, "the tail would have a hole");
                self.header.tail.truncate(kept as usize);
                self.header.tail.extend(entries.iter().cloned());
                // An OPEN that changes nothing may only mark the log as validated (D18).
                self.header.is_copying &= self.header.tail_epoch == *epoch && entries.is_empty();
                self.header.tail_epoch = *epoch;
                self.header.is_rebuilt = false;
            }
            Change::Commit(to) => {
                while self.header.commit < *to {
                    self.commit_next();
                }
            }
            Change::Snapshot(chunk) => self.apply_chunk(chunk),
            Change::Trim(trim) => {
                // This replica is behind the trim, so its limits are kept apart from those of the own log.
                self.header.trims.apply_age(trim, self.header.commit);
                self.header.early_trim = Some(**trim);
            }
            Change::Relabel(generation) => {
                if std::mem::replace(&mut self.header.generation, *generation) != *generation {
                    // The reads of the former generation end without finishing their views.
                    self.matches = Matches::default();
                }
            }
            Change::DropMoved { version, seal } => self.handle_moved(*version, *seal),
            Change::Reserve(offsets) => self.reserve(*offsets),
            Change::Reset(_) | Change::Delete => unreachable!("the store replaces or removes the replica"),
        }
    }

    /// Commits the first entry of the tail.
    fn commit_next(&mut self) {
        let entry = self.header.tail.pop_front().expect("the tail has the committed entries");
        self.header.commit.0 += 1;
        let offset = self.header.commit;
        self.header.last_entry = Some(EntryId::new(offset, &entry));
        self.header.early_trim = None;
        if let Some(trim) = &entry.trim {
            self.header.trims.apply(offset, trim);
        }
        if entry.is_only_trim() {
            // The entry gets no record, but the blocks must still cover its offset.
            self.unflushed.open.to = offset;
            self.header.trims.last_run.push(offset);
            return;
        }
        // The tail has no holes, so the index entry of the topic already names the message before this one.
        let stated_prev = None;
        self.add_message(offset, stated_prev, self.header.unknown_to(), &entry);
        self.changes_mut().numbers.push(StoredNumber::of(&entry, offset));
        if entry.properties.is_last_value {
            self.set_value(offset, &entry);
        }
    }

    /// Applies a chunk of a snapshot, which commits its whole range of offsets.
    fn apply_chunk(&mut self, chunk: &SnapshotChunk) {
        let header = &mut self.header;
        assert_eq!(chunk.from, header.commit, "a chunk continues the committed messages");
        // The chunk replaces the entries of the tail at its offsets, which may be from another leader.
        let replaced = usize::try_from(chunk.to.0 - chunk.from.0).unwrap_or(usize::MAX);
        header.tail.drain(..replaced.min(header.tail.len()));
        // The trims come before the messages, so that the index entries save their totals at each change of
        // the limits.
        if let Some(trims) = chunk.trims.as_ref().filter(|_| !mutations::on(Mutation::TrimsNotCopied)) {
            header.trims.copy(trims, chunk.to);
            header.early_trim = None;
        }
        if chunk.is_incomplete {
            // The loss concerns only the range of this chunk, whereas `evicted_to` would make all earlier
            // offsets uncertain. Any real evictions before or after it come with the neighbouring chunks.
            header.incomplete.add(chunk.from, chunk.to);
            // The chunk gets blocks of its own, so that only its range is marked as incomplete below.
            self.unflushed.seal();
        } else {
            // The leader has lost topics in this range whose names it does not know, so readers may get a gap
            // up to there.
            if chunk.evicted_to > chunk.from {
                header.evicted_to = header.evicted_to.max(chunk.evicted_to);
            }
            header.inherited_to = header.inherited_to.max(chunk.inherited_to.min(chunk.to));
        }
        for (topic, to) in &chunk.emptied {
            // This replica may still retain earlier messages that the leader has removed.
            if *to > chunk.from {
                self.remove_up_to(topic, *to, chunk.time_ms);
            }
        }
        for retained in &chunk.retained {
            // `prev` says whether a parent had evicted earlier messages of this topic.
            self.add_message(retained.offset, Some(retained.prev), self.header.evicted_to, &retained.entry);
        }
        self.header.commit = chunk.to;
        self.header.is_copying = true;
        self.header.last_entry = chunk.last_entry;
        self.unflushed.open.to = chunk.to;
        if chunk.is_incomplete {
            self.unflushed.seal_incomplete(chunk.from);
        }
        self.header.time_ms = self.header.time_ms.max(chunk.time_ms);
        chunk.values.iter().for_each(|(offset, value)| self.set_value(*offset, value));
        let changes = self.changes_mut();
        changes.numbers.extend(&chunk.numbers);
        changes.has_evicted_producers |= chunk.has_evicted_producers;
        if let Some(distances) = &chunk.kept_values {
            // The chunk has each offset as the distance from the one before.
            let offsets = distances.iter().scan(0u64, |offset, distance| {
                *offset = offset.saturating_add(*distance);
                Some(Offset(*offset))
            });
            changes.kept_values = Some((chunk.to, offsets.collect()));
        }
    }

    /// Guesses the predecessor of a copied message if the sender does not know it, and so states an offset
    /// before the last message of the topic. If this replica has had an incomplete chunk since that message,
    /// the predecessor may have been in it. Otherwise the index entry names it, and this returns `None`.
    fn guess_predecessor(&self, stated_prev: Offset, head: &Head, offset: Offset) -> Option<Offset> {
        let incomplete_to = self.header.incomplete.end();
        let is_unknown = stated_prev < head.last;
        (is_unknown && head.last < incomplete_to && incomplete_to < offset).then_some(incomplete_to)
    }

    /// Adds a committed message. `stated_prev` is the one before it in its topic, if this replica may have
    /// missed that. A topic without an index entry may have had messages up to `evicted_to`.
    fn add_message(
        &mut self,
        offset: Offset,
        stated_prev: Option<Offset>,
        evicted_to: Offset,
        entry: &Entry,
    ) {
        // The topic may have been evicted, and its records may still be there.
        let last = evicted_to.min(Offset(offset.0 - 1));
        let mut head =
            self.heads.get(&entry.topic).cloned().unwrap_or(Head { last, start: last, ..Head::default() });
        let guessed_prev = stated_prev.and_then(|prev| self.guess_predecessor(prev, &head, offset));
        let prev = guessed_prev.or(stated_prev).unwrap_or(head.last);
        // The leader no longer had the message before this one. A topic has no holes, so all that this
        // replica has of it counts as removed too.
        if prev > head.last.max(self.header.incomplete.end()) {
            head = self.remove_up_to(&entry.topic, prev, entry.time_ms);
        }
        // If the limits have changed since the topic's last message, the index entry keeps its totals of that
        // moment. What the former limits had displaced then stays removed.
        head.save_totals(&self.header.trims, offset);
        // The record still points to a lost predecessor, so that its readers meet the incomplete block.
        head.last = head.last.max(prev);
        // A purge removes all earlier messages of its topic, and makes the compaction that erases them due
        // sooner.
        if entry.is_purge() && !head.is_empty() {
            self.header.compactions.purged_to = self.header.compactions.purged_to.max(Some(head.last));
            head = self.remove_up_to(&entry.topic, head.last, entry.time_ms);
        }
        let record = Record::of(entry, offset, head.last).after(head.totals, head.run);
        // The record counts against its user's share of the disk, and in the estimate of what will expire.
        let user = self.cell_key.cells(entry.properties.user);
        self.header.bytes_by_user.add(user, record.share_bytes());
        self.header.expiring.add(&record);
        let totals = record.totals;
        // A guessed predecessor may belong to another topic. The record is stored without totals, so that no
        // copy passes the guess on.
        let stored = if guessed_prev.is_some() { Record::of(entry, offset, record.prev) } else { record };
        let bytes = self.unflushed.push(&stored) as u64;
        let compactions = &mut self.header.compactions;
        // Once a topic has reached its limits, each record displaces about as many bytes as it adds.
        let limits = self.header.trims.present.limits;
        let is_full = totals.exceed(limits.retention) || (limits.frees_spent() && record.run.is_some());
        compactions.bytes += bytes;
        compactions.displaced_bytes += if is_full { bytes } else { 0 };
        compactions.oldest_ms =
            Some(compactions.oldest_ms.map_or(entry.time_ms, |oldest_ms| oldest_ms.min(entry.time_ms)));
        self.header.time_ms = entry.time_ms;
        let creator = if head.totals.messages == 0 { user } else { head.creator };
        self.set_head(
            entry.topic.clone(),
            Head { last: offset, totals, run: record.run_so_far(), time_ms: entry.time_ms, creator, ..head },
        );
    }

    /// Records a last value for the next summary. One with an empty body deletes the value of its topic.
    fn set_value(&mut self, offset: Offset, entry: &Entry) {
        // The copy has no unused capacity.
        self.changes_mut()
            .values
            .insert(entry.topic.clone(), (offset, Arc::new(Entry { trim: None, ..entry.clone() })));
    }

    /// Changes an index entry that is in memory, or adds that of a new topic.
    pub(super) fn set_head(&mut self, topic: SmolStr, head: Head) {
        let before = self.heads.insert(topic.clone(), head.clone());
        // Reads of filters cache lists of the matching index entries, which have to follow each change.
        self.matches.update(&topic, before.as_ref(), &head, self.header.evicted_to);
        // The creator may differ from that of the former index entry, so the charge is moved and not kept.
        self.header.bytes_by_user.add(head.creator, Head::share_bytes(&topic));
        if let Some(before) = before {
            self.header.bytes_by_user.subtract(before.creator, Head::share_bytes(&topic));
        } else {
            self.header.topics += 1;
            self.head_bytes += head_bytes(&topic);
        }
        self.changes_mut().heads.insert(topic, Some(head));
    }

    /// Brings the present index entry of a topic into memory, if it is archived.
    pub(super) fn load_head(&mut self, topic: &str, head: Head) {
        if !self.heads.contains_key(topic) {
            let topic = SmolStr::from(topic);
            self.head_bytes += head_bytes(&topic);
            self.heads.insert(topic.clone(), head.clone());
            // The next move of its block drops the archived copy.
            self.changes_mut().heads.insert(topic, Some(head));
        }
    }

    /// Takes an index entry out of memory, for the archive.
    pub(super) fn unload_head(&mut self, topic: &SmolStr) -> Head {
        self.head_bytes -= head_bytes(topic);
        self.changes_mut().heads.insert(topic.clone(), None);
        self.heads.remove(topic).expect("only a move takes heads out of memory")
    }

    /// A topic without messages has lost its index entry. Subscribers whose cursor is before its last message
    /// get a gap.
    pub(super) fn handle_deleted_head(&mut self, topic: &str, head: &Head) {
        self.header.evicted_to = self.header.evicted_to.max(head.last);
        self.header.topics -= 1;
        self.header.bytes_by_user.subtract(head.creator, Head::share_bytes(topic));
    }

    /// Records that a topic retains no message up to an offset, as of the time `wall_ms`. Returns its index
    /// entry, which must not be archived.
    pub(super) fn remove_up_to(&mut self, topic: &str, to: Offset, wall_ms: u64) -> Head {
        self.raise_start(topic, to, wall_ms, Removal::Evicted)
    }

    /// Raises the log start offset of a topic to `to`, as of the time `wall_ms`, unless it is that high
    /// already. `removal` is the reason that subscribers get for the gap. Returns the index entry, which must
    /// not be archived, and is created if the topic has none. The records stay until a compaction removes
    /// them.
    pub(super) fn raise_start(&mut self, topic: &str, to: Offset, wall_ms: u64, removal: Removal) -> Head {
        let (name, mut head) = match self.heads.get_key_value(topic) {
            Some((name, head)) => (name.clone(), head.clone()),
            None => (topic.into(), Head { time_ms: wall_ms, ..Head::default() }),
        };
        if to > head.start {
            if to > head.last {
                // This replica has never had the message at `to`, so its time is only known not to be later.
                head.time_ms = head.time_ms.max(wall_ms);
            }
            // The index entry counts how many offsets before its start have only expired messages. An
            // eviction ends such a series.
            let overflow_to = match removal {
                Removal::Expired => head.overflow_to(),
                Removal::Evicted => to,
            };
            head.expired_offsets = u32::try_from(to.0 - overflow_to.0).unwrap_or(u32::MAX);
            head.start = to;
            let last = head.last;
            head.last = head.last.max(to);
            // The totals lack the messages that this replica has missed, so the first of the `Run` could seem
            // to be within the limits.
            if to > last {
                head.run = Run::default();
            }
            self.header.compactions.record_removal(to, wall_ms);
            self.set_head(name, head.clone());
        }
        head
    }

    /// Brings the last values of the merged summaries in the file up to date.
    pub fn add_unflushed_values(&self, summary: &mut Summary) {
        if let Some(Summary { values, kept_values, .. }) = &self.changes {
            summary.merge(Summary {
                values: values.clone(),
                kept_values: kept_values.clone(),
                ..Summary::default()
            });
        }
    }

    /// Takes what has changed since the last call, or returns `None` if nothing has. The blocks stay readable
    /// here until [`StoredLog::end_flush`], because the file does not have them before that. This ends the
    /// reservation.
    pub fn begin_flush(&mut self) -> Option<Flush> {
        self.reserved_to = None;
        let summary = Summary { header: self.header.clone(), ..self.changes.take()? };
        self.unflushed.seal();
        Some(Flush {
            blocks: self.unflushed.sealed.iter().cloned().collect(),
            summary,
            head_blocks: self.archive.unflushed.clone(),
            replaced_head_blocks: std::mem::take(&mut self.archive.replaced),
        })
    }

    /// Frees the blocks of a flush, once the result of [`StoredLog::begin_flush`] is stored. Those that were
    /// added meanwhile stay.
    pub fn end_flush(&mut self, flush: &Flush) {
        self.archive.unflushed.retain(|id, _| !flush.head_blocks.contains_key(id));
        self.unflushed.sealed.drain(..flush.blocks.len());
        self.unflushed.sealed.shrink_to_fit();
    }
}

/// The memory of the index entry of a topic, with its name.
const fn head_bytes(topic: &str) -> usize {
    HEAD_BYTES + if topic.len() > INLINE_NAME_BYTES { topic.len() + NAME_OVERHEAD } else { 0 }
}
