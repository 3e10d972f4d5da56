//! Units of work: an estimate of the processor time that clients cause, since this crate cannot read a clock.
//!
//! One unit is about 20 ns on current machines. An iteration of the event loop handles input up to a limit,
//! and the rest waits for the next iteration; see [`crate::config::ShardConfig::turn_work_max`]. So a client
//! that causes expensive work delays others by a few iterations at most, and mainly delays its own input.

use std::time::Duration;

/// Time that a unit takes, roughly.
pub(crate) const UNIT: Duration = Duration::from_nanos(20);

/// Decoding, checking and answering a frame or command.
pub const FRAME: u64 = 16;

/// Storing one of the messages of a publish with keys.
pub const MESSAGE: u64 = 32;

/// Adding a subscription to one topic log, or removing it.
pub const SUBSCRIPTION: u64 = 8;

/// Opening a topic log for its first subscriber or reader, or releasing it after the last one.
pub const LOG: u64 = 32;

/// A message added to the log of a filter, or a topic compared with a filter.
pub const MATCH: u64 = 4;

/// A message sent to a reader on another shard or node.
pub(crate) const READER: u64 = 8;

/// A TLS record or a WebSocket frame.
pub const PIECE: u64 = 16;

/// Key exchange and signature of a TLS handshake.
pub const HANDSHAKE: u64 = 7_500;

/// Verifying the signature of a token.
pub(crate) const SIGNATURE: u64 = 4_000;

/// Parsing a token, or comparing a topic with the filters of one.
pub const fn of_parsed(bytes: usize) -> u64 {
    bytes as u64 / 8
}

/// Notifying the subscribers of a topic log, or a step of similar cost for `count` items.
pub const fn of_subscribers(count: usize) -> u64 {
    count as u64 / 4
}

/// Returning memory to the system.
pub const fn of_freed(bytes: usize) -> u64 {
    bytes as u64 / 512
}

/// Staging output.
pub const fn of_output(parts: usize, bytes: usize) -> u64 {
    parts as u64 + of_bytes(bytes)
}

/// Copying a body.
pub const fn of_bytes(bytes: usize) -> u64 {
    bytes as u64 / 256
}

/// How many recent messages in the rings are searched for an existing copy of a body. Beyond that, copying it
/// again is cheaper.
pub(crate) const fn look_back(bytes: usize) -> usize {
    1 + bytes / 1024
}
