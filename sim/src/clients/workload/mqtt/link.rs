//! [`Link`]: one MQTT connection of a simulated client. Publishers, subscribers, devices and hostile clients
//! all use it.

use crate::clients::Shared;
use crate::clients::transport::{Stream, Transports};
use crate::plan::{CLIENT_PORT, TransportKind};
use multibeam_wire::mqtt::{
    Connect, Filters, Options, Packet, Properties, Property, Qos, Value, Version, decode, reason,
};
use multibeam_wire::{Direction, Step};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};
use turmoil::net::TcpStream;

pub(crate) const KEEP_ALIVE_S: u16 = 3;
const PING_EACH: Duration = Duration::from_secs(1);

/// The client gives up a connection on which it has heard nothing for this long. A slow cluster gets more
/// time.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Bytes per write: the simulated network limits segments, not bytes.
const WRITE_BYTES_MAX: usize = 256;

const NATIVE_FIRST_BYTE: u8 = 0x4d;

pub(crate) struct Link {
    stream: Box<dyn Stream>,
    version: Version,
    input: Vec<u8>,
    silence_max: Duration,
    heard_at: Instant,
    is_accepted: bool,
    /// `None` while it sends no pings, as before the CONNACK.
    pings_at: Option<Instant>,
}

/// Encodes properties whose values are numbers.
pub(crate) fn encode_numbers(properties: &[(Property, u32)]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (property, number) in properties {
        property.put(Value::Number(*number), &mut encoded);
    }
    encoded
}

impl Link {
    pub(crate) fn new(shared: &Shared, stream: impl Stream + 'static, version: Version) -> Self {
        Self {
            stream: Box::new(stream),
            version,
            input: Vec::new(),
            silence_max: SILENCE_MAX + Duration::from_millis(shared.plan.workload.extra_patience_ms),
            heard_at: Instant::now(),
            is_accepted: false,
            pings_at: None,
        }
    }

    /// Opens a connection on which the faults of the workload's clients do not act.
    pub(crate) async fn open(
        shared: &Shared,
        node: usize,
        transport: TransportKind,
        version: Version,
    ) -> Option<Self> {
        let stream =
            timeout(SILENCE_MAX, TcpStream::connect((shared.name(node), CLIENT_PORT))).await.ok()?.ok()?;
        Some(Self::new(shared, Transports::new(transport).open(stream, shared.time_us()), version))
    }

    /// Returns whether the session was present, or `None` if the connection is not accepted.
    pub(crate) async fn connect(&mut self, connect: Connect<'_>) -> Option<bool> {
        self.send(&Packet::Connect(connect)).await?;
        let answer = self.next().await?;
        let Packet::ConnAck { is_session_present, reason: reason::SUCCESS, .. } = self.decode(&answer) else {
            return None;
        };
        self.is_accepted = true;
        self.pings_at = Some(Instant::now() + PING_EACH);
        Some(is_session_present)
    }

    pub(crate) const fn version(&self) -> Version {
        self.version
    }

    pub(crate) const fn stop_pings(&mut self) {
        self.pings_at = None;
    }

    /// `None` if the connection has failed.
    pub(crate) async fn send(&mut self, packet: &Packet<'_>) -> Option<()> {
        let mut bytes = Vec::new();
        packet.encode(self.version, &mut bytes);
        self.send_bytes(&bytes).await
    }

    pub(crate) async fn send_bytes(&mut self, bytes: &[u8]) -> Option<()> {
        let write = async {
            for chunk in bytes.chunks(WRITE_BYTES_MAX) {
                self.stream.write_all(chunk).await?;
            }
            self.stream.flush().await
        };
        timeout(self.silence_max, write).await.ok()?.ok()
    }

    pub(crate) async fn subscribe(
        &mut self,
        id: u16,
        filters: &[(&str, Options)],
        properties: Properties<'_>,
    ) -> Option<()> {
        let filters: Vec<_> = filters.iter().map(|(filter, options)| (*filter, Some(*options))).collect();
        let mut buffer = Vec::new();
        self.send(&Packet::Subscribe { id, properties, filters: Filters::encode(&filters, &mut buffer) })
            .await
    }

