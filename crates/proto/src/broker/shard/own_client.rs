//! Own client: a session without a socket, through which the shard itself publishes and subscribes.
//!
//! Groups, presence and the probe of readiness use topics to reach other nodes. Their frames take the path of those of any
//! client, so they get the order, replication and failover of partitions, and need no messages of their own between nodes.
//!
//! It offers two operations. *Put* stores the latest value of a topic, and repeats that until it has succeeded. *Watch*
//! delivers the retained and new messages of a topic or filter, and subscribes again after an error. Each user bounds
//! the number of its topics.

use super::groups::GroupKey;
use super::{Shard, session_mut};
use crate::broker::columns::EXTRA_SLOT;
use crate::broker::session::{Phase, Session, Staged};
use crate::broker::stats::Stats;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_random::mix;
use multibeam_wire::{
    ChannelId, Decoder, Direction, Frame, GapReason, Payload, Position, ProducerId, Publish, Seq, Start,
    Step, Subscribe, SubscriptionId,
};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Pause before a request is repeated that was refused.
const RETRY: Duration = Duration::from_millis(200);

/// Output that is handled in a turn.
const STAGED_BYTES_MAX: usize = 16 * 1024;

/// What a watch is for.
#[derive(Clone, Debug)]
pub(super) enum Watcher {
    Members(GroupKey),
    Progress(GroupKey, PartitionId),
    Probe,
}

/// What a watcher is told.
#[derive(Clone, Copy, Debug)]
pub(super) enum Watched<'a> {
    Message(&'a [u8]),
    /// The watch has delivered all messages that were retained when it began.
    Current,
    /// Messages were replaced by later ones of their topics before the watch got them.
    Skipped,
    /// The partition has lost its messages, or the watch begins again.
    Lost,
}

#[derive(Debug)]
struct Watch {
    text: SmolStr,
    watcher: Watcher,
    channel: Option<ChannelId>,
    /// The last message to replay, until it was delivered.
    head: Option<Position>,
}

#[derive(Debug)]
struct Value {
    body: Vec<u8>,
    /// The body has changed since the publish in flight was sent.
    is_newer: bool,
}

#[derive(Debug)]
enum Request {
    Publish(SmolStr),
    Subscribe(SubscriptionId),
    Unsubscribe(SubscriptionId),
}

#[derive(Debug, Default)]
pub(super) struct OwnClient {
    /// It has to run in the next turn.
    pub(super) is_due: bool,
    /// Its deliveries are not counted with those of clients.
    pub(super) stats: Stats,
    generation: u32,
    /// Number of the last message, and of the last watch.
    numbers: (u64, u32),
    /// Each has one request: queued, in flight or refused.
    values: BTreeMap<SmolStr, Value>,
    watches: BTreeMap<SubscriptionId, Watch>,
    queued: VecDeque<Request>,
    refused: VecDeque<(Time, Request)>,
    link: Option<Box<Link>>,
}

/// State of the present session.
#[derive(Debug, Default)]
struct Link {
    /// A frame that the session has not taken yet.
    input: Vec<u8>,
    sent: Seq,
    received: Seq,
    acked: Seq,
    in_flight: VecDeque<(Seq, Request)>,
    channels: BTreeMap<ChannelId, SubscriptionId>,
    /// By the sequence number of their SUBSCRIBE, to which a later ERROR refers.
    subscribes: BTreeMap<u32, SubscriptionId>,
}

impl ConnectionId {
    pub(crate) const fn is_own(self) -> bool {
        self.slot == EXTRA_SLOT
    }
}

impl OwnClient {
    pub(super) fn put(&mut self, topic: &SmolStr, body: Vec<u8>) {
        if self.values.insert(topic.clone(), Value { body, is_newer: true }).is_none() {
            self.request(Request::Publish(topic.clone()));
        }
    }

    /// Whether the last value that was put there is stored.
    pub(super) fn is_stored(&self, topic: &str) -> bool {
        !self.values.contains_key(topic)
    }

    /// Values that are not stored yet.
    pub(super) fn unstored(&self) -> usize {
        self.values.len()
    }

    /// `text` has to be in one partition.
    pub(super) fn watch(&mut self, text: SmolStr, watcher: Watcher) -> SubscriptionId {
        let id = loop {
            self.numbers.1 = (self.numbers.1 + 1) % SubscriptionId::SYSTEM.0;
            let id = SubscriptionId(self.numbers.1);
            if !self.watches.contains_key(&id) {
                break id;
            }
        };
        self.watches.insert(id, Watch { text, watcher, channel: None, head: None });
        self.request(Request::Subscribe(id));
        id
    }

    /// Whether the watch has delivered all messages that were retained when it began.
    pub(super) fn is_current(&self, id: SubscriptionId) -> bool {
        self.watches.get(&id).is_some_and(|watch| watch.channel.is_some() && watch.head.is_none())
    }

