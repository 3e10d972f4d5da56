//! The operator: uses the admin servers in ordinary plans, while the faults happen.
//!
//! Each [`OperatorTask`] is a task with its own oracle. While there are faults, a request may fail with a
//! status that asks for a retry, but what it confirms has to be true. After the faults, each operator task
//! has to succeed at every node, and the plan's recovery waits for that.

mod backups;
mod console;
mod logins;
mod notices;
mod purges;
mod queries;
mod rates;
mod reloads;
mod revocations;
mod snapshots;
mod users;
mod why;

pub(crate) use reloads::add_reload_source;

use super::stage::Stage;
use crate::clients::Awaited;
use crate::clients::Shared;
use crate::clients::workload::http::{next_chunk, place, send};
use crate::history::Period;
use crate::oracles::Anomaly;
use crate::plan::tokens::{sign, wall_ms};
use crate::plan::{ADMIN_PORT, OperatorTask};
use crate::platform::Phase;
use hyper::Request;
use hyper::http::request::Builder;
use multibeam_client::{Client, TokenSource};
use multibeam_token::{Claims, Manage};
use multibeam_wire::Position;
use serde_json::Value;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;
use turmoil::net::TcpStream;

/// Name of its host.
pub(crate) const HOST: &str = "operator";

const ORACLE: &str = "operator";

/// Longer than any request takes at a node that runs.
const ANSWER_MAX: Duration = Duration::from_secs(12);

/// A partition, as its number, and a position in it.
type Place = (u32, Position);

/// Runs the operator tasks of the plan.
pub(crate) async fn run_host(shared: Rc<Shared>) {
    let stage = Stage::new(&shared, "operator");
    for &operator_task in &shared.plan.operator {
        let operator = Operator { stage: Rc::clone(&stage), operator_task };
        operator.set_awaited(Some(Awaited::unfinished()));
        tokio::task::spawn_local(async move {
            match operator_task {
                OperatorTask::Console => console::run(&operator).await,
                OperatorTask::Notices => notices::run(&operator).await,
                OperatorTask::Purges => purges::run(&operator).await,
                OperatorTask::Queries => queries::run(&operator).await,
                OperatorTask::Backups => backups::run(&operator).await,
                OperatorTask::Revocations => revocations::run(&operator).await,
                OperatorTask::Logins => logins::run(&operator).await,
                OperatorTask::Rates => rates::run(&operator).await,
                OperatorTask::Reloads => reloads::run(&operator).await,
                OperatorTask::Users => users::run(&operator).await,
                OperatorTask::Snapshots => snapshots::run(&operator).await,
                OperatorTask::Why => why::run(&operator).await,
            }
            operator.set_awaited(None);
        });
    }
    std::future::pending().await
}

/// The operator during one operator task.
#[derive(Clone)]
struct Operator {
    stage: Rc<Stage>,
    operator_task: OperatorTask,
}

/// A complete response of an admin server.
struct Answer {
    status: u16,
    body: Vec<u8>,
}

impl Answer {
    /// `Null` unless the body is JSON.
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Whether a fault explains it: the node is busy, lacks its cluster or some capacity, or has lost track
    /// of a publish in a failover.
    fn is_temporary(&self) -> bool {
        let code = &self.json()["code"];
        matches!(self.status, 429 | 503)
            || ["DISK_FULL", "TOPICS_MAX", "DEDUP_EXPIRED"].iter().any(|it| code == it)
    }

    fn describe(&self) -> String {
        format!("{} {}", self.status, String::from_utf8_lossy(&self.body).trim_end())
    }
}

impl Operator {
    fn shared(&self) -> &Shared {
        &self.stage.shared
    }

    fn are_faults_over(&self) -> bool {
        self.shared().phase() >= Phase::Healing
    }

    fn nodes(&self) -> std::ops::Range<usize> {
        0..self.shared().plan.cluster.nodes
    }

    fn any_node(&self) -> usize {
        self.stage.draw(0..=self.nodes().end as u64 - 1) as usize
    }

    fn fail(&self, detail: impl std::fmt::Display) {
        self.shared().fail(ORACLE, format!("{:?}: {detail}", self.operator_task));
    }

    fn set_awaited(&self, awaited: Option<Awaited>) {
        self.shared().set_awaited(&format!("the operator task {:?}", self.operator_task), awaited);
    }

    /// Whether a full budget may have evicted a message of the partition since that time, as soon as it was
    /// stored.
    fn may_be_evicted(&self, partition: u32, since_us: u64) -> bool {
        Anomaly::BudgetFull { partition, period: Period::since(since_us) }.applies(self.shared().facts())
    }

    /// Whether two positions hold the same message, which keeps its offset when its partition continues with
    /// a copy (D19).
    fn is_same_message(&self, partition: u32, one: Position, other: Position) -> bool {
        let first = one.generation.min(other.generation);
        let again = one.generation.max(other.generation);
        one == other
            || (one.offset == other.offset
                && Anomaly::ContinuedWithCopy { partition, first, again }.applies(self.shared().facts()))
    }

