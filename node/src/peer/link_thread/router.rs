//! Router of the link thread: moves messages between the mailbox and the ports of the connections.
//!
//! ```text
//!  SendToPeer ──────► Port::to_send    written, or link gone ──► SentToPeer
//!  FromPeer ◄──────── Port::received   HandledFromPeer ──► the next one; the connection is read again
//!  PeerLink ◄──────── number of the present link, a latest value for each node and shard
//! ```
//!
//! Nothing here waits: what a shard can't take stays in its port, and only the connection of that port
//! remains unread (R-flow).
//!
//! `SendToPeer` and `FromPeer` are requests. Before a thread sends a request, it reserves a slot for the
//! reply in the ring that leads back to it. So a reply needs no check of capacity, but each request must get
//! exactly one: otherwise its slot would stay reserved for ever.

use super::Shared;
use super::port::{Outgoing, Port};
use crate::platform::RuntimeMailbox;
use crate::shard::kernel::Mailbox;
use multibeam_broker::commands::command::{LinksCommand, PeerMessages, ShardCommand};
use multibeam_model::{Replica, ShardId};
use multibeam_wire::link::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use tracing::debug;

/// Unanswered [`ShardCommand::FromPeer`] for each shard and peer: the shard handles one while the next one is
/// under way.
pub(super) const UNANSWERED_MAX: usize = 2;

/// Commands that are handled before the thread yields to the connections.
const COMMANDS_MAX: usize = 256;

/// What one shard knows about the link to one node.
#[derive(Clone, Copy, Debug, Default)]
struct ShardLink {
    /// The link that the shard knows.
    announced: Option<u64>,
    /// Unanswered [`ShardCommand::FromPeer`], also those of earlier links.
    unanswered: usize,
}

/// A node that has a link, or had one that the shards still know.
#[derive(Debug)]
struct Peer {
    replica: Replica,
    port: Option<Rc<Port>>,
    /// By shard.
    shards: Vec<ShardLink>,
}

impl Peer {
    fn link(&self) -> Option<u64> {
        self.port.as_ref().map(|port| port.number)
    }
}

#[derive(Debug)]
pub(super) struct Router<M> {
    mailbox: M,
    shared: Rc<Shared>,
    peers: BTreeMap<NodeId, Peer>,
    /// Number of the newest link.
    last_link: u64,
    /// By shard: unanswered [`ShardCommand::FromPeer`] of all peers. Each of them holds a reply slot.
    unanswered: Vec<usize>,
    /// Nodes with received messages that wait for a shard, in the order in which they came.
    waiting: VecDeque<NodeId>,
    /// Nodes whose present link is not known to all shards.
    unannounced: BTreeSet<NodeId>,
}

impl<M: Mailbox> Router<M> {
    pub(super) fn new(mailbox: M, shared: Rc<Shared>) -> Self {
        Self {
            mailbox,
            unanswered: vec![0; shared.setup.shards.into()],
            shared,
            peers: BTreeMap::new(),
            last_link: 0,
            waiting: VecDeque::new(),
            unannounced: BTreeSet::new(),
        }
    }

    /// Opens a link in place of any earlier one to the same node. `None`: there is one to a later
    /// incarnation.
    pub(super) fn open(&mut self, replica: Replica) -> Option<Rc<Port>> {
        let shards = vec![ShardLink::default(); self.unanswered.len()];
        let peer = self.peers.entry(replica.node).or_insert(Peer { replica, port: None, shards });
        if peer.port.is_some() && peer.replica.incarnation > replica.incarnation {
            debug!(peer = %replica.node, "refusing a data connection to an earlier incarnation");
            return None;
        }
        self.last_link += 1;
        let port = Port::new(replica, self.last_link);
        peer.replica = replica;
        let earlier = peer.port.replace(Rc::clone(&port));
        self.unannounced.insert(replica.node);
        if let Some(earlier) = earlier {
            self.close(&earlier);
        }
        Some(port)
    }

