//! Deterministic simulation of Multibeam nodes and their clients.
//!
//! [`run::run_seed`] draws a [`plan::Plan`] from a seed and runs it. Each simulated host runs either
//! `multibeam_node::run`, the same function as the binary, on [`platform::SimPlatform`], or real and hostile
//! clients. Faults happen as planned. What clients observe goes into a [`history`], which the [`oracles`]
//! check; [`log`] describes the run for people.
//!
//! Equal seeds give equal bytes: see [`trace`] and [`entropy`].

#[cfg(not(any(tokio_unstable, doc, doctest)))]
compile_error!(
    "build with `--cfg tokio_unstable` (.cargo/config.toml sets it; a RUSTFLAGS variable replaces that): the \
     simulated hosts' runtimes are seeded only with it"
);

mod cases;
pub mod client_monitor;
pub mod cluster;
pub mod commands;
pub mod entropy;
pub mod frames;
pub mod heap;
pub mod history;
pub mod hostile;
pub mod log;
mod network_faults;
pub mod node_monitor;
pub mod nodes;
pub mod oracles;
pub mod plan;
pub mod platform;
pub mod random;
pub mod rehearsal;
pub mod report;
pub mod run;
pub mod scenarios;
pub mod trace;
pub mod transport;
pub mod workload;
pub mod world;
