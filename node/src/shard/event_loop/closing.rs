//! Closes connections (BYE, shutdown, linger, close), and stops the loop.
//!
//! Closing a socket that has unread input resets it, which may destroy the BYE on its way to the client. So
//! the loop sends BYE, shuts down its sending half, and then lingers: it discards input until the client has
//! closed too, or until a deadline.

use super::Loop;
use super::connections::{Closing, Flags};
use crate::shard::close::CloseReason;
use crate::shard::kernel::Kernel;
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::CloseCode;
use std::time::Duration;
use tracing::debug;

/// The result of [`Loop::advance_close`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseState {
    /// The connection still waits for its output to be sent, or for its client.
    Open,
    /// The slot is free.
    Closed,
}

/// Whether a close may cut off output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseMode {
    /// All output is sent, or the socket can't send any more.
    Regular,
    /// The node waits no longer, because the time is over or it needs the resources. Unsent output is
    /// dropped.
    Forced,
}

impl<K: Kernel> Loop<K> {
    /// Advances the close of a connection whose session or client has ended it. It is called at each refresh
    /// of such a connection, until it returns [`CloseState::Closed`]. The close is forced at the deadline,
    /// when the client keeps sending, or when others need its memory or its slot.
    pub(super) fn advance_close(&mut self, slot: u32, now: Time) -> CloseState {
        let id = self.connections.id(slot);
        let flushed = self.connections.tail(slot).is_empty();
        if let Some(code) = self.shard.closing(id) {
            // A node that may take long to stop also gives its clients long to read BYE.
            let for_stop = if self.shard.stopping() { self.limits.stop_deadline / 3 } else { Duration::ZERO };
            let deadline = now + self.limits.linger.max(for_stop);
            self.discard_partial(slot);
            let bye_sent = flushed && self.shard.bye_sent(id);
            let Some(connection) = self.connections.at_mut(slot) else { return CloseState::Closed };
            if connection.closing().is_none() {
                debug!(shard = self.shard.id().0, client = ?id, ?code, "beginning to close a connection");
                // A connection that was refused can give its socket to one that waits to be accepted.
                self.accept_at = None;
            }
            // The deadline of the first call stays, so that a client can't extend it.
            let closing = *connection.closing_mut().get_or_insert(Closing { deadline, discarded: 0 });
            if bye_sent && !connection.flags.contains(Flags::SHUT) {
                connection.flags.insert(Flags::SHUT);
                if let Some(sock) = self.connections.sock(slot) {
                    self.kernel.shutdown(sock);
                }
            }
            let flags = self.connections.flags(slot);
            // A displaced connection does not wait for its client, and only reads the input that has already
            // arrived.
            let lingers = !flags.contains(Flags::ENDED)
                && (!flags.contains(Flags::DISPLACED) || flags.contains(Flags::READABLE))
                && !mutations::on(Mutation::NoLinger);
            // Other users need the memory now.
            let is_costly = code == CloseCode::UsersBytesMax
                && (self.holds_many_bytes(slot)
                    || (self.shard.is_short_of_memory() && self.has_charged_buffers(slot)));
            // A smaller user has got its slot or its memory. Waiting for its client would keep the next user
            // from being accepted.
            let is_full =
                self.connections.open() > self.limits.connections_max || self.shard.is_short_of_memory();
            let waits_for_client = bye_sent || !flags.contains(Flags::WRITABLE);
            let is_in_the_way = matches!(code, CloseCode::ConnectionsMax | CloseCode::UsersBytesMax)
                && is_full
                && self.shard.was_admitted(id)
                && waits_for_client;
            let is_out_of_memory = self.shard.is_out_of_memory()
                && (code == CloseCode::UsersBytesMax || self.has_charged_buffers(slot));
            let is_forced = now >= closing.deadline
                || is_out_of_memory
                || closing.discarded >= self.limits.linger_bytes_max
                || is_costly
                || is_in_the_way;
            // A socket with much unacknowledged output stays open, because no user could be charged for its
            // buffers after the close.
            if is_forced || (bye_sent && !lingers && !self.holds_many_bytes(slot)) {
                let mode = if is_forced { CloseMode::Forced } else { CloseMode::Regular };
                self.close(slot, CloseReason::Numbered(code), mode);
                return CloseState::Closed;
            }
            if waits_for_client {
                // This only tells the shard that the connection keeps its memory for now. The shard closes
                // other clients if that memory is needed.
                self.shard.linger(id);
            }
        } else if flushed && self.shard.finished(id) && !self.holds_many_bytes(slot) {
            // The client has ended its input, and has got all its answers.
            self.close(slot, CloseReason::PeerEnded, CloseMode::Regular);
            return CloseState::Closed;
        }
        CloseState::Open
    }

    /// Closes at once, and frees the slot. Unsent output is a bug, unless the close is forced or the reason
    /// allows it.
    pub(super) fn close(&mut self, slot: u32, reason: CloseReason, mode: CloseMode) {
        let id = self.connections.id(slot);
        let is_forced = mode == CloseMode::Forced;
        let has_unsent = !self.connections.tail(slot).is_empty() || self.shard.wants_to_send(id);
        assert!(
            !has_unsent || is_forced || reason.may_lose_output(),
            "{} with unsent output",
            reason.label()
        );
        // After a plain close, the system would keep the buffers for a client that does not read, and no user
        // could be charged for them. A node that stops leaves them to the system.
        let is_reset = is_forced && self.stop_at.is_none() && self.holds_many_bytes(slot);
        debug!(
            shard = self.shard.id().0,
            client = ?id,
            reason = reason.label(),
            ?mode,
            has_unsent,
            is_reset,
            "closing a socket"
        );
        self.discard_partial(slot);
        self.closed[reason.index()] += 1;
        self.timers.clear(slot);
        self.shard.closed(id);
        match self.connections.vacate(slot) {
            Some(sock) if is_reset => self.kernel.reset(sock),
            Some(sock) => self.kernel.close(sock),
            None => {}
        }
        // A descriptor is free now, so end the pause.
        self.accept_at = None;
    }

    /// While the shard is stopping: closes the listener. At the deadline, the timers of all remaining
    /// connections expire.
    pub(super) fn advance_stop(&mut self, now: Time) {
        if !self.shard.stopping() {
            return;
        }
        match self.stop_at {
            None => {
                debug!(
                    shard = self.shard.id().0,
                    connections = self.connections.open(),
                    "closing the listener"
                );
                self.kernel.stop_listening();
                self.acceptable = false;
                self.accept_at = None;
                self.stop_at = Some(now + self.limits.stop_deadline);
            }
            // Timers are handled within a budget, so a million closes do not block one turn.
            Some(at) if now >= at && self.due.is_empty() => self.due.extend(self.connections.slots()),
            Some(_) => {}
        }
    }
}
