//! What the application observes, in the notation of the scripts.

use super::line::Line;
use multibeam_client::session::NextEvent;
use multibeam_client::{ConnectionError, Event, PublishError, Published, QueueFull, Receipt, Session};
use std::time::UNIX_EPOCH;

pub(super) fn event(next: &NextEvent) -> Line {
    let event = match next {
        NextEvent::Event(event, _) => event,
        NextEvent::Wait => return Line::parse("none"),
        NextEvent::End => return Line::parse("end"),
    };
    match event {
        Event::Message(message) => Line::parse("message")
            .with("topic", &message.topic)
            .with("partition", message.partition.0)
            .with("position", message.position)
            .with("attempt", message.attempt)
            .with("time", message.time.duration_since(UNIX_EPOCH).unwrap().as_millis())
            .with_each("sender", &message.sender)
            .with_headers(message.headers.iter())
            .with_flag("last_value", message.last_value)
            .with("body", String::from_utf8_lossy(&message.body)),
        Event::Gap { partition, from, to, reason } => Line::parse("gap")
            .with("partition", partition.0)
            .with("from", from)
            .with("to", to)
            .with("reason", reason.label()),
        Event::Subscribed { parts } => parts.iter().fold(Line::parse("subscribed"), |line, part| {
            line.with("partition", part.partition.0)
                .with("from", part.from)
                .with("head", part.head)
                .with("count", part.replay_count)
                .with_flag("gap", part.gap)
        }),
        Event::Unreachable { partitions } => {
            Line::parse("unreachable").with_each("partition", partitions.iter().map(|partition| partition.0))
        }
        Event::Ended(error) => Line::parse("refused").with("code", error.number),
        other => panic!("scripts have no notation for {other:?}"),
    }
}

pub(super) fn result(name: &str, result: &Result<Published, PublishError>) -> Line {
    let error = match result {
        Ok(published) => {
            let receipts = published.receipts.iter().map(|Receipt { partition, position, replicas }| {
                format!("partition {} at {position} replicas {replicas}", partition.0)
            });
            return Line::parse(&format!("result {name} stored")).with_each("receipt", receipts);
        }
        Err(error) => error,
    };
    let (label, code) = match error {
        PublishError::Refused(refusal) => ("refused", Some(refusal.number)),
        PublishError::Keys(_) => ("keys", None),
        PublishError::Unknown => ("unconfirmed", None),
        PublishError::TimedOut => ("timed_out", None),
        PublishError::Expired => ("expired", None),
        PublishError::UserChanged { .. } => ("user_changed", None),
        PublishError::Closed => ("closed", None),
        _ => ("invalid", None),
    };
    failed(name, label, error.is_not_stored(), error.is_retryable()).with_each("code", code)
}

pub(super) fn queue_full(name: &str, full: &QueueFull) -> Line {
    failed(name, "queue_full", full.is_not_stored(), full.is_retryable())
}

fn failed(name: &str, error: &str, is_not_stored: bool, is_retryable: bool) -> Line {
    Line::parse(&format!("result {name} failed"))
        .with("error", error)
        .with("outcome", if is_not_stored { "not_stored" } else { "unknown" })
        .with_flag("retryable", is_retryable)
}

pub(super) fn status(session: &Session) -> Line {
    let (status, stats) = (session.status(), session.stats());
    let error = status.last_error.as_ref().map(|error| match error {
        ConnectionError::Bye { number, detail, .. } => format!("bye {number} {detail}").trim_end().to_owned(),
        ConnectionError::Rejected { number, .. } => format!("rejected {number}"),
        ConnectionError::TokenUnavailable { .. } | ConnectionError::TokenTooLong { .. } => "token".to_owned(),
        _ => "other".to_owned(),
    });
    Line::parse("status")
        .with_each("error", error)
        .with("state", format!("{:?}", status.state).to_lowercase())
        .with_each("server", &status.server)
        .with("failures", status.failures_in_row)
        .with("redirects", stats.redirects)
        .with("stored", stats.publishes_stored)
        .with("resent", stats.publishes_resent)
        .with("messages", stats.messages)
        .with("gaps", stats.gaps_reported)
        .with("duplicates", stats.duplicates_dropped)
        .with("silent_gaps", stats.silent_gaps)
}
