//! Port: the queues and flags that the router shares with the task of one connection.

use multibeam_broker::commands::command::{PEER_PREFIX_BYTES, PeerMessages};
use multibeam_model::{Replica, ShardId};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::Notify;

/// Something that is written to a connection.
#[derive(Debug)]
pub(super) enum Outgoing {
    /// Messages of a shard, which gets them back.
    Messages(ShardId, Box<PeerMessages>),
    KeepAlive([u8; PEER_PREFIX_BYTES]),
}

impl Outgoing {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Messages(_, messages) => &messages.bytes,
            Self::KeepAlive(bytes) => bytes,
        }
    }
}

#[derive(Debug)]
pub(super) struct Port {
    pub(super) peer: Replica,
    /// Number of the link.
    pub(super) number: u64,
    /// At most one entry for each reply slot of each shard, and a keep-alive.
    pub(super) to_send: RefCell<VecDeque<Outgoing>>,
    /// Written messages, with the shards that get them back.
    pub(super) sent: RefCell<Vec<(ShardId, Box<PeerMessages>)>>,
    /// Received messages that wait for their shards, one entry per shard. The connection is read only while
    /// this is empty.
    pub(super) received: RefCell<Vec<(ShardId, Box<PeerMessages>)>>,
    /// The router has ended the link; the task closes the connection.
    pub(super) is_closed: Cell<bool>,
    /// Set by the router if a shard has found a malformed message. The connection then ends itself.
    pub(super) has_malformed_input: Cell<bool>,
    /// The connection has ended.
    pub(super) has_ended: Cell<bool>,
    /// Wakes the task.
    pub(super) changed: Notify,
    is_listed: Cell<bool>,
}

impl Port {
    pub(super) fn new(peer: Replica, number: u64) -> Rc<Self> {
        Rc::new(Self {
            peer,
            number,
            to_send: RefCell::default(),
            sent: RefCell::default(),
            received: RefCell::default(),
            is_closed: Cell::new(false),
            has_malformed_input: Cell::new(false),
            has_ended: Cell::new(false),
            changed: Notify::new(),
            is_listed: Cell::new(false),
        })
    }
}

/// Ports that have changed since the router last handled them, each listed once.
#[derive(Debug, Default)]
pub(super) struct ChangedPorts {
    ports: RefCell<VecDeque<Rc<Port>>>,
    bell: Notify,
}

impl ChangedPorts {
    pub(super) fn add(&self, port: &Rc<Port>) {
        if !port.is_listed.replace(true) {
            self.ports.borrow_mut().push_back(Rc::clone(port));
            self.bell.notify_one();
        }
    }

    pub(super) fn take(&self) -> Option<Rc<Port>> {
        let port = self.ports.borrow_mut().pop_front()?;
        port.is_listed.set(false);
        Some(port)
    }

    /// Waits until a port was added.
    pub(super) async fn added(&self) {
        self.bell.notified().await;
    }
}
