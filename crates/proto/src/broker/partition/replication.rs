//! Replication of one partition: the state machine of a replica, which may be the leader.
//!
//! It owns the *tail*, the entries that are not committed yet, and decides when to commit them. The committed state (topic logs
//! and deduplication) belongs to the home shard, which applies what [`Replication::poll_commit`] returns.
//!
//! ```text
//!           leader                                          other replicas
//!  append ──► tail ─────────── OPEN, ENTRIES ─────────────► tail
//!               │ lowest ACK of the required replicas  ◄──── ACK
//!               ▼                                            │ commit offset of the leader
//!  poll_commit: topic logs                                   ▼ poll_commit: topic logs
//! ```
//!
//! # Contract
//!
//! The home shard reports what happens (`update`, `connected`, `disconnected`, `handle`, `append`) and then drains
//! [`Replication::poll_commit`], and [`Replication::poll_message`] for each connected node while there is space for
//! its messages. The rules, and the history that breaks each one if it is missing, are in `docs/internals/replication.md`.

mod durability;
mod hand_over;
mod leader;
mod on_disk;
mod pace;
mod proof;
mod relabel;
mod transfer;

pub use crate::broker::base::ancestors::Ancestors;
pub use crate::broker::base::entry::Entry;
pub use crate::broker::base::routes::{PartitionInfo, Proposal};
pub use crate::broker::mail::replica_message::{EntryId, ReplicaMessage, Retained, SnapshotChunk};
pub use leader::{
    HAND_OVER_AFTER, PROPOSAL_RETRY, PublishStop, REPLICA_STALL_MAX, TAIL_BYTES_MAX, Writability,
};
pub use pace::{PROBATION_MAX, STEP as PROBE_STEP, SlowReplicas};

use crate::broker::mail::store::{Change, WriteFault};
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use durability::{Durability, Leave};
use leader::{Leader, TailRange};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Position};
use std::collections::VecDeque;
use std::sync::Arc;

/// A change of the committed state, for the home shard to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Committed {
    /// A new generation begins: discard all messages, sequence numbers and log start offsets.
    Reset(Generation),
    /// The replica continues with the state that its node's store has: a generation, and all of its snapshot but the messages.
    Restored(Generation, SnapshotChunk),
    /// A new generation begins that keeps the messages up to this position (D19).
    Relabelled(Position),
    Snapshot(SnapshotChunk),
    Entry(Offset, Arc<Entry>),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Replication {
    own: Replica,
    generation: Generation,
    /// Highest `leader_epoch` accepted from any leader. It is kept when a new generation begins.
    accepted_epoch: u64,
    /// Everything up to here is committed and applied.
    applied: Offset,
    /// The leader's commit offset, limited to the end of this replica's tail.
    commit: Offset,
    /// Entries after `applied`.
    tail: VecDeque<Arc<Entry>>,
    tail_bytes: usize,
    /// Changes to apply before further entries.
    changes: VecDeque<Committed>,
    /// The leader that may send ENTRIES, because its OPEN was applied on the current link.
    source: Option<NodeId>,
    /// The latest answer to each node, until it is sent.
    answers: Vec<(NodeId, ReplicaMessage)>,
    connected: Vec<Replica>,
    leader: Option<Leader>,
    /// Set for a replica on disk.
    disk: Option<Box<Durability>>,
}

impl Replication {
    /// An empty replica in the process `own`.
    #[must_use]
    pub fn new(own: Replica) -> Self {
        Self {
            own,
            generation: Generation(0),
            accepted_epoch: 0,
            applied: Offset(0),
            commit: Offset(0),
            tail: VecDeque::new(),
            tail_bytes: 0,
            changes: VecDeque::new(),
            source: None,
            answers: Vec::new(),
            connected: Vec::new(),
            leader: None,
            disk: None,
        }
    }

    #[must_use]
    pub fn own(&self) -> Replica {
        self.own
    }

    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Everything up to here is committed, and may be delivered.
    #[must_use]
    pub fn applied(&self) -> Offset {
        self.applied
    }

