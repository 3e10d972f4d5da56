//! Client of a script: sends what the script chooses, and checks what it receives.

mod connection;
mod erratic;

use self::connection::{Connection, SentPublish, UNIT};
use super::history::{History, MessageId};
use crate::raw_client::{self, RawClient};
use crate::sockets::SocketId;
use multibeam_model::Time;
use multibeam_wire::{
    Bye, CloseCode, ErrorCode, Features, Frame, FrameType, Gap, Generation, GoAwayReason, Hello, Offset,
    Outcome, Payload, Position, Progress, Publish, Receipt, Reject, Seq, Start, Subscribe, Subscribed,
    SubscriptionId, SystemStart, flow,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Topics on different shards and in different classes.
pub(super) const TOPICS: [&str; 4] = ["alarm.fire", "chat.a", "user.7.msg", "news.x.y"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Follows the protocol, and checks all guarantees.
    Friendly,
    /// Sends arbitrary requests, and checks windows and answers, but not the messages.
    Erratic,
    /// Sends arbitrary bytes, and checks only that the node's frames are valid.
    Hostile,
}

/// State of a client over all its connections.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: u32,
    pub(super) kind: Kind,
    pub(super) connection: Option<Connection>,
    next_number: u64,
    unanswered: VecDeque<Pending>,
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    pub(super) acked: BTreeSet<MessageId>,
    refused: BTreeSet<MessageId>,
    /// Refused as not stored: must not be delivered.
    not_stored: BTreeSet<MessageId>,
    /// Publishes acknowledged since the world last checked them: frame number and topic.
    pub(super) new_acks: Vec<(u32, usize)>,
    pub(super) delivered: u64,
    /// Turns in which the node had a lease, on any shard.
    pub(super) leased_turns: u64,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    number: u64,
    topic: usize,
    bytes: usize,
    sent_in: Option<Generation>,
    /// Turns of the node with a lease before it was first sent.
    sent_at: Option<u64>,
}

#[derive(Debug)]
struct Subscription {
    topic: usize,
    start: Start<'static>,
    /// The last position from SUBSCRIBED, a delivery or a gap.
    cursor: Option<Position>,
    /// SUBSCRIBED was received on this connection.
    live: bool,
    received: BTreeSet<MessageId>,
}

impl Subscription {
    /// Checks that no known message lies between the cursor and a position.
    fn check_nothing_before(&self, position: Position, history: &History) -> Result<(), String> {
        let Some(cursor) = self.cursor else { return Err("a frame before SUBSCRIBED".to_owned()) };
        // The node may have to look for the last message, and then begins at offset 0.
        let is_seeking = matches!(self.start, Start::Last) && cursor.offset == Offset(0);
        match history.first_between(self.topic, cursor, position).filter(|_| !is_seeking) {
            Some(missing) => Err(format!("P3: {missing} was skipped between {cursor} and {position}")),
            None => Ok(()),
        }
    }
}

impl Client {
    pub(super) fn new(id: u32, kind: Kind) -> Self {
        Self {
            id,
            kind,
            connection: None,
            next_number: 0,
            unanswered: VecDeque::new(),
            subscriptions: BTreeMap::new(),
            acked: BTreeSet::new(),
            refused: BTreeSet::new(),
            not_stored: BTreeSet::new(),
            new_acks: Vec::new(),
            delivered: 0,
            leased_turns: 0,
        }
    }

    /// Opens a connection: sends HELLO, and all subscriptions from their cursors, rotated by `rotation`.
    pub(super) fn connected(
        &mut self,
        shard: usize,
        socket: SocketId,
        window: u16,
        rotation: usize,
        now: Time,
    ) {
        self.connection = Some(Connection::new(shard, socket, window, now));
        if self.kind == Kind::Hostile {
            return;
        }
        let system = if self.id % 4 < 2 { SystemStart::New } else { SystemStart::None };
        self.send(&Payload::Hello(Hello {
            features: self.features(),
            system,
            ..raw_client::hello(self.id.into())
        }));
        let mut again: Vec<_> = self
            .subscriptions
            .iter_mut()
            .map(|(id, subscription)| {
                subscription.live = false;
                let start = subscription.cursor.map_or(subscription.start, Start::After);
                (*id, subscription.topic, start)
            })
            .collect();
        let rotation = again.len().min(rotation);
        again.rotate_left(rotation);
        for (subscription, topic, start) in again {
            self.send(&Payload::Subscribe(Subscribe {
                subscription,
                topic: TOPICS[topic],
                start,
                presence: true,
            }));
        }
    }

