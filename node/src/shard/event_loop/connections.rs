//! Connection table of the event loop. Slots are reused; a generation in each token tells connections apart.
//!
//! The [`Tail`] of a connection has output that counts as sent for its session, but that the socket has not
//! accepted yet. Input that the session has not handled yet is kept as a partial frame.

use super::partial_frames::{ENTRY_BYTES, PartialId};
use super::socket_buffers::Buffered;
use super::tail::Tail;
use crate::shard::kernel::Token;
use multibeam_broker::collections::columns::{Column, Table};
use multibeam_model::{ConnectionId, Time};
use multibeam_transport::Transport;

bitflags::bitflags! {
    /// State flags of a connection.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(super) struct Flags: u16 {
        /// A read may return something. Cleared only by `Again` and by a drained read.
        const READABLE = 1 << 0;
        /// A send may make progress. Cleared only by `Again` and `OutOfBuffers`.
        const WRITABLE = 1 << 1;
        /// The end of the stream was read.
        const ENDED = 1 << 2;
        /// The slot is in `readers` or `handshakes`.
        const READ_QUEUED = 1 << 3;
        /// The slot is in the priority queue of `writers`.
        const WRITE_QUEUED = 1 << 4;
        /// The slot is in the queue of `writers` for broadcasts.
        const BROADCAST_QUEUED = 1 << 5;
        /// BYE was sent and the sending half closed.
        const SHUT = 1 << 6;
        /// An edge reported the end of the stream or an error. The loop must read up to it, as no other edge
        /// may follow.
        const ENDING = 1 << 7;
        /// The connection comes from a load balancer, whose PROXY header was not read yet.
        const PROXY_HEADER = 1 << 8;
        /// A send has failed. The slot is in `due`, and the connection is closed with the timers, which are
        /// limited.
        const BROKEN = 1 << 9;
        /// The first bytes, which tell the transport, have not arrived.
        const OPENING = 1 << 10;
        /// The connection has TLS or WebSocket.
        const TRANSPORT = 1 << 11;
        /// The TLS handshake is not answered yet, or the HELLO not handled. Such connections are read
        /// round-robin by address.
        const HANDSHAKING = 1 << 12;
        /// The connection comes from a trusted proxy, whose HTTP request may name the client.
        const FORWARDED = 1 << 13;
        /// The socket has accepted all of the last send, which had the full length.
        const KEEPS_UP = 1 << 14;
        /// Another connection needs its slot or its socket, so it is closed as soon as BYE is sent and its
        /// input is read.
        const DISPLACED = 1 << 15;
    }
}

impl Flags {
    /// Removes the flag, and returns whether it was set.
    pub(super) fn take(&mut self, flag: Self) -> bool {
        let was_set = self.contains(flag);
        self.remove(flag);
        was_set
    }
}

/// A close in progress: queued output and BYE are sent, then input is discarded until the peer closes too.
#[derive(Clone, Copy, Debug)]
pub(super) struct Closing {
    /// When the socket is closed even if the peer has not closed.
    pub(super) deadline: Time,
    /// Bytes discarded since the close began.
    pub(super) discarded: usize,
}

/// State that few connections have at a time.
#[derive(Debug, Default)]
struct Rare {
    partial: Option<PartialId>,
    closing: Option<Closing>,
    /// When to repeat a send that failed for lack of memory.
    retry_at: Option<Time>,
}

/// One connection. An idle one owns no heap memory besides its slot.
#[derive(Debug, Default)]
pub(super) struct Connection {
    pub(super) flags: Flags,
    pub(super) buffered: Buffered,
    pub(super) tail: Tail,
    rare: Option<Box<Rare>>,
}

// There may be a million of these in a shard.
const _: () = assert!(size_of::<Connection>() <= 24);

/// Memory of the event loop per item, in bytes; used by docs/internals/architecture.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// A connection in its table.
    pub connection: usize,
    /// Its descriptor.
    pub socket: usize,
    /// A half-written frame, without its bytes.
    pub tail: usize,
    /// A partial frame, without its buffer.
    pub partial: usize,
    /// Its WebSocket and TLS, without the state of rustls.
    pub transport: usize,
    /// A close in progress, or a send to be repeated.
    pub rare: usize,
    /// Its entries in the queues for reading, for sending, and of changed sessions.
    pub lists: usize,
}

#[must_use]
pub const fn footprint() -> Footprint {
    Footprint {
        connection: size_of::<Option<(std::num::NonZeroU32, Connection)>>(),
        socket: size_of::<Option<std::os::fd::OwnedFd>>(),
        tail: Tail::ENTRY_BYTES,
        partial: ENTRY_BYTES,
        transport: size_of::<Option<Transport>>(),
        rare: size_of::<Rare>(),
        lists: 2 * size_of::<u32>() + size_of::<ConnectionId>(),
    }
}

