//! A client of the load that speaks MQTT 3.1.1, which every broker understands. It has a clean session, and
//! no keep-alive.

use super::{Client, Context};
use anyhow::{Result, anyhow, bail};
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Filters, Options, Packet, Properties, Publish, Qos, Version, decode, names,
};
use multibeam_wire::{Direction, Step};

/// Publishes at QoS 1 that wait for their PUBACK.
const IN_FLIGHT_MAX: u32 = 256;

fn mqtt_name(native: &str) -> String {
    let mut name = String::new();
    names::from_native(native, &mut name);
    name
}

impl Client {
    /// Sends CONNECT and SUBSCRIBE in one segment.
    pub(super) fn begin_mqtt(&mut self, qos: Qos, context: &Context) {
        let client_id = format!("bench-{:016x}-{}", self.producer.0 as u64, self.index);
        let token = crate::token::from_environment();
        let username = token.is_some().then_some("bench");
        let password = token.as_deref().map(str::as_bytes);
        let connect =
            Connect { is_clean: true, client_id: &client_id, username, password, ..Connect::default() };
        Packet::Connect(connect).encode(Version::V3, &mut self.unsent);
        if let Some(topic) = self.topic {
            let filter = mqtt_name(&context.traffic.topic_name(topic));
            let mut buffer = Vec::new();
            let filters = Filters::encode(&[(&filter, Some(Options(qos as u8)))], &mut buffer);
            Packet::Subscribe { id: 1, properties: Properties::NONE, filters }
                .encode(Version::V3, &mut self.unsent);
        }
        self.requests_max = IN_FLIGHT_MAX;
        self.window_bytes = u32::MAX;
    }

    pub(super) fn put_mqtt_message(&mut self, qos: Qos, topic: &str, payload: &[u8]) {
        self.sent = if qos == Qos::AtMostOnce { self.sent } else { self.sent.next() };
        let id = 1 + (self.sent.0 % u32::from(u16::MAX)) as u16;
        Publish { qos, topic: &mqtt_name(topic), id, payload, ..Publish::default() }
            .encode(Version::V3, &mut self.unsent);
    }

    /// Handles the complete packets, and returns their total length.
    pub(super) fn mqtt_packets(&mut self, bytes: &[u8], context: &mut Context) -> Result<usize> {
        let mut used = 0;
        while let Step::Frame(packet, length) =
            decode(&bytes[used..], Version::V3, Direction::ToClient, usize::MAX)
                .map_err(|error| anyhow!("{error}"))?
        {
            self.mqtt_packet(&packet, context)?;
            used += length;
        }
        self.acknowledged();
        self.flush().map(|()| used)
    }

    fn mqtt_packet(&mut self, packet: &Packet<'_>, context: &mut Context) -> Result<()> {
        match *packet {
            Packet::ConnAck { reason: 0, .. } if self.topic.is_some() => {}
            Packet::ConnAck { reason: 0, .. } | Packet::SubAck { reasons: [0 | 1], .. } => {
                self.open_foreign(context)
            }
            Packet::ConnAck { reason, .. } => {
                bail!("the broker refused the connection with the code {reason}");
            }
            Packet::SubAck { .. } => bail!("the broker refused the subscription"),
            Packet::Publish(Publish { qos, id, payload, .. }) => {
                if qos != Qos::AtMostOnce {
                    Ack::new(AckKind::PubAck, id).encode(Version::V3, &mut self.unsent);
                }
                self.check_foreign(payload, context)?;
            }
            Packet::Ack(Ack { kind: AckKind::PubAck, .. }) => self.answered = self.answered.next(),
            Packet::Connect(_)
            | Packet::Ack(_)
            | Packet::Subscribe { .. }
            | Packet::Unsubscribe { .. }
            | Packet::UnsubAck { .. }
            | Packet::PingReq
            | Packet::PingResp
            | Packet::Disconnect { .. } => bail!("the broker sent {packet:?}"),
        }
        Ok(())
    }
}
