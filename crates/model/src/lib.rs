//! The data that the parts of a node share, and the rules that belong to the data itself.
//!
//! **Owns** no state. It defines topic classes, entries and routes, and the messages that replicas and the
//! store exchange. **May use** `wire` and `token`. **Begin with** [`class::ClassSet`], which gives each topic
//! its partition, and [`entry::Entry`], which is a message in a partition.
//!
//! | module | what it defines |
//! | --- | --- |
//! | [`class`] | topic classes: their patterns, partitions and retention, and the plan of a split |
//! | [`entry`], [`body`] | a message with its properties |
//! | [`routes`], [`ancestors`] | the leader, in-sync set and generations of each partition |
//! | [`ids`], [`identity`], [`log_name`] | the names of connections, replicas, users and topic logs |
//! | [`replica_message`] | what the replicas of a partition send each other |
//! | [`store`], [`trim`] | what a shard asks of the store, the health of a disk, and retention on disk |
//! | [`page`] | retained messages that are read in pieces, and what was lost before them |
//! | [`budget`], [`limits`] | a limit that users share, and constants that several crates need |
//! | [`mutations`] | bugs that a test build can switch on, to show that an oracle finds them |

#![forbid(unsafe_code)]

pub mod ancestors;
pub mod body;
pub mod budget;
pub mod class;
pub mod entry;
pub mod identity;
pub mod ids;
pub mod limits;
pub mod log_name;
pub mod mutations;
pub mod page;
pub mod prefetch;
pub mod replica_message;
pub mod routes;
pub mod store;
mod time;
pub mod trim;

pub use ids::{ConnectionId, Replica, ShardId, TopicLogId};
pub use time::Time;
