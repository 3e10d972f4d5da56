//! Session: protocol state of one client connection.
//!
//! ```text
//!   Hello ──HELLO──► Open ──peer's FIN──► Ending ──all answered──► (closed by the event loop)
//!     └───────┴────────┴──────close code───────► Closing ──BYE sent──► (closed by the event loop)
//! ```
//!
//! [`crate::Shard`] owns all sessions and decides about topics. Output is not queued as bytes: answers are
//! small values, deliveries are cursors into topic logs. Frames are encoded when the socket is writable, or
//! are those of the topic log.

mod in_flight;
mod output;
mod requests;
mod subscriptions;

use in_flight::Credit;
pub(crate) use in_flight::{RUN_BYTES, RUNS_MAX, Runs};
pub(crate) use output::Context;
pub use output::{FrameRange, Output, Staged};
pub(crate) use requests::{Answer, REQUEST_BYTES, Requests, TABLES_BYTES};
pub(crate) use subscriptions::{StartKind, Sub, SubState, Subscriptions};

use crate::broker::client::{ClientAddress, ClientInfo};
use crate::broker::config::ShardConfig;
use crate::broker::latency::Tracing;
use crate::broker::why::Ending;
use crate::ids::ShardId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_token::{Authorization, TokenError};
use multibeam_wire::{CloseCode, Decoder, Direction, Header, ProducerId, Rejection, Seq, WindowUnit, flow};
use std::time::Duration;

/// Why the input of a session is not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stall {
    /// The ring to this thread is full; resumed when it has a free place.
    RingFull(ShardId),
    /// The limit of unanswered requests is reached; resumed by the next answer.
    Requests,
    /// Its input has caused enough work in this turn; resumed by the next turn.
    Turn,
    /// Its HELLO waits for the surge control; resumed by a token of the bucket.
    Admission,
}

/// How far a session has come in the admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    New,
    /// Its connection exceeds the limit of the shard.
    Full,
    Queued,
    Admitted,
    /// Admitted, and counted for its address.
    Counted,
}

/// Bytes in flight to a session with groups. The shard remembers each of these frames, and the next member of a partition
/// waits for them.
const MEMBER_WINDOW_MAX: u32 = 64 * 1024;

/// Longest wait for admission: clients give up after 5 s.
const QUEUED_MAX: Duration = Duration::from_secs(3);

/// Time for the HELLO of a client that will be refused. Few sockets are kept for those.
const FULL_HELLO_MAX: Duration = Duration::from_secs(1);

/// Heartbeat interval while the node holds back the input of a client, in which a PING may wait. Clients wait 3 s for the
/// answer to that.
const STALLED_HEARTBEAT: Duration = Duration::from_secs(1);

/// Phase of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waits for HELLO.
    Hello,
    Open,
    /// The peer has shut down its sending direction; its requests are answered until a deadline.
    Ending,
    /// Closes with a code: sends the queued answers, then BYE.
    Closing(CloseCode),
}

/// State of the node that affects all sessions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeStatus {
    pub(crate) has_lease: bool,
    /// Number of the latest change of the redirect of all clients; 0 if there was none. It wraps around: a client that
    /// accepted no output during 254 changes misses the next one.
    pub(crate) redirect: u8,
}

/// In place of the number of a change: this client was chosen to use another node, and has to be told.
pub(crate) const BALANCED: u8 = u8::MAX;

/// State of one client. Its size determines the memory per connection, see docs/CAPACITY.md.
#[derive(Debug)]
pub(crate) struct Session {
    /// Generation of its slot, see [`crate::ConnectionId`].
    pub(crate) generation: u32,
    /// Is in the shard's queue of sessions that the event loop has to check.
    pub(crate) touched: bool,
    /// The next delivery does not fit the client's window.
    pub(crate) blocked: bool,
    /// Value of `blocked` once all staged output was sent.
    blocked_after_send: bool,
    pub(crate) heartbeat_owed: bool,
    /// The last change of the redirect that was sent to the client; see [`NodeStatus::redirect`].
    redirect_seen: u8,
    /// The kernel has accepted BYE, at least in part.
    pub(crate) bye_sent: bool,
    pub(crate) welcomed: bool,
    pub(crate) compact: bool,
    pub(crate) receipts: bool,
    /// A missing right was logged.
    pub(crate) was_forbidden: bool,
    pub(crate) is_in_group: bool,
    /// What its [`crate::broker::latency::Trace`] waits for, which saves other frames a look at it.
    pub(crate) tracing: Tracing,
    pub(crate) gate: Gate,
    pub(crate) address: ClientAddress,
    pub(crate) unit: WindowUnit,
    pub(crate) stalled: Option<Stall>,
    pub(crate) phase: Phase,
    pub(crate) decoder: Decoder,
    /// Last acknowledgement sent to the peer.
    sent_ack: Seq,
    pub(crate) credit: Credit,
    pub(crate) requests: Requests,
    pub(crate) subscriptions: Subscriptions,
    /// `None` for a client without a token.
    pub(crate) authorization: Option<Box<Authorization>>,
    /// An array, because a `u128` would raise the alignment of the whole session.
    producer: [u8; 16],
    /// When the next heartbeat is due; in [`Phase::Ending`], the deadline for answers.
    pub(crate) heartbeat_at: Time,
    /// When the last frame was received, or the connection accepted.
    last_in: Time,
}

