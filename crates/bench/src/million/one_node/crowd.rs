//! [`Crowd`]: many clients on one thread, each subscribed to a topic of its own and to the system topics.
//! With MQTT, they are [devices](Device).

use super::device::Device;
use crate::progress::ProgressDisplay;
use anyhow::{Result, anyhow, bail};
use multibeam::load::Stopwatch;
use multibeam_wire::mqtt::Qos;
use multibeam_wire::{
    Direction, Encoder, Features, Hello, Inbound, Payload, ProducerId, Publish, Seq, Start, Subscribe,
    SubscriptionId, SystemStart,
};
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Clients with the same source address. The kernel finds free ports quickly while most are unused.
const CLIENTS_PER_ADDRESS: usize = 5_000;

/// Clients that wait for their subscription at the same time.
const OPENING_MAX: usize = 256;

/// The lowest priority, so that the crowd never delays the probe, nor the node if they share a processor.
const NICENESS: i32 = 19;

/// The longest wait for anything.
const STEP_MAX: Duration = Duration::from_secs(1800);

/// The most that a device reads at once.
const READ_BYTES: usize = 256 << 10;

/// The topic of the large messages for devices.
const FIRMWARE: &str = "firmware";

const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

/// All these topics are in the one partition of the catch-all class.
pub(super) fn topic(client: usize) -> String {
    format!("device.{client}.cmd")
}

pub(super) fn source(client: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + (client / CLIENTS_PER_ADDRESS) as u32)
}

pub(super) fn connect_from(from: Ipv4Addr, node: SocketAddr) -> io::Result<TcpStream> {
    let socket =
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddrV4::new(from, 0))?;
    rustix::net::connect(&socket, &node)?;
    Ok(socket.into())
}

/// A connection with a blocking socket.
pub(super) struct Client {
    stream: TcpStream,
    inbound: Inbound,
    sent: Seq,
    received: Seq,
    is_subscribed: bool,
}

/// What one read has brought.
#[derive(Default)]
pub(super) struct Received {
    pub(super) deliveries: u64,
    pub(super) is_subscribed: bool,
    /// Why the connection has ended.
    pub(super) end: Option<String>,
    needs_ack: bool,
}

impl Client {
    pub(super) fn connect(
        node: SocketAddr,
        from: Ipv4Addr,
        topic: &str,
        system: SystemStart,
    ) -> io::Result<Self> {
        let inbound = Inbound::new(Direction::ToClient);
        let stream = connect_from(from, node)?;
        let mut client = Self { stream, inbound, sent: Seq(0), received: Seq(0), is_subscribed: false };
        let features = Features::NONE;
        let producer = ProducerId(client.stream.local_addr()?.port().into());
        let hello = Hello { features, window_unit_log2: 10, producer, agent: "bench", system, token: "" };
        let subscribe = Subscribe { subscription: SUBSCRIPTION, topic, start: Start::New, presence: true };
        client.send(&[Payload::Hello(hello), Payload::Subscribe(subscribe)])?;
        Ok(client)
    }

    /// Each frame acknowledges all deliveries, and grants a window of 256 KiB.
    pub(super) fn send(&mut self, payloads: &[Payload<'_>]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for payload in payloads {
            if payload.frame_type().sequenced() {
                self.sent = self.sent.next();
            }
            Encoder::new().encode(payload, self.sent, self.received, 256, &mut bytes);
        }
        self.stream.write_all(&bytes)
    }

    /// Reads once.
    pub(super) fn receive(&mut self) -> io::Result<Received> {
        let mut bytes = [0; 2048];
        let mut received = Received::default();
        let length = self.stream.read(&mut bytes)?;
        received.end = (length == 0).then(|| "the node has closed a connection".to_owned());
        self.inbound.push(&bytes[..length]);
        while let Some(frame) = self.inbound.next_frame().map_err(io::Error::other)? {
            self.received = frame.header.seq;
            received.needs_ack |= matches!(frame.payload, Payload::Delivery(_) | Payload::Heartbeat);
            received.deliveries += u64::from(matches!(frame.payload, Payload::Delivery(_)));
            // A split sends the answer again, with the new partitions.
            if matches!(frame.payload, Payload::Subscribed(it) if it.subscription == SUBSCRIPTION) {
                received.is_subscribed |= !std::mem::replace(&mut self.is_subscribed, true);
            }
            if matches!(
                frame.payload,
                Payload::Bye(_) | Payload::Reject(_) | Payload::Error(_) | Payload::Gap(_)
            ) {
                received.end = Some(format!("the node has sent {:?}", frame.payload));
            }
        }
        Ok(received)
    }
}

enum Member {
    Native(Client),
    Mqtt(Device),
}

impl Member {
    const fn stream(&self) -> &TcpStream {
        match self {
            Self::Native(client) => &client.stream,
            Self::Mqtt(device) => &device.stream,
        }
    }

    /// Reads once, and acknowledges what it has got.
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<Received> {
        match self {
            Self::Native(client) => {
                let received = client.receive()?;
                if received.needs_ack && received.end.is_none() {
                    client.send(&[Payload::Ack])?;
                }
                Ok(received)
            }
            Self::Mqtt(device) => device.receive(buffer),
        }
    }
}

/// See the module's documentation. It fails if a client is closed, is refused, or gets a gap, unless it
/// expects closes.
pub(super) struct Crowd {
    node: SocketAddr,
    epoll: OwnedFd,
    events: Vec<epoll::Event>,
    buffer: Vec<u8>,
    clients: Vec<Option<Member>>,
    /// Subscribed clients that read.
    len: usize,
    deliveries: u64,
}

