//! `multibeam groups`: lists and deletes consumer groups through the admin server of a node.

use super::admin_client::{AdminArgs, ask};
use super::table::table;
use super::values::filter;
use crate::output::{cell, silent};
use anyhow::Result;
use clap::{Args, Subcommand};
use multibeam_node::http::types::{DeleteGroupRequest, GroupMember, Groups, GroupsRequest};

const LIST_EXAMPLES: &str =
    "The lag is the number of messages that a group has not acknowledged. A lag with '<=' is an upper bound,
because it may also count messages of other topics. This is the case for a very large backlog.

Examples:
  multibeam groups
  multibeam groups --name archive --json";

const EXAMPLES: &str =
    "Stop the members of the group first. A member that is still running may store its progress again.

Examples:
  multibeam groups delete archive 'device.*.telem'
  multibeam groups delete pager alarm.fire --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
#[command(after_help = LIST_EXAMPLES, args_conflicts_with_subcommands = true)]
pub(super) struct GroupsArgs {
    #[command(subcommand)]
    command: Option<GroupsCommand>,
    /// Show only the groups with this name, and list their members.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum GroupsCommand {
    /// Delete the progress of a consumer group, so that its next member begins with the oldest retained
    /// messages.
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

pub(super) fn groups(args: &GroupsArgs) -> Result<()> {
    let Some(GroupsCommand::Delete(DeleteArgs { name, topic, admin, json })) = &args.command else {
        let reply = ask(&args.admin, &GroupsRequest { group: args.name.as_deref().map(Into::into) })?;
        return reply.print(args.json, |answer| describe(&answer, args.name.is_some()));
    };
    let reply = ask(admin, &DeleteGroupRequest { group: name.clone(), topic: topic.clone() })?;
    reply.print(*json, |_| format!("deleted the progress of group {name} for {topic}\n"))
}

fn describe(answer: &Groups, lists_members: bool) -> String {
    let mut groups = vec![["group", "topic", "order", "members", "lag"].map(str::to_owned)];
    let mut members = vec![["client", "sub", "address", "node", "lanes", "topic"].map(str::to_owned)];
    for group in &answer.groups {
        let topic = group.topic.to_string();
        let lag = format!("{}{}", if group.lag_is_upper_bound { "<= " } else { "" }, group.lag);
        let order = if group.unordered { "none" } else { "by key" };
        groups.push([
            group.group.to_string(),
            topic.clone(),
            order.to_owned(),
            group.members.len().to_string(),
            lag,
        ]);
        members.extend(group.members.iter().map(|GroupMember { identity, node, lanes }| {
            let [client, address, node] = [&identity.client, &identity.address, node].map(String::clone);
            [client, cell(identity.sub.as_ref()), address, node, lanes.to_string(), topic.clone()]
        }));
    }
    let none =
        if lists_members { "no consumer group has this name\n" } else { "there are no consumer groups\n" };
    let mut out = if groups.len() > 1 { table(&groups) } else { none.to_owned() };
    if lists_members && members.len() > 1 {
        out += &format!("\n{}", table(&members));
    }
    if answer.truncated {
        out += "there are more groups; select one with --name\n";
    }
    out + &silent(&answer.silent_nodes)
}
