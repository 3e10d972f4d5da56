//! [`Follower`]: what the leader has sent to one other replica, and what that replica has acknowledged.
//!
//! ```text
//!  Unlinked ─link─► Linked ─ASK─► Asked ─HAVE─► Has ─OPEN─► Open ─ENTRIES─► Open …
//!                     └───────── OPEN, if it is in sync ─────▲
//! ```
//!
//! A replica that lacks committed messages gets SNAPSHOT chunks before the OPEN. Any HAVE leads back to
//! `Has`, because it is also how a replica says that it has refused a message.

use crate::pace::Timing;
use crate::transfer::Transfer;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{ReplicaMessage, SnapshotChunk};
use multibeam_model::routes::PartitionInfo;
use multibeam_model::store::WriteFault;
use multibeam_model::{Replica, Time};
use multibeam_wire::{Generation, Offset};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// A replica that acknowledges nothing for so long is dropped from the in-sync set. Well below the publish
/// deadline.
pub const REPLICA_STALL_MAX: Duration = Duration::from_millis(1500);

/// The log of the leader: it is committed up to `applied`, and `tail` has the entries after that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderLog<'a> {
    pub(crate) generation: Generation,
    pub(crate) applied: Offset,
    pub(crate) tail: &'a VecDeque<Arc<Entry>>,
}

impl LeaderLog<'_> {
    fn end(&self) -> Offset {
        Offset(self.applied.0 + self.tail.len() as u64)
    }
}

/// What a follower reads of the leader to build its next message.
pub(super) struct Sender<'a> {
    pub(super) partition: PartitionId,
    pub(super) record: &'a PartitionInfo,
    pub(super) log: LeaderLog<'a>,
    pub(super) is_on_disk: bool,
    /// False while a restarted leader does not know yet whether its log is complete.
    pub(super) is_validated: bool,
}

/// How far the exchange with a replica has got on the present link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// There is no link.
    Unlinked,
    /// Nothing was sent yet.
    Linked,
    /// The leader is waiting for HAVE.
    Asked,
    /// The replica has everything up to this offset, once the chunks in flight have arrived.
    Has(Offset),
    /// OPEN was sent, and the replica now gets ENTRIES. It was sent the entries up to `sent`, and was told
    /// that those up to `commit_sent` are committed.
    Open { sent: Offset, commit_sent: Offset },
}

/// Another replica, as the leader sees it.
#[derive(Debug)]
pub(super) struct Follower {
    replica: Replica,
    phase: Phase,
    /// The replica has acknowledged everything up to here in this `leader_epoch` (R5).
    acked: Option<Offset>,
    /// Since when the replica has been behind without making progress.
    behind_since: Option<Time>,
    /// The fault that it has reported last. This lets an idle partition drop it before a publish is delayed.
    fault: Option<WriteFault>,
    transfer: Transfer,
    pub(super) timing: Timing,
}

impl Follower {
    pub(super) fn new(replica: Replica, is_linked: bool, now: Time) -> Self {
        Self {
            replica,
            phase: if is_linked { Phase::Linked } else { Phase::Unlinked },
            acked: None,
            // Nothing is committed until it has acknowledged the OPEN, so it can stall even if the log is
            // idle.
            behind_since: Some(now),
            fault: None,
            transfer: Transfer::default(),
            timing: Timing::default(),
        }
    }

    pub(super) const fn replica(&self) -> Replica {
        self.replica
    }

    /// `None` until the replica has acknowledged an OPEN of this leader.
    pub(super) const fn acked(&self) -> Option<Offset> {
        self.acked
    }

    pub(super) const fn fault(&self) -> Option<WriteFault> {
        self.fault
    }

    pub(super) const fn transfer(&self) -> &Transfer {
        &self.transfer
    }

    pub(super) fn is_linked(&self) -> bool {
        self.phase != Phase::Unlinked
    }

    /// Whether the replica was sent the leader's tail on the present link, and gets all new entries.
    pub(super) const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// When the replica will count as stalled unless it makes progress; `None` if it has everything.
    pub(super) fn stalls_at(&self) -> Option<Time> {
        self.behind_since.map(|since| since + REPLICA_STALL_MAX)
    }

