//! Settings of a shard. All limits can be changed at run time; the simulator uses values down to 2.

use crate::class::ClassSet;
use crate::time::Time;
use multibeam_token::Policy;
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// From this value on, a limit of connections can't be reached, and they are not counted.
pub const CONNECTIONS_UNCOUNTED: u32 = 1 << 24;

/// Settings of the sessions and topics of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// Topic classes, until [`crate::Routes`] has those of the cluster.
    pub classes: Arc<ClassSet>,
    /// Until [`crate::Shard::configure`] replaces it.
    pub access: Access,
    /// Memory of this shard for stored messages and their indexes. At the limit, the oldest messages are
    /// evicted.
    pub messages_bytes_max: usize,
    /// Each side of a connection sends at least one frame per interval.
    pub heartbeat_interval: Duration,
    /// Time for a client to send HELLO after its connection was accepted.
    pub hello_timeout: Duration,
    /// Time for a client to acknowledge a delivery after the kernel accepted it.
    pub ack_timeout: Duration,
    /// Time to complete a publish; afterwards it ends with outcome *unknown*.
    pub publish_deadline: Duration,
    /// Period over which an isolated node spreads the slots of its redirected clients.
    pub goaway_spread: Duration,
    /// Credit for unanswered publishes per client, see [`multibeam_wire::flow::credit`]. At the limit the input
    /// of the client is not read.
    pub publish_window_bytes: u32,
    /// Unanswered requests per session; see
    /// [`multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX`].
    pub requests_in_flight_max: usize,
    /// Subscriptions per session.
    pub subscriptions_max: usize,
    /// Topic logs of this shard, as home shard or follower. At the limit, idle ones are removed.
    pub topics_max: usize,
    /// Memory of this shard for the numbers of producers, which it remembers for deduplication. At the limit,
    /// producers that have not published for longest are forgotten.
    pub dedup_bytes_max: usize,
    /// Work that the input of one connection may cause in a turn of the event loop, in units of about 20 ns. What
    /// exceeds it waits for the next turn.
    pub connection_work_max: u64,
    /// Work that all input may cause in a turn.
    pub turn_work_max: u64,
    /// Logs and messages that one step of the search for the history of new filters looks at.
    pub search_step: u32,
    /// Unanswered requests to another shard: the reply slots of the ring quota.
    pub ring_replies: usize,
    /// Commands for one thread that are published as a batch.
    pub command_batch: usize,
    /// New sessions of the node in a second; each shard admits an equal share.
    pub admissions_per_second: u32,
    /// Sessions of one address on this shard.
    pub address_connections_max: u32,
    /// Sessions of one subject on this shard.
    pub subject_connections_max: u32,
    /// Groups with members on this shard.
    pub groups_max: usize,
    /// Sends in the record of deliveries.
    pub history_entries: usize,
    /// Filters of the topics whose joins and leaves are published.
    pub presence: Arc<[SmolStr]>,
}

impl ShardConfig {
    /// Unanswered requests to follow filters that a shard may have at another one. Their replies wait for a search, so they only
    /// get an eighth of the reply slots.
    pub(crate) fn searches_max(&self) -> usize {
        (self.ring_replies / 8).max(1)
    }
}

impl Default for ShardConfig {
    fn default() -> Self {
        Self {
            classes: Arc::default(),
            access: Access::default(),
            messages_bytes_max: 1 << 30,
            heartbeat_interval: Duration::from_secs(20),
            hello_timeout: Duration::from_secs(4),
            ack_timeout: Duration::from_secs(30),
            publish_deadline: Duration::from_secs(5),
            goaway_spread: Duration::from_secs(10),
            publish_window_bytes: 64 * 1024,
            requests_in_flight_max: multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX,
            subscriptions_max: 1024,
            topics_max: 1 << 20,
            dedup_bytes_max: 64 << 20,
            // 0.3 ms and 2 ms: so a client that causes expensive work delays others by little.
            connection_work_max: 16 * 1024,
            turn_work_max: 96 * 1024,
            search_step: 4096,
            ring_replies: 256,
            command_batch: 16,
            // Half a core without TLS, and three cores with it.
            admissions_per_second: 10_000,
            // Any number of clients may be behind one address.
            address_connections_max: CONNECTIONS_UNCOUNTED,
            subject_connections_max: 1024,
            groups_max: 256,
            history_entries: 64 * 1024,
            presence: Arc::default(),
        }
    }
}

/// What a shard needs to judge tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Access {
    pub policy: Arc<Policy>,
    /// The wall clock minus the monotonic clock, in milliseconds.
    pub wall_offset_ms: i64,
}

impl Access {
    /// `wall_ms`: milliseconds since 1970 at `now`.
    #[must_use]
    pub const fn new(policy: Arc<Policy>, wall_ms: u64, now: Time) -> Self {
        Self { policy, wall_offset_ms: wall_ms.cast_signed() - (now.0 / 1000).cast_signed() }
    }

    pub(crate) const fn wall_ms(&self, now: Time) -> u64 {
        (now.0 / 1000).saturating_add_signed(self.wall_offset_ms)
    }

    /// When the wall clock will show `wall_ms`.
    pub(crate) const fn time_of(&self, wall_ms: u64) -> Time {
        Time(wall_ms.saturating_add_signed(-self.wall_offset_ms).saturating_mul(1000))
    }
}