    /// Handles commands and changed ports, sends what the shards can take, and arms the doorbell. Returns
    /// whether the thread can wait now.
    pub(super) fn settle(&mut self) -> bool {
        self.mailbox.disarm();
        for _ in 0..COMMANDS_MAX {
            let Some((from, command)) = self.mailbox.receive() else { break };
            self.handle_command(ShardId(from as u16), command);
        }
        self.mailbox.drained();
        while let Some(port) = self.shared.changed_ports.take() {
            self.handle_port(&port);
        }
        self.announce_links();
        for _ in 0..self.waiting.len() {
            let Some(node) = self.waiting.pop_front() else { break };
            if !self.pass_on(node) {
                self.waiting.push_back(node);
            }
        }
        self.mailbox.flush();
        #[cfg(debug_assertions)]
        self.invariants();
        // A command that arrived before the doorbell was armed wakes nobody, so the mailbox is checked
        // afterwards.
        self.mailbox.arm();
        self.mailbox.is_empty()
    }

    fn handle_command(&mut self, from: ShardId, command: LinksCommand) {
        match command {
            LinksCommand::SendToPeer(messages) => self.send_to_peer(from, messages),
            LinksCommand::HandledFromPeer(messages) => self.handle_reply(from, messages),
            LinksCommand::MalformedFromPeer(messages) => {
                // The link may have been replaced since the shard got the messages.
                if let Some(port) = self.port_of(&messages) {
                    port.has_malformed_input.set(true);
                    port.changed.notify_one();
                }
                self.handle_reply(from, messages);
            }
        }
    }

    /// The port of the link that the messages belong to; `None` if that link has ended.
    fn port_of(&self, messages: &PeerMessages) -> Option<&Rc<Port>> {
        let port = self.peers.get(&messages.peer.node)?.port.as_ref();
        port.filter(|port| (port.number, port.peer) == (messages.link, messages.peer))
    }

    /// Queues the messages of a shard for their connection, or drops them if that has ended. In either case
    /// the shard gets its buffer back by [`Router::return_sent`].
    fn send_to_peer(&mut self, from: ShardId, messages: Box<PeerMessages>) {
        // Shards send no empty buffers. This guard is only defensive: a write of no bytes would look like a
        // closed connection.
        if messages.bytes.is_empty() {
            return self.return_sent(from, messages);
        }
        // A shard learns of a new link a moment after this thread. What it has sent meanwhile continues the
        // earlier link, whose last messages may be lost, so it must not go out on the new one.
        let Some(port) = self.port_of(&messages) else {
            let PeerMessages { peer, link, .. } = *messages;
            debug!(peer = %peer.node, link, "dropping messages for a link that has ended");
            return self.return_sent(from, messages);
        };
        port.to_send.borrow_mut().push_back(Outgoing::Messages(from, messages));
        port.changed.notify_one();
    }

