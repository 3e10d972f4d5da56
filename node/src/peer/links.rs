//! Links of this node: dials and accepts connections to other nodes, and keeps the table of those that are
//! established.
//!
//! Each connection has a task on the runtime thread. The tasks reach the rest of the node through
//! [`ControlPlane`].

pub(crate) mod accept;
mod connection;
mod data;
pub(crate) mod dial;
mod handshake;
mod names;
pub(crate) mod outbox;
mod parts;

use super::link_thread::DataLinks;
use super::link_tls::{self, LinkTls};
use crate::config::ClusterSettings;
use crate::platform::Platform;
use connection::Established;
use multibeam_cluster::{Agent, WriteCounters};
use multibeam_consensus::{StoreError, Unreachable};
use multibeam_model::Time;
use multibeam_wire::link::{ClusterId, DiskId, Identity, LinkPayload, LinkPurpose, LinkWelcome, NodeId};
use names::{Name, Names};
use outbox::Outbox;
use smol_str::SmolStr;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Accepted connections: two from each of a hundred members, and as many again while connections are
/// replaced.
const ACCEPTED_MAX: usize = 4 * multibeam_cluster::MEMBERS_MAX;

/// Pending inbound handshakes. A member completes its handshake within a few round trips, but any host can
/// open a connection, so beyond this number the oldest handshake is dropped. Each may take 64 KiB.
const HANDSHAKES_MAX: usize = 64;

/// How long the status shows the last rejected peer.
const REJECTED_SHOWN: Duration = Duration::from_secs(60);

/// Interval in which the same rejection of the same address is logged once: peers retry every few seconds.
const REJECTION_INTERVAL: Duration = Duration::from_secs(600);

/// Addresses whose last rejection is remembered.
const REJECTIONS_MAX: usize = 256;

/// Addresses that are dialled at the same time.
const DIALS_MAX: usize = 2 * multibeam_cluster::MEMBERS_MAX;

/// What the tasks of links need from the control plane.
pub(crate) trait ControlPlane: Clone + 'static {
    type Platform: Platform;

    fn links(&self) -> &Links<Self::Platform>;

    /// The state machine that gets heartbeats, leases and metadata. Call [`ControlPlane::process_outputs`]
    /// after each input.
    fn agent(&self) -> &RefCell<Agent>;

    /// Carries out what the agent has decided, such as sending heartbeats or passing a lease on to the
    /// shards. It borrows the agent and the link table, so the caller must hold neither.
    fn process_outputs(&self);

    /// Notified when the lease, the metadata, the consensus or a link has changed.
    fn progress(&self) -> &Notify;

    /// Whether this node has given up its lease and accepts no more links.
    fn is_withdrawn(&self) -> bool;

    /// Number of durable writes of this node.
    fn disk_writes(&self) -> u64;

    /// The numbers of durable writes that other nodes have reported.
    fn write_counters(&self) -> &RefCell<WriteCounters>;

    /// Acts on the LINK_WELCOME of the node at `address`. Returns whether the connection may continue. If the
    /// peer knows that this node's disk or incarnation is out of date, or that the cluster was recovered,
    /// this may restart the node or change its cluster id.
    fn handle_welcome(&self, welcome: &LinkWelcome, address: &str) -> Result<bool, StoreError>;

    /// Makes this node, which has no cluster yet, a part of `cluster`. It waits for the disk, and closes all
    /// control connections.
    fn join(&self, cluster: ClusterId) -> Result<(), StoreError>;

    /// Answers a request of `peer`, which is an RPC of the consensus or another request between nodes. `kind`
    /// says which, and so how `bytes` are encoded.
    async fn handle_request(&self, peer: &Identity, kind: u16, bytes: &[u8]) -> Reply;
}

/// The stream of a connection between two nodes.
type Stream<C> = <<C as ControlPlane>::Platform as Platform>::LinkStream;

/// The result of a peer's request.
pub(crate) enum Reply {
    Bytes(Vec<u8>),
    /// No response is sent, and the request times out.
    None,
    /// The request was malformed, so the connection is closed.
    Close,
}

