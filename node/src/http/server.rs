//! HTTP/1 server of the admin port: accepts connections, serves their requests and closes those that take too long.
//!
//! ```text
//!  accept ─► waiting for a request ◄──────────► answering it
//!                     │                               │
//!                     ▼                               ▼
//!        closed after `Limits::wait`,     closed after `Limits::answer`
//!        or to make room
//! ```
//!
//! A new connection never waits for others: beyond `Limits::connections`, the one that has been waiting longest
//! is closed to make room. So a health check is answered while other connections are stuck. A [`Streaming`]
//! response has no time limit while the client reads it. With a certificate, the first byte tells HTTPS from HTTP.

use crate::config::{Current, CurrentReader};
use axum::Router;
use axum::serve::Listener;
use hyper::Request;
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use std::cell::Cell;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_local, yield_now};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_rustls::TlsAcceptor;

/// Limits of the connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Simultaneous connections.
    pub(super) connections: usize,
    /// Time to read the last response and to send the next request up to the end of its headers.
    pub(super) wait: Duration,
    /// Time from the headers of a request to its response.
    pub(super) answer: Duration,
}

pub(super) const LIMITS: Limits = Limits {
    // The smallest limit. Monitoring uses one or two connections.
    connections: 32,
    // More than the usual 15 s between two requests for metrics, so that monitoring can keep its connection.
    wait: Duration::from_secs(20),
    // More than the longest command takes, see `change`.
    answer: Duration::from_secs(15),
};

/// Time in which a stream has to produce more, and its client to read what came before.
pub(super) const STREAM_SILENCE_MAX: Duration = Duration::from_secs(45);

/// Request line and headers: room for a token, and for the cursor of the widest filter.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// First byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Extension of each request: where it comes from, and the settings that apply to it.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) address: IpAddr,
    pub(super) has_tls: bool,
    pub(super) current: Arc<Current>,
}

/// Extension of a response whose body goes on for long.
#[derive(Clone, Copy, Debug)]
pub(super) struct Streaming;

/// What a connection is doing, and since when. At the connection limit, the one with the smallest value is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    /// It waits for a request, or the client still reads the last response.
    Waiting(Instant),
    Answering(Instant),
    /// It sends a stream, whose last part was sent at this time.
    Streaming(Instant),
}

impl Activity {
    fn deadline(self, limits: Limits) -> Instant {
        match self {
            Self::Waiting(since) => since + limits.wait,
            Self::Answering(since) => since + limits.answer,
            Self::Streaming(since) => since + STREAM_SILENCE_MAX,
        }
    }
}

/// An open connection and its task.
struct Connection {
    activity: Rc<Cell<Activity>>,
    task: JoinHandle<()>,
}

/// Serves until `stop` is sent or dropped, then finishes the responses in progress. Needs a `LocalSet`.
pub(super) async fn serve<L: Listener<Addr = SocketAddr>>(
    mut listener: L,
    router: Router,
    settings: CurrentReader,
    limits: Limits,
    mut stop: oneshot::Receiver<()>,
) {
    let ((stopping, stopped), settings) = (watch::channel(()), Rc::new(settings));
    let mut connections: Vec<Connection> = Vec::new();
    let mut was_full = false;
    loop {
        let (io, from) = tokio::select! {
            biased;
            _ = &mut stop => break,
            accepted = listener.accept() => accepted,
        };
        connections.retain(|connection| !connection.task.is_finished());
        let is_full = connections.len() >= limits.connections;
        if is_full && !was_full {
            tracing::warn!(
                connections = limits.connections,
                "admin server has too many connections; closing those that wait longest"
            );
        }
        was_full = is_full;
        if is_full {
            close_one(&mut connections);
        }
        let activity = Rc::new(Cell::new(Activity::Waiting(Instant::now())));
        let (router, stopped, settings) = (router.clone(), stopped.clone(), Rc::clone(&settings));
        let address = from.ip().to_canonical();
        let task =
            Served { router, limits, activity: Rc::clone(&activity), stopped, settings, address }.open(io);
        connections.push(Connection { activity, task: spawn_local(task) });
        // The new connection reads its request before further ones are accepted, which could displace it.
        yield_now().await;
    }
    drop((listener, stopping));
    for connection in connections {
        let _ = connection.task.await;
    }
}

