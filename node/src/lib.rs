//! A node of a Multibeam push cluster: threads, sockets, files and clocks around the state machines of
//! `multibeam-proto`.
//!
//! [`run()`] is the whole node, written against [`platform::Platform`]: the binary runs it on
//! [`os::OsPlatform`], the simulator on its own platform. [`event_loop::Loop`] is one shard; it serves
//! clients on any [`kernel::Kernel`].

#![deny(unsafe_code)]

pub mod admin;
pub mod auth;
pub mod capacity;
pub mod certificates;
pub mod client_tls;
pub mod close;
pub mod cluster;
pub mod config;
pub mod epoll;
pub mod event_loop;
pub mod gateway;
pub mod kernel;
pub mod lease;
pub mod link_thread;
pub mod link_tls;
pub mod metrics;
pub mod monitor;
pub mod os;
pub mod platform;
mod refusal_log;
pub mod run;
pub mod runtime;

pub use run::{Ready, RunError, run};
