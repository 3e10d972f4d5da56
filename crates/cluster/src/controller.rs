//! Controller: proposes joins, removals, leaders of partitions, and changes of voters.
//!
//! Every node has one. It acts only on the Raft leader, once it has all entries of earlier terms. It
//! has no authority: if two controllers propose at the same time, the metadata refuses what does not fit
//! (R1).
//!
//! ```text
//!  broken links ─► exclusion ─┐
//!  silent member ─────────────┴► fencing votes of a majority ───┐
//!  signed off ──────────────────────────────────────────────────┴► Remove ─► no leader: Elect, Renew
//!  peer connected for `join_debounce` ─► Join                                no state: Create
//!  voter lost, leaving or silent for long ─► learner ─► caught up ─► change of voters
//! ```

mod copies;
mod exclusion;
mod fencing;
mod partitions;
mod resignation;
mod voters;

use crate::config::ClusterConfig;
use crate::lease::{FenceRequest, FenceTarget, FenceVote};
use crate::metadata::{Batch, ClusterMetadata, Op, Outcome, Refusal, hash_of_file};
use crate::peers::Contact;
use crate::reachability::LinkReport;
use crate::{NodeIdentity, Peers, Verification, with_clock_drift};
pub use copies::{MemberLogs, best_copy};
use exclusion::Exclusion;
use fencing::Fencing;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{Replica, Time};
use multibeam_wire::link::{DiskId, EntryId, Incarnation, NodeId, Voters};
use partitions::Partitions;
use resignation::{Dropouts, Resignation};
use std::collections::BTreeMap;
use std::time::Duration;
use tracing::debug;
pub use voters::PROMOTE_LAG_MAX;
use voters::VoterChange;
pub(crate) use voters::{is_gone, may_stop, stays};

/// Maximum number of operations in a batch. With the longest partition states they fill half of the size
/// limit of a batch.
const OPS_MAX: usize = 256;

/// Interval of fence requests while there is nothing to fence: the answers list open fencing votes.
const FENCE_REQUEST_IDLE: Duration = Duration::from_secs(1);

/// Pause after a batch that changed nothing: the next one would most likely be refused as well.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);

/// Pause after an operation without an outcome: Raft may have refused it at once, and would again.
const UNKNOWN_PAUSE: Duration = Duration::from_millis(100);

/// State of this node's Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftState {
    /// This node is the Raft leader. It was elected, or a majority has answered it, within
    /// `consensus_timeout`.
    pub leads: bool,
    /// It leads, and the metadata includes all entries of earlier terms.
    pub is_controller: bool,
    pub term: u64,
    /// The newest voters in this node's log, committed or not. Reported before the entry is acknowledged,
    /// since leases are counted by them.
    pub voters: Voters,
    pub voters_committed: bool,
    /// Number of applied entries, to compare with `voters.index`, which counts from 1.
    pub applied: u64,
    /// Index of the last entry in this node's log.
    pub last_log: u64,
    /// Id of the last entry that this node has stored.
    pub last_entry: EntryId,
    /// See [`multibeam_wire::link::ConsensusReport::write_ms`].
    pub write_ms: u32,
    /// On the leader: the last entry known to be on each other node.
    pub matched: BTreeMap<DiskId, Option<u64>>,
}

/// The inputs of the controller's decisions.
#[derive(Clone, Copy, Debug)]
pub struct ControllerInput<'a> {
    pub own: &'a NodeIdentity,
    pub metadata: &'a ClusterMetadata,
    pub raft: &'a RaftState,
    pub peers: &'a Peers,
    pub config: &'a ClusterConfig,
}

impl ControllerInput<'_> {
    pub(crate) fn is_alive(&self, disk: DiskId, now: Time) -> bool {
        disk == self.own.disk || self.peers.is_alive(disk, now)
    }

    /// Whether a voter is heard, and does not report a disk that hangs.
    pub(crate) fn is_working(&self, disk: DiskId, now: Time) -> bool {
        let reported = self.peers.get(disk).map_or(0, |peer| peer.write_ms);
        let write_ms = if disk == self.own.disk { self.raft.write_ms } else { reported };
        self.is_alive(disk, now) && Duration::from_millis(write_ms.into()) < self.config.consensus_timeout
    }

    /// Whether this node can send requests to that one.
    pub(crate) fn is_dialled(&self, disk: DiskId) -> bool {
        disk == self.own.disk || self.peers.get(disk).is_some_and(|peer| peer.dialled)
    }
}

