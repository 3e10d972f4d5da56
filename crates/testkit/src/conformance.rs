//! Conformance suite: checks that every kernel of the event loop must pass.
//!
//! A [`Rig`] is a kernel with simulated peers and one other thread. The checks rely only on the contract in
//! `multibeam_node::shard::kernel`: reads and writes may be short, calls may be interrupted, edges may be
//! spurious.

use crate::mailboxes::{Mailboxes, ModelMailbox};
use crate::sockets::{Caps, Sockets};
use crate::{ModelIo, ModelKernel, NoFaults, shard_config};
use multibeam_broker::commands::command::{Command, RuntimeCommand, ShardCommand};
use multibeam_broker::turn::ShardSetup;
use multibeam_model::routes::Routes;
use multibeam_model::{Replica, ShardId};
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::event_loop::Loop;
use multibeam_node::shard::kernel::{Errno, Event, Io, Kernel, Mailbox, Read, Send, Token};
use multibeam_node::shard::lease::LeaseCell;
use multibeam_node::shard::metrics::ShardMetrics;
use multibeam_shard::Shard;
use multibeam_wire::Generation;
use std::cell::RefCell;
use std::io::IoSlice;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

/// Identifies a peer of a rig.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer(pub usize);

/// A kernel under test and its environment.
pub trait Rig {
    /// Belongs to thread 0 of two.
    type Kernel: Kernel;
    /// The mailbox of thread 1.
    type Other: Mailbox;

    fn kernel(&mut self) -> &mut Self::Kernel;

    fn other(&mut self) -> &mut Self::Other;

    /// Opens a connection to the node.
    fn connect(&mut self) -> Peer;

    /// Address from which all peers connect.
    fn peer_address(&self) -> IpAddr;

    /// The peer sends bytes; the rig retries those that do not fit.
    fn push(&mut self, peer: Peer, bytes: &[u8]);

    /// The peer receives up to `max` bytes.
    fn pull(&mut self, peer: Peer, max: usize) -> Vec<u8>;

    /// The peer closes its half after everything it has sent.
    fn end(&mut self, peer: Peer);

    fn reset(&mut self, peer: Peer);

    /// Whether the peer has seen the node's end or a reset.
    fn saw_end(&mut self, peer: Peer) -> bool;

    /// Lets a few milliseconds pass and collects edges, like a driver. The caller takes the edges before the
    /// next call.
    fn wait(&mut self);

    /// Whether the doorbell has rung since the last call, for kernels without [`Event::Doorbell`].
    fn woken(&mut self) -> bool;
}

/// Calls of [`Rig::wait`] before a check fails.
const WAITS_MAX: usize = 2000;

type Sock<R> = <<R as Rig>::Kernel as Io>::Sock;

/// Runs all checks, each with a new rig.
///
/// # Panics
/// If the kernel violates the contract.
pub fn all<R: Rig>(make: impl Fn() -> R) {
    accept_returns_again_then_edge(&mut make());
    registration_reports_readiness(&mut make());
    read_edge_follows_again(&mut make(), false);
    read_edge_follows_again(&mut make(), true);
    end_after_drained_read_is_reported(&mut make());
    end_follows_data(&mut make());
    sends_keep_order_and_write_edge_follows_again(&mut make());
    shutdown_keeps_peer_half_open(&mut make());
    reset_is_reported(&mut make());
    close_ends_the_stream(&mut make());
    send_batch_is_processed_completely(&mut make());
    peer_address_is_reported(&mut make());
    stop_listening_keeps_connections(&mut make());
    commands_keep_order_and_wake_receiver(&mut make());
    released_capacity_wakes_sender(&mut make());
}

/// An event loop without work, for platforms that need one.
#[must_use]
pub fn idle_loop() -> Loop<ModelKernel> {
    let setup = ShardSetup {
        id: ShardId(0),
        shards: 1,
        routes: Arc::new(Routes::alone(Replica::default(), Generation(1))),
        seed: 1,
    };
    let mailboxes = Mailboxes::new(setup.threads(), 1, 1, Rc::new(RefCell::new(NoFaults)));
    let sockets = Sockets::new(Caps::default(), Rc::new(RefCell::new(NoFaults)));
    let kernel =
        ModelKernel::new(ModelIo::new(Rc::new(RefCell::new(sockets))), ModelMailbox::new(mailboxes, 0));
    Loop::new(
        kernel,
        Shard::new(shard_config(), setup),
        LoopLimits::default(),
        ShardMetrics::new(),
        LeaseCell::unlimited(),
    )
}

