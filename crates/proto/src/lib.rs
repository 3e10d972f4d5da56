//! Core of a node: all decisions, without I/O.
//!
//! [`Shard`] is the state machine of the data plane, [`cluster`] has that of the control plane. Input are
//! received bytes, commands of other threads and the time; output are bytes, commands and deadlines. Time and
//! random seeds are arguments. There is no access to clocks, sockets, threads or files, and no result depends
//! on the iteration order of a hash map.

#![forbid(unsafe_code)]

mod broker;
mod class;
pub mod cluster;
pub mod http;
mod ids;
pub mod monitoring;
pub mod mutations;
mod time;

pub use broker::{
    Access, AdminCommand, Budget, CACHE_LINE_BYTES, CALL_MAX, CONSOLE_PREFIX, Call, CallMessage, CallRequest,
    CallResult, CallSender, ClientAddress, ClientId, ClientInfo, ClientName, Column, Command,
    ConnectionFilter, ConnectionList, ConnectionRow, DeliveryNumber, Denial, Footprint, FrameRange,
    GroupList, GroupName, GroupRow, HISTORY_BYTES_MAX, HISTORY_ENTRY_BYTES, HistoryRange, HistoryRequest,
    LISTED_MAX, Lag, LinksCommand, Login, LoginResult, Loss, MemberRow, Memory, Needs, NodeCounters, Output,
    PEER_MESSAGE_BYTES_MAX, PEER_PREFIX_BYTES, PROBE_MAX, Page, PageRequest, PeerMessages, PendingCheck,
    Predecessor, Probed, Properties, PublishRefusal, PublishRequest, Query, QueryResult, RESERVE_PART,
    Received, Redirect, RequestNumber, Routes, RuntimeCommand, SESSION_SAVE_DELAY, Scheduler, SelfChecks,
    SessionList, Shard, ShardCommand, ShardConfig, ShardSetup, SheddingQueue, SocketId, SpareCapacity,
    Staged, Stall, Stat, StatKind, Stats, StoreCommand, Stored, StoredBytes, StoredCursor, StoredSessionRow,
    StoredSubscription, StreamRules, Subscriber, SubscriptionsRow, TOPICS_LISTED_MAX, Table, TopicList,
    TopicLogName, TopicLogState, TopicOrder, TopicRow, UnprotectedBacklogs, Usage, User, UserId, UserKey,
    UserRow, Wake, bound_producer, footprint, progress_topics, session_topic,
};
pub use broker::{latency, replication, store, trace_event, why};
pub use class::{
    BURST_BYTES_MAX, BURST_DEFAULT, CLASSES_MAX, Class, ClassError, ClassId, ClassSet, DISK_RETAIN_BYTES_MAX,
    DISK_RETAIN_MESSAGES_MAX, GroupOrder, LIVE_PATTERN, Lane, LaneId, NOTICE_PATTERN, OWN_PATTERN, Overflow,
    PARTITIONS_MAX, PartitionId, Pattern, PatternError, REPLICAS_MAX, RETAIN_BYTES_MAX, RETAIN_MESSAGES_MAX,
    Retention, Storage, USER_PATTERN, built_in, built_in_with, built_in_with_disk, catch_all, default_burst,
    default_partitions, stable_hash,
};
pub use ids::{ConnectionId, Replica, ShardId, TopicLogId};
pub use multibeam_wire::link::NodeId;
pub use time::Time;
