//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "a test fails by a panic")]

mod client;
mod conformance;
mod cursors;
mod filters;
mod groups;
mod history;
mod liveness;
mod manual_acks;
mod model;
mod publish;
mod queue;
mod reconnect;
mod redirect;
mod stored;
mod support;
mod system;
mod tokens;
