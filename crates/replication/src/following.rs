//! The part of [`Replication`] that handles the messages of a leader.
//!
//! | message | effect | answer |
//! | --- | --- | --- |
//! | ASK | none, or the log continues in a new generation | HAVE, with the commit offset |
//! | SNAPSHOT | adds a chunk of committed state | HAVE in memory, COPIED on disk |
//! | OPEN | replaces the tail, which is the uncommitted end of the log | ACK |
//! | ENTRIES | extends the tail, and raises the commit offset | ACK |
//!
//! A replica that cannot take a message answers with HAVE, and the leader goes back to that offset. A replica
//! on disk sends ACK and COPIED only after the sync, see `on_disk`.

use crate::{Committed, Replication};
use multibeam_model::ancestors::Ancestors;
use multibeam_model::entry::Entry;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{ReplicaMessage, SnapshotChunk};
use multibeam_model::store::{Change, WriteFault};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset};
use std::sync::Arc;
use tracing::debug;

/// Why a replica does not take the entries or the snapshot chunk of its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LogRefusal {
    #[error("the log would have a gap")]
    Gap,
    /// A protocol error: a correct leader never sends such a chunk.
    #[error("the offsets of the chunk are out of order or out of its range")]
    MalformedChunk,
    #[error("the disk is full")]
    DiskFull,
    #[error("too many bytes wait for the disk")]
    DiskBusy,
}

impl Replication {
    /// Whether a leader is older than one that this replica has accepted. A delayed OPEN of such a leader
    /// would erase the entries of the present one (R6).
    pub(crate) fn is_leader_outdated(&self, generation: Generation, leader_epoch: u64) -> bool {
        generation < self.generation
            || (leader_epoch < self.accepted_epoch && !mutations::on(Mutation::LowerEpochAccepted))
    }

    /// Tells an outdated leader of the later epoch, so that it stops leading before its metadata says so.
    pub(crate) fn refuse_leader(&mut self, leader: NodeId, generation: Generation, leader_epoch: u64) {
        let accepted_epoch = self.accepted_epoch;
        debug!(
            partition = %self.partition,
            %leader,
            leader_epoch,
            accepted_epoch,
            generation = generation.0,
            own_generation = self.generation.0,
            "refusing an outdated leader"
        );
        self.answers.replace(leader, ReplicaMessage::Refused { accepted_epoch });
    }

    /// Refuses all earlier leaders from now on, including this replica itself. It takes no ENTRIES until it
    /// has applied an OPEN, because those of an earlier leader would not continue what this one sends.
    pub(crate) fn accept_leader(&mut self, leader: NodeId, leader_epoch: u64) {
        if leader_epoch != self.accepted_epoch {
            debug!(partition = %self.partition, %leader, leader_epoch, "accepted a leader");
        }
        self.accepted_epoch = leader_epoch;
        self.stop_leading("another leader has sent its log");
        self.source = None;
    }

    /// Refuses all leaders before `leader_epoch` from now on, although no leader of that epoch has sent its
    /// log yet.
    pub(crate) fn raise_accepted_epoch(&mut self, leader_epoch: u64) {
        if leader_epoch > self.accepted_epoch {
            self.accepted_epoch = leader_epoch;
            // Each ACK carries the accepted epoch. If this replica went on taking the entries of the earlier
            // epoch, and the same node led again, that node would count their ACKs for its new tail, which
            // may have other messages at those offsets (R5).
            self.source = None;
        }
    }

    /// Handles ASK: tells the leader how far this log goes.
    pub(crate) fn handle_ask(
        &mut self,
        leader: NodeId,
        generation: Generation,
        leader_epoch: u64,
        ancestors: &Ancestors,
    ) {
        // If the leader's generation continues the one of this log, as its `ancestors` tell, this accepts the
        // leader and keeps the log under the new generation. Otherwise it changes nothing.
        self.relabel_as_follower(leader, generation, leader_epoch, ancestors);
        // A full disk holds HAVE back after a refusal. But a leader that has just started cannot lead until
        // it has this answer (D8).
        if let Some(disk) = &mut self.disk {
            disk.has_refused = false;
        }
        self.answer_have(leader, generation);
    }

