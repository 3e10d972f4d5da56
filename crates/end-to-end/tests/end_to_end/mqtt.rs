//! MQTT 3.1.1 clients: a connection, and a publisher and a subscriber with persistent sessions at QoS 1.

use crate::world::{LOOK_EACH, Promise, RECONNECT_AFTER, World};
use crate::{TOPICS, native, proxy};
use multibeam::load::Stopwatch;
use multibeam_sim::history::PublishId;
use multibeam_sim::history::body;
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Filters, Options, Packet, Properties, Publish, Qos, Version, decode,
};
use multibeam_wire::{Direction, Step};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const KEEP_ALIVE_S: u16 = 30;

pub(crate) const PING_EACH: Duration = Duration::from_secs(2);

/// A client gives up a connection on which it has heard nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// The index of the MQTT publisher among all publishers.
const PUBLISHER: usize = native::PUBLISHERS;

const PUBLISH_EACH: Duration = Duration::from_millis(20);

const IN_FLIGHT_MAX: usize = 16;

/// One connection. Its methods return `None` if it has failed.
pub(crate) struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
    since_ping: Stopwatch,
    since_input: Stopwatch,
    pub(crate) is_session_present: bool,
}

impl Connection {
    /// Returns the connection once the node has accepted it.
    pub(crate) async fn open(world: &World, connect: Connect<'_>) -> Option<Self> {
        let client_id = connect.client_id;
        let mut connection = Self {
            stream: TcpStream::connect(proxy::ADDRESS).await.ok()?,
            input: Vec::new(),
            since_ping: Stopwatch::start(),
            since_input: Stopwatch::start(),
            is_session_present: false,
        };
        connection.stream.set_nodelay(true).ok()?;
        connection.send(&Packet::Connect(Connect { keep_alive_s: KEEP_ALIVE_S, ..connect })).await?;
        let answer = loop {
            if let Some(answer) = connection.take_packet() {
                break answer;
            }
            timeout(SILENCE_MAX, connection.read()).await.ok()??;
        };
        let Packet::ConnAck { is_session_present, reason: 0, .. } = parse(&answer) else {
            // Common clients give up after a refusal.
            world.fail(format!("the MQTT client {client_id} got {:?}", parse(&answer)));
            return None;
        };
        connection.is_session_present = is_session_present;
        Some(connection)
    }

    pub(crate) async fn send(&mut self, packet: &Packet<'_>) -> Option<()> {
        let mut bytes = Vec::new();
        packet.encode(Version::V3, &mut bytes);
        timeout(SILENCE_MAX, self.stream.write_all(&bytes)).await.ok()?.ok()
    }

    pub(crate) async fn subscribe(&mut self, filters: &[&str]) -> Option<()> {
        let options = Some(Options(Qos::AtLeastOnce as u8));
        let filters: Vec<_> = filters.iter().map(|filter| (*filter, options)).collect();
        let mut buffer = Vec::new();
        let filters = Filters::encode(&filters, &mut buffer);
        self.send(&Packet::Subscribe { id: 1, properties: Properties::NONE, filters }).await
    }

    /// Waits for input, but no longer than `wait`, and returns the complete packets. Sends a ping if one is
    /// due.
    pub(crate) async fn poll(&mut self, wait: Duration) -> Option<Vec<Vec<u8>>> {
        if self.since_ping.elapsed() >= PING_EACH {
            self.since_ping = Stopwatch::start();
            self.send(&Packet::PingReq).await?;
        }
        match timeout(wait, self.read()).await {
            Ok(result) => result?,
            Err(_) if self.since_input.elapsed() >= SILENCE_MAX => return None,
            Err(_) => {}
        }
        Some(std::iter::from_fn(|| self.take_packet()).collect())
    }

    async fn read(&mut self) -> Option<()> {
        self.input.reserve(4096);
        self.stream.read_buf(&mut self.input).await.ok().filter(|count| *count > 0)?;
        self.since_input = Stopwatch::start();
        Some(())
    }

    fn take_packet(&mut self) -> Option<Vec<u8>> {
        let Step::Frame(_, length) = step(&self.input) else { return None };
        Some(self.input.drain(..length).collect())
    }
}

fn step(bytes: &[u8]) -> Step<Packet<'_>> {
    decode(bytes, Version::V3, Direction::ToClient, usize::MAX).unwrap()
}

/// Decodes a packet of [`Connection::poll`].
fn parse(bytes: &[u8]) -> Packet<'_> {
    let Step::Frame(packet, _) = step(bytes) else { unreachable!("the packet is complete") };
    packet
}

pub(crate) fn start_publisher(world: &Rc<World>) {
    world.add_publisher(PUBLISHER);
    let mut publisher =
        Publisher { world: Rc::clone(world), number: 0, last: None, in_flight: BTreeMap::new() };
    spawn_local(async move {
        while publisher.publish_until_finished().await.is_none() {
            sleep(RECONNECT_AFTER).await;
        }
        publisher.world.handle_finished(PUBLISHER);
    });
}

