//! `POST /v1/publish/{topic}` and `POST /v1/publish`: store one message or many.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::{Admin, BODY_TIMEOUT, json};
use super::clients::hash;
use super::query;
use crate::control::Request;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_client::{Client, PartitionId, ProducerId, Publish, PublishError, Published, Receipt};
use multibeam_wire::ErrorCode;
use multibeam_wire::limits::{BODY_BYTES_MAX, DEDUP_WINDOW};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

/// Body of a request with many messages. The longest message fits as JSON, in which a byte may take six.
const BATCH_BYTES_MAX: usize = 512 * 1024;

const KEY_BYTES_MAX: usize = 255;

const _: () = assert!(6 * BODY_BYTES_MAX < BATCH_BYTES_MAX);

/// What a publish has besides its topic and body.
#[derive(Default)]
struct Options {
    ttl_ms: Option<NonZeroU32>,
    headers: Vec<(String, String)>,
    is_last_value: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch {
    messages: Vec<Message>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Message {
    topic: String,
    text: Option<String>,
    base64: Option<String>,
    keys: Option<Vec<String>>,
    ttl_ms: Option<NonZeroU32>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(default)]
    last_value: bool,
}

/// What became of the message for one topic.
#[derive(Serialize)]
#[serde(untagged)]
enum Outcome {
    Stored {
        topic: String,
        partition: String,
        position: String,
        replicas: u32,
    },
    Failed {
        topic: String,
        #[serde(flatten)]
        problem: Problem,
    },
}

pub(super) async fn one(
    State(admin): State<Admin>,
    caller: Caller,
    topic: Result<Path<String>, PathRejection>,
    options: Result<Query<Vec<(String, String)>>, QueryRejection>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let _share = admin.api.requests.take(&caller)?;
    let Path(topic) =
        topic.map_err(|rejection| Problem::refused(ErrorCode::TopicInvalid, rejection.body_text()))?;
    let (options, body) = (Options::from_query(query(options)?)?, read(body, BODY_BYTES_MAX).await?);
    let client = publisher(&admin, &caller, &headers).await?;
    let result = client.publish_with(options.apply(Publish::to(&topic, body))).await;
    match outcomes(vec![topic], &result).pop() {
        Some(Outcome::Failed { problem, .. }) => Err(problem),
        stored => Ok(json(StatusCode::OK, &stored)),
    }
}

pub(super) async fn many(
    State(admin): State<Admin>,
    caller: Caller,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let _share = admin.api.requests.take(&caller)?;
    let batch = serde_json::from_slice(&read(body, BATCH_BYTES_MAX).await?).map_err(|error| {
        Problem::malformed(format!(
            r#"{error}; expected {{"messages": [{{"topic": "alarm.fire", "text": "roof"}}]}}"#
        ))
    });
    let Batch { messages } = batch?;
    // The node must remember all messages of a request to deduplicate them when the request is repeated.
    if !(1..=DEDUP_WINDOW).contains(&messages.iter().map(|message| message.topics().count()).sum()) {
        return Err(Problem::malformed(format!(
            "a request has 1 to {DEDUP_WINDOW} messages; each key counts"
        )));
    }
    let topics: Vec<Vec<String>> = messages.iter().map(|message| message.topics().collect()).collect();
    let publishes = messages.into_iter().map(Message::publish).collect::<Result<Vec<_>, _>>()?;
    let client = publisher(&admin, &caller, &headers).await?;
    let sent: Vec<_> = publishes.into_iter().map(|publish| client.publish_with(publish)).collect();
    let mut results = Vec::new();
    for (topics, publishing) in topics.into_iter().zip(sent) {
        results.extend(outcomes(topics, &publishing.await));
    }
    let is_stored = results.iter().all(|outcome| matches!(outcome, Outcome::Stored { .. }));
    let status = if is_stored { StatusCode::OK } else { StatusCode::MULTI_STATUS };
    Ok(json(status, &serde_json::json!({ "results": results })))
}

impl Message {
    fn topics(&self) -> impl Iterator<Item = String> {
        let keys = self.keys.as_deref().unwrap_or_default();
        let with_keys = keys.iter().map(|key| self.topic.replacen('*', key, 1));
        with_keys.chain(keys.is_empty().then(|| self.topic.clone()))
    }