    /// Handles SNAPSHOT: adds a chunk of the committed state.
    pub(crate) fn handle_snapshot(
        &mut self,
        leader: NodeId,
        generation: Generation,
        leader_epoch: u64,
        chunk: SnapshotChunk,
    ) {
        self.accept_leader(leader, leader_epoch);
        // A log that a salvage has rebuilt from a damaged file may be incomplete, and one of an earlier
        // generation has other messages. Both are emptied and copied anew.
        self.discard_if_rebuilt();
        self.discard_if_new_generation(generation);
        debug_assert_eq!(self.applied, self.commit, "committed entries have to be applied first");
        let partition = self.partition;
        let from = chunk.from.0;
        let to = chunk.to.0;
        let applied = self.applied.0;
        let has_chunk = if chunk.to <= self.applied {
            debug!(%partition, %leader, to, applied, "ignoring a chunk that is not needed");
            true
        } else if let Err(reason) = self.admit_chunk(&chunk) {
            debug!(%partition, %leader, from, to, applied, %reason, "refusing a chunk");
            // If the disk is full, the retention that the chunk states is applied all the same, which may
            // free space for the next attempt.
            self.trim_early(&chunk);
            false
        } else {
            debug!(%partition, %leader, from, to, applied, "applying a chunk");
            self.store_chunk(cut_off_up_to(chunk, self.applied));
            true
        };
        // The answer is HAVE in memory and after a refusal. Otherwise it is COPIED, once the chunk is synced.
        self.answer_chunk(leader, has_chunk);
    }

    /// Checks that a chunk is well-formed, and that the store can take it.
    fn admit_chunk(&mut self, chunk: &SnapshotChunk) -> Result<(), LogRefusal> {
        if !chunk.is_ordered() {
            return Err(LogRefusal::MalformedChunk);
        }
        if !self.is_on_disk() {
            return Ok(());
        }
        // Such a chunk follows a refused one, or was read before this replica was deleted.
        if chunk.from > self.applied {
            return Err(LogRefusal::Gap);
        }
        // This fails if the disk is full or busy. The list is empty because a chunk adds no entries to the
        // tail.
        self.admit_growth(chunk.to, &[])
    }

    /// Adds a chunk that begins at the commit offset, and commits everything up to its end.
    pub(crate) fn store_chunk(&mut self, chunk: SnapshotChunk) {
        if let Some(disk) = &mut self.disk {
            // The store expects a chunk to begin at its own commit offset, which is written late.
            disk.queue_commit(self.applied);
            disk.queue(Change::Snapshot(Box::new(chunk.clone())));
        }
        // The chunk replaces the entries that it covers. Those after it stay, because the partition state may
        // already list this replica as in sync, so that they may have counted for a commit.
        while self.applied < chunk.to && self.pop_tail().is_some() {}
        self.applied = chunk.to;
        self.commit = chunk.to;
        self.changes.push_back(Committed::Snapshot(Box::new(chunk)));
    }

    /// Handles OPEN: replaces all uncommitted entries by the leader's tail, which begins after `commit`. From
    /// then on, this replica takes that leader's ENTRIES. If the tail would leave a gap or the disk cannot
    /// take it, the answer is HAVE instead of ACK.
    pub(crate) fn handle_open(
        &mut self,
        leader: NodeId,
        generation: Generation,
        leader_epoch: u64,
        commit: Offset,
        entries: Vec<Arc<Entry>>,
    ) {
        self.accept_leader(leader, leader_epoch);
        // As for a snapshot, a salvaged log or one of an earlier generation is emptied first.
        self.discard_if_rebuilt();
        self.discard_if_new_generation(generation);
        let leader_end = Offset(commit.0.saturating_add(entries.len() as u64));
        if let Err(reason) = self.admit_tail(commit, leader_end, &entries) {
            debug!(
                partition = %self.partition,
                %leader,
                leader_commit = commit.0,
                commit = self.commit.0,
                end = self.end().0,
                is_validated = self.is_validated(),
                %reason,
                "refusing the tail of a leader"
            );
            self.answer_have(leader, generation);
            return;
        }
        // A new leader may know of fewer commits than this replica. What is committed is never replaced.
        let kept_to = commit.max(self.commit);
        let end_before = self.end();
        // Even a tail of the same length is replaced, because it may come from an earlier leader (R4).
        if !(mutations::on(Mutation::TailKeptByLength) && end_before >= leader_end) {
            self.truncate_tail(kept_to);
            let already_committed = usize::try_from(kept_to.0 - commit.0).unwrap_or(usize::MAX);
            for entry in entries.into_iter().skip(already_committed) {
                self.push_tail(entry);
            }
        }
        self.commit = kept_to;
        self.source = Some(leader);
        debug!(
            partition = %self.partition,
            %leader,
            leader_epoch,
            commit = kept_to.0,
            end_before = end_before.0,
            leader_end = leader_end.0,
            end = self.end().0,
            "replaced the tail by that of the leader"
        );
        if let Some(disk) = &mut self.disk {
            // One change cuts the tail and adds the new entries. If the power failed between two, entries
            // that were acknowledged earlier would be missing (D4).
            let kept_entries = (kept_to.0 - self.applied.0) as usize;
            let entries = self.tail.iter().skip(kept_entries).cloned().collect();
            disk.queue(Change::Open { epoch: leader_epoch, after: kept_to, entries });
            // Any snapshot is over, so later writes are answered with ACK and not with COPIED.
            disk.copies_from = None;
        }
        self.answer_ack(leader);
    }

