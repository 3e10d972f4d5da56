//! [`Client`]: what a shard knows about one connection, whatever protocol it speaks.
//!
//! ```text
//!   Connecting ──admitted──► Open ──end of its input──► Ending ──all answered──► (socket closed)
//!        └────────────────────┴────────close code──────────┴──► Closing ──told──► (socket closed)
//! ```

use super::cursors::Cursors;
use super::requests::Requests;
use super::window::Window;
use crate::config::ShardConfig;
use crate::trace::history::Acknowledges;
use crate::trace::latency::Tracing;
use crate::trace::why::Ending;
use multibeam_model::class::Storage;
use multibeam_model::identity::{
    ClientAddress, ClientId, ClientInfo, UserId, bound_producer, producer_of_key,
};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ShardId, Time};
use multibeam_token::{Authorization, TokenError};
use multibeam_wire::{CloseCode, ProducerId};
use smol_str::SmolStr;
use std::time::Duration;

/// Longest wait for admission. The SDKs give up after 5 s.
const QUEUED_MAX: Duration = Duration::from_secs(3);

/// Time for the handshake of a client that will be refused. Few sockets are kept for those.
const FULL_HANDSHAKE_MAX: Duration = Duration::from_secs(1);

/// So many requests may be queued before an acknowledgement. Without a limit, a client could avoid its
/// time-out by publishing.
const REQUESTS_BEFORE_ACK_MAX: u32 = 1024;

/// Why the input of a client is not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stall {
    /// The ring to this thread is full. The client is resumed when it has a free slot.
    RingFull(ShardId),
    /// The limit of unanswered requests is reached. The client is resumed by the next answer.
    Requests,
    /// Its user's window for classes with this storage is full. The client is resumed by the result of one of
    /// the user's publishes.
    UserWindow(Storage),
    /// Its input has used its share of this turn. The client is resumed in the next turn.
    Turn,
    /// Its handshake waits for the surge control. The client is resumed by a token of the bucket.
    Admission,
    /// Its handshake waits for the back end, which checks its credentials. The client is resumed by the
    /// answer.
    Login,
    /// Its protocol has to finish earlier requests first, and resumes the client itself.
    Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is not complete.
    Connecting,
    Open,
    /// The client has shut down its sending direction. Its requests are answered until a deadline.
    Ending,
    /// The client gets its queued answers, and then this code.
    Closing(CloseCode),
}

/// What the protocol of a client can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abilities {
    Full,
    /// It acknowledges only the messages whose QoS asks for that.
    AcknowledgesByQos,
    /// It has no acknowledgements, so a delivery leaves the window as soon as it is sent.
    NoAcknowledgements,
    /// It has no acknowledgements, and can't end a single subscription either.
    FixedStream,
}

impl Abilities {
    pub(crate) const fn acknowledges(self) -> Acknowledges {
        match self {
            Self::Full => Acknowledges::All,
            Self::AcknowledgesByQos => Acknowledges::ByQos,
            Self::NoAcknowledgements | Self::FixedStream => Acknowledges::None,
        }
    }
}

/// How far a client has come in the admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    New,
    /// Its connection exceeds the limit of the shard.
    Full,
    /// It waits for the surge control.
    Queued,
    /// It has passed the surge control, and does not have to pass it again when its handshake is repeated.
    Admitted,
    /// It acts for the node itself, and has skipped the admission.
    Trusted,
}

/// What a client is told besides its close code.
#[derive(Debug)]
pub enum CloseDetail {
    Text(String),
    /// It was not admitted, and should try again after this time, or at once at one of these nodes.
    Retry {
        after_ms: u32,
        addresses: Vec<SmolStr>,
    },
}

/// Its size determines the memory per connection, see `docs/internals/architecture.md`.
#[derive(Debug)]
pub struct Client {
    pub(crate) requests: Requests,
    pub(crate) window: Window,
    pub cursors: Cursors,
    /// The next delivery does not fit into its window. The next acknowledgement clears this.
    pub(crate) is_blocked: bool,
    pub(crate) is_in_group: bool,
    /// It was asked to move for the sake of balance, so its quiet cursors follow the progress of their logs.
    pub(crate) is_leaving: bool,
    /// It knows the feature `ranges`, or its protocol needs no such agreement.
    pub(crate) knows_ranges: bool,
    pub(crate) abilities: Abilities,
    /// What its latency sample waits for. This saves other deliveries a look at the samples.
    pub(crate) tracing: Tracing,
    /// Generation of its slot, see [`multibeam_model::ConnectionId`].
    pub(super) generation: u32,
    pub(super) phase: Phase,
    /// The code with which it will be closed soon, see [`super::dismissals`].
    pub(super) dismissal: Option<CloseCode>,
    pub(super) gate: Gate,
    pub(super) stalled: Option<Stall>,
    /// It is in the queue of clients that the event loop has to check.
    pub(super) is_touched: bool,
    /// It has been in [`Phase::Open`].
    pub(super) was_connected: bool,
    /// A missing right was logged.
    pub(super) was_forbidden: bool,
    /// The last change of the redirect that it was told, see [`super::Redirects`].
    pub(super) redirect_seen: u8,
    pub(super) address: ClientAddress,
    /// `None` for a client without a token.
    pub(super) authorization: Option<Box<Authorization>>,
    /// An array, because a `u128` would raise the alignment of the whole row.
    producer: [u8; 16],
}

