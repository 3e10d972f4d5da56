//! MQTT client of the workload, and what its publishers and subscribers share.
//!
//! It has one connection at a time, on which the faults of its client act. After a failure it uses the next node.

mod link;
mod publishing;
mod subscribing;

pub(crate) use link::{KEEP_ALIVE_S, Link, encode_numbers};
pub(super) use publishing::MqttPublisher;
pub(crate) use subscribing::SubscriberSession;
pub(super) use subscribing::subscribe;

use super::connector::SimConnector;
use crate::history::PublishId;
use crate::plan::tokens::token;
use crate::plan::{ClientKnobs, MqttKnobs};
use crate::random::Random;
use crate::world::World;
use multibeam_testkit::core::OWN_PATTERN;
use multibeam_wire::mqtt::{Connect, Properties, Property, Value};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longer than any run.
pub(crate) const SESSION_EXPIRY_S: u32 = 3_600;

/// Upper bound of the headers that [`encode_properties`] and the QoS add to a stored message.
pub(super) const HEADER_BYTES_MAX: usize = 200;

pub(super) struct MqttClient {
    world: Rc<World>,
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

/// What a client knows about the record of its session.
#[derive(Clone, Copy, Debug, Default)]
struct SessionRecord {
    /// The generations that the partition of the sessions had had before the session began.
    generations: usize,
    /// The node has answered a packet after the CONNACK.
    is_answered: bool,
}

impl MqttClient {
    pub(super) fn new(
        world: &Rc<World>,
        connector: SimConnector,
        knobs: &ClientKnobs,
        mqtt: MqttKnobs,
        index: usize,
        random: Random,
    ) -> Self {
        Self {
            world: Rc::clone(world),
            connector,
            knobs: knobs.clone(),
            mqtt,
            index,
            node: knobs.server % world.plan.cluster.nodes,
            expires_ms: None,
            random,
        }
    }

    /// Tries one node after the other. Returns the link, and the record of the session if that is new.
    async fn connect(&mut self, client_id: &str, known: SessionRecord) -> (Link, Option<SessionRecord>) {
        loop {
            let generations = self.session_generations();
            let attempt = self.try_connect(client_id).await;
            self.node = (self.node + 1) % self.world.plan.cluster.nodes;
            match attempt {
                Some((link, true)) => return (link, None),
                Some((link, false)) => {
                    self.check_loss(known);
                    return (link, Some(SessionRecord { generations, is_answered: false }));
                }
                None => self.back_off().await,
            }
        }
    }

    async fn try_connect(&mut self, client_id: &str) -> Option<(Link, bool)> {
        let opening = self.connector.connect_mqtt(self.world.name(self.node));
        let stream =
            timeout(Duration::from_millis(self.knobs.connect_timeout_ms), opening).await.ok()?.ok()?;
        let mut link = Link::new(&self.world, stream, self.mqtt.version());
        let lifetime_s = self.world.plan.node.tokens.as_ref().map(|tokens| tokens.lifetime_s);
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

    /// How many generations the only partition of the sessions has had.
    fn session_generations(&self) -> usize {
        let class = self.world.plan.node.classes.iter().position(|class| class.pattern == OWN_PATTERN);
        self.world.replicas.borrow().generations(class.unwrap_or_default())
    }

    /// A persistent session that the node has served is lost only together with its partition (P1).
    fn check_loss(&self, known: SessionRecord) {
        let plan = &self.world.plan;
        // A change of the classes renumbers them, and a disaster can make a session expire or take it back.
        let is_checked = self.mqtt.is_persistent && plan.moving_topic().is_none() && !plan.has_disaster();
        if is_checked && known.is_answered && self.session_generations() == known.generations {
            let detail =
                format!("the MQTT session of client {} is lost, although its partition is not", self.index);
            self.world.fail("P1", detail);
        }
    }
}

/// The MQTT form of a topic or filter of the workload.
fn mqtt_name(native: &str) -> String {
    native.replace('.', "/").replace('*', "+").replace('>', "#")
}

/// Appends the properties with which a publisher of MQTT 5.0 sends a message, and with which subscribers have to get it.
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
