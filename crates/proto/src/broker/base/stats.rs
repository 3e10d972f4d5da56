//! Statistics of a shard: one table for metrics, tests and documents.
//!
//! The values belong to the shard's thread. The node publishes copies for other threads.

macro_rules! stats {
    ($($(#[doc = $doc:literal])* $name:ident $metric:literal $kind:ident,)*) => {
        /// A statistic of a shard.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(usize)]
        pub enum Stat { $($(#[doc = $doc])* $name,)* }

        impl Stat {
            /// All statistics, in the order of their indexes.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Name of the metric, without prefix and without `_total`.
            #[must_use]
            pub const fn metric(self) -> &'static str {
                match self { $(Self::$name => $metric,)* }
            }

            /// Help text of the metric.
            #[must_use]
            pub const fn help(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim_ascii(),)* }
            }

            #[must_use]
            pub const fn kind(self) -> StatKind {
                match self { $(Self::$name => StatKind::$kind,)* }
            }
        }
    };
}

/// How a statistic behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatKind {
    /// Goes up and down.
    Gauge,
    /// Only grows.
    Count,
    /// Only grows, and counts a rare state that each sweep of the simulator must reach.
    Rare,
}

stats! {
    /// Open connections.
    Connections "connections" Gauge,
    /// Sessions after the handshake.
    Sessions "sessions" Gauge,
    /// Users with an account, counted once on each shard where they have one.
    Users "users" Gauge,
    /// Bytes charged to users for connections, subscriptions, groups and buffers.
    UsersBytes "users_bytes" Gauge,
    /// Maximum of the bytes charged to users.
    UsersBytesMax "users_bytes_max" Gauge,
    /// Topics and filters in memory.
    Topics "topics" Gauge,
    /// Bytes of the topics without subscribers and of those that other nodes follow, apart from their messages.
    TopicBytes "topic_bytes" Gauge,
    /// Subscriptions.
    Subscriptions "subscriptions" Gauge,
    /// Retained messages.
    Messages "messages" Gauge,
    /// Bytes reserved for retained messages and their indexes.
    MessageBytes "message_bytes" Gauge,
    /// Last values, including the progress of groups.
    Values "values" Gauge,
    /// Bytes of the last values and their indexes.
    ValueBytes "value_bytes" Gauge,
    /// Bytes reserved for the sequence numbers of producers.
    DedupBytes "dedup_bytes" Gauge,
    /// Most work done for clients in one iteration of the event loop, in units of about 20 ns.
    TurnWorkMax "turn_work_max" Gauge,
    /// Bytes reserved for incomplete frames.
    PartialFrameBytes "partial_frame_bytes" Gauge,
    /// Maximum number of connections of the node.
    ConnectionsMax "connections_max" Gauge,
    /// Maximum number of clients that the node admits per second.
    AdmissionsMax "admissions_max" Gauge,
    /// Clients waiting to be admitted.
    AdmissionsWaiting "admissions_waiting" Gauge,
    /// Consumer groups, counted once on each shard where they have members.
    Groups "groups" Gauge,
    /// Clients that the surge control has admitted.
    Admitted "admitted" Count,
    /// Clients whose admission was delayed by the surge control.
    AdmissionsDelayed "admissions_delayed" Count,
    /// Clients rejected with a retry-after time, during a surge or at a connection limit.
    Rejected "rejected" Count,
    /// Connections of the largest user that were closed because smaller users needed their memory or their slots.
    Displaced "displaced" Count,
    /// Times that a shard has divided the partitions of a group among its members.
    GroupAssignments "group_assignments" Count,
    /// Connections accepted.
    Accepted "accepted" Count,
    /// Connections upgraded to WebSocket.
    WebSockets "websockets" Count,
    /// Requests for a stream of server-sent events.
    EventStreams "event_streams" Count,
    /// TLS handshakes with clients that were answered.
    TlsHandshakes "tls_handshakes" Count,
    /// TLS handshakes with clients that resumed a session.
    TlsResumed "tls_resumed" Rare,
    /// Tokens accepted, at the start of a session or to renew it.
    Tokens "tokens" Count,
    /// Tokens refused because the node does not have the key that they name.
    UnknownKeys "unknown_keys" Count,
    /// Connection events that were dropped because too many waited to be stored.
    ConnectionEventsLost "connection_events_lost" Count,
    /// Requests refused because the client has no permission for the topic.
    Forbidden "forbidden" Count,
    /// Publishes refused because their user has exceeded its publish rate.
    RateLimited "rate_limited" Count,
    /// PING frames received: heartbeats of clients that ask for an answer.
    Pings "pings" Rare,
    /// Connections closed, for any reason.
    Closed "closed" Count,
    /// Iterations of the event loop.
    Turns "turns" Count,
    /// Longest series of iterations without sleep.
    TurnsAwakeMax "turns_awake_max" Gauge,
    /// Commands that shards have passed to other threads.
    Commands "commands" Count,
    /// Batches of commands that shards have written to rings.
    CommandBatches "command_batches" Count,
    /// Cache lines that shards have shared with other threads for rings, doorbells and messages.
    CommandCacheLines "command_cache_lines" Count,
    /// Bytes received from clients.
    BytesIn "received_bytes" Count,
    /// Bytes sent to clients.
    BytesOut "sent_bytes" Count,
    /// Messages stored on their home shard.
    Stored "stored" Count,
    /// Publishes recognised as duplicates.
    Duplicates "duplicates" Count,
    /// Publishes refused.
    Refused "refused" Count,
    /// Messages sent to subscribers.
    Delivered "delivered" Count,
    /// Publishes that exceeded their deadline.
    DeadlinePassed "deadline_passed" Count,
    /// Idle topics evicted because the memory for topics was full.
    TopicsEvicted "topics_evicted" Count,
    /// Times that the shard found the lease of its node expired.
    LeasesLost "leases_lost" Count,
    /// Iterations that ended with messages for another node still waiting for earlier ones to be sent.
    LinkBusy "link_busy" Count,
    /// Messages evicted because of their age.
    EvictedByAge "evicted_by_age" Rare,
    /// Messages evicted because the memory for messages was full.
    EvictedByBudget "evicted_by_budget" Rare,
    /// Clients disconnected because they were too slow for a topic whose class disconnects.
    TooSlow "too_slow" Rare,
    /// Reads stopped at the limit per connection.
    ReadsLimited "reads_limited" Rare,
    /// Accepts deferred at the limit per iteration.
    AcceptsLimited "accepts_limited" Rare,
    /// Sends deferred at the limit per iteration.
    SendsLimited "sends_limited" Rare,
    /// Accepts that failed for lack of file descriptors (EMFILE, ENFILE).
    OutOfDescriptors "out_of_descriptors" Rare,
    /// Sends that failed for lack of buffers (ENOBUFS, ENOMEM).
    OutOfBuffers "out_of_buffers" Rare,
    /// System calls interrupted by a signal (EINTR).
    Interrupted "interrupted" Rare,
    /// Accepted connections that could not be registered for events.
    RegisterFailed "register_failed" Rare,
    /// Events for connections that were already closed.
    StaleEvents "stale_events" Rare,
    /// Commands for connections or topics that no longer existed.
    StaleCommands "stale_commands" Rare,
    /// Clients that shut down their sending direction while output was pending.
    HalfClosed "half_closed" Rare,
    /// Sends that ended within a frame.
    PartialWrites "partial_writes" Rare,
    /// Commands delayed because a ring between threads was full.
    RingFull "ring_full" Rare,
    /// Times that the input of a client was deferred at the work limit per iteration.
    TurnFull "turn_full" Rare,
    /// Deliveries delayed because the window of the client was full.
    WindowFull "window_full" Rare,
    /// Gaps reported to subscribers.
    Gaps "gaps" Rare,
    /// Subscriptions resumed from a cursor.
    Resumed "resumed" Rare,
    /// Pages that subscriptions to filters have read to catch up.
    Pages "pages" Rare,
}

/// Values of all statistics of one shard.
#[derive(Clone, Debug)]
pub struct Stats([u64; Stat::ALL.len()]);

impl Default for Stats {
    fn default() -> Self {
        Self([0; Stat::ALL.len()])
    }
}

impl Stats {
    /// Increases a statistic by `n`.
    pub fn add(&mut self, stat: Stat, n: u64) {
        self.0[stat as usize] += n;
    }

    /// Decreases a gauge by `n`.
    pub fn sub(&mut self, stat: Stat, n: u64) {
        debug_assert!(stat.kind() == StatKind::Gauge, "{stat:?} only grows");
        debug_assert!(self.0[stat as usize] >= n, "{stat:?} below zero");
        self.0[stat as usize] = self.0[stat as usize].saturating_sub(n);
    }

    pub fn set(&mut self, stat: Stat, value: u64) {
        debug_assert!(stat.kind() == StatKind::Gauge, "{stat:?} only grows");
        self.0[stat as usize] = value;
    }

    #[must_use]
    pub fn load(&self, stat: Stat) -> u64 {
        self.0[stat as usize]
    }

    /// All values, in the order of [`Stat::ALL`].
    #[must_use]
    pub fn all(&self) -> &[u64] {
        &self.0
    }
}
