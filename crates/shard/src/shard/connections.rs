//! The events of sockets. The event loop may still have the id of a connection that is gone, which these
//! functions ignore.
//!
//! A connection begins with the native protocol, and may change to another one with its first bytes.

use super::Shard;
use crate::driver::Needs;
use crate::driver::protocol::{CloseFrame, ConnectionState, Protocol, ProtocolState, Received};
use crate::driver::writer::{FrameRange, Output, Staging};
use crate::protocols::native::Staged;
use crate::protocols::sse::StreamRules;
use crate::protocols::{Kind, Protocols, Stage, with_connection, with_driver};
use multibeam_broker::backlog_scan::UnprotectedBacklogs;
use multibeam_broker::clients::{Client, ClientView, Denial, Phase, Stall};
use multibeam_broker::collections::fair_queue::UserKey;
use multibeam_broker::commands::login::Login;
use multibeam_broker::commands::query::SocketId;
use multibeam_broker::services::Services;
use multibeam_broker::subscription::{Loss, SubscriptionsState};
use multibeam_model::identity::ClientAddress;
use multibeam_model::{ConnectionId, Time};
use multibeam_token::{AuthMethods, CertificateChain};
use multibeam_wire::CloseCode;
use std::time::Duration;

/// Time after the deadline of a handshake in which input that has arrived is still read. A longer delay
/// counts as a suspension.
const READ_GRACE: Duration = Duration::from_secs(1);

