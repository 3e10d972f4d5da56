//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod access;
mod answers;
mod bench;
mod class_changes;
mod class_files;
mod classes;
mod cli;
mod cluster;
mod cluster_cut_off;
mod cluster_messages;
mod cluster_process;
mod cluster_recovery;
mod cluster_stopped;
#[path = "support/command_line.rs"]
mod command_line;
mod compatibility;
mod console;
#[path = "support/custom_build.rs"]
mod custom_build;
mod defaults;
mod disk;
mod doctor;
mod documents;
mod groups;
mod growing;
mod history;
mod hostile;
mod http_api;
mod identity_provider;
mod json_shape;
mod last_values;
mod links;
mod maintenance;
mod monitor;
mod mqtt;
#[path = "support/node_process.rs"]
mod node_process;
#[path = "support/ports.rs"]
mod ports;
mod process;
#[path = "support/processes.rs"]
mod processes;
#[path = "support/proxy.rs"]
mod proxy;
mod publish;
mod python_client;
mod rooms;
#[path = "support/sdk.rs"]
mod sdk;
mod settings;
mod subscribe;
mod tls;
mod why;
#[path = "support/wire_client.rs"]
mod wire_client;
