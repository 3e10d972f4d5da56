//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod admission;
mod agents;
mod api;
mod centrifuge;
mod closes_and_errors;
mod conformance;
mod connection_limits;
mod crowd;
mod delivery;
mod early_lease;
mod event_streams;
mod fairness;
mod filters;
mod handshake;
mod late_answers;
mod lease;
mod ledger;
mod mass_events;
mod mqtt;
mod mutations;
mod out_of_reach;
mod pings;
mod presence;
mod replicas;
mod rooms;
mod scripts;
mod self_checks;
mod support;
mod tokens;
mod topics;
mod transports;
mod why;
mod work;
