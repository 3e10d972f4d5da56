//! Links between simulated nodes. Reads and writes have random lengths and stop while the process is
//! suspended.

use crate::random::Random;
use crate::trace::ExternalTrace;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use std::cell::Cell;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use turmoil::net::{TcpListener, TcpStream};

/// Simulated wall clock, for checking certificates.
#[derive(Debug)]
pub(crate) struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        turmoil::since_epoch().map(UnixTime::since_unix_epoch)
    }
}

/// Whether the process is suspended. Shared by all tasks that wait.
#[derive(Clone, Debug, Default)]
pub struct Pause(Arc<Mutex<Suspension>>);

#[derive(Clone, Copy, Debug, Default)]
struct Suspension {
    /// Requested from outside the host, where its clock can't be read.
    span: Option<Duration>,
    /// On the host's clock.
    until: Option<Instant>,
    /// The same in simulated time.
    until_us: u64,
}

impl Pause {
    /// Suspends the process for `span`, from its next activity on.
    pub fn stop(&self, span: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).span = Some(span);
    }

    /// End of the present suspension.
    #[must_use]
    pub fn suspended_until(&self) -> Option<Instant> {
        let mut stop = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(span) = stop.span.take() {
            // A second suspension can't shorten the first one, because tasks already sleep until that ends.
            stop.until = stop.until.max(Some(Instant::now() + span));
            let until_us = (turmoil::sim_elapsed().unwrap_or_default() + span).as_micros() as u64;
            stop.until_us = stop.until_us.max(until_us);
        }
        stop.until.filter(|until| *until > Instant::now())
    }

    /// Whether the process has been suspended at that simulated time or later. It can be asked from outside
    /// the host.
    #[must_use]
    pub fn is_suspended_since(&self, time_us: u64) -> bool {
        let stop = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        stop.span.is_some() || stop.until_us > time_us
    }

    /// Runs `work`, but only while the process is not suspended.
    pub(super) async fn run(self, work: impl Future<Output = ()>) {
        let mut work = Box::pin(work);
        loop {
            self.resumed().await;
            let until_suspended = std::future::poll_fn(|context| match self.suspended_until() {
                Some(_) => Poll::Ready(false),
                None => work.as_mut().poll(context).map(|()| true),
            });
            let has_ended = until_suspended.await;
            if has_ended {
                return;
            }
        }
    }

    /// Waits until the process is not suspended.
    pub async fn resumed(&self) {
        while let Some(until) = self.suspended_until() {
            sleep_until(until).await;
        }
    }
}

/// Stream between two nodes.
pub struct SimLink {
    stream: TcpStream,
    random: Random,
    world: LinkWorld,
    resume: Option<Pin<Box<Sleep>>>,
}

impl SimLink {
    fn new(stream: TcpStream, random: Random, world: LinkWorld) -> Self {
        Self { stream, random, world, resume: None }
    }

    /// Pending while the process is suspended; wakes the task afterwards.
    fn poll_runs(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(until) = self.world.pause.suspended_until() {
            let mut resume = Box::pin(sleep_until(until));
            if resume.as_mut().poll(cx).is_pending() {
                self.resume = Some(resume);
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl AsyncRead for SimLink {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(self.poll_runs(cx));
        let bytes_max = self.world.bytes_max;
        let limit = self.random.length(1..=bytes_max).min(out.remaining());
        let mut part = out.take(limit);
        std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
        let filled = part.filled().len();
        // `take` reads into the buffer of `out` without advancing it.
        let read = part.filled().to_vec();
        out.put_slice(&read[..filled]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SimLink {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        std::task::ready!(self.poll_runs(cx));
        let bytes_max = self.world.bytes_max;
        let limit = self.random.length(1..=bytes_max).min(bytes.len());
        let written = std::task::ready!(Pin::new(&mut self.stream).poll_write(cx, &bytes[..limit]))?;
        let time_us = turmoil::sim_elapsed().unwrap_or_default().as_micros() as u64;
        // The keys of TLS come from the system and differ between runs; its lengths do not.
        let length = written.to_be_bytes();
        self.world.trace.record(
            time_us,
            "link",
            &[],
            if self.world.has_tls { &length } else { &bytes[..written] },
        );
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Settings shared by the links of a node.
#[derive(Clone, Debug)]
pub(super) struct LinkWorld {
    /// Most bytes of a read or write.
    pub(super) bytes_max: usize,
    pub(super) refusal: Duration,
    pub(super) has_tls: bool,
    pub(super) pause: Pause,
    pub(super) trace: ExternalTrace,
}

pub struct SimLinkListener {
    listener: TcpListener,
    address: SocketAddr,
    world: LinkWorld,
    random: Random,
}

impl SimLinkListener {
    pub(super) async fn bind(address: SocketAddr, world: LinkWorld, random: Random) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address, world, random })
    }
}

impl axum::serve::Listener for SimLinkListener {
    type Io = SimLink;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (SimLink, SocketAddr) {
        loop {
            self.world.pause.resumed().await;
            if let Ok((stream, from)) = self.listener.accept().await {
                let random = Random::new(self.random.number(), "accepted link");
                return (SimLink::new(stream, random, self.world.clone()), from);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// The name server of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolver {
    Healthy,
    /// It answers after this many milliseconds.
    Slow(u64),
    Dead,
    /// It answers one name with the address of another host.
    Stale {
        host: &'static str,
        leads_to: &'static str,
    },
}

/// Time after which a look-up at a dead name server fails.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a look-up repeats its query, and so notices that the fault is over.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn look_up(name: &str, resolver: &Cell<Resolver>) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = name.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
    let port = port.parse().map_err(|_| io::ErrorKind::InvalidInput)?;
    let began = Instant::now();
    let host = loop {
        match resolver.get() {
            Resolver::Stale { host: stale, leads_to } if stale == host => break leads_to,
            Resolver::Healthy | Resolver::Stale { .. } => break host,
            Resolver::Slow(delay_ms) if began.elapsed() >= Duration::from_millis(delay_ms) => break host,
            Resolver::Dead if began.elapsed() >= LOOK_UP_TIMEOUT => {
                return Err(io::Error::other("temporary failure in name resolution"));
            }
            Resolver::Slow(_) | Resolver::Dead => tokio::time::sleep(QUERY_INTERVAL).await,
        }
    };
    Ok(vec![SocketAddr::new(turmoil::lookup(host), port)])
}

/// Connects to a node. Turmoil refuses at once where a real network would time out, so errors are delayed.
pub(super) async fn dial(address: SocketAddr, world: LinkWorld, random: Random) -> io::Result<SimLink> {
    world.pause.resumed().await;
    match TcpStream::connect(address).await {
        Ok(stream) => Ok(SimLink::new(stream, random, world)),
        Err(error) => {
            tokio::time::sleep(world.refusal).await;
            Err(error)
        }
    }
}
