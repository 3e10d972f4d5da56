//! Publishers: one connection to each server, on which publishes are sent and acknowledged.

use super::{BODY, TOPIC};
use anyhow::{Context as _, Result, anyhow, bail};
use multibeam::load::{Latencies, Stopwatch};
use multibeam_wire::{
    Direction, Encoder, Features, Hello, Inbound, Payload, ProducerId, Publish, Seq, SystemStart, WindowUnit,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Without an acknowledgement for this long, a run fails.
const STALLED: Duration = Duration::from_secs(10);

const SCRATCH_BYTES: usize = 64 << 10;

/// How a server takes and acknowledges publishes.
pub(super) trait Protocol {
    /// Appends what opens the session.
    fn open(&mut self, out: &mut Vec<u8>);

    /// Appends a publish. They are numbered from 1.
    fn publish(&mut self, number: u64, out: &mut Vec<u8>);

    /// Handles received bytes, and appends answers that the server needs. Returns up to which number all
    /// publishes are acknowledged, or `None` while the session is not open.
    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Option<u64>>;
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    /// Each publisher keeps this many publishes unanswered.
    Outstanding(u64),
    /// All publishers together send this many per second.
    Rate(u32),
}

pub(super) struct Published {
    pub(super) wall_ns: u64,
    /// From when a publish was due until it was acknowledged.
    pub(super) latencies: Latencies,
}

struct Publisher {
    stream: TcpStream,
    protocol: Box<dyn Protocol>,
    unsent: Vec<u8>,
    acknowledged: Option<u64>,
    /// When each unanswered publish was due; the last one is the newest.
    due_ns: std::collections::VecDeque<u64>,
}

pub(super) struct Publishers {
    all: Vec<Publisher>,
    watch: Stopwatch,
    scratch: Vec<u8>,
}

impl Publishers {
    /// Connects one to each address, and waits until all sessions are open.
    pub(super) fn connect(
        addresses: &[SocketAddr],
        protocol: impl Fn(usize) -> Box<dyn Protocol>,
    ) -> Result<Self> {
        let mut all = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let failed = |error| anyhow!("can't connect to {address}: {error}");
            let stream = TcpStream::connect(address).map_err(failed)?;
            stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).map_err(failed)?;
            let mut protocol = protocol(index);
            let mut unsent = Vec::new();
            protocol.open(&mut unsent);
            all.push(Publisher { stream, protocol, unsent, acknowledged: None, due_ns: [].into() });
        }
        let mut publishers = Self { all, watch: Stopwatch::start(), scratch: vec![0; SCRATCH_BYTES] };
        let mut latencies = Latencies::default();
        while publishers.all.iter().any(|publisher| publisher.acknowledged.is_none()) {
            publishers.turn(None, &mut latencies)?;
        }
        Ok(publishers)
    }

    /// Sends this many publishes, and waits until all are acknowledged.
    pub(super) fn run(&mut self, publishes: u64, load: Load) -> Result<Published> {
        let mut latencies = Latencies::default();
        let start_ns = self.now_ns();
        let mut sent = 0;
        loop {
            let due_ns = self.publish(&mut sent, publishes, load, start_ns);
            if sent == publishes && self.all.iter().all(|publisher| publisher.due_ns.is_empty()) {
                return Ok(Published { wall_ns: self.now_ns() - start_ns, latencies });
            }
            self.turn(due_ns, &mut latencies)?;
        }
    }

    fn now_ns(&self) -> u64 {
        self.watch.elapsed().as_nanos() as u64
    }

    /// Encodes the publishes that are due, and returns when the next one is, if it depends on time.
    fn publish(&mut self, sent: &mut u64, publishes: u64, load: Load, start_ns: u64) -> Option<u64> {
        let now_ns = self.now_ns();
        let count = self.all.len() as u64;
        while *sent < publishes {
            let (publisher, due_ns) = match load {
                Load::Outstanding(most) => {
                    let is_free = |publisher: &&mut Publisher| (publisher.due_ns.len() as u64) < most;
                    (self.all.iter_mut().find(is_free)?, now_ns)
                }
                Load::Rate(rate) => {
                    let due_ns = start_ns + *sent * 1_000_000_000 / u64::from(rate);
                    if due_ns > now_ns {
                        return Some(due_ns);
                    }
                    (&mut self.all[(*sent % count) as usize], due_ns)
                }
            };
            publisher.due_ns.push_back(due_ns);
            let number = publisher.acknowledged.unwrap_or(0) + publisher.due_ns.len() as u64;
            publisher.protocol.publish(number, &mut publisher.unsent);
            *sent += 1;
        }
        None
    }

    /// Sends, waits for answers at most until `until_ns`, and reads them.
    fn turn(&mut self, until_ns: Option<u64>, latencies: &mut Latencies) -> Result<()> {
        self.all.iter_mut().try_for_each(Publisher::send)?;
        let wait =
            until_ns.map_or(STALLED, |until| Duration::from_nanos(until.saturating_sub(self.now_ns())));
        let wait = Timespec { tv_sec: wait.as_secs() as i64, tv_nsec: wait.subsec_nanos().into() };
        let interest = |publisher: &Publisher| {
            if publisher.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT }
        };
        let mut sockets: Vec<_> =
            self.all.iter().map(|publisher| PollFd::new(&publisher.stream, interest(publisher))).collect();
        let ready = poll(&mut sockets, Some(&wait)).context("can't wait")?;
        if ready == 0 && until_ns.is_none() {
            bail!("no publish was acknowledged for {} s", STALLED.as_secs());
        }
        let now_ns = self.now_ns();
        for publisher in &mut self.all {
            publisher.receive(&mut self.scratch, now_ns, latencies)?;
        }
        Ok(())
    }
}