    /// Checks that this replica can take a leader's tail, which begins after `commit` and ends at `end`.
    fn admit_tail(&mut self, commit: Offset, end: Offset, entries: &[Arc<Entry>]) -> Result<(), LogRefusal> {
        // The OPEN commits this replica's own entries up to `commit`. After a start, its stored tail is not
        // good for that: a later leader may have replaced it before the disk went back to an earlier state
        // (D10). An OPEN that follows a refused chunk needs no such care, because it begins after the end of
        // this log.
        let trusted_to = if self.is_validated() { self.end() } else { self.commit };
        if commit > trusted_to {
            return Err(LogRefusal::Gap);
        }
        self.admit_growth(end, entries)
    }

    /// Removes the entries after an offset, which must not be below the commit offset.
    pub(crate) fn truncate_tail(&mut self, kept_to: Offset) {
        while self.end() > kept_to
            && let Some(entry) = self.tail.pop_back()
        {
            self.tail_bytes -= entry.bytes();
        }
    }

    /// Handles ENTRIES: appends the next entries of the leader, and takes over its commit offset.
    pub(crate) fn handle_entries(&mut self, leader: NodeId, commit: Offset, entries: Vec<Arc<Entry>>) {
        // The sender has been replaced, or does not know yet that this replica has refused something. Its
        // commit offset is ignored too, because this tail may have other messages at those offsets.
        if self.source != Some(leader) {
            debug!(
                partition = %self.partition,
                %leader,
                entries = entries.len(),
                leader_commit = commit.0,
                "ignoring entries that do not continue the tail"
            );
            return;
        }
        if let Err(reason) = self.admit_growth(Offset(self.end().0 + entries.len() as u64), &entries) {
            debug!(
                partition = %self.partition,
                %leader,
                end = self.end().0,
                %reason,
                "refusing entries"
            );
            // Later entries would leave a gap. The leader starts again from the commit offset when it gets
            // the HAVE, which waits until the disk has caught up.
            self.source = None;
            self.answer_have(leader, self.generation);
            return;
        }
        let durable_before = self.durable();
        for entry in entries {
            self.add_entry(entry);
        }
        // The commit offset never goes back, although that of a new leader may be lower.
        self.commit = self.commit.max(commit.min(self.end()));
        // On disk, new entries count only after their sync, so `end_write` acknowledges them (D1).
        if self.durable() != durable_before {
            self.answer_ack(leader);
        }
    }

    /// Queues a HAVE, which says how much of `generation` this replica has.
    pub(crate) fn answer_have(&mut self, leader: NodeId, generation: Generation) {
        let have = if generation == self.generation {
            let log = self.log_end();
            ReplicaMessage::Have {
                generation,
                commit: self.applied,
                tail_epoch: log.tail_epoch,
                end: log.end,
            }
        } else {
            // This log belongs to an earlier generation, and is discarded when the leader sends its own.
            ReplicaMessage::Have { generation, commit: Offset(0), tail_epoch: 0, end: Offset(0) }
        };
        self.answers.replace(leader, have);
    }

    /// Queues an ACK for all that is durable, in place of any earlier answer. In memory that is the whole
    /// log, and on disk the part that is synced.
    pub(crate) fn answer_ack(&mut self, leader: NodeId) {
        let fault = self.write_fault();
        let last = match self.durable() {
            Some(durable) => durable,
            // A stalled replica says so at once, so that a new leader need not wait for its sync.
            None if fault == Some(WriteFault::Stalled) => Offset(0),
            // The leader's tail is not synced yet, and its OPEN has made any earlier answer obsolete.
            None => {
                self.answers.discard_for(leader);
                return;
            }
        };
        // The shard fills in `free_key_bytes` when it sends the message.
        let ack =
            ReplicaMessage::Ack { leader_epoch: self.accepted_epoch, last, fault, free_key_bytes: None };
        self.answers.replace(leader, ack);
    }
}

/// Removes the part of a chunk that a replica has already, so that the chunk begins at `applied` or later.
fn cut_off_up_to(mut chunk: SnapshotChunk, applied: Offset) -> SnapshotChunk {
    chunk.from = chunk.from.max(applied);
    chunk.retained.retain(|retained| retained.offset > applied);
    chunk.starts.retain(|start| start.listed_at > applied);
    chunk.values.retain(|(offset, _)| *offset > applied);
    chunk.numbers.retain(|stored| stored.offset > applied);
    chunk
}
