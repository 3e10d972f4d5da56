//! [`Connection`]: what MQTT keeps for one connection, beside the row of its client.

use super::ownership::Ownership;
use super::replies::Replies;
use super::session::{Place, Session, number_of};
use super::shared::HOLD_BYTES;
use super::store::Request;
use crate::driver::protocol::{ConnectionState, Redirects, UNREAD_GRACE};
use multibeam_broker::clients::ClientView;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::groups::Restart;
use multibeam_broker::interface::{Ordered, PublishOrder, Retry};
use multibeam_broker::numbers::RequestNumber;
use multibeam_model::Time;
use multibeam_model::class::ClassSet;
use multibeam_model::ids::SubIndex;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::mqtt::{Connect, Property, Qos, Version};
use multibeam_wire::{CloseCode, Position, ProducerId};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time for a CONNECT or SUBSCRIBE. It includes the failover of a partition, and the takeover of a session.
const SETUP_MAX: Duration = Duration::from_secs(8);

/// Packets in flight to any client, however many it allows. They are all listed in the owned value of its
/// session.
const IN_FLIGHT_MAX: u32 = 256;

/// The low bits of a sequence number count the publishes of a connection, and the others count the
/// connections of its session.
const PUBLISH_BITS: u32 = 40;

/// The part of a client id that is kept for the log.
pub(super) const NAME_BYTES_MAX: usize = 64;

/// Its size determines the memory per idle connection, so state that only some connections need is boxed.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(super) terms: Terms,
    /// The client id for the log, cut to [`NAME_BYTES_MAX`].
    pub(super) name: SmolStr,
    pub(super) producer: Producer,
    pub(super) session: Session,
    pub(super) ownership: Ownership,
    pub(super) replies: Replies,
    pub(super) setup: Option<Box<Setup>>,
    pub(super) extras: Option<Box<Extras>>,
    /// The CONNACK that accepts the connection is queued or sent.
    pub(super) is_acknowledged: bool,
    /// The number of its holds on groups, see [`super::shared`].
    pub(super) holds: u8,
    /// The last packet is written.
    pub(super) is_ended: bool,
    /// Set while the pending cursors up to this one wait for an acknowledgement, a save or another cursor. A
    /// newly pending cursor may unblock them, or may have a message at QoS 0.
    pub(super) blocked_to: Option<SubIndex>,
    /// The reason for the close, if its close code does not determine it.
    pub(super) close_reason: Option<u8>,
    /// What the input waits for while it is paused.
    pub(super) wait: Wait,
    /// When the last packet was received, or the connection was accepted.
    pub(super) received_at: Time,
    /// The bytes that its user is charged for it.
    charged: u32,
}

/// The state that most connections never have.
#[derive(Debug, Default)]
pub(super) struct Extras {
    /// The native topics of the aliases from 1 on.
    pub(super) aliases: Vec<SmolStr>,
    /// When to check whether subscriptions can get their retained messages again.
    pub(super) replay_at: Option<Time>,
    /// When it gets the counters under `$SYS/broker` next.
    pub(super) counters_at: Option<Time>,
    /// The publishes at QoS 1 and 2 that have no result yet.
    pub(super) order: Option<PublishOrder>,
    /// The ends of the uncertain ranges that it was told of. A repeated SUBSCRIBE may resume within one.
    pub(super) ranges: BTreeMap<Place, Position>,
}

/// What the client has stated in its CONNECT.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) version: Version,
    pub(super) is_bridge: bool,
    pub(super) keep_alive_s: u16,
    /// Its limits for deliveries: packets in flight, and bytes of one packet.
    pub(super) in_flight_max: u16,
    pub(super) packet_bytes_max: u32,
}

/// The memory of a connection, as its user was charged for it so far and has to be charged now.
pub(super) struct ChargeChange {
    pub(super) released: usize,
    pub(super) charged: usize,
}

/// The producer of the publishes of one connection. MQTT clients have no sequence numbers, so the node counts
/// their publishes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Producer {
    /// A random number that no client knows.
    pub(super) nonce: u64,
    /// The sequence number of the last publish.
    pub(super) last_number: u64,
}

/// What a packet waits for before it is handled further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// All earlier requests are answered.
    Requests,
    /// The same, and the new subscriptions have started in all their partitions.
    Starts,
    /// The setup has got the event that it expects.
    SessionEvent,
    /// There is space for another reply.
    Replies,
    /// The `epoch` of `Received`, which numbers the messages at QoS 2, is saved.
    Epoch,
}

