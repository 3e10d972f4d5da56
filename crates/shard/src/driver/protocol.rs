//! What a protocol implements, so that the [driver](super) can run its connections.
//!
//! | trait | implemented by | what it does |
//! | --- | --- | --- |
//! | [`ProtocolState`] | what it keeps on a shard | finds a connection |
//! | [`ConnectionState`] | what it keeps for one connection | says whether there is output, and its own deadline |
//! | [`Protocol`] | that state together with the [`Broker`] | decodes requests |
//! | [`Encode`] | the same | encodes answers, pings, deliveries and the close |
//!
//! Most functions have a default, which suits a protocol without acknowledgements, pings and redirects.

use super::writer::Writer;
use multibeam_broker::clients::ClientView;
use multibeam_broker::interface::Broker;
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_broker::subscription::delivery::Stop;
use multibeam_broker::subscription::outgoing::Departure;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{CloseCode, GoAwayReason};
use std::time::Duration;

/// A client whose socket may have unread input does not count as silent for this much longer. It gets no new
/// period, because the socket may turn out to be empty.
pub(crate) const UNREAD_GRACE: Duration = Duration::from_millis(250);

/// Result of [`crate::shard::Shard::received`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// Bytes of handled frames. The rest must be passed again.
    pub used: usize,
    /// Bytes needed from `used` on for the next frame, or 0 if that is unknown because the session has
    /// stalled.
    pub needed: usize,
}

/// The close frame of a WebSocket, for a protocol that has status codes of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseFrame {
    pub status: u16,
    pub reason: String,
}

/// How a client leaves a node that drains or is cut off.
pub(crate) enum Redirects {
    /// The protocol sends the redirect, and the client moves by itself.
    Followed,
    /// The driver closes it, at the time at which it would have moved. On an isolated node it does that at
    /// once, unless the client `waits_on_isolated_node`.
    Close { waits_on_isolated_node: bool },
}

/// What a protocol keeps on a shard.
pub(crate) trait ProtocolState {
    type Connection: ConnectionState;

    /// `topics` is for a protocol that stores records of its own.
    fn new(topics: &mut ServiceTopics) -> Self;

    /// Whether a connection that begins with these bytes speaks this protocol.
    fn recognises(_first: &[u8]) -> bool {
        false
    }

    /// `None` if the slot is empty, or its connection has another protocol.
    fn get(&self, slot: ClientSlot) -> Option<&Self::Connection>;

    /// The slots of its connections.
    fn slots(&self) -> impl Iterator<Item = ClientSlot>;

    /// Drops caches and reused buffers.
    fn release_memory(&mut self) {}

    fn invariants(&self) {}
}

/// What a protocol keeps for one connection.
pub(crate) trait ConnectionState {
    const REDIRECTS: Redirects = Redirects::Close { waits_on_isolated_node: false };

    /// False for a protocol that does not implement [`Encode`], but only counts what the socket has accepted.
    const IS_SENT_WHEN_STAGED: bool = true;

    /// The time of the last [`Self::begin_phase`], or at which the connection was accepted. The driver only
    /// needs it before the client is admitted and after the end of its input, so an open connection may use
    /// the same field for a timer of its own.
    fn phase_began_at(&self) -> Time;

    fn begin_phase(&mut self, now: Time);

    /// When [`Protocol::handle_deadline`] has to be called, while the client is open.
    fn deadline(&self, _client: ClientView<'_>) -> Option<Time> {
        None
    }

    /// When [`Protocol::handle_deadline_while_closing`] has to be called.
    fn deadline_while_closing(&self) -> Option<Time> {
        None
    }

    /// The process was suspended, so the client must not count as silent for the time so far.
    fn restart_silence(&mut self, _now: Time) {}

    /// Until when a client that has ended its input may get the rest of its output.
    fn answers_until(&self, client: ClientView<'_>) -> Time {
        self.phase_began_at() + client.config().ack_timeout
    }

