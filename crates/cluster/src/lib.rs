//! Control plane of a node: liveness of peers, leases, fencing, elections, and the controller.
//!
//! **Owns** the [`metadata`] that all nodes agree on, and each node's view of the others. **May use**
//! `model`. **Begin with** [`Agent`].
//!
//! It does no I/O. Time and random seeds are arguments, and no result depends on the iteration order of a
//! hash map.
//!
//! ```text
//!  heartbeats ─► peers ─► elections (should this node stand now?)
//!       │          ├────► reachability ─► reports of broken links, to all voters
//!       │          └────► controller (acts on the Raft leader only) ─► batches, voters, fence requests
//!       ├─► grantor (voters only): grants leases, casts fencing votes
//!       └─► holder: end of this node's lease ─► isolation
//! ```
//!
//! [`Agent`] owns one of each. The driver passes each event to one of its `handle_` methods, then calls
//! [`Agent::poll_output`] until it returns `None`, and [`Agent::tick`] no later than [`Agent::next_tick`]
//! says. The agent opens no connection and stores nothing; it proposes changes, and Raft decides.
//!
//! | module | what it decides |
//! | --- | --- |
//! | `peers`, `reachability`, `health` | whether a peer is alive, and which links are broken |
//! | `lease` | whether a node may lead, and when a fence takes effect |
//! | `isolation`, `pause_detector` | when a node counts as cut off, or as having been paused |
//! | `elections` | when a voter stands for controller |
//! | `controller` | failovers, exclusions and the set of voters |
//! | `placement`, `assignment` | the order of the nodes for a partition; which of them get its replicas, and which one should lead |
//! | [`metadata`] | whether a proposed change is applied, such as one of an in-sync set |
//! | `handshake`, `verification`, `duplicates` | whether a peer is the node of this cluster that it claims |
//! | `rollback_check`, `survivors` | whether a disk has gone back in time; recovery without a majority |
//! | `balance`, `readiness` | redirects for balance; whether a node may stop |
//! | `clocks`, `revocations` | the time that the voters agree on; whether a peer may miss a revocation |

#![forbid(unsafe_code)]

mod agent;
mod assignment;
mod balance;
mod clocks;
mod config;
mod controller;
mod duplicates;
mod elections;
mod handshake;
mod health;
mod isolation;
mod lease;
pub mod metadata;
mod pause_detector;
mod peers;
mod placement;
mod reachability;
mod readiness;
mod revocations;
mod rollback_check;
mod survivors;
#[cfg(test)]
mod tests;
mod verification;

pub use agent::{Agent, LeaseRequests, NodeIdentity, Output};
pub use assignment::Assignment;
pub use balance::{Balance, REPORT_INTERVAL, Surplus};
pub use clocks::{CLOCK_DIFFERENCE_MAX_MS, Clocks};
pub use config::{ClusterConfig, ClusterConfigError};
pub use controller::{
    Action, Controller, ControllerInput, MemberLogs, PROMOTE_LAG_MAX, RaftState, best_copy,
};
pub use duplicates::Claim;
pub use handshake::{HandshakeVerdict, RefusedPeer, check_peer};
pub use health::Health;
pub use isolation::Isolation;
pub use lease::{DamagedFences, FenceRequest, FenceTarget, FenceVote, Grantor, LeaseHolder};
pub use peers::{Contact, PeerState, PeerStatus, Peers};
pub use placement::{MEMBERS_MAX, Placement, PlacementError, WEIGHT_MAX};
pub use reachability::LinkReport;
pub use readiness::{Readiness, StopRisk};
pub use revocations::RevocationWatch;
pub use rollback_check::{OwnState, RollbackCheck, WriteCounters};
pub use survivors::NotRecoverable;
pub use verification::{LinkCheck, PeerLink, Verification};

/// The clock rates of any two nodes differ by at most this factor (R7): 11 to 10.
const RATE_NUMERATOR: u32 = 11;
const RATE_DENOMINATOR: u32 = 10;

/// `span` plus the maximum clock drift: after this time on one clock, `span` has passed on every other.
fn with_clock_drift(span: std::time::Duration) -> std::time::Duration {
    span * RATE_NUMERATOR / RATE_DENOMINATOR
}
