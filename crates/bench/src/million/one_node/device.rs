//! [`Device`]: an MQTT 3.1.1 client with a persistent session and a will.

use super::crowd::{Received, connect_from};
use multibeam_wire::mqtt::{Connect, Filters, Options, Packet, Properties, Publish, Qos, Version, decode};
use multibeam_wire::{Direction, Step};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

/// The only packets that are longer are large messages. They are counted, and not decoded.
const PACKET_BYTES_MAX: usize = 1024;

/// A connection with a blocking socket.
pub(super) struct Device {
    pub(super) stream: TcpStream,
    number: usize,
    /// The beginning of a short packet.
    partial: Vec<u8>,
    /// The bytes of a large message that have not arrived yet.
    missing: usize,
}

impl Device {
    /// It subscribes to a topic of its own as soon as it has got its CONNACK.
    pub(super) fn connect(node: SocketAddr, from: Ipv4Addr, number: usize) -> io::Result<Self> {
        let mut device = Self { stream: connect_from(from, node)?, number, partial: Vec::new(), missing: 0 };
        let topic = format!("status/{number}");
        let will =
            Publish { topic: &topic, payload: b"offline", qos: Qos::AtLeastOnce, ..Publish::default() };
        let client_id = &format!("device-{number}");
        device.send(&Packet::Connect(Connect { client_id, will: Some(will), ..Connect::default() }))?;
        Ok(device)
    }

    pub(super) fn subscribe(&mut self, filter: &str, qos: Qos) -> io::Result<()> {
        let mut buffer = Vec::new();
        let filters = Filters::encode(&[(filter, Some(Options(qos as u8)))], &mut buffer);
        self.send(&Packet::Subscribe { id: 1, properties: Properties::NONE, filters })
    }

    pub(super) fn publish(&mut self, topic: &str, payload: &[u8]) -> io::Result<()> {
        self.send(&Packet::Publish(Publish { topic, payload, ..Publish::default() }))
    }

    fn send(&mut self, packet: &Packet<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        packet.encode(Version::V3, &mut bytes);
        self.stream.write_all(&bytes)
    }

    /// Reads once, into a buffer that all devices share.
    pub(super) fn receive(&mut self, buffer: &mut [u8]) -> io::Result<Received> {
        let length = self.stream.read(buffer)?;
        let mut received = Received::default();
        received.end = (length == 0).then(|| "the node has closed a connection".to_owned());
        let skipped = self.missing.min(length);
        self.missing -= skipped;
        received.deliveries += u64::from(skipped > 0 && self.missing == 0);
        let bytes = [&std::mem::take(&mut self.partial), &buffer[skipped..length]].concat();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            match decode(rest, Version::V3, Direction::ToClient, usize::MAX).map_err(io::Error::other)? {
                Step::Frame(packet, length) => {
                    self.handle_packet(&packet, &mut received)?;
                    rest = &rest[length..];
                }
                Step::Partial(length) if length > PACKET_BYTES_MAX => {
                    self.missing = length - rest.len();
                    break;
                }
                Step::Partial(_) => {
                    self.partial = rest.to_vec();
                    break;
                }
            }
        }
        Ok(received)
    }

    fn handle_packet(&mut self, packet: &Packet<'_>, received: &mut Received) -> io::Result<()> {
        if matches!(packet, Packet::ConnAck { reason: 0, .. }) {
            return self.subscribe(&format!("command/{}", self.number), Qos::AtLeastOnce);
        } else if matches!(packet, Packet::SubAck { reasons: [1], .. }) {
            received.is_subscribed = true;
        } else if matches!(packet, Packet::Publish(_) | Packet::SubAck { reasons: [0], .. }) {
            // The SUBACK for a further subscription counts as its first delivery.
            received.deliveries += 1;
        } else {
            received.end = Some(format!("the node has sent {packet:?}"));
        }
        Ok(())
    }
}
