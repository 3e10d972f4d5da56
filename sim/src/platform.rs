//! Platform of a simulated node: [`multibeam_node::platform::Platform`] over the kernel model and the
//! simulated network.
//!
//! ```text
//!   simulated TCP ──► relay ──► model socket ──► event loop (one task per shard)
//!                 ◄── relay ◄──                      │
//!                                             model mailboxes between shards
//! ```
//!
//! Every stage holds a limited number of bytes, so that back-pressure reaches the node.

mod admin;
mod backend;
mod disk;
mod driver;
mod links;
mod mailbox;
mod node;
mod observer;
mod proxy;
mod relay;
mod supervisor;
mod world;

pub use admin::SimAdminListener;
pub(crate) use backend::RIGHT_PASSWORD;
pub use disk::SimDisk;
pub(crate) use links::WallClock;
pub use links::{Pause, Resolver, SimLink, SimLinkListener};
pub use mailbox::SimMailbox;
pub use node::Node;
pub use observer::{ConnectionEvent, Observer};
pub use proxy::Proxy;
pub use world::{Phase, World};

use crate::heap::Account;
use crate::random::Random;

use multibeam_model::Time;
use multibeam_node::config::{Backend, BackendError, BackendResponse};
use multibeam_node::linux::monitor::Usage;
use multibeam_node::operator_secret::OperatorSecret;
use multibeam_node::platform::{
    Background, LinkThread, MonotonicClock, Platform, ShardError, ShardsSetup, Started, Supervisor,
};
use multibeam_node::shard::event_loop::Loop;
use multibeam_node::shard::lease::LeaseCell;
use multibeam_store::OpenMemoryDisk;
use multibeam_testkit::mailboxes::{Mailboxes, ModelMailbox};
use multibeam_testkit::sockets::{Caps, Sockets};
use multibeam_testkit::{Fault, ModelIo, ModelKernel, Seeded};
use rustls::time_provider::TimeProvider;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use supervisor::SimSupervisor;
use tokio::sync::{Notify, mpsc};
use tokio::task::LocalSet;

/// Share of calls that fail on a failing disk, in 1/1000: a node that starts makes dozens of them.
const DISK_FAILS_PERMILLE: u64 = 300;

/// One incarnation of the node, with everything that monitors and faults need to reach.
pub struct Incarnation {
    /// The index of its node in the plan.
    pub node: usize,
    /// From 0.
    pub index: usize,
    /// Choices of the kernel model.
    pub chooser: Rc<RefCell<Seeded>>,
    /// Rings between the node's threads, once started.
    pub mailboxes: RefCell<Option<Rc<RefCell<Mailboxes>>>>,
    /// By shard.
    pub sockets: RefCell<Vec<Rc<RefCell<Sockets>>>>,
    /// Statistics of each shard at its last turn.
    pub stats: RefCell<Vec<Vec<u64>>>,
    /// Counts what its shards allocate.
    pub account: Account,
    /// Set once the node serves.
    pub lease: RefCell<Option<LeaseCell>>,

    /// Bytes sent to the network, by connection in order of arrival.
    pub sent_bytes: RefCell<BTreeMap<u64, u64>>,
    /// Asks the process to stop.
    pub stop: Notify,
    /// An exit is expected: the process was asked to stop, or its disk failed.
    pub exit_expected: Cell<bool>,
    /// The process was asked to stop.
    pub is_stopping: Cell<bool>,
    /// The process has exited by itself.
    pub ended: Cell<bool>,
    /// The node serves.
    pub ready: Cell<bool>,
    /// The host was killed.
    pub killed: Cell<bool>,
    /// Suspends the process.
    pub pause: Pause,
    pub supervisor: Arc<SimSupervisor>,
}

impl Incarnation {
    fn new(node: usize, index: usize, chooser: Seeded) -> Self {
        Self {
            node,
            index,
            chooser: Rc::new(RefCell::new(chooser)),
            mailboxes: RefCell::default(),
            sockets: RefCell::default(),
            stats: RefCell::default(),
            account: Account::open(),
            lease: RefCell::default(),

            sent_bytes: RefCell::default(),
            stop: Notify::new(),
            exit_expected: Cell::new(false),
            is_stopping: Cell::new(false),
            ended: Cell::new(false),
            ready: Cell::new(false),
            killed: Cell::new(false),
            pause: Pause::default(),
            supervisor: Arc::default(),
        }
    }

