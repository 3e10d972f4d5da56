//! [`Proposals`]: the changes of the partition state that a leader has proposed, and that may still be
//! applied to the cluster metadata.
//!
//! The outcome of a proposal is only known once the metadata has a later `partition_epoch`: a time-out or a
//! rejection does not show that an earlier attempt will not be applied. Until then, the leader has to be safe
//! with either result. Commits need the replicas that it would add, and are limited in time if it names a
//! successor.

use crate::hand_over::{Appended, HandOver};
use multibeam_model::class::PartitionId;
use multibeam_model::routes::{PartitionInfo, Proposal, SplitStage};
use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;
use std::time::Duration;
use tracing::debug;

/// A proposal that was not applied after this time is made again.
pub const PROPOSAL_RETRY: Duration = Duration::from_millis(1000);

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Proposals {
    /// When the last unsettled proposal was made.
    proposed_at: Option<Time>,
    /// Replicas that unsettled proposals would add (R2).
    added: Vec<Replica>,
    /// The node that the next proposal names as leader, if it is in sync then.
    successor: Option<NodeId>,
    /// Set from the proposal of a successor until the partition state changes.
    hand_over: Option<HandOver>,
    /// The newest entry, from which a hand-over counts the time in which the leader may still commit.
    last_appended: Option<Appended>,
    record_changed_at: Time,
}

impl Proposals {
    pub(super) const fn new(now: Time) -> Self {
        Self {
            proposed_at: None,
            added: Vec::new(),
            successor: None,
            hand_over: None,
            last_appended: None,
            record_changed_at: now,
        }
    }

    /// Ends all pending proposals, because the partition state has a later `partition_epoch`.
    pub(super) fn handle_new_record(&mut self, now: Time) {
        self.proposed_at = None;
        self.added.clear();
        self.successor = None;
        self.hand_over = None;
        self.record_changed_at = now;
    }

    pub(super) fn handle_appended(&mut self, offset: Offset, now: Time) {
        let appended = Appended { offset, at: now };
        self.last_appended = Some(appended);
        if let Some(hand_over) = &mut self.hand_over {
            hand_over.handle_appended(appended);
        }
    }

    pub(super) const fn record_changed_at(&self) -> Time {
        self.record_changed_at
    }

    pub(super) const fn is_unsettled(&self) -> bool {
        self.proposed_at.is_some()
    }

    /// While a proposal is unsettled: the earliest time for the next one.
    pub(super) fn retry_at(&self) -> Option<Time> {
        self.proposed_at.map(|at| at + PROPOSAL_RETRY)
    }

    /// The replicas that are not in the recorded in-sync set, but may have been added to it.
    pub(super) fn added(&self) -> &[Replica] {
        &self.added
    }

    pub(super) const fn has_successor(&self) -> bool {
        self.successor.is_some()
    }

    /// Sets the node that the next proposal names as leader. Earlier proposals may still be applied.
    pub(super) fn set_successor(&mut self, partition: PartitionId, successor: Option<NodeId>) {
        if let Some(node) = successor
            && successor != self.successor
        {
            debug!(%partition, replica = %node, "chose a successor");
        }
        self.successor = successor;
    }

    pub(super) const fn forget_successor(&mut self) {
        self.successor = None;
    }

    /// Whether an unsettled proposal names a successor.
    pub(super) const fn is_handing_over(&self) -> bool {
        self.hand_over.is_some()
    }

    /// Takes note that all required replicas have everything up to `acked`. Returns false if a successor may
    /// have begun to commit, so that this leader must not.
    pub(super) fn renew_right_to_commit(&mut self, acked: Offset, now: Time) -> bool {
        let Some(hand_over) = &mut self.hand_over else { return true };
        hand_over.handle_acked(acked);
        hand_over.may_commit(now)
    }

    /// Makes a proposal with this in-sync set, which is pending from now on. Returns `None` if none is
    /// needed. It names the successor as leader if that is in sync, and otherwise `own`. If the partition
    /// state is outdated, it is proposed even without a change, because writing it again raises its
    /// `min_in_sync`. `stage` is the one that a parent should have.
    pub(super) fn propose(
        &mut self,
        own: Replica,
        record: &PartitionInfo,
        in_sync: Vec<Replica>,
        stage: SplitStage,
        now: Time,
    ) -> Option<Proposal> {
        // The successor has to be in sync both before and after the proposal.
        let may_lead = |replica: &&Replica| Some(replica.node) == self.successor && in_sync.contains(replica);
        let leader = record.in_sync.iter().find(may_lead).map_or(own.node, |replica| replica.node);
        let changes_replicas = in_sync != record.in_sync || leader != own.node;
        // The leader has only the reports of the replicas in its partition state, and a successor has none.
        let split = if changes_replicas { SplitStage::Copying } else { stage };
        let changes_record = changes_replicas || record.is_outdated || split != record.stage();
        // An earlier proposal that is no longer wanted is superseded by proposing the partition state as it
        // is. Otherwise commits would wait for the replicas that it adds for ever.
        if !changes_record && !self.is_unsettled() {
            return None;
        }
        // The successor may take over at any moment, so from now on this leader commits only for a limited
        // time after each entry that all replicas have acknowledged.
        if leader != own.node {
            self.hand_over.get_or_insert_with(|| HandOver::new(self.last_appended));
        }
        for replica in &in_sync {
            if !record.in_sync.contains(replica) && !self.added.contains(replica) {
                self.added.push(*replica);
            }
        }
        self.proposed_at = Some(now);
        Some(Proposal { if_epoch: record.partition_epoch, leader, in_sync, split })
    }
}
