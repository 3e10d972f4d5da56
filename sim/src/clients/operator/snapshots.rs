//! A back end that gives out cursors with its snapshots, and publishes its changes with idempotency keys.
//!
//! A change that is published after a cursor was returned comes after that cursor. A change that is repeated
//! with its key, over HTTP and with a client, is stored once (P4). After the faults, a reader that begins at
//! the cursor has to get the change or a gap.

use super::{Operator, operator_token, receipt, request};
use multibeam_client::{Client, Publish};
use multibeam_wire::SavedCursor;
use serde_json::Value;
use std::time::Duration;

const TOPIC: &str = "operator.changes";

const PUBLISH_MAX: Duration = Duration::from_secs(2);

pub(super) async fn run(operator: &Operator) {
    let client = operator.client(operator.any_node());
    let mut changes = 0;
    let mut change = async || {
        changes += 1;
        publish_and_read(operator, &client, &format!("change-{changes}")).await
    };
    while !operator.are_faults_over() {
        _ = change().await;
        operator.stage.pause(100..=600).await;
    }
    operator.insist(change).await;
    client.close().await;
}

async fn publish_and_read(operator: &Operator, client: &Client, change: &str) -> Result<(), String> {
    let answer =
        operator.call(operator.any_node(), &format!("GET /v1/cursor?topic={TOPIC}"), Value::Null).await?;
    let cursor = answer.json()["cursor"].as_str().and_then(|text| text.parse().ok());
    let Some(SavedCursor::Topic(cursor)) = cursor else { panic!("{} has no cursor", answer.describe()) };

    let publish = Publish::to(TOPIC, change).idempotency_key(change).deadline(PUBLISH_MAX);
    let first = client.publish_with(publish).await.ok().and_then(|published| published.receipt());
    let again =
        request(&format!("POST /v1/publish/{TOPIC}"), &operator_token()).header("idempotency-key", change);
    let answer = operator.exchange(operator.any_node(), again, change.to_owned()).await?;
    if answer.status != 200 {
        return Err(format!("{change} was answered with {}", answer.describe()));
    }
    let (_, position) = receipt(&answer);
    let first = first.ok_or_else(|| format!("the client could not publish {change}"))?.position;
    // A new generation has forgotten the keys.
    if first.generation == position.generation && first != position {
        operator.fail(format!("{change} is at {first}, and also at {position}"));
    }
    if first.generation == cursor.generation && first <= cursor {
        operator.fail(format!("{change} is at {first}, although it was published after the cursor {cursor}"));
    }

    let target = format!("GET /v1/history?topic={TOPIC}&after={cursor}");
    let page = operator.send(operator.any_node(), &target, &operator_token(), Value::Null).await?;
    let events = page.json()["events"].as_array().cloned().unwrap_or_default();
    if events.iter().any(|event| event["text"] == change || event["type"] == "gap") {
        Ok(())
    } else {
        Err(format!("{change} is missing after the cursor {cursor}: {}", page.describe()))
    }
}
