//! Peer: the clients' side of the broker in `crates/bench/peer`, which speaks WebSocket.
//!
//! The path of the request is the topic to subscribe to. A publish is a binary message of the topic's length, the topic and
//! the body. Clients send neither acknowledgements nor heartbeats.

use multibeam::load::{Dialect, Forwarder, Message};
use std::io::Write;
use std::ops::Range;

/// A final frame of a binary message.
const BINARY: u8 = 0x82;
const MASKED: u8 = 0x80;

/// In place of a length: two more bytes have it.
const LONG: u8 = 126;

pub(crate) const FORWARDER: Forwarder =
    Forwarder { encode, takes_acks: false, dialect: Some(Dialect { request, answer, body }) };

fn request(topic: &str, out: &mut Vec<u8>) {
    let _ = write!(
        out,
        "GET /{topic} HTTP/1.1\r\nHost: peer\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    );
}

fn answer(bytes: &[u8]) -> Option<usize> {
    let end = bytes.windows(4).position(|end| end == b"\r\n\r\n")?;
    bytes.starts_with(b"HTTP/1.1 101").then_some(end + 4)
}

fn encode(message: &Message<'_>, topic: &str, out: &mut Vec<u8>) {
    let [high, low] = ((1 + topic.len() + message.body.len()) as u16).to_be_bytes();
    // The mask is zero, so the payload stays as it is.
    out.extend_from_slice(&[BINARY, MASKED | LONG, high, low, 0, 0, 0, 0, topic.len() as u8]);
    out.extend_from_slice(topic.as_bytes());
    out.extend_from_slice(message.body);
}

fn body(bytes: &[u8]) -> Option<Range<usize>> {
    let body = match *bytes {
        [BINARY, LONG, high, low, ..] => 4..4 + usize::from(u16::from_be_bytes([high, low])),
        [BINARY, length @ ..LONG, ..] => 2..2 + usize::from(length),
        _ => return None,
    };
    (body.end <= bytes.len()).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_found_only_in_a_complete_frame() {
        for (head, length) in [(&[BINARY, 125][..], 125), (&[BINARY, LONG, 1, 2], 258)] {
            let frame = [head, &vec![0; length]].concat();
            assert_eq!(body(&frame), Some(head.len()..frame.len()));
            assert!((0..frame.len()).all(|cut| body(&frame[..cut]).is_none()));
        }
    }
}