/// The progress of a CONNECT or SUBSCRIBE. Nothing is delivered meanwhile.
#[derive(Debug)]
pub(super) struct Setup {
    deadline: Time,
    pub(super) step: SetupStep,
    /// How many results of claims, holds and restarts the present step still waits for.
    pub(super) expected_events: usize,
    /// For CONNECT: whether the session existed.
    pub(super) is_session_present: bool,
    /// For CONNECT: the request for a transient session, in case it turns out to have an owned value.
    pub(super) request: Option<Request>,
    /// For SUBSCRIBE and UNSUBSCRIBE: the result of each filter that was handled.
    pub(super) results: Vec<FilterResult>,
    /// For SUBSCRIBE: where the groups of the new shared subscriptions begin.
    pub(super) restarts: Vec<Restart>,
}

/// What a SUBACK or UNSUBACK will say about one filter.
#[derive(Clone, Copy, Debug)]
pub(super) struct FilterResult {
    /// The granted QoS, or a reason code.
    pub(super) reason: u8,
    /// The number of its subscription, so that a later refusal of that can replace the reason.
    pub(super) subscription: Option<u32>,
}

/// How far a setup has come. Its packet is handled again after each wait, and must not repeat a step. The
/// steps for groups are explained in [`super::shared`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetupStep {
    /// The subscriptions from this number on are not restored yet.
    Restoring(u32),
    /// The filters of the packet are being added or removed.
    Adding,
    /// The groups that no session holds are being moved to the start of their new member.
    RestartingGroups,
    /// The holds on the groups are being stored.
    HoldingGroups,
    /// The lanes that were deleted before the holds were stored are being created.
    CompletingGroups,
    /// The shared subscriptions are joining their groups.
    JoiningGroups,
}

impl Extras {
    const fn is_empty(&self) -> bool {
        self.aliases.is_empty()
            && self.replay_at.is_none()
            && self.counters_at.is_none()
            && self.order.is_none()
    }

    fn bytes(&self) -> usize {
        let aliases = self.aliases.len() * (size_of::<SmolStr>() + TOPIC_BYTES_MAX);
        size_of::<Self>() + aliases + self.order.as_ref().map_or(0, PublishOrder::bytes)
    }
}

impl Setup {
    pub(super) fn new(step: SetupStep, now: Time) -> Box<Self> {
        let deadline = now + SETUP_MAX;
        Box::new(Self {
            deadline,
            step,
            expected_events: 0,
            is_session_present: false,
            request: None,
            results: Vec::new(),
            restarts: Vec::new(),
        })
    }

    /// The reason codes for the SUBACK or UNSUBACK.
    pub(super) fn reasons(&self) -> Vec<u8> {
        self.results.iter().map(|result| result.reason).collect()
    }
}

impl Terms {
    /// One and a half times the keep alive.
    pub(super) fn silence_max(&self) -> Duration {
        Duration::from_millis(1500 * u64::from(self.keep_alive_s))
    }

    /// The terms until the CONNECT is decoded.
    const fn new(version: Version) -> Self {
        Self { version, is_bridge: false, keep_alive_s: 0, in_flight_max: 0, packet_bytes_max: u32::MAX }
    }

    pub(super) fn of(connect: &Connect<'_>, config: &ShardConfig) -> Self {
        let terms = Self {
            keep_alive_s: connect.keep_alive_s,
            is_bridge: connect.is_bridge,
            ..Self::new(connect.version)
        };
        // A limit that the client does not state does not apply.
        let number = |property| connect.properties.number(property).unwrap_or(u32::MAX);
        match connect.version {
            Version::V3 => {
                Self { in_flight_max: config.mqtt3_in_flight_max.min(IN_FLIGHT_MAX) as u16, ..terms }
            }
            Version::V5 => Self {
                in_flight_max: number(Property::ReceiveMaximum).min(IN_FLIGHT_MAX) as u16,
                packet_bytes_max: number(Property::MaximumPacketSize),
                ..terms
            },
        }
    }
}

impl Producer {
    /// The producer of a session with an owned value that was resumed this many times. Its sequence numbers
    /// are higher than those of all earlier connections, so a publish of those that is still under way is not
    /// stored after a message of this one.
    pub(super) const fn of_session(first_claim: u64, resumes: u64) -> Self {
        // The session gets another producer when the count of its connections overflows.
        let overflows = resumes >> (u64::BITS - PUBLISH_BITS);
        Self { nonce: first_claim ^ overflows, last_number: resumes << PUBLISH_BITS }
    }

