//! A scripted node for one connection: encodes what a test sends, and checks the headers of received frames.

use multibeam_client::{Cursor, PartitionId, Start};
use multibeam_wire::{
    self as wire, Addresses, ChannelId, Delivery, Direction, Encoder, Features, Generation, Header, Inbound,
    KeyResult, Metadata, Offset, Part, Parts, Payload, Position, Receipt, Receipts, Results, Seq, Subscribed,
    SubscriptionId, SystemStart, Welcome, WindowUnit,
};

/// A frame received from the client, with owned content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientFrame {
    Hello {
        agent: String,
        features: Features,
        system: SystemStart,
    },
    Publish {
        number: u64,
        topic: String,
        keys: Vec<String>,
        ttl_ms: Option<u64>,
        retry_of: Option<u64>,
        body: Vec<u8>,
    },
    Subscribe {
        id: SubscriptionId,
        topic: String,
        start: Start,
    },
    Replay(SubscriptionId, wire::Replay, Vec<wire::Cursor>),
    Join(SubscriptionId),
    Unsubscribe(SubscriptionId),
    Token(String),
    Ping,
    /// The length of the piece.
    Body(usize),
    Ack,
    WindowUpdate,
    Bye(u16),
}

pub struct Node {
    inbound: Inbound,
    encoder: Encoder,
    offered: Features,
    /// Supported features.
    pub features: Features,
    /// The token of HELLO.
    pub token: String,
    pub last_sent: Seq,
    pub last_received: Seq,
    pub acked_by_client: Seq,
    pub client_window: u16,
    /// `ack_seq` of the next frames.
    pub ack: Seq,
    pub window: u16,
    pub generation: u64,
    pub interval_ms: u32,
    pub requests_max: u32,
    pub has_lease: bool,
    /// Other nodes that WELCOME names.
    pub others: Vec<&'static str>,
}

impl Node {
    pub fn new() -> Self {
        Self {
            inbound: Inbound::new(Direction::ToNode),
            encoder: Encoder::new(),
            offered: Features::NONE,
            features: Features::COMPACT.with(Features::RECEIPTS).with(Features::NODES).with(Features::TOKEN),
            token: String::new(),
            last_sent: Seq(0),
            last_received: Seq(0),
            acked_by_client: Seq(0),
            client_window: 0,
            ack: Seq(0),
            window: 1000,
            generation: 1,
            interval_ms: 10_000,
            requests_max: 256,
            has_lease: true,
            others: Vec::new(),
        }
    }

    pub fn receive(&mut self, bytes: &[u8]) -> Vec<(Header, ClientFrame)> {
        let mut received = Vec::new();
        self.inbound.push(bytes);
        while let Some(frame) = self.inbound.next_frame().expect("well-formed frames") {
            let header = frame.header;
            if header.frame_type.sequenced() {
                self.last_received = self.last_received.next();
            }
            assert_eq!(header.seq, self.last_received, "frame numbers have no holes: {header:?}");
            assert!(self.acked_by_client.distance(header.ack_seq) >= 0, "acknowledgements never go back");
            assert!(header.ack_seq.distance(self.last_sent) >= 0, "nothing unsent is acknowledged");
            if let Payload::Hello(hello) = &frame.payload {
                self.offered = hello.features;
                hello.token.clone_into(&mut self.token);
            }
            self.acked_by_client = header.ack_seq;
            self.client_window = header.window;
            received.push((header, owned(&frame.payload)));
        }
        received
    }

    pub fn frame(&mut self, payload: &Payload<'_>) -> Vec<u8> {
        if payload.frame_type().sequenced() {
            self.last_sent = self.last_sent.next();
        }
        let mut out = Vec::new();
        self.encoder.encode(payload, self.last_sent, self.ack, self.window, &mut out);
        out
    }

    pub fn welcome(&mut self) -> Vec<u8> {
        let others = self.others.clone();
        self.inbound.established();
        let features = self.offered.both(self.features);
        let welcome = self.frame(&Payload::Welcome(Welcome {
            features,
            window_unit: WindowUnit::DEFAULT,
            heartbeat_interval_ms: self.interval_ms,
            generation: Generation(self.generation),
            session: 7,
            requests_in_flight_max: self.requests_max,
            has_lease: self.has_lease,
            addresses: Addresses::new(&others),
            user: "",
        }));
        if features.has(Features::COMPACT) {
            self.inbound.agree_compact();
            self.encoder.agree_compact();
        }
        welcome
    }

    /// Acknowledges everything up to `seq` in a frame of its own.
    pub fn acks(&mut self, seq: u32) -> Vec<u8> {
        self.ack = Seq(seq);
        self.frame(&Payload::Ack)
    }

    pub fn subscribed(&mut self, id: SubscriptionId, from: u64, head: u64) -> Vec<u8> {
        let part = Part { channel: channel(id), partition: TOPIC_PARTITION, ..self.part(0, from, head) };
        self.subscribed_to(id, &[part])
    }

    pub fn subscribed_to(&mut self, id: SubscriptionId, parts: &[Part]) -> Vec<u8> {
        self.frame(&Payload::Subscribed(Subscribed { subscription: id, parts: Parts::new(parts) }))
    }

