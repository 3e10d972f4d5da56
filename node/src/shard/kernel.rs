//! Kernel interface of the event loop: the sockets of one shard ([`Io`]) and its mailbox ([`Mailbox`]).
//!
//! There are three kernels: epoll, the network simulator's, and a scripted one for the fuzzer. A kernel never
//! blocks and has no policy, timer or retry. Each kernel comes with a driver, a small function that waits and
//! reads the clock between turns.
//!
//! The event loop must arm its doorbell before it calls [`Mailbox::want_capacity`]. In the opposite order, a
//! slot could become free between the two calls, and the loop would miss that wake-up.

use multibeam_broker::commands::command::{Command, ShardCommand};
use smallvec::SmallVec;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::time::Duration;

/// Why a socket call failed. Each call site matches every variant and decides when to try again: at once, on
/// the next edge, after a pause, or never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Errno {
    /// EAGAIN: not ready; an edge will follow.
    Again,
    /// EINTR: try again at once.
    Interrupted,
    /// EMFILE, ENFILE: no descriptor left; no edge will follow.
    OutOfDescriptors,
    /// ENOBUFS, ENOMEM: no memory left; no edge will follow.
    OutOfBuffers,
    /// ECONNABORTED: the connection ended before it was accepted; accept the next one.
    Aborted,
    /// ECONNRESET and similar: the connection is broken in both directions.
    Reset,
    /// EPIPE: the peer accepts no more data.
    Pipe,
    /// Any other error number.
    Other(i32),
}

/// Identifies a registered socket: slot in the lower half, generation of the slot in the upper half. Not the
/// descriptor, because the system reuses those at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

impl Token {
    #[must_use]
    pub const fn new(slot: u32, generation: u32) -> Self {
        Self((generation as u64) << 32 | slot as u64)
    }

    #[must_use]
    pub const fn slot(self) -> u32 {
        self.0 as u32
    }

    /// How many connections had the slot before.
    #[must_use]
    pub const fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// An edge-triggered event. Spurious and stale events are allowed; a missing event is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The listener has pending connections.
    Accept,
    /// The mailbox has commands, or a ring that was full has a free slot again.
    Doorbell,
    /// A socket became ready. End of stream, hang-up and errors count as readable and writable.
    Socket {
        token: Token,
        /// A read would return bytes, the end of the stream, or an error.
        readable: bool,
        /// A write would make progress or return an error.
        writable: bool,
        /// The end of the stream, or an error, follows the unread bytes. Reported possibly only once.
        ended: bool,
    },
}

/// Result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// Bytes read; 0 at the end of the stream.
    pub bytes: usize,
    /// The next read would return `Again`, so the loop can wait for an edge. An end of stream that was
    /// already reported as `ended` causes no further edge. False if the kernel does not know.
    pub drained: bool,
}

/// One socket's part of a batch of sends.
#[derive(Debug)]
pub struct Send<'a, S> {
    pub token: Token,
    pub sock: &'a S,
    /// The bytes in their order. Some of the buffers may be empty, but not all.
    pub bufs: SmallVec<IoSlice<'a>, 2>,
    /// Bytes sent; set by the kernel before [`Io::send`] returns.
    pub done: Option<Result<usize, Errno>>,
}

/// Most sends in one batch.
pub const SEND_BATCH_MAX: usize = 64;

/// The edge-triggered sockets of one shard. No call blocks.
pub trait Io {
    /// A socket. Neither `Copy` nor `Clone`, so that [`Io::close`] ends it exactly once.
    type Sock;

    /// Appends the events of the driver's last wait to `out`.
    fn events(&mut self, out: &mut Vec<Event>);

    /// Accepts one pending connection. The address of its peer may be unknown if it is broken.
    ///
    /// # Errors
    /// `Again`: none is pending; an edge will follow. `OutOfDescriptors`, `OutOfBuffers`: connections may be
    /// pending, but no edge will follow. `Interrupted`, `Aborted`: try again at once.
    fn accept(&mut self) -> Result<(Self::Sock, Option<IpAddr>), Errno>;

