//! Link handshake: LINK_HELLO and LINK_WELCOME, and the check whether to accept the peer.

use super::connection::{Established, peer_link};
use super::{ACCEPTED_MAX, ControlPlane};
use crate::peer::hex;
use crate::peer::link_tls::LinkTlsError;
use crate::platform::Platform;
use multibeam_cluster::{Claim, HandshakeVerdict, LinkCheck, RefusedPeer, WriteCounters};
use multibeam_wire::link::{
    ClusterId, Identity, LinkDecoder, LinkDirection, LinkHello, LinkPayload, LinkPurpose, LinkWelcome,
    NodeId, StoreId,
};
use multibeam_wire::{Bye, CloseCode, HEADER_BYTES, Seq, Step};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Why a handshake failed. The texts follow the address of the peer and a colon.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("closed during the handshake; is this a cluster port?")]
    Closed,
    #[error("closed by this node, which has left the cluster or has a new cluster id")]
    Changed,
    #[error("does not speak the link protocol; is this a cluster port?")]
    NotALink,
    #[error("rejected this node: {0}")]
    RejectedByPeer(String),
    #[error("{0}")]
    Tls(#[from] LinkTlsError),
    #[error("{0}")]
    Rejected(RefusedPeer),
    /// The cluster knows the node, and it has not answered with these ids at its address.
    #[error(
        "claims to be node {:016x}, but its known address does not answer as that node; if it has moved, \
         add its new address to cluster.join on this node, or set up [cluster.tls]",
        .0.0
    )]
    Unverified(NodeId),
    /// This node has dialled a process while another one with its node id may still answer.
    #[error("answers as node {:016x}, which the cluster knows at another address", .0.0)]
    Contested(NodeId),
    #[error("this node has reached its limit of links")]
    Full,
    #[error("can't write to this node's data directory: {0}")]
    Store(String),
}

/// A failed inbound handshake, with the peer's id if it was received.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) peer: Option<NodeId>,
    pub(super) error: HandshakeError,
}

impl<E: Into<HandshakeError>> From<E> for Failed {
    fn from(error: E) -> Self {
        Self { peer: None, error: error.into() }
    }
}

impl HandshakeError {
    pub(super) const fn is_itself(&self) -> bool {
        matches!(self, Self::Rejected(RefusedPeer::SelfConnection))
    }

    /// Whether a dialler that is rejected for this gets LINK_WELCOME first: it recognises its own identity
    /// there, or learns what it has to change.
    const fn needs_welcome(&self) -> bool {
        self.is_itself()
            || matches!(self, Self::Rejected(RefusedPeer::StaleIncarnation(_) | RefusedPeer::Recovered))
    }

    /// Whether another attempt would fail the same way until an operator intervenes.
    pub(super) const fn is_lasting(&self) -> bool {
        match self {
            Self::Tls(error) => error.is_lasting(),
            Self::NotALink
            | Self::RejectedByPeer(_)
            | Self::Rejected(_)
            | Self::Unverified(_)
            | Self::Full
            | Self::Store(_) => true,
            Self::Io(_) | Self::Closed | Self::Changed | Self::Contested(_) => false,
        }
    }

    /// Turns an I/O error that carries a TLS alert into a TLS error about `peer`.
    pub(super) fn of_tls(self, peer: &str) -> Self {
        let tls = if let Self::Io(error) = &self { LinkTlsError::of_stream(peer, error) } else { None };
        tls.map_or(self, Self::Tls)
    }
}

/// The decoded handshake frame of the peer.
struct HandshakeFrame {
    identity: Identity,
    hello: Option<Hello>,
    welcome: Option<LinkWelcome>,
}

/// The fields of [`LinkHello`] beside the identity.
struct Hello {
    purpose: LinkPurpose,
    address: String,
    clients: String,
    weight: u16,
    zone: String,
    store: StoreId,
    cluster_name: String,
}

