//! Control plane of a node: the tasks that drive [`multibeam_proto::cluster::Agent`] and the consensus.
//!
//! ```text
//!  links (a task each) ─┐                       ┌─► lease cell ─► shards
//!  tick, consensus ─────┼─► Agent ─► outputs ───┼─► links, consensus
//!  admin ───────────────┘ (process_outputs)     └─► Isolated ──────────► shards
//! ```
//!
//! All tasks run on the node's runtime thread. After each input to the agent, the task calls `process_outputs`, which
//! carries out the agent's outputs. No decisions are made here; durable state is in the consensus store.

#[path = "control/operator/backup.rs"]
mod backup;
mod balance;
#[path = "control/operator/bootstrap.rs"]
mod bootstrap;
pub mod certificates;
#[path = "control/operator/classes.rs"]
mod classes;
mod clock;
mod commands;
mod drain;
#[path = "control/membership.rs"]
mod drive;
#[path = "control/membership/events.rs"]
mod events;
mod fences;
#[path = "control/membership/handlers.rs"]
mod handlers;
#[path = "control/report/health.rs"]
mod health;
mod identity;
#[path = "control/reload/jwks.rs"]
mod jwks;
#[path = "control/membership/leadership.rs"]
mod leadership;
mod logins;
#[path = "control/report/metrics.rs"]
mod metrics;
#[path = "control/monitoring/overview.rs"]
mod overview;
mod queries;
#[path = "control/monitoring/recording.rs"]
mod recording;
#[path = "control/operator/recovery.rs"]
mod recovery;
mod reload;
#[path = "control/operator/removal.rs"]
mod removal;
mod requests;
#[path = "control/operator/revocations.rs"]
mod revocations;
mod routes;
pub mod runtime;
mod standing;
#[path = "control/report/status.rs"]
mod status;
mod tickets;

pub use backup::{RestoreError, RestoreReport};
pub use bootstrap::{BootstrapError, Bootstrapped};
pub use classes::ClassesError;
pub(crate) use commands::CHANGE_MAX;
pub use commands::{ChangeResult, ClusterControl, ControlError, Request};
pub use drain::DrainError;
pub use health::AbsentStatus;
pub use identity::{IdentityError, STORE_FILE, StoredIdentity};
pub use metrics::{ClusterMetric, ClusterMetrics, LeaseStatus};
pub use overview::{Overview, Overviews};
pub use queries::ClusterAnswer;
pub use recording::Recordings;
pub use recovery::{RecoverError, RecoverOptions, RecoveryReport};
pub use removal::{AbandonError, RemoveError};
pub use revocations::RevokeError;
pub use status::{ClusterStatus, LinkStatus, MemberStatus, PartitionCounts, PartitionStatus, VoterStatus};

use crate::config::{ClusterSettings, CurrentPublisher};
use crate::control::certificates::Certificates;
use crate::control::runtime::{Control, FromShards};
use crate::linux::monitor::Monitor;
use crate::peer::hex;
use crate::peer::link_thread::DataLinks;
use crate::peer::links::outbox::MetadataToSend;
use crate::peer::links::{self, Links};
use crate::platform::Platform;
use crate::shard::lease::LeaseCell;
use crate::shard::metrics::ShardMetrics;
use crate::storage::StorageWatch;
use events::EventLog;
use fences::Fences;
use leadership::LeaderWatch;
use multibeam_consensus::{Consensus, Rpc, Settings, Setup, Store};
use multibeam_proto::cluster::metadata::{ClusterMetadata, TicketKey};
use multibeam_proto::cluster::{Agent, Balance, FenceTarget, NodeIdentity};
use multibeam_proto::monitoring::Recorder;
use multibeam_proto::{Replica, Time};
use multibeam_store::MessageStore;
use multibeam_wire::link::{DiskId, StoreId};
use routes::WaitingChanges;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, mpsc};

/// RPCs of the consensus that wait for the link task: up to seven voters with a few each.
const RPCS_MAX: usize = 64;

/// A node in its cluster. Clones share their state.
pub struct Cluster<P: Platform> {
    inner: Rc<Inner<P>>,
}

