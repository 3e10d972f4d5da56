//! What a connection reports to its session: completed handshake, redirects, end of the connection.

use crate::error::ConnectionError;
use multibeam_wire::{CloseCode, Features, Generation, GoAway, GoAwayReason};

/// Result of the handshake.
#[derive(Clone, Copy, Debug)]
pub(in crate::session) struct Established {
    pub(in crate::session) since_ms: u64,
    /// Heartbeat interval.
    pub(in crate::session) interval_ms: u64,
    /// Number of the session on the node.
    pub(in crate::session) session: u64,
    /// Whether the node had a lease.
    pub(in crate::session) has_lease: bool,
    /// The negotiated features.
    pub(super) features: Features,
    pub(super) generation: Generation,
}

/// Why the connection is over.
#[derive(Debug)]
pub(in crate::session) struct Ending {
    /// Close code to send to the node, if any.
    pub(super) bye: Option<CloseCode>,
    pub(in crate::session) error: ConnectionError,
    pub(in crate::session) hint: Option<ReconnectHint>,
}

impl Ending {
    pub(super) const fn new(bye: Option<CloseCode>, error: ConnectionError) -> Self {
        Self { bye, error, hint: None }
    }
}

/// When and where to connect next, as requested by a node. It takes precedence over the backoff of the
/// client, so that nodes control the rate at which clients return.
#[derive(Debug, Default)]
pub(in crate::session) struct ReconnectHint {
    /// Pause before the next attempt. `None`: no pause after a stable connection, otherwise the client's
    /// backoff.
    pub(in crate::session) retry_after_ms: Option<u64>,
    /// Servers to try first, in this order.
    pub(in crate::session) addresses: Vec<String>,
    /// Set by a REJECT: pause before an attempt with any other server.
    pub(in crate::session) others_after_ms: Option<u64>,
}

/// Content of a GOAWAY frame.
#[derive(Debug)]
pub(in crate::session) enum RedirectSignal {
    /// The client is asked to use another node.
    Redirect(RedirectRequest),
    /// An earlier redirect is withdrawn.
    Withdrawn,
}

/// A request to use another node. Times are in milliseconds after it was received.
#[derive(Debug)]
pub(in crate::session) struct RedirectRequest {
    /// Why the client leaves its node.
    pub(in crate::session) cause: ConnectionError,
    /// When this client may connect elsewhere.
    pub(in crate::session) delay_ms: u64,
    /// When the node closes the connection; `None` if it does not.
    pub(in crate::session) deadline_ms: Option<u64>,
    /// Servers to try first, in this order.
    pub(in crate::session) addresses: Vec<String>,
}

impl RedirectSignal {
    pub(super) fn new(go_away: &GoAway<'_>, server: &str) -> Self {
        let reason = GoAwayReason::from_number(go_away.reason);
        if reason == Some(GoAwayReason::Withdrawn) {
            return Self::Withdrawn;
        }
        // After an isolation or for balance, the node does not close the connection at the deadline.
        let stays = matches!(reason, Some(GoAwayReason::Isolated | GoAwayReason::Balance));
        Self::Redirect(RedirectRequest {
            cause: ConnectionError::Redirected { server: server.to_owned(), number: go_away.reason },
            delay_ms: go_away.retry_after_ms.into(),
            deadline_ms: (!stays).then_some(go_away.deadline_ms.into()),
            addresses: go_away.addresses.iter().map(str::to_owned).collect(),
        })
    }
}
