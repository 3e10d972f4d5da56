//! [`Session`]: what the native protocol keeps for one connection, beside the row of its client.

use crate::broker::base::config::ShardConfig;
use crate::broker::clients::{ClientView, Phase};
use crate::broker::interface::socket::SocketState;
use crate::broker::interface::socket::UNREAD_GRACE;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{CloseCode, Decoder, Direction, Seq, WindowUnit};
use std::time::Duration;

/// Missed heartbeats after which a connection is closed.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The heartbeat interval while the node holds back the input of a client, in which a PING may wait. Clients
/// wait 3 s for the answer to a PING.
const STALLED_HEARTBEAT: Duration = Duration::from_secs(1);

/// Its size counts for the memory per connection, see `docs/internals/memory.md`.
#[derive(Debug)]
pub(crate) struct Session {
    pub(super) decoder: Decoder,
    pub(super) unit: WindowUnit,
    /// The last acknowledgement that was sent to the client.
    pub(super) sent_ack: Seq,
    pub(super) is_heartbeat_owed: bool,
    pub(super) sending: Sending,
    /// The value of [`ClientView::is_blocked`] once all staged output is sent.
    pub(super) is_blocked_after_send: bool,
    /// When the next heartbeat is due. In [`Phase::Ending`], the deadline for answers.
    pub(super) heartbeat_at: Time,
    /// When the last frame or the end of the input was received, or the connection was accepted.
    pub(super) received_at: Time,
}

/// What a session may send next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sending {
    Anything,
    /// Only the rest of a large message.
    LargeMessage,
    /// The socket has accepted the close frame, at least in part.
    Nothing,
}

impl Session {
    pub(super) fn new(now: Time) -> Self {
        Self {
            decoder: Decoder::new(Direction::ToNode),
            unit: WindowUnit::DEFAULT,
            sent_ack: Seq(0),
            is_heartbeat_owed: false,
            sending: Sending::Anything,
            is_blocked_after_send: false,
            heartbeat_at: now,
            received_at: now,
        }
    }

    pub(crate) const fn received_at(&self) -> Time {
        self.received_at
    }

    /// Whether requests are done that the client has not been told of.
    pub(super) fn is_ack_owed(&self, client: ClientView<'_>) -> bool {
        client.done_up_to().0 != self.sent_ack.0
    }

    /// Brings the next heartbeat forward if the input is held back for an unknown time.
    pub(super) fn hasten_heartbeat(&mut self, client: ClientView<'_>, now: Time) {
        if client.is_held_up() && client.phase() == Phase::Open {
            self.heartbeat_at = self.heartbeat_at.min(now + STALLED_HEARTBEAT);
        }
    }

    /// The close code if a timeout has expired.
    pub(super) fn overdue(&self, client: ClientView<'_>, now: Time) -> Option<CloseCode> {
        match client.phase() {
            Phase::Connecting => {
                let (timeout, code) = client.handshake_timeout();
                (now >= self.received_at + timeout).then_some(code)
            }
            Phase::Open if now >= self.silent_at(client.config()) => Some(CloseCode::HeartbeatTimeout),
            Phase::Open if client.ack_deadline().is_some_and(|at| now >= at) => Some(CloseCode::AckTimeout),
            Phase::Open | Phase::Ending | Phase::Closing(_) => None,
        }
    }

    /// When the client counts as dead, unless another frame arrives from it.
    #[inline]
    fn silent_at(&self, config: &ShardConfig) -> Time {
        let missed_max = if mutations::on(Mutation::HalfOpenNeverClosed) {
            1000
        } else if mutations::on(Mutation::HeartbeatHasty) {
            1
        } else {
            HEARTBEATS_MISSED_MAX
        };
        // This runs twice for each delivery, and multiplying a `Duration` takes a division.
        (0..missed_max).fold(self.received_at, |at, _| at + config.heartbeat_interval)
    }

    /// Gives a client whose socket may have unread input [another moment](UNREAD_GRACE).
    pub(super) fn postpone_silence(&mut self, config: &ShardConfig, now: Time) {
        // This moves `silent_at` to the end of the grace, unless it is later already.
        self.received_at = self.received_at + (now + UNREAD_GRACE).since(self.silent_at(config));
    }
}

impl SocketState for Session {
    #[inline]
    fn can_restage(&self) -> bool {
        self.sending == Sending::LargeMessage
    }

    #[inline]
    fn wants_to_send(&self, client: ClientView<'_>) -> bool {
        let is_owed = client.has_answers() || self.is_ack_owed(client) || self.is_heartbeat_owed;
        match client.phase() {
            // A large message is completed in any phase, because no other frame can come before its end.
            _ if self.sending == Sending::LargeMessage => true,
            Phase::Connecting | Phase::Ending => is_owed,
            Phase::Open => {
                is_owed
                    || client.is_redirect_owed()
                    || (client.first_pending().is_some() && !client.is_blocked())
            }
            Phase::Closing(_) => !self.is_ended(),
        }
    }

    #[inline]
    fn has_control_output(&self, client: ClientView<'_>) -> bool {
        client.phase() != Phase::Open
            || client.has_answers()
            || self.is_ack_owed(client)
            || self.is_heartbeat_owed
            || client.is_redirect_owed()
    }

    #[inline]
    fn next_deadline(&self, client: ClientView<'_>) -> Option<Time> {
        match client.phase() {
            Phase::Connecting => Some(self.received_at + client.handshake_timeout().0),
            Phase::Open => {
                let silent = self.silent_at(client.config());
                // An owed heartbeat waits for the socket. Its time has passed, and would make the timer fire
                // again and again.
                let heartbeat = if self.is_heartbeat_owed { silent } else { silent.min(self.heartbeat_at) };
                Time::earliest(
                    Time::earliest(client.ack_deadline(), client.request_deadline()),
                    Time::earliest(client.token_deadline(), Some(heartbeat)),
                )
            }
            Phase::Ending => Time::earliest(Some(self.heartbeat_at), client.request_deadline()),
            // The event loop has a linger deadline.
            Phase::Closing(_) => None,
        }
    }

    fn is_ended(&self) -> bool {
        self.sending == Sending::Nothing
    }

    fn owes_answers(&self, client: ClientView<'_>) -> bool {
        !client.are_requests_done()
    }
}
