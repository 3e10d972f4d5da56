//! `multibeam cluster abandon`: discards the messages of partitions without a reachable replica.

use super::super::Failure;
use super::super::admin_client::{AdminArgs, Question, ask};
use clap::Args;
use serde_json::{Value, json};
use std::io::Write;

const EXAMPLES: &str = "A partition on disk stays offline until one of its in-sync replicas returns, or until you run this command. If those
nodes still have their data directories, start them instead: the command discards their messages permanently.

Examples:
  multibeam cluster abandon
  multibeam cluster abandon --json --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct AbandonArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn abandon(args: &AbandonArgs) -> Result<(), Failure> {
    let answer = ask(&args.admin, &Question::Change("/cluster/abandon", json!({})))?;
    let text = if args.json { answer } else { text_of(&answer) };
    // Ignore the error if standard output is closed.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(())
}

fn text_of(answer: &str) -> String {
    let answer: Value = serde_json::from_str(answer).unwrap_or_default();
    match answer["abandoned"].as_u64() {
        Some(0) | None => "no partition was offline\n".to_owned(),
        Some(count) => {
            format!(
                "{count} partitions are back in service without their messages; subscribers are told about the gap\n"
            )
        }
    }
}
