//! Settings of a shard. All limits can be changed at run time; the simulator uses values down to 2.

use crate::class::ClassSet;
use crate::time::Time;
use multibeam_token::Policy;
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// A connection limit of this value or more cannot be reached, so connections are not counted for it.
pub const CONNECTIONS_UNCOUNTED: u32 = 1 << 24;

/// Settings of the sessions and topics of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// The topic classes that apply until [`crate::Routes`] provides those of the cluster.
    pub classes: Arc<ClassSet>,
    /// The access policy that applies until [`crate::Shard::configure`] replaces it.
    pub access: Access,
    /// Memory of this shard for stored messages and their indexes. At the limit, the oldest messages are
    /// evicted.
    pub messages_bytes_max: usize,
    /// Memory of this shard for last values and their indexes. At the limit, new ones are refused. The progress of groups may take an
    /// eighth more.
    pub values_bytes_max: usize,
    /// Each side of a connection sends at least one frame per interval.
    pub heartbeat_interval: Duration,
    /// Time for a client to send HELLO after its connection was accepted.
    pub hello_timeout: Duration,
    /// Time for a client to acknowledge a delivery after the kernel accepted it.
    pub ack_timeout: Duration,
    /// Time to complete a publish; afterwards it ends with outcome *unknown*.
    pub publish_deadline: Duration,
    /// Period over which an isolated node spreads the retry-after times of its redirected clients.
    pub goaway_spread: Duration,
    /// Credit for unanswered publishes per client, see [`multibeam_wire::flow::credit`]. At the limit the input
    /// of the client is not read.
    pub publish_window_bytes: u32,
    /// Unanswered requests per session; see
    /// [`multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX`].
    pub requests_in_flight_max: usize,
    /// Subscriptions per session. The partitions that they cover may exceed this limit by the number of
    /// all partitions, so that the widest filter always fits.
    pub subscriptions_max: usize,
    /// Maximum number of topic logs on this shard, including copies. At the limit, idle ones are evicted.
    pub topics_max: usize,
    /// Memory of this shard for the sequence numbers that deduplication needs. At the limit, the producers that have been idle
    /// longest are evicted.
    pub dedup_bytes_max: usize,
    /// Work that the input of one connection may cause per iteration of the event loop, in units of about 20 ns. The remaining
    /// input waits for the next iteration.
    pub connection_work_max: u64,
    /// Work that the input of all connections may cause per iteration.
    pub turn_work_max: u64,
    /// Number of topics that are examined in one step of a long task, such as reading a page for a filter. A page has 16 bytes of
    /// messages for each.
    pub scan_step: u32,
    /// Unanswered requests to another shard: the reply slots of the ring quota.
    pub ring_replies: usize,
    /// Number of commands for one thread that are written to its ring as a batch.
    pub command_batch: usize,
    /// New sessions per second for the whole node. Each shard admits an equal share.
    pub admissions_per_second: u32,
    /// Sessions of one address on this shard.
    pub address_connections_max: u32,
    /// Sessions of one subject on this shard.
    pub subject_connections_max: u32,
    /// Groups with members on this shard.
    pub groups_max: usize,
    /// Time after which the progress of a group without members is deleted; at most 49 days.
    pub group_expiry: Duration,
    /// Number of sends that the delivery history keeps.
    pub history_entries: usize,
    /// Filters of the topics whose joins and leaves are published.
    pub presence: Arc<[SmolStr]>,
}

impl ShardConfig {
    /// Maximum number of unanswered requests for pages. They may wait for another node, so they get only an eighth of the reply slots.
    pub(crate) fn page_requests_max(&self) -> usize {
        (self.ring_replies / 8).max(1)
    }
}

impl Default for ShardConfig {
    fn default() -> Self {
        Self {
            classes: Arc::default(),
            access: Access::default(),
            messages_bytes_max: 1 << 30,
            values_bytes_max: 256 << 20,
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
            // These are 0.3 ms and 2 ms, so a client that causes expensive work delays others only briefly.
            connection_work_max: 16 * 1024,
            turn_work_max: 96 * 1024,
            scan_step: 4096,
            ring_replies: 256,
            command_batch: 16,
            // This rate takes half a core without TLS, and three cores with it.
            admissions_per_second: 10_000,
            // Any number of clients may be behind one address.
            address_connections_max: CONNECTIONS_UNCOUNTED,
            subject_connections_max: 1024,
            groups_max: 256,
            group_expiry: Duration::from_secs(7 * 24 * 3600),
            history_entries: 64 * 1024,
            presence: Arc::default(),
        }
    }
}

/// What a shard needs to validate tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Access {
    pub policy: Arc<Policy>,
    /// The wall clock minus the monotonic clock, in milliseconds.
    pub wall_offset_ms: i64,
}

impl Access {
    /// `wall_ms` is the Unix time in milliseconds at `now`.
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
