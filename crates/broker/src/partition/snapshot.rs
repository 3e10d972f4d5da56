//! Snapshots: the committed state of a partition, which a leader sends in chunks to a replica that has missed
//! some of it.
//!
//! A chunk covers a range of offsets. It has the retained messages, last values and sequence numbers of that
//! range, and says which messages the leader has lost. Each of these lists has a limit, and the first one
//! that is full ends the range. This module builds the chunks at the leader, and `apply_snapshot` applies
//! them at the replica.

use super::{Partitions, PartitionsState};
use crate::log::chunks::ChunkContent;
use crate::turn::wake::Wake;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::ids::LogSlot;
use multibeam_model::replica_message::{EMPTIED_MAX, Retained, SnapshotChunk, TopicStart};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, Position};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Bytes of messages in one chunk. A replica applies a chunk at once, which makes its clients wait for less
/// than a millisecond.
const CHUNK_BYTES: usize = 64 << 10;

/// Replaces [`CHUNK_BYTES`] if there are so many topics or producers that it takes long to find the messages.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Messages and entries of the index that the leader examines for a chunk of [`CHUNK_BYTES`].
const EXAMINED_MAX: usize = 4 << 10;

/// Sequence numbers of producers in one chunk.
const NUMBERS_MAX: usize = 4 << 10;

/// Topics that one chunk lists as continued. They take about 2 MiB.
const CONTINUED_MAX: usize = 512 << 10;

/// Time per byte, so that a shard sends at most 64 MiB of snapshots per second.
const BYTE_INTERVAL: Duration = Duration::from_nanos(15);

/// Chunks that are expensive to make take at most one part in this many of a shard's time.
const TIME_SHARE: u32 = 4;

/// With so many bytes of chunks in flight to one node, each partition of a shard waits until the node has
/// synced its last chunk.
const IN_FLIGHT_BYTES_MAX: usize = 12 << 20;

/// Limits how fast a shard sends snapshots.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The earliest time for the next chunk.
    next_at: Time,
    /// Partitions that wait for that time. They are served round-robin.
    waiting: BTreeSet<PartitionId>,
    last_served: PartitionId,
    /// Whether a chunk was made in this turn.
    is_chunk_made: bool,
    /// Partitions whose commits wait for a chunk. They get it in one of the next turns.
    urgent: BTreeSet<PartitionId>,
}

/// The messages of a partition in memory for one chunk.
struct ChunkMessages {
    retained: Vec<Retained>,
    /// See [`SnapshotChunk::owed`].
    owed: Vec<Offset>,
}

/// What one chunk says of the topics in memory that have lost messages.
struct ChunkStarts {
    starts: Vec<TopicStart>,
    /// The topics without any message, each with its end offset.
    emptied: Vec<(String, Offset)>,
}

impl CatchUp {
    /// An urgent chunk is made in the next turn, and any other when the rate limit allows it.
    pub(super) fn wake(&self) -> Wake {
        Wake::now_if(!self.urgent.is_empty())
            .min(Wake::at((!self.waiting.is_empty()).then_some(self.next_at)))
    }
}

impl PartitionsState {
    /// For tests.
    pub fn is_catching_up(&self) -> bool {
        self.catch_up.wake() != Wake::Idle
    }

    /// Allows one urgent chunk in this turn, and returns the partitions whose commits wait for one.
    pub fn take_urgent_catch_ups(&mut self) -> BTreeSet<PartitionId> {
        self.catch_up.is_chunk_made = false;
        std::mem::take(&mut self.catch_up.urgent)
    }

    /// The next partition that may send a chunk now, after it had to wait for the rate limit.
    pub fn poll_catch_up(&mut self, now: Time) -> Option<PartitionId> {
        let CatchUp { next_at, waiting, last_served, .. } = &mut self.catch_up;
        if now < *next_at {
            return None;
        }
        let after = (Bound::Excluded(*last_served), Bound::Unbounded);
        *last_served = *waiting.range(after).next().or_else(|| waiting.first())?;
        waiting.take(last_served)
    }
}

