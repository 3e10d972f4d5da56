//! Load generator: many clients on one thread, which publish, subscribe and check every delivery.
//!
//! `multibeam bench` runs it against servers that are up; the developers' benchmarks in `crates/bench` run it
//! in a process beside the node that they measure. Between two calls of [`LoadGenerator::run`] the clients
//! stay connected as long as [`LoadGenerator::idle`] runs.
//!
//! ```text
//!   epoll ─► Client (frames, rules of the SDK) ─► Chain    is this the next message, unchanged?
//!     ▲         ▲                            └──► Traffic  what is published next, and what is still missing
//!     └─ Timers ┘
//! ```

mod client;
mod counts;
mod timers;
mod traffic;
mod verifier;

pub use counts::{Latencies, Percentiles, RunReport, Tally};
pub use traffic::{Amount, Message, Pattern};
pub use verifier::BODY_BYTES_MIN;

use anyhow::{Result, anyhow, bail};
use client::{Client, Context};
use multibeam_node::linux::os::raise_descriptor_limit;
use multibeam_wire::ProducerId;
use multibeam_wire::mqtt::Qos;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};
use timers::{Due, Timers};
use traffic::Traffic;

/// Clients per source address and server. Above 14,000 the kernel takes long to find a free port.
const CLIENTS_PER_SOURCE_MAX: usize = 14_000;

/// Minimum number of source addresses on loopback, so that no measurement depends on there being only one.
const SOURCES_MIN: usize = 2;

/// Connections that are opened at a time; many more would overflow the server's backlog.
pub const OPENING_MAX: usize = 256;

/// Descriptors that the process needs in addition to one per client.
const DESCRIPTORS_RESERVED: usize = 100;

/// Maximum number of events per wait.
const EVENTS_MAX: usize = 1024;

/// Size of the read buffer.
const SCRATCH_BYTES: usize = 64 * 1024;

/// Time for a server to process the acknowledgements at the end of a run.
const SETTLE_NS: u64 = 5_000_000;

/// Without progress for this long, missing deliveries count as lost and the run ends.
const STALLED_NS: u64 = 10_000_000_000;

/// Time between two reports of progress.
const PROGRESS_NS: u64 = 1_000_000_000;

/// Clients between two reports of progress while they connect.
const PROGRESS_CLIENTS: usize = 500;

/// The agent that publishers name in HELLO.
pub const PUBLISHER_AGENT: &str = concat!("multibeam-bench-publisher/", env!("CARGO_PKG_VERSION"));
const SUBSCRIBER_AGENT: &str = concat!("multibeam-bench/", env!("CARGO_PKG_VERSION"));

/// What clients do, and where.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// Clients are spread over these servers round-robin, publishers first.
    pub servers: Vec<SocketAddr>,
    /// If set, publishers connect to this server instead.
    pub publish_at: Option<SocketAddr>,
    pub pattern: Pattern,
    /// The topic. If each client has its own topic, this is a template whose `*` stands for the client's
    /// index.
    pub topic: String,
    /// Added to the number in the name of each topic, so that several generators have different ones.
    pub first_topic: u64,
    /// Subscribers also get the messages of `$notice.>`, as those of the SDK do; see
    /// [`LoadGenerator::await_notice`].
    pub has_notices: bool,
    /// Size of a message in bytes, at least [`BODY_BYTES_MIN`].
    pub body_bytes: usize,
    /// Seed for the recipients of messages and for producer ids.
    pub seed: u64,
}

/// The protocol of another broker: one request that subscribes, its answer, and then only messages.
#[derive(Clone, Copy, Debug)]
pub struct Dialect {
    /// Appends what a publisher sends instead of a PUBLISH to the topic with that name.
    pub encode: fn(&Message<'_>, &str, &mut Vec<u8>),
    /// Appends the request for a topic, which is empty for a publisher.
    pub request: fn(&str, &mut Vec<u8>),
    /// The length of the answer at the start of the bytes, if it is complete.
    pub answer: fn(&[u8]) -> Option<usize>,
    /// Where the body of the first message is, if it is complete. The message ends with its body.
    pub body: fn(&[u8]) -> Option<std::ops::Range<usize>>,
}

/// The layers between the frames of a subscriber and its socket, such as WebSocket and TLS.
pub trait Tunnel {
    /// Wraps bytes for the server.
    fn send(&mut self, bytes: &[u8]);

