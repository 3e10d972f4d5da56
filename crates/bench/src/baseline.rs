//! Baseline: the bare loop beside which a node is measured, in a process of its own.
//!
//! It answers the handshake, so that clients do the same as with a node. After that it only receives and forwards bytes,
//! with edge-triggered epoll. Nothing is decoded, stored, numbered, counted or timed.
//!
//! ```text
//!   fanout:    publisher ─► receive a record ─► one send of its bytes to each subscriber
//!   unicast:   publishers ─► receive what there is ─► the bytes of each user side by side
//!                                                  ─► one send to each user that has any
//!   echo:      client ─► receive ─► send the same
//!   heartbeat: client ─► receive ─► send a heartbeat
//!   all:       subscriber ─► receive and drop (acknowledgements)
//! ```

mod frames;
mod handshake;
mod relay;

pub(crate) use frames::forwarder;

use clap::{Args, ValueEnum};
use handshake::{Handshake, Role};
use multibeam_node::linux::epoll::{defer_accept, listen_shards};
use relay::Relay;
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketFlags};
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

/// Edges that one wait fetches: as many as in a node's shard.
const EVENTS_MAX: usize = 1024;

/// Bytes that one receive takes: as many as a node's shard reads from a connection in a turn.
const SCRATCH_BYTES: usize = 64 * 1024;

const LISTENER: u64 = u64::MAX;
const STDIN: u64 = u64::MAX - 1;

/// What the loop does with bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Kind {
    Fanout,
    Unicast,
    Echo,
    Heartbeat,
}

#[derive(Debug, Args)]
pub(crate) struct BaselineArgs {
    /// What the loop does.
    #[arg(long, value_enum)]
    kind: Kind,
    /// How often clients send heartbeats.
    #[arg(long, default_value_t = 3_600_000)]
    heartbeat_interval_ms: u32,
}

/// Runs until the standard input ends.
///
/// # Errors
/// A system call fails, or a socket does not take all bytes at once.
pub(crate) fn baseline(args: &BaselineArgs) -> Result<(), String> {
    let failed = |error: io::Error| format!("the baseline failed: {error}");
    Baseline::start(args).and_then(|mut baseline| baseline.run()).map_err(failed)
}

enum Peer {
    Handshake(Handshake),
    Publisher,
    Subscriber,
}

struct Baseline {
    kind: Kind,
    heartbeat_interval_ms: u32,
    epoll: OwnedFd,
    listener: OwnedFd,
    /// `None` once its client has left.
    sockets: Vec<Option<OwnedFd>>,
    peers: Vec<Peer>,
    relay: Relay,
    heartbeat: Vec<u8>,
    scratch: Vec<u8>,
}

impl Baseline {
    /// Listens on a free port, with the options of a node, and prints it.
    fn start(args: &BaselineArgs) -> io::Result<Self> {
        let BaselineArgs { kind, heartbeat_interval_ms } = *args;
        let (address, mut listeners) = listen_shards(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), 1)?;
        let listener = listeners.remove(0);
        defer_accept(&listener)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let level = epoll::EventFlags::IN;
        epoll::add(&epoll, &listener, epoll::EventData::new_u64(LISTENER), level)?;
        epoll::add(&epoll, std::io::stdin(), epoll::EventData::new_u64(STDIN), level)?;
        println!("clients {address}");
        io::stdout().flush()?;
        let heartbeat = frames::heartbeat();
        let scratch = vec![0; SCRATCH_BYTES];
        let sockets = Vec::new();
        let peers = Vec::new();
        let relay = Relay::default();
        Ok(Self { kind, heartbeat_interval_ms, epoll, listener, sockets, peers, relay, heartbeat, scratch })
    }

    fn run(&mut self) -> io::Result<()> {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        loop {
            match epoll::wait(&self.epoll, spare_capacity(&mut events), None) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            for event in events.drain(..) {
                // The struct is packed: copy, don't borrow.
                let data = event.data;
                match data.u64() {
                    LISTENER => self.accept()?,
                    STDIN => return Ok(()),
                    index => self.readable(index as usize)?,
                }
            }
            self.relay.send(|index, bytes| send_all(self.sockets[index].as_ref(), bytes))?;
        }
    }

    fn accept(&mut self) -> io::Result<()> {
        loop {
            let socket = match rustix::net::accept_with(
                &self.listener,
                SocketFlags::NONBLOCK | SocketFlags::CLOEXEC,
            ) {
                Ok(socket) => socket,
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            let edges = epoll::EventFlags::IN | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
            epoll::add(&self.epoll, &socket, epoll::EventData::new_u64(self.sockets.len() as u64), edges)?;
            self.sockets.push(Some(socket));
            self.peers.push(Peer::Handshake(Handshake::new(self.heartbeat_interval_ms)));
        }
    }

    fn readable(&mut self, index: usize) -> io::Result<()> {
        while let Some(socket) = &self.sockets[index] {
            let count = match rustix::net::recv(socket, &mut self.scratch[..], RecvFlags::empty()) {
                Ok((_, count)) => count,
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => continue,
                Err(Errno::CONNRESET) => 0,
                Err(error) => return Err(error.into()),
            };
            if count == 0 {
                self.sockets[index] = None;
                break;
            }
            self.received(index, count)?;
            // A short read has drained the socket, and an edge tells of more.
            if count < self.scratch.len() {
                break;
            }
        }
        Ok(())
    }

    fn received(&mut self, index: usize, count: usize) -> io::Result<()> {
        let bytes = &self.scratch[..count];
        match (&mut self.peers[index], self.kind) {
            (Peer::Handshake(handshake), _) => {
                let mut answer = Vec::new();
                let role = handshake.handle(bytes, &mut answer)?;
                send_all(self.sockets[index].as_ref(), &answer)?;
                if let Some(role) = role {
                    self.peers[index] = match role {
                        Role::Publisher => Peer::Publisher,
                        Role::Subscriber { user } => {
                            self.relay.subscribed(index, user.filter(|_| self.kind == Kind::Unicast));
                            Peer::Subscriber
                        }
                    };
                }
                Ok(())
            }
            (Peer::Publisher, Kind::Fanout | Kind::Unicast) => self.relay.received(index, bytes),
            (Peer::Publisher | Peer::Subscriber, Kind::Echo) => send_all(self.sockets[index].as_ref(), bytes),
            (Peer::Subscriber, Kind::Heartbeat) => send_all(self.sockets[index].as_ref(), &self.heartbeat),
            (Peer::Subscriber, Kind::Fanout | Kind::Unicast) | (Peer::Publisher, Kind::Heartbeat) => Ok(()),
        }
    }
}

/// One call. The buffer of the socket is empty, since rounds wait until everything is delivered.
fn send_all(socket: Option<&OwnedFd>, bytes: &[u8]) -> io::Result<()> {
    let Some(socket) = socket.filter(|_| !bytes.is_empty()) else { return Ok(()) };
    match rustix::net::send(socket, bytes, SendFlags::NOSIGNAL) {
        Ok(count) if count == bytes.len() => Ok(()),
        Ok(count) => Err(io::Error::other(format!("a socket took {count} bytes of {}", bytes.len()))),
        Err(error) => Err(error.into()),
    }
}