/// Something for the driver to do. [`Controller::handle_action_done`] follows each but `RequestFences` and
/// `RequestLogs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Propose(Batch),
    /// Ask a voter, maybe this node, for fencing votes. The answer goes to
    /// [`Controller::handle_fence_votes`].
    RequestFences {
        voter: DiskId,
        requests: Vec<FenceRequest>,
    },
    /// Ask all members how far their logs on disk go. The answers go to [`Controller::handle_logs`].
    RequestLogs,
    /// Replicate the Raft log to a node that does not vote.
    AddLearner(DiskId),
    RemoveLearners(Vec<DiskId>),
    ChangeVoters(Vec<DiskId>),
}

/// What a controller has to have observed before it may remove a member. Each node observes it all the time,
/// so that a new controller removes at once a member that fell silent before the election.
#[derive(Clone, Debug, Default)]
struct Observed {
    updated_at: Time,
    /// Silence of others counts from here.
    listening_since: Time,
    voters: Voters,
    /// Since when these voters have been committed with no change under way.
    voters_since: Option<Time>,
    dropouts: Dropouts,
}

/// State of one term as controller.
#[derive(Clone, Debug)]
struct Term {
    term: u64,
    fences_requested_at: Option<Time>,
    fencing: Fencing,
    /// An operation of the Raft group is under way.
    busy: bool,
    /// Nothing is proposed before this time.
    pause_until: Option<Time>,
    /// Joins that would be refused, with the time of the next attempt. They are left out of batches, so that
    /// they hold up nothing else.
    refused_joins: BTreeMap<(NodeId, Incarnation), Time>,
    voter_change: VoterChange,
}

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub struct Controller {
    observed: Observed,
    leadership: Option<Term>,
    partitions: Partitions,
    exclusion: Exclusion,
    resignation: Resignation,
    last_refusal: Option<Refusal>,
    is_store_stalled: bool,
}