    /// Unwraps bytes of the server, and appends the result to `out`.
    ///
    /// # Errors
    /// The server has refused a handshake, or has sent something invalid.
    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<()>;

    /// The wrapped bytes that the socket has not accepted yet.
    fn unsent(&mut self) -> &mut Vec<u8>;
}

/// The path of a web application: a back end publishes with HTTP requests, and the subscribers connect
/// through a tunnel.
pub struct Web {
    /// The token of all clients.
    pub token: String,
    pub open_tunnel: Box<dyn Fn() -> Box<dyn Tunnel>>,
}

/// Nanoseconds on a clock that all processes of this machine share.
#[must_use]
pub fn machine_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    (time.tv_sec * 1_000_000_000 + time.tv_nsec).cast_unsigned()
}

/// The clock of a load: time since it was started.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    started_at: Instant,
}

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "a measurement, outside any node")]
    #[must_use]
    pub fn start() -> Self {
        Self { started_at: Instant::now() }
    }

    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Wraps after 584 years.
    pub(crate) fn now_ns(&self) -> u64 {
        self.elapsed().as_nanos() as u64
    }
}

/// Raises the limit of file descriptors as far as this process may, and checks that it allows this many
/// clients.
///
/// # Errors
/// The limit is too low.
pub fn reserve_descriptors(clients: usize) -> Result<()> {
    let limit = raise_descriptor_limit();
    if clients + DESCRIPTORS_RESERVED > limit {
        bail!(
            "{clients} clients need as many file descriptors, and the limit is {limit}: \
             raise it (ulimit -Hn) or start fewer clients"
        );
    }
    Ok(())
}

/// The clients of one plan. They disconnect when it is dropped.
pub struct LoadGenerator {
    plan: Plan,
    epoll: OwnedFd,
    clients: Vec<Client>,
    context: Context,
    scratch: Vec<u8>,
    events: Vec<epoll::Event>,
}

