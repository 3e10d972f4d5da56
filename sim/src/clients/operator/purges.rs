//! Publishes to a topic, purges it, and deletes the consumer group that reads it.
//!
//! A node may lag. But once it has returned the marker of a purge or a later message, it must never return a
//! purged one. After the faults, the marker is all that is left at each node, and the group can be deleted.

use super::{Operator, Place, receipt};
use crate::clients::workload::http::place;
use multibeam_client::Event;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

const TOPIC: &str = "operator.purged";
const GROUP: &str = "purged";

/// How long a member stays in the group.
const MEMBERSHIP: Duration = Duration::from_millis(800);

pub(super) async fn run(operator: &Operator) {
    while !operator.are_faults_over() {
        _ = fill(operator).await;
        if let Ok(purged) = purge(operator).await {
            _ = check_history(operator, operator.any_node(), purged).await;
        }
        if operator.stage.draw(0..=2) == 0 {
            read_as_group(operator).await;
            _ = delete_group(operator).await;
        }
        operator.stage.pause(100..=800).await;
    }
    operator.insist(async || fill(operator).await).await;
    operator.insist(async || delete_group(operator).await).await;
    let purge_everywhere = async || {
        let purged = purge(operator).await?;
        for node in operator.nodes() {
            await_marker(operator, node, purged).await?;
        }
        Ok(())
    };
    operator.insist(purge_everywhere).await;
}

async fn fill(operator: &Operator) -> Result<(), String> {
    for options in ["", "?last_value=true&header=kind:value", "?ttl_ms=60000"] {
        operator.publish(operator.any_node(), &format!("{TOPIC}{options}"), "private").await?;
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Purge {
    marker: Place,
    asked_us: u64,
}

impl Purge {
    /// Whether a node that returns this history knows of the purge.
    fn is_shown_in(self, history: &[Place]) -> bool {
        let (partition, position) = self.marker;
        history.iter().any(|(of, at)| *of == partition && *at >= position)
    }
}

async fn purge(operator: &Operator) -> Result<Purge, String> {
    let asked_us = operator.shared().time_us();
    let answer = operator.call(operator.any_node(), "POST /v1/purge", json!({ "topic": TOPIC })).await?;
    Ok(Purge { marker: receipt(&answer), asked_us })
}

/// Returns an error if a node does not show a purge soon.
async fn await_marker(operator: &Operator, node: usize, purge: Purge) -> Result<(), String> {
    if check_history(operator, node, purge).await.is_ok_and(|shown| purge.is_shown_in(&shown)) {
        return Ok(());
    }
    // The marker needs a moment to reach all nodes.
    operator.stage.pause(300..=300).await;
    let shown = check_history(operator, node, purge).await?;
    // With little memory for messages, the marker itself may be evicted. A node that lags can show an empty
    // history too, so this anomaly is allowed only here, after the faults.
    let (partition, _) = purge.marker;
    if purge.is_shown_in(&shown) || (shown.is_empty() && operator.may_be_evicted(partition, purge.asked_us)) {
        return Ok(());
    }
    let name = operator.shared().name(node);
    Err(format!("{name} does not show the purge at {:?}, but {shown:?}", purge.marker))
}

/// Returns the history of a node. If that shows the purge, it is read again, and the run fails if the node
/// then returns purged messages.
async fn check_history(operator: &Operator, node: usize, purge: Purge) -> Result<Vec<Place>, String> {
    let marker = purge.marker;
    let name = operator.shared().name(node);
    let (partition, position) = marker;
    let first = history(operator, node).await?;
    if !purge.is_shown_in(&first) {
        return Ok(first);
    }
    let second = history(operator, node).await?;
    let is_purged =
        |(of, at): &&Place| *of == partition && at.generation == position.generation && *at < position;
    if let Some(message) = second.iter().find(is_purged) {
        operator.fail(format!("{name} returned the message at {message:?} after the purge at {marker:?}"));
    }
    Ok(first)
}

/// The positions of the messages that a node returns for the topic.
async fn history(operator: &Operator, node: usize) -> Result<Vec<Place>, String> {
    let range = operator.stage.random.borrow_mut().pick(&["limit=100", "last=100"]);
    let page =
        operator.call(node, &format!("GET /v1/history?topic={TOPIC}&{range}"), Value::Null).await?.json();
    let events = page["events"].as_array().into_iter().flatten();
    Ok(events.filter(|event| event["type"] == "message").filter_map(place).collect())
}

/// Lets the group make progress, so that there is something to delete.
async fn read_as_group(operator: &Operator) {
    let client = operator.client(operator.any_node());
    let read = async {
        let mut member = client.subscribe_group(TOPIC, GROUP).ok()?;
        while !matches!(member.next().await?, Event::Subscribed { .. }) {}
        fill(operator).await.ok()?;
        operator.call(operator.any_node(), "GET /groups", Value::Null).await.ok()?;
        while member.next().await.is_some() {}
        Some(())
    };
    _ = timeout(MEMBERSHIP, read).await;
    client.close().await;
}

async fn delete_group(operator: &Operator) -> Result<(), String> {
    let target = format!("DELETE /groups?group={GROUP}&topic={TOPIC}");
    operator.call(operator.any_node(), &target, Value::Null).await.map(drop)
}
