//! Exclusion: chooses members to remove so that the rest can all exchange data, and decides when they return
//! (R12).
//!
//! Members and their broken links form a graph, and the nodes to exclude are a minimum vertex cover of it.
//! All voters collect the reports, so that a new controller can act at once.
//!
//! A controller that should be excluded itself resigns, because the members that it does not reach need a
//! controller too.
//!
//! A member that voters have already fenced counts as excluded and not as failed if it reports a broken link,
//! so that it does not rejoin at once.
//!
//! Relaying the traffic through a third node instead would need a second kind of link, with its own order and
//! flow control, and would hide the fault from the operator.

mod cover;

use super::ControllerInput;
use super::resignation::Resignation;
use crate::metadata::{ClusterMetadata, Member, MemberState, PartitionRecord};
use crate::reachability::{LinkReport, REPORT_HEARTBEATS};
use cover::Graph;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Number of report intervals after which a report is out of date.
const REPORT_LIFETIME: u32 = 3;

/// Number of report intervals for which the controller waits after the first broken link. One fault usually
/// breaks several.
const REPORTS_AWAITED: u32 = 2;

/// Time for which an excluded node has to reach all members before it returns. It doubles with each further
/// exclusion.
const PROBATION_MIN: Duration = Duration::from_secs(1);
const PROBATION_MAX: Duration = Duration::from_secs(64);

/// Exclusions of a node are no longer counted once it has had none for this long.
const EXCLUSIONS_REMEMBERED: Duration = Duration::from_secs(600);

/// A member is flapping if this many of its memberships in a row have been short.
const SHORT_MEMBERSHIPS_MAX: u32 = 3;

#[derive(Clone, Debug)]
struct Received {
    report: LinkReport,
    at: Time,
    /// Since when all reports of the node have been clean.
    clean_since: Option<Time>,
}

/// The recent exclusions of one node.
#[derive(Clone, Copy, Debug)]
struct Exclusions {
    count: u32,
    /// The epoch of the last exclusion.
    epoch: u64,
    /// When the node was last seen excluded.
    seen_at: Time,
}

/// The latest membership of a process. It is short if the next one begins within `exclude_after`, which is
/// too soon for a broken link to be reported.
#[derive(Clone, Copy, Debug)]
struct Membership {
    /// The epoch in which it began.
    pub joined: u64,
    /// When this node first saw it.
    since: Time,
    /// The number of short memberships directly before it.
    short_before: u32,
    /// Whether it had begun before this node saw its first metadata.
    is_initial: bool,
}

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub(super) struct Exclusion {
    reports: BTreeMap<Replica, Received>,
    history: BTreeMap<NodeId, Exclusions>,
    memberships: BTreeMap<Replica, Membership>,
    /// Since when this controller has known of a broken link.
    broken_since: Option<Time>,
}

fn report_lifetime(input: &ControllerInput<'_>) -> Duration {
    input.config.heartbeat * REPORT_HEARTBEATS * REPORT_LIFETIME
}

impl Exclusion {
    pub(super) fn handle_report(&mut self, from: Replica, report: LinkReport, now: Time) {
        let before = self.reports.get(&from).and_then(|received| received.clean_since);
        let clean_since = report.is_clean().then(|| before.unwrap_or(now));
        self.reports.insert(from, Received { report, at: now, clean_since });
    }

    /// Drops old reports and counts exclusions. Every node does this, also while it is not the controller.
    pub(super) fn observe(&mut self, input: &ControllerInput<'_>, now: Time) {
        self.reports.retain(|_, received| now.since(received.at) < report_lifetime(input));
        self.history.retain(|_, history| now.since(history.seen_at) < EXCLUSIONS_REMEMBERED);
        for node in self.reports.keys().map(|from| from.node).filter(|node| input.metadata.is_excluded(*node))
        {
            let epoch = input.metadata.departed()[&node].at;
            let history = self.history.entry(node).or_insert(Exclusions { count: 1, epoch, seen_at: now });
            *history =
                Exclusions { count: history.count + u32::from(history.epoch != epoch), epoch, seen_at: now };
        }
        self.observe_memberships(input, now);
        if !input.raft.is_controller {
            self.broken_since = None;
        }
    }

    /// Tracks when each process has joined, and counts its short memberships in a row for
    /// [`Exclusion::flapping`].
    fn observe_memberships(&mut self, input: &ControllerInput<'_>, now: Time) {
        let is_recent = |membership: &Membership| now.since(membership.since) < input.config.exclude_after;
        let is_initial = self.memberships.is_empty();
        self.memberships.retain(|process, last| input.metadata.is_current(process) || is_recent(last));
        for (node, member) in input.metadata.members() {
            let new = Membership { joined: member.joined, since: now, short_before: 0, is_initial };
            let last = self
                .memberships
                .entry(Replica { node: *node, incarnation: member.incarnation })
                .or_insert(new);
            if last.joined != member.joined {
                let short_before = if is_recent(last) { last.short_before + 1 } else { 0 };
                *last = Membership { short_before, ..new };
            }
        }
    }

