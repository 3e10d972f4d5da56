//! HTTP API under `/v1`: publishes, reads and purges history, and revokes tokens. `api/openapi.json` specifies it.
//!
//! ```text
//!  request ─► origin ─► Caller ─► charge ─► check ─► call ─► ring ─► client without a socket on a shard
//! ```
//!
//! That client has the token and the address of the caller. So rights, receipts, errors, deduplication and limits are those of the
//! protocol.

mod calls;
mod history;
mod messages;
mod presence;
mod publish;
mod purge;
mod revoke;

pub use calls::Calls;
pub(super) use calls::NotConfirmed;

use super::caller::{Caller, Restricted};
use super::problem::Problem;
use super::server::{LIMITS, Peer};
use super::shares::{Charge, WAIT_MAX};
use super::{Admin, BODY_TIMEOUT, JSON};
use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::handler::Handler;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use multibeam_proto::CallResult;
use multibeam_token::Manage;
use multibeam_wire::CloseCode;
use serde::Serialize;
use std::sync::Arc;

const _: () = assert!(
    BODY_TIMEOUT.as_millis() + WAIT_MAX.as_millis() + calls::RESULT_MAX.as_millis()
        < LIMITS.answer.as_millis()
);

pub(super) fn routes(admin: &Admin) -> Router<Admin> {
    let document = || async { ([(header::CONTENT_TYPE, JSON)], include_str!("api/openapi.json")) };
    let audited =
        |right: Manage| middleware::from_fn_with_state(Restricted::new(admin, right), super::audit::record);
    Router::new()
        .route("/v1/openapi.json", get(document))
        .route("/v1/publish", post(publish::many))
        .route("/v1/publish/{topic}", post(publish::one))
        .route("/v1/history", get(history::history))
        .route("/v1/cursor", get(history::current_cursor))
        .route("/v1/purge", post(purge::purge.layer(audited(Manage::Backend))))
        .route("/v1/presence", get(presence::presence))
        .route("/v1/disconnect", post(revoke::disconnect.layer(audited(Manage::Revoke))))
        .route("/v1/unsubscribe", post(revoke::unsubscribe.layer(audited(Manage::Revoke))))
        .route_layer(middleware::from_fn_with_state(Arc::clone(admin), check_origin))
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
    // Tracing libraries add headers of their own, so the page may send whichever it asks for.
    let asked = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let mut response =
        if is_preflight { StatusCode::NO_CONTENT.into_response() } else { next.run(request).await };
    let fixed = [
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        (header::ACCESS_CONTROL_MAX_AGE, "3600"),
        (header::VARY, "origin"),
    ];
    response.headers_mut().extend(fixed.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response.headers_mut().extend(asked.map(|asked| (header::ACCESS_CONTROL_ALLOW_HEADERS, asked)));
    response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    Ok(response)
}

pub(super) fn query<T>(query: Result<Query<T>, QueryRejection>) -> Result<T, Problem> {
    query.map(|query| query.0).map_err(|rejection| {
        let text = rejection.body_text();
        let reason = text.strip_prefix("Failed to deserialize query string: ").unwrap_or(&text);
        Problem::malformed(format!("the parameters in the URL are invalid: {reason}"))
    })
}

/// The body of a response, which stays charged until it is sent.
struct Charged {
    json: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

/// # Errors
/// The response is larger than the charge, and the user has its share.
fn respond(status: StatusCode, json: Vec<u8>, mut charge: Charge) -> Result<Response, Problem> {
    charge.resize_for_response(json.capacity())?;
    let body = Bytes::from_owner(Charged { json, _charge: charge });
    Ok((status, [(header::CONTENT_TYPE, JSON)], body).into_response())
}

fn respond_json(status: StatusCode, body: &impl Serialize, charge: Charge) -> Result<Response, Problem> {
    let mut json = serde_json::to_vec(body).expect("all bodies consist of numbers, strings and lists");
    json.push(b'\n');
    json.shrink_to_fit();
    respond(status, json, charge)
}

/// The problem of a call whose client was closed.
fn closed(admin: &Admin, caller: &Caller, result: CallResult) -> Problem {
    let CallResult::Closed { code, detail, retry_after_ms } = result else {
        unreachable!("{result:?} is for another kind of call")
    };
    admin.log_refusal(caller.address, Problem::closed(code, detail).with_retry_after(retry_after_ms))
}
