//! Reads the kernel's table of the TCP connections of a listener through netlink. It needs no permission.
//!
//! The offsets are those of `linux/inet_diag.h` and `linux/tcp.h`, whose structs only grow at their ends.

use multibeam_broker::commands::query::SocketId;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::io;
use std::net::{IpAddr, SocketAddr};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_DUMP: u16 = 0x301;
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
const MESSAGE_BYTES: usize = 72;
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// The attribute with `tcp_info`.
const INFO: u16 = 2;
const TIMER_RETRANSMIT: u8 = 1;
const TIMER_PROBE: u8 = 4;

/// The kernel returns at most this many bytes per read.
const BUFFER_BYTES: usize = 32 * 1024;

/// Names of the states of TCP by the kernel's numbers; empty for those that no accepted connection has.
pub const STATES: [&str; 12] = [
    "",
    "established",
    "",
    "",
    "fin_wait1",
    "fin_wait2",
    "",
    "close",
    "close_wait",
    "last_ack",
    "",
    "closing",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    pub id: SocketId,
    pub peer: SocketAddr,
    /// One of [`STATES`].
    pub state: &'static str,
    /// Received, and not read by the node.
    pub unread_bytes: u32,
    /// Written by the node, and not acknowledged by the kernel of the client.
    pub unsent_bytes: u32,
    /// The oldest segment was sent again and is still not acknowledged.
    pub is_retransmitting: bool,
    /// The client does not read, and its buffer is full.
    pub has_zero_window: bool,
    /// This field and the next are 0 unless details were requested.
    pub round_trip_us: u32,
    pub retransmits: u32,
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    field(bytes, at).map(u32::from_ne_bytes)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    field(bytes, at).map(u16::from_ne_bytes)
}

/// Calls `found` for each connection of the listener that has a descriptor. Details take longer.
///
/// # Errors
/// The kernel lacks `sock_diag`, or a sandbox forbids netlink.
pub fn read(listening: &[SocketAddr], with_details: bool, mut found: impl FnMut(Socket)) -> io::Result<()> {
    listening.iter().try_for_each(|listener| read_listener(*listener, with_details, &mut found))
}

/// Requests the connections of one listener, and reads the netlink messages of the answer up to its end.
fn read_listener(listening: SocketAddr, with_details: bool, mut found: impl FnMut(Socket)) -> io::Result<()> {
    let family = AddressFamily::NETLINK;
    let protocol = Some(netlink::SOCK_DIAG);
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::send(&socket, &request(listening, with_details), SendFlags::empty())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let (length, _) =
            rustix::io::retry_on_intr(|| rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty()))?;
        let mut rest = &buffer[..length];
        while let Some(length) = u32_at(rest, 0).map(|length| length as usize) {
            let body = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if let Some(DONE | ERROR) = u16_at(rest, 4) {
                let error = u32_at(body, 0).filter(|error| *error != 0);
                return error.map_or(Ok(()), |code| Err(io::Error::from_raw_os_error(-code.cast_signed())));
            }
            if let Some(socket) = parse(body, listening) {
                found(socket);
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Encodes the request: a netlink header, and an `inet_diag_req_v2` that selects states and the local port.
fn request(listening: SocketAddr, with_details: bool) -> Vec<u8> {
    let family = if listening.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let states = (0..).zip(STATES).filter(|(_, name)| !["", "close"].contains(name));
    let mut bytes = [
        &(REQUEST_BYTES as u32).to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &REQUEST_DUMP.to_ne_bytes(),
        &[0; 8],
        &[family as u8, libc::IPPROTO_TCP as u8, u8::from(with_details) << (INFO - 1), 0],
        &states.map(|(number, _)| 1 << number).sum::<u32>().to_ne_bytes(),
        &listening.port().to_be_bytes(),
    ]
    .concat();
    bytes.resize(REQUEST_BYTES, 0);
    bytes
}

/// `None` for a connection of another listener, and for one that is not accepted yet or already closed.
fn parse(body: &[u8], listening: SocketAddr) -> Option<Socket> {
    let address = |at| match listening {
        SocketAddr::V4(_) => field::<4>(body, at).map(IpAddr::from),
        SocketAddr::V6(_) => field::<16>(body, at).map(IpAddr::from),
    };
    let [_, state, timer, retransmits] = field(body, 0)?;
    let inode = u32_at(body, 68)?;
    if inode == 0 || !(listening.ip().is_unspecified() || address(8)? == listening.ip()) {
        return None;
    }
    let info = attribute(&body[MESSAGE_BYTES..], INFO).unwrap_or_default();
    Some(Socket {
        id: SocketId::new(u32_at(body, 44)?)?,
        peer: SocketAddr::new(address(24)?.to_canonical(), u16::from_be_bytes(field(body, 6)?)),
        state: STATES.get(usize::from(state))?,
        unread_bytes: u32_at(body, 56)?,
        unsent_bytes: u32_at(body, 60)?,
        is_retransmitting: timer == TIMER_RETRANSMIT && retransmits > 0,
        has_zero_window: timer == TIMER_PROBE,
        round_trip_us: u32_at(info, 68).unwrap_or(0),
        retransmits: u32_at(info, 100).unwrap_or(0),
    })
}

/// The value of the first netlink attribute of this kind.
fn attribute(mut rest: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(rest, 0)?);
        let value = rest.get(4..length)?;
        if u16_at(rest, 2)? == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn table_has_the_accepted_connections_of_one_listener() {
        // Not every machine has IPv6.
        for listener in ["127.0.0.1:0", "[::1]:0"].into_iter().flat_map(TcpListener::bind) {
            let address = listener.local_addr().unwrap();
            let mut client = TcpStream::connect(address).unwrap();
            let (accepted, _) = listener.accept().unwrap();
            let _not_accepted = TcpStream::connect(address).unwrap();
            client.write_all(b"abc").unwrap();
            accepted.peek(&mut [0]).unwrap();
            let mut sockets = Vec::new();
            read(&[address], true, |socket| sockets.push(socket)).unwrap();
            let [Socket { id, peer, state, unread_bytes, round_trip_us, .. }] = sockets[..] else {
                panic!("{sockets:?}");
            };
            let cookie = rustix::net::sockopt::socket_cookie(&accepted).unwrap() as u32;
            assert_eq!(
                (id.get(), peer, state, unread_bytes),
                (cookie, client.local_addr().unwrap(), "established", 3)
            );
            assert!(round_trip_us > 0);
        }
    }
}