    /// A member that is about to be removed soon after it has joined, as it was several times before. If it
    /// counted as failed again, it would join again at once. As with unstable links, there is none while
    /// another node is excluded.
    pub(super) fn flapping(
        &self,
        input: &ControllerInput<'_>,
        is_leaving: impl Fn(NodeId) -> bool,
        now: Time,
    ) -> Option<NodeId> {
        if self.reports.keys().any(|from| input.metadata.is_excluded(from.node)) {
            return None;
        }
        let is_flapping = |(process, last): &(&Replica, &Membership)| {
            last.short_before >= SHORT_MEMBERSHIPS_MAX
                && now.since(last.since) < input.config.exclude_after
                && input.metadata.is_current(process)
                && is_leaving(process.node)
                && process.node != input.own.node
        };
        self.memberships.iter().find(is_flapping).map(|(process, _)| process.node)
    }

    /// Whether a node may join: it is not excluded, or has reached all members for long enough.
    pub(super) fn may_join(&self, metadata: &ClusterMetadata, process: Replica, now: Time) -> bool {
        if !metadata.is_excluded(process.node) || mutations::on(Mutation::ExcludedReturnsAtOnce) {
            return true;
        }
        let exclusions = self.history.get(&process.node).map_or(1, |history| history.count);
        // A long probation keeps a node with a recurring fault out, but must not prolong the outage of a
        // partition.
        let doublings = if is_needed(metadata, process) { 0 } else { (exclusions - 1).min(16) };
        let probation = (PROBATION_MIN * (1 << doublings)).min(PROBATION_MAX);
        let clean_since = self.reports.get(&process).and_then(|received| received.clean_since);
        clean_since.is_some_and(|since| now.since(since) >= probation)
    }

    /// Whether a member reports a broken link to another one that is not about to be removed.
    pub(super) fn has_broken_link(
        &self,
        metadata: &ClusterMetadata,
        node: NodeId,
        is_leaving: impl Fn(NodeId) -> bool,
    ) -> bool {
        let stays = |other: &NodeId| metadata.members().contains_key(other) && !is_leaving(*other);
        self.reports.iter().any(|(from, received)| {
            from.node == node && metadata.is_current(from) && received.report.broken.iter().any(stays)
        })
    }

    /// Whether any member reports a broken link to another one.
    pub(super) fn has_broken_links(&self, metadata: &ClusterMetadata) -> bool {
        self.reports.keys().any(|from| self.has_broken_link(metadata, from.node, |_| false))
    }

    /// The members to exclude now. `is_leaving`: whether a member is about to be removed anyway.
    /// `listening_since`: since when this node has been running and hearing a majority.
    ///
    /// The result is empty while the controller waits for further reports or cannot trust its own view. If
    /// the best choice includes this node, it resigns through `resignation` and leaves the exclusion to its
    /// successor.
    pub(super) fn choose(
        &mut self,
        input: &ControllerInput<'_>,
        is_leaving: impl Fn(NodeId) -> bool,
        resignation: &mut Resignation,
        listening_since: Time,
        now: Time,
    ) -> Vec<NodeId> {
        // If this node has just started, was paused or was cut off, a fault has just ended. Its peers need
        // time to open their links again and to withdraw their reports.
        let is_settled = now.since(listening_since) >= report_lifetime(input);
        let links = self.broken_links(input, is_leaving, now);
        // A controller that is cut off would take all others for the faulty ones, and fence them once it is
        // back.
        if links.is_empty()
            || !is_settled
            || !input.raft.voters.majority(|voter| input.is_alive(voter, now))
            || resignation.is_under_way(input, now)
        {
            self.broken_since = None;
            return Vec::new();
        }
        let since = *self.broken_since.get_or_insert(now);
        if now.since(since) < input.config.heartbeat * REPORT_HEARTBEATS * REPORTS_AWAITED {
            return Vec::new();
        }
        self.broken_since = None;
        let own = input.own.node;
        let graph = Graph::new(&links);
        let cost = |excluded: &[NodeId]| cost(input, excluded);
        // If the controller is excluded already, choosing it has no further cost.
        let forced = if input.metadata.is_excluded(own) { vec![own] } else { Vec::new() };
        // A cover is a smallest set of nodes that touches every broken link. It includes those in `forced`.
        let excluded = graph.cover(&forced, cost);
        if !excluded.contains(&own) {
            return excluded;
        }
        // The best choice includes this controller. Another voter should then carry it out. If none can, the
        // controller stays, and all nodes that it does not reach are excluded instead.
        let could_take_over = |(node, member): (&NodeId, &Member)| {
            !excluded.contains(node)
                && input.raft.voters.contains(member.disk)
                && input.is_alive(member.disk, now)
        };
        if input.metadata.members().iter().any(could_take_over) && resignation.resign(input, now) {
            return Vec::new();
        }
        graph.cover(&graph.neighbours(own), cost)
    }

