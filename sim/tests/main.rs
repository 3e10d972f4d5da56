//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod anomalies;
mod back_pressure;
mod conformance;
mod full_ring;
mod log;
mod meta;
mod rehearse;
mod single_node;
mod sweep;
mod timeline;
