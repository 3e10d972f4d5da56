//! Caller of an HTTP request: its address, and what its token allows.

use super::problem::{Code, Problem};
use super::server::Peer;
use super::{Admin, lock};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use multibeam_proto::ClientAddress;
use multibeam_proto::Time;
use multibeam_token::{Authorization, Manage, Policy, Token, TokenError};
use multibeam_wire::{CloseCode, ErrorCode};
use std::net::IpAddr;
use std::sync::Arc;

/// `EventSource` can't set headers, so GET requests of the API may have their token in this cookie.
const COOKIE: &str = "multibeam_token=";

/// A client that the node accepts.
pub(super) struct Caller {
    pub(super) address: IpAddr,
    /// The token and its authorization; `None` for an anonymous caller.
    pub(super) token: Option<(String, Authorization)>,
    pub(super) policy: Arc<Policy>,
}

impl FromRequestParts<Admin> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Problem> {
        let peer = parts.extensions.get::<Peer>();
        let peer = peer.ok_or_else(|| Problem::unavailable("the request has no connection"))?;
        let token =
            authenticate(parts, admin, peer).map_err(|problem| admin.log_refusal(peer.address, problem))?;
        Ok(Self { address: peer.address, token, policy: Arc::clone(peer.current.policy()) })
    }
}

fn authenticate(
    parts: &Parts,
    admin: &Admin,
    peer: &Peer,
) -> Result<Option<(String, Authorization)>, Problem> {
    if peer.current.transports.requires_tls && !peer.has_tls && !peer.address.is_loopback() {
        return Err(Problem::closed(CloseCode::TlsRequired, "this node needs TLS; use https://"));
    }
    let policy = peer.current.policy();
    // A browser sends cookies for any page. With `*`, the list of origins does not tell which of them may use one.
    let takes_cookie = parts.method == Method::GET
        && parts.uri.path().starts_with("/v1/")
        && !(peer.current.transports.origins.allow_all() && parts.headers.contains_key(header::ORIGIN));
    let text = bearer(&parts.headers).or_else(|| cookie(&parts.headers).filter(|_| takes_cookie));
    let Some(text) = text.filter(|_| !policy.keys.is_empty()) else {
        return if policy.anonymous.is_some() { Ok(None) } else { Err(TokenError::Missing.into()) };
    };
    let authorization =
        policy.verify(&Token::parse(text)?, &admin.control.routes().revoked, admin.wall_ms())?;
    Ok(Some((text.to_owned(), authorization)))
}

/// The token in `Authorization`. Another scheme counts as a malformed token.
pub(super) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) =
        headers.get(header::AUTHORIZATION)?.to_str().unwrap_or("").split_once(' ').unwrap_or(("", ""));
    Some(if scheme.eq_ignore_ascii_case("bearer") { token.trim() } else { "" })
}

fn cookie(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(header::COOKIE)?
        .to_str()
        .ok()?
        .split(';')
        .find_map(|cookie| cookie.trim().strip_prefix(COOKIE))
}

impl Caller {
    pub(super) fn authorization(&self) -> Option<&Authorization> {
        self.token.as_ref().map(|(_, authorization)| authorization)
    }

    /// # Errors
    /// The caller lacks the right. One without a token is asked for one.
    pub(super) fn require(&self, admin: &Admin, right: Manage) -> Result<(), Problem> {
        if self.policy.allows(self.authorization(), |rights| rights.may(right)) {
            return Ok(());
        }
        let problem = match self.authorization() {
            None => TokenError::Missing.into(),
            Some(Authorization { subject, .. }) => Problem::refused(
                ErrorCode::Forbidden,
                format!("the token of {subject:?} needs {} in its claim manage", serde_json::json!(right)),
            ),
        };
        Err(admin.log_refusal(self.address, problem))
    }
}

/// Middleware for routes that need a right.
pub(super) async fn require(
    State((admin, right)): State<(Admin, Manage)>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    Caller::from_request_parts(&mut parts, &admin).await?.require(&admin, right)?;
    Ok(next.run(Request::from_parts(parts, body)).await)
}

impl Admin {
    /// Logs the problem like a refusal on the client port, and returns it.
    pub(super) fn log_refusal(&self, address: IpAddr, problem: Problem) -> Problem {
        if let Some(Code { code, name: reason }) = problem.code
            && let Some(omitted) = lock(&self.refusals).count(Time(self.wall_ms() * 1000))
        {
            let (client, detail) = (ClientAddress::from(address), &problem.error);
            tracing::warn!(%client, code, reason, detail, omitted, "HTTP client refused");
        }
        problem
    }
}
