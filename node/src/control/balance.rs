//! Reports the load of this node to the controller. The answer says how many clients exceed this node's
//! share, and which other nodes have capacity for the clients that it can't admit.

use crate::control::base::Base;
use crate::control::drain::Drain;
use crate::control::requests::{self, LoadAnswer};
use crate::platform::Platform;
use multibeam_broker::commands::command::SpareCapacity;
use multibeam_broker::stats::Stat;
use multibeam_cluster::{Balance, REPORT_INTERVAL, Surplus};
use multibeam_wire::link::NodeId;
use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;

/// Numbers of clients since the start.
#[derive(Clone, Copy, Debug, Default)]
struct Admissions {
    admitted: u64,
    delayed: u64,
}

/// Balances the clients between the nodes.
pub(super) struct Balancer<P: Platform> {
    base: Rc<Base<P>>,
    drain: Rc<Drain<P>>,
    /// The numbers of clients that the nodes have reported. Only the controller uses them.
    balance: RefCell<Balance>,
}

impl<P: Platform> Balancer<P> {
    pub(super) fn new(base: &Rc<Base<P>>, drain: &Rc<Drain<P>>) -> Self {
        Self { base: Rc::clone(base), drain: Rc::clone(drain), balance: RefCell::default() }
    }

    /// Reports the load once per [`REPORT_INTERVAL`], and passes the controller's answer on to the shards.
    /// Runs as long as the node, unless its timer fails.
    pub(super) async fn run(self: Rc<Self>) -> io::Result<Infallible> {
        let mut wait_until = self.base.platform.timer()?;
        let heartbeat = self.base.settings.times.heartbeat.min(REPORT_INTERVAL);
        let mut counted = Admissions::default();
        loop {
            // A report is sent together with a heartbeat. Nodes report at different times, because each
            // answer depends on the earlier ones.
            wait_until((self.base.now() + (REPORT_INTERVAL - heartbeat / 2)).next_multiple(heartbeat))
                .await?;
            let room = self.room(&mut counted);
            let is_alone = self.base.metadata().members().len() < 2;
            // A node that is isolated or drains redirects all its clients anyway.
            let is_quiet = is_alone || self.base.is_isolated() || self.drain.is_draining();
            let answer = if is_quiet { None } else { self.report_clients(room).await };
            let (mut surplus, mut room) = answer.unwrap_or_default();
            // Clients must not learn the addresses of other nodes. They are still asked to reconnect.
            if !self.base.settings.announce_nodes {
                surplus.to_nodes = Default::default();
                room = SpareCapacity::default();
            }
            self.base.control.set_room(room);
            if surplus.clients > 0 {
                let node = self.base.id();
                let clients = surplus.clients;
                tracing::debug!(%node, clients, "redirecting clients to less loaded nodes");
                self.base.control.balance(surplus);
            }
        }
    }

    /// How many more clients per second this node could admit. `counted` holds the numbers of admitted and
    /// delayed clients at the last call.
    fn room(&self, counted: &mut Admissions) -> u32 {
        let sum = |stat| self.base.total(stat);
        let present = Admissions { admitted: sum(Stat::Admitted), delayed: sum(Stat::AdmissionsDelayed) };
        let before = std::mem::replace(counted, present);
        let by_rate = sum(Stat::AdmissionsMax).saturating_sub(present.admitted - before.admitted);
        let by_limit = sum(Stat::ConnectionsMax).saturating_sub(sum(Stat::Connections));
        // A node that has had to delay a client since the last report has no capacity to offer.
        let room = if present.delayed == before.delayed { by_rate.min(by_limit) } else { 0 };
        // A power of two changes seldom, and each change wakes the shards of all nodes.
        room.checked_ilog2().map_or(0, |bits| 1 << bits.min(u32::BITS - 1))
    }

    /// Tells the controller how many clients this node has, and its `room`. Returns the clients that should
    /// leave, and the other nodes with capacity. Returns `None` if no controller has answered.
    async fn report_clients(&self, room: u32) -> Option<(Surplus, SpareCapacity)> {
        let node = self.base.own().node;
        let clients = self.base.connections();
        if self.base.is_controller() {
            return Some(self.assign_clients(node, clients, room));
        }
        let bytes = requests::encode(&(clients, room));
        // Only the controller's answer has content.
        let (clients, to_nodes, room): LoadAnswer =
            self.base.ask_controller(requests::LOAD, &bytes, requests::decode).await?;
        Some((Surplus { clients, to_nodes }, room))
    }

    /// Runs on the controller. Decides how many clients of `node` should leave, and returns the other nodes
    /// that have capacity.
    pub(super) fn assign_clients(&self, node: NodeId, clients: u64, room: u32) -> (Surplus, SpareCapacity) {
        let rate = self.base.settings.redirect_rate;
        let metadata = self.base.metadata();
        let now = self.base.now();
        let mut balance = self.balance.borrow_mut();
        let surplus = balance.report(&metadata, node, clients, rate, now);
        (surplus, balance.report_capacity(&metadata, node, room, now))
    }
}
