//! Control plane of a node: the tasks that drive [`multibeam_cluster::Agent`] and the consensus.
//!
//! ```text
//!  links (a task each) ─┐                       ┌─► lease cell ─► shards
//!  tick, consensus ─────┼─► Agent ─► outputs ───┼─► links, consensus
//!  admin ───────────────┘ (process_outputs)     └─► Isolated ──────────► shards
//! ```
//!
//! All tasks run on the node's runtime thread. No decisions are made here; durable state is in the consensus
//! store.
//!
//! The state is divided among components, one in each module. A component keeps its state private, and holds
//! the components that it calls, which are always below it in the order of `node/tests/layers.rs`.
//! [`Cluster`] only creates the components, starts their tasks, and passes calls on to them.

mod backups;
mod balance;
mod base;
pub mod certificates;
mod class_states;
mod clock;
mod commands;
mod disk;
mod drain;
mod estimates;
mod fences;
mod identity;
mod lease;
mod logins;
mod logs;
mod membership;
mod monitoring;
mod operator;
mod proposals;
mod queries;
mod reload;
mod report;
mod requests;
mod rollback_check;
mod routes;
pub mod runtime;
mod tick;
mod tickets;

pub use class_states::ShortenedClass;
pub(crate) use commands::CHANGE_MAX;
pub use commands::{ChangeResult, ClusterControl, ControlError, Request};
pub(crate) use identity::stored_feature_level;
pub use identity::{IdentityError, StoredIdentity};
pub use monitoring::{Overview, Overviews, Recordings};
pub use operator::{
    AbandonError, BootstrapError, Bootstrapped, ClassChange, ClassChangeState, ClassesError, DrainError,
    DrainProgress, DrainState, KnownRevocations, MayStop, Operator, RecoverError, RecoverOptions,
    RecoveryReport, RemoveError, RestoreError, RestoreReport, RevokeError, UnknownNode,
};
pub use queries::ClusterAnswer;
pub use report::{
    AbsentStatus, ClusterMetric, ClusterMetrics, ClusterStatus, LeaseStatus, LinkStatus, MemberStatus,
    VoterStatus,
};
pub use routes::{PartitionCounts, PartitionStatus};

use crate::config::{ClusterSettings, CurrentPublisher};
use crate::linux::monitor::Monitor;
use crate::peer::hex;
use crate::peer::link_thread::DataLinks;
use crate::peer::links::{self, Links};
use crate::platform::Platform;
use crate::shard::lease::LeaseCell;
use crate::shard::metrics::ShardMetrics;
use crate::storage::StorageWatch;
use backups::Backups;
use balance::Balancer;
use base::{Base, Failure};
use certificates::Certificates;
use class_states::ClassStates;
use clock::WallClock;
use commands::RequestServer;
use disk::DiskReporter;
use drain::Drain;
use estimates::Estimates;
use fences::Fences;
use lease::Lease;
use logins::Logins;
use logs::StoredLogs;
use membership::{Membership, Parts};
use monitoring::Monitoring;
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_cluster::{Agent, FenceTarget, NodeIdentity};
use multibeam_consensus::{Consensus, Rpc, Settings, Setup, Store};
use multibeam_model::{Replica, Time};
use multibeam_store::MessageStore;
use multibeam_wire::link::{DiskId, StoreId};
use operator::ClassFollower;
use proposals::Proposer;
use queries::Queries;
use reload::Reloader;
use report::Reporter;
use rollback_check::OwnRollbackCheck;
use routes::RouteSender;
use runtime::{Control, FromShards};
use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tick::Ticker;
use tickets::TicketKeys;
use tokio::sync::{Notify, mpsc};

/// RPCs of the consensus that wait for the link task: up to seven voters with a few each.
const RPCS_MAX: usize = 64;

/// A node in its cluster. Clones share their state.
#[derive(Clone)]
pub struct Cluster<P: Platform> {
    base: Rc<Base<P>>,
    reloader: Rc<Reloader<P>>,
    clock: Rc<WallClock<P>>,
    proposer: Rc<Proposer<P>>,
    tickets: Rc<TicketKeys<P>>,
    routes: Rc<RouteSender<P>>,
    lease: Rc<Lease<P>>,
    drain: Rc<Drain<P>>,
    balancer: Rc<Balancer<P>>,
    rollback_check: Rc<OwnRollbackCheck<P>>,
    queries: Rc<Queries<P>>,
    backups: Rc<Backups<P>>,
    monitoring: Rc<Monitoring<P>>,
    membership: Rc<Membership<P>>,
    reporter: Rc<Reporter<P>>,
    operator: Rc<Operator<P>>,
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
        "the data directory belongs to a cluster with {0} voters, but [cluster] listen is not set: set it, \
         or use another data directory"
    )]
    NotConfigured(usize),
}

