//! Devices: MQTT clients with persistent sessions, in ordinary plans and under their faults.
//!
//! Each device publishes, subscribes to all that is published, and keeps changing its connection: it
//! disconnects, vanishes, or connects again while the old connection is still open. Sensors connect once with
//! a will, and never return. Pairs of clients with clean sessions use the same client id. Workers share a
//! subscription, and a crowd of idle devices waits for faults.
//!
//! The clients record their messages in the history, and `oracles/devices.rs` judges those. They check the
//! answers to their own requests themselves:
//!
//! - A connection that was replaced can't change its session.
//! - Of a pair, the first client is closed, and the second one stays.
//! - After the faults, a shared subscription ends with its last session, so that a later member gets no old
//!   command.
//! - A connection gets the messages of a partition in one order, across its subscriptions.
//! - Each idle device gets back in.

mod doors;
mod idle;
mod pairs;
mod shifts;
mod workers;

use super::Stage;
use crate::clients::Awaited;
use crate::clients::Shared;
use crate::clients::workload::mqtt::{KEEP_ALIVE_S, Link, SESSION_EXPIRY_S, encode_numbers, parse_gap};
use crate::history::{DeviceEvent, DeviceMessage, MessageKind, SessionEvent, What};
pub(super) use crate::oracles::devices::ORACLE;
use crate::oracles::devices::missing;
use crate::plan::TransportKind;
use crate::plan::tokens::token;
use crate::platform::Phase;

use multibeam_client::{Event, Start, TokenSource};

use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Options, Packet, Properties, Property, Publish, Qos, Version, reason,
};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::Instant;
use workers::WORKERS;

/// The subject of all their tokens.
const SUBJECT: &str = "plant";

const DEVICES: [(Version, Qos); 3] =
    [(Version::V3, Qos::AtLeastOnce), (Version::V5, Qos::ExactlyOnce), (Version::V3, Qos::ExactlyOnce)];

/// The workers are one more receiver after the devices.
const GROUP: usize = DEVICES.len();
const RECEIVERS: usize = GROUP + 1;

/// Sensors that are connected at the same time.
const SENSORS: usize = 2;

/// The connections that the clients other than the idle devices may have at one node.
pub(crate) const CONNECTIONS: usize = 4 * (DEVICES.len() + WORKERS.len() + SENSORS + 5);
/// Unacknowledged publishes of a device.
const IN_FLIGHT_MAX: usize = 4;

/// The packet ids of the two requests that are not publishes.
const SUBSCRIBE_ID: u16 = 60_000;
const ONLINE_ID: u16 = 60_001;

/// The session that a client asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Session {
    Clean,
    /// It outlives its connection by two seconds, and its will is delayed by one. Only MQTT 5.0 has that.
    Brief,
    Persistent,
}

/// What the clients have begun and not finished.
#[derive(Default)]
struct Pending {
    /// By receiver: its subscription is acknowledged, and its session has not been lost since.
    is_subscribed: [bool; RECEIVERS],
    /// Publishes without an acknowledgement, and sensors that are connected.
    open: usize,
    /// Idle devices that have had no connection since the faults.
    missing: usize,
    /// The client id that two connections have at present.
    shared_id: Option<String>,
    /// What went wrong in the last change of shifts. `None` once one has succeeded after the faults.
    failed_shift: Option<String>,
}

/// The part of a session that the client keeps.
#[derive(Default)]
struct Device {
    index: usize,
    connections: u64,
    published: u16,
    /// Its publishes in order: packet id, payload, and whether PUBREC has come.
    outgoing: Vec<(u16, String, bool)>,
    /// Packet ids of messages at QoS 2 that the node has not released, each with the time of its arrival.
    held: BTreeMap<u16, u64>,
    /// When it has last used each packet id for a new message.
    id_used_us: BTreeMap<u16, u64>,
}

#[derive(Clone)]
struct Run {
    stage: Rc<Stage>,
    pending: Rc<RefCell<Pending>>,
}

