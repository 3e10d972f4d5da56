//! An established control connection: the task that owns its stream.
//!
//! A control connection to a node that is not a voter carries no heartbeats, and lasts as long as the one in
//! the other direction. A firewall may have dropped such an idle connection, so it is dialled again if a
//! request times out and no frame has arrived since it was sent.

use super::outbox::Outbox;
use super::parts::Parts;
use super::{ControlPlane, Links, Reply, Stream, data, handshake};
use crate::peer::hex;
use crate::peer::link_thread::LinkEnd;
use crate::peer::link_tls::MaybeTls;
use crate::platform::Platform;
use multibeam_cluster::metadata::{ClusterMetadata, Undecodable};
use multibeam_cluster::{LinkCheck, PeerLink};
use multibeam_wire::link::{
    ClusterId, Epoch, Identity, LinkDecoder, LinkDirection, LinkFrame, LinkHello, LinkPayload, LinkPurpose,
    State, StoreId,
};
use multibeam_wire::{Bye, CloseCode, Step};
use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

const READ_BYTES: usize = 16 * 1024;

/// Requests of a peer that are being answered or whose responses wait to be sent. Further ones get no
/// response and time out. The connection is still read, because the heartbeats after them must not wait for a
/// slow disk.
pub(super) const REQUESTS_MAX: usize = 32;

/// Bytes of encoded metadata that arrives in parts.
const METADATA_BYTES_MAX: usize = multibeam_consensus::RPC_BYTES_MAX;

/// Time to answer a request, unless `consensus_timeout_ms` is longer. The peer stops waiting sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to send a BYE and close. It is short because the connection occupies its slot until then.
const BYE_MAX: Duration = Duration::from_millis(100);

/// Result of a handshake.
#[derive(Debug)]
pub(super) struct Established {
    pub(super) peer: Identity,
    /// The epoch of the metadata that this node has stated in the handshake.
    pub(super) own_epoch: Epoch,
    pub(super) purpose: LinkPurpose,
    pub(super) dialled: bool,
    /// Where this node dialled the peer, or where the peer says that other nodes reach it.
    pub(super) address: String,
    pub(super) clients: String,
    pub(super) weight: u16,
    pub(super) zone: String,
    pub(super) store: StoreId,
    /// Bytes received after the handshake frame.
    pub(super) input: Vec<u8>,
}

impl Established {
    pub(super) fn link<C: ControlPlane>(&self, control: &C) -> PeerLink<'_> {
        peer_link(control, &self.peer, &self.address, self.dialled)
    }

    /// Whether the connection may be used now.
    pub(super) fn check<C: ControlPlane>(&self, control: &C) -> LinkCheck {
        control.agent().borrow().check_link(&self.link(control), control.links().platform.now())
    }
}

/// Describes a connection for the agent.
pub(super) fn peer_link<'a, C: ControlPlane>(
    control: &C,
    peer: &'a Identity,
    address: &'a str,
    dialled: bool,
) -> PeerLink<'a> {
    let links = control.links();
    let agent = control.agent().borrow();
    // `incumbent` returns the node that the metadata has under the peer's node id. Its address is vacated if
    // dialling it has failed or led to another disk, or if this node never dials it.
    let is_address_vacated = agent.incumbent(peer).is_none_or(|(disk, address)| {
        let is_never_dialled = address == agent.node_identity().address || !links.settings.may_dial(address);
        is_never_dialled || links.table.borrow().is_vacated(address, disk)
    });
    PeerLink {
        peer,
        address,
        dialled,
        certified: links.tls().is_some(),
        configured: links.settings.names(address),
        is_address_vacated,
    }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("closed by the peer")]
    Closed,
    #[error("closed by this node (silent peer, newer connection or new cluster id)")]
    ByThisNode,
    #[error("closed by the peer: {0}")]
    Bye(String),
    #[error("protocol violation: {1}")]
    Violation(CloseCode, String),
    #[error("incompatible metadata: {0}")]
    LaterVersion(Undecodable),
    #[error("data connection: {0}")]
    Data(LinkEnd),
}

impl Ended {
    fn violation(code: CloseCode, reason: impl ToString) -> Self {
        Self::Violation(code, reason.to_string())
    }

