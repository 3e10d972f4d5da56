//! HTTP API under `/v1`: publishes, reads and purges history, and revokes tokens. `api/openapi.json`
//! specifies it.
//!
//! ```text
//!  request ─► origin ─► Caller ─► charge ─► check ─► call ─► ring ─► client without a socket on a shard
//! ```
//!
//! That client has the token and the address of the caller. So rights, receipts, errors, deduplication and
//! limits are those of the protocol.

mod calls;
mod history;
mod messages;
mod presence;
mod publish;
mod purge;
mod revoke;
mod subjects;

pub use calls::Calls;
pub(super) use calls::NotConfirmed;

use super::caller::{Caller, Restricted};
use super::problem::Problem;
use super::server::{Endpoints, LIMITS, Peer};
use super::shares::{Charge, WAIT_MAX};
use super::{Admin, BODY_TIMEOUT, JSON};
use axum::body::{Body, Bytes};
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::handler::Handler;
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Router, middleware};
use hyper::body::Incoming;
use multibeam_broker::commands::call::CallResult;
use multibeam_token::Manage;
use multibeam_transport::websocket::{OriginVerdict, Origins};
use multibeam_wire::CloseCode;
use serde::Serialize;

const _: () = assert!(
    BODY_TIMEOUT.as_millis() + WAIT_MAX.as_millis() + calls::RESULT_MAX.as_millis()
        < LIMITS.answer.as_millis()
);

/// A buffer of this size is not worth shrinking.
const SMALL_RESPONSE_BYTES: usize = 256;

/// All routes but that of [`publish::one`].
pub(super) fn routes(admin: &Admin) -> Router<Admin> {
    let document = || async { ([(header::CONTENT_TYPE, JSON)], include_str!("api/openapi.json")) };
    let audited =
        |right: Manage| middleware::from_fn_with_state(Restricted::new(admin, right), super::audit::record);
    Router::new()
        .route("/v1/openapi.json", get(document))
        .route("/v1/publish", post(publish::many))
        .route("/v1/history", get(history::history))
        .route("/v1/cursor", get(history::current_cursor))
        .route("/v1/purge", post(purge::purge.layer(audited(Manage::Backend))))
        .route("/v1/presence", get(presence::presence))
        .route("/v1/disconnect", post(revoke::disconnect.layer(audited(Manage::Revoke))))
        .route("/v1/unsubscribe", post(revoke::unsubscribe.layer(audited(Manage::Revoke))))
}

/// Answers a request under `/v1`. Requests from the origins that may open a WebSocket are allowed (CORS), and
/// those from other origins are refused.
pub(super) async fn respond(
    admin: &Admin,
    router: &Router,
    peer: Peer,
    request: Request<Incoming>,
) -> Response {
    let origin = request.headers().get(header::ORIGIN).cloned();
    let mut asked_headers = None;
    if let Some(origin) = &origin {
        if !may_call(&peer, origin, request.headers()) {
            let detail = Origins::refusal(origin.as_bytes());
            let problem = Problem::closed(CloseCode::OriginRefused, detail);
            return admin.log_refusal(peer.address, problem).into_response();
        }
        asked_headers = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    }
    let mut response = if origin.is_some() && request.method() == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else if publish::encoded_topic(request.uri()).is_some() {
        // This is by far the most frequent request, and the router and its extractors would add a sixth to
        // its cost.
        publish::one(admin, &peer, request).await.into_response()
    } else {
        router.respond(peer, request).await
    };
    if let Some(origin) = origin {
        allow_origin(response.headers_mut(), origin, asked_headers);
    }
    response
}

/// Whether a request with this origin is served. Its token is verified later, like that of any caller.
fn may_call(peer: &Peer, origin: &HeaderValue, headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).map(HeaderValue::as_bytes);
    match peer.current.transports.origins.judge(origin.as_bytes(), host) {
        OriginVerdict::Allowed => true,
        OriginVerdict::NeedsToken => super::origin::has_token(peer, headers),
        OriginVerdict::Refused => false,
    }
}

/// Adds the headers of CORS. Tracing libraries add headers of their own to requests, so a page may send
/// whichever it asks for.
fn allow_origin(headers: &mut HeaderMap, origin: HeaderValue, asked_headers: Option<HeaderValue>) {
    let fixed = [
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        (header::ACCESS_CONTROL_MAX_AGE, "3600"),
        (header::VARY, "origin"),
    ];
    headers.extend(fixed.map(|(name, value)| (name, HeaderValue::from_static(value))));
    headers.extend(asked_headers.map(|asked| (header::ACCESS_CONTROL_ALLOW_HEADERS, asked)));
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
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

/// Answers with `json`, which stays charged to the user until it is sent. The content type is added to
/// `headers`.
///
/// # Errors
/// The response is larger than the charge, and the user has its share.
fn respond_charged(
    status: StatusCode,
    mut headers: HeaderMap,
    json: Vec<u8>,
    mut charge: Charge,
) -> Result<Response, Problem> {
    charge.resize_for_response(json.capacity())?;
    let mut response = Response::new(Body::from(Bytes::from_owner(Charged { json, _charge: charge })));
    *response.status_mut() = status;
    headers.insert(header::CONTENT_TYPE, const { HeaderValue::from_static(JSON) });
    *response.headers_mut() = headers;
    Ok(response)
}

fn respond_json(status: StatusCode, body: &impl Serialize, charge: Charge) -> Result<Response, Problem> {
    let mut json = serde_json::to_vec(body).expect("all bodies consist of numbers, strings and lists");
    json.push(b'\n');
    if json.capacity() > SMALL_RESPONSE_BYTES {
        json.shrink_to_fit();
    }
    respond_charged(status, HeaderMap::new(), json, charge)
}

/// The problem of a call whose client was closed.
fn closed(admin: &Admin, caller: &Caller, result: CallResult) -> Problem {
    let CallResult::Closed { code, detail, retry_after_ms } = result else {
        unreachable!("{result:?} is for another kind of call")
    };
    admin.log_refusal(caller.address, Problem::closed(code, detail).with_retry_after(retry_after_ms))
}