impl Partitions<'_> {
    /// The chunk for a node that begins after an offset, unless a limit or the disk delays it. The partition
    /// is then woken again later. If commits wait for the chunk, the rate limit delays it only until the next
    /// turn.
    pub(super) fn next_chunk(
        &mut self,
        id: PartitionId,
        to: NodeId,
        from: Offset,
        now: Time,
    ) -> Option<SnapshotChunk> {
        // The node's answer to a chunk in flight wakes the partition.
        if self.awaits_sync_of_chunks(id, to) {
            return None;
        }
        let is_urgent = self.state.partition(id).replication.is_snapshot_urgent(to);
        let catch_up = &mut self.state.catch_up;
        // A chunk is also urgent if its replica does not gain on the leader. At most one is made in each
        // turn.
        if is_urgent && catch_up.is_chunk_made {
            catch_up.urgent.insert(id);
            return None;
        }
        if !is_urgent && now < catch_up.next_at {
            catch_up.waiting.insert(id);
            return None;
        }

        let partition = self.state.partition(id);
        let is_on_disk = partition.replication.is_on_disk();
        let after = Position { generation: partition.generation(), offset: from };
        let end = partition.applied();
        let is_awaited = partition.replication.awaits_join();
        let mut from_disk = None;
        if is_on_disk {
            // If the store has still to read the messages, its reply wakes the partition.
            from_disk = Some(self.state.storage.take_chunk(id, after, end, is_awaited)?);
        }

        self.state.catch_up.is_chunk_made = true;
        let work_before = self.turn.work;
        let mut chunk = self.build_chunk(id, from, from_disk, CONTINUED_MAX);
        chunk.merge_inherited();
        let build_work = self.turn.work - work_before;
        // The disk reads the next chunk while this one is on its way.
        if is_on_disk && chunk.to < end && self.state.storage.may_read_ahead() {
            self.state.storage.read_chunk(id, Position { offset: chunk.to, ..after }, end);
        }
        let bytes = chunk.entry_bytes() + chunk.kept_values.as_ref().map_or(0, Vec::len);
        self.state.catch_up.next_at = now + pause_after(bytes, build_work);
        log_chunk(id, &chunk, "built a snapshot chunk");
        Some(chunk)
    }

    /// Whether a node has so many chunks of this shard to sync that a partition has to wait. One without any
    /// chunk in flight never waits, because only the answer to its own chunk would wake it.
    fn awaits_sync_of_chunks(&self, id: PartitionId, to: NodeId) -> bool {
        if self.state.partition(id).replication.chunk_bytes_in_flight(to) == 0 {
            return false;
        }
        let in_flight = self.state.replicas().map(|(_, replication)| replication.chunk_bytes_in_flight(to));
        in_flight.sum::<usize>() >= IN_FLIGHT_BYTES_MAX
    }

    /// Builds the chunk that begins after `from`. `from_disk` has the messages of a partition on disk. Those
    /// of other partitions are in their topic logs. At most `continued_max` topics are listed as continued.
    pub(super) fn build_chunk(
        &mut self,
        id: PartitionId,
        from: Offset,
        from_disk: Option<SnapshotChunk>,
        continued_max: usize,
    ) -> SnapshotChunk {
        let partition = self.state.partition(id);
        let history = partition.history(id);
        let time_ms = partition.times.last_ms();
        let last_entry = partition.replication.last_committed();
        // Each of the following steps may lower `to`, the end of the chunk.
        let mut to = partition.applied();
        let mut evicted_to = self.logs.evicted_to(id, partition.generation());

        // Some costs of a chunk do not depend on its size. The higher they are, the larger the chunk may be.
        let mut fixed_cost = self.state.dedup.producer_count() + self.logs.values.kept_len_max(id, from);
        let mut continued = Vec::new();
        // Whole topics were evicted since `from`, so the replica has to learn which of its topics are intact.
        if from_disk.is_none() && evicted_to > from {
            continued = self.logs.last_offsets_up_to(id, from, continued_max);
            self.turn.work += work::MATCH * self.logs.count_of_partition(id) as u64;
            // The replica has to look at all its topics for such a chunk.
            fixed_cost += self.logs.count_of_partition(id);
        }
        let bytes_max = (8 * fixed_cost).clamp(CHUNK_BYTES, CHUNK_BYTES_MAX);
        let scale = bytes_max / CHUNK_BYTES;

        let mut found = ChunkContent::default();
        if let Some(from_disk) = &from_disk {
            to = from_disk.to;
            evicted_to = from_disk.evicted_to;
        } else {
            found = self.logs.find_chunk(id, from, to, scale * EXAMINED_MAX);
            to = found.to;
        }
        self.turn.work += (self.state.dedup.producer_count() + found.examined + found.messages.len()) as u64;

        // A former leader may have left the time of the log ahead of this clock.
        let clock = Clock { now: self.turn.now, wall_ms: self.turn.wall_ms(self.turn.now).max(time_ms) };
        // One number beyond the limit shows where the chunk has to end.
        let mut numbers = self.state.dedup.numbers_between(history, from, to, NUMBERS_MAX + 1, clock);
        cut(&mut numbers, NUMBERS_MAX, |stored| stored.offset, &mut to);
        cut(&mut found.starts, scale * EMPTIED_MAX, |(listed_at, _)| *listed_at, &mut to);
        let mut values = self.read_values(id, from, &mut to, bytes_max);
        let ChunkMessages { mut retained, owed } = self.read_messages(found.messages, &mut to, bytes_max);

        // The end is final now. What an earlier step has found beyond it is left to the next chunk.
        let ChunkStarts { starts, mut emptied } = self.read_starts(&found.starts, to);
        let mut inherited_to = Offset(0);
        let mut is_incomplete = false;
        let mut trims = None;
        if let Some(from_disk) = from_disk {
            inherited_to = from_disk.inherited_to.min(to);
            is_incomplete = from_disk.is_incomplete;
            trims = from_disk.trims;
            retained = from_disk.retained.into_iter().take_while(|retained| retained.offset <= to).collect();
            emptied = from_disk
                .emptied
                .into_iter()
                .map(|(topic, removed_to)| (topic, removed_to.min(to)))
                .collect();
        }
        numbers.retain(|stored| stored.offset <= to);
        values.retain(|(offset, _)| *offset <= to);
        // If values were deleted since `from`, this lists those that are left, so that the replica can delete
        // the others.
        let kept_values = self.logs.values.kept(id, from, to);
        self.turn.work += kept_values.as_ref().map_or(0, Vec::len) as u64;
        SnapshotChunk {
            from,
            to,
            retained,
            owed,
            continued,
            emptied,
            starts,
            evicted_to: evicted_to.min(to),
            inherited_to,
            is_incomplete,
            numbers,
            has_evicted_producers: self.state.dedup.has_evicted(history),
            values,
            kept_values,
            time_ms,
            last_entry: last_entry.filter(|entry| entry.offset() == to),
            trims,
        }
    }

    /// Copies messages from their topic logs in the order of their offsets, up to about `bytes_max`. It
    /// lowers `to` if it has to leave some out. Each message is given by its offset, its log, and its index
    /// there.
    fn read_messages(
        &mut self,
        mut found: Vec<(Offset, LogSlot, u64)>,
        to: &mut Offset,
        bytes_max: usize,
    ) -> ChunkMessages {
        found.sort_unstable();
        let mut retained = Vec::new();
        let mut owed = Vec::new();
        let mut bytes = 0;
        for (offset, slot, index) in found {
            if offset > *to || bytes >= bytes_max {
                *to = (*to).min(Offset(offset.0 - 1));
                break;
            }
            let log = &self.logs[slot];
            let (stored, delivery) = log.message(index).expect("the index is in the log");
            let mut entry = Entry { topic: log.text.clone(), ingress: stored.ingress, ..Entry::default() };
            entry.copy_content(&delivery, log.large_body(index), stored.ttl_ms(), log.user());
            bytes += entry.bytes();
            self.turn.work += work::FRAME + work::of_bytes(entry.body.len());
            // A session or a group has still to get this message, so the replica should evict others first.
            if log.is_owed_at(offset) {
                owed.push(offset);
            }
            retained.push(Retained { offset, prev: delivery.prev, entry: Arc::new(entry) });
        }
        ChunkMessages { retained, owed }
    }

    /// The chunk that stands for the messages on disk, up to the commit offset, when the log of a partition
    /// continues in a new generation (D19). It has no messages, so readers get them from the store.
    pub(crate) fn relabelled_chunk(&self, id: PartitionId, to: Offset) -> SnapshotChunk {
        let time_ms = self.state.partition(id).times.last_ms();
        SnapshotChunk { to, evicted_to: to, time_ms, ..SnapshotChunk::default() }
    }

    /// Says for each of these logs where it begins and why its earlier messages are gone, for a chunk that
    /// ends at `to`. Each log is given with the offset of its first message. If it retains none, that is the
    /// offset of its last message, and the log is also listed as emptied.
    fn read_starts(&self, found: &[(Offset, LogSlot)], to: Offset) -> ChunkStarts {
        let mut starts = Vec::new();
        let mut emptied = Vec::new();
        for (listed_at, slot) in found.iter().copied().take_while(|(listed_at, _)| *listed_at <= to) {
            let log = &self.logs[slot];
            let losses = log.losses_after(log.position(Offset(0)));
            starts.push(TopicStart { topic: log.text.clone(), listed_at, losses });
            if log.len() == 0 {
                emptied.push((log.text.to_string(), listed_at));
            }
        }
        ChunkStarts { starts, emptied }
    }

    /// The values for a chunk, up to about `bytes_max`. It lowers `to` if it has to leave some out.
    fn read_values(
        &mut self,
        partition: PartitionId,
        from: Offset,
        to: &mut Offset,
        bytes_max: usize,
    ) -> Vec<(Offset, Arc<Entry>)> {
        let mut values = Vec::new();
        let mut bytes = 0;
        let classes = &self.turn.config.classes;
        let has_split = classes.last_seal(partition).is_some();
        for value in self.logs.values.after(partition, from) {
            let offset = value.offset();
            if offset > *to || bytes >= bytes_max {
                *to = (*to).min(Offset(offset.0 - 1));
                break;
            }
            // A parent drops the values that have moved over several turns. A replica on disk would store
            // them.
            if has_split && !classes.belongs_to(value.topic(), partition) {
                self.turn.work += work::MATCH;
                continue;
            }
            let entry = value.to_entry();
            bytes += entry.bytes();
            self.turn.work += work::FRAME + work::of_bytes(entry.body.len());
            values.push((offset, Arc::new(entry)));
        }
        values
    }
}