    /// Part of a filter in `partition`, on the channel [`filter_channel`].
    pub fn part(&self, partition: u32, from: u64, head: u64) -> Part {
        Part {
            channel: filter_channel(partition),
            partition,
            from: Position::new(self.generation, from),
            head: Position::new(self.generation, head),
            count: head - from,
            gap: false,
            waits: false,
        }
    }

    /// A delivery that names its topic, for a filter or the system subscription.
    pub fn delivery_of(&mut self, channel: ChannelId, topic: &str, offset: u64, prev: u64) -> Vec<u8> {
        let (position, prev) = (Position::new(self.generation, offset), Offset(prev));
        let body = topic.as_bytes();
        self.frame(&Payload::Delivery(Delivery {
            channel,
            position,
            prev,
            skipped: false,
            topic: Some(topic),
            metadata: Metadata::default(),
            body,
        }))
    }

    /// Acknowledges everything up to `seq`, with receipts.
    pub fn acks_with(&mut self, seq: u32, receipts: &[Receipt]) -> Vec<u8> {
        self.ack = Seq(seq);
        self.frame(&Payload::Receipts(Receipts::new(receipts)))
    }

    /// Acknowledges everything up to `seq`, with the results of a publish with keys.
    pub fn acks_keys(&mut self, seq: u32, publish: u32, results: &[KeyResult]) -> Vec<u8> {
        self.ack = Seq(seq);
        self.frame(&Payload::Results(Results::new(Seq(publish), results)))
    }

    pub fn delivery(&mut self, id: SubscriptionId, offset: u64, prev: u64, body: &[u8]) -> Vec<u8> {
        let position = Position::new(self.generation, offset);
        let (channel, prev) = (channel(id), Offset(prev));
        self.frame(&Payload::Delivery(Delivery {
            channel,
            position,
            prev,
            skipped: false,
            topic: None,
            metadata: Metadata::default(),
            body,
        }))
    }
}

/// The partition of topics subscribed to by name.
pub const TOPIC_PARTITION: u32 = 3 << 16 | 5;

/// The channel of a filter in a partition.
pub fn filter_channel(partition: u32) -> ChannelId {
    ChannelId(5_000 + partition)
}

/// The channel of a subscription to one topic.
pub fn channel(id: SubscriptionId) -> ChannelId {
    ChannelId(1_000 - id.0)
}

fn owned(payload: &Payload<'_>) -> ClientFrame {
    match payload {
        Payload::Hello(hello) => ClientFrame::Hello {
            agent: hello.agent.to_owned(),
            features: hello.features,
            system: hello.system,
        },
        Payload::Publish(publish) => ClientFrame::Publish {
            number: publish.number,
            topic: publish.topic.to_owned(),
            keys: publish.keys.iter().map(str::to_owned).collect(),
            ttl_ms: publish.ttl_ms,
            retry_of: publish.retry_of.map(|generation| generation.0),
            body: publish.body.to_vec(),
        },
        Payload::Subscribe(it) if matches!(it.start, wire::Start::Group(_)) => {
            ClientFrame::Join(it.subscription)
        }
        Payload::Subscribe(wire::Subscribe {
            subscription,
            start: wire::Start::Replay(replay, cursors),
            ..
        }) => ClientFrame::Replay(*subscription, *replay, cursors.iter().collect()),
        Payload::Subscribe(it) => ClientFrame::Subscribe {
            id: it.subscription,
            topic: it.topic.to_owned(),
            start: start(&it.start),
        },
        Payload::Unsubscribe(id) => ClientFrame::Unsubscribe(*id),
        Payload::Body(piece) => ClientFrame::Body(piece.len()),
        Payload::Ping => ClientFrame::Ping,
        Payload::Ack => ClientFrame::Ack,
        Payload::WindowUpdate => ClientFrame::WindowUpdate,
        Payload::Bye(bye) => ClientFrame::Bye(bye.code),
        Payload::Token(token) => ClientFrame::Token((*token).to_owned()),
        Payload::Delivery(_)
        | Payload::Authorized(_)
        | Payload::Welcome(_)
        | Payload::Subscribed(_)
        | Payload::Gap(_)
        | Payload::Error(_)
        | Payload::GoAway(_)
        | Payload::Reject(_)
        | Payload::Results(_)
        | Payload::Heartbeat
        | Payload::Progress(_)
        | Payload::Parts(_)
        | Payload::SubscriptionToken(_)
        | Payload::SubscriptionAuthorized(_)
        | Payload::Unsubscribed(_)
        | Payload::Cursors(_)
        | Payload::Receipts(_) => panic!("{payload:?} from a client"),
    }
}

fn start(start: &wire::Start<'_>) -> Start {
    match start {
        wire::Start::New => Start::New,
        wire::Start::Last => Start::Last,
        wire::Start::First => Start::First,
        wire::Start::After(position) => Start::from(*position),
        wire::Start::Group(_) | wire::Start::UnorderedGroup(_) | wire::Start::Replay(..) => {
            unreachable!("{start:?} has a frame of its own")
        }
        wire::Start::AfterEach(cursors) => {
            let parts = cursors.iter().map(|it| (PartitionId(it.partition), it.position));
            Start::After(Cursor::of_filter(parts).expect("a cursor of a filter"))
        }
    }
}
