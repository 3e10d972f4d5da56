//! `multibeam connections`: the client connections of one node, as its kernel and its shards see them.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::table::table;
use super::values::{span, topic};
use super::why::{items, millis, text};
use clap::Args;
use serde_json::Value;
use std::net::IpAddr;
use std::time::Duration;

const EXAMPLES: &str = "Examples:
  multibeam connections --state half_closed
  multibeam connections --topic alarm.fire --unread 65536 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ConnectionsArgs {
    /// Only connections in this TCP state, such as established, or with this problem.
    ///
    /// The problems are half_closed (only one side has closed the connection), unanswered (the client does not acknowledge
    /// packets), zero_window (the client does not read) and leaked (the socket is open, but the node no longer uses it).
    #[arg(long)]
    state: Option<String>,
    /// Only this client: the subject of its token, its IP address, or its id.
    /// An MQTT client can also be named by its client id, as SUBJECT/CLIENT-ID if it has a subject.
    #[arg(long)]
    client: Option<String>,
    /// Only connections from this peer address, which may be that of a load balancer.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Only subscribers of this topic, whether they subscribed by name or by filter.
    #[arg(long, value_parser = topic)]
    topic: Option<String>,
    /// Only connections with at least this many bytes queued in the kernel, in either direction.
    #[arg(long, value_name = "BYTES")]
    unread: Option<u32>,
    /// Only connections with at least this round-trip time, such as 200ms or 1s.
    #[arg(long, value_name = "TIME", value_parser = span)]
    round_trip: Option<Duration>,
    /// Number of connections to list, at most 1000. Connections with a problem come first.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn connections(args: &ConnectionsArgs) -> Result<(), Failure> {
    let query = [
        ("state", args.state.clone()),
        ("client", args.client.clone()),
        ("address", args.address.map(|address| address.to_string())),
        ("topic", args.topic.clone()),
        ("unread_min", args.unread.map(|bytes| bytes.to_string())),
        ("round_trip_us_min", args.round_trip.map(|time| time.as_micros().min(u32::MAX.into()).to_string())),
        ("limit", Some(args.limit.to_string())),
    ];
    let query = query.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
    print_answer(&ask(&args.admin, &Question::Query("/connections", query))?, args.json, |answer| {
        let head = [
            "client",
            "sub",
            "peer",
            "state",
            "age",
            "unread",
            "unsent",
            "round trip",
            "retransmits",
            "subscriptions",
        ];
        let mut rows = vec![head.map(str::to_owned)];
        rows.extend(items(&answer["connections"]).iter().map(row));
        let count = &answer["count"];
        let listed = rows.len() - 1;
        let tracking = text(&answer["tracking"]);
        format!(
            "{}{listed} of {count} connections; tracking: {tracking}\n",
            if listed > 0 { table(&rows) } else { String::new() }
        )
    });
    Ok(())
}

fn row(connection: &Value) -> [String; 10] {
    let trouble = connection["trouble"].as_str();
    let number = |value: &Value| value.as_u64().map_or(String::new(), |number| number.to_string());
    [
        text(&connection["client"]),
        text(&connection["sub"]),
        text(&connection["peer"]),
        text(&connection["state"]) + &trouble.map_or(String::new(), |trouble| format!(", {trouble}")),
        connection["age_ms"].as_u64().map_or(String::new(), |ms| format!("{} s", ms / 1000)),
        number(&connection["unread_by_node_bytes"]),
        number(&connection["unsent_bytes"]),
        millis(&connection["round_trip_us"]),
        number(&connection["retransmits"]),
        number(&connection["subscriptions"]),
    ]
}