    /// Called before [`Self::answers_until`] is compared with the time.
    fn extend_time_for_answers(&mut self, _client: ClientView<'_>, _now: Time) {}

    /// Whether a client that has ended its input still has to get answers.
    fn owes_answers(&self, _client: ClientView<'_>) -> bool {
        false
    }

    /// Whether an open client has to get something that is not a delivery.
    fn has_control_output(&self, client: ClientView<'_>) -> bool;

    /// Whether a client has to get something as soon as it is chosen to leave, see [`Writer::is_leaving`].
    fn has_output_before_leaving(&self) -> bool {
        false
    }

    /// The client has read a part of a splice, which can take longer than any other output.
    fn handle_reading(&mut self, _now: Time) {}

    /// Whether it is worth offering messages to an open client.
    fn may_deliver(&self, _client: ClientView<'_>) -> bool {
        true
    }

    /// Whether there is output before the client is admitted, or after the end of its input.
    fn has_output_while_not_open(&self, _client: ClientView<'_>) -> bool {
        false
    }

    /// Whether a closing client has to get something now.
    fn has_last_output(&self) -> bool {
        !self.is_ended()
    }

    /// Whether its last output, such as a close frame, was sent.
    fn is_ended(&self) -> bool;

    /// See [`super::Needs::can_restage`].
    fn can_restage(&self) -> bool {
        false
    }
}

/// The connections of one protocol on a shard. The functions panic if the connection is gone, or has another
/// protocol.
pub(crate) trait Protocol<'a> {
    type Connection: ConnectionState;

    fn broker(&mut self) -> &mut Broker<'a>;

    fn connection_and_client(&mut self, id: ConnectionId) -> (&mut Self::Connection, ClientView<'_>);

    /// Adds its state for a connection whose client exists already. `first` are the bytes that it has
    /// [recognised](ProtocolState::recognises), if it was chosen that way.
    fn open(&mut self, id: ConnectionId, first: &[u8], accepted_at: Time);

    /// Handles the complete frames at the start of `bytes`. It stops early if the client stalls or closes.
    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received;

    /// The client has shut down its sending direction, and the broker is about to learn of that.
    fn handle_end_of_input(&mut self, _id: ConnectionId, _now: Time) {}

    /// Its [deadline](ConnectionState::deadline) may have passed. `is_unread` means that the socket may have
    /// unread input.
    fn handle_deadline(&mut self, _id: ConnectionId, _is_unread: bool, _now: Time) {}

    fn handle_deadline_while_closing(&mut self, _id: ConnectionId, _now: Time) {}

    /// The client may have new answers.
    fn handle_touched(&mut self, _id: ConnectionId, _now: Time) {}

    /// The time has come for a client to leave, see [`Redirects::Close`].
    fn leave(&mut self, id: ConnectionId, departure: Departure) {
        self.broker().close(id, close_code_of(departure));
    }

    /// The node has withdrawn its redirect.
    fn stay(&mut self, _id: ConnectionId) {}

    /// The close frame for the WebSocket of a closing client, if the protocol chooses that.
    fn close_frame(&mut self, _id: ConnectionId, _now: Time) -> Option<CloseFrame> {
        None
    }

    /// The connection is gone. The protocol drops its state, and the driver then removes the client.
    fn remove(&mut self, id: ConnectionId, now: Time);
}

/// The output of a protocol for which all that is written counts as sent. The driver calls these functions in
/// the order of [`super::output`].
pub(crate) trait Encode<'a>: Protocol<'a> {
    /// Whether the protocol passes the acknowledgements of its clients to the broker. Otherwise a delivery
    /// counts as acknowledged once it is written.
    const HAS_ACKNOWLEDGEMENTS: bool = false;

    /// Whether each WebSocket message must have whole records. A long body then ends its message.
    const NEEDS_WHOLE_RECORDS: bool = false;

    /// Comes before all other output of a send.
    fn begin_output(&mut self, _id: ConnectionId, _out: &mut Writer<'_>) {}

    /// Writes or handles the next pings and answers of an open or closing client.
    fn write_control(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Control;

    /// Writes the next gaps and messages, usually by passing a sink to
    /// [`Outgoing::deliver`](multibeam_broker::subscription::outgoing::Outgoing::deliver). After
    /// [`Stop::Full`], the driver goes on if there is space.
    fn write_deliveries(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Stop;

    /// Writes the last output, after which the connection [has ended](ConnectionState::is_ended).
    fn write_close(&mut self, id: ConnectionId, code: CloseCode, out: &mut Writer<'_>);

    /// Comes after all other output of a send.
    fn end_output(&mut self, _id: ConnectionId, _out: &mut Writer<'_>) {}

    /// The broker knows what was sent, and may have closed the client.
    fn handle_sent(&mut self, _id: ConnectionId, _now: Time) {}
}

/// Result of [`Encode::write_control`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    /// It has taken a step, and may have further ones.
    Wrote,
    /// It has nothing, so deliveries or the close may follow.
    Empty,
    /// Nothing further may go into this send.
    EndsSend,
}

pub(crate) fn close_code_of(departure: Departure) -> CloseCode {
    if departure.reason == GoAwayReason::Isolated { CloseCode::Excluded } else { CloseCode::Shutdown }
}
