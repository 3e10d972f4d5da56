//! Converts the events of a subscription to JSON, and detects when the node ends the subscriber's connection.

use super::super::problem::Problem;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_client::{Client, CloseCode, ConnectionError, Cursor, Event, Message, State};
use multibeam_wire::GoAwayReason;
use serde_json::{Value, json};
use std::time::{SystemTime, UNIX_EPOCH};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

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
        Event::Message(message) => message_json(message),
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

fn message_json(message: &Message) -> Value {
    let (field, body) = match str::from_utf8(&message.body) {
        Ok(text) => ("text", text.to_owned()),
        Err(_) => ("base64", STANDARD.encode(&message.body)),
    };
    let (partition, position) = (message.partition.to_string(), message.position.to_string());
    let mut json = json!({
        "type": "message", "topic": message.topic.as_str(), "partition": partition, "position": position,
        "time": time_text(message.time), field: body,
    });
    if let Some(sender) = message.sender.as_deref() {
        json["sender"] = sender.into();
    }
    if !message.headers.is_empty() {
        json["headers"] = message.headers.iter().collect();
    }
    if message.is_last_value {
        json["last_value"] = true.into();
    }
    json
}

/// RFC 3339 in UTC, always with three decimals, so that times can be compared as strings.
fn time_text(time: SystemTime) -> String {
    let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().cast_signed();
    let time = OffsetDateTime::from_unix_timestamp_nanos(nanos).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (hour, minute, second, milli) = time.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", time.date())
}

/// Parses the parameter `since`.
pub(super) fn since(text: &str) -> Result<SystemTime, Problem> {
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| {
        Problem::malformed(
            "since must be an RFC 3339 time, such as 2026-05-04T12:00:00Z; in a URL, write + as %2B",
        )
    })?;
    Ok(UNIX_EPOCH.max(time.into()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_with_any_offset_and_written_in_utc_with_milliseconds() {
        for (given, written) in [
            ("2026-05-04T03:02:01Z", "2026-05-04T03:02:01.000Z"),
            ("2026-01-01T01:30:00.05+02:00", "2025-12-31T23:30:00.050Z"),
            ("1900-01-01T00:00:00Z", "1970-01-01T00:00:00.000Z"),
        ] {
            assert_eq!(time_text(since(given).unwrap()), written);
        }
        assert!(since("2026-05-04").is_err());
    }
}
