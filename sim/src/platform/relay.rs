//! Relay between the simulated network and the model's sockets, with one task per direction.
//!
//! A connection exists from its arrival, not from its accept, so that data can arrive before accept as in a
//! real kernel. Input for a socket that the node has closed is answered with a reset.

use super::{ConnectionEvent, Incarnation};
use crate::history::Fact;
use crate::platform::World;
use crate::random::Random;
use multibeam_testkit::sockets::{SocketId, Sockets};
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use turmoil::net::TcpListener;
use turmoil::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Time after which a closed socket is dropped if its peer reads nothing, as a kernel does after its
/// retransmissions.
const ORPHAN_MAX: Duration = Duration::from_secs(5);

/// Time after which any socket is reset if its peer takes nothing, as with the `TCP_USER_TIMEOUT` that a node
/// sets.
const USER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Acceptor {
    pub(super) world: Rc<World>,
    pub(super) node: usize,
    pub(super) incarnation: Rc<Incarnation>,
    pub(super) random: Random,
}

impl Acceptor {
    pub(super) async fn accept(mut self, listener: TcpListener) {
        let mut number = 0;
        loop {
            let Ok((stream, peer)) = listener.accept().await else { continue };
            let Some(closed) = self.world.proxy.connect() else { continue };
            let shards = self.incarnation.sockets.borrow().len();
            // Like a reuse-port group, which spreads connections by hash.
            let shard = self.random.length(0..=shards - 1);
            let sockets = Rc::clone(&self.incarnation.sockets.borrow()[shard]);
            let address = super::proxy::apparent_address(self.world.plan.node.tokens.is_some(), peer).ip();
            let Some(id) = sockets.borrow_mut().connect_from(address) else {
                // The backlog of the listener is full.
                self.world.history.note(Fact::HostileClientsDisturbed);
                continue;
            };
            number += 1;
            self.world.observer.connection_changed(
                &self.world,
                &self.incarnation,
                number,
                ConnectionEvent::Opened { sockets: &sockets, id },
            );
            let input = Rc::new(Notify::new());
            let output = Rc::new(Notify::new());
            let wake = (Rc::clone(&input), Rc::clone(&output));
            sockets.borrow_mut().on_change(id, move || {
                wake.0.notify_one();
                wake.1.notify_one();
            });
            let has_transport = Rc::default();
            let relay = |purpose: &str, change, random: &mut Random| Relay {
                world: Rc::clone(&self.world),
                node: self.node as u64,
                incarnation: Rc::clone(&self.incarnation),
                sockets: Rc::clone(&sockets),
                id,
                number,
                has_transport: Rc::clone(&has_transport),
                change,
                random: Random::new(random.number(), purpose),
            };
            let (read, write) = stream.into_split();
            let inward = relay("in", input, &mut self.random);
            let outward = relay("out", output, &mut self.random);
            let count = Count::new(&self.world, peer);
            let incarnation = Rc::clone(&self.incarnation);
            let inward = tokio::task::spawn_local(inward.inward(read));
            tokio::task::spawn_local(async move {
                tokio::select! {
                    biased;
                    Ok(()) = closed => {
                        inward.abort();
                        sockets.borrow_mut().reset(id);
                    }
                    () = outward.outward(write) => {}
                }
                count.world.observer.connection_changed(
                    &count.world,
                    &incarnation,
                    number,
                    ConnectionEvent::Ended,
                );
                drop(count);
            });
        }
    }
}

/// Counts an open connection.
struct Count {
    world: Rc<World>,
    host: IpAddr,
}

impl Count {
    fn new(world: &Rc<World>, peer: SocketAddr) -> Self {
        *world.connections.borrow_mut().entry(peer.ip()).or_default() += 1;
        Self { world: Rc::clone(world), host: peer.ip() }
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        if let Some(count) = self.world.connections.borrow_mut().get_mut(&self.host) {
            *count -= 1;
        }
    }
}

struct Relay {
    world: Rc<World>,
    node: u64,
    incarnation: Rc<Incarnation>,
    sockets: Rc<RefCell<Sockets>>,
    id: SocketId,
    /// Number of the connection in the trace.
    number: u64,
    /// Whether the connection begins like TLS or HTTP; `None` before its first byte.
    has_transport: Rc<Cell<Option<bool>>>,
    change: Rc<Notify>,
    random: Random,
}

