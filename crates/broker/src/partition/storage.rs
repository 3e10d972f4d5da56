//! [`Storage`]: the exchange of a home shard with the store thread, for its partitions on disk.
//!
//! One write is in flight at a time. It has the changes since the last one, up to a limit, so the more
//! publishes arrive during a sync, the more of them share the next. No shard ever waits for the disk: results
//! arrive as commands.

use super::read_chunks::ReadChunks;
use super::write_queue::{NextWrite, WriteQueue};
use super::{Partitions, PartitionsState};
use crate::commands::command::StoreCommand;
use crate::turn::Turn;
use multibeam_model::Time;
use multibeam_model::class::{PartitionId, is_internal};
use multibeam_model::entry::Entry;
use multibeam_model::page::{Page, PageRequest};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::store::{
    Change, Context, Damage, Read, ReadKind, ReadResult, Restored, Space, StoreReply, StoreRequest,
    StoreStatus, Write, WriteFault,
};
use multibeam_replication::Replication;
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Offset, Position};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// A commit offset waits this long for a write that it can join. Losing it loses no message, because the tail
/// is stored.
const COMMIT_DELAY: Duration = Duration::from_millis(100);

/// The time for a write that has to begin at the end of this turn, or of the turn in which the one before it
/// ends. It needs no timer.
pub(super) const AT_ONCE: Time = Time(0);

/// Reads of one shard that the store works on at a time.
const READS_MAX: usize = 8;

/// What a read is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// A request for a page, by the number that the feeds have given it.
    Page(u64),
    /// A replica, or the copy to the children of a parent, that needs the snapshot after this position.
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
    /// The last offset to read.
    end: Offset,
    kind: ReadKind,
}

impl QueuedRead {
    /// Whether the replica has committed what this read needs, and the store does not know that yet. A read
    /// of messages that the replica does not have waits for nothing: it is sent, and the store says that they
    /// are gone.
    fn awaits_write(&self, replication: &Replication) -> bool {
        replication.generation() == self.needs.generation
            && replication.readable() < self.needs
            && self.needs.offset <= replication.applied()
    }
}

/// What a reply of the store means to the caller.
pub enum StoreEvent {
    /// The reply was for the partitions themselves, and is handled.
    Nothing,
    /// A write is synced, and these partitions have waited for that to apply their partition states.
    Synced(Vec<PartitionId>),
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
    /// The replicas that the next write deletes.
    deleted: Vec<PartitionId>,
    /// The replicas for which the next write says which topics have moved away, if any have.
    unannounced: BTreeSet<PartitionId>,
    /// The damaged blocks that the next write replaces, each with its new content.
    pub(super) repairs: Vec<(Damage, SnapshotChunk)>,
    /// When the next write has to begin.
    due_at: Option<Time>,
    /// The partitions in the write that is in flight.
    writing: Option<Vec<PartitionId>>,
    /// The bytes from other nodes in that write.
    writing_bytes: usize,
    /// The bytes from other nodes that wait for the next write.
    waiting_bytes: usize,
    /// The shards request their pages round-robin by user and only a few at a time, so no user can make this
    /// queue long.
    queued: VecDeque<QueuedRead>,
    /// The reads that the store works on, by their numbers.
    reading: BTreeMap<u64, Reader>,
    /// The number of the last read that was sent.
    last_read: u64,
    /// The last purge of each partition. Pages wait until the store has it.
    pub(super) purges: BTreeMap<PartitionId, Position>,
    pub(super) chunks: ReadChunks,
}

impl Storage {
    /// Lets the next write begin at this time at the latest, or as soon after it as no other is in flight.
    pub(super) fn write_by(&mut self, at: Time) {
        self.due_at = Time::earliest(self.due_at, Some(at));
    }

