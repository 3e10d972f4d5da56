//! `multibeam notice`: sends a message to all clients of a node, through its admin server.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::values::topic;
use clap::Args;
use serde_json::json;

const EXAMPLES: &str = "Examples:
  multibeam notice '$notice.news' 'maintenance at 22:00'
  multibeam notice '$notice.news' 'maintenance at 22:00' --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct NoticeArgs {
    /// Topic of the notice, such as $notice.news. It must belong to the class with on_connect = true, which is $notice.> by default.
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

pub(super) fn notice(args: &NoticeArgs) -> Result<(), Failure> {
    let NoticeArgs { topic, text, admin, json } = args;
    let answer = ask(admin, &Question::Change("/publish", json!({ "topic": topic, "text": text })))?;
    print_answer(&answer, *json, |receipt| {
        format!("stored in {topic} at {}\n", receipt["position"].as_str().unwrap_or_default())
    });
    Ok(())
}