    /// Whether the replica has made no progress for too long, or has said that its disk makes none.
    pub(super) fn is_stalled(&self, now: Time) -> bool {
        self.fault == Some(WriteFault::Stalled) || self.stalls_at().is_some_and(|at| now >= at)
    }

    pub(super) fn handle_connected(&mut self) {
        self.phase = Phase::Linked;
        self.transfer = Transfer::default();
    }

    /// Forgets what was sent, because it may be lost. The acknowledgement stays: the same process still has
    /// those entries.
    pub(super) fn handle_disconnected(&mut self) {
        self.phase = Phase::Unlinked;
        self.transfer = Transfer::default();
    }

    /// Starts the time in which the replica has to make progress, unless it is running already.
    pub(super) fn handle_appended(&mut self, now: Time) {
        self.behind_since.get_or_insert(now);
    }

    pub(super) fn set_fault(&mut self, partition: PartitionId, fault: Option<WriteFault>) {
        if fault != self.fault {
            debug!(%partition, replica = %self.replica.node, ?fault, "write fault of a replica changed");
            self.fault = fault;
        }
    }

    /// Records that the replica has everything up to `last`. The leader's log ends at `end`.
    pub(super) fn handle_ack(&mut self, partition: PartitionId, last: Offset, end: Offset, now: Time) {
        if self.acked.is_none() {
            let replica = self.replica.node;
            debug!(%partition, %replica, acked = last.0, end = end.0, "first acknowledgement of a replica");
        }
        // An ACK is repeated when the fault changes, and a stalled replica may state offset 0. Neither is
        // progress.
        if self.acked.is_none_or(|acked| acked < last) {
            self.acked = Some(last);
            self.behind_since = Some(now);
        }
        if last == end {
            self.behind_since = None;
        }
    }

    pub(super) const fn forget_ack(&mut self) {
        self.acked = None;
    }

    /// Continues after the commit offset of the replica, whatever has been sent beyond it.
    pub(super) fn handle_have(&mut self, commit: Offset) {
        self.phase = Phase::Has(commit);
        self.transfer.forget_chunks_in_flight();
    }

    /// While the replica copies a snapshot: the end of the chunks that it has or that are on their way.
    pub(super) const fn snapshot_sent(&self) -> Option<Offset> {
        if let Phase::Has(sent) = self.phase { Some(sent) } else { None }
    }

    /// Records that the replica has synced the snapshot up to `to`. The leader has committed up to `applied`.
    /// If the replica does not gain on the leader, the transfer may lift its rate limit or slow the
    /// publishers down.
    pub(super) fn handle_copied(&mut self, partition: PartitionId, to: Offset, applied: Offset, now: Time) {
        let mode_before = self.transfer.mode();
        self.transfer.handle_copied(to, applied, now);
        if self.transfer.mode() != mode_before {
            debug!(
                %partition,
                replica = %self.replica.node,
                copied = to.0,
                commit = applied.0,
                mode = ?self.transfer.mode(),
                "changed the mode of a snapshot transfer"
            );
        }
    }

    /// The offset after which a snapshot chunk would begin, if the replica needed one.
    pub(super) const fn next_chunk_start(&self) -> Option<Offset> {
        match self.phase {
            Phase::Has(offset) | Phase::Open { commit_sent: offset, .. } => Some(offset),
            Phase::Unlinked | Phase::Linked | Phase::Asked => None,
        }
    }

    /// If [`Follower::poll_message`] of a validated leader would send a chunk, the offset after which it
    /// begins.
    pub(super) fn snapshot_needed(&self, applied: Offset) -> Option<Offset> {
        match self.phase {
            Phase::Has(offset) if offset < applied && self.transfer.may_send_chunk() => Some(offset),
            Phase::Open { sent, commit_sent } if sent < applied => Some(commit_sent),
            Phase::Unlinked | Phase::Linked | Phase::Asked | Phase::Has(_) | Phase::Open { .. } => None,
        }
    }

