//! `multibeam ready`: the readiness check as a command, for containers without `curl`.

use super::admin_client::AdminArgs;
use super::{run_client, values};
use anyhow::{Result, anyhow};
use clap::Args;
use multibeam_node::http::types::{Readiness, ReadinessRequest};
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const EXAMPLES: &str = "Examples:
  multibeam ready
  multibeam ready --wait 30s --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ReadyArgs {
    /// If the node is not running or not ready, keep checking for this long, such as 30s or 5m.
    #[arg(long, value_name = "TIME", value_parser = values::span)]
    wait: Option<Duration>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn ready(args: &ReadyArgs) -> Result<()> {
    run_client(async {
        let deadline = Instant::now() + args.wait.unwrap_or_default();
        loop {
            match check(&args.admin).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    })
}

async fn check(admin: &AdminArgs) -> Result<()> {
    let node = admin.address();
    let answer = admin.request(&ReadinessRequest {}).await?;
    match answer.body() {
        Some(Readiness { why, .. }) if !answer.is_good() => Err(anyhow!("{node} is not ready: {why}")),
        Some(_) | None => answer.good(node).map(drop),
    }
}
