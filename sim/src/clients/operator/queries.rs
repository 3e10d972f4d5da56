//! Calls the endpoints that only read, and the commands that change nothing.
//!
//! Each request has to get its usual status, or one that asks for a retry. A subscriber of the operator stays
//! connected meanwhile. After the faults, no node may be silent, and the answers have to show that subscriber
//! and its topic.

use super::{HOST, Operator, operator_token, request};
use crate::history::{Fact, Period};
use crate::plan::CLIENT_HOSTS;
use multibeam_client::{Client, Start};
use multibeam_model::class::Assessment;
use serde_json::{Value, json};

const TOPIC: &str = "operator.watched";

/// Requests without a body, and the statuses that they may get apart from those of faults.
const REQUESTS: &[(&str, &[u16])] = &[
    ("GET /", &[200]),
    ("GET /multibeam.min.js", &[200]),
    ("GET /page/settings.json", &[200]),
    ("GET /v1/openapi.json", &[200]),
    ("GET /healthz", &[200]),
    ("GET /readyz", &[200]),
    ("GET /metrics", &[200]),
    ("GET /cluster", &[200]),
    ("GET /classes", &[200]),
    ("GET /classes/sets", &[200]),
    ("GET /classes/topic?topic=operator.watched", &[200]),
    ("GET /classes/change", &[200]),
    ("GET /alerts", &[200]),
    ("GET /timeseries", &[200]),
    ("GET /timeseries?seconds=60", &[200]),
    ("GET /top?limit=3", &[200]),
    ("GET /topics", &[200]),
    ("GET /topics?prefix=user&order=memory", &[200]),
    ("GET /groups", &[200]),
    ("GET /sessions", &[200]),
    ("DELETE /sessions?session=nobody", &[404]),
    ("GET /why/slowest", &[200]),
    ("GET /v1/presence?topic=operator.watched", &[200]),
    ("GET /v1/cursor?topic=operator.*", &[200]),
    ("GET /v1/history?topic=operator.*&last=3", &[200]),
    ("GET /v1/history?topic=operator.watched&since=2023-11-14T22:13:25Z", &[200]),
    // It has a conflict at a node without metadata.
    ("POST /cluster/backup", &[200, 409]),
    ("GET /nothing", &[404]),
    ("GET /v1/subscribe", &[404]),
    ("GET /why?client=a", &[400]),
    ("GET /why/message?partition=a&position=b", &[400]),
    ("GET /top?limit=1000000", &[400]),
    ("GET /timeseries?seconds=1000000", &[400]),
    ("GET /v1/presence?topic=a..b", &[400]),
    ("GET /v1/history?topic=a&last=0", &[400]),
    ("GET /v1/history?topic=a&last=1&after=1:1", &[400]),
    ("POST /v1/publish/a?unknown=1", &[400]),
    ("POST /v1/publish/a?header=$reserved:1", &[400]),
    ("POST /v1/publish", &[400]),
    ("POST /v1/purge", &[400]),
    ("POST /v1/disconnect", &[400]),
    ("POST /v1/unsubscribe", &[400]),
    ("POST /publish", &[400]),
    ("GET /classes/topic?topic=a..b", &[400]),
    ("POST /classes", &[400]),
    ("POST /classes/plan", &[400]),
    ("POST /cluster/remove", &[400]),
    ("POST /cluster/drain", &[400]),
    ("POST /cluster/recover", &[400]),
    ("POST /cluster/restore", &[400]),
];

pub(super) async fn run(operator: &Operator) {
    let watcher = connect_watcher(operator);
    while !operator.are_faults_over() {
        let node = operator.any_node();
        let (target, statuses) = operator.stage.random.borrow_mut().pick(REQUESTS);
        _ = match operator.stage.draw(0..=6) {
            0 => trace_message(operator, node).await,
            1 => ask_about_workload(operator, node).await,
            2 => command_from_web_page(operator, node).await,
            _ => operator.expect(node, target, Value::Null, statuses).await.map(drop),
        };
        operator.stage.pause(50..=400).await;
    }
    operator.insist(async || check_answers(operator, operator.any_node()).await).await;
    operator.insist(async || repeat_commands(operator, operator.any_node()).await).await;
    watcher.close().await;
}

fn connect_watcher(operator: &Operator) -> Client {
    let client = operator.client(operator.any_node());
    let subscriber = client.clone();
    let stage = operator.stage.clone();
    tokio::task::spawn_local(async move {
        while let Ok(mut subscription) = subscriber.subscribe(TOPIC, Start::New) {
            while subscription.next().await.is_some() {}
            stage.pause(200..=200).await;
        }
    });
    client
}

/// Publishes a message, and asks what has become of it.
async fn trace_message(operator: &Operator, node: usize) -> Result<(), String> {
    let published = operator.call(node, &format!("POST /v1/publish/{TOPIC}"), "traced".into()).await?.json();
    let text = |key: &str| published[key].as_str().unwrap_or_default().to_owned();
    let target = format!("GET /why/message?partition={}&position={}", text("partition"), text("position"));
    // The delivery history of a simulated node is short.
    operator.expect(operator.any_node(), &target, Value::Null, &[200, 404]).await?;
    let target = format!("GET /why?client={}&topic={TOPIC}", turmoil::lookup(HOST));
    operator.call(operator.any_node(), &target, Value::Null).await.map(drop)
}

