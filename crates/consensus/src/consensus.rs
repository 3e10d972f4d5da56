//! The interface of the crate: the consensus of one node.

mod health;
mod membership;
mod replace;

use crate::error::{ConsensusError, ProposeError, RpcError};
use crate::machine::{Machine, Published};
use crate::network::{AppendResponse, DecodeError, Peers, Request, Rpc, encode_response};
use crate::settings::Settings;
use crate::status::{Role, Status};
use crate::store::{Log, Store, StoreError};
use crate::types::{Applied, LogId, Proposal, Raft, Types, Vote};
use multibeam_cluster::metadata::{BATCH_BYTES_MAX, Batch, ClusterMetadata, Outcome};
use multibeam_wire::limits::VOTERS_MAX;
use multibeam_wire::link::DiskId;
use openraft::EmptyNode;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, InitializeError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::type_config::alias::WatchReceiverOf;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::timeout;

/// Concurrent proposals of one node. The controller has one at a time; more indicate a mistake.
pub const PROPOSALS_MAX: usize = 64;

/// Uncommitted entries in a leader's log, beyond which it rejects proposals. Otherwise a leader without a
/// majority could fill its disk. With the largest batches they take 20 MB.
pub const UNDECIDED_MAX: u64 = 256;

/// Time for an orderly shutdown. Nothing is lost without one.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

/// What [`Consensus::start`] needs.
#[derive(Debug)]
pub struct Setup {
    /// Not shared with another consensus.
    pub store: Store,
    /// Id of the disk that the store is on, and of its vote. Never reused for another store.
    pub id: DiskId,
    pub settings: Settings,
    /// Where RPCs to other nodes go. They wait while the channel is full.
    pub rpcs: mpsc::Sender<Rpc>,
}

/// A future on the heap. With it the many generic functions of openraft are compiled in this crate, and not
/// again in each one that waits for a result.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The consensus of one node; see [the crate](crate). Clones share their state.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    id: DiskId,
    store: Store,
    published: Arc<Published>,
    /// For [`Consensus::changed`]; `None` once openraft has stopped.
    servers: Mutex<Option<ServerWatch>>,
    proposals: Semaphore,
    stopping: OnceLock<()>,
}

/// Waits for changes of the role, term, leader or voters.
struct ServerWatch {
    receiver: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    last: RaftServerMetrics<Types>,
}

impl ServerWatch {
    fn new(raft: &Raft) -> Self {
        let receiver = raft.server_metrics();
        let last = without_contact(&receiver.borrow_watched());
        Self { receiver, last }
    }

    /// Returns `false` once openraft has stopped. Dropping the future loses no change.
    async fn changed(&mut self) -> bool {
        let has_changed = |metrics: &RaftServerMetrics<Types>| without_contact(metrics) != self.last;
        let Ok(metrics) = self.receiver.wait_until(has_changed).await else { return false };
        self.last = without_contact(&metrics);
        true
    }
}

/// Leaves out the time of the last contact with the leader, which changes with each heartbeat.
fn without_contact(metrics: &RaftServerMetrics<Types>) -> RaftServerMetrics<Types> {
    let mut metrics = metrics.clone();
    metrics.last_leader_contact = None;
    metrics
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("id", &self.inner.id).field("status", &self.status()).finish()
    }
}

