//! `DELETE /groups`: deletes the progress of a consumer group, which is a last value for each partition that it reads.

use super::api::query;
use super::notice::store;
use super::problem::Problem;
use super::server::LIMITS;
use super::{Admin, BODY_TIMEOUT, json};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::{Properties, PublishRequest, progress_topics};
use serde::Deserialize;
use std::time::Duration;

/// Time to delete the progress of all partitions, one after the other.
const DELETE_MAX: Duration = Duration::from_secs(8);

const _: () = assert!(BODY_TIMEOUT.as_secs() + DELETE_MAX.as_secs() < LIMITS.answer.as_secs());

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Group {
    group: String,
    /// The topic or filter that the members subscribe to.
    topic: String,
}

pub(super) async fn delete(
    State(admin): State<Admin>,
    parameters: Result<Query<Group>, QueryRejection>,
) -> Result<Response, Problem> {
    let Group { group, topic } = query(parameters)?;
    let classes =
        admin.control.classes().ok_or_else(|| Problem::unavailable("this node belongs to no cluster yet"))?;
    let topics =
        progress_topics(&classes, &group, &topic).map_err(|code| Problem::refused(code, code.sentence()))?;
    let (partitions, deadline) = (topics.len(), tokio::time::Instant::now() + DELETE_MAX);
    for (deleted, topic) in topics.into_iter().enumerate() {
        let home = classes.partition_of(&topic).home(admin.shards);
        let properties = Properties { is_last_value: true, ..Properties::default() };
        let request = PublishRequest { topic, properties, ..PublishRequest::default() };
        let stored = tokio::time::timeout_at(deadline, store(&admin, home, request)).await;
        stored.unwrap_or_else(|_| Err("timed out".to_owned())).map_err(|why| {
            Problem::unavailable(format!(
                "the progress was deleted in only {deleted} of {partitions} partitions ({why}); repeat the command"
            ))
        })?;
    }
    Ok(json(StatusCode::OK, &serde_json::json!({ "group": group, "topic": topic, "partitions": partitions })))
}
