//! Snapshots: the committed state of a partition, which a leader sends in chunks to a replica that has missed some of it.

use super::replication::{Entry, Retained, SnapshotChunk};
use super::state::AppliedSnapshot;
use super::{Partitions, PartitionsState};
use crate::broker::base::wake::Wake;
use crate::broker::base::{LogSlot, work};
use crate::broker::log::chunks::ChunkContent;
use crate::broker::log::losses::Losses;
use crate::broker::mail::replica_message::{EMPTIED_MAX, TopicStart};
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// Bytes of messages in one chunk. A replica applies a chunk at once, which makes its clients wait for less than a millisecond.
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

/// With so many bytes of chunks in flight to one node, each partition of a shard waits until the node has synced its last chunk.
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

impl CatchUp {
    /// An urgent chunk is made in the next turn, and any other when the rate limit allows it.
    pub(super) fn wake(&self) -> Wake {
        Wake::now_if(!self.urgent.is_empty())
            .min(Wake::at((!self.waiting.is_empty()).then_some(self.next_at)))
    }
}

impl PartitionsState {
    #[cfg(test)]
    pub(crate) fn is_catching_up(&self) -> bool {
        self.catch_up.wake() != Wake::Idle
    }

    /// Allows one urgent chunk in this turn, and returns the partitions whose commits wait for one.
    pub(crate) fn take_urgent_catch_ups(&mut self) -> BTreeSet<PartitionId> {
        self.catch_up.is_chunk_made = false;
        std::mem::take(&mut self.catch_up.urgent)
    }

    /// The next partition that may send a chunk now, after it had to wait for the rate limit.
    pub(crate) fn poll_catch_up(&mut self, now: Time) -> Option<PartitionId> {
        let CatchUp { next_at, waiting, last_served, .. } = &mut self.catch_up;
        let after = (Bound::Excluded(*last_served), Bound::Unbounded);
        *last_served =
            *waiting.range(after).next().or_else(|| waiting.first()).filter(|_| now >= *next_at)?;
        waiting.take(last_served)
    }
}

