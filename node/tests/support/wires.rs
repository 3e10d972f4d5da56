//! Test support: real event loops on in-memory sockets, with simple clients and a count of allocations.
//!
//! The sockets have buffers of fixed size and never allocate. Allocations and live bytes are counted only
//! during [`Loop::turn`] and [`Loop::release`], so all of them belong to the loops.

#![allow(dead_code, reason = "each test uses a part of it")]

use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::routes::Routes;
use multibeam_model::{Replica, ShardId, Time};
use multibeam_node::config::LoopLimits;
use multibeam_node::linux::epoll::Doorbell;
use multibeam_node::linux::os::{Mailboxes, RingMailbox};
use multibeam_node::shard::event_loop::{Loop, Next};
use multibeam_node::shard::kernel::{Errno, Event, Io, Joined, Read, Send, Token};
use multibeam_node::shard::lease::LeaseCell;
use multibeam_node::shard::metrics::ShardMetrics;
use multibeam_shard::Shard;
use multibeam_testkit::raw_client::{RawClient, hello, publish, subscribe};
use multibeam_wire::{Features, Frame, Generation, Hello, Payload, Start};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

struct Wire {
    token: Option<Token>,
    input: Vec<u8>,
    read: usize,
    output: Vec<u8>,
    /// Bytes that it still accepts before it returns `Again`.
    room: usize,
}

/// The sockets of one shard.
struct Wires {
    wires: Vec<Wire>,
    waiting: VecDeque<u32>,
    edges: Vec<Event>,
    /// Called before each batch of sends.
    on_send: Option<Box<dyn Fn()>>,
}

impl Wires {
    fn edge(&mut self, wire: u32, readable: bool, writable: bool) {
        let token = self.wires[wire as usize].token.expect("registered");
        self.edges.push(Event::Socket { token, readable, writable, ended: false });
    }
}

pub(crate) struct WiresIo(Rc<RefCell<Wires>>);

/// Handle of a socket; has the size of a descriptor.
pub(crate) struct Sock(u32);

impl Io for WiresIo {
    type Sock = Sock;

    fn events(&mut self, out: &mut Vec<Event>) {
        out.append(&mut self.0.borrow_mut().edges);
    }

    fn accept(&mut self) -> Result<(Sock, Option<IpAddr>), Errno> {
        let wire = self.0.borrow_mut().waiting.pop_front().ok_or(Errno::Again)?;
        Ok((Sock(wire), Some(Ipv4Addr::LOCALHOST.into())))
    }

    fn sockets_max(&self) -> usize {
        usize::MAX
    }

    fn register(&mut self, sock: &Sock, token: Token) -> Result<(), Errno> {
        let mut wires = self.0.borrow_mut();
        wires.wires[sock.0 as usize].token = Some(token);
        wires.edge(sock.0, true, false);
        Ok(())
    }

    fn read(&mut self, sock: &Sock, buf: &mut [u8]) -> Result<Read, Errno> {
        let wire = &mut self.0.borrow_mut().wires[sock.0 as usize];
        let rest = &wire.input[wire.read..];
        let count = rest.len().min(buf.len());
        if count == 0 {
            return Err(Errno::Again);
        }
        buf[..count].copy_from_slice(&rest[..count]);
        wire.read += count;
        Ok(Read { bytes: count, drained: count < buf.len() })
    }

