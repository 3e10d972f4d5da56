//! Accepts the connections that other nodes dial.

use super::connection::{self, Established};
use super::handshake::{self, Failed, HandshakeError};
use super::{HANDSHAKES_MAX, RejectedPeer, dial};
use crate::control::Cluster;
use crate::peer::link_tls::MaybeTls;
use crate::platform::Platform;
use axum::serve::Listener;
use multibeam_proto::cluster::LinkCheck;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

/// Time for each part of a handshake: TLS, LINK_HELLO, and the proof of the peer's identity.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// Starts the task that accepts connections as long as the node runs.
pub(crate) fn spawn<P: Platform>(cluster: &Cluster<P>, mut listener: P::LinkListener) {
    let cluster = cluster.clone();
    let platform = cluster.inner.platform.clone();
    platform.spawn(async move {
        loop {
            let (stream, from): (_, SocketAddr) = listener.accept().await;
            let (displaced, limit_reached) = cluster.inner.links.borrow_mut().start_handshake();
            if limit_reached {
                tracing::warn!(
                    node = %cluster.id(),
                    limit = HANDSHAKES_MAX,
                    "too many pending handshakes, the oldest are dropped"
                );
            }
            let accept = Accept { cluster: cluster.clone(), from: from.ip(), displaced };
            cluster.inner.platform.spawn(accept.serve(stream));
        }
    });
}

/// An inbound connection.
struct Accept<P: Platform> {
    cluster: Cluster<P>,
    from: IpAddr,
    /// Notified when newer handshakes need the place of this one.
    displaced: Rc<Notify>,
}

impl<P: Platform> Accept<P> {
    async fn serve(self, stream: P::LinkStream) {
        match self.cluster.inner.tls.clone() {
            None => self.run(MaybeTls::Plain(stream)).await,
            Some(tls) => match self.in_time(tls.accept(stream)).await {
                Some(Ok(stream)) => {
                    self.cluster.inner.counters.count_tls_handshake(&stream);
                    self.run(MaybeTls::Tls(Box::new(stream))).await;
                }
                Some(Err(error)) => self.reject(&error.into()),
                None => self.end_handshake(),
            },
        }
    }

    async fn run(&self, mut stream: MaybeTls<P::LinkStream>) {
        let cluster = &self.cluster;
        let established = match self.in_time(handshake::accept(cluster, &mut stream)).await {
            Some(Ok(established)) => established,
            Some(Err(error)) => return self.reject(&error),
            None => return self.end_handshake(),
        };
        if let Err(error) = self.prove(&established).await {
            return self.reject(&error);
        }
        self.end_handshake();
        // Without TLS the address is the proof of a node's identity, so only the resolver may tell it.
        if cluster.inner.tls.is_some() {
            cluster.inner.links.borrow().names.seen_at(&established.address, self.from);
        }
        cluster.inner.links.borrow_mut().accepted += 1;
        connection::run(cluster, stream, established).await;
        cluster.inner.links.borrow_mut().accepted -= 1;
    }

    /// Waits until it is shown that the peer is the node that it says it is. For that, this node dials the
    /// known address of the peer. The peer has its answer already: it may wait for this node in the same way.
    async fn prove(&self, established: &Established) -> Result<(), Failed> {
        let cluster = &self.cluster;
        let is_unproven = || {
            let agent = cluster.inner.agent.borrow();
            agent.check_link(&established.link(cluster)) == LinkCheck::Unproven
        };
        if !is_unproven() {
            return Ok(());
        }
        let addresses = cluster.inner.agent.borrow().known_addresses(&established.peer);
        dial::start_proof(cluster, &addresses);
        let proven = async {
            loop {
                let progress = cluster.inner.progress.notified();
                if !is_unproven() {
                    break;
                }
                progress.await;
            }
        };
        let proven = self.in_time(proven).await;
        dial::end_proof(cluster, &addresses);
        let error = HandshakeError::Unproven(established.peer.node);
        proven.ok_or(Failed { peer: Some(established.peer.node), error })
    }

    fn end_handshake(&self) {
        self.cluster.inner.links.borrow_mut().end_handshake(&self.displaced);
    }

    fn reject(&self, Failed { peer, error }: &Failed) {
        self.end_handshake();
        if error.is_lasting() && !error.is_itself() {
            let (from, peer, reason, at) = (self.from, *peer, error.to_string(), self.cluster.now());
            self.cluster.inner.events.borrow_mut().peer_rejected(from, &reason, at);
            self.cluster.inner.links.borrow_mut().last_rejected =
                Some(RejectedPeer { from, peer, reason, at });
        } else {
            tracing::debug!(node = %self.cluster.id(), address = %self.from, %error, "inbound handshake failed");
        }
    }

    /// `None` after [`HANDSHAKE_MAX`], or if newer handshakes need the place.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.displaced.notified() => None,
            () = self.cluster.inner.platform.sleep(HANDSHAKE_MAX) => None,
        }
    }
}
