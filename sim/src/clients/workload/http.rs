//! HTTP client of the workload, and the parts of the API's JSON that publishers and subscribers share.
//!
//! Each request has a connection of its own, on which the faults of its client act. After a failure the
//! client uses the next node.

mod publishing;
mod reading;

pub(super) use publishing::post;
pub(super) use reading::{follow_stream, read_history};

use super::connector::SimConnector;
use crate::clients::Shared;
use crate::plan::ClientKnobs;
use crate::plan::tokens::token;
use crate::random::Random;
use hyper::body::{Body, Bytes, Incoming};
use hyper::http::request::Builder;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use multibeam_wire::Position;
use serde_json::Value;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Statuses that a fault explains. Tokens expire, and a node that lags may find a cursor ahead of its
/// partition.
const TEMPORARY: &[u16] = &[401, 408, 409, 429, 503];

pub(super) struct HttpClient {
    shared: Rc<Shared>,
    connector: SimConnector,
    knobs: ClientKnobs,
    /// Index among all clients.
    index: usize,
    /// The node for the next request.
    node: usize,
    /// Expiry of the token of the last request, in milliseconds since 1970.
    expires_ms: Option<u64>,
    random: Random,
}

impl HttpClient {
    pub(super) fn new(
        shared: &Rc<Shared>,
        connector: SimConnector,
        knobs: &ClientKnobs,
        index: usize,
        random: Random,
    ) -> Self {
        let node = knobs.server % shared.plan.cluster.nodes;
        Self {
            shared: Rc::clone(shared),
            connector,
            knobs: knobs.clone(),
            index,
            node,
            expires_ms: None,
            random,
        }
    }

    /// Sends a request with a new token, and returns the response header.
    async fn send(&mut self, port: u16, mut request: Builder, body: String) -> Option<Response<Incoming>> {
        let stream = self.connector.connect_http(self.shared.name(self.node), port).await.ok()?;
        if let Some(tokens) = &self.shared.plan.node.tokens {
            let (token, expires_ms) = token(&format!("client-{}", self.index), tokens.lifetime_s);
            request = request.header("authorization", format!("Bearer {token}"));
            self.expires_ms = Some(expires_ms);
        }
        send(stream, request, body).await
    }

    /// Fails the run if the request of a well-behaved client is refused for good.
    fn check_status(&self, status: StatusCode, body: &Value) {
        if !status.is_success() && !TEMPORARY.contains(&status.as_u16()) && body["code"] != "DISK_FULL" {
            self.shared.fail("P9", format!("client {} got the status {status} with {body}", self.index));
        }
    }

    /// The status and the JSON of a complete response.
    async fn finish(&self, response: Response<Incoming>) -> Option<(StatusCode, Value)> {
        let (status, body) = read_json(response).await?;
        self.check_status(status, &body);
        if !status.is_success() {
            tracing::debug!("client {} got {status}: {body}", self.index);
        }
        Some((status, body))
    }

    /// Waits after a failure, and moves on to the next node.
    async fn back_off(&mut self) {
        self.node = (self.node + 1) % self.shared.plan.cluster.nodes;
        let pause_ms = self.random.range(self.knobs.backoff_ms_min..=self.knobs.backoff_ms_max / 2);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// Sends the only request of a connection. The connection ends when the response is dropped.
///
/// # Panics
/// If the request is invalid.
pub async fn send<S>(stream: S, request: Builder, body: String) -> Option<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let request = request.header("host", "localhost").body(body).unwrap_or_else(|error| panic!("{error}"));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
    tokio::task::spawn_local(connection);
    sender.send_request(request).await.ok()
}

/// The next bytes of a body; `Some(None)` at its end, and `None` if it broke off.
pub async fn next_chunk(body: &mut Incoming) -> Option<Option<Bytes>> {
    match std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
        None => Some(None),
        Some(frame) => Some(Some(frame.ok()?.into_data().unwrap_or_default())),
    }
}

/// The status and the body of a response, if it is complete. A body that is not JSON is returned as a string.
pub(crate) async fn read_json(mut response: Response<Incoming>) -> Option<(StatusCode, Value)> {
    let mut bytes = Vec::new();
    while let Some(chunk) = next_chunk(response.body_mut()).await? {
        bytes.extend_from_slice(&chunk);
    }
    let body = serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    Some((response.status(), body))
}

/// A GET request. The values need no escaping, except for `>`, which a URL must not contain.
pub fn get(path: &str, query: &[(&str, &str)]) -> Builder {
    let pairs: Vec<String> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();
    Request::get(format!("{path}?{}", pairs.join("&").replace('>', "%3E")))
}

/// Parses `set/index`.
pub(super) fn partition(json: &Value) -> Option<u32> {
    let (class, index) = json.as_str()?.split_once('/')?;
    Some(class.parse::<u32>().ok()? << 16 | index.parse::<u32>().ok()?)
}

/// Parses `generation:offset`.
pub fn position(json: &Value) -> Option<Position> {
    let (generation, offset) = json.as_str()?.split_once(':')?;
    Some(Position::new(generation.parse().ok()?, offset.parse().ok()?))
}

/// The partition and position of a receipt or message.
#[must_use]
pub fn place(json: &Value) -> Option<(u32, Position)> {
    partition(&json["partition"]).zip(position(&json["position"]))
}