    fn send(&mut self, batch: &mut [Send<'_, Sock>]) {
        let mut wires = self.0.borrow_mut();
        if let Some(call) = &wires.on_send {
            call();
        }
        for send in batch {
            let wire = &mut wires.wires[send.sock.0 as usize];
            if wire.room == 0 {
                send.done = Some(Err(Errno::Again));
                continue;
            }
            let mut taken = 0;
            for buf in &send.bufs {
                let count = buf.len().min(wire.room - taken);
                assert!(wire.output.len() + count <= wire.output.capacity(), "the buffer would grow");
                wire.output.extend_from_slice(&buf[..count]);
                taken += count;
            }
            if wire.room != usize::MAX {
                wire.room -= taken;
            }
            send.done = Some(Ok(taken));
        }
    }

    fn buffered_bytes(&self, _: &Sock) -> usize {
        0
    }

    fn enable_keep_alive(&mut self, _: &Sock) {}

    fn extend_ack_timeout(&mut self, _: &Sock, _: std::time::Duration) {}

    fn shutdown(&mut self, _: &Sock) {}

    fn close(&mut self, sock: Sock) {
        panic!("connection {} was closed", sock.0);
    }

    fn reset(&mut self, sock: Sock) {
        self.close(sock);
    }

    fn stop_listening(&mut self) {}
}

struct Thread {
    event_loop: Loop<Joined<WiresIo, RingMailbox>>,
    wires: Rc<RefCell<Wires>>,
}

/// The shards of a node, run in turn on one thread, with the real mailboxes between them.
pub(crate) struct Node {
    threads: Vec<Thread>,
    _others: [RingMailbox; 2],
    pub(crate) doorbells: Vec<Doorbell>,
    pub(crate) now: Time,
    /// Allocations of the loops since [`Node::reset_counts`].
    pub(crate) allocations: u64,
    pub(crate) live_bytes: i64,
}

impl Node {
    pub(crate) fn new(shards: u16, config: &ShardConfig) -> Self {
        let doorbells: Vec<_> = (0..shards).map(|_| Doorbell::new().unwrap()).collect();
        let Mailboxes { shards: mailbox, runtime, links, .. } =
            Mailboxes::new(doorbells.clone(), 256, config.ring_replies);
        let thread = |(id, mailbox)| {
            let setup = ShardSetup {
                id: ShardId(id),
                shards,
                routes: Arc::new(Routes::alone(Replica::default(), Generation(1))),
                seed: 1,
            };
            let wires =
                Wires { wires: Vec::new(), waiting: VecDeque::new(), edges: Vec::new(), on_send: None };
            let wires = Rc::new(RefCell::new(wires));
            let kernel = Joined::new(WiresIo(Rc::clone(&wires)), mailbox);
            let shard = Shard::new(config.clone(), setup);
            Thread {
                event_loop: Loop::new(
                    kernel,
                    shard,
                    LoopLimits::default(),
                    ShardMetrics::new(),
                    LeaseCell::unlimited(),
                ),
                wires,
            }
        };
        let threads = (0..shards).zip(mailbox).map(thread).collect();
        Self {
            threads,
            _others: [runtime, links],
            doorbells,
            now: Time(1_000_000),
            allocations: 0,
            live_bytes: 0,
        }
    }

    /// Runs all shards until none has work.
    pub(crate) fn run(&mut self) {
        let mut asleep = 0;
        // After one pass in which all sleep, commands may still wait for the first shards.
        while asleep < 2 {
            let mut all_sleep = true;
            for thread in &mut self.threads {
                let now = self.now;
                let counted = allocation_counter::measure(|| {
                    thread.event_loop.turn(now);
                    all_sleep &= matches!(thread.event_loop.release(now), Next::Sleep(_));
                });
                self.allocations += counted.count_total;
                self.live_bytes += counted.bytes_current;
            }
            asleep = if all_sleep { asleep + 1 } else { 0 };
        }
    }

    /// Runs one turn of one shard.
    pub(crate) fn turn(&mut self, shard: usize) -> Next {
        self.threads[shard].event_loop.turn(self.now);
        self.threads[shard].event_loop.release(self.now)
    }

    pub(crate) fn on_send(&mut self, shard: usize, call: impl Fn() + 'static) {
        self.threads[shard].wires.borrow_mut().on_send = Some(Box::new(call));
    }

    pub(crate) fn advance(&mut self, time: Duration) {
        self.now = self.now + time;
    }

    pub(crate) fn reset_counts(&mut self) {
        self.allocations = 0;
        self.live_bytes = 0;
    }

    pub(crate) fn stat(&mut self, stat: Stat) -> u64 {
        self.threads.iter_mut().map(|thread| thread.event_loop.stats().load(stat)).sum()
    }

    /// Checks the invariants of all loops.
    pub(crate) fn check(&self) {
        self.threads.iter().for_each(|thread| thread.event_loop.check());
    }

