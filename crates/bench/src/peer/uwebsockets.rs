//! The clients' side of the broker in `crates/bench/peer`, which speaks WebSocket.
//!
//! The path of the request is the topic to subscribe to. A publish is a binary message of the topic's length,
//! the topic and the body. The subscribers of nchan use this dialect too.

use multibeam::load::{Dialect, Message};
use std::io::Write;
use std::ops::Range;

/// A final frame of a binary message.
const BINARY: u8 = 0x82;
const MASKED: u8 = 0x80;

/// In place of a length: two more bytes have it.
const LONG: u8 = 126;

pub(super) const DIALECT: Dialect = Dialect { encode, request, answer, body };

fn request(topic: &str, out: &mut Vec<u8>) {
    let _ = write!(
        out,
        "GET /{topic} HTTP/1.1\r\nHost: peer\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    );
}

fn answer(bytes: &[u8]) -> Option<usize> {
    super::after(bytes, b"\r\n\r\n").filter(|_| bytes.starts_with(b"HTTP/1.1 101"))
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