impl<P: Platform> Cluster<P> {
    /// Starts the consensus from the store. No task runs yet; see [`Cluster::spawn`]. The caller has to pass
    /// the returned receiver, which gets the outgoing RPCs of the consensus, on to that function.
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
        let settings = node_config.cluster.clone();
        let config = node_config.cluster.cluster_config(&node_config.shard);
        let (rpcs, rpcs_receiver) = mpsc::channel(RPCS_MAX);
        let setup = Setup {
            store: store.clone(),
            id: identity.disk,
            settings: Settings { timeout: config.consensus_timeout, ..settings.consensus },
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
        let class_file = config.classes.clone();
        // The classes of a node without a section [cluster] are applied when it starts.
        let awaited_classes = (!settings.is_configured()).then(|| class_file.classes.clone());
        let mut agent = Agent::new(own, config, fences, platform.now()).map_err(|error| {
            ClusterError::Consensus(format!("{error}: start with an empty data directory"))
        })?;
        // This does not block. For a short time, the agent grants no lease until it has dialled all other
        // voters, because one of them may know that this node's disk was rolled back.
        agent.await_write_counters(platform.now());
        let links = Links {
            platform: platform.clone(),
            node: hex(identity.node.0),
            settings: settings.clone(),
            tls: RefCell::new(certificates.links().cloned()),
            data_links: threads.data_links,
            table: RefCell::default(),
            counters: RefCell::default(),
        };
        let base = Rc::new(Base {
            platform,
            settings,
            agent: RefCell::new(agent),
            consensus,
            store,
            control: threads.control,
            metrics: threads.metrics,
            links,
            failure: Failure::default(),
            progress: Notify::new(),
        });

        let reloader =
            Rc::new(Reloader::new(&base, threads.current, certificates, Weak::clone(&threads.store)));
        let clock = Rc::new(WallClock::new(&base));
        let proposer = Rc::new(Proposer::new(&base));
        let tickets = Rc::new(TicketKeys::new(&base, &reloader, &proposer));
        let routes = Rc::new(RouteSender::new(&base, Weak::clone(&threads.store), awaited_classes));
        let lease = Rc::new(Lease::new(&base, threads.lease));
        let drain = Rc::new(Drain::new(&base, &proposer));
        let balancer = Rc::new(Balancer::new(&base, &drain));
        let rollback_check = Rc::new(OwnRollbackCheck::load(&base, &lease)?);
        let fences = Rc::new(Fences::open(&base, fences)?);
        let queries = Rc::new(Queries::new(&base));
        let logs = Rc::new(StoredLogs::new(&queries, Weak::clone(&threads.store)));
        let estimates = Rc::new(Estimates::new(&base, &queries, Weak::clone(&threads.store)));
        let class_states =
            Rc::new(ClassStates::new(&base, &queries, Weak::clone(&threads.store), class_file));
        let backups = Rc::new(Backups::new(&base, &logs, Weak::clone(&threads.store)));
        let monitoring = Rc::new(Monitoring::new(&base, &queries, threads.monitor.clone()));
        let parts = Parts {
            lease: Rc::clone(&lease),
            routes: Rc::clone(&routes),
            drain: Rc::clone(&drain),
            tickets: Rc::clone(&tickets),
            proposer: Rc::clone(&proposer),
            fences,
            rollback_check: Rc::clone(&rollback_check),
            balancer: Rc::clone(&balancer),
            queries: Rc::clone(&queries),
            backups: Rc::clone(&backups),
            logs: Rc::clone(&logs),
            estimates: Rc::clone(&estimates),
            class_states: Rc::clone(&class_states),
            monitoring: Rc::clone(&monitoring),
        };
        let membership = Rc::new(Membership::new(&base, parts));
        let reporter = Rc::new(Reporter {
            base: Rc::clone(&base),
            reloader: Rc::clone(&reloader),
            clock: Rc::clone(&clock),
            routes: Rc::clone(&routes),
            lease: Rc::clone(&lease),
            drain: Rc::clone(&drain),
            rollback_check: Rc::clone(&rollback_check),
            membership: Rc::clone(&membership),
            class_states: Rc::clone(&class_states),
            storage: threads.storage,
            monitor: threads.monitor,
        });
        let operator = Rc::new(Operator {
            base: Rc::clone(&base),
            reloader: Rc::clone(&reloader),
            proposer: Rc::clone(&proposer),
            lease: Rc::clone(&lease),
            drain: Rc::clone(&drain),
            rollback_check: Rc::clone(&rollback_check),
            queries: Rc::clone(&queries),
            membership: Rc::clone(&membership),
            monitoring: Rc::clone(&monitoring),
            logs,
            estimates,
            class_states,
        });
        let cluster = Self {
            base,
            reloader,
            clock,
            proposer,
            tickets,
            routes,
            lease,
            drain,
            balancer,
            rollback_check,
            queries,
            backups,
            monitoring,
            membership,
            reporter,
            operator,
        };
        Ok((cluster, rpcs_receiver))
    }

