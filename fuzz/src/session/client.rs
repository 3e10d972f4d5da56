//! Client of the shard: sends valid and invalid frames.
//!
//! [`super::checks`] checks what it receives. A client that violated the protocol must still receive valid
//! frames.

use super::bytes::Bytes;
use super::checks::Received;
use super::history::History;
use super::plan::{KEYS, Names, TEMPLATES};
use multibeam_proto::{ConnectionId, Time};
use multibeam_wire::{
    CloseCode, Cursor, Cursors, Encoder, Features, Generation, Hello, Keys, Offset, Payload, Position,
    ProducerId, Publish, Seq, Start, Subscribe, SubscriptionId, SystemStart, WindowUnit, flow,
};

/// A producer, with increasing numbers over all its connections.
#[derive(Default)]
pub(super) struct Producer {
    number: u64,
    sent: Vec<Attempt>,
}

/// A publish that may be retried.
#[derive(Clone)]
struct Attempt {
    number: u64,
    topic: &'static str,
    keys: Vec<&'static str>,
    ttl_ms: Option<u32>,
    sent: usize,
    body: Vec<u8>,
}

/// A request.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Publish { topic: &'static str, sent: usize, keys: Vec<&'static str>, bytes: u64 },
    Subscribe { subscription: SubscriptionId, text: &'static str, start: OwnedStart },
    Unsubscribe(SubscriptionId),
}

/// Like [`Start`], but owned.
#[derive(Clone, Debug)]
pub(super) enum OwnedStart {
    New,
    Last,
    First,
    After(Position),
    AfterEach(Vec<Cursor>),
}

pub(super) struct Client {
    pub(super) id: ConnectionId,
    producer: usize,
    encoder: Encoder,
    /// Bytes that the shard has not accepted yet.
    pub(super) outgoing: Vec<u8>,
    /// Rest of a partly sent frame, and when it was staged.
    pub(super) tail: Vec<u8>,
    pub(super) tail_made: Time,
    /// Publishes in `outgoing`: end and index of each.
    pub(super) outgoing_publishes: Vec<(usize, usize)>,
    /// The client closes its half after `outgoing`.
    pub(super) ending: bool,
    pub(super) ended: bool,
    pub(super) unit: WindowUnit,
    window: u16,
    sent: Seq,
    pub(super) received: Received,
}

impl Client {
    pub(super) fn new(id: ConnectionId, bytes: &mut Bytes<'_>) -> Self {
        Self {
            id,
            producer: bytes.pick(3),
            encoder: Encoder::new(),
            outgoing: Vec::new(),
            tail: Vec::new(),
            tail_made: Time(0),
            outgoing_publishes: Vec::new(),
            ending: false,
            ended: false,
            unit: WindowUnit::SMALLEST,
            window: 0,
            sent: Seq(0),
            received: Received::new(),
        }
    }

    /// Whether the client sent HELLO, is open, and has not violated the protocol.
    pub(super) const fn is_valid(&self) -> bool {
        !self.received.unchecked && !self.ending && self.received.hello_sent
    }

    pub(super) fn hello(&mut self, bytes: &mut Bytes<'_>) {
        if self.received.hello_sent || self.ending {
            return;
        }
        let features = bytes.of(&[
            Features::COMPACT,
            Features::COMPACT.with(Features::RECEIPTS),
            Features::NONE,
            Features::RECEIPTS,
        ]);
        self.window = bytes.of(&[1000, 0, 1, 4, 20]);
        let system = bytes.of(&[
            SystemStart::None,
            SystemStart::New,
            SystemStart::After(Position::new(1, 1)),
            SystemStart::After(Position::default()),
        ]);
        self.received.hello_sent = true;
        self.received.offered = features;
        self.received.system = system;
        self.received.unit = self.unit;
        let hello = Hello {
            features,
            window_unit_log2: u64::from(self.unit.log2()),
            producer: ProducerId(self.producer as u128),
            agent: "fuzz",
            system,
            token: "",
        };
        self.send(&Payload::Hello(hello), Seq(0));
    }

