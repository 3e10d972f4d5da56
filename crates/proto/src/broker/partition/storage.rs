//! [`Storage`]: the exchange of a home shard with the store thread, for its partitions on disk.
//!
//! One write is in flight at a time. It has the changes since the last one, up to a limit, so the more publishes arrive during a
//! sync, the more of them share the next. No shard ever waits for the disk: results arrive as commands.

use super::read_chunks::ReadChunks;
use super::write_queue::WriteQueue;
use super::{Partitions, PartitionsState};
use crate::broker::base::Turn;
use crate::broker::base::entry::Entry;
use crate::broker::log::{Page, PageRequest};
use crate::broker::mail::command::StoreCommand;
use crate::broker::mail::replica_message::SnapshotChunk;
use crate::broker::mail::store::{
    Change, Context, Damage, Read, ReadKind, ReadResult, Restored, Space, StoreReply, StoreRequest,
    StoreStatus, Write, WriteFault,
};
use crate::class::{PartitionId, is_internal};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Offset, Position};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// A commit offset waits this long for a write that it can join. Losing it loses no message, because the tail is stored.
const COMMIT_DELAY: Duration = Duration::from_millis(100);

/// The time for a write that has to begin at the end of this turn, or of the turn in which the one before it ends. It needs no timer.
pub(super) const AT_ONCE: Time = Time(0);

/// Reads of one shard that the store works on at a time.
const READS_MAX: usize = 8;

/// Who waits for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// A request for a page, by the number that the feeds have given it.
    Page(u64),
    /// A replica that needs the snapshot after this position.
    Snapshot(PartitionId, Position),
    /// A node that has a damaged block.
    Repair(NodeId, Damage),
    /// The leader, for the next trim of its log up to `end`.
    Trim { partition: PartitionId, leader_epoch: u64, end: Offset },
}

impl Reader {
    const fn is_for_snapshot(self) -> bool {
        matches!(self, Self::Snapshot(..))
    }
}

#[derive(Debug)]
struct QueuedRead {
    reader: Reader,
    partition: PartitionId,
    /// The read waits until the store has the commits up to here.
    needs: Position,
    end: Offset,
    kind: ReadKind,
}

/// What a reply of the store means to the caller.
pub(crate) enum StoreNews {
    Nothing,
    /// The page for the request with this number, or `None` if it can't be read now.
    Page(u64, Option<Box<Page>>),
}

#[derive(Debug, Default)]
pub(super) struct Storage {
    /// The replicas that the store had at the start, until the cluster metadata names their classes.
    pub(super) restored: Restored,
    pub(super) status: Arc<StoreStatus>,
    /// The partitions that have something to write.
    changed: WriteQueue,
    deleted: Vec<PartitionId>,
    pub(super) repairs: Vec<(Damage, SnapshotChunk)>,
    /// When the next write has to begin.
    due_at: Option<Time>,
    /// The partitions in the write that is in flight.
    writing: Option<Vec<PartitionId>>,
    /// The bytes from other nodes in that write.
    writing_bytes: usize,
    /// The bytes from other nodes that wait for the next write.
    waiting_bytes: usize,
    /// The shards request their pages round-robin by user and only a few at a time, so no user can make this queue long.
    queued: VecDeque<QueuedRead>,
    reading: BTreeMap<u64, Reader>,
    last_read: u64,
    /// The last purge of each partition. Pages wait until the store has it.
    pub(super) purges: BTreeMap<PartitionId, Position>,
    pub(super) chunks: ReadChunks,
}

impl Storage {
    pub(super) fn write_by(&mut self, at: Time) {
        self.due_at = Time::earliest(self.due_at, Some(at));
    }

    pub(super) fn next_tick(&self) -> Option<Time> {
        let write = self.due_at.filter(|at| self.writing.is_none() && *at > AT_ONCE);
        Time::earliest(write, self.chunks.next_drop())
    }

    /// Counts entries or chunks that a replica has taken from another node.
    pub(super) const fn add_received(&mut self, bytes: usize) {
        self.waiting_bytes += bytes;
    }

    /// The size of those that are not synced yet.
    pub(super) const fn received_bytes(&self) -> usize {
        self.writing_bytes + self.waiting_bytes
    }

