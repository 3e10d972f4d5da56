//! HTTP/1 server of the admin port: accepts connections, serves their requests and closes those that take too
//! long.
//!
//! ```text
//!  accept ─► waiting for a request ◄──────────► answering it
//!                     │                               │
//!                     ▼                               ▼
//!        closed after `Limits::wait`      closed after `Limits::answer`
//!        or `idle`, or to make room
//! ```
//!
//! A new connection never waits for others: beyond `Limits::connections`, the user with the most connections
//! loses one (see `shares`). So a health check is answered while other connections are stuck. With a
//! certificate, the first byte tells HTTPS from HTTP.
//!
//! The admin thread accepts all connections. It passes those that begin with a TLS handshake or with a
//! request under `/v1/` to the API threads round-robin, so that they delay no health check over plain HTTP.
//! Each thread can answer every request.

use super::shares::{HttpShares, Slot};
use crate::config::capacity::API_BYTES;
use crate::config::{Current, CurrentReader};
use crate::platform::HttpListener;
use axum::Router;
use axum::response::Response;
use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use multibeam_model::identity::User;
use multibeam_transport::forwarded_for;
use multibeam_wire::{Step, proxy_header};
use rustls::ServerConfig;
use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_rustls::TlsAcceptor;

/// Limits of the connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Simultaneous connections.
    pub(super) connections: usize,
    /// Memory for the API requests and responses of callers with a token, and again for those of the others.
    pub(super) bytes: usize,
    /// Time to send the first request up to the end of its headers.
    pub(super) wait: Duration,
    /// The same from a response to the next request.
    pub(super) idle: Duration,
    /// Time from the headers of a request to its response.
    pub(super) answer: Duration,
}

pub(super) const LIMITS: Limits = Limits {
    // The smallest limit. Monitoring uses one or two connections.
    connections: 32,
    bytes: *API_BYTES.start(),
    wait: Duration::from_secs(20),
    // A load balancer has to close first, or a request that is on its way gets 502. Google's waits for 600 s.
    idle: Duration::from_secs(620),
    // More than the longest command takes, see `change`.
    answer: Duration::from_secs(25),
};

/// Request line and headers: room for a token, and for the cursor of the widest filter. The memory plan of
/// `config::capacity` has that much for each connection.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// First byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The first bytes of a connection that decide its thread. They hold the longest method and the beginning of
/// the path.
const PEEKED_BYTES: usize = 16;

/// Connections on their way to one API thread. Further ones wait on the admin thread, where they can still be
/// closed.
const MOVING_MAX: usize = 64;

/// The limit of connections is logged again only after it was not reached for this long.
const LIMIT_QUIET: Duration = Duration::from_secs(10);

/// Where a request comes from, and the settings that apply to it.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    /// The address of the client, which a trusted proxy may have named.
    pub(super) address: IpAddr,
    /// The connection comes from a loopback address.
    pub(super) is_local: bool,
    pub(super) has_tls: bool,
    /// The connection was made to the address `api`, which serves no admin endpoints.
    pub(super) is_api_only: bool,
    pub(super) slot: Slot,
    pub(super) current: Arc<Current>,
}

/// What a connection is doing, and since when.
#[derive(Clone, Copy, Debug)]
enum Activity {
    /// It waits for its first request.
    Waiting(Instant),
    /// It waits for another one, or the client still reads the last response.
    Idle(Instant),
    Answering(Instant),
}

impl Activity {
    fn deadline(self, limits: Limits) -> Instant {
        match self {
            Self::Waiting(since) => since + limits.wait,
            Self::Idle(since) => since + limits.idle,
            Self::Answering(since) => since + limits.answer,
        }
    }
}

/// The listeners of the admin server.
#[derive(Debug)]
pub struct Listeners<L> {
    pub admin: L,
    /// It serves only the HTTP API and the health checks.
    pub api: Option<L>,
}

