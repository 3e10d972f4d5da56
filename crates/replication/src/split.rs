//! The part of [`Replication`] that only matters during a change of the classes.
//!
//! Each in-sync replica of a parent copies its committed state to the children on its own node, and tells the
//! leader with DIVIDED how far those are complete. The leader needs these reports for its seal, see
//! `leader::seal`. A child has no partition state until the switch, and gets its log from its home shard
//! alone.

use crate::Replication;
use crate::leader::has_almost_caught_up;
use crate::transfer::Transfer;
use multibeam_model::replica_message::{ReplicaMessage, SnapshotChunk};
use multibeam_model::routes::{PartitionInfo, SplitInfo};
use multibeam_model::store::Change;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset};

/// How fast the home shard should copy a parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPace {
    /// The rate limit applies.
    Limited,
    /// The copy has not gained on the publishers, so the rate limit is lifted.
    Unlimited,
    /// Publishes are paused until the copy is complete.
    Awaited,
}

/// What a replica knows while its partition state makes it a parent.
#[derive(Debug)]
pub(crate) struct Parent {
    split: SplitInfo,
    generation: Generation,
    partition_epoch: u64,
    leader: Option<NodeId>,
    in_sync: Vec<Replica>,
    /// The children on this node are complete up to here, and synced if they are on disk.
    copied: Option<Offset>,
    /// Whether the leader may not know `copied` for this partition state.
    is_report_due: bool,
    pace: Transfer,
}

/// The last DIVIDED of a node. It is kept even if this replica knows neither the plan nor that it leads,
/// because the sender may have got the partition state first, and does not repeat itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    from: Replica,
    partition_epoch: u64,
    to: Offset,
}

impl Replication {
    /// Follows the partition state into and out of a plan.
    pub(crate) fn update_parent(&mut self, record: &PartitionInfo) {
        self.reports.retain(|report| report.partition_epoch >= record.partition_epoch);
        let before = self.parent.take();
        let Some(split) = record.split else { return };
        let mut parent = Box::new(Parent {
            split,
            generation: record.generation,
            partition_epoch: record.partition_epoch,
            leader: record.leader,
            in_sync: record.in_sync.clone(),
            copied: None,
            is_report_due: true,
            pace: Transfer::default(),
        });
        // Another plan has other children, and another generation has other messages.
        if let Some(before) = before
            && before.split.plan == split.plan
            && before.generation == record.generation
        {
            parent.copied = before.copied;
            parent.is_report_due = before.is_report_due || before.partition_epoch != record.partition_epoch;
            parent.pace = before.pace;
        }
        self.parent = Some(parent);
    }

    /// Whether the partition gives topics away in a pending change of the classes.
    #[inline]
    pub const fn is_parent(&self) -> bool {
        self.parent.is_some()
    }

    /// Whether the home shard may copy the committed state of this parent now.
    ///
    /// A process outside of the in-sync set must not touch the children, because a seal may count on those
    /// that an earlier process of this node has left on the disk. A log that is not validated may yet be
    /// discarded.
    #[must_use]
    pub fn may_copy(&self) -> bool {
        self.parent.as_ref().is_some_and(|parent| {
            parent.in_sync.contains(&self.own)
                && parent.generation == self.generation
                && self.is_validated()
                && !self.has_unpolled_changes()
        })
    }

    /// See [`Replication::set_copied`].
    #[must_use]
    pub fn copied(&self) -> Option<Offset> {
        self.parent.as_ref()?.copied
    }

    /// Records up to where all children on this node are complete, and synced if they are on disk. It is
    /// `None` until they have begun the present generation.
    ///
    /// # Panics
    /// If this replica is no parent. The caller checks [`Replication::may_copy`] first.
    pub fn set_copied(&mut self, copied: Option<Offset>, now: Time) {
        debug_assert!(copied <= Some(self.applied), "only committed state is copied");
        let parent = self.parent.as_mut().expect("only a parent is copied");
        parent.copied = copied;
        parent.is_report_due = true;
        match copied {
            Some(to) if !has_almost_caught_up(to, self.applied) => {
                parent.pace.handle_copied(to, self.applied, now);
            }
            Some(_) | None => parent.pace = Transfer::default(),
        }
    }

    /// The children are those of a log that has been discarded.
    pub(crate) fn forget_copy(&mut self) {
        if let Some(parent) = &mut self.parent {
            parent.copied = None;
        }
    }

    pub fn copy_pace(&self) -> CopyPace {
        match &self.parent {
            Some(parent) if parent.split.is_switch_near => CopyPace::Awaited,
            Some(parent) if parent.pace.is_urgent() => CopyPace::Unlimited,
            Some(_) | None => CopyPace::Limited,
        }
    }

    /// The last report may have been lost with an earlier link to a node.
    pub(crate) fn repeat_report(&mut self, to: NodeId) {
        if let Some(parent) = &mut self.parent {
            parent.is_report_due |= parent.leader == Some(to);
        }
    }

    /// The DIVIDED that this replica owes to a node, if any.
    #[inline]
    pub(crate) fn due_report(&self, to: NodeId) -> Option<ReplicaMessage> {
        let parent =
            self.parent.as_ref().filter(|parent| parent.is_report_due && parent.leader == Some(to))?;
        let copied = parent.copied.filter(|_| parent.in_sync.contains(&self.own))?;
        Some(ReplicaMessage::Divided { partition_epoch: parent.partition_epoch, to: copied })
    }

