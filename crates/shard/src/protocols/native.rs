//! [`Native`]: Multibeam's own wire protocol, as one user of the [`Broker`] interface.
//! `docs/reference/protocol.md` describes it.
//!
//! | module | what it does |
//! | --- | --- |
//! | `session` | the state of one connection: decoder, heartbeats, deadlines |
//! | `input` | decodes frames, and passes them to the broker |
//! | `output` | encodes answers and deliveries for a writable socket, and reports what it has accepted |
//!
//! The sequence numbers of a client's frames are the numbers of its requests, and those of the node's frames
//! are the numbers of its deliveries.

mod input;
mod output;
pub(crate) mod session;

pub use output::Staged;

use crate::driver::protocol::{Protocol, ProtocolState, Received};
use multibeam_broker::clients::ClientView;
use multibeam_broker::collections::columns::Column;
use multibeam_broker::interface::Broker;
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{Cursor, Part, Receipt};
use output::UnsentMessage;
use session::Session;
use std::collections::BTreeMap;
use std::ops::Index;
use std::time::Duration;

/// The state that [`Native`] works on. Indexing by the slot of a client gives its session.
#[derive(Debug, Default)]
pub(crate) struct NativeState {
    sessions: Column<Session>,
    buffers: Buffers,
    /// The cursors that sessions have sent in CURSORS frames for their next SUBSCRIBE.
    cursors: BTreeMap<ClientSlot, Vec<Cursor>>,
    /// The large messages that sessions have been sent in part.
    unsent: BTreeMap<ClientSlot, UnsentMessage>,
}

/// Memory that is reused for the output of all sessions.
#[derive(Debug, Default)]
struct Buffers {
    parts: Vec<Part>,
    receipts: Vec<Receipt>,
}

/// The native sessions of a shard. Its functions panic if the connection is gone.
pub(crate) struct Native<'a> {
    pub(crate) state: &'a mut NativeState,
    pub(crate) broker: Broker<'a>,
}

impl Index<ClientSlot> for NativeState {
    type Output = Session;

    #[inline]
    #[track_caller]
    fn index(&self, slot: ClientSlot) -> &Session {
        &self.sessions[slot]
    }
}

impl ProtocolState for NativeState {
    type Connection = Session;

    fn new(_topics: &mut ServiceTopics) -> Self {
        Self::default()
    }

    #[inline]
    fn get(&self, slot: ClientSlot) -> Option<&Session> {
        self.sessions.at(slot)
    }

    fn slots(&self) -> impl Iterator<Item = ClientSlot> {
        self.sessions.iter().map(|(slot, _)| slot)
    }

    fn release_memory(&mut self) {
        self.buffers = Buffers::default();
    }
}

impl Native<'_> {
    /// The session of a connection, together with its client.
    #[inline]
    #[track_caller]
    fn session(&mut self, id: ConnectionId) -> (&mut Session, ClientView<'_>) {
        (&mut self.state.sessions[id.slot], self.broker.client(id))
    }

    /// A heartbeat is due, which means that the session has been idle.
    fn owe_heartbeat(&mut self, id: ConnectionId) {
        self.state.sessions[id.slot].is_heartbeat_owed = true;
        self.broker.handle_idle(id);
    }

    /// The heartbeat interval minus a random part of up to a quarter, so that clients do not synchronise.
    #[inline]
    fn jittered_heartbeat(&mut self) -> Duration {
        let turn = self.broker.turn();
        let interval_us = turn.config.heartbeat_interval.as_micros() as u64;
        // The random part is a multiple of 1/256 of that quarter.
        let share = turn.random.below(256);
        Duration::from_micros(interval_us - (interval_us / 4 * share).div_ceil(256))
    }
}

impl<'a> Protocol<'a> for Native<'a> {
    type Connection = Session;

    #[inline]
    fn broker(&mut self) -> &mut Broker<'a> {
        &mut self.broker
    }

    #[inline]
    fn connection_and_client(&mut self, id: ConnectionId) -> (&mut Session, ClientView<'_>) {
        (&mut self.state.sessions[id.slot], self.broker.client(id))
    }

    fn open(&mut self, id: ConnectionId, _first: &[u8], accepted_at: Time) {
        self.state.sessions.put(id.slot, Session::new(accepted_at));
    }

    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        self.handle_frames(id, bytes, now)
    }

    /// The client gets no more heartbeats. Their timer is used as the deadline for the answers to its
    /// publishes instead.
    fn handle_end_of_input(&mut self, id: ConnectionId, now: Time) {
        let (session, client) = self.session(id);
        if client.accepts_input() {
            session.heartbeat_at = now + client.config().publish_deadline;
            session.is_heartbeat_owed = false;
        }
    }

    fn handle_deadline(&mut self, id: ConnectionId, is_unread: bool, now: Time) {
        let (session, client) = self.session(id);
        // The shard itself may be late, and the heartbeat of the client may be among the unread input.
        if is_unread {
            session.postpone_silence(client.config(), now);
        }
        let overdue = session.overdue(client, now);
        if now >= session.heartbeat_at {
            self.owe_heartbeat(id);
        }
        if let Some(code) = overdue {
            self.broker.close(id, code);
        }
    }

    fn remove(&mut self, id: ConnectionId, _now: Time) {
        self.state.sessions.take(id.slot);
        self.state.cursors.remove(&id.slot);
        self.state.unsent.remove(&id.slot);
    }
}
