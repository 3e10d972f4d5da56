//! `GET /subscriptions`: the open connections of one client on all nodes, with their topics and filters.

use super::api::query;
use super::problem::Problem;
use super::types::{SubscribedConnection, SubscriptionList, SubscriptionsRequest};
use super::why::hex;
use super::{Admin, no_answer, ok};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult, SubscriptionsRow};
use multibeam_broker::trace::why::SESSIONS_MAX;
use multibeam_model::identity::ClientName;
use multibeam_token::SUBJECT_BYTES_MAX;

/// Answers with a [`SubscriptionList`].
pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<UrlQuery<SubscriptionsRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let name = query(options)?.client;
    if name.len() > SUBJECT_BYTES_MAX {
        return Err(Problem::malformed(format!("client must not be longer than {SUBJECT_BYTES_MAX} bytes")));
    }
    let query = Query::Subscriptions { client: ClientName::new(&name) };
    let (QueryResult::Subscriptions(rows), silent) = admin.ask_cluster(query).await? else {
        return Err(no_answer());
    };
    Ok(ok(&SubscriptionList {
        connections: rows.iter().take(SESSIONS_MAX).map(describe).collect(),
        truncated: rows.len() > SESSIONS_MAX,
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

fn describe(row: &SubscriptionsRow) -> SubscribedConnection {
    SubscribedConnection {
        identity: (&row.client).into(),
        node: hex(row.node),
        subscriptions: row.subscriptions.clone(),
        truncated: row.is_truncated,
    }
}
