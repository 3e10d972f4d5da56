//! MQTT client of the workload, and what its publishers and subscribers share.
//!
//! It has one connection at a time, on which the faults of its client act. After a failure it uses the next
//! node.

mod link;
mod publishing;
mod subscribing;

pub(crate) use link::{KEEP_ALIVE_S, Link, encode_numbers};
pub(super) use publishing::MqttPublisher;
pub(crate) use subscribing::SubscriberSession;
pub(super) use subscribing::subscribe;

use super::connector::SimConnector;
use super::http::{partition, position};
use crate::clients::Shared;
use crate::history::{PublishId, SessionEvent, What};
use crate::plan::tokens::token;
use crate::plan::{ClientKnobs, MqttKnobs};
use crate::random::Random;
use multibeam_wire::{GapReason, Position};

use multibeam_wire::mqtt::{Connect, Properties, Property, Value};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longer than any run.
pub(crate) const SESSION_EXPIRY_S: u32 = 3_600;

/// Upper bound of the headers that [`encode_properties`] and the QoS add to a stored message.
pub(super) const HEADER_BYTES_MAX: usize = 200;

pub(super) struct MqttClient {
    shared: Rc<Shared>,
    connector: SimConnector,
    knobs: ClientKnobs,
    mqtt: MqttKnobs,
    /// Index among all clients.
    index: usize,
    /// The node for the next connection.
    node: usize,
    /// Expiry of the token of the last connection, in milliseconds since 1970.
    expires_ms: Option<u64>,
    random: Random,
}

impl MqttClient {
    pub(super) fn new(
        shared: &Rc<Shared>,
        connector: SimConnector,
        knobs: &ClientKnobs,
        mqtt: MqttKnobs,
        index: usize,
        random: Random,
    ) -> Self {
        Self {
            shared: Rc::clone(shared),
            connector,
            knobs: knobs.clone(),
            mqtt,
            index,
            node: knobs.server % shared.plan.cluster.nodes,
            expires_ms: None,
            random,
        }
    }

    /// Tries one node after the other. Returns the link, and whether the session was present.
    async fn connect(&mut self, client_id: &str) -> (Link, bool) {
        loop {
            let attempt_us = self.shared.time_us();
            let attempt = self.try_connect(client_id).await;
            self.node = (self.node + 1) % self.shared.plan.cluster.nodes;
            let Some((link, is_present)) = attempt else {
                self.back_off().await;
                continue;
            };
            if !is_present {
                self.record_session(
                    client_id,
                    SessionEvent::Began { partition: self.session_partition(client_id), attempt_us },
                );
            }
            return (link, is_present);
        }
    }

    async fn try_connect(&mut self, client_id: &str) -> Option<(Link, bool)> {
        let opening = self.connector.connect_mqtt(self.shared.name(self.node));
        let stream =
            timeout(Duration::from_millis(self.knobs.connect_timeout_ms), opening).await.ok()?.ok()?;
        let mut link = Link::new(&self.shared, stream, self.mqtt.version());
        let lifetime_s = self.shared.plan.node.tokens.as_ref().map(|tokens| tokens.lifetime_s);
        let token = lifetime_s.map(|lifetime_s| token(&format!("client-{}", self.index), lifetime_s));
        self.expires_ms = token.as_ref().map(|(_, expires_ms)| *expires_ms);
        let mut numbers = vec![
            (Property::SessionExpiry, if self.mqtt.is_persistent { SESSION_EXPIRY_S } else { 0 }),
            (Property::ReceiveMaximum, self.mqtt.receive_max.into()),
        ];
        numbers.extend(self.mqtt.packet_bytes_max.map(|bytes| (Property::MaximumPacketSize, bytes)));
        let properties = encode_numbers(&numbers);
        let connect = Connect {
            is_bridge: false,
            version: self.mqtt.version(),
            is_clean: !self.mqtt.is_persistent,
            keep_alive_s: KEEP_ALIVE_S,
            properties: Properties::from_encoded(&properties),
            client_id,
            will: None,
            username: token.as_ref().map(|_| "token"),
            password: token.as_ref().map(|(token, _)| token.as_bytes()),
        };
        let is_present = link.connect(connect).await?;
        Some((link, is_present))
    }

    async fn back_off(&mut self) {
        let pause_ms = self.random.range(self.knobs.backoff_ms_min..=self.knobs.backoff_ms_max / 2);
        sleep(Duration::from_millis(pause_ms)).await;
    }

    fn session_partition(&self, client_id: &str) -> u32 {
        self.shared.session_partition(&format!("client-{}", self.index), client_id)
    }

    fn record_session(&self, client_id: &str, event: SessionEvent) {
        if self.mqtt.is_persistent {
            self.shared.record(What::Session { client_id: client_id.to_owned(), event });
        }
    }
}

/// The MQTT form of a topic or filter of the workload.
fn mqtt_name(native: &str) -> String {
    native.replace('.', "/").replace('*', "+").replace('>', "#")
}

/// Appends the properties with which a publisher of MQTT 5.0 sends a message, and with which subscribers have
/// to get it.
fn encode_properties(publish: PublishId, out: &mut Vec<u8>) {
    match publish.number % 4 {
        0 => {}
        1 => {
            Property::PayloadFormat.put(Value::Number(1), out);
            Property::ContentType.put(Value::Text("text/plain"), out);
        }
        2 => {
            Property::ResponseTopic.put(Value::Text("answers"), out);
            let correlation: &[u8] = if publish.number % 8 == 2 { b"text" } else { &[0, 255] };
            Property::CorrelationData.put(Value::Bytes(correlation), out);
        }
        _ => {
            Property::User.put(Value::Pair("unit", "K"), out);
            Property::User.put(Value::Pair("unit", &publish.number.to_string()), out);
        }
    }
}

/// Parses a message on `$gap`: its topic or filter, partition, range and reason.
pub(crate) fn parse_gap(payload: &[u8]) -> Option<(String, u32, [Position; 2], GapReason)> {
    let gap: serde_json::Value = serde_json::from_slice(payload).ok()?;
    let reason = GapReason::ALL.iter().copied().find(|reason| gap["reason"] == reason.label())?;
    Some((
        gap["topic"].as_str()?.to_owned(),
        partition(&gap["partition"])?,
        [position(&gap["from"])?, position(&gap["to"])?],
        reason,
    ))
}