impl Controller {
    /// Compares the metadata with the state of the cluster, and returns what to do now.
    ///
    /// The agent calls it after each event, on every node. A node that is not the controller only observes,
    /// and gets no actions. The result may have requests for fencing votes and for logs, and at most one
    /// operation of the Raft group. A change of the voters waits until there is no batch to propose.
    pub fn update(&mut self, input: &ControllerInput<'_>, now: Time) -> Vec<Action> {
        let stood_still = self.observed.update(input, self.exclusion.has_broken_links(input.metadata), now);
        self.exclusion.observe(input, now);
        if !input.raft.is_controller {
            self.leadership = None;
            return Vec::new();
        }
        // What this node had begun in an earlier term may have been finished or undone by another controller.
        if self.leadership.as_ref().is_none_or(|leadership| leadership.term != input.raft.term) {
            self.leadership = Some(Term::new(input.raft.term));
            self.partitions.restart_offline();
        }
        // The replicas of an offline partition may have been waiting to rejoin while this process was paused.
        if stood_still {
            self.partitions.restart_offline();
        }
        self.resign_if_unfit(input, now);
        let Some(leadership) = &mut self.leadership else { return Vec::new() };
        // This begins to fence the members that are silent or have signed off: it collects the votes of a
        // majority to grant them no further lease.
        leadership.fencing.update(input, self.observed.listening_since, now);
        let fencing = &mut leadership.fencing;
        let members = input.metadata.members();
        // Fencing votes do not say why they were cast. If an excluded member counted as failed, it would join
        // again at once.
        for node in fencing.inherited() {
            if self.exclusion.has_broken_link(input.metadata, node, |other| fencing.is_leaving(other)) {
                fencing.exclude(node, &members[&node]);
            }
        }
        // A member that keeps joining and failing is excluded too, so that it has to pass a probation.
        if let Some(node) = self.exclusion.flapping(input, |node| fencing.is_leaving(node), now) {
            fencing.exclude(node, &members[&node]);
        }
        let is_leaving = |node| fencing.is_leaving(node);
        // `choose` returns the fewest members without which all others can exchange data. If this node is
        // among them, it may make this controller resign instead.
        let listening_since = self.observed.listening_since;
        for node in self.exclusion.choose(input, is_leaving, &mut self.resignation, listening_since, now) {
            fencing.exclude(node, &members[&node]);
        }
        let mut actions = leadership.request_fences(input, now);
        // Only one operation is under way at a time, because the next one is derived from the metadata that
        // results.
        if leadership.busy || leadership.pause_until.is_some_and(|until| now < until) {
            return actions;
        }
        // Former voters may have granted longer leases than this node's settings say.
        let lease = input.peers.iter().map(|(_, peer)| peer.lease).max().unwrap_or_default();
        let voters_settled = self.observed.voters_settled(lease.max(input.config.lease), now);
        let mut ops = leadership.fencing.removals(input.raft, voters_settled, now);
        leadership.refused_joins.retain(|_, until| now < *until);
        let is_due = |(node, incarnation)| {
            !leadership.refused_joins.contains_key(&(node, incarnation))
                && self.exclusion.may_join(input.metadata, Replica { node, incarnation }, now)
        };
        ops.extend(joins(input, now).into_iter().filter(|join| joining(join).is_some_and(is_due)));
        let to = supported_level(input);
        let raise = (to > input.metadata.feature_level()).then_some(Op::RaiseFeatureLevel { to });
        let file = &input.config.classes;
        if input.metadata.classes().is_none() && !file.classes.is_empty() {
            // The classes of a new cluster are those in the configuration of its first controller.
            let level = to.max(input.metadata.feature_level());
            let set = Op::SetClasses { classes: file.wanted(&[], level), discard: Vec::new() };
            let record = (level >= 2).then(|| Op::RecordConfigured { hash: hash_of_file(file) });
            ops.splice(..0, raise.into_iter().chain([set]).chain(record));
        } else {
            ops.extend(raise);
        }
        ops.truncate(OPS_MAX);
        // New leaders go into the same batch as the removals, so that a failover takes a single log entry.
        // `complete` adds them to `ops`, and takes out and returns the operations that would be refused.
        for (op, refusal) in self.partitions.complete(input, &mut ops, now) {
            if let Some(node) = joining(&op) {
                debug!(peer = %node.0, %refusal, "postponing a join that would be refused");
                leadership.refused_joins.insert(node, now + REFUSED_PAUSE);
            }
            self.last_refusal = Some(refusal);
        }
        if self.partitions.copies.poll_request(input.metadata.epoch(), now) {
            actions.push(Action::RequestLogs);
        }
        let action = if ops.is_empty() {
            leadership.voter_change.next_step(input, &mut self.resignation, now)
        } else {
            Some(Action::Propose(Batch { if_epoch: None, ops }))
        };
        leadership.busy = action.is_some();
        actions.extend(action);
        actions
    }

    /// Resigns if the disk of this node hangs, or if its process keeps pausing.
    fn resign_if_unfit(&mut self, input: &ControllerInput<'_>, now: Time) {
        let has_successor = input.raft.voters.all().any(|voter| input.is_working(voter, now));
        // Raft notices a disk that hangs only when it has something to write, but fencing votes need the disk
        // too.
        if has_successor && self.has_stalled_disk(input, now) {
            self.resignation.resign_from_term(input, now);
        } else if has_successor && self.observed.dropouts.is_repeated(now) {
            self.resignation.resign(input, now);
        }
    }

    /// The operation has ended, in whatever way. `outcome`: of a batch, if it is known.
    pub fn handle_action_done(&mut self, outcome: Option<&Outcome>, now: Time) {
        if let Some(leadership) = &mut self.leadership {
            leadership.busy = false;
            // Pause even if nothing was refused: with metadata that does not match the log, the same batch
            // would follow.
            let pause = match outcome {
                None => Some(UNKNOWN_PAUSE),
                Some(outcome) if !outcome.changed => Some(REFUSED_PAUSE),
                Some(_) => None,
            };
            leadership.pause_until = pause.map(|pause| now + pause);
            let unchanged = outcome.filter(|outcome| !outcome.changed);
            let refused = unchanged.and_then(|outcome| outcome.refused.first());
            // A refusal that still holds is found again at the next attempt.
            let earlier = self.last_refusal.filter(|_| !outcome.is_some_and(|outcome| outcome.changed));
            self.last_refusal = refused.map(|(_, refusal)| *refusal).or(earlier);
        }
        // The next update examines all partition states again, even if the epoch is the same.
        self.partitions.invalidate();
    }