impl Partitions<'_> {
    /// The chunk for a node that begins after an offset, unless a limit delays it. The rate limit delays an urgent chunk only until
    /// the next turn.
    pub(super) fn next_chunk(
        &mut self,
        partition: PartitionId,
        to: NodeId,
        from: Offset,
        now: Time,
    ) -> Option<SnapshotChunk> {
        let replication = &self.state.known(partition).replication;
        let is_urgent = replication.is_snapshot_urgent(to);
        if replication.chunk_bytes_in_flight(to) > 0
            && self.state.replicas().map(|(_, it)| it.chunk_bytes_in_flight(to)).sum::<usize>()
                >= IN_FLIGHT_BYTES_MAX
        {
            return None;
        }
        let catch_up = &mut self.state.catch_up;
        let is_delayed = if is_urgent { catch_up.is_chunk_made } else { now < catch_up.next_at };
        if is_delayed {
            if is_urgent { &mut catch_up.urgent } else { &mut catch_up.waiting }.insert(partition);
            return None;
        }
        let known = self.state.known(partition);
        let is_on_disk = known.replication.is_on_disk();
        let after = Position { generation: known.generation(), offset: from };
        let end = known.last();
        let is_awaited = known.replication.awaits_join();
        let stored = if is_on_disk {
            Some(self.state.storage.take_chunk(partition, after, end, is_awaited)?)
        } else {
            None
        };
        self.state.catch_up.is_chunk_made = true;
        let before = self.turn.work;
        let chunk = self.read_chunk(partition, from, stored);
        let took = work::UNIT * u32::try_from(self.turn.work - before).unwrap_or(u32::MAX);
        if is_on_disk && chunk.to < end && self.state.storage.may_read_ahead() {
            self.state.storage.read_chunk(partition, Position { offset: chunk.to, ..after }, end);
        }
        let bytes = chunk.entry_bytes() + chunk.kept_values.as_ref().map_or(0, Vec::len);
        self.state.catch_up.next_at = now + (BYTE_INTERVAL * bytes as u32).max(took * TIME_SHARE);
        Some(chunk)
    }

    /// `stored` has the messages of a partition on disk. Those of other partitions are in their topic logs.
    fn read_chunk(
        &mut self,
        partition: PartitionId,
        from: Offset,
        stored: Option<SnapshotChunk>,
    ) -> SnapshotChunk {
        let known = self.state.known(partition);
        let mut to = known.last();
        let history = known.history(partition);
        let time_ms = known.times.last_ms();
        let last_entry = known.replication.last_committed();
        let mut evicted_to = self.logs.evicted_to(partition, known.generation());
        let mut looked_at =
            self.state.dedup.producer_count() + self.logs.values.kept_len_max(partition, from);
        let mut continued = Vec::new();
        if stored.is_none() && evicted_to > from {
            continued = self.logs.last_offsets_up_to(partition, from, CONTINUED_MAX);
            self.turn.work += work::MATCH * self.logs.count_of_partition(partition) as u64;
            // The replica has to look at all its topics for such a chunk.
            looked_at += self.logs.count_of_partition(partition);
        }
        let bytes_max = (8 * looked_at).clamp(CHUNK_BYTES, CHUNK_BYTES_MAX);
        let scale = bytes_max / CHUNK_BYTES;
        let mut found = ChunkContent::default();
        if let Some(stored) = &stored {
            to = stored.to;
            evicted_to = stored.evicted_to;
        } else {
            found = self.logs.find_chunk(partition, from, to, scale * EXAMINED_MAX);
            to = found.to;
        }
        self.turn.work += (self.state.dedup.producer_count() + found.examined + found.messages.len()) as u64;
        // A former leader may have left the time of the log ahead of this clock.
        let clock = (self.turn.now, self.turn.wall_ms(self.turn.now).max(time_ms));
        let mut numbers = self.state.dedup.numbers_between(history, (from, to), NUMBERS_MAX + 1, clock);
        if mutations::on(Mutation::NumbersNotSent) {
            numbers.clear();
        }
        cut(&mut numbers, NUMBERS_MAX, |stored| stored.offset, &mut to);
        cut(&mut found.starts, scale * EMPTIED_MAX, |(listed_at, _)| *listed_at, &mut to);
        let mut values = self.read_values(partition, from, &mut to, bytes_max);
        found.messages.sort_unstable();
        let mut retained = Vec::new();
        let mut owed = Vec::new();
        let mut bytes = 0;
        for (offset, slot, index) in found.messages {
            if offset > to || bytes >= bytes_max {
                to = to.min(Offset(offset.0 - 1));
                break;
            }
            let log = &self.logs[slot];
            let (stored, delivery) = log.message(index).expect("the index is in the log");
            let mut entry = Entry { topic: log.text.clone(), ingress: stored.ingress, ..Entry::default() };
            entry.copy_content(&delivery, log.large_body(index), stored.ttl_ms(), log.user());
            bytes += entry.bytes();
            self.turn.work += work::FRAME + work::of_bytes(entry.body.len());
            owed.extend(log.is_owed_at(offset).then_some(offset));
            retained.push(Retained { offset, prev: delivery.prev, entry: Arc::new(entry) });
        }
        let (starts, mut emptied) = self.read_starts(&found.starts, to);
        let is_incomplete = stored.as_ref().is_some_and(|stored| stored.is_incomplete);
        let mut trims = None;
        if let Some(stored) = stored {
            trims = stored.trims;
            retained = stored.retained.into_iter().take_while(|retained| retained.offset <= to).collect();
            emptied =
                stored.emptied.into_iter().map(|(topic, removed_to)| (topic, removed_to.min(to))).collect();
        }
        numbers.retain(|stored| stored.offset <= to);
        values.retain(|(offset, _)| *offset <= to);
        let kept_values = self.logs.values.kept(partition, from, to);
        self.turn.work += kept_values.as_ref().map_or(0, Vec::len) as u64;
        let has_evicted_producers = self.state.dedup.has_evicted(history);
        SnapshotChunk {
            from,
            to,
            retained,
            owed,
            continued,
            emptied,
            starts,
            evicted_to: evicted_to.min(to),
            is_incomplete,
            numbers,
            has_evicted_producers,
            values,
            kept_values,
            time_ms,
            last_entry: last_entry.filter(|entry| entry.offset() == to),
            trims,
        }
    }

    /// The chunk that stands for the messages on disk when the log of a partition is relabelled, up to its commit offset (D19).
    pub(crate) fn relabelled_chunk(&mut self, partition: PartitionId, to: Offset) -> SnapshotChunk {
        let time_ms = self.state.known(partition).times.last_ms();
        SnapshotChunk { to, evicted_to: to, time_ms, ..SnapshotChunk::default() }
    }

    /// The starts of these logs for a chunk that ends at `to`, and the heads of those without messages.
    fn read_starts(
        &self,
        found: &[(Offset, LogSlot)],
        to: Offset,
    ) -> (Vec<TopicStart>, Vec<(String, Offset)>) {
        let mut starts = Vec::new();
        let mut emptied = Vec::new();
        for (listed_at, slot) in found.iter().copied().take_while(|(listed_at, _)| *listed_at <= to) {
            let log = &self.logs[slot];
            let losses = Losses::of_topic_after(log, log.position(Offset(0)));
            starts.push(TopicStart { topic: log.text.clone(), listed_at, losses });
            if log.len() == 0 {
                emptied.push((log.text.to_string(), listed_at));
            }
        }
        (starts, emptied)
    }

    /// The values for a chunk, up to about `bytes_max`. The chunk then ends at `to`.
    fn read_values(
        &mut self,
        partition: PartitionId,
        from: Offset,
        to: &mut Offset,
        bytes_max: usize,
    ) -> Vec<(Offset, Arc<Entry>)> {
        let mut values = Vec::new();
        let mut bytes = 0;
        for value in self.logs.values.after(partition, from) {
            let offset = value.offset();
            if offset > *to || bytes >= bytes_max {
                *to = (*to).min(Offset(offset.0 - 1));
                break;
            }
            let entry = value.to_entry();
            bytes += entry.bytes();
            self.turn.work += work::FRAME + work::of_bytes(entry.body.len());
            values.push((offset, Arc::new(entry)));
        }
        values
    }

    /// Begins to apply a chunk, and remembers its sequence numbers. Returns the logs that have missed messages which the leader
    /// has evicted, each with the offset up to which they may be missing. The caller discards the messages of those logs, adds
    /// the retained messages of the chunk, and then calls [`Partitions::end_chunk`].
    pub(crate) fn begin_chunk(
        &mut self,
        partition: PartitionId,
        chunk: &SnapshotChunk,
    ) -> Vec<(LogSlot, Offset)> {
        let known = self.state.known(partition);
        let history = known.history(partition);
        let before = known.applied_snapshot;
        let began = if before.to == chunk.from { before.began } else { chunk.from };
        // The leader still has what earlier chunks contained, unless it has evicted more topics since. That only shows if the
        // last value of `evicted_to` was not cut off at the end of its chunk.
        let is_known = before.evicted_to < before.to || began == chunk.from;
        let has_grown = is_known && before.evicted_to < chunk.evicted_to;
        let uncertain_to = before.uncertain_to.max(if is_known { Offset(0) } else { chunk.evicted_to });
        known.applied_snapshot =
            AppliedSnapshot { began, to: chunk.to, evicted_to: chunk.evicted_to, uncertain_to };
        if !self.turn.is_on_disk(partition.class) {
            known.is_copying = true;
            self.logs.begin_copy(partition, chunk.from, chunk.to, chunk.entry_bytes());
        }
        let evicted = last_missing(chunk);
        self.logs.note_outdated_filters_lost(partition, evicted);
        let retained: BTreeSet<&str> = chunk.retained.iter().map(|retained| &*retained.entry.topic).collect();
        let emptied: BTreeMap<&str, Offset> =
            chunk.emptied.iter().map(|(topic, head)| (&**topic, *head)).collect();
        let mut losses = Vec::new();
        let affected: Vec<LogSlot> = if chunk.evicted_to > chunk.from {
            self.logs.stored_logs(partition).collect()
        } else {
            let topics = emptied.keys().filter_map(|topic| self.logs.find_topic(topic));
            let topics = topics.filter(|slot| self.logs[*slot].partition == partition);
            topics.chain(self.logs.filters_of_partition(partition)).collect()
        };
        for slot in affected {
            let log = &self.logs[slot];
            let is_unknown = log.len() == 0 && log.head() <= log.lost();
            self.turn.work += 1;
            let lost = match emptied.get(&*log.text) {
                _ if log.filter => evicted,
                Some(head) => *head,
                None if chunk.evicted_to > chunk.from
                    && !retained.contains(&*log.text)
                    && (has_grown || is_unknown || log.head().offset <= began)
                    && (log.len() == 0 || chunk.continued.binary_search(&log.head().offset).is_err()) =>
                {
                    chunk.evicted_to
                }
                None => Offset(0),
            };
            losses.extend((lost > log.head().offset).then_some((slot, lost)));
        }
        self.turn.work += chunk.numbers.len() as u64;
        self.state.dedup.handle_chunk(history, chunk, self.turn.now);
        losses
    }

    /// Applies the marks and the values of a chunk, and records up to where the topics that have no log here may have had messages.
    pub(crate) fn end_chunk(&mut self, partition: PartitionId, chunk: &SnapshotChunk) {
        let known = self.state.known(partition);
        known.times.push(chunk.time_ms, chunk.to);
        if let Some(trims) = &chunk.trims {
            known.last_trim_run = trims.last_run.up_to(chunk.to);
        }
        for Retained { offset, entry, .. } in &chunk.retained {
            if chunk.owed.binary_search(offset).is_ok()
                && let Some(slot) = self.logs.find_topic(&entry.topic)
                && self.logs[slot].partition == partition
            {
                self.logs.mark_copied(slot, *offset);
            }
        }
        if let Some(kept) = &chunk.kept_values {
            self.turn.work += kept.len() as u64;
            self.logs.values.keep_only(partition, kept, chunk.to);
        }
        for (offset, value) in chunk.values.iter().filter(|_| !mutations::on(Mutation::ValuesNotInSnapshot)) {
            self.turn.work += work::FRAME + work::of_bytes(value.body.len());
            if self.turn.config.classes.partition_of(&value.topic) == partition {
                self.logs.values.apply(partition, *offset, value);
            }
        }
        let without_log = chunk.emptied.iter().filter(|(topic, _)| {
            self.logs
                .find_topic(topic)
                .is_none_or(|slot| self.logs[slot].is_cache(self.turn.config.classes.class(partition.class)))
        });
        let offset = without_log.map(|(_, head)| *head).fold(chunk.evicted_to, Offset::max);
        self.logs.note_outdated_topics_lost(partition, offset);
        self.logs.note_evicted(
            partition,
            Position { generation: self.state.known(partition).generation(), offset },
        );
    }
}

/// Keeps the `max` first items by offset. The chunk then ends at `to`.
fn cut<T>(items: &mut Vec<T>, max: usize, offset: impl Fn(&T) -> Offset, to: &mut Offset) {
    items.sort_unstable_by_key(&offset);
    items.truncate(max + 1);
    if items.len() > max
        && let Some(next) = items.pop()
    {
        *to = (*to).min(Offset(offset(&next).0 - 1));
    }
}

/// The last offset in a chunk whose message was evicted.
fn last_missing(chunk: &SnapshotChunk) -> Offset {
    let mut last = chunk.to;
    for retained in chunk.retained.iter().rev() {
        if retained.offset < last {
            break;
        }
        last.0 -= 1;
    }
    if last > chunk.from { last } else { Offset(0) }
}
