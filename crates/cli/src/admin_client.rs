//! HTTP client for the admin server of a node.
//!
//! Each request has a time-out; each error names the address. A node that refuses a request gives the reason in the
//! field `error` of its JSON response.

use super::{Failure, values};
use axum::body::{Body, to_bytes};
use clap::Args;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use multibeam_client::{Connector, TcpConnector, TlsConnector};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Maximum size of a response. The status of a cluster with the maximum number of partitions has about 4 MB, and a page of
/// a backup may end with a message of 16 MiB.
const ANSWER_BYTES_MAX: usize = 32 << 20;

/// Options of all commands that use an admin server.
#[derive(Debug, Args)]
pub(super) struct AdminArgs {
    /// Address of the node's admin server [default: 127.0.0.1:7480].
    #[arg(long, value_name = "IP:PORT", value_parser = values::address)]
    admin: Option<SocketAddr>,
    /// Connect with HTTPS, and trust the CA certificates in this PEM file. The node's certificate must name its IP address.
    #[arg(long, value_name = "FILE", value_parser = values::tls_roots)]
    tls_ca: Option<TlsConnector<TcpConnector>>,
    /// Fail if the node has not answered after this time, such as 500ms, 30s or 5m.
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = values::span)]
    timeout: Duration,
}

impl AdminArgs {
    pub(super) fn address(&self) -> SocketAddr {
        self.admin.unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 7480).into())
    }

    pub(super) const fn names_node(&self) -> bool {
        self.admin.is_some()
    }

    /// See [`request`].
    pub(super) async fn request(&self, question: &Question) -> Result<Answer, String> {
        request(self.address(), self.tls_ca.as_ref(), self.timeout, question).await
    }
}

/// A request to the admin server.
#[derive(Clone, Debug)]
pub enum Question {
    /// GET this path.
    Look(&'static str),
    /// GET this path with these parameters.
    Query(&'static str, Vec<(&'static str, String)>),
    /// POST this JSON to this path.
    Change(&'static str, Value),
    /// DELETE this path with these parameters.
    Delete(&'static str, Vec<(&'static str, String)>),
}

/// The response of a node.
#[derive(Clone, Debug)]
pub struct Answer {
    status: StatusCode,
    body: Vec<u8>,
}

impl Answer {
    pub fn is_good(&self) -> bool {
        self.status.is_success()
    }

    /// Whether the node expects that the same request will succeed soon.
    pub(super) fn is_temporary_failure(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    /// A string field of the body.
    pub fn word(&self, key: &str) -> Option<String> {
        let body: Value = serde_json::from_slice(&self.body).ok()?;
        body[key].as_str().map(str::to_owned)
    }

    /// The decoded body of a successful response.
    pub fn json<T: DeserializeOwned>(self, node: SocketAddr) -> Result<T, String> {
        let body = self.good(node)?;
        serde_json::from_str(&body).map_err(|error| {
            format!("can't understand the response of {node} ({error}); use the same version of multibeam as the node")
        })
    }

    /// Returns the body of a successful response, or else the reason that the node gives.
    pub fn good(self, node: SocketAddr) -> Result<String, String> {
        self.bytes(node).map(|body| String::from_utf8_lossy(&body).into_owned())
    }

    fn bytes(self, node: SocketAddr) -> Result<Vec<u8>, String> {
        if self.is_good() {
            return Ok(self.body);
        }
        let advice = if self.status == StatusCode::UNAUTHORIZED {
            "; set MULTIBEAM_TOKEN to a valid token"
        } else {
            ""
        };
        let message = self.word("error").map(|message| message + advice);
        Err(message.unwrap_or_else(|| {
            format!("{node} answered {}; check that --admin IP:PORT is the admin server of a node (port 7480 by default)", self.status)
        }))
    }
}

/// Sends one request and returns the body of a successful response.
pub(super) fn ask(args: &AdminArgs, question: &Question) -> Result<String, Failure> {
    Ok(String::from_utf8_lossy(&ask_for_bytes(args, question)?).into_owned())
}

/// As [`ask`], for a body that is not text.
pub(super) fn ask_for_bytes(args: &AdminArgs, question: &Question) -> Result<Vec<u8>, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("can't start: {error}"))?;
    runtime.block_on(args.request(question))?.bytes(args.address())
}

/// Prints a response as JSON or as text.
pub(super) fn print_answer(answer: &str, is_json: bool, in_words: impl FnOnce(&Value) -> String) {
    let text =
        if is_json { answer.to_owned() } else { in_words(&serde_json::from_str(answer).unwrap_or_default()) };
    // Ignore the error if standard output is closed.
    let _ = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
}

