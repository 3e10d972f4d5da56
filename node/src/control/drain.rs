//! Drain: a node gives its partitions and clients to others before it stops.
//!
//! ```text
//!  SIGTERM ─────────► member "stopping" ─┐ ┌─► leaders hand over, replicas move ─────┐
//!  'cluster drain' ─► member "draining" ─┴─┼─► the vote moves, if it has to (R11) ───┼─► stop, sign off
//!                                          └─► GOAWAY to clients, spread ────────────┘
//! ```
//!
//! The leaders of the cluster do the work: no replicas are assigned to a draining member. So nothing is lost if the node
//! dies meanwhile.

use crate::control::base::Base;
use crate::control::proposals::Proposer;
use crate::platform::Platform;
use multibeam_proto::cluster::metadata::{MemberState, Op};
use multibeam_proto::cluster::{Contact, Isolation};
use multibeam_proto::{NodeId, Redirect, Time};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Interval at which a draining node checks what it still has.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Time for which a node waits until its vote is not needed, even if `drain_max` is shorter.
const VOTE_MOVED_MAX: Duration = Duration::from_secs(15);

/// What a node still has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Left {
    clients: u64,
    leads: usize,
    replicas: usize,
}

/// How an attempt to drain has ended.
enum Drained {
    /// The node has drained and may stop.
    Yes,
    VoteNeeded,
    NoSuccessor,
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

    /// Returns once an operator wants this node to drain and stop.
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
        member.is_some_and(|it| it.incarnation == own.incarnation && it.state != MemberState::Up)
    }

    /// Whether another member is alive that does not drain.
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

    /// Before a stop: gives this node's partitions and clients to other nodes, and its vote if the majority depends on it.
    /// Returns once it has none left, no other node can take them, or `drain_max` has passed.
    pub(super) async fn drain(&self) {
        if !self.can_drain() {
            return;
        }
        // Only `cluster drain` announces the stop before the node does.
        match self.hand_over(self.is_leaving()).await {
            Drained::Yes => {}
            Drained::VoteNeeded => {
                tracing::warn!(
                    node = %self.base.id(),
                    "stopping although the cluster still needs this node's vote; it may have no majority \
                     until this node is started again"
                )
            }
            Drained::NoSuccessor => {
                tracing::warn!(
                    node = %self.base.id(),
                    "no other node can take over; stopping without handing over partitions and clients"
                )
            }
        }
    }

    /// As [`Drain::drain`], for a node whose disk may be deleted next. It never returns while the node has its vote (R11).
    /// While no other node can take over, this one serves.
    pub(super) async fn drain_for_good(&self) {
        loop {
            match self.hand_over(true).await {
                Drained::Yes => return,
                Drained::VoteNeeded => {
                    tracing::warn!(
                        node = %self.base.id(),
                        "still draining, because no other node has taken over this node's vote; check \
                         'multibeam cluster status'"
                    )
                }
                Drained::NoSuccessor => {
                    tracing::warn!(
                        node = %self.base.id(),
                        "no other node can take over, so this node keeps serving; start another node to \
                         let the drain finish"
                    );
                    self.deadline.set(None);
                    self.update_redirect();
                    while !self.can_drain() {
                        self.base.platform.sleep(CHECK_INTERVAL).await;
                    }
                }
            }
        }
    }

    /// Whether another node can take over. A change of voters may interrupt the lease for a moment, so this checks for
    /// isolation and not for the lease.
    fn can_drain(&self) -> bool {
        self.has_live_successor(self.base.own().node) && !self.base.is_isolated()
    }

    async fn hand_over(&self, for_good: bool) -> Drained {
        let own = self.base.own();
        let began = self.base.now();
        let until = began + self.base.settings.drain_max;
        let node = self.base.id();
        let left = self.left();
        tracing::info!(
            %node,
            clients = left.clients,
            leads = left.leads,
            replicas = left.replicas,
            "draining"
        );
        self.deadline.set(Some(until));
        self.update_redirect();
        while self.can_drain() {
            if !self.is_leaving() {
                let drain = Op::Drain { node: own.node, incarnation: own.incarnation, for_good };
                self.proposer.propose_changes(vec![drain]).await;
            }
            let left @ Left { clients, leads, replicas } = self.left();
            let may_stop = self.base.agent.borrow().may_stop(self.base.now());
            if may_stop && left == Left::default() {
                tracing::info!(%node, "drained");
                return Drained::Yes;
            }
            if may_stop && self.base.now() >= until {
                if until > began {
                    tracing::warn!(
                        %node,
                        clients,
                        leads,
                        replicas,
                        "not drained in time, stopping anyway; raise cluster.drain_ms to allow more time"
                    );
                }
                return Drained::Yes;
            }
            if self.base.now() >= until.max(began + VOTE_MOVED_MAX) {
                return Drained::VoteNeeded;
            }
            self.base.platform.sleep(CHECK_INTERVAL).await;
        }
        Drained::NoSuccessor
    }

    fn left(&self) -> Left {
        let own = self.base.own().node;
        let metadata = self.base.metadata();
        let records = || metadata.records().values();
        Left {
            clients: self.base.clients(),
            leads: records().filter(|record| record.leader == Some(own)).count(),
            replicas: records().filter(|it| it.in_sync.iter().any(|replica| replica.node == own)).count(),
        }
    }

    /// Tells the shards whether to redirect their clients.
    pub(super) fn update_redirect(&self) {
        let redirect = match (self.deadline.get(), self.base.agent.borrow().isolation()) {
            (Some(until), _) => Redirect::Drain { until, within: self.redirect_within(until) },
            (None, Isolation::None) => Redirect::None,
            (None, Isolation::NoLease | Isolation::Excluded) => Redirect::Isolated,
            (None, Isolation::Closed) => Redirect::Closed,
        };
        self.base.control.set_redirect(redirect);
    }

    /// Period over which the redirects of clients are spread. It ends early enough for the last client to connect
    /// elsewhere.
    fn redirect_within(&self, until: Time) -> Duration {
        let rate = f64::from(self.base.settings.redirect_rate.max(1));
        Duration::from_secs_f64(self.base.clients() as f64 / rate).min(until.since(self.base.now()) / 2)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.deadline.get().is_some()
    }
}
