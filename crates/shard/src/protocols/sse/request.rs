//! The request for a stream: its headers, and the parameters in its URL.

use super::response::StreamError;
use multibeam_broker::http::{bearer_token, cookie_token, since_ms};
use multibeam_wire::limits::TOKEN_TOPICS_MAX;
use multibeam_wire::{Cursors, Replay, Start};

/// As many as the transport accepts.
const HEADERS_MAX: usize = 96;

/// Scheme, host name and port. A stream keeps the origin until it has started.
const ORIGIN_BYTES_MAX: usize = 300;

/// A longer list of headers in a preflight request is not allowed.
const PREFLIGHT_BYTES_MAX: usize = 1024;

/// What matters of the request line and the headers.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Head<'a> {
    /// For a preflight request of CORS, the list of the headers that the page wants to send.
    pub(super) preflight: Option<&'a str>,
    pub(super) takes_chunks: bool,
    pub(super) origin: Option<&'a str>,
    /// Empty if there is none.
    pub(super) token: &'a str,
    query: &'a str,
    last_event_id: Option<&'a [u8]>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Parameters {
    pub(super) topics: Vec<String>,
    pub(super) start: Start<'static>,
    /// The id of the last event that the client has.
    pub(super) after: Option<String>,
    /// Whether the stream makes its user present in its topics.
    pub(super) presence: bool,
}

impl<'a> Head<'a> {
    /// Parses a complete request header. The token comes from the header `Authorization`, or else from the
    /// cookie if `takes_cookie` allows that.
    pub(super) fn parse(bytes: &'a [u8], takes_cookie: bool) -> Result<Self, StreamError> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        if !request.parse(bytes).is_ok_and(|status| status.is_complete()) {
            return Err(StreamError::malformed("the request is not valid HTTP/1.1"));
        }
        // Some libraries send POST, with a body that is ignored here.
        if !matches!(request.method, Some("GET" | "POST" | "OPTIONS")) {
            return Err(StreamError::malformed("use the GET method to open a stream"));
        }
        let values = |name: &'static str| {
            let named = request.headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
            named.map(|header| header.value)
        };
        let origin = values("origin").next().map(|origin| {
            // The origin is repeated in a header of the response, so it must have no control characters.
            let is_valid = origin.len() <= ORIGIN_BYTES_MAX && origin.iter().all(u8::is_ascii_graphic);
            let origin = str::from_utf8(origin).ok().filter(|_| is_valid);
            origin.ok_or_else(|| StreamError::malformed("the Origin header is invalid"))
        });
        let asked_headers = || {
            let list =
                values("access-control-request-headers").find(|list| list.len() <= PREFLIGHT_BYTES_MAX);
            list.and_then(|list| str::from_utf8(list).ok()).unwrap_or_default()
        };
        // A browser sends its cookies on behalf of any page, so they count only if the transport has allowed
        // the origin.
        let cookie = || cookie_token(values("cookie")).filter(|_| takes_cookie);
        let token = values("authorization").next().map(bearer_token).or_else(cookie);
        Ok(Self {
            preflight: (request.method == Some("OPTIONS")).then(asked_headers),
            takes_chunks: request.version == Some(1),
            origin: origin.transpose()?,
            token: token.unwrap_or_default(),
            query: request.path.and_then(|path| path.split_once('?')).map_or("", |(_, query)| query),
            last_event_id: values("last-event-id").next().filter(|id| !id.is_empty()),
        })
    }
}