    /// Returns the next message to the replica, which counts as sent. `make_chunk` builds the snapshot chunk
    /// that begins after the given offset. Returns `None` if there is no link, if the replica has been sent
    /// everything, or if the leader has to wait for an answer or for its validation.
    pub(super) fn poll_message(
        &mut self,
        sender: &Sender<'_>,
        make_chunk: impl FnOnce(Offset) -> SnapshotChunk,
    ) -> Option<ReplicaMessage> {
        let applied = sender.log.applied;
        match self.phase {
            Phase::Unlinked | Phase::Asked => None,
            // Replicas of the in-sync set have everything that is committed, so they get the tail at once.
            Phase::Linked if sender.is_validated && sender.record.in_sync.contains(&self.replica) => {
                Some(self.send_open(sender))
            }
            Phase::Linked => Some(self.send_ask(sender)),
            // The log of an unvalidated leader may lack messages, which its OPEN would erase here too (D8).
            Phase::Has(_) if !sender.is_validated => None,
            // The replica lacks committed messages. The next chunk waits while too many bytes of earlier ones
            // are not synced there.
            Phase::Has(offset) if offset < applied => {
                self.transfer.may_send_chunk().then(|| self.send_chunk(sender, make_chunk(offset)))
            }
            // All committed messages are sent. The tail follows once the replica has synced enough of them.
            Phase::Has(_) => self.transfer.may_send_tail().then(|| self.send_open(sender)),
            // The replica is not required, and the entries that it needs next have been committed and have
            // left the tail. A chunk has to begin at the replica's commit offset, not at the end of its log.
            Phase::Open { sent, commit_sent } if sent < applied => {
                Some(self.send_chunk(sender, make_chunk(commit_sent)))
            }
            // There are new entries, or only a new commit offset, which goes in an ENTRIES without any.
            Phase::Open { sent, commit_sent } if sent < sender.log.end() || commit_sent < applied => {
                Some(self.send_entries(sender.log, sent))
            }
            Phase::Open { .. } => None,
        }
    }

    /// Builds an ASK, after which the leader sends nothing until the replica's HAVE says how far its log
    /// goes.
    fn send_ask(&mut self, sender: &Sender<'_>) -> ReplicaMessage {
        debug!(partition = %sender.partition, replica = %self.replica.node, "asking a replica");
        self.phase = Phase::Asked;
        ReplicaMessage::Ask {
            generation: sender.log.generation,
            leader_epoch: sender.record.leader_epoch,
            ancestors: sender.record.ancestors.clone(),
        }
    }

    /// Builds a SNAPSHOT. A replica on disk gets further chunks without waiting, whereas one in memory has to
    /// answer each with HAVE.
    fn send_chunk(&mut self, sender: &Sender<'_>, chunk: SnapshotChunk) -> ReplicaMessage {
        debug!(
            partition = %sender.partition,
            replica = %self.replica.node,
            from = chunk.from.0,
            to = chunk.to.0,
            commit = sender.log.applied.0,
            "sending a chunk"
        );
        if sender.is_on_disk {
            // With only one chunk for each sync, the replica might never gain on the leader.
            self.phase = Phase::Has(chunk.to);
            self.transfer.handle_sent(chunk.to, chunk.bytes());
        } else {
            self.phase = Phase::Asked;
        }
        let generation = sender.log.generation;
        ReplicaMessage::Snapshot { generation, leader_epoch: sender.record.leader_epoch, chunk }
    }

    /// The whole tail goes into one message. If the replica first cut its own tail and got the entries later,
    /// it would meanwhile lack some that it has acknowledged to an earlier leader.
    fn send_open(&mut self, sender: &Sender<'_>) -> ReplicaMessage {
        let log = sender.log;
        debug!(
            partition = %sender.partition,
            replica = %self.replica.node,
            commit = log.applied.0,
            end = log.end().0,
            "sending the tail"
        );
        self.phase = Phase::Open { sent: log.end(), commit_sent: log.applied };
        self.transfer = Transfer::default();
        ReplicaMessage::Open {
            generation: log.generation,
            leader_epoch: sender.record.leader_epoch,
            commit: log.applied,
            entries: log.tail.iter().cloned().collect(),
        }
    }

    /// Sends the entries after `sent`, which must still be in the tail, and the commit offset.
    fn send_entries(&mut self, log: LeaderLog<'_>, sent: Offset) -> ReplicaMessage {
        self.phase = Phase::Open { sent: log.end(), commit_sent: log.applied };
        let already_sent = usize::try_from(sent.0 - log.applied.0).unwrap_or(usize::MAX);
        let entries = log.tail.iter().skip(already_sent).cloned().collect();
        ReplicaMessage::Entries { commit: log.applied, entries }
    }
}
