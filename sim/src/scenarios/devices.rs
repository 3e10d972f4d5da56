//! Devices: MQTT clients with persistent sessions, in ordinary plans and under their faults.
//!
//! Each device publishes, subscribes to all that is published, and keeps changing its connection: it disconnects, vanishes, or connects
//! again while the old connection is still open. Sensors connect once with a will, and never return. Pairs of
//! clients with clean sessions use the same client id. Workers share a subscription, and a crowd of idle devices waits for faults.
//!
//! - A connection that was replaced can't change its session.
//! - Of a pair, the first client is closed, and the second one stays.
//! - A device gets every acknowledged message, unless it is told of a gap or of the loss of its session.
//! - At QoS 2 it gets none twice.
//! - One of the workers gets each acknowledged message, unless one is told of a gap or of the loss of its session.
//! - After the faults, a shared subscription ends with its last session, so that a later member gets no old command.
//! - Each idle device gets back in, and the wills of their former connections arrive.
//! - The will of each sensor arrives once. A device's will never arrives after the device has announced a later connection.

mod idle;
mod pairs;
mod shifts;
mod workers;

use super::Stage;
use crate::plan::tokens::token;
use crate::plan::{ClassPlan, OverflowPlan, Plan, TransportKind};
use crate::random::Random;
use crate::workload::mqtt::{KEEP_ALIVE_S, Link, SESSION_EXPIRY_S, encode_numbers};
use crate::world::{Phase, World};
use multibeam_testkit::core::OWN_PATTERN;
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Options, Packet, Properties, Property, Publish, Qos, Version, reason,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::Instant;
use workers::WORKERS;

const ORACLE: &str = "devices";

const DEVICES: [(Version, Qos); 3] =
    [(Version::V3, Qos::AtLeastOnce), (Version::V5, Qos::ExactlyOnce), (Version::V3, Qos::ExactlyOnce)];

/// The workers are one more receiver after the devices.
const GROUP: usize = DEVICES.len();
const RECEIVERS: usize = GROUP + 1;

/// Sensors that are connected at the same time.
const SENSORS: usize = 2;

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

/// What a device knows about the completeness of its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct View {
    /// Its subscription is acknowledged, and its session has not been lost since.
    is_subscribed: bool,
    /// The gaps and lost sessions that it was told of.
    doubts: u64,
}

/// A message or a will, which is known by its payload.
#[derive(Debug)]
struct Sent {
    /// The views of all devices when it was first sent.
    views: [View; RECEIVERS],
    /// All devices have to get it in the end.
    is_due: bool,
    /// False for the will of a connection that was never accepted.
    is_ordered: bool,
    /// The device whose session protects it from repeats.
    device: Option<usize>,
    received_by: BTreeSet<usize>,
}

#[derive(Default)]
struct Ledger {
    views: [View; RECEIVERS],
    sent: BTreeMap<String, Sent>,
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
    /// Packet ids of messages at QoS 2 that the node has not released.
    held: BTreeSet<u16>,
    /// The latest connection that each device has announced.
    online: BTreeMap<String, u64>,
}

impl Plan {
    pub(crate) fn add_devices(&mut self, random: &mut Random) {
        self.idle_devices = if random.chance(60) { random.length(10..=20) } else { 0 };
        let class = |pattern: &str, partitions, messages| ClassPlan {
            pattern: pattern.to_owned(),
            partitions,
            overflow: OverflowPlan::Gap,
            messages,
            bytes: 1 << 20,
            age_ms: None,
            burst_ms: 0,
            is_on_disk: false,
            on_connect: false,
        };
        let node = &mut self.node;
        let retained = if self.seed.is_multiple_of(5) { 4 } else { 4096 };
        let last = node.classes.len() - 1;
        // With one partition for the sessions, the devices notice when those of the sensors are lost.
        node.classes.splice(
            last..last,
            [class(OWN_PATTERN, 1, 1), class("plant.{device}.*", 2, retained), class("commands.*", 1, 64)],
        );
        // Its clients come in addition to those that the limits were drawn for. Exactly once only holds while producers are remembered.
        let connections = 4 * (DEVICES.len() + WORKERS.len() + SENSORS + 2) + 2 * self.idle_devices;
        node.connections_max += connections;
        node.users_bytes_max = 1 << 30;
        node.topics_max = node.topics_max.max(1024);
        node.dedup_bytes_max = node.dedup_bytes_max.max(4 << 20);
        self.host.descriptors += connections;
        self.host.backlog = self.host.backlog.max(connections);
        self.has_devices = true;
    }
}

