//! Publishes through MQTT. After a reconnect, the client repeats its unacknowledged packets in order, as the
//! standard demands.

use super::{Link, MqttClient, encode_properties, mqtt_name};
use crate::clients::workload::publisher::Draft;
use crate::history::{End, MqttEvent, PublishId, SessionEvent, What};
use multibeam_wire::mqtt::{Ack, AckKind, Packet, Properties, Property, Publish, Qos, Value, reason};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

pub(in crate::clients::workload) struct MqttPublisher {
    client: MqttClient,
    client_id: String,
    link: Option<Link>,
    /// A node has answered a packet in the present session.
    is_confirmed: bool,
    /// In the order in which they were first sent.
    in_flight: Vec<Outgoing>,
    last_id: u16,
    /// The topics that have an alias on the present connection.
    aliased: BTreeSet<usize>,
}

struct Outgoing {
    id: u16,
    draft: Draft,
    is_retained: bool,
    is_repeated: bool,
    /// PUBREC has come, so only the PUBREL is repeated.
    is_received: bool,
}

impl MqttPublisher {
    /// Each process has a session of its own.
    pub(in crate::clients::workload) fn new(client: MqttClient, process: usize) -> Self {
        Self {
            client_id: format!("publisher-{}-{process}", client.index),
            client,
            link: None,
            is_confirmed: false,
            in_flight: Vec::new(),
            last_id: 0,
            aliased: BTreeSet::new(),
        }
    }

    /// Sends new messages. Their results come during [`MqttPublisher::wait`].
    pub(in crate::clients::workload) async fn publish(&mut self, drafts: Vec<Draft>) {
        for draft in drafts {
            self.last_id = self.last_id % u16::MAX + 1;
            let is_retained =
                draft.ttl_ms.is_none() && self.client.random.chance(self.client.mqtt.retain_percent);
            if is_retained {
                self.client.shared.record(What::Mqtt(MqttEvent::Retained { publish: draft.publish }));
            }
            let outgoing =
                Outgoing { id: self.last_id, draft, is_retained, is_repeated: false, is_received: false };
            self.send(&outgoing).await;
            if self.client.mqtt.qos() == Qos::AtMostOnce {
                self.end(outgoing.draft.publish, End::Unknown);
            } else {
                self.in_flight.push(outgoing);
            }
        }
    }

    /// Handles the answers of the node for at least this long, and until the client is connected.
    pub(in crate::clients::workload) async fn wait(&mut self, duration: Duration) {
        let until = Instant::now() + duration;
        loop {
            let Some(link) = &mut self.link else {
                self.reconnect().await;
                continue;
            };
            match link.poll(until).await {
                None => self.link = None,
                Some(None) => return,
                Some(Some(bytes)) => {
                    if let Packet::Ack(ack) = link.decode(&bytes) {
                        self.handle_ack(ack).await;
                    }
                }
            }
        }
    }

    async fn reconnect(&mut self) {
        self.client.back_off().await;
        let (link, is_present) = self.client.connect(&self.client_id).await;
        self.link = Some(link);
        self.aliased.clear();
        let mut in_flight = std::mem::take(&mut self.in_flight);
        if !is_present {
            for outgoing in in_flight.iter().filter(|outgoing| !outgoing.is_received) {
                self.end(outgoing.draft.publish, End::Unknown);
            }
            self.is_confirmed = false;
            return self
                .client
                .shared
                .record(What::Mqtt(MqttEvent::NewSession { publisher: self.client.index }));
        }
        for outgoing in &mut in_flight {
            if outgoing.is_received {
                self.send_packet(&Packet::Ack(Ack::new(AckKind::PubRel, outgoing.id))).await;
            } else {
                outgoing.is_repeated = true;
                self.client
                    .shared
                    .record(What::Mqtt(MqttEvent::Repeated { publish: outgoing.draft.publish }));
                self.send(outgoing).await;
            }
        }
        self.in_flight = in_flight;
    }

    async fn send(&mut self, outgoing: &Outgoing) {
        let Outgoing { id, draft, is_retained, is_repeated, .. } = outgoing;
        let mut topic = mqtt_name(&draft.name);
        let mut properties = Vec::new();
        encode_properties(draft.publish, &mut properties);
        if let Some(ttl_ms) = draft.ttl_ms {
            Property::MessageExpiry.put(Value::Number((ttl_ms / 1000) as u32), &mut properties);
        }
        if self.client.mqtt.is_version_5 && self.client.random.chance(50) {
            Property::TopicAlias.put(Value::Number(draft.topics[0] as u32 + 1), &mut properties);
            if !self.aliased.insert(draft.topics[0]) {
                topic.clear();
            }
        }
        let qos = self.client.mqtt.qos();
        let publish = Publish {
            is_duplicate: *is_repeated,
            qos,
            is_retained: *is_retained,
            topic: &topic,
            id: if qos == Qos::AtMostOnce { 0 } else { *id },
            properties: Properties::from_encoded(&properties),
            payload: &draft.body,
        };
        self.send_packet(&Packet::Publish(publish)).await;
    }

    async fn send_packet(&mut self, packet: &Packet<'_>) {
        if let Some(link) = &mut self.link
            && link.send(packet).await.is_none()
        {
            self.link = None;
        }
    }

    async fn handle_ack(&mut self, ack: Ack) {
        if !std::mem::replace(&mut self.is_confirmed, true) {
            self.client.record_session(&self.client_id, SessionEvent::Confirmed);
        }
        let Some(index) = self.in_flight.iter().position(|outgoing| outgoing.id == ack.id) else {
            let detail =
                format!("client {} got {ack:?}, but has no such packet in flight", self.client.index);
            return self.client.shared.fail("P9", detail);
        };
        let outgoing = &self.in_flight[index];
        if !outgoing.is_received {
            let end = match ack.reason {
                reason::SUCCESS => End::Stored,
                // A refusal says nothing about earlier attempts.
                reason::QUOTA_EXCEEDED if outgoing.is_repeated => End::Unknown,
                reason::QUOTA_EXCEEDED => End::NotStored,
                _ => {
                    return self
                        .client
                        .shared
                        .fail("P9", format!("client {} got {ack:?}", self.client.index));
                }
            };
            self.end(outgoing.draft.publish, end);
        }
        if ack.kind == AckKind::PubRec && ack.reason == reason::SUCCESS {
            self.in_flight[index].is_received = true;
            self.send_packet(&Packet::Ack(Ack::new(AckKind::PubRel, ack.id))).await;
        } else {
            self.in_flight.remove(index);
        }
    }

    fn end(&self, publish: PublishId, end: End) {
        self.client.shared.record(What::Ended { publish, end, receipts: Vec::new() });
    }
}