impl Relay {
    /// Moves bytes from the network to the node.
    async fn inward(mut self, mut read: OwnedReadHalf) {
        let mut buffer = vec![0; self.world.plan.host.relay_bytes];
        let mut peeked = [0];
        loop {
            let room = self.sockets.borrow().free_capacity(self.id);
            let (gone, destroyed) = {
                let sockets = self.sockets.borrow();
                (sockets.gone(self.id), sockets.destroyed(self.id))
            };
            if destroyed {
                return;
            }
            if gone {
                // Dropping a half with unread bytes sends a reset.
                let _ = tokio::time::timeout(ORPHAN_MAX, read.peek(&mut peeked)).await;
                return;
            }
            if room == 0 {
                self.change.notified().await;
                continue;
            }
            let arrived = tokio::select! {
                biased;
                () = self.change.notified() => continue,
                arrived = read.peek(&mut peeked) => arrived,
            };
            if self.sockets.borrow().gone(self.id) {
                continue;
            }
            let most = room.min(self.random.length(1..=buffer.len()));
            let read = match arrived {
                Ok(0) => Ok(0),
                Ok(_) => read.read(&mut buffer[..most]).await,
                Err(error) => Err(error),
            };
            match read {
                Ok(0) => {
                    self.record("in end", &[]);
                    self.report(ConnectionEvent::HalfClosed);
                    self.sockets.borrow_mut().end(self.id);
                    return;
                }
                Ok(count) => {
                    self.note_first_byte(buffer[0]);
                    self.record("in", &buffer[..count]);
                    self.report(ConnectionEvent::Received(&buffer[..count]));
                    let taken = self.sockets.borrow_mut().push(self.id, &buffer[..count]);
                    assert_eq!(taken, count, "the model took less than it had room for");
                }
                Err(_) => {
                    self.record("in reset", &[]);
                    self.sockets.borrow_mut().reset(self.id);
                    return;
                }
            }
        }
    }

    /// Moves bytes from the node to the network.
    async fn outward(mut self, mut write: OwnedWriteHalf) {
        loop {
            let most = self.random.length(1..=self.world.plan.host.relay_bytes);
            if self.sockets.borrow().destroyed(self.id) {
                self.record("out destroyed", &[]);
                return;
            }
            let bytes = self.sockets.borrow_mut().pull(self.id, most);
            if bytes.is_empty() {
                if self.sockets.borrow().ended(self.id) {
                    self.record("out end", &[]);
                    let _ = write.shutdown().await;
                    return self.linger(write).await;
                }
                self.report(ConnectionEvent::Drained);
                self.change.notified().await;
                continue;
            }
            self.record("out", &bytes);
            self.report(ConnectionEvent::Sent(&bytes));
            if !self.write(&mut write, &bytes).await {
                self.record("out reset", &[]);
                self.sockets.borrow_mut().reset(self.id);
                return;
            }
            *self.incarnation.sent_bytes.borrow_mut().entry(self.number).or_default() += bytes.len() as u64;
        }
    }

    fn report(&self, event: ConnectionEvent<'_>) {
        self.world.observer.connection_changed(&self.world, &self.incarnation, self.number, event);
    }

    async fn write(&self, write: &mut OwnedWriteHalf, bytes: &[u8]) -> bool {
        let mut writing = std::pin::pin!(write.write_all(bytes));
        let mut orphaned = false;
        let deadline = tokio::time::Instant::now() + USER_TIMEOUT;
        loop {
            tokio::select! {
                biased;
                written = &mut writing => return written.is_ok(),
                () = self.change.notified(), if !orphaned => {
                    if self.sockets.borrow().destroyed(self.id) {
                        return true;
                    }
                    orphaned = self.sockets.borrow().gone(self.id);
                }
                () = tokio::time::sleep(ORPHAN_MAX), if orphaned => return false,
                () = tokio::time::sleep_until(deadline) => return false,
            }
        }
    }

    /// Keeps the connection open after the node has closed its half, until it closes the socket.
    async fn linger(self, _write: OwnedWriteHalf) {
        while !self.sockets.borrow().gone(self.id) {
            self.change.notified().await;
        }
        self.sockets.borrow_mut().release(self.id);
    }

    /// The monitor of the node can't read frames inside of a transport; that of the client does.
    fn note_first_byte(&self, byte: u8) {
        if self.has_transport.get().is_none() {
            let has_transport = byte == b'G' || (byte == 0x16 && self.world.plan.node.tls.is_some());
            self.has_transport.set(Some(has_transport));
            if has_transport {
                self.report(ConnectionEvent::Ended);
            }
        }
    }

    fn record(&self, what: &str, bytes: &[u8]) {
        // The keys of TLS come from the system and differ between runs; its lengths do not.
        let length = bytes.len().to_be_bytes();
        let bytes = if self.has_transport.get() == Some(true) { &length } else { bytes };
        let numbers = [self.node, self.number, self.id.0];
        self.world.history.trace.borrow_mut().record(self.world.time_us(), what, &numbers, bytes);
        self.world.history.external_trace.record(self.world.time_us(), what, &numbers, bytes);
    }
}