    /// Sends a frame that is valid if `ack` is.
    fn send(&mut self, payload: &Payload<'_>, ack: Seq) {
        if self.ending {
            return;
        }
        if payload.frame_type().sequenced() {
            self.sent = self.sent.next();
        }
        if self.received.compact {
            self.encoder.agree_compact();
        }
        self.received.update_limit(ack, self.window);
        self.encoder.encode(payload, self.sent, ack, self.window, &mut self.outgoing);
    }

    fn send_valid(&mut self, payload: &Payload<'_>) {
        self.send(payload, self.received.acked);
    }

    pub(super) fn subscribe(&mut self, names: &Names, bytes: &mut Bytes<'_>, history: &History) {
        if !self.is_valid() {
            return;
        }
        let subscription = SubscriptionId(bytes.of(&[0, 1, 2, 3, 4, u32::MAX]));
        // An answer could belong to either subscription.
        if self.received.abandoned(subscription) {
            return;
        }
        let filter = bytes.pick(3) == 2;
        let text = if filter { bytes.of(&names.filters) } else { bytes.of(&names.topics) };
        let somewhere = Position::new(bytes.of(&[1, 1, 1, 0, 2]), u64::from(bytes.next() % 12));
        let start = match bytes.pick(5) {
            0 => OwnedStart::First,
            1 => OwnedStart::New,
            2 => OwnedStart::Last,
            3 => OwnedStart::After(self.received.last_of(text).unwrap_or(somewhere)),
            _ => OwnedStart::AfterEach(self.cursors(text, somewhere, bytes, history)),
        };
        let cursors = if let OwnedStart::AfterEach(cursors) = &start { &cursors[..] } else { &[] };
        let wire = match &start {
            OwnedStart::New => Start::New,
            OwnedStart::Last => Start::Last,
            OwnedStart::First => Start::First,
            OwnedStart::After(position) => Start::After(*position),
            OwnedStart::AfterEach(_) => Start::AfterEach(Cursors::new(cursors)),
        };
        self.send_valid(&Payload::Subscribe(Subscribe { subscription, topic: text, start: wire }));
        self.received.request(self.sent, Request::Subscribe { subscription, text, start });
    }

    fn cursors(
        &self,
        text: &str,
        somewhere: Position,
        bytes: &mut Bytes<'_>,
        history: &History,
    ) -> Vec<Cursor> {
        let partitions: Vec<_> = history.classes.partitions_of_filter(text).collect();
        let mut cursors: Vec<Cursor> = partitions
            .into_iter()
            .filter(|_| bytes.pick(4) != 3)
            .map(|partition| partition.number())
            .map(|partition| {
                let known = history.last(partition, text).filter(|_| somewhere.generation.0 == 1);
                let back = |known: Position| {
                    let offset = known.offset.0.saturating_sub(somewhere.offset.0 % 4);
                    Position { offset: Offset(offset), ..known }
                };
                Cursor { partition, position: known.map_or(somewhere, back) }
            })
            .collect();
        cursors.sort_by_key(|cursor| cursor.partition);
        cursors
    }

    pub(super) fn unsubscribe(&mut self, bytes: &mut Bytes<'_>) {
        if self.is_valid() {
            let subscription = SubscriptionId(bytes.of(&[0, 1, 2, 3, 4, u32::MAX]));
            self.send_valid(&Payload::Unsubscribe(subscription));
            self.received.request(self.sent, Request::Unsubscribe(subscription));
        }
    }

