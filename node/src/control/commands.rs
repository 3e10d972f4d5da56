//! Requests of other threads to the cluster, which runs on the node's runtime thread.
//!
//! ```text
//!  admin server ─► ClusterControl ─► serve ─► owners
//!        ▲                             │
//!        └────────── answers ──────────┘
//! ```
//!
//! Reads are answered at once. Changes of the cluster run one at a time, with a timeout. Other requests run
//! concurrently.

use crate::config::{Change, ReloadError};
use crate::control::backups::{Backups, PageResult};
use crate::control::class_states::ShortenedClass;
use crate::control::estimates::ESTIMATE_MAX;
use crate::control::monitoring::{Monitoring, Overviews, Recordings};
use crate::control::operator::{
    AbandonError, BootstrapError, Bootstrapped, ClassChange, ClassesError, DrainError, DrainProgress,
    KnownRevocations, MayStop, Operator, RecoverError, RecoverOptions, RecoveryReport, RemoveError,
    RestoreError, RestoreReport, RevokeError, UnknownNode,
};
use crate::control::proposals::APPLIED_MAX;
use crate::control::queries::{ClusterAnswer, Queries};
use crate::control::reload::Reloader;
use crate::control::report::{ClusterMetrics, ClusterStatus, LeaseStatus, Reporter};
use crate::platform::Platform;
use multibeam_broker::commands::query::Query;
use multibeam_cluster::metadata::Backup;
use multibeam_model::class::{Assessment, Class, Pattern, PlanId};
use multibeam_store::backup::{Cursor, Manifest};
use multibeam_token::Revoker;
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue. It exceeds the requests that the HTTP API can have in progress, so that health
/// checks find a free slot.
const REQUESTS_MAX: usize = 512;

/// Time after which a change is reported as not done yet. It takes some disk writes and two
/// round trips between voters, far less than a second.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(10);

const _: () = assert!(ESTIMATE_MAX.as_secs() + APPLIED_MAX.as_secs() < CHANGE_MAX.as_secs());

/// Why a request was not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The node is stopping.
    #[error("the node is stopping: run the command on another node")]
    Stopping,
    #[error("another change of the cluster is in progress on this node: retry later")]
    Busy,
    #[error(
        "the change did not complete within {} s, but is still in progress: check 'multibeam cluster \
         status' before you retry",
        .0.as_secs()
    )]
    TimedOut(Duration),
}

/// Result of a change.
pub type ChangeResult<T, E> = Result<Result<T, E>, ControlError>;

type Reply<T> = oneshot::Sender<T>;

/// A request with the channel for its reply. The method with the same name that `serve` calls describes it.
#[derive(Debug)]
pub enum Request {
    LeaseStatus(Reply<LeaseStatus>),
    Status(Reply<ClusterStatus>),
    Metrics(Reply<ClusterMetrics>),
    Backup(Reply<Option<Backup>>),
    Manifest(Reply<Option<Manifest>>),
    Page(Cursor, Reply<PageResult>),
    Query(Query, Reply<ClusterAnswer>),
    Overviews(Reply<Overviews>),
    Recordings(Duration, Reply<Recordings>),
    Revoke(String, Option<SmolStr>, Option<u64>, Revoker, Reply<Result<u64, RevokeError>>),
    AwaitEnforcement(Reply<bool>),
    /// A token has named a key that this node does not have.
    UnknownKey(Reply<()>),
    LastKnownRevocations(Reply<Option<KnownRevocations>>),
    Reload(Reply<Result<Vec<Change>, ReloadError>>),
    DrainProgress(String, Reply<Result<DrainProgress, UnknownNode>>),
    MayStop(String, Reply<Result<MayStop, UnknownNode>>),
    Bootstrap(Reply<ChangeResult<Bootstrapped, BootstrapError>>),
    Remove(String, Reply<ChangeResult<(), RemoveError>>),
    DrainMember(String, Reply<ChangeResult<NodeId, DrainError>>),
    AbandonOffline(Reply<ChangeResult<usize, AbandonError>>),
    /// The patterns are those of the classes that may lose stored data.
    ApplyClasses(Vec<Class>, Vec<Pattern>, Reply<ChangeResult<Option<PlanId>, ClassesError>>),
    AssessClasses(Vec<Class>, Vec<Pattern>, Reply<Result<Assessment, ClassesError>>),
    ClassChange(Option<PlanId>, Reply<ClassChange>),
    ShortenedClasses(Reply<Vec<ShortenedClass>>),
    CancelClassChange(Reply<ChangeResult<ClassChange, ClassesError>>),
    Recover(RecoverOptions, Reply<ChangeResult<RecoveryReport, RecoverError>>),
    Restore(Backup, Reply<ChangeResult<RestoreReport, RestoreError>>),
}

/// Sends requests to the cluster of this process, from any thread.
#[derive(Clone, Debug)]
pub struct ClusterControl {
    requests: mpsc::Sender<Request>,
}

impl ClusterControl {
    /// Sends a request and waits for its reply. It waits for a full queue too, so that no load makes a
    /// revocation fail.
    ///
    /// # Errors
    /// [`ControlError::Stopping`].
    pub async fn ask<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, ControlError> {
        let (reply, received) = oneshot::channel();
        self.requests.send(request(reply)).await.map_err(|_| ControlError::Stopping)?;
        received.await.map_err(|_| ControlError::Stopping)
    }
}

/// Passes each request to the component that answers it.
pub(super) struct RequestServer<P: Platform> {
    pub(super) platform: P,
    pub(super) reloader: Rc<Reloader<P>>,
    pub(super) queries: Rc<Queries<P>>,
    pub(super) backups: Rc<Backups<P>>,
    pub(super) monitoring: Rc<Monitoring<P>>,
    pub(super) reporter: Rc<Reporter<P>>,
    pub(super) operator: Rc<Operator<P>>,
}