    /// Starts all tasks. `listener` accepts links of other nodes. Before that, it completes an interrupted
    /// bootstrap, restore or recovery, and creates the cluster of a new node that has no section `[cluster]`.
    ///
    /// # Errors
    /// An interrupted bootstrap can't be completed.
    pub async fn spawn(
        &self,
        rpcs_receiver: mpsc::Receiver<Rpc>,
        FromShards { proposals, logins }: FromShards,
        listener: Option<P::LinkListener>,
    ) -> Result<(), ClusterError> {
        let platform = &self.base.platform;
        // This passes the wall clock to the agent.
        self.clock.read();
        let resumed = operator::resume_bootstrap(&self.operator).await;
        resumed.map_err(|error| ClusterError::Consensus(error.to_string()))?;
        let ticker = Ticker {
            base: Rc::clone(&self.base),
            clock: Rc::clone(&self.clock),
            disk: DiskReporter::new(&self.base, &self.proposer),
            tickets: Rc::clone(&self.tickets),
            monitoring: Rc::clone(&self.monitoring),
            membership: Rc::clone(&self.membership),
            reporter: Rc::clone(&self.reporter),
            class_follower: ClassFollower::new(&self.operator),
        };
        self.spawn_periodic(ticker.run());
        if self.base.settings.is_configured() {
            self.spawn_periodic(Rc::clone(&self.balancer).run());
            self.spawn_periodic(Rc::clone(&self.reporter).log_risks());
            platform.spawn(Rc::clone(&self.membership).probe_disk());
            platform.spawn(Rc::clone(&self.rollback_check).store_write_counters());
        }
        self.membership.connect_consensus(rpcs_receiver);
        platform.spawn(Rc::clone(&self.reloader).watch_files());
        platform.spawn(Rc::clone(&self.reloader).refresh_jwks());
        platform.spawn(Rc::new(Logins::new(&self.base, &self.reloader)).serve(logins));
        platform.spawn(Rc::clone(&self.proposer).pass_on_proposals(proposals));
        if let Some(listener) = listener {
            links::accept::spawn(&self.membership, listener);
        }
        links::dial::update_targets(&self.membership);
        Ok(())
    }

    /// Starts a task that ends only if its timer fails. The node stops then.
    fn spawn_periodic(&self, task: impl Future<Output = io::Result<Infallible>> + 'static) {
        let base = Rc::clone(&self.base);
        self.base.platform.spawn(async move {
            let Err(error) = task.await;
            base.fail(format!("a timer of the node failed: {error}; restart the node"));
        });
    }

    /// Starts a task that answers requests until every clone of the returned handle is dropped.
    #[must_use]
    pub fn serve_requests(&self) -> ClusterControl {
        let server = RequestServer {
            platform: self.base.platform.clone(),
            reloader: Rc::clone(&self.reloader),
            queries: Rc::clone(&self.queries),
            backups: Rc::clone(&self.backups),
            monitoring: Rc::clone(&self.monitoring),
            reporter: Rc::clone(&self.reporter),
            operator: Rc::clone(&self.operator),
        };
        server.spawn()
    }

    /// The commands that change the cluster.
    #[must_use]
    pub fn operator(&self) -> &Operator<P> {
        &self.operator
    }

