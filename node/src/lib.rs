//! A node of a Multibeam push cluster: threads, sockets, files and clocks around the state machines of
//! the crates `shard`, `cluster` and `store`.
//!
//! [`run()`] is the whole node, written against [`platform::Platform`]: the binary runs it on
//! [`linux::os::OsPlatform`], the simulator on its own platform. The modules are grouped by role:
//!
//! | module | role |
//! | --- | --- |
//! | [`config`] | settings: their sources, defaults and checks |
//! | [`shard`] | the event loop that serves clients |
//! | [`peer`] | links to other nodes |
//! | [`control`] | the control plane: consensus, leases, commands of operators |
//! | [`http`] | the admin server and the HTTP API |
//! | [`storage`] | the store thread |
//! | [`monitoring`] | time series of the last minutes, and alerts |
//! | [`linux`] | system calls, threads, and the monitoring of sockets |

#![deny(unsafe_code)]

pub mod config;
pub mod control;
pub mod http;
pub mod linux;
pub mod monitoring;
pub mod operator_secret;
pub mod peer;
pub mod platform;
pub mod restore;
pub mod run;
pub mod shard;
pub mod storage;
pub mod text;

pub use run::{Ready, RunError, run};
