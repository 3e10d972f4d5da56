//! Notices to the clients of this node that asked for them: publishes to the class with `on_connect`. Only the admin
//! server publishes to it.

use super::server::LIMITS;
use super::{Admin, BODY_TIMEOUT, failed, json, read_json};
use crate::control::Request;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::http::Receipt;
use multibeam_proto::{ClassSet, PublishRefusal, PublishRequest, ShardId, Stored};
use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::{Outcome, TopicName};
use serde::Deserialize;
use std::time::Duration;

/// The longest text as JSON, in which a byte may take six (`\u0000`), and the topic.
const JSON_BYTES_MAX: usize = 6 * BODY_BYTES_MAX + 4096;

/// Time for the home shard to answer: the default of `publish_deadline_ms` for clients.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(BODY_TIMEOUT.as_secs() + PUBLISH_TIMEOUT.as_secs() < LIMITS.answer.as_secs());

/// Body of `/publish`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Notice {
    topic: String,
    text: String,
}

pub(super) async fn publish(State(admin): State<Admin>, body: Body) -> Response {
    let Some(Notice { topic, text }) = read_json(body, JSON_BYTES_MAX).await else {
        return failed(
            StatusCode::BAD_REQUEST,
            r#"expected a body such as {"topic": "sys.news", "text": "maintenance at 22:00"}"#,
        );
    };
    if text.len() > BODY_BYTES_MAX {
        let error = format!(
            "the text is {} bytes long, but a message can have at most {BODY_BYTES_MAX} bytes",
            text.len()
        );
        return failed(StatusCode::PAYLOAD_TOO_LARGE, error);
    }
    let Some(classes) = admin.control.classes() else {
        return failed(StatusCode::SERVICE_UNAVAILABLE, "not published: this node belongs to no cluster yet");
    };
    let home = match home(&classes, admin.shards, &topic) {
        Ok(home) => home,
        Err(error) => return failed(StatusCode::BAD_REQUEST, error),
    };
    let request =
        PublishRequest { topic: topic.as_str().into(), body: text.into_bytes(), ..PublishRequest::default() };
    match store(&admin, home, request).await {
        Ok(Stored { partition, position, replicas }) => {
            json(StatusCode::OK, &Receipt::new(topic, partition, position, replicas.into()))
        }
        Err(error) => failed(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

/// Publishes. An error says whether the message may be stored nevertheless.
pub(super) async fn store(admin: &Admin, home: ShardId, request: PublishRequest) -> Result<Stored, String> {
    let refused = |why: &str| Err(format!("not published: {why}"));
    let unknown = |why: &str| Err(format!("the message may or may not be published: {why}"));
    if let Some(why) = lacks_lease(admin).await {
        return refused(&why);
    }
    let publish = admin.control.publish(home, request);
    match tokio::time::timeout(PUBLISH_TIMEOUT, publish).await {
        Ok(Some(Ok(stored))) => match lacks_lease(admin).await {
            None => Ok(stored),
            Some(why) => unknown(&why),
        },
        Ok(Some(Err(PublishRefusal { code, outcome: Outcome::NotStored }))) => refused(code.sentence()),
        Ok(Some(Err(PublishRefusal { code, outcome: Outcome::Unknown }))) => unknown(code.sentence()),
        Ok(None) => refused("the node has too many requests or is stopping; try again"),
        Err(_) => unknown(&format!(
            "the publish was not confirmed within {} s; check this node's health at /healthz",
            PUBLISH_TIMEOUT.as_secs()
        )),
    }
}

/// A node without a lease acknowledges nothing.
pub(super) async fn lacks_lease(admin: &Admin) -> Option<String> {
    match admin.cluster.ask(Request::LeaseStatus).await {
        Ok(lease) => lease.no_lease_reason(),
        Err(error) => Some(error.to_string()),
    }
}

/// The home shard of a topic for notices.
fn home(classes: &ClassSet, shards: u16, topic: &str) -> Result<ShardId, String> {
    TopicName::check(topic).map_err(|error| format!("invalid topic {topic:?}: {error}"))?;
    let Some(class) = classes.on_connect() else {
        return Err("notices are turned off, because no topic class has on_connect = true".to_owned());
    };
    if classes.class_of(topic).0 != class {
        let pattern = &classes.class(class).pattern;
        return Err(format!(
            "notices go to topics that match {pattern}, not to {topic}; use 'multibeam pub' for other topics"
        ));
    }
    Ok(classes.partition_of(topic).home(shards))
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_proto::{Class, built_in};

    #[test]
    fn notices_go_to_the_class_of_all_clients_only() {
        let classes = ClassSet::default();
        let partition = classes.partition_of("sys.news");
        assert_eq!(home(&classes, 8, "sys.news"), Ok(partition.home(8)));
        for (topic, part) in [("alarm.fire", "not to alarm.fire"), ("sys..x", "empty segment")] {
            let error = home(&classes, 8, topic).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
        let silent = built_in().into_iter().map(|class| Class { on_connect: false, ..class }).collect();
        let error = home(&ClassSet::new(silent).unwrap(), 8, "sys.news").unwrap_err();
        assert!(error.contains("on_connect = true"), "{error}");
    }
}
