//! `multibeam notice`: sends a message to all clients of a node, through its admin server.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask};
use super::values::topic;
use clap::Args;
use serde_json::{Value, json};
use std::io::Write;

const EXAMPLES: &str = "Examples:
  multibeam notice sys.news 'maintenance at 22:00'
  multibeam notice sys.news 'maintenance at 22:00' --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct NoticeArgs {
    /// Topic of the class that all clients are subscribed to, such as sys.news.
    #[arg(value_parser = topic)]
    topic: String,
    /// The message.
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
    let text = if *json {
        answer
    } else {
        let stored: Value = serde_json::from_str(&answer).unwrap_or_default();
        format!("stored in {topic} at {}:{}\n", stored["generation"], stored["offset"])
    };
    // A closed output is no failure.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(())
}
