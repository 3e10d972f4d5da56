//! `multibeam log-level`: shows or changes what a running node logs.

use super::admin_client::{AdminArgs, ask};
use anyhow::Result;
use clap::Args;
use multibeam_node::config::LogFilter;
use multibeam_node::http::types::{LogLevels, LogLevelsRequest};

const EXAMPLES: &str = "Examples:
  multibeam log-level
  multibeam log-level replication=debug,delivery=debug
  multibeam log-level info --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct LogLevelArgs {
    /// A level, or MODULE=LEVEL, or a list of those. It replaces the previous change, and lasts until the
    /// node restarts. The modules are clients, delivery, retention, replication, store, mqtt, services,
    /// cluster, links and raft.
    #[arg(value_parser = checked)]
    levels: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Keeps the text, because a parsed filter is printed with a general level even if none was given.
fn checked(levels: &str) -> Result<String> {
    levels.parse::<LogFilter>()?;
    Ok(levels.to_owned())
}

pub(super) fn log_level(args: &LogLevelArgs) -> Result<()> {
    let reply = match &args.levels {
        Some(levels) => ask(&args.admin, &LogLevels { levels: levels.clone() })?,
        None => ask(&args.admin, &LogLevelsRequest {})?,
    };
    reply.print(args.json, |LogLevels { levels }| format!("{levels}\n"))
}