/// The dialling side: sends LINK_HELLO, and checks the peer's LINK_WELCOME. `address` is the one that was
/// dialled. A node without a cluster joins that of the peer, if its configuration names the address.
pub(super) async fn dial<C: ControlPlane, S: AsyncRead + AsyncWrite + Unpin>(
    control: &C,
    stream: &mut S,
    purpose: LinkPurpose,
    address: &str,
) -> Result<Established, HandshakeError> {
    let (identity, own) = {
        let agent = control.agent().borrow();
        (agent.handshake_identity(), agent.node_identity().clone())
    };
    let hello = LinkHello {
        identity,
        purpose,
        address: &own.address,
        clients: &own.clients,
        weight: own.weight.into(),
        zone: &own.zone,
        store: own.store,
        cluster_name: &control.links().settings.cluster_name,
    };
    // Later reports on other connections may overtake the answer.
    let write_counters = control.write_counters().borrow().clone();
    send(stream, &LinkPayload::Hello(hello)).await?;
    let mut input = Vec::new();
    let received = read_frame(stream, LinkDirection::ToDialler, &mut input).await?;
    // The answer of a duplicate must not be used to decide whether this node's disk is out of date.
    let dialled = true;
    match check_claim(control, &received.identity, address, dialled) {
        Claim::Accepted => {}
        Claim::Contested => return Err(HandshakeError::Contested(received.identity.node)),
        Claim::Refused(refused) => return Err(HandshakeError::Rejected(refused)),
    }
    // Depending on what the peer knows, this may also restart this node or change its cluster id.
    check_welcome(control, &received.welcome.ok_or(HandshakeError::NotALink)?, &write_counters, address)?;
    let invited = control.links().settings.names(address);
    if let Some(cluster_id) = check_peer(control, &received.identity, invited)? {
        join_cluster(control, &received.identity, cluster_id)?;
    }
    let established = Established {
        peer: received.identity,
        own_epoch: identity.epoch,
        purpose,
        dialled,
        address: address.to_owned(),
        // Only LINK_HELLO has these four fields, so they are placeholders on this side.
        clients: String::new(),
        weight: 1,
        zone: String::new(),
        store: StoreId::default(),
        input,
    };
    if established.check(control) == LinkCheck::Unverified {
        return Err(HandshakeError::Unverified(established.peer.node));
    }
    Ok(established)
}

/// The accepting side: checks the peer's LINK_HELLO, and answers with LINK_WELCOME. A rejected peer is told
/// the reason. With TLS, a node without a cluster joins that of a peer that its configuration names. The
/// caller still has to wait for the verification of the peer's identity.
pub(super) async fn accept<C: ControlPlane, S: AsyncRead + AsyncWrite + Unpin>(
    control: &C,
    stream: &mut S,
) -> Result<Established, Failed> {
    let mut input = Vec::new();
    let received = read_frame(stream, LinkDirection::ToAcceptor, &mut input).await?;
    if control.is_withdrawn() {
        return Err(HandshakeError::Closed.into());
    }
    let Some(Hello { purpose, address, clients, weight, zone, store, cluster_name }) = received.hello else {
        return Err(HandshakeError::NotALink.into());
    };
    let invited = control.links().settings.names(&address);
    let dialled = false;
    let full = control.links().table.borrow().accepted >= ACCEPTED_MAX;
    let checked = if full {
        Err(HandshakeError::Full)
    } else if cluster_name != control.links().settings.cluster_name {
        Err(reject(control, RefusedPeer::OtherClusterName))
    } else if let Claim::Refused(refused) = check_claim(control, &received.identity, &address, dialled) {
        Err(reject(control, refused))
    } else {
        check_peer(control, &received.identity, invited)
    };
    let joined = checked.and_then(|adopted| match adopted {
        Some(cluster_id) if control.links().tls().is_some() => {
            join_cluster(control, &received.identity, cluster_id)
        }
        // Any process can claim an address of the configuration. This node dials it and asks there.
        Some(_) | None => Ok(()),
    });
    if let Err(error) = joined {
        if let Some(welcome) = welcome(control, &received.identity).filter(|_| error.needs_welcome()) {
            send(stream, &LinkPayload::Welcome(welcome)).await?;
        }
        if error.is_itself() {
            return Err(error.into());
        }
        let detail = error.to_string();
        let bye = Bye { code: close_code(&error) as u16, detail: truncate_detail(&detail) };
        // The peer may have closed already.
        let _ = send(stream, &LinkPayload::Bye(bye)).await;
        let _ = stream.shutdown().await;
        return Err(Failed { peer: Some(received.identity.node), error });
    }
    let welcome = welcome(control, &received.identity).ok_or(HandshakeError::Closed)?;
    send(stream, &LinkPayload::Welcome(welcome)).await?;
    if control.agent().borrow().node_identity().cluster != welcome.identity.cluster {
        // This node joined a cluster meanwhile. The peer dials again and learns that.
        return Err(HandshakeError::Closed.into());
    }
    Ok(Established {
        peer: received.identity,
        own_epoch: welcome.identity.epoch,
        purpose,
        dialled,
        address,
        clients,
        weight,
        zone,
        store,
        input,
    })
}