fn edges<R: Rig>(rig: &mut R) -> Vec<Event> {
    rig.wait();
    let mut events = Vec::new();
    rig.kernel().events(&mut events);
    events
}

fn until<R: Rig>(rig: &mut R, what: &str, mut done: impl FnMut(&mut R, &[Event]) -> bool) {
    for _ in 0..WAITS_MAX {
        let events = edges(rig);
        if done(rig, &events) {
            return;
        }
    }
    panic!("timed out waiting for {what}");
}

fn reads(token: Token) -> impl Fn(&Event) -> bool {
    move |event| matches!(event, Event::Socket { token: t, readable: true, .. } if *t == token)
}

fn writes(token: Token) -> impl Fn(&Event) -> bool {
    move |event| matches!(event, Event::Socket { token: t, writable: true, .. } if *t == token)
}

/// Accepts one connection; waits for its edge if necessary.
fn accepted<R: Rig>(rig: &mut R) -> (Sock<R>, Option<IpAddr>) {
    for _ in 0..WAITS_MAX {
        match rig.kernel().accept() {
            Ok(accepted) => return accepted,
            Err(Errno::Again) => until(rig, "an accept edge", |_, events| events.contains(&Event::Accept)),
            Err(Errno::Interrupted | Errno::Aborted) => {}
            Err(errno) => panic!("accept: {errno:?}"),
        }
    }
    panic!("no connection was accepted");
}

fn registered<R: Rig>(rig: &mut R, token: Token) -> (Peer, Sock<R>) {
    let peer = rig.connect();
    let (sock, _) = accepted(rig);
    rig.kernel().register(&sock, token).unwrap_or_else(|errno| panic!("register: {errno:?}"));
    (peer, sock)
}

/// Reads until `Again` or the end. True at the end.
fn drain<R: Rig>(rig: &mut R, sock: &Sock<R>, into: &mut Vec<u8>) -> Result<bool, Errno> {
    read_until(rig, sock, into, false)
}

/// Reads until `Again` or the end; with `trust_drained` also until a read reports `drained`. True at the end.
fn read_until<R: Rig>(
    rig: &mut R,
    sock: &Sock<R>,
    into: &mut Vec<u8>,
    trust_drained: bool,
) -> Result<bool, Errno> {
    let mut buf = [0; 700];
    loop {
        match rig.kernel().read(sock, &mut buf) {
            Ok(Read { bytes: 0, .. }) => return Ok(true),
            Ok(Read { bytes, drained }) => {
                into.extend(&buf[..bytes]);
                if drained && trust_drained {
                    return Ok(false);
                }
            }
            Err(Errno::Again) => return Ok(false),
            Err(Errno::Interrupted) => {}
            Err(errno) => return Err(errno),
        }
    }
}

fn send_some<R: Rig>(rig: &mut R, token: Token, sock: &Sock<R>, bufs: [&[u8]; 2]) -> Result<usize, Errno> {
    let mut batch = [Send { token, sock, bufs: bufs.map(IoSlice::new).into(), done: None }];
    rig.kernel().send(&mut batch);
    batch[0].done.unwrap_or_else(|| panic!("an entry of a batch was not processed"))
}

/// Sends all of `bytes`, and waits for edges while the peer receives.
fn send_all<R: Rig>(rig: &mut R, token: Token, sock: &Sock<R>, peer: Peer, bytes: &[u8], got: &mut Vec<u8>) {
    let mut sent = 0;
    while sent < bytes.len() {
        let half = (bytes.len() - sent) / 2;
        let (first, second) = bytes[sent..].split_at(half);
        match send_some(rig, token, sock, [first, second]) {
            Ok(count) => sent += count,
            Err(Errno::Again) => until(rig, "a write edge", |rig, events| {
                let bytes = rig.pull(peer, 300);
                got.extend(bytes);
                events.iter().any(writes(token))
            }),
            Err(Errno::Interrupted | Errno::OutOfBuffers) => {}
            Err(errno) => panic!("send: {errno:?}"),
        }
    }
    let before = got.len();
    let mut arrived = 0;
    until(rig, "all bytes at the peer", |rig, _| {
        let bytes = rig.pull(peer, 300);
        arrived += bytes.len();
        got.extend(bytes);
        before + arrived >= sent
    });
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n * 31 + n / 251) as u8).collect()
}