    /// Code and text of the BYE to send; `None` if the peer gets none.
    fn bye(&self) -> Option<(CloseCode, String)> {
        match self {
            Self::Violation(code, reason) => Some((*code, reason.clone())),
            Self::LaterVersion(error) => Some((CloseCode::BadVersion, error.to_string())),
            Self::Io(_) | Self::Closed | Self::ByThisNode | Self::Bye(_) | Self::Data(_) => None,
        }
    }

    /// Whether a new connection would end the same way until an operator intervenes.
    pub(super) const fn is_lasting(&self) -> bool {
        match self {
            Self::Violation(..) | Self::LaterVersion(_) | Self::Bye(_) => true,
            Self::Data(end) => end.is_violation(),
            Self::Io(_) | Self::Closed | Self::ByThisNode => false,
        }
    }
}

struct Connection<C: ControlPlane> {
    control: C,
    stream: MaybeTls<Stream<C>>,
    established: Established,
    outbox: Rc<Outbox>,
    decoder: LinkDecoder,
    input: Vec<u8>,
    output: Vec<u8>,
    written: usize,
    flushed: bool,
    requests: Parts,
    responses: Parts,
    /// The parts of the metadata that have arrived so far.
    state: Vec<u8>,
    /// The number of disk writes that the peer was told last.
    disk_writes: u64,
    /// Requests of the peer that are being answered.
    in_progress: Rc<Cell<usize>>,
}

/// Runs a connection for either purpose until it ends.
pub(super) async fn run<C: ControlPlane>(
    control: &C,
    stream: MaybeTls<Stream<C>>,
    established: Established,
) -> Ended {
    let checked = established.check(control);
    let has_moved = control.agent().borrow().node_identity().cluster.succeeds(established.peer.cluster)
        || control.is_withdrawn();
    if has_moved || !matches!(checked, LinkCheck::Accepted(_)) {
        // During this handshake the peer has restarted, or this node has left the peer's cluster.
        tracing::debug!(peer = %established.peer.node, ?checked, has_moved, "closing an outdated connection");
        return Ended::ByThisNode;
    }
    match established.purpose {
        LinkPurpose::Control => run_control(control, stream, established).await,
        LinkPurpose::Data => data::run(control, stream, established).await,
    }
}

/// Registers a control connection with the link table and the agent, and exchanges frames until it ends. It
/// then unregisters the connection, and sends a BYE if the peer is to learn the reason.
async fn run_control<C: ControlPlane>(
    control: &C,
    stream: MaybeTls<Stream<C>>,
    mut established: Established,
) -> Ended {
    let now = control.links().platform.now();
    let outbox = Outbox::new(established.peer.node, now);
    let direction = if established.dialled { LinkDirection::ToDialler } else { LinkDirection::ToAcceptor };
    let mut decoder = LinkDecoder::new(direction);
    decoder.established();
    control.links().table.borrow_mut().register(&established, &outbox);
    let hello = LinkHello {
        identity: established.peer,
        purpose: established.purpose,
        address: &established.address,
        clients: &established.clients,
        weight: established.weight,
        zone: &established.zone,
        store: established.store,
        cluster_name: &control.links().settings.cluster_name,
    };
    // Only the dialling side sends LINK_HELLO, so these fields are known only for an accepted connection.
    let hello = (!established.dialled).then_some(&hello);
    let link = established.link(control);
    control.agent().borrow_mut().handle_link_opened(&link, hello, now);
    let node = &control.links().node;
    let peer = hex(established.peer.node.0);
    let dialled = established.dialled;
    tracing::info!(%node, %peer, address = %established.address, dialled, "link established");
    control.process_outputs();
    // Connections that the peer dialled may wait for this one.
    control.progress().notify_waiters();
    let input = std::mem::take(&mut established.input);
    let mut connection = Connection {
        control: control.clone(),
        stream,
        established,
        outbox,
        decoder,
        input,
        output: Vec::new(),
        written: 0,
        flushed: true,
        requests: Parts::default(),
        responses: Parts::default(),
        state: Vec::new(),
        disk_writes: 0,
        in_progress: Rc::default(),
    };
    let ended = connection.exchange_frames().await;
    let Connection { ref established, ref outbox, .. } = connection;
    let was_registered = control.links().table.borrow_mut().unregister(established, outbox);
    outbox.close();
    tracing::info!(%node, %peer, address = %established.address, dialled, reason = %ended, "link closed");
    // If a newer connection has replaced this one, the peer is still linked as far as the agent knows.
    if was_registered {
        let Identity { disk, incarnation, .. } = established.peer;
        control.agent().borrow_mut().handle_link_closed(
            disk,
            incarnation,
            established.dialled,
            control.links().platform.now(),
        );
        control.process_outputs();
    }
    if let Some((code, detail)) = ended.bye() {
        connection.send_bye(code, &detail).await;
    }
    ended
}

