//! HTTP API under `/v1`: publishes, reads history, follows topics and revokes tokens. `api/openapi.json` specifies it.
//!
//! ```text
//!  request ─► origin ─► Caller ─► share ─► Rust SDK ─► client port of this node ─► shard
//! ```
//!
//! For messages the API is a client of its own node, with the token and the address of its caller (see
//! [`crate::shard::gateway`]). So rights, receipts, errors, deduplication and limits are those of the protocol.

mod clients;
mod events;
mod history;
mod presence;
mod publish;
mod shares;
mod subscribe;

pub use clients::Api;

use super::caller::Caller;
use super::problem::Problem;
use super::server::{LIMITS, Peer};
use super::{Admin, BODY_TIMEOUT, JSON, json, read_json};
use crate::control::{self, RevokeError};
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::handler::Handler;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use multibeam_token::{Manage, SUBJECT_BYTES_MAX};
use multibeam_wire::CloseCode;
use serde::Deserialize;
use std::time::Duration;

/// Time for the node to store messages or to begin a subscription. It includes a failover of a partition, which takes
/// up to 2 s.
const ANSWER_MAX: Duration = Duration::from_secs(8);

const _: () = assert!(BODY_TIMEOUT.as_secs() + ANSWER_MAX.as_secs() < LIMITS.answer.as_secs());

pub(super) fn routes(admin: &Admin) -> Router<Admin> {
    let document = || async { ([(header::CONTENT_TYPE, JSON)], include_str!("api/openapi.json")) };
    let audited = middleware::from_fn_with_state((admin.clone(), Manage::Revoke), super::audit::record);
    Router::new()
        .route("/v1/openapi.json", get(document))
        .route("/v1/publish", post(publish::many))
        .route("/v1/publish/{topic}", post(publish::one))
        .route("/v1/history", get(history::history))
        .route("/v1/subscribe", get(subscribe::subscribe))
        .route("/v1/presence", get(presence::presence))
        .route("/v1/disconnect", post(disconnect.layer(audited)))
        .route_layer(middleware::from_fn_with_state(admin.clone(), check_origin))
}

/// Allows requests from the origins that may open a WebSocket (CORS), and refuses all others.
async fn check_origin(
    State(admin): State<Admin>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let Some(origin) = request.headers().get(header::ORIGIN).cloned() else {
        return Ok(next.run(request).await);
    };
    if !peer.current.transports.origins.allow(origin.as_bytes()) {
        let detail = multibeam_transport::websocket::Origins::refusal(origin.as_bytes());
        return Err(admin.log_refusal(peer.address, Problem::closed(CloseCode::OriginRefused, detail)));
    }
    let is_preflight = request.method() == Method::OPTIONS;
    let mut response =
        if is_preflight { StatusCode::NO_CONTENT.into_response() } else { next.run(request).await };
    let fixed = [
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "authorization, content-type, idempotency-key, last-event-id"),
        (header::ACCESS_CONTROL_MAX_AGE, "3600"),
        (header::VARY, "origin"),
    ];
    response.headers_mut().extend(fixed.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    Ok(response)
}

pub(super) fn query<T>(query: Result<Query<T>, QueryRejection>) -> Result<T, Problem> {
    query.map(|query| query.0).map_err(|rejection| Problem::malformed(rejection.body_text()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Disconnect {
    sub: String,
}

async fn disconnect(State(admin): State<Admin>, caller: Caller, body: Body) -> Result<Response, Problem> {
    let _share = admin.api.requests.take(&caller)?;
    let subject = read_json(body, 8 * SUBJECT_BYTES_MAX).await.map(|Disconnect { sub }| sub);
    let Some(subject) = subject.filter(|subject| (1..=SUBJECT_BYTES_MAX).contains(&subject.len())) else {
        return Err(Problem::malformed(format!(
            r#"expected a body such as {{"sub": "42"}}, with 1 to {SUBJECT_BYTES_MAX} bytes of a subject"#
        )));
    };
    match admin
        .cluster
        .ask(|reply| control::Request::Revoke(subject.clone(), reply))
        .await
        .map_err(Problem::unavailable)?
    {
        Ok(()) => Ok(json(StatusCode::OK, &serde_json::json!({ "sub": subject }))),
        Err(error @ RevokeError::Refused(_)) => Err(Problem::new(StatusCode::CONFLICT, error)),
        Err(error @ (RevokeError::NotAgreed | RevokeError::NoTime)) => Err(Problem::unavailable(error)),
    }
}
