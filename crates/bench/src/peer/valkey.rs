//! The clients' side of the protocol of Valkey and Redis, RESP2. Publishers turn the replies off.

use super::{after, last_number};
use multibeam::load::{Dialect, Message};
use std::io::Write;
use std::ops::Range;

pub(super) const DIALECT: Dialect = Dialect { encode, request, answer, body };

fn request(topic: &str, out: &mut Vec<u8>) {
    let _ = match topic {
        "" => write!(out, "PING\r\nCLIENT REPLY OFF\r\n"),
        _ => write!(out, "SUBSCRIBE {topic}\r\n"),
    };
}

fn answer(bytes: &[u8]) -> Option<usize> {
    after(bytes, b"+PONG\r\n").or_else(|| after(bytes, b":1\r\n"))
}

fn encode(message: &Message<'_>, topic: &str, out: &mut Vec<u8>) {
    let _ = write!(out, "*3\r\n$7\r\nPUBLISH\r\n${}\r\n{topic}\r\n${}\r\n", topic.len(), message.body.len());
    out.extend_from_slice(message.body);
    out.extend_from_slice(b"\r\n");
}

/// A message is an array of the word `message`, the topic and the body, each after a line with its length.
fn body(bytes: &[u8]) -> Option<Range<usize>> {
    let line_end = |from: usize| Some(from + after(&bytes[from..], b"\r\n")?);
    let head = line_end(line_end(after(bytes, b"message\r\n")?)?)?;
    let start = line_end(head)?;
    let end = start + last_number(&bytes[head..start])?;
    (end <= bytes.len()).then_some(start..end)
}
