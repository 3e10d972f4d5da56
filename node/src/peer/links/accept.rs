//! Accepts the connections that other nodes dial.

use super::connection::{self, Established};
use super::handshake::{self, Failed, HandshakeError};
use super::{ControlPlane, HANDSHAKES_MAX, RejectedPeer, Stream, dial};
use crate::peer::link_tls::MaybeTls;
use crate::platform::Platform;
use axum::serve::Listener;
use multibeam_cluster::{LinkCheck, RefusedPeer};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

/// Time for each part of a handshake: TLS, LINK_HELLO, and the verification of the peer's identity.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// Starts the task that accepts connections as long as the node runs.
pub(crate) fn spawn<C: ControlPlane>(control: &C, mut listener: <C::Platform as Platform>::LinkListener) {
    let control = control.clone();
    let platform = control.links().platform.clone();
    platform.spawn(async move {
        loop {
            let (stream, from): (_, SocketAddr) = listener.accept().await;
            let (displaced, limit_reached) = control.links().table.borrow_mut().start_handshake();
            if limit_reached {
                tracing::warn!(
                    node = %control.links().node,
                    limit = HANDSHAKES_MAX,
                    "too many pending handshakes on the cluster port, dropping the oldest; check that only \
                     nodes can reach this port"
                );
            }
            let accept = Accept { control: control.clone(), from: from.ip(), displaced };
            control.links().platform.spawn(accept.serve(stream));
        }
    });
}

/// An inbound connection.
struct Accept<C: ControlPlane> {
    control: C,
    from: IpAddr,
    /// Notified when a newer handshake needs the slot of this one.
    displaced: Rc<Notify>,
}

impl<C: ControlPlane> Accept<C> {
    /// Performs the TLS handshake if links are encrypted, and runs the connection until it ends.
    async fn serve(self, stream: Stream<C>) {
        match self.control.links().tls() {
            None => self.run(MaybeTls::Plain(stream)).await,
            Some(tls) => match self.in_time(tls.accept(stream)).await {
                Some(Ok(stream)) => {
                    self.control.links().counters.borrow_mut().count_tls_handshake(&stream);
                    self.run(MaybeTls::Tls(Box::new(stream))).await;
                }
                Some(Err(error)) => self.reject(&error.into()),
                None => self.end_handshake(),
            },
        }
    }

    /// Performs the link handshake, waits for the verification of the peer's identity, and runs the
    /// connection until it ends.
    async fn run(&self, mut stream: MaybeTls<Stream<C>>) {
        let control = &self.control;
        let established = match self.in_time(handshake::accept(control, &mut stream)).await {
            Some(Ok(established)) => established,
            Some(Err(error)) => return self.reject(&error),
            None => return self.end_handshake(),
        };
        if let Err(error) = self.prove(&established).await {
            return self.reject(&error);
        }
        self.end_handshake();
        // Without TLS the address is what verifies a node's identity, so only the resolver may tell it.
        if control.links().tls().is_some() {
            // Later dials of the peer's name then also try the IP address that it has connected from.
            control.links().table.borrow().names.seen_at(&established.address, self.from);
        }
        control.links().table.borrow_mut().accepted += 1;
        connection::run(control, stream, established).await;
        control.links().table.borrow_mut().accepted -= 1;
    }

    /// Waits until the identity of the peer is verified, and no other process contests it. For that, this
    /// node dials the known address of the peer. The peer has already been sent LINK_WELCOME, because it may
    /// be waiting for this node in the same way.
    async fn prove(&self, established: &Established) -> Result<(), Failed> {
        let control = &self.control;
        let is_unverified =
            || matches!(established.check(control), LinkCheck::Unverified | LinkCheck::Contested);
        if !is_unverified() {
            return Ok(());
        }
        let addresses = control.agent().borrow().addresses_on_record(&established.peer);
        dial::start_verification(control, established.peer.disk, &addresses);
        let verified = async {
            loop {
                // The wait begins before the check, so that no notification between the two is missed.
                let progress = control.progress().notified();
                if !is_unverified() {
                    break;
                }
                progress.await;
            }
        };
        let verified = self.in_time(verified).await;
        dial::end_verification(control, established.peer.disk, &addresses);
        let node = established.peer.node;
        let error = if established.check(control) == LinkCheck::Contested {
            HandshakeError::Rejected(RefusedPeer::DuplicateNodeId(node))
        } else {
            HandshakeError::Unverified(node)
        };
        verified.ok_or(Failed { peer: Some(node), error })
    }

    fn end_handshake(&self) {
        self.control.links().table.borrow_mut().end_handshake(&self.displaced);
    }

    /// Ends a handshake that has failed. A failure that needs an operator is also shown in the status and
    /// logged as a warning, unless this node has only dialled itself.
    fn reject(&self, Failed { peer, error }: &Failed) {
        self.end_handshake();
        if error.is_lasting() && !error.is_itself() {
            let links = self.control.links();
            let address = self.from;
            let error = error.to_string();
            let rejected =
                RejectedPeer { from: address, peer: *peer, reason: error.clone(), at: links.platform.now() };
            if links.table.borrow_mut().record_rejection(rejected) {
                tracing::warn!(node = %links.node, %address, error, "peer rejected");
            }
        } else {
            tracing::debug!(
                node = %self.control.links().node,
                address = %self.from,
                %error,
                "inbound handshake failed"
            );
        }
    }

    /// Returns `None` after [`HANDSHAKE_MAX`], or if a newer handshake needs the slot.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.displaced.notified() => None,
            () = self.control.links().platform.sleep(HANDSHAKE_MAX) => None,
        }
    }
}
