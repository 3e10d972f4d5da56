//! Caller of an HTTP request: its address, and what its token allows.

use super::problem::Problem;
use super::server::Peer;
use super::shares::{Charge, Slot};
use super::verified_tokens::VerifiedToken;
use super::{Admin, AdminState, lock};
use crate::control;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use multibeam_proto::Time;
use multibeam_proto::http::{Code, bearer_token, cookie_token};
use multibeam_proto::identity::{ClientAddress, User};
use multibeam_token::{Authorization, Limits, Manage, Policy, TokenError};
use multibeam_wire::{CloseCode, ErrorCode};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The commands that an operator needs at a node without a cluster or without a quorum, or at one that has
/// just been drained.
const REPAIRS: [&str; 7] = [
    "/cluster/bootstrap",
    "/cluster/drain-progress",
    "/cluster/recover",
    "/cluster/backup",
    "/cluster/restore",
    "/log-level",
    "/reload",
];

/// The charge for any request in progress, whatever its size.
const REQUEST_BYTES: usize = 4096;

/// How long a request with a token waits for the first metadata of a node, and how often it checks for them.
const START_WAIT_MAX: Duration = Duration::from_secs(2);
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A client that the node accepts.
pub(super) struct Caller {
    pub(super) address: IpAddr,
    /// `None` for an anonymous caller.
    pub(super) token: Option<Arc<VerifiedToken>>,
    /// Whether its user has a publish rate, or another limit in its token.
    pub(super) is_limited: bool,
    pub(super) policy: Arc<Policy>,
    pub(super) user: User,
    /// The slot of its connection.
    pub(super) slot: Slot,
}

impl FromRequestParts<Admin> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Problem> {
        let peer = parts.extensions.get::<Peer>();
        let peer = peer.ok_or_else(|| Problem::unavailable("the request has no connection"))?;
        Self::new(parts, admin, peer).await
    }
}

/// Verifies the token of a request. Returns `None` for an anonymous caller, which is any caller if the node
/// has no keys. Fails if TLS or a token is required and missing, if the token is invalid or revoked, or if
/// the node can't know the revocations.
async fn authenticate(
    parts: &Parts,
    admin: &Admin,
    peer: &Peer,
) -> Result<Option<Arc<VerifiedToken>>, Problem> {
    if peer.current.transports.requires_tls.main() && !peer.has_tls && !peer.is_local {
        return Err(Problem::closed(
            CloseCode::TlsRequired,
            "this node accepts only TLS connections; use https://",
        ));
    }
    let policy = peer.current.policy();
    // A browser sends cookies for any page. Only those that are listed may use one.
    let takes_cookie = parts.method == Method::GET
        && parts.uri.path().starts_with("/v1/")
        && parts
            .headers
            .get(header::ORIGIN)
            .is_none_or(|origin| peer.current.transports.origins.allow_cookies(origin.as_bytes()));
    let text = bearer(&parts.headers).or_else(|| cookie(&parts.headers).filter(|_| takes_cookie));
    let Some(text) = text.filter(|_| !policy.keys.is_empty()) else {
        return if policy.anonymous.is_some() { Ok(None) } else { Err(TokenError::Missing.into()) };
    };
    if admin.lease.metadata_current_until() == Time::default() && !is_for_repair(parts) {
        await_first_metadata(admin).await;
    }
    // Without a recent lease, the node may have missed a revocation.
    let is_current = admin.monotonic_clock.now() < admin.lease.metadata_current_until();
    if !is_current && !is_for_repair(parts) {
        return Err(TokenError::NotReady.into());
    }
    let verified =
        lock(&admin.verified_tokens).verify(policy, text, &admin.control.routes().revoked, admin.wall_ms());
    if matches!(verified, Err(TokenError::UnknownKey(_))) {
        // This makes the node fetch the keys of the identity provider again soon.
        let _ = admin.cluster.ask(control::Request::UnknownKey).await;
    }
    let token = verified?;
    // Only a repair gets here, for which the last revocations that this node knows have to do.
    if !is_current {
        let revocations = admin.cluster.ask(control::Request::LastKnownRevocations).await.ok().flatten();
        let revocations = revocations.ok_or(TokenError::NotReady)?;
        policy.check_revocation(&token.authorization, &revocations)?;
    }
    Ok(Some(token))
}

/// Waits briefly for the first lease of the node, before which it accepts no token. A proxy without health
/// checks sends requests as soon as the port is open, and does not repeat a POST that is refused.
async fn await_first_metadata(admin: &Admin) {
    let deadline = admin.monotonic_clock.now() + START_WAIT_MAX;
    while admin.lease.metadata_current_until() == Time::default() && admin.monotonic_clock.now() < deadline {
        tokio::time::sleep(START_CHECK_INTERVAL).await;
    }
}

