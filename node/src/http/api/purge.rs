//! `POST /v1/purge`: removes the retained messages and the last value of a topic.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::types::PurgeRequest;
use super::super::{Admin, json, operator, read_json};
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_broker::commands::call::CallMessage;
use multibeam_model::class::NOTICE_PATTERN;
use multibeam_token::{Action, Manage, SUBJECT_BYTES_MAX, subject_of};
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::{ErrorCode, TopicFilter, TopicName};

/// JSON may use six bytes for each byte of a text.
const BODY_BYTES_MAX: usize = 8 * (TOPIC_BYTES_MAX + SUBJECT_BYTES_MAX);

/// Answers with the receipt of the empty message that takes the place of the purged ones.
pub(super) async fn purge(
    State(admin): State<Admin>,
    caller: Caller,
    body: Body,
) -> Result<Response, Problem> {
    let Some(PurgeRequest { topic, sub }) = read_json(body, BODY_BYTES_MAX).await else {
        return Err(Problem::malformed(r#"expected a body such as {"topic": "user.42.msg"}"#));
    };
    let topic = super::subjects::resolve(topic, sub.and_then(subject_of).as_deref())?;
    TopicName::check(&topic).map_err(|error| Problem::refused(ErrorCode::TopicInvalid, error))?;
    if topic.starts_with('$') && !TopicFilter::matches(NOTICE_PATTERN, &topic) {
        return Err(Problem::refused(ErrorCode::TopicReserved, ErrorCode::TopicReserved.sentence()));
    }
    match caller.policy.check(
        caller.authorization(),
        Action::Publish,
        &topic,
        &admin.control.routes().revoked,
    ) {
        _ if caller.may_manage(Manage::Admin) => {}
        Ok(()) => {}
        Err(ErrorCode::Forbidden) => return Err(caller.forbidden(&admin, "publish", &topic)),
        Err(code) => return Err(Problem::refused(code, code.sentence())),
    }
    let receipt = operator::publish(&admin, &caller, CallMessage::purge(topic)).await.map_err(|why| {
        Problem::unavailable(format!("the purge has failed, and it is safe to repeat: {why}"))
    })?;
    Ok(json(StatusCode::OK, &receipt))
}
