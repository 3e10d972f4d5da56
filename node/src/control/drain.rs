//! Drain: a node gives its partitions and clients to others before it stops.
//!
//! ```text
//!  SIGTERM ─────────► member "stopping" ─┐ ┌─► leaders hand over, replicas move ─────┐
//!  'cluster drain' ─► member "draining" ─┴─┼─► the vote moves, if it has to (R11) ───┼─► stop, sign off
//!                                          └─► GOAWAY to clients, spread ────────────┘
//! ```
//!
//! The leaders of the cluster do the work: no replicas are assigned to a draining member. So nothing is lost
//! if the node dies meanwhile.

use crate::control::base::Base;
use crate::control::proposals::Proposer;
use crate::platform::Platform;
use multibeam_broker::commands::command::Redirect;
use multibeam_broker::stats::Stat;
use multibeam_cluster::metadata::{Departure, MemberState, Op};
use multibeam_cluster::{Contact, Isolation};
use multibeam_model::Time;
use multibeam_wire::link::NodeId;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Interval at which a draining node checks what it still has.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Time for which a node waits until its vote is not needed, even if `drain_max` is shorter.
const VOTE_MOVED_MAX: Duration = Duration::from_secs(15);

/// Time for which a stopping node waits until the cluster has recorded that. Otherwise it would count as
/// failed.
const ANNOUNCED_MAX: Duration = Duration::from_secs(1);

/// Time for which a stopping member waits for a lease, if it still reaches a node that could take over.
const LEASE_AWAITED_MAX: Duration = Duration::from_secs(1);

/// Interval at which a drain for good logs what it still waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// What a node still has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Left {
    clients: u64,
    leads: usize,
    replicas: usize,
}

/// Which replicas a node has to hand over before it stops.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HandOver {
    /// Its disk may be deleted next.
    All,
    /// It is expected back, so it keeps those that too few members are left to take over.
    Movable,
}

/// Drains this node, and tells the shards when to redirect their clients.
pub(super) struct Drain<P: Platform> {
    base: Rc<Base<P>>,
    proposer: Rc<Proposer<P>>,
    /// The deadline for moving this node's clients to other nodes; `None` unless the node drains.
    deadline: Cell<Option<Time>>,
}

impl<P: Platform> Drain<P> {
    pub(super) fn new(base: &Rc<Base<P>>, proposer: &Rc<Proposer<P>>) -> Self {
        Self { base: Rc::clone(base), proposer: Rc::clone(proposer), deadline: Cell::default() }
    }

    /// Returns once the metadata says that this node is about to stop. Unless the node has announced that
    /// itself, an operator wants it to drain.
    pub(super) async fn requested(&self) {
        while !self.is_leaving() {
            self.base.progress.notified().await;
        }
    }

    /// Whether the cluster knows that this node is about to stop, for good or not.
    fn is_leaving(&self) -> bool {
        let agent = self.base.agent.borrow();
        let own = agent.node_identity();
        let member = agent.metadata().members().get(&own.node);
        member.is_some_and(|member| member.incarnation == own.incarnation && member.state != MemberState::Up)
    }

    /// Whether a member other than `node` is alive and not about to stop. That may be this node.
    pub(super) fn has_live_successor(&self, node: NodeId) -> bool {
        let agent = self.base.agent.borrow();
        let own = agent.node_identity().node;
        let is_alive = |disk| {
            agent.peers(self.base.now()).any(|peer| peer.disk == disk && peer.contact != Contact::Silent)
        };
        agent.metadata().members().iter().any(|(other, member)| {
            *other != node && member.state == MemberState::Up && (*other == own || is_alive(member.disk))
        })
    }

    /// Before a stop: gives this node's partitions and clients to other nodes, and its vote if the majority
    /// depends on it. Returns once it has none left, no other node can take them, or `drain_max` has passed.
    pub(super) async fn drain(&self) {
        let node = self.base.id();
        let began = self.base.now();
        // Only `cluster drain` announces the stop before the node does.
        let for_good = self.is_leaving();
        let until = self.can_drain().then(|| self.begin_redirect());
        if self.base.metadata().members().len() > 1 && !self.base.is_isolated() {
            self.base.platform.timeout(ANNOUNCED_MAX, self.await_announcement(for_good)).await;
        }
        // Another node may have come back during the announcement.
        let until = match until {
            Some(until) => until,
            None if self.can_drain_soon().await => self.begin_redirect(),
            None => return,
        };
        while self.can_drain_soon().await {
            self.announce(for_good).await;
            let left @ Left { clients, leads, replicas } = self.left(HandOver::Movable);
            // `may_stop` only concerns the vote: it is true once no change of the voters would help.
            let may_stop = self.base.agent.borrow().may_stop(self.base.now());
            if may_stop && left == Left::default() {
                return tracing::info!(%node, "drained");
            }
            if may_stop && self.base.now() >= until {
                // With `drain_ms = 0`, the operator has chosen not to wait.
                if !self.base.settings.drain_max.is_zero() {
                    tracing::warn!(
                        %node,
                        clients,
                        leads,
                        replicas,
                        "not drained in time, stopping anyway; raise cluster.drain_ms to allow more time"
                    );
                }
                return;
            }
            // Stopping with a vote that is needed stops the whole cluster, so that gets more time than the
            // rest.
            if self.base.now() >= until.max(began + VOTE_MOVED_MAX) {
                return tracing::warn!(
                    %node,
                    "stopping although the cluster still needs this node's vote; it may have no majority \
                     until this node is started again"
                );
            }
            self.base.platform.sleep(CHECK_INTERVAL).await;
        }
        tracing::info!(
            %node,
            "no other node can take over; stopping without handing over partitions and clients"
        );
    }

