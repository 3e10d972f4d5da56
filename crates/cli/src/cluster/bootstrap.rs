//! `multibeam cluster bootstrap`: one node creates the cluster, the others join it.

use super::super::Failure;
use super::super::admin_client::{AdminArgs, Question};
use clap::Args;
use serde_json::{Value, json};
use std::io::Write;
use std::time::Duration;
use tokio::time::Instant;

/// Nodes that were just started need a moment to connect to each other.
const LINKS_WAIT_MAX: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const EXAMPLES: &str = "Examples:
  multibeam cluster bootstrap
  multibeam cluster bootstrap --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct BootstrapArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Idempotent for the same node.
pub(super) fn bootstrap(args: &BootstrapArgs) -> Result<(), Failure> {
    let answer = crate::run_client(async {
        let deadline = Instant::now() + LINKS_WAIT_MAX;
        loop {
            let answer = args.admin.request(&Question::Change("/cluster/bootstrap", json!({}))).await?;
            if !answer.is_temporary_failure() || Instant::now() >= deadline {
                return Ok(answer.good(args.admin.address())?);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })?;
    let text = if args.json {
        answer
    } else {
        let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        let cluster = answer["cluster"].as_str().unwrap_or_default();
        let state =
            if answer["created"] == true { "created" } else { "exists already, and nothing was changed" };
        format!("cluster {cluster} {state}; 'multibeam cluster status' lists its members\n")
    };
    // Ignore the error if standard output is closed.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(())
}
