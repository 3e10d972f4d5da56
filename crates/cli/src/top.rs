//! `multibeam top`: the users that take the most of one node.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::table::table;
use super::why::{items, millis, text};
use clap::Args;
use serde_json::Value;

const EXAMPLES: &str = "A user is identified by the subject of its token, or by its IP address if it has no token. The column 'bytes' is the memory
that the node holds for the user. The column 'work' estimates the CPU time spent on the user's recent requests; it halves
every 10 seconds.

Examples:
  multibeam top
  multibeam top --limit 3 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct TopArgs {
    /// List the top N users by memory, the top N by connections and the top N by work. N is at most 100.
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn top(args: &TopArgs) -> Result<(), Failure> {
    let question = Question::Query("/top", vec![("limit", args.limit.to_string())]);
    print_answer(&ask(&args.admin, &question)?, args.json, |answer| {
        let mut rows = vec![["sub", "address", "bytes", "connections", "work"].map(str::to_owned)];
        rows.extend(items(&answer["users"]).iter().map(row));
        table(&rows)
    });
    Ok(())
}

fn row(user: &Value) -> [String; 5] {
    [
        text(&user["sub"]),
        text(&user["address"]),
        user["bytes"].to_string(),
        user["connections"].to_string(),
        millis(&user["work_us"]),
    ]
}
