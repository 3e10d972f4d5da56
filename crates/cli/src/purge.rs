//! `multibeam purge`: removes the retained messages and the last value of a topic.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::values::topic;
use clap::Args;
use serde_json::json;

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

pub(super) fn purge(args: &PurgeArgs) -> Result<(), Failure> {
    let PurgeArgs { topic, admin, json } = args;
    let answer = ask(admin, &Question::Change("/v1/purge", json!({ "topic": topic })))?;
    print_answer(&answer, *json, |receipt| {
        format!(
            "purged the messages of {topic} before {}\n",
            receipt["position"].as_str().unwrap_or_default()
        )
    });
    Ok(())
}
