//! Keys of TLS session tickets: the controller proposes each new one, and every node passes them on to its shards.

use super::Cluster;
use crate::platform::Platform;
use multibeam_proto::cluster::metadata::{ClusterMetadata, Op, TicketKey};

impl<P: Platform> Cluster<P> {
    /// As controller, proposes a key if there is none, or the newest is old.
    pub(super) fn rotate_ticket_key(&self) {
        let Some(tls) = self.inner.client_tls.as_ref().filter(|tls| tls.tickets.is_some()) else { return };
        if !self.inner.agent.borrow().facts().is_controller {
            return;
        }
        let Some(created_ms) = self.agreed_ms() else { return };
        if let Some(number) = self.metadata().due_ticket_key(tls.settings.ticket_rotation, created_ms) {
            let mut key = TicketKey { number, created_ms, secret: [0; _] };
            self.inner.platform.entropy(&mut key.secret);
            self.merge_changes(vec![Op::AddTicketKey(key)]);
        }
    }

    pub(super) fn update_ticket_keys(&self, metadata: &ClusterMetadata) {
        if let Some(tickets) = self.inner.client_tls.as_ref().and_then(|tls| tls.tickets.as_ref()) {
            tickets.set_keys(metadata.ticket_keys().iter().map(|key| (key.number, &key.secret)));
        }
    }
}
