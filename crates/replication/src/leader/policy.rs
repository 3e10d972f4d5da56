//! [`Policy`]: decides which replicas should be in sync, and which one should lead. It changes nothing.
//!
//! The controller places the replicas that a partition should have, with the preferred leader first. The
//! leader moves the in-sync set towards that placement, with two exceptions. It drops a replica that is
//! unresponsive, and it leaves out one that is slow or has a write fault while enough others are healthy.

use super::follower::Follower;
use super::followers::{Followers, copies_without_slow};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::PartitionInfo;
use multibeam_model::store::WriteFault;
use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;

/// Whether the disks of a partition let its leader store a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writability {
    Writable,
    /// The leader's own store cannot write, and another replica is about to lead.
    HandingOver,
    /// Too few of the in-sync replicas can write, or the leader cannot and has no successor.
    Blocked(WriteFault),
}

/// Why a replica should leave the in-sync set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DropReason {
    /// Its process is not a member of the cluster.
    Absent,
    /// It has stopped making progress.
    Stalled,
    /// The placement has replaced it.
    Surplus,
    /// It is slow or has a write fault, and enough others are healthy.
    LeftOut,
}

/// A leader's view of its replicas at the time `now`.
#[derive(Clone, Copy)]
pub(super) struct Policy<'a> {
    pub(super) own: Replica,
    pub(super) own_fault: Option<WriteFault>,
    pub(super) record: &'a PartitionInfo,
    pub(super) followers: &'a Followers,
    pub(super) now: Time,
}