fn accept_returns_again_then_edge<R: Rig>(rig: &mut R) {
    assert!(matches!(rig.kernel().accept(), Err(Errno::Again)));
    rig.connect();
    until(rig, "an accept edge", |_, events| events.contains(&Event::Accept));
    let (sock, _) = accepted(rig);
    assert!(matches!(rig.kernel().accept(), Err(Errno::Again)));
    rig.kernel().close(sock);
}

fn registration_reports_readiness<R: Rig>(rig: &mut R) {
    let peer = rig.connect();
    rig.push(peer, b"early");
    for _ in 0..20 {
        edges(rig);
    }
    let (sock, _) = accepted(rig);
    let token = Token::new(3, 7);
    rig.kernel().register(&sock, token).unwrap_or_else(|errno| panic!("register: {errno:?}"));
    until(rig, "a read edge", |_, events| events.iter().any(reads(token)));
    let mut got = Vec::new();
    assert_eq!(drain(rig, &sock, &mut got), Ok(false));
    assert_eq!(got, b"early");
    rig.kernel().close(sock);
}

/// With `trust_drained`, a drained read counts as `Again`.
fn read_edge_follows_again<R: Rig>(rig: &mut R, trust_drained: bool) {
    let token = Token::new(0, 1);
    let (peer, sock) = registered(rig, token);
    let mut got = Vec::new();
    assert_eq!(drain(rig, &sock, &mut got), Ok(false));
    let sent = pattern(20_000);
    for chunk in sent.chunks(6_000) {
        rig.push(peer, chunk);
    }
    // After each `Again`, an edge reports more bytes.
    while got.len() < sent.len() {
        until(rig, "a read edge", |_, events| events.iter().any(reads(token)));
        assert_eq!(read_until(rig, &sock, &mut got, trust_drained), Ok(false));
    }
    assert_eq!(got, sent);
    rig.kernel().close(sock);
}

/// A loop that stops at drained reads needs an edge for the end. It reads on to the end only after that edge.
fn end_after_drained_read_is_reported<R: Rig>(rig: &mut R) {
    for ends_later in [false, true] {
        let token = Token::new(u32::from(ends_later), 1);
        let (peer, sock) = registered(rig, token);
        let mut got = Vec::new();
        rig.push(peer, b"last words");
        if !ends_later {
            rig.end(peer);
        }
        let mut end_reported = false;
        let mut over = false;
        while !over {
            until(rig, "a read edge", |_, events| {
                let ends = |event: &Event| {
                    let Event::Socket { token: of_event, ended, .. } = event else { return false };
                    *ended && *of_event == token
                };
                end_reported |= events.iter().any(ends);
                events.iter().any(reads(token))
            });
            let end = read_until(rig, &sock, &mut got, !end_reported);
            over = end == Ok(true);
            assert!(end.is_ok(), "an end was reported, but not found: {end:?}");
            assert!(over || !end_reported, "an end was reported, but not found: {end:?}");
            if ends_later && got.len() == 10 && !over {
                rig.end(peer);
            }
        }
        assert_eq!(got, b"last words");
        rig.kernel().close(sock);
    }
}

fn end_follows_data<R: Rig>(rig: &mut R) {
    let token = Token::new(0, 1);
    let (peer, sock) = registered(rig, token);
    let mut got = Vec::new();
    assert_eq!(drain(rig, &sock, &mut got), Ok(false));
    rig.push(peer, b"last words");
    rig.end(peer);
    loop {
        until(rig, "a read edge", |_, events| events.iter().any(reads(token)));
        if drain(rig, &sock, &mut got) == Ok(true) {
            break;
        }
    }
    assert_eq!(got, b"last words");
    // The node's half is still open.
    let mut echoed = Vec::new();
    send_all(rig, token, &sock, peer, b"and mine", &mut echoed);
    assert_eq!(echoed, b"and mine");
    rig.kernel().close(sock);
}

