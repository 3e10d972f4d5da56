//! `multibeam sessions`: lists, shows and deletes the persistent sessions of MQTT through the admin server of a node.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::table::table;
use super::why::{items, silent, text};
use clap::{Args, Subcommand};
use serde_json::Value;

const LIST_EXAMPLES: &str = "The name of a session is its client id, or SUBJECT/CLIENT-ID if its client has a subject. 'unread' counts the
retained messages that wait for the session. A number with '<=' is an upper bound, because it may also count messages of
other topics. For a connected client, the numbers are those of its last save, which may be five seconds ago.

Examples:
  multibeam sessions
  multibeam sessions panel
  multibeam sessions plant-7/ --json";

const DELETE_EXAMPLES: &str = "A client that is connected is disconnected, and its will is discarded. It gets a new session when it returns.

Examples:
  multibeam sessions delete panel
  multibeam sessions delete plant-7/oven --admin 127.0.0.1:7490 --json";

#[derive(Debug, Args)]
#[command(after_help = LIST_EXAMPLES, args_conflicts_with_subcommands = true)]
pub(super) struct SessionsArgs {
    #[command(subcommand)]
    command: Option<SessionsCommand>,
    /// Show the sessions whose names begin with this, or the one with this id, and list their subscriptions.
    prefix: Option<String>,
    /// Continue a long list after this name.
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum SessionsCommand {
    /// Delete a persistent session with its subscriptions.
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
#[command(after_help = DELETE_EXAMPLES)]
struct DeleteArgs {
    /// Name or id of the session.
    session: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn sessions(args: &SessionsArgs) -> Result<(), Failure> {
    if let Some(SessionsCommand::Delete(DeleteArgs { session, admin, json })) = &args.command {
        let answer = ask(admin, &Question::Delete("/sessions", vec![("session", session.clone())]))?;
        print_answer(&answer, *json, |answer| {
            format!("deleted the session {}\n", printable(&answer["name"]))
        });
        return Ok(());
    }
    let parameters = [("prefix", &args.prefix), ("after", &args.after)];
    let query = parameters.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect();
    let answer = ask(&args.admin, &Question::Query("/sessions", query))?;
    print_answer(&answer, args.json, |answer| describe(answer, args.prefix.is_some()));
    Ok(())
}

fn describe(answer: &Value, lists_subscriptions: bool) -> String {
    let listed = items(&answer["sessions"]);
    let mut sessions =
        vec![["session", "state", "subscriptions", "unread", "in flight", "id"].map(str::to_owned)];
    let mut subscriptions = vec![["session", "filter", "qos", "unread"].map(str::to_owned)];
    for session in listed {
        let name = printable(&session["name"]);
        let own = items(&session["subscriptions"]);
        let count = own.len().to_string();
        let in_flight = session["in_flight"].to_string();
        sessions.push([
            name.clone(),
            state(session),
            count,
            unread(session),
            in_flight,
            text(&session["id"]),
        ]);
        subscriptions.extend(
            own.iter().map(|it| [name.clone(), printable(&it["filter"]), it["qos"].to_string(), unread(it)]),
        );
    }
    let Some(last) = listed.last() else {
        return "no persistent session was found\n".to_owned() + &silent(answer);
    };
    let mut out = table(&sessions);
    if lists_subscriptions && subscriptions.len() > 1 {
        out += &format!("\n{}", table(&subscriptions));
    }
    let more = answer["count"].as_u64().unwrap_or(0).saturating_sub(listed.len() as u64);
    if more > 0 {
        out += &format!(
            "there are {more} more sessions; continue with --after '{}'\n",
            printable(&last["name"])
        );
    }
    out + &silent(answer)
}

/// Clients choose their ids and filters, so control characters must not reach the terminal.
fn printable(value: &Value) -> String {
    text(value).replace(char::is_control, "\u{fffd}")
}

fn state(session: &Value) -> String {
    match (session["node"].as_str(), session["expires_in_s"].as_u64()) {
        (Some(node), _) => format!("connected to {node}"),
        (None, None) => "offline".to_owned(),
        (None, Some(seconds @ ..120)) => format!("offline, ends in {seconds} s"),
        (None, Some(seconds @ ..7200)) => format!("offline, ends in {} min", seconds / 60),
        (None, Some(seconds)) => format!("offline, ends in {} h", seconds / 3600),
    }
}

fn unread(row: &Value) -> String {
    match row["unread"].as_u64() {
        None => "unknown".to_owned(),
        Some(count) if row["unread_is_upper_bound"] == true => format!("<= {count}"),
        Some(count) => count.to_string(),
    }
}