impl<P: Platform> Clone for Cluster<P> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<P: Platform> {
    platform: P,
    /// Id of this node for logs, 16 hexadecimal digits.
    id: String,
    settings: ClusterSettings,
    current: RefCell<CurrentPublisher>,
    certificates: RefCell<Certificates>,
    /// Locked from the reading of files until their contents are in force.
    reloading: Arc<Mutex<()>>,
    /// Requests of the HTTP API whose tokens have named a key that this node does not have.
    unknown_keys_over_http: Cell<u64>,
    /// The keys of session tickets that were published last.
    ticket_keys: RefCell<Vec<TicketKey>>,
    agent: RefCell<Agent>,
    consensus: Consensus,
    store: Store,
    messages: Weak<MessageStore>,
    storage: StorageWatch,
    fences: Fences,
    lease: LeaseCell,
    /// When the lease last held; the start of the node before the first lease.
    lease_ended: Cell<Time>,
    /// Leads to the shards.
    control: Control,
    /// Epoch, number of voters and version of the assignment from which the routes of the shards were last computed.
    routed: Cell<(u64, usize, u64)>,
    /// Number of partitions whose messages this node still copies after its start; `None` before it is a member.
    catching_up: Cell<Option<usize>>,
    waiting_changes: RefCell<WaitingChanges>,
    /// The deadline for moving this node's clients to other nodes; `None` unless the node drains.
    draining: Cell<Option<Time>>,
    /// Numbers of clients, for the controller.
    balance: RefCell<Balance>,
    permits: queries::Permits,
    metrics: Arc<[Arc<ShardMetrics>]>,
    monitor: Option<Monitor>,
    recorder: RefCell<Recorder>,
    leadership: RefCell<LeaderWatch>,
    links: Links<P>,
    /// The newest metadata that was sent to a peer, encoded.
    state: RefCell<Option<MetadataToSend>>,
    /// Why the node has to stop.
    failure: RefCell<Option<String>>,
    failed: Notify,
    /// Notified when the lease, the metadata, the consensus or a link has changed.
    progress: Notify,
    counters: Counters,
    events: RefCell<EventLog>,
    wrong_clock: clock::WrongClock,
    standing: standing::StandingState,
}

/// Counters since the start.
#[derive(Debug, Default)]
struct Counters {
    proposals: Cell<u64>,
    leases_lost: Cell<u64>,
    times_isolated: Cell<u64>,
}

fn count(counter: &Cell<u64>) {
    counter.set(counter.get() + 1);
}

/// Why a node could not start its cluster part.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{0}")]
    Consensus(String),
    /// The data directory is of a node in a larger cluster, but `[cluster]` is not configured.
    #[error(
        "the data directory belongs to a cluster with {0} voters, but [cluster] listen is not set: set it, or use another data directory"
    )]
    NotConfigured(usize),
}

