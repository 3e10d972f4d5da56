//! Reports the number of clients to the controller, and asks those to leave that exceed this node's share.

use super::Cluster;
use super::requests::{self, Leaving, Load};
use crate::platform::Platform;
use multibeam_proto::NodeId;
use multibeam_proto::cluster::{REPORT_INTERVAL, Surplus};
use std::convert::Infallible;
use std::io;

impl<P: Platform> Cluster<P> {
    /// Runs as long as the node.
    pub(super) async fn balance_clients(&self) -> io::Result<Infallible> {
        let mut wait_until = self.inner.platform.timer()?;
        let heartbeat = self.inner.settings.times.heartbeat.min(REPORT_INTERVAL);
        loop {
            // Together with a heartbeat, but not with the reports of all other nodes: each answer builds on the earlier ones.
            wait_until((self.now() + (REPORT_INTERVAL - heartbeat / 2)).next_multiple(heartbeat)).await?;
            let is_alone = self.metadata().members().len() < 2;
            if is_alone || self.is_isolated() || self.inner.draining.get().is_some() {
                continue;
            }
            if let Some(surplus) = self.report_clients().await.filter(|surplus| surplus.clients > 0) {
                let (node, clients) = (self.id(), surplus.clients);
                tracing::debug!(%node, clients, "redirecting clients to nodes that have fewer");
                self.inner.control.balance(surplus);
            }
        }
    }

    /// `None` if the controller is unknown or of an earlier version.
    async fn report_clients(&self) -> Option<Surplus> {
        let (node, clients) = (self.own().node, self.clients());
        let is_controller = self.inner.agent.borrow().facts().is_controller;
        if is_controller {
            return Some(self.weigh_clients(node, clients));
        }
        let bytes = requests::encode(&Load { clients });
        // Only the controller's answer has content.
        let Leaving { clients, to_nodes } =
            self.ask_controller(requests::LOAD, &bytes, requests::decode).await?;
        Some(Surplus { clients, to_nodes: to_nodes.into_iter().map(Into::into).collect() })
    }

    /// As controller: how many clients of that node should leave.
    pub(super) fn weigh_clients(&self, node: NodeId, clients: u64) -> Surplus {
        let rate = self.inner.settings.redirect_rate;
        let mut balance = self.inner.balance.borrow_mut();
        balance.report(&self.metadata(), node, clients, rate, self.now())
    }
}
