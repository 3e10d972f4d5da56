//! Admin server: health, metrics, cluster status, commands of operators, a page for browsers, and the HTTP
//! API.
//!
//! Health checks and the files of the page are open; everything else needs a right (see `caller`). At a
//! node that checks no client, every caller has all rights. Without keys for tokens, [`crate::config`]
//! accepts only loopback addresses for the server, and requests of other web pages are rejected (see
//! `origin`).

mod alerts;
mod api;
mod audit;
mod backup;
mod caller;
mod change;
mod classes;
mod connections;
mod console;
mod exposition;
mod flame;
mod groups;
mod log_level;
mod notice;
mod operator;
mod origin;
mod page;
mod problem;
mod recovery;
mod reload;
mod server;
mod sessions;
mod shares;
mod subscriptions;
mod timeseries;
mod top;
mod topics;
mod trace;
pub mod types;
mod verified_tokens;
mod watchdog;
mod why;

pub use api::Calls;
pub use audit::TARGET as AUDIT_TARGET;
pub use console::Console;
pub use exposition::Exposition;
pub use server::{ApiThreads, Listeners};
pub use watchdog::WatchdogTask;

use crate::config::CurrentReaders;
use crate::control::runtime::{Control, Health, PROBE_TIMEOUT};
use crate::control::{ClusterControl, ControlError, LeaseStatus, Request};
use crate::linux::monitor::Monitor;
use crate::operator_secret::OperatorSecret;
use crate::platform::{Background, HttpListener, MonotonicClock, Platform};
use crate::shard::lease::LeaseCell;
use crate::shard::refusal_log::RefusalLog;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Router, middleware};
use caller::Restricted;
use hyper::body::Incoming;
use multibeam_broker::commands::query::{Probed, Query, QueryResult};
use multibeam_broker::probe::PROBE_MAX;
use multibeam_token::Manage;
use multibeam_wire::link::NodeId;
use problem::Problem;
use rustls::time_provider::TimeProvider;
use serde::de::DeserializeOwned;
use server::{Endpoints, Peer};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use types::{ErrorResponse, HealthReport, Readiness, ShardProbe, sorted_json};
use verified_tokens::VerifiedTokens;

const INDEX: &str = "Multibeam node

/                   in a browser: the console, which also publishes and follows topics
/multibeam.min.js   the JavaScript SDK, as a module that any page may import
/v1/openapi.json    the HTTP API: publish, history, purge, presence, and the revocation of tokens
/healthz            200 if all shards respond and none is stuck, otherwise 503; JSON gives the reason
/readyz             200 if the node accepts clients and delivers messages, otherwise 503; \
    JSON gives the reason
