//! Linux platform of a node: threads, files, signals and listeners.
//!
//! Used inside a tokio `LocalSet` on a current-thread runtime. Nothing is retried; errors name the file or
//! the address.

mod backend;
mod data_dir;
mod descriptors;
mod input_pause;
mod links;
mod mailbox;
pub mod salvage;
mod shards;
mod signals;
mod systemd;
mod version;

pub use backend::BackendClient;
pub use data_dir::{DataDir, DiskFile, Volatile};
pub use descriptors::{CONNECTIONS_FEW, TooFewDescriptors, connections_fitting, raise_descriptor_limit};
pub use links::OsLinkThread;
pub use mailbox::{Bell, Mailboxes, RingMailbox};
pub use shards::{ShardsEnded, is_shard};
pub use signals::Signals;
pub use version::is_from_early_build;

use crate::config::{Backend, BackendError, BackendResponse, NodeConfig};
use crate::linux::clock::Clock;
use crate::linux::epoll::{EpollKernel, Timer, set_connection_options};
use crate::linux::monitor::{Monitor, MonitorSetup, Profile, Tracker, Usage, thread_times};
use crate::monitoring::ThreadTime;
use crate::operator_secret::{OPERATOR_FILE, OperatorSecret};
use crate::platform::{Background, HttpListener, MonotonicClock, Platform, ShardsSetup, Started, Supervisor};
use crate::run::RunError;
use crate::shard::event_loop::Loop;
use input_pause::InputPause;
use multibeam_cluster::metadata::FEATURE_LEVEL;
use multibeam_model::Time;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use std::cell::{Cell, RefCell};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::LocalSet;

/// [`Platform`] of one node on Linux.
#[derive(Clone, Debug)]
pub struct OsPlatform {
    inner: Rc<Inner>,
}

#[derive(Debug)]
struct Inner {
    clock: Clock,
    profile: Arc<Profile>,
    data_dir: DataDir,
    signals: RefCell<Option<Signals>>,
    stop: Arc<Notify>,
    /// The pause has an effect only on the runtime that [`serve`] creates.
    pause: Arc<InputPause>,
    /// Sockets that each shard may use.
    sockets_max: Cell<usize>,
}

/// Requests shutdown of a node, from any thread.
#[derive(Clone, Debug)]
pub struct StopHandle {
    stop: Arc<Notify>,
}

impl StopHandle {
    /// Has the same effect as the first SIGTERM.
    pub fn stop(&self) {
        self.stop.notify_one();
    }
}

/// Calls `run` on this thread with the platform of a node, and returns when that has ended. SIGTERM and
/// SIGINT ask the node to stop. Raises the limit of open files, and reserves some for everything but clients.
/// If the node needs another disk id or incarnation, the process is executed again.
///
/// The crate `multibeam-linux-node` passes [`crate::run()`] here. This crate does not, so that the simulator
/// does not have to wait for a Linux build of the node that it would discard.
///
/// # Errors
/// The node could not start, or has stopped without being asked to.
pub fn serve(
    mut config: NodeConfig,
    run: impl AsyncFnOnce(OsPlatform, NodeConfig) -> Result<(), RunError> + 'static,
) -> Result<(), ServeError> {
    let files_max = raise_descriptor_limit();
    let sockets_max = descriptors::sockets_per_shard(files_max, &config)?;
    config.http_connections_max = descriptors::http_connections(files_max, &config);
    if let Some(reload) = &mut config.reload {
        let load = Arc::clone(&reload.load);
        // Otherwise each reload would report this as a change.
        reload.load = Arc::new(move || {
            load().map(|new| NodeConfig {
                http_connections_max: descriptors::http_connections(files_max, &new),
                ..new
            })
        });
    }
    super::heap::use_huge_pages();
    let pause = Arc::<InputPause>::default();
    let idle = Arc::clone(&pause);
    let own = Arc::clone(&pause);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_park(move || idle.wait())
        .build();
    let runtime = runtime.map_err(ServeError::Runtime)?;
    let tasks = LocalSet::new();
    // As a task it is polled for its own events only, and not after each of the other tasks.
    let node = tasks.spawn_local(async move {
        let platform = OsPlatform::open_with(&config.data_dir, config.cluster.times.feature_level, own)
            .map_err(ServeError::DataDir)?;
        if let Some(volatile) = Volatile::of(&config.data_dir) {
            let data_dir = config.data_dir.display();
            tracing::warn!(%data_dir, "{}; {}", volatile.consequence(), volatile.remedy());
        }
        platform.inner.sockets_max.set(sockets_max);
        platform.handle_signals().map_err(ServeError::Signals)?;
        if let Some(reload) = &config.reload {
            signals::forward_hangups(Arc::clone(&reload.requested)).map_err(ServeError::Hangups)?;
        }
        match run(platform, config).await {
            Err(RunError::Restart) => Err(ServeError::RestartFailed(restart())),
            ended => ended.map_err(ServeError::Run),
        }
    });
    runtime
        .block_on(pause.run(tasks.run_until(node)))
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Why [`serve`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    Descriptors(#[from] TooFewDescriptors),
    #[error("can't start the runtime: {0}")]
    Runtime(io::Error),
    /// The data directory can't be opened or locked.
    #[error("{0}")]
    DataDir(io::Error),
    #[error("can't catch signals: {0}")]
    Signals(io::Error),
    #[error("can't catch SIGHUP: {0}")]
    Hangups(io::Error),
    #[error("{cause}; the automatic restart failed: {0}", cause = RunError::Restart)]
    RestartFailed(io::Error),
    #[error("{0}")]
    Run(RunError),
}

/// Opens a listener. The text of an error begins with `failure`, and names `remedy` if the address is in use.
async fn bind(address: SocketAddr, failure: &str, remedy: &str) -> io::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        let in_use = format!("the address is in use; stop the process that listens there, or {remedy}");
        let why = if error.kind() == io::ErrorKind::AddrInUse { in_use } else { error.to_string() };
        io::Error::new(error.kind(), format!("{failure} on {address}: {why}"))
    })
}