impl Publisher {
    fn send(&mut self) -> Result<()> {
        while !self.unsent.is_empty() {
            match self.stream.write(&self.unsent) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => bail!("can't send: {error}"),
            }
        }
        Ok(())
    }

    fn receive(&mut self, scratch: &mut [u8], now_ns: u64, latencies: &mut Latencies) -> Result<()> {
        let count = match self.stream.read(scratch) {
            Ok(0) => bail!("the server closed the connection"),
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => bail!("can't read: {error}"),
        };
        let Some(acknowledged) = self.protocol.receive(&scratch[..count], &mut self.unsent)? else {
            return Ok(());
        };
        let before = self.acknowledged.replace(acknowledged).unwrap_or(acknowledged);
        for due_ns in self.due_ns.drain(..(acknowledged - before) as usize) {
            latencies.record(now_ns.saturating_sub(due_ns));
        }
        Ok(())
    }
}

/// Multibeam's protocol, with compact headers.
pub(super) struct MultibeamProtocol {
    producer: ProducerId,
    encoder: Encoder,
    inbound: Inbound,
    is_open: bool,
    received: Seq,
    /// Publishes that are acknowledged, and the last sequence number of them.
    acknowledged: (u64, Seq),
}

/// Units of 1 KiB. No messages come.
const WINDOW: u16 = 64;

impl MultibeamProtocol {
    pub(super) fn new(index: usize) -> Self {
        Self {
            producer: ProducerId(index as u128 + 1),
            encoder: Encoder::new(),
            inbound: Inbound::new(Direction::ToClient),
            is_open: false,
            received: Seq(0),
            acknowledged: (0, Seq(0)),
        }
    }
}

impl Protocol for MultibeamProtocol {
    fn open(&mut self, out: &mut Vec<u8>) {
        let hello = Hello {
            features: Features::COMPACT,
            window_unit_log2: WindowUnit::DEFAULT.log2().into(),
            producer: self.producer,
            agent: "multibeam-bench",
            system: SystemStart::None,
            token: "",
        };
        self.encoder.encode(&Payload::Hello(hello), Seq(0), Seq(0), WINDOW, out);
    }

    fn publish(&mut self, number: u64, out: &mut Vec<u8>) {
        let publish = Payload::Publish(Publish::new(number, TOPIC, &BODY));
        self.encoder.encode(&publish, Seq(number as u32), self.received, WINDOW, out);
    }

    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Option<u64>> {
        self.inbound.push(bytes);
        while let Some(frame) = self.inbound.next_frame()? {
            let acknowledged = frame.header.ack_seq;
            let mut is_compact = false;
            if let Payload::Welcome(welcome) = frame.payload {
                self.is_open = true;
                is_compact = welcome.features.has(Features::COMPACT);
            } else if frame.payload == Payload::Heartbeat {
                // The server expects a sign of life as often as it gives one.
                let (_, last) = self.acknowledged;
                self.encoder.encode(&Payload::Heartbeat, last, self.received, WINDOW, out);
            } else if !matches!(frame.payload, Payload::Ack | Payload::WindowUpdate) {
                bail!("unexpected answer: {:?}", frame.payload);
            }
            if is_compact {
                self.encoder.agree_compact();
                self.inbound.agree_compact();
            }
            let (count, last) = &mut self.acknowledged;
            *count += u64::from(last.distance(acknowledged).unsigned_abs());
            *last = acknowledged;
        }
        Ok(self.is_open.then_some(self.acknowledged.0))
    }
}
