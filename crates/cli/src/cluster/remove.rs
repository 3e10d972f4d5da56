//! `multibeam cluster remove`: removes a node that is gone for good.

use super::super::Failure;
use super::super::admin_client::{AdminArgs, Question, ask};
use clap::Args;
use serde_json::json;
use std::io::Write;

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

pub(super) fn remove(args: &RemoveArgs) -> Result<(), Failure> {
    let answer = ask(&args.admin, &Question::Change("/cluster/remove", json!({ "node": args.node })))?;
    let text = if args.json { answer } else { format!("removed node {}\n", args.node) };
    // Ignore the error if standard output is closed.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(())
}
