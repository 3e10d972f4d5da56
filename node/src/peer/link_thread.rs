//! Link thread: carries messages between the home shards of different nodes, so that no data load delays a
//! heartbeat.
//!
//! ```text
//!  runtime thread ─── DataLinks ───► serve: a task for each connection
//!                                                 │
//!  home shards ◄─── mailbox ───► Router ◄─ Port ─► Connection ◄───► peer
//! ```
//!
//! The runtime thread dials and accepts data connections, checks the peer and then hands them over. This
//! thread reads only the prefixes of messages and not their contents. Between two nodes there is one
//! connection for both directions. A newer one replaces it, and has a higher number.

mod connection;
mod counters;
mod framing;
mod port;
mod router;

pub use counters::{LinkCounters, LinkTraffic};

use crate::peer::link_tls::MaybeTls;
use crate::platform::{LinkThread, RuntimeMailbox};
use connection::Connection;
use multibeam_broker::commands::command::{PEER_MESSAGE_BYTES_MAX, PeerMessages};
use multibeam_model::Replica;
use port::{ChangedPorts, Port};
use router::Router;
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinSet, yield_now};

/// Established connections on their way to the link thread: one from each member, if all nodes start at once.
const HANDED_OVER_MAX: usize = multibeam_cluster::MEMBERS_MAX;

/// Bytes that are read from a connection at once. More would not save system calls, and would delay the
/// others.
const READ_BYTES_MAX: usize = 256 << 10;

/// Settings of the link thread.
#[derive(Clone, Debug)]
pub struct LinkSetup {
    /// Id of this node for logs.
    pub node: String,
    /// Number of shards.
    pub shards: u16,
    /// Requests of one thread to another that may be unanswered.
    pub ring_replies: usize,
    /// A connection that has nothing to send sends a keep-alive this often, or less often in a large cluster.
    pub heartbeat: Duration,
    /// A connection is closed when the peer was silent for this long.
    pub silent_after: Duration,
}

/// Why a data connection ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkEnd {
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("closed by the peer")]
    Closed,
    #[error("the peer was silent for {} ms", .0.as_millis())]
    Silent(Duration),
    #[error("a newer connection from the peer has replaced it")]
    Replaced,
    #[error("the peer sent a message of {0} bytes; the limit is {PEER_MESSAGE_BYTES_MAX}")]
    MessageTooLong(u32),
    #[error("the peer sent a message that cannot be decoded")]
    MalformedMessage,
    #[error("the peer may have missed a revocation of tokens")]
    PeerOutdated,
    #[error("this node is stopping")]
    Stopping,
}

impl LinkEnd {
    /// Whether the peer broke the protocol, as it would again.
    pub(crate) const fn is_violation(&self) -> bool {
        matches!(self, Self::MessageTooLong(_) | Self::MalformedMessage)
    }
}

/// An established connection. It has no unread input except `input`.
#[derive(Debug)]
struct DataLink<S> {
    peer: Replica,
    stream: MaybeTls<S>,
    input: Vec<u8>,
    ended: oneshot::Sender<LinkEnd>,
    /// The runtime thread sends the reason if it wants the connection to end.
    close: oneshot::Receiver<LinkEnd>,
}

/// Hands data connections over to the link thread.
#[derive(Debug)]
pub struct DataLinks<S> {
    links: mpsc::Sender<DataLink<S>>,
    counters: Arc<LinkCounters>,
}

/// The receiving end of [`DataLinks`].
#[derive(Debug)]
pub struct NewLinks<S> {
    links: mpsc::Receiver<DataLink<S>>,
    counters: Arc<LinkCounters>,
}

#[must_use]
pub fn data_links<S>() -> (DataLinks<S>, NewLinks<S>) {
    let (sender, receiver) = mpsc::channel(HANDED_OVER_MAX);
    let counters = Arc::<LinkCounters>::default();
    (DataLinks { links: sender, counters: Arc::clone(&counters) }, NewLinks { links: receiver, counters })
}

impl<S> DataLinks<S> {
    /// Hands over a connection whose handshake is complete, with the bytes that were received after it.
    /// Returns when the connection has ended. It is closed with [`LinkEnd::PeerOutdated`] if `outdated`
    /// completes first.
    pub async fn run(
        &self,
        peer: Replica,
        stream: MaybeTls<S>,
        input: Vec<u8>,
        outdated: impl Future<Output = ()>,
    ) -> LinkEnd {
        let (ended, mut end) = oneshot::channel();
        let (closer, close) = oneshot::channel();
        let _ = self.links.send(DataLink { peer, stream, input, ended, close }).await;
        let end = tokio::select! {
            biased;
            end = &mut end => end,
            () = outdated => {
                // The connection may just have ended for another reason.
                let _ = closer.send(LinkEnd::PeerOutdated);
                end.await
            }
        };
        end.unwrap_or(LinkEnd::Stopping)
    }