/// The queues of the API threads.
pub struct ApiThreads<L: HttpListener> {
    queues: Vec<mpsc::Sender<(L::Io, Accepted)>>,
    /// The thread that gets the next connection.
    next: Cell<usize>,
}

/// The other end of one such queue.
pub(super) struct ApiThread<L: HttpListener> {
    connections: mpsc::Receiver<(L::Io, Accepted)>,
}

/// Turns requests into responses.
pub(super) trait Endpoints: 'static {
    async fn respond(&self, peer: Peer, request: Request<Incoming>) -> Response;
}

/// The handlers of a router find the [`Peer`] among the extensions of the request.
impl Endpoints for Router {
    async fn respond(&self, peer: Peer, mut request: Request<Incoming>) -> Response {
        request.extensions_mut().insert(peer);
        let Ok(response) = TowerToHyperService::new(self.clone()).call(request).await;
        response
    }
}

/// What one thread needs to answer requests.
pub(super) struct Handler<E> {
    pub(super) endpoints: E,
    pub(super) settings: CurrentReader,
    pub(super) limits: Limits,
}

/// A connection without its socket. It gives up its slot when it is dropped.
struct Accepted {
    at: Instant,
    address: IpAddr,
    is_api_only: bool,
    slot: Slot,
    /// It changes when the server stops, which then waits until all receivers are dropped.
    stopped: watch::Receiver<()>,
    /// Set if the client has begun a TLS handshake.
    tls: Option<Arc<ServerConfig>>,
}

impl Drop for Accepted {
    fn drop(&mut self) {
        self.slot.free();
    }
}

/// Serves until `stop` is sent or dropped, then waits for the responses in progress. Needs a `LocalSet`.
pub(super) async fn serve<L: HttpListener>(
    listeners: Listeners<L>,
    api_threads: ApiThreads<L>,
    handler: Handler<impl Endpoints>,
    mut stop: oneshot::Receiver<()>,
) -> io::Result<()> {
    let mut admin = listeners.admin.adopt()?;
    let mut api = listeners.api.map(L::adopt).transpose()?;
    let (stopping, stopped) = watch::channel(());
    let limits = handler.limits;
    let handler = Rc::new(handler);
    let api_threads = Rc::new(api_threads);
    let shares = HttpShares::new(limits.connections, limits.bytes);
    let mut full_at: Option<Instant> = None;
    loop {
        let ((io, from), is_api_only) = tokio::select! {
            biased;
            _ = &mut stop => break,
            accepted = admin.accept() => (accepted, false),
            Some(accepted) = async { Some(api.as_mut()?.accept().await) } => (accepted, true),
        };
        let address = from.ip().to_canonical();
        let (slot, is_full) = shares.open(User::Address(address.into()));
        if is_full && full_at.replace(Instant::now()).is_none_or(|at| at.elapsed() >= LIMIT_QUIET) {
            tracing::warn!(
                connections = limits.connections,
                "admin server has too many connections; closing those of the users with the most"
            );
        }
        let at = Instant::now();
        let stopped = stopped.clone();
        let accepted = Accepted { at, address, is_api_only, slot: slot.clone(), stopped, tls: None };
        let task = spawn_local(Rc::clone(&api_threads).dispatch(io, accepted, Rc::clone(&handler)));
        // The task is aborted if the connection has to give way to another one.
        slot.set_task(task.abort_handle());
        // The new connection reads its request before further ones are accepted, which could displace it.
        yield_now().await;
    }
    drop((admin, api, stopped));
    stopping.send_replace(());
    stopping.closed().await;
    Ok(())
}

impl<L: HttpListener> Default for ApiThreads<L> {
    fn default() -> Self {
        Self { queues: Vec::new(), next: Cell::new(0) }
    }
}

impl<L: HttpListener> std::fmt::Debug for ApiThreads<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiThreads").field("threads", &self.queues.len()).finish_non_exhaustive()
    }
}