impl Shard {
    /// Whether the node is stopping, so that no connection may be accepted.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.clients.is_stopping()
    }

    /// A connection was accepted.
    pub fn opened(&mut self, id: ConnectionId, now: Time) {
        self.clients().open(id, now);
        self.native().open(id, &[], now);
    }

    /// The connection asks for server-sent events. Its next input begins with the whole HTTP request. All its
    /// output has to be sent once it is staged. `rules` say whether its token may come from a cookie, and
    /// whether it needs one.
    pub fn open_stream(&mut self, id: ConnectionId, rules: StreamRules, now: Time) {
        // The time for the request counts from here.
        if self.change_protocol(id, Kind::Sse, &[]) {
            self.sse().set_rules(id, rules, now);
        }
    }

    /// Returns true if the `first` bytes of a connection are those of another protocol than the native one,
    /// such as MQTT. All its output then has to be sent once it is staged. This does nothing if the
    /// connection is gone, or has already left the native protocol.
    pub fn recognise_protocol(&mut self, id: ConnectionId, first: &[u8]) -> bool {
        Protocols::recognising(first).is_some_and(|kind| self.change_protocol(id, kind, first))
    }

    /// The connection is a WebSocket of one of Centrifugo's SDKs. All its output has to be sent once it is
    /// staged.
    pub fn open_centrifuge(&mut self, id: ConnectionId) {
        self.change_protocol(id, Kind::Centrifuge, &[]);
    }

    /// Returns false unless the connection had the native protocol.
    fn change_protocol(&mut self, id: ConnectionId, kind: Kind, first: &[u8]) -> bool {
        let is_native = self.protocol(id) == Some(Kind::Native);
        if is_native {
            // The time limit for the handshake counts from when the connection was accepted, and must not
            // begin anew.
            let accepted_at = self.protocols.native[id.slot].phase_began_at();
            self.native().remove(id, accepted_at);
            with_driver!(self, kind, |driver| driver.protocol.open(id, first, accepted_at));
        }
        is_native
    }

    /// The client is only admitted with a token that it presents itself, because of its origin.
    pub fn require_own_token(&mut self, id: ConnectionId) {
        self.clients.require_own_token(id);
    }

    /// The listener of the connection requires these authentication methods. This has to be called before its
    /// first input.
    pub fn set_required_auth_methods(&mut self, id: ConnectionId, required: AuthMethods) {
        self.clients.set_required_auth_methods(id, required);
    }

    /// The client has presented a valid certificate with this common name.
    pub fn set_certificate(&mut self, id: ConnectionId, name: String, chain: CertificateChain) {
        self.clients.set_certificate(id, name, chain);
    }

    /// The certificate of the client does not count, because a browser has presented it on behalf of any
    /// page.
    pub fn discard_certificate(&mut self, id: ConnectionId) {
        self.clients.discard_certificate(id);
    }

    /// The HTTP request of the client has this `Cookie` header, and comes from a page that may use it.
    pub fn set_cookie(&mut self, id: ConnectionId, cookie: String) {
        self.clients().offer_login(id, Login { cookie: Some(cookie), ..Login::default() });
    }

    /// The connection exceeds the limit of the shard, so its HELLO will be refused.
    pub fn mark_surplus(&mut self, id: ConnectionId, connections_max: usize) {
        self.clients.mark_surplus(id, connections_max);
    }

    /// Sets the address of the client, before its HELLO.
    pub fn set_address(&mut self, id: ConnectionId, address: ClientAddress) {
        self.clients.set_address(id, address);
    }

    /// The user of the connection in a slot, for a [`multibeam_broker::collections::scheduler::Scheduler`].
    /// It changes when a token is accepted.
    #[must_use]
    #[inline]
    pub fn user_key(&self, slot: u32) -> UserKey {
        self.clients.ledger.user_key(slot)
    }

    /// Bytes that the protocol keeps for output that it has staged in part. They count as buffers of the
    /// connection.
    #[must_use]
    pub fn held_bytes(&self, slot: u32) -> usize {
        self.driver.held_bytes(slot)
    }

    /// Changes the charge for the buffers that the event loop and the kernel hold for a connection. If they
    /// have grown beyond what its user may have, the session is closed. The charge ends with the connection.
    pub fn charge_buffers(&mut self, id: ConnectionId, released: usize, charged: usize) {
        if released != charged && self.exists(id) {
            self.broker().charge_buffers(id, released, charged);
        }
    }

    /// Notes that a closing connection stays open for now, so that its client can read the rest of its
    /// output.
    pub fn linger(&mut self, id: ConnectionId) {
        if self.exists(id) {
            self.broker().linger(id);
        }
    }

    /// Whether the memory charged to users exceeds its budget, so that closing connections can't wait for
    /// their clients.
    #[must_use]
    pub fn is_out_of_memory(&self) -> bool {
        self.clients.ledger.is_exceeded(&self.turn.config)
    }

    /// Whether the memory charged to users, including connections that are closing, leaves little of the
    /// reserve for smaller users.
    #[must_use]
    pub fn is_short_of_memory(&self) -> bool {
        self.clients.ledger.is_short(&self.turn.config)
    }

    /// Records work that the input of a connection has caused, in the units of [`Shard::turn_work`].
    #[inline]
    pub fn record_work(&mut self, slot: u32, work: u64) {
        self.clients.record_work(slot, work, self.turn.now);
    }

    /// Chooses a connection that is not admitted and has to be closed at once, with its close code.
    /// `new_address` is the address of a new connection that needs a slot, or `None` if only a socket is
    /// needed. The code is [`CloseCode::HandshakesMax`] if a slot is freed.
    pub fn displace_pending(
        &mut self,
        new_address: Option<ClientAddress>,
        now: Time,
    ) -> Option<(ConnectionId, CloseCode)> {
        self.clients.displace_pending(new_address, now)
    }

    /// Whether a connection was admitted, so that [`Shard::displace_pending`] never chooses it.
    #[must_use]
    pub fn was_admitted(&self, id: ConnectionId) -> bool {
        self.clients.get(id).is_some_and(|client| client.was_connected())
    }

    /// Sets which socket a connection has.
    pub fn set_socket(&mut self, id: ConnectionId, socket: SocketId) {
        self.queries.set_socket(id.slot, socket);
    }

    /// Handles the complete frames at the start of `bytes`. Stops early if the session stalls or closes, see
    /// [`Shard::stalled`] and [`Shard::closing`]. Returns how many bytes were used, and how many the next
    /// frame needs from there on. The event loop has to pass the rest again.
    pub fn received(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        debug_assert!(self.stalled(id).is_none(), "{id:?} was read while it was stalled");
        // The input of a connection that is gone counts as used, so that the event loop does not keep it.
        if !self.exists(id) {
            return Received { used: bytes.len(), needed: 0 };
        }
        with_driver!(self, self.protocols.of(id.slot), |driver| driver.protocol.handle_input(id, bytes, now))
    }

    /// The client has shut down its sending direction. Its requests are still answered.
    pub fn peer_ended(&mut self, id: ConnectionId, now: Time) {
        if self.exists(id) {
            with_driver!(self, self.protocols.of(id.slot), |driver| driver.handle_end_of_input(id, now));
        }
    }

    /// Handles expired deadlines. `unread` means that the connection may have unread input, which postpones
    /// its heartbeat timeout.
    ///
    /// Returns true if the client has ended its input and the time for answers is over, so that the
    /// connection can be dropped.
    pub fn timeout(&mut self, id: ConnectionId, unread: bool, now: Time) -> bool {
        if unread && self.is_handshake_being_read(id, now) {
            return false;
        }
        self.exists(id)
            && with_driver!(self, self.protocols.of(id.slot), |driver| driver.handle_timeout(id, unread, now))
    }

    /// Whether a connection with unread input gets a moment longer for its handshake, because the shard
    /// itself may be late.
    fn is_handshake_being_read(&self, id: ConnectionId, now: Time) -> bool {
        let is_being_read =
            |client: ClientView<'_>| client.phase() == Phase::Connecting && client.stalled().is_none();
        self.view(id).is_some_and(is_being_read)
            && self.needs(id).deadline.is_some_and(|at| now < at + READ_GRACE)
    }

    /// Restarts the time-outs for the handshake, for heartbeats and for acknowledgements, because the process
    /// was suspended. The client may have sent them meanwhile, and the kernel may take many turns to report
    /// that.
    pub fn restart_timeouts(&mut self, id: ConnectionId, now: Time) {
        if self.exists(id) {
            with_driver!(self, self.protocols.of(id.slot), |driver| driver.restart_timeouts(id, now));
        }
    }

    /// Closes the session. It sends its queued answers, and then BYE with `code`.
    pub fn close(&mut self, id: ConnectionId, code: CloseCode) {
        if self.exists(id) {
            self.broker().close(id, code);
        }
    }

    /// Closes the session like [`Shard::close`], and adds a text that says what the client has done wrong.
    pub fn close_with(&mut self, id: ConnectionId, code: CloseCode, detail: String) {
        if self.exists(id) {
            self.broker().close_with(id, code, detail);
        }
    }

    /// The socket is closed. This removes all state of the connection, after which its id is stale.
    pub fn closed(&mut self, id: ConnectionId) {
        if self.exists(id) {
            let now = self.turn.now;
            with_driver!(self, self.protocols.of(id.slot), |driver| driver.remove(id, now));
            self.queries.remove_socket(id.slot);
        }
    }

    /// The next connection whose output, deadline or stall may have changed. Its protocol handles the change
    /// first. Clients without a socket are passed to their components instead of being returned. Those are
    /// the node's internal client and the clients of the HTTP API.
    pub fn poll_touched(&mut self) -> Option<ConnectionId> {
        loop {
            let id = self.clients.poll_touched()?;
            if id.has_socket() {
                self.subscriptions().check_if_due(id);
                let now = self.turn.now;
                with_driver!(self, self.protocols.of(id.slot), |driver| driver.handle_touched(id, now));
                return Some(id);
            } else if id.is_internal() {
                self.internal.handle_touched();
            } else {
                self.api.handle_touched(id);
            }
        }
    }

    /// The next client with a socket that was refused because of its token, its rights or a limit. Other
    /// denials are dropped here, because the admin thread logs those of the HTTP API.
    pub fn poll_denial(&mut self) -> Option<Denial> {
        std::iter::from_fn(|| self.clients.poll_denial()).find(|denial| denial.connection.has_socket())
    }

    /// The next new connection whose client has chosen for how long it may be silent. Zero means that it
    /// sends no heartbeats, so that only TCP keep-alive can notice if it vanishes. The connection may have
    /// ended already.
    pub fn poll_keep_alive_request(&mut self) -> Option<(ConnectionId, std::time::Duration)> {
        self.protocols.mqtt.poll_keep_alive_request()
    }

    /// The next report of unread messages that the shard can't protect from eviction. There is at most one in
    /// five minutes.
    pub const fn poll_unprotected(&mut self) -> Option<UnprotectedBacklogs> {
        self.services.poll_unprotected()
    }

    /// The next report of messages that a client has missed. Only a few are kept, so they have to be polled
    /// in each turn.
    pub fn poll_loss(&mut self) -> Option<Loss> {
        let loss = self.subscriptions.poll_loss()?;
        // The client may be gone by now, and its slot may belong to another one, whose name must not be
        // reported.
        let mqtt_id =
            self.clients.get(loss.connection).and_then(|_| self.protocols.mqtt.name_of(loss.connection));
        Some(Loss { mqtt_id, ..loss })
    }

    /// Appends the next output of a connection to the buffers of `staging`. There is at least one frame if
    /// there is any output. With the native protocol, nothing counts as sent yet: `staged` gets the effects
    /// of the frames, and has to be passed to [`Shard::commit`]. The output of all other protocols counts as
    /// sent at once, and never has a range. After a change of the classes, a connection may get no output
    /// here and be touched instead.
    pub fn stage(
        &mut self,
        id: ConnectionId,
        staging: Staging<'_>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output {
        let Some(kind) = self.protocol(id).filter(|_| !self.subscriptions().must_wait_for_check(id)) else {
            return Output::default();
        };
        with_driver!(self, kind, |driver| driver.stage(id, staging, staged, now))
    }

    /// The frames of a range.
    #[must_use]
    pub fn range_bytes(&self, range: &FrameRange) -> &[u8] {
        range.frames(&self.logs)
    }

    /// The socket has accepted the first `taken` bytes of the staged output. Returns the end of the last
    /// frame that was accepted at least in part. The event loop has to send the rest of that frame.
    pub fn commit(&mut self, id: ConnectionId, taken: usize, staged: &[Staged], now: Time) -> usize {
        // The output of the others has counted as sent since it was staged, so nothing is left to apply.
        if self.protocol(id) == Some(Kind::Native) {
            self.native().commit(id, taken, staged, now)
        } else {
            taken
        }
    }

    /// The socket has accepted a part of a splice that counted as sent before. That restarts the timeouts for
    /// a client that does not read.
    pub fn splice_advanced(&mut self, id: ConnectionId, now: Time) {
        if let Some(kind) = self.protocol(id) {
            with_driver!(self, kind, |driver| driver.handle_reading(id, now));
        }
    }

    /// What the event loop checks whenever a session may have changed.
    #[must_use]
    #[inline]
    pub fn needs(&self, id: ConnectionId) -> Needs {
        let Some(client) = self.view(id) else { return Needs::default() };
        with_connection!(self, id.slot, |connection| self.driver.needs(id.slot, connection, client))
    }

    /// Whether [`Shard::stage`] would produce output.
    #[must_use]
    pub fn wants_to_send(&self, id: ConnectionId) -> bool {
        let Some(client) = self.view(id) else { return false };
        with_connection!(self, id.slot, |connection| self.driver.wants_to_send(id.slot, connection, client))
    }

    /// Whether a connection that [`Shard::wants_to_send`] has nothing but messages of broadcasts to send.
    /// Other output should go first.
    #[must_use]
    #[inline]
    pub fn has_only_broadcasts(&self, id: ConnectionId) -> bool {
        let client = self.view(id).expect("the connection exists");
        client.phase() == Phase::Open
            && !with_connection!(self, id.slot, |connection| connection.has_control_output(client))
            && SubscriptionsState::has_only_broadcasts(&self.clients[id.slot], &self.logs, &self.turn)
    }

    /// The address of the client, or [`ClientAddress::UNKNOWN`] if the connection is gone.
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
        self.view(id).is_some() && with_connection!(self, id.slot, |connection| connection.is_ended())
    }

    /// The close frame for the WebSocket of a closing connection, if its protocol chooses that.
    pub fn close_frame(&mut self, id: ConnectionId, now: Time) -> Option<CloseFrame> {
        with_driver!(self, self.protocol(id)?, |driver| driver.protocol.close_frame(id, now))
    }

    /// Whether the client has ended its input, and has got the answers to all its requests.
    #[must_use]
    pub fn finished(&self, id: ConnectionId) -> bool {
        let Some(client) = self.view(id).filter(|client| client.phase() == Phase::Ending) else {
            return false;
        };
        !with_connection!(self, id.slot, |connection| connection.owes_answers(client))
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
    fn view(&self, id: ConnectionId) -> Option<ClientView<'_>> {
        self.clients.view(id, &self.turn.config)
    }

    /// `None` if the connection is gone.
    #[inline]
    fn protocol(&self, id: ConnectionId) -> Option<Kind> {
        self.exists(id).then(|| self.protocols.of(id.slot))
    }

    /// Whether the id is that of a present client. An id has a generation, so it never matches a later client
    /// in its slot.
    #[inline]
    fn exists(&self, id: ConnectionId) -> bool {
        self.clients.get(id).is_some()
    }
}
