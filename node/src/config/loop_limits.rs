//! Budgets and limits of an event loop.

use super::Network;
use multibeam_token::AuthMethods;
use multibeam_transport::ByListener;
use std::time::Duration;

/// Budgets and limits of one event loop. The simulator also runs with values down to 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopLimits {
    /// Bytes read from one connection in a turn.
    pub read_budget: usize,
    /// Size of one read; also the bytes beyond a frame that a stalled connection may hold.
    pub read_chunk: usize,
    /// Connections accepted in a turn.
    pub accept_budget: usize,
    /// Connections sent to in a turn.
    pub send_budget: usize,
    /// Bytes staged for one connection in a turn. The last frame may exceed it.
    pub send_bytes: usize,
    /// Bytes staged for all connections in a turn.
    pub stage_bytes: usize,
    /// Commands taken from other threads in a turn.
    pub command_budget: usize,
    /// Connections of this shard.
    pub connections_max: usize,
    /// Connections beyond `connections_max` that are open only to receive BYE.
    pub refusals_max: usize,
    /// New connections that wait for a TLS handshake or the check of a token.
    pub handshakes_max: usize,
    /// Load balancers. Their connections begin with a PROXY header.
    pub trusted_proxies: Vec<Network>,
    /// The credentials without which a client is refused.
    pub required_auth_methods: ByListener<AuthMethods>,
    /// Bytes read and discarded after BYE.
    pub linger_bytes_max: usize,
    /// A shard without sockets frees memory once this many of its connections or topics are gone, or all of
    /// them.
    pub peak_items_min: usize,
    /// Time for a peer to receive BYE before its connection is closed.
    pub linger: Duration,
    /// Pause after an accept that failed for lack of descriptors or memory.
    pub accept_retry: Duration,
    /// Pause after a send that failed for lack of memory.
    pub send_retry: Duration,
    /// Time for all connections to end when the node stops.
    pub stop_deadline: Duration,
    /// Interval at which a sleeping shard checks for a new lease while publishes wait for it; a new lease
    /// does not wake shards.
    pub lease_retry: Duration,
}

impl Default for LoopLimits {
    fn default() -> Self {
        Self {
            read_budget: 64 * 1024,
            read_chunk: 64 * 1024,
            accept_budget: 64,
            send_budget: 256,
            send_bytes: 64 * 1024,
            stage_bytes: 4 * 1024 * 1024,
            command_budget: 1024,
            connections_max: 1_000_000,
            refusals_max: 256,
            // Handling this many takes about a second, which is well within the time for a HELLO.
            handshakes_max: 4096,
            trusted_proxies: Vec::new(),
            required_auth_methods: ByListener::default(),
            linger_bytes_max: 64 * 1024,
            peak_items_min: 1024,
            linger: Duration::from_secs(1),
            accept_retry: Duration::from_millis(100),
            send_retry: Duration::from_millis(20),
            stop_deadline: Duration::from_secs(3),
            lease_retry: Duration::from_millis(20),
        }
    }
}

/// Rejected connections may use an eighth of a shard's sockets. That is enough to reject many per second,
/// because a socket is free again as soon as its client has received BYE.
const REFUSALS_PART: usize = 8;

impl LoopLimits {
    /// Reduces the limits of connections to what fits `sockets_max`, at least 2.
    #[must_use]
    pub fn within(mut self, sockets_max: usize) -> Self {
        assert!(sockets_max >= 2, "no socket for a client besides one for rejections");
        self.refusals_max = self.refusals_max.min((sockets_max / REFUSALS_PART).max(1));
        self.connections_max = self.connections_max.min(sockets_max - self.refusals_max);
        self
    }
}
