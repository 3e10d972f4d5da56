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
//! A new connection never waits for others: beyond `Limits::connections`, the user with the most connections loses one (see
//! `shares`). So a health check is answered while other connections are stuck. With a certificate, the first byte tells HTTPS from HTTP.

use super::shares::{HttpShares, Slot};
use crate::config::capacity::API_BYTES;
use crate::config::{Current, CurrentReader};
use axum::Router;
use axum::serve::Listener;
use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use multibeam_proto::User;
use multibeam_transport::forwarded_for;
use rustls::ServerConfig;
use std::cell::Cell;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_rustls::TlsAcceptor;

/// Limits of the connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Simultaneous connections.
    pub(super) connections: usize,
    /// Memory for the API requests and responses of callers with a token, and again for those of the others.
    pub(super) bytes: usize,
    /// Time to read the last response and to send the next request up to the end of its headers.
    pub(super) wait: Duration,
    /// Time from the headers of a request to its response.
    pub(super) answer: Duration,
}

pub(super) const LIMITS: Limits = Limits {
    // The smallest limit. Monitoring uses one or two connections.
    connections: 32,
    bytes: *API_BYTES.start(),
    // More than the usual 15 s between two requests for metrics, so that monitoring can keep its connection.
    wait: Duration::from_secs(20),
    // More than the longest command takes, see `change`.
    answer: Duration::from_secs(25),
};

/// Request line and headers: room for a token, and for the cursor of the widest filter. The memory plan of `config::capacity`
/// has that much for each connection.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// First byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Extension of each request: where it comes from, and the settings that apply to it.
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
    /// It waits for a request, or the client still reads the last response.
    Waiting(Instant),
    Answering(Instant),
}

impl Activity {
    fn deadline(self, limits: Limits) -> Instant {
        match self {
            Self::Waiting(since) => since + limits.wait,
            Self::Answering(since) => since + limits.answer,
        }
    }
}

/// Serves until `stop` is sent or dropped, then finishes the responses in progress. The second listener is that of
/// the address `api`. Needs a `LocalSet`.
pub(super) async fn serve<L: Listener<Addr = SocketAddr>>(
    mut listener: L,
    mut api: Option<L>,
    router: Router,
    settings: CurrentReader,
    limits: Limits,
    mut stop: oneshot::Receiver<()>,
) {
    let (stopping, stopped) = watch::channel(());
    let settings = Rc::new(settings);
    let shares = HttpShares::new(limits.connections, limits.bytes);
    let mut connections = JoinSet::new();
    let mut full_at: Option<Instant> = None;
    loop {
        let ((io, from), is_api_only) = tokio::select! {
            biased;
            _ = &mut stop => break,
            accepted = listener.accept() => (accepted, false),
            Some(accepted) = async { Some(api.as_mut()?.accept().await) } => (accepted, true),
        };
        while connections.try_join_next().is_some() {}
        let address = from.ip().to_canonical();
        let (slot, is_full) = shares.open(User::Address(address.into()));
        if is_full && full_at.replace(Instant::now()).is_none_or(|at| at.elapsed() >= LIMIT_QUIET) {
            tracing::warn!(
                connections = limits.connections,
                "admin server has too many connections; closing those of the users with the most"
            );
        }
        let activity = Rc::new(Cell::new(Activity::Waiting(Instant::now())));
        let router = router.clone();
        let stopped = stopped.clone();
        let settings = Rc::clone(&settings);
        let served =
            Served { router, limits, activity, stopped, settings, address, is_api_only, slot: slot.clone() };
        let own = slot.clone();
        slot.set_task(connections.spawn_local(async move {
            served.open(io).await;
            own.free();
        }));
        // The new connection reads its request before further ones are accepted, which could displace it.
        yield_now().await;
    }
    drop((listener, api, stopping));
    while connections.join_next().await.is_some() {}
}

/// The limit of connections is logged again only after it was not reached for this long.
const LIMIT_QUIET: Duration = Duration::from_secs(10);

/// One connection.
struct Served {
    router: Router,
    limits: Limits,
    activity: Rc<Cell<Activity>>,
    stopped: watch::Receiver<()>,
    settings: Rc<CurrentReader>,
    address: IpAddr,
    is_api_only: bool,
    slot: Slot,
}

impl Served {
    async fn open(mut self, io: impl AsyncRead + AsyncWrite + Unpin + 'static) {
        let Some(tls) = self.settings.load().transports.tls.clone() else {
            return self.serve(io, false).await;
        };
        let mut io = BufReader::with_capacity(1, io);
        let deadline = self.activity.get().deadline(self.limits);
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
        let Self { router, limits, activity, mut stopped, settings, address, is_api_only, slot } = self;
        let router = TowerToHyperService::new(router);
        let answering = Rc::clone(&activity);
        let answer = service_fn(move |mut request: Request<Incoming>| {
            answering.set(Activity::Answering(Instant::now()));
            slot.set_served(request.body().is_end_stream());
            let current = Arc::clone(&settings.load());
            let is_local = address.is_loopback();
            let address = client_address(&request, address, &current);
            request.extensions_mut().insert(Peer {
                address,
                is_local,
                has_tls,
                is_api_only,
                slot: slot.clone(),
                current,
            });
            let response = router.call(request);
            let activity = Rc::clone(&answering);
            let slot = slot.clone();
            async move {
                let response = response.await;
                activity.set(Activity::Waiting(Instant::now()));
                slot.set_served(false);
                response
            }
        });
        // With vectored writes, hyper keeps the body of a response and so its charge, instead of a copy.
        let mut connection = pin!(
            http1::Builder::new()
                .max_buf_size(HEAD_BYTES_MAX)
                .writev(true)
                .serve_connection(TokioIo::new(io), answer)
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
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Notify;
    use tokio::task::{JoinHandle, spawn_local};

    /// Everything in a test happens far earlier.
    const PATIENCE: Duration = Duration::from_secs(30);
    const LONG: Duration = Duration::from_secs(3600);
    const RELAXED: Limits = Limits { connections: 2, wait: LONG, answer: LONG, ..LIMITS };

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
            let asked = Arc::new(Notify::new());
            let finish = Arc::new(Notify::new());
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
            let task = spawn_local(serve(listener, None, router, settings, limits, stopped));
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
            let silent = server.connect("").await;
            let slow = server.connect(SLOW).await;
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