    /// Whether a request is not answered yet, or has still to be sent.
    pub(super) fn is_busy(&self) -> bool {
        self.writing.is_some() || !self.reading.is_empty() || !self.queued.is_empty()
    }

    /// Deletes a replica, whose class is gone.
    pub(super) fn delete(&mut self, partition: PartitionId) {
        self.deleted.push(partition);
        self.purges.remove(&partition);
        self.write_by(AT_ONCE);
    }

    /// Queues a read of the messages up to `end`, unless the same one is under way.
    pub(super) fn read(
        &mut self,
        reader: Reader,
        partition: PartitionId,
        needs: Position,
        end: Offset,
        kind: ReadKind,
    ) {
        let is_shared = !matches!(reader, Reader::Page(_));
        let mut readers = self.queued.iter().map(|queued| &queued.reader).chain(self.reading.values());
        if !(is_shared && readers.any(|known| *known == reader)) {
            self.queued.push_back(QueuedRead { reader, partition, needs, end, kind });
        }
    }

    /// The messages for the snapshot chunk after a position. If they have not been read yet, that begins now, and before
    /// other reads if commits wait for them, which `is_awaited` says.
    pub(super) fn take_chunk(
        &mut self,
        partition: PartitionId,
        from: Position,
        end: Offset,
        is_awaited: bool,
    ) -> Option<SnapshotChunk> {
        self.read_chunk(partition, from, end);
        let reader = Reader::Snapshot(partition, from);
        if is_awaited && let Some(at) = self.queued.iter().position(|queued| queued.reader == reader) {
            self.queued.make_contiguous()[..=at].rotate_right(1);
        }
        self.chunks.take(partition, from)
    }

    /// Begins to read the messages for the snapshot chunk after a position, unless they are at hand.
    pub(super) fn read_chunk(&mut self, partition: PartitionId, from: Position, end: Offset) {
        let is_read = self.chunks.contains(partition, from);
        // A read of a damaged block might fail again and again. The status changes when it is repaired, and that wakes the partition.
        if !is_read && !self.is_damaged(partition) {
            let needs = Position { offset: Offset(from.offset.0 + 1), ..from };
            self.read(
                Reader::Snapshot(partition, from),
                partition,
                needs,
                end,
                ReadKind::Snapshot(from.offset),
            );
        }
    }

    fn may_read_chunk(&self) -> bool {
        self.chunks.has_capacity(self.reading.values().filter(|reader| reader.is_for_snapshot()).count())
    }

    /// Whether a chunk may be read before its replica can take it.
    pub(super) fn may_read_ahead(&self) -> bool {
        let readers = self.queued.iter().map(|queued| &queued.reader).chain(self.reading.values());
        self.chunks.may_read_ahead(readers.filter(|reader| reader.is_for_snapshot()).count())
    }

    pub(super) fn is_damaged(&self, partition: PartitionId) -> bool {
        self.status.damaged.iter().any(|damage| damage.partition == partition)
    }

    /// Whether a leader may store a message. `is_disk_full` says whether it depends on a replica whose disk is full.
    pub(super) fn check_capacity(&self, entry: &Entry, is_disk_full: bool) -> Result<(), ErrorCode> {
        let status = &*self.status;
        let user = entry.properties.user;
        // Purges and the progress of groups may use half of the reserve, so that workers can go on and operators can clean up.
        let uses_reserve = || status.space < Space::Full && (entry.is_purge() || is_internal(&entry.topic));
        let has_used_share = status.refused_bytes.contains(status.cell_key, user);
        if (is_disk_full || status.space > Space::Enough || has_used_share) && !uses_reserve() {
            Err(ErrorCode::DiskFull)
        } else {
            Ok(())
        }
    }
}

fn context(turn: &Turn, now: Time) -> Context {
    let routes = turn.routes();
    let classes = Arc::clone(&turn.config.classes);
    Context { epoch: routes.epoch, origin: routes.origin, classes, clock: turn.clock(now) }
}

impl PartitionsState {
    /// Takes the replicas that the store had when the node started. They are used once the first routes have arrived.
    pub(crate) fn set_restored(&mut self, restored: Restored) {
        self.storage.restored = restored;
    }