    /// Repeats `attempt` until it succeeds. If that takes too long after the faults, the run fails with the
    /// last error.
    async fn insist<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => self.set_awaited(Some(error.into())),
            }
            self.stage.pause(200..=200).await;
        }
    }

    /// Runs `attempt` at all nodes at the same time, and at each until it succeeds.
    async fn insist_everywhere(
        &self,
        attempt: impl AsyncFn(&Self, usize) -> Result<(), String> + Clone + 'static,
    ) {
        let spawn = |node| {
            let operator = self.clone();
            let attempt = attempt.clone();
            tokio::task::spawn_local(
                async move { operator.insist(async || attempt(&operator, node).await).await },
            )
        };
        for task in self.nodes().map(spawn).collect::<Vec<_>>() {
            _ = task.await;
        }
    }

    /// Sends a request with all rights. `target` is the method and the path, as in `GET /cluster`. Any status
    /// but 200 is an error, and fails the run unless a fault explains it.
    async fn call(&self, node: usize, target: &str, body: Value) -> Result<Answer, String> {
        self.expect(node, target, body, &[200]).await
    }

    /// As [`Operator::call`], for a request that has to get one of these statuses.
    async fn expect(
        &self,
        node: usize,
        target: &str,
        body: Value,
        statuses: &[u16],
    ) -> Result<Answer, String> {
        let mut answer = self.send(node, target, &operator_token(), body.clone()).await?;
        // A node that may have missed a revocation serves only an operator on its own machine.
        if answer.status == 503 && answer.json()["code"] == "NOT_READY" && !target.contains(" /v1/") {
            answer = self.send(node, target, crate::plan::tokens::OPERATOR_SECRET, body).await?;
        }
        if statuses.contains(&answer.status) {
            return Ok(answer);
        }
        let error = format!("{} answered {target} with {}", self.shared().name(node), answer.describe());
        if !answer.is_temporary() {
            self.fail(&error);
        }
        Err(error)
    }

    /// Returns the response, whatever its status. A `body` that is a string is sent as it is.
    async fn send(&self, node: usize, target: &str, token: &str, body: Value) -> Result<Answer, String> {
        let request = request(target, token).header("content-type", "application/json");
        let text = match body {
            Value::Null => String::new(),
            Value::String(text) => text,
            Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => body.to_string(),
        };
        self.exchange(node, request, text).await
    }

    /// Returns the response to a request with any headers.
    async fn exchange(&self, node: usize, request: Builder, text: String) -> Result<Answer, String> {
        let name = self.shared().name(node);
        let target = request.uri_ref().map(ToString::to_string).unwrap_or_default();
        let exchange = async {
            let mut response =
                send(TcpStream::connect((name, ADMIN_PORT)).await.ok()?, request, text).await?;
            let mut body = Vec::new();
            while let Some(chunk) = next_chunk(response.body_mut()).await? {
                body.extend_from_slice(&chunk);
            }
            Some(Answer { status: response.status().as_u16(), body })
        };
        timeout(ANSWER_MAX, exchange)
            .await
            .ok()
            .flatten()
            .ok_or_else(|| format!("{name} did not answer {target}"))
    }

    /// A client of the SDK with all rights, which tries this node first.
    fn client(&self, node: usize) -> Client {
        let source = || TokenSource::from_fn(|| async { Ok::<_, Infallible>(operator_token()) });
        self.stage.client_with(node, self.shared().plan.node.tokens.is_some().then(source)).0
    }

    /// Publishes over the HTTP API. `target` is a topic, which may be followed by parameters.
    async fn publish(&self, node: usize, target: &str, text: &str) -> Result<Place, String> {
        let answer = self.call(node, &format!("POST /v1/publish/{target}"), text.into()).await?;
        Ok(receipt(&answer))
    }
}

/// `target` is the method and the path, as in `GET /cluster`.
fn request(target: &str, token: &str) -> Builder {
    let (method, path) = target.split_once(' ').expect("a target has a method and a path");
    Request::builder().method(method).uri(path).header("authorization", format!("Bearer {token}"))
}

/// A new token with all rights. Nodes without keys ignore it.
fn operator_token() -> String {
    let now_s = wall_ms() / 1000;
    sign(&Claims {
        sub: "operator".to_owned(),
        iat: Some(now_s),
        exp: now_s + 3_600,
        publish: vec![">".to_owned()],
        subscribe: [">", "$group.*"].map(str::to_owned).into(),
        manage: vec![Manage::Admin],
        ..Claims::default()
    })
}

/// The partition and position in a successful answer to a publish.
fn receipt(answer: &Answer) -> Place {
    place(&answer.json()).unwrap_or_else(|| panic!("{} is no receipt", answer.describe()))
}