    /// A voter's answer to fence requests. `pending`: all its open fencing votes.
    pub fn handle_fence_votes(
        &mut self,
        voter: DiskId,
        votes: &[(FenceTarget, FenceVote)],
        pending: &[FenceTarget],
        now: Time,
    ) {
        let Some(leadership) = &mut self.leadership else {
            // The voter reports its open votes to the next controller too.
            debug!(?voter, "ignoring fencing votes that arrive after the term as controller");
            return;
        };
        if leadership.fencing.handle_votes(voter, votes, pending, now) {
            // This node's own vote is asked for once the others have voted.
            leadership.fences_requested_at = None;
        }
    }

    /// The answers to [`Action::RequestLogs`]. Members that have not answered are missing.
    pub fn handle_logs(&mut self, logs: MemberLogs, now: Time) {
        self.partitions.copies.handle_logs(logs, now);
        self.partitions.invalidate();
    }

    /// A node, maybe this one, has reported on its links.
    pub(crate) fn handle_link_report(&mut self, from: Replica, report: LinkReport, now: Time) {
        self.exclusion.handle_report(from, report, now);
    }

    /// Whether a write of messages is stalled on this node.
    pub(crate) const fn set_store_stalled(&mut self, is_stalled: bool) {
        self.is_store_stalled = is_stalled;
    }

    /// Whether this node's disk hangs. If it holds up messages too, their partitions wait for the controller
    /// to move them, so a slow write of the consensus is enough to treat the disk as stalled.
    fn has_stalled_disk(&self, input: &ControllerInput<'_>, now: Time) -> bool {
        let is_slow = Duration::from_millis(input.raft.write_ms.into()) > input.config.write_time_max();
        !input.is_working(input.own.disk, now) || (self.is_store_stalled && is_slow)
    }

    /// Whether this controller waits for another voter to take over.
    pub(crate) fn is_resigning(&self, input: &ControllerInput<'_>, now: Time) -> bool {
        self.resignation.is_under_way(input, now)
    }

    /// Whether this node should be controller only if no other voter can.
    pub(crate) fn is_reluctant(&self, input: &ControllerInput<'_>, now: Time) -> bool {
        self.resignation.is_recent(now)
            || self.has_stalled_disk(input, now)
            || self.observed.dropouts.is_repeated(now)
            || input.metadata.is_excluded(input.own.node)
            || voters::is_stopping(input, input.own.disk)
    }

    /// An operator gives up the messages of all partitions without a replica among the members. Returns how
    /// many there are; those whose replicas return before the next batch keep their messages.
    pub fn abandon_offline(&mut self, metadata: &ClusterMetadata) -> usize {
        self.partitions.abandon_offline(metadata)
    }

    /// Last rejected proposal, for status output.
    #[must_use]
    pub const fn last_refusal(&self) -> Option<Refusal> {
        self.last_refusal
    }
}

impl Observed {
    /// Updates the observations. Returns whether this process was paused, that is, has not run for two
    /// heartbeats.
    ///
    /// `has_broken_links` says whether any member reports a broken link. Only then, or if no majority is
    /// heard, does a pause count towards the `Dropouts` that make a controller resign.
    fn update(&mut self, input: &ControllerInput<'_>, has_broken_links: bool, now: Time) -> bool {
        let ControllerInput { own, raft, config, .. } = input;
        let stood_still = now.since(std::mem::replace(&mut self.updated_at, now)) >= config.heartbeat * 2;
        // After a pause, frames of the peers are still unread. If this node was cut off, the others may
        // not be back yet. And without a vote, it does not hear all members.
        let hears_majority = raft.voters.majority(|voter| input.is_alive(voter, now));
        self.dropouts.observe(stood_still, hears_majority && !has_broken_links, now);
        let hears_all = !stood_still && raft.voters.contains(own.disk) && hears_majority;
        if !hears_all {
            self.listening_since = now;
        }
        // Compare the index as well: other sets may have been in force between two equal ones.
        if raft.voters != self.voters {
            self.voters = raft.voters;
            self.voters_since = None;
        }
        if self.voters_since.is_none() && raft.voters_committed && raft.voters.before.is_empty() {
            self.voters_since = Some(now);
        }
        stood_still
    }

    /// Whether all leases that were counted in an earlier set of voters have ended.
    fn voters_settled(&self, lease: Duration, now: Time) -> bool {
        self.voters_since.is_some_and(|since| now.since(since) >= with_clock_drift(lease))
            || mutations::on(Mutation::TakeoverAfterVoters)
    }
}

