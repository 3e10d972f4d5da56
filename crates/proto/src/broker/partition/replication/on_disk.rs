//! The part of [`Replication`] that only a replica on disk has: its writes, its restart, and its deletion.
//!
//! The rules D1 to D22 are in `docs/internals/storage.md`.

use super::durability::{Durability, Leave};
use super::{
    Committed, Entry, EntryId, PROPOSAL_RETRY, PublishStop, ReplicaMessage, Replication, SnapshotChunk,
};
use crate::broker::base::entry::Clock;
use crate::broker::base::trim::Trim;
use crate::broker::mail::store::{Change, RestoredReplica, Space, StoreStatus, WriteFault};
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::{Incarnation, NodeId};
use multibeam_wire::{Generation, Offset, Position};
use std::collections::VecDeque;
use std::sync::Arc;

/// How far the log of a replica goes. Of two replicas, the one with the greater value has all that the other may have acknowledged (D9).
pub(super) type LogEnd = (Generation, u64, Offset);

impl Replication {
    /// Makes an empty replica one on disk. It continues with what the store had when the node started, if anything.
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
        for (_, value) in &mut committed.values {
            Arc::make_mut(value).ingress = clock.ingress(value.time_ms);
        }
        for mut entry in tail {
            Arc::make_mut(&mut entry).ingress = clock.ingress(entry.time_ms);
            self.push_tail(entry);
        }
        if mutations::on(Mutation::StoredTailCut) {
            self.tail = VecDeque::new();
            self.tail_bytes = 0;
            self.record(|| Change::Open { epoch: tail_epoch, after: commit.offset, entries: Vec::new() });
        } else if mutations::on(Mutation::StoredTailCommitted) {
            self.commit = self.end();
        }
        self.changes.push_back(Committed::Restored(generation, committed));
    }

    #[must_use]
    pub const fn is_on_disk(&self) -> bool {
        self.disk.is_some()
    }

    /// False for a replica on disk that no leader has confirmed since this process started.
    #[must_use]
    pub fn is_proven(&self) -> bool {
        self.disk.as_ref().is_none_or(|disk| disk.is_proven)
    }

    /// D18: the replica is proven if the process that has closed it was this node's last member before this one.
    pub(super) fn check_close(&mut self, predecessor: Option<Incarnation>) {
        let after = self.end();
        let Some(disk) = self.disk.as_mut().filter(|_| predecessor.is_some()) else { return };
        let is_last =
            |closed_by| Some(closed_by) == predecessor || mutations::on(Mutation::EarlierCloseTrusted);
        if disk.closed_by.take().is_some_and(is_last)
            && !disk.is_proven
            && !mutations::on(Mutation::CloseForgotten)
        {
            // This leaves the log as it is, and tells the store that it is proven.
            disk.record(Change::Open { epoch: disk.tail_epoch, after, entries: Vec::new() });
        }
    }

    /// A replica that a salvage has rebuilt copies everything again once a leader sends it messages. An ASK is not enough, because it may
    /// come from a leader that is still unproven.
    pub(super) fn discard_if_rebuilt(&mut self) {
        if self.disk.as_mut().is_some_and(|disk| std::mem::take(&mut disk.is_rebuilt)) {
            self.discard();
        }
    }

    /// No other replica may join the in-sync set before the new generation is synced, because the record then no longer allows a relabel.
    pub(super) fn is_relabel_unsynced(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.readable.generation < disk.relabelled_to)
    }

    /// The last committed entry of a replica on disk, if it is known.
    #[must_use]
    pub fn last_committed(&self) -> Option<EntryId> {
        self.disk.as_ref()?.last_committed
    }

    /// Commits the tail up to an entry that another replica of this generation has committed, if the tail has that entry. Returns whether
    /// it has. That is safe for an unproven replica too (D10).
    pub fn commit_up_to(&mut self, committed: EntryId) -> bool {
        let offset = committed.offset();
        let index = offset.0.checked_sub(self.applied.0 + 1).and_then(|index| usize::try_from(index).ok());
        let entry = index.and_then(|index| self.tail.get(index));
        let has_entry = entry.is_some_and(|entry| EntryId::new(offset, entry) == committed);
        if has_entry {
            self.commit = self.commit.max(offset);
        }
        has_entry
    }

    /// The offset up to which this replica counts for a commit (D1, D2). It is `None` while the tail of its leader is not synced.
    #[must_use]
    pub fn durable(&self) -> Option<Offset> {
        let is_ignored = mutations::on(if self.leader.is_some() {
            Mutation::LeaderUnsynced
        } else {
            Mutation::AckBeforeSync
        });
        self.disk.as_ref().filter(|_| !is_ignored).map_or(Some(self.end()), |disk| disk.durable)
    }

    pub(super) fn log_end(&self) -> LogEnd {
        let tail_epoch = self.disk.as_ref().map_or(0, |disk| disk.tail_epoch);
        (self.generation, if mutations::on(Mutation::AheadByLength) { 0 } else { tail_epoch }, self.end())
    }

    /// Queues a change for the store, if this replica is on disk.
    pub(super) fn record(&mut self, change: impl FnOnce() -> Change) {
        if let Some(disk) = &mut self.disk {
            disk.record(change());
        }
    }

    /// A leader that has its proof begins to lead: its tail is that of its epoch from now on.
    pub(super) fn check_proof(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        if leader.take_proof() {
            let epoch = leader.epoch();
            let after = self.end();
            self.record(|| Change::Open { epoch, after, entries: Vec::new() });
        }
    }

    /// Whether changes wait for a write that a commit or an answer depends on.
    pub(crate) fn has_changes(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has_changes())
    }

    /// Whether the store lacks the newest commit offset.
    pub(crate) fn has_unwritten_commit(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.lacks_commit(self.applied))
    }

    /// The store can read the messages up to here.
    pub(crate) fn readable(&self) -> Position {
        self.disk.as_ref().map(|disk| disk.readable).unwrap_or_default()
    }

    /// Takes the changes for the next write. [`Replication::end_write`] has to follow before the next call.
    pub fn begin_write(&mut self) -> Vec<Change> {
        let end = self.end();
        let Some(disk) = &mut self.disk else { return Vec::new() };
        disk.record_commit(self.applied);
        disk.begin_write(self.generation, end)
    }

    /// The last write is synced.
    pub fn end_write(&mut self) {
        if self.disk.as_mut().is_some_and(|disk| disk.end_write()) {
            self.acknowledge_again();
        }
        self.report_copied();
    }

    /// Whether a node waits for a HAVE, which no other answer may replace.
    fn owes_have(&self, to: NodeId) -> bool {
        self.answers.iter().any(|(node, answer)| *node == to && matches!(answer, ReplicaMessage::Have { .. }))
    }

    fn acknowledge_again(&mut self) {
        if let Some(source) = self.source.filter(|source| !self.owes_have(*source)) {
            self.answer_ack(source);
        }
    }

    /// A leader waits for HAVE after each chunk for a replica in memory. It goes on sending to one on disk, until a HAVE tells it where to resume.
    pub(super) fn answer_chunk(&mut self, to: NodeId, is_applied: bool) {
        let Some(disk) = &mut self.disk else { return self.answer_have(to, self.generation) };
        disk.copies_from = is_applied.then_some(to);
        if !is_applied {
            self.answer_have(to, self.generation);
        } else if !disk.has_changes() {
            // It had the chunk already, so no write may follow.
            self.report_copied();
        }
    }

    fn report_copied(&mut self) {
        let Some(disk) = &self.disk else { return };
        let is_waiting = |leader: &NodeId| {
            self.connected.iter().any(|peer| peer.node == *leader) && !self.owes_have(*leader)
        };
        if let Some(leader) = disk.copies_from.filter(is_waiting)
            && disk.readable.generation == self.generation
            && self.leader.is_none()
        {
            self.answer(leader, ReplicaMessage::Copied { to: disk.readable.offset, fault: disk.fault });
        }
    }

    /// While the disk is full, this replica takes no entries of other nodes. While the store has a fault, this replica gives up leading,
    /// and tells its leader.
    pub fn set_store_status(&mut self, status: &StoreStatus) {
        let Some(disk) = &mut self.disk else { return };
        disk.is_disk_full = status.space == Space::Full;
        // The status changes at least once a minute. A full replica then asks its leader again, and so learns of new trims.
        disk.has_refused = false;
        if let Some(leader) = &mut self.leader {
            leader.fault = status.fault;
        }
        if std::mem::replace(&mut disk.fault, status.fault) != status.fault {
            self.acknowledge_again();
        }
    }

    /// The size of the entries that are not committed yet.
    pub(crate) const fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// The size of the entries and chunks that wait for the disk.
    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.disk.as_ref().map_or(0, |disk| disk.unsynced_bytes())
    }

    /// While memory is short, this replica takes entries of other nodes only when it has synced all earlier ones.
    pub(crate) fn set_memory_short(&mut self, is_short: bool) {
        if let Some(disk) = &mut self.disk {
            disk.is_memory_short = is_short;
        }
    }

    pub(super) fn write_fault(&self) -> Option<WriteFault> {
        self.disk.as_ref()?.fault
    }

    /// Whether the log would grow if it went on to `end`, and the disk can't take that now. `entries` are those that would be added.
    pub(super) fn refuses_up_to(&mut self, end: Offset, entries: &[Arc<Entry>]) -> bool {
        let has_trim =
            |disk: &Durability| disk.is_disk_full && entries.iter().any(|entry| entry.is_only_trim());
        end > self.end() && self.disk.as_mut().is_some_and(|disk| disk.refuses_entries(has_trim(disk)))
    }

    /// Applies the trim of a chunk that the disk is too full to take. Otherwise the replica would never have space to catch up.
    pub(super) fn trim_early(&mut self, chunk: &SnapshotChunk) {
        if let Some(disk) = self.disk.as_mut().filter(|disk| disk.is_disk_full)
            && let Some(trims) = &chunk.trims
        {
            disk.record(Change::Trim(Box::new(trims.present)));
        }
    }

    /// As leader: appends an entry that has only a trim. `time_ms` is that of the last entry, so that no clock can move the log's time.
    ///
    /// # Errors
    /// If this replica cannot take it now.
    pub fn append_trim(&mut self, trim: Trim, time_ms: u64, now: Time) -> Result<Offset, PublishStop> {
        // The epoch tells the trims of two leaders apart, see `EntryId`.
        let number = self.leader_epoch().filter(|_| !self.is_handing_over()).ok_or(PublishStop::NotLeader)?;
        // A trim may exceed the limit of the tail, so no second one follows while commits are stuck.
        let is_same = |last: &Trim| last.limits == trim.limits;
        if self
            .tail
            .back()
            .is_some_and(|last| last.is_only_trim() && last.trim.as_deref().is_some_and(is_same))
        {
            return Err(PublishStop::TailFull);
        }
        self.append(Arc::new(Entry { number, time_ms, trim: Some(Box::new(trim)), ..Entry::default() }), now)
    }

    /// Whether an answer has to wait until the disk has caught up.
    pub(super) fn delays(&self, answer: &ReplicaMessage) -> bool {
        matches!(answer, ReplicaMessage::Have { .. })
            && self.disk.as_ref().is_some_and(|disk| !disk.is_idle())
    }

    /// When [`Replication::ask_to_leave`] has to be called.
    pub(super) fn next_leave(&self) -> Option<Time> {
        Some(self.disk.as_ref()?.leave.filter(|_| self.end() > Offset(0))?.ask_at)
    }

    /// Asks the leader whether this replica may be deleted, if the record has no use for it (D11).
    pub(super) fn ask_to_leave(&mut self, now: Time) {
        let is_due = self.next_leave().is_some_and(|at| at <= now);
        let Some(leave) = self.disk.as_mut().and_then(|disk| disk.leave.as_mut()).filter(|_| is_due) else {
            return;
        };
        leave.ask_at = now + PROPOSAL_RETRY;
        let Leave { leader, leader_epoch, partition_epoch, .. } = *leave;
        self.accepted_epoch = self.accepted_epoch.max(leader_epoch);
        // It must not replace an answer that the leader waits for, but it goes before one that waits for the disk.
        let is_asked = self
            .answers
            .iter()
            .any(|(node, answer)| *node == leader && matches!(answer, ReplicaMessage::Leave { .. }));
        if !is_asked && self.connected.iter().any(|peer| peer.node == leader) {
            self.answers.push((leader, ReplicaMessage::Leave { partition_epoch }));
        }
        if mutations::on(Mutation::DeletedWithoutDrop) {
            self.handle_drop(leader_epoch);
        }
    }

    /// As leader: lets a replica go that no commit counts on, and that no proposal can add.
    pub(super) fn handle_leave(&mut self, from: Replica, partition_epoch: u64) {
        if let Some(leader) =
            self.leader.as_ref().filter(|leader| leader.may_drop(from.node, partition_epoch))
        {
            self.answer(from.node, ReplicaMessage::Drop { leader_epoch: leader.epoch() });
        }
    }

    pub(super) fn handle_drop(&mut self, leader_epoch: u64) {
        if self.disk.as_ref().is_some_and(|disk| disk.leave.is_some()) && leader_epoch >= self.accepted_epoch
        {
            self.accepted_epoch = leader_epoch;
            self.source = None;
            self.answers.retain(|(_, answer)| !matches!(answer, ReplicaMessage::Ack { .. }));
            self.discard();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::base::trim::Trims;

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
            assert_eq!(replica.end(), Offset(9), "an unproven leader may have asked");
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