/metrics            metrics for Prometheus
/cluster            cluster status as known to this node, as JSON
/why                ?client=…&topic=…: what became of the last messages for a client, like 'multibeam why'
/why/message        ?partition=…&position=…: the trace of one message, like 'multibeam why --message'
/why/slowest        the slowest messages of each second, like 'multibeam why --slowest'
/connections        the connections of this node as the kernel sees them, like 'multibeam connections'
/top                the users with the most memory, connections and CPU time, like 'multibeam top'
/topics             ?prefix=…&order=subscribers|memory: the largest topics of the cluster
/subscriptions      ?client=…: the open connections of a client on all nodes, with their subscriptions
/alerts             the alerts that are active on any node, with what to do
/timeseries         ?seconds=…: connections, message rates, latency, memory and CPU of the last 15 minutes
/flame              the flame graph of the slowest turns, as JSON, like 'multibeam flame'
/console            the topic on which this node publishes the state of the cluster for the next 30 s
/reload             POST: read the settings again, like 'multibeam reload'
/log-level          GET: the levels of the log; POST {\"levels\": \"mqtt=debug\"}: like 'multibeam log-level'
/cluster/bootstrap  POST: bootstrap the cluster, like 'multibeam cluster bootstrap'
/cluster/remove     POST {\"node\": \"ID or address\"}: remove a node, like 'multibeam cluster remove'
/cluster/drain      POST {\"node\": \"ID or address\"}: let a node drain and stop, like \
    'multibeam cluster drain'
/cluster/drain-progress
                    ?node=…: the state of a node's drain, and the replicas and bytes that it still has
/cluster/may-stop   ?node=…: whether the cluster keeps serving without a node, like \
    'multibeam cluster may-stop'
/cluster/abandon    POST: give up the replicas of offline partitions, like 'multibeam cluster abandon'
/cluster/recover    POST {\"dry_run\": true}: continue after most voters are lost, like \
    'multibeam cluster recover'
/cluster/backup     POST: returns topic classes and revocations, like 'multibeam backup --metadata-only'
/cluster/restore    POST such a backup: load it, like 'multibeam restore'
/backup             POST: begins a backup with the messages on disk; use 'multibeam backup'
/backup/prepare     POST: waits until groups and sessions have saved their progress
/backup/page        POST a cursor: one page of such a backup
/classes            GET: topic classes of the cluster, as JSON; POST such a list to replace them on all
                    nodes, like 'multibeam classes apply'; returns the number of the plan if topics move
/classes/plan       POST the same: what would move or be lost, like 'multibeam classes apply --dry-run'
/classes/change     ?plan=…: the state and the progress of a change that moves topics
/classes/cancel     POST: end that change, like 'multibeam classes cancel'
/classes/shortened  the classes whose limits a crowded disk has lowered, with their present limits
/classes/sets       the partition sets of all classes, like 'multibeam classes --admin'
/classes/topic      ?topic=…: the class and the partition of a topic
/groups             GET: the consumer groups with their members and lag, like 'multibeam groups';
                    DELETE ?group=…&topic=…: delete the progress of one, like 'multibeam groups delete'
/sessions           GET ?prefix=…&after=…: the persistent MQTT sessions, like 'multibeam sessions';
                    DELETE ?session=…: delete one by its name or id, like 'multibeam sessions delete'
/publish            POST {\"topic\": \"$notice.news\", \"text\": \"...\"}: notify all clients, \
    like 'multibeam notice'
";

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// Time to receive the body of a request. The largest batch then needs a link of about 400 kbit/s.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of all handlers on one thread. axum clones it several times for each request.
pub type Admin = Arc<AdminState>;

/// What the admin server reads and controls. Each of its threads has its own `calls`, `turn` and
/// `verified_tokens`.
#[derive(Clone, Debug)]
pub struct AdminState {
    pub operator: OperatorSecret,
    pub control: Control,
    pub cluster: ClusterControl,
    pub exposition: Arc<Exposition>,
    /// Advertised address of the client port, to which the page connects.
    pub clients: String,
    pub calls: Calls,
    pub settings: CurrentReaders,
    pub monitor: Option<Monitor>,
    pub console: Arc<Console>,
    pub background: Arc<dyn Background>,
    /// Held during work in the background.
    pub(crate) background_turn: Arc<tokio::sync::Mutex<()>>,
    /// Held during work for the HTTP API that takes milliseconds.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) verified_tokens: Arc<Mutex<VerifiedTokens>>,
    pub(crate) checked: Arc<tokio::sync::Mutex<LastCheck>>,
    pub(crate) probed: Arc<tokio::sync::Mutex<LastProbe>>,
    /// Why the node is stuck, if the watchdog has found that it is.
    pub(crate) stuck: Arc<Mutex<Option<String>>>,
    /// The longest body that a caller may publish.
    pub message_bytes_max: usize,
    /// For the expiry of tokens.
    pub clock: Arc<dyn TimeProvider>,
    /// Tells whether the revocations are current, by `monotonic_clock`.
    pub lease: LeaseCell,
    pub monotonic_clock: Arc<dyn MonotonicClock>,
    pub(crate) refusals: Arc<Mutex<RefusalLog>>,
    pub(crate) refused_actions: Arc<Mutex<audit::RefusedActions>>,
}

/// When the last check of health began, and its result.
type LastCheck = Option<(Instant, Option<Health>)>;

/// When the last probe of readiness ended, and its result.
type LastProbe = Option<(Instant, Option<Probed>)>;

/// Time for which the result of a probe is reused. This limits the load, because `/readyz` needs no token.
const PROBE_KEPT: Duration = Duration::from_millis(250);

impl AdminState {
    /// Checks whether the shards respond. Requests that wait together share one check, so that no number of
    /// them is too many. `None` if the node is ending.
    async fn health(&self) -> Option<Health> {
        let asked_at = Instant::now();
        let mut last = self.checked.lock().await;
        if last.as_ref().is_none_or(|(began_at, _)| *began_at < asked_at) {
            *last = Some((Instant::now(), self.control.health().await));
        }
        last.as_ref().and_then(|(_, health)| health.clone())
    }

    /// Runs `work` on this thread, and lets all other connections go on before the next such work.
    async fn in_turn<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.turn.lock().await;
        let result = work();
        tokio::task::yield_now().await;
        result
    }

    /// Lets the shards test whether a message is delivered, unless there is a result from the last
    /// [`PROBE_KEPT`]. `None` if a shard did not answer.
    async fn probe(&self) -> Option<Probed> {
        let mut last = self.probed.lock().await;
        if last.is_none_or(|(at, _)| at.elapsed() >= PROBE_KEPT) {
            let result =
                tokio::time::timeout(PROBE_MAX + PROBE_TIMEOUT / 2, self.control.ask(Query::Probe)).await;
            let probed = if let Ok(Some(QueryResult::Probe(probed))) = result { Some(probed) } else { None };
            *last = Some((Instant::now(), probed));
        }
        last.and_then(|(_, probed)| probed)
    }

    /// Why the node can't acknowledge anything; `None` if it has a lease.
    async fn no_lease_reason(&self) -> Option<String> {
        match self.cluster.ask(Request::LeaseStatus).await {
            Ok(lease) => lease.no_lease_reason(),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Asks the shards of this node. Returns `None` if they are late, have too many queries, or stop.
    async fn ask(&self, query: Query) -> Option<QueryResult> {
        tokio::time::timeout(2 * PROBE_TIMEOUT, self.control.ask(query)).await.ok()?
    }

    /// Asks the shards of all nodes. Returns the merged result, and the members that did not answer.
    async fn ask_cluster(&self, query: Query) -> Result<(QueryResult, Vec<NodeId>), Problem> {
        let answer =
            self.cluster.ask(|reply| Request::Query(query, reply)).await.map_err(Problem::unavailable)?;
        Ok((answer.result.ok_or_else(no_answer)?, answer.silent))
    }

    fn monitor(&self) -> Result<&Monitor, Problem> {
        self.monitor
            .as_ref()
            .ok_or_else(|| Problem::unavailable("this node runs without an operating system"))
    }

    /// Runs `work` on another thread, one at a time.
    async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let turn = Arc::clone(&self.background_turn).lock_owned().await;
        let (done, result) = oneshot::channel();
        self.background.spawn(Box::new(move || {
            let _ = done.send(work());
            drop(turn);
        }));
        result.await.map_err(|_| Problem::unavailable("the work has failed; the log of the node says why"))
    }

    fn wall_ms(&self) -> u64 {
        self.clock.current_time().map_or(0, |now| now.as_secs() * 1000)
    }
}

/// Starts one API thread for each mailbox. They end when the result is dropped.
///
/// # Errors
/// The system has no room for another thread.
pub fn spawn_api_threads<P: Platform>(
    platform: &P,
    admin: &AdminState,
    mailboxes: Vec<P::RuntimeMailbox>,
) -> io::Result<ApiThreads<P::AdminListener>> {
    let mut threads = ApiThreads::default();
    for (index, mailbox) in mailboxes.into_iter().enumerate() {
        let (calls, call_task) = admin.calls.for_another_thread();
        let own =
            AdminState { calls, turn: Arc::default(), verified_tokens: Arc::default(), ..admin.clone() };
        let thread = threads.add();
        platform.spawn_http(&format!("api-{index}"), mailbox, async move |mailbox| {
            tokio::task::spawn_local(call_task.serve(mailbox));
            thread.serve(handler(Arc::new(own))).await;
        })?;
    }
    Ok(threads)
}

/// Runs the admin thread until `stop` is sent or dropped, and then waits for the responses in progress on all
/// threads.
///
/// # Errors
/// This thread can't take over a listener.
pub async fn serve<L: HttpListener>(
    listeners: Listeners<L>,
    api_threads: ApiThreads<L>,
    admin: Admin,
    stop: oneshot::Receiver<()>,
) -> io::Result<()> {
    if let Some(source) = &admin.settings.register().load().config.reload {
        tokio::task::spawn_local(reload::on_signal(Arc::clone(&admin), Arc::clone(&source.requested)));
    }
    tokio::task::spawn_local(console::feed(Arc::clone(&admin)));
    server::serve(listeners, api_threads, handler(admin), stop).await
}

fn handler(admin: Admin) -> server::Handler<AllEndpoints> {
    let settings = admin.settings.register();
    let limits = server::Limits {
        connections: settings.load().config.http_connections_max,
        bytes: crate::config::capacity::api_bytes(&settings.load().config),
        ..server::LIMITS
    };
    let endpoints = AllEndpoints { router: router(Arc::clone(&admin)), admin };
    server::Handler { endpoints, settings, limits }
}

struct AllEndpoints {
    admin: Admin,
    router: Router,
}

/// The checks that apply to every publish are plain calls, because a middleware costs each request several
/// allocations.
impl Endpoints for AllEndpoints {
    async fn respond(&self, peer: Peer, request: hyper::Request<Incoming>) -> Response {
        if let Some(refusal) = refusal(&peer, &request) {
            return refusal;
        }
        let mut response = if request.uri().path().starts_with("/v1/") {
            api::respond(&self.admin, &self.router, peer, request).await
        } else {
            self.router.respond(peer, request).await
        };
        if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            response.headers_mut().extend(self.admin.operator_file_header());
        }
        response
    }
}

/// The routes of the admin server, grouped by the right that they need.
fn router(admin: Admin) -> Router {
    let monitoring = Router::new()
        .route("/metrics", get(metrics))
        .route("/cluster", get(status))
        .route("/cluster/drain-progress", get(change::drain_progress))
        .route("/cluster/may-stop", get(change::may_stop))
        .route("/classes", get(classes::list))
        .route("/classes/sets", get(classes::sets))
        .route("/classes/shortened", get(classes::shortened))
        .route("/classes/topic", get(classes::topic))
        .route("/classes/change", get(classes::change))
        .route("/why", get(why::why))
        .route("/why/message", get(trace::message))
        .route("/why/slowest", get(trace::slowest))
        .route("/connections", get(connections::list))
        .route("/top", get(top::list))
        .route("/topics", get(topics::list))
        .route("/subscriptions", get(subscriptions::list))
        .route("/alerts", get(alerts::list))
        .route("/timeseries", get(timeseries::list))
        .route("/groups", get(groups::list))
        .route("/sessions", get(sessions::list))
        .route("/log-level", get(log_level::show))
        .route("/flame", get(flame::flame))
        .route("/console", get(console::request))
        .route_layer(middleware::from_fn_with_state(
            Restricted::new(&admin, Manage::Monitor),
            caller::require,
        ));
    let commands = Router::new()
        .route("/cluster/bootstrap", post(change::bootstrap))
        .route("/cluster/remove", post(change::remove))
        .route("/cluster/drain", post(change::drain))
        .route("/cluster/abandon", post(change::abandon))
        .route("/cluster/recover", post(recovery::recover))
        .route("/cluster/backup", post(recovery::backup))
        .route("/cluster/restore", post(recovery::restore))
        .route("/backup", post(backup::manifest))
        .route("/classes", post(classes::apply))
        .route("/classes/cancel", post(classes::cancel))
        .route("/groups", delete(groups::delete))
        .route("/sessions", delete(sessions::delete))
        .route("/publish", post(notice::publish))
        .route("/reload", post(reload::reload))
        .route("/log-level", post(log_level::change))
        .route_layer(middleware::from_fn(origin::check_command))
        .route_layer(middleware::from_fn_with_state(Restricted::new(&admin, Manage::Admin), audit::record));
    // These change nothing, and only the beginning of a backup is audited.
    let unaudited = Router::new()
        .route("/classes/plan", post(classes::assess))
        .route("/backup/prepare", post(backup::prepare))
        .route("/backup/page", post(backup::page))
        .route_layer(middleware::from_fn(origin::check_command))
        .route_layer(middleware::from_fn_with_state(
            Restricted::new(&admin, Manage::Admin),
            audit::record_refusal,
        ));
    page::routes()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .merge(monitoring)
        .merge(commands)
        .merge(unaudited)
        .merge(api::routes(&admin))
        .fallback(not_found)
        .with_state(admin)
}

/// Answers 404 for any other path, with a hint where to look.
async fn not_found(uri: axum::http::Uri) -> Response {
    let error = if uri.path() == "/v1/subscribe" {
        "server-sent events are served on the client port (7400 by default), not on this one"
    } else {
        "there is no such endpoint; /v1/openapi.json describes the HTTP API"
    };
    Problem::new(StatusCode::NOT_FOUND, error).into_response()
}

/// Refuses a request that no handler may see.
fn refusal<B>(peer: &Peer, request: &axum::http::Request<B>) -> Option<Response> {
    let path = request.uri().path();
    let is_public = path.starts_with("/v1/") || ["/healthz", "/readyz", "/multibeam.min.js"].contains(&path);
    let hidden = || {
        failed(
            StatusCode::NOT_FOUND,
            "this address serves only the HTTP API under /v1; use the admin address for all other paths",
        )
    };
    origin::refuse_host(peer, request.headers()).or_else(|| (peer.is_api_only && !is_public).then(hidden))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn json(status: StatusCode, body: &impl serde::Serialize) -> Response {
    // Serialization can't fail: all bodies consist of numbers, strings and lists.
    let body = serde_json::to_string(body).unwrap_or_default() + "\n";
    (status, [(header::CONTENT_TYPE, JSON)], body).into_response()
}

/// Answers with status 200 and a body of [`types`].
fn ok(body: &impl serde::Serialize) -> Response {
    json(StatusCode::OK, &sorted_json(body))
}

/// Answers with an error that has no code. A failure of the node itself is also logged.
fn failed(status: StatusCode, error: impl Into<String>) -> Response {
    let error = error.into();
    if status.is_server_error() {
        tracing::warn!(error, "admin command failed");
    }
    json(status, &ErrorResponse { error })
}

/// Waits for the body of a request. Fails with status 408 if it is late.
async fn receive_in_time<T>(receive: impl Future<Output = T>) -> Result<T, Problem> {
    let mut receive = pin!(receive);
    // Most bodies arrive with their headers, and need no timer.
    if let Poll::Ready(received) = poll_fn(|cx| Poll::Ready(receive.as_mut().poll(cx))).await {
        return Ok(received);
    }
    tokio::time::timeout(BODY_TIMEOUT, receive).await.map_err(|_| {
        let error = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
        Problem::new(StatusCode::REQUEST_TIMEOUT, error)
    })
}

/// Body of a command, which `audit` has received already. `None` if it is malformed or longer than
/// `bytes_max`.
async fn read_json<T: DeserializeOwned>(body: Body, bytes_max: usize) -> Option<T> {
    let body = to_bytes(body, bytes_max).await.ok()?;
    serde_json::from_str(&crate::text::decode(&body).ok()?).ok()
}

fn no_answer() -> Problem {
    Problem::unavailable("no node has answered in time; check /healthz and try again")
}

/// The cluster task did not answer.
fn unanswered(why: ControlError) -> Response {
    json(StatusCode::SERVICE_UNAVAILABLE, &ErrorResponse { error: why.to_string() })
}

const fn ok_if(ok: bool) -> StatusCode {
    if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// `GET /healthz`: answers 200 if all shards respond or the node is drained, and 503 if it is stuck or
/// stopping or a shard is silent.
async fn healthz(State(admin): State<Admin>) -> Response {
    if let Some(reason) = lock(&admin.stuck).clone() {
        let report = HealthReport { status: "stuck".to_owned(), detail: Some(reason), probe: None };
        return json(StatusCode::SERVICE_UNAVAILABLE, &sorted_json(&report));
    }
    let health = admin.health().await;
    let is_good = health.as_ref().is_some_and(Health::is_good);
    // A drained node has stopped its shards. A restart would let it join again.
    if !is_good && admin.cluster.ask(Request::LeaseStatus).await.is_ok_and(|lease| lease.drained) {
        return ok(&HealthReport { status: "drained".to_owned(), detail: None, probe: None });
    }
    json(ok_if(is_good), &sorted_json(&health_report(health.as_ref())))
}

fn health_report(health: Option<&Health>) -> HealthReport {
    let Some(health) = health else {
        let detail = Some("the node is stopping".to_owned());
        return HealthReport { status: "unknown".to_owned(), detail, probe: None };
    };
    let probe = ShardProbe {
        shards: health.shards,
        silent_shards: health.silent.clone(),
        probe_timeout_ms: u64::try_from(PROBE_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
    };
    HealthReport {
        status: health_trouble(health).unwrap_or("ok").to_owned(),
        detail: None,
        probe: Some(probe),
    }
}

fn health_trouble(health: &Health) -> Option<&'static str> {
    match (health.is_good(), health.stopping) {
        (true, _) => None,
        (false, true) => Some("stopping"),
        (false, false) => Some("shards not responding"),
    }
}

/// `GET /readyz`: answers 200 if the node accepts clients and a probe message is delivered, and otherwise 503
/// with the reason.
async fn readyz(State(admin): State<Admin>) -> Response {
    let health = admin.health().await;
    let mut lease = admin.cluster.ask(Request::LeaseStatus).await.ok();
    let mut trouble = unready(health.as_ref(), lease.as_ref());
    if trouble.is_none() {
        let probed = admin.probe().await;
        // Read last, since the lease changes without an event.
        lease = admin.cluster.ask(Request::LeaseStatus).await.ok();
        trouble = unready(health.as_ref(), lease.as_ref()).or_else(|| undelivered(probed).map(str::to_owned));
    }
    let readiness = Readiness {
        ready: trouble.is_none(),
        why: trouble.unwrap_or_default(),
        lease_ms: lease.map(|lease| u64::try_from(lease.remaining.as_millis()).unwrap_or(u64::MAX)),
        isolated: lease.map(|lease| lease.isolated),
    };
    json(ok_if(readiness.ready), &sorted_json(&readiness))
}

/// Why the node does not accept clients; `None` if it does. A stopping node and shards that do not respond
/// take precedence over a missing lease.
fn unready(health: Option<&Health>, lease: Option<&LeaseStatus>) -> Option<String> {
    if let Some(lease) = lease.filter(|lease| lease.drained) {
        return lease.not_ready_reason();
    }
    let (Some(health), Some(lease)) = (health, lease) else { return Some("unknown".to_owned()) };
    health_trouble(health).map(str::to_owned).or_else(|| lease.not_ready_reason())
}

/// Why the result of a probe makes the node not ready; `None` if it does not.
const fn undelivered(probed: Option<Probed>) -> Option<&'static str> {
    match probed {
        Some(Probed::Delivered | Probed::Unavailable) => None,
        Some(Probed::NotThroughOthers) => {
            Some("messages are not delivered through partitions of other nodes")
        }
        Some(Probed::NotThroughOwn) => Some("messages are not delivered through partitions of this node"),
        Some(Probed::NoLeader) => Some("no partition has a leader"),
        None => Some("shards not responding"),
    }
}

/// `GET /metrics`: answers with the metrics as OpenMetrics if the caller accepts that, and otherwise in the
/// text format of Prometheus.
async fn metrics(State(admin): State<Admin>, headers: HeaderMap) -> Response {
    // Without an answer of the cluster task, the metrics of the shards are still returned.
    let cluster = admin.cluster.ask(Request::Metrics).await.ok();
    let latencies = if let Some(QueryResult::Load { latencies, .. }) = admin.ask(Query::Load).await {
        Some(latencies)
    } else {
        None
    };
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_open_metrics = accept.contains("openmetrics");
    // One node reports the groups of the whole cluster.
    let is_controller = cluster.as_ref().is_some_and(|cluster| cluster.is_controller);
    let groups = if is_controller { groups::for_metrics(&admin).await } else { None };
    let classes = admin.control.classes();
    let text =
        admin.exposition.text(cluster, latencies.zip(classes.clone()), groups.zip(classes), is_open_metrics);
    ([(header::CONTENT_TYPE, if is_open_metrics { OPENMETRICS } else { PROMETHEUS })], text).into_response()
}

/// `GET /cluster`: answers with the status of the cluster as this node sees it.
async fn status(State(admin): State<Admin>) -> Response {
    admin.cluster.ask(Request::Status).await.map_or_else(unanswered, |status| json(StatusCode::OK, &status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthz_lists_shards_that_do_not_respond() {
        let health = Health { silent: vec![1, 3], shards: 4, stopping: false, ..Health::default() };
        let body = sorted_json(&health_report(Some(&health)));
        assert_eq!(body["status"], "shards not responding");
        assert_eq!(body["silent_shards"], serde_json::json!([1, 3]));
        let health = Health { silent: vec![], shards: 4, stopping: true, ..Health::default() };
        assert_eq!(health_report(Some(&health)).status, "stopping");
    }

    #[test]
    fn readyz_needs_responding_shards_and_a_lease() {
        let health = |silent: &[usize], stopping| Health {
            silent: silent.to_vec(),
            shards: 2,
            stopping,
            ..Health::default()
        };
        let lease = |millis| {
            let lease = Duration::from_millis(millis);
            let remaining = lease;
            let missing_for = Duration::ZERO;
            LeaseStatus {
                excluded: false,
                in_cluster: true,
                remaining,
                missing_for,
                isolated: false,
                awaits_classes: false,
                catching_up: 0,
                draining: false,
                cannot_write: false,
                awaits_vote: false,
                drained: false,
            }
        };
        for (health, lease_ms, why) in [
            (health(&[], false), 400, None),
            (health(&[], false), 0, Some("no lease")),
            (health(&[1], false), 400, Some("shards not responding")),
            (health(&[1], true), 400, Some("stopping")),
            (health(&[], true), 400, Some("stopping")),
        ] {
            assert_eq!(unready(Some(&health), Some(&lease(lease_ms))).as_deref(), why, "{health:?}");
        }
        assert_eq!(unready(None, Some(&lease(400))).as_deref(), Some("unknown"));
        assert_eq!(unready(Some(&health(&[], false)), None).as_deref(), Some("unknown"));
    }
}
