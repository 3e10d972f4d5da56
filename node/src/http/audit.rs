//! Audit log: one line for each request that may change the node or the cluster, with its caller and its result.
//!
//! A caller without the right is logged as a refusal instead, at a limited rate.

use super::caller::{Caller, Restricted};
use super::change::CLASSES_BYTES_MAX;
use super::problem::Problem;
use super::receive_in_time;
use super::server::Peer;
use axum::body::to_bytes;
use axum::extract::{FromRequestParts, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use std::sync::Arc;

/// Target of these lines in the log.
pub const TARGET: &str = "audit";

/// Logs when it is dropped, so that a caller that disconnects during its command also leaves a line.
pub(super) struct Line {
    pub(super) subject: Option<String>,
    /// An address, or the name of a signal.
    pub(super) from: String,
    pub(super) action: String,
    pub(super) arguments: String,
    /// HTTP status; `None` if the result is unknown.
    pub(super) status: Option<u16>,
}

impl Drop for Line {
    fn drop(&mut self) {
        let Self { subject, from, action, arguments, status } = self;
        tracing::info!(target: TARGET, sub = subject.as_deref(), from = %from, action = %action, arguments = arguments.as_str(), status = *status, "audit");
    }
}

/// Middleware for routes that change something: requires a right, and logs the request.
pub(super) async fn record(
    State(Restricted { admin, right }): State<Restricted>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    Caller::from_request_parts(&mut parts, &admin).await?.require(&admin, right)?;
    // If the body is too long, the handler gets an empty one and answers with what it expects.
    let body = receive_in_time(to_bytes(body, BODY_BYTES_MAX)).await?.unwrap_or_default();
    // The caller may have lost its right while it held the body back.
    if let Some(peer) = parts.extensions.get_mut::<Peer>() {
        peer.current = Arc::clone(&admin.settings.register().load());
    }
    let caller = Caller::from_request_parts(&mut parts, &admin).await?;
    caller.require(&admin, right)?;
    let mut line = Line {
        subject: caller.authorization().map(|authorization| authorization.subject.to_string()),
        from: caller.address.to_string(),
        action: parts.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
        arguments: String::from_utf8_lossy(&body[..body.len().min(CLASSES_BYTES_MAX)]).into_owned(),
        status: None,
    };
    let response = next.run(Request::from_parts(parts, body.into())).await;
    line.status = Some(response.status().as_u16());
    Ok(response)
}

/// The largest backup.
const BODY_BYTES_MAX: usize = super::recovery::BACKUP_BYTES_MAX;

// The longest notice fits too, in which JSON may take six bytes for one.
const _: () = assert!(8 * multibeam_wire::limits::BODY_BYTES_MAX <= BODY_BYTES_MAX);
