//! Data connections, which run on the link thread.

use super::connection::{Ended, Established};
use super::{ControlPlane, Links, Stream};
use crate::peer::link_thread::LinkEnd;
use crate::peer::link_tls::MaybeTls;
use crate::platform::Platform;
use multibeam_cluster::{Agent, RevocationWatch};
use multibeam_model::Replica;

/// Hands a connection over to the link thread, and waits until it has ended. It first waits until this node
/// has the peer's epoch of the metadata, and closes the connection if that takes too long. It also closes it
/// once the peer may miss a revocation.
pub(super) async fn run<C: ControlPlane>(
    control: &C,
    stream: MaybeTls<Stream<C>>,
    established: Established,
) -> Ended {
    let Established { peer, own_epoch, dialled, address, input, .. } = established;
    // A node that was removed from the cluster may have missed a revocation. It must apply that before it
    // gets newer messages.
    let Links { platform, settings, .. } = control.links();
    let patience = settings.times.silent_after;
    let has_epoch = |agent: &Agent| agent.metadata().epoch() >= peer.epoch.0;
    if platform.timeout(patience, wait_until(control, has_epoch)).await.is_none() {
        let epoch = peer.epoch.0;
        tracing::debug!(peer = %peer.node, epoch, "closing a data link to a peer with later metadata");
        return Ended::ByThisNode;
    }
    let replica = Replica { node: peer.node, incarnation: peer.incarnation };
    // The peer waits for this node's epoch in the same way, so a new connection brings it up to date.
    let mut watch = RevocationWatch::new(replica, own_epoch.max(peer.epoch));
    let mut is_outdated = |agent: &Agent| agent.may_miss_revocation(&mut watch);
    if is_outdated(&control.agent().borrow()) {
        return Ended::Data(LinkEnd::PeerOutdated);
    }
    let key = (peer.disk, dialled);
    control.links().table.borrow_mut().data.push(key);
    control.agent().borrow_mut().handle_data_link_opened(replica);
    let outdated = wait_until(control, is_outdated);
    let end = control.links().data_links.run(replica, stream, input, outdated).await;
    control.agent().borrow_mut().handle_data_link_closed(replica, control.links().platform.now());
    let mut links = control.links().table.borrow_mut();
    if let Some(at) = links.data.iter().position(|other| *other == key) {
        links.data.swap_remove(at);
    }
    // Other addresses of the same node were not dialled while this connection was open.
    links.other_targets(peer.disk, &address).for_each(|target| target.changed.notify_one());
    Ended::Data(end)
}

async fn wait_until<C: ControlPlane>(control: &C, mut condition: impl FnMut(&Agent) -> bool) {
    loop {
        let progress = control.progress().notified();
        if condition(&control.agent().borrow()) {
            return;
        }
        progress.await;
    }
}
