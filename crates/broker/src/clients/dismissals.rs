//! [`Dismissals`]: clients that have to reconnect, and are closed no faster than admission control can take
//! them back.
//!
//! A change of the classes, the removal of a key, or the expiry of tokens can hit all clients at once. The
//! subscriptions of each such client end at once, and its next request closes it. Otherwise it stays
//! connected until the rate allows its close.

use super::admission::{Bucket, returning_interval_ns};
use super::{Client, ClientsState, Phase};
use crate::collections::fair_queue::FairQueue;
use crate::turn::Turn;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::CloseCode;
use tracing::debug;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Dismissals {
    /// Served round-robin by user. A client that leaves stays in the queue.
    queue: FairQueue<ConnectionId>,
    bucket: Bucket,
}

impl Dismissals {
    pub(super) fn release_memory(&mut self) {
        self.queue.release_memory();
    }

    /// The queued clients. For checks.
    pub(super) fn queued(&self) -> impl Iterator<Item = ConnectionId> {
        self.queue.iter().copied()
    }
}

impl ClientsState {
    /// Queues an open client. The caller ends its subscriptions.
    pub(crate) fn queue_dismissal(&mut self, id: ConnectionId, code: CloseCode) {
        debug!(client = ?id, code = code.label(), "dismissing a client");
        self[id.slot].dismissal = Some(code);
        self.dismissals.queue.push(self.ledger.user_key(id.slot), id);
    }

    /// When the next dismissed client can be closed.
    pub(crate) fn next_dismissal(&self, turn: &Turn) -> Option<Time> {
        let Dismissals { queue, bucket } = &self.dismissals;
        (!queue.is_empty()).then(|| bucket.next_token(returning_interval_ns(turn)))
    }

    /// The next dismissed client that has to be closed now, with its code.
    pub(crate) fn poll_dismissed(&mut self, turn: &Turn) -> Option<(ConnectionId, CloseCode)> {
        while self.next_dismissal(turn)? <= turn.now {
            let (_, id) = self.dismissals.queue.pop_and_postpone()?;
            // A client that has left or was closed meanwhile does not count against the rate.
            if let Some(code) =
                self.get(id).filter(|client| client.phase == Phase::Open).and_then(Client::dismissal)
            {
                self.dismissals.bucket.reserve(returning_interval_ns(turn), turn.now);
                return Some((id, code));
            }
        }
        None
    }
}
