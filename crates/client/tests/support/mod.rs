//! Test support: a scripted node, a rig that connects it to a session without I/O, and streams that connect
//! it to a client.

#![allow(
    dead_code,
    unreachable_pub,
    unused_imports,
    clippy::wildcard_enum_match_arm,
    reason = "no test file uses everything"
)]

mod node;
mod rig;
mod server_end;

pub use node::{ClientFrame, Node, TOPIC_PARTITION, channel, filter_channel};
pub use rig::Rig;
pub use server_end::{ServerEnd, accept, client, hello};

use multibeam_client::{Config, Cursor, Event, PartitionId, PublishError, Published};
use multibeam_wire::Position;
use std::time::Duration;

/// Topic of most tests.
pub const TOPIC: &str = "a.b";

/// Result of a publish stored by a node that sends no receipts.
pub fn stored() -> Result<Published, PublishError> {
    Ok(Published::default())
}

pub fn config() -> Config {
    Config {
        publish_deadline: Some(Duration::from_secs(5)),
        simulation_seed: Some(1),
        ..Config::new("node:1")
    }
}

/// Cursor of a topic.
pub fn after(offset: u64) -> Cursor {
    Cursor::of_topic(at(offset))
}

/// Cursor of a filter, from partitions and offsets.
pub fn after_each(parts: &[(u32, u64)]) -> Cursor {
    Cursor::of_filter(parts.iter().map(|&(partition, offset)| (PartitionId(partition), at(offset)))).unwrap()
}

/// First event of a subscription to one topic.
pub fn subscribed_event(from: u64, head: u64) -> Event {
    let partition = PartitionId(TOPIC_PARTITION);
    let part = multibeam_client::Part {
        lane: 0,
        partition,
        from: at(from),
        head: at(head),
        replay_count: head - from,
        gap: false,
    };
    Event::Subscribed { parts: vec![part] }
}

pub fn at(offset: u64) -> Position {
    Position::new(1, offset)
}
