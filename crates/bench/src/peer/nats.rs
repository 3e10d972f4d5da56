//! The clients' side of the NATS protocol.
//!
//! Clients do not answer PING. A server allows that for four minutes, and it is started anew for each pair.

use super::{after, last_number};
use multibeam::load::{Dialect, Message};
use std::io::Write;
use std::ops::Range;

pub(super) const DIALECT: Dialect = Dialect { encode, request, answer, body };

fn request(topic: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b"CONNECT {\"verbose\":false}\r\n");
    if !topic.is_empty() {
        let _ = write!(out, "SUB {topic} 1\r\n");
    }
    out.extend_from_slice(b"PING\r\n");
}

fn answer(bytes: &[u8]) -> Option<usize> {
    after(bytes, b"PONG\r\n")
}

fn encode(message: &Message<'_>, topic: &str, out: &mut Vec<u8>) {
    let _ = write!(out, "PUB {topic} {}\r\n", message.body.len());
    out.extend_from_slice(message.body);
    out.extend_from_slice(b"\r\n");
}

/// Skips the line end after the previous body, and any PING.
fn body(bytes: &[u8]) -> Option<Range<usize>> {
    let head = after(bytes, b"MSG ")?;
    let start = head + after(&bytes[head..], b"\r\n")?;
    let end = start + last_number(&bytes[head..start])?;
    (end <= bytes.len()).then_some(start..end)
}
