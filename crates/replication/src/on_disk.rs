//! The part of [`Replication`] that only a replica on disk has: its writes, its restart, and its deletion.
//!
//! While a node is down, its disk may go back to an earlier state, such as a snapshot of the volume. After a
//! start, the log of a replica is therefore only validated once the replica has applied the OPEN of a leader,
//! has compared its log with others as leader, or turns out to have been closed in order.
//!
//! The rules D1 to D22 are in `docs/internals/storage.md`.
//!
//! An orderly stop (D18) records the incarnation of the process, and the replicas that have applied an OPEN
//! in it. Those are validated at once if the metadata names that incarnation as the node's predecessor, as in
//! Kafka's KIP-966. So a cluster that was stopped node by node need not wait for all its nodes. Without the
//! comparison, an old snapshot of a stopped node would pass. Without the list of replicas, a disk that has
//! gone back would pass after one more start and stop.

use crate::durability::{Durability, Leave};
use crate::following::LogRefusal;
use crate::{Committed, PROPOSAL_RETRY, PublishStop, Replication};
use multibeam_model::Time;
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{EntryId, ReplicaMessage, SnapshotChunk};
use multibeam_model::routes::PartitionInfo;
use multibeam_model::store::{Change, RestoredReplica, Space, StoreStatus, WriteFault};
use multibeam_model::trim::Trim;
use multibeam_wire::link::{Incarnation, NodeId};
use multibeam_wire::{Generation, Offset, Position};
use std::sync::Arc;
use tracing::debug;

/// How far the log of a replica goes. Of two replicas, the one with the greater value has all that the other
/// may have acknowledged (D9).
///
/// The fields are compared in their order. The length comes last, because a long tail of an old leader must
/// not win against a shorter one that has replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogEnd {
    pub(crate) generation: Generation,
    /// The epoch of the leader that the tail has come from. It is 0 in memory.
    pub(crate) tail_epoch: u64,
    pub(crate) end: Offset,
}

impl Replication {
    /// Makes an empty replica one on disk. It continues with what the store had when the node started, if
    /// anything. `clock` converts the stored wall times of messages to the monotonic time of this process.
    ///
    /// # Panics
    /// If the replica is not empty.
    pub fn put_on_disk(&mut self, restored: Option<RestoredReplica>, clock: Clock) {
        assert_eq!(self.generation, Generation(0), "only an empty replica can move to the disk");
        let Some(RestoredReplica { generation, tail_epoch, mut committed, tail, closed_by, is_rebuilt }) =
            restored
        else {
            self.disk = Some(Box::default());
            return;
        };
        let commit = Position { generation, offset: committed.to };
        let mut disk = Durability::restored(commit, committed.last_entry, tail_epoch);
        disk.closed_by = closed_by;
        disk.is_rebuilt = is_rebuilt;
        self.disk = Some(Box::new(disk));
        self.generation = generation;
        self.applied = commit.offset;
        self.commit = commit.offset;
        // Ages are measured by the monotonic clock, which has not survived the restart.
        for (_, value) in &mut committed.values {
            Arc::make_mut(value).ingress = clock.ingress(value.time_ms);
        }
        // The tail is kept, because the commit offset is stored late and some of its entries may have been
        // acknowledged. It stays uncommitted, because others may exist only here (D5).
        for mut entry in tail {
            Arc::make_mut(&mut entry).ingress = clock.ingress(entry.time_ms);
            self.push_tail(entry);
        }
        debug!(
            partition = %self.partition,
            generation = generation.0,
            tail_epoch,
            commit = self.commit.0,
            end = self.end().0,
            is_rebuilt,
            "restored a replica from the store"
        );
        self.changes.push_back(Committed::Restored(generation, Box::new(committed)));
    }

    #[must_use]
    pub const fn is_on_disk(&self) -> bool {
        self.disk.is_some()
    }

    /// False for a replica on disk that no leader has confirmed since this process started.
    #[must_use]
    pub fn is_validated(&self) -> bool {
        self.disk.as_ref().is_none_or(|disk| disk.is_validated)
    }