/// State that the tasks of all links share.
pub(crate) struct Links<P: Platform> {
    pub(crate) platform: P,
    /// Id of this node for logs.
    pub(crate) node: String,
    pub(crate) settings: ClusterSettings,
    /// A reload replaces it on this thread.
    pub(crate) tls: RefCell<Option<LinkTls>>,
    pub(crate) data_links: DataLinks<P::LinkStream>,
    pub(crate) table: RefCell<LinkTable>,
    pub(crate) counters: RefCell<DialCounters>,
}

impl<P: Platform> Links<P> {
    /// TLS for the next handshake; `None` if links are not encrypted.
    pub(crate) fn tls(&self) -> Option<LinkTls> {
        self.tls.borrow().clone()
    }
}

/// Attempts to connect and handshakes since the start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DialCounters {
    pub(crate) dials: u64,
    pub(crate) dials_failed: u64,
    pub(crate) peers_rejected: u64,
    pub(crate) tls_full: u64,
    pub(crate) tls_resumed: u64,
}

impl DialCounters {
    fn count_tls_handshake<S>(&mut self, stream: &tokio_rustls::TlsStream<S>) {
        if link_tls::is_resumed(stream) {
            self.tls_resumed += 1;
        } else {
            self.tls_full += 1;
        }
    }
}

/// An established control connection.
struct EstablishedLink {
    outbox: Rc<Outbox>,
    peer: Identity,
}

/// An address that this node keeps a link to.
#[derive(Debug, Default)]
struct DialTarget {
    name: Rc<Name>,
    /// Where the control connection leads, while it is established.
    connected_to: Cell<Option<SocketAddr>>,
    wanted: Cell<bool>,
    /// Whether this node itself has answered there, and no other node since.
    is_own: Cell<bool>,
    /// Whether the last dial of the control connection has failed.
    has_failed: Cell<bool>,
    /// The disk that answered last. Kept after the connection closes: two addresses may lead to one node,
    /// which gets one connection for each purpose.
    disk: Cell<Option<DiskId>>,
    /// The disks that peers or the metadata place at this address.
    expected: RefCell<Vec<DiskId>>,
    /// Why there is no connection, for the status.
    last_error: RefCell<Option<String>>,
    /// Notified when the task of the data connection should check again whether to dial.
    changed: Notify,
    /// Notified when the address should be dialled at once.
    due: Notify,
}

/// A peer that dialled this node and was rejected.
struct RejectedPeer {
    from: IpAddr,
    /// `None` if the peer did not get as far as naming itself.
    peer: Option<NodeId>,
    reason: String,
    at: Time,
}

/// A connection's peer, and whether this node dialled. Each of two nodes dials a control connection to the
/// other, and sends its heartbeats and requests on that one.
type Key = (DiskId, bool);

#[derive(Default)]
pub(crate) struct LinkTable {
    /// Control connections.
    established: BTreeMap<Key, EstablishedLink>,
    /// Data connections, which run on the link thread. One that replaces another is listed beside it for a
    /// moment.
    data: Vec<Key>,
    targets: BTreeMap<String, Rc<DialTarget>>,
    pub(crate) names: Names,
    accepted: usize,
    /// Addresses at which peers of pending inbound handshakes have to prove their identity, each with the
    /// disk that is claimed.
    proofs: Vec<(SmolStr, DiskId)>,
    /// Pending inbound handshakes, oldest first. Notifying one ends it.
    handshakes: VecDeque<Rc<Notify>>,
    /// [`HANDSHAKES_MAX`] was reached, and more than half of them are still pending.
    handshakes_limited: bool,
    last_rejected: Option<RejectedPeer>,
    /// The rejection of each address that was logged last, and its time.
    logged_rejections: BTreeMap<IpAddr, (String, Time)>,
    /// Epoch and number of linked peers for which the targets were last chosen.
    pub(crate) targets_version: (u64, usize),
}

impl LinkTable {
    /// Number of established connections that this node dialled, or accepted.
    pub(crate) fn count(&self, purpose: LinkPurpose, dialled: bool) -> usize {
        match purpose {
            LinkPurpose::Control => {
                self.established.keys().filter(|(_, is_dialled)| *is_dialled == dialled).count()
            }
            LinkPurpose::Data => self.data.iter().filter(|(_, is_dialled)| *is_dialled == dialled).count(),
        }
    }

    /// The outbox of the control connection to a peer that this node dialled, or accepted.
    pub(crate) fn outbox(&self, peer: DiskId, dialled: bool) -> Option<&Rc<Outbox>> {
        self.established.get(&(peer, dialled)).map(|link| &link.outbox)
    }