#[derive(Clone)]
struct Run {
    stage: Rc<Stage>,
    ledger: Rc<RefCell<Ledger>>,
}

/// Runs until the faults are over and the devices have all messages. The plan's recovery waits for that.
pub(super) async fn run(stage: Rc<Stage>) {
    let run = Run { stage, ledger: Rc::default() };
    (0..DEVICES.len()).for_each(|index| drop(spawn_local(run.clone().device(index))));
    (0..SENSORS).for_each(|index| drop(spawn_local(run.clone().sensors(index))));
    drop(spawn_local(run.clone().pairs()));
    drop(spawn_local(run.clone().shifts()));
    for index in 0..WORKERS.len() {
        spawn_local(run.clone().worker(index));
    }
    for index in 0..run.world().plan.idle_devices {
        spawn_local(run.clone().idle_device(index));
    }
    loop {
        run.stage.pause(100..=100).await;
        let awaited =
            if run.is_over() { run.ledger.borrow().awaited() } else { Some("the faults go on".to_owned()) };
        let is_done = awaited.is_none();
        *run.world().story_awaits.borrow_mut() = awaited;
        if is_done {
            return;
        }
    }
}

impl Ledger {
    fn add(&mut self, payload: &str, device: Option<usize>) {
        self.sent.insert(
            payload.to_owned(),
            Sent { views: self.views, is_due: false, is_ordered: true, device, received_by: BTreeSet::new() },
        );
    }

    fn set_due(&mut self, payload: &str) {
        if let Some(sent) = self.sent.get_mut(payload) {
            sent.is_due = true;
        }
    }

    fn awaited(&self) -> Option<String> {
        if let Some(id) = &self.shared_id {
            return Some(format!("two MQTT connections have the client id {id}"));
        } else if let Some(failure) = &self.failed_shift {
            return Some(failure.clone());
        } else if self.missing > 0 {
            return Some(format!("{} idle MQTT devices have not got back in", self.missing));
        } else if self.open > 0 || self.views.iter().any(|view| !view.is_subscribed) {
            return Some(format!(
                "MQTT clients wait for {} acknowledgements, with {:?}",
                self.open, self.views
            ));
        }
        self.sent.iter().filter(|(_, sent)| sent.is_due).find_map(|(payload, sent)| {
            let lacks = |device: &usize| {
                sent.views[*device] == self.views[*device] && !sent.received_by.contains(device)
            };
            (0..RECEIVERS)
                .find(lacks)
                .map(|device| format!("receiver {device} has neither got {payload:?} nor a gap"))
        })
    }

    /// Checks a message that the application of a device gets.
    fn receive(&mut self, device: &mut Device, payload: &str, qos: Qos) -> Result<(), String> {
        let sent = self.sent.get_mut(payload).ok_or_else(|| format!("{payload:?} was never published"))?;
        let is_certain = [Some(device.index), sent.device]
            .into_iter()
            .flatten()
            .all(|it| sent.views[it] == self.views[it]);
        let is_new = sent.received_by.insert(device.index);
        if !is_new && qos == Qos::ExactlyOnce && is_certain {
            return Err(format!("device {} got {payload:?} twice at QoS 2", device.index));
        }
        if let [kind @ ("online" | "will"), of, number] = payload.split(' ').collect::<Vec<_>>()[..] {
            let latest = device.online.entry(of.to_owned()).or_default();
            let number = number.parse().unwrap_or(0);
            if kind == "will" && is_new && is_certain && sent.is_ordered && number < *latest {
                return Err(format!(
                    "device {} got {payload:?} after \"online {of} {latest}\"",
                    device.index
                ));
            }
            *latest = if kind == "online" { number.max(*latest) } else { *latest };
        }
        Ok(())
    }
}

impl Run {
    fn world(&self) -> &World {
        &self.stage.world
    }

    fn is_over(&self) -> bool {
        self.world().phase.get() >= Phase::Healing
    }

