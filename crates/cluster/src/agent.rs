//! Agent: takes a node's decisions about the cluster; see the [crate's documentation](crate).

use crate::assignment::Assignment;
use crate::clocks::Clocks;
use crate::config::ClusterConfig;
use crate::controller::{Action, Controller, ControllerInput, MemberLogs, RaftState, may_stop};
use crate::duplicates::{Claim, check_claim, incumbent};
use crate::elections::Elections;
use crate::handshake::{HandshakeVerdict, check_peer};
use crate::health::Health;
use crate::isolation::{Isolation, IsolationTimer};
use crate::lease::{DamagedFences, FenceRequest, FenceTarget, FenceVote, GrantBasis, Grantor, LeaseHolder};
use crate::metadata::{ClusterMetadata, Outcome};
use crate::peers::{Contact, PeerState, PeerStatus, Peers};
use crate::reachability::{LinkReport, REPORT_HEARTBEATS, Reachability};
use crate::revocations::RevocationWatch;
use crate::verification::{LinkCheck, PeerLink, check_link};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{Replica, Time};
use multibeam_wire::link::{
    ClusterId, ConsensusReport, DiskId, Epoch, Identity, Incarnation, Leadership, Lease, LinkHeartbeat,
    LinkHello, NodeId, StoreId, Voters,
};
use smol_str::SmolStr;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tracing::debug;

/// Heartbeats without activity after which a member without a vote is idle.
const IDLE_HEARTBEATS: u64 = 20;

/// One heartbeat in this many has its answers handled at once, to measure the round trip.
const MEASURED_EACH: u64 = 32;

/// The [`ControllerInput`] of an agent. Unlike a method, it leaves the other fields free to be changed.
macro_rules! controller_input {
    ($agent:ident) => {
        ControllerInput {
            own: &$agent.own,
            metadata: &$agent.metadata,
            raft: &$agent.raft,
            peers: &$agent.peers,
            config: &$agent.config,
        }
    };
}

/// Ids, addresses and weight of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// 0 while the node belongs to no cluster.
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Also the id of the node's vote.
    pub disk: DiskId,
    pub incarnation: Incarnation,
    /// Where other nodes connect to it.
    pub address: SmolStr,
    /// Where clients connect to it.
    pub clients: SmolStr,
    /// Its share of the partitions.
    pub weight: u8,
    /// See [`super::metadata::Member::zone`].
    pub zone: SmolStr,
    pub store: StoreId,
}

/// Something for the driver to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat on the control connection that this node dialled.
    Heartbeat { to: DiskId, heartbeat: LinkHeartbeat },
    /// Send the newest metadata to a peer that has that of an older epoch, or the changes since then.
    State { to: DiskId, since: Epoch },
    /// Tell a voter which members this node cannot exchange data with. It goes to
    /// [`Agent::handle_link_report`] there.
    LinkReport { to: DiskId, report: LinkReport },
    /// Let this node's Raft stand for election.
    Stand,
    /// The isolation of this node has changed.
    Isolation(Isolation),
    /// Carry out an action of the controller.
    Action(Action),
}

/// A node's decisions about the cluster; see the [crate's documentation](crate).
#[derive(Debug)]
pub struct Agent {
    own: NodeIdentity,
    config: ClusterConfig,
    metadata: Arc<ClusterMetadata>,
    /// The first epoch in which this node saw the present revocations.
    revoked_in: Epoch,
    assignment: Assignment,
    raft: RaftState,
    peers: Peers,
    clocks: Clocks,
    holder: LeaseHolder,
    grantor: Grantor,
    basis: GrantBasis,
    /// See [`Agent::set_served`].
    served: Epoch,
    isolation: IsolationTimer,
    elections: Elections,
    reachability: Reachability,
    controller: Controller,
    /// Epoch, voters and isolation by which the watched peers were chosen.
    watched_by: (u64, Voters, bool),
    heartbeat_at: Time,
    heartbeats: u64,
    /// Value of `heartbeats` at the last activity.
    active_at: u64,
    /// The last heartbeat whose answers may have been left unread for a while.
    deferred: u64,
    signed_off: bool,
    /// See [`Agent::await_write_counters`].
    unconfirmed_until: Time,
    requests: LeaseRequests,
    outputs: VecDeque<Output>,
}

