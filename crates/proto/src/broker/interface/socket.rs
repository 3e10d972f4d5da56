//! What a protocol with sockets implements, so that the shard can pass it the events of the event loop.
//!
//! Its output is not part of these traits, because the native protocol sends in two steps. See
//! [`crate::shard::Shard::stage`].

use crate::broker::clients::ClientView;
use crate::ids::ConnectionId;
use crate::time::Time;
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

/// What the end of some output means for a WebSocket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Boundary {
    /// The protocol is a stream of bytes, which may be cut into messages anywhere.
    #[default]
    Any,
    /// The client needs whole records in each message, and the output ends with a whole one.
    EndOfMessage,
    /// The output ends within a record, so the next output has to continue the same message.
    WithinMessage,
}

/// The close frame of a WebSocket, for a protocol that has status codes of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseFrame {
    pub status: u16,
    pub reason: String,
}

/// What a protocol keeps for one connection.
pub(crate) trait SocketState {
    /// Whether there is output that may be sent now. It may be wrong about deliveries, because it does not
    /// look at topic logs.
    fn wants_to_send(&self, client: ClientView<'_>) -> bool;

    /// Whether it has to send something that is not a delivery.
    fn has_control_output(&self, client: ClientView<'_>) -> bool;

    /// When [`SocketProtocol::handle_timeout`] has to be called.
    fn next_deadline(&self, client: ClientView<'_>) -> Option<Time>;

    /// Whether its last output, such as a close frame, was sent.
    fn is_ended(&self) -> bool;

    /// Whether a client that has shut down its sending direction still has to get answers.
    fn owes_answers(&self, _client: ClientView<'_>) -> bool {
        false
    }

    /// See [`Needs::can_restage`].
    fn can_restage(&self) -> bool {
        false
    }

    #[inline]
    fn needs(&self, client: ClientView<'_>) -> Needs {
        Needs {
            is_ending: !client.accepts_input(),
            wants_to_send: self.wants_to_send(client),
            can_restage: self.can_restage(),
            is_stalled: client.stalled().is_some(),
            deadline: self.next_deadline(client),
        }
    }
}

/// The connections of one protocol on a shard. The functions panic if the connection is gone, or has another
/// protocol.
pub(crate) trait SocketProtocol {
    /// Handles the complete frames at the start of `bytes`. It stops early if the client stalls or closes.
    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received;

    /// The client has shut down its sending direction. Its requests are still answered.
    fn handle_end_of_input(&mut self, id: ConnectionId, now: Time);

    /// Handles the deadlines that have passed. `is_unread` means that the socket may have unread input.
    /// Returns true if the connection can be dropped, because its client has ended its input and the time for
    /// answers is over.
    fn handle_timeout(&mut self, id: ConnectionId, is_unread: bool, now: Time) -> bool;

    /// Restarts the timeouts that wait for the client, because the process was suspended. What the client has
    /// sent meanwhile may not be read yet.
    fn restart_timeouts(&mut self, id: ConnectionId, now: Time);

    /// The client may have new answers, and the event loop is about to check what it needs.
    fn handle_touched(&mut self, _id: ConnectionId, _now: Time) {}

    /// The connection is gone. The protocol drops its state, and the shard then removes the client.
    fn remove(&mut self, id: ConnectionId, now: Time);
}
