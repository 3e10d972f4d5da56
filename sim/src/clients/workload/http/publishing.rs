//! Publishes through the HTTP API: one request for each burst, which is repeated at other nodes with its
//! `Idempotency-Key`.

use super::{HttpClient, place};
use crate::clients::workload::publisher::Draft;
use crate::history::{End, Period, PublishId, What};
use crate::oracles::Anomaly;
use crate::plan::ADMIN_PORT;
use hyper::Request;
use multibeam_wire::ErrorCode;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Share of requests without a key, in percent. They are never repeated.
const UNKEYED_PERCENT: u64 = 20;

/// Share of responses that the client discards as if they were lost, in percent.
const LOST_PERCENT: u64 = 15;

/// Sends the messages in one request, and records the result of each before the client's deadline.
pub(in crate::clients::workload) async fn post(client: &mut HttpClient, drafts: &[Draft]) {
    let Some(first) = drafts.first() else { return };
    let PublishId { process, number, .. } = first.publish;
    // With tokens, different users have equal keys.
    let owner = if client.shared.plan.node.tokens.is_some() { 0 } else { client.index };
    let key = (!client.random.chance(UNKEYED_PERCENT)).then(|| format!("{owner}-{process}-{number}"));
    let deadline =
        Instant::now() + Duration::from_millis(client.knobs.publish_deadline_ms.unwrap_or_default());
    let mut open = vec![true; drafts.len()];
    for attempt in 0.. {
        let patience = Duration::from_millis(
            client.knobs.connect_timeout_ms + client.shared.plan.workload.extra_patience_ms,
        );
        let until = deadline.min(Instant::now() + patience);
        let results = timeout_at(until, request(client, drafts, key.as_deref())).await.ok().flatten();
        if let Some(results) = results.filter(|_| !client.random.chance(LOST_PERCENT)) {
            // A refusal says nothing about earlier attempts, and another attempt would repeat the refused
            // messages too.
            let is_only_attempt = key.is_none() || (attempt == 0 && results.iter().all(is_refusal));
            let mut results = results.iter();
            for (draft, is_open) in drafts.iter().zip(&mut open) {
                let own: Vec<&Value> = results.by_ref().take(draft.topics.len()).collect();
                *is_open = *is_open && !record(client, draft, &own, is_only_attempt);
            }
        }
        if !open.contains(&true) {
            return;
        }
        client.back_off().await;
        if key.is_none() || Instant::now() >= deadline {
            break;
        }
    }
    for (draft, _) in drafts.iter().zip(open).filter(|(_, is_open)| *is_open) {
        client.shared.record(What::Ended { publish: draft.publish, end: End::Unknown, receipts: Vec::new() });
    }
}

/// Records the result of a publish if the results of its topics decide it, and returns whether they do.
fn record(client: &HttpClient, draft: &Draft, results: &[&Value], is_only_attempt: bool) -> bool {
    let shared = &client.shared;
    let publish = draft.publish;
    if let Some(reused) = results.iter().find(|result| result["number"] == ErrorCode::NumberReused as u16) {
        shared.fail("P4", format!("{publish:?} has a key of its own, but got {reused}"));
    }
    let period = Period::until(shared.time_us());
    let has_moved =
        |topic: &usize| Anomaly::TopicLeft { topic: *topic, partition: None, period }.applies(shared.facts());
    // A retry with the same key has to be able to store what earlier attempts have not, unless topics change
    // their partitions.
    if let Some(passed) = results.iter().find(|result| result["number"] == ErrorCode::NumberPassed as u16)
        && !draft.topics.iter().any(has_moved)
    {
        shared.fail("P10", format!("no retry can store {publish:?} any more: {passed}"));
    }
    let is_refused = is_only_attempt && results.iter().copied().all(is_refusal);
    let (end, receipts) = match results.iter().map(|result| place(result)).collect() {
        Some(receipts) => (End::Stored, receipts),
        None if is_refused => (End::NotStored, Vec::new()),
        None => return false,
    };
    shared.record(What::Ended { publish, end, receipts });
    true
}

fn is_refusal(result: &Value) -> bool {
    result["outcome"] == "not_stored"
}

/// One attempt. Returns a receipt or a problem for each topic of each message.
async fn request(client: &mut HttpClient, drafts: &[Draft], key: Option<&str>) -> Option<Vec<Value>> {
    let text = |draft: &Draft| String::from_utf8_lossy(&draft.body).into_owned();
    let (path, body) = match drafts {
        [draft] if draft.keys.is_empty() => {
            let query = draft.ttl_ms.map(|ttl_ms| format!("?ttl_ms={ttl_ms}")).unwrap_or_default();
            (format!("/v1/publish/{}{query}", draft.name), text(draft))
        }
        _ => {
            let message = |draft: &Draft| {
                let mut message = json!({ "topic": draft.name, "text": text(draft) });
                if !draft.keys.is_empty() {
                    message["keys"] = json!(draft.keys);
                }
                if let Some(ttl_ms) = draft.ttl_ms {
                    message["ttl_ms"] = ttl_ms.into();
                }
                message
            };
            let messages: Vec<Value> = drafts.iter().map(message).collect();
            ("/v1/publish".to_owned(), json!({ "messages": messages }).to_string())
        }
    };
    let mut request = Request::post(path).header("content-type", "application/json");
    if let Some(key) = key {
        request = request.header("idempotency-key", key);
    }
    let response = client.send(ADMIN_PORT, request, body).await?;
    let (_, body) = client.finish(response).await?;
    let count = drafts.iter().map(|draft| draft.topics.len()).sum();
    let results = body["results"].as_array().cloned().unwrap_or_else(|| vec![body.clone(); count]);
    if results.len() != count {
        client.shared.fail("P2", format!("a request with {count} messages got {body}"));
        return None;
    }
    Some(results)
}
