//! Platform interface of a node: clocks, entropy, files, listeners, tasks and threads.
//!
//! [`crate::run()`] uses nothing else, so it runs unchanged on the operating system
//! ([`crate::linux::os::OsPlatform`]) and in the network simulator. The simulator does not test
//! [`crate::linux::os::OsPlatform`], so implementations stay thin: no decisions, no retries, no policy.

use crate::config::{Backend, BackendError, BackendResponse};
use crate::linux::monitor::{Monitor, MonitorSetup, Usage};
use crate::monitoring::ThreadTime;
use crate::operator_secret::OperatorSecret;
use crate::shard::event_loop::Loop;
use crate::shard::kernel::{Kernel, Mailbox};
use multibeam_model::Time;
use multibeam_store::Disk;
use rustls::time_provider::TimeProvider;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Settings that the shards of a node share when they start.
#[derive(Clone, Debug)]
pub struct ShardsSetup {
    /// Client address. With port 0 the system chooses one port for all shards.
    pub listen: SocketAddr,
    /// Further client addresses.
    pub further_listeners: Vec<SocketAddr>,
    /// Number of shards.
    pub shards: usize,
    /// Commands that one thread may have waiting in the ring of another.
    pub ring_commands: usize,
    /// Requests of one thread to another that may be unanswered.
    pub ring_replies: usize,
}

/// Running shards.
#[derive(Debug)]
pub struct Started<M, E> {
    /// The bound client address.
    pub listening: SocketAddr,
    /// The runtime's mailbox. Threads are numbered: shards from 0 to `shards - 1`, then the runtime, the link
    /// thread, the admin thread, the store thread and the API threads.
    pub mailbox: M,
    /// The link thread's mailbox.
    pub links_mailbox: M,
    /// The admin thread's mailbox.
    pub admin_mailbox: M,
    /// The store thread's mailbox.
    pub store_mailbox: M,
    /// One mailbox for each API thread.
    pub api_mailboxes: Vec<M>,
    /// Completes when all shards have ended, or as soon as one failed.
    pub ended: E,
}

/// The clock of [`Platform::now`], for any thread.
pub trait MonotonicClock: std::fmt::Debug + Send + Sync {
    fn now(&self) -> Time;
}

/// The service manager that has started the node and can restart it, such as systemd.
pub trait Supervisor: std::fmt::Debug + Send + Sync {
    /// The time without [`Liveness::Alive`] after which it restarts the node, if it has such a limit.
    fn timeout(&self) -> Option<Duration>;

    /// Tells the service manager the state of the node. It does nothing if there is none.
    fn report(&self, liveness: Liveness<'_>);
}

/// What a node tells its [`Supervisor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness<'a> {
    /// The node has opened its files and its ports. It may still be waiting for its cluster.
    Started,
    Alive,
    /// The node has to be restarted, for this reason.
    Stuck(&'a str),
}

/// Runs work that would stall the admin thread.
pub trait Background: std::fmt::Debug + Send + Sync {
    /// Starts `work` on another thread, and does not wait for it.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>);
}

/// Mailbox of an async task.
pub trait RuntimeMailbox: Mailbox {
    /// Waits for a wake-up. Call [`Mailbox::arm`] first, then check the mailbox once more.
    fn rung(&mut self) -> impl Future<Output = ()>;
}

/// What the link thread and the store thread use outside their own memory.
pub trait LinkThread: Clone + 'static {
    /// A connection between two nodes.
    type Stream: AsyncRead + AsyncWrite + Unpin;

    /// The clock of [`Platform::now`].
    fn now(&self) -> Time;

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Takes over a connection that was opened on the runtime thread, which its traffic wakes no more.
    ///
    /// # Errors
    /// No descriptor left.
    fn adopt(&self, stream: &mut Self::Stream) -> io::Result<()>;
}

/// A listener of the admin server. It and its connections can move to other threads.
pub trait HttpListener: axum::serve::Listener<Addr = SocketAddr> + Sized {
    /// Takes over a listener that was opened on another thread, which it wakes no more.
    ///
    /// # Errors
    /// The system has no memory left to watch it.
    fn adopt(self) -> io::Result<Self>;

