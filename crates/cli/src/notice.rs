//! `multibeam notice`: sends a message to all clients of a node, through its admin server.

use super::admin_client::{AdminArgs, ask};
use super::values::topic;
use anyhow::Result;
use clap::Args;
use multibeam_node::http::types::NoticeRequest;

const EXAMPLES: &str = "Examples:
  multibeam notice '$notice.news' 'maintenance at 22:00'
  multibeam notice '$notice.news' 'maintenance at 22:00' --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct NoticeArgs {
    /// Topic of the notice, such as $notice.news. It must belong to the class with on_connect = true, which
    /// is $notice.> by default.
    #[arg(value_parser = topic)]
    topic: String,
    /// Text of the notice.
    text: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn notice(args: &NoticeArgs) -> Result<()> {
    let NoticeArgs { topic, text, admin, json } = args;
    let reply = ask(admin, &NoticeRequest { topic: topic.clone(), text: text.clone() })?;
    reply.print(*json, |receipt| format!("stored in {topic} at {}\n", receipt.position))
}