    /// When a write has to begin, or a chunk has to be dropped.
    pub(super) fn next_tick(&self) -> Option<Time> {
        // A write that waits for another one, or for the ring, needs no timer, because the reply or the ring
        // wakes the shard.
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

    /// Queues a read of the messages up to `end`, unless the same one is under way. `reader` says who gets
    /// the result. The read waits until the store has the commits up to `needs`.
    pub(super) fn queue_read(
        &mut self,
        reader: Reader,
        partition: PartitionId,
        needs: Position,
        end: Offset,
        kind: ReadKind,
    ) {
        // Each page has a number of its own, whereas the other reads are asked for again until they are
        // answered.
        let may_be_repeated = !matches!(reader, Reader::Page(_));
        if may_be_repeated && self.readers().any(|other| other == reader) {
            return;
        }
        self.queued.push_back(QueuedRead { reader, partition, needs, end, kind });
    }

    /// The reads that are queued or in flight.
    fn readers(&self) -> impl Iterator<Item = Reader> {
        self.queued.iter().map(|queued| queued.reader).chain(self.reading.values().copied())
    }

    /// The messages for the snapshot chunk after a position. If they have not been read yet, that begins now,
    /// and before other reads if commits wait for them, which `is_awaited` says.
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
            // This moves the read to the front, and keeps the order of the others.
            self.queued.make_contiguous()[..=at].rotate_right(1);
        }
        self.chunks.take(partition, from)
    }

    /// Begins to read the messages for the snapshot chunk after a position, unless they are at hand.
    pub(super) fn read_chunk(&mut self, partition: PartitionId, from: Position, end: Offset) {
        let is_read = self.chunks.contains(partition, from);
        // A read of a damaged block might fail again and again. The status changes when it is repaired, and
        // that wakes the partition.
        if !is_read && !self.is_damaged(partition) {
            let needs = Position { offset: Offset(from.offset.0 + 1), ..from };
            let reader = Reader::Snapshot(partition, from);
            self.queue_read(reader, partition, needs, end, ReadKind::Snapshot(from.offset));
        }
    }

    /// Whether the memory for chunks can take one more, beside those that the store is reading.
    fn may_read_chunk(&self) -> bool {
        self.chunks.has_capacity(self.reading.values().filter(|reader| reader.is_for_snapshot()).count())
    }

    /// Whether a chunk may be read before its replica can take it.
    pub(super) fn may_read_ahead(&self) -> bool {
        self.chunks.may_read_ahead(self.readers().filter(|reader| reader.is_for_snapshot()).count())
    }

    pub(super) fn is_damaged(&self, partition: PartitionId) -> bool {
        self.status.damaged.iter().any(|damage| damage.partition == partition)
    }

    /// Checks that a leader may store a message. Fails with `DiskFull` if the partition depends on a replica
    /// whose disk is full (`is_disk_full`), if this node's disk is short of space, or if the user has used up
    /// its share of that disk. Purges and internal topics are exempt until half of this disk's reserve is
    /// used.
    pub(super) fn check_capacity(&self, entry: &Entry, is_disk_full: bool) -> Result<(), ErrorCode> {
        let status = &*self.status;
        let user = entry.properties.user;
        // Purges and the progress of groups may use half of the reserve, so that workers can go on and
        // operators can clean up.
        let uses_reserve = || status.space < Space::Full && (entry.is_purge() || is_internal(&entry.topic));
        let has_used_share = status.refused_bytes.contains(status.cell_key, user);
        let is_space_short = is_disk_full || status.space > Space::Enough || has_used_share;
        if is_space_short && !uses_reserve() { Err(ErrorCode::DiskFull) } else { Ok(()) }
    }
}

/// What the store has to know of the cluster and the clock for a request.
fn context(turn: &Turn, now: Time) -> Context {
    let routes = turn.routes();
    let classes = Arc::clone(&turn.config.classes);
    Context { epoch: routes.epoch, origin: routes.origin, classes, clock: turn.clock(now) }
}

/// The change that lets the store drop the topics that have left a partition. `None` if none ever has.
fn drop_moved(id: PartitionId, turn: &Turn) -> Option<(PartitionId, Change)> {
    let last = turn.config.classes.switches_since(0).rfind(|switch| switch.takes_from(id))?;
    Some((id, Change::DropMoved { version: last.version, seal: last.seals.get(&id).copied() }))
}

impl PartitionsState {
    /// Takes the replicas that the store had when the node started. They are used once the first routes have
    /// arrived.
    pub fn set_restored(&mut self, restored: Restored) {
        self.storage.restored = restored;
    }

