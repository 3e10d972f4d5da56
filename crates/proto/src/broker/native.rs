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

pub use output::{FrameRange, Output, Staged};

use crate::broker::base::columns::Column;
use crate::broker::base::config::SPLIT_ALLOWANCE;
use crate::broker::base::{ClientSlot, work};
use crate::broker::clients::{ClientView, Phase};
use crate::broker::interface::Broker;
use crate::broker::interface::socket::{Received, SocketProtocol};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::{Cursor, Part, Receipt};
use output::UnsentMessage;
use session::Session;
use std::collections::BTreeMap;
use std::ops::Index;
use std::time::Duration;

/// Time to send the last answers after the deadline for publishes, if the client has closed its sending
/// direction.
const LAST_ANSWER_MAX: Duration = Duration::from_secs(1);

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

impl NativeState {
    pub(crate) fn open(&mut self, id: ConnectionId, now: Time) {
        self.sessions.put(id.slot, Session::new(now));
    }

    #[inline]
    pub(crate) fn has_session(&self, id: ConnectionId) -> bool {
        self.sessions.at(id.slot).is_some()
    }

    pub(crate) fn remove(&mut self, id: ConnectionId) {
        self.sessions.take(id.slot);
        self.cursors.remove(&id.slot);
        self.unsent.remove(&id.slot);
    }

    pub(crate) fn release_memory(&mut self) {
        self.buffers = Buffers::default();
    }

    pub(crate) fn invariants(&self, clients: impl Iterator<Item = ConnectionId>) {
        assert!(
            self.sessions.iter().map(|(slot, _)| slot).eq(clients.map(|id| id.slot)),
            "sessions and clients differ"
        );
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

impl SocketProtocol for Native<'_> {
    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        self.handle_frames(id, bytes, now)
    }

    fn handle_end_of_input(&mut self, id: ConnectionId, now: Time) {
        // A client that has shut down its sending direction gets no more heartbeats. Its timer is used as the
        // deadline for the answers to its publishes instead.
        let deadline = now + self.broker.turn().config.publish_deadline;
        let (session, client) = self.session(id);
        if client.accepts_input() {
            session.received_at = now;
            session.heartbeat_at = deadline;
            session.is_heartbeat_owed = false;
            // This ends its subscriptions. Its other requests are still answered.
            self.broker.end_input(id);
        }
        self.broker.touch(id);
    }

    fn handle_timeout(&mut self, id: ConnectionId, is_unread: bool, now: Time) -> bool {
        self.broker.turn().work += work::FRAME / 2;
        // This answers the publishes whose deadlines have passed.
        self.broker.expire_requests(id, now);
        let (session, client) = self.session(id);
        let phase = client.phase();
        // The last answer may have come just now, and the socket may have taken only a part of it. So the
        // deadline for answers is extended, but only once.
        let is_extended = session.heartbeat_at > session.received_at + client.config().publish_deadline;
        if phase == Phase::Ending && now >= session.heartbeat_at && !is_extended {
            // A publish has a later deadline during a change of the classes.
            let allowance =
                if client.request_deadline().is_some() { SPLIT_ALLOWANCE } else { Duration::ZERO };
            session.heartbeat_at = now + allowance + LAST_ANSWER_MAX;
        }
        // The shard itself may be late, and the heartbeat of the client may be among the unread input.
        if is_unread && !matches!(phase, Phase::Connecting | Phase::Ending) {
            session.postpone_silence(client.config(), now);
        }
        if phase == Phase::Open && now >= session.heartbeat_at {
            self.owe_heartbeat(id);
        }
        // A client that is closed below still has to get its BYE, so its connection must not be dropped yet.
        if self.broker.dismiss_if_expired(id, now).is_err() {
            return false;
        }
        let (session, client) = self.session(id);
        // The handshake, a heartbeat or an acknowledgement of the client is overdue.
        if let Some(code) = session.overdue(client, now) {
            self.broker.time_out(id, code, now);
            return false;
        }
        // The result is true only for a client that has ended its input, once the time for its answers is
        // over.
        let may_drop_connection = phase == Phase::Ending && now >= session.heartbeat_at;
        self.broker.touch(id);
        may_drop_connection
    }

    fn restart_timeouts(&mut self, id: ConnectionId, now: Time) {
        self.state.sessions[id.slot].received_at = now;
        self.broker.restart_ack_timeout(id, now);
    }

    fn remove(&mut self, id: ConnectionId, _now: Time) {
        self.state.remove(id);
    }
}
