//! Connects the links to the control plane, and handles the requests that other nodes send on them.

use super::Membership;
use crate::control::identity;
use crate::control::requests::{self, SignOff};
use crate::peer::hex;
use crate::peer::links::{ControlPlane, Links, Reply};
use crate::platform::Platform;
use multibeam_cluster::metadata::Op;
use multibeam_cluster::{Agent, Surplus, WriteCounters};
use multibeam_consensus::{RpcError, StoreError};
use multibeam_model::Replica;
use multibeam_wire::link::{ClusterId, Identity, LinkWelcome, NodeId};
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::Notify;

impl<P: Platform> ControlPlane for Rc<Membership<P>> {
    type Platform = P;

    fn links(&self) -> &Links<P> {
        &self.base.links
    }

    fn agent(&self) -> &RefCell<Agent> {
        &self.base.agent
    }

    fn process_outputs(&self) {
        Membership::process_outputs(self);
    }

    fn progress(&self) -> &Notify {
        &self.base.progress
    }

    fn is_withdrawn(&self) -> bool {
        self.parts.rollback_check.is_withdrawn()
    }

    fn disk_writes(&self) -> u64 {
        self.base.store.writes()
    }

    fn write_counters(&self) -> &RefCell<WriteCounters> {
        self.parts.rollback_check.write_counters()
    }

    fn handle_welcome(&self, welcome: &LinkWelcome, address: &str) -> Result<bool, StoreError> {
        self.parts.rollback_check.handle_welcome(welcome, address, || Membership::process_outputs(self))
    }

    fn join(&self, cluster: ClusterId) -> Result<(), StoreError> {
        // `None`: only the node that bootstraps a cluster stores its first voters.
        identity::store_cluster(&self.base.store, cluster, None)?;
        // This also closes all control connections, so that their next handshakes name the cluster.
        self.base.enter_cluster(cluster);
        Ok(())
    }

    /// Answers a request of a peer; `requests.rs` describes each kind. One that is malformed, or that this
    /// peer may not send, closes the connection.
    async fn handle_request(&self, peer: &Identity, kind: u16, bytes: &[u8]) -> Reply {
        // A node without a cluster does not vote.
        if self.base.agent.borrow().node_identity().cluster == ClusterId::default() {
            tracing::debug!(peer = %peer.node, kind, "ignoring a request: no cluster yet");
            return Reply::None;
        }
        match kind {
            requests::FENCES => match requests::decode::<Vec<_>>(bytes) {
                Some(requests) => self
                    .parts
                    .fences
                    .handle_requests(&requests)
                    .await
                    .map_or(Reply::None, |votes| Reply::Bytes(requests::encode(&votes))),
                None => Reply::Close,
            },
            // A sign-off removes a member without fencing, so only that process itself may send it.
            requests::SIGN_OFF => match requests::decode::<SignOff>(bytes) {
                Some(SignOff { node, incarnation })
                    if (node, incarnation) == (peer.node, peer.incarnation) =>
                {
                    tracing::info!(
                        node = %self.base.id(),
                        peer = %hex(node.0),
                        "peer announced that it is stopping"
                    );
                    self.base.agent.borrow_mut().handle_peer_sign_off(node, incarnation, self.base.now());
                    self.process_outputs();
                    Reply::Bytes(Vec::new())
                }
                Some(_) | None => Reply::Close,
            },
            requests::CHANGES => match requests::decode::<Vec<Op>>(bytes) {
                Some(ops) if ops.iter().all(|op| may_propose(op, peer.node)) => {
                    let is_accepted = self.base.accepts_changes();
                    if is_accepted {
                        self.parts.proposer.merge_changes(ops);
                    }
                    Reply::Bytes(vec![u8::from(is_accepted)])
                }
                Some(_) | None => Reply::Close,
            },
            requests::LOAD => match requests::decode(bytes) {
                Some((clients, room)) if self.base.is_controller() => {
                    let (Surplus { clients, to_nodes }, room) =
                        self.parts.balancer.assign_clients(peer.node, clients, room);
                    Reply::Bytes(requests::encode(&(clients, to_nodes, room)))
                }
                // The node asks another voter then.
                Some(_) => Reply::Bytes(Vec::new()),
                None => Reply::Close,
            },
            requests::LINK_REPORT => match requests::decode(bytes) {
                Some(report) => {
                    let from = Replica { node: peer.node, incarnation: peer.incarnation };
                    self.base.agent.borrow_mut().handle_link_report(from, report, self.base.now());
                    Reply::Bytes(Vec::new())
                }
                None => Reply::Close,
            },
            requests::ABANDON => Reply::Bytes(requests::encode(&self.abandon_as_controller())),
            requests::LOGS => Reply::Bytes(
                self.parts.logs.own().map(|answer| requests::encode(&answer)).unwrap_or_default(),
            ),
            requests::BACKUP_PAGE => match requests::decode(bytes) {
                Some(cursor) => Reply::Bytes(self.parts.backups.answer(cursor).await),
                None => Reply::Close,
            },
            requests::ESTIMATE => match requests::decode(bytes) {
                Some(classes) => {
                    let answer = self.parts.estimates.answer(classes).await;
                    Reply::Bytes(answer.map(|answer| requests::encode(&answer)).unwrap_or_default())
                }
                None => Reply::Close,
            },
            requests::CLASS_REPORT => Reply::Bytes(
                self.parts
                    .class_states
                    .own_report()
                    .map(|answer| requests::encode(&answer))
                    .unwrap_or_default(),
            ),
            requests::OVERVIEW => Reply::Bytes(
                self.parts
                    .monitoring
                    .overview()
                    .await
                    .map(|answer| requests::encode(&answer))
                    .unwrap_or_default(),
            ),
            requests::RECORDING => match requests::decode(bytes) {
                Some(span) => Reply::Bytes(requests::encode(&self.parts.monitoring.recording(span))),
                None => Reply::Close,
            },
            requests::QUERY => {
                match requests::decode(bytes)
                    .filter(multibeam_broker::commands::query::Query::is_for_all_nodes)
                {
                    // It may be a query of a later build.
                    None => Reply::Bytes(Vec::new()),
                    Some(query) => Reply::Bytes(
                        self.parts
                            .queries
                            .ask_shards(query)
                            .await
                            .map(|answer| {
                                requests::encode(&answer.packed(self.base.metadata().feature_level()))
                            })
                            .unwrap_or_default(),
                    ),
                }
            }
            // All other kinds are RPCs of the consensus.
            _ => match self.base.consensus.handle_rpc(kind, bytes).await {
                Ok(bytes) => Reply::Bytes(bytes),
                Err(RpcError::Malformed(_)) => Reply::Close,
                Err(RpcError::UnknownKind(_) | RpcError::Stopped) => Reply::None,
            },
        }
    }
}

/// Whether `node` may send this operation to the controller. A node proposes changes of the partitions that
/// it leads, the state of its disk, and the commands of its operator. Only the controller creates the others.
fn may_propose(op: &Op, node: NodeId) -> bool {
    match op {
        Op::Change { proposer, .. } | Op::SetDiskState { node: proposer, .. } => *proposer == node,
        Op::SetClasses { .. }
        | Op::RecordConfigured { .. }
        | Op::DropPlan { .. }
        | Op::Drain { .. }
        | Op::DeclareLost { .. }
        | Op::Revoke(_)
        | Op::ForgetRevocations { .. } => true,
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
