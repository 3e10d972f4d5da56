//! Requests of other threads to the cluster, which runs on the node's runtime thread.
//!
//! ```text
//!  admin server ─► ClusterControl ─► serve ─► Cluster
//!        ▲                             │
//!        └────────── answers ──────────┘
//! ```
//!
//! Reads are answered at once. Changes run one at a time, with a timeout; revocations run side by side.

use super::Survey;
use super::{
    AbandonError, BootstrapError, Bootstrapped, ClassesError, Cluster, ClusterReadings, ClusterStatus,
    DrainError, LeaseStatus, RecoverError, RecoverOptions, RecoveryReport, RemoveError, RestoreError,
    RestoreReport, RevokeError,
};
use crate::config::Change;
use crate::platform::Platform;
use multibeam_proto::Question;
use multibeam_proto::cluster::metadata::Backup;
use multibeam_proto::{Class, NodeId};
use multibeam_wire::link::ClusterId;
use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Requests in the queue: more than the HTTP API has in progress, so that health checks find a place.
const REQUESTS_MAX: usize = 512;

/// Time after which a change is reported as not done yet. It takes some disk writes and two
/// round trips between voters, far less than a second.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(10);

/// Why a request was not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The queue is full, or the node is stopping.
    #[error("the node is stopping or has too many cluster requests: retry")]
    Overloaded,
    #[error("another change of the cluster is in progress on this node: retry later")]
    Busy,
    #[error(
        "not completed within {} s, but it continues: check 'multibeam cluster status' before you retry",
        .0.as_secs()
    )]
    TimedOut(Duration),
}

/// Result of a change.
pub type ChangeResult<T, E> = Result<Result<T, E>, ControlError>;

#[derive(Debug)]
enum Request {
    LeaseStatus(oneshot::Sender<LeaseStatus>),
    Status(oneshot::Sender<ClusterStatus>),
    Readings(oneshot::Sender<ClusterReadings>),
    Bootstrap(oneshot::Sender<ChangeResult<Bootstrapped, BootstrapError>>),
    Remove(String, oneshot::Sender<ChangeResult<(), RemoveError>>),
    Drain(String, oneshot::Sender<ChangeResult<NodeId, DrainError>>),
    AbandonOffline(oneshot::Sender<ChangeResult<usize, AbandonError>>),
    ApplyClasses(Vec<Class>, oneshot::Sender<ChangeResult<(), ClassesError>>),
    Revoke(String, oneshot::Sender<Result<(), RevokeError>>),
    Recover(RecoverOptions, oneshot::Sender<ChangeResult<RecoveryReport, RecoverError>>),
    Backup(oneshot::Sender<Option<Backup>>),
    Restore(Backup, oneshot::Sender<ChangeResult<RestoreReport, RestoreError>>),
    ClusterId(oneshot::Sender<ClusterId>),
    Survey(Question, oneshot::Sender<Survey>),
    Overviews(oneshot::Sender<super::Overviews>),
    Reload(oneshot::Sender<Result<Vec<Change>, String>>),
}

/// Sends requests to the cluster of this process, from any thread.
#[derive(Clone, Debug)]
pub struct ClusterControl {
    requests: mpsc::Sender<Request>,
}

/// The receiving end of [`ClusterControl`].
#[derive(Debug)]
pub struct ClusterRequests(mpsc::Receiver<Request>);

#[must_use]
pub fn cluster_control() -> (ClusterControl, ClusterRequests) {
    let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
    (ClusterControl { requests }, ClusterRequests(receiver))
}

impl ClusterControl {
    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn lease_status(&self) -> Result<LeaseStatus, ControlError> {
        self.request(Request::LeaseStatus).await
    }

    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn status(&self) -> Result<ClusterStatus, ControlError> {
        self.request(Request::Status).await
    }

    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn readings(&self) -> Result<ClusterReadings, ControlError> {
        self.request(Request::Readings).await
    }

    /// See [`Cluster::bootstrap`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error is that of the bootstrap.
    pub async fn bootstrap(&self) -> ChangeResult<Bootstrapped, BootstrapError> {
        self.request(Request::Bootstrap).await?
    }

    /// See [`Cluster::remove`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error is that of the removal.
    pub async fn remove(&self, node: String) -> ChangeResult<(), RemoveError> {
        self.request(|reply| Request::Remove(node, reply)).await?
    }

    /// See [`Cluster::drain_member`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error says why the node does not drain.
    pub async fn drain(&self, node: String) -> ChangeResult<NodeId, DrainError> {
        self.request(|reply| Request::Drain(node, reply)).await?
    }

    /// See [`Cluster::abandon_offline`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error is that of the change.
    pub async fn abandon_offline(&self) -> ChangeResult<usize, AbandonError> {
        self.request(Request::AbandonOffline).await?
    }

    /// See [`Cluster::apply_classes`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error is that of the change.
    pub async fn apply_classes(&self, classes: Vec<Class>) -> ChangeResult<(), ClassesError> {
        self.request(|reply| Request::ApplyClasses(classes, reply)).await?
    }

    /// See [`Cluster::revoke`].
    ///
    /// # Errors
    /// [`ControlError::Overloaded`]; the inner error is that of the revocation.
    pub async fn revoke(&self, subject: String) -> ChangeResult<(), RevokeError> {
        self.request(|reply| Request::Revoke(subject, reply)).await
    }