impl<C: ControlPlane> Connection<C> {
    /// Handles the frames that arrive and sends those of the outbox, until the connection ends.
    async fn exchange_frames(&mut self) -> Ended {
        loop {
            if let Err(ended) = self.handle_frames() {
                return ended;
            }
            if self.outbox.is_closed() {
                return Ended::ByThisNode;
            }
            if self.written == self.output.len() {
                self.written = 0;
                self.flushed = self.flushed && self.output.is_empty();
                self.output.clear();
                self.outbox.fill(&mut self.output);
                self.send_disk_writes();
                // `fill` has only dropped a request whose sender has given up, and no wake-up would follow
                // for the rest.
                if self.output.is_empty() && !self.outbox.is_empty() {
                    continue;
                }
            }
            let outbox = Rc::clone(&self.outbox);
            let moved = tokio::select! {
                biased;
                moved = self.transfer() => moved,
                // The next round sends what was queued.
                () = outbox.changed() => Ok(()),
            };
            if let Err(ended) = moved {
                return ended;
            }
        }
    }

    /// Sends the number of disk writes ahead of the output, which may depend on those writes. The peer
    /// remembers it, and so can notice later if this node's disk was rolled back. Nothing is added if the
    /// number is unchanged.
    fn send_disk_writes(&mut self) {
        let writes = self.control.disk_writes();
        if !self.output.is_empty() && std::mem::replace(&mut self.disk_writes, writes) != writes {
            self.output.splice(..0, self.outbox.frame(&LinkPayload::DiskWrites(writes)));
        }
    }

    /// Sends a BYE after the frame that is partly written, and reads what still arrives: closing a socket
    /// with unread bytes resets the connection, and the peer would lose the BYE.
    async fn send_bye(&mut self, code: CloseCode, detail: &str) {
        let bye = LinkPayload::Bye(Bye { code: code as u16, detail: handshake::truncate_detail(detail) });
        self.output.drain(..self.written);
        self.output.extend_from_slice(&self.outbox.frame(&bye));
        let stream = &mut self.stream;
        let output = &self.output;
        let send = async {
            stream.write_all(output).await?;
            stream.shutdown().await?;
            while stream.read(&mut [0; READ_BYTES]).await? > 0 {}
            Ok::<_, io::Error>(())
        };
        // The peer may have closed already.
        self.control.links().platform.timeout(BYE_MAX, send).await;
    }

