//! The data plane of a node: clients, topic logs, partitions and groups, without any protocol.
//!
//! **Owns** the state of a shard, apart from that of its connections' protocols. **May use** `model` and
//! `replication`. **Begin with** [`interface::Broker`], which is what a protocol calls, and follow a publish
//! from there into [`partition`].
//!
//! It does no I/O. Time and random seeds are arguments, and no result depends on the iteration order of a
//! hash map.
//!
//! Each part of the state has one owner. Each owner has a module, which only imports those in earlier rows.
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`collections`], [`numbers`], [`console`], [`stats`], [`config`], [`turn`], [`http`] | nothing; containers, settings, the work of a turn, and the JSON form of events |
//! | [`trace`] | what is recorded of a message for `why`, and latencies |
//! | [`log`] | which messages and last values stay in memory, and which topics match a filter |
//! | [`commands`] | what goes to other threads and nodes, and when there is space for it |
//! | [`partition`] | whether a publish is appended, forwarded, refused or a duplicate; snapshots; splits |
//! | [`feed`] | how copies of topic logs reach other shards and nodes |
//! | [`clients`] | admission, tokens and rights, the limits of each user, rates, redirects |
//! | [`subscription`] | where a cursor starts, fan-out, gaps (in `lookahead`), conflation, and who is too slow |
//! | [`services`], [`groups`], [`presence`], [`records`], [`backlog_scan`], [`probe`], `connection_events` | features that are built on topics: which member gets a lane, who is present, who owns a session |
//! | [`interface`] | the order in which a request passes these owners |
//! | [`internal`], [`query`] | the client through which the services publish; the answers for operators |
//!
//! An owner that works on others has two types: `FeedsState` is its state, and `Feeds<'_>` borrows that state
//! together with the owners that it may use.

#![forbid(unsafe_code)]
#![allow(clippy::len_without_is_empty, reason = "only the crate `shard` uses these types")]

pub mod backlog_scan;
pub mod clients;
pub mod collections;
pub mod commands;
pub mod config;
mod connection_events;
pub mod console;
pub mod feed;
pub mod groups;
pub mod http;
pub mod interface;
pub mod internal;
pub mod log;
pub mod numbers;
pub mod partition;
pub mod presence;
pub mod probe;
pub mod query;
pub mod records;
pub mod services;
pub mod stats;
pub mod subscription;
pub mod trace;
pub mod turn;