/// Closes the connection that has been waiting longest; if all are answering, the slowest.
fn close_one(connections: &mut Vec<Connection>) {
    if let Some(at) = (0..connections.len()).min_by_key(|&at| connections[at].activity.get()) {
        connections.remove(at).task.abort();
    }
}

/// One connection.
struct Served {
    router: Router,
    limits: Limits,
    activity: Rc<Cell<Activity>>,
    stopped: watch::Receiver<()>,
    settings: Rc<CurrentReader>,
    address: IpAddr,
}

impl Served {
    async fn open(mut self, io: impl AsyncRead + AsyncWrite + Unpin + 'static) {
        let Some(tls) = self.settings.load().transports.tls.clone() else {
            return self.serve(io, false).await;
        };
        let (mut io, deadline) = (BufReader::with_capacity(1, io), self.activity.get().deadline(self.limits));
        let has_tls = tokio::select! {
            biased;
            first = timeout_at(deadline, io.fill_buf()) => matches!(first, Ok(Ok([TLS_HANDSHAKE]))),
            _ = self.stopped.changed() => return,
        };
        if !has_tls {
            self.serve(io, false).await;
        } else if let Ok(Ok(io)) = timeout_at(deadline, acceptor(&tls).accept(io)).await {
            self.serve(io, true).await;
        }
    }

    /// Serves until the connection ends, exceeds a limit, or `stopped` is closed and the last response is sent.
    async fn serve(self, io: impl AsyncRead + AsyncWrite + Unpin + 'static, has_tls: bool) {
        let Self { router, limits, activity, mut stopped, settings, address } = self;
        let router = TowerToHyperService::new(router);
        let answering = Rc::clone(&activity);
        let answer = service_fn(move |mut request: Request<Incoming>| {
            answering.set(Activity::Answering(Instant::now()));
            request.extensions_mut().insert(Peer { address, has_tls, current: Arc::clone(&settings.load()) });
            let (response, activity) = (router.call(request), Rc::clone(&answering));
            async move {
                let response = response.await;
                activity.set(Activity::Waiting(Instant::now()));
                response.map(|response| {
                    let stream = response.extensions().get::<Streaming>().map(|_| activity);
                    response.map(|body| Watched { body, stream })
                })
            }
        });
        let mut connection = pin!(
            http1::Builder::new().max_buf_size(HEAD_BYTES_MAX).serve_connection(TokioIo::new(io), answer)
        );
        let mut timeout = pin!(sleep_until(activity.get().deadline(limits)));
        let mut is_stopping = false;
        loop {
            let ended = poll_fn(|cx| {
                // An error is caused by the client, which has disconnected by then.
                if connection.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(());
                }
                timeout.as_mut().reset(activity.get().deadline(limits));
                timeout.as_mut().poll(cx)
            });
            tokio::select! {
                biased;
                () = ended => return,
                _ = stopped.changed(), if !is_stopping => {
                    is_stopping = true;
                    connection.as_mut().graceful_shutdown();
                }
            }
        }
    }
}

/// Adapts the TLS settings of the client port to HTTPS.
fn acceptor(clients: &ServerConfig) -> TlsAcceptor {
    let mut config = clients.clone();
    // An attacker could repeat a request in early data.
    config.max_early_data_size = 0;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config).into()
}

/// Body of a response. Each part of a stream renews the activity of its connection; hyper asks for the next part only
/// while it can write.
struct Watched {
    body: axum::body::Body,
    stream: Option<Rc<Cell<Activity>>>,
}

impl Body for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(activity) = &self.stream {
            let state = if frame.is_some() { Activity::Streaming } else { Activity::Waiting };
            activity.set(state(Instant::now()));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use std::io::Write;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Notify;

    /// Everything in a test happens far earlier.
    const PATIENCE: Duration = Duration::from_secs(30);
    const LONG: Duration = Duration::from_secs(3600);
    const RELAXED: Limits = Limits { connections: 2, wait: LONG, answer: LONG };

    /// A running server. `/slow` answers once `finish` is notified, and notifies `asked` before.
    struct Server {
        address: SocketAddr,
        asked: Arc<Notify>,
        finish: Arc<Notify>,
        stop: oneshot::Sender<()>,
        task: JoinHandle<()>,
    }

