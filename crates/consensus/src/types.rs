//! Type parameters of openraft. A Raft node id is the number of a [`DiskId`]; addresses are known to the
//! links only.

use crate::machine::Machine;
use multibeam_cluster::metadata::{Batch, Outcome};
use multibeam_wire::link::DiskId;
use openraft::EmptyNode;
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = EmptyNode,
);

pub(crate) type Raft = openraft::Raft<Types, Machine>;
pub(crate) type Entry = alias::EntryOf<Types>;
pub(crate) type Payload = alias::EntryPayloadOf<Types>;
pub(crate) type LeaderId = alias::LeaderIdOf<Types>;
pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Vote = alias::VoteOf<Types>;
pub(crate) type Instant = alias::InstantOf<Types>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = alias::SnapshotOf<Types, Arc<[u8]>>;

/// A batch in the log, encoded: only the state machine decodes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) batch: Vec<u8>,
}

impl Proposal {
    pub(crate) fn new(batch: &Batch) -> Self {
        Self { batch: batch.encode() }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.batch.len())
    }
}

/// The outcome of a batch; `None` for other entries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Applied(pub(crate) Option<Outcome>);

pub(crate) fn disk_ids(ids: impl IntoIterator<Item = u64>) -> impl Iterator<Item = DiskId> {
    ids.into_iter().map(DiskId)
}
