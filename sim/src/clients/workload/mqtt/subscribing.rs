//! Subscribes through MQTT. The client also subscribes to `$gap`, and saves its part of the session, so a
//! later process goes on with it.
//!
//! A message has no position in MQTT. The oracles take that from what other clients have seen.

use super::{Link, MqttClient, encode_numbers, encode_properties, mqtt_name, parse_gap};
use crate::history::{MqttEvent, PublishId, SessionEvent, What};

use crate::plan::matches;

use crate::clients::workload::subscriber::{check_message, wait_while_slow};
use crate::history::publish_of;

use multibeam_wire::mqtt::{Ack, AckKind, Options, Packet, Properties, Property, Publish, Qos, reason};
use std::cell::RefMut;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The packet ids of requests. That of a subscription is the first one plus its index in the history.
const OTHER_ID: u16 = 1;
const SUBSCRIPTION_IDS: u16 = 2;

/// A filter that matches no topic of the workload. The client keeps adding and removing it.
const SPARE_FILTER: &str = "hostile/+/#";

/// The option Retain Handling 1: a subscription that exists already does not get the retained messages again.
const RETAINED_IF_NEW: u8 = 0x10;

/// The part of a session that the client keeps on its disk.
#[derive(Debug, Default)]
pub(crate) struct SubscriberSession {
    connections: u64,
    /// The subscriptions that have got their SUBACK.
    granted: BTreeSet<usize>,
    /// Packet ids of messages at QoS 2 that the node has not released.
    held: BTreeSet<u16>,
}

struct Subscriber {
    client: MqttClient,
    subscriber: usize,
    /// The index of each subscription in the history, and its native topic or filter.
    subscriptions: Vec<(usize, String)>,
}

/// Runs until the process is killed.
pub(in crate::clients::workload) async fn subscribe(client: MqttClient, subscriber: usize) {
    let subscriptions = client.shared.subscriptions_of(subscriber);
    let mut subscriber = Subscriber { client, subscriber, subscriptions };
    loop {
        let mut link = subscriber.connect().await;
        subscriber.read(&mut link).await;
        drop(link);
        subscriber.client.back_off().await;
    }
}

