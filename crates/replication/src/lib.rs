//! Replication of one partition: the state machine of a replica, which may be the leader.
//!
//! **May use** `model`. **Begin with** [`Replication`]. It does no I/O.
//!
//! **Owns** the tail, the entries that are not committed yet, and decides when to commit them. The committed
//! state (topic logs and deduplication) belongs to the home shard, which applies what
//! [`Replication::poll_commit`] returns.
//!
//! ```text
//!           leader                                          other replicas
//!  append ──► tail ─────────── OPEN, ENTRIES ─────────────► tail
//!               │ lowest ACK of the required replicas  ◄──── ACK
//!               ▼                                            │ commit offset of the leader
//!  poll_commit: topic logs                                   ▼ poll_commit: topic logs
//! ```
//!
//! The partition state in the cluster metadata names the leader and the in-sync replicas. The leader epoch
//! identifies one period of leadership. The generation identifies the history of the partition, and grows
//! when that history is lost.
//!
//! | module | what it does |
//! | --- | --- |
//! | `following` | handles the messages of a leader |
//! | `answers` | keeps the answers to those until they are sent |
//! | `leading` | appends, commits and handles answers, if this replica leads |
//! | `leader` | the state that only a leader has, and when a replica joins or leaves the in-sync set |
//! | `pace` | decides whether a replica is too slow to stay in that set |
//! | `on_disk`, `durability` | writes, restarts and deletes a replica on disk |
//! | `relabel` | continues a log in a new generation |
//! | `split` | reports how far a parent is copied, and fills a child, in a change of the classes |
//!
//! # Contract
//!
//! The home shard reports what happens (`update`, `connected`, `disconnected`, `handle`, `append`) and then
//! drains [`Replication::poll_commit`], and [`Replication::poll_message`] for each connected node while there
//! is space for its messages. The rules, and the history that breaks each one if it is missing, are in
//! `docs/internals/replication.md`.
//!
//! After a start, a replica on disk has to validate its log, because its disk may have gone back to an
//! earlier state while the node was down. See `on_disk`.

#![forbid(unsafe_code)]

mod answers;
mod durability;
mod following;
mod hand_over;
mod leader;
mod leading;
mod on_disk;
mod pace;
mod relabel;
mod split;
mod transfer;
mod validation;

pub use leader::{HAND_OVER_AFTER, PROPOSAL_RETRY, REPLICA_STALL_MAX, TAIL_BYTES_MAX, Writability};
pub use leading::PublishStop;
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{EntryId, ReplicaMessage, SnapshotChunk};
use multibeam_model::routes::PartitionInfo;
pub use pace::{PROBATION_MAX, STEP as PROBE_STEP, SlowReplicas};
pub use split::CopyPace;

use answers::Answers;
use durability::Durability;
use leader::{Ack, Leader, LeaderLog};
use multibeam_model::class::PartitionId;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::store::Change;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Position};
use on_disk::LogEnd;
use std::collections::VecDeque;
use std::sync::Arc;
use tracing::debug;

/// A change of the committed state, for the home shard to apply. One is returned for each message, so the
/// large chunks are boxed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Committed {
    /// A new generation begins: discard all messages, sequence numbers and log start offsets.
    Reset(Generation),
    /// The replica continues with the state that its node's store has: a generation, and all of its snapshot
    /// but the messages.
    Restored(Generation, Box<SnapshotChunk>),
    /// A new generation begins that keeps the messages up to this position (D19).
    Relabelled(Position),
    /// Committed state that this replica has missed.
    Snapshot(Box<SnapshotChunk>),
    /// The next entry of the log.
    Entry(Offset, Arc<Entry>),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Replication {
    /// Only for the debug log.
    partition: PartitionId,
    own: Replica,
    generation: Generation,
    /// Highest `leader_epoch` accepted from any leader. It is kept when a new generation begins.
    accepted_epoch: u64,
    /// Everything up to here is committed, and has left the tail.
    applied: Offset,
    /// The leader's commit offset, limited to the end of this replica's tail. It is ahead of `applied` until
    /// [`Replication::poll_commit`] has returned the entries between them.
    commit: Offset,
    /// Entries after `applied`.
    tail: VecDeque<Arc<Entry>>,
    tail_bytes: usize,
    /// Resets, changes of the generation and snapshot chunks, which the home shard has to apply before
    /// further entries.
    changes: VecDeque<Committed>,
    /// The leader that may send ENTRIES, because its OPEN was applied on the current link.
    source: Option<NodeId>,
    answers: Answers,
    /// The processes that this node has a link to.
    connected: Vec<Replica>,
    /// Set while this replica leads.
    leader: Option<Leader>,
    /// Set for a replica on disk.
    disk: Option<Box<Durability>>,
    /// Set while the partition gives topics away in a pending change of the classes.
    parent: Option<Box<split::Parent>>,
    /// How far other replicas have copied this parent. There is at most one for each node.
    reports: Vec<split::Report>,
}

