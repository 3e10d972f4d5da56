//! [`Followers`]: the other replicas of a leader, and the comparison of their speeds.
//!
//! A `Probe` times how long one replica takes to acknowledge one entry. It also notes when the other replicas
//! had that entry, so that a network that is slow for all of them is not blamed on one.

use super::follower::Follower;
use crate::SlowReplicas;
use crate::pace::{Ending, Probe};
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::routes::PartitionInfo;
use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;
use tracing::debug;

/// A slow replica is dropped only if this many others remain, even if `min_in_sync` is lower, because latency
/// is no reason to give up the second copy.
const COPIES_WITHOUT_SLOW_MIN: usize = 2;

/// The number of copies, including the leader's, that have to remain if a slow replica is dropped.
pub(super) fn copies_without_slow(record: &PartitionInfo) -> usize {
    record.min_in_sync.max(COPIES_WITHOUT_SLOW_MIN)
}

/// Whether the in-sync replicas that could do without a probed one have its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Others {
    /// There are too few of them for a comparison.
    TooFew,
    LackEntry,
    HaveEntry,
}

/// Why a probe ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeEnd {
    Answered,
    LinkEnded,
}

/// One follower for each other replica that is in sync, proposed or placed.
#[derive(Debug)]
pub(super) struct Followers {
    all: Vec<Follower>,
    is_on_disk: bool,
    /// The last message that did not fit into a frame.
    last_large: Option<Offset>,
}