impl Consensus {
    /// Continues with the log of the store; with a new store, waits until it is initialized or added. The
    /// metadata is that of the last entry it knew to be committed, which may be an old one.
    ///
    /// # Errors
    /// [`ConsensusError::Settings`], or [`ConsensusError::Stopped`] if the store can't be used.
    pub fn start(setup: Setup) -> Boxed<'static, Result<Self, ConsensusError>> {
        Box::pin(async move {
            let Setup { store, id, settings, rpcs } = setup;
            settings.check()?;
            let published = Arc::new(Published::default());
            let stopped = |fatal: Fatal<Types>| ConsensusError::Stopped(health::reason(&store, &fatal));
            let machine = Machine::load(store.clone(), Arc::clone(&published))
                .map_err(|error| ConsensusError::Stopped(error.to_string()))?;
            let config = Arc::new(settings.config());
            let peers = Peers { rpcs, timeout: settings.timeout };
            let mut log = Log { store: store.clone() };
            log.finish_purge().await.map_err(|error| ConsensusError::Stopped(error.to_string()))?;
            let raft = Raft::new(id.0, config, peers, log, machine).await.map_err(|error| {
                let fault = store.fault().cloned().unwrap_or_else(|| StoreError::Damaged(error.to_string()));
                ConsensusError::Stopped(fault.to_string())
            })?;
            // After the first answer the metrics are valid.
            raft.is_initialized().await.map_err(stopped)?;
            let servers = Mutex::new(Some(ServerWatch::new(&raft)));
            let proposals = Semaphore::new(PROPOSALS_MAX);
            let stopping = OnceLock::new();
            let inner = Inner { raft, id, store, published, servers, proposals, stopping };
            let consensus = Self { inner: Arc::new(inner) };
            // The only voter has no leader to look for, so it need not wait for an election timeout.
            if consensus.status().voters.all().eq([id]) {
                consensus.stand().await;
            }
            Ok(consensus)
        })
    }

    /// Handles an [`Rpc`] of another node and returns the response.
    ///
    /// # Errors
    /// See [`RpcError`]. Malformed bytes have no other effect.
    pub fn handle_rpc<'a>(&'a self, kind: u16, bytes: &'a [u8]) -> Boxed<'a, Result<Vec<u8>, RpcError>> {
        Box::pin(async move {
            let request = Request::decode(kind, bytes).map_err(|error| match error {
                DecodeError::UnknownKind => RpcError::UnknownKind(kind),
                DecodeError::Malformed => RpcError::Malformed(kind),
            })?;
            let raft = &self.inner.raft;
            match request {
                Request::Append(request) => {
                    let result = raft.append_entries(request).await.map_err(|_| RpcError::Stopped)?;
                    Ok(encode_response(&AppendResponse::from(result)))
                }
                Request::Vote(vote, last_log_id) => Ok(encode_response(&self.vote(vote, last_log_id).await?)),
                Request::Snapshot(vote, stored) => {
                    if self.contradicts_committed(stored.meta.last_log_id).await? {
                        return Err(RpcError::Malformed(kind));
                    }
                    let response = raft.install_full_snapshot(vote, stored.snapshot()).await;
                    Ok(encode_response(&response.map_err(|_| RpcError::Stopped)?))
                }
            }
        })
    }

    /// Answers a candidate, even if this node has a leader. The candidate has checked that a majority wants
    /// a new one.
    async fn vote(&self, vote: Vote, last_log_id: Option<LogId>) -> Result<VoteResponse<Types>, RpcError> {
        let raft = &self.inner.raft;
        // openraft waives the lease of a leader only for a candidate that this leader has chosen, so we
        // present each candidate as such.
        let own = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|_| RpcError::Stopped)?;
        let request = VoteRequest { vote, last_log_id, leadership_transfer_from: Some(own) };
        raft.vote(request).await.map_err(|_| RpcError::Stopped)
    }

    /// Whether a snapshot that ends with `last` has a later leader than the last committed entry, but no
    /// greater index. It cannot come from this cluster, and openraft would panic.
    async fn contradicts_committed(&self, last: Option<LogId>) -> Result<bool, RpcError> {
        let committed = self.inner.raft.with_raft_state(|state| state.local_committed().copied());
        let committed = committed.await.map_err(|_| RpcError::Stopped)?;
        Ok(last
            .zip(committed)
            .is_some_and(|(last, committed)| last > committed && last.index <= committed.index))
    }

    /// Initializes a cluster with these voters. One of them calls this, or several with the same set. Has no
    /// effect on an initialized cluster with the same voters.
    ///
    /// # Errors
    /// [`ConsensusError::OtherVoters`], if the node is in a cluster with other voters; see
    /// [`ConsensusError`].
    pub fn initialize<'a>(&'a self, voters: &'a [DiskId]) -> Boxed<'a, Result<(), ConsensusError>> {
        Box::pin(async move {
            let set: BTreeSet<u64> = voters.iter().map(|disk| disk.0).collect();
            if set.len() > VOTERS_MAX || !set.contains(&self.inner.id.0) {
                return Err(ConsensusError::BadVoters(self.inner.id));
            }
            let nodes: BTreeMap<u64, EmptyNode> = set.iter().map(|id| (*id, EmptyNode::new())).collect();
            match self.inner.raft.initialize(nodes).await {
                Ok(()) => Ok(()),
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => self.check_voters(&set).await,
                Err(RaftError::APIError(
                    InitializeError::NotInMembers(_) | InitializeError::InvalidMembership(_),
                )) => Err(ConsensusError::BadVoters(self.inner.id)),
                Err(RaftError::Fatal(fatal)) => Err(self.stopped(&fatal)),
            }
        })
    }

    /// Succeeds if the node's cluster has these voters, or if its voters are not known yet, which is so after
    /// the first vote and before the first entry.
    async fn check_voters(&self, set: &BTreeSet<u64>) -> Result<(), ConsensusError> {
        let sets = |state: &openraft::RaftState<Types>| {
            state.membership_state.effective().membership().get_joint_config().clone()
        };
        let found = self.inner.raft.with_raft_state(sets).await.map_err(|fatal| self.stopped(&fatal))?;
        if found.is_empty() || found.contains(set) {
            return Ok(());
        }
        let names = found.iter().flatten().map(|id| format!("{id:016x}")).collect::<Vec<_>>();
        Err(ConsensusError::OtherVoters(names.join(", ")))
    }

    /// Whether the node is in a cluster, or has voted in a new one. `false` also after the consensus has
    /// stopped.
    pub fn is_initialized(&self) -> Boxed<'_, bool> {
        Box::pin(async move { self.inner.raft.is_initialized().await.unwrap_or(false) })
    }

    /// Proposes a batch and waits until it is applied.
    ///
    /// # Errors
    /// See [`ProposeError`]. After [`ProposeError::Unknown`] the same batch may be proposed again.
    pub fn propose(&self, batch: Batch, within: Duration) -> Boxed<'_, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            let proposal = Proposal::new(&batch);
            if proposal.batch.len() > BATCH_BYTES_MAX {
                return Err(ProposeError::TooLarge(proposal.batch.len()));
            }
            let _permit = self.inner.proposals.try_acquire().map_err(|_| ProposeError::Overloaded)?;
            let Status { role, last_log, committed, .. } = self.status();
            let decided = committed.map_or(0, |index| index + 1);
            // A leader without a majority commits nothing, and would otherwise fill its disk.
            if role == Role::Leader && last_log.is_some_and(|last| last + 1 >= decided + UNDECIDED_MAX) {
                return Err(ProposeError::Overloaded);
            }
            let Ok(written) = timeout(within, self.inner.raft.client_write(proposal)).await else {
                return Err(ProposeError::Unknown);
            };
            let Applied(outcome) = written.map_err(propose_error)?.data;
            outcome.ok_or(ProposeError::Unknown)
        })
    }

    /// The newest metadata that this node has applied.
    #[must_use]
    pub fn metadata(&self) -> Arc<ClusterMetadata> {
        self.inner.published.metadata()
    }

    /// The changes of the metadata since an epoch, encoded, and the epoch that they lead to. `None` if they
    /// are not kept.
    #[must_use]
    pub fn changes_since(&self, epoch: u64) -> Option<(u64, Vec<u8>)> {
        self.inner.published.changes_since(epoch)
    }

    #[must_use]
    pub fn status(&self) -> Status {
        Status::of(&self.inner.raft, &self.inner.store)
    }

    /// Waits until metadata, role, term, leader or voters differ from those at the last return. For one
    /// caller at a time; dropping the future loses no change.
    pub fn changed(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            let mut servers = self.inner.servers.lock().await;
            let published = self.inner.published.changed.notified();
            let Some(watch) = servers.as_mut() else { return published.await };
            tokio::select! {
                biased;
                is_running = watch.changed() => if !is_running { *servers = None },
                () = published => {}
            }
        })
    }

    /// Starts an election, unless this node leads, or has no vote in either the newest or the committed
    /// configuration. The consensus starts one by itself only when it is initialized, or when the only voter
    /// starts. A voter that is asked for its vote does not check whether it has a leader, so the caller has
    /// to.
    pub fn stand(&self) -> Boxed<'_, ()> {
        // `Consensus::failed` reports if openraft has stopped.
        let with_pre_vote = false;
        Box::pin(async move { drop(self.inner.raft.trigger().elect(with_pre_vote).await) })
    }

    /// Stops within 2 s. Nothing is lost if the process ends without it.
    pub fn shutdown(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            let _ = self.inner.stopping.set(());
            let _ = timeout(SHUTDOWN_MAX, self.inner.raft.shutdown()).await;
        })
    }

    fn stopped(&self, fatal: &Fatal<Types>) -> ConsensusError {
        ConsensusError::Stopped(health::reason(&self.inner.store, fatal))
    }
}

type WriteError = RaftError<Types, ClientWriteError<Types>>;

fn propose_error(error: WriteError) -> ProposeError {
    let RaftError::APIError(error) = error else { return ProposeError::Stopped };
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader(forward.leader_id.map(DiskId)),
        // Other nodes may have the entry, and may still commit it.
        ClientWriteError::LogEntryDiscarded(_) => ProposeError::Unknown,
        // Our only precondition is that no other change of the membership has come first.
        ClientWriteError::PreconditionFailed(_) => ProposeError::ChangeUnderWay,
        ClientWriteError::ChangeMembershipError(error) => match error {
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                ProposeError::ChangeUnderWay
            }
            ChangeMembershipError::LearnerNotFound(missing) => {
                ProposeError::NotLearner(DiskId(missing.node_id))
            }
            ChangeMembershipError::EmptyMembership(_)
            | ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::NodeMetadataChanged(_)
            | ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_) => ProposeError::BadVoters,
        },
    }
}