/// Sends one request on a new connection.
///
/// # Errors
/// Nothing listens there, the server is not an admin server, or `timeout` has passed.
pub(super) async fn request(
    node: SocketAddr,
    tls: Option<&TlsConnector<TcpConnector>>,
    timeout: Duration,
    question: &Question,
) -> Result<Answer, String> {
    let seconds = timeout.as_secs_f64();
    let exchange = async {
        let mut asking = match tls {
            Some(tls) => Asking::open_by(tls, node).await?,
            None => Asking::open(node).await?,
        };
        asking.ask(question).await
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| {
        Err(format!(
            "{node} did not answer within {seconds} s; check that --admin IP:PORT is the admin server of a node (port 7480 by default)"
        ))
    })
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A connection to an admin server, for several requests.
pub struct Asking {
    node: SocketAddr,
    sender: http1::SendRequest<Body>,
    connection: http1::Connection<TokioIo<Box<dyn Stream>>, Body>,
}

impl Asking {
    ///
    /// # Errors
    /// Nothing listens there, or it is not an admin server.
    pub async fn open(node: SocketAddr) -> Result<Self, String> {
        Self::open_by(&TcpConnector, node).await
    }

    async fn open_by(connector: &impl Connector, node: SocketAddr) -> Result<Self, String> {
        let stream = connector.connect(&node.to_string()).await.map_err(|error| {
            let advice = "start a node with 'multibeam serve', or choose another one with --admin IP:PORT";
            if error.kind() == ErrorKind::ConnectionRefused {
                format!("nothing listens at {node}; {advice}")
            } else if error.kind() == ErrorKind::InvalidData {
                // This is the kind of all errors of TLS.
                format!(
                    "can't connect to {node} with TLS: {error}; check that the node uses TLS, that its certificate names \
                     this IP address, and that --tls-ca is the CA that issued it"
                )
            } else {
                format!("can't connect to {node}: {error}; {advice}")
            }
        })?;
        let handshake = http1::handshake(TokioIo::new(Box::new(stream) as Box<dyn Stream>)).await;
        let (sender, connection) = handshake.map_err(|error| strange(node, &error))?;
        Ok(Self { node, sender, connection })
    }

    pub const fn node(&self) -> SocketAddr {
        self.node
    }

    /// Sends a request and waits without a time-out.
    ///
    /// # Errors
    /// The connection is unusable afterwards.
    pub async fn ask(&mut self, question: &Question) -> Result<Answer, String> {
        let Self { node, sender, connection } = self;
        let answer = async {
            sender.ready().await.map_err(|error| strange(*node, &error))?;
            let answer = sender.send_request(question.request(*node)).await;
            let answer = answer.map_err(|error| strange(*node, &error))?;
            let status = answer.status();
            let body = to_bytes(Body::new(answer.into_body()), ANSWER_BYTES_MAX).await;
            let body = body.map_err(|error| strange(*node, &error))?;
            Ok(Answer { status, body: body.into() })
        };
        // hyper needs the connection to be polled; it ends only when the sender is dropped.
        tokio::select! {
            biased;
            answer = answer => answer,
            Err(error) = connection => Err(strange(*node, &error)),
        }
    }
}

fn strange(node: SocketAddr, error: &dyn std::fmt::Display) -> String {
    format!(
        "{node} is not the admin server of a node ({error}); choose the admin address with --admin IP:PORT (port 7480 by default)"
    )
}

fn with_query(path: &str, pairs: &[(&str, String)]) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish())
}

impl Question {
    fn request(&self, node: SocketAddr) -> Request<Body> {
        let (method, path, body) = match self {
            Self::Look(path) => (Method::GET, path.to_string(), Body::empty()),
            Self::Query(path, pairs) => (Method::GET, with_query(path, pairs), Body::empty()),
            Self::Delete(path, pairs) => (Method::DELETE, with_query(path, pairs), Body::empty()),
            Self::Change(path, body) => (Method::POST, path.to_string(), Body::from(body.to_string())),
        };
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = path.parse().unwrap_or_default();
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static("application/json"));
        // This cannot fail: an address has only digits and punctuation, which are valid in a header.
        if let Ok(host) = node.to_string().parse() {
            headers.insert(HOST, host);
        }
        if let Some(Ok(token)) =
            super::token::from_environment().map(|token| format!("Bearer {token}").parse())
        {
            headers.insert(AUTHORIZATION, token);
        }
        request
    }
}