    /// Everything up to here was returned by [`Replication::poll_commit`]: topic logs have no later message.
    #[must_use]
    pub fn polled(&self) -> Offset {
        match self.changes.front() {
            Some(Committed::Reset(_) | Committed::Restored(..) | Committed::Relabelled(_)) => Offset(0),
            Some(Committed::Snapshot(chunk)) => chunk.from,
            Some(Committed::Entry(..)) | None => self.applied,
        }
    }

    /// Whether [`Replication::poll_commit`] has a reset or a snapshot to return.
    pub(crate) fn has_unpolled_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Whether this replica leads or gets the entries of a leader, and all snapshot chunks before those have been polled.
    pub(crate) fn has_caught_up(&self) -> bool {
        (self.leader.is_some() || self.source.is_some()) && !self.has_unpolled_changes()
    }

    /// Entries that are not committed yet.
    pub fn tail(&self) -> impl DoubleEndedIterator<Item = &Arc<Entry>> {
        self.tail.iter()
    }

    /// Offset of the last entry.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.applied.0 + self.tail.len() as u64)
    }

    /// Applies new cluster metadata.
    pub fn update(&mut self, info: PartitionInfo, now: Time) {
        let in_sync = info.in_sync.contains(&self.own);
        let leads = info.leader == Some(self.own.node)
            && in_sync
            && info.generation >= self.generation
            && (info.leader_epoch >= self.accepted_epoch || mutations::on(Mutation::LeadsBelowAccepted));
        if let Some(disk) = &mut self.disk {
            let leave = |leader| Leave {
                leader,
                leader_epoch: info.leader_epoch,
                partition_epoch: info.partition_epoch,
                ask_at: now,
            };
            disk.leave = info.leader.filter(|_| info.is_elsewhere).map(leave);
        }
        self.check_close(info.predecessor);
        if !leads {
            self.leader = None;
            return;
        }
        if self.leader.as_ref().is_none_or(|leader| leader.epoch() != info.leader_epoch) {
            let is_chunk = |change: &Committed| matches!(change, Committed::Snapshot(_));
            debug_assert!(
                self.is_on_disk() || !self.changes.iter().any(is_chunk),
                "a replica that misses state can't lead"
            );
            self.accepted_epoch = info.leader_epoch;
            self.source = None;
            // An acknowledgement that is sent after `now` would let the former leader commit for too long, see `HandOver`.
            self.answers.clear();
            if let Some(kept) = info.ancestors.parent().filter(|_| info.keeps_log) {
                self.relabel_as_leader(info.generation, kept);
            }
            self.begin(info.generation);
            if mutations::on(Mutation::InheritedTailCommitted) {
                self.commit = self.end();
            }
            self.leader = Some(Leader::new(self.own, self.is_on_disk(), self.is_proven(), now));
        }
        let end = self.end();
        let fault = self.write_fault();
        if let Some(leader) = &mut self.leader {
            leader.fault = fault;
            leader.update(info, &self.connected, end, now);
        }
        self.check_proof();
    }

    /// Discards everything if `generation` is a new one.
    fn begin(&mut self, generation: Generation) {
        if generation <= self.generation {
            return;
        }
        self.generation = generation;
        if !mutations::on(Mutation::OldGenerationKept) {
            self.discard();
        }
    }

    /// Discards all messages.
    fn discard(&mut self) {
        let generation = self.generation;
        self.record(|| Change::Reset(generation));
        self.applied = Offset(0);
        self.commit = Offset(0);
        self.tail.clear();
        self.tail_bytes = 0;
        self.changes.clear();
        self.changes.push_back(Committed::Reset(generation));
    }

    /// Handles a new link to a peer, which replaces any earlier link to that node.
    pub fn connected(&mut self, peer: Replica) {
        self.disconnected(peer.node);
        self.connected.push(peer);
        if let Some(leader) = &mut self.leader {
            leader.connected(peer);
        }
    }

    /// The link to a node has ended. Its unread messages must not be handled any more.
    pub fn disconnected(&mut self, node: NodeId) {
        self.connected.retain(|peer| peer.node != node);
        self.answers.retain(|(to, _)| *to != node);
        if self.source == Some(node) {
            self.source = None;
        }
        if let Some(leader) = &mut self.leader {
            leader.disconnected(node);
        }
    }

    /// Handles a message that arrived on the present link to `from`.
    pub fn handle(&mut self, from: Replica, message: ReplicaMessage, now: Time) {
        match message {
            ReplicaMessage::Ask { generation, leader_epoch, ancestors } => {
                if self.accepts(from.node, generation, leader_epoch) {
                    self.relabel_as_follower(generation, leader_epoch, &ancestors);
                    // A leader that has just started needs the answer even if this disk is full.
                    if let Some(disk) = &mut self.disk {
                        disk.has_refused = false;
                    }
                    self.answer_have(from.node, generation);
                }
            }
            ReplicaMessage::Snapshot { generation, leader_epoch, chunk } => {
                if self.accepts(from.node, generation, leader_epoch) {
                    // Further entries from an earlier leader must not be appended to this snapshot.
                    self.accepted_epoch = leader_epoch;
                    self.leader = None;
                    self.source = None;
                    self.discard_if_rebuilt();
                    self.begin(generation);
                    let is_applied = self.apply_chunk(chunk);
                    self.answer_chunk(from.node, is_applied);
                }
            }
            ReplicaMessage::Open { generation, leader_epoch, commit, entries } => {
                if self.accepts(from.node, generation, leader_epoch) {
                    self.open(from.node, generation, leader_epoch, commit, entries);
                }
            }
            ReplicaMessage::Entries { commit, entries } => self.extend(from.node, commit, entries),
            ReplicaMessage::Leave { partition_epoch } => self.handle_leave(from, partition_epoch),
            ReplicaMessage::Drop { leader_epoch } => self.handle_drop(leader_epoch),
            ReplicaMessage::Have { generation, commit, tail_epoch, end } => {
                let commit = if generation == self.generation { commit } else { Offset(0) };
                let is_ahead = end > Offset(0) && (generation, tail_epoch, end) > self.log_end();
                if let Some(leader) = &mut self.leader {
                    leader.has(from, commit, self.applied, now);
                    leader.handle_have_on_disk(from, is_ahead);
                }
                self.check_proof();
            }
            ReplicaMessage::Copied { to, fault } => {
                let readable = self.readable().offset;
                if let Some(leader) = &mut self.leader {
                    leader.copied(from, to, fault, readable, self.applied, now);
                }
            }
            ReplicaMessage::Ack { leader_epoch, last, fault, .. } => {
                let tail = TailRange { applied: self.applied, end: self.end() };
                if let Some(leader) = &mut self.leader {
                    leader.acked(from, leader_epoch, last, fault, tail, now);
                }
            }
            ReplicaMessage::Refused { accepted_epoch } => {
                if accepted_epoch > self.accepted_epoch {
                    self.accepted_epoch = accepted_epoch;
                    self.leader = None;
                }
            }
        }
        self.invariants();
    }

    /// R6: rejects a leader that is older than one accepted before.
    fn accepts(&mut self, from: NodeId, generation: Generation, leader_epoch: u64) -> bool {
        let is_old = leader_epoch < self.accepted_epoch && !mutations::on(Mutation::LowerEpochAccepted);
        if is_old || generation < self.generation {
            let accepted_epoch = self.accepted_epoch;
            self.answer(from, ReplicaMessage::Refused { accepted_epoch });
            return false;
        }
        true
    }

    fn answer(&mut self, to: NodeId, answer: ReplicaMessage) {
        self.answers.retain(|(node, _)| *node != to);
        self.answers.push((to, answer));
    }

    fn answer_have(&mut self, to: NodeId, generation: Generation) {
        let is_same = generation == self.generation;
        let (commit, (_, tail_epoch, end)) =
            if is_same { (self.applied, self.log_end()) } else { Default::default() };
        self.answer(to, ReplicaMessage::Have { generation, commit, tail_epoch, end });
    }

    /// Applies a snapshot chunk. The tail after it is kept, because the record may already list this replica as in sync. Returns
    /// false if the replica still lacks some of the chunk.
    fn apply_chunk(&mut self, mut chunk: SnapshotChunk) -> bool {
        debug_assert!(self.applied == self.commit, "committed entries have to be applied first");
        if chunk.to <= self.applied {
            return true;
        }
        // A chunk that begins later follows a refused one, or was read before this replica was deleted.
        let is_unusable = self.is_on_disk() && (chunk.from > self.applied || !chunk.is_ordered());
        if is_unusable || self.refuses_up_to(chunk.to, &[]) {
            self.trim_early(&chunk);
            return false;
        }
        chunk.from = chunk.from.max(self.applied);
        chunk.retained.retain(|retained| retained.offset > self.applied);
        chunk.starts.retain(|start| start.listed_at > self.applied);
        chunk.values.retain(|(offset, _)| *offset > self.applied);
        chunk.numbers.retain(|stored| stored.offset > self.applied);
        self.store_chunk(chunk);
        true
    }

    /// Adds a chunk that begins at the commit offset.
    fn store_chunk(&mut self, chunk: SnapshotChunk) {
        if let Some(disk) = &mut self.disk {
            disk.record_commit(self.applied);
            disk.record(Change::Snapshot(Box::new(chunk.clone())));
        }
        while self.applied < chunk.to && self.pop_tail().is_some() {
            self.applied.0 += 1;
        }
        self.applied = chunk.to;
        self.commit = chunk.to;
        self.changes.push_back(Committed::Snapshot(chunk));
    }

    /// R4: replaces everything after the commit offset by the leader's tail.
    fn open(
        &mut self,
        from: NodeId,
        generation: Generation,
        leader_epoch: u64,
        commit: Offset,
        entries: Vec<Arc<Entry>>,
    ) {
        self.accepted_epoch = leader_epoch;
        self.leader = None;
        self.discard_if_rebuilt();
        self.begin(generation);
        // After a start, the stored tail may be one that a later leader had replaced before the disk went back (D10). An OPEN that
        // follows a refused chunk needs no such care, because it begins after the end of this log.
        let trusted_to = if self.is_proven() || mutations::on(Mutation::UnprovenTailTrusted) {
            self.end()
        } else {
            self.commit
        };
        if commit > trusted_to
            || self.refuses_up_to(Offset(commit.0.saturating_add(entries.len() as u64)), &entries)
        {
            // The leader believed this replica to be in sync, or able to take entries.
            self.source = None;
            self.answer_have(from, generation);
            return;
        }
        let kept = commit.max(self.commit);
        let is_longer = self.end().0 >= commit.0 + entries.len() as u64;
        if !(is_longer && mutations::on(Mutation::TailKeptByLength)) {
            while self.end() > kept {
                let last = self.tail.pop_back();
                self.tail_bytes -= last.map_or(0, |entry| entry.bytes());
            }
            let known = usize::try_from(kept.0 - commit.0).unwrap_or(usize::MAX);
            for entry in entries.into_iter().skip(known) {
                self.push_tail(entry);
            }
        }
        self.commit = kept;
        self.source = Some(from);
        if let Some(disk) = &mut self.disk {
            let entries = self.tail.iter().skip((kept.0 - self.applied.0) as usize).cloned().collect();
            disk.record(Change::Open { epoch: leader_epoch, after: kept, entries });
            disk.copies_from = None;
        }
        self.answer_ack(from);
    }

    /// Appends the next entries of the leader.
    fn extend(&mut self, from: NodeId, commit: Offset, entries: Vec<Arc<Entry>>) {
        if self.source != Some(from) {
            if mutations::on(Mutation::CommitBeforeOpen) {
                self.commit = self.commit.max(commit.min(self.end()));
            }
            return;
        }

        if self.refuses_up_to(Offset(self.end().0 + entries.len() as u64), &entries) {
            // The leader starts again from the commit offset once the disk has caught up.
            self.source = None;
            return self.answer_have(from, self.generation);
        }
        let before = self.durable();
        for entry in entries {
            self.add_entry(entry);
        }
        let commit = if mutations::on(Mutation::TailDelivered) { self.end() } else { commit };
        self.commit = self.commit.max(commit.min(self.end()));
        if self.durable() != before {
            self.answer_ack(from);
        }
    }

    fn answer_ack(&mut self, to: NodeId) {
        let fault = self.write_fault();
        // A stalled replica says so at once, so that a new leader need not wait for its sync.
        match self.durable().or((fault == Some(WriteFault::Stalled)).then_some(Offset(0))) {
            Some(last) => self.answer(
                to,
                ReplicaMessage::Ack { leader_epoch: self.accepted_epoch, last, fault, free_key_bytes: None },
            ),
            // The OPEN has made any earlier answer obsolete.
            None => self.answers.retain(|(node, _)| *node != to),
        }
    }

    /// Adds a new entry to the tail.
    fn add_entry(&mut self, entry: Arc<Entry>) {
        if let Some(disk) = &mut self.disk {
            disk.append(&entry);
        }
        self.push_tail(entry);
    }

    fn push_tail(&mut self, entry: Arc<Entry>) {
        self.tail_bytes += entry.bytes();
        self.tail.push_back(entry);
    }

    fn pop_tail(&mut self) -> Option<Arc<Entry>> {
        let entry = self.tail.pop_front()?;
        self.tail_bytes -= entry.bytes();
        Some(entry)
    }

    /// Returns the next change to apply to the committed state. A leader commits only with a lease, and the caller must read
    /// `has_lease` and `now` after handling all messages.
    pub fn poll_commit(&mut self, has_lease: bool, now: Time) -> Option<Committed> {
        if let Some(change) = self.changes.pop_front() {
            return Some(change);
        }
        if self.applied == self.commit
            && let Some(end) = self.durable()
            && let Some(leader) = &mut self.leader
            && (has_lease || mutations::on(Mutation::CommitWithoutLease))
            && !leader.awaits_join()
        {
            self.commit = self.commit.max(leader.commit_offset(end, now).unwrap_or_default());
            if self.applied == self.commit {
                leader.settle_acks(self.applied);
            }
        }
        if self.applied >= self.commit {
            return None;
        }
        let entry = self.pop_tail()?;
        self.applied.0 += 1;
        if let Some(disk) = &mut self.disk {
            disk.last_committed = Some(EntryId::new(self.applied, &entry));
        }
        Some(Committed::Entry(self.applied, entry))
    }

    /// Whether this replica may have messages for `node`.
    #[must_use]
    pub fn concerns(&self, node: NodeId) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.concerns(node))
            || self.answers.iter().any(|(to, _)| *to == node)
    }

    /// If the next message to a node is a snapshot chunk, returns the offset after which the chunk has to start.
    #[must_use]
    pub fn snapshot_needed(&self, to: NodeId) -> Option<Offset> {
        let is_answered = self.answers.iter().any(|(node, answer)| *node == to && !self.delays(answer));
        self.leader
            .as_ref()
            .filter(|_| !is_answered && !self.is_relabel_unsynced())?
            .snapshot_needed(to, self.applied)
    }

    /// Returns the next message to a node. `make_chunk` builds the snapshot chunk that starts after an offset.
    pub fn poll_message(
        &mut self,
        to: NodeId,
        make_chunk: impl FnOnce(Offset) -> SnapshotChunk,
    ) -> Option<ReplicaMessage> {
        if let Some(at) = self.answers.iter().position(|(node, answer)| *node == to && !self.delays(answer)) {
            return Some(self.answers.swap_remove(at).1);
        }
        if self.is_relabel_unsynced() {
            return None;
        }
        let leader = self.leader.as_mut()?;
        leader.poll_message(to, self.generation, self.applied, &self.tail, make_chunk)
    }

    fn invariants(&self) {
        debug_assert!(self.commit >= self.applied && self.commit <= self.end());
        debug_assert_eq!(self.tail_bytes, self.tail.iter().map(|entry| entry.bytes()).sum::<usize>());
    }
}
