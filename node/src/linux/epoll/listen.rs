//! Listeners for clients: one per shard, all on the same port.
//!
//! With `SO_REUSEPORT` the system spreads connections over the shards. It would also let a second node of the
//! same user share the port, so the address is first bound without it.

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

/// Pending connections per shard: 100 ms of a reconnect storm of 40,000 clients per second. The system limits
/// it to `net.core.somaxconn`.
pub const BACKLOG: i32 = 4096;

/// Time for the peer's TCP to acknowledge sent data. The default of Linux is about 15 minutes.
pub(super) const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// A socket accepts no further segment while it has this many bytes that it could not send yet. The default
/// of Linux lets a client that does not read have megabytes. Bytes in flight do not count, so this does not
/// limit the throughput to a distant client.
const UNSENT_BYTES_MAX: u32 = 32 * 1024;

/// Opens one listener per shard. With port 0 the system chooses one port for all. All shards listen when this
/// returns, so connections are spread over all of them from the start.
///
/// # Errors
/// Names the address. Nothing stays bound.
pub fn listen_shards(address: SocketAddr, shards: usize) -> io::Result<(SocketAddr, Vec<OwnedFd>)> {
    assert!(shards > 0, "a node without shards");
    listen_all(address, shards).map_err(|error| named(address, &error))
}

fn listen_all(address: SocketAddr, shards: usize) -> io::Result<(SocketAddr, Vec<OwnedFd>)> {
    if address.port() != 0 {
        refuse_shared(address)?;
    }
    let first = listen(address)?;
    let bound = first
        .local_addr()?
        .as_socket()
        .ok_or_else(|| io::Error::other("the bound address is not an IP address"))?;
    let mut listeners = vec![OwnedFd::from(first)];
    while listeners.len() < shards {
        listeners.push(listen(bound)?.into());
    }
    Ok((bound, listeners))
}

/// Makes a listener report a connection only with its first bytes, which saves a wake-up: clients speak
/// first. A silent one is reported after about a second, and has no descriptor until then.
///
/// # Errors
/// The listener is not a TCP socket.
#[allow(unsafe_code, reason = "neither rustix nor socket2 has the option")]
pub fn defer_accept(listener: &OwnedFd) -> io::Result<()> {
    let seconds: libc::c_int = 1;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the call reads `length` bytes of `seconds`.
    let result = unsafe {
        libc::setsockopt(
            listener.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_DEFER_ACCEPT,
            (&raw const seconds).cast(),
            length,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Fails if another socket listens on `address`, even with `SO_REUSEPORT`.
fn refuse_shared(address: SocketAddr) -> io::Result<()> {
    let probe = Socket::new(Domain::for_address(address), Type::STREAM.cloexec(), Some(Protocol::TCP))?;
    // Allows connections of an earlier process in TIME_WAIT.
    probe.set_reuse_address(true)?;
    probe.bind(&address.into())
}

fn listen(address: SocketAddr) -> io::Result<Socket> {
    let kind = Type::STREAM.nonblocking().cloexec();
    let socket = Socket::new(Domain::for_address(address), kind, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    set_connection_options(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// Set on the listener: on Linux accepted sockets inherit the options, which saves two system calls per
/// connection. TCP keep-alive is not among them, because its probes would disconnect a sleeping client whose
/// heartbeats are rarer.
pub(crate) fn set_connection_options(socket: &impl std::os::fd::AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
}

fn named(address: SocketAddr, error: &io::Error) -> io::Error {
    let kind = error.kind();
    let why = if kind == io::ErrorKind::AddrInUse {
        "the address is in use; stop the process that listens there, or choose another address with --listen"
            .to_owned()
    } else if kind == io::ErrorKind::AddrNotAvailable {
        "this machine does not have that address; choose one of its addresses with --listen".to_owned()
    } else if kind == io::ErrorKind::PermissionDenied {
        "permission denied; choose a port above 1023 with --listen".to_owned()
    } else {
        error.to_string()
    };
    io::Error::new(kind, format!("can't listen on {address}: {why}"))
}