    /// As [`Replication::due_report`], but the message counts as sent.
    #[inline]
    pub(crate) fn take_report(&mut self, to: NodeId) -> Option<ReplicaMessage> {
        let report = self.due_report(to)?;
        self.parent.as_mut()?.is_report_due = false;
        Some(report)
    }

    /// Handles DIVIDED, which replaces the last one of its node.
    pub(crate) fn handle_divided(&mut self, from: Replica, partition_epoch: u64, to: Offset) {
        self.reports.retain(|report| report.from.node != from.node);
        self.reports.push(Report { from, partition_epoch, to });
    }

    /// The offset up to which the children are complete on all in-sync replicas. `None` until each of these
    /// processes has said so for the present partition state, because any other partition state may belong to
    /// another plan.
    #[inline]
    pub(crate) fn copied_by_all(&self) -> Option<Offset> {
        let parent = self.parent.as_ref()?;
        let mut lowest = parent.copied?;
        for replica in parent.in_sync.iter().filter(|replica| **replica != self.own) {
            let is_current = |report: &&Report| {
                report.from == *replica && report.partition_epoch == parent.partition_epoch
            };
            lowest = lowest.min(self.reports.iter().find(is_current)?.to);
        }
        Some(lowest)
    }

    /// Lets a pending child begin the generation of its parent with an empty log.
    pub fn begin_as_child(&mut self, generation: Generation) {
        self.generation = generation;
        self.discard_log("a child is copied from the beginning");
        // This process writes the whole log, so the disk cannot have gone back. As a validated replica, it
        // can lead at the switch without first comparing its log with the others (D8).
        self.queue_for_store(Change::Open { epoch: 0, after: Offset(0), entries: Vec::new() });
    }

    /// Adds the next chunk of its parent's state to a pending child.
    pub fn add_piece(&mut self, chunk: SnapshotChunk) {
        assert_eq!(chunk.from, self.applied, "a child gets every chunk of its parent, in order");
        self.store_chunk(chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SlowReplicas;
    use multibeam_model::class::{ClassId, PlanId};
    use multibeam_model::entry::Clock;
    use multibeam_model::routes::SplitStage;
    use multibeam_wire::link::Incarnation;

    const NOW: Time = Time(1_000_000);
    const LEADER: Replica = Replica { node: NodeId(1), incarnation: Incarnation(1) };
    const FOLLOWER: Replica = Replica { node: NodeId(2), incarnation: Incarnation(1) };

    fn record(partition_epoch: u64, plan: u16) -> PartitionInfo {
        let split =
            SplitInfo { plan: PlanId(ClassId(plan)), stage: SplitStage::Copying, is_switch_near: false };
        PartitionInfo { partition_epoch, split: Some(split), ..PartitionInfo::of_two([LEADER, FOLLOWER]) }
    }

    fn next_message(replica: &mut Replication, to: Replica) -> Option<ReplicaMessage> {
        replica.poll_message(to.node, |_| unreachable!("both replicas are in sync"))
    }

    #[test]
    fn report_is_repeated_for_each_record_and_link_of_its_plan() {
        let mut follower = Replication::new(FOLLOWER);
        let report = |partition_epoch| Some(ReplicaMessage::Divided { partition_epoch, to: Offset(0) });
        follower.update(record(1, 7), NOW);
        follower.set_copied(Some(Offset(0)), NOW);
        assert_eq!([(); 2].map(|()| next_message(&mut follower, LEADER)), [report(1), None]);
        follower.update(record(2, 7), NOW);
        assert_eq!(next_message(&mut follower, LEADER), report(2));
        follower.connected(LEADER);
        assert_eq!(next_message(&mut follower, LEADER), report(2));
        follower.update(record(4, 8), NOW);
        assert_eq!(next_message(&mut follower, LEADER), None, "the next plan has other children");
    }

    #[test]
    fn report_counts_only_for_its_record_and_process_even_if_it_comes_first() {
        let is_near = |from, partition_epoch| {
            let mut leader = Replication::new(LEADER);
            leader.handle(from, ReplicaMessage::Divided { partition_epoch, to: Offset(0) }, NOW);
            leader.update(record(2, 7), NOW);
            leader.set_copied(Some(Offset(0)), NOW);
            let proposal = leader.poll_proposal(true, &mut SlowReplicas::default(), NOW);
            proposal.is_some_and(|proposal| proposal.split == SplitStage::Near)
        };
        assert!(is_near(FOLLOWER, 2));
        assert!(!is_near(FOLLOWER, 1));
        assert!(!is_near(FOLLOWER, 3));
        assert!(!is_near(Replica { incarnation: Incarnation(2), ..FOLLOWER }, 2));
    }

    #[test]
    fn child_on_disk_leads_at_the_switch_without_comparing_logs() {
        let mut child = Replication::new(LEADER);
        child.put_on_disk(None, Clock { now: NOW, wall_ms: 0 });
        child.connected(FOLLOWER);
        child.begin_as_child(Generation(1));
        child.add_piece(SnapshotChunk { to: Offset(9), ..SnapshotChunk::default() });
        while child.poll_commit(false, NOW).is_some() {}
        child.update(PartitionInfo::of_two([LEADER, FOLLOWER]), NOW);
        let open = ReplicaMessage::Open {
            generation: Generation(1),
            leader_epoch: 1,
            commit: Offset(9),
            entries: vec![],
        };
        assert_eq!(next_message(&mut child, FOLLOWER), Some(open));
    }
}
