//! Header with which the HTTP API begins its connections to the client port of its own node.
//!
//! ```text
//!  │ signature, 8 bytes │ secret of this process, 16 │ address of the HTTP client, 16 │ plain frames …
//! ```
//!
//! Such a connection never leaves the machine, so it needs no TLS, and it counts as one of the HTTP client. Its rights
//! are those of its token, as for any other.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// The first byte differs from that of every transport and of the PROXY header.
const SIGNATURE: &[u8] = b"\0MB-HTTP";

pub(crate) const HEADER_BYTES: usize = SIGNATURE.len() + 16 + 16;

/// The secret that distinguishes connections of the HTTP API from others.
#[derive(Clone, Copy)]
pub struct GatewaySecret(pub(crate) u128);

/// What a connection begins with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    Other,
    Incomplete,
    Gateway(IpAddr),
}

impl GatewaySecret {
    pub(crate) fn header(self, client: IpAddr) -> Vec<u8> {
        let client = match client {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        [SIGNATURE, &self.0.to_le_bytes(), &client.octets()].concat()
    }

    pub(crate) fn check(self, input: &[u8]) -> Start {
        let (signature, rest) = input.split_at(input.len().min(SIGNATURE.len()));
        if !SIGNATURE.starts_with(signature) {
            return Start::Other;
        }
        match rest.as_chunks::<16>().0 {
            // The secret is compared as one number, so that the time of the comparison reveals nothing about its parts.
            [secret, client, ..] if u128::from_le_bytes(*secret) == self.0 => {
                Start::Gateway(Ipv6Addr::from(*client).to_canonical())
            }
            [_, _, ..] => Start::Other,
            [] | [_] => Start::Incomplete,
        }
    }
}

impl fmt::Debug for GatewaySecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GatewaySecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_needs_the_whole_secret() {
        let (secret, client) = (GatewaySecret(7), IpAddr::from([10, 0, 0, 1]));
        let header = secret.header(client);
        assert_eq!((header.len(), secret.check(&header)), (HEADER_BYTES, Start::Gateway(client)));
        assert_eq!(GatewaySecret(8).check(&header), Start::Other);
        // A partly wrong secret is not rejected earlier than a correct one is accepted.
        assert!((0..HEADER_BYTES).all(|end| GatewaySecret(8).check(&header[..end]) == Start::Incomplete));
        assert_eq!((secret.check(b"MB"), secret.check(b"\0\0")), (Start::Other, Start::Other));
    }
}
