//! Data plane of a node: sessions, topic logs and partitions.

mod client;
mod columns;
mod command;
mod config;
mod dedup;
mod entry_pool;
mod footprint;
mod lagging;
pub mod latency;
mod partition;
mod partitions;
mod peer_message;
mod prefetch;
mod record;
pub mod replication;
mod ring_quota;
mod routes;
mod session;
mod shard;
mod slot_index;
pub mod stations;
mod stats;
mod topic_log;
mod topics;
mod turn_queue;
mod upstream;
pub mod why;
mod work;

pub use client::{ClientAddress, ClientId, ClientInfo, ClientName};
pub use columns::{Column, Table};
pub use command::{
    CACHE_LINE_BYTES, Command, Message, PEER_MESSAGE_BYTES_MAX, PEER_PREFIX_BYTES, PeerMessages,
    PublishRefusal, PublishRequest, Redirect, Stored, TopicLogName, TopicLogState,
};
pub use config::{Access, ShardConfig};
pub use footprint::{Footprint, footprint};
pub use record::RECORD_ENTRY_BYTES;
pub use routes::Routes;
pub use session::{FrameRange, Output, Staged, Stall};
pub use shard::{
    CONNECTIONS_UNCOUNTED, CONSOLE_PREFIX, ConnectionFilter, ConnectionList, ConnectionRow, Denial, Finding,
    LISTED_MAX, Needs, PROBE_MAX, Probed, Question, Received, Room, Shard, ShardSetup, SocketId, Subscriber,
};
pub use stats::{Stat, StatKind, Stats};
pub use turn_queue::TurnQueue;