    /// The node serves from now on.
    pub fn serves(&self, lease: LeaseCell) {
        self.ready.set(true);
        *self.lease.borrow_mut() = Some(lease);
    }
}

/// Times that the back end takes to check a login.
const BACKEND_DELAYS_MS: &[u64] = &[1, 1, 20, 200, 2_000];

/// [`Platform`] of one incarnation.
#[derive(Clone)]
pub struct SimPlatform {
    world: Rc<World>,
    /// Index of the node.
    node: usize,
    incarnation: Rc<Incarnation>,
    random: Rc<RefCell<Random>>,
    /// Files that are used in place of those of the node.
    spare_disks: Option<Rc<RefCell<BTreeMap<String, SimDisk>>>>,
}

impl SimPlatform {
    /// Creates the next incarnation of a node.
    #[must_use]
    pub fn new(world: &Rc<World>, node: usize) -> Self {
        let own = &world.nodes[node];
        let index = own.incarnations.borrow().len();
        let seed = own.seed;
        let mut chooser = Seeded::new(crate::random::derive(seed, &format!("kernel {index}")));
        if world.phase.get() == Phase::Faults {
            for &fault in Fault::ALL {
                chooser.chance(fault, world.plan.kernel_chance(fault));
            }
        }
        let incarnation = Rc::new(Incarnation::new(node, index, chooser));
        own.incarnations.borrow_mut().push(Rc::clone(&incarnation));
        let random = Rc::new(RefCell::new(Random::new(seed, &format!("platform {index}"))));
        Self { world: Rc::clone(world), node, incarnation, random, spare_disks: None }
    }

    /// A platform for a tool that works on a data directory, which is empty and has no faults. It has the
    /// clock of the first node.
    pub(crate) fn on_spare_disks(world: &Rc<World>) -> Self {
        Self {
            world: Rc::clone(world),
            node: 0,
            incarnation: Rc::new(Incarnation::new(0, 0, Seeded::new(0))),
            random: Rc::new(RefCell::new(Random::new(world.plan.seed, "spare disks"))),
            spare_disks: Some(Rc::default()),
        }
    }

    #[must_use]
    pub fn incarnation(&self) -> &Rc<Incarnation> {
        &self.incarnation
    }

    fn node(&self) -> &Node {
        &self.world.nodes[self.node]
    }

    /// Simulated time during which the node's clock advances by `duration`.
    fn on_its_clock(&self, duration: Duration) -> Duration {
        let rate = self.node().host.clock_rate_ppm;
        Duration::from_micros((duration.as_micros() * 1_000_000 / u128::from(rate)) as u64)
    }

    fn link_world(&self) -> links::LinkWorld {
        links::LinkWorld {
            bytes_max: self.world.plan.host.link_bytes,
            refusal: Duration::from_millis(self.world.plan.network.refusal_ms),
            has_tls: self.world.plan.cluster.has_tls,
            pause: self.incarnation.pause.clone(),
            trace: self.world.history.external_trace.clone(),
        }
    }

    fn child(&self, purpose: &str) -> Random {
        let seed = self.random.borrow_mut().number();
        Random::new(seed, purpose)
    }
}

/// Work takes no simulated time, so it needs no thread.
#[derive(Debug)]
struct AtOnce;

impl Background for AtOnce {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

impl LinkThread for SimPlatform {
    type Stream = SimLink;

    fn now(&self) -> Time {
        Platform::now(self)
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        Platform::sleep(self, duration)
    }

    fn adopt(&self, _: &mut SimLink) -> io::Result<()> {
        Ok(())
    }
}

impl MonotonicClock for crate::plan::HostKnobs {
    fn now(&self) -> Time {
        self.clock(turmoil::sim_elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64))
    }
}

impl Platform for SimPlatform {
    type Kernel = ModelKernel;
    type RuntimeMailbox = SimMailbox;
    type Ended = Pin<Box<dyn Future<Output = Result<(), ShardError>>>>;
    type Disk = OpenMemoryDisk;
    type LinkStream = SimLink;
    type LinkThread = Self;
    type LinkListener = SimLinkListener;
    type AdminListener = SimAdminListener;
    type BackendClient = ();

    fn now(&self) -> Time {
        self.node().host.clock(self.world.time_us())
    }

