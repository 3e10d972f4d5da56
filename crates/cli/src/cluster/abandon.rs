//! `multibeam cluster abandon`: gives up the in-sync replicas of partitions that are offline.

use super::super::Failure;
use super::super::admin_client::{AdminArgs, Question, ask};
use clap::Args;
use serde_json::{Value, json};
use std::io::{IsTerminal, Write};

const EXAMPLES: &str = "A partition on disk stays offline until one of its in-sync replicas returns, or until you run this command. If those
nodes still have their data directories, start them instead: the messages that only they have are lost permanently.

Examples:
  multibeam cluster abandon
  multibeam cluster abandon --json --admin 127.0.0.1:7490";

/// What happens to partitions on disk that begin a new generation from a copy.
const COPIES: &str = "Partitions on disk continue with the most complete copy that a running node has. Their subscribers get a gap, and
go on from their cursors. Purges that the copy has missed are undone.
";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct AbandonArgs {
    /// Do not ask for confirmation. The command asks only at a terminal.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn abandon(args: &AbandonArgs) -> Result<(), Failure> {
    let explanation = format!(
        "Offline partitions will stop waiting for their in-sync replicas. Those in memory lose their messages.\n{COPIES}"
    );
    if !args.yes && std::io::stdin().is_terminal() {
        super::recover::confirm(&explanation, "give up the replicas")?;
    } else {
        eprint!("{explanation}");
    }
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
            format!("{count} partitions have begun a new generation; subscribers are told about the gap\n")
        }
    }
}
