//! PROXY protocol, version 2: the header in which a load balancer tells the address of its client.
//!
//! ```text
//!  0                12        13       14       16
//!  ┌────────────────┬─────────┬────────┬────────┬──────────────────────┬────────
//!  │ signature      │ version,│ family │ length │ addresses and ports, │ other
//!  │                │ command │        │        │ source first         │ fields …
//!  └────────────────┴─────────┴────────┴────────┴──────────────────────┴────────
//! ```
//!
//! It precedes the first frame of a connection; its length counts what follows the length. The specification
//! is `doc/proxy-protocol.txt` of HAProxy.

use crate::decoder::Step;
use crate::rejection::Malformed;
use core::net::IpAddr;

/// Its line breaks make servers for other protocols fail at once.
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Length of the part that all headers have.
const FIXED_BYTES: usize = 16;

/// Longest header. Addresses take up to 216 bytes. The rest is for other fields, such as the certificate of
/// the client, which some load balancers pass on.
pub const PROXY_HEADER_BYTES_MAX: usize = 4096;

/// Decodes the header at the start of `input`: the address of the client, and the length of the header. There
/// is no address if the load balancer is itself the client, as in a health check, or does not know the
/// address.
///
/// # Errors
/// [`Malformed::ProxyHeader`], as soon as no continuation of `input` is valid.
pub fn proxy_header(input: &[u8]) -> Result<Step<Option<IpAddr>>, Malformed> {
    let (signature, rest) = input.split_at(input.len().min(SIGNATURE.len()));
    if !SIGNATURE.starts_with(signature) {
        return Err(Malformed::ProxyHeader);
    }
    let addresses = match rest {
        // 0x20 is a connection of the load balancer itself, where the family has no meaning.
        [] | [0x20, ..] | [0x21] => None,
        [0x21, family, ..] => Some(Addresses::of(*family).ok_or(Malformed::ProxyHeader)?),
        _ => return Err(Malformed::ProxyHeader),
    };
    let [_, _, high, low, rest @ ..] = rest else { return Ok(Step::Partial(FIXED_BYTES)) };
    let length = usize::from(u16::from_be_bytes([*high, *low]));
    let end = FIXED_BYTES + length;
    if end > PROXY_HEADER_BYTES_MAX || addresses.is_some_and(|addresses| length < addresses.bytes()) {
        return Err(Malformed::ProxyHeader);
    }
    if rest.len() < length {
        return Ok(Step::Partial(end));
    }
    Ok(Step::Frame(addresses.and_then(|addresses| addresses.source(rest)), end))
}

/// Kind of the addresses, with their ports.
#[derive(Clone, Copy, Debug)]
enum Addresses {
    Unknown,
    V4,
    V6,
    Unix,
}

impl Addresses {
    /// The upper half is the kind of address, the lower half the transport.
    const fn of(family: u8) -> Option<Self> {
        if family & 0xf > 2 {
            return None;
        }
        match family >> 4 {
            0 => Some(Self::Unknown),
            1 => Some(Self::V4),
            2 => Some(Self::V6),
            3 => Some(Self::Unix),
            _ => None,
        }
    }

    /// Length of both addresses and ports.
    const fn bytes(self) -> usize {
        match self {
            Self::Unknown => 0,
            Self::V4 => 2 * (4 + 2),
            Self::V6 => 2 * (16 + 2),
            Self::Unix => 2 * 108,
        }
    }

    fn source(self, addresses: &[u8]) -> Option<IpAddr> {
        match self {
            Self::V4 => addresses.first_chunk::<4>().map(|address| IpAddr::from(*address)),
            Self::V6 => addresses.first_chunk::<16>().map(|address| IpAddr::from(*address)),
            Self::Unknown | Self::Unix => None,
        }
    }
}