    /// Gives all replicas, clients and the vote to other nodes, because this node's disk may be deleted next.
    /// It never returns while the node has a replica or its vote (R11). While no other node can take over,
    /// this one stops redirecting its clients and serves.
    pub(super) async fn drain_for_good(&self) {
        while !self.hand_over_all().await {
            tracing::warn!(
                node = %self.base.id(),
                "no other node can take over, so this node keeps serving; start another node to let the \
                 drain finish"
            );
            self.deadline.set(None);
            self.update_redirect();
            while !self.can_drain() {
                self.base.platform.sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Redirects the clients, and returns true once this node has neither a replica nor a vote. It waits for
    /// clients only for `drain_max`. Returns false if no other node can take over any more.
    async fn hand_over_all(&self) -> bool {
        let node = self.base.id();
        let until = self.begin_redirect();
        let mut logged_at = self.base.now();
        while self.can_drain() {
            let for_good = true;
            self.announce(for_good).await;
            let now = self.base.now();
            let Left { clients, leads, replicas } = self.left(HandOver::All);
            let may_stop = self.base.agent.borrow().may_stop(now);
            if may_stop && replicas == 0 && (clients == 0 || now >= until) {
                tracing::info!(%node, "drained");
                return true;
            }
            if now.since(logged_at) >= LOG_INTERVAL {
                logged_at = now;
                tracing::info!(%node, leads, replicas, has_vote = !may_stop, "still draining");
            }
            self.base.platform.sleep(CHECK_INTERVAL).await;
        }
        false
    }

    /// After the sign-off: waits until this node has learned that it is no longer a member, for as long as an
    /// election may take.
    pub(super) async fn await_departure(&self) {
        let own = self.base.own().node;
        let deadline = self.base.now() + self.proposer.agreed_max();
        while self.base.metadata().members().contains_key(&own) && self.base.now() < deadline {
            self.base.platform.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Whether another node can take over. A change of voters may interrupt the lease for a moment, so this
    /// checks for isolation and not for the lease.
    fn can_drain(&self) -> bool {
        self.has_live_successor(self.base.own().node) && !self.base.is_isolated()
    }

    /// As [`Drain::can_drain`], but it waits for the lease of a node that has just joined again. Such a node
    /// may lead partitions already.
    async fn can_drain_soon(&self) -> bool {
        let until = self.base.now() + LEASE_AWAITED_MAX;
        let own = self.base.own().node;
        let may_get_lease =
            || self.has_live_successor(own) && self.base.metadata().members().contains_key(&own);
        while self.base.is_isolated() && may_get_lease() && self.base.now() < until {
            self.base.platform.sleep(CHECK_INTERVAL).await;
        }
        self.can_drain()
    }

    /// Begins to redirect the clients, and returns the deadline for that.
    fn begin_redirect(&self) -> Time {
        let Left { clients, leads, replicas } = self.left(HandOver::All);
        tracing::info!(node = %self.base.id(), clients, leads, replicas, "draining");
        let until = self.base.now() + self.base.settings.drain_max;
        self.deadline.set(Some(until));
        self.update_redirect();
        until
    }

    /// Tells the controller that this node is about to stop, unless the metadata says so. `for_good` means
    /// that the node is not expected back. The request may be lost, so callers repeat it.
    async fn announce(&self, for_good: bool) {
        if !self.is_leaving() {
            let own = self.base.own();
            let drain = Op::Drain { node: own.node, incarnation: own.incarnation, for_good };
            self.proposer.propose_changes(vec![drain]).await;
        }
    }

    async fn await_announcement(&self, for_good: bool) {
        while !self.is_leaving() {
            self.announce(for_good).await;
            self.base.platform.timeout(CHECK_INTERVAL, self.requested()).await;
        }
    }

    /// The clients, leaderships and replicas that this node still has to hand over.
    fn left(&self, hand_over: HandOver) -> Left {
        let own = self.base.own().node;
        let metadata = self.base.metadata();
        let staying = metadata.members().values().filter(|member| member.state == MemberState::Up).count();
        let records = || metadata.records_of(own).map(|(_, record)| record);
        Left {
            // A connection without a handshake can't be asked to move, and may stay silent for longer than
            // the drain takes.
            clients: self.base.total(Stat::Sessions),
            leads: records().filter(|record| record.leader == Some(own)).count(),
            replicas: records()
                .filter(|record| hand_over == HandOver::All || usize::from(record.min_in_sync) <= staying)
                .count(),
        }
    }

    /// Tells the shards whether to redirect their clients. That depends on the drain, and else on the
    /// isolation of the node, so it has to be called when either changes.
    pub(super) fn update_redirect(&self) {
        let redirect = match (self.deadline.get(), self.base.agent.borrow().isolation()) {
            (Some(until), _) => Redirect::Drain { until, within: self.redirect_within(until) },
            (None, Isolation::None) => Redirect::None,
            (None, Isolation::NoLease | Isolation::Excluded) => Redirect::Isolated,
            (None, Isolation::Closed) => Redirect::Closed,
        };
        self.base.control.set_redirect(redirect);
    }

    /// Period over which the redirects of clients are spread. It ends early enough for the last client to
    /// connect elsewhere.
    fn redirect_within(&self, until: Time) -> Duration {
        let rate = f64::from(self.base.settings.redirect_rate.max(1));
        Duration::from_secs_f64(self.base.connections() as f64 / rate).min(until.since(self.base.now()) / 2)
    }

    /// Whether this process has left the cluster for good.
    pub(super) fn is_drained(&self) -> bool {
        let agent = self.base.agent.borrow();
        let own = agent.own_replica();
        let departed = agent.metadata().departed().get(&own.node);
        departed.is_some_and(|gone| gone.incarnation == own.incarnation && gone.reason == Departure::Drained)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.deadline.get().is_some()
    }
}
