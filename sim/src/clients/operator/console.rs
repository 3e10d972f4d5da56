//! Keeps the console of each node open, as a browser does. After the faults, each one has to show all nodes.

use super::Operator;
use multibeam_client::{Event, Start};
use serde_json::Value;
use std::time::Duration;
use tokio::time::timeout;

/// Time for a summary to arrive. A node publishes one per second.
const SUMMARY_MAX: Duration = Duration::from_secs(4);

pub(super) async fn run(operator: &Operator) {
    let watch = async |operator: &Operator, node| {
        // A node that has restarted feeds no console until it is asked again.
        while !operator.are_faults_over() {
            _ = operator.call(node, "GET /console", Value::Null).await;
            operator.stage.pause(500..=2_000).await;
        }
        read_summary(operator, node).await
    };
    operator.insist_everywhere(watch).await;
}

async fn read_summary(operator: &Operator, node: usize) -> Result<(), String> {
    let name = operator.shared().name(node);
    let asked_us = operator.shared().time_us();
    let answer = operator.call(node, "GET /console", Value::Null).await?.json();
    let client = operator.client(node);
    let read = async {
        let mut summaries = client.subscribe(answer["topic"].as_str()?, Start::New).ok()?;
        loop {
            let event = summaries.next().await?;
            if let Event::Message(message) = &event {
                let summary: Value = serde_json::from_slice(&message.body).ok()?;
                if summary["nodes"].as_object()?.len() == operator.nodes().len() {
                    return Some(());
                }
            }
            // With little memory for messages, a summary is evicted as soon as it is stored.
            if let Event::Gap { partition, .. } = event
                && operator.may_be_evicted(partition.0, asked_us)
            {
                return Some(());
            }
        }
    };
    let shown = timeout(SUMMARY_MAX, read).await.ok().flatten();
    client.close().await;
    shown.ok_or_else(|| format!("the console of {name} does not show all nodes"))
}
