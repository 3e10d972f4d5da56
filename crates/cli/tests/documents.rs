//! Keeps the Markdown files of the repository true.
//!
//! * `parts` compares generated parts and included code with their sources. `just docs` rewrites them.
//! * `examples` checks commands, configurations and the output of commands.
//! * `alerts` compares the rules for Prometheus with those of the node. `just docs` rewrites them too.
//! * `links` checks links, images and anchors.
//!
//! The other modules generate the parts of `docs/reference`.

#![allow(clippy::wildcard_enum_match_arm, reason = "each check concerns a few of many kinds of events")]

mod alerts;
mod commands;
mod errors;
mod examples;
mod http_api;
mod links;
mod markdown;
mod metrics;
mod parts;
mod settings;