    /// Connects a client to `shard` and completes the handshake. Its socket buffers `socket_bytes` in each
    /// direction.
    pub(crate) fn client(&mut self, shard: usize, features: Features, socket_bytes: usize) -> Client {
        let mut client = self.new_client(shard, features, socket_bytes);
        self.run();
        client.receive(self);
        client
    }

    /// As [`Node::client`], before the shard has accepted the connection with its HELLO.
    pub(crate) fn new_client(&mut self, shard: usize, features: Features, socket_bytes: usize) -> Client {
        let wire = self.connect(shard, socket_bytes);
        let raw = RawClient::new(u16::MAX);
        let mut client = Client { shard, wire, raw, deliveries: 0, gaps: 0, is_welcomed: false };
        let hello = Hello { features, ..hello(u128::from(wire) << 8 | shard as u128 | 1 << 64) };
        client.send(self, &Payload::Hello(hello));
        client
    }

    fn connect(&mut self, shard: usize, socket_bytes: usize) -> u32 {
        let mut wires = self.threads[shard].wires.borrow_mut();
        let number = wires.wires.len() as u32;
        wires.wires.push(Wire {
            token: None,
            input: Vec::with_capacity(socket_bytes),
            read: 0,
            output: Vec::with_capacity(socket_bytes),
            room: usize::MAX,
        });
        let sockets = wires.wires.len();
        // One event each for reading and writing.
        wires.edges.reserve(2 * sockets + 1);
        wires.waiting.push_back(number);
        wires.edges.push(Event::Accept);
        number
    }
}

/// The client's end of a socket.
pub(crate) struct Client {
    shard: usize,
    wire: u32,
    raw: RawClient,
    pub(crate) deliveries: u64,
    pub(crate) gaps: u64,
    pub(crate) is_welcomed: bool,
}

impl Client {
    /// Writes a frame to the socket; the node reads it in [`Node::run`].
    pub(crate) fn send(&mut self, node: &mut Node, payload: &Payload<'_>) {
        let mut wires = node.threads[self.shard].wires.borrow_mut();
        let wire = &mut wires.wires[self.wire as usize];
        if wire.read == wire.input.len() {
            wire.input.clear();
            wire.read = 0;
        }
        wire.input.extend(self.raw.encode(payload));
        if wire.token.is_some() {
            wires.edge(self.wire, true, false);
        }
    }

    pub(crate) fn publish(&mut self, node: &mut Node, number: u64, topic: &str, body: &[u8]) {
        self.send(node, &publish(number, topic, body));
    }

    pub(crate) fn subscribe(&mut self, node: &mut Node, number: u32, topic: &str) {
        self.send(node, &subscribe(number, topic, Start::New));
        node.run();
        self.receive(node);
    }

    /// Reads all received frames.
    pub(crate) fn receive(&mut self, node: &mut Node) {
        let mut wires = node.threads[self.shard].wires.borrow_mut();
        let wire = &mut wires.wires[self.wire as usize];
        self.raw.push(&wire.output);
        wire.output.clear();
        while let Some(Frame { payload, .. }) = self.raw.next_frame().unwrap() {
            assert!(!matches!(payload, Payload::Error(_) | Payload::Bye(_)), "{payload:?}");
            self.is_welcomed |= matches!(payload, Payload::Welcome(_));
            self.deliveries += u64::from(matches!(payload, Payload::Delivery(_)));
            self.gaps += u64::from(matches!(payload, Payload::Gap(_)));
        }
    }

    /// Acknowledges all received frames.
    pub(crate) fn acknowledge(&mut self, node: &mut Node) {
        self.send(node, &Payload::Ack);
    }

    /// Limits the bytes that the socket accepts from now on.
    pub(crate) fn set_room(&self, node: &mut Node, room: usize) {
        let mut wires = node.threads[self.shard].wires.borrow_mut();
        let wire = &mut wires.wires[self.wire as usize];
        let was = std::mem::replace(&mut wire.room, room);
        if was == 0 && room > 0 {
            wires.edge(self.wire, false, true);
        }
    }

    /// Received bytes that the client has not read.
    pub(crate) fn unread(&self, node: &Node) -> usize {
        node.threads[self.shard].wires.borrow().wires[self.wire as usize].output.len()
    }
}
