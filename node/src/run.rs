//! Runs a node from start to stop. The binary and the simulator use the same wiring.
//!
//! ```text
//!  bind admin ─► write incarnation ─► start shards ─► join cluster ─► ready ─► shutdown requested
//!                                                                                   │
//!                             end admin server ◄─ sign off ◄─ stop shards ◄─ drain ◄┘
//! ```
//!
//! All I/O goes through [`Platform`]. Nothing here handles clients, topics or messages.

use crate::config::{AuthError, Current, CurrentReaders, NodeConfig};
use crate::control::certificates::{Certificates, UnusableCertificate};
use crate::control::runtime::{self, Control};
use crate::control::{self, Addresses, Cluster, ClusterError, IdentityError, Opened, OtherThreads};
use crate::http::{self, AdminState, Calls, Console, Exposition, WatchdogTask};
use crate::linux::monitor::MonitorSetup;
use crate::operator_secret::OperatorSecret;
use crate::peer::link_thread::{self, DataLinks, LinkSetup};
use crate::platform::{Platform, ShardError, ShardsSetup, Started};
use crate::shard::event_loop::{Loop, Reserves};
use crate::shard::lease::LeaseCell;
use crate::shard::metrics::ShardMetrics;
use crate::storage::{self, FilesError, JOURNAL_FILE, MESSAGES_FILE, Storage};
use axum::serve::Listener;
use multibeam_broker::config::Access;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::class::PlanId;
use multibeam_model::routes::Routes;
use multibeam_model::store::Restored;
use multibeam_model::{Replica, ShardId};
use multibeam_shard::Shard;
use multibeam_store::{StorageError, StoreSettings};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;

/// Time for a shard to end after `stop_deadline`, before the node exits without it.
const STOP_GRACE: Duration = Duration::from_secs(5);

pub use multibeam_cluster::metadata::NO_LINKS;

/// Time for which a drained node still answers, so that a command that asks this node sees the result.
const DRAINED_LINGER: Duration = Duration::from_secs(2);

/// Time for a single-node cluster to elect itself, which takes a few disk writes.
const SINGLE_NODE_START_MAX: Duration = Duration::from_secs(10);

/// Time for the admin server to finish its responses when the node stops.
const ADMIN_STOP_MAX: Duration = Duration::from_secs(1);

/// Time for the store to flush its journal when the node stops. The next start does that otherwise.
const STORE_STOP_MAX: Duration = Duration::from_secs(5);

/// Addresses of a node that is ready for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ready {
    /// Client port.
    pub listening: SocketAddr,
    pub admin: SocketAddr,
    /// Address for links of other nodes, or [`NO_LINKS`].
    pub links: String,
    pub operator: OperatorSecret,
}

/// Why a node did not start, or ended without a stop request.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The consensus store is damaged. `remedy` depends on whether the node is part of a cluster.
    #[error("the file {} is damaged: {damage}; {remedy}", path.display())]
    Damaged { path: PathBuf, damage: String, remedy: &'static str },
    /// The message store can't be opened, or has failed.
    #[error("{0}")]
    Storage(String),
    /// The client address can't be bound.
    #[error("{0}")]
    Listen(io::Error),
    /// The link address can't be bound.
    #[error("{0}")]
    Links(io::Error),
    /// The admin address can't be bound.
    #[error("{0}")]
    Admin(io::Error),
    #[error("{0}")]
    Files(FilesError),
    #[error("{0}")]
    Certificate(UnusableCertificate),
    /// A key for tokens or a file with users can't be used.
    #[error("{0}")]
    Keys(AuthError),
    /// A shard ended without a stop request. Its topics have no other home shard, so the node ends.
    #[error("{0}; the node stops because no other shard can take over its topics")]
    Shard(ShardError),
    /// The node can't join its cluster or remain in it.
    #[error("{0}")]
    Cluster(String),
    /// The node needs another disk id or incarnation, and has prepared its store for that.
    #[error("the node has to restart; its log says why")]
    Restart,
    #[error("a shard did not stop within {} s; its connections were closed", .0.as_secs())]
    Stuck(Duration),
}

impl From<ClusterError> for RunError {
    fn from(error: ClusterError) -> Self {
        Self::Cluster(error.to_string())
    }
}

