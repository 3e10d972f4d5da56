//! `GET /v1/history` and `GET /v1/cursor`: one page of the retained messages of a topic or filter, and the
//! cursor after the newest one.

use super::super::Admin;
use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::shares::Charge;
use super::{closed, query, respond_charged};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use multibeam_broker::commands::call::{
    CallRequest, CallResult, HISTORY_BYTES_MAX, HistoryRange, HistoryRequest,
};
use multibeam_broker::http::since_ms;
use multibeam_wire::limits::{BODY_BYTES_MAX, PARTITIONS_MAX, RECENT_MAX};
use multibeam_wire::{ErrorCode, SavedCursor, TopicFilter, TopicName};
use serde::Deserialize;

const MESSAGES_DEFAULT: u32 = 100;

/// The charge while a page is read: its limit, and the message that exceeds it, in which a byte may take six.
const PAGE_BYTES: usize = HISTORY_BYTES_MAX + 6 * BODY_BYTES_MAX;

/// The charge for each partition of a cursor, which may take a single byte of its text.
const CURSOR_PART_BYTES: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    topic: String,
    sub: Option<String>,
    after: Option<String>,
    since: Option<String>,
    before: Option<String>,
    last: Option<u32>,
    limit: Option<u32>,
}

/// `GET /v1/history`: answers with one page of messages and gaps, and the cursor for the next page.
pub(super) async fn history(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<Query<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let options = query(options)?;
    let topic = checked_topic(&options.topic, options.sub.as_deref())?;
    let limit = options.limit()?;
    let cursor_bytes = options.after.iter().chain(&options.before).map(String::len).sum();
    let mut charge = caller.charge(cursor_bytes)?;
    // A user may have only a few such requests in progress. This one counts until the permit is dropped.
    let _costly = charge.begin_costly().await?;
    charge.add(PAGE_BYTES + CURSOR_PART_BYTES * cursor_bytes.min(PARTITIONS_MAX))?;
    let request = HistoryRequest { topic: topic.into(), range: options.range()?, limit };
    read(&admin, &caller, request, charge).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CursorOptions {
    topic: String,
    sub: Option<String>,
}

/// `GET /v1/cursor`: answers with the cursor after the newest message of a topic or filter.
pub(super) async fn current_cursor(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<Query<CursorOptions>, QueryRejection>,
) -> Result<Response, Problem> {
    let options = query(options)?;
    let topic = checked_topic(&options.topic, options.sub.as_deref())?;
    let partitions_max = if TopicFilter::has_wildcard(&topic) { PARTITIONS_MAX } else { 1 };
    let charge = caller.charge(CURSOR_PART_BYTES * partitions_max)?;
    read(&admin, &caller, HistoryRequest { topic: topic.into(), range: HistoryRange::End, limit: 1 }, charge)
        .await
}

/// Lets a shard read one page of history, and turns the result into the response.
async fn read(
    admin: &Admin,
    caller: &Caller,
    request: HistoryRequest,
    charge: Charge,
) -> Result<Response, Problem> {
    let topic = request.topic.clone();
    match admin.calls.call(caller, CallRequest::History(request), charge).await? {
        (CallResult::Page(page), mut charge) => {
            charge.resize_for_response(page.bytes_max())?;
            respond_charged(StatusCode::OK, HeaderMap::new(), page.finish(), charge)
        }
        (CallResult::Refused(ErrorCode::Forbidden), _) => Err(caller.forbidden(admin, "subscribe", &topic)),
        (CallResult::Refused(code), _) => Err(Problem::refused(code, code.sentence())),
        (CallResult::Isolated, _) => Err(Problem::unavailable(
            "this node is cut off from its cluster; send the request to another node",
        )),
        (other, _) => Err(closed(admin, caller, other)),
    }
}

fn cursor(text: &str) -> Result<SavedCursor, Problem> {
    text.parse().map_err(Problem::malformed)
}

fn checked_topic(topic: &str, subject: Option<&str>) -> Result<String, Problem> {
    let topic = super::subjects::resolve(topic.to_owned(), subject)?;
    if TopicFilter::has_wildcard(&topic) {
        TopicFilter::check(&topic).map_err(|error| Problem::refused(ErrorCode::FilterInvalid, error))?;
    } else {
        TopicName::check(&topic).map_err(|error| Problem::refused(ErrorCode::TopicInvalid, error))?;
    }
    Ok(topic)
}

impl Options {
    fn range(&self) -> Result<HistoryRange, Problem> {
        match (&self.after, &self.since, &self.before, self.last) {
            (None, None, None, None) => Ok(HistoryRange::Oldest),
            (Some(after), None, None, None) => cursor(after).map(HistoryRange::After),
            (None, Some(since), None, None) => {
                since_ms(since).map(HistoryRange::Since).map_err(Problem::malformed)
            }
            (None, None, None, Some(_)) => Ok(HistoryRange::Newest),
            (None, None, Some(before), _) => cursor(before).map(HistoryRange::Before),
            (Some(_), Some(_), ..) => Err(Problem::malformed(
                "the parameters after and since can't be combined; use since for the first page, and \
                 after for the next ones",
            )),
            _ => Err(Problem::malformed(
                "after and since read forwards, but last and before read backwards; choose one direction",
            )),
        }
    }

    fn limit(&self) -> Result<u32, Problem> {
        let (name, limit) = match (self.last, self.limit) {
            (Some(_), Some(_)) => {
                return Err(Problem::malformed(
                    "the parameters last and limit can't be combined, because both set the page size; \
                     use only one of them",
                ));
            }
            (Some(last), None) => ("last", last),
            (None, limit) => ("limit", limit.unwrap_or(MESSAGES_DEFAULT)),
        };
        if !(1..=RECENT_MAX).contains(&limit) {
            return Err(Problem::malformed(format!(
                "the parameter {name} must be a number from 1 to {RECENT_MAX}"
            )));
        }
        Ok(limit)
    }
}
