//! Statistics of a shard: one table for metrics, tests and documents.
//!
//! The values belong to the shard's thread. The node publishes copies for other threads.

use std::time::Duration;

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
    /// Open client connections, including those that have not finished their handshake.
    Connections "connections" Gauge,
    /// Client connections that have finished their handshake.
    Sessions "sessions" Gauge,
    /// Users whose memory use is being tracked. A user is counted once on each shard that tracks it.
    Users "users" Gauge,
    /// Memory in bytes that clients use for connections, subscriptions, consumer groups and buffers.
    UsersBytes "users_bytes" Gauge,
    /// The shard's share of users_bytes_max, the memory in bytes that clients may use.
    UsersBytesMax "users_bytes_max" Gauge,
    /// Topics and filters that are held in memory.
    Topics "topics" Gauge,
    /// Memory in bytes for topics that have no subscribers or that other nodes read, excluding their
    /// messages. The setting topics_bytes_max limits it.
    TopicBytes "topic_bytes" Gauge,
    /// Active subscriptions.
    Subscriptions "subscriptions" Gauge,
    /// Messages that are retained in memory.
    Messages "messages" Gauge,
    /// Memory in bytes for retained messages and their indexes. The setting messages_bytes_max limits it.
    MessageBytes "message_bytes" Gauge,
    /// The part of `message_bytes` for topics that have only messages which a stored session or a group still
    /// needs. It is only measured while more than a quarter of the memory for messages or topics is in use.
    OwedBytes "owed_bytes" Gauge,
    /// The memory in bytes of the copies that a change of the classes has made. It is taken from the unused
    /// part of users_bytes_max.
    LoanBytes "loan_bytes" Gauge,
    /// Stored last values of topics. The saved progress of consumer groups is included.
    Values "values" Gauge,
    /// Memory in bytes for last values and their indexes. The setting values_bytes_max limits it.
    ValueBytes "value_bytes" Gauge,
    /// Replicas on other nodes that cannot catch up with a partition that this node leads, because they copy
    /// too slowly.
    ReplicasFallingBehind "replicas_falling_behind" Gauge,
    /// Offsets that this node's replicas have copied to the new partitions of a pending change of the topic
    /// classes.
    SplitOffsetsCopied "split_offsets_copied" Gauge,
    /// Offsets that this node's replicas have still to copy for a pending change of the topic classes.
    SplitOffsetsLeft "split_offsets_left" Gauge,
    /// Bytes of messages and last values that this node has copied for a pending change of the topic classes.
    SplitBytesCopied "split_bytes_copied" Gauge,
    /// Subscriptions to partitions on disk that were refused because their cursor is past the end of the
    /// partition.
    CursorsAhead "cursors_ahead" Count,
    /// Memory in bytes for the sequence numbers that are kept to detect duplicate publishes. The setting
    /// dedup_bytes_per_shard_max limits it.
    DedupBytes "dedup_bytes" Gauge,
    /// How full the shard's memory for messages is. A node that has run for a while is normally at 100.
    MessagesPercent "budget_messages_percent" Gauge,
    /// How full the shard's memory for topics is.
    TopicsPercent "budget_topics_percent" Gauge,
    /// How much is used of the memory that protects what stored sessions and groups have not read.
    OwedPercent "budget_owed_percent" Gauge,
    /// How full the shard's memory for last values is.
    ValuesPercent "budget_values_percent" Gauge,
    /// How full the shard's memory for stored MQTT sessions is.
    SessionsPercent "budget_sessions_percent" Gauge,
    /// How full the shard's memory for the progress of consumer groups is.
    GroupsPercent "budget_groups_percent" Gauge,
    /// How full the shard's memory for connections and subscriptions is.
    UsersPercent "budget_users_percent" Gauge,
    /// How full the shard's memory for the sequence numbers of producers is.
    ProducersPercent "budget_producers_percent" Gauge,
    /// How full the shard's memory for idempotency keys is. Keys that are past their window fill it up to 75.
    KeysPercent "budget_keys_percent" Gauge,
    /// Most work that one iteration of the event loop has done for clients, in units of about 20 ns.
    TurnWorkMax "turn_work_max" Gauge,
    /// Memory in bytes for frames that have been received only in part.
    PartialFrameBytes "partial_frame_bytes" Gauge,
    /// Maximum number of client connections that the shard accepts. The sum over all shards is the limit of
    /// the node.
    ConnectionsMax "connections_max" Gauge,
    /// The shard's share of admissions_per_second, the number of new clients that the node admits per second.
    AdmissionsMax "admissions_max" Gauge,
    /// New clients that are waiting because clients connect faster than admissions_per_second allows.
    AdmissionsWaiting "admissions_waiting" Gauge,
    /// Consumer groups with members. A group is counted once on each shard where it has members.
    Groups "groups" Gauge,
    /// New clients that were admitted under the limit admissions_per_second.
    Admitted "admitted" Count,
    /// New clients that could not be admitted at once, because clients connected faster than
    /// admissions_per_second allows.
    AdmissionsDelayed "admissions_delayed" Count,
    /// Clients that were told to retry later, because too many were connecting or a connection limit was
    /// reached.
    Rejected "rejected" Count,
    /// Connections that were closed to free memory or connection slots for other users. They belong to the
    /// user that was using the most.
    Displaced "displaced" Count,
    /// Times that the lanes of a consumer group were assigned to its members.
    GroupAssignments "group_assignments" Count,
    /// TCP connections accepted on the client port.
    Accepted "accepted" Count,
    /// Connections upgraded to WebSocket.
    WebSockets "websockets" Count,
    /// Requests to open a stream of server-sent events.
    EventStreams "event_streams" Count,
    /// Connections of Centrifugo's client SDKs.
    CentrifugeConnections "centrifuge_connections" Count,
    /// Subscriptions of Centrifugo's client SDKs that were told that their recovery has failed.
    CentrifugeFailedRecoveries "centrifuge_failed_recoveries" Count,
    /// Connections that speak MQTT.
    MqttConnections "mqtt_connections" Count,
    /// MQTT connections that were closed because another connection took over their session.
    MqttTakeovers "mqtt_takeovers" Count,
    /// Writes of the records of MQTT sessions.
    MqttSessionWrites "mqtt_session_writes" Count,
    /// The writes among these that had only the changes of a large record.
    MqttSessionPatches "mqtt_session_patches" Rare,
    /// Wills of MQTT clients that were published.
    MqttWills "mqtt_wills" Count,
    /// Wills that were not published, because the token was revoked or no space for the message became free
    /// in time.
    MqttWillsDropped "mqtt_wills_dropped" Count,
    /// Passwords and cookies that the node has checked, by auth.password_file or by auth.url.
    Logins "logins" Count,
    /// Logins that had to wait, because their address had sent wrong passwords.
    LoginsDelayed "logins_delayed" Count,
    /// TLS handshakes of clients that the node answered.
    TlsHandshakes "tls_handshakes" Count,
    /// TLS handshakes in which the client resumed an earlier TLS session.
    TlsResumed "tls_resumed" Rare,
    /// Tokens accepted when a client connected or renewed its token.
    Tokens "tokens" Count,
    /// Tokens refused because the node does not have the key that their kid header names.
    UnknownKeys "unknown_keys" Count,
    /// Connect and disconnect events that were dropped because too many were waiting to be published.
    ConnectionEventsLost "connection_events_lost" Count,
    /// Requests refused because the client has no right to the topic.
    Forbidden "forbidden" Count,
    /// Publishes refused because the user exceeded publishes_per_second.
    RateLimited "rate_limited" Count,
    /// PING frames received. A client sends one to check that its connection is alive.
    Pings "pings" Rare,
    /// Client connections closed, for any reason.
    Closed "closed" Count,
    /// Iterations of the event loop.
    Turns "turns" Count,
    /// Longest run of event loop iterations during which the shard never slept.
    TurnsAwakeMax "turns_awake_max" Gauge,
    /// Internal commands that shards sent to other threads.
    Commands "commands" Count,
    /// Batches of internal commands that shards sent to other threads.
    CommandBatches "command_batches" Count,
    /// CPU cache lines that shards shared with other threads to pass commands and messages.
    CommandCacheLines "command_cache_lines" Count,
    /// Bytes received from clients.
    BytesIn "received_bytes" Count,
    /// Bytes sent to clients.
    BytesOut "sent_bytes" Count,
    /// Messages that publishers have sent to this node and that were stored. Unlike `stored`, it does not
    /// count replicas.
    Published "published" Count,
    /// Messages stored on this node as leader or replica. In a cluster, each replica counts the message.
    /// Internal messages are not counted.
    Stored "stored" Count,
    /// Retried publishes that were recognised as duplicates and not stored again.
    Duplicates "duplicates" Count,
    /// Publishes that were refused with an error.
    Refused "refused" Count,
    /// Messages sent to subscribers. A message is counted once for each subscriber.
    Delivered "delivered" Count,
    /// Publishes that did not complete within publish_deadline_ms.
    DeadlinePassed "deadline_passed" Count,
    /// Topics without subscribers that were evicted because topics_bytes_max was reached.
    TopicsEvicted "topics_evicted" Count,
    /// Messages that were evicted together with their topics because topics_bytes_max was reached.
    EvictedWithTopics "evicted_with_topics" Count,
    /// The part of `evicted_with_topics` that was younger than burst_seconds, or too new for the node to know
    /// who waits for it.
    YoungEvictedWithTopics "young_evicted_with_topics" Count,
    /// The same part of `evicted_by_budget`.
    YoungEvictedByBudget "young_evicted_by_budget" Count,
    /// Messages that subscribers have missed, counted once for each subscriber. The number is an estimate if
    /// the node no longer knows how many messages a gap stands for. Expired and conflated messages are not
    /// counted, and neither are uncertain gaps.
    MessagesLost "messages_lost" Count,
    /// Gaps with the reason `uncertain`. The node has evicted whole topics, and does not know whether the
    /// subscriber has missed anything.
    UncertainGaps "uncertain_gaps" Rare,
    /// Times that a shard has read all stored sessions and groups, to learn which of its messages in memory
    /// they still need.
    BacklogScans "censuses" Count,
    /// Times that messages which a stored session or a group still needs were treated as mere history,
    /// because such messages take more than half of messages_bytes_max or topics_bytes_max.
    BacklogsUnprotected "backlogs_unprotected" Count,
    /// Time that the shard has spent working instead of waiting.
    BusyMicroseconds "busy_microseconds" Count,
    /// The part of `stored` that belongs to topic classes with a single partition, which one shard has to
    /// order.
    StoredUnpartitioned "stored_unpartitioned" Count,
    /// Times that a shard found that the node's lease had expired. Without a lease, a node cannot lead
    /// partitions.
    LeasesLost "leases_lost" Count,
    /// Event loop iterations that ended with messages still waiting for the link to another node.
    LinkBusy "link_busy" Count,
    /// Messages evicted because they were older than retain_seconds of their topic class.
    EvictedByAge "evicted_by_age" Rare,
    /// Messages evicted early because messages_bytes_max was reached.
    EvictedByBudget "evicted_by_budget" Rare,
    /// Clients disconnected because they fell behind on a topic whose class disconnects slow subscribers.
    TooSlow "too_slow" Rare,
    /// Times that reading from a connection was paused so that other connections could be served.
    ReadsLimited "reads_limited" Rare,
    /// Times that accepting connections was postponed to the next iteration of the event loop.
    AcceptsLimited "accepts_limited" Rare,
    /// Times that sending was postponed to the next iteration of the event loop.
    SendsLimited "sends_limited" Rare,
    /// Times that accepting a connection failed because no file descriptor was free (EMFILE, ENFILE).
    OutOfDescriptors "out_of_descriptors" Rare,
    /// Sends that failed because the kernel had no buffer memory (ENOBUFS, ENOMEM).
    OutOfBuffers "out_of_buffers" Rare,
    /// System calls interrupted by a signal (EINTR).
    Interrupted "interrupted" Rare,
    /// Accepted connections that could not be registered with epoll.
    RegisterFailed "register_failed" Rare,
    /// Socket events that arrived for connections that were already closed. They are harmless.
    StaleEvents "stale_events" Rare,
    /// Internal commands that arrived for connections or topics that no longer existed. They are harmless.
    StaleCommands "stale_commands" Rare,
    /// Clients that closed their sending side while the node still had data to send to them.
    HalfClosed "half_closed" Rare,
    /// Sends in which the socket accepted only part of a frame.
    PartialWrites "partial_writes" Rare,
    /// Internal commands that were delayed because the queue to another thread was full.
    RingFull "ring_full" Rare,
    /// Times that a client's input was postponed because an iteration of the event loop reached its work
    /// limit.
    TurnFull "turn_full" Rare,
    /// Deliveries that were delayed because the client's flow-control window was full, until it acknowledged
    /// earlier messages.
    WindowFull "window_full" Rare,
    /// Gaps reported to subscribers. A gap tells a subscriber that it has missed messages.
    Gaps "gaps" Rare,
    /// Subscriptions resumed from a cursor.
    Resumed "resumed" Rare,
    /// Pages of older messages that subscriptions to filters read in order to catch up.
    Pages "pages" Rare,
    /// Pages that were requested from the store, for subscriptions to classes on disk.
    DiskPages "disk_pages" Rare,
}