impl Connection {
    pub(super) fn partial(&self) -> Option<PartialId> {
        self.rare.as_ref().and_then(|rare| rare.partial)
    }

    pub(super) fn set_partial(&mut self, id: PartialId) {
        self.rare.get_or_insert_default().partial = Some(id);
    }

    pub(super) fn take_partial(&mut self) -> Option<PartialId> {
        self.rare.as_mut().and_then(|rare| rare.partial.take())
    }

    /// Frees memory that an idle connection does not need.
    pub(super) fn free_unused(&mut self) {
        let unused =
            |rare: &Rare| rare.partial.is_none() && rare.closing.is_none() && rare.retry_at.is_none();
        if self.rare.as_deref().is_some_and(unused) {
            self.rare = None;
        }
    }

    pub(super) fn closing(&self) -> Option<Closing> {
        self.rare.as_ref().and_then(|rare| rare.closing)
    }

    pub(super) fn closing_mut(&mut self) -> &mut Option<Closing> {
        &mut self.rare.get_or_insert_default().closing
    }

    pub(super) fn retry_at(&self) -> Option<Time> {
        self.rare.as_ref().and_then(|rare| rare.retry_at)
    }

    pub(super) fn set_retry_at(&mut self, at: Option<Time>) {
        // Clearing the time must not allocate the rare state.
        if at.is_some() || self.rare.is_some() {
            self.rare.get_or_insert_default().retry_at = at;
        }
    }
}

/// All connections of one shard, with their sockets in a separate column.
#[derive(Debug)]
pub(super) struct Connections<S> {
    table: Table<Connection>,
    socks: Column<S>,
    transports: Column<Transport>,
}

impl<S> Connections<S> {
    pub(super) fn new() -> Self {
        Self { table: Table::default(), socks: Column::default(), transports: Column::default() }
    }

    /// Number of open connections.
    pub(super) fn open(&self) -> usize {
        self.table.len()
    }

    /// Slots of the open connections.
    pub(super) fn slots(&self) -> impl Iterator<Item = u32> {
        self.table.iter().map(|(slot, _, _)| slot)
    }

    /// The token that [`Connections::occupy`] will use next.
    pub(super) fn vacancy(&self) -> Token {
        let (slot, generation) = self.table.vacancy();
        Token::new(slot, generation)
    }

    /// Adds a connection with the token of [`Connections::vacancy`].
    pub(super) fn occupy(&mut self, token: Token, sock: S) {
        let taken = self.table.insert(Connection::default());
        assert_eq!(taken, (token.slot(), token.generation()), "not the vacant slot");
        self.socks.put(token.slot(), sock);
    }

    /// Removes the connection and returns its socket.
    pub(super) fn vacate(&mut self, slot: u32) -> Option<S> {
        self.table.remove(slot)?;
        self.transports.take(slot);
        self.socks.take(slot)
    }

    pub(super) fn set_transport(&mut self, slot: u32, transport: Transport) {
        let Some(connection) = self.table.at_mut(slot) else { return };
        connection.flags.insert(Flags::TRANSPORT);
        self.transports.put(slot, transport);
    }

    pub(super) fn transport(&mut self, slot: u32) -> Option<&mut Transport> {
        self.transports.at_mut(slot)
    }

    pub(super) fn at(&self, slot: u32) -> Option<&Connection> {
        self.table.at(slot)
    }

    pub(super) fn at_mut(&mut self, slot: u32) -> Option<&mut Connection> {
        self.table.at_mut(slot)
    }

    pub(super) fn sock(&self, slot: u32) -> Option<&S> {
        self.socks.at(slot)
    }

    pub(super) fn is_open(&self, slot: u32) -> bool {
        self.table.at(slot).is_some()
    }

    /// Flags of the connection in `slot`; none are set if the slot is free.
    pub(super) fn flags(&self, slot: u32) -> Flags {
        self.table.at(slot).map_or(Flags::default(), |connection| connection.flags)
    }

    /// The unsent rest of a half-written frame; empty if there is none.
    pub(super) fn tail(&self, slot: u32) -> &Tail {
        self.table.at(slot).map_or(Tail::EMPTY, |connection| &connection.tail)
    }

    pub(super) fn partial(&self, slot: u32) -> Option<PartialId> {
        self.table.at(slot).and_then(Connection::partial)
    }

    /// The slot of a token, if its connection is still open.
    pub(super) fn find(&self, token: Token) -> Option<u32> {
        (self.table.used(token.slot()) == Some(token.generation())).then_some(token.slot())
    }

    /// Identifies the connection in `slot` towards the shard.
    pub(super) fn id(&self, slot: u32) -> ConnectionId {
        ConnectionId { slot, generation: self.table.used(slot).unwrap_or_default() }
    }

    /// Identifies the connection in `slot` towards the kernel.
    pub(super) fn token(&self, slot: u32) -> Token {
        Token::new(slot, self.table.used(slot).unwrap_or_default())
    }
}
