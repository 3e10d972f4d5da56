//! [`Centrifuge`]: the protocol of Centrifugo's client SDKs, as one user of the [`Broker`] interface.
//! `docs/reference/centrifuge.md` describes it.
//!
//! ```text
//!  Connecting ──admitted──► Starting ──connect answered──► Connected ──close code──► Ended
//!      └──────────────────────┴──connect refused──► Refused ──a moment later────────────┘
//! ```
//!
//! | module | what it does |
//! | --- | --- |
//! | `connection` | the state of one connection, and its deadlines |
//! | `input` | finds the commands in the input, and handles publishes |
//! | `connect` | the handshake, and the token of the connection with its topics |
//! | `channels` | the subscriptions of a connection, by the names that its client uses |
//! | `subscribe` | begins and ends those subscriptions |
//! | `opening` | decides whether a subscription has recovered |
//! | `tasks` | the subscriptions whose messages are not simply passed on |
//! | `queries` | requests for history and presence, and the watch for joins and leaves |
//! | `history`, `presence` | what those have read so far |
//! | `answers` | passes the answers of the broker to what waits for them |
//! | `replies` | encoded replies that wait for the socket |
//! | `output`, `deliveries` | write pings, replies and publications |
//! | `codes` | our error codes and close codes in the terms of these SDKs |
//!
//! The client holds all state for a resume, so a node stores nothing. The client acknowledges nothing either,
//! and output counts as sent once it is staged.

mod answers;
mod channels;
mod codes;
mod connect;
mod connection;
mod deliveries;
mod history;
mod input;
mod opening;
mod output;
mod presence;
mod queries;
mod replies;
mod subscribe;
mod tasks;

use crate::driver::encoded::EncodedMessages;
use crate::driver::protocol::{CloseFrame, Protocol, ProtocolState, Received, close_code_of};
use connection::{Connection, Step};
use multibeam_broker::clients::{Abilities, ClientView, CloseDetail};
use multibeam_broker::collections::columns::Column;
use multibeam_broker::interface::Broker;
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::outgoing::Departure;
use multibeam_broker::turn::work;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::{Error, Event, Response};
use multibeam_wire::{CloseCode, ErrorCode};
use std::ops::Index;
use std::time::Duration;

/// A command gets its reply within this time, which includes most failovers. The SDKs wait for 5 s, and some
/// then give up their whole connection.
const REPLY_MAX: Duration = Duration::from_secs(4);

/// The state that [`Centrifuge`] works on. Indexing by the slot of a client gives its connection.
#[derive(Debug, Default)]
pub(crate) struct CentrifugeState {
    connections: Column<Connection>,
    /// Pushes of publications. That of a long message ends before the body.
    encoded: EncodedMessages<Vec<u8>>,
}

/// The connections of this protocol on a shard. Its functions panic if the connection is gone.
pub(crate) struct Centrifuge<'a> {
    pub(crate) state: &'a mut CentrifugeState,
    pub(crate) broker: Broker<'a>,
}

impl Index<ClientSlot> for CentrifugeState {
    type Output = Connection;

    #[track_caller]
    fn index(&self, slot: ClientSlot) -> &Connection {
        &self.connections[slot]
    }
}

impl ProtocolState for CentrifugeState {
    type Connection = Connection;

    fn new(_topics: &mut ServiceTopics) -> Self {
        Self::default()
    }

    #[inline]
    fn get(&self, slot: ClientSlot) -> Option<&Connection> {
        self.connections.at(slot)
    }

    fn slots(&self) -> impl Iterator<Item = ClientSlot> {
        self.connections.iter().map(|(slot, _)| slot)
    }

    fn release_memory(&mut self) {
        self.encoded = EncodedMessages::default();
    }

    fn invariants(&self) {
        self.connections.iter().for_each(|(_, connection)| connection.invariants());
    }
}

