//! [`Driver`]: the life of a connection, which is the same in all protocols.
//!
//! ```text
//!  Connecting ──admitted──► Open ──close code──► Closing ──last output──► removed
//!       │                    └──end of input──► Ending ──answers, or time is over──► removed
//!       └──refused, or no handshake in time──► Closing
//! ```
//!
//! The driver keeps the deadlines for the handshake, the token, the requests and the last answers. It makes a
//! client leave a node that drains or is cut off, puts the output in order, sends large bodies in pieces, and
//! closes slow clients. A protocol only translates, through the traits in [`protocol`].
//!
//! | module | what it does |
//! | --- | --- |
//! | `protocol` | what a protocol implements |
//! | `output` | the order of the output, and the calls that follow it |
//! | `writer` | where output goes, and how much |
//! | `long_body` | bodies that are sent in pieces, without a copy if the transport allows it |
//! | `encoded` | recent messages in the form of one protocol, so that a broadcast is encoded once |

pub(crate) mod encoded;
pub(crate) mod long_body;
pub(crate) mod output;
pub(crate) mod protocol;
pub(crate) mod writer;

use long_body::{LongBody, Pieces};
use multibeam_broker::clients::{ClientView, Phase};
use multibeam_broker::subscription::outgoing::Departure;
use multibeam_broker::turn::work;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::GoAwayReason;
use protocol::{ConnectionState, Protocol, Redirects};
use std::collections::BTreeMap;

/// What the driver keeps. An idle connection has no entry.
#[derive(Debug, Default)]
pub(crate) struct DriverState {
    /// The bodies that are written in part.
    long_bodies: BTreeMap<ClientSlot, LongBody>,
    /// The connections that have to leave, and whose protocol has no redirects.
    departures: BTreeMap<ClientSlot, Departure>,
    pieces: Pieces,
}

/// Drives the connections of one protocol. Its functions panic if the connection is gone.
pub(crate) struct Driver<'a, P> {
    pub(crate) state: &'a mut DriverState,
    pub(crate) protocol: P,
}

/// Result of [`crate::shard::Shard::needs`]: what the event loop has to do for a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The session has a close code, or the client has shut down its sending direction.
    pub is_ending: bool,
    /// As [`crate::shard::Shard::wants_to_send`].
    pub wants_to_send: bool,
    /// It is in the middle of a large message, of which only what the socket accepts counts as sent.
    pub can_restage: bool,
    /// See [`crate::shard::Shard::stalled`].
    pub is_stalled: bool,
    /// When [`crate::shard::Shard::timeout`] has to be called.
    pub deadline: Option<Time>,
}

impl DriverState {
    #[inline]
    pub(crate) fn needs(
        &self,
        slot: ClientSlot,
        connection: &impl ConnectionState,
        client: ClientView<'_>,
    ) -> Needs {
        Needs {
            is_ending: !client.accepts_input(),
            wants_to_send: self.wants_to_send(slot, connection, client),
            can_restage: connection.can_restage(),
            is_stalled: client.stalled().is_some(),
            deadline: self.next_deadline(slot, connection, client),
        }
    }

    /// Whether there is output that may be sent now. It may be wrong about deliveries, because it does not
    /// look at topic logs.
    #[inline]
    pub(crate) fn wants_to_send<C: ConnectionState>(
        &self,
        slot: ClientSlot,
        connection: &C,
        client: ClientView<'_>,
    ) -> bool {
        let has_long_body = || C::IS_SENT_WHEN_STAGED && self.long_bodies.contains_key(&slot);
        match client.phase() {
            Phase::Connecting | Phase::Ending => connection.has_output_while_not_open(client),
            Phase::Open => {
                connection.has_control_output(client)
                    || (client.first_pending().is_some() && connection.may_deliver(client))
                    || connection.can_restage()
                    || has_long_body()
                    || (connection.has_output_before_leaving() && self.departures.contains_key(&slot))
            }
            Phase::Closing(_) => connection.has_last_output() || has_long_body(),
        }
    }

    #[inline]
    fn next_deadline<C: ConnectionState>(
        &self,
        slot: ClientSlot,
        connection: &C,
        client: ClientView<'_>,
    ) -> Option<Time> {
        match client.phase() {
            Phase::Connecting => Some(connection.phase_began_at() + client.handshake_timeout().0),
            Phase::Open => {
                let departure = match C::REDIRECTS {
                    Redirects::Followed => None,
                    Redirects::Close { .. } => self.departures.get(&slot).map(|departure| departure.at),
                };
                Time::earliest(
                    Time::earliest(client.token_deadline(), client.request_deadline()),
                    Time::earliest(connection.deadline(client), departure),
                )
            }
            Phase::Ending => {
                Time::earliest(Some(connection.answers_until(client)), client.request_deadline())
            }
            // The event loop has a linger deadline.
            Phase::Closing(_) => connection.deadline_while_closing(),
        }
    }

    /// Bytes that a connection keeps for a message that it has written in part, apart from the shared body.
    pub(crate) fn held_bytes(&self, slot: ClientSlot) -> usize {
        self.long_bodies.get(&slot).map_or(0, LongBody::own_bytes)
    }

