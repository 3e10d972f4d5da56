//! Settings of a client. All have defaults except the server.

use crate::token::TokenSource;
use multibeam_wire::limits::{AGENT_BYTES_MAX, DEDUP_WINDOW, PAYLOAD_BYTES_MAX};
use multibeam_wire::{Features, WindowUnit};
use std::time::Duration;

/// Settings of a [`crate::Client`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses to try in turn, as `host:port`. The client learns those of other nodes when it connects, and
    /// tries them after these.
    pub servers: Vec<String>,
    /// The token, for a cluster that asks for one. A node without keys ignores it.
    pub token: Option<TokenSource>,
    /// Time limit for one call of the function of [`TokenSource::from_fn`]. Default 10 s.
    pub token_timeout: Duration,
    /// Name and version of the client for the log of the node; truncated to 64 bytes.
    pub agent: String,
    /// Receive window: payload bytes that the node may send before the application has acknowledged them. It
    /// limits the memory for received messages of all subscriptions together.
    pub window_bytes: u32,
    /// Unit of the window sizes in frame headers, in both directions.
    pub window_unit: WindowUnit,
    /// Whether to use compact frame headers if the node supports them.
    pub compact: bool,
    /// For simulations and tests only: derives the producer id and all jitter from this number, so that a run
    /// can be repeated. Two clients with the same seed lose each other's messages as duplicates. By default
    /// each client gets random numbers from the operating system.
    pub simulation_seed: Option<u64>,
    /// Shortest pause before another attempt to connect.
    pub backoff_min: Duration,
    /// Longest pause before another attempt to connect.
    pub backoff_max: Duration,
    /// Time limit for opening a connection.
    pub connect_timeout: Duration,
    /// Time limit for the node's answer to HELLO.
    pub handshake_timeout: Duration,
    /// If a node answers no request for this time while some are open, the client looks for another node,
    /// with a random delay of up to a third of it. A healthy node usually takes up to 2 s while a partition
    /// gets another leader. It is also the time limit for the answer to a PING, unless the heartbeat interval
    /// is shorter. Default 3 s.
    pub answer_timeout: Duration,
    /// Whether to ask for the position of each stored message; see [`Published`](crate::Published).
    pub receipts: bool,
    /// Whether to ask for system messages, which
    /// [`Client::subscribe_system`](crate::Client::subscribe_system) needs.
    pub system_messages: bool,
    /// Time limit for a publish, counted from the call and over reconnects; `None` for no limit. Default 30
    /// s, which is longer than a node takes to restart and accept its clients again.
    pub publish_deadline: Option<Duration>,
    /// Maximum number of publishes that are sent and not yet answered. For a publish to many topics each key
    /// counts. At most 256, the size of the deduplication window. A single publish with more keys than this
    /// limit is sent alone.
    pub publish_in_flight_max: usize,
    /// Maximum number of messages in the publish queue, sent or not. Further publishes wait until there is
    /// capacity. Default 4,096, which is 16 times the deduplication window: enough for a reconnect of one or
    /// two seconds at usual rates.
    pub publish_queue_messages_max: usize,
    /// Maximum size of the publish queue: bodies, topics and keys. Default 4 MiB; at least 64 KiB, the size
    /// of the longest message.
    pub publish_queue_bytes_max: usize,
    /// Shortest time between two saves of a stored cursor. Default 200 ms. After a crash, messages processed
    /// since the last save are delivered again.
    pub cursor_save_interval: Duration,
}

impl Config {
    /// Creates the default settings for one server.
    #[must_use]
    pub fn new(server: impl Into<String>) -> Self {
        Self {
            servers: vec![server.into()],
            token: None,
            token_timeout: Duration::from_secs(10),
            agent: concat!("multibeam-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            window_bytes: 256 * 1024,
            window_unit: WindowUnit::DEFAULT,
            compact: true,
            simulation_seed: None,
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(15),
            connect_timeout: Duration::from_secs(5),
            handshake_timeout: Duration::from_secs(5),
            answer_timeout: Duration::from_secs(3),
            receipts: true,
            system_messages: true,
            publish_deadline: Some(Duration::from_secs(30)),
            publish_in_flight_max: DEDUP_WINDOW,
            publish_queue_messages_max: 16 * DEDUP_WINDOW,
            publish_queue_bytes_max: 4 << 20,
            cursor_save_interval: Duration::from_millis(200),
        }
    }

    /// Features to offer in HELLO.
    pub(crate) const fn features(&self) -> Features {
        let compact = if self.compact { Features::COMPACT } else { Features::NONE };
        let receipts = if self.receipts { Features::RECEIPTS } else { Features::NONE };
        let token = if self.token.is_some() { Features::TOKEN } else { Features::NONE };
        compact.with(receipts).with(Features::NODES).with(Features::RANGES).with(token)
    }

    /// Moves every value outside its range to the nearest limit.
    pub(crate) fn in_range(mut self) -> Self {
        let mut end = self.agent.len().min(AGENT_BYTES_MAX);
        while !self.agent.is_char_boundary(end) {
            end -= 1;
        }
        self.agent.truncate(end);
        let unit_bytes = self.window_unit.bytes(1);
        self.window_bytes = self.window_bytes.clamp(unit_bytes, self.window_unit.bytes(u16::MAX));
        self.backoff_min = self.backoff_min.max(Duration::from_millis(1));
        self.backoff_max = self.backoff_max.max(self.backoff_min);
        self.publish_in_flight_max = self.publish_in_flight_max.clamp(1, DEDUP_WINDOW);
        self.publish_queue_messages_max = self.publish_queue_messages_max.max(1);
        self.publish_queue_bytes_max = self.publish_queue_bytes_max.max(PAYLOAD_BYTES_MAX);
        self
    }
}

/// Converts to whole milliseconds, the time unit of the session.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 4).min(u64::MAX / 4)
}
