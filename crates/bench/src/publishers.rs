//! Publishers: one connection to each server, on which publishes are sent and acknowledged.

use crate::BODY_BYTES;
use anyhow::{Context as _, Result, anyhow, bail};
use multibeam_wire::{
    Direction, Encoder, Features, Hello, Inbound, Payload, ProducerId, Publish, Seq, SystemStart, WindowUnit,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

/// A topic of the class `>`, and the subject of the stream.
pub(crate) const TOPIC: &str = "bench.replication";

pub(crate) const BODY: [u8; BODY_BYTES] = [b'x'; BODY_BYTES];

/// Without an acknowledgement for this long, a run fails.
const STALLED: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

const SCRATCH_BYTES: usize = 64 << 10;

/// How a server takes and acknowledges publishes.
pub(crate) trait Protocol {
    /// Appends what opens the session.
    fn open(&mut self, out: &mut Vec<u8>);

    /// Appends a publish. They are numbered from 1.
    fn publish(&mut self, number: u64, out: &mut Vec<u8>);

    /// Handles received bytes, and appends answers that the server needs. Returns up to which number all
    /// publishes are acknowledged, or `None` while the session is not open.
    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Option<u64>>;
}

struct Publisher {
    stream: TcpStream,
    protocol: Box<dyn Protocol>,
    unsent: Vec<u8>,
    acknowledged: Option<u64>,
    published: u64,
}

pub(crate) struct Publishers {
    all: Vec<Publisher>,
    scratch: Vec<u8>,
}

impl Publishers {
    /// Connects one to each address, and waits until all sessions are open.
    pub(crate) fn connect(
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
            all.push(Publisher { stream, protocol, unsent, acknowledged: None, published: 0 });
        }
        let mut publishers = Self { all, scratch: vec![0; SCRATCH_BYTES] };
        while publishers.all.iter().any(|publisher| publisher.acknowledged.is_none()) {
            publishers.turn()?;
        }
        Ok(publishers)
    }

    /// Sends publishes, of which so many are unanswered at a time, and waits until all are acknowledged.
    /// Returns their number.
    pub(crate) fn run(&mut self, publishes: u64, outstanding: u64) -> Result<u64> {
        let share = outstanding.div_ceil(self.all.len() as u64);
        let mut left = publishes;
        while left > 0 || self.all.iter().any(|publisher| publisher.unanswered() > 0) {
            for publisher in &mut self.all {
                for _ in 0..left.min(share - publisher.unanswered()) {
                    publisher.published += 1;
                    publisher.protocol.publish(publisher.published, &mut publisher.unsent);
                    left -= 1;
                }
            }
            self.turn()?;
        }
        Ok(publishes)
    }

    /// Sends, waits for answers, and reads them.
    fn turn(&mut self) -> Result<()> {
        self.all.iter_mut().try_for_each(Publisher::send)?;
        let interest = |publisher: &Publisher| {
            if publisher.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT }
        };
        let mut sockets: Vec<_> =
            self.all.iter().map(|publisher| PollFd::new(&publisher.stream, interest(publisher))).collect();
        if poll(&mut sockets, Some(&STALLED)).context("can't wait")? == 0 {
            bail!("no publish was acknowledged for {} s", STALLED.tv_sec);
        }
        self.all.iter_mut().try_for_each(|publisher| publisher.receive(&mut self.scratch))
    }
}

impl Publisher {
    fn unanswered(&self) -> u64 {
        self.published - self.acknowledged.unwrap_or(0)
    }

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

    fn receive(&mut self, scratch: &mut [u8]) -> Result<()> {
        let count = match self.stream.read(scratch) {
            Ok(0) => bail!("the server closed the connection"),
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => bail!("can't read: {error}"),
        };
        self.acknowledged = self.protocol.receive(&scratch[..count], &mut self.unsent)?;
        Ok(())
    }
}

/// Multibeam's protocol, with compact headers.
pub(crate) struct MultibeamProtocol {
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
    pub(crate) fn new(index: usize) -> Self {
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
