//! `multibeam purge`: removes the retained messages and the last value of a topic.

use super::admin_client::{AdminArgs, ask};
use super::values::topic;
use anyhow::Result;
use clap::Args;
use multibeam_node::http::types::PurgeRequest;

const EXAMPLES: &str = "Examples:
  multibeam purge user.42.msg
  multibeam purge chat.7.msg --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct PurgeArgs {
    /// The topic. One empty message with the header $purged takes the place of its messages.
    #[arg(value_parser = topic)]
    topic: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn purge(args: &PurgeArgs) -> Result<()> {
    let PurgeArgs { topic, admin, json } = args;
    let reply = ask(admin, &PurgeRequest { topic: topic.clone(), sub: None })?;
    reply.print(*json, |receipt| format!("purged the messages of {topic} before {}\n", receipt.position))
}