impl Replication {
    /// An empty replica in the process `own`.
    #[must_use]
    pub fn new(own: Replica) -> Self {
        Self {
            partition: PartitionId::default(),
            own,
            generation: Generation(0),
            accepted_epoch: 0,
            applied: Offset(0),
            commit: Offset(0),
            tail: VecDeque::new(),
            tail_bytes: 0,
            changes: VecDeque::new(),
            source: None,
            answers: Answers::default(),
            connected: Vec::new(),
            leader: None,
            disk: None,
            parent: None,
            reports: Vec::new(),
        }
    }

    /// Sets the partition that the debug log names. No decision depends on it.
    pub const fn set_partition(&mut self, partition: PartitionId) {
        self.partition = partition;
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
        // `applied` moves as soon as a change is queued, so it is too high until that change is polled.
        match self.changes.front() {
            Some(Committed::Reset(_) | Committed::Restored(..) | Committed::Relabelled(_)) => Offset(0),
            Some(Committed::Snapshot(chunk)) => chunk.from,
            Some(Committed::Entry(..)) | None => self.applied,
        }
    }

    /// Whether [`Replication::poll_commit`] has a reset or a snapshot to return.
    pub fn has_unpolled_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Whether this replica leads or gets the entries of a leader, and all snapshot chunks before those have
    /// been polled.
    pub fn has_caught_up(&self) -> bool {
        (self.leader.is_some() || self.source.is_some()) && !self.has_unpolled_changes()
    }

    /// Entries that are not committed yet.
    pub fn tail(&self) -> impl DoubleEndedIterator<Item = &Arc<Entry>> {
        self.tail.iter()
    }

