//! Data plane of a node: clients, topic logs and partitions.
//!
//! The state of a shard is divided among *owners*. Each has a module here, and only imports the modules that
//! are listed before its own. `docs/internals/architecture.md` follows a publish and a failover through them.
//!
//! | module | owns |
//! | --- | --- |
//! | `base` | the state of a turn, settings, statistics, routes, containers |
//! | `trace` | delivery history and latencies |
//! | `log` | topic logs, the index of filters, last values, retention |
//! | `mail` | commands for other threads, and buffers for other nodes |
//! | `partition` | replicas, deduplication, publishes without a result |
//! | `feed` | copies of topic logs on other shards and nodes |
//! | `clients` | one row for each connection, admission, access, redirects |
//! | `subscription` | the start and end of cursors, fan-out, gaps and conflation |
//! | `services` | consumer groups, the records of MQTT sessions, presence, the readiness probe |
//! | `interface` | nothing; it is what protocols call |
//! | `driver` | the life of a connection, in any protocol |
//! | `native` | the native wire protocol |
//! | `sse` | server-sent events |
//! | `mqtt` | MQTT |
//! | `centrifuge` | the protocol of Centrifugo's client SDKs |
//! | `internal` | the client through which the services publish and subscribe |
//! | `api` | the clients that run the requests of the HTTP API |
//! | `query` | the answers for `why`, `connections` and presence lists |
//! | `shard` | the owners, and the order of a turn |
//!
//! An owner that works on others has two types, as the streams of quinn have: `FeedsState` is its state, and
//! `Feeds<'_>` borrows that state together with the owners that it may use.

mod api;
mod base;
mod centrifuge;
mod clients;
mod driver;
mod feed;
mod footprint;
mod interface;
mod internal;
mod log;
mod mail;
mod mqtt;
mod native;
mod partition;
mod query;
mod services;
mod shard;
mod sse;
pub mod store;
mod subscription;
mod trace;

pub use base::ShardSetup;
pub use base::budget::{Budget, Usage};
pub use base::columns::{Column, Table};
pub use base::config::{Access, SPLIT_ALLOWANCE, ShardConfig};
pub use base::console::CONSOLE_PREFIX;
pub use base::entry::Properties;
pub use base::fair_queue::UserKey;
pub use base::identity::{ClientAddress, ClientId, ClientInfo, ClientName, User, UserId, bound_producer};
pub use base::numbers::{DeliveryNumber, RequestNumber};
pub use base::prefetch::CACHE_LINE_BYTES;
pub use base::routes::Routes;
pub use base::scheduler::Scheduler;
pub use base::shedding_queue::SheddingQueue;
pub use base::stats::{NodeCounters, Stat, StatKind, Stats};
pub use base::wake::Wake;
pub use clients::reported_claims::ReportedClaims;
pub use clients::{Denial, RESERVE_PART, Stall};
pub use driver::Needs;
pub use driver::protocol::{CloseFrame, Received};
pub use driver::writer::{Boundary, FrameRange, Output, Splice, Staging};
pub use footprint::{Footprint, footprint};
pub use log::budgets::StoredBytes;
pub use log::loan::loan_capacity;
pub use log::{Page, PageRequest, TopicLogName, TopicLogState};
pub use mail::call::{
    CALL_MAX, Call, CallMessage, CallRequest, CallResult, CallSender, HISTORY_BYTES_MAX, HistoryRange,
    HistoryRequest,
};
pub use mail::command::{
    AdminCommand, Command, LinksCommand, PEER_MESSAGE_BYTES_MAX, PEER_PREFIX_BYTES, PeerMessages,
    Predecessor, PublishRefusal, PublishRequest, Redirect, RuntimeCommand, ShardCommand, SpareCapacity,
    StoreCommand, Stored,
};
pub use mail::groups::{GroupList, GroupName, GroupRow, MemberRow};
pub use mail::lag::{Lag, PartLag};
pub use mail::login::{Login, LoginResult};
pub use mail::peer_message::{EndReply, EndRequest};
pub use mail::query::{
    ConnectionFilter, ConnectionList, ConnectionRow, Probed, Query, QueryResult, SocketId, Subscriber,
    SubscriptionsRow, UserRow,
};
pub use mail::self_checks::{PendingCheck, SelfChecks};
pub use mail::sessions::{SessionList, StoredCursor, StoredSessionRow, StoredSubscription};
pub use mail::topics::{TOPICS_LISTED_MAX, TopicList, TopicOrder, TopicRow};
pub use mqtt::{SESSION_SAVE_DELAY, session_topic};
pub use native::Staged;
pub use partition::replication;
pub use query::LISTED_MAX;
pub use services::census::UnprotectedBacklogs;
pub use services::{PROBE_MAX, progress_topics};
pub use shard::{Memory, Shard};
pub use sse::StreamRules;
pub use subscription::Loss;
pub use trace::history::HISTORY_ENTRY_BYTES;
pub use trace::{latency, trace_event, why};