fn describe(error: impl Into<io::Error>) -> anyhow::Error {
    anyhow!("a client has failed: {}", error.into())
}

impl Crowd {
    /// Also lowers the priority of the calling thread.
    pub(super) fn new(node: SocketAddr) -> Result<Self> {
        rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS).map_err(describe)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(describe)?;
        let events = Vec::with_capacity(512);
        let clients = Vec::new();
        Ok(Self { node, epoll, events, buffer: vec![0; READ_BYTES], clients, len: 0, deliveries: 0 })
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn deliveries(&self) -> u64 {
        self.deliveries
    }

    pub(super) fn connect(&mut self, count: usize, is_mqtt: bool, progress: &ProgressDisplay) -> Result<()> {
        self.clients.reserve_exact(count);
        for number in 0..count {
            let client = if is_mqtt {
                Device::connect(self.node, source(number), number).map(Member::Mqtt)
            } else {
                Client::connect(self.node, source(number), &topic(number), SystemStart::New)
                    .map(Member::Native)
            };
            let client = client.map_err(describe)?;
            let key = epoll::EventData::new_u64(number as u64);
            epoll::add(&self.epoll, client.stream(), key, epoll::EventFlags::IN).map_err(describe)?;
            self.clients.push(Some(client));
            self.serve_until(|crowd| crowd.clients.len() - crowd.len < OPENING_MAX)?;
            if (number + 1).is_multiple_of(100_000) {
                progress.say(&format!("{} of {count} clients are connected", number + 1));
            }
        }
        self.serve_until(|crowd| crowd.len == count)
    }

    /// The first clients stay connected, but read nothing more, and each is sent several large messages.
    pub(super) fn stop_reading(&mut self, count: usize) -> Result<()> {
        let stuck = 0..count.min(self.clients.len() / 2);
        for client in self.clients[stuck.clone()].iter().flatten() {
            epoll::delete(&self.epoll, client.stream()).map_err(describe)?;
            sockopt::set_socket_recv_buffer_size(client.stream(), 1).map_err(describe)?;
            self.len -= 1;
        }
        let mut publisher =
            Client::connect(self.node, Ipv4Addr::LOCALHOST, "user.unused.msg", SystemStart::None)
                .map_err(describe)?;
        while !publisher.receive().map_err(describe)?.is_subscribed {}
        for (number, client) in (1..).zip((0..4).flat_map(|_| stuck.clone())) {
            let topic = topic(client);
            let body = [7; 60_000];
            publisher.send(&[Payload::Publish(Publish::new(number, &topic, &body))]).map_err(describe)?;
            // The window has room for only one of them, so the next one waits for the acknowledgement.
            publisher.receive().map_err(describe)?.end.map_or(Ok(()), |reason| Err(anyhow!(reason)))?;
        }
        Ok(())
    }

    fn device(&mut self, number: usize) -> Result<&mut Device> {
        match &mut self.clients[number] {
            Some(Member::Mqtt(device)) => Ok(device),
            Some(Member::Native(_)) | None => Err(anyhow!("client {number} is not a connected device")),
        }
    }

    /// The first devices subscribe to [`FIRMWARE`].
    pub(super) fn subscribe_to_firmware(&mut self, devices: usize) -> Result<()> {
        let expected = self.deliveries + devices as u64;
        for number in 0..devices {
            self.device(number)?.subscribe(FIRMWARE, Qos::AtMostOnce).map_err(describe)?;
        }
        self.serve_until(|crowd| crowd.deliveries >= expected)
    }

    /// Publishes one message to [`FIRMWARE`], and waits until this many devices have it.
    pub(super) fn send_firmware(&mut self, devices: usize, bytes: usize) -> Result<()> {
        let expected = self.deliveries + devices as u64;
        self.device(0)?.publish(FIRMWARE, &vec![7; bytes]).map_err(describe)?;
        self.serve_until(|crowd| crowd.deliveries >= expected)
    }

    pub(super) fn reset_upper_half(&mut self) -> Result<()> {
        let half = self.clients.len() / 2;
        for client in self.clients[half..].iter_mut().filter_map(Option::take) {
            sockopt::set_socket_linger(client.stream(), Some(Duration::ZERO)).map_err(describe)?;
            self.len -= 1;
        }
        Ok(())
    }

    pub(super) fn serve_for(&mut self, time: Duration) -> Result<()> {
        let watch = Stopwatch::start();
        self.serve_until(|_| watch.elapsed() >= time)
    }

    /// Reads and acknowledges until a condition holds.
    pub(super) fn serve_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let mut watch = None;
        let pause = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };
        while !is_done(self) {
            if watch.get_or_insert_with(Stopwatch::start).elapsed() > STEP_MAX {
                bail!("not complete after {} s", STEP_MAX.as_secs());
            }
            let mut events = std::mem::take(&mut self.events);
            rustix::io::retry_on_intr(|| epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&pause)))
                .map_err(describe)?;
            events.drain(..).try_for_each(|event| self.serve({ event.data }.u64() as usize))?;
            self.events = events;
        }
        Ok(())
    }

    fn serve(&mut self, number: usize) -> Result<()> {
        let Some(client) = &mut self.clients[number] else { return Ok(()) };
        let received = client.receive(&mut self.buffer).unwrap_or_else(|error| Received {
            end: Some(describe(error).to_string()),
            ..Received::default()
        });
        self.deliveries += received.deliveries;
        self.len += usize::from(received.is_subscribed);
        if let Some(reason) = received.end {
            bail!(reason);
        }
        Ok(())
    }
}