impl Client {
    pub(super) fn new(generation: u32, now: Time) -> Self {
        Self {
            requests: Requests::default(),
            window: Window::new(now),
            cursors: Cursors::default(),
            is_blocked: false,
            is_in_group: false,
            is_leaving: false,
            knows_ranges: false,
            abilities: Abilities::Full,
            tracing: Tracing::None,
            generation,
            phase: Phase::Connecting,
            dismissal: None,
            gate: Gate::New,
            stalled: None,
            is_touched: false,
            was_connected: false,
            was_forbidden: false,
            redirect_seen: 0,
            address: ClientAddress::UNKNOWN,
            authorization: None,
            producer: [0; 16],
        }
    }

    pub const fn phase(&self) -> Phase {
        self.phase
    }

    pub(crate) const fn dismissal(&self) -> Option<CloseCode> {
        self.dismissal
    }

    pub const fn stalled(&self) -> Option<Stall> {
        self.stalled
    }

    pub const fn was_connected(&self) -> bool {
        self.was_connected
    }

    /// Whether it acts for the node itself, so that no right and no rate limits its publishes.
    pub(crate) const fn is_trusted(&self) -> bool {
        matches!(self.gate, Gate::Trusted)
    }

    pub const fn address(&self) -> ClientAddress {
        self.address
    }

    pub(crate) fn authorization(&self) -> Option<&Authorization> {
        self.authorization.as_deref()
    }

    #[inline]
    pub(crate) fn user_id(&self) -> UserId {
        UserId::new(self.authorization().map_or(self.address.bits(), Authorization::subject_id))
    }

    pub(crate) const fn producer(&self) -> ProducerId {
        ProducerId(u128::from_ne_bytes(self.producer))
    }

    pub(crate) const fn set_producer(&mut self, producer: ProducerId) {
        self.producer = producer.0.to_ne_bytes();
    }

    /// Makes the next publishes those of another producer of the same user.
    pub(crate) fn use_producer(&mut self, presented: ProducerId) {
        self.set_producer(bound_producer(self.subject(), presented));
    }

    /// Makes the next publishes those of the user's producer for an idempotency key.
    pub(crate) fn use_key(&mut self, key: &[u8]) {
        self.set_producer(self.producer_of_key(key));
    }

    pub(crate) fn producer_of_key(&self, key: &[u8]) -> ProducerId {
        producer_of_key(self.subject(), self.address, key)
    }

    pub(crate) fn subject(&self) -> Option<&str> {
        self.authorization().map(|authorization| authorization.subject.as_str())
    }

    pub(crate) fn public_id(&self) -> ClientId {
        self.producer().into()
    }

    pub(crate) fn info(&self) -> ClientInfo {
        let subject = self.authorization().map(|authorization| authorization.subject.clone());
        ClientInfo { id: self.public_id(), subject, address: self.address }
    }

    /// Whether its input is still handled.
    pub(crate) const fn accepts_input(&self) -> bool {
        matches!(self.phase, Phase::Connecting | Phase::Open)
    }

    /// The client will send nothing more.
    pub(crate) const fn end_input(&mut self) {
        self.phase = Phase::Ending;
        self.stalled = None;
    }

    pub const fn close_code(&self) -> Option<CloseCode> {
        if let Phase::Closing(code) = self.phase { Some(code) } else { None }
    }

    /// `None` while it is open.
    pub(crate) const fn ending(&self) -> Option<Ending> {
        match self.phase {
            Phase::Connecting | Phase::Open => None,
            Phase::Ending => Some(Ending::Closed),
            Phase::Closing(code) => Some(Ending::Code(code as u16)),
        }
    }

    /// How long after the connection was accepted the handshake has to be complete, and the close code if it
    /// is not.
    pub(crate) fn handshake_timeout(&self, config: &ShardConfig) -> (Duration, CloseCode) {
        match self.gate {
            Gate::New => (config.hello_timeout, CloseCode::HelloTimeout),
            Gate::Full => (config.hello_timeout.min(FULL_HANDSHAKE_MAX), CloseCode::ConnectionsMax),
            Gate::Queued => (QUEUED_MAX, CloseCode::Surge),
            Gate::Admitted | Gate::Trusted => (QUEUED_MAX + config.hello_timeout, CloseCode::HelloTimeout),
        }
    }

    /// When the client is closed unless it acknowledges a delivery.
    #[inline]
    pub(crate) fn ack_deadline(&self, config: &ShardConfig) -> Option<Time> {
        self.window.waits_since().map(|since| since + config.ack_timeout)
    }

    /// Called while a request of the client holds up its input. Returns whether an awaited acknowledgement
    /// may be part of that input. The first call after each acknowledgement begins to count the requests that
    /// come without a further one.
    pub(crate) fn may_have_unread_ack(&mut self) -> bool {
        self.window.waits_since().is_some()
            && self.requests.count_without_ack(self.window.acked()) <= REQUESTS_BEFORE_ACK_MAX
    }

    /// When its token expires, unless it is dismissed already.
    #[inline]
    pub(crate) fn token_deadline(&self, config: &ShardConfig) -> Option<Time> {
        let authorization = self.expiring_authorization().filter(|_| self.dismissal.is_none());
        authorization.map(|authorization| config.access.time_of(authorization.expires_ms))
    }

    /// Fails if the client is open and its token has expired.
    #[inline]
    pub(crate) fn check_expiry(&self, config: &ShardConfig, now: Time) -> Result<(), TokenError> {
        self.expiring_authorization()
            .map_or(Ok(()), |authorization| authorization.check_expiry(config.access.wall_ms(now)))
    }

    /// The token whose expiry has to be watched. That of a client which is not open no longer matters.
    fn expiring_authorization(&self) -> Option<&Authorization> {
        self.authorization().filter(|_| self.phase == Phase::Open && !mutations::on(Mutation::ExpiryIgnored))
    }
}