/// The answer to the LINK_HELLO of `peer`, with what this node remembers about it. Returns `None` just after
/// a recovery, while this node can't tell yet whether the peer is one of the survivors.
fn welcome<C: ControlPlane>(control: &C, peer: &Identity) -> Option<LinkWelcome> {
    let agent = control.agent().borrow();
    let identity = agent.handshake_identity();
    let dialler =
        control.write_counters().borrow().describe_dialler(identity.cluster, peer, agent.metadata())?;
    Some(LinkWelcome { identity, disk_writes: control.disk_writes(), dialler })
}

/// Checks whether the disk of either node is out of date. `write_counters`: as it was before this node sent
/// LINK_HELLO.
fn check_welcome<C: ControlPlane>(
    control: &C,
    welcome: &LinkWelcome,
    write_counters: &WriteCounters,
    address: &str,
) -> Result<(), HandshakeError> {
    let Identity { node, disk, .. } = welcome.identity;
    // This node has dialled itself or a copy of its disk, which `check_peer` refuses.
    if disk == control.agent().borrow().node_identity().disk {
        return Ok(());
    }
    if !control.handle_welcome(welcome, address).map_err(|error| HandshakeError::Store(error.to_string()))? {
        return Err(HandshakeError::Changed);
    }
    // The peer's disk has gone back, so it may have forgotten votes that it has cast.
    if welcome.disk_writes < write_counters.writes(disk) {
        return Err(reject(control, RefusedPeer::RolledBack(node)));
    }
    Ok(())
}

/// Checks the peer's identity. Returns the cluster that this node should join, if it has none. `invited`
/// means that the configuration names the peer's address, without which this node joins no cluster. It also
/// fails if the table of peers is full.
fn check_peer<C: ControlPlane>(
    control: &C,
    peer: &Identity,
    invited: bool,
) -> Result<Option<ClusterId>, HandshakeError> {
    let agent = control.agent().borrow();
    let adopted = match agent.check_peer(peer, invited) {
        HandshakeVerdict::Accepted => None,
        HandshakeVerdict::Adopt(adopted) => Some(adopted),
        HandshakeVerdict::Refused(refused) => return Err(reject(control, refused)),
    };
    if agent.has_capacity(peer.disk) { Ok(adopted) } else { Err(HandshakeError::Full) }
}

/// Checks whether a peer is a duplicate of another node. [`check_peer`] deals with this node's own id, and
/// with other clusters.
fn check_claim<C: ControlPlane>(control: &C, peer: &Identity, address: &str, dialled: bool) -> Claim {
    let agent = control.agent().borrow();
    let own = agent.node_identity();
    if peer.node == own.node || ![own.cluster, ClusterId::default()].contains(&peer.cluster) {
        return Claim::Accepted;
    }
    agent.check_claim(&peer_link(control, peer, address, dialled), control.links().platform.now())
}

