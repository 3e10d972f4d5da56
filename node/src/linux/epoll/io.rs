//! Edge-triggered epoll sockets of one shard.

use super::doorbell::Doorbell;
use super::errno::{of_accept, of_socket};
use super::timer::Timer;
use super::uring::SendRing;
use crate::shard::kernel::{Errno, Event, Io, Read, SEND_BATCH_MAX, Send, Token};
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno as Os;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, SocketFlags};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

/// The first version of Linux that has `epoll_pwait2`.
pub const LINUX_MIN: (u32, u32) = (5, 11);

/// Events fetched by one wait (12 KiB). More events stay in the kernel until the next wait.
const EVENTS_MAX: usize = 1024;

/// Slot numbers of connections are lower, so these tokens are free.
const LISTENER: Token = Token::new(u32::MAX, 0);
const DOORBELL: Token = Token::new(u32::MAX, 1);
const TIMER: Token = Token::new(u32::MAX, 2);

/// Write edges are added once a socket is full. A new socket would report one at once, which costs a turn.
const READ_EDGES: epoll::EventFlags =
    epoll::EventFlags::IN.union(epoll::EventFlags::RDHUP).union(epoll::EventFlags::ET);

/// Two buffers with up to this many bytes are copied into one: a call for several takes longer.
const JOINED_BYTES_MAX: usize = 512;

/// Fewer sends than this are cheaper with a system call each.
pub const RING_SENDS_MIN: usize = 4;

/// Descriptors of one shard. They are opened before its thread starts, so that errors end the start of the
/// node.
#[derive(Debug)]
pub struct ShardSockets {
    epoll: OwnedFd,
    listeners: VecDeque<OwnedFd>,
    doorbell: Doorbell,
    timer: Timer,
    sockets_max: usize,
}

impl ShardSockets {
    /// Registers the listeners, a new doorbell and a timer, for a shard that may open `sockets_max`
    /// connections.
    ///
    /// # Errors
    /// No descriptor or memory left.
    pub fn open(listeners: Vec<OwnedFd>, sockets_max: usize) -> std::io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let doorbell = Doorbell::new()?;
        let timer = Timer::new()?;
        let edges = epoll::EventFlags::IN | epoll::EventFlags::ET;
        for listener in &listeners {
            epoll::add(&epoll, listener, epoll::EventData::new_u64(LISTENER.0), edges)?;
        }
        epoll::add(&epoll, &doorbell, epoll::EventData::new_u64(DOORBELL.0), edges)?;
        epoll::add(&epoll, &timer, epoll::EventData::new_u64(TIMER.0), edges)?;
        Ok(Self { epoll, listeners: listeners.into(), doorbell, timer, sockets_max })
    }

    #[must_use]
    pub fn doorbell(&self) -> Doorbell {
        self.doorbell.clone()
    }
}

/// An epoll instance with the listener, the doorbell and the connections of one shard.
pub struct EpollIo {
    sockets: ShardSockets,
    /// Events of the last wait.
    ready: Vec<epoll::Event>,
    /// With the smallest batch that uses it. Otherwise each send is a system call.
    ring: Option<(SendRing, usize)>,
}

impl EpollIo {
    #[must_use]
    pub fn new(sockets: ShardSockets) -> Self {
        Self { sockets, ready: Vec::with_capacity(EVENTS_MAX), ring: None }
    }

    /// Lets it send batches of at least `sends_min` through io_uring. It has to stay on this thread
    /// afterwards.
    ///
    /// # Errors
    /// The system does not offer that. Sends work as before.
    pub fn use_io_uring(&mut self, sends_min: usize) -> std::io::Result<()> {
        self.ring = Some((SendRing::open()?, sends_min));
        Ok(())
    }

    /// Blocks until an event or `timeout`, and keeps the events for [`Io::events`]. With `None`, there is no
    /// time limit.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> std::io::Result<()> {
        let timeout = timeout.map(timespec);
        debug_assert!(self.ready.is_empty(), "events of the last wait were not read");
        match epoll::wait(&self.sockets.epoll, spare_capacity(&mut self.ready), timeout.as_ref()) {
            // After EINTR the driver runs a turn and waits again.
            Ok(_) | Err(Os::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Ends the next wait at that time or earlier, in microseconds since the machine started.
    pub(super) fn expire_by(&mut self, at_us: u64) -> std::io::Result<()> {
        self.sockets.timer.expire_by(at_us)
    }
}

/// `epoll_pwait2` takes nanoseconds, so nothing is rounded.
fn timespec(timeout: Duration) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(timeout.subsec_nanos()),
    }
}

