//! Connector of simulated clients: its streams read and write in small pieces and can be reset or stalled by
//! faults.

use crate::clients::transport::{TransportStream, Transports};
use crate::monitors::client_connections::{ClientMonitor, MonitoredConnection};
use crate::plan::{CLIENT_PORT, Plan, TransportKind};
use crate::random::Random;
use multibeam_client::Connector;
use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Semaphore;
use turmoil::net::TcpStream;

/// Most bytes of a read or write that is cut short.
const SHORT_MAX: usize = 16;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Resets the connections of one client, or stops reading from them.
#[derive(Clone, Debug, Default)]
pub struct ConnectionFaults(Arc<Mutex<ConnectionState>>);

#[derive(Debug, Default)]
struct ConnectionState {
    resets: u64,
    live: usize,
    /// Nothing is read, so data stays in the network.
    stalled: bool,
    wakers: Vec<Waker>,
}

impl ConnectionFaults {
    /// Resets all open connections. Returns whether there was one.
    pub fn reset(&self) -> bool {
        let mut state = lock(&self.0);
        state.resets += 1;
        state.wakers.drain(..).for_each(Waker::wake);
        state.live > 0
    }

    /// Stops or resumes reading. Returns whether a connection is open.
    pub fn stall(&self, stalled: bool) -> bool {
        let mut state = lock(&self.0);
        state.stalled = stalled;
        state.wakers.drain(..).for_each(Waker::wake);
        state.live > 0
    }
}

/// Streams of one process of a client host, in the order of their creation.
///
/// The runtime of a killed host drops its tasks in an order that differs between processes. Keeping the
/// streams here lets a task of the host close them in a fixed order.
#[derive(Clone, Debug, Default)]
pub struct Streams(Arc<Mutex<OpenStreams>>);

#[derive(Debug, Default)]
struct OpenStreams {
    dying: bool,
    opened: u64,
    streams: BTreeMap<u64, Arc<Mutex<Option<TcpStream>>>>,
}

impl Streams {
    /// The host is about to be killed.
    pub fn dying(&self) {
        lock(&self.0).dying = true;
    }

    fn keep(&self, stream: TcpStream) -> (u64, Arc<Mutex<Option<TcpStream>>>) {
        let stream = Arc::new(Mutex::new(Some(stream)));
        let mut kept = lock(&self.0);
        kept.opened += 1;
        let number = kept.opened;
        kept.streams.insert(number, Arc::clone(&stream));
        (number, stream)
    }

    fn drop_one(&self, number: u64) {
        let mut kept = lock(&self.0);
        if !kept.dying {
            let stream = kept.streams.remove(&number).and_then(|stream| lock(&stream).take());
            drop(kept);
            drop(stream);
        }
    }

    /// Drops all remaining streams, oldest first.
    pub(crate) fn drop_all(&self) {
        let streams = std::mem::take(&mut lock(&self.0).streams);
        for stream in streams.into_values() {
            let stream = lock(&stream).take();
            drop(stream);
        }
    }
}

/// Reports the frames of a client to the monitor.
#[derive(Clone, Debug)]
pub struct MonitorConfig {
    pub monitor: ClientMonitor,
    /// Name of the client in failures.
    pub name: String,
    /// How long the client waits for WELCOME.
    pub handshake_ms: u64,
}

/// The host of an address. Nodes announce their address with a port, plans name only the host.
#[must_use]
pub fn host_of(server: &str) -> &str {
    server.rsplit_once(':').map_or(server, |(host, _)| host)
}

#[derive(Debug)]
pub struct SimConnector {
    faults: ConnectionFaults,
    streams: Streams,
    monitor_config: MonitorConfig,
    permits: Arc<Semaphore>,
    transports: Transports,
    random: Mutex<Random>,
    refusal: Duration,
    short_percent: u64,
    write_bytes: usize,
}

impl SimConnector {
    #[must_use]
    pub fn new(
        plan: &Plan,
        transport: TransportKind,
        faults: ConnectionFaults,
        streams: Streams,
        monitor_config: MonitorConfig,
        permits: Arc<Semaphore>,
        random: Random,
    ) -> Self {
        Self {
            faults,
            streams,
            monitor_config,
            permits,
            transports: Transports::new(transport),
            random: Mutex::new(random),
            refusal: Duration::from_millis(plan.network.refusal_ms),
            short_percent: plan.workload.short_percent,
            write_bytes: plan.host.relay_bytes,
        }
    }

