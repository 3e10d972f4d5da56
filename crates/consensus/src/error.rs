//! Errors of the consensus. Those of the store are in `store.rs`.

use crate::network::NODES_MAX;
use crate::settings::SettingsError;
use multibeam_cluster::metadata::BATCH_BYTES_MAX;
use multibeam_wire::limits::VOTERS_MAX;
use multibeam_wire::link::DiskId;

/// Why the consensus can't start or be initialized.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The consensus could not start or has stopped; the text names the reason and the remedy.
    #[error("{0}")]
    Stopped(String),
    /// Nothing was changed.
    #[error(
        "a cluster must start with 1 to {VOTERS_MAX} voters, including this node (disk id {:016x}); check \
         cluster.initial_voters",
        .0.0
    )]
    BadVoters(DiskId),
    /// Nothing was changed.
    #[error(
        "this node belongs to a cluster with the voters {0}; to use it in another cluster, start it with \
         an empty data directory"
    )]
    OtherVoters(String),
}

/// Why a batch or a change of voters was not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not committed.
    #[error("this node is not the Raft leader; {}", leader(.0))]
    NotLeader(Option<DiskId>),
    /// It may be committed, now or later, or never. Proposing the same again is safe.
    #[error("a majority of the voters did not answer in time; the change may still take effect")]
    Unknown,
    /// Not committed. The size in bytes.
    #[error("batch of {0} bytes exceeds the limit of {BATCH_BYTES_MAX}; propose it in parts")]
    TooLarge(usize),
    /// Not committed: this node has [`crate::PROPOSALS_MAX`] open proposals or [`crate::UNDECIDED_MAX`]
    /// uncommitted entries.
    #[error("too many proposals are waiting for a majority of the voters; retry later")]
    Overloaded,
    /// Not committed.
    #[error("another change of voters is in progress")]
    ChangeUnderWay,
    /// Not committed.
    #[error("the node with disk id {:016x} is neither learner nor voter; add it as a learner first", .0.0)]
    NotLearner(DiskId),
    /// Not committed: as a voter, this node would delay every later decision.
    #[error("the node with disk id {:016x} is lagging or not responding, so it can't become a voter", .0.0)]
    NotCaughtUp(DiskId),
    /// Not committed.
    #[error("the limit of {NODES_MAX} voters and learners is reached; remove some first")]
    TooManyNodes,
    /// Not committed.
    #[error("there must be 1 to {VOTERS_MAX} voters")]
    BadVoters,
    /// As [`Self::Unknown`], and the consensus has stopped.
    #[error("Raft has stopped on this node; see its log, and restart it")]
    Stopped,
}

fn leader(leader: &Option<DiskId>) -> String {
    leader.map_or("the leader is unknown".into(), |disk| format!("the leader has disk id {:016x}", disk.0))
}

/// Why an RPC has no response. The sender gets [`Unreachable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The sender is of a later build.
    #[error("unknown RPC kind {0}; the sender runs a newer version, so upgrade this node")]
    UnknownKind(u16),
    /// No correct node sends it. Nothing was changed.
    #[error("malformed RPC of kind {0}")]
    Malformed(u16),
    /// See [`crate::Consensus::failed`].
    #[error("Raft has stopped on this node; see its log, and restart it")]
    Stopped,
}

/// No response: there is no link, it broke, or the other node rejected the RPC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("the node is unreachable")]
pub struct Unreachable;