    /// Waits until bytes were read or written. Polls both directions, so that neither can block the other.
    async fn transfer(&mut self) -> Result<(), Ended> {
        std::future::poll_fn(|cx| {
            let mut moved = false;
            if self.written < self.output.len() {
                match Pin::new(&mut self.stream).poll_write(cx, &self.output[self.written..]) {
                    Poll::Ready(Ok(0)) => return Poll::Ready(Err(Ended::Closed)),
                    Poll::Ready(Ok(bytes)) => {
                        self.written += bytes;
                        moved = true;
                    }
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                    Poll::Pending => {}
                }
            } else if !self.flushed {
                match Pin::new(&mut self.stream).poll_flush(cx) {
                    Poll::Ready(Ok(())) => self.flushed = true,
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                    Poll::Pending => {}
                }
            }
            let mut bytes = [const { MaybeUninit::uninit() }; READ_BYTES];
            let mut buffer = ReadBuf::uninit(&mut bytes);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if buffer.filled().is_empty() => {
                    return Poll::Ready(Err(Ended::Closed));
                }
                Poll::Ready(Ok(())) => {
                    self.input.extend_from_slice(buffer.filled());
                    moved = true;
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending => {}
            }
            if moved { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    fn is_busy(&self) -> bool {
        self.in_progress.get() + self.outbox.queued_responses() >= REQUESTS_MAX
    }

    /// Handles all complete frames in `input`, and keeps the rest. An error ends the connection.
    fn handle_frames(&mut self) -> Result<(), Ended> {
        let input = std::mem::take(&mut self.input);
        let mut at = 0;
        let result = loop {
            match self.decoder.step(&input[at..]) {
                Err(rejection) => break Err(Ended::violation(rejection.close_code(), rejection)),
                Ok(Step::Partial(_)) => break Ok(()),
                Ok(Step::Frame(frame, taken)) => {
                    if let Err(ended) = self.handle_frame(&frame) {
                        break Err(ended);
                    }
                    at += taken;
                }
            }
        };
        self.input = input;
        self.input.drain(..at);
        result
    }

    /// Handles one frame, which also shows that the peer is alive. The dialling side sends heartbeats, and
    /// the accepting side answers with leases and metadata. An error ends the connection.
    fn handle_frame(&mut self, frame: &LinkFrame<'_>) -> Result<(), Ended> {
        let control = self.control.clone();
        let peer = self.established.peer.disk;
        let now = control.links().platform.now();
        self.outbox.heard.set(now);
        let ack = frame.header.ack_seq;
        // Sequence numbers wrap around, so only their distance tells which one is later.
        let is_beyond_sent = self.outbox.sent().0.wrapping_sub(ack.0).cast_signed() < 0;
        if is_beyond_sent {
            return Err(Ended::violation(CloseCode::AckInvalid, "acknowledged an unsent frame"));
        }
        self.outbox.acked(ack);
        control.agent().borrow_mut().mark_heard(peer, now);
        match &frame.payload {
            LinkPayload::Bye(bye) => return Err(Ended::Bye(bye.detail.to_owned())),
            LinkPayload::Hello(_) | LinkPayload::Welcome(_) => {
                return Err(Ended::violation(CloseCode::HelloTwice, "second handshake"));
            }
            LinkPayload::Heartbeat(heartbeat) if !self.established.dialled => {
                let lease = control.agent().borrow_mut().handle_heartbeat(peer, heartbeat, now);
                self.outbox.send_urgent(self.outbox.frame(&LinkPayload::Lease(lease)));
                control.process_outputs();
            }
            LinkPayload::Heartbeat(_) => {
                return Err(Ended::violation(CloseCode::WrongDirection, "heartbeat instead of a lease"));
            }
            LinkPayload::Lease(lease) if self.established.dialled => {
                control.agent().borrow_mut().handle_lease(peer, lease, now);
                control.process_outputs();
            }
            // Only the accepting side sends metadata, so a node takes it only from peers that it chose to
            // dial.
            LinkPayload::State(state) if self.established.dialled => {
                self.handle_metadata_part(frame.header.seq, state)?;
            }
            LinkPayload::DiskWrites(writes) => {
                control.write_counters().borrow_mut().record(
                    peer,
                    *writes,
                    control.agent().borrow().metadata(),
                );
            }
            LinkPayload::Request(request) => {
                control.agent().borrow_mut().mark_active();
                // A node that gets requests is not idle, so it stops leaving its sockets unread.
                control.links().platform.defer_input(None);
                let whole = self.requests.add(request.number, &request.part);
                if let Some(bytes) = whole
                    .map_err(|_| Ended::violation(CloseCode::WindowExceeded, "request exceeds the limits"))?
                {
                    self.respond(request.number, request.kind, bytes);
                }
            }
            LinkPayload::Response(response) => {
                let whole = self.responses.add(response.number, &response.part);
                if let Some(bytes) = whole
                    .map_err(|_| Ended::violation(CloseCode::WindowExceeded, "response exceeds the limits"))?
                {
                    self.outbox.handle_response(response.number, bytes);
                }
            }
            LinkPayload::Lease(_) | LinkPayload::State(_) => {
                return Err(Ended::violation(
                    CloseCode::WrongDirection,
                    "frame not allowed in this direction",
                ));
            }
        }
        Ok(())
    }

    /// Collects one part of the metadata or of its changes, and applies the whole after the last part.
    fn handle_metadata_part(&mut self, seq: multibeam_wire::Seq, state: &State<'_>) -> Result<(), Ended> {
        if !self.outbox.receive_sequenced(seq) {
            return Err(Ended::violation(CloseCode::SeqBroken, "metadata part out of order"));
        }
        if self.state.len() + state.part.bytes.len() > METADATA_BYTES_MAX {
            return Err(Ended::violation(CloseCode::BadPayload, "invalid metadata part"));
        }
        self.state.extend_from_slice(state.part.bytes);
        // Acknowledges the part, which lets the peer send the next one. The last part is acknowledged with a
        // later frame.
        if state.part.more {
            let epoch = Epoch(self.control.agent().borrow().metadata().epoch());
            let beat = multibeam_wire::link::LinkHeartbeat { number: 0, epoch };
            self.outbox.send_urgent(self.outbox.frame(&LinkPayload::Heartbeat(beat)));
            return Ok(());
        }
        self.handle_whole_metadata(state)
    }

    /// Decodes the parts that were collected, and passes the result to the agent. `last` is the last part.
    fn handle_whole_metadata(&mut self, last: &State<'_>) -> Result<(), Ended> {
        let bytes = std::mem::take(&mut self.state);
        let peer = self.established.peer.node;
        let epoch = last.to.0;
        let mut metadata = Arc::clone(self.control.agent().borrow().metadata());
        // Each voter sends the same changes, so another one has usually been faster.
        if !last.snapshot && metadata.epoch() >= epoch {
            tracing::debug!(%peer, epoch, "ignoring changes of the metadata that this node has already");
            return Ok(());
        }
        let decoded = if last.snapshot {
            ClusterMetadata::decode(&bytes).map(|all| metadata = Arc::new(all))
        } else {
            Arc::make_mut(&mut metadata).apply_changes(&bytes)
        };
        decoded.map_err(|error| match error {
            Undecodable::Version(_) => Ended::LaterVersion(error),
            Undecodable::Damaged => Ended::violation(CloseCode::BadPayload, error),
        })?;
        if metadata.epoch() != epoch {
            return Err(Ended::violation(CloseCode::BadPayload, "metadata has another epoch than announced"));
        }
        if !self.accepts_metadata() {
            tracing::debug!(%peer, epoch, "ignoring metadata from a peer that may not send it to this node");
            return Ok(());
        }
        self.control.agent().borrow_mut().handle_metadata(metadata, self.control.links().platform.now());
        self.control.process_outputs();
        Ok(())
    }

    /// Whether to apply metadata of this peer. Not without a common cluster. The controller has the newest
    /// metadata, unless another voter has replaced it without its knowledge, as while its disk stalls.
    fn accepts_metadata(&self) -> bool {
        let agent = self.control.agent().borrow();
        let cluster = agent.node_identity().cluster;
        let raft = agent.raft_state();
        let peer = &self.established.peer;
        cluster != ClusterId::default()
            && peer.cluster == cluster
            && (!raft.is_controller || raft.voters.contains(peer.disk))
    }

    /// Answers a request in a task of its own. If too many are in progress or the answer takes too long, the
    /// peer gets none.
    fn respond(&self, number: u64, kind: u16, bytes: Vec<u8>) {
        if self.is_busy() {
            let peer = self.established.peer.node;
            tracing::debug!(%peer, kind, "ignoring a request because too many are in progress");
            return;
        }
        let control = self.control.clone();
        let outbox = Rc::clone(&self.outbox);
        let in_progress = Rc::clone(&self.in_progress);
        let peer = self.established.peer;
        in_progress.set(in_progress.get() + 1);
        self.control.links().platform.spawn(async move {
            let Links { platform, settings, .. } = control.links();
            let timeout = REQUEST_TIMEOUT.max(settings.times.consensus_timeout);
            match platform
                .timeout(timeout, control.handle_request(&peer, kind, &bytes))
                .await
                .unwrap_or(Reply::None)
            {
                Reply::Bytes(bytes) => {
                    outbox.respond(number, bytes);
                }
                Reply::None => tracing::debug!(peer = %peer.node, kind, "leaving a request unanswered"),
                Reply::Close => {
                    tracing::debug!(peer = %peer.node, kind, "closing a link after an invalid request");
                    outbox.close();
                }
            }
            in_progress.set(in_progress.get() - 1);
            outbox.wake();
        });
    }
}