    /// Deletes the replicas of the start whose classes are gone, and returns those whose classes are known. Called for new routes.
    pub(crate) fn sort_restored(&mut self, turn: &Turn) -> Vec<PartitionId> {
        let classes = &turn.config.classes;
        let ids = self.storage.restored.keys().copied();
        let ids = ids.filter(|id| turn.routes().classes.is_some() && !classes.is_later(id.class));
        let (kept, gone): (Vec<_>, Vec<_>) =
            ids.partition(|id| classes.contains(*id) && turn.is_on_disk(id.class));
        for id in gone {
            self.storage.restored.remove(&id);
            self.storage.delete(id);
        }
        kept
    }

    /// Lets the store know of new classes, even if there is nothing else to write.
    pub(crate) fn announce_classes(&mut self, turn: &Turn) {
        if turn.config.classes.iter().any(|(id, _)| turn.is_on_disk(id)) {
            self.storage.write_by(AT_ONCE);
        }
    }

    /// Notes what a partition has to write. Called after its commits in each turn.
    pub(super) fn note_changes(&mut self, id: PartitionId, now: Time) {
        let purge = self.storage.purges.get(&id).copied();
        let replication = &self.known(id).replication;
        let due_at = match (replication.has_changes(), replication.has_unwritten_commit()) {
            (true, _) => AT_ONCE,
            // Otherwise a salvage right after a purge would keep the purged messages.
            (false, true) if purge > Some(replication.readable()) => AT_ONCE,
            (false, true) => now + COMMIT_DELAY,
            (false, false) => return,
        };
        self.storage.changed.push(id, now);
        self.storage.write_by(due_at);
    }

    /// Queues the read of a page, which [`StoreNews::Page`] answers. `end` is the last message that the topic logs have got. The page may
    /// go beyond it, because later messages may have displaced all earlier ones by the time that it is read.
    pub(crate) fn read_page(&mut self, number: u64, request: PageRequest, end: Offset) {
        let offset = request.replay.map_or(Offset(request.after.offset.0 + 1), |replay| replay.to.min(end));
        let partition = request.name.partition;
        let purge =
            self.storage.purges.get(&partition).filter(|purge| purge.generation == request.after.generation);
        let needs =
            Position { offset: purge.map_or(offset, |purge| offset.max(purge.offset)), ..request.after };
        self.storage.read(Reader::Page(number), partition, needs, Offset(u64::MAX), ReadKind::Page(request));
    }

    /// Whether a write has been waiting for the disk for longer than a replica may.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.storage.status.fault == Some(WriteFault::Stalled)
    }

    pub(crate) fn set_store_status(&mut self, status: Arc<StoreStatus>, turn: &Turn) {
        let wall_ms = turn.wall_ms(turn.now);
        self.storage.status = Arc::clone(&status);
        for id in self.ids() {
            if self.known(id).replication.is_on_disk() {
                self.known(id).replication.set_store_status(&status);
                self.known(id).trims.handle_store_status(wall_ms);
                self.queue_commit(id);
            }
        }
    }
}

