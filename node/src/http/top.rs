//! `GET /top`: the users of this node that take the most memory, connections and work.

use super::api::query;
use super::problem::Problem;
use super::types::{TopRequest, TopUsers, UserLoad};
use super::{Admin, ok};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult, UserRow};
use multibeam_model::identity::User;
use std::cmp::Reverse;

const LISTED_DEFAULT: usize = 10;

/// Each shard reports this many users for each resource, however few are listed, so that the sums over the
/// shards are rarely incomplete.
const LISTED_MAX: usize = 100;

/// Answers with the [`TopUsers`] of this node.
pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<UrlQuery<TopRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let limit = query(options)?.limit.unwrap_or(LISTED_DEFAULT);
    if limit > LISTED_MAX {
        return Err(Problem::malformed(format!("limit must be at most {LISTED_MAX}")));
    }
    let Some(QueryResult::Users(mut rows)) = admin.ask(Query::Users { listed: LISTED_MAX }).await else {
        return Err(Problem::shards_stalled());
    };
    UserRow::keep_largest(&mut rows, limit);
    rows.sort_by_key(|row| Reverse(row.bytes));
    let describe = |UserRow { user, bytes, connections, work_us }: UserRow| {
        let (subject, address) = match user {
            User::Subject(subject) => (Some(subject), None),
            User::Address(address) => (None, Some(address.to_string())),
        };
        UserLoad { sub: subject, address, bytes, connections, work_us }
    };
    Ok(ok(&TopUsers { users: rows.into_iter().map(describe).collect() }))
}
