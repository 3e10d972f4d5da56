//! `multibeam groups`: manages consumer groups through the admin server of a node.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::values::filter;
use clap::{Args, Subcommand};

const EXAMPLES: &str = "Stop the members first: those that still run store their progress again.

Examples:
  multibeam groups delete archive 'device.*.telem'
  multibeam groups delete pager alarm.fire --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
pub(super) struct GroupsArgs {
    #[command(subcommand)]
    command: GroupsCommand,
}

#[derive(Debug, Subcommand)]
enum GroupsCommand {
    /// Delete the progress of a consumer group, so that its next member begins with the oldest retained messages.
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
struct DeleteArgs {
    /// Name of the group.
    name: String,
    /// The topic or filter that its members subscribe to.
    #[arg(value_name = "TOPIC|FILTER", value_parser = filter)]
    topic: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn groups(args: &GroupsArgs) -> Result<(), Failure> {
    let GroupsCommand::Delete(DeleteArgs { name, topic, admin, json }) = &args.command;
    let query = vec![("group", name.clone()), ("topic", topic.clone())];
    print_answer(&ask(admin, &Question::Delete("/groups", query))?, *json, |_| {
        format!("group {name} has no stored progress for {topic} now\n")
    });
    Ok(())
}
