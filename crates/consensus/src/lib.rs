//! Consensus of the voters of a cluster: one Raft log, from which every node builds the same
//! [`ClusterMetadata`](multibeam_cluster::metadata::ClusterMetadata).
//!
//! [`Consensus`] is one voter or learner: it proposes batches, applies committed entries and reports its
//! status. It opens no sockets: RPCs to other nodes leave as [`Rpc`]s, and theirs arrive in
//! [`Consensus::handle_rpc`]. Durable state is in a [`Store`], on a [`multibeam_store::Disk`] that the caller
//! provides.
//!
//! ```text
//!  propose ─► openraft ─► log ─► Store ─► Disk          Rpc ─► link ─► handle_rpc, on the other node
//!                └──────► machine ─► metadata, changed
//! ```
//!
//! The interface hides openraft and redb. The only clock and the only source of randomness are tokio's, and
//! the [`multibeam_store::Disk`] decides on which thread a write runs.

#![forbid(unsafe_code)]

mod consensus;

mod error;
mod machine;

mod network;
mod settings;
mod status;
mod store;
mod types;

pub use consensus::{Boxed, Consensus, PROPOSALS_MAX, Setup, UNDECIDED_MAX};

pub use error::{ConsensusError, ProposeError, RpcError, Unreachable};

pub use network::{NODES_MAX, RPC_BYTES_MAX, Rpc};
pub use settings::{PAYLOAD_ENTRIES_MAX, Settings, SettingsError};
pub use status::{Role, Status};
pub use store::{Store, StoreError};