/// Lease requests of other nodes that this voter has answered since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequests {
    pub granted: u64,
    /// The node is fenced or no member, or this voter has not applied enough of the log.
    pub refused: u64,
}

impl Agent {
    /// An agent that starts at `now`. `fences`: what [`Agent::fences`] returned when it was last made
    /// durable.
    ///
    /// # Errors
    /// The stored fencing votes cannot be decoded.
    pub fn new(
        own: NodeIdentity,
        config: ClusterConfig,
        fences: Option<&[u8]>,
        now: Time,
    ) -> Result<Self, DamagedFences> {
        let grantor = Grantor::new(config.lease, fences, now)?;
        Ok(Self {
            holder: LeaseHolder::new(config.lease),
            grantor,
            basis: GrantBasis::default(),
            // Until the driver calls `set_served`, only the epoch of the agent limits which grants count.
            served: Epoch(u64::MAX),
            isolation: IsolationTimer::new(now),
            elections: Elections::default(),
            reachability: Reachability::default(),
            controller: Controller::default(),
            watched_by: Default::default(),
            heartbeat_at: now,
            heartbeats: 0,
            active_at: 0,
            deferred: 0,
            signed_off: false,
            unconfirmed_until: now,
            requests: LeaseRequests::default(),
            outputs: VecDeque::new(),
            metadata: Arc::default(),
            revoked_in: Epoch(0),
            assignment: Assignment::default(),
            raft: RaftState::default(),
            peers: Peers::new(config.heartbeat, config.silent_after),
            clocks: Clocks::new(own.disk),
            own,
            config,
        })
    }

    #[must_use]
    pub const fn node_identity(&self) -> &NodeIdentity {
        &self.own
    }

    /// What this node sends of itself in a handshake.
    #[must_use]
    pub fn handshake_identity(&self) -> Identity {
        let NodeIdentity { cluster, node, disk, incarnation, .. } = self.own;
        let epoch = self.epoch();
        Identity { feature_level: self.config.feature_level, cluster, node, disk, incarnation, epoch }
    }

    fn epoch(&self) -> Epoch {
        Epoch(self.metadata.epoch())
    }

    /// The newest metadata that this node has.
    #[must_use]
    pub const fn metadata(&self) -> &Arc<ClusterMetadata> {
        &self.metadata
    }

    /// Where the replicas of each partition should be.
    #[must_use]
    pub const fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    /// The last reported state of this node's Raft.
    #[must_use]
    pub const fn raft_state(&self) -> &RaftState {
        &self.raft
    }

    #[must_use]
    pub const fn controller(&self) -> &Controller {
        &self.controller
    }

    #[must_use]
    pub const fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// The wall clock of this node shows `wall_ms`. To be called at the start and once per heartbeat.
    pub fn set_wall_clock(&mut self, wall_ms: u64, now: Time) {
        self.clocks.set(self.own.disk, wall_ms, now);
    }

    /// Checks the handshake of a peer. After [`HandshakeVerdict::Adopt`] the driver makes the cluster id
    /// durable and calls [`Agent::set_cluster`].
    #[must_use]
    pub fn check_peer(&self, peer: &Identity, invited: bool) -> HandshakeVerdict {
        check_peer(&self.handshake_identity(), peer, invited, &self.metadata)
    }

