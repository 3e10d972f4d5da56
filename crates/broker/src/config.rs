//! Settings of a shard. All limits can be changed at run time; the simulator uses values down to 2.

use multibeam_model::Time;
use multibeam_model::budget::Budget;
use multibeam_model::class::ClassSet;
use multibeam_model::limits::{SPLIT_ALLOWANCE, SUBSCRIPTIONS_MAX};
use multibeam_token::Policy;
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// A publish rate of this value or more cannot be reached, so publishes are not counted for it.
pub(crate) const RATE_UNLIMITED: u32 = 1_000_000_000;

/// Settings of the sessions and topics of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// The topic classes that apply until [`multibeam_model::routes::Routes`] provides those of the cluster.
    pub classes: Arc<ClassSet>,
    /// The access policy that applies until `Shard::configure` replaces it.
    pub access: Access,
    /// Memory of this shard for stored messages and their indexes. At the limit, the oldest messages are
    /// evicted.
    pub messages_bytes_max: usize,
    /// Memory of this shard for last values and their indexes. At the limit, new ones are refused. The
    /// progress of groups may take an eighth more.
    pub values_bytes_max: usize,
    /// Memory for the last values, stored sessions and groups of one user together.
    pub values_bytes_per_user_max: usize,
    /// The longest body that a client may publish. Nothing else depends on it, so the nodes of a cluster may
    /// differ.
    pub message_bytes_max: usize,
    /// Each side of a connection sends at least one frame per interval.
    pub heartbeat_interval: Duration,
    /// Time for a client to send HELLO after its connection was accepted.
    pub hello_timeout: Duration,
    /// Time for a client to acknowledge a delivery after the kernel accepted it.
    pub ack_timeout: Duration,
    /// Time to complete a publish; afterwards it ends with outcome "unknown".
    pub publish_deadline: Duration,
    /// Longest period over which an isolated node spreads the retry-after times of its redirected clients.
    pub goaway_spread: Duration,
    /// Credit for unanswered publishes per client, see [`multibeam_wire::flow::credit`]. At the limit the
    /// input of the client is not read.
    pub publish_window_bytes: u32,
    /// Unanswered requests per session; see
    /// [`multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX`].
    pub requests_in_flight_max: usize,
    /// Subscriptions per session, which bounds the work of one request and of a close. The partitions that
    /// they cover may exceed this limit by the number of all partitions, so that the widest filter always
    /// fits.
    pub subscriptions_max: usize,
    /// Memory of this shard for topics without subscribers, apart from their messages. At the limit, some are
    /// evicted. The topics and filters that other nodes follow may take as much again.
    pub topics_bytes_max: usize,
    /// Memory of this shard for the sequence numbers that deduplication needs. At the limit, producers are
    /// evicted. Idempotency keys have as much again.
    pub dedup_bytes_max: usize,
    /// An idempotency key is remembered for at least this long.
    pub idempotency_window: Duration,
    /// Work that the input of one user may cause per iteration of the event loop, in units of about 20 ns.
    /// The remaining input waits for the next iteration.
    pub connection_work_max: u64,
    /// Work that the input of all connections may cause per iteration.
    pub turn_work_max: u64,
    /// Number of topics that are examined in one step of a long task, such as reading a page for a filter. A
    /// page has 16 bytes of messages for each.
    pub scan_step: u32,
    /// The most messages in a topic log that only caches the latest ones. A subscriber that lags by more
    /// reads pages.
    pub cache_messages_max: usize,
    /// A message for more subscribers of this shard counts as a broadcast: they are woken over several turns,
    /// and other output goes first.
    pub small_fan_out_max: usize,
    /// A shard whose broadcasts need a delivery more often than this is busy, and lets them wait a little for
    /// further messages.
    pub quiet_delivery_interval: Duration,
    /// Unanswered requests to another shard: the reply slots of the ring quota.
    pub ring_replies: usize,
    /// Number of commands for one thread that are written to its ring as a batch.
    pub command_batch: usize,
    /// New sessions per second for the whole node. Each shard admits an equal share.
    pub admissions_per_second: u32,
    /// Messages per second that a user may publish through this shard, unless its token has another limit.
    pub publishes_per_second: u32,
    /// Memory of this shard for all that is charged to users: connections, subscriptions, groups and buffers.
    pub users_bytes_max: usize,
    /// The part of that memory that groups may take. It also bounds the subscriptions of the internal client.
    pub groups_bytes_max: usize,
    /// Memory of node and kernel for an idle connection without a token.
    pub connection_bytes: usize,
    /// Time after which the progress of a group without members is deleted; at most 49 days.
    pub group_expiry: Duration,
    /// Longest time for which an MQTT session without a connection is kept; at most 49 days.
    pub session_expiry_max: Duration,
    /// Unacknowledged packets to a client of MQTT 3, which can't state its own limit.
    pub mqtt3_in_flight_max: u32,
    /// Number of sends that the delivery history keeps.
    pub history_entries: usize,
    /// Filters of the topics whose users are published.
    pub presence: Arc<[SmolStr]>,
    /// Whether each connect and disconnect of a client is published.
    pub connection_events: bool,
}

