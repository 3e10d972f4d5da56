//! Rejects requests of web pages other than the console.
//!
//! A request to a loopback address may need no token, and a browser on this machine can send it. What a page
//! can send is limited in two ways:
//!
//! * The name of a page's server may be changed to resolve to 127.0.0.1 (DNS rebinding). The page then counts
//!   as part of this server, and could read its responses. But browsers name the page's server in `Host`, so
//!   a `Host` has to be a loopback address or `localhost` ([`refuse_host`]). Health checks of HTTP/1.0 have
//!   none, and browsers always do.
//! * Requests of other pages carry `Origin`, and the content type `application/json` needs a CORS preflight,
//!   which this server does not answer. So a command needs that content type. If it has an `Origin`, it has
//!   to come from the console of this server, with a token or at a loopback address ([`check_command`]).

use super::caller::bearer;
use super::server::Peer;
use super::{JSON, failed};
use axum::Extension;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use std::net::IpAddr;

/// Returns the refusal for a request to a loopback address whose `Host` does not name this machine. It
/// applies to all paths. A request with a token may have come through a reverse proxy, so its `Host` is not
/// checked.
pub(super) fn refuse_host(peer: &Peer, headers: &HeaderMap) -> Option<Response> {
    let config = &peer.current.config;
    let address = config.api.filter(|_| peer.is_api_only).unwrap_or(config.admin);
    (address.ip().is_loopback() && !has_token(peer, headers) && !is_local(headers)).then(|| {
        failed(
            StatusCode::FORBIDDEN,
            "the header host must name a loopback address or localhost, so that web pages can't use this \
             server; use a URL such as http://localhost:7480",
        )
    })
}

/// Whether the request has a token that will be verified. No browser adds one by itself.
pub(super) fn has_token(peer: &Peer, headers: &HeaderMap) -> bool {
    peer.current.config.auth.has_keys() && bearer(headers).is_some()
}

/// Whether the page that sent the request was loaded from the host that the request is for.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let page = text(header::ORIGIN).and_then(|origin| origin.split_once("://")).map(|(_, host)| host);
    page.is_some() && page == text(header::HOST)
}

/// Whether there is no `Host`, or one that names this machine.
fn is_local(headers: &HeaderMap) -> bool {
    let mut hosts = headers.get_all(header::HOST).iter();
    let Some(host) = hosts.next() else { return true };
    if hosts.next().is_some() {
        return false;
    }
    let Ok(host) = Authority::try_from(host.as_bytes()) else { return false };
    let name = host.host();
    // An IPv6 address is in brackets.
    let address = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    name.eq_ignore_ascii_case("localhost")
        || address.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Middleware for requests that change something.
pub(super) async fn check_command(
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    match may_command(request.headers(), has_token(&peer, request.headers())) {
        Ok(()) => next.run(request).await,
        Err((status, error)) => failed(status, error),
    }
}

/// Fails if a command comes from a web page other than the console, or lacks the content type of JSON.
fn may_command(headers: &HeaderMap, has_token: bool) -> Result<(), (StatusCode, &'static str)> {
    let is_console = is_same_origin(headers) && (has_token || is_local(headers));
    if headers.contains_key(header::ORIGIN) && !is_console {
        return Err((
            StatusCode::FORBIDDEN,
            "admin commands from web pages are rejected; use the multibeam command line or curl",
        ));
    }
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = content_type.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case(JSON) {
        return Ok(());
    }
    Err((
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        "the header content-type: application/json is required; add it, or use the multibeam command line",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        let headers = headers.iter().map(|(name, value)| {
            (header::HeaderName::from_static(name), header::HeaderValue::from_static(value))
        });
        headers.collect()
    }

    #[test]
    fn host_must_be_a_loopback_address_or_localhost() {
        for (host, good) in [
            ("localhost", true),
            ("LocalHost:7480", true),
            ("127.0.0.1:7480", true),
            ("127.9.9.9", true),
            ("[::1]:7480", true),
            ("", false),
            ("evil.example", false),
            ("evil.example:7480", false),
            ("localhost.evil.example", false),
            ("127.0.0.1.evil.example", false),
            ("localhost@evil.example", false),
            // Reaches this machine on Linux, and a page can use it.
            ("0.0.0.0:7480", false),
            ("10.0.0.1:7480", false),
            ("[::1", false),
        ] {
            assert_eq!(is_local(&headers(&[("host", host)])), good, "{host}");
        }
        // A health check of HTTP/1.0.
        assert!(is_local(&headers(&[])));
        let mut twice = headers(&[("host", "localhost")]);
        twice.append(header::HOST, header::HeaderValue::from_static("evil.example"));
        assert!(!is_local(&twice));
    }

    #[test]
    fn commands_from_web_pages_are_rejected() {
        let status = |values: &[(&'static str, &'static str)]| {
            may_command(&headers(values), false).map_err(|(status, _)| status.as_u16())
        };
        assert_eq!(status(&[("content-type", "application/json")]), Ok(()));
        assert_eq!(status(&[("content-type", "Application/JSON; charset=utf-8")]), Ok(()));
        assert_eq!(status(&[]), Err(415));
        assert_eq!(status(&[("content-type", "text/plain")]), Err(415));
        assert_eq!(status(&[("content-type", "text/plain; application/json")]), Err(415));
        assert_eq!(
            status(&[("content-type", "application/json"), ("origin", "http://127.0.0.1:7480")]),
            Err(403)
        );
    }

    #[test]
    fn only_the_console_may_command_with_a_token_or_at_a_loopback_address() {
        for (origin, host, has_token, good) in [
            ("http://localhost:7480", "localhost:7480", false, true),
            ("http://localhost:3000", "localhost:7480", false, false),
            ("http://rebound.example:7480", "rebound.example:7480", false, false),
            ("null", "localhost:7480", false, false),
            ("https://console.example", "console.example", true, true),
            ("https://other.example", "console.example", true, false),
        ] {
            let headers = headers(&[("content-type", JSON), ("origin", origin), ("host", host)]);
            assert_eq!(may_command(&headers, has_token).is_ok(), good, "{origin}");
        }
    }
}
