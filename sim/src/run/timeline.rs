//! Time-line of a run: the states of each node and client, and the faults of the network.
//!
//! ```text
//!   faults ─────────┐
//!   nodes, clients ─┴─► Recorder ─► Timeline ─► SVG
//! ```
//!
//! For two leaders (P5), look for two leases that both reach the red line of the failure. For a missing
//! recovery (P10), look for a row that stays empty after the green line, which marks the end of the faults.

mod picture;
mod recorder;
mod svg;

pub(crate) use picture::wrap;
pub(crate) use recorder::Recorder;
pub(crate) use svg::escaped;

use crate::history::Failure;

/// Recording of one run. Times are simulated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    pub seed: u64,
    /// When the run ended, which is when its failures were found.
    pub end_ms: u64,
    /// When the event of a rehearsal began.
    pub began_ms: Option<u64>,
    /// When the last fault ended.
    pub healed_ms: Option<u64>,
    /// Nodes first, then clients.
    pub tracks: Vec<Track>,
    /// Faults of the network, ordered by their begin.
    pub faults: Vec<NetworkFault>,
    /// More than [`FAULTS_MAX`] faults began.
    pub faults_left_out: bool,
    pub failures: Vec<Failure>,
}

/// Spans kept of one node or client. In 60 s a node that restarts all the time has some 300. With 2,000 a
/// picture takes half a megabyte, and browsers still show seven such nodes smoothly.
pub const SPANS_MAX: usize = 2_000;

/// Faults of the network that are kept, with a row each. Drawn plans have at most nine; plans written by hand
/// may have more.
pub const FAULTS_MAX: usize = 60;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Track {
    /// Name of the host or client.
    pub name: String,
    /// Rate of a node's clock, in millionths; `None` for a client.
    pub rate_ppm: Option<u64>,
    /// Ordered by their end.
    pub spans: Vec<Span>,
    /// States at the end of the run, by row.
    pub last: Vec<State>,
    /// When [`SPANS_MAX`] was reached.
    pub full_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub state: State,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// State of a node or client. There is at most one for each [`Lane`] at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The process is up and does not serve yet.
    Starting,
    /// The process serves.
    Up,
    /// The process is suspended.
    Paused,
    /// The process is stopping gracefully.
    Stopping,
    Down(DownReason),
    DiskFails,
    DiskStalls,
    /// The node holds its lease by its own clock.
    Leased,
    /// The node knows that it is isolated.
    Isolated,
    /// The running incarnation is a member in the node's own metadata.
    Member(Epoch),
    /// The running incarnation is missing in the node's own metadata.
    NotMember(Epoch),
    Learner(Term),
    Follower(Term),
    Candidate(Term),
    /// The node considers itself leader of the Raft group.
    Leader(Term),
    /// The client is connected to this node.
    Connected(&'static str),
    /// The client was told that this node holds no lease.
    Stale(&'static str),
    /// A publish has been unanswered for [`WAITS_MS`] or longer.
    PublishWaits,
}

/// Shorter waits are not drawn.
pub const WAITS_MS: u64 = 500;

pub type Epoch = u64;

pub type Term = u64;

/// Why a process is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownReason {
    Killed,
    PowerLost,
    Wiped,
    Stopped,
    /// The process exited by itself, for example because its disk failed.
    Ended,
}

/// Row in which a state is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Process,
    Disk,
    Lease,
    ClusterMetadata,
    Consensus,
    Session,
    Publish,
}

impl State {
    #[must_use]
    pub const fn lane(self) -> Lane {
        match self {
            Self::Starting | Self::Up | Self::Paused | Self::Stopping | Self::Down(_) => Lane::Process,
            Self::DiskFails | Self::DiskStalls => Lane::Disk,
            Self::Leased | Self::Isolated => Lane::Lease,
            Self::Member(_) | Self::NotMember(_) => Lane::ClusterMetadata,
            Self::Learner(_) | Self::Follower(_) | Self::Candidate(_) | Self::Leader(_) => Lane::Consensus,
            Self::Connected(_) | Self::Stale(_) => Lane::Session,
            Self::PublishWaits => Lane::Publish,
        }
    }

    #[must_use]
    pub fn label(self) -> String {
        match self {
            Self::Starting => "starting".to_owned(),
            Self::Up => "up".to_owned(),
            Self::Paused => "paused".to_owned(),
            Self::Stopping => "stopping".to_owned(),
            Self::Down(DownReason::Killed) => "down: killed".to_owned(),
            Self::Down(DownReason::PowerLost) => "down: power lost".to_owned(),
            Self::Down(DownReason::Wiped) => "down: disk wiped".to_owned(),
            Self::Down(DownReason::Stopped) => "down: stopped".to_owned(),
            Self::Down(DownReason::Ended) => "down: exited".to_owned(),
            Self::DiskFails => "disk fails".to_owned(),
            Self::DiskStalls => "disk stalls".to_owned(),
            Self::Leased => "holds its lease".to_owned(),
            Self::Isolated => "isolated".to_owned(),
            Self::Member(epoch) => format!("member, epoch {epoch}"),
            Self::NotMember(epoch) => format!("not a member, epoch {epoch}"),
            Self::Learner(term) => format!("learner, term {term}"),
            Self::Follower(term) => format!("follower, term {term}"),
            Self::Candidate(term) => format!("candidate, term {term}"),
            Self::Leader(term) => format!("leader, term {term}"),
            Self::Connected(node) => format!("connected to {node}"),
            Self::Stale(node) => format!("stale at {node}"),
            Self::PublishWaits => "a publish is unanswered".to_owned(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkFault {
    /// Description, with the affected hosts.
    pub description: String,
    pub kind: Network,
    /// It had an effect when it began.
    pub hit: bool,
    pub from_ms: u64,
    pub until_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// Drops both directions.
    Apart,
    /// Drops one direction.
    OneWay,
    /// Delays everything until the end of the fault.
    Held,
    /// Raises the latency.
    Slow,
}
