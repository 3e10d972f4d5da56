//! Requests between nodes other than the RPCs of the consensus: their kinds and their encoding.

use multibeam_broker::commands::command::SpareCapacity;
use multibeam_cluster::{FenceTarget, FenceVote};
use multibeam_wire::link::{Incarnation, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::sync::Arc;

/// Lower kinds are RPCs of the consensus.
const OWN_KINDS: u16 = 100;
/// The controller asks a voter to fence nodes: a list of `FenceRequest`, answered by [`FenceVotes`].
pub(super) const FENCES: u16 = OWN_KINDS;
/// A stopping node tells a voter that it leads no partition any more: [`SignOff`], with an empty answer.
pub(super) const SIGN_OFF: u16 = OWN_KINDS + 1;

/// A node proposes changes of the partition states where it leads, or of the topic classes: a list of `Op`,
/// answered by one byte, 1 if the receiver is the controller.
pub(super) const CHANGES: u16 = OWN_KINDS + 2;

/// A node tells the controller how many clients it has, and how many more it can admit per second. The answer
/// is a [`LoadAnswer`], or empty if the receiver is not the controller.
pub(super) const LOAD: u16 = OWN_KINDS + 3;

/// A node queries another one about its clients with a [`multibeam_broker::commands::query::Query`]. The
/// answer is a [`multibeam_broker::commands::query::QueryResult`], or empty.
pub(super) const QUERY: u16 = OWN_KINDS + 4;

/// A node asks another one for its `Overview`, with no bytes. The answer is that, or nothing.
pub(super) const OVERVIEW: u16 = OWN_KINDS + 5;

/// A node asks another one for what it has recorded during the last `Duration`. The answer is a
/// [`crate::monitoring::Recording`].
pub(super) const RECORDING: u16 = OWN_KINDS + 6;

/// A node tells a voter about its broken links: [`multibeam_cluster::LinkReport`], with an empty
/// answer.
pub(super) const LINK_REPORT: u16 = OWN_KINDS + 10;

/// A node passes on `cluster abandon`, with no bytes. The answer is the number of partitions that are still
/// offline, or `None` if the receiver is not the controller.
pub(super) const ABANDON: u16 = OWN_KINDS + 11;

/// A node asks another one how far its logs on disk go, with no bytes. The answer is
/// [`multibeam_model::store::LogExtents`], or empty.
pub(super) const LOGS: u16 = OWN_KINDS + 12;

/// A node asks another one for the page of a backup at a [`multibeam_store::backup::Cursor`]. The answer is
/// the frame of the page and the byte 1, the text of an error and the byte 0, or empty.
pub(super) const BACKUP_PAGE: u16 = OWN_KINDS + 13;

/// A node asks another one what a change to a list of classes would move there. The answer is a
/// [`multibeam_model::class::NodeEstimate`], or empty.
pub(super) const ESTIMATE: u16 = OWN_KINDS + 14;

/// From feature level 2 on, a node asks another one for its `ClassReport`, with no bytes. The answer is that,
/// or empty.
pub(super) const CLASS_REPORT: u16 = OWN_KINDS + 15;

/// How many clients should leave, the client addresses of the nodes that they should use, and the addresses
/// and free capacity of the other nodes.
pub(super) type LoadAnswer = (u32, Arc<[SmolStr]>, SpareCapacity);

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
    let bytes = postcard::to_vec(value);
    bytes.expect("postcard fails only for sequences of unknown length")
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::Overview;
    use crate::monitoring::Recording;
    use multibeam_broker::commands::query::{Query, QueryResult};
    use multibeam_cluster::metadata::Op;
    use multibeam_cluster::{FenceRequest, LinkReport, WriteCounters};
    use multibeam_fixtures::check_samples;
    use multibeam_model::store::LogExtents;
    use std::fmt::Debug;
    use std::time::Duration;

    /// The name of the file has the kind, so that changing the number fails too.
    fn check<T: Debug + Serialize + DeserializeOwned>(what: &str, kind: u16) {
        check_samples::<T>(&format!("{what}-{kind}"));
    }

    #[test]
    fn fixtures_of_requests_keep_their_meaning() {
        check::<Vec<FenceRequest>>("request", FENCES);
        check::<FenceVotes>("response", FENCES);
        check::<SignOff>("request", SIGN_OFF);
        check::<Vec<Op>>("request", CHANGES);
        check::<(u64, u32)>("request", LOAD);
        check::<LoadAnswer>("response", LOAD);
        check::<Query>("request", QUERY);
        check::<QueryResult>("response", QUERY);
        check::<Overview>("response", OVERVIEW);
        check::<Duration>("request", RECORDING);
        check::<Recording>("response", RECORDING);
        check::<LinkReport>("request", LINK_REPORT);
        check::<Option<usize>>("response", ABANDON);
        check::<LogExtents>("response", LOGS);
        check::<multibeam_store::backup::Cursor>("request", BACKUP_PAGE);
        check::<Vec<multibeam_model::class::Class>>("request", ESTIMATE);
        check::<multibeam_model::class::NodeEstimate>("response", ESTIMATE);
        check_samples::<WriteCounters>("stored-witness");
    }
}
