//! Transports of the client port: TLS and WebSocket around the bytes of a protocol, without I/O.
//!
//! ```text
//!  socket ─► sniff ─┬─────────────────────────────────► frames
//!                   ├───────────────────► WebSocket ──► frames
//!                   └─► TLS ─► sniff ─┬───────────────► frames
//!                                     └─► WebSocket ──► frames
//! ```
//!
//! After a request for server-sent events, the plain text passes unchanged in both directions, beginning with
//! that request.
//!
//! The event loop calls [`sniff`] with the first bytes of a connection, and keeps a [`Transport`] unless they
//! are plain native frames. A transport owns no buffer: it decodes in place, and the loop keeps input that is
//! incomplete.
//!
//! Transports are not behind the kernel interface, so that the simulator runs the same TLS code, and their
//! buffers count towards the budgets. With a transport, a frame counts as sent once it is encoded, because a
//! TLS record cannot be taken back. A message that expires in the encoded output of a slow reader is
//! therefore still delivered.

#![forbid(unsafe_code)]

#[cfg(feature = "client")]
pub mod client;
mod events;
mod forwarded;
mod listeners;
mod network;
pub mod tls;
mod transport;
pub mod websocket;

pub use events::EventRequest;
pub use forwarded::forwarded_for;
pub use listeners::ByListener;
pub use network::{Network, NetworkError};
pub use transport::{Decoded, End, HELD_BYTES_MAX, Output, Transport};

use std::sync::Arc;

/// What the client port accepts.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// See [`tls::server_config`]; `None` if the node has no certificate.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The authorities whose client certificates `tls` accepts.
    pub client_authorities: Option<Arc<tls::ClientAuthorities>>,
    /// Whether connections without TLS are refused.
    pub requires_tls: ByListener<bool>,
    /// Web pages that may connect.
    pub origins: websocket::Origins,
    /// The proxies that are skipped in the search for the address of a client, see [`forwarded_for`].
    pub trusted_proxies: Vec<Network>,
    /// The port has a loopback address, so clients may have rights without a token.
    pub is_local: bool,
    /// Clients may read all topics without a token. Such a port is often published only on a loopback
    /// address, as that of a container.
    pub is_open: bool,
}

/// What a stream begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Frames of a protocol such as the native one or MQTT, or bytes that its decoder will reject.
    Frames,
    Http,
    Tls,
}

/// Detects the kind of a stream from its first bytes; `None` if more bytes are needed.
#[must_use]
pub fn sniff(first: &[u8]) -> Option<Kind> {
    let methods = [&b"GET "[..], b"OPTIONS ", b"POST ", b"HEAD "].map(|start| (start, Kind::Http));
    // A handshake record, and the major version of all of TLS.
    for (start, kind) in methods.into_iter().chain([(&[0x16, 0x03][..], Kind::Tls)]) {
        if first.starts_with(start) {
            return Some(kind);
        }
        if start.starts_with(first) {
            return None;
        }
    }
    Some(Kind::Frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_known_as_soon_as_the_bytes_allow() {
        for partial in [&b""[..], b"G", b"GET", b"\x16"] {
            assert_eq!(sniff(partial), None, "{partial:?}");
        }
        for frames in [&b"M"[..], b"MB\x01", b"GEX", b"PUT /"] {
            assert_eq!(sniff(frames), Some(Kind::Frames), "{frames:?}");
        }
        for mqtt in [&b"\x10"[..], b"\xc0\0", b"\x16\x04"] {
            assert_eq!(sniff(mqtt), Some(Kind::Frames), "{mqtt:?}");
        }
        assert_eq!((sniff(b"GET "), sniff(b"\x16\x03\x01")), (Some(Kind::Http), Some(Kind::Tls)));
    }
}