impl<L: HttpListener> ApiThreads<L> {
    pub(super) fn add(&mut self) -> ApiThread<L> {
        let (queue, connections) = mpsc::channel(MOVING_MAX);
        self.queues.push(queue);
        ApiThread { connections }
    }

    /// Waits for the first bytes of a connection, and then serves it here or passes it to an API thread.
    async fn dispatch(
        self: Rc<Self>,
        mut io: L::Io,
        mut accepted: Accepted,
        handler: Rc<Handler<impl Endpoints>>,
    ) {
        let mut first = [0; PEEKED_BYTES];
        let is_proxy = {
            let config = &handler.settings.load().config;
            config
                .admin_proxies
                .iter()
                .chain(&config.limits.trusted_proxies)
                .any(|it| it.contains(accepted.address))
        };
        let peek = async {
            let bytes = L::peek(&mut io, &mut first).await?;
            // No request and no TLS record begins like a PROXY header.
            if !is_proxy || first[0] != b'\r' {
                return Ok(bytes);
            }
            let client = read_proxy_header(&mut io).await?;
            accepted.address = client.map_or(accepted.address, |client| client.to_canonical());
            L::peek(&mut io, &mut first).await
        };
        let peeked = tokio::select! {
            biased;
            peeked = timeout_at(accepted.at + handler.limits.wait, peek) => peeked,
            _ = accepted.stopped.changed() => return,
        };
        let Ok(Ok(bytes)) = peeked else { return };
        let first = &first[..bytes];
        accepted.tls =
            handler.settings.load().transports.tls.clone().filter(|_| first.starts_with(&[TLS_HANDSHAKE]));
        let is_for_api = first.windows(5).any(|part| part == b" /v1/");
        if accepted.tls.is_none() && !is_for_api {
            return handler.serve(io, accepted).await;
        }
        // A client that has sent its request is not the first to give way, even if its thread has yet to read
        // it.
        accepted.slot.set_served(is_for_api);
        let thread = self.next.replace((self.next.get() + 1) % self.queues.len());
        // This fails only if the thread has panicked, which ends the process.
        let _ = self.queues[thread].send((io, accepted)).await;
    }
}

impl<L: HttpListener> ApiThread<L> {
    /// Serves the connections that it gets, until the [`ApiThreads`] are dropped. Needs a `LocalSet`.
    pub(super) async fn serve(mut self, handler: Handler<impl Endpoints>) {
        let handler = Rc::new(handler);
        while let Some((io, accepted)) = self.connections.recv().await {
            let Ok(io) = L::adopt_stream(io) else { continue };
            let slot = accepted.slot.clone();
            slot.set_task(spawn_local(Rc::clone(&handler).open(io, accepted)).abort_handle());
        }
    }
}

impl<E: Endpoints> Handler<E> {
    /// Completes the TLS handshake if the client has begun one, and serves the connection.
    async fn open(self: Rc<Self>, io: impl AsyncRead + AsyncWrite + Unpin + 'static, accepted: Accepted) {
        // The connection has reached its thread, and counts as waiting for its client until a request is
        // read.
        accepted.slot.set_served(false);
        let Some(tls) = accepted.tls.as_deref().map(acceptor) else { return self.serve(io, accepted).await };
        if let Ok(Ok(io)) = timeout_at(accepted.at + self.limits.wait, tls.accept(io)).await {
            self.serve(io, accepted).await;
        }
    }

