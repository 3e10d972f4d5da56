//! Notices to the clients of this node that asked for them: publishes to the class with `on_connect`. Only
//! the admin server publishes to it.

use super::caller::Caller;
use super::types::NoticeRequest;
use super::{Admin, failed, json, operator, read_json};
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_broker::commands::call::CallMessage;
use multibeam_model::class::ClassSet;
use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::{TopicError, TopicName};

/// The longest text as JSON, in which a byte may take six (`\u0000`), and the topic.
const JSON_BYTES_MAX: usize = 6 * BODY_BYTES_MAX + 4096;

/// `POST /publish`: publishes a notice, and answers with its receipt.
pub(super) async fn publish(State(admin): State<Admin>, caller: Caller, body: Body) -> Response {
    let Some(NoticeRequest { topic, text }) = read_json(body, JSON_BYTES_MAX).await else {
        return failed(
            StatusCode::BAD_REQUEST,
            r#"expected a body such as {"topic": "$notice.news", "text": "maintenance at 22:00"}"#,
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
    if let Err(error) = check_topic(&classes, &topic) {
        return failed(StatusCode::BAD_REQUEST, error.to_string());
    }
    let message = CallMessage { topic, body: text.into_bytes(), ..CallMessage::default() };
    match operator::publish(&admin, &caller, message).await {
        Ok(receipt) => json(StatusCode::OK, &receipt),
        Err(error) => failed(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

/// Why a notice can't go to a topic.
#[derive(Debug, thiserror::Error)]
enum NoticeTopicError {
    #[error("invalid topic {topic:?}: {error}")]
    Invalid { topic: String, error: TopicError },
    #[error("notices are turned off, because no topic class has on_connect = true")]
    TurnedOff,
    #[error(
        "notices go to topics that match {pattern}, not to {topic}; use 'multibeam pub' for other topics"
    )]
    OtherClass { topic: String, pattern: String },
}

/// Fails unless the topic is one for notices.
fn check_topic(classes: &ClassSet, topic: &str) -> Result<(), NoticeTopicError> {
    TopicName::check(topic).map_err(|error| NoticeTopicError::Invalid { topic: topic.to_owned(), error })?;
    let class = classes.on_connect().ok_or(NoticeTopicError::TurnedOff)?;
    if classes.class_of(topic).0 != class {
        let pattern = classes.class(class).pattern.to_string();
        return Err(NoticeTopicError::OtherClass { topic: topic.to_owned(), pattern });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::{Class, built_in};

    #[test]
    fn notices_go_to_the_class_of_all_clients_only() {
        let classes = ClassSet::default();
        check_topic(&classes, "$notice.news").unwrap();
        for (topic, part) in [("alarm.fire", "not to alarm.fire"), ("$notice..x", "empty segment")] {
            let error = check_topic(&classes, topic).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
        let silent = built_in().into_iter().map(|class| Class { on_connect: false, ..class }).collect();
        let error = check_topic(&ClassSet::new(silent).unwrap(), "$notice.news").unwrap_err().to_string();
        assert!(error.contains("on_connect = true"), "{error}");
    }
}
