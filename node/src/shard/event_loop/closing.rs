//! Closes connections (BYE, shutdown, linger, close), and stops the loop.

use super::Loop;
use super::connections::{Closing, Flags};
use crate::shard::close::CloseReason;
use crate::shard::kernel::Kernel;
use multibeam_proto::Time;
use multibeam_proto::mutations::{self, Mutation};
use multibeam_wire::CloseCode;
use std::time::Duration;

impl<K: Kernel> Loop<K> {
    /// Advances the close of a connection. Returns whether it is closed now.
    pub(super) fn advance_close(&mut self, slot: u32, now: Time) -> bool {
        let id = self.connections.id(slot);
        let flushed = self.connections.tail(slot).is_empty();
        if let Some(code) = self.shard.closing(id) {
            // A node that may take long to stop also gives its clients long to read BYE.
            let for_stop = if self.shard.stopping() { self.limits.stop_deadline / 3 } else { Duration::ZERO };
            let deadline = now + self.limits.linger.max(for_stop);
            self.discard_partial(slot);
            let bye_sent = flushed && self.shard.bye_sent(id);
            let Some(connection) = self.connections.at_mut(slot) else { return true };
            if connection.closing().is_none() {
                // A connection that was refused can give its socket to one that waits to be accepted.
                self.accept_at = None;
            }
            let closing = *connection.closing_mut().get_or_insert(Closing { deadline, discarded: 0 });
            if bye_sent && !connection.flags.has(Flags::SHUT) {
                connection.flags.set(Flags::SHUT);
                if let Some(sock) = self.connections.sock(slot) {
                    self.kernel.shutdown(sock);
                }
            }
            let flags = self.connections.flags(slot);
            let lingers = !flags.has(Flags::ENDED)
                && (!flags.has(Flags::DISPLACED) || flags.has(Flags::READABLE))
                && !mutations::on(Mutation::NoLinger);
            // Other users need the memory now.
            let is_costly = code == CloseCode::UsersBytesMax
                && (self.holds_many_bytes(slot)
                    || (self.shard.is_short_of_memory() && self.has_charged_buffers(slot)));
            // A smaller user has got its slot or its memory. Waiting for its client would keep the next user from being accepted.
            let is_full =
                self.connections.open() > self.limits.connections_max || self.shard.is_short_of_memory();
            let waits_for_client = bye_sent || !flags.has(Flags::WRITABLE);
            let is_in_the_way = matches!(code, CloseCode::ConnectionsMax | CloseCode::UsersBytesMax)
                && is_full
                && self.shard.was_admitted(id)
                && waits_for_client;
            let has_no_room = self.shard.is_out_of_memory()
                && (code == CloseCode::UsersBytesMax || self.has_charged_buffers(slot));
            let overdue = now >= closing.deadline
                || has_no_room
                || closing.discarded >= self.limits.linger_bytes_max
                || is_costly
                || is_in_the_way;
            if overdue || (bye_sent && !lingers && !self.holds_many_bytes(slot)) {
                self.close(slot, CloseReason::Numbered(code), overdue);
                return true;
            }
            if waits_for_client {
                self.shard.linger(id);
            }
        } else if flushed && self.shard.finished(id) && !self.holds_many_bytes(slot) {
            self.close(slot, CloseReason::PeerEnded, false);
            return true;
        }
        false
    }

    /// Closes at once. Unsent output is a bug unless `overdue`, which means that the time to send it is over,
    /// or unless the reason allows it.
    pub(super) fn close(&mut self, slot: u32, reason: CloseReason, overdue: bool) {
        let id = self.connections.id(slot);
        let left = !self.connections.tail(slot).is_empty() || self.shard.wants_to_send(id);
        assert!(!left || overdue || reason.may_lose_output(), "{} with unsent output", reason.label());
        let is_reset = overdue && self.stop_at.is_none() && self.holds_many_bytes(slot);
        self.discard_partial(slot);
        self.closed[reason.index()] += 1;
        self.timers.clear(slot);
        self.shard.closed(id);
        match self.connections.vacate(slot) {
            Some(sock) if is_reset => self.kernel.reset(sock),
            Some(sock) if !mutations::on(Mutation::CloseLeaks) => self.kernel.close(sock),
            sock => std::mem::forget(sock),
        }
        // A descriptor is free now, so end the pause.
        self.accept_at = None;
    }

    /// While the shard is stopping: closes the listener. At the deadline, the timers of all remaining connections expire.
    pub(super) fn stop(&mut self, now: Time) {
        if !self.shard.stopping() {
            return;
        }
        match self.stop_at {
            None => {
                self.kernel.stop_listening();
                self.acceptable = false;
                self.accept_at = None;
                self.stop_at = Some(now + self.limits.stop_deadline);
            }
            Some(at) if now >= at && self.due.is_empty() => self.due.extend(self.connections.slots()),
            Some(_) => {}
        }
    }
}