impl Subscriber {
    fn session(&self) -> RefMut<'_, SubscriberSession> {
        self.client.shared.saved.mqtt_sessions[self.subscriber].borrow_mut()
    }

    fn record(&self, event: MqttEvent) {
        self.client.shared.record(What::Mqtt(event));
    }

    fn fail(&self, oracle: &str, detail: &str) {
        self.client.shared.fail(oracle, format!("client {} {detail}", self.client.index));
    }

    fn client_id(&self) -> String {
        format!("subscriber-{}", self.subscriber)
    }

    async fn connect(&mut self) -> Link {
        let client_id = self.client_id();
        let (link, is_present) = self.client.connect(&client_id).await;
        let connections = self.session().connections + 1;
        if !is_present {
            *self.session() = SubscriberSession::default();
            let session = self.client.session_partition(&client_id);
            for (subscription, _) in &self.subscriptions {
                self.record(MqttEvent::Subscribe { subscription: *subscription, session });
            }
        }
        self.session().connections = connections;
        link
    }

    /// Uses a connection until it fails.
    async fn read(&mut self, link: &mut Link) -> Option<()> {
        // Many applications subscribe after each connect.
        let is_complete = self.session().granted.len() == self.subscriptions.len();
        if !is_complete || self.client.random.chance(50) {
            self.send_subscriptions(link).await?;
        }
        let handle_ms = self.client.shared.plan.workload.subscribers[self.subscriber].handle_ms;
        loop {
            let until = Instant::now() + Duration::from_millis(self.client.random.range(500..=4_000));
            while let Some(bytes) = link.poll(until).await? {
                wait_while_slow(&self.client.shared, self.subscriber).await;
                if let Some(answer) = self.handle(&link.decode(&bytes)) {
                    link.send(&Packet::Ack(answer)).await?;
                }
                if handle_ms > 0 && matches!(link.decode(&bytes), Packet::Publish(_)) {
                    sleep(Duration::from_millis(self.client.random.range(0..=handle_ms))).await;
                }
            }
            match self.client.random.range(0..=2) {
                0 => link.subscribe(OTHER_ID, &[(SPARE_FILTER, self.options())], Properties::NONE).await?,
                1 => link.unsubscribe(OTHER_ID, &[SPARE_FILTER]).await?,
                _ => self.send_subscriptions(link).await?,
            }
        }
    }

    const fn options(&self) -> Options {
        Options(self.client.mqtt.qos)
    }

    async fn send_subscriptions(&mut self, link: &mut Link) -> Option<()> {
        link.subscribe(OTHER_ID, &[("$gap", self.options())], Properties::NONE).await?;
        let mut options = self.options();
        if self.client.mqtt.is_version_5 && self.client.random.chance(50) {
            options.0 |= RETAINED_IF_NEW;
        }
        for (subscription, name) in &self.subscriptions {
            let id = SUBSCRIPTION_IDS + *subscription as u16;
            let properties = encode_numbers(&[(Property::SubscriptionId, id.into())]);
            link.subscribe(id, &[(&mqtt_name(name), options)], Properties::from_encoded(&properties)).await?;
        }
        Some(())
    }

    /// Handles a packet of the node, and returns the answer to it.
    fn handle(&self, packet: &Packet<'_>) -> Option<Ack> {
        if let Packet::SubAck { id, reasons } = packet {
            self.handle_granted(*id, reasons);
        } else if let Packet::Ack(Ack { kind: AckKind::PubRel, id, .. }) = *packet {
            self.session().held.remove(&id);
            return Some(Ack::new(AckKind::PubComp, id));
        } else if let Packet::Disconnect {
            reason: reason::MALFORMED_PACKET | reason::PROTOCOL_ERROR, ..
        } = packet
        {
            self.fail("P9", &format!("was blamed with {packet:?}"));
        } else if let Packet::Publish(publish) = packet {
            let is_new = publish.qos != Qos::ExactlyOnce || self.session().held.insert(publish.id);
            if is_new {
                self.handle_publish(publish);
            }
            return match publish.qos {
                Qos::AtMostOnce => None,
                Qos::AtLeastOnce => Some(Ack::new(AckKind::PubAck, publish.id)),
                Qos::ExactlyOnce => Some(Ack::new(AckKind::PubRec, publish.id)),
            };
        }
        None
    }

    fn handle_granted(&self, id: u16, reasons: &[u8]) {
        self.client.record_session(&self.client_id(), SessionEvent::Confirmed);
        if reasons.iter().any(|reason| *reason >= reason::UNSPECIFIED_ERROR) {
            return self.fail("P10", &format!("was refused a subscription with {reasons:?}"));
        }
        let Some(subscription) = id.checked_sub(SUBSCRIPTION_IDS).map(usize::from) else { return };
        if self.session().granted.insert(subscription) {
            self.record(MqttEvent::Subscribed { subscription });
        }
    }

    fn handle_publish(&self, packet: &Publish<'_>) {
        let mqtt = self.client.mqtt;
        let bytes_max = mqtt.packet_bytes_max.filter(|_| mqtt.is_version_5);
        if bytes_max.is_some_and(|bytes_max| packet.encoded_len(mqtt.version()) > bytes_max as usize) {
            return self.fail("P7", "got a packet that is longer than it allows");
        } else if packet.topic == "$gap" {
            if self.handle_gap(packet.payload).is_none() {
                self.fail("P9", &format!("got the invalid gap {}", String::from_utf8_lossy(packet.payload)));
            }
            return;
        }
        let shared = &self.client.shared;
        let name = packet.topic.replace('/', ".");
        // MQTT does not tell the sender.
        let Some(topic) = check_message(shared, self.subscriptions[0].0, &name, None, None) else { return };
        let own = self.subscriptions.iter().find(|(_, own)| matches(own, &name));
        let (Some(&(subscription, _)), Some(publish)) = (own, publish_of(packet.payload)) else {
            return self.fail("P2", &format!("got a message of {name} that it must not get"));
        };
        self.check_flags(packet, subscription, publish);
        if let Some(expires_ms) = self.client.expires_ms {
            shared.check_expiry(publish, expires_ms);
        }
        let connection = self.session().connections;
        let Publish { qos, is_retained, .. } = *packet;
        self.record(MqttEvent::Received { subscription, connection, topic, publish, qos, is_retained });
    }

    /// Checks the QoS and the properties of a message.
    fn check_flags(&self, packet: &Publish<'_>, subscription: usize, publish: PublishId) {
        let publisher = self.client.shared.plan.mqtt_publisher(publish.publisher);
        let qos = publisher.map_or(Qos::AtLeastOnce, |knobs| knobs.qos()).min(self.client.mqtt.qos());
        if packet.qos != qos {
            self.fail("P9", &format!("got {publish:?} at {:?} instead of {qos:?}", packet.qos));
        }
        if !self.client.mqtt.is_version_5 {
            return;
        }
        let mut expected =
            encode_numbers(&[(Property::SubscriptionId, u32::from(SUBSCRIPTION_IDS) + subscription as u32)]);
        if publisher.is_some_and(|knobs| knobs.is_version_5) {
            encode_properties(publish, &mut expected);
        }
        let received = packet.properties.iter().filter(|(property, _)| *property != Property::MessageExpiry);
        if !received.eq(Properties::from_encoded(&expected).iter()) {
            self.fail("P9", &format!("got {publish:?} with the properties {:?}", packet.properties));
        }
    }

    /// Returns `None` if the gap is invalid.
    fn handle_gap(&self, payload: &[u8]) -> Option<()> {
        let (topic, partition, [from, to], reason) = parse_gap(payload)?;
        // The gap for the topic `a` of a filter `a/#` names that topic. No filter of the workload has such a
        // topic with messages.
        let is_of = |filter: &str| filter.strip_suffix("/#") == Some(&topic);
        let is_of_parent =
            is_of(SPARE_FILTER) || self.subscriptions.iter().any(|(_, own)| is_of(&mqtt_name(own)));
        if topic != SPARE_FILTER && !is_of_parent {
            let &(subscription, _) = self.subscriptions.iter().find(|(_, own)| topic == mqtt_name(own))?;
            self.record(MqttEvent::Gap { subscription, partition, from, to, reason });
        }
        Some(())
    }
}