    /// An operator's restore takes sessions back to an earlier state, so the devices never rely on theirs in such a plan.
    fn has_disaster(&self) -> bool {
        self.world().plan.has_disaster()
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
        let plan = &self.world().plan;
        let node = self.stage.draw(0..=plan.cluster.nodes as u64 - 1) as usize;
        // The handshakes of TLS are expensive.
        let has_transport = plan.node.tls.is_some() && self.stage.draw(0..=3) == 0;
        let transport = if has_transport {
            self.stage.random.borrow_mut().pick(TransportKind::ALL)
        } else {
            TransportKind::Plain
        };
        let permit = self.stage.permits.acquire().await.ok()?;
        let mut link = Link::open(self.world(), node, transport, version).await?;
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
        let token = plan.node.tokens.as_ref().map(|_| token("plant", SESSION_EXPIRY_S.into()).0);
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
            self.ledger.borrow_mut().add(&will, None);
            self.ledger.borrow_mut().open += 1;
            let (version, session) =
                if index == 0 { (Version::V3, Session::Clean) } else { (Version::V5, Session::Brief) };
            if let Some((mut link, _)) =
                self.connect(&format!("s{index}-{number}"), version, session, Some(&will)).await
            {
                self.ledger.borrow_mut().set_due(&will);
                link.idle(Duration::from_millis(self.stage.draw(200..=4_000))).await;
                if version == Version::V5 && self.stage.draw(0..=1) == 0 {
                    link.disconnect(reason::DISCONNECT_WITH_WILL).await;
                }
            }
            self.ledger.borrow_mut().open -= 1;
        }
    }

    async fn device(self, index: usize) {
        let mut device = Device { index, ..Device::default() };
        let mut replaced = None;
        loop {
            device.connections += 1;
            let name = format!("d{index}");
            let will = format!("will {index} {}", device.connections);
            self.ledger.borrow_mut().add(&will, Some(index));
            let Some((mut link, is_present)) =
                self.connect(&name, DEVICES[index].0, Session::Persistent, Some(&will)).await
            else {
                // The node may take this attempt after a later one, so the order of its will is not defined.
                if let Some(sent) = self.ledger.borrow_mut().sent.get_mut(&will) {
                    sent.is_ordered = false;
                }
                continue;
            };
            if let Some(old) = replaced.take() {
                spawn_local(self.clone().check_fenced(old));
            }
            if !is_present || self.has_disaster() {
                let mut ledger = self.ledger.borrow_mut();
                ledger.views[index] = View { is_subscribed: false, doubts: ledger.views[index].doubts + 1 };
                ledger.open -= std::mem::take(&mut device.outgoing).len();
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
                self.world().fail(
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
        // The application may publish before its library has repeated the earlier packets, as it can with Paho.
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
        if !self.ledger.borrow().views[index].is_subscribed || self.stage.draw(0..=1) == 0 {
            let filters = [("$gap", Options(1)), ("plant/+/#", Options(qos as u8))];
            link.subscribe(SUBSCRIBE_ID, &filters, Properties::NONE).await?;
        }
        let status = format!("plant/d{index}/status");
        let online = format!("online {index} {}", device.connections);
        self.ledger.borrow_mut().add(&online, None);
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
        let mut ledger = self.ledger.borrow_mut();
        ledger.add(&payload, Some(device.index));
        ledger.open += 1;
        device.outgoing.push((id, payload.clone(), false));
        Some((id, payload))
    }

    /// Handles a packet of the node, and returns the answer to it.
    fn handle(&self, device: &mut Device, packet: &Packet<'_>) -> Option<Ack> {
        let ledger = &mut *self.ledger.borrow_mut();
        if let Packet::SubAck { reasons, .. } = packet {
            ledger.views[device.index].is_subscribed = reasons.iter().all(|reason| *reason <= 2);
        } else if let Packet::Publish(Publish { qos, topic, id, payload, .. }) = *packet {
            if topic == "$gap" {
                ledger.views[device.index].doubts += 1;
            } else if (qos != Qos::ExactlyOnce || device.held.insert(id))
                && let Err(detail) = ledger.receive(device, &String::from_utf8_lossy(payload), qos)
            {
                self.world().fail(ORACLE, detail);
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
            // A session that has gone back may take a new message at QoS 2 for an earlier one with its packet id.
            if reason == 0 && (kind == AckKind::PubAck || (kind == AckKind::PubRec && !self.has_disaster())) {
                ledger.set_due(&device.outgoing[at].1);
            }
            if reason == 0 && kind == AckKind::PubRec {
                device.outgoing[at].2 = true;
                return Some(Ack::new(AckKind::PubRel, id));
            }
            device.outgoing.remove(at);
            ledger.open -= 1;
        }
        None
    }
}
