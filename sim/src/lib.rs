//! Deterministic simulation of Multibeam nodes and their clients.
//!
//! [`draw::plan`] draws a plan from a seed, and [`run::run_plan`] runs it. Each simulated host runs either
//! `multibeam_node::run`, the same function as the binary, or real and hostile clients.
//!
//! The modules are layers. Each imports only those that are listed before it, and `node/tests/layers.rs`
//! checks that.
//!
//! | module | role |
//! | --- | --- |
//! | [`random`], [`entropy`], [`heap`], [`trace`], [`log`], [`frames`] | tools that know nothing of a run |
//! | [`plan`] | everything that is decided before a run, as plain data |
//! | [`history`] | what the clients have observed, and what has really happened to the machines |
//! | [`oracles`] | the guarantees, as functions of a plan's settings and a history |
//! | [`platform`] | the simulated machines on which nodes run |
//! | [`monitors`] | checks that look into the running nodes |
//! | [`clients`] | the workload, hostile clients, scenarios and the operator |
//! | [`run`] | starts the hosts, causes the faults and waits for the recovery |
//! | [`draw`], [`rehearsal`] | make plans from a seed, or from the settings of an operator |
//! | [`commands`] | the command line |
//!
//! Equal seeds give equal bytes: see [`trace`] and [`entropy`].

#[cfg(not(any(tokio_unstable, doc, doctest)))]
compile_error!(
    "build with `--cfg tokio_unstable` (.cargo/config.toml sets it; a RUSTFLAGS variable replaces that): the \
     simulated hosts' runtimes are seeded only with it"
);

pub mod clients;
pub mod commands;
pub mod draw;
pub mod entropy;
pub mod frames;
pub mod heap;
pub mod history;
pub mod log;
pub mod monitors;
pub mod oracles;
pub mod plan;
pub mod platform;
pub mod random;
pub mod rehearsal;
pub mod run;
pub mod trace;