    pub(super) fn unwatch(&mut self, id: SubscriptionId) {
        let Some(watch) = self.watches.remove(&id) else { return };
        let Some(link) = &mut self.link else { return };
        link.channels.retain(|channel, known| Some(*channel) != watch.channel || *known != id);
        let before = link.subscribes.len();
        link.subscribes.retain(|_, known| *known != id);
        if link.subscribes.len() < before {
            self.request(Request::Unsubscribe(id));
        }
    }

    fn request(&mut self, request: Request) {
        self.queued.push_back(request);
        self.is_due = true;
    }

    /// Encodes the next request, or an acknowledgement.
    fn encode_next(&mut self) -> Option<Vec<u8>> {
        let link = self.link.as_mut()?;
        let mut out = std::mem::take(&mut link.input);
        while out.is_empty()
            && let Some(request) = self.queued.pop_front()
        {
            let seq = link.sent.next();
            let payload = match &request {
                Request::Publish(topic) => {
                    let Some(value) = self.values.get_mut(topic) else { continue };
                    (value.is_newer, self.numbers.0) = (false, self.numbers.0 + 1);
                    Payload::Publish(Publish::new(self.numbers.0, topic, &value.body))
                }
                Request::Subscribe(id) => {
                    let Some(Watch { text, .. }) = self.watches.get(id) else { continue };
                    link.subscribes.insert(seq.0, *id);
                    Payload::Subscribe(Subscribe { subscription: *id, topic: text, start: Start::First })
                }
                Request::Unsubscribe(id) => Payload::Unsubscribe(*id),
            };
            payload.encode(seq, link.received, u16::MAX, &mut out);
            (link.sent, link.acked) = (seq, link.received);
            link.in_flight.push_back((seq, request));
        }
        if out.is_empty() && link.acked != link.received {
            Payload::Ack.encode(link.sent, link.received, u16::MAX, &mut out);
            link.acked = link.received;
        }
        (!out.is_empty()).then_some(out)
    }

    /// Handles an ERROR. Returns the watcher whose watch has ended.
    fn handle_refusal(&mut self, seq: Seq, now: Time) -> Option<Watcher> {
        let link = self.link.as_mut()?;
        let at = link.in_flight.iter().position(|(known, _)| *known == seq);
        if let Some((_, request @ Request::Publish(_))) = at.and_then(|at| link.in_flight.remove(at)) {
            self.refused.push_back((now + RETRY, request));
        }
        let id = link.subscribes.remove(&seq.0)?;
        self.refused.push_back((now + RETRY, Request::Subscribe(id)));
        self.watches.get(&id).map(|watch| watch.watcher.clone())
    }

    /// Completes the requests up to `ack`.
    fn handle_ack(&mut self, ack: Seq) {
        while let Some(link) = &mut self.link
            && let Some((_, request)) = link.in_flight.pop_front_if(|(seq, _)| seq.distance(ack) >= 0)
        {
            let Request::Publish(topic) = request else { continue };
            if self.values.get(&topic).is_some_and(|value| value.is_newer) {
                self.queued.push_back(Request::Publish(topic));
            } else {
                self.values.remove(&topic);
            }
        }
    }

    /// The watch of a channel has reached `position`. Returns its watcher, and whether it has become current.
    fn advance(&mut self, channel: ChannelId, position: Position) -> Option<(Watcher, bool)> {
        let watch = self.watches.get_mut(self.link.as_ref()?.channels.get(&channel)?)?;
        Some((watch.watcher.clone(), watch.head.take_if(|head| *head <= position).is_some()))
    }
}

impl Shard {
    fn own_id(&self) -> ConnectionId {
        ConnectionId { slot: EXTRA_SLOT, generation: self.own.generation }
    }

    pub(super) fn next_own_tick(&self) -> Option<Time> {
        self.own.link.as_ref()?;
        let deadline = self.session(self.own_id())?.requests.next_deadline();
        Time::earliest(deadline, self.own.refused.front().map(|(at, _)| *at))
    }

    /// Handles the output of the session, lets the users of the own client act, and sends their requests.
    pub(super) fn run_own_client(&mut self, now: Time) {
        if std::mem::take(&mut self.own.is_due) || self.next_own_tick().is_some_and(|at| at <= now) {
            self.read_own(now);
            self.own.is_due = true;
        }
        self.advance_groups(now);
        self.publish_presence(now);
        self.advance_inquiries(now);
        if std::mem::take(&mut self.own.is_due) {
            self.write_own(now);
        }
    }