    /// Makes the replica validated if the process that has closed it in order was the `predecessor`, this
    /// node's last member before this one. No process has acknowledged anything since, so the log is complete
    /// (D18).
    pub(crate) fn trust_orderly_close(&mut self, predecessor: Option<Incarnation>) {
        let end = self.end();
        let Some(disk) = &mut self.disk else { return };
        // The metadata names the predecessor only once this process has joined, so `closed_by` is kept.
        let Some(predecessor) = predecessor else { return };
        let Some(closed_by) = disk.closed_by.take() else { return };
        if closed_by != predecessor {
            // A later process has run, so the disk may have gone back to the time before it.
            debug!(
                partition = %self.partition,
                closed_by = closed_by.0,
                predecessor = predecessor.0,
                "not trusting a replica that an earlier process has closed"
            );
        } else if !disk.is_validated {
            debug!(partition = %self.partition, end = end.0, "trusting a replica that was closed in order");
            // This leaves the log as it is, and tells the store that it is validated.
            disk.queue(Change::Open { epoch: disk.tail_epoch, after: end, entries: Vec::new() });
        }
    }

    /// Discards a log that a salvage has rebuilt from a damaged file, because it may lack index entries and
    /// last values. The replica copies everything again once a leader sends it messages. An ASK is not
    /// enough, because it may come from a leader that is still unvalidated.
    pub(crate) fn discard_if_rebuilt(&mut self) {
        if let Some(disk) = &mut self.disk
            && disk.is_rebuilt
        {
            disk.is_rebuilt = false;
            self.discard_log("a salvage has rebuilt the replica");
        }
    }