    fn wall_ms(&self) -> u64 {
        crate::plan::tokens::wall_ms().saturating_add_signed(self.node().wall_error_s.get() * 1000)
    }

    fn keep_operator_secret(&self, admin: SocketAddr) -> OperatorSecret {
        OperatorSecret { admin, token: crate::plan::tokens::OPERATOR_SECRET.to_owned() }
    }

    fn entropy(&self, out: &mut [u8]) {
        self.random.borrow_mut().fill(out);
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(self.on_its_clock(duration)).await;
        self.incarnation.pause.resumed().await;
    }

    fn timer(&self) -> io::Result<impl AsyncFnMut(Time) -> io::Result<()>> {
        Ok(async |at: Time| {
            // Simulated time advances in milliseconds.
            Platform::sleep(self, at.since(Platform::now(self)).max(Duration::from_millis(1))).await;
            Ok(())
        })
    }

    /// A wake-up costs nothing here.
    fn defer_input(&self, _until: Option<Time>) {}

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        _: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        Ok(work())
    }

    fn open_disk(&self, name: &str) -> io::Result<OpenMemoryDisk> {
        if let Some(disks) = &self.spare_disks {
            let mut disks = disks.borrow_mut();
            return Ok(disks.entry(name.to_owned()).or_insert_with(|| SimDisk::new(self.child(name))).open());
        }
        let disk = self.node().disk(name);
        let fails_percent = self.world.plan.host.disk_fails_percent;
        if name != multibeam_node::storage::CONSENSUS_FILE {
            match &self.world.plan.settings {
                Some(_) => self.node().set_sync_time(self.world.plan.cluster.sync_ms),
                None => disk
                    .set_delay(0..=self.world.plan.node.store.as_ref().map_or(0, |store| store.delay_ms_max)),
            }
            // What a failed process has not synced may be lost, whether or not the machine has lost its
            // power.
            disk.lose_power();
            self.incarnation.exit_expected.update(|is_expected| is_expected || disk.is_failing());
            return Ok(disk.open());
        }
        disk.set_sync_time(Duration::from_millis(self.world.plan.cluster.sync_ms));
        if fails_percent > 0 {
            let fails =
                self.world.phase.get() == Phase::Faults && self.random.borrow_mut().chance(fails_percent);
            disk.fail(if fails { DISK_FAILS_PERMILLE } else { 0 });
            self.incarnation.exit_expected.set(fails);
        }
        Ok(disk.open())
    }

    fn has_disk(&self, name: &str) -> io::Result<bool> {
        Ok(match &self.spare_disks {
            Some(disks) => disks.borrow().get(name).is_some_and(|disk| disk.file.exists()),
            None => self.node().disk(name).file.exists(),
        })
    }

    fn monotonic_clock(&self) -> Arc<dyn MonotonicClock> {
        Arc::new(self.node().host.clone())
    }

    fn supervisor(&self) -> Arc<dyn Supervisor> {
        self.incarnation().supervisor.clone()
    }

    fn background(&self) -> Arc<dyn Background> {
        Arc::new(AtOnce)
    }

    async fn backend_client(&self, _: &Backend) -> Result<(), BackendError> {
        Ok(())
    }

    async fn post_to_backend(&self, (): &(), request: String) -> Result<BackendResponse, BackendError> {
        let delay_ms = self.random.borrow_mut().pick(BACKEND_DELAYS_MS);
        Platform::sleep(self, Duration::from_millis(delay_ms)).await;
        let (status, body) =
            backend::answer_login(&request).map_err(|error| BackendError::Call(error.into()))?;
        Ok(BackendResponse { status, body })
    }

    fn certificate_clock(&self) -> Arc<dyn TimeProvider> {
        Arc::new(links::WallClock)
    }

    async fn bind_links(&self, address: SocketAddr) -> io::Result<SimLinkListener> {
        SimLinkListener::bind(address, self.link_world(), self.child("links")).await
    }

    async fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let found = links::look_up(name, &self.node().resolver).await;
        self.incarnation.pause.resumed().await;
        found
    }

    async fn dial(&self, address: SocketAddr) -> io::Result<SimLink> {
        links::dial(address, self.link_world(), self.child("dialled link")).await
    }

    async fn bind_admin(&self, address: SocketAddr) -> io::Result<SimAdminListener> {
        SimAdminListener::bind(address, self.world.plan.node.tokens.is_some()).await
    }

    fn spawn_http(
        &self,
        _: &str,
        mailbox: SimMailbox,
        serve: impl AsyncFnOnce(SimMailbox) + Send + 'static,
    ) -> io::Result<()> {
        // Its tasks have a set of their own, so that they all stand still while the process is suspended.
        let thread = async move { LocalSet::new().run_until(serve(mailbox)).await };
        tokio::task::spawn_local(self.incarnation.pause.clone().run(thread));
        Ok(())
    }

    fn spawn_thread<F>(&self, _: &str, mailbox: SimMailbox, serve: F) -> io::Result<()>
    where
        F: AsyncFnOnce(Self, SimMailbox) + Send + 'static,
    {
        let thread = self.clone();
        tokio::task::spawn_local(async move { serve(thread, mailbox).await });
        Ok(())
    }

    async fn start_shards<F>(
        &self,
        setup: &ShardsSetup,
        make: F,
    ) -> io::Result<Started<SimMailbox, Self::Ended>>
    where
        F: Fn(usize, ModelKernel) -> Loop<ModelKernel> + Clone + Send + 'static,
    {
        let listener = turmoil::net::TcpListener::bind(setup.listen).await?;
        let listening = listener.local_addr()?;
        let chooser = Rc::clone(&self.incarnation.chooser);
        let threads = multibeam_broker::turn::ShardSetup::threads_for(setup.shards);
        let mailboxes = Mailboxes::new(threads, setup.ring_commands, setup.ring_replies, chooser);
        *self.incarnation.mailboxes.borrow_mut() = Some(Rc::clone(&mailboxes));
        let knobs = &self.world.plan.host;
        let caps = Caps {
            rx_bytes: knobs.rx_bytes,
            tx_bytes: knobs.tx_bytes,
            backlog: knobs.backlog,
            descriptors: knobs.descriptors,
        };
        let (ended, mut all_ended) = mpsc::unbounded_channel();
        for index in 0..setup.shards {
            let sockets = Rc::new(RefCell::new(Sockets::new(caps, self.incarnation.chooser.clone())));
            let wake = Rc::new(Notify::new());
            let ring = Rc::clone(&wake);
            mailboxes.borrow_mut().on_ring(index, move || ring.notify_one());
            let edge = Rc::clone(&wake);
            sockets.borrow_mut().on_edge(move || edge.notify_one());
            let kernel = ModelKernel::new(
                ModelIo::new(Rc::clone(&sockets)),
                ModelMailbox::new(Rc::clone(&mailboxes), index),
            );
            self.incarnation.sockets.borrow_mut().push(sockets);
            self.incarnation.stats.borrow_mut().push(Vec::new());
            let driver = driver::Driver {
                platform: self.clone(),
                index,
                wake,
                mailboxes: Rc::clone(&mailboxes),
                random: self.child("driver"),
            };
            let make = make.clone();
            let ended = ended.clone();
            tokio::task::spawn_local(async move {
                driver.drive(make(index, kernel)).await;
                let _ = ended.send(());
            });
        }
        let acceptor = relay::Acceptor {
            world: Rc::clone(&self.world),
            node: self.node,
            incarnation: Rc::clone(&self.incarnation),
            random: self.child("accept"),
        };
        tokio::task::spawn_local(acceptor.accept(listener));
        let shards = setup.shards;
        let ended: Self::Ended = Box::pin(async move {
            for _ in 0..shards {
                all_ended.recv().await.ok_or(ShardError::NoResult)?;
            }
            Ok(())
        });
        let mailbox = SimMailbox::new(&mailboxes, setup.shards);
        let links_mailbox = SimMailbox::new(&mailboxes, setup.shards + 1);
        let admin_mailbox = SimMailbox::new(&mailboxes, setup.shards + 2);
        let store_mailbox = SimMailbox::new(&mailboxes, setup.shards + 3);
        let api_mailboxes = (setup.shards + 4..threads).map(|own| SimMailbox::new(&mailboxes, own)).collect();
        Ok(Started { listening, mailbox, links_mailbox, admin_mailbox, store_mailbox, api_mailboxes, ended })
    }

    /// Simulated nodes share one process, and their work takes no time.
    fn usage(&self) -> Usage {
        Usage::default()
    }

    fn shutdown(&self) -> impl Future<Output = ()> {
        let incarnation = Rc::clone(&self.incarnation);
        async move { incarnation.stop.notified().await }
    }
}
