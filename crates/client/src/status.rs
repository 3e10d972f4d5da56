//! The states of a client and of its subscriptions, and its counters.

use crate::error::ConnectionError;

/// Connection state of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Opening a connection, or waiting for the node to complete the handshake.
    #[default]
    Connecting,
    /// Connected to a node that serves its clients.
    Connected,
    /// Connected to a node that is cut off from the majority of its cluster. Publishes wait and new messages
    /// may not arrive, but nothing is lost. The client stays connected until it finds a node that serves.
    Stale,
    /// The last connection or attempt failed; the client waits before it tries again.
    Waiting,
    /// Closed; the client will not connect again.
    Closed,
}

/// Connection state of a client, with details.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Increases with each change; see [`crate::Client::status_after`].
    pub version: u64,
    /// The connection state.
    pub state: State,
    /// Server of the current connection or attempt.
    pub server: Option<String>,
    /// Number of the session on that server, while connected.
    pub session: Option<u64>,
    /// Consecutive attempts that failed before the handshake was complete. A
    /// [rejection](ConnectionError::Rejected) resets it, and attempts before its retry-after time do not
    /// count.
    pub failures_in_row: u32,
    /// Why the last attempt failed or the last connection ended. Kept after a reconnect.
    pub last_error: Option<ConnectionError>,
}

/// Whether a subscription is being served. The states have the same names in all SDKs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionState {
    /// The subscription has not started yet.
    Loading,
    /// The node serves it.
    Live,
    /// New messages may not arrive at the moment. The client has no working connection, waits for a new
    /// token, or its node cannot reach a partition. The subscription resumes by itself where it stopped.
    /// [`Status::last_error`] tells whether the connection or a token function has failed.
    Interrupted,
    /// The node has refused or ended it; [`Event::Ended`](crate::Event::Ended) has the reason.
    Failed,
    /// It has ended without an error, for example because its client was closed.
    Closed,
}

impl SubscriptionState {
    /// The name in lower case, as the other SDKs have it.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Loading => "loading",
            Self::Live => "live",
            Self::Interrupted => "interrupted",
            Self::Failed => "failed",
            Self::Closed => "closed",
        }
    }

    /// Whether the subscription has ended, so that no other state follows.
    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Failed | Self::Closed)
    }
}

/// Counters of a client since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientStats {
    /// Completed handshakes.
    pub connects: u64,
    /// Connections and attempts that ended.
    pub disconnects: u64,
    /// Times the client followed a redirect to another node while still connected to the old one.
    pub redirects: u64,
    /// Publishes that the cluster has stored.
    pub publishes_stored: u64,
    /// Publishes sent again after a reconnect.
    pub publishes_resent: u64,
    /// Messages queued for subscriptions.
    pub messages: u64,
    /// Gaps reported by the node.
    pub gaps_reported: u64,
    /// Gaps not reported by the node, found by the client. Any value above 0 shows a bug in the server.
    pub silent_gaps: u64,
    /// Messages dropped because the subscription had received them before.
    pub duplicates_dropped: u64,
    /// Messages delivered again because they were dropped without an ack.
    pub redeliveries: u64,
    /// System messages dropped because nothing subscribed to them.
    pub system_dropped: u64,
}