    /// Whether the log has moved to a new generation, and the store has not synced that yet.
    pub(crate) fn is_relabel_unsynced(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.readable.generation < disk.relabelled_to)
    }

    /// The last committed entry of a replica on disk, if it is known.
    #[must_use]
    pub fn last_committed(&self) -> Option<EntryId> {
        self.disk.as_ref()?.last_committed
    }

    /// Commits the tail up to an entry that another replica of this generation has committed, if the tail has
    /// that entry. Returns whether it has.
    ///
    /// That is safe for an unvalidated replica too (D10), because two logs with the same entry agree up to
    /// it.
    pub fn commit_up_to(&mut self, committed: EntryId) -> bool {
        let offset = committed.offset();
        let has_entry = self.tail_entry(offset).is_some_and(|entry| EntryId::new(offset, entry) == committed);
        if has_entry {
            debug!(partition = %self.partition, commit = offset.0, "taking the commit of another replica");
            self.commit = self.commit.max(offset);
        }
        has_entry
    }

    /// The entry at an offset, if that is within the tail.
    fn tail_entry(&self, offset: Offset) -> Option<&Arc<Entry>> {
        let index = offset.0.checked_sub(self.applied.0 + 1)?;
        self.tail.get(usize::try_from(index).ok()?)
    }

    /// The offset up to which this replica counts for a commit. On disk that is only what is synced, because
    /// a power loss takes the rest (D1, D2). It is `None` while the tail of its leader is not synced.
    #[must_use]
    pub fn durable(&self) -> Option<Offset> {
        if mutations::on(Mutation::AckBeforeSync) && self.leader.is_none() {
            return Some(self.end());
        }
        match &self.disk {
            Some(disk) => disk.durable,
            None => Some(self.end()),
        }
    }

    pub(crate) fn log_end(&self) -> LogEnd {
        let tail_epoch = self.disk.as_ref().map_or(0, |disk| disk.tail_epoch);
        LogEnd { generation: self.generation, tail_epoch, end: self.end() }
    }

    /// Queues a change for the store, if this replica is on disk.
    pub(crate) fn queue_for_store(&mut self, change: Change) {
        if let Some(disk) = &mut self.disk {
            disk.queue(change);
        }
    }

    /// Lets a new leader begin as soon as it knows that its log is complete. It stores an OPEN without
    /// entries, so that its tail has the same epoch as those of its followers when logs are compared (D9).
    pub(crate) fn open_own_tail_if_validated(&mut self) {
        if let Some(leader) = &mut self.leader
            && leader.begin_if_validated()
        {
            let epoch = leader.epoch();
            self.queue_for_store(Change::Open { epoch, after: self.end(), entries: Vec::new() });
        }
    }

    /// Whether changes wait for a write that a commit or an answer depends on.
    pub fn has_changes(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has_changes())
    }

    /// Whether the store lacks the newest commit offset.
    pub fn has_unwritten_commit(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.lacks_commit(self.applied))
    }

    /// The store can read the messages up to here.
    pub fn readable(&self) -> Position {
        self.disk.as_ref().map(|disk| disk.readable).unwrap_or_default()
    }

    /// Takes the changes for the next write, including the commit offset. [`Replication::end_write`] has to
    /// follow before the next call.
    pub fn begin_write(&mut self) -> Vec<Change> {
        let end = self.end();
        let Some(disk) = &mut self.disk else { return Vec::new() };
        disk.queue_commit(self.applied);
        disk.begin_write(self.generation, end)
    }

    /// Handles the sync of the last write, and queues the ACK or COPIED that has waited for it.
    pub fn end_write(&mut self) {
        let Some(disk) = &mut self.disk else { return };
        let durable_before = disk.durable;
        disk.end_write();
        if disk.durable != durable_before {
            self.report_durable();
        }
        self.report_copied();
    }

    /// Queues an ACK with the present durable offset and fault, if this replica gets the entries of a leader.
    fn report_durable(&mut self) {
        if let Some(leader) = self.source
            && !self.answers.owes_have(leader)
        {
            self.answer_ack(leader);
        }
    }

    /// Answers a snapshot chunk. `has_chunk` is false if the replica has refused it.
    pub(crate) fn answer_chunk(&mut self, leader: NodeId, has_chunk: bool) {
        let Some(disk) = &mut self.disk else {
            // The leader waits for a HAVE after each chunk for a replica in memory.
            self.answer_have(leader, self.generation);
            return;
        };
        if !has_chunk {
            // The leader goes on sending to a replica on disk, until a HAVE tells it where to resume.
            disk.copies_from = None;
            self.answer_have(leader, self.generation);
            return;
        }
        disk.copies_from = Some(leader);
        // COPIED normally follows the next write. If the replica had the chunk already, there may be none.
        if !disk.has_changes() {
            self.report_copied();
        }
    }

    /// Queues a COPIED with what is synced, if a leader is sending a snapshot to this replica.
    fn report_copied(&mut self) {
        let Some(disk) = &self.disk else { return };
        let Some(leader) = disk.copies_from else { return };
        // `copies_from` outlives the link, and stays set if this replica becomes the leader.
        let is_awaited = self.is_connected(leader) && self.leader.is_none();
        // Until a new generation is synced, the readable offset is that of another log.
        let is_current = disk.readable.generation == self.generation;
        if is_awaited && is_current && !self.answers.owes_have(leader) {
            let copied = ReplicaMessage::Copied { to: disk.readable.offset, fault: disk.fault };
            self.answers.replace(leader, copied);
        }
    }

    /// Applies the status of this node's store. While the disk is full, this replica takes no entries of
    /// other nodes. While the store has a fault, this replica gives up leading, or tells its leader. This
    /// does nothing for a replica in memory.
    pub fn set_store_status(&mut self, status: &StoreStatus) {
        let Some(disk) = &mut self.disk else { return };
        disk.is_disk_full = status.space == Space::Full;
        // The status changes at least once a minute. A full replica then asks its leader again, and so learns
        // of new trims.
        disk.has_refused = false;
        if let Some(leader) = &mut self.leader {
            leader.set_own_fault(status.fault);
        }
        if disk.fault != status.fault {
            debug!(partition = %self.partition, fault = ?status.fault, "write fault of the store changed");
            disk.fault = status.fault;
            // The leader of an idle partition would otherwise learn of it only with the next publish.
            self.report_durable();
        }
    }

    /// The size of the entries and chunks that wait for the disk.
    pub fn unsynced_bytes(&self) -> usize {
        self.disk.as_ref().map_or(0, |disk| disk.unsynced_bytes())
    }

    /// While memory is short, this replica takes entries of other nodes only when it has synced all earlier
    /// ones.
    pub fn set_memory_short(&mut self, is_short: bool) {
        if let Some(disk) = &mut self.disk {
            disk.is_memory_short = is_short;
        }
    }

    pub(crate) fn write_fault(&self) -> Option<WriteFault> {
        self.disk.as_ref()?.fault
    }

    /// Checks that the disk can take a log that goes on to `end`, and remembers a refusal. `entries` are
    /// those that would be added. A message that does not make the log longer is always taken.
    pub(crate) fn admit_growth(&mut self, end: Offset, entries: &[Arc<Entry>]) -> Result<(), LogRefusal> {
        let grows = end > self.end();
        match &mut self.disk {
            Some(disk) if grows => disk.admit(entries),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a HAVE may be sent now. On disk it waits until the replica can take what it asks for.
    pub(crate) fn may_send_have(&self) -> bool {
        self.disk.as_ref().is_none_or(|disk| disk.is_idle())
    }

    /// Applies the trim of a chunk that the disk is too full to take. Without it, the replica would never
    /// have space to catch up.
    pub(crate) fn trim_early(&mut self, chunk: &SnapshotChunk) {
        if let Some(disk) = &mut self.disk
            && disk.is_disk_full
            && let Some(trims) = &chunk.trims
        {
            debug!(partition = %self.partition, "applying the trim of a refused chunk");
            disk.queue(Change::Trim(Box::new(trims.present)));
        }
    }

    /// As leader: appends an entry that has only a trim. `time_ms` is that of the last entry, so that no
    /// clock can move the log's time. A leader that has proposed a successor appends none.
    ///
    /// # Errors
    /// If this replica cannot take it now.
    pub fn append_trim(&mut self, trim: Trim, time_ms: u64, now: Time) -> Result<Offset, PublishStop> {
        let leader_epoch = self.leader_epoch().ok_or(PublishStop::NotLeader)?;
        if self.is_handing_over() {
            return Err(PublishStop::NotLeader);
        }
        // A trim may exceed the limit of the tail, so no second one follows while commits are stuck.
        let uncommitted_trim =
            self.tail.back().filter(|last| last.is_only_trim()).and_then(|last| last.trim.as_deref());
        if uncommitted_trim.is_some_and(|last| last.limits == trim.limits) {
            return Err(PublishStop::TailFull);
        }
        // The entry has neither a producer nor a time of its own. The epoch as its sequence number tells the
        // trims of two leaders apart, see `EntryId`.
        let entry = Entry { number: leader_epoch, time_ms, trim: Some(Box::new(trim)), ..Entry::default() };
        self.append(Arc::new(entry), now)
    }

    /// Notes whether the partition state has no use for this replica. If so, it asks the leader at once
    /// whether it may be deleted.
    pub(crate) fn update_leave(&mut self, record: &PartitionInfo, now: Time) {
        let Some(disk) = &mut self.disk else { return };
        disk.leave = match record.leader {
            Some(leader) if record.is_elsewhere => Some(Leave {
                leader,
                leader_epoch: record.leader_epoch,
                partition_epoch: record.partition_epoch,
                ask_at: now,
            }),
            Some(_) | None => None,
        };
    }

    /// When [`Replication::ask_to_leave`] has to be called; `None` if there is nothing to delete.
    pub(crate) fn next_leave(&self) -> Option<Time> {
        let leave = self.disk.as_ref()?.leave?;
        (self.end() > Offset(0)).then_some(leave.ask_at)
    }

    /// Sends LEAVE if that is due. The replica must not delete its log on the word of its own partition
    /// state, because the leader may be adding it to the in-sync set at this moment (D11).
    pub(crate) fn ask_to_leave(&mut self, now: Time) {
        if self.next_leave().is_none_or(|at| now < at) {
            return;
        }
        let leave = self.disk.as_mut().and_then(|disk| disk.leave.as_mut()).expect("a LEAVE is due");
        // A leader that does not agree gives no answer, so the replica keeps asking.
        leave.ask_at = now + PROPOSAL_RETRY;
        let Leave { leader, leader_epoch, partition_epoch, .. } = *leave;
        // From now on, the delayed DROP of an earlier leader does not count.
        self.raise_accepted_epoch(leader_epoch);
        if self.is_connected(leader) {
            debug!(partition = %self.partition, %leader, partition_epoch, "asking to leave");
            self.answers.add_leave(leader, partition_epoch);
        }
    }

    /// Handles LEAVE: as leader, lets a replica go that no commit counts on, and that no proposal can add.
    /// `partition_epoch` is that of the partition state which the replica has seen. The answer is DROP, or
    /// none at all, in which case the replica asks again.
    pub(crate) fn handle_leave(&mut self, from: NodeId, partition_epoch: u64) {
        let partition = self.partition;
        let replica = from;
        match &self.leader {
            Some(leader) if leader.may_drop(from, partition_epoch) => {
                debug!(%partition, %replica, partition_epoch, "letting a replica delete its log");
                self.answers.replace(from, ReplicaMessage::Drop { leader_epoch: leader.epoch() });
            }
            Some(_) => debug!(%partition, %replica, partition_epoch, "ignoring LEAVE: it may be needed"),
            None => debug!(%partition, %replica, partition_epoch, "ignoring LEAVE: not the leader"),
        }
    }

    /// Handles DROP: deletes the log, unless the partition state or the leader has changed since the replica
    /// asked.
    pub(crate) fn handle_drop(&mut self, from: NodeId, leader_epoch: u64) {
        let wants_to_leave = self.disk.as_ref().is_some_and(|disk| disk.leave.is_some());
        if !wants_to_leave || leader_epoch < self.accepted_epoch {
            debug!(
                partition = %self.partition,
                leader = %from,
                leader_epoch,
                accepted_epoch = self.accepted_epoch,
                wants_to_leave,
                "ignoring a stale DROP"
            );
            return;
        }
        self.accepted_epoch = leader_epoch;
        self.source = None;
        // An ACK that is still queued would claim entries that are about to be deleted.
        self.answers.discard_acks();
        self.discard_log("the leader has let the replica go");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::Replica;
    use multibeam_model::trim::Trims;
    use std::collections::VecDeque;

    const LEADER: Replica = Replica { node: NodeId(1), incarnation: Incarnation(1) };
    const NOW: Time = Time(1_000_000);

    fn full_status() -> StoreStatus {
        StoreStatus { space: Space::Full, ..StoreStatus::default() }
    }

    fn write(replica: &mut Replication) -> Vec<Change> {
        let changes = replica.begin_write();
        replica.end_write();
        changes
    }

    fn open(replica: &mut Replication, entries: Vec<Arc<Entry>>) {
        let open =
            ReplicaMessage::Open { generation: Generation(1), leader_epoch: 1, commit: Offset(0), entries };
        replica.handle(LEADER, open, NOW);
        write(replica);
    }

    fn follower_on_a_full_disk() -> Replication {
        let mut replica = Replication::new(Replica { node: NodeId(2), ..LEADER });
        replica.put_on_disk(None, Clock { now: NOW, wall_ms: 0 });
        replica.connected(LEADER);
        open(&mut replica, Vec::new());
        replica.set_store_status(&full_status());
        replica
    }

    #[test]
    fn replica_that_a_salvage_has_rebuilt_asks_its_leader_for_everything() {
        let [intact, rebuilt] = [false, true].map(|is_rebuilt| {
            let generation = Generation(1);
            let committed = SnapshotChunk { to: Offset(9), ..SnapshotChunk::default() };
            let tail = VecDeque::new();
            let restored =
                RestoredReplica { generation, tail_epoch: 1, committed, tail, closed_by: None, is_rebuilt };
            let mut replica = Replication::new(Replica { node: NodeId(2), ..LEADER });
            replica.put_on_disk(Some(restored), Clock { now: NOW, wall_ms: 0 });
            replica.connected(LEADER);
            replica.handle(
                LEADER,
                ReplicaMessage::Ask { generation, leader_epoch: 1, ancestors: Default::default() },
                NOW,
            );
            assert_eq!(replica.end(), Offset(9), "an unvalidated leader may have asked");
            let open =
                ReplicaMessage::Open { generation, leader_epoch: 1, commit: Offset(9), entries: Vec::new() };
            replica.handle(LEADER, open, NOW);
            write(&mut replica);
            let answer = replica.poll_message(LEADER.node, |_| unreachable!("it follows"));
            (replica.end(), matches!(answer, Some(ReplicaMessage::Have { commit: Offset(0), .. })))
        });
        assert_eq!([intact, rebuilt], [(Offset(9), false), (Offset(0), true)]);
    }

    #[test]
    fn full_disk_takes_a_tail_only_if_it_has_a_trim() {
        let mut replica = follower_on_a_full_disk();
        let message = Arc::new(Entry { topic: "a".into(), ..Entry::default() });
        open(&mut replica, vec![Arc::clone(&message)]);
        assert_eq!(replica.end(), Offset(0));
        open(&mut replica, vec![message, Arc::new(Entry { trim: Some(Box::default()), ..Entry::default() })]);
        assert_eq!(replica.durable(), Some(Offset(2)));
    }

    #[test]
    fn full_disk_applies_the_trim_of_a_refused_chunk_and_asks_again_later() {
        let mut replica = follower_on_a_full_disk();
        let trim = Trim { aged_to: Offset(5), ..Trim::default() };
        let trims = Some(Box::new(Trims { present: trim, ..Trims::default() }));
        let chunk = SnapshotChunk { to: Offset(9), trims, ..SnapshotChunk::default() };
        replica.handle(
            LEADER,
            ReplicaMessage::Snapshot { generation: Generation(1), leader_epoch: 1, chunk },
            NOW,
        );
        assert_eq!(write(&mut replica), [Change::Trim(Box::new(trim))]);
        let answer =
            |replica: &mut Replication| replica.poll_message(LEADER.node, |_| unreachable!("it follows"));
        assert_eq!(answer(&mut replica), None);
        replica.set_store_status(&full_status());
        assert!(matches!(answer(&mut replica), Some(ReplicaMessage::Have { .. })));
    }
}