/// Missed heartbeats after which a connection is closed.
pub(crate) const HEARTBEATS_MISSED_MAX: u32 = 3;

impl Session {
    pub(crate) fn new(generation: u32, now: Time) -> Self {
        Self {
            generation,
            touched: false,
            blocked: false,
            blocked_after_send: false,
            heartbeat_owed: false,
            redirect_seen: 0,
            bye_sent: false,
            welcomed: false,
            compact: false,
            receipts: false,
            was_forbidden: false,
            is_in_group: false,
            tracing: Tracing::None,
            gate: Gate::New,
            address: ClientAddress::UNKNOWN,
            unit: WindowUnit::DEFAULT,
            stalled: None,
            phase: Phase::Hello,
            decoder: Decoder::new(Direction::ToNode),
            sent_ack: Seq(0),
            credit: Credit::new(now),
            requests: Requests::default(),
            subscriptions: Subscriptions::default(),
            authorization: None,
            producer: [0; 16],
            heartbeat_at: now,
            last_in: now,
        }
    }

    pub(crate) fn producer(&self) -> ProducerId {
        ProducerId(u128::from_ne_bytes(self.producer))
    }

    pub(crate) fn set_producer(&mut self, producer: ProducerId) {
        self.producer = producer.0.to_ne_bytes();
    }

    pub(crate) fn client(&self) -> ClientInfo {
        let subject = self.authorization.as_ref().map(|authorization| authorization.subject.clone());
        ClientInfo { id: self.producer().into(), subject, address: self.address }
    }

    /// `None` while it is open.
    pub(crate) const fn ending(&self) -> Option<Ending> {
        match self.phase {
            Phase::Hello | Phase::Open => None,
            Phase::Ending => Some(Ending::Closed),
            Phase::Closing(code) => Some(Ending::Code(code as u16)),
        }
    }

    fn hello_deadline(&self, config: &ShardConfig) -> Time {
        self.last_in
            + match self.gate {
                Gate::Full => config.hello_timeout.min(FULL_HELLO_MAX),
                Gate::Queued => QUEUED_MAX,
                Gate::Admitted | Gate::Counted => QUEUED_MAX + config.hello_timeout,
                Gate::New => config.hello_timeout,
            }
    }

    /// Whether frames of the peer are still handled.
    pub(crate) fn accepts_frames(&self) -> bool {
        matches!(self.phase, Phase::Hello | Phase::Open)
    }

    /// Checks the sequence number of a frame and applies its acknowledgement and window.
    pub(crate) fn apply_header(
        &mut self,
        runs: &mut Runs,
        header: &Header,
        now: Time,
    ) -> Result<(), Rejection> {
        flow::in_order(self.requests.last(), header)?;
        let window_max = if self.is_in_group { MEMBER_WINDOW_MAX } else { u32::MAX };
        self.credit.acknowledged(runs, header, self.unit.bytes(header.window).min(window_max), now)?;
        self.blocked = false;
        self.last_in = now;
        Ok(())
    }

    /// Restarts the heartbeat timeout, because the node has not read the input of the peer.
    pub(crate) fn reset_silence(&mut self, now: Time) {
        if self.phase != Phase::Hello {
            self.last_in = now;
        }
    }

    /// Whether the latest acknowledgement was not sent yet.
    pub(crate) fn ack_owed(&self) -> bool {
        self.requests.done() != self.sent_ack
    }

    /// Whether the peer has ended and all its requests were answered.
    pub(crate) fn finished(&self, status: NodeStatus) -> bool {
        matches!(self.phase, Phase::Ending) && self.requests.is_empty() && !self.wants_to_send(status)
    }

    /// Whether there is output that may be sent now. May be wrong about deliveries, because topic logs are
    /// not checked.
    pub(crate) fn wants_to_send(&self, status: NodeStatus) -> bool {
        let owed = self.requests.has_answers() || self.ack_owed() || self.heartbeat_owed;
        match self.phase {
            Phase::Hello | Phase::Ending => owed,
            Phase::Open => {
                owed || self.redirect_owed(status) || (self.subscriptions.has_pending() && !self.blocked)
            }
            Phase::Closing(_) => !self.bye_sent,
        }
    }

    /// Whether the latest change of the redirect has to be sent.
    fn redirect_owed(&self, status: NodeStatus) -> bool {
        self.phase == Phase::Open && self.redirect_seen != status.redirect
    }

