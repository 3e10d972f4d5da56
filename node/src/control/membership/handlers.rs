//! Connects the links to the control plane, and handles the requests that other nodes send on them.

use super::requests::{self, SignOff};
use super::{Cluster, identity};
use crate::peer::hex;
use crate::peer::links::{ControlPlane, Links, Reply};
use crate::platform::Platform;
use multibeam_consensus::{RpcError, StoreError};
use multibeam_proto::Replica;
use multibeam_proto::cluster::metadata::Op;
use multibeam_proto::cluster::{Agent, Surplus, Witness};
use multibeam_wire::link::{ClusterId, Identity, LinkWelcome, NodeId};
use std::cell::RefCell;
use tokio::sync::Notify;

impl<P: Platform> ControlPlane for Cluster<P> {
    type Platform = P;

    fn links(&self) -> &Links<P> {
        &self.inner.links
    }

    fn agent(&self) -> &RefCell<Agent> {
        &self.inner.agent
    }

    fn process_outputs(&self) {
        Self::process_outputs(self);
    }

    fn progress(&self) -> &Notify {
        &self.inner.progress
    }

    fn is_withdrawn(&self) -> bool {
        self.inner.standing.withdrawal.get().is_some()
    }

    fn disk_writes(&self) -> u64 {
        self.inner.store.writes()
    }

    fn witness(&self) -> &RefCell<Witness> {
        &self.inner.standing.witness
    }

    fn handle_welcome(&self, welcome: &LinkWelcome, address: &str) -> Result<bool, StoreError> {
        self.update_standing(welcome, address)
    }

    fn join(&self, cluster: ClusterId) -> Result<(), StoreError> {
        identity::store_cluster(&self.inner.store, cluster, None)?;
        self.joined(cluster);
        Ok(())
    }

    async fn handle_request(&self, peer: &Identity, kind: u16, bytes: &[u8]) -> Reply {
        // A node without a cluster does not vote.
        if self.inner.agent.borrow().node_identity().cluster == ClusterId::default() {
            return Reply::None;
        }
        match kind {
            requests::FENCES => match requests::decode::<Vec<_>>(bytes) {
                Some(requests) => self
                    .handle_fence_requests(&requests)
                    .await
                    .map_or(Reply::None, |votes| Reply::Bytes(requests::encode(&votes))),
                None => Reply::Close,
            },
            requests::SIGN_OFF => match requests::decode::<SignOff>(bytes) {
                Some(SignOff { node, incarnation })
                    if (node, incarnation) == (peer.node, peer.incarnation) =>
                {
                    tracing::info!(
                        node = %self.id(),
                        peer = %hex(node.0),
                        "peer announced that it is stopping"
                    );
                    self.inner.agent.borrow_mut().handle_peer_sign_off(node, incarnation, self.now());
                    self.process_outputs();
                    Reply::Bytes(Vec::new())
                }
                Some(_) | None => Reply::Close,
            },
            requests::CHANGES => match requests::decode::<Vec<Op>>(bytes) {
                Some(ops) if ops.iter().all(|op| may_propose(op, peer.node)) => {
                    let is_controller = self.inner.agent.borrow().raft_state().is_controller;
                    if is_controller {
                        self.merge_changes(ops);
                    }
                    Reply::Bytes(vec![u8::from(is_controller)])
                }
                Some(_) | None => Reply::Close,
            },
            requests::LOAD => match requests::decode(bytes) {
                Some((clients, room)) if self.inner.agent.borrow().raft_state().is_controller => {
                    let (Surplus { clients, to_nodes }, room) = self.assign_clients(peer.node, clients, room);
                    Reply::Bytes(requests::encode(&(clients, to_nodes, room)))
                }
                // The node asks another voter then.
                Some(_) => Reply::Bytes(Vec::new()),
                None => Reply::Close,
            },
            requests::LINK_REPORT => match requests::decode(bytes) {
                Some(report) => {
                    let from = Replica { node: peer.node, incarnation: peer.incarnation };
                    self.inner.agent.borrow_mut().handle_link_report(from, report, self.now());
                    Reply::Bytes(Vec::new())
                }
                None => Reply::Close,
            },
            requests::ABANDON => Reply::Bytes(requests::encode(&self.abandon_as_controller())),
            requests::OVERVIEW => {
                Reply::Bytes(self.overview().await.map(|it| requests::encode(&it)).unwrap_or_default())
            }
            requests::RECORDING => match requests::decode(bytes) {
                Some(span) => Reply::Bytes(requests::encode(&self.recording(span))),
                None => Reply::Close,
            },
            requests::QUERY => {
                match requests::decode(bytes).filter(multibeam_proto::Query::is_for_all_nodes) {
                    // It may be a query of a later build.
                    None => Reply::Bytes(Vec::new()),
                    Some(query) => Reply::Bytes(
                        self.ask_shards(query).await.map(|it| requests::encode(&it)).unwrap_or_default(),
                    ),
                }
            }
            _ => match self.inner.consensus.handle_rpc(kind, bytes).await {
                Ok(bytes) => Reply::Bytes(bytes),
                Err(RpcError::Malformed(_)) => Reply::Close,
                Err(RpcError::UnknownKind(_) | RpcError::Stopped) => Reply::None,
            },
        }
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