impl Partitions<'_> {
    /// Sends the reads that the store can answer, and the next write. Called at the end of each turn.
    pub(crate) fn send_to_store(&mut self, now: Time) {
        self.request_repairs(now);
        self.state.storage.chunks.drop_unsent(now);
        if !self.state.storage.queued.is_empty() {
            self.send_reads(now);
        }
        let store = self.turn.setup.store_thread();
        let PartitionsState { storage, table, .. } = &mut *self.state;
        if storage.writing.is_some() || storage.due_at.is_none_or(|at| now < at) {
            return;
        }
        // If the ring is full, the turn in which it has a free slot again sends the write.
        storage.due_at = Some(AT_ONCE);
        if !self.outbox.quotas_mut().take_request(store) {
            return;
        }
        let mut changes: Vec<_> = storage.deleted.drain(..).map(|id| (id, Change::Delete)).collect();
        let bytes_of = |id| table.get(id).map_or(0, |partition| partition.replication.unsynced_bytes());
        let (ids, left_bytes) = storage.changed.take(self.turn.config.write_bytes_max(), bytes_of, now);
        for id in &ids {
            let own = table.get_mut(*id).map(|partition| partition.replication.begin_write());
            changes.extend(own.into_iter().flatten().map(|change| (*id, change)));
        }
        storage.writing = Some(ids);
        // What is left counts as received from other nodes, so that their memory is never underestimated.
        storage.writing_bytes = storage.waiting_bytes.saturating_sub(left_bytes);
        storage.waiting_bytes -= storage.writing_bytes;
        storage.due_at = (left_bytes > 0).then_some(AT_ONCE);
        let write = Write {
            context: context(self.turn, now),
            changes,
            repairs: std::mem::take(&mut storage.repairs),
        };
        self.outbox.send_to_store(StoreCommand::ToStore(Box::new(StoreRequest::Write(write))));
    }

    fn send_reads(&mut self, now: Time) {
        let store = self.turn.setup.store_thread();
        let PartitionsState { storage, table, .. } = &mut *self.state;
        // One reply slot is left for writes.
        let reads_max = (self.turn.config.ring_replies - 1).clamp(1, READS_MAX);
        for queued in std::mem::take(&mut storage.queued) {
            let replication = table.get(queued.partition).map(|partition| &partition.replication);
            // A chunk for a replica that has left would only keep others from being read.
            if let Reader::Snapshot(_, from) = queued.reader
                && replication.is_none_or(|it| !it.needs_chunk_after(from.offset))
            {
                continue;
            }
            // A read of messages that are gone is sent too, and the store says so.
            let waits = replication.is_some_and(|it| {
                it.generation() == queued.needs.generation
                    && it.readable() < queued.needs
                    && queued.needs.offset <= it.applied()
            });
            if waits && replication.is_some_and(|it| it.has_unwritten_commit()) {
                storage.changed.push(queued.partition, now);
                storage.write_by(AT_ONCE);
            }
            let waits = waits || (queued.reader.is_for_snapshot() && !storage.may_read_chunk());
            if waits || storage.reading.len() >= reads_max || !self.outbox.quotas_mut().take_request(store) {
                storage.queued.push_back(queued);
                continue;
            }
            let QueuedRead { reader, partition, needs: Position { generation, .. }, end, kind } = queued;
            let read = Read {
                context: context(self.turn, now),
                partition,
                generation,
                end,
                step: self.turn.config.scan_step,
                kind,
            };
            storage.last_read += 1;
            storage.reading.insert(storage.last_read, reader);
            self.outbox
                .send_to_store(StoreCommand::ToStore(Box::new(StoreRequest::Read(storage.last_read, read))));
        }
    }

    pub(crate) fn handle_store_reply(&mut self, reply: StoreReply) -> StoreNews {
        let StoreReply::Read(number, result) = reply else {
            self.state.storage.writing_bytes = 0;
            for id in self.state.storage.writing.take().expect("a write is in flight") {
                if let Some(partition) = self.state.table.get_mut(id) {
                    partition.replication.end_write();
                    self.state.queue_commit(id);
                }
            }
            return StoreNews::Nothing;
        };
        let storage = &mut self.state.storage;
        match (storage.reading.remove(&number).expect("each read is answered once"), result) {
            (Reader::Page(number), ReadResult::Page(page)) => return StoreNews::Page(number, Some(page)),
            (Reader::Page(number), _) => return StoreNews::Page(number, None),
            (Reader::Snapshot(partition, from), ReadResult::Chunk(chunk))
                if self.state.table.get(partition).is_some() =>
            {
                storage.chunks.push(partition, from, chunk, self.turn.now);
                self.state.queue_commit(partition);
            }
            // The block was repaired before this reply arrived.
            (Reader::Snapshot(partition, _), ReadResult::Damaged)
                if !storage.is_damaged(partition) && self.state.table.get(partition).is_some() =>
            {
                self.state.queue_commit(partition)
            }
            (Reader::Snapshot(..), _) => {}
            (Reader::Trim { partition, leader_epoch, end }, result) => {
                let next = if let ReadResult::Trim(next) = result { Some(*next) } else { None };
                self.handle_next_trim(partition, leader_epoch, end, next);
            }
            (Reader::Repair(node, damage), result) => self.answer_repair(node, damage, result),
        }
        StoreNews::Nothing
    }
}