    /// A shard has handled a [`ShardCommand::FromPeer`], and returns the buffer. That frees the reply slot
    /// which [`Router::pass_on`] had reserved, so that the shard can get further messages.
    fn handle_reply(&mut self, from: ShardId, messages: Box<PeerMessages>) {
        let shard = usize::from(from.0);
        let node = messages.peer.node;
        self.unanswered[shard] -= 1;
        // This guard is only defensive: `forget_if_gone` keeps a peer until all its messages are answered.
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.shards[shard].unanswered -= 1;
        }
        self.forget_if_gone(node);
        self.shared.reuse(messages);
    }

    /// Replies to a `SendToPeer`, whether or not its messages were written. The ring has capacity, because
    /// the shard has reserved the slot for this reply.
    fn return_sent(&mut self, to: ShardId, messages: Box<PeerMessages>) {
        self.mailbox.send_to_shard(to.0.into(), ShardCommand::SentToPeer(messages));
    }

    /// Returns the buffers that a connection has written, and acts on its end or on the messages that it has
    /// read.
    fn handle_port(&mut self, port: &Rc<Port>) {
        let node = port.peer.node;
        for (to, messages) in std::mem::take(&mut *port.sent.borrow_mut()) {
            self.return_sent(to, messages);
        }
        // A link that was replaced or has ended was closed at that time, and what it has read since is not
        // passed on.
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.link() == Some(port.number)) else {
            return;
        };
        if port.has_ended.get() {
            peer.port = None;
            self.unannounced.insert(node);
            self.close(port);
        } else if !port.received.borrow().is_empty() && !self.waiting.contains(&node) {
            self.waiting.push_back(node);
        }
    }

    /// Ends a link. Messages that were not written or not passed on are lost, as they may be in the network.
    fn close(&mut self, port: &Port) {
        port.is_closed.set(true);
        port.changed.notify_one();
        debug!(
            peer = %port.peer.node,
            link = port.number,
            unsent_buffers = port.to_send.borrow().len(),
            unhandled_buffers = port.received.borrow().len(),
            "closing a link and dropping its queued messages"
        );
        port.received.borrow_mut().clear();
        for outgoing in std::mem::take(&mut *port.to_send.borrow_mut()) {
            if let Outgoing::Messages(from, messages) = outgoing {
                self.return_sent(from, messages);
            }
        }
    }

    /// Tells the shards about new and ended links. If the ring of a shard is full, the node stays in
    /// `unannounced` for the next call.
    fn announce_links(&mut self) {
        for node in std::mem::take(&mut self.unannounced) {
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            let link = peer.link();
            let replica = peer.replica;
            for (to, shard_link) in
                peer.shards.iter_mut().enumerate().filter(|(_, shard_link)| shard_link.announced != link)
            {
                if has_capacity(&mut self.mailbox, to) {
                    shard_link.announced = link;
                    self.mailbox.send_to_shard(to, ShardCommand::PeerLink { peer: replica, link });
                } else {
                    self.unannounced.insert(node);
                }
            }
            self.forget_if_gone(node);
        }
    }

    /// Passes received messages on to the shards. Returns whether none are left.
    fn pass_on(&mut self, node: NodeId) -> bool {
        // The messages of a link that has ended were dropped with it.
        let Some(Peer { port: Some(port), shards, .. }) = self.peers.get_mut(&node) else { return true };
        let mut received = port.received.borrow_mut();
        for (to, messages) in std::mem::take(&mut *received) {
            let index = usize::from(to.0);
            let shard_link = &mut shards[index];
            let unanswered = &mut self.unanswered[index];
            // The first limit keeps one peer from taking all reply slots of a shard, and the second is their
            // number.
            let may_ask =
                shard_link.unanswered < UNANSWERED_MAX && *unanswered < self.shared.setup.ring_replies;
            // A shard has to know a link before it gets messages that came by it.
            if shard_link.announced == Some(port.number) && may_ask && has_capacity(&mut self.mailbox, index)
            {
                shard_link.unanswered += 1;
                *unanswered += 1;
                self.mailbox.send_to_shard(index, ShardCommand::FromPeer(messages));
            } else {
                received.push((to, messages));
            }
        }
        // The connection stops reading while messages wait here, so it has to be woken.
        if received.is_empty() {
            port.changed.notify_one();
        }
        received.is_empty()
    }

    /// Removes a node without a link once all shards know that and have answered all its messages.
    fn forget_if_gone(&mut self, node: NodeId) {
        let is_idle = |shard_link: &ShardLink| shard_link.announced.is_none() && shard_link.unanswered == 0;
        if self.peers.get(&node).is_some_and(|peer| peer.port.is_none() && peer.shards.iter().all(is_idle)) {
            self.peers.remove(&node);
        }
    }

    #[cfg(debug_assertions)]
    fn invariants(&self) {
        for (shard, unanswered) in self.unanswered.iter().enumerate() {
            let sum: usize = self.peers.values().map(|peer| peer.shards[shard].unanswered).sum();
            assert_eq!(*unanswered, sum, "unanswered requests to shard {shard}");
        }
        for (node, peer) in &self.peers {
            let is_announced = peer.shards.iter().all(|shard_link| shard_link.announced == peer.link());
            assert!(
                is_announced || self.unannounced.contains(node),
                "a shard does not know the link to {node:?}"
            );
            let has_received = peer.port.as_ref().is_some_and(|port| !port.received.borrow().is_empty());
            assert!(!has_received || self.waiting.contains(node), "messages of {node:?} are not queued");
        }
    }
}

impl<M: RuntimeMailbox> Router<M> {
    /// Waits until the mailbox has a command, or free capacity that was asked for.
    pub(super) async fn rung(&mut self) {
        self.mailbox.rung().await;
    }
}

/// Whether a command can be pushed to shard `to`. If not, the shard wakes this thread when there is free
/// capacity.
fn has_capacity(mailbox: &mut impl Mailbox, to: usize) -> bool {
    loop {
        if mailbox.free_capacity(to) > 0 {
            return true;
        }
        // Commands that are collected but not flushed take up capacity as well.
        mailbox.flush();
        if !mailbox.want_capacity(to) {
            return false;
        }
    }
}
