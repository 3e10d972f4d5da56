//! A client with a blocking socket, of any kind.

use crate::sdk_load::fresh_seed;
use multibeam_transport::client::{self, Client};
use multibeam_wire::{
    Direction, Encoder, Features, Hello, Inbound, Payload, ProducerId, Publish, Seq, Start, Subscribe,
    SubscriptionId, SystemStart,
};
use rustls::time_provider::DefaultTimeProvider;
use serde::Serialize;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// 256 KiB, as in the SDK, which acknowledges after a quarter of it.
const WINDOW: u16 = 256;
const WINDOW_UNIT_LOG2: u64 = 10;
const ACKED_EACH_BYTES: usize = 64 << 10;

const READ_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Kind {
    Plain,
    WebSocket,
    Tls,
    Both,
}

impl Kind {
    pub(super) const ALL: [Self; 4] = [Self::Plain, Self::WebSocket, Self::Tls, Self::Both];
}

pub(super) struct Peer {
    stream: TcpStream,
    client: Client,
    inbound: Inbound,
    encoder: Encoder,
    /// The last frame that was sent, and the last one that the node has acknowledged.
    sent: Seq,
    acked: Seq,
    received: Seq,
    unacked_bytes: usize,
    /// Body lengths of deliveries that [`Peer::receive`] has not counted.
    deliveries: Vec<usize>,
}

impl Peer {
    /// Begins the handshakes of the transport. TLS sessions are not resumed.
    pub(super) fn connect(address: SocketAddr, kind: Kind) -> Result<Self, String> {
        let open = || {
            let stream = TcpStream::connect(address)?;
            stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(READ_MAX))).map(|()| stream)
        };
        let has_tls = matches!(kind, Kind::Tls | Kind::Both);
        let tls = has_tls.then(|| Arc::new(client::config(Arc::new(DefaultTimeProvider))));
        let mut peer = Self {
            stream: open().map_err(|error| format!("can't connect to {address}: {error}"))?,
            client: Client::new(tls, matches!(kind, Kind::WebSocket | Kind::Both)),
            inbound: Inbound::new(Direction::ToClient),
            encoder: Encoder::new(),
            sent: Seq(0),
            acked: Seq(0),
            received: Seq(0),
            unacked_bytes: 0,
            deliveries: Vec::new(),
        };
        peer.flush().map(|()| peer)
    }

    /// Completes the TLS handshake, and closes the connection once the server has sent a ticket.
    pub(super) fn end_handshake(mut self) -> Result<(), String> {
        while self.client.tls.as_ref().is_some_and(|tls| tls.tls13_tickets_received() == 0) {
            self.read()?;
        }
        Ok(())
    }

    pub(super) fn subscribed(address: SocketAddr, kind: Kind, topic: &str) -> Result<Self, String> {
        let mut peer = Self::connect(address, kind)?;
        let hello = Hello {
            features: Features::COMPACT,
            window_unit_log2: WINDOW_UNIT_LOG2,
            producer: ProducerId(fresh_seed().into()),
            agent: "multibeam-bench",
            system: SystemStart::None,
            token: "",
        };
        let subscribe = Subscribe { subscription: SubscriptionId(1), topic, start: Start::New };
        peer.request([Payload::Hello(hello), Payload::Subscribe(subscribe)]).map(|()| peer)
    }

    /// Sends that many messages in one write, and waits until all are answered.
    pub(super) fn publish(&mut self, topic: &str, messages: u64, body: &[u8]) -> Result<(), String> {
        let first = u64::from(self.sent.0);
        self.request(
            (first..first + messages).map(|number| Payload::Publish(Publish::new(number, topic, body))),
        )
    }

    /// Waits for exactly that many deliveries with bodies of that length.
    pub(super) fn receive(&mut self, messages: u64, body_bytes: usize) -> Result<(), String> {
        while (self.deliveries.len() as u64) < messages {
            self.read()?;
        }
        if self.deliveries.len() as u64 > messages
            || self.deliveries.drain(..).any(|bytes| bytes != body_bytes)
        {
            return Err("a subscriber got a message that was not published".to_owned());
        }
        if self.unacked_bytes >= ACKED_EACH_BYTES { self.request([Payload::Ack]) } else { Ok(()) }
    }

    fn request<'a>(&mut self, payloads: impl IntoIterator<Item = Payload<'a>>) -> Result<(), String> {
        let mut frames = Vec::new();
        for payload in payloads {
            if payload.frame_type().sequenced() {
                self.sent = self.sent.next();
            }
            self.encoder.encode(&payload, self.sent, self.received, WINDOW, &mut frames);
        }
        self.unacked_bytes = 0;
        self.client.send(&frames, 0x1234_5678);
        self.flush()?;
        while self.acked != self.sent {
            self.read()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        let output = std::mem::take(&mut self.client.output);
        self.stream.write_all(&output).map_err(|error| format!("a client can't send: {error}"))
    }

    fn read(&mut self) -> Result<(), String> {
        let (mut bytes, mut frames) = ([0; 8 << 10], Vec::new());
        match self.stream.read(&mut bytes) {
            Ok(0) => return Err("the server closed a connection".to_owned()),
            Ok(count) => self.client.receive(&bytes[..count], &mut frames)?,
            Err(error) => return Err(format!("a client can't receive: {error}")),
        }
        self.inbound.push(&frames);
        self.unacked_bytes += frames.len();
        while let Some(frame) = self.inbound.next_frame().map_err(|error| error.to_string())? {
            (self.received, self.acked) = (frame.header.seq, frame.header.ack_seq);
            if let Payload::Delivery(delivery) = frame.payload {
                self.deliveries.push(delivery.body.len());
            } else if matches!(frame.payload, Payload::Welcome(_)) {
                self.inbound.agree_compact();
                self.encoder.agree_compact();
            } else if matches!(frame.payload, Payload::Gap(_) | Payload::Bye(_)) {
                return Err(format!("a client got {:?}", frame.payload));
            }
        }
        self.flush()
    }
}
