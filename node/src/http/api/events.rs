//! Converts the events of a subscription to JSON, and detects when the node ends the subscriber's connection.

use super::super::problem::Problem;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_client::{Client, CloseCode, ConnectionError, Cursor, Event, State};
use multibeam_wire::GoAwayReason;
use serde_json::{Value, json};

/// The client resumes at once after this close.
const TOPICS_MOVED: u16 = CloseCode::TopicsMoved as u16;

const DRAIN: u16 = GoAwayReason::Drain as u16;

/// `subscribed`: the topic or filter. Each event has a field `type`.
///
/// # Errors
/// The node has refused the subscription.
pub(super) fn to_json(subscribed: &str, event: &Event) -> Result<Value, Problem> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the enum is not exhaustive")]
    Ok(match event {
        Event::Message(message) => {
            let (field, body) = match str::from_utf8(&message.body) {
                Ok(text) => ("text", text.to_owned()),
                Err(_) => ("base64", STANDARD.encode(&message.body)),
            };
            let (partition, position) = (message.partition.to_string(), message.position.to_string());
            json!({
                "type": "message", "topic": message.topic.as_str(), "partition": partition, "position": position,
                field: body,
            })
        }
        Event::Gap { partition, from, to, reason } => json!({
            "type": "gap", "topic": subscribed, "partition": partition.to_string(), "from": from.to_string(),
            "to": to.to_string(), "reason": reason.label(),
        }),
        Event::Unreachable { partitions } => {
            let partitions: Vec<String> = partitions.iter().map(ToString::to_string).collect();
            json!({ "type": "unreachable", "topic": subscribed, "partitions": partitions })
        }
        Event::Ended(refusal) => return Err(refusal.into()),
        _ => json!({ "type": "subscribed", "topic": subscribed }),
    })
}

pub(super) fn cursor(text: &str) -> Result<Cursor, Problem> {
    text.parse().map_err(Problem::malformed)
}

/// Waits until the node does not serve the client any more. The caller has to ask again then, perhaps at another node.
pub(super) async fn ended(client: &Client) -> Problem {
    let mut status = client.status();
    loop {
        match (status.state, status.last_error) {
            (State::Stale, _) => {
                return Problem::unavailable("this node is cut off from its cluster; use another");
            }
            // The client was redirected, but it can only connect to this node.
            (_, Some(ConnectionError::Redirected { number: DRAIN, .. })) => {
                return Problem::closed(CloseCode::Shutdown, "this node is about to stop; use another");
            }
            (State::Connected, _)
            | (State::Connecting | State::Waiting, None)
            | (State::Connecting | State::Waiting, Some(ConnectionError::Bye { number: TOPICS_MOVED, .. })) =>
                {}
            (_, error) => return error.unwrap_or(ConnectionError::Closed).into(),
        }
        status = client.status_after(status.version).await;
    }
}