    /// Serves until the connection ends, exceeds a limit, or the server stops and the last response is sent.
    async fn serve(
        self: Rc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin + 'static,
        mut accepted: Accepted,
    ) {
        let limits = self.limits;
        let Accepted { address, is_api_only, .. } = accepted;
        let has_tls = accepted.tls.is_some();
        let slot = accepted.slot.clone();
        let activity = Cell::new(Activity::Waiting(accepted.at));
        let answer = service_fn(|request: Request<Incoming>| {
            activity.set(Activity::Answering(Instant::now()));
            // While a body is still to come, the node waits for the client. Such connections are closed first
            // at a limit.
            slot.set_served(request.body().is_end_stream());
            let current = Arc::clone(&self.settings.load());
            let is_local = address.is_loopback();
            let address = client_address(&request, address, &current);
            let peer = Peer { address, is_local, has_tls, is_api_only, slot: slot.clone(), current };
            async {
                let response = self.endpoints.respond(peer, request).await;
                activity.set(Activity::Idle(Instant::now()));
                slot.set_served(false);
                Ok::<_, Infallible>(response)
            }
        });
        // With vectored writes, hyper keeps the body of a response and so its charge, instead of a copy.
        let mut connection = pin!(
            http1::Builder::new()
                .max_buf_size(HEAD_BYTES_MAX)
                .writev(true)
                // Some clients close their sending side after the request.
                .half_close(true)
                .serve_connection(TokioIo::new(io), answer)
        );
        let mut timer = pin!(sleep_until(activity.get().deadline(limits)));
        let mut is_stopping = false;
        loop {
            let ended = poll_fn(|cx| {
                // An error is caused by the client, which has disconnected by then.
                if connection.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(());
                }
                // Each request moves the deadline twice. The timer follows only when it would be late, or has
                // expired too early.
                let deadline = activity.get().deadline(limits);
                if deadline < timer.deadline() {
                    timer.as_mut().reset(deadline);
                }
                while timer.as_mut().poll(cx).is_ready() {
                    if timer.deadline() == deadline {
                        return Poll::Ready(());
                    }
                    timer.as_mut().reset(deadline);
                }
                Poll::Pending
            });
            tokio::select! {
                biased;
                () = ended => return,
                _ = accepted.stopped.changed(), if !is_stopping => {
                    is_stopping = true;
                    connection.as_mut().graceful_shutdown();
                }
            }
        }
    }
}

/// Reads a PROXY header and nothing after it. Returns the client that it names.
async fn read_proxy_header(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    let mut header = Vec::new();
    loop {
        match proxy_header(&header).map_err(|_| io::ErrorKind::InvalidData)? {
            Step::Frame(client, _) => return Ok(client),
            Step::Partial(needed) => {
                let start = header.len();
                header.resize(needed, 0);
                io.read_exact(&mut header[start..]).await?;
            }
        }
    }
}

/// The address that one of the `admin_proxies` has named, or else that of the connection.
fn client_address(request: &Request<Incoming>, peer: IpAddr, current: &Current) -> IpAddr {
    let trusted = &current.config.admin_proxies;
    let headers = request.headers().iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    let is_proxy = trusted.iter().any(|network| network.contains(peer));
    is_proxy.then(|| forwarded_for(headers, trusted)).flatten().unwrap_or(peer)
}