/// Runs until the faults are over and the devices have all messages. The plan's recovery waits for that.
pub(super) async fn run(stage: Rc<Stage>) {
    let run = Run { stage, pending: Rc::default() };
    (0..DEVICES.len()).for_each(|index| drop(spawn_local(run.clone().device(index))));
    (0..SENSORS).for_each(|index| drop(spawn_local(run.clone().sensors(index))));
    drop(spawn_local(run.clone().pairs()));
    drop(spawn_local(run.clone().shifts()));
    drop(spawn_local(run.clone().door()));
    drop(spawn_local(run.clone().alarm()));
    for index in 0..WORKERS.len() {
        spawn_local(run.clone().worker(index));
    }
    for index in 0..run.shared().plan.idle_devices {
        spawn_local(run.clone().idle_device(index));
    }
    spawn_local(run.clone().observe_positions());
    let shared = run.shared();
    shared.world.wait_for_phase(Phase::Healing).await;
    loop {
        let missing = missing(&shared.plan, &shared.device_history(), shared.facts());
        let messages = missing.unwrap_or_else(|detail| {
            shared.fail(ORACLE, detail);
            Vec::new()
        });
        let awaited = Awaited::of(run.pending.borrow().describe().into_iter().chain(messages));
        let is_done = awaited.is_none();
        shared.set_awaited(ORACLE, awaited);
        if is_done {
            shared.record(What::Device(DeviceEvent::Finished));
            return;
        }
        run.stage.pause(500..=500).await;
    }
}

impl Pending {
    /// Describes all that the clients themselves still wait for.
    fn describe(&self) -> Vec<String> {
        let mut all = Vec::from_iter(
            self.shared_id.iter().map(|id| format!("two MQTT connections have the client id {id}")),
        );
        all.extend(self.failed_shift.clone());
        all.extend((0..self.missing).map(|_| "an idle MQTT device has not got back in".to_owned()));
        all.extend((0..self.open).map(|_| "an MQTT client waits for an acknowledgement".to_owned()));
        let unsubscribed = (0..RECEIVERS).filter(|receiver| !self.is_subscribed[*receiver]);
        all.extend(unsubscribed.map(|receiver| format!("receiver {receiver} is not subscribed")));
        all
    }
}

impl Run {
    fn shared(&self) -> &Shared {
        &self.stage.shared
    }

    fn is_over(&self) -> bool {
        self.shared().phase() >= Phase::Healing
    }

    fn record(&self, event: DeviceEvent) {
        self.shared().record(What::Device(event));
    }

    fn session_partition(&self, client_id: &str) -> u32 {
        self.shared().session_partition(SUBJECT, client_id)
    }

    /// Records a message that a client is about to send to its topic with this last segment.
    fn announce(&self, client_id: &str, segment: &str, payload: &str, kind: MessageKind) {
        let topic = format!("plant.{client_id}.{segment}");
        let partition = self.shared().partition_of(&topic);
        let session = self.session_partition(client_id);
        self.record(DeviceEvent::Sent(DeviceMessage {
            payload: payload.to_owned(),
            topic,
            partition,
            session,
            kind,
        }));
    }

    /// Records that a receiver has got a CONNACK without a session.
    fn begin_session(&self, receiver: usize, client_id: &str, attempt_us: u64) {
        let event = SessionEvent::Began { partition: self.session_partition(client_id), attempt_us };
        self.shared().record(What::Session { client_id: client_id.to_owned(), event });
        self.record(DeviceEvent::SessionEnded { receiver });
        self.pending.borrow_mut().is_subscribed[receiver] = false;
    }

    /// Records that a receiver has got its SUBACK.
    fn confirm_subscription(&self, receiver: usize, client_id: &str) {
        self.shared()
            .record(What::Session { client_id: client_id.to_owned(), event: SessionEvent::Confirmed });
        self.record(DeviceEvent::Subscribed { receiver, session: self.session_partition(client_id) });
        self.pending.borrow_mut().is_subscribed[receiver] = true;
    }