    /// The outbox for this node's heartbeats and requests to a peer.
    pub(crate) fn dialled_outbox(&self, peer: DiskId) -> Option<&Rc<Outbox>> {
        let dialled = true;
        self.outbox(peer, dialled)
    }

    /// The outbox for this node's answers to a peer.
    fn accepted_outbox(&self, peer: DiskId) -> Option<&Rc<Outbox>> {
        let dialled = false;
        self.outbox(peer, dialled)
    }

    /// Queues an urgent frame, such as a heartbeat.
    pub(crate) fn send(&self, to: DiskId, payload: &LinkPayload<'_>) {
        if let Some(outbox) = self.dialled_outbox(to) {
            outbox.send_urgent(outbox.frame(payload));
        }
    }

    /// Queues the newest metadata for a peer that dialled this node.
    pub(crate) fn send_metadata(&self, to: DiskId, state: &outbox::MetadataToSend) {
        if let Some(outbox) = self.accepted_outbox(to) {
            outbox.send_metadata(state.clone());
        }
    }

    /// Sends a request to a peer. `response` gets the answer, or [`Unreachable`] if there is no connection,
    /// its queue is full, or it ends. The caller sets the timeout.
    pub(crate) fn request(
        &self,
        to: DiskId,
        kind: u16,
        bytes: Vec<u8>,
        response: oneshot::Sender<Result<Vec<u8>, Unreachable>>,
    ) {
        match self.dialled_outbox(to) {
            Some(outbox) => outbox.request(kind, bytes, response),
            None => {
                let _ = response.send(Err(Unreachable));
            }
        }
    }

    /// Registers an established control connection. Closes an earlier one of the same kind, and one to an
    /// earlier incarnation.
    fn register(&mut self, established: &Established, outbox: &Rc<Outbox>) {
        let Established { peer, dialled, .. } = established;
        // While nodes find each other, a peer may be rejected first and accepted a moment later.
        self.last_rejected.take_if(|last| last.peer == Some(peer.node));
        let link = EstablishedLink { outbox: Rc::clone(outbox), peer: *peer };
        if let Some(before) = self.established.insert((peer.disk, *dialled), link) {
            before.outbox.close();
        }
        let other = self.established.get(&(peer.disk, !dialled));
        if let Some(earlier) = other.filter(|other| other.peer.incarnation != peer.incarnation) {
            earlier.outbox.close();
        }
        // A peer that dials is up, and gets heartbeats only on a connection that this node has dialled.
        if !dialled && !self.established.contains_key(&(peer.disk, true)) {
            self.dial_now(&established.address);
        }
    }

    /// Ends the pause before the next dial.
    fn dial_now(&self, address: &str) {
        if let Some(target) = self.targets.get(address) {
            target.due.notify_one();
        }
    }

    /// Removes a closed connection. Returns `false` if a newer one had replaced it.
    fn unregister(&mut self, established: &Established, outbox: &Rc<Outbox>) -> bool {
        let key = (established.peer.disk, established.dialled);
        let was_registered = self.established.get(&key).is_some_and(|link| Rc::ptr_eq(&link.outbox, outbox));
        if was_registered {
            self.established.remove(&key);
        }
        // The peer may still be reachable by another of its addresses.
        if was_registered && established.dialled {
            self.other_targets(established.peer.disk, &established.address)
                .for_each(|target| target.due.notify_one());
        }
        was_registered
    }

    /// Other addresses at which a node has answered. They are not dialled while a connection by `address` is
    /// open.
    fn other_targets(&self, disk: DiskId, address: &str) -> impl Iterator<Item = &Rc<DialTarget>> {
        let others =
            self.targets.iter().filter(move |(other, _)| *other != address).map(|(_, target)| target);
        others.filter(move |target| target.disk.get() == Some(disk))
    }

    /// Closes all control connections. Data connections stay open.
    pub(crate) fn close_all(&self) {
        self.established.values().for_each(|link| link.outbox.close());
    }

    /// The node at `address`, if a control connection to it is established, by this or another address.
    pub(crate) fn at(&self, address: &str) -> Option<Identity> {
        let disk = self.targets.get(address)?.disk.get()?;
        self.established.get(&(disk, true)).map(|link| link.peer)
    }

