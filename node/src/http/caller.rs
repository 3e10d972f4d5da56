//! Caller of an HTTP request: its address, and what its token allows.

use super::problem::Problem;
use super::server::Peer;
use super::shares::{Charge, Slot};
use super::verified_tokens::VerifiedToken;
use super::{Admin, AdminState, lock};
use crate::control::{self, KnownRevocations};
use crate::operator_secret::{FILE_HEADER, OPERATOR_FILE};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use multibeam_broker::http::{Code, bearer_token, cookie_token};
use multibeam_model::Time;
use multibeam_model::identity::{ClientAddress, User};
use multibeam_token::{Authorization, Limits, Manage, Policy, TokenError};
use multibeam_wire::{CloseCode, ErrorCode};
use percent_encoding::{CONTROLS, percent_encode};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// What a node that may have missed a revocation still shows for a token. Both have only counts of its own,
/// which alerts and a drain need most in that state.
const OPEN_WITHOUT_LEASE: [&str; 2] = ["/metrics", "/cluster/drain-progress"];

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
    /// It has sent the node's [`OperatorSecret`](crate::operator_secret::OperatorSecret) in place of a token.
    is_operator: bool,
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

/// Refuses a request whose form the node does not accept.
fn check_form(parts: &Parts, peer: &Peer) -> Result<(), Problem> {
    if peer.current.transports.requires_tls.main() && !peer.has_tls && !peer.is_local {
        return Err(Problem::closed(
            CloseCode::TlsRequired,
            "this node accepts only TLS connections; use https://",
        ));
    }
    // Subscribers would get the compressed bytes.
    if parts
        .headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|it| !it.as_bytes().eq_ignore_ascii_case(b"identity"))
    {
        let error = "the header Content-Encoding is not supported; send the body without compression";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, error));
    }
    Ok(())
}

/// Verifies the token of a request. Returns `None` for an anonymous caller, which is any caller if the node
/// has no keys. Fails if a token is required and missing, if it is invalid or revoked, or if the node can't
/// know the revocations.
async fn authenticate(
    parts: &Parts,
    admin: &Admin,
    peer: &Peer,
) -> Result<Option<Arc<VerifiedToken>>, Problem> {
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
    let is_for_api = parts.uri.path().starts_with("/v1/");
    if admin.lease.metadata_current_until() == Time::default() && is_for_api {
        await_first_metadata(admin).await;
    }
    // Without a recent lease, the node may have missed a revocation.
    let is_current = admin.knows_revocations();
    if !is_current && is_for_api {
        return Err(TokenError::NotReady.into());
    }
    let verified =
        lock(&admin.verified_tokens).verify(policy, text, &admin.control.routes().revoked, admin.wall_ms());
    if verified.as_ref().is_err_and(TokenError::is_for_unknown_key) {
        // This makes the node fetch the keys of the identity provider again soon.
        let _ = admin.cluster.ask(control::Request::UnknownKey).await;
    }
    let token = verified?;
    if !is_current {
        let known = admin.cluster.ask(control::Request::LastKnownRevocations).await.ok().flatten();
        let KnownRevocations { revocations, has_cluster } = known.ok_or(TokenError::NotReady)?;
        policy.check_revocation(&token.authorization, &revocations)?;
        // A node that has no cluster yet has nothing to give away, and somebody has to bootstrap it.
        if has_cluster && !OPEN_WITHOUT_LEASE.contains(&parts.uri.path()) {
            return Err(Problem::closed(
                CloseCode::NotReady,
                "this node is cut off from its cluster, so it can't check whether tokens are revoked; use another \
                 node, or run the command on this node's machine, as its user and without MULTIBEAM_TOKEN",
            ));
        }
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
        let logged = |problem| admin.log_refusal(peer.address, problem);
        check_form(parts, peer).map_err(logged)?;
        let is_operator = bearer(&parts.headers).is_some_and(|text| admin.operator.matches(text));
        let token =
            if is_operator { None } else { authenticate(parts, admin, peer).await.map_err(logged)? };
        let subject = token.as_ref().map(|token| token.authorization.subject.clone());
        let user = subject.map_or(User::Address(peer.address.into()), User::Subject);
        peer.slot.assign(&user);
        let policy = Arc::clone(peer.current.policy());
        let slot = peer.slot.clone();
        let is_limited = peer.current.config.shard.has_publish_rate()
            || token.as_ref().is_some_and(|token| token.authorization.limits != Limits::default());
        Ok(Self { address: peer.address, token, is_operator, is_limited, policy, user, slot })
    }

    pub(super) fn authorization(&self) -> Option<&Authorization> {
        self.token.as_ref().map(|token| &token.authorization)
    }

    pub(super) fn may_manage(&self, right: Manage) -> bool {
        self.is_operator || self.policy.may_manage(self.authorization(), right)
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
            None if self.is_operator => format!(
                "the secret in {OPERATOR_FILE} is for managing the node, and gives no right to {right} to {topic}; set \
                 auth.keys, and send a token"
            ),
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
        if self.may_manage(right) {
            return Ok(());
        }
        let problem = match self.authorization() {
            // This is not logged, because each command first asks without the secret.
            None if self.policy.keys.is_empty() => {
                return Err(Problem::closed(
                    CloseCode::TokenMissing,
                    format!(
                        "this node checks its clients, and so also its operators; run the command as the node's \
                         user, or send the token from the file {OPERATOR_FILE} in its data directory"
                    ),
                ));
            }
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
    fn knows_revocations(&self) -> bool {
        self.monotonic_clock.now() < self.lease.metadata_current_until()
    }

    /// The header that tells a command where to find the operator's secret, if no token could replace that.
    pub(super) fn operator_file_header(&self) -> Option<(HeaderName, HeaderValue)> {
        let settings = self.settings.register();
        let config = &settings.load().config;
        if !config.auth.relies_on_operator_secret() && self.knows_revocations() {
            return None;
        }
        let path = std::path::absolute(config.data_dir.join(OPERATOR_FILE)).ok()?;
        let encoded = percent_encode(path.as_os_str().as_encoded_bytes(), const { &CONTROLS.add(b'%') });
        Some((HeaderName::from_static(FILE_HEADER), encoded.to_string().parse().ok()?))
    }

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