    /// Records a message or a gap that the application of a receiver gets.
    fn receive(&self, receiver: usize, publish: &Publish<'_>) {
        let payload = String::from_utf8_lossy(publish.payload).into_owned();
        if publish.topic != "$gap" {
            return self.record(DeviceEvent::Received { receiver, payload, qos: publish.qos });
        }
        match parse_gap(publish.payload) {
            Some((_, partition, [from, to], reason)) => {
                self.record(DeviceEvent::Gap { receiver, partition, from, to, reason })
            }
            None => self.shared().fail(ORACLE, format!("receiver {receiver} got the invalid gap {payload}")),
        }
    }

    /// MQTT does not tell the position of a message, so the oracle needs a native subscriber to know what a
    /// gap covers.
    async fn observe_positions(self) {
        let source = || TokenSource::fixed(token(SUBJECT, SESSION_EXPIRY_S.into()).0);
        let client = self.stage.client_with(0, self.shared().plan.node.tokens.is_some().then(source)).0;
        // A node without memory for the subscription ends it.
        while let Ok(mut subscription) = client.subscribe("plant.*.*", Start::First) {
            while let Some(event) = subscription.next().await {
                if let Event::Message(message) = event {
                    let payload = String::from_utf8_lossy(&message.body).into_owned();
                    self.record(DeviceEvent::Stored { payload, position: message.position });
                }
            }
            self.stage.pause(500..=500).await;
        }
    }

    /// Connects to any node, and returns the link and whether the session was present.
    async fn connect(
        &self,
        client_id: &str,
        version: Version,
        session: Session,
        will: Option<&str>,
    ) -> Option<(Link, bool)> {
        self.stage.pause(0..=300).await;
        let plan = &self.shared().plan;
        let node = self.stage.draw(0..=plan.cluster.nodes as u64 - 1) as usize;
        // The handshakes of TLS are expensive.
        let has_transport = plan.node.tls.is_some() && self.stage.draw(0..=3) == 0;
        let transport = if has_transport {
            self.stage.random.borrow_mut().pick(TransportKind::ALL)
        } else {
            TransportKind::Plain
        };
        let permit = self.stage.permits.acquire().await.ok()?;
        let mut link = Link::open(self.shared(), node, transport, version).await?;
        drop(permit);
        let (expiry_s, will_delay_s) = match session {
            Session::Clean => (0, 0),
            Session::Brief => (2, 1),
            Session::Persistent => (SESSION_EXPIRY_S, 0),
        };
        let receive_max = self.stage.draw(2..=40) as u32;
        let properties =
            encode_numbers(&[(Property::SessionExpiry, expiry_s), (Property::ReceiveMaximum, receive_max)]);
        let will_properties = encode_numbers(&[(Property::WillDelay, will_delay_s)]);
        let topic = format!("plant/{client_id}/status");
        let will = will.map(|will| Publish {
            qos: Qos::ExactlyOnce,
            topic: &topic,
            properties: Properties::from_encoded(&will_properties),
            payload: will.as_bytes(),
            ..Publish::default()
        });
        let token = plan.node.tokens.as_ref().map(|_| token(SUBJECT, SESSION_EXPIRY_S.into()).0);
        let connect = Connect {
            is_bridge: false,
            version,
            is_clean: session != Session::Persistent,
            keep_alive_s: KEEP_ALIVE_S,
            properties: Properties::from_encoded(&properties),
            client_id,
            will,
            username: token.as_ref().map(|_| "token"),
            password: token.as_deref().map(str::as_bytes),
        };
        let is_present = link.connect(connect).await?;
        Some((link, is_present))
    }