impl LoadGenerator {
    /// Creates a generator without connecting any client. `dialect` is given if the servers are not nodes.
    ///
    /// # Errors
    /// The system has no epoll instance left.
    pub fn new(plan: Plan, dialect: Option<Dialect>) -> Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)
            .map_err(|error| anyhow!("can't create an epoll instance: {}", std::io::Error::from(error)))?;
        let context = Context {
            watch: Stopwatch::start(),
            now_ms: 0,
            read_ns: 0,
            is_drained: true,
            tally: Tally::default(),
            latencies: Latencies::default(),
            traffic: Traffic::new(&plan),
            timers: Timers::new(plan.seed, plan.pattern == Pattern::Idle || plan.has_notices),
            dialect,
            web: None,
            mqtt_qos: None,
            has_notices: plan.has_notices,
            notices: Latencies::default(),
        };
        let scratch = vec![0; SCRATCH_BYTES];
        let events = Vec::with_capacity(EVENTS_MAX);
        Ok(Self { plan, epoll, clients: Vec::new(), context, scratch, events })
    }

    /// Lets the clients speak MQTT, at QoS 0 or 1. This has to be called before any of them connects.
    pub const fn use_mqtt(&mut self, qos: Qos) {
        self.context.mqtt_qos = Some(qos);
    }

    /// Lets the clients take the path of a web application. This has to be called before any of them
    /// connects.
    pub fn use_web(&mut self, web: Web) {
        self.context.web = Some(web);
    }

    /// Connects clients until this many are subscribed. `progress` is called with the number of clients that
    /// are ready.
    ///
    /// # Errors
    /// A client can't connect, or a server refuses it.
    pub fn connect(&mut self, subscribers: usize, progress: impl FnMut(usize)) -> Result<()> {
        self.connect_at_most(OPENING_MAX, subscribers, progress)
    }

    /// As [`Self::connect`], with at most `opening` clients at a time.
    ///
    /// # Errors
    /// As those of [`Self::connect`].
    pub fn connect_at_most(
        &mut self,
        opening: usize,
        subscribers: usize,
        mut progress: impl FnMut(usize),
    ) -> Result<()> {
        self.context.traffic.grow(subscribers);
        let goal = self.plan.pattern.clients(subscribers);
        let sources = goal.div_ceil(CLIENTS_PER_SOURCE_MAX).max(SOURCES_MIN);
        let mut ready = 0;
        let mut stalled_ns = self.stalled_ns();
        loop {
            while self.clients.get(ready).is_some_and(|client| client.is_ready(&self.context)) {
                ready += 1;
                stalled_ns = self.stalled_ns();
                if ready.is_multiple_of(PROGRESS_CLIENTS) {
                    progress(ready);
                }
            }
            if ready == goal {
                return Ok(());
            }
            while self.clients.len() < goal.min(ready + opening) {
                let index = self.clients.len();
                self.open(sources).map_err(|error| self.failure(index, anyhow!("can't connect: {error}")))?;
            }
            if self.context.watch.now_ns() >= stalled_ns {
                let error = anyhow!(
                    "the server did not answer within {} s; check that --server is the client port of a node",
                    STALLED_NS / 1_000_000_000
                );
                return Err(self.failure(ready, error));
            }
            self.turn(Some(stalled_ns))?;
        }
    }

    /// The time at which a run counts as stalled if nothing happens from now on.
    fn stalled_ns(&self) -> u64 {
        self.context.watch.now_ns() + STALLED_NS
    }

    fn server_of(&self, client: usize) -> SocketAddr {
        let own = self.plan.publish_at.filter(|_| client < self.plan.pattern.publishers());
        own.unwrap_or(self.plan.servers[client % self.plan.servers.len()])
    }

    /// Adds to an error which client it has happened to.
    fn failure(&self, client: usize, error: anyhow::Error) -> anyhow::Error {
        error.context(format!("client {client} of {}", self.server_of(client)))
    }

    fn open(&mut self, sources: usize) -> std::io::Result<()> {
        let index = self.clients.len();
        let server = self.server_of(index);
        let producer = ProducerId(u128::from(self.plan.seed) << 64 | (index as u128 + 1));
        let topic = self.plan.pattern.topic_of(index);
        let source = source(server, index % sources);
        let mut client = Client::connect(index as u32, producer, server, source, topic)?;
        if let Some(web) = self.context.web.as_ref().filter(|_| topic.is_some()) {
            client.use_tunnel((web.open_tunnel)());
        }
        let edges =
            epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
        epoll::add(&self.epoll, client.socket(), epoll::EventData::new_u64(index as u64), edges)?;
        self.clients.push(client);
        Ok(())
    }

    /// Publishes, and waits until everything is delivered and acknowledged, or until the run stalls.
    /// `progress` is called once per second with the number of published messages.
    ///
    /// # Errors
    /// A server closes a connection, refuses a request or breaks the protocol. Deliveries that are missing,
    /// repeated or damaged are no error here but counted.
    pub fn run(&mut self, amount: Amount, mut progress: impl FnMut(u64)) -> Result<RunReport> {
        let watch = self.context.watch;
        self.context.tally = Tally::default();
        self.context.latencies = Latencies::default();
        self.context.traffic.begin(amount, watch.now_ns());
        let mut progress_ns = watch.now_ns() + PROGRESS_NS;
        let mut state = None;
        let mut stalled_ns = 0;
        while !self.publish()? {
            let traffic = &self.context.traffic;
            let published = traffic.published();
            let awaited = traffic.awaited();
            let is_pending = awaited > 0 || !self.is_answered();
            if state != Some((published, awaited)) || !is_pending {
                state = Some((published, awaited));
                stalled_ns = self.stalled_ns();
            }
            let now_ns = watch.now_ns();
            if now_ns >= stalled_ns {
                self.give_up()?;
                break;
            }
            if now_ns >= progress_ns {
                progress_ns = now_ns + PROGRESS_NS;
                progress(published);
            }
            let due_ns = self.context.traffic.next_ns().unwrap_or(u64::MAX);
            self.turn(Some(progress_ns.min(stalled_ns).min(due_ns)))?;
        }
        if !amount.is_continued {
            self.settle()?;
        }
        Ok(RunReport {
            tally: self.take_tally(),
            publishes: self.context.traffic.published(),
            wall_ns: self.context.traffic.wall_ns(),
            latencies: std::mem::take(&mut self.context.latencies),
        })
    }

    /// Acknowledges all deliveries, and continues to read for a moment.
    fn settle(&mut self) -> Result<()> {
        for index in 0..self.clients.len() {
            let done = self.clients[index].acknowledge(&mut self.context);
            done.map_err(|error| self.failure(index, error))?;
        }
        let settled_ns = self.context.watch.now_ns() + SETTLE_NS;
        while self.context.watch.now_ns() < settled_ns {
            self.turn(Some(settled_ns))?;
        }
        Ok(())
    }

    /// Stops the clock of the clients during `wait`, so that short runs cause as many acknowledgements as one
    /// long run.
    pub fn pause<T>(&mut self, wait: impl FnOnce() -> T) -> T {
        let pause = Stopwatch::start();
        let result = wait();
        self.context.watch.started_at += pause.elapsed();
        result
    }

    /// Waits until each subscriber has had a message of `$notice.>`, whose body is [`machine_ns`] in decimal
    /// digits.
    ///
    /// # Errors
    /// As those of [`Self::run`], or not all have it after `timeout`.
    pub fn await_notice(&mut self, timeout: Duration) -> Result<Latencies> {
        let subscribers = (self.clients.len() - self.plan.pattern.publishers()) as u64;
        let end_ns = self.context.watch.now_ns() + timeout.as_nanos() as u64;
        while self.context.notices.count() < subscribers {
            if self.context.watch.now_ns() >= end_ns {
                let count = self.context.notices.count();
                let seconds = timeout.as_secs();
                bail!("{count} of {subscribers} clients have the broadcast after {seconds} s");
            }
            self.turn(Some(end_ns))?;
        }
        Ok(std::mem::take(&mut self.context.notices))
    }

    /// Whether all publishes are acknowledged. Another broker acknowledges only those over HTTP.
    fn is_answered(&self) -> bool {
        self.clients[..self.plan.pattern.publishers()].iter().all(Client::is_answered)
    }

    /// Sends the publishes that are due. Returns true if the run is over.
    fn publish(&mut self) -> Result<bool> {
        let is_answered = self.is_answered();
        let Self { clients, context, plan, .. } = self;
        if context.traffic.release(context.watch.now_ns(), is_answered) {
            return Ok(true);
        }
        while let Some(publisher) = context.traffic.next_publisher() {
            if !clients[publisher].has_capacity(context) {
                break;
            }
            clients[publisher].put_message(context);
        }
        for index in 0..plan.pattern.publishers() {
            let done = self.clients[index].flush();
            done.map_err(|error| self.failure(index, error))?;
        }
        Ok(false)
    }

    /// Counts what is missing as lost.
    fn give_up(&mut self) -> Result<()> {
        let Context { traffic, tally, .. } = &mut self.context;
        if traffic.awaited() == 0 {
            let error = anyhow!("a publish was not acknowledged within {} s", STALLED_NS / 1_000_000_000);
            return Err(self.failure(0, error));
        }
        self.clients.iter().for_each(|client| client.count_missing(traffic, tally));
        Ok(())
    }

    /// What was counted since the last call or the start of the last run.
    pub fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.context.tally)
    }

    /// Closes all connections, with `resets` by RST.
    pub fn disconnect(&mut self, resets: bool) {
        for client in self.clients.iter().filter(|_| resets) {
            // This fails only for a descriptor that is not a socket.
            let _ = rustix::net::sockopt::set_socket_linger(client.socket(), Some(Duration::ZERO));
        }
        self.clients.clear();
        self.context.timers.clear();
    }

    /// Keeps the clients connected until `input` can be read.
    ///
    /// # Errors
    /// As those of [`Self::run`].
    pub fn idle(&mut self, input: BorrowedFd<'_>) -> Result<()> {
        loop {
            let timeout = self.timeout(None);
            let mut ready =
                [PollFd::from_borrowed_fd(input, PollFlags::IN), PollFd::new(&self.epoll, PollFlags::IN)];
            match poll(&mut ready, timeout.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => bail!("can't wait: {}", std::io::Error::from(error)),
            }
            if !ready[0].revents().is_empty() {
                return Ok(());
            }
            self.turn(Some(0))?;
        }
    }

    /// Time until the next timer, or until `end_ns` if that is earlier.
    fn timeout(&self, end_ns: Option<u64>) -> Option<Timespec> {
        let timer_ns = self.context.timers.next_ms().map(|at_ms| at_ms * 1_000_000);
        let next_ns = timer_ns.into_iter().chain(end_ns).min()?;
        let left = Duration::from_nanos(next_ns.saturating_sub(self.context.watch.now_ns()));
        Some(Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() })
    }

    /// Waits for sockets and timers, at most until `end_ns`, and handles their events.
    fn turn(&mut self, end_ns: Option<u64>) -> Result<()> {
        let timeout = self.timeout(end_ns);
        self.events.clear();
        match epoll::wait(&self.epoll, spare_capacity(&mut self.events), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => bail!("can't wait: {}", std::io::Error::from(error)),
        }
        self.context.now_ms = self.context.watch.now_ns() / 1_000_000;
        self.context.is_drained = self.events.len() < EVENTS_MAX;
        for at in 0..self.events.len() {
            // The struct is packed: copy, don't borrow.
            let flags = self.events[at].flags;
            let data = self.events[at].data;
            let index = data.u64() as usize;
            self.event(index, flags).map_err(|error| self.failure(index, error))?;
        }
        while let Some(due) = self.context.timers.pop(self.context.now_ms) {
            let (Due::Ack(index) | Due::Heartbeat(index)) = due;
            let client = &mut self.clients[index as usize];
            match due {
                Due::Ack(_) => client.ack_timer(&mut self.context),
                Due::Heartbeat(_) => client.heartbeat_timer(&mut self.context),
            }
            .map_err(|error| self.failure(index as usize, error))?;
        }
        Ok(())
    }

    fn event(&mut self, index: usize, flags: epoll::EventFlags) -> Result<()> {
        use epoll::EventFlags as Flags;
        // It may have disconnected since the event was fetched.
        let Some(client) = self.clients.get_mut(index) else { return Ok(()) };
        let ended = flags.intersects(Flags::RDHUP | Flags::HUP | Flags::ERR);
        if flags.intersects(Flags::OUT | Flags::ERR | Flags::HUP) {
            let publishes = index < self.plan.pattern.publishers();
            let agent = if publishes { PUBLISHER_AGENT } else { SUBSCRIBER_AGENT };
            client.writable(agent, &mut self.context)?;
        }
        if flags.contains(Flags::IN) || ended {
            client.readable(ended, &mut self.scratch, &mut self.context)?;
        }
        Ok(())
    }
}

/// Source address of a client; `None` lets the system choose. On loopback each process uses its own
/// addresses, because the ports of an earlier run are blocked for a minute, and the kernel searches longer
/// when few ports are free.
fn source(server: SocketAddr, index: usize) -> Option<IpAddr> {
    let loopback = server.is_ipv4() && server.ip().is_loopback();
    // Address 1 and all of 127.0 are used by other programs.
    let last = u8::try_from(index + 2).ok().filter(|_| loopback)?;
    let [.., high, low] = std::process::id().to_be_bytes();
    Some(Ipv4Addr::new(127, 1 + high % 254, low, last).into())
}