    /// It differs from the producer of the client only in its low bits, so that it belongs to the same user.
    pub(super) const fn id(self, client: ClientView<'_>) -> ProducerId {
        ProducerId(client.producer().0 ^ self.nonce as u128)
    }
}

impl Connection {
    pub(super) fn new(version: Version, nonce: u64, accepted_at: Time) -> Self {
        Self {
            terms: Terms::new(version),
            name: SmolStr::default(),
            producer: Producer { nonce, last_number: 0 },
            session: Session::default(),
            ownership: Ownership::default(),
            replies: Replies::default(),
            setup: None,
            extras: None,
            is_acknowledged: false,
            holds: 0,
            is_ended: false,
            blocked_to: None,
            close_reason: None,
            wait: Wait::Requests,
            received_at: accepted_at,
            charged: 0,
        }
    }

    /// The CONNECT, SUBSCRIBE or UNSUBSCRIBE in progress. Panics if there is none.
    #[track_caller]
    pub(super) fn setup(&mut self) -> &mut Setup {
        self.setup.as_mut().expect("a CONNECT or SUBSCRIBE is in progress")
    }

    /// Asks for a check whether subscriptions can get their retained messages again.
    pub(super) fn replay_by(&mut self, at: Time) {
        let extras = self.extras.get_or_insert_default();
        extras.replay_at = Time::earliest(extras.replay_at, Some(at));
    }

    pub(super) fn send_counters_at(&mut self, at: Time) {
        self.extras.get_or_insert_default().counters_at = Some(at);
    }

    /// When the client has been silent for one and a half times its keep alive.
    fn silent_at(&self) -> Time {
        self.received_at + self.terms.silence_max()
    }

    /// Gives a client whose socket may have unread input [another moment](UNREAD_GRACE).
    pub(super) fn postpone_silence(&mut self, now: Time) {
        // This moves `silent_at` to the end of that moment, unless it is later already.
        self.received_at = self.received_at + (now + UNREAD_GRACE).since(self.silent_at());
    }

    /// The times at which an open connection is closed unless something happens, each with its close code.
    pub(super) fn deadlines(&self, client: ClientView<'_>) -> [Option<(Time, CloseCode)>; 3] {
        let silence = (self.terms.keep_alive_s > 0).then(|| self.silent_at());
        let setup = self.setup.as_ref().map(|setup| setup.deadline);
        // MQTT sets no time for an acknowledgement. Only a member of a group has one, because the other
        // members wait for it.
        let acknowledgement = client.ack_deadline().filter(|_| client.is_in_group());
        [
            silence.map(|at| (at, CloseCode::HeartbeatTimeout)),
            setup.map(|at| (at, CloseCode::RequestFailed)),
            acknowledgement.map(|at| (at, CloseCode::AckTimeout)),
        ]
    }

    /// Whether the condition of `wait` holds.
    pub(super) fn is_over(&self, wait: Wait, client: ClientView<'_>) -> bool {
        let is_new = |number| {
            self.session.index_of(number).is_some_and(|at| self.session.subscriptions[at].is_starting)
        };
        match wait {
            Wait::Requests => client.are_requests_done(),
            Wait::Starts => {
                client.are_requests_done()
                    && !client.waiting_subscriptions().any(|source| is_new(number_of(source)))
            }
            Wait::SessionEvent => self.setup.as_ref().is_none_or(|setup| setup.expected_events == 0),
            Wait::Replies => !self.replies.is_full(),
            Wait::Epoch => {
                let received = self.session.received.as_ref();
                received.is_none_or(|received| received.epoch_version <= self.ownership.saved())
            }
        }
    }

