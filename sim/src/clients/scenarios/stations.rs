//! Message tracing: a burst of messages to topics that share partitions, with different numbers of
//! subscribers at all nodes.
//!
//! `why --message` has the trace events of each message in a possible order, and the number of its
//! subscribers. The histograms of the nodes count each publish once.

use super::{Stage, eventually};
use crate::clients::workload::get;
use multibeam_client::Start;
use serde_json::Value;
use std::rc::Rc;

const TOPICS: usize = 12;
const MESSAGES: usize = 8 * TOPICS;

const fn subscribers(topic: usize) -> usize {
    topic % 4
}

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let clients = [0, 1, 2].map(|node| stage.client(node).0);
    let subscribe = async |node: usize| {
        for topic in (0..TOPICS).filter(|topic| node < subscribers(*topic)) {
            let mut subscription = clients[node]
                .subscribe(&format!("work.{topic}.x"), Start::First)
                .map_err(|it| it.to_string())?;
            subscription.next().await;
            tokio::task::spawn_local(async move { while subscription.next().await.is_some() {} });
        }
        Ok::<_, String>(())
    };
    subscribe(0).await?;
    subscribe(1).await?;
    let publisher = stage.any_client();
    let publishes: Vec<_> =
        (0..MESSAGES).map(|at| publisher.publish(format!("work.{}.x", at % TOPICS), "")).collect();
    let mut receipts = Vec::new();
    for publish in publishes {
        let published = publish.await.map_err(|it| it.to_string())?;
        receipts.push(*published.receipts.first().ok_or("a publish has no receipt")?);
    }
    // This client gets several messages of a topic in one send, and those of other topics have positions
    // between them.
    subscribe(2).await?;
    for (at, receipt) in receipts.into_iter().enumerate() {
        // One message of each topic, of different rounds.
        if at % TOPICS % 8 == at / TOPICS {
            let path = format!("/why/message?partition={}&position={}", receipt.partition, receipt.position);
            eventually(async || {
                check(&body(&stage, stage.draw(0..=2), &path).await, subscribers(at % TOPICS))
            })
            .await?;
        }
    }
    let mut counts = [0; 3];
    for node in 0..3 {
        let metrics = body(&stage, node, "/metrics").await;
        let of_class =
            metrics.lines().filter(|line| line.starts_with("multibeam_latency_seconds_count{class=\"work."));
        counts.iter_mut().zip(of_class).for_each(|(sum, line)| {
            *sum += line.rsplit(' ').next().and_then(|it| it.parse().ok()).unwrap_or(0)
        });
    }
    let [stored, sent, acknowledged]: [usize; 3] = counts;
    if stored != MESSAGES || sent == 0 || acknowledged > sent {
        return Err(format!("{MESSAGES} messages were published, and the stages count {counts:?}"));
    }
    Ok(())
}

async fn body(stage: &Stage, node: u64, path: &str) -> String {
    let answer = get(stage.shared.name(node as usize), path).await.unwrap_or_default();
    answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default()
}

fn check(body: &str, subscribers: usize) -> Result<(), String> {
    let answer: Value = serde_json::from_str(body).unwrap_or_default();
    let stations = answer["events"].as_array().map_or(&[][..], Vec::as_slice);
    let find = |name: &str| stations.iter().position(|it| it["type"] == name);
    let replicas = stations.iter().filter(|it| it["type"] == "replicated").count();
    // The clocks of different nodes are not aligned exactly.
    let is_in_order =
        find("accepted").is_some() && find("appended").is_some() && find("appended") < find("committed");
    if answer["sent"] == subscribers
        && replicas == 2
        && is_in_order
        && find("forwarded").is_some() == find("at_leader").is_some()
    {
        return Ok(());
    }
    Err(format!("a message for {subscribers} subscribers has the stations {body}"))
}
