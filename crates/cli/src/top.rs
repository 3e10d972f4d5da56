//! `multibeam top`: the users that take the most of one node.

use super::admin_client::{AdminArgs, ask};
use super::table::table;
use crate::output::{cell, millis};
use anyhow::Result;
use clap::Args;
use multibeam_node::http::types::{TopRequest, UserLoad};

const EXAMPLES: &str =
    "A user is identified by the subject of its token, or by its IP address if it has no token. The column \
     'bytes' is the memory
that the node holds for the user. The column 'work' estimates the CPU time spent on the user's \
    recent requests; it halves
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

pub(super) fn top(args: &TopArgs) -> Result<()> {
    ask(&args.admin, &TopRequest { limit: Some(args.limit) })?.print(args.json, |top| {
        let mut rows = vec![["sub", "address", "bytes", "connections", "work"].map(str::to_owned)];
        rows.extend(top.users.into_iter().map(row));
        table(&rows)
    })
}

fn row(UserLoad { sub, address, bytes, connections, work_us }: UserLoad) -> [String; 5] {
    [cell(sub), cell(address), bytes.to_string(), connections.to_string(), millis(work_us)]
}
