//! `multibeam why` and `multibeam presence`: query all nodes about their clients, through the admin server of one node.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::table::table;
use super::values::topic;
use clap::Args;
use serde_json::Value;

const EXAMPLES: &str = "Examples:
  multibeam why 42 user.42.msg
  multibeam why 10.0.0.7 alarm.fire --last 50 --json
  multibeam why --slowest
  multibeam why --message 0/17 1767225600000:42";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct WhyArgs {
    /// The client to look for: the subject of its token, its IP address, or its id as 'multibeam presence' prints it.
    /// An MQTT client can also be named by its client id, as SUBJECT/CLIENT-ID if it has a subject.
    #[arg(required_unless_present_any = ["message", "slowest"], requires = "topic")]
    client: Option<String>,
    /// The topic whose messages the client should have received.
    #[arg(value_parser = topic)]
    topic: Option<String>,
    /// Trace one message instead: when it was accepted, replicated and delivered.
    ///
    /// PARTITION and POSITION are in the output of 'multibeam pub --json' and 'multibeam why --slowest'.
    #[arg(long, num_args = 2, value_names = ["PARTITION", "POSITION"], conflicts_with_all = ["client", "slowest"])]
    message: Option<Vec<String>>,
    /// List this node's slowest messages of the last minute instead, for each stage of delivery.
    #[arg(long, conflicts_with = "client")]
    slowest: bool,
    /// Number of messages to list, at most 100.
    #[arg(long, value_name = "N", default_value_t = 10)]
    last: usize,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  multibeam presence chat.7\n  multibeam presence alarm.fire --limit 10 --json"
)]
pub(super) struct PresenceArgs {
    /// The topic whose subscribers are listed.
    #[arg(value_parser = topic)]
    topic: String,
    /// Number of subscribers to list, at most 1000.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn why(args: &WhyArgs) -> Result<(), Failure> {
    if let Some([partition, position, ..]) = args.message.as_deref() {
        let query = vec![("partition", partition.clone()), ("position", position.clone())];
        print_answer(&ask(&args.admin, &Question::Query("/why/message", query))?, args.json, trace);
        return Ok(());
    }
    let (Some(client), Some(topic)) = (&args.client, &args.topic) else {
        print_answer(&ask(&args.admin, &Question::Look("/why/slowest"))?, args.json, |it| {
            slowest(it, args.last)
        });
        return Ok(());
    };
    let query = vec![("client", client.clone()), ("topic", topic.clone()), ("last", args.last.to_string())];
    print_answer(&ask(&args.admin, &Question::Query("/why", query))?, args.json, |answer| {
        let sessions =
            items(&answer["connections"]).iter().enumerate().map(|(at, session)| describe(at, session));
        let more = if answer["truncated"] == true {
            "this client has more connections than are listed\n"
        } else {
            ""
        };
        let row = |message: &Value| {
            let position = text(&message["position"]);
            let position = message["from"]
                .as_str()
                .map_or(position.clone(), |after| format!("after {after} to {position}"));
            let connection = message["connection"].as_u64().map_or(String::new(), |at| (at + 1).to_string());
            [position, ago(&message["age_ms"]), connection, text(&message["description"])]
        };
        let mut rows = vec![["position", "published", "connection", "verdict"].map(str::to_owned)];
        rows.extend(items(&answer["messages"]).iter().map(row));
        let messages =
            if rows.len() > 1 { table(&rows) } else { format!("{topic} has no retained messages\n") };
        let hint = answer["hint"].as_str().map_or_else(String::new, |hint| format!("{hint}\n"));
        format!("{}{more}{messages}{hint}{}", sessions.collect::<String>(), silent(answer))
    });
    Ok(())
}

