//! Keys of TLS session tickets: the controller proposes each new one, and every node passes them on to its
//! shards.

use crate::config::Current;
use crate::control::base::Base;
use crate::control::proposals::Proposer;
use crate::control::reload::Reloader;
use crate::platform::Platform;
use multibeam_cluster::metadata::{ClusterMetadata, Op, TicketKey};
use multibeam_transport::tls::Tickets;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Rotates the keys of session tickets, and publishes them.
pub(super) struct TicketKeys<P: Platform> {
    base: Rc<Base<P>>,
    reloader: Rc<Reloader<P>>,
    proposer: Rc<Proposer<P>>,
    /// The keys that were published last.
    published: RefCell<Vec<TicketKey>>,
}

impl<P: Platform> TicketKeys<P> {
    pub(super) fn new(base: &Rc<Base<P>>, reloader: &Rc<Reloader<P>>, proposer: &Rc<Proposer<P>>) -> Self {
        Self {
            base: Rc::clone(base),
            reloader: Rc::clone(reloader),
            proposer: Rc::clone(proposer),
            published: RefCell::default(),
        }
    }

    /// As controller, proposes a key if there is none, or the newest is old.
    pub(super) fn rotate(&self) {
        let Some(rotation) = self.ticket_rotation() else { return };
        if !self.base.is_controller() {
            return;
        }
        // Until the voters' time is known, the key has to wait for a later heartbeat.
        let Some(created_ms) = self.base.agreed_ms() else { return };
        if let Some(number) = self.base.metadata().due_ticket_key(rotation, created_ms) {
            let mut key = TicketKey { number, created_ms, secret: [0; _] };
            self.base.platform.entropy(&mut key.secret);
            self.proposer.merge_changes(vec![Op::AddTicketKey(key)]);
        }
    }

    /// Publishes the keys in the metadata for the shards, if they differ from those that were published last.
    pub(super) fn update(self: &Rc<Self>, metadata: &ClusterMetadata) {
        let Some(rotation) = self.ticket_rotation() else { return };
        if self.published.replace(metadata.ticket_keys().to_vec()) == metadata.ticket_keys() {
            return;
        }
        let ticket_keys = Rc::clone(self);
        self.base.platform.spawn(async move {
            let change = |next: &mut Current| {
                let keys = ticket_keys.published.borrow();
                let tickets = Tickets::new(rotation, keys.iter().map(|key| (key.number, &key.secret)));
                if let Some(tls) = &mut next.transports.tls {
                    Arc::make_mut(tls).ticketer = Arc::new(tickets);
                }
            };
            ticket_keys.reloader.publish(change).await;
        });
    }

    /// `None` if this node issues no tickets.
    fn ticket_rotation(&self) -> Option<Duration> {
        self.reloader
            .current()
            .config
            .tls
            .as_ref()
            .filter(|tls| !tls.early_data && tls.client_ca.is_none())
            .map(|tls| tls.ticket_rotation)
    }
}