/// Asks about the clients of a host of the workload, which suffer from faults or are hostile.
async fn ask_about_workload(operator: &Operator, node: usize) -> Result<(), String> {
    let workload = &operator.shared().plan.workload;
    let topic = &workload.topics[operator.stage.draw(0..=workload.topics.len() as u64 - 1) as usize];
    let name = turmoil::lookup(operator.stage.random.borrow_mut().pick(&CLIENT_HOSTS));
    operator.call(node, &format!("GET /why?client={name}&topic={topic}&last=20"), Value::Null).await?;
    operator.call(node, &format!("GET /subscriptions?client={name}"), Value::Null).await.map(drop)
}

/// Sends a command as a foreign web page could make a browser do. No node may run it.
async fn command_from_web_page(operator: &Operator, node: usize) -> Result<(), String> {
    let command = request("POST /cluster/backup", &operator_token());
    let (command, status) = if operator.stage.draw(0..=1) == 0 {
        (command.header("content-type", "application/json").header("origin", "https://example.com"), 403)
    } else {
        (command.header("content-type", "text/plain"), 415)
    };
    let answer = operator.exchange(node, command, String::new()).await?;
    if answer.status != status && !answer.is_temporary() {
        operator.fail(format!("the command of a web page was answered with {}", answer.describe()));
    }
    Ok(())
}

/// Checks that the answers of a node are complete, and agree with what the operator knows.
async fn check_answers(operator: &Operator, node: usize) -> Result<(), String> {
    let address = turmoil::lookup(HOST);
    let expected = [
        (format!("GET /subscriptions?client={address}"), TOPIC.to_owned()),
        (format!("GET /why?client={address}&topic={TOPIC}"), address.to_string()),
        (format!("GET /v1/presence?topic={TOPIC}"), r#""count":1"#.to_owned()),
        ("GET /topics?prefix=operator.".to_owned(), TOPIC.to_owned()),
        ("GET /alerts".to_owned(), "alerts".to_owned()),
        ("GET /timeseries".to_owned(), "points".to_owned()),
        ("GET /groups".to_owned(), "groups".to_owned()),
    ];
    for (target, part) in expected {
        let answer = operator.call(node, &target, Value::Null).await?;
        if answer.json()["silent_nodes"] != json!([]) || !answer.describe().contains(&part) {
            return Err(format!("the answer to {target} lacks a node or {part}: {}", answer.describe()));
        }
    }
    Ok(())
}

/// Runs the commands that have no effect on a healthy cluster. Any of them could have one while there are
/// faults.
async fn repeat_commands(operator: &Operator, node: usize) -> Result<(), String> {
    operator.call(node, "GET /readyz", Value::Null).await?;
    let unknown = json!({ "node": "nowhere:7500" });
    operator.expect(node, "POST /cluster/remove", unknown.clone(), &[404]).await?;
    operator.expect(node, "POST /cluster/drain", unknown, &[404]).await?;
    operator.expect(node, "POST /cluster/recover", json!({ "dry_run": true }), &[200, 409]).await?;
    operator.expect(node, "POST /cluster/bootstrap", Value::Null, &[200, 409]).await?;
    // A change of the classes that began during the faults may still be in progress.
    if !operator.shared().facts().holds(Fact::ClassChangeRequested, Period::since(0)) {
        let classes = operator.call(node, "GET /classes", Value::Null).await?.json();
        assess_own_class(operator, node, &classes).await?;
        operator.call(node, "POST /classes", classes).await?;
        let backup = operator.call(node, "POST /cluster/backup", Value::Null).await?.json();
        operator.call(node, "POST /cluster/restore", backup).await?;
    }
    Ok(())
}

/// Asks what a class of its own would do to the operator's topic, as `classes apply --dry-run` does. The
/// topic has to move without a loss, and has to stay where it is because this was only a question.
async fn assess_own_class(operator: &Operator, node: usize, classes: &Value) -> Result<(), String> {
    let location = format!("GET /classes/topic?topic={TOPIC}");
    let before = operator.call(node, &location, Value::Null).await?.json();
    let mut proposed = classes.as_array().cloned().unwrap_or_default();
    let Some(mut own) = proposed.iter().find(|class| class["pattern"] == before["class"]).cloned() else {
        operator.fail(format!("the topic is in {before}, but the classes are {classes}"));
        return Ok(());
    };
    own["pattern"] = TOPIC.into();
    own["partitions"] = 1.into();
    proposed.insert(0, own);
    let answer = operator.call(node, "POST /classes/plan", proposed.into()).await?;
    let assessment: Assessment = serde_json::from_slice(&answer.body).map_err(|error| error.to_string())?;
    // A node that is silent or short of memory can cause a refusal.
    let is_refused = !assessment.refusals.is_empty();
    if !is_refused
        && (!assessment.to_string().contains(&format!("Move {TOPIC}\n")) || !assessment.losses.is_empty())
    {
        operator.fail(format!("a class for {TOPIC} is assessed as: {assessment}"));
    }
    let after = operator.call(node, &location, Value::Null).await?.json();
    if after != before {
        operator.fail(format!("an assessment has moved the topic from {before} to {after}"));
    }
    Ok(())
}