fn trace(answer: &Value) -> String {
    let mut rows = vec![["after", "node", "event"].map(str::to_owned)];
    rows.extend(
        items(&answer["events"])
            .iter()
            .map(|it| [millis(&it["after_us"]), text(&it["node"]), text(&it["description"])]),
    );
    let topic = text(&answer["topic"]);
    let age = ago(&answer["age_ms"]);
    let wait = &answer["longest_wait"];
    let mut out = format!(
        "message on {topic}, accepted {age}; number of subscribers it was sent to: {}\n{}",
        answer["sent"],
        table(&rows)
    );
    if !wait.is_null() {
        out += &format!(
            "the longest wait was at node {}: {} {}\n",
            text(&wait["node"]),
            millis(&wait["duration_us"]),
            text(&wait["description"])
        );
    }
    for node in items(&answer["incomplete_nodes"]) {
        out += &format!(
            "the delivery history of node {} does not go back that far; events may be missing\n",
            text(node)
        );
    }
    out + &silent(answer)
}

fn slowest(answer: &Value, last: usize) -> String {
    let mut messages: Vec<&Value> = items(&answer["slowest"]).iter().collect();
    messages.sort_by_key(|message| {
        (message["stage"].as_str(), std::cmp::Reverse(message["duration_us"].as_u64()))
    });
    let mut rows =
        vec![["stage", "took", "ended", "client", "topic", "partition", "position"].map(str::to_owned)];
    for message in
        messages.chunk_by(|a, b| a["stage"] == b["stage"]).flat_map(|stage| stage.iter().take(last))
    {
        let [stage, client, topic, partition, position] =
            ["stage", "client", "topic", "partition", "position"].map(|key| text(&message[key]));
        rows.push([
            stage,
            millis(&message["duration_us"]),
            ago(&message["ago_ms"]),
            client,
            topic,
            partition,
            position,
        ]);
    }
    if messages.is_empty() {
        return "this node had no messages in the last minute\n".to_owned();
    }
    table(&rows)
        + "for details, run 'multibeam why --message PARTITION POSITION' or 'multibeam why CLIENT TOPIC'\n"
}

pub(super) fn millis(us: &Value) -> String {
    us.as_f64().map_or(String::new(), |us| format!("{:.3} ms", us / 1000.0))
}

fn describe(at: usize, session: &Value) -> String {
    let [client, address, node] = ["client", "address", "node"].map(|key| text(&session[key]));
    let subject =
        if session["sub"].is_null() { String::new() } else { format!(" with sub {}", session["sub"]) };
    let ended = &session["ended"];
    let state = if ended.is_null() {
        "open".to_owned()
    } else {
        format!("ended {} ({})", ago(&ended["ago_ms"]), text(&ended["reason"]))
    };
    format!("connection {}: client {client}{subject} from {address} at node {node}, {state}\n", at + 1)
}

pub(super) fn presence(args: &PresenceArgs) -> Result<(), Failure> {
    let query = vec![("topic", args.topic.clone()), ("limit", args.limit.to_string())];
    print_answer(&ask(&args.admin, &Question::Query("/v1/presence", query))?, args.json, |answer| {
        let columns = ["client", "sub", "node"];
        let mut rows = vec![columns.map(str::to_owned)];
        rows.extend(
            items(&answer["subscribers"]).iter().map(|subscriber| columns.map(|key| text(&subscriber[key]))),
        );
        let listed = if rows.len() > 1 { table(&rows) } else { String::new() };
        format!("subscribers of {}: {}\n{listed}{}", args.topic, answer["count"], silent(answer))
    });
    Ok(())
}

pub(super) fn silent(answer: &Value) -> String {
    let line = |node: &Value| {
        format!("node {} did not answer; its clients are missing from this output\n", text(node))
    };
    items(&answer["silent_nodes"]).iter().map(line).collect()
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A subject is chosen by a user, so control characters are escaped, and also those that change the direction of the text.
pub(super) fn text(value: &Value) -> String {
    let is_unsafe =
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let escape = |c: char| if is_unsafe(c) { c.escape_default().to_string() } else { c.to_string() };
    value.as_str().unwrap_or_default().chars().map(escape).collect()
}

fn ago(ms: &Value) -> String {
    ms.as_f64().map_or(String::new(), |ms| format!("{:.1} s ago", ms / 1000.0))
}