    /// Sockets that the loop may have open at the same time, at least 2. More would take descriptors that
    /// other parts of the node need.
    fn sockets_max(&self) -> usize;

    /// The number under which the system's tables have the socket, if there are any.
    fn socket_id(&self, _sock: &Self::Sock) -> Option<NonZeroU32> {
        None
    }

    /// The address at which a connection has arrived, if the kernel can have several listeners.
    fn local_address(&self, _sock: &Self::Sock) -> Option<SocketAddr> {
        None
    }

    /// Starts reporting events of `sock` as `token`. If the socket is readable now, that is reported as well.
    /// That it is writable may be reported only after a send has returned `Again`.
    ///
    /// # Errors
    /// Any except `Again`: the socket can't be watched and must be closed.
    fn register(&mut self, sock: &Self::Sock, token: Token) -> Result<(), Errno>;

    /// Reads into `buf`.
    ///
    /// # Errors
    /// `Again`: an edge will follow. `Interrupted`: try again at once. Others: the connection is broken.
    fn read(&mut self, sock: &Self::Sock, buf: &mut [u8]) -> Result<Read, Errno>;

    /// Sends every entry of `batch` (at most [`SEND_BATCH_MAX`], each socket at most once) and sets its
    /// `done`. Partial writes are allowed, and the entries are independent.
    ///
    /// `Again`: an edge will follow. `Interrupted`: try again at once. `OutOfBuffers`: try again after a
    /// pause, no edge will follow. Others: the connection is broken.
    fn send(&mut self, batch: &mut [Send<'_, Self::Sock>]);

    /// Memory that the buffers of a socket take: for output that the peer has not acknowledged, and for
    /// unread input.
    fn buffered_bytes(&self, sock: &Self::Sock) -> usize;

    /// Turns on TCP keep-alive, so that the connection breaks some time after its peer has vanished.
    fn enable_keep_alive(&mut self, sock: &Self::Sock);

    /// Lets the peer take this long to acknowledge data, if that is longer than the kernel would wait
    /// otherwise.
    fn extend_ack_timeout(&mut self, sock: &Self::Sock, timeout: Duration);

    /// Closes the sending half; data sent before still arrives.
    fn shutdown(&mut self, sock: &Self::Sock);

    /// Closes the socket. With unread input this becomes a reset, which may destroy output in flight.
    fn close(&mut self, sock: Self::Sock);

    /// Closes the socket with a reset, which frees its buffers at once.
    fn reset(&mut self, sock: Self::Sock);

    /// Closes the listener; pending connections are refused.
    fn stop_listening(&mut self);
}

/// A thread's mailbox. Between any two calls other threads may have run.
pub trait Mailbox {
    /// Free slots for commands in the ring of thread `to`. Replies have reserved slots.
    fn free_capacity(&mut self, to: usize) -> usize;

    /// Flushes what was pushed to thread `to`, and requests a wake-up when its ring has a free slot again.
    /// Returns true, and requests nothing, if it has one already.
    fn want_capacity(&mut self, to: usize) -> bool;

    /// Adds a command to the batch for `to`. This can't fail: commands are covered by
    /// [`Mailbox::free_capacity`], replies by the slot that the requesting thread reserved.
    fn push(&mut self, to: usize, command: Command);

    /// Publishes the batches and wakes threads that sleep.
    fn flush(&mut self);

    /// Takes the next command, with the number of its sender.
    fn pop(&mut self) -> Option<(usize, Command)>;

    /// Returns the slots of popped commands to their senders, and wakes the senders that wait for one.
    fn drained(&mut self);

    fn is_empty(&mut self) -> bool;

    /// Makes every later flush to this thread wake it. Check the mailbox once more before sleeping.
    fn arm(&mut self);

    /// Ends [`Mailbox::arm`]: this thread is awake and needs no wake-ups.
    fn disarm(&mut self);

    /// Pushes a command for a shard. Threads that are not shards send to no other kind of thread.
    fn send_to_shard(&mut self, shard: usize, command: ShardCommand) {
        self.push(shard, Command::Shard(command));
    }

    /// Pops the next command as one for this kind of thread, with the number of its sender.
    ///
    /// # Panics
    /// If the command is for another kind of thread, which means that the mailboxes were given to the wrong
    /// threads.
    #[inline]
    fn receive<C: TryFrom<Command, Error = Command>>(&mut self) -> Option<(usize, C)>
    where
        Self: Sized,
    {
        let (from, command) = self.pop()?;
        match C::try_from(command) {
            Ok(command) => Some((from, command)),
            Err(command) => unreachable!("thread {from} has sent {command:?} to another kind of thread"),
        }
    }
}

/// What an event loop runs on.
pub trait Kernel: Io + Mailbox {}

impl<T: Io + Mailbox> Kernel for T {}

/// A kernel made of separate sockets and mailbox.
#[derive(Debug)]
pub struct Joined<I, M> {
    pub io: I,
    pub mailbox: M,
}

impl<I, M> Joined<I, M> {
    #[must_use]
    pub const fn new(io: I, mailbox: M) -> Self {
        Self { io, mailbox }
    }
}

impl<I: Io, M> Io for Joined<I, M> {
    type Sock = I::Sock;

    fn events(&mut self, out: &mut Vec<Event>) {
        self.io.events(out);
    }

    fn accept(&mut self) -> Result<(Self::Sock, Option<IpAddr>), Errno> {
        self.io.accept()
    }

    fn sockets_max(&self) -> usize {
        self.io.sockets_max()
    }

    fn socket_id(&self, sock: &Self::Sock) -> Option<NonZeroU32> {
        self.io.socket_id(sock)
    }

    fn local_address(&self, sock: &Self::Sock) -> Option<SocketAddr> {
        self.io.local_address(sock)
    }

    fn register(&mut self, sock: &Self::Sock, token: Token) -> Result<(), Errno> {
        self.io.register(sock, token)
    }

    fn read(&mut self, sock: &Self::Sock, buf: &mut [u8]) -> Result<Read, Errno> {
        self.io.read(sock, buf)
    }

    fn send(&mut self, batch: &mut [Send<'_, Self::Sock>]) {
        self.io.send(batch);
    }

    fn buffered_bytes(&self, sock: &Self::Sock) -> usize {
        self.io.buffered_bytes(sock)
    }

    fn enable_keep_alive(&mut self, sock: &Self::Sock) {
        self.io.enable_keep_alive(sock);
    }

    fn extend_ack_timeout(&mut self, sock: &Self::Sock, timeout: Duration) {
        self.io.extend_ack_timeout(sock, timeout);
    }

    fn shutdown(&mut self, sock: &Self::Sock) {
        self.io.shutdown(sock);
    }

    fn close(&mut self, sock: Self::Sock) {
        self.io.close(sock);
    }

    fn reset(&mut self, sock: Self::Sock) {
        self.io.reset(sock);
    }

    fn stop_listening(&mut self) {
        self.io.stop_listening();
    }
}

impl<I, M: Mailbox> Mailbox for Joined<I, M> {
    fn free_capacity(&mut self, to: usize) -> usize {
        self.mailbox.free_capacity(to)
    }

    fn want_capacity(&mut self, to: usize) -> bool {
        self.mailbox.want_capacity(to)
    }

    fn push(&mut self, to: usize, command: Command) {
        self.mailbox.push(to, command);
    }

    fn flush(&mut self) {
        self.mailbox.flush();
    }

    fn pop(&mut self) -> Option<(usize, Command)> {
        self.mailbox.pop()
    }

    fn drained(&mut self) {
        self.mailbox.drained();
    }

    fn is_empty(&mut self) -> bool {
        self.mailbox.is_empty()
    }

    fn arm(&mut self) {
        self.mailbox.arm();
    }

    fn disarm(&mut self) {
        self.mailbox.disarm();
    }
}
