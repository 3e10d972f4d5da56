//! Clusters of consensus nodes in one process: a network of channels that can be partitioned, disks that lose
//! unsynced writes, and tokio's paused time. Each run has a thread of its own, and a seed determines the run.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod cluster;
mod elections;
mod failures;
mod malformed_rpcs;
mod network;
mod power_loss;
mod proposals;
mod replay;
mod snapshots;
mod voters;