    /// Deletes the replicas of the start whose classes are gone, and returns those whose classes are known,
    /// sorted by id. Called for new routes.
    pub fn sort_restored(&mut self, turn: &Turn) -> Vec<PartitionId> {
        let classes = &turn.config.classes;
        // Old metadata may not have the class of a replica yet. That must not be taken for a deleted class.
        // The children of a pending plan stay undecided too, until the plan ends or their copy begins again.
        let is_decided = |id: &PartitionId| turn.routes().classes.is_some() && !classes.is_later(id.class);
        let decided = self.storage.restored.keys().copied().filter(is_decided);
        let (kept, gone): (Vec<_>, Vec<_>) =
            decided.partition(|id| classes.contains(*id) && turn.is_on_disk(id.class));
        for id in gone {
            debug!(partition = %id, "deleting a stored replica whose class is gone or no longer on disk");
            self.storage.restored.remove(&id);
            self.storage.delete(id);
        }
        kept
    }

    /// Lets the store know of new classes, even if there is nothing else to write. That includes the topics
    /// that have left the partitions of this shard, of which a crash may have kept it from learning earlier.
    pub fn announce_classes(&mut self, turn: &Turn) {
        let is_stored_here =
            |id: &PartitionId| turn.is_on_disk(id.class) && id.home(turn.setup.shards) == turn.setup.id;
        self.storage.unannounced.extend(turn.config.classes.partitions().filter(is_stored_here));
        if turn.config.classes.iter().any(|(id, _)| turn.is_on_disk(id)) {
            self.storage.write_by(AT_ONCE);
        }
    }

    /// Queues a partition for a write if it has something to write. Called after its commits in each turn.
    /// New entries and other changes are written at once. A commit offset alone waits for a write that it can
    /// join, unless it covers a purge.
    pub(super) fn queue_write(&mut self, id: PartitionId, now: Time) {
        let purge = self.storage.purges.get(&id).copied();
        let replication = &self.partition(id).replication;
        let due_at = if replication.has_changes() {
            AT_ONCE
        } else if !replication.has_unwritten_commit() {
            return;
        } else if purge > Some(replication.readable()) {
            // Otherwise a salvage right after a purge would keep the purged messages.
            AT_ONCE
        } else {
            now + COMMIT_DELAY
        };
        self.storage.changed.push(id, now);
        self.storage.write_by(due_at);
    }

    /// Queues the read of a page, which [`StoreEvent::Page`] answers. `end` is the last message that the
    /// topic logs have got. The page may go beyond it, because later messages may have displaced all earlier
    /// ones by the time that it is read. `number` identifies the request in that answer.
    pub(crate) fn read_page(&mut self, number: u64, request: PageRequest, end: Offset) {
        let partition = request.name.partition;
        // A page needs at least its first message. A replay needs all messages that it covers.
        let mut offset = match request.replay {
            Some(replay) => replay.to.min(end),
            None => Offset(request.after.offset.0 + 1),
        };
        // Until the store has the commit of a purge, it would still return the purged messages.
        if let Some(purge) = self.storage.purges.get(&partition)
            && purge.generation == request.after.generation
        {
            offset = offset.max(purge.offset);
        }
        let needs = Position { offset, ..request.after };
        let no_end = Offset(u64::MAX);
        self.storage.queue_read(Reader::Page(number), partition, needs, no_end, ReadKind::Page(request));
    }

    /// Whether a write has been waiting for the disk for longer than a replica may.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.storage.status.fault == Some(WriteFault::Stalled)
    }

    /// Passes a new status of the store to all replicas on disk, and queues them, because it may end their
    /// waits.
    pub fn set_store_status(&mut self, status: Arc<StoreStatus>, turn: &Turn) {
        let before = &self.storage.status;
        if before.fault != status.fault || before.space != status.space {
            debug!(
                shard = turn.setup.id.0,
                fault = ?status.fault,
                space = ?status.space,
                "the store's ability to write has changed"
            );
        }
        let wall_ms = turn.wall_ms(turn.now);
        self.storage.status = Arc::clone(&status);
        for id in self.ids() {
            let partition = self.partition_mut(id);
            if partition.replication.is_on_disk() {
                partition.replication.set_store_status(&status);
                partition.trims.handle_store_status(wall_ms);
                self.queue_commit(id);
            }
        }
    }
}