impl<P: Platform> Cluster<P> {
    /// Starts the consensus from the store. No task runs yet; see [`Cluster::spawn`].
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub async fn start(
        platform: P,
        opened: Opened,
        certificates: Certificates,
        threads: OtherThreads<P::LinkStream>,
        addresses: Addresses,
    ) -> Result<(Self, mpsc::Receiver<Rpc>), ClusterError> {
        let Opened { store, identity } = opened;
        let node_config = &threads.current.current().config;
        let (settings, config) =
            (node_config.cluster.clone(), node_config.cluster.cluster_config(&node_config.shard));
        let mut seed = [0; 8];
        platform.entropy(&mut seed);
        let (rpcs, rpcs_receiver) = mpsc::channel(RPCS_MAX);
        let setup = Setup {
            store: store.clone(),
            id: identity.disk,
            settings: Settings { timeout: config.consensus_timeout, ..settings.consensus },
            seed: u64::from_le_bytes(seed),
            rpcs,
        };
        let consensus = Consensus::start(setup).await;
        let consensus = consensus.map_err(|error| ClusterError::Consensus(error.to_string()))?;
        let voters = consensus.status().voters.present.disks().len();
        if !settings.is_configured() && voters > 1 {
            return Err(ClusterError::NotConfigured(voters));
        }
        let own = NodeIdentity {
            cluster: identity.cluster,
            node: identity.node,
            disk: identity.disk,
            incarnation: identity.incarnation,
            address: addresses.links.into(),
            clients: addresses.clients.into(),
            weight: settings.weight,
            zone: settings.zone.as_str().into(),
            store: threads.store_id,
        };
        let fences = identity.fences.as_deref();
        // The classes of a node without a section [cluster] are applied at each start.
        let classes = if settings.is_configured() { config.classes.clone() } else { Vec::new() };
        let mut agent = Agent::new(own, config, fences, platform.now()).map_err(|error| {
            ClusterError::Consensus(format!("{error}: start with an empty data directory"))
        })?;
        agent.await_witnesses(platform.now());
        let standing = standing::StandingState::load(&store, &mut agent)?;
        let stored_fences = agent.fences();
        identity::store_fences(&store, fences, &stored_fences)?;
        let lease_ended = Cell::new(platform.now());
        let id = hex(identity.node.0);
        let events = RefCell::new(EventLog::new(id.clone(), classes));
        let links = Links {
            platform: platform.clone(),
            node: id.clone(),
            settings: settings.clone(),
            tls: RefCell::new(certificates.links().cloned()),
            data_links: threads.data_links,
            table: RefCell::default(),
            counters: RefCell::default(),
        };
        let inner = Inner {
            platform,
            id,
            settings,
            current: RefCell::new(threads.current),
            certificates: RefCell::new(certificates),
            reloading: Arc::default(),
            unknown_keys_over_http: Cell::default(),
            ticket_keys: RefCell::default(),
            agent: RefCell::new(agent),
            consensus,
            store,
            messages: threads.store,
            storage: threads.storage,
            fences: Fences::new(stored_fences),
            lease: threads.lease,
            lease_ended,
            control: threads.control,
            routed: Cell::default(),
            catching_up: Cell::default(),
            waiting_changes: RefCell::default(),
            draining: Cell::default(),
            balance: RefCell::default(),
            permits: queries::Permits::new(),
            metrics: threads.metrics,
            monitor: threads.monitor,
            recorder: RefCell::default(),
            leadership: RefCell::default(),
            links,
            state: RefCell::default(),
            failure: RefCell::default(),
            failed: Notify::new(),
            progress: Notify::new(),
            counters: Counters::default(),
            wrong_clock: clock::WrongClock::default(),
            standing,
            events,
        };
        Ok((Self { inner: Rc::new(inner) }, rpcs_receiver))
    }

    /// Starts all tasks. `listener` accepts links of other nodes.
    ///
    /// # Errors
    /// An interrupted bootstrap can't be completed.
    pub async fn spawn(
        &self,
        rpcs_receiver: mpsc::Receiver<Rpc>,
        FromShards { proposals, logins }: FromShards,
        listener: Option<P::LinkListener>,
    ) -> Result<(), ClusterError> {
        self.read_wall_clock();
        bootstrap::resume(self).await.map_err(|error| ClusterError::Consensus(error.to_string()))?;
        drive::spawn(self, rpcs_receiver);
        self.inner.platform.spawn(self.clone().watch_files());
        self.inner.platform.spawn(self.clone().refresh_jwks());
        self.inner.platform.spawn(self.clone().serve_logins(logins));
        self.inner.platform.spawn(self.clone().pass_on_proposals(proposals));
        if let Some(listener) = listener {
            links::accept::spawn(self, listener);
        }
        links::dial::update_targets(self);
        Ok(())
    }

    /// The newest metadata that this node has.
    #[must_use]
    pub fn metadata(&self) -> Arc<ClusterMetadata> {
        Arc::clone(self.inner.agent.borrow().metadata())
    }

    #[must_use]
    pub fn own(&self) -> NodeIdentity {
        self.inner.agent.borrow().node_identity().clone()
    }

    /// When the lease ends, by this node's clock; 0 without a lease.
    #[must_use]
    pub fn lease_until(&self) -> Time {
        self.inner.lease.until()
    }

