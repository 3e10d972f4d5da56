//! One MQTT connection of a simulated device.

use super::Stage;
use crate::plan::CLIENT_PORT;
use multibeam_wire::mqtt::{
    Connect, Filters, Options, Packet, Properties, Property, Publish, Qos, Value, Version, decode,
};
use multibeam_wire::{Direction, Step};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};
use turmoil::net::TcpStream;

const KEEP_ALIVE_S: u16 = 3;
const PING_EACH: Duration = Duration::from_secs(1);

/// The client gives up a connection on which it has heard nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Link {
    stream: TcpStream,
    version: Version,
    input: Vec<u8>,
    pinged_at: Instant,
    heard_at: Instant,
}

impl Link {
    /// Returns the link once it is accepted, and whether its session was present.
    pub(super) async fn connect(
        stage: &Stage,
        node: usize,
        (client_id, version, is_clean): (&str, Version, bool),
        will: Option<Publish<'_>>,
    ) -> Option<(Self, bool)> {
        let permit = stage.permits.acquire().await.ok()?;
        let stream = timeout(SILENCE_MAX, TcpStream::connect((stage.world.name(node), CLIENT_PORT)))
            .await
            .ok()?
            .ok()?;
        drop(permit);
        let (mut encoded, now) = (Vec::new(), Instant::now());
        let mut link = Self { stream, version, input: Vec::new(), pinged_at: now, heard_at: now };
        Property::SessionExpiry.put(Value::Number(if is_clean { 0 } else { 3600 }), &mut encoded);
        Property::ReceiveMaximum.put(Value::Number(stage.draw(2..=40) as u32), &mut encoded);
        let properties = Properties::from_encoded(&encoded);
        let connect = Connect {
            version,
            is_clean,
            keep_alive_s: KEEP_ALIVE_S,
            properties,
            client_id,
            will,
            ..Connect::default()
        };
        link.send(&Packet::Connect(connect)).await?;
        let answer = link.poll(now + SILENCE_MAX).await??;
        let Packet::ConnAck { is_session_present, reason: 0, .. } = link.decode(&answer) else { return None };
        Some((link, is_session_present))
    }

    /// `None` if the connection has failed.
    pub(super) async fn send(&mut self, packet: &Packet<'_>) -> Option<()> {
        let mut bytes = Vec::new();
        packet.encode(self.version, &mut bytes);
        timeout(SILENCE_MAX, self.stream.write_all(&bytes)).await.ok()?.ok()
    }

    pub(super) async fn subscribe(&mut self, id: u16, filters: &[(&str, Qos)]) -> Option<()> {
        let (filters, mut buffer): (Vec<_>, _) =
            (filters.iter().map(|(filter, qos)| (*filter, Some(Options(*qos as u8)))).collect(), Vec::new());
        self.send(&Packet::Subscribe {
            id,
            properties: Properties::NONE,
            filters: Filters::encode(&filters, &mut buffer),
        })
        .await
    }

    /// The bytes of the next packet, if one arrives in time. The outer `None` means that the connection has failed.
    pub(super) async fn poll(&mut self, until: Instant) -> Option<Option<Vec<u8>>> {
        loop {
            if let Step::Frame(_, length) = self.step(&self.input) {
                return Some(Some(self.input.drain(..length).collect()));
            }
            let now = Instant::now();
            if now >= self.heard_at + SILENCE_MAX {
                return None;
            } else if now >= until {
                return Some(None);
            } else if now >= self.pinged_at + PING_EACH {
                self.pinged_at = now;
                self.send(&Packet::PingReq).await?;
            }
            let mut chunk = [0; 512];
            if let Ok(read) =
                timeout_at(until.min(self.pinged_at + PING_EACH), self.stream.read(&mut chunk)).await
            {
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
    pub(super) fn decode<'a>(&self, bytes: &'a [u8]) -> Packet<'a> {
        let Step::Frame(packet, _) = self.step(bytes) else { unreachable!("the packet is complete") };
        packet
    }
}