    impl Server {
        async fn start(limits: Limits) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let (asked, finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
            let notify = (Arc::clone(&asked), Arc::clone(&finish));
            let slow = move || async move {
                notify.0.notify_one();
                notify.1.notified().await;
                "done"
            };
            let router = Router::new().route("/", get("fine")).route("/slow", get(slow));
            let (stop, stopped) = oneshot::channel();
            let config = crate::config::NodeConfig::with_data_dir("x".into());
            let settings = Current::cell(config, Default::default()).1.register();
            let task = spawn_local(serve(listener, router, settings, limits, stopped));
            Self { address, asked, finish, stop, task }
        }

        async fn connect(&self, request: &str) -> TcpStream {
            let mut stream = TcpStream::connect(self.address).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream
        }
    }

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let bounded = async { tokio::time::timeout(PATIENCE, test).await.expect("no timeout") };
        tokio::task::LocalSet::new().block_on(&runtime, bounded);
    }

    /// Everything until the server closes the connection.
    async fn rest(mut stream: TcpStream) -> String {
        let mut text = String::new();
        // A connection with unread input ends with a reset.
        let _ = stream.read_to_string(&mut text).await;
        text
    }

    const ONCE: &str = "GET / HTTP/1.1\r\nConnection: close\r\n\r\n";
    const SLOW: &str = "GET /slow HTTP/1.1\r\n\r\n";

    #[test]
    fn new_connection_replaces_the_one_that_waits_longest() {
        run(async {
            let server = Server::start(RELAXED).await;
            let slow = server.connect(SLOW).await;
            server.asked.notified().await;
            let first = server.connect("").await;
            let second = server.connect("GET / HT").await;
            assert_eq!(rest(first).await, "");
            let answer = rest(server.connect(ONCE).await).await;
            assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("fine"), "{answer}");
            assert_eq!(rest(second).await, "");
            // A request in progress keeps its connection, unless all others are as well.
            let other = server.connect(SLOW).await;
            server.asked.notified().await;
            let third = server.connect(SLOW).await;
            server.asked.notified().await;
            assert_eq!(rest(slow).await, "");
            drop((other, third));
        });
    }

    #[test]
    fn requests_that_arrive_together_are_all_answered() {
        run(async {
            let server = Server::start(RELAXED).await;
            // The server runs on this thread and accepts none before all have arrived.
            let burst: Vec<_> = (0..20)
                .map(|_| {
                    let mut stream = std::net::TcpStream::connect(server.address).unwrap();
                    stream.write_all(ONCE.as_bytes()).unwrap();
                    stream.set_nonblocking(true).unwrap();
                    TcpStream::from_std(stream).unwrap()
                })
                .collect();
            for stream in burst {
                let answer = rest(stream).await;
                assert!(answer.ends_with("fine"), "{answer}");
            }
        });
    }

    #[test]
    fn connection_without_a_complete_request_is_closed() {
        run(async {
            let server = Server::start(Limits { wait: Duration::from_millis(100), ..RELAXED }).await;
            assert_eq!(rest(server.connect("").await).await, "");
            assert_eq!(rest(server.connect("GET / HTTP/1.1\r\nHost: ").await).await, "");
            // It may stay for a while after a response.
            let answer = rest(server.connect("GET / HTTP/1.1\r\n\r\n").await).await;
            assert!(answer.ends_with("fine"), "{answer}");
        });
    }

    #[test]
    fn request_that_takes_too_long_ends_its_connection() {
        run(async {
            let server = Server::start(Limits { answer: Duration::from_millis(100), ..RELAXED }).await;
            assert_eq!(rest(server.connect(SLOW).await).await, "");
        });
    }

    #[test]
    fn responses_in_progress_are_finished_at_the_stop() {
        run(async {
            let server = Server::start(RELAXED).await;
            let (silent, slow) = (server.connect("").await, server.connect(SLOW).await);
            server.asked.notified().await;
            server.stop.send(()).unwrap();
            assert_eq!(rest(silent).await, "");
            server.finish.notify_one();
            let answer = rest(slow).await;
            assert!(answer.ends_with("done"), "{answer}");
            server.task.await.unwrap();
        });
    }
}