    /// Records that this node belongs to `cluster`. The driver has made that durable.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        let before = self.own.cluster;
        assert!(before == ClusterId::default() || before == cluster || cluster.succeeds(before));
        self.own.cluster = cluster;
    }

    /// Whether a connection may be used. Must be called again before it is, since the answer changes.
    #[must_use]
    pub fn check_link(&self, link: &PeerLink<'_>, now: Time) -> LinkCheck {
        let checked = check_link(link, self.peers.get(link.peer.disk), &self.metadata);
        let is_contested =
            matches!(checked, LinkCheck::Accepted(_)) && self.check_claim(link, now) != Claim::Accepted;
        if is_contested { LinkCheck::Contested } else { checked }
    }

    /// Whether a peer may act as the node that it names, although another process may have that node id.
    #[must_use]
    pub fn check_claim(&self, link: &PeerLink<'_>, now: Time) -> Claim {
        check_claim(link, &self.input(), self.clocks.agreed_ms(self.metadata.epoch(), now), now)
    }

    /// The disk and the address that the metadata has for the node id of a peer.
    #[must_use]
    pub fn incumbent(&self, peer: &Identity) -> Option<(DiskId, &str)> {
        incumbent(&self.metadata, peer).map(|listed| (listed.disk, listed.address))
    }

    /// Where a peer has to answer after [`LinkCheck::Unverified`] or [`LinkCheck::Contested`].
    #[must_use]
    pub fn addresses_on_record(&self, peer: &Identity) -> BTreeSet<SmolStr> {
        let listed = self.metadata.listed(peer.node, peer.disk).map(|listed| listed.address.into());
        let linked = self.peers.get(peer.disk).map(|state| state.address.clone());
        listed.chain(linked.filter(|address| !address.is_empty())).collect()
    }

    /// A control connection is open. `hello`: the peer's, if the peer dialled; it carries the addresses.
    /// Ignored unless [`Agent::check_link`] accepts it.
    pub fn handle_link_opened(&mut self, link: &PeerLink<'_>, hello: Option<&LinkHello<'_>>, now: Time) {
        let check = self.check_link(link, now);
        let LinkCheck::Accepted(verification) = check else {
            debug!(peer = %link.peer.node, ?check, "ignoring a control connection that is not accepted");
            return;
        };
        self.peers.handle_link_opened(link.peer, verification, hello, now);
        self.mark_active();
        self.update(now);
    }

    /// Whether the table of peers has capacity for this one. Otherwise its connection is refused.
    #[must_use]
    pub fn has_capacity(&self, disk: DiskId) -> bool {
        self.peers.has_capacity(disk)
    }

    /// A control connection to that incarnation of a peer is closed.
    pub fn handle_link_closed(&mut self, disk: DiskId, incarnation: Incarnation, dialled: bool, now: Time) {
        if !self.peers.handle_link_closed(disk, incarnation, dialled) {
            debug!(?disk, ?incarnation, "ignoring the end of a connection to an earlier incarnation");
            return;
        }
        self.mark_active();
        // Lease requests and their answers use only the connection that this node has dialled.
        if dialled {
            self.holder.forget_requests(disk);
        }
        self.update(now);
    }

    /// Whether this is the newest known incarnation of a peer.
    #[must_use]
    pub fn is_current(&self, disk: DiskId, incarnation: Incarnation) -> bool {
        self.peers.is_current(disk, incarnation)
    }

    /// A heartbeat arrived on a connection that the peer dialled. Returns the answer.
    ///
    /// The answer grants a lease only if this node is a voter that may grant, and the peer is a member that
    /// it has not fenced. It also tells the peer of the voters, the Raft state and the clock. A voter queues
    /// its metadata for a peer that has an older epoch.
    pub fn handle_heartbeat(&mut self, from: DiskId, heartbeat: &LinkHeartbeat, now: Time) -> Lease {
        let epoch = self.epoch();
        let is_voter = self.raft.voters.contains(self.own.disk);
        let may_grant = self.may_grant(now);
        let (voters, pending) = self.basis.sets(&self.raft);
        let mut lease = Lease {
            number: heartbeat.number,
            granted: false,
            incarnation: Incarnation::default(),
            voters,
            pending,
            epoch,
            lease_ms: self.lease_ms(),
            consensus: self.consensus_report(now),
            wall_ms: self.clocks.wall_ms(self.own.disk, now).unwrap_or(0),
        };
        let Some(peer) = self.peers.handle_heartbeat(from, heartbeat, now) else {
            debug!(disk = ?from, "refusing a lease to a peer without an accepted connection");
            return lease;
        };
        lease.incarnation = peer.incarnation;
        lease.granted = may_grant && self.grantor.grant(peer.node, peer.incarnation, &self.metadata, now);
        self.requests.granted += u64::from(lease.granted);
        self.requests.refused += u64::from(is_voter && !lease.granted);
        // Only voters send metadata. The grant counts only once the peer has this epoch, so another voter
        // gets it this way too, although it will also get it from Raft: its disk may be slow.
        if is_voter && peer.needs_metadata(epoch, heartbeat.epoch, now) {
            self.outputs.push_back(Output::State { to: from, since: heartbeat.epoch });
        }
        lease
    }

    /// The answer to a heartbeat of this node arrived.
    ///
    /// It may extend the lease of this node. It also updates what is known of the peer: its clock, its Raft
    /// state and the round trip.
    pub fn handle_lease(&mut self, from: DiskId, lease: &Lease, now: Time) {
        let Some(peer) = self.peers.handle_lease(from, lease, now) else {
            debug!(disk = ?from, "ignoring a lease from a peer without an accepted connection");
            return;
        };
        self.clocks.handle_lease(from, lease, now);
        // A grant to another incarnation of this node does not count.
        let mut lease = *lease;
        lease.granted &= lease.incarnation == self.own.incarnation && !self.signed_off;
        // An answer that was left unread for a while would make the round trip look longer than it is.
        let measured = self.holder.handle_lease(from, &lease, now).filter(|_| lease.number > self.deferred);
        let round_trip = measured.or(peer.round_trip);
        peer.round_trip = peer.sends_since.and(round_trip);
        // The controller looks at the peers with the next tick.
        self.update_lease(now);
    }

    /// A data connection to that process is open.
    pub fn handle_data_link_opened(&mut self, peer: Replica) {
        self.reachability.handle_opened(peer);
    }

    /// A data connection to that process is closed.
    pub fn handle_data_link_closed(&mut self, peer: Replica, now: Time) {
        let member =
            self.metadata.members().get(&peer.node).filter(|member| member.incarnation == peer.incarnation);
        self.reachability.handle_closed(peer, member, now);
    }

    /// A peer has sent an [`Output::LinkReport`].
    pub fn handle_link_report(&mut self, from: Replica, report: LinkReport, now: Time) {
        self.controller.handle_link_report(from, report, now);
    }

    /// Any other frame arrived from a peer.
    pub fn mark_heard(&mut self, from: DiskId, now: Time) {
        self.peers.mark_heard(from, now);
    }

    /// The state of this node's Raft has changed.
    pub fn handle_raft_state(&mut self, raft: RaftState, now: Time) {
        self.clocks.handle_voters(raft.voters);
        self.basis.update(&raft);
        self.raft = raft;
        self.update(now);
    }

    /// Metadata was applied here or arrived from a voter. Epochs may be skipped; an older one is ignored.
    pub fn handle_metadata(&mut self, metadata: Arc<ClusterMetadata>, now: Time) {
        // This is the usual case, because the driver passes the metadata of its Raft at each heartbeat.
        if metadata.epoch() <= self.metadata.epoch() {
            return;
        }
        if metadata.revoked() != self.metadata.revoked() {
            self.revoked_in = Epoch(metadata.epoch());
            if metadata.is_excluded(self.own.node) {
                self.reachability.expect_closes(&self.config, now);
            }
        }
        self.grantor.handle_metadata(&metadata, now);
        self.metadata = metadata;
        self.mark_active();
        self.update(now);
    }

    /// Whether a revocation may be confirmed although the peer of `watch` has not applied it, so that the
    /// peer must get no further messages (P13).
    #[must_use]
    pub fn may_miss_revocation(&self, watch: &mut RevocationWatch) -> bool {
        watch.update(&self.metadata, self.revoked_in)
    }

    /// A controller asks this voter to fence members. Returns a vote for each. [`Agent::fences`] must be
    /// durable before the answer is sent; the times in it count from `now`.
    ///
    /// With a fencing vote, this voter promises to grant a member no further lease, so that it can be removed
    /// safely.
    pub fn handle_fence_requests(
        &mut self,
        requests: &[FenceRequest],
        now: Time,
    ) -> Vec<(FenceTarget, FenceVote)> {
        let mut votes = Vec::with_capacity(requests.len());
        for FenceRequest { target, forced } in requests {
            let FenceTarget { node, incarnation, joined } = *target;
            let is_heard = self.peers.hears(node, incarnation, now);
            // One broken connection to the controller must not remove a member that this voter hears. A vote
            // that was cast already can't be taken back, so it is reported again.
            let vote = if is_heard && !forced && !self.grantor.is_fenced(node, joined) {
                FenceVote::PeerAlive
            } else {
                self.grantor.fence(*target).map_or(FenceVote::TableFull, |effective_at| {
                    let wait = u64::try_from(effective_at.since(now).as_micros()).unwrap_or(u64::MAX);
                    FenceVote::Cast { effective_in_us: wait }
                })
            };
            votes.push((*target, vote));
        }
        // A controller with older metadata may ask about members that are already removed.
        self.grantor.handle_metadata(&self.metadata, now);
        votes
    }

    /// This voter's fencing votes, encoded, to be made durable.
    #[must_use]
    pub fn fences(&self) -> Vec<u8> {
        self.grantor.fences()
    }

    /// Fencing votes of this voter that the metadata has not decided yet.
    #[must_use]
    pub fn pending_fences(&self) -> Vec<FenceTarget> {
        self.grantor.pending_fences().collect()
    }

    /// A voter answered a fence request of this node's controller. `pending`: all its open fencing votes.
    pub fn handle_fence_votes(
        &mut self,
        voter: DiskId,
        votes: &[(FenceTarget, FenceVote)],
        pending: &[FenceTarget],
        now: Time,
    ) {
        self.controller.handle_fence_votes(voter, votes, pending, now);
        self.update(now);
    }

    /// The members have answered [`Action::RequestLogs`] with how far their logs go. Those that have not
    /// answered are missing. The controller needs this to find the best copy of a partition.
    pub fn handle_logs(&mut self, logs: MemberLogs, now: Time) {
        self.controller.handle_logs(logs, now);
        self.update(now);
    }

    /// The controller's operation has ended. `outcome`: of a batch, if it is known.
    pub fn handle_action_done(&mut self, outcome: Option<&Outcome>, now: Time) {
        self.controller.handle_action_done(outcome, now);
        self.update(now);
    }

    /// A peer has signed off: it holds no lease any more and is about to stop.
    pub fn handle_peer_sign_off(&mut self, node: NodeId, incarnation: Incarnation, now: Time) {
        self.peers.mark_leaving(node, incarnation);
        self.update(now);
    }

    /// An operator gives up the messages of all partitions without a replica among the members, so that they
    /// begin new generations. Returns how many there are.
    pub fn abandon_offline(&mut self, now: Time) -> usize {
        let count = self.controller.abandon_offline(&self.metadata);
        self.update(now);
        count
    }

    /// Whether a write of messages is stalled on this node. To be called once per heartbeat.
    pub const fn set_store_stalled(&mut self, is_stalled: bool) {
        self.controller.set_store_stalled(is_stalled);
    }

    /// This incarnation of the node gives up its lease for good.
    pub const fn sign_off(&mut self) {
        self.signed_off = true;
    }

    /// End of this node's lease; `None` without one.
    pub fn lease_until(&mut self, now: Time) -> Option<Time> {
        if self.signed_off {
            return None;
        }
        // A shard with older metadata may still take itself for the leader of a partition that has moved. So
        // a grant counts only once the shards, and not only this agent, have the epoch that it names.
        let applied_everywhere = self.epoch().min(self.served);
        self.holder.lease_until(applied_everywhere, now)
    }

    /// All shards act by the metadata of this epoch. Grants of voters with later metadata don't count yet.
    pub fn set_served(&mut self, epoch: Epoch) {
        self.served = epoch;
    }

    #[must_use]
    pub const fn is_isolated(&self) -> bool {
        !matches!(self.isolation.isolation(), Isolation::None)
    }

    #[must_use]
    pub const fn isolation(&self) -> Isolation {
        self.isolation.isolation()
    }

    /// The Raft leader, which may be this node, if this node hears one that a majority follows.
    #[must_use]
    pub fn leader(&self, now: Time) -> Option<DiskId> {
        let input = self.input();
        // A leader that can't do its job stops saying that it leads, which lets the other voters start an
        // election.
        let leads = self.raft.leads
            && self.raft.voters.majority(|disk| input.is_alive(disk, now))
            && !self.controller.is_resigning(&input, now);
        if leads { Some(self.own.disk) } else { self.peers.leader(now) }
    }

    /// Whether this node is the controller, and takes changes from other parts of the cluster. One that has
    /// resigned does not, because no other voter can win an election while its log keeps growing (section
    /// 3.10 of Ongaro's dissertation).
    #[must_use]
    pub fn accepts_changes(&self, now: Time) -> bool {
        self.raft.is_controller && !self.controller.is_resigning(&self.input(), now)
    }

    /// What this node tells others of its Raft.
    fn consensus_report(&self, now: Time) -> ConsensusReport {
        let leadership = match self.leader(now) {
            Some(leader) if leader == self.own.disk => Leadership::Leads,
            Some(_) => Leadership::Follows,
            None => Leadership::None,
        };
        ConsensusReport { leadership, last_entry: self.raft.last_entry, write_ms: self.raft.write_ms }
    }

    /// What a voter, which may be this node, has last reported of its Raft; `None` if it is not heard.
    #[must_use]
    pub fn report_of(&self, voter: DiskId, now: Time) -> Option<ConsensusReport> {
        if voter == self.own.disk {
            Some(self.consensus_report(now))
        } else {
            self.peers.consensus(voter, now)
        }
    }

    #[must_use]
    pub fn health(&self, now: Time) -> Health {
        Health::of(&self.input(), &self.voters(), |voter| self.report_of(voter, now), now)
    }

    /// The members that this node has not been able to exchange data with for some time.
    #[must_use]
    pub const fn link_report(&self) -> &LinkReport {
        self.reachability.report()
    }

    /// Whether this node, whose stop the metadata has recorded, may end now, because no change of the voters
    /// would help (R11).
    #[must_use]
    pub fn may_stop(&self, now: Time) -> bool {
        // Voters that another node has reported are committed.
        let voters = self.voters();
        (voters != self.raft.voters || self.raft.voters_committed) && may_stop(&self.input(), &voters, now)
    }

    pub(crate) fn input(&self) -> ControllerInput<'_> {
        controller_input!(self)
    }

    /// The newest set of voters that this node knows, from its own log or from other voters.
    #[must_use]
    pub fn voters(&self) -> Voters {
        let reported = self.holder.voters();
        if reported.index > self.raft.voters.index { reported } else { self.raft.voters }
    }

    #[must_use]
    pub const fn lease_requests(&self) -> LeaseRequests {
        self.requests
    }

    /// State of each known peer, for status output and metrics.
    pub fn peers(&self, now: Time) -> impl Iterator<Item = PeerStatus> + '_ {
        self.peers.statuses(now)
    }

    /// Takes the steps that depend on time: it sends the heartbeats and the reports of broken links that are
    /// due, and evaluates the lease, the elections and the controller again.
    pub fn tick(&mut self, now: Time) {
        // A tick that comes late shows that this process did not run, and that time is not silence of the
        // peers.
        self.peers.pause_detector.handle_tick(now);
        if self.heartbeat_at <= now {
            self.heartbeat_at = now.next_multiple(self.config.heartbeat);
            self.send_heartbeats(now);
            if self.heartbeats.is_multiple_of(REPORT_HEARTBEATS.into()) {
                self.report_links(now);
            }
        }
        self.update(now);
    }

    /// When [`Agent::tick`] is due at the latest: within a quarter of a heartbeat if this voter has peers to
    /// watch. A later tick means that the process was paused.
    #[must_use]
    pub fn next_tick(&mut self, now: Time) -> Time {
        let is_idle = self.peers.is_empty() || !self.raft.voters.contains(self.own.disk);
        let soon = if is_idle { self.heartbeat_at } else { now.next_multiple(self.config.heartbeat / 4) };
        let next = soon.min(self.heartbeat_at);
        self.peers.pause_detector.expect_tick(next);
        next
    }

    /// The node has work, such as clients or requests of peers. Changes of links and metadata count as well.
    pub const fn mark_active(&mut self) {
        self.active_at = self.heartbeats;
    }

    /// Until when an idle member without a vote may leave the input of its links unread: its next heartbeat.
    /// A grant counts from when its request was sent, so reading it later does not shorten the lease.
    pub fn defer_input(&mut self, now: Time) -> Option<Time> {
        // A voter has to answer the heartbeats of others at once, or they would lose their leases.
        let is_idle = self.heartbeats - self.active_at > IDLE_HEARTBEATS
            && !self.voters().contains(self.own.disk)
            && !self.heartbeats.is_multiple_of(MEASURED_EACH);
        let next = self.heartbeat_at;
        // The lease has to outlast the pause, because the grants that extend it are among the unread input.
        let may_defer = is_idle && self.lease_until(now) >= Some(next + self.config.heartbeat);
        if !may_defer {
            return None;
        }
        self.deferred = self.heartbeats;
        Some(next)
    }

    /// For `silent_after`, this voter grants no lease unless it has dialled all other voters. One of them may
    /// know that this node's disk was rolled back and has lost fencing votes ([`super::RollbackCheck`]).
    pub fn await_write_counters(&mut self, now: Time) {
        self.unconfirmed_until = now + self.config.silent_after;
    }

    /// Whether this node may grant leases: it belongs to a set of voters that it has applied, and its peers
    /// have had the chance to tell it that its disk was rolled back (see [`Agent::await_write_counters`]).
    fn may_grant(&self, now: Time) -> bool {
        let has_confirmed =
            |voter| voter == self.own.disk || self.peers.get(voter).is_some_and(|peer| peer.dialled);
        let (applied_voters, _pending) = self.basis.sets(&self.raft);
        applied_voters.contains(self.own.disk)
            && (now >= self.unconfirmed_until || self.raft.voters.all().all(has_confirmed))
    }

    /// Whether this node is isolated and hears no majority of the voters.
    #[must_use]
    pub fn has_lost_quorum(&self, now: Time) -> bool {
        let is_heard = |voter| voter == self.own.disk || self.peers.is_alive(voter, now);
        self.is_isolated() && !self.clocks.voters().majority(is_heard)
    }

    fn lease_ms(&self) -> u32 {
        u32::try_from(self.config.lease.as_millis()).unwrap_or(u32::MAX)
    }

    /// Members send heartbeats to voters only. A voter hears them that way and a member hears the answers, so
    /// that voters notice a silent member and remove it. Two members without a vote notice each other's
    /// silence by the data connection.
    fn choose_watched(&mut self, now: Time) {
        let voters = self.voters();
        let metadata = &self.metadata;
        let by = (metadata.epoch(), voters, self.is_isolated());
        let has_changed = std::mem::replace(&mut self.watched_by, by) != by;
        let is_member = |node: NodeId, incarnation: Incarnation| {
            metadata.members().get(&node).is_some_and(|member| member.incarnation == incarnation)
        };
        // A node that knows no voters or is no member yet has to learn both from whichever peers it has.
        let watches_all = voters.present.is_empty() || !is_member(self.own.node, self.own.incarnation);
        // The voters that an isolated node knows may all have been replaced.
        let sends_all = self.is_isolated();
        let votes = voters.contains(self.own.disk);
        let directions = |disk: DiskId, peer: &PeerState| {
            let all = watches_all || !is_member(peer.node, peer.incarnation);
            let peer_votes = voters.contains(disk);
            // The first answer tells a voter how long the leases are that the peer may have granted as a
            // voter.
            let sends = all || sends_all || peer_votes || (votes && peer.lease.is_zero());
            (sends, all || votes)
        };
        self.peers.watch(directions, has_changed, now);
    }

    /// The peers that this node exchanges heartbeats with. Only those can be [silent](Agent::is_silent).
    #[must_use]
    pub fn watched(&self) -> &[DiskId] {
        self.peers.watched()
    }

    /// Whether a control connection to a peer is to be closed because no frame has arrived on it since
    /// `heard`. `dialled`: by this node. If there are no heartbeats on that connection, it ends with the
    /// other one.
    #[must_use]
    pub fn is_silent(&self, disk: DiskId, dialled: bool, heard: Time, now: Time) -> bool {
        let Some(peer) = self.peers.get(disk) else { return false };
        match if dialled { peer.sends_since } else { peer.receives_since } {
            Some(since) => self.peers.contact_since(heard.max(since), now) == Contact::Silent,
            None => peer.is_watched() && self.peers.contact(peer, now) == Contact::Silent,
        }
    }

    /// Whether this node sends heartbeats to a peer, so that [`Agent::is_silent`] notices if the connection
    /// that it has dialled breaks.
    #[must_use]
    pub fn sends_heartbeats_to(&self, disk: DiskId) -> bool {
        self.peers.get(disk).is_some_and(|peer| peer.sends_since.is_some())
    }

    /// Number of peers with a control connection.
    #[must_use]
    pub fn linked(&self) -> usize {
        self.peers.linked()
    }

    /// Sends heartbeats, which request leases; a voter also answers its own request.
    fn send_heartbeats(&mut self, now: Time) {
        self.choose_watched(now);
        self.heartbeats += 1;
        let number = self.heartbeats;
        let epoch = self.epoch();
        if (self.raft.voters.contains(self.own.disk) || self.may_grant(now)) && !self.signed_off {
            let disk = self.own.disk;
            self.holder.record_request(disk, number, now);
            let granted = self.may_grant(now)
                && self.grantor.grant(self.own.node, self.own.incarnation, &self.metadata, now);
            let incarnation = self.own.incarnation;
            let lease_ms = self.lease_ms();
            let (voters, pending) = self.basis.sets(&self.raft);
            let consensus = ConsensusReport::default();
            let lease = Lease {
                number,
                granted,
                incarnation,
                voters,
                pending,
                epoch,
                lease_ms,
                wall_ms: 0,
                consensus,
            };
            self.holder.handle_lease(disk, &lease, now);
        }
        if mutations::on(Mutation::HeartbeatNeverFires) && self.heartbeats > 20 {
            return;
        }
        let is_due = |peer: &PeerState| peer.dialled && peer.sends_since.is_some();
        for &to in self.peers.watched().iter().filter(|to| self.peers.get(**to).is_some_and(is_due)) {
            debug_assert_ne!(to, self.own.disk);
            self.holder.record_request(to, number, now);
            self.outputs.push_back(Output::Heartbeat { to, heartbeat: LinkHeartbeat { number, epoch } });
        }
    }

    /// Tells all voters, including this node, about broken links.
    fn report_links(&mut self, now: Time) {
        let voters = self.voters();
        let input = controller_input!(self);
        let reaches_majority = voters.majority(|disk| input.is_dialled(disk) && input.is_alive(disk, now));
        // A member whose links all work sends no reports.
        if !self.reachability.update(&input, reaches_majority, now) {
            return;
        }
        let report = self.reachability.report();
        let own = Replica { node: self.own.node, incarnation: self.own.incarnation };
        self.controller.handle_link_report(own, report.clone(), now);
        let others = voters.all().filter(|to| *to != self.own.disk);
        self.outputs.extend(others.map(|to| Output::LinkReport { to, report: report.clone() }));
    }

    /// Re-evaluates elections, isolation and controller after any change.
    fn update(&mut self, now: Time) {
        if !self.assignment.is_settled(&self.metadata) {
            self.assignment.update(&self.metadata, self.config.replace_after, now);
        }
        self.update_lease(now);
        // A node that is about to stop must not win an election or begin a change.
        if self.signed_off {
            return;
        }
        let report = self.consensus_report(now);
        let voters = self.voters();
        let input = controller_input!(self);
        if self.elections.update(&input, &report, &voters, self.controller.is_reluctant(&input, now), now) {
            self.outputs.push_back(Output::Stand);
        }
        self.outputs.extend(self.controller.update(&input, now).into_iter().map(Output::Action));
    }

    /// Finds out whether this node has a lease, and queues an output if its isolation has changed by that or
    /// by an exclusion.
    fn update_lease(&mut self, now: Time) {
        let has_lease = self.lease_until(now).is_some();
        let changed = self.isolation.update(&self.config, &self.metadata, self.own.node, has_lease, now);
        self.outputs.extend(changed.map(Output::Isolation));
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }
}
