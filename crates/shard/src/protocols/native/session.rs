//! [`Session`]: what the native protocol keeps for one connection, beside the row of its client.

use crate::driver::protocol::{ConnectionState, Redirects, UNREAD_GRACE};
use multibeam_broker::clients::{ClientView, Phase};
use multibeam_broker::config::ShardConfig;
use multibeam_model::Time;
use multibeam_model::limits::SPLIT_ALLOWANCE;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::{CloseCode, Decoder, Direction, Seq, WindowUnit};
use std::time::Duration;

/// Missed heartbeats after which a connection is closed.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The heartbeat interval while the node holds back the input of a client, in which a PING may wait. Clients
/// wait 3 s for the answer to a PING.
const STALLED_HEARTBEAT: Duration = Duration::from_secs(1);

/// Time to send the last answers after the deadline for publishes, if the client has closed its sending
/// direction.
const LAST_ANSWER_MAX: Duration = Duration::from_secs(1);

/// Its size counts for the memory per connection, see `docs/internals/architecture.md`.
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

    /// The close code if a heartbeat or an acknowledgement of an open client is overdue.
    pub(super) fn overdue(&self, client: ClientView<'_>, now: Time) -> Option<CloseCode> {
        if now >= self.silent_at(client.config()) {
            return Some(CloseCode::HeartbeatTimeout);
        }
        client.ack_deadline().is_some_and(|at| now >= at).then_some(CloseCode::AckTimeout)
    }

    #[inline]
    fn has_answer_or_heartbeat(&self, client: ClientView<'_>) -> bool {
        client.has_answers() || self.is_ack_owed(client) || self.is_heartbeat_owed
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

impl ConnectionState for Session {
    const REDIRECTS: Redirects = Redirects::Followed;
    const IS_SENT_WHEN_STAGED: bool = false;

    fn phase_began_at(&self) -> Time {
        self.received_at
    }

    fn begin_phase(&mut self, now: Time) {
        self.received_at = now;
    }

    #[inline]
    fn deadline(&self, client: ClientView<'_>) -> Option<Time> {
        let silent = self.silent_at(client.config());
        // An overdue heartbeat waits for the socket. Its time has passed, and would make the timer fire again
        // and again.
        let heartbeat = if self.is_heartbeat_owed { silent } else { silent.min(self.heartbeat_at) };
        Time::earliest(client.ack_deadline(), Some(heartbeat))
    }

    fn restart_silence(&mut self, now: Time) {
        self.received_at = now;
    }

    fn answers_until(&self, _client: ClientView<'_>) -> Time {
        self.heartbeat_at
    }

    /// The last answer may have come just now, and the socket may have taken only a part of it. So the time
    /// is extended, but only once.
    fn extend_time_for_answers(&mut self, client: ClientView<'_>, now: Time) {
        let is_extended = self.heartbeat_at > self.received_at + client.config().publish_deadline;
        if now >= self.heartbeat_at && !is_extended {
            // A publish has a later deadline during a change of the classes.
            let allowance =
                if client.request_deadline().is_some() { SPLIT_ALLOWANCE } else { Duration::ZERO };
            self.heartbeat_at = now + allowance + LAST_ANSWER_MAX;
        }
    }

    fn owes_answers(&self, client: ClientView<'_>) -> bool {
        !client.are_requests_done()
    }

    #[inline]
    fn has_control_output(&self, client: ClientView<'_>) -> bool {
        self.has_answer_or_heartbeat(client) || client.is_redirect_owed()
    }

    #[inline]
    fn may_deliver(&self, client: ClientView<'_>) -> bool {
        !client.is_blocked()
    }

    /// A large message is completed in any phase, because no other frame can come before its end.
    fn has_output_while_not_open(&self, client: ClientView<'_>) -> bool {
        self.has_answer_or_heartbeat(client) || self.sending == Sending::LargeMessage
    }

    fn is_ended(&self) -> bool {
        self.sending == Sending::Nothing
    }

    #[inline]
    fn can_restage(&self) -> bool {
        self.sending == Sending::LargeMessage
    }
}
