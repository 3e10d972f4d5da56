//! Audit log: one line for each request that may change the node or the cluster, with its caller and its
//! result.
//!
//! Refused requests are logged too. Their rate is limited for each caller, so that one caller can neither
//! fill the disk nor hide the attempts of another.

use super::caller::{Caller, Restricted};
use super::classes::CLASSES_BYTES_MAX;
use super::problem::Problem;
use super::server::Peer;
use super::{Admin, lock, receive_in_time};
use crate::shard::refusal_log::RefusalLog;
use axum::body::to_bytes;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use multibeam_model::Time;
use multibeam_model::identity::User;
use multibeam_token::Manage;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Target of these lines in the log.
pub const TARGET: &str = "audit";

/// Subjects, and as many addresses, that have a rate limit of their own at one time.
const CALLERS_MAX: usize = 64;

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
        tracing::info!(
            target: TARGET,
            sub = subject.as_deref(),
            from = %from,
            action = %action,
            arguments = arguments.as_str(),
            status = *status,
            "audit"
        );
    }
}

/// Middleware for routes that change something: requires a right, and logs the request.
pub(super) async fn record(
    State(Restricted { admin, right }): State<Restricted>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    authorize(&mut parts, &admin, right).await?;
    // If the body is too long, the handler gets an empty one and answers with what it expects.
    let body = receive_in_time(to_bytes(body, BODY_BYTES_MAX)).await?.unwrap_or_default();
    // The caller may have lost its right while it held the body back.
    if let Some(peer) = parts.extensions.get_mut::<Peer>() {
        peer.current = Arc::clone(&admin.settings.register().load());
    }
    let caller = authorize(&mut parts, &admin, right).await?;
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

/// Middleware for routes that continue an action which [`record`] has logged. It logs only refusals.
pub(super) async fn record_refusal(
    State(Restricted { admin, right }): State<Restricted>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    authorize(&mut parts, &admin, right).await?;
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Returns the caller if it has the right, and otherwise logs the refusal.
async fn authorize(parts: &mut Parts, admin: &Admin, right: Manage) -> Result<Caller, Problem> {
    let (subject, problem) = match Caller::from_request_parts(parts, admin).await {
        Ok(caller) => match caller.require(admin, right) {
            Ok(()) => return Ok(caller),
            Err(problem) => (caller.authorization().map(|token| token.subject.clone()), problem),
        },
        Err(problem) => (None, problem),
    };
    let Some(from) = parts.extensions.get::<Peer>().map(|peer| peer.address) else { return Err(problem) };
    let user = subject.clone().map_or(User::Address(from.into()), User::Subject);
    if let Some(omitted) = lock(&admin.refused_actions).count(user, admin.monotonic_clock.now()) {
        tracing::info!(
            target: TARGET,
            sub = subject.as_deref(),
            %from,
            action = %parts.uri.path(),
            status = problem.status.as_u16(),
            refused = problem.body.error,
            omitted,
            "audit"
        );
    }
    Err(problem)
}

/// Limits the lines about refused requests. Callers without a valid token can't use up the lines of those
/// with one.
#[derive(Debug, Default)]
pub(crate) struct RefusedActions {
    subjects: Callers,
    addresses: Callers,
}

#[derive(Debug, Default)]
struct Callers {
    own: BTreeMap<User, RefusalLog>,
    /// For all callers beyond [`CALLERS_MAX`].
    shared: RefusalLog,
}

impl RefusedActions {
    /// Counts a refused request of `user`. If it is to be logged, returns how many were left out before it.
    fn count(&mut self, user: User, now: Time) -> Option<u64> {
        let Callers { own, shared } = match user {
            User::Subject(_) => &mut self.subjects,
            User::Address(_) => &mut self.addresses,
        };
        if own.len() == CALLERS_MAX {
            own.retain(|_, log| log.is_counting(now));
        }
        if own.len() < CALLERS_MAX || own.contains_key(&user) {
            own.entry(user).or_default().count(now)
        } else {
            shared.count(now)
        }
    }
}

/// The largest backup.
const BODY_BYTES_MAX: usize = super::recovery::BACKUP_BYTES_MAX;

// The longest notice fits too, in which JSON may take six bytes for one.
const _: () = assert!(8 * multibeam_wire::limits::BODY_BYTES_MAX <= BODY_BYTES_MAX);
