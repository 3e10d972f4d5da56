//! Handlers for the requests that other nodes send on their control connections.

use super::Cluster;
use super::requests::{self, Leaving, Load, ProposeChanges, RequestFences, SignOff};
use super::status::hex;
use crate::peer::links::Reply;
use crate::platform::Platform;
use multibeam_consensus::RpcError;
use multibeam_proto::Replica;
use multibeam_proto::cluster::Surplus;
use multibeam_proto::cluster::metadata::Op;
use multibeam_wire::link::{ClusterId, Identity, NodeId};

pub(crate) async fn handle_request<P: Platform>(
    cluster: &Cluster<P>,
    peer: &Identity,
    kind: u16,
    bytes: &[u8],
) -> Reply {
    // A node without a cluster does not vote.
    if cluster.inner.agent.borrow().node_identity().cluster == ClusterId::default() {
        return Reply::None;
    }
    match kind {
        requests::FENCES => match requests::decode(bytes) {
            Some(request) => vote_on_fences(cluster, &request).await,
            None => Reply::Close,
        },
        requests::SIGN_OFF => match requests::decode::<SignOff>(bytes) {
            Some(SignOff { node, incarnation }) if (node, incarnation) == (peer.node, peer.incarnation) => {
                tracing::info!(node = %cluster.id(), peer = %hex(node.0), "peer signed off");
                cluster.inner.agent.borrow_mut().handle_peer_sign_off(node, incarnation, cluster.now());
                cluster.process_outputs();
                Reply::Bytes(Vec::new())
            }
            Some(_) | None => Reply::Close,
        },
        requests::CHANGES => match requests::decode::<ProposeChanges>(bytes) {
            Some(ProposeChanges { ops }) if ops.iter().all(|op| may_propose(op, peer.node)) => {
                let is_controller = cluster.inner.agent.borrow().facts().is_controller;
                if is_controller {
                    cluster.merge_changes(ops);
                }
                Reply::Bytes(vec![u8::from(is_controller)])
            }
            Some(_) | None => Reply::Close,
        },
        requests::LOAD => match requests::decode(bytes) {
            Some((Load { clients }, room)) if cluster.inner.agent.borrow().facts().is_controller => {
                let (Surplus { clients, to_nodes }, room) = cluster.weigh_clients(peer.node, clients, room);
                let to_nodes = to_nodes.iter().map(ToString::to_string).collect();
                Reply::Bytes(requests::encode(&(Leaving { clients, to_nodes }, &room[..])))
            }
            // The node asks another voter then.
            Some(_) => Reply::Bytes(Vec::new()),
            None => Reply::Close,
        },
        requests::LINK_REPORT => match requests::decode(bytes) {
            Some(report) => {
                let from = Replica { node: peer.node, incarnation: peer.incarnation };
                cluster.inner.agent.borrow_mut().handle_link_report(from, report, cluster.now());
                Reply::Bytes(Vec::new())
            }
            None => Reply::Close,
        },
        requests::ABANDON => Reply::Bytes(requests::encode(&cluster.abandon_as_controller())),
        requests::OVERVIEW => {
            Reply::Bytes(cluster.overview().await.map(|it| requests::encode(&it)).unwrap_or_default())
        }
        requests::QUESTION => {
            match requests::decode(bytes).filter(multibeam_proto::Question::is_for_all_nodes) {
                // It may be a question of a later build.
                None => Reply::Bytes(Vec::new()),
                Some(question) => Reply::Bytes(
                    cluster.ask_shards(question).await.map(|it| requests::encode(&it)).unwrap_or_default(),
                ),
            }
        }
        _ => match cluster.inner.consensus.handle_rpc(kind, bytes).await {
            Ok(bytes) => Reply::Bytes(bytes),
            Err(RpcError::Malformed(_)) => Reply::Close,
            Err(RpcError::UnknownKind(_) | RpcError::Stopped) => Reply::None,
        },
    }
}

/// A node proposes changes of the partitions that it leads, and those of its operator.
fn may_propose(op: &Op, node: NodeId) -> bool {
    match op {
        Op::Change { proposer, .. } => *proposer == node,
        Op::SetClasses { .. } | Op::Drain { .. } | Op::DeclareLost { .. } | Op::Revoke(_) => true,
        Op::Join { .. }
        | Op::Remove { .. }
        | Op::RaiseFeatureLevel { .. }
        | Op::AddTicketKey(_)
        | Op::AdvanceEpoch { .. }
        | Op::Create { .. }
        | Op::Elect { .. }
        | Op::Renew { .. } => false,
    }
}

async fn vote_on_fences<P: Platform>(cluster: &Cluster<P>, request: &RequestFences) -> Reply {
    match cluster.handle_fence_requests(&request.requests).await {
        Some(fences) => Reply::Bytes(requests::encode(&fences)),
        None => Reply::None,
    }
}
