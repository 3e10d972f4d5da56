//! Network adapter of openraft: turns its requests into [`Rpc`]s, which the links carry.

#[cfg(test)]
mod fixtures;
mod message;

pub use message::NODES_MAX;
pub(crate) use message::{DecodeError, Request, encode_response};

use crate::error::Unreachable;
use crate::settings::PAYLOAD_ENTRIES_MAX;
use crate::store::StoredSnapshot;
use crate::types::{Snapshot, Types, Vote};
use message::decode_response;
use multibeam_proto::class::{CLASSES_MAX, PARTITIONS_MAX};
use multibeam_proto::cluster::MEMBERS_MAX;
use multibeam_proto::cluster::metadata::REVOKED_BYTES_MAX;
use multibeam_proto::cluster::metadata::{BATCH_BYTES_MAX, DEPARTED_MAX};
use multibeam_wire::link::DiskId;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RaftNetwork, RaftNetworkFactory};
use serde::de::DeserializeOwned;
use std::future::Future;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Bytes of an RPC. The largest possible metadata fits as a snapshot (usual ones have 35 KB), and so does the
/// largest set of entries that is sent at once. A link buffers one such message per sender.
pub const RPC_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Bytes of a partition record with five replicas and numbers of maximum length.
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

/// Pause after a node was unreachable. With openraft's 500 ms a restarted node would wait longer than an
/// election takes.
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
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        Peer { to: DiskId(target), rpcs: self.rpcs.clone() }
    }
}

/// Client for the RPCs to one other node.
#[derive(Debug)]
pub(crate) struct Peer {
    to: DiskId,
    rpcs: mpsc::Sender<Rpc>,
}

type RpcResult<T> = Result<T, RPCError<u64, EmptyNode, RaftError<u64>>>;

impl Peer {
    async fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Unreachable> {
        let bytes = request.encode();
        if bytes.len() > RPC_BYTES_MAX {
            return Err(Unreachable);
        }
        let (response, received) = oneshot::channel();
        let rpc = Rpc { to: self.to, kind: request.kind(), bytes, response };
        self.rpcs.send(rpc).await.map_err(|_| Unreachable)?;
        let bytes = received.await.map_err(|_| Unreachable)??;
        decode_response(&bytes).ok_or(Unreachable)
    }
}

fn unreachable(error: Unreachable) -> openraft::error::Unreachable {
    openraft::error::Unreachable::new(&error)
}

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        Ok(self.call(&Request::Append(request)).await.map_err(unreachable)?)
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _option: RPCOption) -> RpcResult<VoteResponse<u64>> {
        Ok(self.call(&Request::Vote(request)).await.map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        let request =
            Request::Snapshot(vote, StoredSnapshot { meta: snapshot.meta, metadata: *snapshot.snapshot });
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = tokio::time::timeout(option.hard_ttl(), self.call(&request)) => {
                response.unwrap_or(Err(Unreachable)).map_err(|error| unreachable(error).into())
            }
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}