impl Centrifuge<'_> {
    /// The code of a closing client, and a text with its name and what is wrong.
    fn close_reason(&mut self, id: ConnectionId, now: Time) -> Option<(CloseCode, String)> {
        let out = self.broker.outgoing(id, now);
        let code = out.client().close_code()?;
        let detail = match out.close_detail() {
            Some(CloseDetail::Text(detail)) => detail.as_str(),
            Some(CloseDetail::Retry { .. }) | None => code.sentence(),
        };
        Some((code, format!("{}: {detail}", code.label())))
    }

    #[inline]
    #[track_caller]
    fn connection(&mut self, id: ConnectionId) -> &mut Connection {
        &mut self.state.connections[id.slot]
    }

    #[inline]
    #[track_caller]
    fn client(&self, id: ConnectionId) -> ClientView<'_> {
        self.broker.client(id)
    }

    /// Queues the reply to a command.
    fn reply(&mut self, id: ConnectionId, command: u32, response: Response) {
        let bytes = self.connection(id).rare().replies.reply(command, response);
        self.broker.turn().work += work::FRAME + work::of_bytes(bytes);
    }

    fn reply_error(&mut self, id: ConnectionId, command: u32, error: Error) {
        self.reply(id, command, Response::Error(error));
    }

    fn reply_refusal(&mut self, id: ConnectionId, command: u32, code: ErrorCode) {
        self.reply_error(id, command, codes::refusal(code));
    }

    fn push(&mut self, id: ConnectionId, channel: &str, event: Event) {
        self.connection(id).rare().replies.push(channel, event);
        self.broker.turn().work += work::FRAME;
    }

    /// Closes a client that has broken a rule, and tells it and the log what is wrong.
    #[cold]
    fn reject(&mut self, id: ConnectionId, code: CloseCode, detail: impl ToString) {
        if self.client(id).close_code().is_none() {
            self.broker.close_and_report(id, code, detail.to_string());
        }
    }

    /// Frees what a connection no longer needs, and charges the rest to its user. That may close the client.
    #[inline]
    fn update_charge(&mut self, id: ConnectionId) {
        let (released, charged) = self.connection(id).recount();
        if released != charged {
            self.broker.charge_buffers(id, released, charged);
        }
    }

    fn leave_if_ready(&mut self, id: ConnectionId) {
        if self.state[id.slot].is_ready_to_leave() {
            self.broker.close(id, CloseCode::Shutdown);
        }
    }

    /// Pings on a fixed clock, because most SDKs do not take other output for a sign of life.
    fn ping(&mut self, id: ConnectionId, is_unread: bool, now: Time) {
        let next_at = now + self.broker.turn().config.heartbeat_interval;
        if self.connection(id).begin_interval(is_unread, next_at).is_err() {
            return self.broker.close(id, CloseCode::HeartbeatTimeout);
        }
        self.broker.handle_idle(id);
    }
}

impl<'a> Protocol<'a> for Centrifuge<'a> {
    type Connection = Connection;

    #[inline]
    fn broker(&mut self) -> &mut Broker<'a> {
        &mut self.broker
    }

    #[inline]
    fn connection_and_client(&mut self, id: ConnectionId) -> (&mut Connection, ClientView<'_>) {
        (&mut self.state.connections[id.slot], self.broker.client(id))
    }

    fn open(&mut self, id: ConnectionId, _first: &[u8], accepted_at: Time) {
        self.state.connections.put(id.slot, Connection::new(accepted_at));
        self.broker.set_abilities(id, Abilities::NoAcknowledgements);
        self.broker.turn().stats.add(Stat::CentrifugeConnections, 1);
    }

    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        self.connection(id).has_input = true;
        let received = self.handle_records(id, bytes, now);
        self.update_charge(id);
        self.broker.touch(id);
        received
    }

    /// No SDK waits for replies after it has ended its input.
    fn handle_end_of_input(&mut self, id: ConnectionId, _now: Time) {
        self.connection(id).end_refusal();
    }

    fn handle_deadline(&mut self, id: ConnectionId, is_unread: bool, now: Time) {
        self.expire_tasks(id, now);
        let connection = self.connection(id);
        match connection.step {
            _ if now < connection.timer => {}
            Step::Starting { command } => self.answer_connect(id, command, now),
            Step::Connected => self.ping(id, is_unread, now),
            Step::Connecting | Step::Refused | Step::Ended => {}
        }
        self.update_charge(id);
    }

    fn handle_deadline_while_closing(&mut self, id: ConnectionId, now: Time) {
        if now >= self.connection(id).timer {
            self.connection(id).end_refusal();
        }
    }

    /// These SDKs can't retry a publish safely, so a routine restart must not leave the outcome of one
    /// unknown. On a draining node, the close therefore waits for their replies.
    fn leave(&mut self, id: ConnectionId, departure: Departure) {
        let code = close_code_of(departure);
        if code != CloseCode::Shutdown {
            return self.broker.close(id, code);
        }
        self.connection(id).rare().is_leaving = true;
        self.leave_if_ready(id);
        self.update_charge(id);
    }

    fn stay(&mut self, id: ConnectionId) {
        if let Some(rare) = &mut self.connection(id).rare {
            rare.is_leaving = false;
            self.resume_unless_paused(id);
        }
    }

    fn close_frame(&mut self, id: ConnectionId, now: Time) -> Option<CloseFrame> {
        let (code, reason) = self.close_reason(id, now)?;
        Some(CloseFrame { status: codes::close_status(code), reason })
    }

    fn remove(&mut self, id: ConnectionId, _now: Time) {
        self.state.connections.take(id.slot);
    }
}