impl Term {
    fn new(term: u64) -> Self {
        Self {
            term,
            fences_requested_at: None,
            fencing: Fencing::default(),
            busy: false,
            pause_until: None,
            refused_joins: BTreeMap::new(),
            voter_change: VoterChange::default(),
        }
    }

    /// One request for fencing votes to each voter that this node has dialled, or none if they were asked
    /// recently. A request may be empty, because its answer also lists the open votes of that voter.
    fn request_fences(&mut self, input: &ControllerInput<'_>, now: Time) -> Vec<Action> {
        let pause = if self.fencing.is_empty() { FENCE_REQUEST_IDLE } else { input.config.heartbeat };
        if self.fences_requested_at.is_some_and(|at| now.since(at) < pause) {
            return Vec::new();
        }
        // Without a majority in reach, no fence can be decided. This node's own fencing votes would still
        // have to be decided once it is back, and would remove members that were alive all the time.
        let in_reach = |voter: DiskId| input.is_dialled(voter) && input.is_alive(voter, now);
        if !input.raft.voters.majority(in_reach) {
            return Vec::new();
        }
        self.fences_requested_at = Some(now);
        let request = |voter| Action::RequestFences {
            voter,
            requests: self.fencing.requests(&input.raft.voters, input.own.disk, voter),
        };
        input.raft.voters.all().filter(|voter| input.is_dialled(*voter)).map(request).collect()
    }
}

/// The node that a `Join` is about.
const fn joining(op: &Op) -> Option<(NodeId, Incarnation)> {
    if let Op::Join { node, incarnation, .. } = op { Some((*node, *incarnation)) } else { None }
}

/// The highest feature level that all members support, and all nodes that may become members. A node that is
/// away for a while could not join any more if the others used a level that its build does not know.
fn supported_level(input: &ControllerInput<'_>) -> u16 {
    let members = input.metadata.members().values().map(|member| member.feature_level);
    let away = input.metadata.departed().values().filter(|gone| gone.reason.may_return());
    let peers =
        input.peers.iter().filter(|(_, peer)| peer.verification != Verification::None && peer.is_linked());
    let others = away.map(|gone| gone.feature_level).chain(peers.map(|(_, peer)| peer.feature_level));
    members.chain(others).fold(input.config.feature_level, u16::min)
}

/// A `Join` for this node and each connected and verified peer that is not a member in its present
/// incarnation.
fn joins(input: &ControllerInput<'_>, now: Time) -> Vec<Op> {
    let own = input.own;
    let may_join = |node: NodeId, incarnation: Incarnation, disk: DiskId, address: &str| {
        match input.metadata.members().get(&node) {
            // With another disk or address, the earlier incarnation has to be removed first: it may still run
            // elsewhere.
            Some(member) => member.is_restarted_as(disk, address) && member.incarnation < incarnation,
            None => true,
        }
    };
    let mut ops = Vec::new();
    if may_join(own.node, own.incarnation, own.disk, &own.address) {
        ops.push(Op::Join {
            node: own.node,
            incarnation: own.incarnation,
            disk: own.disk,
            store: own.store,
            address: own.address.clone(),
            clients: own.clients.clone(),
            weight: own.weight,
            zone: own.zone.clone(),
            feature_level: input.config.feature_level,
        });
    }
    for (disk, peer) in input.peers.iter() {
        let steady = peer.linked_since.is_some_and(|since| now.since(since) >= input.config.join_debounce);
        let is_verified = match peer.verification {
            Verification::None => false,
            // The node may have joined at another address since.
            Verification::Address => input.metadata.expects(peer.node, disk, &peer.address),
            Verification::Trusted => true,
        };
        let joins = steady
            && is_verified
            && peer.is_linked()
            && input.peers.contact(peer, now) == Contact::Alive
            && may_join(peer.node, peer.incarnation, disk, &peer.address)
            && !peer.leaving
            // A peer states its addresses when it dials. Before that, others could not connect to it.
            && !peer.address.is_empty();
        if joins {
            ops.push(Op::Join {
                node: peer.node,
                incarnation: peer.incarnation,
                disk,
                address: peer.address.clone(),
                clients: peer.clients.clone(),
                weight: peer.weight,
                zone: peer.zone.clone(),
                store: peer.store,
                feature_level: peer.feature_level,
            });
        }
    }
    ops
}
