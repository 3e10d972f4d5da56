//! `GET /v1/presence`: the subscribers of a topic and their number, over all nodes.

use super::super::Admin;
use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::why::hex;
use super::{query, respond_json};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::{LISTED_MAX, Query, QueryResult, Replica, Subscriber};
use multibeam_token::{Action, Manage};
use multibeam_wire::{ErrorCode, PRESENCE_PREFIX, TopicName};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

const LISTED_DEFAULT: usize = 100;

/// The charge for each subscriber that may be listed.
const LISTED_BYTES: usize = 2048;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    topic: String,
    limit: Option<usize>,
}

pub(super) async fn presence(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<UrlQuery<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let Options { topic, limit } = query(options)?;
    TopicName::check(&topic).map_err(|error| Problem::refused(ErrorCode::TopicInvalid, error))?;
    let listed = Some(limit.unwrap_or(LISTED_DEFAULT)).filter(|limit| *limit <= LISTED_MAX);
    let listed = listed.ok_or_else(|| {
        Problem::malformed(format!("the parameter limit must be a number from 0 to {LISTED_MAX}"))
    })?;
    let stream = format!("{PRESENCE_PREFIX}{topic}");
    let token = caller.authorization();
    let revoked = Arc::clone(&admin.control.routes().revoked);
    match caller.policy.check(token, Action::Subscribe, &stream, &revoked) {
        _ if caller.policy.may_manage(token, Manage::Monitor) => {}
        Ok(()) => {}
        Err(ErrorCode::Forbidden) => return Err(caller.forbidden(&admin, "subscribe", &stream)),
        Err(code) => return Err(Problem::refused(code, code.sentence())),
    }
    let mut charge = caller.charge(0)?;
    let _costly = charge.begin_costly().await?;
    charge.add(listed * LISTED_BYTES)?;
    let query = Query::Presence { topic: topic.as_str().into(), listed };
    let ClusterAnswer { result, silent } =
        admin.cluster.ask(|reply| Request::Query(query, reply)).await.map_err(Problem::unavailable)?;
    let Some(QueryResult::Presence { count, subscribers }) = result else {
        return Err(Problem::no_node_answered());
    };
    let with_node = |(node, subscriber): (Replica, Subscriber)| {
        let mut value = subscriber.to_json();
        value["node"] = node.label().into();
        value
    };
    let subscribers: Vec<Value> = subscribers.into_iter().map(with_node).collect();
    let user =
        |it: &Value| Some((it["sub"].as_str()?.to_owned(), json!({ "sub": it["sub"], "info": it["info"] })));
    let users: Value =
        subscribers.iter().filter_map(user).collect::<BTreeMap<_, _>>().into_values().collect();
    let silent: Value = silent.into_iter().map(hex).collect();
    respond_json(
        StatusCode::OK,
        &json!({ "count": count, "users": users, "subscribers": subscribers, "silent_nodes": silent }),
        charge,
    )
}
