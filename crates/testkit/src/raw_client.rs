//! Raw client: the client's end of a connection, for tests that choose each frame themselves.
//!
//! It numbers and encodes the frames that a test sends, and decodes those of the node. It does no I/O and
//! sends nothing by itself. It shares only `multibeam-wire` with the client library, so that both do not have
//! the same errors.

use multibeam_wire::{
    Direction, Encoder, Features, Frame, Hello, Inbound, Payload, ProducerId, Publish, Seq, Start, Subscribe,
    SubscriptionId, SystemStart, WindowUnit, flow,
};

#[derive(Debug)]
pub struct RawClient {
    /// The last sequenced frame that was encoded.
    pub sent: Seq,
    /// The last one that the node has acknowledged.
    pub acked: Seq,
    /// The last sequenced frame of the node.
    pub received: Seq,
    /// What the next frames acknowledge; `None` means everything received.
    pub ack: Option<Seq>,
    /// Window in the next frames, in the unit of the HELLO.
    pub window: u16,
    encoder: Encoder,
    inbound: Inbound,
    /// WELCOME has agreed on compact headers.
    is_compact: bool,
}

impl RawClient {
    #[must_use]
    pub fn new(window: u16) -> Self {
        Self {
            sent: Seq(0),
            acked: Seq(0),
            received: Seq(0),
            ack: None,
            window,
            encoder: Encoder::new(),
            inbound: Inbound::new(Direction::ToClient),
            is_compact: false,
        }
    }

    /// Encodes a frame with the next sequence number.
    pub fn encode(&mut self, payload: &Payload<'_>) -> Vec<u8> {
        if payload.frame_type().sequenced() {
            self.sent = self.sent.next();
        }
        let mut bytes = Vec::new();
        self.encoder.encode(payload, self.sent, self.ack.unwrap_or(self.received), self.window, &mut bytes);
        bytes
    }

    /// Takes bytes that came from the node.
    pub fn push(&mut self, bytes: &[u8]) {
        self.inbound.push(bytes);
    }

    /// Bytes that were pushed and not decoded yet.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.inbound.pending_bytes()
    }

    /// Decodes the next frame, if it is complete.
    ///
    /// # Errors
    /// If the frame is invalid, or has a wrong sequence number.
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, String> {
        if self.is_compact {
            self.inbound.agree_compact();
        }
        let Some(frame) = self.inbound.next_frame().map_err(|error| error.to_string())? else {
            return Ok(None);
        };
        flow::in_order(self.received, &frame.header).map_err(|error| error.to_string())?;
        self.received = frame.header.seq;
        self.acked = frame.header.ack_seq;
        if matches!(frame.payload, Payload::Welcome(welcome) if welcome.features.has(Features::COMPACT)) {
            self.is_compact = true;
            self.encoder.agree_compact();
        }
        Ok(Some(frame))
    }
}

/// A HELLO without features, with the smallest window unit, that asks for new messages of the system topics.
#[must_use]
pub fn hello(producer: u128) -> Hello<'static> {
    Hello {
        features: Features::NONE,
        window_unit_log2: u64::from(WindowUnit::SMALLEST.log2()),
        producer: ProducerId(producer),
        agent: "test",
        system: SystemStart::New,
        token: "",
    }
}

#[must_use]
pub const fn publish<'a>(number: u64, topic: &'a str, body: &'a [u8]) -> Payload<'a> {
    Payload::Publish(Publish::new(number, topic, body))
}

#[must_use]
pub const fn subscribe<'a>(subscription: u32, topic: &'a str, start: Start<'a>) -> Payload<'a> {
    Payload::Subscribe(Subscribe { subscription: SubscriptionId(subscription), topic, start, presence: true })
}
