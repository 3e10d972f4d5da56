//! Core of a node: all decisions, without I/O.
//!
//! [`shard::Shard`] is the state machine of the data plane, [`cluster`] has that of the control plane. Input
//! are received bytes, commands of other threads and the time; output are bytes, commands and deadlines. Time
//! and random seeds are arguments. There is no access to clocks, sockets, threads or files, and no result
//! depends on the iteration order of a hash map.

#![forbid(unsafe_code)]

mod broker;
pub mod class;
pub mod cluster;
pub mod http;
mod ids;
mod limits;
mod page;
pub mod monitoring;
pub mod mutations;
mod time;

pub use broker::{replication, store};
pub use ids::{ConnectionId, Replica, ShardId, TopicLogId};
pub use multibeam_wire::link::NodeId;
pub use time::Time;

/// The requests that an HTTP thread passes to a shard, and their results.
pub mod calls {
    pub use crate::broker::{
        CALL_MAX, Call, CallMessage, CallRequest, CallResult, CallSender, HISTORY_BYTES_MAX, HistoryRange,
        HistoryRequest,
    };
}

/// Tables, queues and budgets that the event loop uses too.
pub mod collections {
    pub use crate::broker::{Budget, CACHE_LINE_BYTES, Column, Scheduler, SheddingQueue, Table, Usage};
}

/// What the threads of a node send each other through their rings.
pub mod commands {
    pub use crate::broker::{
        AdminCommand, Command, EndReply, EndRequest, LinksCommand, Login, LoginResult,
        PEER_MESSAGE_BYTES_MAX, PEER_PREFIX_BYTES, PeerMessages, PendingCheck, Predecessor, PublishRefusal,
        PublishRequest, Redirect, RequestNumber, RuntimeCommand, SelfChecks, ShardCommand, SpareCapacity,
        StoreCommand, Stored,
    };
}

/// Who a client is, and which user pays for it.
pub mod identity {
    pub use crate::broker::{
        ClientAddress, ClientId, ClientInfo, ClientName, ReportedClaims, User, UserId, UserKey,
        bound_producer,
    };
}

/// The questions of operators to the shards, and their answers.
pub mod query {
    pub use crate::broker::{
        ConnectionFilter, ConnectionList, ConnectionRow, GroupList, GroupName, GroupRow, LISTED_MAX, Lag,
        MemberRow, PROBE_MAX, PartLag, Probed, Query, QueryResult, SessionList, SocketId, StoredCursor,
        StoredSessionRow, StoredSubscription, Subscriber, SubscriptionsRow, TOPICS_LISTED_MAX, TopicList,
        TopicOrder, TopicRow, UserRow,
    };
}

/// The state machine of one shard: its settings, and what it exchanges with the event loop.
pub mod shard {
    pub use crate::broker::{
        Access, Boundary, CloseFrame, DeliveryNumber, Denial, Footprint, FrameRange, HISTORY_ENTRY_BYTES,
        Loss, Memory, Needs, Output, RESERVE_PART, Received, Routes, SESSION_SAVE_DELAY, SPLIT_ALLOWANCE,
        Shard, ShardConfig, ShardSetup, Splice, Staged, Staging, Stall, StoredBytes, StreamRules,
        UnprotectedBacklogs, Wake, footprint, loan_capacity,
    };
}

/// The counters and gauges of a shard.
pub mod stats {
    pub use crate::broker::{NodeCounters, Stat, StatKind, Stats};
}

/// Topic logs and their pages, and the names of the topics that the node itself uses.
pub mod topics {
    pub use crate::broker::{
        CONSOLE_PREFIX, Page, PageRequest, Properties, TopicLogName, TopicLogState, progress_topics,
        session_topic,
    };
}

/// What became of a message: its events, its latencies, and the answers of `why`.
pub mod trace {
    pub use crate::broker::{latency, trace_event, why};
}
