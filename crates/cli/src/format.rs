//! Formats the events of a subscription as lines of text or JSON, without the newline.
//!
//! The JSON is written by [`multibeam_broker::http`], so it is the same as that of the HTTP API.

use multibeam_broker::http;
use multibeam_client::{GapReason, Message, Part, PartitionId, Position};
use multibeam_wire::{GapReason as Reported, Headers, Metadata};
use std::time::UNIX_EPOCH;

pub(super) fn message(json: bool, message: &Message) -> String {
    let Message { topic, position, body, .. } = message;
    if !json {
        let skipped = if message.skipped { " (newest of several)" } else { "" };
        return format!("{topic} {position}{skipped} {}", printable(body));
    }
    let mut headers = Vec::new();
    let metadata = Metadata {
        time_ms: message.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        sender: message.sender.as_deref(),
        headers: Headers::encode(message.headers.iter(), &mut headers),
        is_last_value: message.last_value,
    };
    let topic = topic.as_str();
    let partition = partition(message.partition);
    json_line(http::Event::Message(http::Message { topic, partition, position: *position, metadata, body }))
}

/// Messages of a topic or filter that will not be delivered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap<'a> {
    /// The topic or filter.
    pub(super) topic: &'a str,
    pub(super) partition: PartitionId,
    /// The last position before the gap.
    pub(super) from: Position,
    /// The last position inside the gap.
    pub(super) to: Position,
    pub(super) reason: GapReason,
}

impl Gap<'_> {
    pub(super) fn line(&self, json: bool) -> String {
        let Self { topic, from, to, .. } = *self;
        let reason = self.reason.label();
        let cause = cause(self.reason);
        if json {
            return json_line(http::Event::Gap {
                topic,
                partition: partition(self.partition),
                from,
                to,
                reason,
            });
        }
        format!(
            "--- gap in {topic}: messages after {from} up to {to} were not delivered, because \
             {cause} ({reason}) ---"
        )
    }
}

const fn cause(reason: GapReason) -> &'static str {
    match reason {
        GapReason::Reported(Reported::Overflow) => "they are no longer retained",
        GapReason::Reported(Reported::Generation) => "the server lost them, for example in a restart",
        GapReason::Reported(Reported::Uncertain) => {
            "any messages in this range were evicted with their topic, or lost to a damaged disk"
        }
        GapReason::Reported(Reported::Conflated) => "a newer message replaced them",
        GapReason::Reported(Reported::Expired) => "they expired",
        GapReason::Silent => "of a bug in the server; please report it",
    }
}

/// The share that a member of a group has now.
pub(super) fn assigned(name: &str, group: &str, parts: &[Part]) -> String {
    format!("subscribed to {name} in group {group}; lanes of this member: {}", parts.len())
}

/// The start of a subscription.
pub(super) fn subscribed(json: bool, name: &str, parts: &[Part]) -> String {
    if json {
        let generation = parts.iter().map(|part| part.head.generation).max();
        return json_line(http::Event::Subscribed { topic: name, generation });
    }
    let count = parts.iter().map(|part| part.replay_count).sum();
    let gap = parts.iter().any(|part| part.gap);
    let start = match parts {
        [part] if part.from == part.head => format!(", starting after {}", part.from),
        [part] => format!(", starting after {}, newest message at {}", part.from, part.head),
        parts => format!(", in {} partitions", parts.len()),
    };
    let replay = match count {
        // The node does not know yet how many.
        0 if parts.iter().any(|part| part.head > part.from) => "; stored messages come first".to_owned(),
        0 => String::new(),
        1 => "; replaying 1 retained message".to_owned(),
        count => format!("; replaying {count} retained messages"),
    };
    let gone = if gap { "; earlier messages are no longer retained" } else { "" };
    format!("subscribed to {name}{start}{replay}{gone}")
}

/// The partitions of a subscription that can't be reached.
pub(super) fn unreachable(json: bool, name: &str, partitions: &[PartitionId]) -> String {
    if json {
        let partitions: Vec<_> = partitions.iter().copied().map(partition).collect();
        return json_line(http::Event::Unreachable { topic: name, partitions: &partitions });
    }
    let what = match partitions.len() {
        1 => "a partition".to_owned(),
        count => format!("{count} partitions"),
    };
    format!("can't reach the nodes that store {what} of {name}; delivery continues when one of them is back")
}

pub(super) fn partition(partition: PartitionId) -> multibeam_model::class::PartitionId {
    multibeam_model::class::PartitionId::from_number(partition.0)
}

fn json_line(event: http::Event<'_>) -> String {
    let mut line = Vec::new();
    event.write(&mut line);
    String::from_utf8(line).expect("JSON is UTF-8")
}

/// Escapes the characters that could control a terminal or break the line.
fn printable(body: &[u8]) -> String {
    let visible = |c: char| {
        if crate::terminal::controls_terminal(c) && c != '\t' { char::REPLACEMENT_CHARACTER } else { c }
    };
    String::from_utf8_lossy(body).chars().map(visible).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_of_a_body_do_not_reach_the_terminal() {
        assert_eq!(printable(b"x\n\x1b[2Jy\t\xff"), "x\u{fffd}\u{fffd}[2Jy\t\u{fffd}");
    }

    #[test]
    fn subscribed_line_shows_start_position_and_replay() {
        let part = |offset: u64, count: u64, gap: bool| Part {
            partition: PartitionId(0),
            lane: 0,
            from: Position::new(1, 4),
            head: Position::new(1, offset),
            replay_count: count,
            gap,
        };
        for (parts, expected) in [
            (vec![part(4, 0, false)], "subscribed to x, starting after 1:4"),
            (
                vec![part(9, 0, false)],
                "subscribed to x, starting after 1:4, newest message at 1:9; stored messages come first",
            ),
            (
                vec![part(5, 1, false)],
                "subscribed to x, starting after 1:4, newest message at 1:5; replaying 1 retained message",
            ),
            (
                vec![part(9, 3, true)],
                "subscribed to x, starting after 1:4, newest message at 1:9; replaying 3 retained messages; \
                 earlier messages are no longer retained",
            ),
            (
                vec![part(9, 3, false), part(4, 0, false)],
                "subscribed to x, in 2 partitions; replaying 3 retained messages",
            ),
        ] {
            assert_eq!(subscribed(false, "x", &parts), expected);
        }
    }
}