    /// The lease cell that all shards read.
    #[must_use]
    pub fn lease(&self) -> LeaseCell {
        self.inner.lease.clone()
    }

    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.inner.agent.borrow().is_isolated()
    }

    /// The newest voters that this node knows.
    #[must_use]
    pub fn voters(&self) -> multibeam_wire::link::Voters {
        self.inner.agent.borrow().voters()
    }

    /// Nodes that this voter has fenced and the metadata has not decided about yet.
    #[must_use]
    pub fn pending_fences(&self) -> Vec<FenceTarget> {
        self.inner.agent.borrow().pending_fences()
    }

    /// Returns, with the reason, once the node can't continue.
    pub async fn failure(&self) -> String {
        loop {
            let failed = self.inner.failed.notified();
            if let Some(failure) = self.inner.failure.borrow().clone() {
                return failure;
            }
            failed.await;
        }
    }

    fn fail(&self, reason: String) {
        self.inner.failure.borrow_mut().get_or_insert_with(|| {
            tracing::error!(node = %self.id(), error = %reason, "cluster failed; the node is stopping");
            reason
        });
        self.inner.failed.notify_one();
    }

    /// Waits up to `patience` for a lease. Returns whether the node has one.
    pub async fn wait_for_lease(&self, patience: Duration) -> bool {
        let give_up = self.inner.platform.now() + patience;
        loop {
            let now = self.inner.platform.now();
            if self.inner.lease.until() > now {
                return true;
            }
            if now >= give_up {
                return false;
            }
            self.inner.platform.timeout(give_up.since(now), self.inner.progress.notified()).await;
        }
    }

    fn id(&self) -> &str {
        &self.inner.id
    }

    fn now(&self) -> Time {
        self.inner.platform.now()
    }
}

/// How the cluster part reaches other threads of the node.
#[derive(Debug)]
pub struct OtherThreads<S> {
    /// Read by the shards.
    pub lease: LeaseCell,
    /// Leads to the link thread.
    pub data_links: DataLinks<S>,
    /// Leads to the shards.
    pub control: Control,
    pub metrics: Arc<[Arc<ShardMetrics>]>,
    pub monitor: Option<Monitor>,
    /// Publishes the settings for all threads.
    pub current: CurrentPublisher,
    /// The store thread closes it when the node stops.
    pub store: Weak<MessageStore>,
    pub store_id: StoreId,
    pub storage: StorageWatch,
}

/// The open store of a node and the identity that was read from it.
#[derive(Debug)]
pub struct Opened {
    store: Store,
    identity: StoredIdentity,
}

impl Opened {
    /// Id of this node for logs, 16 hexadecimal digits.
    #[must_use]
    pub fn node(&self) -> String {
        hex(self.identity.node.0)
    }

    pub(crate) const fn disk(&self) -> DiskId {
        self.identity.disk
    }

    /// Keeps the node from starting until [`Opened::begin_cluster`] is called.
    pub(crate) fn begin_restore(&self) -> Result<(), IdentityError> {
        Ok(identity::store_restoring(&self.store)?)
    }

    /// Lets the next start of the node create a cluster that begins with `metadata`, and has this node as its only voter.
    pub(crate) fn begin_cluster(
        &self,
        platform: &impl Platform,
        metadata: &ClusterMetadata,
    ) -> Result<(), IdentityError> {
        Ok(identity::store_beginning(
            &self.store,
            bootstrap::new_id(platform),
            Some(&[self.disk()]),
            metadata,
        )?)
    }

    /// This process, as the owner of replicas.
    #[must_use]
    pub const fn replica(&self) -> Replica {
        Replica { node: self.identity.node, incarnation: self.identity.incarnation }
    }
}

/// Opens the node's store and starts a new incarnation.
///
/// # Errors
/// See [`IdentityError`].
pub fn open<P: Platform>(platform: &P, settings: &ClusterSettings) -> Result<Opened, IdentityError> {
    let (store, identity) = identity::open(platform, settings)?;
    Ok(Opened { store, identity })
}

/// Advertised addresses of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// For other nodes.
    pub links: String,
    /// For clients.
    pub clients: String,
}
