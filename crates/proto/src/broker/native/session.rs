//! [`Session`]: what the native protocol keeps for one connection, beside the row of its client.

use crate::broker::base::config::ShardConfig;
use crate::broker::clients::{Client, Phase, Redirects, Stall};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{CloseCode, Decoder, Direction, Seq, WindowUnit};
use std::time::Duration;

/// Missed heartbeats after which a connection is closed.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The heartbeat interval while the node holds back the input of a client, in which a PING may wait. Clients wait 3 s for the answer
/// to a PING.
const STALLED_HEARTBEAT: Duration = Duration::from_secs(1);

/// Result of [`crate::Shard::needs`]: what the event loop has to do for a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The session has a close code, or the client has shut down its sending direction.
    pub is_ending: bool,
    /// As [`crate::Shard::wants_to_send`].
    pub wants_to_send: bool,
    /// See [`crate::Shard::stalled`].
    pub is_stalled: bool,
    /// When [`crate::Shard::timeout`] has to be called.
    pub deadline: Option<Time>,
}

/// Its size counts for the memory per connection, see `docs/internals/memory.md`.
#[derive(Debug)]
pub(crate) struct Session {
    pub(super) decoder: Decoder,
    pub(super) unit: WindowUnit,
    /// The last acknowledgement that was sent to the client.
    pub(super) sent_ack: Seq,
    pub(super) is_heartbeat_owed: bool,
    /// The socket has accepted the close frame, at least in part.
    pub(super) is_bye_sent: bool,
    /// The value of [`Client::is_blocked`] once all staged output is sent.
    pub(super) is_blocked_after_send: bool,
    /// When the next heartbeat is due. In [`Phase::Ending`], the deadline for answers.
    pub(super) heartbeat_at: Time,
    /// When the last frame was received, or the connection was accepted.
    pub(super) received_at: Time,
}

impl Session {
    pub(super) fn new(now: Time) -> Self {
        Self {
            decoder: Decoder::new(Direction::ToNode),
            unit: WindowUnit::DEFAULT,
            sent_ack: Seq(0),
            is_heartbeat_owed: false,
            is_bye_sent: false,
            is_blocked_after_send: false,
            heartbeat_at: now,
            received_at: now,
        }
    }

    pub(crate) const fn received_at(&self) -> Time {
        self.received_at
    }

    pub(crate) const fn is_bye_sent(&self) -> bool {
        self.is_bye_sent
    }

    #[inline]
    pub(crate) fn needs(&self, client: &Client, redirects: &Redirects, config: &ShardConfig) -> Needs {
        Needs {
            is_ending: !client.accepts_input(),
            wants_to_send: self.wants_to_send(client, redirects),
            is_stalled: client.stalled().is_some(),
            deadline: self.next_deadline(client, config),
        }
    }

    /// Whether there is output that may be sent now. It may be wrong about deliveries, because it does not look at topic logs.
    #[inline]
    pub(crate) fn wants_to_send(&self, client: &Client, redirects: &Redirects) -> bool {
        let is_owed = client.requests.has_answers() || self.is_ack_owed(client) || self.is_heartbeat_owed;
        match client.phase() {
            Phase::Connecting | Phase::Ending => is_owed,
            Phase::Open => {
                is_owed
                    || redirects.is_owed(client)
                    || (client.cursors.first_pending().is_some() && !client.is_blocked)
            }
            Phase::Closing(_) => !self.is_bye_sent,
        }
    }

    /// Whether it has to send something that is not a delivery.
    #[inline]
    pub(crate) fn has_control_output(&self, client: &Client, redirects: &Redirects) -> bool {
        client.phase() != Phase::Open
            || client.requests.has_answers()
            || self.is_ack_owed(client)
            || self.is_heartbeat_owed
            || redirects.is_owed(client)
    }

    pub(super) fn is_ack_owed(&self, client: &Client) -> bool {
        client.requests.done().0 != self.sent_ack.0
    }

    /// Brings the next heartbeat forward if the input is held back for an unknown time.
    pub(super) fn hasten_heartbeat(&mut self, client: &Client, now: Time) {
        if matches!(client.stalled(), Some(Stall::Requests | Stall::RingFull(_)))
            && client.phase() == Phase::Open
        {
            self.heartbeat_at = self.heartbeat_at.min(now + STALLED_HEARTBEAT);
        }
    }

    #[inline]
    fn next_deadline(&self, client: &Client, config: &ShardConfig) -> Option<Time> {
        match client.phase() {
            Phase::Connecting => Some(self.received_at + client.handshake_timeout(config).0),
            Phase::Open => {
                let silent = self.silent_at(config);
                let heartbeat = if self.is_heartbeat_owed { silent } else { silent.min(self.heartbeat_at) };
                Time::earliest(
                    Time::earliest(client.ack_deadline(config), client.requests.next_deadline()),
                    Time::earliest(client.token_deadline(config), Some(heartbeat)),
                )
            }
            Phase::Ending => Time::earliest(Some(self.heartbeat_at), client.requests.next_deadline()),
            // The event loop has a linger deadline.
            Phase::Closing(_) => None,
        }
    }

    /// The close code if a timeout has expired.
    pub(super) fn overdue(&self, client: &Client, config: &ShardConfig, now: Time) -> Option<CloseCode> {
        match client.phase() {
            Phase::Connecting => {
                let (timeout, code) = client.handshake_timeout(config);
                (now >= self.received_at + timeout).then_some(code)
            }
            Phase::Open if now >= self.silent_at(config) => Some(CloseCode::HeartbeatTimeout),
            Phase::Open if client.ack_deadline(config).is_some_and(|at| now >= at) => {
                Some(CloseCode::AckTimeout)
            }
            Phase::Open | Phase::Ending | Phase::Closing(_) => None,
        }
    }

    fn silent_at(&self, config: &ShardConfig) -> Time {
        let missed_max = if mutations::on(Mutation::HalfOpenNeverClosed) {
            1000
        } else if mutations::on(Mutation::HeartbeatHasty) {
            1
        } else {
            HEARTBEATS_MISSED_MAX
        };
        self.received_at + config.heartbeat_interval * missed_max
    }
}