impl Parameters {
    /// Reads the topics and the start from the URL, and the id of the last event from the header or the URL.
    /// Unknown parameters are ignored.
    pub(super) fn parse(head: &Head<'_>) -> Result<Self, StreamError> {
        let mut topics = Vec::new();
        let mut start = None;
        let mut since = None;
        let mut after = None;
        let mut last_event_id = None;
        let mut presence = true;
        for (name, value) in form_urlencoded::parse(head.query.as_bytes()) {
            match (&*name, &*value) {
                ("topic", _) if topics.len() == TOKEN_TOPICS_MAX => {
                    return Err(StreamError::malformed(format!(
                        "a stream may have at most {TOKEN_TOPICS_MAX} topics"
                    )));
                }
                ("topic", _) => topics.push(value.into_owned()),
                ("after", _) => after = Some(value.into_owned()),
                // Polyfills of `EventSource` send the id in the URL, because a header would need a preflight
                // request.
                ("lastEventId" | "evs_last_event_id", id) => {
                    last_event_id = Some(id.to_owned()).filter(|id| !id.is_empty())
                }
                ("start", "new") => start = Some(Start::New),
                ("start", "last") => start = Some(Start::Last),
                ("start", "first") => start = Some(Start::First),
                ("start", "values") => start = Some(Start::Replay(Replay::Values, Cursors::new(&[]))),
                ("since", _) => {
                    let time_ms = since_ms(&value).map_err(StreamError::malformed)?;
                    since = Some(Start::Replay(Replay::Since(time_ms), Cursors::new(&[])));
                }
                ("start", _) => {
                    return Err(StreamError::malformed(
                        "the parameter start must be new, last, first or values",
                    ));
                }
                ("presence", "true") => presence = true,
                ("presence", "false") => presence = false,
                ("presence", _) => {
                    return Err(StreamError::malformed("the parameter presence must be true or false"));
                }
                ("token" | "access_token" | "authorization", _) => {
                    return Err(StreamError::malformed(
                        "tokens are not accepted in the URL, because proxies log URLs; send the token in \
                         the Authorization header or in the multibeam_token cookie",
                    ));
                }
                // Libraries add parameters of their own, for example to bypass caches.
                _ => {}
            }
        }
        if start.is_some() && since.is_some() {
            return Err(StreamError::malformed("start and since cannot be combined; use one of them"));
        }
        // `EventSource` reconnects with the same URL, so the header is the newer one.
        let after =
            head.last_event_id.map(|id| String::from_utf8_lossy(id).into_owned()).or(last_event_id).or(after);
        Ok(Self { topics, start: start.or(since).unwrap_or(Start::New), after, presence })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_comes_from_the_header_or_else_from_the_cookie() {
        let token = |headers: &str, takes_cookie| {
            let request = format!("GET /v1/subscribe HTTP/1.1\r\n{headers}\r\n\r\n");
            Head::parse(request.as_bytes(), takes_cookie).unwrap().token.to_owned()
        };
        let cookie = "Cookie: a=ä\r\nCookie: x_multibeam_token=no; multibeam_token=c";
        assert_eq!([token(cookie, true), token(cookie, false)], ["c", ""]);
        assert_eq!(token(&format!("{cookie}\r\nauthorization: BEARER  h"), true), "h");
        assert_eq!(token(&format!("{cookie}\r\nAuthorization: Basic h"), true), "-");
    }

    #[test]
    fn parameters_of_polyfills_are_accepted() {
        let after = |query: &str| {
            let request = format!("GET /v1/subscribe?topic=a&after=1:1&{query} HTTP/1.1\r\n\r\n");
            Parameters::parse(&Head::parse(request.as_bytes(), true).unwrap())
                .ok()
                .and_then(|parameters| parameters.after)
        };
        assert_eq!(after("lastEventId=1%3A2&r=123").unwrap(), "1:2");
        assert_eq!(after("lastEventId=&_=123&evs_preamble").unwrap(), "1:1");
        assert_eq!([after("start=old"), after("access_token=x")], [None, None]);
    }

    #[test]
    fn last_event_id_replaces_the_parameter_after() {
        let request =
            b"GET /v1/subscribe?topic=a.%3E&after=1:1&start=last HTTP/1.1\r\nLast-Event-ID: 1:2\r\n\r\n";
        assert_eq!(
            Parameters::parse(&Head::parse(request, true).unwrap()).unwrap(),
            Parameters {
                topics: vec!["a.>".to_owned()],
                start: Start::Last,
                after: Some("1:2".to_owned()),
                presence: true
            }
        );
    }
}