/// Runs a node until shutdown is requested; calls `ready` once clients can connect.
///
/// # Errors
/// See [`RunError`]. All client connections are closed.
pub async fn run<P: Platform>(
    platform: P,
    mut config: NodeConfig,
    ready: impl FnOnce(&Ready, &Cluster<P>),
) -> Result<(), RunError> {
    // Before anything else, so that no shutdown request is missed.
    let mut shutdown = pin!(platform.shutdown());
    let certificates =
        Certificates::load(&config, platform.certificate_clock()).map_err(RunError::Certificate)?;
    let policy = certificates.complete(config.auth.load().map_err(RunError::Keys)?);
    config.shard.access = Access::new(policy, platform.wall_ms(), platform.now());
    let (current, settings) = Current::cell(config.clone(), certificates.transports(&config));
    // It becomes part of the name of the console's topic, so that clients cannot guess that.
    let mut secret = [0; 16];
    platform.entropy(&mut secret);
    let admin_listener = platform.bind_admin(config.admin).await.map_err(RunError::Admin)?;
    let admin = admin_listener.local_addr().map_err(RunError::Admin)?;
    let api_listener = match config.api {
        None => None,
        Some(api) => Some(platform.bind_admin(api).await.map_err(RunError::Admin)?),
    };
    let links = match config.cluster.listen {
        None => None,
        Some(listen) => Some(platform.bind_links(listen).await.map_err(RunError::Links)?),
    };
    let (opened, storage, restored) = open_files(&platform, &config)?;
    let metrics: Arc<[Arc<ShardMetrics>]> = (0..config.shards).map(|_| ShardMetrics::new()).collect();
    let lease = LeaseCell::none();
    let Started { listening, mailbox, links_mailbox, admin_mailbox, store_mailbox, api_mailboxes, ended } =
        start(&platform, &config, opened.replica(), restored, &metrics, &lease, settings.clone()).await?;
    let (stop_store, mut store_ended) =
        spawn_store(&platform, &config, storage.clone(), opened.replica(), store_mailbox)?;
    let data_links =
        spawn_links(&platform, &config, opened.node(), links_mailbox).map_err(RunError::Links)?;
    let (control, requests, from_shards) = runtime::control();
    platform.spawn(runtime::serve_mailbox(platform.clone(), mailbox, config.shards, requests));
    let shards = control.clone();
    let watched = MonitorSetup {
        listening: std::iter::once(listening)
            .chain(config.listeners.iter().map(|listener| listener.address))
            .collect(),
        ask: Box::new(move |query| Box::pin(shards.ask(query))),
        metrics: Arc::clone(&metrics),
        settings: settings.clone(),
    };
    let monitor = platform.start_monitor(watched).map_err(RunError::Admin)?;
    let threads = OtherThreads {
        monitor: monitor.clone(),
        lease: lease.clone(),
        data_links,
        control: control.clone(),
        metrics: Arc::clone(&metrics),
        current,
        store: Arc::downgrade(&storage.store),
        store_id: storage.store.id(),
        storage: storage.clone().into_watch(),
    };
    let addresses = advertised_addresses(&config, links.as_ref(), listening)?;
    let (cluster, rpcs) = Cluster::start(platform.clone(), opened, certificates, threads, addresses).await?;
    cluster.spawn(rpcs, from_shards, links).await?;
    let plan =
        if config.cluster.is_configured() { None } else { start_single_node(&config, &cluster).await? };
    let (calls, call_task) = Calls::new(config.shards);
    let operator = platform.keep_operator_secret(admin);
    let admin_state = Arc::new(AdminState {
        operator: operator.clone(),
        control: control.clone(),
        cluster: cluster.serve_requests(),
        exposition: Arc::new(Exposition {
            shards: Arc::clone(&metrics),
            started_ms: platform.wall_ms(),
            storage: storage.into_watch(),
            thread_times: P::thread_times,
            tracker: monitor.as_ref().map(|monitor| Arc::clone(&monitor.tracker)),
        }),
        clients: cluster.own().clients.to_string(),
        calls: calls.clone(),
        monitor,
        console: Arc::new(Console::new(secret)),
        settings: settings.clone(),
        background: platform.background(),
        background_turn: Arc::default(),
        turn: Arc::default(),
        verified_tokens: Arc::default(),
        checked: Arc::default(),
        probed: Arc::default(),
        stuck: Arc::default(),
        message_bytes_max: config.shard.message_bytes_max,
        clock: platform.certificate_clock(),
        lease,
        monotonic_clock: platform.monotonic_clock(),
        refusals: Arc::default(),
        refused_actions: Arc::default(),
    });
    let api_threads =
        http::spawn_api_threads(&platform, &admin_state, api_mailboxes).map_err(RunError::Admin)?;
    let (stop_admin, admin_stopped) = oneshot::channel();
    let (end_admin, mut admin_ended) = oneshot::channel();
    let watchdog =
        WatchdogTask::new(config.shards, config.watchdog, platform.random(), platform.supervisor());
    let serve_admin = async move |mailbox| {
        tokio::task::spawn_local(call_task.serve(mailbox));
        tokio::task::spawn_local(watchdog.run(Arc::clone(&admin_state)));
        let listeners = http::Listeners { admin: admin_listener, api: api_listener };
        drop(end_admin.send(http::serve(listeners, api_threads, admin_state, admin_stopped).await));
    };
    platform.spawn_http("admin", admin_mailbox, serve_admin).map_err(RunError::Admin)?;
    let own = cluster.own();
    let node = crate::peer::hex(own.node.0);
    // While a standalone node copies topics to their new classes, it answers health checks and can be
    // stopped.
    let become_ready = async {
        if let Some(plan) = plan {
            cluster
                .operator()
                .await_switch(plan)
                .await
                .map_err(|error| RunError::Cluster(error.to_string()))?;
        }
        cluster.end_wait_for_classes();
        tracing::info!(%node, address = %listening, %admin, "node started");
        ready(&Ready { listening, admin, links: own.address.to_string(), operator }, &cluster);
        if !config.cluster.is_configured() {
            cluster.operator().record_configured_classes().await;
        }
        Ok(())
    };

    let mut ended = pin!(ended);
    let mut is_drained = false;
    let result = tokio::select! {
        biased;
        Err(error) = become_ready => Err(error),
        end = &mut ended => Err(unexpected_end(end)),
        Ok(Err(error)) = &mut store_ended => {
            // After damage, this also leaves a note in the data directory that refuses later starts.
            Err(RunError::Storage(storage::stop_reason(&platform, &config, &error)))
        }
        Ok(Err(error)) = &mut admin_ended => Err(RunError::Admin(error)),
        failure = cluster.failure() => Err(failure_error(&cluster, failure)),
        for_good = drained(&cluster, &mut shutdown, &node) => {
            // The shards are about to stop, so the HTTP API refuses further calls to them.
            calls.close();
            let stopped = stop(&platform, &config, &control, ended).await;
            // A shard that still runs may act as leader; without a sign-off other nodes wait for the lease to
            // expire.
            if stopped.is_ok() {
                cluster.sign_off().await;
                is_drained = for_good;
            }
            stopped
        }
    };
    // The admin server still answers meanwhile, so that an operator sees the end of the drain.
    if is_drained {
        tokio::select! {
            biased;
            () = shutdown => {}
            () = stay_drained(&platform, &config, &cluster) => {}
        }
    }
    cluster.shutdown().await;
    // Dropping these senders stops the admin server and the store thread.
    drop((stop_admin, stop_store));
    if !store_ended.is_terminated()
        && let Some(Ok(Err(error))) = platform.timeout(STORE_STOP_MAX, store_ended).await
    {
        tracing::warn!(%node, %error, "the journal could not be flushed; the next start will do that");
    }
    if !admin_ended.is_terminated() && platform.timeout(ADMIN_STOP_MAX, admin_ended).await.is_none() {
        tracing::warn!(%node, "admin server did not finish its responses in time");
    }
    result
}