    /// One sensor after the other.
    async fn sensors(self, index: usize) {
        for number in (0..).take_while(|_| !self.is_over()) {
            let will = format!("gone {index} {number}");
            let client_id = format!("s{index}-{number}");
            self.announce(&client_id, "status", &will, MessageKind::Will);
            self.pending.borrow_mut().open += 1;
            let (version, session) =
                if index == 0 { (Version::V3, Session::Clean) } else { (Version::V5, Session::Brief) };
            if let Some((mut link, _)) = self.connect(&client_id, version, session, Some(&will)).await {
                self.record(DeviceEvent::Due { payload: will });
                link.idle(Duration::from_millis(self.stage.draw(200..=4_000))).await;
                if version == Version::V5 && self.stage.draw(0..=1) == 0 {
                    link.disconnect(reason::DISCONNECT_WITH_WILL).await;
                }
            }
            self.pending.borrow_mut().open -= 1;
        }
    }

    async fn device(self, index: usize) {
        let mut device = Device { index, ..Device::default() };
        let mut replaced = None;
        loop {
            device.connections += 1;
            let name = format!("d{index}");
            let will = format!("will {index} {}", device.connections);
            self.announce(
                &name,
                "status",
                &will,
                MessageKind::DeviceWill { device: index, connection: device.connections },
            );
            let attempt_us = self.shared().time_us();
            let Some((mut link, is_present)) =
                self.connect(&name, DEVICES[index].0, Session::Persistent, Some(&will)).await
            else {
                self.record(DeviceEvent::Abandoned { payload: will });
                continue;
            };
            if let Some(old) = replaced.take() {
                spawn_local(self.clone().check_fenced(old));
            }
            if !is_present {
                self.begin_session(index, &name, attempt_us);
                self.pending.borrow_mut().open -= std::mem::take(&mut device.outgoing).len();
                device.held.clear();
            }
            match self.serve(&mut device, &mut link).await.map(|()| self.stage.draw(0..=2)) {
                Some(0) => link.disconnect(reason::SUCCESS).await,
                Some(1) => replaced = Some(link),
                Some(_) | None => {}
            }
        }
    }

    async fn check_fenced(self, mut old: Link) {
        let until = Instant::now() + Duration::from_secs(2);
        old.subscribe(SUBSCRIBE_ID + 2, &[("other", Options(1))], Properties::NONE).await;
        while let Some(Some(bytes)) = old.poll(until).await {
            if matches!(old.decode(&bytes), Packet::SubAck { id, .. } if id == SUBSCRIBE_ID + 2) {
                self.shared().fail(
                    ORACLE,
                    "a connection has changed its session after another one had got its CONNACK",
                );
            }
        }
    }

    /// Uses a connection for a while. Returns `None` if it has failed.
    async fn serve(&self, device: &mut Device, link: &mut Link) -> Option<()> {
        let index = device.index;
        let qos = DEVICES[device.index].1;
        let data = format!("plant/d{index}/data");
        let publish = |id, payload, is_duplicate| Publish {
            qos,
            topic: &data,
            id,
            payload,
            is_duplicate,
            ..Publish::default()
        };
        let unanswered = device.outgoing.clone();
        // The application may publish before its library has repeated the earlier packets, as it can with
        // Paho.
        if !unanswered.is_empty()
            && self.stage.draw(0..=1) == 0
            && let Some((id, payload)) = self.next_message(device)
        {
            link.send(&Packet::Publish(Publish { payload: payload.as_bytes(), ..publish(id, &[], false) }))
                .await?;
        }
        for (id, payload, is_received) in &unanswered {
            let repeated = Publish { payload: payload.as_bytes(), ..publish(*id, &[], true) };
            link.send(&if *is_received {
                Packet::Ack(Ack::new(AckKind::PubRel, *id))
            } else {
                Packet::Publish(repeated)
            })
            .await?;
        }
        // Many applications subscribe after each connect.
        if !self.pending.borrow().is_subscribed[index] || self.stage.draw(0..=1) == 0 {
            let filters = [("$gap", Options(1)), ("plant/+/#", Options(qos as u8))];
            link.subscribe(SUBSCRIBE_ID, &filters, Properties::NONE).await?;
        }
        let status = format!("plant/d{index}/status");
        let online = format!("online {index} {}", device.connections);
        self.announce(
            &format!("d{index}"),
            "status",
            &online,
            MessageKind::Online { device: index, connection: device.connections },
        );
        let online = Publish {
            qos: Qos::AtLeastOnce,
            topic: &status,
            id: ONLINE_ID,
            payload: online.as_bytes(),
            ..Publish::default()
        };
        link.send(&Packet::Publish(online)).await?;
        let ends_at = Instant::now() + Duration::from_millis(self.stage.draw(300..=3_000));
        let mut publishes_at = Instant::now();
        while self.is_over() || Instant::now() < ends_at {
            if let Some(bytes) = link.poll(publishes_at).await? {
                let answer = self.handle(device, &link.decode(&bytes));
                if let Some(answer) = answer {
                    link.send(&Packet::Ack(answer)).await?;
                }
                continue;
            }
            publishes_at = Instant::now() + Duration::from_millis(self.stage.draw(1..=150));
            if let Some((id, payload)) = self.next_message(device) {
                link.send(&Packet::Publish(Publish {
                    payload: payload.as_bytes(),
                    ..publish(id, &[], false)
                }))
                .await?;
            }
        }
        Some(())
    }