fn reject<C: ControlPlane>(control: &C, refused: RefusedPeer) -> HandshakeError {
    control.links().counters.borrow_mut().peers_rejected += 1;
    HandshakeError::Rejected(refused)
}

fn join_cluster<C: ControlPlane>(
    control: &C,
    peer: &Identity,
    adopted: ClusterId,
) -> Result<(), HandshakeError> {
    control.join(adopted).map_err(|error| HandshakeError::Store(error.to_string()))?;
    let node = &control.links().node;
    let peer = hex(peer.node.0);
    let cluster = format!("{:032x}", adopted.0);
    tracing::info!(%node, %peer, %cluster, "joined the cluster of a peer");
    Ok(())
}

fn close_code(error: &HandshakeError) -> CloseCode {
    if matches!(error, HandshakeError::Rejected(RefusedPeer::StaleIncarnation(_))) {
        CloseCode::StaleIncarnation
    } else if matches!(error, HandshakeError::Full) {
        CloseCode::ConnectionsMax
    } else {
        CloseCode::WrongCluster
    }
}

/// Shortens a text to the limit of a BYE.
pub(super) fn truncate_detail(detail: &str) -> &str {
    &detail[..detail.floor_char_boundary(multibeam_wire::limits::DETAIL_BYTES_MAX)]
}

async fn send<S: AsyncWrite + Unpin>(stream: &mut S, payload: &LinkPayload<'_>) -> io::Result<()> {
    let mut frame = Vec::new();
    payload.encode(Seq(0), Seq(0), super::outbox::WINDOW, &mut frame);
    stream.write_all(&frame).await?;
    stream.flush().await
}

/// Reads the handshake frame; `input` keeps the bytes after it.
async fn read_frame<S: AsyncRead + Unpin>(
    stream: &mut S,
    direction: LinkDirection,
    input: &mut Vec<u8>,
) -> Result<HandshakeFrame, HandshakeError> {
    let decoder = LinkDecoder::new(direction);
    loop {
        match decoder.step(input).map_err(|_| HandshakeError::NotALink)? {
            Step::Frame(frame, taken) => {
                let received = match frame.payload {
                    LinkPayload::Welcome(welcome) => {
                        HandshakeFrame { identity: welcome.identity, hello: None, welcome: Some(welcome) }
                    }
                    LinkPayload::Hello(hello) => {
                        let owned = Hello {
                            purpose: hello.purpose,
                            address: hello.address.to_owned(),
                            clients: hello.clients.to_owned(),
                            weight: hello.weight,
                            zone: hello.zone.to_owned(),
                            store: hello.store,
                            cluster_name: hello.cluster_name.to_owned(),
                        };
                        HandshakeFrame { identity: hello.identity, hello: Some(owned), welcome: None }
                    }
                    LinkPayload::Bye(bye) => {
                        return Err(HandshakeError::RejectedByPeer(bye.detail.to_owned()));
                    }
                    LinkPayload::Heartbeat(_)
                    | LinkPayload::Lease(_)
                    | LinkPayload::Request(_)
                    | LinkPayload::Response(_)
                    | LinkPayload::DiskWrites(_)
                    | LinkPayload::State(_) => return Err(HandshakeError::NotALink),
                };
                input.drain(..taken);
                return Ok(received);
            }
            Step::Partial(_) => {
                let mut chunk = [0; HEADER_BYTES + multibeam_wire::limits::LINK_HELLO_BYTES_MAX];
                let read = stream.read(&mut chunk).await?;
                if read == 0 {
                    return Err(HandshakeError::Closed);
                }
                input.extend_from_slice(&chunk[..read]);
            }
        }
    }
}
