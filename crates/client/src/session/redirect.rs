//! State of a redirect: the node sent GOAWAY, or answers no request, and the client looks for another node.
//!
//! ```text
//!   GOAWAY ──slot──► Dialing ──open──► Handshake ──WELCOME with a lease──► switch
//!                    ▲   └───────────────┴── failed, no lease ──┐
//!                    └──────────────── backoff ◄────────────────┘
//! ```
//!
//! There is one attempt at a time, and the current connection stays in use. If it ends first, the redirect is
//! over and the session reconnects as usual, first to the servers named in GOAWAY.

use super::connection::{Connection, ReconnectHint, RedirectRequest};
use crate::error::ConnectionError;
use std::collections::VecDeque;

/// A connection that is no longer needed, with its last output.
#[derive(Debug)]
pub(super) enum ClosingConnection {
    /// A replacement that was not used.
    Replacement(Vec<u8>),
    /// The previous connection, which was replaced.
    Previous(Vec<u8>),
}

/// The attempt to open a replacement connection.
#[derive(Debug)]
pub(super) enum Attempt {
    Waiting { until_ms: u64 },
    Dialing { server: String, until_ms: u64 },
    Handshake(Box<Connection>),
}

#[derive(Debug)]
pub(super) struct Redirect {
    pub(super) cause: ConnectionError,
    slot_at_ms: u64,
    /// When to close the current connection even without a replacement.
    pub(super) leave_at_ms: Option<u64>,
    /// Servers named in GOAWAY.
    pub(super) addresses: Vec<String>,
    /// Named and configured servers to try. Empty if there is no other node.
    servers: Vec<String>,
    /// Those of `servers` that were not tried in this round.
    untried: VecDeque<String>,
    pub(super) attempt: Attempt,
}

impl Redirect {
    pub(super) fn new(request: RedirectRequest, servers: Vec<String>, earliest_ms: u64, now_ms: u64) -> Self {
        let RedirectRequest { cause, slot_ms, deadline_ms, addresses } = request;
        // Without another server there is nothing to connect to before leaving; only the slot matters.
        let leave_ms = deadline_ms.map(|ms| if servers.is_empty() { ms.min(slot_ms) } else { ms });
        Self {
            cause,
            slot_at_ms: now_ms + slot_ms,
            leave_at_ms: leave_ms.map(|ms| now_ms + ms),
            addresses,
            servers,
            untried: VecDeque::new(),
            attempt: Attempt::Waiting { until_ms: earliest_ms.max(now_ms + slot_ms) },
        }
    }

    /// Whether the node has asked the client to leave, and so knows when it comes back.
    pub(super) const fn is_requested(&self) -> bool {
        !matches!(self.cause, ConnectionError::Unanswered { .. })
    }

    /// What remains of the redirect if the current connection ends first.
    pub(super) fn into_hint(self, now_ms: u64) -> ReconnectHint {
        let left_ms = self.slot_at_ms.saturating_sub(now_ms);
        let retry_after_ms = Some(left_ms).filter(|ms| *ms > 0);
        ReconnectHint { retry_after_ms, addresses: self.addresses, others_after_ms: None }
    }

    /// Without `may_dial`, the next attempt waits for a token.
    pub(super) fn next_deadline_ms(&self, may_dial: bool) -> Option<u64> {
        let attempt = match &self.attempt {
            Attempt::Waiting { .. } if self.servers.is_empty() || !may_dial => None,
            Attempt::Waiting { until_ms } | Attempt::Dialing { until_ms, .. } => Some(*until_ms),
            Attempt::Handshake(connection) => Some(connection.next_deadline_ms()),
        };
        attempt.into_iter().chain(self.leave_at_ms).min()
    }

    pub(super) const fn has_servers(&self) -> bool {
        !self.servers.is_empty()
    }

    pub(super) fn next_server(&mut self) -> Option<String> {
        if self.untried.is_empty() {
            self.untried.extend(self.servers.iter().cloned());
        }
        self.untried.pop_front()
    }

    /// Makes no further attempts.
    pub(super) fn stop(&mut self) {
        self.servers.clear();
    }
}
