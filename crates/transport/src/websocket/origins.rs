//! Origins of the web pages that may connect. A browser lets any page open a WebSocket to any address, also
//! within a private network, and names the page in the header `Origin`.

use std::net::IpAddr;

/// Maximum number of origins. Each request is compared with all of them.
const ORIGINS_MAX: usize = 64;

/// Characters of an origin in answers and logs.
const SHOWN_MAX: usize = 100;

/// The allowed origins. Pages from a loopback address, such as that of the admin server, are always allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origins {
    allowed: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    #[error(
        "{0:?} is not an origin; expected \"*\", or scheme and host without a path, such as \
         https://app.example.org or https://*.example.org"
    )]
    Malformed(String),
    #[error("{0} origins are listed; the limit is {ORIGINS_MAX}")]
    TooMany(usize),
}

/// Whether a request with an `Origin` header may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginVerdict {
    Allowed,
    /// The origin is not allowed, but names the host that the request is for. Some libraries of native
    /// applications send that. So does a page whose name was changed to resolve to this node (DNS rebinding),
    /// which is why the client has to present a token itself.
    NeedsToken,
    Refused,
}

impl Origins {
    /// `origins`: as browsers write them, with `*.` before the host for all its subdomains, or `*` for all.
    ///
    /// # Errors
    /// See [`OriginError`].
    pub fn new(origins: Vec<String>) -> Result<Self, OriginError> {
        if origins.len() > ORIGINS_MAX {
            return Err(OriginError::TooMany(origins.len()));
        }
        let is_valid = |origin: &str| origin == "*" || host(&origin.replacen("://*.", "://", 1)).is_some();
        match origins.iter().find(|origin| !is_valid(origin)) {
            Some(origin) => Err(OriginError::Malformed(origin.clone())),
            None => Ok(Self { allowed: origins }),
        }
    }

    #[must_use]
    pub fn as_slice(&self) -> &[String] {
        &self.allowed
    }

    /// Whether `*` is among them.
    #[must_use]
    pub fn allow_all(&self) -> bool {
        self.allowed.iter().any(|allowed| allowed == "*")
    }

    /// The error message for a page whose origin is not allowed.
    #[must_use]
    pub fn refusal(origin: &[u8]) -> String {
        let origin = origin[..origin.len().min(SHOWN_MAX)].escape_ascii();
        format!("pages of {origin} may not connect; an operator can add this origin to websocket.origins")
    }

    /// Whether a page may act as the user whose cookies the browser adds. The browser adds them for any page,
    /// so only a listed origin may, and no other page on the user's machine.
    #[must_use]
    pub fn allow_cookies(&self, origin: &[u8]) -> bool {
        self.allowed.iter().any(|allowed| matches(allowed, origin))
    }

    /// Judges the headers `Origin` and `Host` of a request. Libraries differ in the scheme and the port that
    /// they put into their own origin, so only the names are compared.
    #[must_use]
    pub fn judge(&self, origin: &[u8], own_host: Option<&[u8]>) -> OriginVerdict {
        if self.allow(origin) {
            return OriginVerdict::Allowed;
        }
        let named = str::from_utf8(origin).ok().and_then(host);
        let own = own_host.and_then(|authority| str::from_utf8(authority).ok()).and_then(host_of_authority);
        match named.zip(own) {
            Some((named, own)) if named.eq_ignore_ascii_case(own) => OriginVerdict::NeedsToken,
            Some(_) | None => OriginVerdict::Refused,
        }
    }

    #[must_use]
    pub fn allow(&self, origin: &[u8]) -> bool {
        let is_loopback =
            |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        self.allowed.iter().any(|allowed| allowed == "*" || matches(allowed, origin))
            || str::from_utf8(origin).ok().and_then(host).is_some_and(is_loopback)
    }
}

/// Whether an origin is the listed one, or a subdomain that the listed pattern stands for.
fn matches(listed: &str, origin: &[u8]) -> bool {
    let origin = str::from_utf8(origin).ok().filter(|origin| host(origin).is_some());
    let Some(((listed_scheme, listed), (scheme, authority))) = parts(listed).zip(origin.and_then(parts))
    else {
        return false;
    };
    let has_suffix = |suffix: &str| {
        let start = authority.len().checked_sub(suffix.len()).filter(|start| *start > 0);
        start.and_then(|start| authority.get(start..)).is_some_and(|end| end.eq_ignore_ascii_case(suffix))
    };
    scheme.eq_ignore_ascii_case(listed_scheme)
        && listed.strip_prefix('*').map_or_else(|| authority.eq_ignore_ascii_case(listed), has_suffix)
}

