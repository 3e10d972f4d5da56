//! `GET /v1/history`: one page of the retained messages of a topic or filter.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::{Admin, json};
use super::{ANSWER_MAX, events, query};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_client::HistoryRange;
use multibeam_wire::ErrorCode;
use multibeam_wire::limits::RECENT_MAX;
use serde::Deserialize;

const MESSAGES_DEFAULT: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    topic: String,
    after: Option<String>,
    since: Option<String>,
    before: Option<String>,
    last: Option<usize>,
    limit: Option<usize>,
}

pub(super) async fn history(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<Query<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let _share = admin.api.requests.take(&caller)?;
    let options = query(options)?;
    let (range, limit) = (options.range()?, options.limit()?);
    let client = admin.api.client(&caller, None);
    let page = tokio::select! {
        biased;
        problem = events::ended(&client) => return Err(problem),
        page = client.history(&options.topic, range, limit) => page?,
        () = tokio::time::sleep(ANSWER_MAX) => {
            return Err(Problem::refused(ErrorCode::Deadline, "the history did not arrive in time; retry"));
        }
    };
    let events = page.events.iter().map(|event| events::to_json(&options.topic, event));
    let events = events.collect::<Result<Vec<_>, _>>()?;
    let cursor = page.cursor.map(|cursor| cursor.to_string());
    Ok(json(StatusCode::OK, &serde_json::json!({ "events": events, "cursor": cursor, "more": page.more })))
}

impl Options {
    fn range(&self) -> Result<HistoryRange, Problem> {
        match (&self.after, &self.since, &self.before, self.last) {
            (None, None, None, None) => Ok(HistoryRange::Oldest),
            (Some(after), None, None, None) => events::cursor(after).map(HistoryRange::After),
            (None, Some(since), None, None) => events::since(since).map(HistoryRange::Since),
            (None, None, None, Some(_)) => Ok(HistoryRange::Newest),
            (None, None, Some(before), _) => events::cursor(before).map(HistoryRange::Before),
            (Some(_), Some(_), ..) => Err(Problem::malformed(
                "after and since both say where the page begins; use since for the first page, and after for the next ones",
            )),
            _ => Err(Problem::malformed(
                "after and since read forwards, but last and before read backwards; choose one direction",
            )),
        }
    }

    fn limit(&self) -> Result<usize, Problem> {
        let (name, limit) = match (self.last, self.limit) {
            (Some(_), Some(_)) => {
                return Err(Problem::malformed(
                    "last and limit both give the size of the page; use only one",
                ));
            }
            (Some(last), None) => ("last", last),
            (None, limit) => ("limit", limit.unwrap_or(MESSAGES_DEFAULT)),
        };
        if !(1..=RECENT_MAX as usize).contains(&limit) {
            return Err(Problem::malformed(format!("{name} must be 1 to {RECENT_MAX}")));
        }
        Ok(limit)
    }
}