/// Adapts the TLS settings of the client port to HTTPS.
fn acceptor(clients: &ServerConfig) -> TlsAcceptor {
    let mut config = clients.clone();
    // An attacker could repeat a request in early data.
    config.max_early_data_size = 0;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use std::io::Write;
    use std::net::SocketAddr;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Notify;
    use tokio::task::JoinHandle;

    /// Everything in a test happens far earlier.
    const PATIENCE: Duration = Duration::from_secs(30);
    const LONG: Duration = Duration::from_secs(3600);
    const RELAXED: Limits = Limits { connections: 2, wait: LONG, answer: LONG, ..LIMITS };

    /// A running server with two API threads. `/slow` and `/v1/slow` answer once `finish` is notified, and
    /// notify `asked` before.
    struct Server {
        address: SocketAddr,
        asked: Arc<Notify>,
        finish: Arc<Notify>,
        stop: oneshot::Sender<()>,
        task: JoinHandle<io::Result<()>>,
    }

    impl Server {
        async fn start(limits: Limits) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let asked = Arc::new(Notify::new());
            let finish = Arc::new(Notify::new());
            let notify = (Arc::clone(&asked), Arc::clone(&finish));
            let slow = move || async move {
                notify.0.notify_one();
                notify.1.notified().await;
                "done"
            };
            let router = Router::new()
                .route("/", get("fine"))
                .route("/slow", get(slow.clone()))
                .route("/v1/slow", get(slow));
            let (stop, stopped) = oneshot::channel();
            let mut config = crate::config::NodeConfig::with_data_dir("x".into());
            config.admin_proxies = vec!["127.0.0.1".parse().unwrap()];
            let settings = Current::cell(config, Default::default()).1;
            let handler = |name: &'static str| {
                let router = router.clone().route("/thread", get(name)).route("/v1/thread", get(name));
                Handler { endpoints: router, settings: settings.register(), limits }
            };
            let mut threads = ApiThreads::default();
            for name in ["api-0", "api-1"] {
                spawn_local(threads.add().serve(handler(name)));
            }
            let task = spawn_local(serve(
                Listeners { admin: listener, api: None },
                threads,
                handler("admin"),
                stopped,
            ));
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
    const SLOW_API: &str = "GET /v1/slow HTTP/1.1\r\n\r\n";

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
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            assert!(answer.ends_with("fine"), "{answer}");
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
    fn api_threads_take_turns_and_get_no_health_checks() {
        run(async {
            let server = Server::start(RELAXED).await;
            for (path, thread) in [("/v1", "api-0"), ("", "admin"), ("/v1", "api-1"), ("/v1", "api-0")] {
                let request = format!("GET {path}/thread HTTP/1.1\r\nConnection: close\r\n\r\n");
                let answer = rest(server.connect(&request).await).await;
                assert!(answer.ends_with(thread), "{answer}");
            }
        });
    }

    #[test]
    fn connection_on_an_api_thread_gives_way_too() {
        run(async {
            let server = Server::start(Limits { connections: 1, ..RELAXED }).await;
            let slow = server.connect(SLOW_API).await;
            server.asked.notified().await;
            assert!(rest(server.connect(ONCE).await).await.ends_with("fine"));
            assert_eq!(rest(slow).await, "");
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
        });
    }

    #[test]
    fn connection_has_another_limit_after_a_response() {
        run(async {
            let server = Server::start(Limits { idle: Duration::from_millis(100), ..RELAXED }).await;
            let answer = rest(server.connect("GET / HTTP/1.1\r\n\r\n").await).await;
            assert!(answer.ends_with("fine"), "{answer}");
        });
    }

    #[test]
    fn health_check_may_begin_with_a_proxy_header() {
        run(async {
            let server = Server::start(RELAXED).await;
            let answer = rest(server.connect(&format!("\r\n\r\n\0\r\nQUIT\n \0\0\x02ab{ONCE}")).await).await;
            assert!(answer.ends_with("fine"), "{answer}");
        });
    }

    #[test]
    fn client_that_has_closed_its_side_gets_its_answer() {
        run(async {
            let server = Server::start(RELAXED).await;
            let mut slow = server.connect(SLOW_API).await;
            slow.shutdown().await.unwrap();
            server.asked.notified().await;
            assert!(rest(server.connect(ONCE).await).await.ends_with("fine"));
            server.finish.notify_one();
            assert!(rest(slow).await.ends_with("done"));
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
            let silent = server.connect("").await;
            let slow = server.connect(SLOW_API).await;
            server.asked.notified().await;
            server.stop.send(()).unwrap();
            assert_eq!(rest(silent).await, "");
            assert!(!server.task.is_finished());
            server.finish.notify_one();
            let answer = rest(slow).await;
            assert!(answer.ends_with("done"), "{answer}");
            server.task.await.unwrap().unwrap();
        });
    }
}
