//! Network adapter of openraft: turns its requests into [`Rpc`]s, which the links carry.

#[cfg(test)]
mod fixtures;
mod message;

pub use message::NODES_MAX;
pub(crate) use message::{AppendResponse, DecodeError, Request, encode_response};

use crate::error::Unreachable;
use crate::settings::PAYLOAD_ENTRIES_MAX;
use crate::store::StoredSnapshot;
use crate::types::{Snapshot, Types, Vote};
use message::decode_response;
use multibeam_cluster::MEMBERS_MAX;
use multibeam_cluster::metadata::{BATCH_BYTES_MAX, DEPARTED_MAX, REVOKED_BYTES_MAX};
use multibeam_model::class::{CLASSES_MAX, PARTITIONS_MAX};
use multibeam_wire::link::DiskId;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{EmptyNode, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Bytes of an RPC. The largest possible metadata fits as a snapshot (usual ones have 35 KB), and so does the
/// largest set of entries that is sent at once. A link buffers one such message per sender.
pub const RPC_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Bytes of a partition state with five replicas and numbers of maximum length.
const RECORD_BYTES_MAX: usize = 220;

/// Members take up to 300 bytes each, former members 40.
const MEMBERS_BYTES_MAX: usize = MEMBERS_MAX * 300 + DEPARTED_MAX * 40 + 4096;

const _: () = assert!(
    CLASSES_MAX * PARTITIONS_MAX as usize * RECORD_BYTES_MAX + MEMBERS_BYTES_MAX + REVOKED_BYTES_MAX
        <= RPC_BYTES_MAX
);

/// Bytes of an entry besides its batch.
const ENTRY_OVERHEAD_MAX: usize = 1024;

const _: () = assert!(PAYLOAD_ENTRIES_MAX as usize * (BATCH_BYTES_MAX + ENTRY_OVERHEAD_MAX) <= RPC_BYTES_MAX);

/// Pause after a node was unreachable. With openraft's pauses of up to a second, a restarted node would wait
/// longer than an election takes.
const BACKOFF: Duration = Duration::from_millis(100);

/// An RPC to the consensus of another node, for the links to carry.
///
/// If the receiver of `response` is dropped, the RPC may be dropped too. Responses may arrive in any order.
#[derive(Debug)]
pub struct Rpc {
    /// The receiver.
    pub to: DiskId,
    /// For [`crate::Consensus::handle_rpc`].
    pub kind: u16,
    /// At most [`RPC_BYTES_MAX`].
    pub bytes: Vec<u8>,
    pub response: oneshot::Sender<Result<Vec<u8>, Unreachable>>,
}

/// Creates a [`Peer`] for each other node.
#[derive(Debug)]
pub(crate) struct Peers {
    pub(crate) rpcs: mpsc::Sender<Rpc>,
    /// See [`crate::Settings::timeout`].
    pub(crate) timeout: Duration,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        Peer { to: DiskId(target), rpcs: self.rpcs.clone(), timeout: self.timeout }
    }
}

/// Client for the RPCs to one other node.
#[derive(Debug)]
pub(crate) struct Peer {
    to: DiskId,
    rpcs: mpsc::Sender<Rpc>,
    timeout: Duration,
}

type RpcResult<T> = Result<T, RPCError<Types>>;

impl Peer {
    /// Sends a request and waits for its response. The timeouts that openraft suggests are not used, because
    /// that of an append is the heartbeat interval, in which a slow disk or network cannot answer.
    async fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Unreachable> {
        let bytes = request.encode();
        if bytes.len() > RPC_BYTES_MAX {
            return Err(Unreachable);
        }
        let (response, received) = oneshot::channel();
        let rpc = Rpc { to: self.to, kind: request.kind(), bytes, response };
        let exchange = async {
            self.rpcs.send(rpc).await.map_err(|_| Unreachable)?;
            received.await.map_err(|_| Unreachable)?
        };
        let bytes = tokio::time::timeout(self.timeout, exchange).await.map_err(|_| Unreachable)??;
        decode_response(&bytes).ok_or(Unreachable)
    }
}

fn unreachable(error: Unreachable) -> openraft::errors::Unreachable<Types> {
    openraft::errors::Unreachable::new(&error)
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Arc<[u8]>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        let (prev_log_id, last_log_id) = (request.prev_log_id, request.last_log_id());
        let response: AppendResponse = self.call(&Request::Append(request)).await.map_err(unreachable)?;
        Ok(response.into_result(prev_log_id, last_log_id).ok_or(Unreachable).map_err(unreachable)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        Ok(self.call(&Request::Vote(request.vote, request.last_log_id)).await.map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let request =
            Request::Snapshot(vote, StoredSnapshot { meta: snapshot.meta, metadata: snapshot.snapshot });
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = self.call(&request) => Ok(response.map_err(unreachable)?),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}