    fn publish(self) -> Result<Publish, Problem> {
        let body = match (self.text, self.base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(text)) => {
                STANDARD.decode(text).map_err(|error| Problem::malformed(format!("base64: {error}")))?
            }
            _ => return Err(Problem::malformed("a message has either text or base64")),
        };
        let publish = match self.keys {
            None => Publish::to(self.topic, body),
            Some(keys) => Publish::to_each(self.topic, keys, body),
        };
        let headers = self.headers.into_iter().collect();
        Ok(Options { ttl_ms: self.ttl_ms, headers, is_last_value: self.last_value }.apply(publish))
    }
}

impl Options {
    fn from_query(parameters: Vec<(String, String)>) -> Result<Self, Problem> {
        let mut options = Self::default();
        for (name, value) in parameters {
            let expected = |what: &str| Problem::malformed(format!("{name} must be {what}"));
            match name.as_str() {
                "ttl_ms" => options.ttl_ms = Some(value.parse().map_err(|_| expected("1 to 4294967295"))?),
                "last_value" => {
                    options.is_last_value = value.parse().map_err(|_| expected("true or false"))?
                }
                "header" => {
                    let (name, value) = value.split_once(':').ok_or_else(|| expected("NAME:VALUE"))?;
                    options.headers.push((name.to_owned(), value.to_owned()));
                }
                _ => return Err(Problem::malformed("the parameters are ttl_ms, header and last_value")),
            }
        }
        Ok(options)
    }

    fn apply(self, mut publish: Publish) -> Publish {
        if let Some(ttl_ms) = self.ttl_ms {
            publish = publish.ttl(Duration::from_millis(ttl_ms.get().into()));
        }
        for (name, value) in &self.headers {
            publish = publish.header(name, value);
        }
        if self.is_last_value { publish.last_value() } else { publish }
    }
}

async fn read(body: Body, bytes_max: usize) -> Result<Bytes, Problem> {
    let problem = match tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, bytes_max)).await {
        Ok(Ok(bytes)) => return Ok(bytes),
        Ok(Err(_)) => {
            Problem::refused(ErrorCode::BodyTooLong, format!("the body may have {bytes_max} bytes"))
        }
        Err(_) => {
            let error = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            Problem::new(StatusCode::REQUEST_TIMEOUT, error)
        }
    };
    Err(problem.with_outcome(true))
}

/// With an `Idempotency-Key`, the messages have the same producer and sequence numbers whenever the request is
/// repeated, at any node. The id of the cluster keeps other clients from deriving that producer.
async fn publisher(admin: &Admin, caller: &Caller, headers: &HeaderMap) -> Result<Client, Problem> {
    let Some(key) = headers.get("idempotency-key") else { return Ok(admin.api.publisher(caller)) };
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(Problem::malformed(format!("Idempotency-Key must have 1 to {KEY_BYTES_MAX} bytes")));
    }
    let cluster = admin.cluster.ask(Request::ClusterId).await.map_err(Problem::unavailable)?.0;
    if cluster == 0 {
        return Err(Problem::unavailable("this node belongs to no cluster yet").with_outcome(true));
    }
    let subject = caller.authorization().map_or("", |authorization| &authorization.subject);
    let producer = hash(&[&cluster.to_le_bytes(), subject.as_bytes(), key.as_bytes()]);
    Ok(admin.api.client(caller, Some(ProducerId(producer))))
}

/// The outcome for each topic of one publish.
fn outcomes(topics: Vec<String>, result: &Result<Published, PublishError>) -> Vec<Outcome> {
    let of_topic = |at: usize| match result {
        Ok(published) => {
            published.receipts.get(at).copied().ok_or_else(|| Problem::unavailable("no receipt"))
        }
        Err(PublishError::Keys(error)) if let Some(result) = error.results.get(at) => result
            .as_ref()
            .copied()
            .map_err(|refusal| Problem::from(refusal).with_outcome(refusal.is_not_stored())),
        Err(error) => Err(error.into()),
    };
    let outcome = |(at, topic)| match of_topic(at) {
        Ok(Receipt { partition, position, replicas }) => Outcome::Stored {
            topic,
            partition: PartitionId(partition).to_string(),
            position: position.to_string(),
            replicas,
        },
        Err(problem) => Outcome::Failed { topic, problem },
    };
    topics.into_iter().enumerate().map(outcome).collect()
}
