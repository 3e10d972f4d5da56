//! Orders to load generators and their replies: one JSON document a line, over standard input and output.

use crate::peer::Peer;
use multibeam::load::{Amount, Latencies, OPENING_MAX, Plan, RunReport, Tally};
use serde::{Deserialize, Serialize};

/// The first line that a generator gets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(crate) plan: Plan,
    pub(crate) server: ServerKind,
    /// Whether the clients take the [path of a web application](crate::web).
    pub(crate) web: Option<crate::web::Credentials>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ServerKind {
    Node,
    Peer(Peer),
}

/// Each order gets one [`Reply`] other than progress.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Connect clients until there are this many subscribers, all subscribed.
    Connect { subscribers: usize },
    /// Publish, and wait for all deliveries.
    Run(Amount),
    /// Wait for at most this long until each subscriber has had a message of `$notice.>`.
    AwaitNotice(std::time::Duration),
    /// Return what was counted since the last time.
    Count,
    /// Disconnect all clients.
    Disconnect,
    /// Connect this many clients, then disconnect them.
    ConnectAndLeave { clients: usize, arrivals: Arrivals },
}

/// How the clients of `connect` arrive and leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Arrivals {
    /// Clients that connect at a time.
    pub(crate) outstanding: usize,
    /// They leave by RST instead of FIN.
    pub(crate) resets: bool,
}

impl Arrivals {
    pub(crate) const DEFAULT: Self = Self { outstanding: OPENING_MAX, resets: false };
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// This many clients are connected, or this many messages published.
    Progress(u64),
    Connected,
    Ran(RunReport),
    Noticed(Latencies),
    Counted(Tally),
    Disconnected,
    /// The generator has ended.
    Failed(String),
}