    /// Pairs of members that cannot exchange data. A member without a majority of the voters is paired with
    /// itself.
    ///
    /// Members for which `is_leaving` holds are left out, because they are removed anyway. Unstable links
    /// count only if there is no broken one.
    fn broken_links(
        &self,
        input: &ControllerInput<'_>,
        is_leaving: impl Fn(NodeId) -> bool,
        now: Time,
    ) -> BTreeSet<(NodeId, NodeId)> {
        let own = input.own.node;
        let metadata = input.metadata;
        let counts = |node: NodeId| {
            if node == own && metadata.is_excluded(own) {
                return true;
            }
            // After a restart of the controller, reports about its node concern the earlier process.
            let is_reported_process =
                |member: &Member| node != own || member.incarnation == input.own.incarnation;
            metadata.members().get(&node).is_some_and(is_reported_process) && !is_leaving(node)
        };
        let reports = || {
            let current =
                self.reports.iter().filter(|(from, _)| from.node == own || metadata.is_current(from));
            current.map(|(from, received)| (from.node, &received.report)).filter(|(node, _)| counts(*node))
        };
        // Reports name only the node. For a while after it has joined, they may still concern its earlier
        // process.
        let has_just_joined = |node: NodeId| {
            let is_new = |membership: &Membership| {
                !membership.is_initial && now.since(membership.since) < report_lifetime(input)
            };
            self.memberships.iter().any(|(process, membership)| process.node == node && is_new(membership))
        };
        let mut links = BTreeSet::new();
        for (node, report) in reports() {
            links.extend(
                report
                    .broken
                    .iter()
                    .filter(|other| counts(**other) && !has_just_joined(**other))
                    .map(|other| (node, *other)),
            );
            links.extend((report.lacks_majority && node != own).then_some((node, node)));
        }
        // Overload also makes links unstable, and an exclusion adds to the load of the other nodes. So such
        // links exclude one node, the one that has most of them, and only while no other node is excluded.
        let unstable = || {
            let links =
                reports().flat_map(|(node, report)| report.unstable.iter().map(move |other| (node, *other)));
            links.filter(|(node, other)| counts(*other) && node != other)
        };
        let degree = |node: &NodeId| unstable().filter(|(from, to)| from == node || to == node).count();
        if links.is_empty()
            && !metadata.members().keys().any(|node| is_leaving(*node))
            && !self.reports.keys().any(|from| metadata.is_excluded(from.node))
            && let Some(worst) =
                BTreeSet::from_iter(unstable().flat_map(<[NodeId; 2]>::from)).into_iter().max_by_key(degree)
        {
            // A node that keeps pausing reports nothing. So if only one end reports a link, the other
            // end is at fault.
            let is_mutual = |(from, to): (NodeId, NodeId)| unstable().any(|link| link == (to, from));
            let of_worst: Vec<_> = unstable().filter(|(from, to)| *from == worst || *to == worst).collect();
            match of_worst[..] {
                [link @ (_, to)]
                    if !is_mutual(link) && (to != own || input.raft.voters.all().count() > 1) =>
                {
                    links.extend([(to, to)])
                }
                _ => links.extend(of_worst),
            }
        }
        links
    }
}

/// Cost of excluding these nodes, which decides between sets of equal size. It compares, in this order: the
/// number of partitions that lose all in-sync replicas, the number that keep too few, whether the controller
/// has to change, and the number of partitions that need another leader.
fn cost(input: &ControllerInput<'_>, excluded: &[NodeId]) -> (usize, usize, bool, usize) {
    let records = || input.metadata.records().values();
    let left = |record: &PartitionRecord| {
        let stays =
            |replica: &&Replica| input.metadata.is_current(replica) && !excluded.contains(&replica.node);
        record.in_sync.iter().filter(stays).count()
    };
    (
        records().filter(|record| left(record) == 0).count(),
        records().filter(|record| left(record) < usize::from(record.min_in_sync)).count(),
        excluded.contains(&input.own.node),
        records().filter(|record| record.leader.is_some_and(|leader| excluded.contains(&leader))).count(),
    )
}

/// Whether some partition cannot be served without that process.
fn is_needed(metadata: &ClusterMetadata, process: Replica) -> bool {
    let members = metadata.members().values().filter(|member| member.state == MemberState::Up).count();
    metadata.records().values().any(|record| {
        members < usize::from(record.min_in_sync)
            || (record.leader.is_none() && record.in_sync.contains(&process))
    })
}
