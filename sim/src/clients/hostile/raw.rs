//! Hostile client's connection: sends arbitrary frames and bytes, and checks every frame of the node.

use crate::clients::Shared;
use crate::clients::transport::{TransportStream, Transports};
use crate::history::HostileEnd;
use crate::monitors::client_connections::MonitoredConnection;
use crate::plan::{CLIENT_PORT, TransportKind};
use multibeam_testkit::raw_client::{self, RawClient};
use multibeam_wire::{Bye, ChannelId, Features, Frame, Hello, Payload, Reject, Seq, Start, SubscriptionId};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};
use turmoil::net::TcpStream;

/// Bytes per write: the simulated network limits segments, not bytes.
const CHUNK: usize = 256;

const WRITE_MAX: Duration = Duration::from_secs(3);

const CONNECT_MAX: Duration = Duration::from_secs(2);

/// How long after its time-out a close may arrive. It covers the linger of the node and the network.
const CLOSE_DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) struct Raw {
    pub(super) shared: Rc<Shared>,
    stream: TransportStream<TcpStream>,
    connection: MonitoredConnection,
    pub(super) client: RawClient,
    /// Requests that got an ERROR.
    pub(super) refused: Vec<Seq>,
    /// Topics by subscription, for messages whose body is their topic.
    pub(super) topics: BTreeMap<SubscriptionId, &'static str>,
    /// Channels announced by the node.
    channels: BTreeMap<ChannelId, SubscriptionId>,
    /// The channels of PARTS frames, whose subscription the next SUBSCRIBED names.
    earlier_channels: Vec<ChannelId>,
    /// Invalid bytes were sent, so acknowledgements are not checked.
    pub(super) sent_invalid: bool,
    pub(super) end: HostileEnd,
}

impl Raw {
    /// Returns `None` if the connection fails.
    pub(super) async fn connect(shared: &Rc<Shared>, node: usize, label: String) -> Option<Self> {
        Self::connect_by(shared, node, label, TransportKind::Plain).await
    }

    pub(super) async fn connect_by(
        shared: &Rc<Shared>,
        node: usize,
        label: String,
        transport: TransportKind,
    ) -> Option<Self> {
        let deadline = Instant::now() + CONNECT_MAX;
        let stream =
            timeout_at(deadline, TcpStream::connect((shared.name(node), CLIENT_PORT))).await.ok()?.ok()?;
        Some(Self {
            shared: Rc::clone(shared),
            stream: Transports::new(transport).open(stream, shared.time_us()),
            connection: shared.monitor.open(format!("hostile {label}"), None),
            client: RawClient::new(0),
            channels: BTreeMap::new(),
            earlier_channels: Vec::new(),
            refused: Vec::new(),
            topics: BTreeMap::new(),
            sent_invalid: false,
            end: HostileEnd { label, ..HostileEnd::default() },
        })
    }

    pub(super) fn into_end(mut self) -> HostileEnd {
        self.end.is_unframed |= !self.stream.is_open();
        self.end
    }

    /// Listens for as long as the node may take to close a silent connection: three heartbeats, or its time
    /// for HELLO.
    pub(super) async fn wait_for_close(&mut self) {
        let knobs = &self.shared.plan.node;
        let timeout = Duration::from_millis(knobs.hello_timeout_ms.max(3 * knobs.heartbeat_ms));
        self.listen(timeout + CLOSE_DELAY_MAX).await;
    }