/// Waits for a request to stop, from this process or the cluster, and gives partitions and clients to other
/// nodes. Returns whether the node was drained for good, without a signal.
async fn drained<P: Platform>(cluster: &Cluster<P>, shutdown: impl Future<Output = ()>, node: &str) -> bool {
    let for_good = async {
        cluster.drain_requested().await;
        tracing::info!(%node, "node stopping");
        cluster.drain_for_good().await;
    };
    tokio::select! {
        biased;
        () = shutdown => {
            tracing::info!(%node, "node stopping");
            cluster.drain().await;
            false
        }
        () = for_good => true,
    }
}

/// Keeps the process of a drained node up until it may exit.
async fn stay_drained<P: Platform>(platform: &P, config: &NodeConfig, cluster: &Cluster<P>) {
    cluster.await_departure().await;
    if config.cluster.exits_when_drained {
        return platform.sleep(DRAINED_LINGER).await;
    }
    tracing::info!("this node has left the cluster, and waits to be stopped");
    std::future::pending().await
}

/// An address that a client on this machine can connect to.
#[must_use]
pub fn reachable(mut listening: SocketAddr) -> SocketAddr {
    if listening.ip().is_unspecified() {
        listening.set_ip(match listening {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    listening
}

fn shard_count(config: &NodeConfig) -> u16 {
    let shards = u16::try_from(config.shards).unwrap_or(u16::MAX);
    assert_eq!(usize::from(shards), config.shards, "a shard's number has 16 bits");
    shards
}

/// Starts the shards, and opens the client ports. `own` identifies this process. `restored` has the replicas
/// that were found on disk, and each shard takes those of the partitions whose home it is.
async fn start<P: Platform>(
    platform: &P,
    config: &NodeConfig,
    own: Replica,
    restored: Restored,
    metrics: &Arc<[Arc<ShardMetrics>]>,
    lease: &LeaseCell,
    settings: CurrentReaders,
) -> Result<Started<P::RuntimeMailbox, P::Ended>, RunError> {
    let mut entropy = [0; 8];
    platform.entropy(&mut entropy);
    let seed = u64::from_le_bytes(entropy);
    let shards = shard_count(config);
    let setup = ShardsSetup {
        listen: config.listen,
        further_listeners: config.listeners.iter().map(|listener| listener.address).collect(),
        shards: config.shards,
        ring_commands: config.ring_commands,
        ring_replies: config.shard.ring_replies,
    };
    let metrics = Arc::clone(metrics);
    let lease = lease.clone();
    // The shards begin without metadata: epoch 0, no classes and no partitions.
    let routes = Arc::new(Routes::new(own, 0, None, BTreeMap::new()));
    let restored = Arc::new(Mutex::new(restored));
    let reserves = Reserves::new(&config.shard, config.shards);
    let make = move |index: usize, kernel: P::Kernel| {
        let id = ShardId(u16::try_from(index).unwrap_or(u16::MAX));
        // A different seed for each shard.
        let seed = seed ^ (u64::from(id.0) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let routes = Arc::clone(&routes);
        let reader = settings.register();
        let NodeConfig { shard, limits, .. } = reader.load().config.clone();
        let own = restored
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extract_if(.., |partition, _| partition.home(shards) == id)
            .collect();
        let shard = Shard::new(shard, ShardSetup { id, shards, routes, seed }).with_restored(own);
        Loop::new(kernel, shard, limits, Arc::clone(&metrics[index]), lease.clone())
            .with_settings(reader)
            .with_reserves(reserves.clone())
    };
    platform.start_shards(&setup, make).await.map_err(RunError::Listen)
}

/// Starts the link thread, and returns the handle that passes data connections to it. The thread ends when
/// that is dropped. `node` is the id of this node for logs.
fn spawn_links<P: Platform>(
    platform: &P,
    config: &NodeConfig,
    node: String,
    mailbox: P::RuntimeMailbox,
) -> io::Result<DataLinks<P::LinkStream>> {
    let setup = LinkSetup {
        node,
        shards: shard_count(config),
        ring_replies: config.shard.ring_replies,
        heartbeat: config.cluster.times.heartbeat,
        silent_after: config.cluster.times.silent_after,
    };
    let (data_links, new_links) = link_thread::data_links();
    platform.spawn_thread("links", mailbox, async move |thread, mailbox| {
        link_thread::serve(thread, mailbox, setup, new_links).await;
    })?;
    Ok(data_links)
}

/// The result of the store thread.
type StoreEnded = oneshot::Receiver<Result<(), StorageError>>;

/// Starts the store thread, which stops when the returned sender is dropped.
fn spawn_store<P: Platform>(
    platform: &P,
    config: &NodeConfig,
    storage: Storage,
    own: Replica,
    mailbox: P::RuntimeMailbox,
) -> Result<(oneshot::Sender<()>, StoreEnded), RunError> {
    let (stop, stopped) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    let shards = config.shards;
    let reply_slots = config.shard.ring_replies;
    let serve = async move |thread, mailbox| {
        let served = storage::serve(thread, mailbox, storage, shards, reply_slots, own.incarnation, stopped);
        drop(end.send(served.await));
    };
    platform.spawn_thread("store", mailbox, serve).map_err(|error| RunError::Storage(error.to_string()))?;
    Ok((stop, ended))
}

/// Opens the files of the data directory, or creates them for a new node. Returns the consensus store with
/// the node's identity, the message store, and the replicas in that. This starts a new incarnation.
fn open_files<P: Platform>(
    platform: &P,
    config: &NodeConfig,
) -> Result<(Opened, Storage, Restored), RunError> {
    storage::check_files(platform, config).map_err(RunError::Files)?;
    let opened = control::open(platform, &config.cluster).map_err(|error| open_error(config, error))?;
    // The store is created before the cluster, and no other node has the messages of this one.
    let needs_store =
        opened.has_cluster() && !config.cluster.is_configured() && !config.cluster.discards_store;
    if needs_store
        && !platform.has_disk(MESSAGES_FILE).map_err(|error| RunError::Storage(error.to_string()))?
    {
        return Err(RunError::Storage(format!(
            "the files {JOURNAL_FILE} and {MESSAGES_FILE} in {} are missing; put them back, or start once \
             with --discard-store, which loses all messages",
            config.data_dir.display()
        )));
    }
    let settings = StoreSettings { defers_syncs: !config.cluster.is_configured(), ..config.store };
    // If the store is damaged, `stop_reason` also leaves a note in the data directory that refuses later
    // starts.
    let (storage, restored) = Storage::open(platform, settings)
        .map_err(|error| RunError::Storage(storage::stop_reason(platform, config, &error)))?;
    Ok((opened, storage, restored))
}

/// The addresses under which other nodes and clients reach this node.
fn advertised_addresses(
    config: &NodeConfig,
    links: Option<&impl Listener<Addr = SocketAddr>>,
    listening: SocketAddr,
) -> Result<Addresses, RunError> {
    let settings = &config.cluster;
    let at = match links {
        Some(links) => Some(links.local_addr().map_err(RunError::Links)?.to_string()),
        None => None,
    };
    Ok(Addresses {
        links: settings.advertise.clone().or(at).unwrap_or_else(|| NO_LINKS.to_owned()),
        clients: settings.advertise_clients.clone().unwrap_or_else(|| listening.to_string()),
    })
}

/// Waits for the first lease of a single-node cluster, and applies the topic classes of its configuration.
/// Returns the plan that has begun if topics have to move for that.
async fn start_single_node<P: Platform>(
    config: &NodeConfig,
    cluster: &Cluster<P>,
) -> Result<Option<PlanId>, RunError> {
    let has_started = tokio::select! {
        biased;
        has_lease = cluster.wait_for_lease(SINGLE_NODE_START_MAX) => has_lease,
        failure = cluster.failure() => return Err(failure_error(cluster, failure)),
    };
    if !has_started {
        let seconds = SINGLE_NODE_START_MAX.as_secs();
        return Err(RunError::Cluster(format!(
            "this node could not start its single-node cluster within {seconds} s; check whether the disk \
             of the data directory is slow"
        )));
    }
    let applied = cluster.operator().apply_configured_classes(&config.cluster.discard).await;
    applied.map_err(|error| RunError::Cluster(error.to_string()))
}

fn failure_error<P: Platform>(cluster: &Cluster<P>, failure: String) -> RunError {
    if cluster.wants_restart() { RunError::Restart } else { RunError::Cluster(failure) }
}

/// Converts an error from opening the consensus store, and adds the remedy if the file is damaged.
fn open_error(config: &NodeConfig, error: IdentityError) -> RunError {
    let Some(damage) = error.damage() else { return ClusterError::from(error).into() };
    let remedy = if config.cluster.is_configured() {
        "delete it and start the node again, and it rejoins its cluster with a new disk id; do not restore \
         the file from a backup, because it would contain outdated votes"
    } else {
        "save the messages with 'multibeam salvage --backup FILE', and load them into an empty directory \
         with 'multibeam restore FILE'"
    };
    RunError::Damaged {
        path: config.data_dir.join(crate::storage::CONSENSUS_FILE),
        damage: damage.to_owned(),
        remedy,
    }
}

fn unexpected_end(end: Result<(), ShardError>) -> RunError {
    RunError::Shard(end.err().unwrap_or(ShardError::NotAskedToStop))
}

/// Tells the shards to stop, and waits for `ended`. Fails if a shard fails or does not end in time.
async fn stop<P: Platform>(
    platform: &P,
    config: &NodeConfig,
    control: &Control,
    ended: impl Future<Output = Result<(), ShardError>>,
) -> Result<(), RunError> {
    control.stop();
    let timeout = config.limits.stop_deadline + STOP_GRACE;
    platform.timeout(timeout, ended).await.ok_or(RunError::Stuck(timeout))?.map_err(RunError::Shard)
}