/// Whether an operator inspects, creates or recovers a cluster, which has to work at a node that can't get
/// the current metadata.
fn is_for_repair(parts: &Parts) -> bool {
    let path = parts.uri.path();
    (parts.method == Method::GET && !path.starts_with("/v1/")) || REPAIRS.contains(&path)
}

pub(super) fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION).map(|value| bearer_token(value.as_bytes()))
}

fn cookie(headers: &HeaderMap) -> Option<&str> {
    cookie_token(headers.get_all(header::COOKIE).into_iter().map(HeaderValue::as_bytes))
}

impl Caller {
    /// Authenticates a request, and counts its connection as one of that user from now on. A refusal is
    /// logged.
    ///
    /// # Errors
    /// The request has no valid token and needs one, or it has to use TLS.
    pub(super) async fn new(parts: &Parts, admin: &Admin, peer: &Peer) -> Result<Self, Problem> {
        let token = authenticate(parts, admin, peer)
            .await
            .map_err(|problem| admin.log_refusal(peer.address, problem))?;
        let subject = token.as_ref().map(|token| token.authorization.subject.clone());
        let user = subject.map_or(User::Address(peer.address.into()), User::Subject);
        peer.slot.assign(&user);
        let policy = Arc::clone(peer.current.policy());
        let slot = peer.slot.clone();
        let is_limited = peer.current.config.shard.has_publish_rate()
            || token.as_ref().is_some_and(|token| token.authorization.limits != Limits::default());
        Ok(Self { address: peer.address, token, is_limited, policy, user, slot })
    }

    pub(super) fn authorization(&self) -> Option<&Authorization> {
        self.token.as_ref().map(|token| &token.authorization)
    }

    /// Charges a request with this many bytes of its own.
    ///
    /// # Errors
    /// The user has its share.
    pub(super) fn charge(&self, bytes: usize) -> Result<Charge, Problem> {
        let token_bytes = self.token.as_ref().map_or(0, |token| token.text.len());
        self.slot.charge(&self.user, REQUEST_BYTES + 2 * token_bytes + bytes)
    }

    /// Logs that the caller lacks the right to publish or subscribe, and returns that problem.
    pub(super) fn forbidden(&self, admin: &Admin, right: &str, topic: &str) -> Problem {
        let error = match self.authorization() {
            Some(token) if !self.policy.has_topics_in_scope(token, topic) => {
                format!("{topic} is outside of the topic_prefixes of the key that has signed the token")
            }
            Some(Authorization { subject, .. }) => {
                format!(
                    "the token of {subject:?} has no right to {right} to {topic}; add the topic to the \
                     token's {right} claim"
                )
            }
            None => format!(
                "callers without a token have no right to {right} to {topic}; send a token in the \
                 Authorization header"
            ),
        };
        admin.log_refusal(self.address, Problem::refused(ErrorCode::Forbidden, error))
    }

    /// Checks that the caller has a right, and logs a refusal.
    ///
    /// # Errors
    /// The caller lacks the right. One without a token is asked for one.
    pub(super) fn require(&self, admin: &Admin, right: Manage) -> Result<(), Problem> {
        if self.policy.may_manage(self.authorization(), right) {
            return Ok(());
        }
        let problem = match self.authorization() {
            None => TokenError::Missing.into(),
            Some(Authorization { subject, .. }) => Problem::refused(
                ErrorCode::Forbidden,
                format!(
                    "the token of {subject:?} does not allow this request; it needs {} in its manage claim",
                    super::types::sorted_json(&right)
                ),
            ),
        };
        Err(admin.log_refusal(self.address, problem))
    }
}

/// The state of a middleware that lets only callers with a right pass.
#[derive(Clone)]
pub(super) struct Restricted {
    pub(super) admin: Admin,
    pub(super) right: Manage,
}

impl Restricted {
    pub(super) fn new(admin: &Admin, right: Manage) -> Self {
        Self { admin: Arc::clone(admin), right }
    }
}

/// Middleware for routes that need a right.
pub(super) async fn require(
    State(Restricted { admin, right }): State<Restricted>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    Caller::from_request_parts(&mut parts, &admin).await?.require(&admin, right)?;
    Ok(next.run(Request::from_parts(parts, body)).await)
}

impl AdminState {
    /// Logs the problem like a refusal on the client port, and returns it. Only problems with a code of the
    /// protocol are logged, and at a limited rate.
    pub(super) fn log_refusal(&self, address: IpAddr, problem: Problem) -> Problem {
        if let Some(Code { number: code, name: reason }) = problem.body.code
            && let Some(omitted) = lock(&self.refusals).count(Time(self.wall_ms() * 1000))
        {
            let client = ClientAddress::from(address);
            let detail = &problem.body.error;
            tracing::warn!(%client, code, reason, detail, omitted, "HTTP client refused");
        }
        problem
    }
}