fn sends_keep_order_and_write_edge_follows_again<R: Rig>(rig: &mut R) {
    let token = Token::new(9, 2);
    let (peer, sock) = registered(rig, token);
    let sent = pattern(4096);
    // Fills the socket, while the peer does not read.
    let mut full: Vec<u8> = Vec::new();
    for _ in 0..100_000 {
        match send_some(rig, token, &sock, [&sent, &sent]) {
            Ok(count) => full.extend(&[&sent[..], &sent[..]].concat()[..count]),
            Err(Errno::Again) => break,
            Err(Errno::Interrupted | Errno::OutOfBuffers) => {}
            Err(errno) => panic!("send: {errno:?}"),
        }
    }
    assert!(!full.is_empty());
    let mut got = Vec::new();
    until(rig, "a write edge", |rig, events| {
        let bytes = rig.pull(peer, 64 * 1024);
        got.extend(bytes);
        events.iter().any(writes(token))
    });
    send_all(rig, token, &sock, peer, b"the end", &mut got);
    until(rig, "all bytes", |rig, _| {
        let bytes = rig.pull(peer, 64 * 1024);
        got.extend(bytes);
        got.len() >= full.len() + 7
    });
    full.extend(b"the end");
    assert!(got == full, "{} bytes arrived in the wrong order", got.len());
    rig.kernel().close(sock);
}

fn shutdown_keeps_peer_half_open<R: Rig>(rig: &mut R) {
    let token = Token::new(0, 1);
    let (peer, sock) = registered(rig, token);
    rig.kernel().shutdown(&sock);
    until(rig, "the end at the peer", |rig, _| {
        rig.pull(peer, 10);
        rig.saw_end(peer)
    });
    let mut got = Vec::new();
    assert_eq!(drain(rig, &sock, &mut got), Ok(false));
    rig.push(peer, b"still here");
    while got.len() < 10 {
        until(rig, "a read edge", |_, events| events.iter().any(reads(token)));
        assert_eq!(drain(rig, &sock, &mut got), Ok(false));
    }
    rig.kernel().close(sock);
}

fn reset_is_reported<R: Rig>(rig: &mut R) {
    let token = Token::new(0, 1);
    let (peer, sock) = registered(rig, token);
    let mut got = Vec::new();
    assert_eq!(drain(rig, &sock, &mut got), Ok(false));
    rig.reset(peer);
    until(rig, "a read edge", |_, events| events.iter().any(reads(token)));
    // Must not return `Again`: no further edge would come.
    match drain(rig, &sock, &mut got) {
        Ok(true) | Err(Errno::Reset | Errno::Pipe) => {}
        other => panic!("reading a reset returned {other:?}"),
    }
    rig.kernel().close(sock);
}

fn close_ends_the_stream<R: Rig>(rig: &mut R) {
    let token = Token::new(5, 5);
    let (peer, sock) = registered(rig, token);
    let mut got = Vec::new();
    send_all(rig, token, &sock, peer, b"bye", &mut got);
    rig.kernel().close(sock);
    until(rig, "the end at the peer", |rig, _| {
        let bytes = rig.pull(peer, 10);
        got.extend(bytes);
        rig.saw_end(peer)
    });
    assert_eq!(got, b"bye");
}