impl Io for EpollIo {
    type Sock = OwnedFd;

    fn events(&mut self, out: &mut Vec<Event>) {
        for ready in self.ready.drain(..) {
            // The struct is packed: copy, don't borrow.
            let flags = ready.flags;
            let token = Token(ready.data.u64());
            match token {
                LISTENER => out.push(Event::Accept),
                DOORBELL => out.push(Event::Doorbell),
                // Each turn checks its timers anyway.
                TIMER => self.sockets.timer.expired(),
                token => out.push(event(token, flags)),
            }
        }
    }

    fn accept(&mut self) -> Result<(OwnedFd, Option<IpAddr>), Errno> {
        let listeners = &mut self.sockets.listeners;
        // They are served round-robin, so that a flood at one port does not hold up the others.
        for _ in 0..listeners.len() {
            listeners.rotate_left(1);
            match rustix::net::acceptfrom_with(&listeners[0], SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)
                .map_err(of_accept)
            {
                Ok((sock, address)) => {
                    return Ok((
                        sock,
                        address.and_then(|address| Some(SocketAddr::try_from(address).ok()?.ip())),
                    ));
                }
                Err(Errno::Again) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Errno::Again)
    }

    fn local_address(&self, sock: &OwnedFd) -> Option<SocketAddr> {
        SocketAddr::try_from(rustix::net::getsockname(sock).ok()?).ok()
    }

    fn sockets_max(&self) -> usize {
        self.sockets.sockets_max
    }

    fn socket_id(&self, sock: &OwnedFd) -> Option<NonZeroU32> {
        NonZeroU32::new(rustix::net::sockopt::socket_cookie(sock).ok()? as u32)
    }

    fn register(&mut self, sock: &OwnedFd, token: Token) -> Result<(), Errno> {
        debug_assert_ne!(token.slot(), u32::MAX, "slot reserved for the listener and the doorbell");
        epoll::add(&self.sockets.epoll, sock, epoll::EventData::new_u64(token.0), READ_EDGES)
            .map_err(of_socket)
    }

    fn read(&mut self, sock: &OwnedFd, buf: &mut [u8]) -> Result<Read, Errno> {
        debug_assert!(!buf.is_empty(), "a read into an empty buffer looks like the end of the stream");
        let asked = buf.len();
        match rustix::net::recv(sock, buf, RecvFlags::empty()) {
            // epoll(7): after a partial read the socket is drained, and new data causes an event.
            Ok((_, bytes)) => Ok(Read { bytes, drained: bytes < asked }),
            Err(error) => Err(of_socket(error)),
        }
    }

    fn send(&mut self, batch: &mut [Send<'_, OwnedFd>]) {
        debug_assert!(batch.len() <= SEND_BATCH_MAX);
        if let Some((ring, sends_min)) = self.ring.take_if(|(_, sends_min)| batch.len() >= *sends_min) {
            let warn = |error: &std::io::Error| {
                tracing::warn!(%error, "io_uring has failed, so this shard sends without it from now on");
            };
            self.ring = ring.send(batch).inspect_err(warn).ok().map(|ring| (ring, sends_min));
        }
        for entry in batch {
            let mut done = entry.done.unwrap_or_else(|| send_one(entry.sock, &entry.bufs));
            // Sockets are registered without write edges, so one has to be requested now that the socket is
            // full.
            if done == Err(Errno::Again) {
                // Also reports a socket that has become writable since the send.
                let data = epoll::EventData::new_u64(entry.token.0);
                let edges = READ_EDGES | epoll::EventFlags::OUT;
                done =
                    epoll::modify(&self.sockets.epoll, entry.sock, data, edges).map_err(of_socket).and(done);
            }
            entry.done = Some(done);
        }
    }

    #[allow(unsafe_code, reason = "neither rustix nor socket2 has the option")]
    fn buffered_bytes(&self, sock: &OwnedFd) -> usize {
        let mut values = [0_u32; libc::SK_MEMINFO_WMEM_QUEUED as usize + 1];
        let mut length = size_of_val(&values) as libc::socklen_t;
        // SAFETY: the descriptor is open, and the call writes at most `length` bytes to `values`. If it
        // fails, they stay 0.
        unsafe {
            libc::getsockopt(
                sock.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_MEMINFO,
                values.as_mut_ptr().cast(),
                &raw mut length,
            );
        }
        values[libc::SK_MEMINFO_RMEM_ALLOC as usize] as usize
            + values[libc::SK_MEMINFO_WMEM_QUEUED as usize] as usize
    }

    fn enable_keep_alive(&mut self, sock: &OwnedFd) {
        // This can't fail for a TCP socket. The times are those of the system, two hours by default.
        let _ = rustix::net::sockopt::set_socket_keepalive(sock, true);
    }

    fn extend_ack_timeout(&mut self, sock: &OwnedFd, timeout: Duration) {
        if timeout > super::listen::USER_TIMEOUT {
            // This can't fail for a TCP socket.
            let _ = socket2::SockRef::from(sock).set_tcp_user_timeout(Some(timeout));
        }
    }

    fn shutdown(&mut self, sock: &OwnedFd) {
        // Fails only if the connection is broken, which is also reported as an event.
        let _ = rustix::net::shutdown(sock, Shutdown::Write);
    }

    fn close(&mut self, sock: OwnedFd) {
        // Also removes it from epoll, since the descriptor has no duplicates.
        drop(sock);
    }

    fn reset(&mut self, sock: OwnedFd) {
        // Fails only if the connection is broken, and then it has no buffers.
        let _ = rustix::net::sockopt::set_socket_linger(&sock, Some(Duration::ZERO));
        self.close(sock);
    }

    fn stop_listening(&mut self) {
        self.sockets.listeners.clear();
    }
}

fn event(token: Token, flags: epoll::EventFlags) -> Event {
    let both = epoll::EventFlags::HUP | epoll::EventFlags::ERR;
    Event::Socket {
        token,
        readable: flags.intersects(epoll::EventFlags::IN | epoll::EventFlags::RDHUP | both),
        writable: flags.intersects(epoll::EventFlags::OUT | both),
        ended: flags.intersects(epoll::EventFlags::RDHUP | both),
    }
}

/// Sends the buffers in one system call. Returns how many bytes the socket has accepted.
fn send_one(sock: &OwnedFd, bufs: &[IoSlice<'_>]) -> Result<usize, Errno> {
    debug_assert!(bufs.iter().any(|buf| !buf.is_empty()), "a send without data");
    // Without NOSIGNAL a broken connection would end the process by SIGPIPE.
    let sent = match bufs {
        [first, rest] if rest.is_empty() => rustix::net::send(sock, first, SendFlags::NOSIGNAL),
        [first, rest] if first.is_empty() => rustix::net::send(sock, rest, SendFlags::NOSIGNAL),
        [first, rest] if first.len() + rest.len() <= JOINED_BYTES_MAX => {
            let mut joined = [0; JOINED_BYTES_MAX];
            let len = first.len() + rest.len();
            joined[..first.len()].copy_from_slice(first);
            joined[first.len()..len].copy_from_slice(rest);
            rustix::net::send(sock, &joined[..len], SendFlags::NOSIGNAL)
        }
        all => rustix::net::sendmsg(sock, all, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL),
    };
    sent.map_err(of_socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_not_rounded() {
        let exact = timespec(Duration::from_micros(100));
        assert_eq!((exact.tv_sec, exact.tv_nsec), (0, 100_000));
        let exact = timespec(Duration::new(7, 1));
        assert_eq!((exact.tv_sec, exact.tv_nsec), (7, 1));
        assert_eq!(timespec(Duration::MAX).tv_sec, i64::MAX);
    }

    /// The older `epoll_wait` takes milliseconds: it would round the timeout and accept this invalid one.
    #[test]
    fn wait_uses_the_system_call_with_nanoseconds() {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).unwrap();
        let invalid = Timespec { tv_sec: 0, tv_nsec: 1_000_000_000 };
        let mut ready = Vec::<epoll::Event>::with_capacity(1);
        let result = epoll::wait(&epoll, spare_capacity(&mut ready), Some(&invalid));
        assert_eq!(result, Err(Os::INVAL));
    }

    #[test]
    fn end_hang_up_and_errors_are_reported_as_readiness() {
        let token = Token::new(3, 4);
        for (flags, readable, writable, ended) in [
            (epoll::EventFlags::IN, true, false, false),
            (epoll::EventFlags::OUT, false, true, false),
            (epoll::EventFlags::RDHUP, true, false, true),
            (epoll::EventFlags::HUP, true, true, true),
            (epoll::EventFlags::ERR, true, true, true),
        ] {
            assert_eq!(event(token, flags), Event::Socket { token, readable, writable, ended }, "{flags:?}");
        }
    }
}