impl ShardConfig {
    /// The time that is added to the limits of a publish which comes now.
    #[inline]
    pub(crate) fn publish_allowance(&self) -> Duration {
        if self.classes.plan().is_some() { SPLIT_ALLOWANCE } else { Duration::ZERO }
    }

    /// When a publish that comes now ends with the outcome "unknown".
    #[inline]
    pub(crate) fn deadline_of_publish(&self, now: Time) -> Time {
        now + self.publish_deadline + self.publish_allowance()
    }

    /// Whether users have a publish rate even if their tokens set none.
    #[must_use]
    pub const fn has_publish_rate(&self) -> bool {
        self.publishes_per_second < RATE_UNLIMITED
    }

    /// Maximum number of unanswered requests for pages. They may wait for another node, so they get only an
    /// eighth of the reply slots.
    pub(crate) fn page_requests_max(&self) -> usize {
        (self.ring_replies / 8).max(1)
    }

    /// Memory for pages that are not sent yet, on a shard with this much memory for messages. Beyond it the
    /// oldest pages are dropped, so that clients that do not read can't keep others from catching up. A
    /// dropped page is read again when its client can take it.
    #[must_use]
    pub fn pages_bytes_max(messages_bytes_max: usize) -> usize {
        (messages_bytes_max / 16).clamp(512 << 10, 32 << 20)
    }

    /// Memory for publishes without a result, on a shard with this much memory for messages. Beyond it none
    /// may wait for a leader.
    #[must_use]
    pub fn waiting_bytes_max(messages_bytes_max: usize) -> usize {
        (messages_bytes_max / 4).clamp(4 << 20, 64 << 20)
    }

    /// The budget for that memory. When it is short, large users have to wait or are refused.
    pub(crate) fn publishes_budget(&self) -> Budget {
        /// A user with at most this part of the budget is small.
        const SMALL_USER_PART: usize = 256;
        Budget::evictable(Self::waiting_bytes_max(self.messages_bytes_max)).sparing(SMALL_USER_PART)
    }

    /// The size at which a write to the store is full. The journal is sized by the memory for messages too,
    /// so that the writes of all shards fill about a quarter of its file.
    pub(crate) fn write_bytes_max(&self) -> usize {
        (self.messages_bytes_max / 64).clamp(64 << 10, 4 << 20)
    }

    /// Memory for the messages from other nodes that wait for the disk, on a shard with this much memory for
    /// messages. It holds the publishes that two leaders have in progress. Beyond it, each replica takes one
    /// message of its leader for each sync.
    #[must_use]
    pub fn unsynced_bytes_max(messages_bytes_max: usize) -> usize {
        2 * Self::waiting_bytes_max(messages_bytes_max)
    }
}

impl Default for ShardConfig {
    fn default() -> Self {
        Self {
            classes: Arc::default(),
            access: Access::default(),
            messages_bytes_max: 1 << 30,
            values_bytes_max: 256 << 20,
            message_bytes_max: 1 << 20,
            heartbeat_interval: Duration::from_secs(20),
            hello_timeout: Duration::from_secs(30),
            ack_timeout: Duration::from_secs(30),
            publish_deadline: Duration::from_secs(5),
            // A node is isolated after 2.4 s, and its clients have to be at another one after 10 s (P8).
            goaway_spread: Duration::from_secs(5),
            publish_window_bytes: 64 * 1024,
            requests_in_flight_max: multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX,
            subscriptions_max: SUBSCRIPTIONS_MAX,
            topics_bytes_max: 320 << 20,
            dedup_bytes_max: 64 << 20,
            idempotency_window: Duration::from_mins(2),
            // These are 0.3 ms and 2 ms, so a client that causes expensive work delays others only briefly.
            connection_work_max: 16 * 1024,
            turn_work_max: 96 * 1024,
            scan_step: 4096,
            cache_messages_max: 1024,
            small_fan_out_max: 16,
            // A send takes about half of this.
            quiet_delivery_interval: Duration::from_micros(16),
            ring_replies: 256,
            command_batch: 16,
            // This rate takes half a core without TLS, and three cores with it.
            admissions_per_second: 10_000,
            // One user may be a back end, or all anonymous clients behind a proxy.
            publishes_per_second: RATE_UNLIMITED,
            users_bytes_max: 8 << 30,
            // This is enough for a group on the widest filter.
            groups_bytes_max: 18 << 20,
            // A node replaces this by a value that it computes from its settings.
            connection_bytes: 4608,
            values_bytes_per_user_max: 1 << 40,
            group_expiry: Duration::from_secs(7 * 24 * 3600),
            session_expiry_max: Duration::from_secs(7 * 24 * 3600),
            // A mosquitto bridge acknowledges and then drops whatever exceeds this number at QoS 2.
            mqtt3_in_flight_max: 20,
            history_entries: 64 * 1024,
            presence: Arc::default(),
            connection_events: false,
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

    pub const fn wall_ms(&self, now: Time) -> u64 {
        (now.0 / 1000).saturating_add_signed(self.wall_offset_ms)
    }

    /// When the wall clock will show `wall_ms`.
    pub(crate) const fn time_of(&self, wall_ms: u64) -> Time {
        Time(wall_ms.saturating_add_signed(-self.wall_offset_ms).saturating_mul(1000))
    }
}