    /// Lets a standalone node admit clients after the change of the classes at its start, also if an operator
    /// has changed their settings again meanwhile.
    pub fn end_wait_for_classes(&self) {
        self.routes.end_wait_for_classes();
    }

    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        self.reporter.status()
    }

    #[must_use]
    pub fn lease_status(&self) -> LeaseStatus {
        self.reporter.lease_status()
    }

    /// Counts partitions by their state.
    #[must_use]
    pub fn partition_counts(&self) -> PartitionCounts {
        self.routes.partition_counts()
    }

    /// The newest metadata that this node has.
    #[must_use]
    pub fn metadata(&self) -> Arc<ClusterMetadata> {
        self.base.metadata()
    }

    #[must_use]
    pub fn own(&self) -> NodeIdentity {
        self.base.own()
    }

    /// When the lease ends, by this node's clock; 0 without a lease.
    #[must_use]
    pub fn lease_until(&self) -> Time {
        self.lease.until()
    }

    /// The lease cell that all shards read.
    #[must_use]
    pub fn lease(&self) -> LeaseCell {
        self.lease.cell()
    }

    /// Waits up to `patience` for a lease. Returns whether the node has one.
    pub async fn wait_for_lease(&self, patience: Duration) -> bool {
        self.lease.wait(patience).await
    }

    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.base.is_isolated()
    }

    /// The newest voters that this node knows.
    #[must_use]
    pub fn voters(&self) -> multibeam_wire::link::Voters {
        self.base.agent.borrow().voters()
    }

    /// Nodes that this voter has fenced and the metadata has not decided about yet.
    #[must_use]
    pub fn pending_fences(&self) -> Vec<FenceTarget> {
        self.base.agent.borrow().pending_fences()
    }

    /// Why the node waits for an operator, if its cluster was recovered without it.
    #[must_use]
    pub fn superseded(&self) -> Option<String> {
        self.rollback_check.superseded()
    }

    /// Returns, with the reason, once the node can't continue.
    pub async fn failure(&self) -> String {
        self.base.failure.wait().await
    }

    /// Whether the node has to start again once [`Cluster::failure`] has returned.
    #[must_use]
    pub fn wants_restart(&self) -> bool {
        self.rollback_check.wants_restart()
    }

    /// Returns once an operator wants this node to drain and stop.
    pub async fn drain_requested(&self) {
        self.drain.requested().await;
    }

    /// Gives this node's partitions and clients to other nodes before a stop, as far as that is possible in
    /// time.
    pub async fn drain(&self) {
        self.drain.drain().await;
    }

    /// Gives this node's partitions, clients and vote to other nodes before it leaves for good. Unlike
    /// [`Cluster::drain`], it has no time limit: it never returns while the node has a replica or its vote
    /// (R11).
    pub async fn drain_for_good(&self) {
        self.drain.drain_for_good().await;
    }

    /// Tells the voters that this node is stopping. The shards have stopped before.
    pub async fn sign_off(&self) {
        self.membership.sign_off().await;
    }

    /// After the sign-off: waits for a limited time until the cluster has removed this node.
    pub async fn await_departure(&self) {
        self.drain.await_departure().await;
    }

    /// Stops the consensus. It is called when the node ends, after any sign-off.
    pub async fn shutdown(&self) {
        self.base.consensus.shutdown().await;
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

    /// Whether the node has been part of a cluster, which may have been one of its own.
    pub(crate) const fn has_cluster(&self) -> bool {
        self.identity.cluster.0 != 0
    }

    pub(crate) const fn disk(&self) -> DiskId {
        self.identity.disk
    }

    /// Keeps the node from starting until [`Opened::begin_cluster`] is called.
    pub(crate) fn begin_restore(&self) -> Result<(), IdentityError> {
        Ok(identity::store_restoring(&self.store)?)
    }

    /// Lets the next start of the node create a cluster that begins with `metadata`, and has this node as its
    /// only voter.
    pub(crate) fn begin_cluster(
        &self,
        platform: &impl Platform,
        metadata: &ClusterMetadata,
    ) -> Result<(), IdentityError> {
        Ok(identity::store_beginning(
            &self.store,
            identity::new_cluster_id(platform),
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

/// Opens the node's store and starts a new incarnation. That identifies one run of the node's process, and
/// grows with each start.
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
