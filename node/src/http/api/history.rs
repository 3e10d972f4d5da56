//! `GET /v1/history`: one page of the retained messages of a topic or filter.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::{Admin, json};
use super::{ANSWER_MAX, events, query};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_client::{Event, PartitionId, Position, Start, Subscription};
use multibeam_wire::ErrorCode;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

const EVENTS: RangeInclusive<usize> = 1..=1000;
const EVENTS_DEFAULT: usize = 100;

/// A page ends with the message that brings its bodies to this length.
const PAGE_BYTES: usize = 256 * 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    topic: String,
    after: Option<String>,
    limit: Option<usize>,
}

pub(super) async fn history(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<Query<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let _share = admin.api.requests.take(&caller)?;
    let Options { topic, after, limit } = query(options)?;
    let limit = Some(limit.unwrap_or(EVENTS_DEFAULT)).filter(|limit| EVENTS.contains(limit));
    let limit = limit.ok_or_else(|| Problem::malformed(format!("limit must be 1 to {}", EVENTS.end())))?;
    let start = after.as_deref().map(events::cursor).transpose()?.map_or(Start::First, Start::After);
    let client = admin.api.client(&caller, None);
    let mut subscription = client.subscribe(&topic, start)?.with_progress();
    let page = tokio::select! {
        biased;
        problem = events::ended(&client) => return Err(problem),
        page = read(&mut subscription, limit) => page?,
        () = tokio::time::sleep(ANSWER_MAX) => {
            return Err(Problem::refused(ErrorCode::Deadline, "the history did not arrive in time; retry"));
        }
    };
    Ok(json(StatusCode::OK, &page))
}

async fn read(subscription: &mut Subscription, limit: usize) -> Result<Value, Problem> {
    // The partitions that still have unread events, each with its newest position when the request began.
    let mut open: BTreeMap<PartitionId, Position> = BTreeMap::new();
    let (mut events, mut bytes) = (Vec::new(), 0);
    loop {
        let event =
            subscription.next().await.ok_or_else(|| Problem::unavailable("the history broke off; retry"))?;
        let reached = match &event {
            Event::Subscribed { parts } => {
                let unread = parts.iter().filter(|part| part.gap || part.from < part.head);
                open.extend(unread.map(|part| (part.partition, part.head)));
                None
            }
            Event::Unreachable { .. } => {
                return Err(Problem::refused(ErrorCode::Offline, ErrorCode::Offline.sentence()));
            }
            Event::Message(message) => {
                bytes += message.body.len();
                Some((message.partition, message.position))
            }
            Event::Gap { partition, to, .. } | Event::Progress { partition, to } => Some((*partition, *to)),
            Event::Ended(_) | _ => None,
        };
        let json = events::to_json(subscription.topic(), &event)?;
        if let Some((partition, position)) = reached {
            events.extend((!matches!(event, Event::Progress { .. })).then_some(json));
            open.retain(|other, head| *other != partition || position < *head);
        }
        if open.is_empty() || events.len() == limit || bytes >= PAGE_BYTES {
            let cursor = subscription.cursor().map(|cursor| cursor.to_string());
            return Ok(serde_json::json!({ "events": events, "cursor": cursor, "more": !open.is_empty() }));
        }
    }
}