    /// Records a new message of a device if it may publish one, and returns its packet id and payload.
    fn next_message(&self, device: &mut Device) -> Option<(u16, String)> {
        if self.is_over() || device.outgoing.len() >= IN_FLIGHT_MAX {
            return None;
        }
        // Like many clients, it uses the lowest free packet id.
        let id = (1..).find(|id| device.outgoing.iter().all(|(used, ..)| used != id))?;
        device.published += 1;
        let payload = format!("data {} {}", device.index, device.published);
        let id_used_us = device.id_used_us.insert(id, self.shared().time_us()).unwrap_or_default();
        let kind = if DEVICES[device.index].1 == Qos::ExactlyOnce {
            MessageKind::ExactlyOnce { id_used_us }
        } else {
            MessageKind::AtLeastOnce
        };
        self.announce(&format!("d{}", device.index), "data", &payload, kind);
        self.pending.borrow_mut().open += 1;
        device.outgoing.push((id, payload.clone(), false));
        Some((id, payload))
    }

    /// Handles a packet of the node, and returns the answer to it.
    fn handle(&self, device: &mut Device, packet: &Packet<'_>) -> Option<Ack> {
        let receiver = device.index;
        if let Packet::SubAck { reasons, .. } = packet {
            if reasons.iter().all(|reason| *reason <= 2) {
                self.confirm_subscription(receiver, &format!("d{receiver}"));
            }
        } else if let Packet::Publish(publish @ Publish { qos, id, payload, .. }) = *packet {
            if qos != Qos::ExactlyOnce {
                self.receive(receiver, &publish);
            } else if let Some(&held_since_us) = device.held.get(&id) {
                let payload = String::from_utf8_lossy(payload).into_owned();
                self.record(DeviceEvent::Discarded { receiver, payload, held_since_us });
            } else {
                device.held.insert(id, self.shared().time_us());
                self.receive(receiver, &publish);
            }
            return Some(Ack::new(
                if qos == Qos::ExactlyOnce { AckKind::PubRec } else { AckKind::PubAck },
                id,
            ));
        } else if let Packet::Ack(Ack { kind: AckKind::PubRel, id, .. }) = *packet {
            device.held.remove(&id);
            return Some(Ack::new(AckKind::PubComp, id));
        } else if let Packet::Ack(Ack { kind, id, reason }) = *packet {
            let at = device.outgoing.iter().position(|(own, ..)| *own == id)?;
            if reason == 0 && matches!(kind, AckKind::PubAck | AckKind::PubRec) {
                self.record(DeviceEvent::Due { payload: device.outgoing[at].1.clone() });
            }
            if reason == 0 && kind == AckKind::PubRec {
                device.outgoing[at].2 = true;
                return Some(Ack::new(AckKind::PubRel, id));
            }
            device.outgoing.remove(at);
            self.pending.borrow_mut().open -= 1;
        }
        None
    }
}
