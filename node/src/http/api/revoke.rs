//! `POST /v1/disconnect` and `POST /v1/unsubscribe`: revoke the tokens of a user, as a whole or for some
//! topics.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::types::{Disconnected, RevokeRequest, Unsubscribed};
use super::super::{Admin, ok, read_json};
use crate::control::{Request, RevokeError};
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_token::{Revoker, SUBJECT_BYTES_MAX, subject_of};
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::{ErrorCode, TopicFilter};
use smol_str::SmolStr;

/// JSON may use six bytes for each byte of a text.
const BODY_BYTES_MAX: usize = 8 * (SUBJECT_BYTES_MAX + TOPIC_BYTES_MAX);

/// `POST /v1/disconnect`: revokes the tokens of a subject, and answers with [`Disconnected`] once the cluster
/// has agreed.
pub(super) async fn disconnect(
    State(admin): State<Admin>,
    caller: Caller,
    body: Body,
) -> Result<Response, Problem> {
    let Some((sub, None, issued_up_to)) = read(body).await else { return Err(malformed(r#"{"sub": "42"}"#)) };
    let issued_up_to = revoke(&admin, &caller, &sub, None, issued_up_to).await?;
    Ok(ok(&Disconnected { sub, issued_up_to }))
}

/// `POST /v1/unsubscribe`: revokes them for some topics, waits until the nodes enforce that, and answers with
/// [`Unsubscribed`].
pub(super) async fn unsubscribe(
    State(admin): State<Admin>,
    caller: Caller,
    body: Body,
) -> Result<Response, Problem> {
    let Some((sub, Some(topic), issued_up_to)) = read(body).await else {
        return Err(malformed(r#"{"sub": "42", "topic": "chat.7.>"}"#));
    };
    let subject = topic.contains(super::subjects::SUBJECT).then_some(sub.as_str());
    let topic = SmolStr::from(super::subjects::resolve(topic.into(), subject)?);
    TopicFilter::check(&topic).map_err(|error| Problem::refused(ErrorCode::FilterInvalid, error))?;
    let issued_up_to = revoke(&admin, &caller, &sub, Some(topic.clone()), issued_up_to).await?;
    let confirmed = admin.cluster.ask(Request::AwaitEnforcement).await.unwrap_or(false);
    Ok(ok(&Unsubscribed { sub, topic, issued_up_to, confirmed }))
}

/// Returns the subject, the topic and `issued_up_to` of a [`RevokeRequest`], or `None` if it is malformed.
async fn read(body: Body) -> Option<(String, Option<SmolStr>, Option<u64>)> {
    let RevokeRequest { sub, topic, issued_up_to } = read_json(body, BODY_BYTES_MAX).await?;
    Some((subject_of(sub).filter(|sub| (1..=SUBJECT_BYTES_MAX).contains(&sub.len()))?, topic, issued_up_to))
}

fn malformed(example: &str) -> Problem {
    Problem::malformed(format!(
        "expected a body such as {example}; \"sub\" must be 1 to {SUBJECT_BYTES_MAX} bytes long, and the \
         optional \"issued_up_to\" is a Unix time in whole seconds"
    ))
}

/// Revokes the tokens of `sub` on all nodes, only for `topic` if there is one. Returns the Unix time in
/// seconds up to which issued tokens are revoked, which the node chooses if `issued_up_to` is `None`.
async fn revoke(
    admin: &Admin,
    caller: &Caller,
    sub: &str,
    topic: Option<SmolStr>,
    issued_up_to: Option<u64>,
) -> Result<u64, Problem> {
    if caller.authorization().is_some_and(|token| !caller.policy.has_subject_in_scope(token, sub)) {
        let detail =
            format!("{sub:?} does not begin with the subject_prefix of the key that has signed the token");
        return Err(Problem::refused(ErrorCode::Forbidden, detail));
    }
    let revoker = caller.authorization().map_or(Revoker::OPERATOR, |token| caller.policy.revoker(token));
    let revoked =
        admin.cluster.ask(|reply| Request::Revoke(sub.to_owned(), topic, issued_up_to, revoker, reply)).await;
    revoked.map_err(Problem::unavailable)?.map_err(|error| match error {
        RevokeError::TooFarAhead(_) => Problem::malformed(error),
        RevokeError::Refused(_) => Problem::new(StatusCode::CONFLICT, error),
        RevokeError::NotAgreed | RevokeError::NoTime => Problem::unavailable(error),
    })
}