    /// The order that a publish has to keep. A message at QoS 0 only follows others, so it needs none while
    /// there are no others.
    ///
    /// The broker uses the result to store the messages of a connection in the order of their packets. Its
    /// `retry` says whether the client will repeat this message if it fails.
    pub(super) fn ordered(&mut self, qos: Qos, classes: &Arc<ClassSet>) -> Option<Ordered<'_>> {
        if mutations::on(Mutation::MqttPublishOvertakes) {
            return None;
        }
        if qos == Qos::AtMostOnce {
            let order = self.extras.as_mut()?.order.as_mut()?;
            return Some(Ordered { order, retry: Retry::Never });
        }
        // MQTT 3 can't refuse a publish, so its client repeats the message after any failure.
        let retry = match self.terms.version {
            Version::V3 => Retry::Always,
            Version::V5 => Retry::UnlessFull,
        };
        let order =
            self.extras.get_or_insert_default().order.get_or_insert_with(|| PublishOrder::new(classes));
        Some(Ordered { order, retry })
    }

    /// Frees the memory that only an active client needs.
    pub(super) fn release_memory(&mut self) {
        self.session.in_flight.release_memory();
        if let Some(extras) = &mut self.extras {
            extras.order.take_if(|order| order.is_empty());
        }
        self.extras.take_if(|extras| extras.is_empty());
    }

    /// The saves up to this version are stored.
    pub(super) fn handle_saved(&mut self, version: u32) {
        // Deliveries may have waited for this save.
        self.blocked_to = None;
        if self.ownership.handle_saved(version) {
            self.session.in_flight.handle_ids_saved();
        }
    }

    /// Lets acknowledgements and later messages go ahead once their publishes are done. The session counts a
    /// message at QoS 2 only after all earlier ones.
    pub(super) fn finish_publishes(&mut self, is_done: impl Fn(RequestNumber) -> bool) {
        if let Some(order) = self.extras.as_mut().and_then(|extras| extras.order.as_mut()) {
            order.remove_done(&is_done);
        }
        // The PUBREC waits for a save, because the client may send PUBREL to a successor, which has to know
        // the packet id.
        let receive = |ack, fingerprint| {
            self.session.received.get_or_insert_default().add(ack, fingerprint);
            self.ownership.require_save()
        };
        self.replies.finish_publishes(|request| !is_done(request), receive);
    }

    /// Measures the memory of the connection. The caller has to pass the change to the broker.
    pub(super) fn update_charge(&mut self) -> ChargeChange {
        let extras = self.extras.as_deref().map_or(0, Extras::bytes);
        // A string on the heap begins with two reference counts.
        let name = if self.name.is_heap_allocated() { 2 * size_of::<usize>() + self.name.len() } else { 0 };
        let bytes = size_of::<Self>()
            + name
            + self.ownership.bytes()
            + self.replies.bytes()
            + extras
            + self.setup.as_ref().map_or(0, |setup| setup.restarts.iter().map(Restart::bytes).sum())
            + usize::from(self.holds) * HOLD_BYTES
            + self.session.bytes();
        let released = std::mem::replace(&mut self.charged, bytes as u32) as usize;
        ChargeChange { released, charged: bytes }
    }
}

impl ConnectionState for Connection {
    /// Its client can't be told when to return, so the closes are spread over time.
    const REDIRECTS: Redirects = Redirects::Close { waits_on_isolated_node: true };

    fn phase_began_at(&self) -> Time {
        self.received_at
    }

    fn begin_phase(&mut self, now: Time) {
        self.received_at = now;
    }

    /// The first of its [deadlines](Connection::deadlines), or the time for a save, the counters or a replay
    /// of retained messages.
    fn deadline(&self, client: ClientView<'_>) -> Option<Time> {
        let [silence, setup, acknowledgement] =
            self.deadlines(client).map(|deadline| deadline.map(|(at, _)| at));
        let times = [
            silence,
            setup,
            acknowledgement,
            self.ownership.save_due_at(),
            self.extras.as_ref().and_then(|extras| extras.counters_at),
            // The end of a setup is followed by a check anyway.
            self.extras.as_ref().and_then(|extras| extras.replay_at).filter(|_| self.setup.is_none()),
        ];
        // This runs several times for each message, and `flatten` with `min` compiles to much more code.
        times.into_iter().fold(None, Time::earliest)
    }

    fn restart_silence(&mut self, now: Time) {
        self.received_at = now;
    }

    /// Whether a reply or a PUBREL can be written. The PUBREL of a resumed session must not overtake the
    /// CONNACK.
    fn has_control_output(&self, _client: ClientView<'_>) -> bool {
        let saved = self.ownership.saved();
        self.replies.has_ready(saved) || (self.is_acknowledged && self.session.in_flight.has_release(saved))
    }

    /// No message may overtake the CONNACK or SUBACK of its subscription, and the cursors that are blocked
    /// would only be refused again.
    fn may_deliver(&self, client: ClientView<'_>) -> bool {
        self.is_acknowledged
            && client.last_pending() != self.blocked_to
            && self.setup.is_none()
            && !self.replies.has_barrier()
    }

    fn is_ended(&self) -> bool {
        self.is_ended
    }
}