impl Policy<'_> {
    /// Whether a replica should leave or can join the in-sync set. The leader has committed up to `applied`.
    pub(super) fn wants_other_in_sync(&self, applied: Offset) -> bool {
        self.record.in_sync.iter().any(|replica| !self.stays(*replica))
            || self.record.placed.iter().any(|replica| self.can_join(*replica, applied))
    }

    /// The in-sync set that the leader wants, sorted as in the partition state. A replica is only added if it
    /// has everything up to `applied`, the leader's commit offset.
    pub(super) fn wanted_in_sync(&self, applied: Offset) -> Vec<Replica> {
        let PartitionInfo { placed, in_sync, min_in_sync, .. } = self.record;
        let added: Vec<Replica> = placed.iter().copied().filter(|new| self.can_join(*new, applied)).collect();
        let mut wanted: Vec<Replica> = in_sync.iter().copied().filter(|old| self.stays(*old)).collect();
        // With too few replicas, no publish would be acknowledged anyway, and one more crash could lose
        // messages that the dropped replicas still have. So all of them stay until there are replacements.
        let size_min = in_sync.len().min(*min_in_sync);
        if wanted.len() + added.len() < size_min && !mutations::on(Mutation::DropBelowMinInSync) {
            wanted.clone_from(in_sync);
        }
        wanted.extend(added);
        wanted.sort_unstable();
        wanted
    }

    /// Why a replica of the in-sync set should leave it; `None` if it stays.
    pub(super) fn drop_reason(&self, replica: Replica) -> Option<DropReason> {
        if replica == self.own {
            return None;
        }
        if !self.is_responsive(replica) {
            let is_absent = self.record.absent.contains(&replica);
            return Some(if is_absent { DropReason::Absent } else { DropReason::Stalled });
        }
        // Until it has acknowledged this leader, it may be the former one, which still commits for a while
        // after a hand-over. Commits must not go on without it meanwhile, see `HandOver`.
        if self.followers.get(replica).is_some_and(|follower| follower.acked().is_none()) {
            return None;
        }
        if self.is_surplus(replica) {
            return Some(DropReason::Surplus);
        }
        self.is_left_out(replica).then_some(DropReason::LeftOut)
    }

    fn stays(&self, replica: Replica) -> bool {
        self.drop_reason(replica).is_none()
    }

    /// Whether a replica should join the in-sync set once it has caught up.
    pub(super) fn wants_to_add(&self, replica: Replica) -> bool {
        self.record.placed.contains(&replica)
            && !self.record.in_sync.contains(&replica)
            && !self.is_left_out(replica)
    }

    /// Whether a replica should join the in-sync set, and has caught up.
    fn can_join(&self, replica: Replica, applied: Offset) -> bool {
        if !self.wants_to_add(replica) {
            return false;
        }
        // Only the leader itself has no follower, and it is in sync.
        let Some(follower) = self.followers.get(replica) else { return false };
        // Any in-sync replica can become the leader, so it needs every committed message.
        let has_commits = follower.acked() >= Some(applied) || mutations::on(Mutation::AddedBelowCommit);
        has_commits && follower.is_open() && follower.fault() != Some(WriteFault::Stalled)
    }

    /// Whether another replica is a member of the cluster and makes progress.
    fn is_responsive(&self, replica: Replica) -> bool {
        !self.record.absent.contains(&replica)
            && self.followers.get(replica).is_some_and(|follower| !follower.is_stalled(self.now))
    }

    fn is_slow(&self, replica: Replica) -> bool {
        self.followers.get(replica).is_some_and(|follower| follower.timing.is_slow())
    }

    fn fault_of(&self, replica: Replica) -> Option<WriteFault> {
        if replica == self.own { self.own_fault } else { self.followers.get(replica)?.fault() }
    }

    /// Whether a replica is slow or its store has a fault, and enough healthy replicas are in sync without
    /// it.
    fn is_left_out(&self, replica: Replica) -> bool {
        // A fault can stop all commits, so it justifies fewer copies than mere latency does.
        let copies_min = if self.fault_of(replica).is_some() {
            self.record.min_in_sync.max(1)
        } else if self.is_slow(replica) {
            copies_without_slow(self.record)
        } else {
            return false;
        };
        self.record.in_sync.iter().filter(|other| self.is_lasting_copy(**other)).count() >= copies_min
    }

    /// Whether the partition can rely on an in-sync replica: it is healthy, and the placement keeps it.
    fn is_lasting_copy(&self, replica: Replica) -> bool {
        if !self.record.placed.contains(&replica) || self.fault_of(replica).is_some() {
            return false;
        }
        let is_linked = self.followers.get(replica).is_some_and(Follower::is_linked);
        replica == self.own || (is_linked && self.is_responsive(replica) && !self.is_slow(replica))
    }

    /// Whether a replica is no longer needed: it is not in the placement, and all that are in it are in sync
    /// or left out.
    fn is_surplus(&self, replica: Replica) -> bool {
        let PartitionInfo { placed, in_sync, stopping, .. } = self.record;
        // Without a placement, nothing is known that could replace the replica.
        if placed.is_empty() || placed.contains(&replica) {
            return false;
        }
        // A surplus copy is deleted, so it stays while a disk that should replace it cannot write. A node
        // that only stops keeps its copy.
        let would_be_deleted = !stopping.contains(&replica);
        let is_awaited =
            |other: Replica| !self.is_left_out(other) || (would_be_deleted && self.fault_of(other).is_some());
        placed.iter().all(|other| in_sync.contains(other) || !is_awaited(*other))
    }

    /// The preferred leader, if it is another node and can take over. A replica that is slow, or whose store
    /// has a fault, is chosen only if this node has to give up the partition and all others are no better.
    pub(super) fn preferred_leader(&self) -> Option<NodeId> {
        let placed = &self.record.placed;
        let is_quick = |replica: &&Replica| !self.is_slow(**replica) && self.fault_of(**replica).is_none();
        let preferred = if placed.contains(&self.own) {
            *placed.first().filter(is_quick)?
        } else {
            *placed.iter().find(is_quick).or(placed.first())?
        };
        let can_take_over =
            preferred != self.own && self.record.in_sync.contains(&preferred) && self.stays(preferred);
        can_take_over.then_some(preferred.node)
    }

    /// An in-sync replica that can write and makes progress, as successor of a leader that cannot write. It
    /// prefers one that has had no fault lately, and then follows the placement.
    pub(super) fn healthy_follower(&self) -> Option<NodeId> {
        let is_healthy = |follower: &&Follower| {
            follower.acked().is_some()
                && follower.is_open()
                && !follower.fault().is_some_and(WriteFault::prevents_writes)
                && self.record.in_sync.contains(&follower.replica())
                && self.stays(follower.replica())
        };
        let rank = |follower: &&Follower| {
            let placement = self.record.placed.iter().position(|placed| *placed == follower.replica());
            (follower.fault(), placement.unwrap_or(usize::MAX))
        };
        let best = self.followers.iter().filter(is_healthy).min_by_key(rank)?;
        Some(best.replica().node)
    }

    /// Whether a publish can be stored, judged by the write faults of the in-sync replicas that are members
    /// of the cluster. It is blocked if such faults leave fewer than `min_in_sync` that can write, or if the
    /// leader cannot write and has no successor.
    pub(super) fn writability(&self) -> Writability {
        let members = self.record.in_sync.iter().filter(|replica| !self.record.absent.contains(replica));
        let faults = members.clone().filter_map(|replica| self.fault_of(*replica));
        let blocking_faults = faults.filter(|fault| fault.prevents_writes());
        let Some(worst) = blocking_faults.clone().max() else { return Writability::Writable };
        let can_write = members.count() - blocking_faults.count();
        if can_write < self.record.min_in_sync {
            return Writability::Blocked(worst);
        }
        match self.own_fault.filter(|fault| fault.prevents_writes()) {
            // The followers that cannot write are about to be dropped.
            None => Writability::Writable,
            Some(_) if self.healthy_follower().is_some() => Writability::HandingOver,
            Some(fault) => Writability::Blocked(fault),
        }
    }
}