    pub(super) fn disconnected(&mut self) {
        self.connection = None;
    }

    /// Every other client uses compact headers, and two of three ask for receipts.
    fn features(&self) -> Features {
        let headers = if self.id % 2 == 1 { Features::COMPACT } else { Features::NONE };
        if self.id.is_multiple_of(3) { headers } else { headers.with(Features::RECEIPTS) }
    }

    /// Sends a valid frame.
    fn send(&mut self, payload: &Payload<'_>) {
        let Some(connection) = &mut self.connection else { return };
        if connection.ending {
            return;
        }
        connection.update_limit();
        connection.outgoing.extend(connection.raw.encode(payload));
        connection.ack_owed = false;
    }

    pub(super) fn subscribe(&mut self, topic: usize, start: Start<'static>) {
        if self.subscriptions.len() >= TOPICS.len() || self.connection.is_none() {
            return;
        }
        let subscription = SubscriptionId(self.subscriptions.len() as u32);
        let known = Subscription { topic, start, cursor: None, live: false, received: BTreeSet::new() };
        self.subscriptions.insert(subscription, known);
        self.send(&Payload::Subscribe(Subscribe {
            subscription,
            topic: TOPICS[topic],
            start,
            presence: true,
        }));
    }

    /// Queues a publish; it is sent when the node's window allows.
    pub(super) fn publish(&mut self, topic: usize, bytes: usize) {
        if self.unanswered.len() < 8 {
            let number = self.next_number;
            self.next_number += 1;
            self.unanswered.push_back(Pending { number, topic, bytes, sent_in: None, sent_at: None });
        }
    }

    /// Sends what is due: publishes in order as far as the window allows, then an acknowledgement.
    pub(super) fn send_due(&mut self) {
        while let Some(connection) = &self.connection
            && let Some(generation) = connection.generation
            && !connection.ending
        {
            let sent: BTreeSet<u64> = connection.publishes.iter().map(|sent| sent.number).collect();
            let Some(at) = self.unanswered.iter().position(|pending| !sent.contains(&pending.number)) else {
                break;
            };
            let pending = self.unanswered[at];
            let in_flight: u32 = connection.publishes.iter().map(|sent| sent.bytes).sum();
            let id = MessageId { client: self.id, number: pending.number };
            let body = id.body(pending.topic, pending.bytes);
            let publish = Publish {
                retry_of: pending.sent_in,
                ..Publish::new(pending.number, TOPICS[pending.topic], &body)
            };
            let mut probe = Vec::new();
            let bytes = flow::credit(Payload::Publish(publish).encode(Seq(0), Seq(0), 0, &mut probe) as u32);
            if connection.node_window == 0 || (in_flight > 0 && in_flight + bytes > connection.node_window) {
                break;
            }
            self.unanswered[at].sent_in.get_or_insert(generation);
            self.unanswered[at].sent_at.get_or_insert(self.leased_turns);
            self.send(&Payload::Publish(publish));
            if let Some(connection) = &mut self.connection {
                let seq = connection.raw.sent;
                let number = pending.number;
                connection.publishes.push_back(SentPublish { seq, number, bytes });
            }
        }
        if self
            .connection
            .as_ref()
            .is_some_and(|connection| connection.ack_owed && connection.generation.is_some())
        {
            self.send(&Payload::Ack);
        }
    }

    pub(super) fn set_window(&mut self, window: u16) {
        if let Some(connection) = &mut self.connection
            && connection.raw.window != window
        {
            connection.raw.window = window;
            connection.ack_owed = true;
        }
    }

    pub(super) fn send_heartbeat(&mut self) {
        if self.kind != Kind::Hostile && self.connection.as_ref().is_some_and(|it| it.generation.is_some()) {
            self.send(&Payload::Heartbeat);
        }
    }