    /// Whether a dial would only replace a connection to the same node by another address.
    fn has_other_link(&self, target: &DialTarget, purpose: LinkPurpose) -> bool {
        let Some(disk) = target.disk.get() else { return false };
        let has_link = match purpose {
            LinkPurpose::Control => self.established.contains_key(&(disk, true)),
            LinkPurpose::Data => self.data.contains(&(disk, true)),
        };
        // Another node may have taken over the address.
        has_link && target.expected.borrow().iter().all(|expected| *expected == disk)
    }

    /// Whether the last dial of an address has failed, or has led to another disk than this one.
    fn is_vacated(&self, address: &str, disk: DiskId) -> bool {
        self.targets.get(address).is_some_and(|target| {
            target.has_failed.get() || target.disk.get().is_some_and(|answered| answered != disk)
        })
    }

    pub(crate) fn is_own(&self, address: &str) -> bool {
        self.targets.get(address).is_some_and(|target| target.is_own.get())
    }

    /// Registers an inbound handshake, which must end when the returned value is notified. Also returns
    /// whether the limit was reached just now.
    fn start_handshake(&mut self) -> (Rc<Notify>, bool) {
        let displaced = Rc::new(Notify::new());
        if self.handshakes.len() >= HANDSHAKES_MAX
            && let Some(oldest) = self.handshakes.pop_front()
        {
            oldest.notify_one();
        }
        self.handshakes.push_back(Rc::clone(&displaced));
        let limit_reached = self.handshakes.len() == HANDSHAKES_MAX && !self.handshakes_limited;
        self.handshakes_limited |= limit_reached;
        (displaced, limit_reached)
    }

    fn end_handshake(&mut self, displaced: &Rc<Notify>) {
        self.handshakes.retain(|handshake| !Rc::ptr_eq(handshake, displaced));
        self.handshakes_limited &= self.handshakes.len() > HANDSHAKES_MAX / 2;
    }

    /// Remembers a rejected peer for the status. Returns whether the rejection should be logged.
    fn record_rejection(&mut self, rejected: RejectedPeer) -> bool {
        let RejectedPeer { from, reason, at, .. } = self.last_rejected.insert(rejected);
        let logged = &mut self.logged_rejections;
        if logged.get(from).is_some_and(|(last, then)| last == reason && at.since(*then) < REJECTION_INTERVAL)
        {
            return false;
        }
        if logged.len() >= REJECTIONS_MAX {
            logged.clear();
        }
        logged.insert(*from, (reason.clone(), *at));
        true
    }

    /// The last rejected peer and the reason, if that was within [`REJECTED_SHOWN`].
    pub(crate) fn last_rejected(&self, now: Time) -> Option<(String, String)> {
        let last = self.last_rejected.as_ref()?;
        (now.since(last.at) < REJECTED_SHOWN).then(|| (last.from.to_string(), last.reason.clone()))
    }

    /// Dialled addresses and why there is no connection.
    pub(crate) fn connection_errors(&self) -> impl Iterator<Item = (&String, Option<String>)> {
        self.targets.iter().map(|(address, target)| (address, target.last_error.borrow().clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::link::{Epoch, Incarnation};

    #[test]
    fn rejected_peer_is_not_shown_after_it_was_linked() {
        let mut links = LinkTable::default();
        let from = IpAddr::from([127, 0, 0, 1]);
        let now = Time(0);
        let peer = Some(NodeId(2));
        let reason = "a reason".to_owned();
        links.last_rejected = Some(RejectedPeer { from, peer, reason, at: now });
        let established = |disk| Established {
            own_epoch: Default::default(),
            peer: Identity {
                feature_level: 1,
                cluster: ClusterId(1),
                node: NodeId(disk),
                disk: DiskId(disk),
                incarnation: Incarnation(1),
                epoch: Epoch(0),
            },
            purpose: LinkPurpose::Control,
            dialled: true,
            address: String::new(),
            clients: String::new(),
            weight: 1,
            store: Default::default(),
            zone: String::new(),
            input: Vec::new(),
        };
        links.register(&established(3), &Outbox::new(NodeId(3), now));
        assert!(links.last_rejected(now).is_some(), "another one");
        links.register(&established(2), &Outbox::new(NodeId(2), now));
        assert_eq!(links.last_rejected(now), None);
    }
}