struct Publisher {
    world: Rc<World>,
    /// The number of its latest message.
    number: u64,
    /// The number with which it will finish.
    last: Option<u64>,
    /// The packet ids of the unacknowledged messages, by their numbers.
    in_flight: BTreeMap<u64, u16>,
}

impl Publisher {
    /// Returns `None` if the connection fails before the last message is acknowledged.
    async fn publish_until_finished(&mut self) -> Option<()> {
        let connect = Connect { client_id: "publisher", ..Connect::default() };
        let mut connection = Connection::open(&self.world, connect).await?;
        for number in self.in_flight.keys() {
            self.send(&mut connection, *number, true).await?;
        }
        let mut since_publish = Stopwatch::start();
        loop {
            if self.world.is_ending() {
                self.last.get_or_insert(self.number + 2 * TOPICS as u64);
            }
            if self.last == Some(self.number) {
                if self.in_flight.is_empty() {
                    return Some(());
                }
            } else if self.in_flight.len() < IN_FLIGHT_MAX && since_publish.elapsed() >= PUBLISH_EACH {
                since_publish = Stopwatch::start();
                self.number += 1;
                self.in_flight.insert(self.number, (self.number % u64::from(u16::MAX)) as u16 + 1);
                self.send(&mut connection, self.number, false).await?;
            }
            for packet in connection.poll(PUBLISH_EACH).await? {
                if let Packet::Ack(ack) = parse(&packet) {
                    self.handle_ack(ack.id);
                }
            }
        }
    }

    async fn send(&self, connection: &mut Connection, number: u64, is_duplicate: bool) -> Option<()> {
        let publish = Publish {
            is_duplicate,
            qos: Qos::AtLeastOnce,
            topic: &topic_of(number).replace('.', "/"),
            id: self.in_flight[&number],
            payload: &body(publish_id(number), 16),
            ..Publish::default()
        };
        connection.send(&Packet::Publish(publish)).await
    }

    fn handle_ack(&mut self, id: u16) {
        match self.in_flight.extract_if(.., |_, sent| *sent == id).next() {
            Some((number, _)) => self.world.handle_acknowledged(&topic_of(number), publish_id(number)),
            None => self.world.fail(format!("the MQTT publisher got PUBACK for the unused packet id {id}")),
        }
    }
}

const fn publish_id(number: u64) -> PublishId {
    PublishId { publisher: PUBLISHER, process: 1, number }
}

/// The native name of the topic of a message.
fn topic_of(number: u64) -> String {
    let storage = if number.is_multiple_of(2) { "memory" } else { "disk" };
    format!("{storage}.mqtt.{}", number / 2 % TOPICS as u64)
}

/// The subscriber has one reader for each of these filters.
const FILTERS: [&str; 2] = ["*.mqtt.*", "*.native.2"];

pub(crate) fn start_subscriber(world: &Rc<World>) {
    let readers = FILTERS.map(|filter| world.add_reader("MQTT subscriber", filter, Promise::AtLeastOnce));
    let mut subscriber = Subscriber { world: Rc::clone(world), readers, has_subscribed: false };
    spawn_local(async move {
        loop {
            subscriber.read_connection().await;
            sleep(RECONNECT_AFTER).await;
        }
    });
}

/// It subscribes only once, and then relies on its session.
struct Subscriber {
    world: Rc<World>,
    readers: [usize; 2],
    has_subscribed: bool,
}

impl Subscriber {
    async fn read_connection(&mut self) -> Option<()> {
        let connect = Connect { client_id: "subscriber", ..Connect::default() };
        let mut connection = Connection::open(&self.world, connect).await?;
        if !self.has_subscribed {
            let [first, second] = FILTERS.map(|filter| filter.replace('.', "/").replace('*', "+"));
            connection.subscribe(&[&first, &second, "$gap"]).await?;
        } else if !connection.is_session_present {
            self.world.fail("the MQTT subscriber has lost its session".to_owned());
        }
        loop {
            for packet in connection.poll(LOOK_EACH).await? {
                let packet = parse(&packet);
                if let Packet::Publish(publish) = packet {
                    // A message of `$gap` matches neither filter, so it fails the test.
                    let reader = self.readers[usize::from(publish.topic.contains("/native/"))];
                    self.world.handle_message(reader, &publish.topic.replace('/', "."), publish.payload);
                    let ack = Ack { kind: AckKind::PubAck, id: publish.id, reason: 0 };
                    connection.send(&Packet::Ack(ack)).await?;
                } else if matches!(packet, Packet::SubAck { reasons: [1, 1, 1], .. }) {
                    self.has_subscribed = true;
                    for reader in self.readers {
                        self.world.handle_subscribed(reader);
                    }
                }
            }
        }
    }
}