/// Values of all statistics of one shard.
#[derive(Clone, Debug)]
pub struct Stats {
    values: [u64; Stat::ALL.len()],
}

impl Default for Stats {
    fn default() -> Self {
        Self { values: [0; Stat::ALL.len()] }
    }
}

impl Stats {
    /// Brings statistics up to the values or totals that their owner keeps.
    pub fn refresh(&mut self, current: impl IntoIterator<Item = (Stat, u64)>) {
        for (stat, value) in current {
            match stat.kind() {
                StatKind::Gauge => self.set(stat, value),
                StatKind::Count | StatKind::Rare => self.add(stat, value - self.load(stat)),
            }
        }
    }

    /// Increases a statistic by `n`.
    pub fn add(&mut self, stat: Stat, n: u64) {
        self.values[stat as usize] += n;
    }

    /// Decreases a gauge by `n`.
    pub fn sub(&mut self, stat: Stat, n: u64) {
        debug_assert!(stat.kind() == StatKind::Gauge, "{stat:?} only grows");
        debug_assert!(self.values[stat as usize] >= n, "{stat:?} below zero");
        self.values[stat as usize] = self.values[stat as usize].saturating_sub(n);
    }

    pub fn set(&mut self, stat: Stat, value: u64) {
        debug_assert!(stat.kind() == StatKind::Gauge, "{stat:?} only grows");
        self.values[stat as usize] = value;
    }

    #[must_use]
    pub fn load(&self, stat: Stat) -> u64 {
        self.values[stat as usize]
    }

    /// All values, in the order of [`Stat::ALL`].
    #[must_use]
    pub fn all(&self) -> &[u64] {
        &self.values
    }
}

/// The statistics of a whole node at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct NodeCounters {
    /// The time since the node has started.
    pub uptime: Duration,
    /// The sum over all shards for each of [`Stat::ALL`].
    pub totals: Box<[u64]>,
}

impl NodeCounters {
    /// How often they are taken and sent to MQTT clients. It is the default of mosquitto.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    pub fn total(&self, stat: Stat) -> u64 {
        self.totals.get(stat as usize).copied().unwrap_or(0)
    }
}

/// The value of a gauge in percent.
pub(crate) fn percent(used: usize, max: usize) -> u64 {
    (100 * used / max.max(1)) as u64
}