    /// Returns false if the node does not take the bytes.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> bool {
        let deadline = Instant::now() + WRITE_MAX;
        for chunk in bytes.chunks(CHUNK) {
            match timeout_at(deadline, self.stream.write_all(chunk)).await {
                Ok(Ok(())) if self.sent_invalid => {}
                Ok(Ok(())) => self.connection.client_sent(chunk),
                Ok(Err(_)) | Err(_) => return false,
            }
        }
        true
    }

    /// Encodes a frame with the next sequence number.
    pub(super) fn frame(&mut self, payload: &Payload<'_>, window: u16) -> Vec<u8> {
        self.client.window = window;
        self.client.encode(payload)
    }

    /// HELLO with a window unit of 16 bytes, and with the token of the hostile user. Producers with an even
    /// id ask for compact headers.
    pub(super) fn hello(&mut self, producer: u64, window: u16) -> Vec<u8> {
        self.hello_with(super::token(&self.shared), producer, window)
    }

    /// As [`Raw::hello`], with another token.
    pub(super) fn hello_with(&mut self, token: Option<String>, producer: u64, window: u16) -> Vec<u8> {
        let mut hello = Self::hello_of(producer);
        if let Some(token) = &token {
            hello.features = hello.features.with(Features::TOKEN);
            hello.token = token;
        }
        self.frame(&Payload::Hello(hello), window)
    }

    pub(super) fn hello_of(producer: u64) -> Hello<'static> {
        let features = if producer.is_multiple_of(2) { Features::COMPACT } else { Features::NONE };
        Hello { features, agent: "hostile", ..raw_client::hello(producer.into()) }
    }

    /// SUBSCRIBE to one of the plan's topics.
    pub(super) fn subscribe(&mut self, topic: usize, window: u16) -> Vec<u8> {
        let shared = Rc::clone(&self.shared);
        let topics = &shared.plan.workload.topics;
        let topic = &topics[topic % topics.len()];
        self.frame(&raw_client::subscribe(1, topic, Start::New), window)
    }

    pub(super) async fn shutdown(&mut self) {
        let _ = self.stream.shutdown().await;
    }

    /// Reads for `span`. Returns whether the connection has ended.
    pub(super) async fn listen(&mut self, span: Duration) -> bool {
        let deadline = Instant::now() + span;
        let mut buffer = [0; 512];
        while !self.end.closed {
            match timeout_at(deadline, self.stream.read(&mut buffer)).await {
                Err(_) => return false,
                Ok(Err(error)) if error.kind() == std::io::ErrorKind::InvalidData => {
                    self.broken(error.to_string());
                    self.end.closed = true;
                }
                Ok(Ok(0) | Err(_)) => self.end.closed = true,
                Ok(Ok(_)) if self.end.is_unframed => {}
                Ok(Ok(count)) => {
                    if !self.sent_invalid {
                        self.connection.client_received(&buffer[..count]);
                    }
                    self.take(&buffer[..count]);
                }
            }
        }
        true
    }

    fn take(&mut self, bytes: &[u8]) {
        if !self.end.byes.is_empty() {
            self.broken("bytes after BYE".to_owned());
        }
        self.client.push(bytes);
        let sent = self.client.sent;
        loop {
            self.end.rest = self.client.pending_bytes();
            let frame = match self.client.next_frame() {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(error) => return self.broken(error),
            };
            self.end.frames += 1;
            let ack_seq = frame.header.ack_seq;
            if !self.sent_invalid && ack_seq.distance(sent) < 0 {
                return self.broken(format!("{ack_seq:?} acknowledged, {sent:?} sent"));
            }
            if let Err(error) = check_topic(&frame, &self.topics, &self.channels) {
                return self.broken(error);
            }
            if let Payload::Bye(Bye { code, .. }) | Payload::Reject(Reject { code, .. }) = frame.payload {
                self.end.byes.push(code);
            } else if let Payload::Parts(parts) = frame.payload {
                self.earlier_channels.extend(parts.iter().map(|part| part.channel));
            } else if let Payload::Subscribed(told) = frame.payload {
                let channels =
                    self.earlier_channels.drain(..).chain(told.parts.iter().map(|part| part.channel));
                self.channels.extend(channels.map(|channel| (channel, told.subscription)));
            } else if let Payload::Error(refusal) = frame.payload {
                self.refused.push(refusal.ref_seq);
            }
        }
    }

    fn broken(&mut self, what: String) {
        self.end.broken.get_or_insert(what);
    }
}

/// Checks that the message belongs to the subscribed topic.
fn check_topic(
    frame: &Frame<'_>,
    subscriptions: &BTreeMap<SubscriptionId, &'static str>,
    channels: &BTreeMap<ChannelId, SubscriptionId>,
) -> Result<(), String> {
    let Payload::Delivery(delivery) = &frame.payload else { return Ok(()) };
    let Some(subscription) = channels.get(&delivery.channel) else {
        return Err(format!("{:?} was never announced", delivery.channel));
    };
    match subscriptions.get(subscription) {
        Some(topic) if topic.as_bytes() != delivery.body => Err(format!(
            "the subscription to {topic} received a message of {}",
            String::from_utf8_lossy(delivery.body)
        )),
        Some(_) | None => Ok(()),
    }
}