    /// The same for a connection.
    ///
    /// # Errors
    /// The system has no memory left to watch it.
    fn adopt_stream(stream: Self::Io) -> io::Result<Self::Io>;

    /// Waits for input, and copies its beginning without consuming it. Returns the number of bytes, which is
    /// 0 at the end.
    fn peek(stream: &mut Self::Io, bytes: &mut [u8]) -> impl Future<Output = io::Result<usize>>;
}

/// Why the shards have ended although they should not have.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    #[error("shard {index} failed: {error}")]
    Failed { index: usize, error: io::Error },
    #[error("shard {index} panicked: {message}")]
    Panicked { index: usize, message: String },
    #[error("a shard ended without a result")]
    NoResult,
    #[error("all shards ended without a stop request")]
    NotAskedToStop,
}

/// Everything a node uses outside its own memory.
pub trait Platform: Clone + 'static {
    type Kernel: Kernel + 'static;
    type RuntimeMailbox: RuntimeMailbox + 'static;
    /// Completes when the shards have ended. The error names the failed shard and the cause.
    type Ended: Future<Output = Result<(), ShardError>> + 'static;
    /// A durable random-access file.
    type Disk: Disk;
    /// A connection between two nodes.
    type LinkStream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    type LinkThread: LinkThread<Stream = Self::LinkStream>;
    type LinkListener: axum::serve::Listener<Io = Self::LinkStream, Addr = SocketAddr>;
    /// An HTTP client for the back end that checks logins.
    type BackendClient;
    type AdminListener: HttpListener;

    /// The monotonic clock. It continues while the machine is suspended, so that leases expire then.
    fn now(&self) -> Time;

    /// The clock of [`Platform::now`], as a handle that other threads can use.
    fn monotonic_clock(&self) -> Arc<dyn MonotonicClock>;

    fn supervisor(&self) -> Arc<dyn Supervisor>;

    fn background(&self) -> Arc<dyn Background>;

    /// Milliseconds since 1970. Numbers incarnations, tells the age of tokens, and is displayed. It reaches
    /// the metadata only as part of the median of the clocks of all voters.
    fn wall_ms(&self) -> u64;

    /// Fills `out` with random bytes.
    fn entropy(&self, out: &mut [u8]);

    /// Makes the secret for the operators of this process, and stores it where they find it.
    fn keep_operator_secret(&self, admin: SocketAddr) -> OperatorSecret;

    /// A random number other than 0.
    fn random(&self) -> u64 {
        loop {
            let mut bytes = [0; 8];
            self.entropy(&mut bytes);
            if bytes != [0; 8] {
                return u64::from_be_bytes(bytes);
            }
        }
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Returns the result of `work`, or `None` if it takes longer than `duration`.
    fn timeout<T>(
        &self,
        duration: Duration,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        async move {
            tokio::select! {
                biased;
                done = work => Some(done),
                () = self.sleep(duration) => None,
            }
        }
    }

    /// Creates a function that waits until a time, for a task that does so all the time. Each wait wakes the
    /// thread once; [`Platform::sleep`] may wake it twice.
    ///
    /// # Errors
    /// No descriptor or memory left.
    fn timer(&self) -> io::Result<impl AsyncFnMut(Time) -> io::Result<()>>;

    /// Allows the current thread to ignore its sockets, timers and signals until this time. Other threads
    /// still wake it. `None` ends that. An idle node saves wake-ups this way.
    fn defer_input(&self, until: Option<Time>);

    /// Starts a task on the current thread.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Runs `work`, which may block, on a new thread with this name. It continues if the future is dropped.
    /// It fails if the thread can't be started.
    fn run_blocking<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>>;

    /// Opens a durable random-access file; a new one is empty.
    ///
    /// # Errors
    /// Names the file.
    fn open_disk(&self, name: &str) -> io::Result<Self::Disk>;

    /// Whether [`Platform::open_disk`] would find a file of this name that is not empty. It creates nothing.
    ///
    /// # Errors
    /// Names the file.
    fn has_disk(&self, name: &str) -> io::Result<bool>;

    /// Opens the listener for links of other nodes.
    ///
    /// # Errors
    /// Names the address.
    fn bind_links(&self, address: SocketAddr) -> impl Future<Output = io::Result<Self::LinkListener>>;

    /// Looks up the addresses of `host:port`. This may take many seconds, and occupies a thread until it ends
    /// even if the future is dropped, so the caller limits the number of look-ups.
    fn look_up(&self, name: &str) -> impl Future<Output = io::Result<Vec<SocketAddr>>>;

    /// Connects to the link port of another node. The caller sets the timeout.
    fn dial(&self, address: SocketAddr) -> impl Future<Output = io::Result<Self::LinkStream>>;

    /// Creates the client for a back end. The error says what is wrong with its settings.
    fn backend_client(
        &self,
        backend: &Backend,
    ) -> impl Future<Output = Result<Self::BackendClient, BackendError>>;

    /// Posts JSON to the back end. Returns the status and the body of its response, or why there is none
    /// after a few seconds.
    fn post_to_backend(
        &self,
        client: &Self::BackendClient,
        request: String,
    ) -> impl Future<Output = Result<BackendResponse, BackendError>>;

    /// The wall clock for the validity of certificates and TLS sessions.
    fn certificate_clock(&self) -> Arc<dyn TimeProvider>;

    /// Opens the admin listener.
    ///
    /// # Errors
    /// Names the address.
    fn bind_admin(&self, address: SocketAddr) -> impl Future<Output = io::Result<Self::AdminListener>>;

    /// Starts the admin thread or an API thread, where requests delay no heartbeat and no lease, and returns
    /// at once. The thread is called `name`, and has an async runtime of its own. It calls `serve` with
    /// `mailbox`, which is only passed on, and ends when that returns.
    ///
    /// # Errors
    /// The system has no room for another thread.
    fn spawn_http(
        &self,
        name: &str,
        mailbox: Self::RuntimeMailbox,
        serve: impl AsyncFnOnce(Self::RuntimeMailbox) + Send + 'static,
    ) -> io::Result<()>;

    /// Starts the link thread or the store thread, where messages delay no heartbeat and no lease, and
    /// returns at once. The thread is called `name`, and has an async runtime of its own. It calls `serve`
    /// with its [`LinkThread`] and with `mailbox`, which is only passed on, and ends when that returns.
    /// Nothing joins the thread, so `serve` has to send any result through a channel.
    ///
    /// # Errors
    /// The system has no room for another thread.
    fn spawn_thread<F>(&self, name: &str, mailbox: Self::RuntimeMailbox, serve: F) -> io::Result<()>
    where
        F: AsyncFnOnce(Self::LinkThread, Self::RuntimeMailbox) + Send + 'static;

    /// Starts the shards. `make` runs on the thread or task of each shard, with the kernel that was created
    /// there. It gets the index of the shard, and returns the event loop that then runs until the shard
    /// stops.
    ///
    /// # Errors
    /// Names the address that can't be bound.
    fn start_shards<F>(
        &self,
        setup: &ShardsSetup,
        make: F,
    ) -> impl Future<Output = io::Result<Started<Self::RuntimeMailbox, Self::Ended>>>
    where
        F: Fn(usize, Self::Kernel) -> Loop<Self::Kernel> + Clone + Send + 'static;

    /// Starts to watch the node through the operating system, if there is one. The simulator has none, and
    /// returns `None`.
    ///
    /// # Errors
    /// The system has no room for another thread.
    fn start_monitor(&self, _setup: MonitorSetup) -> io::Result<Option<Monitor>> {
        Ok(None)
    }

    /// The memory and CPU time that the process uses.
    fn usage(&self) -> Usage;

    /// The CPU time of each thread of the node, if the platform has threads. Any thread may call it.
    #[must_use]
    fn thread_times() -> Vec<ThreadTime> {
        Vec::new()
    }

    /// Completes when shutdown is requested. Requests are noticed from this call on, not only from the first
    /// poll.
    fn shutdown(&self) -> impl Future<Output = ()>;
}
