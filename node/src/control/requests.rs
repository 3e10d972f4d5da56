//! Requests between nodes besides the RPCs of the consensus: fence requests, sign-offs, changes of partition records, and
//! numbers of clients.

use multibeam_proto::cluster::metadata::Op;
use multibeam_proto::cluster::{FenceRequest, FenceTarget, FenceVote};
use multibeam_wire::link::{Incarnation, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Lower kinds are RPCs of the consensus.
const OWN_KINDS: u16 = 100;
/// The controller asks a voter to fence nodes: [`RequestFences`], answered by [`FenceVotes`].
pub(super) const FENCES: u16 = OWN_KINDS;
/// A stopping node tells a voter that it leads no partition any more: [`SignOff`], with an empty answer.
pub(super) const SIGN_OFF: u16 = OWN_KINDS + 1;

/// A node proposes changes of the records of partitions that it leads, or of the topic classes: [`ProposeChanges`],
/// answered by one byte, 1 if the receiver is the controller.
pub(super) const CHANGES: u16 = OWN_KINDS + 2;

/// A node tells the controller how many clients it has: [`Load`], answered by [`Leaving`], or by
/// nothing if the receiver is not the controller. The room of the node follows the request, and
/// that of other nodes the answer.
pub(super) const LOAD: u16 = OWN_KINDS + 3;

/// A node asks another one about its clients: [`multibeam_proto::Question`], answered by [`multibeam_proto::Finding`], or
/// by nothing.
pub(super) const QUESTION: u16 = OWN_KINDS + 4;

/// A node asks another one for its [`super::Overview`], with no bytes. The answer is that, or nothing.
pub(super) const OVERVIEW: u16 = OWN_KINDS + 5;

/// A node tells a voter about its broken links: [`multibeam_proto::cluster::LinkReport`], with an empty answer.
pub(super) const LINK_REPORT: u16 = OWN_KINDS + 10;

/// A node passes on `cluster abandon`, with no bytes. The answer is the number of partitions that are still offline, or `None`
/// if the receiver is not the controller.
pub(super) const ABANDON: u16 = OWN_KINDS + 11;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Load {
    pub(super) clients: u64,
}

/// Clients that the node should ask to use other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leaving {
    pub(super) clients: u32,
    /// Client addresses.
    pub(super) to_nodes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProposeChanges {
    pub(super) ops: Vec<Op>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RequestFences {
    pub(super) requests: Vec<FenceRequest>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FenceVotes {
    /// The result of each request. Times count from when this answer was made.
    pub(super) results: Vec<(FenceTarget, FenceVote)>,
    /// All nodes that this voter has fenced and the metadata has not decided about yet.
    pub(super) pending: Vec<FenceTarget>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SignOff {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    let bytes = postcard::to_extend(value, Vec::new());
    bytes.expect("postcard fails only for sequences of unknown length")
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
