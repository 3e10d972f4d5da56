//! `multibeam cluster bootstrap`: one node creates the cluster, the others join it.

use super::super::admin_client::AdminArgs;
use anyhow::Result;
use clap::Args;
use multibeam_node::http::types::{BootstrapRequest, BootstrappedCluster};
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
pub(super) fn bootstrap(args: &BootstrapArgs) -> Result<()> {
    let reply = crate::run_client(async {
        let deadline = Instant::now() + LINKS_WAIT_MAX;
        loop {
            let answer = args.admin.request(&BootstrapRequest {}).await?;
            if !answer.is_temporary_failure() || Instant::now() >= deadline {
                return answer.reply(args.admin.address());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })?;
    reply.print(args.json, |BootstrappedCluster { cluster, created }| {
        let state = if created { "created" } else { "exists already, and nothing was changed" };
        format!("cluster {cluster} {state}; 'multibeam cluster status' lists its members\n")
    })
}