/// Starts a thread with a runtime of its own.
fn spawn_runtime(name: &str, serve: impl AsyncFnOnce() + Send + 'static) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let work = move || LocalSet::new().block_on(&runtime, serve());
    std::thread::Builder::new().name(name.to_owned()).spawn(work)?;
    Ok(())
}

/// Replaces this process by a new one with the same process id and arguments. Returns only if that fails.
fn restart() -> io::Error {
    let mut arguments = std::env::args_os();
    match std::env::current_exe() {
        Ok(program) => {
            Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec()
        }
        Err(error) => error,
    }
}

impl OsPlatform {
    /// Opens the platform with its files in `data_dir`. The directory is created if necessary, and locked
    /// until the last clone of the platform is dropped.
    ///
    /// # Errors
    /// Names the directory, if it can't be written, another node uses it, or a newer version has written it.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        Self::open_with(data_dir, FEATURE_LEVEL, Arc::default())
    }

    fn open_with(data_dir: &Path, feature_level: u16, pause: Arc<InputPause>) -> io::Result<Self> {
        let data_dir = version::open_compatible(data_dir, feature_level)?;
        let clock = Clock::start();
        let inner = Inner {
            clock,
            profile: Arc::new(Profile::new(clock)),
            data_dir,
            signals: RefCell::new(None),
            stop: Arc::new(Notify::new()),
            pause,
            sockets_max: Cell::new(usize::MAX),
        };
        Ok(Self { inner: Rc::new(inner) })
    }

    /// Makes SIGTERM and SIGINT request shutdown; a second signal ends the process. Call it within a tokio
    /// runtime.
    ///
    /// # Errors
    /// The signal handlers can't be installed.
    pub fn handle_signals(&self) -> io::Result<()> {
        *self.inner.signals.borrow_mut() = Some(Signals::install()?);
        Ok(())
    }

    #[must_use]
    pub fn stop_handle(&self) -> StopHandle {
        StopHandle { stop: Arc::clone(&self.inner.stop) }
    }
}

/// The threads that tokio has for the runtime of the calling thread.
#[derive(Debug)]
struct BlockingPool;

impl Background for BlockingPool {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// A socket of tokio belongs to the runtime in which it was created.
impl HttpListener for TcpListener {
    fn adopt(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }

    fn adopt_stream(stream: TcpStream) -> io::Result<TcpStream> {
        TcpStream::from_std(stream.into_std()?)
    }

    async fn peek(stream: &mut TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
        stream.peek(bytes).await
    }
}

impl MonotonicClock for Clock {
    fn now(&self) -> Time {
        Self::now(self)
    }
}

impl Platform for OsPlatform {
    type Kernel = EpollKernel<RingMailbox>;
    type RuntimeMailbox = RingMailbox;
    type Ended = ShardsEnded;
    type Disk = DiskFile;
    type LinkStream = TcpStream;
    type LinkThread = OsLinkThread;
    type LinkListener = TcpListener;
    type BackendClient = BackendClient;
    type AdminListener = TcpListener;

    fn now(&self) -> Time {
        self.inner.clock.now()
    }

    #[expect(clippy::disallowed_methods, reason = "the only place that reads the wall clock")]
    fn wall_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn keep_operator_secret(&self, admin: SocketAddr) -> OperatorSecret {
        let secret = OperatorSecret { admin, token: format!("{:016x}{:016x}", self.random(), self.random()) };
        let path = self.inner.data_dir.path().join(OPERATOR_FILE);
        // A node has to start on a full disk too.
        if let Err(error) = secret.store(&path) {
            tracing::warn!(path = %path.display(), %error, "can't write the secret for the commands of operators");
        }
        secret
    }