    /// Subscribes to one filter, and waits for the SUBACK.
    pub(crate) async fn join(&mut self, filter: &str, qos: Qos) -> Option<()> {
        self.subscribe(u16::MAX, &[(filter, Options(qos as u8))], Properties::NONE).await?;
        self.wait_for(|packet| matches!(packet, Packet::SubAck { .. }).then_some(())).await
    }

    /// Reads packets until `select` returns something for one. Returns `None` if that takes too long.
    pub(crate) async fn wait_for<T>(&mut self, mut select: impl FnMut(Packet<'_>) -> Option<T>) -> Option<T> {
        let until = Instant::now() + SILENCE_MAX;
        loop {
            let bytes = self.poll(until).await??;
            if let Some(selected) = select(self.decode(&bytes)) {
                return Some(selected);
            }
        }
    }

    pub(crate) async fn unsubscribe(&mut self, id: u16, filters: &[&str]) -> Option<()> {
        let filters: Vec<_> = filters.iter().map(|filter| (*filter, None)).collect();
        let mut buffer = Vec::new();
        self.send(&Packet::Unsubscribe { id, filters: Filters::encode(&filters, &mut buffer) }).await
    }

    pub(crate) async fn disconnect(&mut self, reason: u8) {
        self.send(&Packet::Disconnect { reason, properties: Properties::NONE }).await;
    }

    /// Closes its half of the connection.
    pub(crate) async fn shut_down(&mut self) {
        self.stop_pings();
        _ = timeout(self.silence_max, self.stream.shutdown()).await;
    }

    /// The bytes of the next packet, or `None` if the connection has failed.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        self.poll(Instant::now() + self.silence_max).await?
    }

    /// Discards all packets for a while. Returns `None` as soon as the connection has failed.
    pub(crate) async fn idle(&mut self, duration: Duration) -> Option<()> {
        let until = Instant::now() + duration;
        while self.poll(until).await?.is_some() {}
        Some(())
    }

    /// The bytes of the next packet, if one arrives in time. The outer `None` means that the connection has
    /// failed.
    pub(crate) async fn poll(&mut self, until: Instant) -> Option<Option<Vec<u8>>> {
        loop {
            // A node that has read nothing of a client can't know its protocol, and closes it with a native
            // frame.
            if !self.is_accepted && self.input.first() == Some(&NATIVE_FIRST_BYTE) {
                return None;
            }
            if let Step::Frame(_, length) = self.step(&self.input) {
                return Some(Some(self.input.drain(..length).collect()));
            }
            let now = Instant::now();
            let fails_at = self.heard_at + self.silence_max;
            if now >= fails_at {
                return None;
            } else if now >= until {
                return Some(None);
            } else if self.pings_at.is_some_and(|at| now >= at) {
                self.pings_at = Some(now + PING_EACH);
                self.send(&Packet::PingReq).await?;
            }
            let wakes_at = until.min(self.pings_at.unwrap_or(fails_at));
            let mut chunk = [0; 512];
            if let Ok(read) = timeout_at(wakes_at, self.stream.read(&mut chunk)).await {
                self.input.extend_from_slice(&chunk[..read.ok().filter(|count| *count > 0)?]);
                self.heard_at = Instant::now();
            }
        }
    }

    fn step<'a>(&self, bytes: &'a [u8]) -> Step<Packet<'a>> {
        let step = decode(bytes, self.version, Direction::ToClient, usize::MAX);
        step.unwrap_or_else(|violation| panic!("the node has sent an invalid MQTT packet: {violation}"))
    }

    /// Decodes the result of [`Link::poll`].
    pub(crate) fn decode<'a>(&self, bytes: &'a [u8]) -> Packet<'a> {
        let Step::Frame(packet, _) = self.step(bytes) else { unreachable!("the packet is complete") };
        packet
    }
}
