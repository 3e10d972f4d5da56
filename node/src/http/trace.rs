//! `GET /why/message` traces one message over all nodes. `GET /why/slowest` lists the slowest messages, which
//! can then be traced.

use super::api::query;
use super::problem::Problem;
use super::types::{LongestWait, MessageTrace, SlowMessage, SlowestMessages, TraceRequest, TracedEvent};
use super::why::hex;
use super::{Admin, ok};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::trace::trace_event::{MessageReport, TimelineEntry, TraceEvent};
use multibeam_model::class::{ClassId, PartitionId};
use multibeam_wire::Position;

impl TraceRequest {
    fn parse(&self) -> Option<(PartitionId, Position)> {
        let (class, index) = self.partition.split_once('/')?;
        let (generation, offset) = self.position.split_once(':')?;
        let partition = PartitionId { class: ClassId(class.parse().ok()?), index: index.parse().ok()? };
        Some((partition, Position::new(generation.parse().ok()?, offset.parse().ok()?)))
    }
}

/// `GET /why/message`: answers with a [`MessageTrace`], or with 404 if no node remembers the message.
pub(super) async fn message(
    State(admin): State<Admin>,
    options: Result<UrlQuery<TraceRequest>, QueryRejection>,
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
    // The first query only finds the topic of the message, and the second one collects its events.
    let Some(topic) = ask(None).await?.0.topic else {
        let error = "no node remembers this message; check the partition and position, or raise \
            limits.delivery_history_entries_per_shard to trace older messages";
        return Err(Problem::new(StatusCode::NOT_FOUND, error));
    };
    let (report, silent) = ask(Some(topic.clone())).await?;
    let timeline = report.timeline();
    let start = timeline.first().map_or(0, |entry| entry.ago_us);
    let describe = |(at, entry): (usize, &TimelineEntry)| {
        let EventText { kind, description, .. } = describe_event(entry.event, report.nodes[&entry.node].sent);
        let waited_us = timeline[..at]
            .iter()
            .rfind(|before| before.node == entry.node)
            .map(|before| before.ago_us.abs_diff(entry.ago_us));
        let after_us = start.abs_diff(entry.ago_us);
        TracedEvent { after_us, waited_us, node: hex(entry.node), kind: kind.to_owned(), description }
    };
    Ok(ok(&MessageTrace {
        topic,
        age_ms: start / 1000,
        events: timeline.iter().enumerate().map(describe).collect(),
        sent: report.nodes.values().fold(0_u64, |sum, node| sum.saturating_add(node.sent)),
        longest_wait: longest_wait(&report, &timeline),
        incomplete_nodes: report.incomplete(start).map(hex).collect(),
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

/// The longest time between two trace events of one node. The wait for the leader is left out if the leader's
/// own events show it.
fn longest_wait(report: &MessageReport, timeline: &[TimelineEntry]) -> Option<LongestWait> {
    let has_leader = timeline.iter().any(|entry| entry.event == TraceEvent::Committed);
    let waits = timeline.iter().enumerate().filter_map(|(at, entry)| {
        let is_remote = entry.event == TraceEvent::AtLeader;
        let before = timeline[..at].iter().rfind(|before| {
            (is_remote && before.event == TraceEvent::Forwarded) || before.node == entry.node
        })?;
        let is_of_others = matches!(entry.event, TraceEvent::Answered | TraceEvent::Replicated) && has_leader;
        (!is_of_others).then_some((before.ago_us.abs_diff(entry.ago_us), entry))
    });
    let (duration_us, entry) = waits.max_by_key(|(us, _)| *us).filter(|(us, _)| *us > 0)?;
    let text = describe_event(entry.event, report.nodes[&entry.node].sent);
    Some(LongestWait { duration_us, node: hex(entry.node), description: text.waited_for.to_owned() })
}

/// The words for a trace event.
struct EventText {
    kind: &'static str,
    description: String,
    /// What the message waited for before the event.
    waited_for: &'static str,
}

/// `sent` is the number of subscribers to which the node of the event has sent the message.
fn describe_event(event: TraceEvent, sent: u64) -> EventText {
    let sending = "for a subscriber to be ready to receive it";
    let (kind, description, waited_for) = match event {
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
            let description = format!("sent to the first of {sent} subscribers");
            return EventText { kind: "first_sent", description, waited_for: sending };
        }
        TraceEvent::LastSent => {
            let description = format!("sent to the last of {sent} subscribers");
            return EventText { kind: "last_sent", description, waited_for: sending };
        }
    };
    EventText { kind, description: description.to_owned(), waited_for }
}

/// `GET /why/slowest`: answers with the [`SlowestMessages`] of this node.
pub(super) async fn slowest(State(admin): State<Admin>) -> Result<Response, Problem> {
    let Some(QueryResult::Load { latencies, .. }) = admin.ask(Query::Load).await else {
        return Err(Problem::shards_stalled());
    };
    let slowest = latencies.slowest.iter().map(|slow| SlowMessage::new(slow, latencies.now)).collect();
    Ok(ok(&SlowestMessages { slowest }))
}
