//! `GET /v1/presence`: the subscribers of a topic and their number, over all nodes.

use super::super::Admin;
use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::types::{Presence, PresenceRequest, PresentSubscriber, PresentUser, sorted_json};
use super::super::why::hex;
use super::{query, respond_json};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult, Subscriber};
use multibeam_broker::query::LISTED_MAX;
use multibeam_model::Replica;
use multibeam_token::{Action, Manage};
use multibeam_wire::{ErrorCode, PRESENCE_PREFIX, TopicName};
use std::collections::BTreeMap;
use std::sync::Arc;

const LISTED_DEFAULT: usize = 100;

/// The charge for each subscriber that may be listed.
const LISTED_BYTES: usize = 2048;

/// Answers with a [`Presence`]. The caller needs the right to monitor, or to subscribe to the presence events
/// of the topic.
pub(super) async fn presence(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<UrlQuery<PresenceRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let PresenceRequest { topic, sub, limit } = query(options)?;
    let topic = super::subjects::resolve(topic, sub.as_deref())?;
    TopicName::check(&topic).map_err(|error| Problem::refused(ErrorCode::TopicInvalid, error))?;
    let listed = Some(limit.unwrap_or(LISTED_DEFAULT)).filter(|limit| *limit <= LISTED_MAX);
    let listed = listed.ok_or_else(|| {
        Problem::malformed(format!("the parameter limit must be a number from 0 to {LISTED_MAX}"))
    })?;
    let stream = format!("{PRESENCE_PREFIX}{topic}");
    let token = caller.authorization();
    let revoked = Arc::clone(&admin.control.routes().revoked);
    match caller.policy.check(token, Action::Subscribe, &stream, &revoked) {
        _ if caller.may_manage(Manage::Monitor) => {}
        Ok(()) => {}
        Err(ErrorCode::Forbidden) => return Err(caller.forbidden(&admin, "subscribe", &stream)),
        Err(code) => return Err(Problem::refused(code, code.sentence())),
    }
    // The list is charged only after the wait for one of the user's few permits for costly requests.
    let mut charge = caller.charge(0)?;
    let _costly = charge.begin_costly().await?;
    charge.add(listed * LISTED_BYTES)?;
    let query = Query::Presence { topic: topic.as_str().into(), listed };
    let ClusterAnswer { result, silent } =
        admin.cluster.ask(|reply| Request::Query(query, reply)).await.map_err(Problem::unavailable)?;
    let Some(QueryResult::Presence { count, subscribers }) = result else {
        return Err(Problem::no_node_answered());
    };
    let subscribers: Vec<_> = subscribers.into_iter().map(describe).collect();
    let users = users_among(&subscribers);
    let presence =
        Presence { count, users, subscribers, silent_nodes: silent.into_iter().map(hex).collect() };
    respond_json(StatusCode::OK, &sorted_json(&presence), charge)
}

fn describe((node, subscriber): (Replica, Subscriber)) -> PresentSubscriber {
    PresentSubscriber {
        id: format!("{:016x}", subscriber.id),
        client: subscriber.client.to_string(),
        sub: subscriber.subject,
        info: subscriber.info.and_then(|info| serde_json::from_str(&info).ok()),
        node: node.label(),
    }
}

/// One entry for each subject, with the `info` of the last of its subscribers.
fn users_among(subscribers: &[PresentSubscriber]) -> Vec<PresentUser> {
    let infos: BTreeMap<_, _> = subscribers
        .iter()
        .filter_map(|subscriber| Some((subscriber.sub.as_ref()?, &subscriber.info)))
        .collect();
    infos.into_iter().map(|(sub, info)| PresentUser { sub: sub.clone(), info: info.clone() }).collect()
}
