//! `GET /subscriptions`: the open connections of one client on all nodes, with their topics and filters.

use super::api::query;
use super::problem::Problem;
use super::why::{client, hex};
use super::{Admin, json, no_answer};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::why::SESSIONS_MAX;
use multibeam_proto::{ClientName, Query, QueryResult, SubscriptionsRow};
use multibeam_token::SUBJECT_BYTES_MAX;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    /// The subject of a token, a client id, or an IP address.
    client: String,
}

pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<UrlQuery<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let name = query(options)?.client;
    if name.len() > SUBJECT_BYTES_MAX {
        return Err(Problem::malformed(format!("client must not be longer than {SUBJECT_BYTES_MAX} bytes")));
    }
    let query = Query::Subscriptions { client: ClientName::new(&name) };
    let (QueryResult::Subscriptions(rows), silent) = admin.ask_cluster(query).await? else {
        return Err(no_answer());
    };
    let body = json!({
        "connections": rows.iter().take(SESSIONS_MAX).map(describe).collect::<Value>(),
        "truncated": rows.len() > SESSIONS_MAX,
        "silent_nodes": silent.into_iter().map(hex).collect::<Value>(),
    });
    Ok(json(StatusCode::OK, &body))
}

fn describe(row: &SubscriptionsRow) -> Value {
    let mut connection = client(&row.client);
    connection["node"] = json!(hex(row.node));
    connection["subscriptions"] = json!(row.subscriptions);
    connection["truncated"] = json!(row.is_truncated);
    connection
}
