//! `GET /why/message` traces one message over all nodes. `GET /why/slowest` lists the slowest messages, which can then
//! be traced.

use super::api::query;
use super::problem::Problem;
use super::why::{hex, timed};
use super::{Admin, json};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::stations::{MessageReport, Station, Stop};
use multibeam_proto::{ClassId, Finding, PartitionId, Question};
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
        let ((class, index), (generation, offset)) =
            (self.partition.split_once('/')?, self.position.split_once(':')?);
        let partition = PartitionId { class: ClassId(class.parse().ok()?), index: index.parse().ok()? };
        Some((partition, Position::new(generation.parse().ok()?, offset.parse().ok()?)))
    }
}

pub(super) async fn message(
    State(admin): State<Admin>,
    options: Result<Query<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let malformed =
        || Problem::malformed("expected a partition such as 4/17, and a position such as 1767225600000:42");
    let (partition, position) = query(options)?.parse().ok_or_else(malformed)?;
    let ask = async |topic| match admin
        .cluster
        .ask(|reply| Request::Query(Question::Message { partition, position, topic }, reply))
        .await
    {
        Ok(ClusterAnswer { result: Some(Finding::Message(report)), silent }) => Ok((report, silent)),
        Ok(_) => Err(Problem::unavailable("no node has answered; retry")),
        Err(error) => Err(Problem::unavailable(error)),
    };
    let Some(topic) = ask(None).await?.0.topic else {
        let error = "no node remembers this message: it was not stored, or is older than the delivery history (delivery_history_entries_per_shard)";
        return Err(Problem::new(StatusCode::NOT_FOUND, error));
    };
    let (report, silent) = ask(Some(topic.clone())).await?;
    let stops = report.stops();
    let start = stops.first().map_or(0, |stop| stop.ago_us);
    let describe = |(at, stop): (usize, &Stop)| {
        let (station, text, _) = describe_event(stop.station, report.nodes[&stop.node].sent);
        let waited_us = stops[..at]
            .iter()
            .rfind(|it| it.node == stop.node)
            .map(|before| before.ago_us.abs_diff(stop.ago_us));
        json!({ "after_us": start.abs_diff(stop.ago_us), "waited_us": waited_us, "node": hex(stop.node), "event": station, "text": text })
    };
    let body = json!({
        "topic": topic.as_str(),
        "age_ms": start / 1000,
        "events": stops.iter().enumerate().map(describe).collect::<Value>(),
        "sent": report.nodes.values().fold(0_u64, |sum, node| sum.saturating_add(node.sent)),
        "longest_wait": longest_wait(&report, &stops),
        "incomplete_nodes": report.incomplete(start).map(hex).collect::<Value>(),
        "silent_nodes": silent.into_iter().map(hex).collect::<Value>(),
    });
    Ok(json(StatusCode::OK, &body))
}

/// The longest time between two trace events of one node. The wait for the leader is left out if the leader's own
/// events show it.
fn longest_wait(report: &MessageReport, stops: &[Stop]) -> Value {
    let has_leader = stops.iter().any(|stop| stop.station == Station::Committed);
    let waits = stops.iter().enumerate().filter_map(|(at, stop)| {
        let is_remote = stop.station == Station::AtLeader;
        let before = stops[..at]
            .iter()
            .rfind(|it| (is_remote && it.station == Station::Forwarded) || it.node == stop.node)?;
        let is_of_others = matches!(stop.station, Station::Answered | Station::Replicated) && has_leader;
        (!is_of_others).then_some((before.ago_us.abs_diff(stop.ago_us), stop))
    });
    waits.max_by_key(|(us, _)| *us).filter(|(us, _)| *us > 0).map_or(Value::Null, |(us, stop)| {
        json!({ "us": us, "node": hex(stop.node), "text": describe_event(stop.station, report.nodes[&stop.node].sent).2 })
    })
}

/// The name of a trace event, its description, and what the message waited for before it.
fn describe_event(station: Station, sent: u64) -> (&'static str, String, &'static str) {
    let sending = "for a subscriber: its credit, its socket, or its subscription";
    let (name, text, wait) = match station {
        Station::Accepted => ("accepted", "accepted from the publisher", "for the publisher to repeat it"),
        Station::AtHomeShard => ("at_home_shard", "at the home shard of its partition", "for its home shard"),
        Station::Forwarded => ("forwarded", "forwarded to the leader", "for a leader, or the link to it"),
        Station::AtLeader => ("at_leader", "received by the leader", "on the link to the leader"),
        Station::Appended => ("appended", "stored by the leader", "for the leader to take it"),
        Station::Replicated => ("replicated", "stored by a replica", "for the leader"),
        Station::Committed => ("committed", "committed", "for the replicas, or the lease of the leader"),
        Station::CommitKnown => ("commit_known", "known to be committed", "for the commit of the leader"),
        Station::Answered => ("answered", "acknowledged to the publisher", "for the answer of the leader"),
        Station::FirstSent if sent == 1 => ("first_sent", "sent to 1 subscriber", sending),
        Station::FirstSent => {
            return ("first_sent", format!("sent to the first of {sent} subscribers"), sending);
        }
        Station::LastSent => {
            return ("last_sent", format!("sent to the last of {sent} subscribers"), sending);
        }
    };
    (name, text.to_owned(), wait)
}

pub(super) async fn slowest(State(admin): State<Admin>) -> Result<Response, Problem> {
    let Some(Finding::Load { latencies, .. }) = admin.ask(Question::Load).await else {
        return Err(Problem::unavailable("the shards did not answer; see /healthz"));
    };
    let slowest: Value = latencies.slowest.iter().map(|slow| timed(slow, latencies.now)).collect();
    Ok(json(StatusCode::OK, &json!({ "slowest": slowest })))
}
