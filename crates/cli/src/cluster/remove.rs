//! `multibeam cluster remove`: removes a node that is gone for good.

use super::super::admin_client::{AdminArgs, ask};
use anyhow::Result;
use clap::Args;
use multibeam_node::http::types::RemoveRequest;

const EXAMPLES: &str = "Examples:
  multibeam cluster remove 10.0.0.3:7401
  multibeam cluster remove 1d2bb0ec65c1e6a4 --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct RemoveArgs {
    /// The node to remove: its 16-digit id or its link address, as shown by 'multibeam cluster status'.
    node: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn remove(args: &RemoveArgs) -> Result<()> {
    let reply = ask(&args.admin, &RemoveRequest { node: args.node.clone() })?;
    reply.print(args.json, |answer| format!("removed node {}\n", answer.removed))
}
