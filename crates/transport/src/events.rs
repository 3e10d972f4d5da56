//! Recognises a request for server-sent events, and decides which web pages may send it. The shard parses the
//! rest, and answers.

use crate::transport::{End, cookie};
use crate::websocket::{HEADERS_MAX, OriginVerdict, Origins, REQUEST_BYTES_MAX};
use crate::{Decoded, Settings, forwarded_for};
use multibeam_wire::CloseCode;

/// A reverse proxy may put a prefix before it.
const PATH: &str = "/v1/subscribe";

/// A complete request for server-sent events, or the preflight request of CORS for one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRequest {
    /// Its token may come from a cookie. A browser sends cookies for any page, so the origin of the page has
    /// to be listed.
    pub takes_cookie: bool,
    /// It names no origin, and a host that this node should not have. The name of a web page may have been
    /// changed to resolve to a loopback address (DNS rebinding), and a browser names no origin in requests to
    /// the page's own server.
    pub needs_token: bool,
    pub refusal: Option<End>,
}

impl EventRequest {
    /// `None` if `input` does not begin with such a request, or not yet.
    pub(crate) fn decode(
        input: &[u8],
        settings: &Settings,
        has_tls: bool,
        requires_tls: bool,
        done: &mut Decoded,
    ) -> Option<Self> {
        let input = &input[..input.len().min(REQUEST_BYTES_MAX)];
        let target = input.split(|byte| *byte == b' ').nth(1)?;
        target.split(|byte| *byte == b'?').next()?.strip_suffix(PATH.as_bytes())?;
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        request.parse(input).ok().filter(httparse::Status::is_complete)?;
        let values = |name: &'static str| {
            let named = request.headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
            named.map(|header| header.value)
        };
        if values("upgrade").any(|value| value.eq_ignore_ascii_case(b"websocket")) {
            return None;
        }
        let pairs = request.headers.iter().map(|header| (header.name, header.value));
        done.forwarded_for = forwarded_for(pairs.clone(), &settings.trusted_proxies);
        let origins = &settings.origins;
        let has_origin = values("origin").next().is_some();
        let verdict = |origin| origins.judge(origin, values("host").next());
        done.needs_own_token = values("origin").any(|origin| verdict(origin) == OriginVerdict::NeedsToken);
        let refusal = if requires_tls && !has_tls {
            Some(End::new(CloseCode::TlsRequired, "this node needs TLS; use https://"))
        } else {
            let refused = values("origin").find(|origin| verdict(origin) == OriginVerdict::Refused);
            refused.map(|origin| End::new(CloseCode::OriginRefused, Origins::refusal(origin)))
        };
        let is_allowed = |host: &[u8]| {
            [&b"http://"[..], b"https://"].iter().any(|scheme| origins.allow(&[scheme, host].concat()))
        };
        let is_trusted = |host: &[u8]| is_allowed(host) || (!settings.is_local && !is_public_name(host));
        let checks_host = settings.is_local || settings.is_open;
        let takes_cookie = values("origin").all(|origin| origins.allow_cookies(origin));
        done.is_from_foreign_page = !takes_cookie;
        done.cookie = cookie(pairs).filter(|_| takes_cookie && refusal.is_none());
        Some(Self {
            takes_cookie,
            // With TLS, the browser has checked the name.
            needs_token: checks_host && !has_tls && !has_origin && !values("host").all(is_trusted),
            refusal,
        })
    }
}

/// Whether an attacker could own the name in a `Host` header. That is not so for an address, for a single
/// label such as the name of a container, and for the domains of private networks.
fn is_public_name(host: &[u8]) -> bool {
    let host = String::from_utf8_lossy(host).to_ascii_lowercase();
    let name = host.split(':').next().unwrap_or_default().trim_end_matches('.');
    name.rsplit_once('.').is_some_and(|(_, last)| {
        last.parse::<u8>().is_err()
            && !["arpa", "internal", "lan", "local", "localhost", "svc"].contains(&last)
    })
}
