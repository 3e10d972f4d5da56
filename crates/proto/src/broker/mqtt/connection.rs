//! [`Connection`]: what MQTT keeps for one connection, beside the row of its client.

use super::session::{Session, number_of};
use crate::broker::base::config::ShardConfig;
use crate::broker::base::numbers::RequestNumber;
use crate::broker::clients::requests::Requests;
use crate::broker::clients::{Client, Phase};
use crate::broker::native::Needs;
use crate::broker::services::sessions::{SESSION_BYTES, SessionId};
use crate::time::Time;
use multibeam_wire::CloseCode;
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::mqtt::{Ack, Version};
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::time::Duration;

/// Time for a CONNECT or SUBSCRIBE. It includes the failover of a partition, and the takeover of a session.
const SETUP_MAX: Duration = Duration::from_secs(8);

/// Cursors that have moved are saved after this time. If the node fails, the messages since the last save are delivered again.
const SAVE_DELAY: Duration = Duration::from_secs(5);

/// The input waits while this many replies are not sent.
const REPLIES_MAX: usize = 512;

/// Packets in flight to a client of MQTT 3, which can't state its own limit.
const DEFAULT_IN_FLIGHT: u16 = 32;

#[derive(Debug)]
pub(crate) struct Connection {
    pub(super) version: Version,
    pub(super) keep_alive_s: u16,
    /// The limits of the client for deliveries: packets in flight, and bytes of one packet.
    pub(super) in_flight_max: u16,
    pub(super) packet_bytes_max: u32,
    /// For how many seconds the session outlives the connection.
    pub(super) expiry_s: u32,
    /// The size of the will, and whether it is published when the connection ends.
    pub(super) will_bytes: u16,
    pub(super) has_will: bool,
    /// The CONNACK that accepts the connection is queued or sent.
    pub(super) is_acknowledged: bool,
    /// The session differs from its record although the connection was never accepted.
    pub(super) is_changed: bool,
    /// The last packet is written.
    pub(super) is_ended: bool,
    /// Deliveries wait for an acknowledgement or a save.
    pub(super) is_blocked: bool,
    /// The reason for the close, if its close code does not determine it.
    pub(super) close_reason: Option<u8>,
    /// What the input waits for while it is paused.
    pub(super) wait: Wait,
    /// A hash of subject and client id, for the option No Local.
    pub(super) origin: u64,
    /// The id of the claim that created the session.
    pub(super) first_claim: u64,
    /// The last sequence number of its producer.
    pub(super) last_number: u64,
    /// When the last packet was received, or the connection was accepted.
    pub(super) received_at: Time,
    /// When it is closed because the node drains or is cut off.
    pub(super) leaves_at: Option<Time>,
    /// When to check whether subscriptions can get their retained messages again.
    pub(super) replay_at: Option<Time>,
    pub(super) setup: Option<Box<Setup>>,
    pub(super) replies: Replies,
    /// The native topics of the aliases from 1 on.
    pub(super) aliases: Vec<SmolStr>,
    pub(super) session: Session,
    pub(super) saves: Saves,
    charged: u32,
}

/// What a packet waits for before it is handled further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// All earlier requests are answered.
    Requests,
    /// The same, and the new subscriptions have started in all their partitions.
    Starts,
    /// The setup has got the news that it expects.
    News,
    /// There is space for another reply.
    Replies,
}