    /// Owes the client a request to use another node. Returns false if it is owed another redirect.
    pub(crate) fn ask_to_leave(&mut self, status: NodeStatus) -> bool {
        let is_settled = !self.redirect_owed(status);
        if is_settled {
            self.redirect_seen = BALANCED;
        }
        is_settled
    }

    /// Marks the latest change of the redirect as sent, for a client that connects while there is no
    /// redirect.
    pub(crate) fn mark_redirect_seen(&mut self, status: NodeStatus) {
        self.redirect_seen = status.redirect;
    }

    /// Answers a HEARTBEAT of the peer if the next own one is due soon, so that the client's radio wakes up
    /// only once for both directions.
    pub(crate) fn answer_heartbeat(&mut self, config: &ShardConfig, now: Time) {
        if self.phase == Phase::Open && now + config.heartbeat_interval / 2 >= self.heartbeat_at {
            self.heartbeat_due();
        }
    }

    /// Answers a PING with the next frame. That is a flag and not a queue, so one frame answers any number of them.
    pub(crate) fn answer_ping(&mut self, config: &ShardConfig, now: Time) {
        self.answer_heartbeat(config, now);
        self.heartbeat_owed |= !mutations::on(Mutation::PingUnanswered);
    }

    /// Brings the next heartbeat forward if the input is held back for an unknown time.
    pub(crate) fn hasten_heartbeat(&mut self, now: Time) {
        if matches!(self.stalled, Some(Stall::Requests | Stall::RingFull(_)))
            && self.phase == Phase::Open
            && !mutations::on(Mutation::StallLooksSilent)
        {
            self.heartbeat_at = self.heartbeat_at.min(now + STALLED_HEARTBEAT);
        }
    }

    /// A heartbeat is due, so the session was idle: sends one, and frees the tables of requests.
    pub(crate) fn heartbeat_due(&mut self) {
        self.heartbeat_owed = true;
        self.requests.release_memory(true);
    }

    /// Next time at which the session has to be checked.
    pub(crate) fn next_deadline(&self, config: &ShardConfig) -> Option<Time> {
        match self.phase {
            Phase::Hello => Some(self.hello_deadline(config)),
            Phase::Open => {
                let silent = self.silent_at(config);
                let heartbeat = if self.heartbeat_owed { silent } else { self.heartbeat_at };
                let ack = self.credit.waits_since().map(|since| since + ack_timeout(config));
                let request = self.requests.next_deadline();
                let expiry = self
                    .expiring_authorization()
                    .map(|authorization| config.access.time_of(authorization.expires_ms));
                Time::earliest(
                    Time::earliest(ack, request),
                    Time::earliest(expiry, Some(silent.min(heartbeat))),
                )
            }
            Phase::Ending => Time::earliest(Some(self.heartbeat_at), self.requests.next_deadline()),
            // The event loop has a linger deadline.
            Phase::Closing(_) => None,
        }
    }

    /// The close code if a timeout has expired at `now`.
    pub(crate) fn overdue(&self, now: Time, config: &ShardConfig) -> Option<CloseCode> {
        match self.phase {
            Phase::Hello if now >= self.hello_deadline(config) => Some(match self.gate {
                Gate::Full => CloseCode::ConnectionsMax,
                Gate::Queued => CloseCode::Surge,
                Gate::New | Gate::Admitted | Gate::Counted => CloseCode::HelloTimeout,
            }),
            Phase::Open if now >= self.silent_at(config) => Some(CloseCode::HeartbeatTimeout),
            Phase::Open
                if self.credit.waits_since().is_some_and(|since| now >= since + ack_timeout(config)) =>
            {
                Some(CloseCode::AckTimeout)
            }
            Phase::Hello | Phase::Open | Phase::Ending | Phase::Closing(_) => None,
        }
    }

    /// # Errors
    /// The session is open, and its token has expired.
    pub(crate) fn check_expiry(&self, config: &ShardConfig, now: Time) -> Result<(), TokenError> {
        self.expiring_authorization()
            .map_or(Ok(()), |authorization| authorization.check_expiry(config.access.wall_ms(now)))
    }

    fn expiring_authorization(&self) -> Option<&Authorization> {
        self.authorization
            .as_deref()
            .filter(|_| self.phase == Phase::Open && !mutations::on(Mutation::ExpiryIgnored))
    }

    fn silent_at(&self, config: &ShardConfig) -> Time {
        let missed_max = if mutations::on(Mutation::HalfOpenNeverClosed) {
            1000
        } else if mutations::on(Mutation::HeartbeatHasty) {
            1
        } else {
            HEARTBEATS_MISSED_MAX
        };
        self.last_in + config.heartbeat_interval * missed_max
    }
}

fn ack_timeout(config: &ShardConfig) -> Duration {
    config.ack_timeout * if mutations::on(Mutation::AckTimeoutNever) { 1000 } else { 1 }
}