fn send_batch_is_processed_completely<R: Rig>(rig: &mut R) {
    let tokens: Vec<Token> = (0..5).map(|slot| Token::new(slot, 1)).collect();
    let pairs: Vec<_> = tokens.iter().map(|token| registered(rig, *token)).collect();
    let bodies: Vec<Vec<u8>> = (0..5).map(|n| vec![n; 10]).collect();
    let mut sent = vec![0; pairs.len()];
    while sent.iter().any(|sent| *sent < 10) {
        let open: Vec<usize> = (0..pairs.len()).filter(|at| sent[*at] < 10).collect();
        let mut batch: Vec<_> = open
            .iter()
            .map(|at| Send {
                token: tokens[*at],
                sock: &pairs[*at].1,
                bufs: [IoSlice::new(&bodies[*at][sent[*at]..]), IoSlice::new(&[])].into(),
                done: None,
            })
            .collect();
        rig.kernel().send(&mut batch);
        let done: Vec<_> = batch.iter().map(|entry| entry.done).collect();
        for (at, done) in open.iter().zip(done) {
            match done {
                Some(Ok(count)) => sent[*at] += count,
                Some(Err(Errno::Interrupted | Errno::OutOfBuffers)) => {}
                other => panic!("entry {at}: {other:?}"),
            }
        }
    }
    for (at, (peer, _)) in pairs.iter().enumerate() {
        let mut got = Vec::new();
        until(rig, "a body", |rig, _| {
            let bytes = rig.pull(*peer, 10);
            got.extend(bytes);
            got.len() == 10
        });
        assert_eq!(got, bodies[at]);
    }
    for (_, sock) in pairs {
        rig.kernel().close(sock);
    }
}

fn peer_address_is_reported<R: Rig>(rig: &mut R) {
    rig.connect();
    let (sock, address) = accepted(rig);
    assert_eq!(address, Some(rig.peer_address()));
    rig.kernel().close(sock);
}

fn stop_listening_keeps_connections<R: Rig>(rig: &mut R) {
    let (peer, sock) = registered(rig, Token::new(0, 1));
    rig.kernel().stop_listening();
    assert!(rig.kernel().accept().is_err());
    let mut got = Vec::new();
    send_all(rig, Token::new(0, 1), &sock, peer, b"still connected", &mut got);
    assert_eq!(got, b"still connected");
    rig.kernel().close(sock);
}

fn commands_keep_order_and_wake_receiver<R: Rig>(rig: &mut R) {
    assert!(rig.kernel().is_empty());
    rig.kernel().arm();
    assert!(rig.kernel().is_empty(), "the mailbox is not empty at first");
    rig.woken();
    for id in 0..2 {
        assert!(rig.other().free_capacity(0) > 0);
        rig.other().push(0, Command::Shard(ShardCommand::Probe { id }));
    }
    rig.other().flush();
    rig.other().arm();
    let mut woken = false;
    until(rig, "the doorbell", |rig, events| {
        woken |= rig.woken() || events.contains(&Event::Doorbell);
        woken
    });
    rig.kernel().disarm();
    for id in 0..2 {
        assert_eq!(rig.kernel().pop(), Some((1, Command::Shard(ShardCommand::Probe { id }))));
    }
    assert_eq!(rig.kernel().pop(), None);
    rig.kernel().drained();
    rig.kernel().push(1, Command::Runtime(RuntimeCommand::Probed { id: 0, self_checks: Box::default() }));
    rig.kernel().push(1, Command::Runtime(RuntimeCommand::Probed { id: 1, self_checks: Box::default() }));
    rig.kernel().flush();
    rig.kernel().arm();
    rig.other().disarm();
    for id in 0..2 {
        assert_eq!(
            rig.other().pop(),
            Some((0, Command::Runtime(RuntimeCommand::Probed { id, self_checks: Box::default() })))
        );
    }
    rig.other().drained();
}

fn released_capacity_wakes_sender<R: Rig>(rig: &mut R) {
    let free = rig.kernel().free_capacity(1);
    assert!(free > 0);
    for _ in 0..free {
        rig.kernel().push(1, Command::Shard(ShardCommand::Stop));
    }
    assert_eq!(rig.kernel().free_capacity(1), 0);
    assert!(!rig.kernel().want_capacity(1), "free capacity that commands take up before they are flushed");
    rig.kernel().arm();
    rig.woken();
    assert!(!rig.kernel().want_capacity(1), "free capacity without a release");
    rig.other().disarm();
    assert_eq!(rig.other().pop(), Some((0, Command::Shard(ShardCommand::Stop))));
    rig.other().drained();
    rig.other().arm();
    let mut woken = false;
    until(rig, "the doorbell after a release", |rig, events| {
        woken |= rig.woken() || events.contains(&Event::Doorbell);
        woken
    });
    rig.kernel().disarm();
    assert_eq!(rig.kernel().free_capacity(1), 1);
}