impl Partitions<'_> {
    /// Sends the reads that the store can answer, and the next write. Called at the end of each turn.
    pub(crate) fn send_to_store(&mut self, now: Time) {
        // This asks other replicas for damaged blocks, or gives them up, which makes a write due.
        self.request_repairs(now);
        self.state.storage.chunks.drop_unsent(now);
        // Reads come first, because one that waits for a commit offset makes a write due.
        if !self.state.storage.queued.is_empty() {
            self.send_reads(now);
        }
        let storage = &self.state.storage;
        if storage.writing.is_none() && storage.due_at.is_some_and(|at| at <= now) {
            self.send_write(now);
        }
    }

    /// Sends the write that is due, unless the ring to the store is full. It has all deletions and repairs,
    /// and the changes of the queued partitions up to a limit of bytes. The others follow in the next write.
    fn send_write(&mut self, now: Time) {
        let store = self.turn.setup.store_thread();
        let PartitionsState { storage, table, .. } = &mut *self.state;
        // If the ring is full, the turn in which it has a free slot again sends the write. A timer in the
        // past would keep the shard from sleeping until then.
        storage.due_at = Some(AT_ONCE);
        if !self.outbox.quotas_mut().take_request(store) {
            return;
        }
        let mut changes: Vec<_> = storage.deleted.drain(..).map(|id| (id, Change::Delete)).collect();
        // A change of the classes may have removed a partition since it was queued.
        let bytes_of = |id| table.get(id).map_or(0, |partition| partition.replication.unsynced_bytes());
        let NextWrite { partitions, left_bytes } =
            storage.changed.take(self.turn.config.write_bytes_max(), bytes_of, now);
        for id in &partitions {
            if let Some(partition) = table.get_mut(*id) {
                changes.extend(partition.replication.begin_write().into_iter().map(|change| (*id, change)));
            }
        }
        // A replica that begins anew may get moved topics from a leader that has not switched yet.
        let begins_anew =
            |(_, change): &&(PartitionId, Change)| matches!(change, Change::Reset(_) | Change::Relabel(_));
        storage.unannounced.extend(changes.iter().filter(begins_anew).map(|(id, _)| *id));
        changes.extend(
            std::mem::take(&mut storage.unannounced).into_iter().filter_map(|id| drop_moved(id, self.turn)),
        );
        storage.writing = Some(partitions);
        // What is left counts as received from other nodes, so that their memory is never underestimated.
        storage.writing_bytes = storage.waiting_bytes.saturating_sub(left_bytes);
        storage.waiting_bytes -= storage.writing_bytes;
        storage.due_at = (left_bytes > 0).then_some(AT_ONCE);
        let repairs = std::mem::take(&mut storage.repairs);
        let write = Write { context: context(self.turn, now), changes, repairs };
        self.outbox.send_to_store(StoreCommand::ToStore(Box::new(StoreRequest::Write(write))));
    }

    /// Sends the queued reads that need not wait. The others stay queued, in their order.
    fn send_reads(&mut self, now: Time) {
        let store = self.turn.setup.store_thread();
        let PartitionsState { storage, table, splits, .. } = &mut *self.state;
        // One reply slot is left for writes.
        let reads_max = (self.turn.config.ring_replies - 1).clamp(1, READS_MAX);
        for queued in std::mem::take(&mut storage.queued) {
            let replication = table.get(queued.partition).map(|partition| &partition.replication);
            // A chunk for a replica that has left would only keep others from being read.
            if let Reader::Snapshot(partition, from) = queued.reader
                && !splits.parents.needs_chunk_after(partition, from.offset)
                && replication.is_none_or(|replication| !replication.needs_chunk_after(from.offset))
            {
                debug!(%partition, %from, "dropping the read of a snapshot chunk that no replica needs");
                continue;
            }
            let awaits_write = replication.is_some_and(|replication| queued.awaits_write(replication));
            // The commit offset would otherwise wait for `COMMIT_DELAY`, and the read with it.
            if awaits_write && replication.is_some_and(Replication::has_unwritten_commit) {
                storage.changed.push(queued.partition, now);
                storage.write_by(AT_ONCE);
            }
            let awaits_memory = queued.reader.is_for_snapshot() && !storage.may_read_chunk();
            let may_send = !awaits_write && !awaits_memory && storage.reading.len() < reads_max;
            if !may_send || !self.outbox.quotas_mut().take_request(store) {
                storage.queued.push_back(queued);
                continue;
            }
            let QueuedRead { reader, partition, needs: Position { generation, .. }, end, kind } = queued;
            let step = self.turn.config.scan_step;
            let read = Read { context: context(self.turn, now), partition, generation, end, step, kind };
            storage.last_read += 1;
            storage.reading.insert(storage.last_read, reader);
            let request = StoreRequest::Read(storage.last_read, read);
            self.outbox.send_to_store(StoreCommand::ToStore(Box::new(request)));
        }
    }

    /// Handles the end of a write or of a read. Pages and deferred partition states are left to the caller.
    pub fn handle_store_reply(&mut self, reply: StoreReply) -> StoreEvent {
        match reply {
            StoreReply::Written => StoreEvent::Synced(self.end_write()),
            StoreReply::Read(number, result) => self.end_read(number, result),
        }
    }

    /// Tells the replicas in the write that it is synced, so that they can acknowledge or commit its entries.
    /// Returns the partitions whose replicas have deferred their partition states.
    fn end_write(&mut self) -> Vec<PartitionId> {
        let mut deferred = Vec::new();
        self.state.storage.writing_bytes = 0;
        for id in self.state.storage.writing.take().expect("a write is in flight") {
            // A change of the classes may have removed it meanwhile.
            if let Some(partition) = self.state.table.get_mut(id) {
                partition.replication.end_write();
                deferred.extend(partition.replication.has_deferred_record().then_some(id));
                self.state.queue_commit(id);
            }
        }
        deferred
    }

    /// Passes the result of the read with this number to what has asked for it. Only a page is returned to
    /// the caller, as `None` if its block is damaged or its generation is gone.
    fn end_read(&mut self, number: u64, result: ReadResult) -> StoreEvent {
        match self.state.storage.reading.remove(&number).expect("each read is answered once") {
            Reader::Page(request) => {
                let page = if let ReadResult::Page(page) = result { Some(page) } else { None };
                if page.is_none() {
                    debug!(request, "the store could not read a page");
                }
                return StoreEvent::Page(request, page);
            }
            Reader::Snapshot(partition, from) => self.end_chunk_read(partition, from, result),
            Reader::Trim { partition, leader_epoch, end } => {
                let next = if let ReadResult::Trim(next) = result { Some(*next) } else { None };
                // The leader appends the trim, which removes aged messages, or keeps it for its next message.
                self.handle_next_trim(partition, leader_epoch, end, next);
            }
            Reader::Repair(node, damage) => self.answer_repair(node, damage, result),
        }
        StoreEvent::Nothing
    }

    /// Keeps the messages of a snapshot chunk until its replica can take them.
    fn end_chunk_read(&mut self, partition: PartitionId, from: Position, result: ReadResult) {
        if self.state.table.get(partition).is_none() {
            debug!(%partition, "dropping a snapshot chunk of a partition that was removed");
            return;
        }
        let storage = &mut self.state.storage;
        match result {
            ReadResult::Chunk(chunk) => {
                storage.chunks.push(partition, from, chunk, self.turn.now);
                self.state.queue_commit(partition);
            }
            // The block was repaired before this reply arrived, so no new status will wake the partition.
            ReadResult::Damaged if !storage.is_damaged(partition) => self.state.queue_commit(partition),
            // After damage, the status that reports the repair wakes the partition. `Missing` means that the
            // replica was reset or deleted, and the last two never answer such a read.
            ReadResult::Damaged | ReadResult::Missing | ReadResult::Page(_) | ReadResult::Trim(_) => {
                let is_damaged = storage.is_damaged(partition);
                debug!(%partition, %from, is_damaged, "the store could not read a snapshot chunk");
            }
        }
    }
}
