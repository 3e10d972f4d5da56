//! Keys of TLS session tickets: the controller proposes each new one, and every node passes them on to its shards.

use super::Cluster;
use crate::config::Current;
use crate::platform::Platform;
use multibeam_proto::cluster::metadata::{ClusterMetadata, Op, TicketKey};
use multibeam_transport::tls::Tickets;
use std::sync::Arc;
use std::time::Duration;

impl<P: Platform> Cluster<P> {
    /// As controller, proposes a key if there is none, or the newest is old.
    pub(super) fn rotate_ticket_key(&self) {
        let Some(rotation) = self.ticket_rotation() else { return };
        if !self.inner.agent.borrow().raft_state().is_controller {
            return;
        }
        let Some(created_ms) = self.agreed_ms() else { return };
        if let Some(number) = self.metadata().due_ticket_key(rotation, created_ms) {
            let mut key = TicketKey { number, created_ms, secret: [0; _] };
            self.inner.platform.entropy(&mut key.secret);
            self.merge_changes(vec![Op::AddTicketKey(key)]);
        }
    }

    pub(super) fn update_ticket_keys(&self, metadata: &ClusterMetadata) {
        let Some(rotation) = self.ticket_rotation() else { return };
        if self.inner.ticket_keys.replace(metadata.ticket_keys().to_vec()) == metadata.ticket_keys() {
            return;
        }
        let cluster = self.clone();
        self.inner.platform.spawn(async move {
            let change = |next: &mut Current| {
                let keys = cluster.inner.ticket_keys.borrow();
                let tickets = Tickets::new(rotation, keys.iter().map(|key| (key.number, &key.secret)));
                if let Some(tls) = &mut next.transports.tls {
                    Arc::make_mut(tls).ticketer = Arc::new(tickets);
                }
            };
            cluster.publish(change).await;
        });
    }

    /// `None` if this node issues no tickets.
    fn ticket_rotation(&self) -> Option<Duration> {
        self.current()
            .config
            .tls
            .as_ref()
            .filter(|tls| !tls.early_data && tls.client_ca.is_none())
            .map(|tls| tls.ticket_rotation)
    }
}