/// The time from a chunk of this size and work to the next one. It limits both the bytes per second and the
/// share of the shard's time that chunks take.
pub(super) fn pause_after(bytes: usize, build_work: u64) -> Duration {
    let build_time = work::UNIT * u32::try_from(build_work).unwrap_or(u32::MAX);
    (BYTE_INTERVAL * bytes as u32).max(build_time * TIME_SHARE)
}

/// Sorts items by offset, and keeps the first `max`. If there are more, it lowers `to` to just before the
/// next one.
fn cut<T>(items: &mut Vec<T>, max: usize, offset: impl Fn(&T) -> Offset, to: &mut Offset) {
    items.sort_unstable_by_key(&offset);
    items.truncate(max + 1);
    if items.len() > max
        && let Some(next) = items.pop()
    {
        *to = (*to).min(Offset(offset(&next).0 - 1));
    }
}

/// Logs what a chunk covers, with the same fields at the leader and at the replica, so that they can be
/// compared.
pub(super) fn log_chunk(partition: PartitionId, chunk: &SnapshotChunk, message: &str) {
    debug!(
        %partition,
        from = chunk.from.0,
        to = chunk.to.0,
        messages = chunk.retained.len(),
        values = chunk.values.len(),
        numbers = chunk.numbers.len(),
        evicted_to = chunk.evicted_to.0,
        "{message}"
    );
}
