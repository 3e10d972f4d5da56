//! The proxy in front of the client ports of all nodes. It is only simulated as far as its restart goes.

use crate::plan::{CLIENT_HOSTS, HOSTILE_HOST};
use std::cell::{Cell, RefCell};
use std::net::{Ipv4Addr, SocketAddr};
use tokio::sync::oneshot;

#[derive(Debug, Default)]
pub struct Proxy {
    /// Closes each connection, in the order in which they were opened.
    connections: RefCell<Vec<oneshot::Sender<()>>>,
    /// The number of faults that keep it stopped.
    outages: Cell<usize>,
}

impl Proxy {
    /// Closes all connections, and refuses new ones until [`Proxy::start`]. Returns whether there was a
    /// connection.
    pub(crate) fn stop(&self) -> bool {
        self.outages.update(|count| count + 1);
        self.connections.take().into_iter().filter_map(|close| close.send(()).ok()).count() > 0
    }

    pub(crate) fn start(&self) {
        self.outages.update(|count| count - 1);
    }

    /// For a new connection: a receiver that completes when the proxy closes it, or `None` if the proxy is
    /// stopped.
    pub(super) fn connect(&self) -> Option<oneshot::Receiver<()>> {
        if self.outages.get() > 0 {
            return None;
        }
        let (close, closed) = oneshot::channel();
        self.connections.borrow_mut().push(close);
        Some(closed)
    }
}

/// Addresses of the hostile user in plans with tokens.
const ADDRESSES: u16 = 8;

/// The address of a peer as a node sees it. A simulated host has only one, so those of the hostile user are
/// made up here.
pub(super) fn apparent_address(has_tokens: bool, peer: SocketAddr) -> SocketAddr {
    if !has_tokens || peer.ip() != turmoil::lookup(CLIENT_HOSTS[HOSTILE_HOST]) {
        return peer;
    }
    (Ipv4Addr::new(10, 66, (peer.port() % ADDRESSES) as u8, 1), peer.port()).into()
}