    fn read_own(&mut self, now: Time) {
        let id = self.own_id();
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        while let Some(request) = session.requests.overdue(now) {
            session.requests.expire(request);
        }
        let (mut bytes, mut staged) = (Vec::new(), Vec::<Staged>::new());
        self.stage(id, STAGED_BYTES_MAX, false, &mut bytes, &mut staged, now);
        self.commit(id, bytes.len(), &staged, now);
        let (mut decoder, mut rest) = (Decoder::new(Direction::ToClient), &bytes[..]);
        decoder.established();
        while let Ok(Step::Frame(frame, length)) = decoder.step(rest) {
            self.work += work::FRAME;
            self.handle_own_frame(&frame, now);
            rest = &rest[length..];
        }
        if self.bye_sent(id) {
            self.close_own();
            let own = &mut self.own;
            own.queued.extend(own.values.keys().cloned().map(Request::Publish));
            own.queued.extend(own.watches.keys().copied().map(Request::Subscribe));
            for watcher in own.watches.values().map(|watch| watch.watcher.clone()).collect::<Vec<_>>() {
                self.notify_watcher(&watcher, Watched::Lost, now);
            }
        }
    }

    fn handle_own_frame(&mut self, frame: &Frame<'_>, now: Time) {
        let Some(link) = &mut self.own.link else { return };
        link.received = frame.header.seq;
        let mut reached = None;
        if let Payload::Subscribed(subscribed) = &frame.payload
            && let Some(watch) = self.own.watches.get_mut(&subscribed.subscription)
            && let Some(part) = subscribed.parts.iter().find(|part| !part.waits)
        {
            link.channels.insert(part.channel, subscribed.subscription);
            (watch.channel, watch.head) = (Some(part.channel), Some(part.head));
            reached = Some((part.channel, part.from, None));
        } else if let Payload::Delivery(delivery) = &frame.payload {
            reached = Some((delivery.channel, delivery.position, Some(Watched::Message(delivery.body))));
        } else if let Payload::Gap(gap) = &frame.payload {
            let is_lost = matches!(gap.reason, GapReason::Generation | GapReason::Uncertain);
            reached =
                Some((gap.channel, gap.to, Some(if is_lost { Watched::Lost } else { Watched::Skipped })));
        } else if let Payload::Error(refusal) = &frame.payload
            && let Some(watcher) = self.own.handle_refusal(refusal.ref_seq, now)
        {
            self.notify_watcher(&watcher, Watched::Lost, now);
        }
        if let Some((channel, position, watched)) = reached
            && let Some((watcher, is_current)) = self.own.advance(channel, position)
        {
            for watched in watched.into_iter().chain(is_current.then_some(Watched::Current)) {
                self.notify_watcher(&watcher, watched, now);
            }
        }
        self.own.handle_ack(frame.header.ack_seq);
    }

    fn notify_watcher(&mut self, watcher: &Watcher, watched: Watched<'_>, now: Time) {
        match watcher {
            Watcher::Members(group) => self.handle_member_record(group, watched, now),
            Watcher::Progress(group, partition) => self.handle_progress(group, *partition, watched, now),
            Watcher::Probe => self.handle_probe_message(watched),
        }
    }

    fn write_own(&mut self, now: Time) {
        while let Some((_, request)) = self.own.refused.pop_front_if(|(at, _)| *at <= now) {
            self.own.queued.push_back(request);
        }
        if self.own.values.is_empty() && self.own.watches.is_empty() {
            return self.close_own();
        }
        if self.own.link.is_none() {
            self.open_own(now);
        }
        let id = self.own_id();
        while self.session(id).is_some_and(|session| session.stalled.is_none() && session.accepts_frames())
            && let Some(frame) = self.own.encode_next()
        {
            let is_handled = self.received(id, &frame, now).used > 0;
            if let Some(link) = self.own.link.as_mut().filter(|_| !is_handled) {
                link.input = frame;
            }
        }
        // Each frame touches the session. Only its output needs another turn.
        self.own.is_due = self.wants_to_send(id);
    }

    fn open_own(&mut self, now: Time) {
        self.own.generation = self.own.generation.wrapping_add(1);
        self.own.link = Some(Box::default());
        let mut session = Session::new(self.own.generation, now);
        let seed = mix(self.setup.seed) ^ u64::from(self.setup.id.0);
        session.set_producer(ProducerId(u128::from(mix(seed)) << 64 | u128::from(mix(!seed))));
        session.phase = Phase::Open;
        session.decoder.established();
        self.sessions.put(EXTRA_SLOT, session);
    }

    fn close_own(&mut self) {
        self.remove_session(self.own_id());
        self.own.link = None;
        (self.own.queued, self.own.refused) = (VecDeque::new(), VecDeque::new());
    }

    /// The session of the own client may have output, or may take input again.
    pub(super) fn handle_own_touched(&mut self, id: ConnectionId) {
        let has_input =
            !self.own.queued.is_empty() || self.own.link.as_ref().is_some_and(|it| !it.input.is_empty());
        self.own.is_due |= self.wants_to_send(id) || (has_input && self.stalled(id).is_none());
    }
}