    /// The size of the entries that are not committed yet.
    pub const fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// Offset of the last entry.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.applied.0 + self.tail.len() as u64)
    }

    /// Applies the present partition state. This replica may begin or cease to lead.
    pub fn update(&mut self, info: PartitionInfo, now: Time) {
        if let Some(disk) = &mut self.disk {
            disk.has_deferred_record = false;
        }
        self.update_parent(&info);
        // These two only concern a replica on disk. The first notes whether it should ask the leader to
        // delete its log. The second validates its log if the previous process of this node has closed it in
        // order.
        self.update_leave(&info, now);
        self.trust_orderly_close(info.predecessor);
        // The partition state names a node as leader, but only the process in the in-sync set has the log.
        let is_named = info.leader == Some(self.own.node) && info.in_sync.contains(&self.own);
        if !is_named {
            self.stop_leading("the record does not name this replica");
            return;
        }
        // The messages of a later leader can arrive before its partition state. If this replica led
        // meanwhile, it would erase the entries of that leader (R6).
        if info.generation < self.generation || info.leader_epoch < self.accepted_epoch {
            debug!(
                partition = %self.partition,
                leader_epoch = info.leader_epoch,
                accepted_epoch = self.accepted_epoch,
                "ignoring an outdated record that names this replica as leader"
            );
            self.stop_leading("the record is outdated");
            return;
        }
        if self.must_sync_before_relabel(&info) {
            return self.defer_record(&info);
        }
        if self.leader_epoch() != Some(info.leader_epoch) {
            self.become_leader(&info, now);
        }
        let end = self.end();
        let fault = self.write_fault();
        let leader = self.leader.as_mut().expect("this replica has led before, or has just become leader");
        leader.set_own_fault(fault);
        leader.update(info, &self.connected, end, now);
        // Once a new leader knows that its log is complete, this queues a write that gives its tail the new
        // epoch.
        self.open_own_tail_if_validated();
    }

    /// Begins a leader epoch. The tail stays uncommitted: an earlier leader may have sent it to this replica
    /// only, so the others have to acknowledge it again (R5).
    fn become_leader(&mut self, info: &PartitionInfo, now: Time) {
        let is_chunk = |change: &Committed| matches!(change, Committed::Snapshot(_));
        debug_assert!(
            self.is_on_disk() || !self.changes.iter().any(is_chunk),
            "a replica that misses state can't lead"
        );
        self.accepted_epoch = info.leader_epoch;
        self.source = None;
        // An acknowledgement that is sent after `now` would let the former leader commit for too long, see
        // `HandOver`.
        self.answers.clear();
        // The controller has begun a new generation with the log of this replica, which is committed up to
        // `kept` (D19).
        if info.keeps_log
            && let Some(kept) = info.ancestors.parent()
        {
            self.relabel_as_leader(info.generation, kept, info.kept_tail_epoch);
        }
        self.discard_if_new_generation(info.generation);
        if mutations::on(Mutation::InheritedTailCommitted) {
            self.commit = self.end();
        }
        debug!(
            partition = %self.partition,
            generation = self.generation.0,
            leader_epoch = info.leader_epoch,
            commit = self.commit.0,
            end = self.end().0,
            is_validated = self.is_validated(),
            "became leader"
        );
        self.leader =
            Some(Leader::new(self.partition, self.own, self.is_on_disk(), self.is_validated(), now));
    }

    /// Drops the state of a leader, if this replica leads. Its tail stays until another leader replaces it.
    fn stop_leading(&mut self, reason: &'static str) {
        if let Some(leader_epoch) = self.leader_epoch() {
            debug!(
                partition = %self.partition,
                leader_epoch,
                commit = self.commit.0,
                end = self.end().0,
                reason,
                "stopped leading"
            );
            self.leader = None;
        }
    }

    /// Begins `generation` with an empty log, unless this replica has reached it already. A new generation
    /// uses the same offsets for other messages, so the two logs must not be mixed.
    fn discard_if_new_generation(&mut self, generation: Generation) {
        if generation > self.generation {
            self.generation = generation;
            self.discard_log("a new generation begins");
        }
    }

    /// Discards all messages, and lets the store and the home shard do the same.
    fn discard_log(&mut self, reason: &'static str) {
        let generation = self.generation;
        debug!(
            partition = %self.partition,
            generation = generation.0,
            discarded_to = self.end().0,
            reason,
            "beginning with an empty log"
        );
        self.queue_for_store(Change::Reset(generation));
        self.forget_copy();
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
        self.repeat_report(peer.node);
        if let Some(leader) = &mut self.leader {
            leader.handle_connected(peer);
        }
    }

    /// Handles the end of the link to a node. The caller must not pass on its unread messages any more.
    pub fn disconnected(&mut self, node: NodeId) {
        self.connected.retain(|peer| peer.node != node);
        self.answers.discard_for(node);
        // ENTRIES have no offsets, and some may be lost with the link. The leader has to begin with an OPEN.
        if self.source == Some(node) {
            debug!(partition = %self.partition, leader = %node, "lost the link to the leader");
            self.source = None;
        }
        if let Some(leader) = &mut self.leader {
            leader.handle_disconnected(node);
        }
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.connected.iter().any(|peer| peer.node == node)
    }

    /// Handles a message that arrived on the present link to `from`. The caller has to drain
    /// [`Replication::poll_commit`] before each message, because a snapshot chunk builds on those commits.
    /// Answers are queued for [`Replication::poll_message`]. Stale messages are ignored, and an outdated
    /// leader is told of the later epoch.
    pub fn handle(&mut self, from: Replica, message: ReplicaMessage, now: Time) {
        match message {
            ReplicaMessage::Ask { generation, leader_epoch, .. }
            | ReplicaMessage::Snapshot { generation, leader_epoch, .. }
            | ReplicaMessage::Open { generation, leader_epoch, .. }
                if self.is_leader_outdated(generation, leader_epoch) =>
            {
                self.refuse_leader(from.node, generation, leader_epoch);
            }
            ReplicaMessage::Ask { generation, leader_epoch, ancestors } => {
                self.handle_ask(from.node, generation, leader_epoch, &ancestors);
            }
            ReplicaMessage::Snapshot { generation, leader_epoch, chunk } => {
                self.handle_snapshot(from.node, generation, leader_epoch, chunk);
            }
            ReplicaMessage::Open { generation, leader_epoch, commit, entries } => {
                self.handle_open(from.node, generation, leader_epoch, commit, entries);
            }
            ReplicaMessage::Entries { commit, entries } => self.handle_entries(from.node, commit, entries),
            ReplicaMessage::Drop { leader_epoch } => self.handle_drop(from.node, leader_epoch),
            ReplicaMessage::Have { generation, commit, tail_epoch, end } => {
                self.handle_have(from, commit, LogEnd { generation, tail_epoch, end }, now);
            }
            ReplicaMessage::Copied { to, fault } => self.handle_copied(from, to, fault, now),
            ReplicaMessage::Ack { leader_epoch, last, fault, .. } => {
                self.handle_ack(from, Ack { leader_epoch, last, fault }, now);
            }
            ReplicaMessage::Refused { accepted_epoch } => self.handle_refused(from.node, accepted_epoch),
            ReplicaMessage::Leave { partition_epoch } => self.handle_leave(from.node, partition_epoch),
            ReplicaMessage::Divided { partition_epoch, to } => self.handle_divided(from, partition_epoch, to),
        }
        self.invariants();
    }

    /// Adds a new entry to the tail, and queues it for the store.
    #[inline(always)]
    fn add_entry(&mut self, entry: Arc<Entry>) {
        if let Some(disk) = &mut self.disk {
            disk.queue_entry(&entry);
        }
        self.push_tail(entry);
    }

    /// Adds an entry to the tail in memory only.
    #[inline]
    fn push_tail(&mut self, entry: Arc<Entry>) {
        self.tail_bytes += entry.bytes();
        self.tail.push_back(entry);
    }

    /// Removes the first entry of the tail, and moves `applied` past it.
    fn pop_tail(&mut self) -> Option<Arc<Entry>> {
        let entry = self.tail.pop_front()?;
        self.tail_bytes -= entry.bytes();
        self.applied.0 += 1;
        Some(entry)
    }

    /// Returns the next change to apply to the committed state.
    ///
    /// A leader decides here what is committed. The caller must read `has_lease` and `now` after handling all
    /// messages, so that the lease was still valid when the acknowledgements had arrived.
    pub fn poll_commit(&mut self, has_lease: bool, now: Time) -> Option<Committed> {
        if let Some(change) = self.changes.pop_front() {
            return Some(change);
        }
        // Without a lease, the cluster may have given up on this leader and begun a new generation (R7).
        // Entries that were committed earlier need no lease.
        if self.applied == self.commit && has_lease {
            // This does nothing unless this replica leads. It also lets the committed publishes be
            // acknowledged, if the in-sync set has `min_in_sync` members.
            self.advance_commit_as_leader(now);
        }
        if self.applied >= self.commit {
            return None;
        }
        let entry = self.pop_tail().expect("the commit offset is within the tail");
        if let Some(disk) = &mut self.disk {
            // Snapshots and requests for a repair name this entry, so that another replica can tell whether
            // its tail has the same messages (D16).
            disk.last_committed = Some(EntryId::new(self.applied, &entry));
        }
        Some(Committed::Entry(self.applied, entry))
    }

    /// Whether this replica may have messages for `node`.
    #[must_use]
    pub fn concerns(&self, node: NodeId) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.has_follower_on(node))
            || self.answers.has_any(node)
            || self.due_report(node).is_some()
    }

    /// If the next message to a node is a snapshot chunk, returns the offset after which the chunk has to
    /// start. The caller can then prepare the chunk for [`Replication::poll_message`].
    #[must_use]
    pub fn snapshot_needed(&self, to: NodeId) -> Option<Offset> {
        let leader = self.leader.as_ref()?;
        // In these cases, `poll_message` does not get as far as the messages of the leader.
        if self.answers.has_sendable(to, self.may_send_have()) || self.is_relabel_unsynced() {
            return None;
        }
        leader.snapshot_needed(to, self.applied)
    }

    /// Returns the next message to a node, which counts as sent. `make_chunk` builds the snapshot chunk that
    /// starts after an offset. It is only called if the message is such a chunk. Answers of this replica come
    /// before the log of a leader. Returns `None` if nothing can be sent now.
    pub fn poll_message(
        &mut self,
        to: NodeId,
        make_chunk: impl FnOnce(Offset) -> SnapshotChunk,
    ) -> Option<ReplicaMessage> {
        if let Some(answer) = self.answers.take_sendable(to, self.may_send_have()) {
            return Some(answer);
        }
        if let Some(report) = self.take_report(to) {
            return Some(report);
        }
        // Once another replica has joined, the partition state no longer allows the log to continue in the
        // new generation. After a crash, this replica could then not repeat it, and would discard its log
        // (D19).
        if self.is_relabel_unsynced() {
            return None;
        }
        let log = LeaderLog { generation: self.generation, applied: self.applied, tail: &self.tail };
        self.leader.as_mut()?.poll_message(to, log, make_chunk)
    }

    fn invariants(&self) {
        debug_assert!(self.applied <= self.commit, "{:?} is applied, but not committed", self.applied);
        debug_assert!(self.commit <= self.end(), "{:?} is committed, but not in the log", self.commit);
        debug_assert_eq!(self.tail_bytes, self.tail.iter().map(|entry| entry.bytes()).sum::<usize>());
    }
}