    /// See [`Cluster::recover`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error is that of the recovery.
    pub async fn recover(&self, options: RecoverOptions) -> ChangeResult<RecoveryReport, RecoverError> {
        self.request(|reply| Request::Recover(options, reply)).await?
    }

    /// See [`Cluster::backup`].
    ///
    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn backup(&self) -> Result<Option<Backup>, ControlError> {
        self.request(Request::Backup).await
    }

    /// See [`Cluster::restore`].
    ///
    /// # Errors
    /// See [`ControlError`]; the inner error says why the backup was not restored.
    pub async fn restore(&self, backup: Backup) -> ChangeResult<RestoreReport, RestoreError> {
        self.request(|reply| Request::Restore(backup, reply)).await?
    }

    /// Asks all members.
    ///
    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn survey(&self, question: Question) -> Result<Survey, ControlError> {
        self.request(|reply| Request::Survey(question, reply)).await
    }

    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn overviews(&self) -> Result<super::Overviews, ControlError> {
        self.request(Request::Overviews).await
    }

    /// Reads the settings again.
    ///
    /// # Errors
    /// [`ControlError::Overloaded`]; the inner error says why nothing has changed.
    pub async fn reload(&self) -> ChangeResult<Vec<Change>, String> {
        self.request(Request::Reload).await
    }

    /// 0 while the node belongs to no cluster.
    ///
    /// # Errors
    /// [`ControlError::Overloaded`].
    pub async fn cluster_id(&self) -> Result<ClusterId, ControlError> {
        self.request(Request::ClusterId).await
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, ControlError> {
        let (reply, received) = oneshot::channel();
        self.requests.try_send(request(reply)).map_err(|_| ControlError::Overloaded)?;
        received.await.map_err(|_| ControlError::Overloaded)
    }
}

/// Answers requests until every [`ClusterControl`] is dropped.
pub async fn serve_cluster<P: Platform>(cluster: Cluster<P>, requests: ClusterRequests) {
    let mut requests = requests.0;
    let changes = Changes { cluster: cluster.clone(), busy: Rc::default() };
    while let Some(request) = requests.recv().await {
        // The requester may have gone.
        match request {
            Request::LeaseStatus(reply) => drop(reply.send(cluster.lease_status())),
            Request::Status(reply) => drop(reply.send(cluster.status())),
            Request::Readings(reply) => drop(reply.send(cluster.readings())),
            Request::ClusterId(reply) => drop(reply.send(cluster.own().cluster)),
            Request::Revoke(subject, reply) => {
                let own = cluster.clone();
                answer_later(&cluster, async move { own.revoke(&subject).await }, reply);
            }
            Request::Survey(question, reply) => {
                let own = cluster.clone();
                answer_later(&cluster, async move { own.survey(&question).await }, reply);
            }
            Request::Overviews(reply) => {
                let own = cluster.clone();
                answer_later(&cluster, async move { own.overviews().await }, reply);
            }
            Request::Reload(reply) => {
                let own = cluster.clone();
                answer_later(&cluster, async move { own.reload().await }, reply);
            }
            Request::Backup(reply) => drop(reply.send(cluster.backup())),
            Request::Restore(backup, reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.restore(backup).await }, reply);
            }
            Request::Recover(options, reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.recover(options).await }, reply);
            }
            Request::Bootstrap(reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.bootstrap().await }, reply);
            }
            Request::Remove(node, reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.remove(&node).await }, reply);
            }
            Request::Drain(node, reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.drain_member(&node).await }, reply);
            }
            Request::AbandonOffline(reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.abandon_offline().await }, reply);
            }
            Request::ApplyClasses(classes, reply) => {
                let cluster = cluster.clone();
                changes.start(async move { cluster.apply_classes(classes).await }, reply);
            }
        }
    }
}

/// The task ends with its request, so that there are no more tasks than requests.
fn answer_later<P: Platform, T: 'static>(
    cluster: &Cluster<P>,
    work: impl Future<Output = T> + 'static,
    mut reply: oneshot::Sender<T>,
) {
    cluster.inner.platform.spawn(async move {
        tokio::select! {
            biased;
            answer = work => drop(reply.send(answer)),
            () = reply.closed() => {}
        }
    });
}

/// Runs changes, one at a time.
struct Changes<P: Platform> {
    cluster: Cluster<P>,
    busy: Rc<Cell<bool>>,
}

impl<P: Platform> Changes<P> {
    /// Starts a change and answers when it is done or late. A late change still runs to its end, since an
    /// interrupted one would be left half done.
    fn start<T: 'static, E: 'static>(
        &self,
        change: impl Future<Output = Result<T, E>> + 'static,
        reply: oneshot::Sender<ChangeResult<T, E>>,
    ) {
        if self.busy.replace(true) {
            let _ = reply.send(Err(ControlError::Busy));
            return;
        }
        let (platform, busy) = (self.cluster.inner.platform.clone(), Rc::clone(&self.busy));
        self.cluster.inner.platform.spawn(async move {
            let mut change = pin!(change);
            tokio::select! {
                biased;
                done = &mut change => drop(reply.send(Ok(done))),
                () = platform.sleep(CHANGE_MAX) => {
                    let _ = reply.send(Err(ControlError::TimedOut(CHANGE_MAX)));
                    let _ = change.await;
                }
            }
            busy.set(false);
        });
    }
}