    fn entropy(&self, out: &mut [u8]) {
        let mut filled = 0;
        while filled < out.len() {
            match rustix::rand::getrandom(&mut out[filled..], rustix::rand::GetRandomFlags::empty()) {
                Ok(bytes) => filled += bytes,
                Err(rustix::io::Errno::INTR) => {}
                // Linux has the call since 3.17, and no other error is possible.
                Err(error) => panic!("getrandom failed: {error}"),
            }
        }
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    /// The timer wheel of tokio also wakes the thread at the last multiple of 64 ms before a deadline.
    fn timer(&self) -> io::Result<impl AsyncFnMut(Time) -> io::Result<()>> {
        let clock = self.inner.clock;
        let mut timer = Timer::new()?;
        // A timerfd can be read like a pipe, whereas `AsyncFd` would need unsafe code.
        let mut expiries = Receiver::from_owned_fd_unchecked(timer.as_fd().try_clone_to_owned()?)?;
        Ok(async move |at| {
            timer.expire_by(clock.boot_us(at))?;
            // A read that does not fill the buffer tells tokio that nothing is left.
            let _count_bytes = expiries.read(&mut [0; 16]).await?;
            timer.expired();
            Ok(())
        })
    }

    fn defer_input(&self, until: Option<Time>) {
        self.inner.pause.set(until.map(|until| (self.inner.clock, until)));
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    fn open_disk(&self, name: &str) -> io::Result<DiskFile> {
        self.inner.data_dir.open_disk(name)
    }

    fn has_disk(&self, name: &str) -> io::Result<bool> {
        self.inner.data_dir.has_disk(name)
    }

    fn monotonic_clock(&self) -> Arc<dyn MonotonicClock> {
        Arc::new(self.inner.clock)
    }

    fn supervisor(&self) -> Arc<dyn Supervisor> {
        Arc::new(systemd::Systemd)
    }

    fn background(&self) -> Arc<dyn Background> {
        Arc::new(BlockingPool)
    }

    async fn backend_client(&self, backend: &Backend) -> Result<BackendClient, BackendError> {
        let backend = backend.clone();
        let client =
            self.run_blocking("login", move || BackendClient::new(&backend, Backend::CALL_MAX)).await;
        Ok(client.map_err(BackendError::SetupThread)??)
    }

    async fn post_to_backend(
        &self,
        client: &BackendClient,
        request: String,
    ) -> Result<BackendResponse, BackendError> {
        let client = client.clone();
        let response = self.run_blocking("login", move || client.post(&request)).await;
        response.map_err(BackendError::CallThread)?.map_err(|error| BackendError::Call(error.into()))
    }

    fn certificate_clock(&self) -> Arc<dyn TimeProvider> {
        Arc::new(DefaultTimeProvider)
    }

    async fn bind_links(&self, address: SocketAddr) -> io::Result<TcpListener> {
        bind(address, "can't listen for other nodes", "change listen in [cluster]").await
    }

    async fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let name = name.to_owned();
        self.run_blocking("look-up", move || name.to_socket_addrs().map(Iterator::collect)).await?
    }

    /// This does not use the pool of tokio, whose runtime would wait for the work when the node stops.
    async fn run_blocking<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let (result, answer) = oneshot::channel();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || drop(result.send(work())))?;
        answer.await.map_err(io::Error::other)
    }

    async fn dial(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(address).await?;
        // Heartbeats are small and must not be delayed.
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn bind_admin(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let listener = bind(
            address,
            "the admin server can't listen",
            "choose another address with --admin, or with the setting admin or api",
        )
        .await?;
        // Otherwise the kernel would hold megabytes of unread responses, which are charged to no user.
        set_connection_options(&listener)?;
        Ok(listener)
    }

    fn spawn_http(
        &self,
        name: &str,
        mailbox: RingMailbox,
        serve: impl AsyncFnOnce(RingMailbox) + Send + 'static,
    ) -> io::Result<()> {
        spawn_runtime(name, async move || serve(mailbox).await)
    }

    fn spawn_thread<F>(&self, name: &str, mailbox: RingMailbox, serve: F) -> io::Result<()>
    where
        F: AsyncFnOnce(OsLinkThread, RingMailbox) + Send + 'static,
    {
        let thread = OsLinkThread { clock: self.inner.clock };
        spawn_runtime(name, async move || serve(thread, mailbox).await)
    }

    async fn start_shards<F>(
        &self,
        setup: &ShardsSetup,
        make: F,
    ) -> io::Result<Started<Self::RuntimeMailbox, Self::Ended>>
    where
        F: Fn(usize, Self::Kernel) -> Loop<Self::Kernel> + Clone + Send + 'static,
    {
        shards::start(self.inner.clock, &self.inner.profile, setup, self.inner.sockets_max.get(), make)
    }

    fn start_monitor(&self, setup: MonitorSetup) -> io::Result<Option<Monitor>> {
        let tracker = Tracker::start(setup, self.inner.clock)?;
        Ok(Some(Monitor { tracker, profile: Arc::clone(&self.inner.profile) }))
    }

    fn usage(&self) -> Usage {
        Usage::read()
    }

    fn thread_times() -> Vec<ThreadTime> {
        thread_times()
    }

    fn shutdown(&self) -> impl Future<Output = ()> {
        let signals = self.inner.signals.borrow_mut().take();
        let stop = Arc::clone(&self.inner.stop);
        async move {
            let signalled = async {
                match signals {
                    Some(signals) => signals.first().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = signalled => {}
                () = stop.notified() => {}
            }
        }
    }
}
