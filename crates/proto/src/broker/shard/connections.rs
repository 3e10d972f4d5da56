//! The events of sockets. The event loop may still have the id of a connection that is gone, which these functions ignore.

use super::Shard;
use crate::broker::base::identity::ClientAddress;
use crate::broker::clients::{Client, Denial, Phase, Stall};
use crate::broker::mail::query::SocketId;
use crate::broker::native::{FrameRange, Needs, Output, Received, Staged};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::CloseCode;

impl Shard {
    /// Whether the node is stopping, so that no connection may be accepted.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.clients.is_stopping()
    }

    /// A connection was accepted.
    pub fn opened(&mut self, id: ConnectionId, now: Time) {
        self.clients().open(id, now);
        self.native.open(id, now);
    }

    /// The connection exceeds the limit of the shard, so its HELLO will be refused.
    pub fn mark_surplus(&mut self, id: ConnectionId) {
        self.clients.mark_surplus(id);
    }

    /// Sets the address of the client, before its HELLO.
    pub fn set_address(&mut self, id: ConnectionId, address: ClientAddress) {
        self.clients.set_address(id, address);
    }

    /// Sets which socket a connection has.
    pub fn set_socket(&mut self, id: ConnectionId, socket: SocketId) {
        self.queries.set_socket(id.slot, socket);
    }

    /// Handles the complete frames at the start of `bytes`. Stops early if the session stalls or closes, see [`Shard::stalled`] and
    /// [`Shard::closing`].
    pub fn received(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        debug_assert!(self.stalled(id).is_none(), "{id:?} was read while it was stalled");
        if self.exists(id) {
            self.native().handle_input(id, bytes, now)
        } else {
            Received { used: bytes.len(), needed: 0 }
        }
    }

    /// The client has shut down its sending direction. Its requests are still answered.
    pub fn peer_ended(&mut self, id: ConnectionId, now: Time) {
        if self.exists(id) {
            self.native().handle_end_of_input(id, now);
        }
    }

    /// Handles expired deadlines. `unread` means that the connection may have unread input, which restarts its heartbeat timeout.
    ///
    /// Returns true if the client has ended its input and the time for answers is over, so that the connection can be dropped.
    pub fn timeout(&mut self, id: ConnectionId, unread: bool, now: Time) -> bool {
        self.exists(id) && self.native().handle_timeout(id, unread, now)
    }

    /// Closes the session. It sends its queued answers, and then BYE with `code`.
    pub fn close(&mut self, id: ConnectionId, code: CloseCode) {
        if self.exists(id) {
            self.broker().close(id, code);
        }
    }

    /// The connection is gone.
    pub fn closed(&mut self, id: ConnectionId) {
        if self.exists(id) {
            self.broker().remove(id);
            self.native.remove(id);
            self.queries.remove_socket(id.slot);
        }
    }

    /// The next connection whose output, deadline or stall may have changed.
    pub fn poll_touched(&mut self) -> Option<ConnectionId> {
        loop {
            let id = self.clients.poll_touched()?;
            if !id.is_internal() {
                return Some(id);
            }
            self.internal.handle_touched();
        }
    }

    /// The next client that was refused because of its token, its rights or a limit.
    pub fn poll_denial(&mut self) -> Option<Denial> {
        self.clients.poll_denial()
    }

    /// Appends up to `bytes_max` bytes of output to `out`, and at most one frame beyond that. There is at least one frame if there is any
    /// output. With `direct`, a range of stored frames may follow, see [`Shard::range_bytes`].
    pub fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        direct: bool,
        out: &mut Vec<u8>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output {
        if self.exists(id) {
            self.native().stage(id, bytes_max, direct, out, staged, now)
        } else {
            Output::default()
        }
    }

    /// The frames of a range.
    #[must_use]
    pub fn range_bytes(&self, range: &FrameRange) -> &[u8] {
        range.frames(&self.logs)
    }

    /// The socket has accepted the first `taken` bytes of the staged output. Returns the end of the last frame that was accepted at least
    /// in part. The event loop has to send the rest of that frame.
    pub fn commit(&mut self, id: ConnectionId, taken: usize, staged: &[Staged], now: Time) -> usize {
        if self.exists(id) { self.native().commit(id, taken, staged, now) } else { taken }
    }

    /// What the event loop checks whenever a session may have changed.
    #[must_use]
    #[inline]
    pub fn needs(&self, id: ConnectionId) -> Needs {
        let needs = |client| self.native[id.slot].needs(client, self.clients.redirects(), &self.turn.config);
        self.clients.get(id).map_or_else(Needs::default, needs)
    }

    /// Whether [`Shard::stage`] would produce output.
    #[must_use]
    pub fn wants_to_send(&self, id: ConnectionId) -> bool {
        self.clients
            .get(id)
            .is_some_and(|client| self.native[id.slot].wants_to_send(client, self.clients.redirects()))
    }

    #[must_use]
    pub fn address(&self, id: ConnectionId) -> ClientAddress {
        self.clients.get(id).map_or(ClientAddress::UNKNOWN, Client::address)
    }

    /// The close code, if the session is closing.
    #[must_use]
    pub fn closing(&self, id: ConnectionId) -> Option<CloseCode> {
        self.clients.get(id)?.close_code()
    }

    /// Whether the socket has accepted BYE, at least in part. Nothing follows it.
    #[must_use]
    pub fn bye_sent(&self, id: ConnectionId) -> bool {
        self.clients.get(id).is_some() && self.native[id.slot].is_bye_sent()
    }

    /// Whether the client has ended its input, and has got the answers to all its requests.
    #[must_use]
    pub fn finished(&self, id: ConnectionId) -> bool {
        self.clients
            .get(id)
            .is_some_and(|client| client.phase() == Phase::Ending && client.requests.is_empty())
            && !self.wants_to_send(id)
    }

    /// Why the input of the session must not be read, if it is stalled.
    #[must_use]
    pub fn stalled(&self, id: ConnectionId) -> Option<Stall> {
        self.clients.get(id)?.stalled()
    }

    /// Whether the session has not handled a HELLO yet.
    #[must_use]
    pub fn awaits_hello(&self, id: ConnectionId) -> bool {
        self.clients.get(id).is_some_and(|client| client.phase() == Phase::Connecting)
    }

    #[inline]
    fn exists(&mut self, id: ConnectionId) -> bool {
        self.clients.get_mut(id).is_some()
    }
}