/// The progress of a CONNECT or SUBSCRIBE. Nothing is delivered meanwhile.
#[derive(Debug)]
pub(super) struct Setup {
    deadline: Time,
    pub(super) step: SetupStep,
    pub(super) expected_news: usize,
    /// For CONNECT: whether the session existed, and the client id if the node has chosen it.
    pub(super) is_session_present: bool,
    pub(super) assigned_id: Option<String>,
    /// For SUBSCRIBE: the reason for each filter that was handled, with the number of its subscription.
    pub(super) reasons: Vec<(u8, Option<u32>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetupStep {
    /// The subscriptions from this number on are not restored yet.
    Restoring(u32),
    Adding,
    BeginningGroups,
    JoiningGroups,
}

/// The packets that answer those of the client, in their order.
#[derive(Debug, Default)]
pub(super) struct Replies {
    queue: VecDeque<Reply>,
    /// How many of them answer a PUBLISH at QoS 2 that has no result yet.
    pub(super) receiving: u16,
    /// How many of them are a CONNACK or SUBACK, which no delivery may overtake.
    barriers: u16,
    /// Bytes of the encoded ones.
    encoded_bytes: u32,
}

#[derive(Debug)]
pub(super) struct Reply {
    /// The publish whose result it waits for.
    pub(super) request: Option<RequestNumber>,
    /// The save that it waits for.
    pub(super) version: u32,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    Ack(Ack),
    /// The PUBREC for a new message. The session notes its packet id and its fingerprint when the publish has its result.
    Receiving(Ack, u32),
    PingResp,
    Encoded {
        packet: Box<[u8]>,
        is_barrier: bool,
    },
}

/// Decides when the state of a session is saved. Each save has a version, and version 0 is always saved.
#[derive(Debug, Default)]
pub(super) struct Saves {
    claim: Option<SessionId>,
    /// Without this, nothing is saved, and nothing waits for a save.
    is_persistent: bool,
    is_required: bool,
    begun: u32,
    saved: u32,
    due_at: Option<Time>,
    /// The save that deliveries wait for, because too many packet ids were used since the last one.
    for_ids: Option<u32>,
}

impl Setup {
    pub(super) fn new(step: SetupStep, now: Time) -> Box<Self> {
        let deadline = now + SETUP_MAX;
        Box::new(Self {
            deadline,
            step,
            expected_news: 0,
            is_session_present: false,
            assigned_id: None,
            reasons: Vec::new(),
        })
    }
}

impl Saves {
    pub(super) fn new(claim: SessionId, is_persistent: bool) -> Self {
        Self { claim: Some(claim), is_persistent, ..Self::default() }
    }

    pub(super) const fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    /// The version up to which all saves are done.
    pub(super) const fn saved(&self) -> u32 {
        self.saved
    }

    /// Asks for a save of the present state at once, and returns its version.
    pub(super) const fn require(&mut self) -> u32 {
        self.is_required = self.is_persistent;
        if self.is_persistent { self.begun + 1 } else { 0 }
    }

    /// The version that has all changes for which a save was required.
    pub(super) const fn required(&self) -> u32 {
        self.begun + self.is_required as u32
    }

    /// Asks for the save that allows further packet ids.
    pub(super) fn require_for_ids(&mut self) {
        if self.for_ids.is_none() {
            self.for_ids = Some(self.require());
        }
    }

    /// The state has changed in a way that nothing waits for.
    pub(super) fn note_change(&mut self, now: Time) {
        if self.is_persistent {
            self.due_at.get_or_insert(now + SAVE_DELAY);
        }
    }

    /// The version of the save that has to begin now, and whether it is urgent.
    pub(super) fn poll(&mut self, now: Time) -> Option<(SessionId, u32, bool)> {
        let claim = self.claim.filter(|_| self.is_required || self.due_at.is_some_and(|at| at <= now))?;
        (self.begun, self.due_at) = (self.begun + 1, None);
        Some((claim, self.begun, std::mem::take(&mut self.is_required)))
    }

    /// Ends all saves. Returns the claim the first time.
    pub(super) const fn end(&mut self) -> Option<SessionId> {
        self.due_at = None;
        self.claim.take()
    }
}

impl Replies {
    pub(super) fn push(&mut self, content: Content, request: Option<RequestNumber>, version: u32) {
        match &content {
            Content::Receiving(..) => self.receiving += 1,
            Content::Encoded { packet, is_barrier } => {
                self.barriers += u16::from(*is_barrier);
                self.encoded_bytes += packet.len() as u32;
            }
            Content::Ack(_) | Content::PingResp => {}
        }
        self.queue.push_back(Reply { request, version, content });
    }

    fn has_ready(&self, saved: u32) -> bool {
        self.queue.front().is_some_and(|reply| reply.request.is_none() && reply.version <= saved)
    }

    /// Takes the first reply if it waits for nothing.
    pub(super) fn pop(&mut self, saved: u32) -> Option<Content> {
        let content = self.has_ready(saved).then(|| self.queue.pop_front())??.content;
        if let Content::Encoded { packet, is_barrier } = &content {
            self.barriers -= u16::from(*is_barrier);
            self.encoded_bytes -= packet.len() as u32;
        }
        // A client that publishes keeps the queue until its next PINGREQ.
        if self.queue.is_empty() && !matches!(content, Content::Ack(_)) {
            self.queue = VecDeque::new();
        }
        Some(content)
    }

    /// The acknowledgement that waits for a publish.
    pub(super) fn waiting_for(&mut self, request: RequestNumber) -> Option<&mut Ack> {
        match &mut self.queue.iter_mut().find(|reply| reply.request == Some(request))?.content {
            Content::Ack(ack) | Content::Receiving(ack, _) => Some(ack),
            Content::PingResp | Content::Encoded { .. } => None,
        }
    }

    /// Whether a PUBLISH at QoS 2 with this packet id has no result yet.
    pub(super) fn is_receiving(&self, id: u16) -> bool {
        self.receiving > 0
            && self
                .queue
                .iter()
                .any(|reply| matches!(reply.content, Content::Receiving(ack, _) if ack.id == id))
    }
}

impl Connection {
    pub(super) fn new(version: Version, accepted_at: Time) -> Self {
        Self {
            version,
            keep_alive_s: 0,
            in_flight_max: DEFAULT_IN_FLIGHT,
            packet_bytes_max: u32::MAX,
            expiry_s: 0,
            will_bytes: 0,
            has_will: true,
            is_acknowledged: false,
            is_changed: false,
            is_ended: false,
            is_blocked: false,
            close_reason: None,
            wait: Wait::Requests,
            origin: 0,
            first_claim: 0,
            last_number: 0,
            received_at: accepted_at,
            leaves_at: None,
            replay_at: None,
            setup: None,
            replies: Replies::default(),
            aliases: Vec::new(),
            session: Session::default(),
            saves: Saves::default(),
            charged: 0,
        }
    }

    pub(crate) const fn is_ended(&self) -> bool {
        self.is_ended
    }

    #[track_caller]
    pub(super) fn setup(&mut self) -> &mut Setup {
        self.setup.as_mut().expect("a CONNECT or SUBSCRIBE is in progress")
    }

    pub(crate) fn needs(&self, client: &Client, config: &ShardConfig) -> Needs {
        let own = self.deadlines(client, config).map(|(at, _)| at).min();
        let others = [
            client.token_deadline(config),
            client.requests.next_deadline(),
            self.saves.due_at,
            // The end of a setup is followed by a check anyway.
            self.replay_at.filter(|_| self.setup.is_none()),
        ];
        let others = others.into_iter().flatten().min().filter(|_| client.phase() == Phase::Open);
        Needs {
            is_ending: !client.accepts_input(),
            wants_to_send: self.wants_to_send(client),
            is_stalled: client.stalled().is_some(),
            deadline: Time::earliest(own, others),
        }
    }

    /// The times at which the connection is closed unless something happens, each with its close code.
    pub(super) fn deadlines(
        &self,
        client: &Client,
        config: &ShardConfig,
    ) -> impl Iterator<Item = (Time, CloseCode)> + use<> {
        let only = |(timeout, code)| [Some((self.received_at + timeout, code)), None, None, None];
        let deadlines = match client.phase() {
            Phase::Connecting => only(client.handshake_timeout(config)),
            Phase::Ending => only((config.ack_timeout, CloseCode::AckTimeout)),
            // The event loop has a linger deadline.
            Phase::Closing(_) => [None; 4],
            Phase::Open => {
                let silence = Duration::from_millis(1500 * u64::from(self.keep_alive_s));
                [
                    (self.keep_alive_s > 0)
                        .then(|| (self.received_at + silence, CloseCode::HeartbeatTimeout)),
                    self.setup.as_ref().map(|setup| (setup.deadline, CloseCode::RequestFailed)),
                    self.leaves_at.map(|at| (at, CloseCode::Excluded)),
                    // The other members of a group wait for this one.
                    client
                        .ack_deadline(config)
                        .filter(|_| client.is_in_group)
                        .map(|at| (at, CloseCode::AckTimeout)),
                ]
            }
        };
        deadlines.into_iter().flatten()
    }

    pub(crate) fn wants_to_send(&self, client: &Client) -> bool {
        self.has_control_output(client)
            || (client.phase() == Phase::Open
                && self.may_deliver()
                && client.cursors.first_pending().is_some())
    }

    /// Whether it has to send something that is not a delivery.
    pub(crate) fn has_control_output(&self, client: &Client) -> bool {
        let saved = self.saves.saved;
        match client.phase() {
            Phase::Connecting | Phase::Ending => false,
            Phase::Open => {
                self.replies.has_ready(saved)
                    || (self.is_acknowledged && self.session.in_flight.has_release(saved))
            }
            Phase::Closing(_) => !self.is_ended,
        }
    }

    pub(super) const fn may_deliver(&self) -> bool {
        !self.is_blocked && self.setup.is_none() && self.replies.barriers == 0
    }

    pub(super) fn is_over(&self, wait: Wait, client: &Client) -> bool {
        let is_new = |number| {
            self.session.index_of(number).is_some_and(|at| self.session.subscriptions[at].is_starting)
        };
        match wait {
            Wait::Requests => client.requests.is_empty(),
            Wait::Starts => {
                client.requests.is_empty()
                    && !client.cursors.iter().any(|(_, sub)| sub.is_waiting() && is_new(number_of(sub.id)))
            }
            Wait::News => self.setup.as_ref().is_none_or(|setup| setup.expected_news == 0),
            Wait::Replies => self.replies.queue.len() < REPLIES_MAX,
        }
    }

    pub(super) fn handle_saved(&mut self, version: u32) {
        (self.saves.saved, self.is_blocked) = (version, false);
        if self.saves.for_ids.take_if(|awaited| *awaited <= version).is_some() {
            self.session.in_flight.handle_ids_saved();
        }
    }

    /// Lets the acknowledgements go ahead whose publishes have their results. It keeps their order, so that the session counts a message at
    /// QoS 2 only after all earlier ones.
    pub(super) fn finish_publishes(&mut self, requests: &mut Requests) {
        for reply in &mut self.replies.queue {
            if reply.request.is_some_and(|request| requests.waits(request)) {
                return;
            }
            reply.request = None;
            if let Content::Receiving(ack, fingerprint) = reply.content {
                self.replies.receiving -= 1;
                self.session.received.add(ack, fingerprint);
                (reply.content, reply.version) = (Content::Ack(ack), self.saves.require());
            }
        }
    }

    /// The state with which the session goes on without this connection.
    pub(super) fn final_state(&self) -> Vec<u8> {
        if self.expiry_s > 0 { self.session.encode() } else { Vec::new() }
    }

    /// Returns the bytes that were charged for the connection, and those that have to be charged now.
    pub(super) fn update_charge(&mut self) -> (usize, usize) {
        let replies =
            self.replies.queue.capacity() * size_of::<Reply>() + self.replies.encoded_bytes as usize;
        let aliases = self.aliases.len() * (size_of::<SmolStr>() + TOPIC_BYTES_MAX);
        let bytes = size_of::<Self>()
            + SESSION_BYTES
            + usize::from(self.will_bytes)
            + replies
            + aliases
            + self.session.bytes();
        (std::mem::replace(&mut self.charged, bytes as u32) as usize, bytes)
    }
}
