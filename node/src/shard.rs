//! Thread of a shard: the event loop that moves bytes between client sockets and
//! [`multibeam_shard::Shard`], and the values that it shares with other threads.

pub mod close;
pub mod event_loop;
pub mod kernel;
pub mod lease;
pub mod metrics;
pub(crate) mod refusal_log;