    pub(crate) fn release_memory(&mut self) {
        self.pieces = Pieces::default();
    }

    /// `exists` says whether a slot has a client.
    pub(crate) fn invariants(&self, exists: impl Fn(ClientSlot) -> bool) {
        let mut slots = self.long_bodies.keys().chain(self.departures.keys());
        assert!(slots.all(|slot| exists(*slot)), "the driver keeps state for a connection that is gone");
    }
}

impl<'a, P: Protocol<'a>> Driver<'_, P> {
    /// The client has shut down its sending direction. Its subscriptions end, and its other requests are
    /// still answered.
    pub(crate) fn handle_end_of_input(&mut self, id: ConnectionId, now: Time) {
        self.protocol.handle_end_of_input(id, now);
        let (connection, client) = self.protocol.connection_and_client(id);
        if client.accepts_input() {
            connection.begin_phase(now);
            self.protocol.broker().end_input(id);
        }
        self.protocol.broker().touch(id);
    }

    /// Handles the deadlines that have passed. `is_unread` means that the socket may have unread input.
    /// Returns true if the connection can be dropped, because its client has ended its input and the time for
    /// answers is over. All other clients first get their last output.
    pub(crate) fn handle_timeout(&mut self, id: ConnectionId, is_unread: bool, now: Time) -> bool {
        let broker = self.protocol.broker();
        broker.turn().work += work::FRAME / 2;
        broker.expire_requests(id, now);
        broker.touch(id);
        if broker.dismiss_if_expired(id, now).is_err() {
            return false;
        }
        let (connection, client) = self.protocol.connection_and_client(id);
        let is_departure_due = |departure: &&Departure| now >= departure.at;
        match client.phase() {
            Phase::Connecting => {
                let (timeout, code) = client.handshake_timeout();
                if now >= connection.phase_began_at() + timeout {
                    self.protocol.broker().time_out(id, code, now);
                }
            }
            Phase::Open => match self.state.departures.get(&id.slot).filter(is_departure_due).copied() {
                Some(departure) => self.leave(id, departure),
                None => self.protocol.handle_deadline(id, is_unread, now),
            },
            Phase::Ending => {
                connection.extend_time_for_answers(client, now);
                return now >= connection.answers_until(client);
            }
            Phase::Closing(_) => self.protocol.handle_deadline_while_closing(id, now),
        }
        false
    }

    /// Restarts the timeouts that wait for the client, because the process was suspended. What the client has
    /// sent meanwhile may not be read yet.
    pub(crate) fn restart_timeouts(&mut self, id: ConnectionId, now: Time) {
        let (connection, client) = self.protocol.connection_and_client(id);
        if client.phase() == Phase::Connecting {
            connection.begin_phase(now);
        }
        connection.restart_silence(now);
        self.protocol.broker().restart_ack_timeout(id, now);
    }

    /// The socket has taken a part of a splice that it had refused, so its client has not stopped reading.
    pub(crate) fn handle_reading(&mut self, id: ConnectionId, now: Time) {
        self.protocol.connection_and_client(id).0.handle_reading(now);
        self.protocol.broker().note_piece_sent(id, now);
    }

    /// The client may have new answers or a redirect, and the event loop is about to check what it needs.
    #[inline]
    pub(crate) fn handle_touched(&mut self, id: ConnectionId, now: Time) {
        if let Redirects::Close { waits_on_isolated_node } = P::Connection::REDIRECTS
            && self.protocol.broker().client(id).is_redirect_owed()
        {
            self.handle_redirect(id, waits_on_isolated_node, now);
        }
        self.protocol.handle_touched(id, now);
    }

    /// Plans the close of a client that can't be told to move, or cancels it.
    #[cold]
    fn handle_redirect(&mut self, id: ConnectionId, waits_on_isolated_node: bool, now: Time) {
        let departure = self.protocol.broker().outgoing(id, now).take_departure().expect("it is owed");
        match departure.reason {
            GoAwayReason::Isolated if !waits_on_isolated_node => self.leave(id, departure),
            // A draining node still delivers, so the client stays until the time at which a native one would
            // leave.
            GoAwayReason::Isolated | GoAwayReason::Drain => {
                self.state.departures.insert(id.slot, departure);
            }
            // Such a client can't choose its node, so it does not move for the sake of balance. That request
            // is only made while the node neither drains nor is isolated.
            GoAwayReason::Withdrawn | GoAwayReason::Balance => {
                self.state.departures.remove(&id.slot);
                self.protocol.stay(id);
            }
        }
    }

    fn leave(&mut self, id: ConnectionId, departure: Departure) {
        self.state.departures.remove(&id.slot);
        self.protocol.leave(id, departure);
    }

    /// The connection is gone.
    pub(crate) fn remove(&mut self, id: ConnectionId, now: Time) {
        self.state.long_bodies.remove(&id.slot);
        self.state.departures.remove(&id.slot);
        self.protocol.remove(id, now);
        self.protocol.broker().remove(id);
    }
}