    /// Opens a connection for HTTP, or for a client with a WebSocket of its own. The monitor of frames does
    /// not read it. On the port of clients it uses TLS if the client does.
    pub(super) async fn connect_http(&self, host: &str, port: u16) -> io::Result<TransportStream<SimStream>> {
        let (stream, seed) = self.open(host, port).await?;
        let transports = if port == CLIENT_PORT {
            self.transports.without_websocket()
        } else {
            Transports::new(TransportKind::Plain)
        };
        Ok(transports.open(stream, seed))
    }

    /// Opens a connection for MQTT, which the monitor of frames does not read.
    pub(super) async fn connect_mqtt(&self, host: &str) -> io::Result<TransportStream<SimStream>> {
        let (stream, seed) = self.open(host, CLIENT_PORT).await?;
        Ok(self.transports.open(stream, seed))
    }

    /// Returns the stream, and a seed for its transport.
    async fn open(&self, host: &str, port: u16) -> io::Result<(SimStream, u64)> {
        let _permit = self.permits.acquire().await.map_err(io::Error::other)?;
        match TcpStream::connect((host, port)).await {
            Ok(stream) => {
                let seed = lock(&self.random).number();
                let mut state = lock(&self.faults.0);
                state.live += 1;
                let faults = self.faults.clone();
                let resets = state.resets;
                let (number, stream) = self.streams.keep(stream);
                let stream = SimStream {
                    number,
                    stream,
                    streams: self.streams.clone(),
                    faults,
                    resets,
                    random: Random::new(seed, "stream"),
                    short_percent: self.short_percent,
                    write_bytes: self.write_bytes,
                };
                Ok((stream, seed))
            }
            // Turmoil refuses at once where a real network would time out.
            Err(error) => {
                tokio::time::sleep(self.refusal).await;
                Err(error)
            }
        }
    }
}

impl Connector for SimConnector {
    type Stream = Monitored;

    async fn connect(&self, server: &str) -> io::Result<Monitored> {
        let (stream, seed) = self.open(host_of(server), CLIENT_PORT).await?;
        let MonitorConfig { monitor, name, handshake_ms } = &self.monitor_config;
        let connection = monitor.open(name.clone(), Some(*handshake_ms));
        Ok(Monitored { connection, stream: self.transports.open(stream, seed) })
    }
}

/// Reports the frames inside of the transport to the monitor.
#[derive(Debug)]
pub struct Monitored {
    connection: MonitoredConnection,
    stream: TransportStream<SimStream>,
}

impl AsyncRead for Monitored {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buf);
        self.connection.client_received(&buf.filled()[before..]);
        if let Poll::Ready(Err(error)) = &read
            && error.kind() == io::ErrorKind::InvalidData
        {
            self.connection.transport_failed(error);
        }
        read
    }
}

impl AsyncWrite for Monitored {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, buf);
        if let Poll::Ready(Ok(count)) = written {
            self.connection.client_sent(&buf[..count]);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[derive(Debug)]
pub(super) struct SimStream {
    number: u64,
    stream: Arc<Mutex<Option<TcpStream>>>,
    streams: Streams,
    faults: ConnectionFaults,
    resets: u64,
    random: Random,
    short_percent: u64,
    write_bytes: usize,
}

impl SimStream {
    /// Whether reading is permitted. Fails after a reset.
    fn check(&self, context: &Context<'_>) -> io::Result<bool> {
        let mut state = lock(&self.faults.0);
        if state.resets != self.resets {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if !state.wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            state.wakers.push(context.waker().clone());
        }
        Ok(!state.stalled)
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        let mut state = lock(&self.faults.0);
        state.live -= 1;
        // A client of HTTP has a new task for each request.
        let _wakers = (state.live == 0).then(|| std::mem::take(&mut state.wakers));
        drop(state);
        self.streams.drop_one(self.number);
    }
}

impl SimStream {
    /// Polls the inner stream.
    fn with<T>(&self, poll: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match &mut *lock(&self.stream) {
            Some(stream) => poll(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncRead for SimStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.check(context)? {
            return Poll::Pending;
        }
        let percent = self.short_percent;
        if !self.random.chance(percent) {
            return self.with(|stream| stream.poll_read(context, buf));
        }
        let mut bytes = [0; SHORT_MAX];
        let most = self.random.length(1..=SHORT_MAX).min(buf.remaining());
        let mut short = ReadBuf::new(&mut bytes[..most]);
        let read = self.with(|stream| stream.poll_read(context, &mut short));
        buf.put_slice(short.filled());
        read
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        let percent = self.short_percent;
        let most =
            if self.random.chance(percent) { self.random.length(1..=SHORT_MAX) } else { self.write_bytes };
        let most = most.min(buf.len());
        self.with(|stream| stream.poll_write(context, &buf[..most]))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(context))
    }
}