impl<P: Platform> RequestServer<P> {
    /// Starts a task that answers requests until every clone of the returned handle is dropped.
    pub(super) fn spawn(self) -> ClusterControl {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let server = Rc::new(self);
        server.platform.spawn(serve(Rc::clone(&server), receiver));
        ClusterControl { requests }
    }
}

/// Answers requests until all handles are dropped. Those that have to wait run in tasks of their own, so that
/// they do not delay the others.
async fn serve<P: Platform>(server: Rc<RequestServer<P>>, mut requests: mpsc::Receiver<Request>) {
    let changes = Changes { platform: server.platform.clone(), busy: Rc::default() };
    while let Some(request) = requests.recv().await {
        let own = Rc::clone(&server);
        // A reply fails if the requester has given up.
        match request {
            Request::LeaseStatus(reply) => drop(reply.send(server.reporter.lease_status())),
            Request::Status(reply) => drop(reply.send(server.reporter.status())),
            Request::Metrics(reply) => drop(reply.send(server.reporter.metrics())),
            Request::Backup(reply) => drop(reply.send(server.operator.backup())),
            Request::Manifest(reply) => {
                answer_later(&server.platform, async move { own.backups.manifest().await }, reply)
            }
            Request::Page(cursor, reply) => {
                answer_later(&server.platform, async move { own.backups.page(&cursor).await }, reply)
            }
            Request::Query(query, reply) => {
                answer_later(&server.platform, async move { own.queries.query(&query).await }, reply)
            }
            Request::Overviews(reply) => {
                answer_later(&server.platform, async move { own.monitoring.overviews().await }, reply)
            }
            Request::Recordings(span, reply) => {
                answer_later(&server.platform, async move { own.monitoring.recordings(span).await }, reply)
            }
            Request::Revoke(subject, topic, issued_up_to_s, revoker, reply) => answer_later(
                &server.platform,
                async move { own.operator.revoke(&subject, topic, issued_up_to_s, revoker).await },
                reply,
            ),
            Request::AwaitEnforcement(reply) => {
                answer_later(&server.platform, async move { own.operator.await_enforcement().await }, reply)
            }
            Request::UnknownKey(reply) => {
                server.reloader.count_unknown_key();
                let _ = reply.send(());
            }
            Request::LastKnownRevocations(reply) => answer_later(
                &server.platform,
                async move { own.operator.last_known_revocations().await },
                reply,
            ),
            Request::Reload(reply) => {
                answer_later(&server.platform, async move { own.reloader.reload().await }, reply)
            }
            Request::DrainProgress(node, reply) => {
                answer_later(&server.platform, async move { own.operator.drain_progress(&node).await }, reply)
            }
            Request::MayStop(node, reply) => drop(reply.send(server.operator.may_stop(&node))),
            Request::Bootstrap(reply) => changes.start(async move { own.operator.bootstrap().await }, reply),
            Request::Remove(node, reply) => {
                changes.start(async move { own.operator.remove(&node).await }, reply)
            }
            Request::DrainMember(node, reply) => {
                changes.start(async move { own.operator.drain_member(&node).await }, reply)
            }
            Request::AbandonOffline(reply) => {
                changes.start(async move { own.operator.abandon_offline().await }, reply)
            }
            Request::ApplyClasses(classes, discard, reply) => {
                changes.start(async move { own.operator.apply_classes(classes, &discard).await }, reply)
            }
            Request::AssessClasses(classes, discard, reply) => answer_later(
                &server.platform,
                async move { own.operator.assess_classes(classes, &discard).await },
                reply,
            ),
            Request::ClassChange(plan, reply) => {
                answer_later(&server.platform, async move { own.operator.class_change(plan).await }, reply)
            }
            Request::ShortenedClasses(reply) => {
                answer_later(&server.platform, async move { own.operator.shortened_classes().await }, reply)
            }
            Request::CancelClassChange(reply) => {
                changes.start(async move { own.operator.cancel_class_change().await }, reply)
            }
            Request::Recover(options, reply) => {
                changes.start(async move { own.operator.recover(options).await }, reply)
            }
            Request::Restore(backup, reply) => {
                changes.start(async move { own.operator.restore(backup).await }, reply)
            }
        }
    }
}

/// Answers in a task of its own. The task ends when the requester gives up, so that there are no more tasks
/// than requests.
fn answer_later<P: Platform, T: 'static>(
    platform: &P,
    work: impl Future<Output = T> + 'static,
    mut reply: Reply<T>,
) {
    platform.spawn(async move {
        tokio::select! {
            biased;
            answer = work => drop(reply.send(answer)),
            () = reply.closed() => {}
        }
    });
}

/// Runs changes, one at a time.
struct Changes<P: Platform> {
    platform: P,
    busy: Rc<Cell<bool>>,
}

impl<P: Platform> Changes<P> {
    /// Starts a change and answers when it is done or late. A late change still runs to its end, since an
    /// interrupted one would be left half done. While another change runs, it answers [`ControlError::Busy`]
    /// instead.
    fn start<T: 'static, E: 'static>(
        &self,
        change: impl Future<Output = Result<T, E>> + 'static,
        reply: Reply<ChangeResult<T, E>>,
    ) {
        if self.busy.replace(true) {
            let _ = reply.send(Err(ControlError::Busy));
            return;
        }
        let platform = self.platform.clone();
        let busy = Rc::clone(&self.busy);
        self.platform.spawn(async move {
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