/// The scheme and the authority. Browsers leave out the default port of the scheme, so this does too.
fn parts(origin: &str) -> Option<(&str, &str)> {
    let (scheme, authority) = origin.split_once("://")?;
    let default =
        [("http", ":80"), ("https", ":443")].into_iter().find(|(name, _)| name.eq_ignore_ascii_case(scheme));
    Some((scheme, default.and_then(|(_, port)| authority.strip_suffix(port)).unwrap_or(authority)))
}

/// The host of `scheme://host[:port]`, an IPv6 address without its brackets.
fn host(origin: &str) -> Option<&str> {
    let (scheme, authority) = origin.split_once("://")?;
    host_of_authority(authority).filter(|_| !scheme.is_empty())
}

fn host_of_authority(authority: &str) -> Option<&str> {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        Some(_) | None => authority,
    };
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    address.or(is_name.then_some(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_and_local_pages_are_allowed() {
        let origins = Origins::new(vec!["https://app.example.org".to_owned()]).unwrap();
        for origin in
            ["https://APP.example.org", "http://localhost:5173", "http://127.0.0.1", "http://[::1]:7480"]
        {
            assert!(origins.allow(origin.as_bytes()), "{origin}");
        }
        for origin in [
            "http://app.example.org",
            "https://app.example.org:444",
            "https://app.example.org.evil.example",
            "http://localhost.evil.example",
            "http://localhost:1@evil.example",
            "http://0.0.0.0",
            "null",
            "",
        ] {
            assert!(!origins.allow(origin.as_bytes()), "{origin}");
        }
        assert!(origins.allow_cookies(b"https://app.example.org"));
        assert!(!origins.allow_cookies(b"http://localhost:5173"));
        assert!(Origins::new(vec!["*".to_owned()]).unwrap().allow(b"null"));
    }

    #[test]
    fn origin_that_names_the_host_of_its_request_needs_a_token() {
        for (origin, host, verdict) in [
            ("https://push.example.org", "push.example.org", OriginVerdict::NeedsToken),
            ("wss://PUSH.example.org", "push.example.org:443", OriginVerdict::NeedsToken),
            ("http://[fd00::7]:7400", "[fd00::7]:7400", OriginVerdict::NeedsToken),
            ("http://localhost:7400", "localhost:7400", OriginVerdict::Allowed),
            ("https://evil.example", "push.example.org", OriginVerdict::Refused),
            ("https://push.example.org.evil.example", "push.example.org", OriginVerdict::Refused),
            ("null", "null", OriginVerdict::Refused),
            ("https://", "", OriginVerdict::Refused),
        ] {
            assert_eq!(
                Origins::default().judge(origin.as_bytes(), Some(host.as_bytes())),
                verdict,
                "{origin}"
            );
        }
    }

    #[test]
    fn pattern_allows_subdomains_and_the_default_port_is_optional() {
        let origins =
            Origins::new(["https://*.example.org", "http://app.test:80"].map(str::to_owned).into()).unwrap();
        for origin in ["https://pr-7.example.org", "https://a.b.EXAMPLE.org", "http://app.test"] {
            assert!(origins.allow(origin.as_bytes()), "{origin}");
        }
        for origin in [
            "https://example.org",
            "https://evilexample.org",
            "http://a.example.org",
            "https://a.example.org:8443",
            "https://evil.test/.example.org",
            "https://app.test",
        ] {
            assert!(!origins.allow(origin.as_bytes()), "{origin}");
        }
    }

    #[test]
    fn origin_that_no_browser_sends_is_an_error() {
        for origin in
            ["app.example.org", "https://app.example.org/", "https://a*.example.org", "https://*", "://a"]
        {
            assert_eq!(Origins::new(vec![origin.to_owned()]), Err(OriginError::Malformed(origin.to_owned())));
        }
    }
}