    /// Closes its half; earlier requests must still be answered.
    pub(super) fn end(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.ending = true;
        }
    }

    /// Sends arbitrary bytes.
    pub(super) fn send_raw(&mut self, bytes: &[u8]) {
        if let Some(connection) = &mut self.connection {
            connection.outgoing.extend(bytes);
        }
    }

    /// Handles and checks received bytes.
    pub(super) fn receive(&mut self, bytes: &[u8], history: &mut History) -> Result<(), String> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        // Frames borrow it while they are checked.
        let mut raw = std::mem::replace(&mut connection.raw, RawClient::new(0));
        raw.push(bytes);
        let id = self.id;
        let sent = raw.sent;
        while let Some(frame) = raw.next_frame().map_err(|error| format!("P9: client {id}: {error}"))? {
            self.frame(&frame, sent, history).map_err(|error| format!("client {id}: {error}"))?;
        }
        if let Some(connection) = &mut self.connection {
            connection.raw = raw;
        }
        Ok(())
    }

    /// `sent` is the last sequenced frame of the client.
    fn frame(&mut self, frame: &Frame<'_>, sent: Seq, history: &mut History) -> Result<(), String> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        if connection.bye.is_some() {
            return Err(format!("{:?} came after BYE", frame.header.frame_type));
        }
        if let Payload::Bye(Bye { code, .. }) | Payload::Reject(Reject { code, .. }) = frame.payload {
            connection.bye = Some(code);
            return self.check_bye(code);
        }
        if self.kind == Kind::Hostile {
            return Ok(());
        }
        if connection.generation.is_none() && frame.header.frame_type != FrameType::Welcome {
            return Err(format!("{:?} came before WELCOME", frame.header.frame_type));
        }
        connection.ack_owed |= frame.header.frame_type.sequenced();
        connection.check_window(frame)?;
        connection.check_answers(frame, sent)?;
        match frame.payload {
            Payload::Welcome(welcome) => {
                connection.generation = Some(welcome.generation);
                if welcome.features != self.features() {
                    return Err(format!("the node chose {:?}, not {:?}", welcome.features, self.features()));
                }
            }
            _ if self.kind == Kind::Erratic => {}
            Payload::Receipts(receipts) => receipts.iter().try_for_each(|it| self.receipt(&it, history))?,
            Payload::Error(refusal) => self.refused(refusal.ref_seq, refusal.code, refusal.outcome)?,
            // Scripts do not publish to system topics.
            Payload::Subscribed(Subscribed { subscription: SubscriptionId::SYSTEM, .. }) => {}
            Payload::Subscribed(subscribed) => {
                let Some(part) = subscribed.parts.iter().next() else { unreachable!("decoded with a part") };
                let from = part.from;
                let Some(subscription) = self.subscriptions.get_mut(&subscribed.subscription) else {
                    return Err("SUBSCRIBED for an unknown subscription".to_owned());
                };
                if subscription.cursor.is_some_and(|cursor| cursor != from) {
                    return Err(format!("P3: resumed at {from} instead of {:?}", subscription.cursor));
                }
                if part.head < from && !part.waits {
                    return Err(format!("P3: {part:?} begins after its head"));
                }
                subscription.cursor = Some(from);
                subscription.live = true;
                let known = connection.channels.insert(part.channel, subscribed.subscription);
                if known.is_some_and(|other| other != subscribed.subscription) {
                    return Err(format!("{:?} is the channel of two subscriptions", part.channel));
                }
            }
            Payload::Gap(gap) => self.gap(gap)?,
            Payload::Delivery(delivery) => {
                let Some((id, topic)) = MessageId::of(delivery.body) else {
                    return Err("delivery with an invalid body".to_owned());
                };
                let subscription_id = connection.channels.get(&delivery.channel).copied();
                let subscription_id = subscription_id.ok_or("delivery for an unknown subscription")?;
                let subscribed = self.subscriptions.get(&subscription_id).map(|known| known.topic);
                if subscribed != Some(topic) {
                    return Err(format!("message of topic {topic} in a subscription of {subscribed:?}"));
                }
                self.delivery(subscription_id, delivery.position, delivery.prev, id, history)?;
            }
            Payload::Heartbeat | Payload::Ack | Payload::WindowUpdate => {}
            Payload::GoAway(go_away) => {
                connection.redirected = go_away.reason == GoAwayReason::Isolated as u16
            }
            Payload::Progress(progress) => self.progress(progress, history)?,
            Payload::Publish(_)
            | Payload::Hello(_)
            | Payload::Subscribe(_)
            | Payload::Unsubscribe(_)
            | Payload::Reject(_)
            | Payload::Bye(_)
            | Payload::Results(_)
            | Payload::Ping
            | Payload::Cursors(_)
            | Payload::Parts(_)
            | Payload::SubscriptionToken(_)
            | Payload::SubscriptionAuthorized(_)
            | Payload::Unsubscribed(_)
            | Payload::Body(_)
            | Payload::Token(_)
            | Payload::Authorized(_) => return Err(format!("{:?} from a node", frame.header.frame_type)),
        }
        self.acknowledged(frame.header.ack_seq, sent, UNIT.bytes(frame.header.window))
    }

    /// Friendly clients may be closed only because of timeouts, limits or a stop.
    fn check_bye(&self, code: u16) -> Result<(), String> {
        let Some(code) = CloseCode::from_number(u64::from(code)) else {
            return Err(format!("P9: BYE {code}"));
        };
        let allowed = [
            CloseCode::Normal,
            CloseCode::HelloTimeout,
            CloseCode::HeartbeatTimeout,
            CloseCode::AckTimeout,
            CloseCode::ConnectionsMax,
            CloseCode::HandshakesMax,
            CloseCode::Shutdown,
        ];
        if self.kind == Kind::Friendly && !allowed.contains(&code) {
            return Err(format!("P9: a friendly client was closed by {}", code.label()));
        }
        Ok(())
    }

    fn acknowledged(&mut self, ack: Seq, sent: Seq, window: u32) -> Result<(), String> {
        let needs_receipts = self.features().has(Features::RECEIPTS);
        let Some(connection) = &mut self.connection else { return Ok(()) };
        if connection.acked.distance(ack) < 0 || ack.distance(sent) < 0 {
            return Err(format!("acknowledged {ack:?}, sent {sent:?}, before {:?}", connection.acked));
        }
        connection.acked = ack;
        connection.node_window = window;
        while let Some(SentPublish { seq, number, .. }) =
            connection.publishes.pop_front_if(|sent| sent.seq.distance(ack) >= 0)
        {
            if needs_receipts && !connection.answered.contains(&seq.0) {
                return Err(format!("publish {seq:?} was acknowledged without a receipt"));
            }
            let mut leased_turns = None;
            if let Some(pending) = self.unanswered.iter().find(|pending| pending.number == number) {
                self.new_acks.push((seq.0, pending.topic));
                leased_turns = pending.sent_at;
            }
            self.unanswered.retain(|pending| pending.number != number);
            let id = MessageId { client: self.id, number };
            if !self.refused.contains(&id) {
                if leased_turns == Some(self.leased_turns) {
                    return Err(format!("R7: {id:?} was acknowledged without a lease since it was sent"));
                }
                self.acked.insert(id);
            }
        }
        Ok(())
    }

    fn refused(&mut self, seq: Seq, code: u16, outcome: Outcome) -> Result<(), String> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let code = ErrorCode::from_number(u64::from(code)).ok_or_else(|| format!("ERROR {code}"))?;
        if let Some(SentPublish { number, .. }) = connection.publishes.iter().find(|sent| sent.seq == seq) {
            let number = *number;
            let id = MessageId { client: self.id, number };
            // An answered publish is not sent again.
            self.unanswered.retain(|pending| pending.number != number);
            self.refused.insert(id);
            if outcome == Outcome::NotStored {
                self.not_stored.insert(id);
            }
            let expected = matches!(
                (code, outcome),
                (ErrorCode::DedupExpired | ErrorCode::Deadline, Outcome::Unknown)
                    | (ErrorCode::NumberPassed | ErrorCode::Offline, _)
            );
            return if expected { Ok(()) } else { Err(format!("a publish was refused: {}", code.label())) };
        }
        Err(format!("a subscription was refused: {}", code.label()))
    }

    /// Records the positions of a receipt, which have to be those of the deliveries.
    fn receipt(&self, receipt: &Receipt, history: &mut History) -> Result<(), String> {
        let Some(connection) = &self.connection else { return Ok(()) };
        for index in 0..receipt.count {
            let sent = connection.publishes.iter().find(|sent| sent.seq == receipt.seq.plus(index));
            let pending = sent.and_then(|sent| self.unanswered.iter().find(|it| it.number == sent.number));
            let pending = pending.ok_or_else(|| format!("{receipt:?} is for no open publish"))?;
            let offset = Offset(receipt.position.offset.0 + u64::from(index));
            let id = MessageId { client: self.id, number: pending.number };
            history.record(pending.topic, Position { offset, ..receipt.position }, id)?;
        }
        Ok(())
    }

    fn gap(&mut self, gap: Gap) -> Result<(), String> {
        let subscription_id = self.connection.as_ref().and_then(|it| it.channels.get(&gap.channel)).copied();
        let Some(subscription) = subscription_id.and_then(|id| self.subscriptions.get_mut(&id)) else {
            return Err("gap for an unknown subscription".to_owned());
        };
        if subscription.cursor != Some(gap.from) {
            return Err(format!("P3: gap from {} at {:?}", gap.from, subscription.cursor));
        }
        subscription.cursor = Some(gap.to);
        Ok(())
    }

    fn progress(&mut self, progress: Progress, history: &History) -> Result<(), String> {
        let subscription_id =
            self.connection.as_ref().and_then(|it| it.channels.get(&progress.channel)).copied();
        let Some(subscription) = subscription_id.and_then(|id| self.subscriptions.get_mut(&id)) else {
            return Err("progress for an unknown subscription".to_owned());
        };
        let after = Position { offset: Offset(progress.to.offset.0 + 1), ..progress.to };
        subscription.check_nothing_before(after, history)?;
        subscription.cursor = Some(progress.to);
        Ok(())
    }

    fn delivery(
        &mut self,
        subscription: SubscriptionId,
        position: Position,
        prev: Offset,
        id: MessageId,
        history: &mut History,
    ) -> Result<(), String> {
        let Some(subscription) = self.subscriptions.get_mut(&subscription) else {
            return Err("delivery for an unknown subscription".to_owned());
        };
        let Some(cursor) = subscription.cursor else { return Err("delivery before SUBSCRIBED".to_owned()) };
        if position <= cursor {
            return Err(format!("P2: {position} after {cursor}"));
        }
        if position.generation != cursor.generation || prev > cursor.offset {
            return Err(format!("P3: {position} with prev {prev:?} at {cursor} without a gap"));
        }
        subscription.check_nothing_before(position, history)?;
        if !subscription.received.insert(id) {
            return Err(format!("P4: {id:?} was delivered twice"));
        }
        if self.not_stored.contains(&id) {
            return Err(format!("{id:?} was refused and delivered"));
        }
        subscription.cursor = Some(position);
        self.delivered += 1;
        history.record(subscription.topic, position, id)
    }

    /// When the node is idle: all publishes are answered, and all subscriptions up to date.
    pub(super) fn check_complete(&self, history: &History) -> Result<(), String> {
        let Some(connection) = &self.connection else { return Ok(()) };
        if self.kind == Kind::Hostile || connection.bye.is_some() || connection.ending {
            return Ok(());
        }
        if connection.generation.is_none() {
            return Err(format!("client {} was never welcomed", self.id));
        }
        if !self.unanswered.is_empty() {
            return Err(format!("client {}: no answer to {:?}", self.id, self.unanswered));
        }
        if connection.acked != connection.raw.sent {
            let acked = connection.acked;
            let sent = connection.raw.sent;
            return Err(format!("P10: client {}: {acked:?} is acknowledged, {sent:?} was sent", self.id));
        }
        for subscription in self.subscriptions.values().filter(|subscription| subscription.live) {
            let cursor = subscription.cursor;
            let last = history.last(subscription.topic);
            if cursor < last {
                let topic = TOPICS[subscription.topic];
                return Err(format!(
                    "P10: client {} stopped at {cursor:?} of {topic}, the last message is {last:?}",
                    self.id
                ));
            }
        }
        Ok(())
    }

    /// R8: when the node is idle, each client is redirected exactly if its shard is isolated.
    pub(super) fn check_redirect(&self, isolated: impl Fn(usize) -> bool) -> Result<(), String> {
        let Some(connection) = &self.connection else { return Ok(()) };
        if self.kind != Kind::Friendly || connection.bye.is_some() || connection.ending {
            return Ok(());
        }
        let isolated = isolated(connection.shard);
        if connection.redirected == isolated {
            return Ok(());
        }
        Err(format!(
            "R8: client {} was redirected: {}, its shard is isolated: {isolated}",
            self.id, connection.redirected
        ))
    }

    /// When the stream has ended: requests before the client's end must have been answered.
    pub(super) fn check_end(&self) -> Result<(), String> {
        let Some(connection) = &self.connection else { return Ok(()) };
        // With half a frame at the end, the client did not read the rest in time.
        let is_complete = connection.raw.pending_bytes() == 0;
        let is_answered = connection.bye.is_some() || connection.publishes.is_empty();
        if self.kind == Kind::Friendly && connection.ended && is_complete && !is_answered {
            return Err(format!(
                "client {} closed its half and got no answer to {:?}",
                self.id, connection.publishes
            ));
        }
        Ok(())
    }
}
