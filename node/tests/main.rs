//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod allocations;
mod balance;
mod capacity;
#[path = "support/certificates.rs"]
mod certificates;
mod citations;
mod conformance;
mod epoll_kernel;
mod layers;
mod link_thread;
mod link_tls;
mod node_service;
mod renewal;
mod slow_readers;
mod turns;
#[path = "support/wires.rs"]
mod wires;