    /// Sends a new publish, or an earlier one again, if the window allows it.
    pub(super) fn publish(
        &mut self,
        again: bool,
        many: bool,
        names: &Names,
        bytes: &mut Bytes<'_>,
        producers: &mut [Producer],
        history: &mut History,
    ) {
        if !self.is_valid() || !self.received.welcomed {
            return;
        }
        let producer = &mut producers[self.producer];
        let attempt = if again {
            let Some(at) = producer.sent.len().checked_sub(1 + bytes.pick(8)) else { return };
            producer.sent[at].clone()
        } else {
            let ttl_ms = bytes.of(&[None, None, None, Some(500), Some(2000)]);
            let size = bytes.of(&[8, 40, 200]);
            let topic = if many { bytes.of(&TEMPLATES) } else { bytes.of(&names.topics) };
            let count = if many { 1 + bytes.pick(KEYS.len()) } else { 0 };
            let (sent, body) = history.publish(ttl_ms.unwrap_or(0), size);
            let number = producer.number;
            producer.number += count.max(1) as u64;
            Attempt { number, topic, keys: KEYS[..count].to_vec(), ttl_ms, sent, body }
        };
        let retry_of = again.then(|| Generation(bytes.of(&[1, 1, 1, 2])));
        let Attempt { number, topic, ref keys, ttl_ms, sent, ref body } = attempt;
        let publish = Publish { number, topic, keys: Keys::new(keys), retry_of, ttl_ms, body };
        let size = u64::from(flow::credit(publish.payload_bytes() as u32));
        if !flow::fits_window(self.received.node_window, self.received.publish_bytes(), size) {
            return;
        }
        self.send_valid(&Payload::Publish(publish));
        let keys = keys.clone();
        self.received.request(self.sent, Request::Publish { topic, sent, keys, bytes: size });
        self.outgoing_publishes.push((self.outgoing.len(), sent));
        if !again {
            producer.sent.push(attempt);
        }
    }

    /// Acknowledges some of the received frames, and changes the window.
    pub(super) fn acknowledge(&mut self, bytes: &mut Bytes<'_>) {
        if self.is_valid() {
            self.window = bytes.of(&[1000, self.window, 0, 1, 4, 20]);
            let owed = self.received.acked.distance(self.received.last).unsigned_abs();
            let part = [owed, owed / 2, 1.min(owed), 0, owed.saturating_sub(1)];
            self.received.acked = self.received.acked.plus(bytes.of(&part));
            let payload = bytes.of(&[Payload::Ack, Payload::WindowUpdate, Payload::Heartbeat, Payload::Ping]);
            self.send_valid(&payload);
        }
    }

    /// Acknowledges everything and opens the window. False if there was nothing to do.
    pub(super) fn catch_up(&mut self) -> bool {
        let behind = self.received.acked != self.received.last || self.window != u16::MAX;
        if !self.is_valid() || self.ended || !behind {
            return false;
        }
        self.window = u16::MAX;
        self.received.acked = self.received.last;
        self.send_valid(&Payload::Ack);
        true
    }

    /// Violates the protocol.
    pub(super) fn send_invalid(&mut self, bytes: &mut Bytes<'_>) {
        if !self.is_valid() {
            return;
        }
        self.received.must_close = true;
        let back = Seq(self.received.acked.0.wrapping_sub(1));
        match bytes.pick(4) {
            0 => self.send(&Payload::Ack, self.received.last.plus(1000)),
            1 => self.send(&Payload::Ack, back),
            2 => {
                self.sent = self.sent.next();
                self.send_valid(&Payload::Heartbeat);
            }
            _ => self.send_valid(&Payload::Hello(Hello {
                features: Features::NONE,
                window_unit_log2: 4,
                producer: ProducerId(0),
                agent: "",
                system: SystemStart::None,
                token: "",
            })),
        }
        self.received.unchecked = true;
    }

    /// Sends arbitrary bytes.
    pub(super) fn send_raw(&mut self, bytes: &mut Bytes<'_>) {
        let count = 1 + bytes.pick(24);
        let raw = bytes.raw(count);
        if !self.ending && !raw.is_empty() {
            self.received.unchecked = true;
            self.outgoing.extend_from_slice(raw);
        }
    }

    pub(super) fn send_bye(&mut self) {
        if self.is_valid() {
            self.send_valid(&Payload::bye(CloseCode::Normal));
            self.received.must_close = true;
            self.received.unchecked = true;
        }
    }

    /// The shard has accepted the first `count` bytes.
    pub(super) fn accepted(&mut self, count: usize, history: &mut History, now: Time) {
        self.outgoing.drain(..count);
        self.outgoing_publishes.retain_mut(|(end, sent)| {
            let whole = *end <= count;
            if whole {
                history.received(*sent, now);
            } else {
                *end -= count;
            }
            !whole
        });
    }
}
