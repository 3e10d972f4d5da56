//! `GET /why/message` traces one message over all nodes. `GET /why/slowest` lists the slowest messages, which can then
//! be traced.

use super::api::query;
use super::problem::Problem;
use super::why::{hex, timed};
use super::{Admin, json};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::trace_event::{MessageReport, TimelineEntry, TraceEvent};
use multibeam_proto::{ClassId, PartitionId, Query, QueryResult};
use multibeam_wire::Position;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    partition: String,
    position: String,
}

impl Options {
    fn parse(&self) -> Option<(PartitionId, Position)> {
        let (class, index) = self.partition.split_once('/')?;
        let (generation, offset) = self.position.split_once(':')?;
        let partition = PartitionId { class: ClassId(class.parse().ok()?), index: index.parse().ok()? };
        Some((partition, Position::new(generation.parse().ok()?, offset.parse().ok()?)))
    }
}

pub(super) async fn message(
    State(admin): State<Admin>,
    options: Result<UrlQuery<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let malformed =
        || Problem::malformed("expected a partition such as 0/17, and a position such as 1767225600000:42");
    let (partition, position) = query(options)?.parse().ok_or_else(malformed)?;
    let ask = async |topic| match admin
        .cluster
        .ask(|reply| Request::Query(Query::Message { partition, position, topic }, reply))
        .await
    {
        Ok(ClusterAnswer { result: Some(QueryResult::Message(report)), silent }) => Ok((report, silent)),
        Ok(_) => Err(Problem::no_node_answered()),
        Err(error) => Err(Problem::unavailable(error)),
    };
    let Some(topic) = ask(None).await?.0.topic else {
        let error = "no node remembers this message; check the partition and position, or raise limits.delivery_history_entries_per_shard to trace older messages";
        return Err(Problem::new(StatusCode::NOT_FOUND, error));
    };
    let (report, silent) = ask(Some(topic.clone())).await?;
    let timeline = report.timeline();
    let start = timeline.first().map_or(0, |entry| entry.ago_us);
    let describe = |(at, entry): (usize, &TimelineEntry)| {
        let (event, text, _) = describe_event(entry.event, report.nodes[&entry.node].sent);
        let waited_us = timeline[..at]
            .iter()
            .rfind(|it| it.node == entry.node)
            .map(|before| before.ago_us.abs_diff(entry.ago_us));
        json!({ "after_us": start.abs_diff(entry.ago_us), "waited_us": waited_us, "node": hex(entry.node), "type": event, "description": text })
    };
    let body = json!({
        "topic": topic.as_str(),
        "age_ms": start / 1000,
        "events": timeline.iter().enumerate().map(describe).collect::<Value>(),
        "sent": report.nodes.values().fold(0_u64, |sum, node| sum.saturating_add(node.sent)),
        "longest_wait": longest_wait(&report, &timeline),
        "incomplete_nodes": report.incomplete(start).map(hex).collect::<Value>(),
        "silent_nodes": silent.into_iter().map(hex).collect::<Value>(),
    });
    Ok(json(StatusCode::OK, &body))
}

/// The longest time between two trace events of one node. The wait for the leader is left out if the leader's own
/// events show it.
fn longest_wait(report: &MessageReport, timeline: &[TimelineEntry]) -> Value {
    let has_leader = timeline.iter().any(|entry| entry.event == TraceEvent::Committed);
    let waits = timeline.iter().enumerate().filter_map(|(at, entry)| {
        let is_remote = entry.event == TraceEvent::AtLeader;
        let before = timeline[..at]
            .iter()
            .rfind(|it| (is_remote && it.event == TraceEvent::Forwarded) || it.node == entry.node)?;
        let is_of_others = matches!(entry.event, TraceEvent::Answered | TraceEvent::Replicated) && has_leader;
        (!is_of_others).then_some((before.ago_us.abs_diff(entry.ago_us), entry))
    });
    waits.max_by_key(|(us, _)| *us).filter(|(us, _)| *us > 0).map_or(Value::Null, |(us, entry)| {
        json!({ "duration_us": us, "node": hex(entry.node), "description": describe_event(entry.event, report.nodes[&entry.node].sent).2 })
    })
}

/// The name of a trace event, its description, and what the message waited for before it.
fn describe_event(event: TraceEvent, sent: u64) -> (&'static str, String, &'static str) {
    let sending = "for a subscriber to be ready to receive it";
    let (name, text, wait) = match event {
        TraceEvent::Accepted => {
            ("accepted", "accepted from the publisher", "for the publisher to send it again")
        }
        TraceEvent::AtHomeShard => (
            "at_home_shard",
            "reached the shard that handles its partition",
            "for the shard that handles its partition",
        ),
        TraceEvent::Forwarded => ("forwarded", "forwarded to the leader", "for a reachable leader"),
        TraceEvent::AtLeader => ("at_leader", "received by the leader", "on the link to the leader"),
        TraceEvent::Appended => ("appended", "stored by the leader", "for the leader to store it"),
        TraceEvent::Replicated => ("replicated", "stored by a replica", "for the leader"),
        TraceEvent::Committed => {
            ("committed", "committed", "for the replicas to confirm it, or for the leader to renew its lease")
        }
        TraceEvent::CommitKnown => {
            ("commit_known", "known to be committed", "for the leader to report the commit")
        }
        TraceEvent::Answered => ("answered", "acknowledged to the publisher", "for the leader's answer"),
        TraceEvent::FirstSent if sent == 1 => ("first_sent", "sent to 1 subscriber", sending),
        TraceEvent::FirstSent => {
            return ("first_sent", format!("sent to the first of {sent} subscribers"), sending);
        }
        TraceEvent::LastSent => {
            return ("last_sent", format!("sent to the last of {sent} subscribers"), sending);
        }
    };
    (name, text.to_owned(), wait)
}

pub(super) async fn slowest(State(admin): State<Admin>) -> Result<Response, Problem> {
    let Some(QueryResult::Load { latencies, .. }) = admin.ask(Query::Load).await else {
        return Err(Problem::shards_stalled());
    };
    let slowest: Value = latencies.slowest.iter().map(|slow| timed(slow, latencies.now)).collect();
    Ok(json(StatusCode::OK, &json!({ "slowest": slowest })))
}