    #[must_use]
    pub fn traffic(&self) -> LinkTraffic {
        self.counters.load()
    }
}

/// Buffers for received messages that are kept for reuse.
const SPARES_MAX: usize = 32;

/// A larger buffer held a rare long message; its memory is freed.
const SPARE_BYTES_MAX: usize = 2 * READ_BYTES_MAX;

/// What the router and all connections share.
#[derive(Debug)]
struct Shared {
    setup: LinkSetup,
    counters: Arc<LinkCounters>,
    changed_ports: ChangedPorts,
    /// Number of open connections.
    connections: Cell<usize>,
    /// Holds input only while a connection is being read.
    read_buffer: RefCell<Vec<u8>>,
    #[allow(clippy::vec_box, reason = "commands contain boxes, which are reused")]
    spares: RefCell<Vec<Box<PeerMessages>>>,
}

impl Shared {
    fn new(setup: LinkSetup, counters: Arc<LinkCounters>) -> Rc<Self> {
        Rc::new(Self {
            setup,
            counters,
            changed_ports: ChangedPorts::default(),
            connections: Cell::default(),
            read_buffer: RefCell::new(vec![0; READ_BYTES_MAX]),
            spares: RefCell::default(),
        })
    }

    /// An empty buffer for messages that arrived by `port`.
    fn buffer_for(&self, port: &Port) -> Box<PeerMessages> {
        let mut messages = self.spares.borrow_mut().pop().unwrap_or_default();
        messages.peer = port.peer;
        messages.link = port.number;
        messages.bytes.clear();
        messages
    }

    fn reuse(&self, messages: Box<PeerMessages>) {
        let mut spares = self.spares.borrow_mut();
        if spares.len() < SPARES_MAX && messages.bytes.capacity() <= SPARE_BYTES_MAX {
            spares.push(messages);
        }
    }
}

/// Runs the link thread until the [`DataLinks`] are dropped. It starts a task for each connection from
/// `new_links`, and runs the router between them and the shards' `mailbox`.
pub async fn serve<T: LinkThread, M: RuntimeMailbox>(
    thread: T,
    mailbox: M,
    setup: LinkSetup,
    new_links: NewLinks<T::Stream>,
) {
    let NewLinks { mut links, counters } = new_links;
    let shared = Shared::new(setup, counters);
    let mut router = Router::new(mailbox, Rc::clone(&shared));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        shared.connections.set(connections.len());
        let can_wait = router.settle();
        tokio::select! {
            biased;
            link = links.recv() => {
                let Some(link) = link else { return };
                // `None`: there already is a link to a later incarnation of that node.
                let Some(port) = router.open(link.peer) else {
                    let _ = link.ended.send(LinkEnd::Replaced);
                    continue;
                };
                connections.spawn_local(run_link(thread.clone(), link, port, Rc::clone(&shared)));
            }
            () = yield_now(), if !can_wait => {}
            () = router.rung(), if can_wait => {}
            () = shared.changed_ports.added(), if can_wait => {}
        }
    }
}

/// Runs one data connection on this thread, and then tells the runtime thread why it has ended.
async fn run_link<T: LinkThread>(thread: T, link: DataLink<T::Stream>, port: Rc<Port>, shared: Rc<Shared>) {
    let DataLink { mut stream, input, ended, close, .. } = link;
    let node = shared.setup.node.clone();
    let peer = super::hex(port.peer.node.0);
    let number = port.number;
    tracing::info!(%node, %peer, link = number, "data link up");
    let adopted = thread.adopt(stream.transport());
    let connection = Connection::new(thread, stream, port, shared);
    let end = match adopted {
        Ok(()) => connection.run(&input, close).await,
        Err(error) => connection.end(error.into()),
    };
    if end.is_violation() {
        tracing::warn!(%node, %peer, link = number, reason = %end, "data link down");
    } else {
        tracing::info!(%node, %peer, link = number, reason = %end, "data link down");
    }
    // The task that waits for it may have gone.
    let _ = ended.send(end);
}