impl Followers {
    pub(super) const fn new(is_on_disk: bool) -> Self {
        Self { all: Vec::new(), is_on_disk, last_large: None }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Follower> {
        self.all.iter()
    }

    pub(super) fn get(&self, replica: Replica) -> Option<&Follower> {
        self.all.iter().find(|follower| follower.replica() == replica)
    }

    pub(super) fn get_mut(&mut self, replica: Replica) -> Option<&mut Follower> {
        self.all.iter_mut().find(|follower| follower.replica() == replica)
    }

    /// The follower at the other end of the link to a node. The node can have a second one, if its earlier
    /// incarnation is still in the in-sync set.
    pub(super) fn linked_on(&self, node: NodeId) -> Option<&Follower> {
        self.all.iter().find(|follower| follower.replica().node == node && follower.is_linked())
    }

    pub(super) fn linked_on_mut(&mut self, node: NodeId) -> Option<&mut Follower> {
        self.all.iter_mut().find(|follower| follower.replica().node == node && follower.is_linked())
    }

    /// Keeps or adds one follower for each of `replicas`, which may have repetitions, and removes all others.
    /// A new follower begins as linked if its process is among the `connected` ones. `partition` is only for
    /// the log.
    pub(super) fn set_replicas(
        &mut self,
        partition: PartitionId,
        replicas: impl Iterator<Item = Replica> + Clone,
        connected: &[Replica],
        now: Time,
    ) {
        self.all.retain(|follower| {
            let is_kept = replicas.clone().any(|replica| replica == follower.replica());
            if !is_kept {
                let Replica { node, incarnation } = follower.replica();
                debug!(%partition, replica = %node, incarnation = incarnation.0, "removed a follower");
            }
            is_kept
        });
        for replica in replicas {
            if self.get(replica).is_none() {
                let is_linked = connected.contains(&replica);
                let incarnation = replica.incarnation.0;
                debug!(%partition, replica = %replica.node, incarnation, is_linked, "added a follower");
                self.all.push(Follower::new(replica, is_linked, now));
            }
        }
    }

    /// Handles the end of the link to a node. Its probe ends too, because the answer may be lost.
    pub(super) fn handle_disconnected(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        record: &PartitionInfo,
    ) {
        for index in 0..self.all.len() {
            let follower = &mut self.all[index];
            if follower.replica().node != node {
                continue;
            }
            if follower.is_linked() {
                debug!(%partition, replica = %node, "lost the link to a follower");
            }
            follower.handle_disconnected();
            self.end_probe(index, ProbeEnd::LinkEnded, record);
        }
    }

    /// Records that all followers now lack an entry, and starts a probe for those that have none running.
    pub(super) fn handle_appended(
        &mut self,
        offset: Offset,
        entry: &Entry,
        record: &PartitionInfo,
        now: Time,
    ) {
        if entry.large_body().is_some() {
            self.last_large = Some(offset);
        }
        for follower in &mut self.all {
            follower.handle_appended(now);
            if follower.timing.probe.is_some() || !follower.is_linked() {
                continue;
            }
            // A large message takes long on any link, and delays those after it.
            let is_past_large = follower.acked() >= self.last_large;
            // A new replica that is still copying the snapshot is expected to be late. One that was dropped
            // as slow is timed, because it may only return once it keeps up.
            let is_timed = follower.timing.is_slow() || record.in_sync.contains(&follower.replica());
            if is_past_large && is_timed {
                follower.timing.probe = Some(Probe::new(offset, now));
            }
        }
    }

    /// Updates the probes when a replica has answered that it has everything up to `last`.
    pub(super) fn time_answer(&mut self, from: Replica, last: Offset, record: &PartitionInfo, now: Time) {
        // The answer also matters to the probes of the other replicas, for which `from` is the comparison.
        for index in 0..self.all.len() {
            let replica = self.all[index].replica();
            let Some(mut probe) = self.all[index].timing.probe else { continue };
            // This adds the time since the last check to the probe, without pauses of the leader itself.
            probe.count_wait(now);
            if self.compare(replica, probe.offset, record) == Others::HaveEntry {
                probe.note_others_have_entry();
            }
            self.all[index].timing.probe = Some(probe);
            if replica == from && probe.offset <= last {
                self.end_probe(index, ProbeEnd::Answered, record);
            }
        }
    }

    /// Turns the probe of the follower at an index into a sample, if it has one.
    /// [`Followers::exchange_samples`] passes the measured time on.
    fn end_probe(&mut self, index: usize, end: ProbeEnd, record: &PartitionInfo) {
        let Some(probe) = self.all[index].timing.probe.take() else { return };
        let has_others = self.compare(self.all[index].replica(), probe.offset, record) != Others::TooFew;
        let ending =
            Ending { is_answered: end == ProbeEnd::Answered, has_others, is_on_disk: self.is_on_disk };
        self.all[index].timing.sample = Some(probe.end(ending));
    }

    /// Whether the entry at `offset` could be committed if `replica` were dropped as slow.
    fn compare(&self, replica: Replica, offset: Offset, record: &PartitionInfo) -> Others {
        // The leader is one of the copies.
        let needed = copies_without_slow(record) - 1;
        let is_other =
            |other: &&Follower| other.replica() != replica && record.in_sync.contains(&other.replica());
        let others = self.all.iter().filter(is_other);
        if others.clone().count() < needed {
            Others::TooFew
        } else if others.filter(|other| other.acked() >= Some(offset)).count() < needed {
            Others::LackEntry
        } else {
            Others::HaveEntry
        }
    }

    /// Passes the samples to `slow`, and reads back which replicas are slow.
    pub(super) fn exchange_samples(&mut self, partition: PartitionId, slow: &mut SlowReplicas, now: Time) {
        for follower in &mut self.all {
            let replica = follower.replica();
            let was_slow = follower.timing.is_slow();
            follower.timing.exchange(replica, slow, now);
            let is_slow = follower.timing.is_slow();
            if is_slow != was_slow {
                debug!(%partition, replica = %replica.node, is_slow, "pace of a replica changed");
            }
        }
    }

    /// When [`Followers::exchange_samples`] has to be called again.
    pub(super) fn next_pace_check(&self) -> Option<Time> {
        self.all.iter().filter_map(|follower| follower.timing.next_exchange()).min()
    }

    /// When the first in-sync replica will count as stalled, unless it makes progress.
    pub(super) fn next_stall(&self, record: &PartitionInfo) -> Option<Time> {
        let in_sync = self.all.iter().filter(|follower| record.in_sync.contains(&follower.replica()));
        in_sync.filter_map(Follower::stalls_at).min()
    }
}
