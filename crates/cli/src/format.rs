//! Formats subscriptions, messages and gaps as text and as JSON.

use multibeam_client::{GapReason, Message, Offset, Part, PartitionId, Position};
use multibeam_wire::GapReason as Reported;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};
use time::OffsetDateTime;

/// A message as it is printed.
#[derive(Clone, Debug)]
pub(super) struct Printed<'a> {
    topic: &'a str,
    partition: PartitionId,
    position: Position,
    prev: Offset,
    skipped: bool,
    time: SystemTime,
    sender: Option<&'a str>,
    headers: BTreeMap<&'a str, &'a str>,
    is_last_value: bool,
    body: &'a [u8],
}

impl<'a> From<&'a Message> for Printed<'a> {
    fn from(message: &'a Message) -> Self {
        let Message {
            topic,
            partition,
            position,
            prev,
            skipped,
            time,
            sender,
            headers,
            is_last_value,
            body,
            ..
        } = message;
        Self {
            topic: topic.as_str(),
            partition: *partition,
            position: *position,
            prev: *prev,
            skipped: *skipped,
            time: *time,
            sender: sender.as_deref(),
            headers: headers.iter().collect(),
            is_last_value: *is_last_value,
            body,
        }
    }
}

impl Printed<'_> {
    /// Formats the message as one line, without a newline.
    pub(super) fn line(&self, json: bool) -> String {
        let Self { topic, position, body, .. } = *self;
        if !json {
            let skipped = if self.skipped { " (newest of several)" } else { "" };
            return format!("{topic} {position}{skipped} {}", printable(body));
        }
        let text = std::str::from_utf8(body).ok();
        one_line(&MessageLine {
            topic,
            partition: self.partition.to_string(),
            generation: position.generation.0,
            offset: position.offset.0,
            prev: self.prev.0,
            skipped: self.skipped,
            time: rfc_3339(self.time),
            sender: self.sender,
            headers: &self.headers,
            last_value: self.is_last_value,
            body: text,
            body_hex: text.is_none().then(|| hex(body)),
        })
    }
}

/// A message as a line of JSON. Like all `Line` types, it lists its fields in the order in which they are printed.
#[derive(Serialize)]
struct MessageLine<'a> {
    topic: &'a str,
    partition: String,
    generation: u64,
    offset: u64,
    prev: u64,
    #[serde(skip_serializing_if = "is_false")]
    skipped: bool,
    time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sender: Option<&'a str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: &'a BTreeMap<&'a str, &'a str>,
    #[serde(skip_serializing_if = "is_false")]
    last_value: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_hex: Option<String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_false(word: &bool) -> bool {
    !*word
}

/// Messages of a topic or filter that will not be delivered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap<'a> {
    /// The topic or filter.
    pub(super) name: &'a str,
    pub(super) partition: PartitionId,
    /// The last position before the gap.
    pub(super) from: Position,
    /// The last position inside the gap.
    pub(super) to: Position,
    /// The name of the reason, as in JSON.
    pub(super) reason: &'a str,
    /// The reason in words.
    pub(super) cause: &'a str,
}

/// The cause of a gap whose messages were evicted.
pub(super) const NOT_RETAINED: &str = "no longer retained";

const fn cause(reason: GapReason) -> &'static str {
    match reason {
        GapReason::Reported(Reported::Overflow) => NOT_RETAINED,
        GapReason::Reported(Reported::Generation) => {
            "the partition lost its history, for example in a restart"
        }
        GapReason::Reported(Reported::Uncertain) => "the topic was evicted, and may have had messages",
        GapReason::Reported(Reported::Conflated) => "a newer message replaced them",
        GapReason::Reported(Reported::Expired) => "their time to live ended",
        GapReason::Silent => "the node did not report this gap, which is a bug",
    }
}

impl<'a> Gap<'a> {
    pub(super) fn reported(
        name: &'a str,
        (partition, from, to): (PartitionId, Position, Position),
        reason: GapReason,
    ) -> Self {
        Self { name, partition, from, to, reason: reason.label(), cause: cause(reason) }
    }

    /// Formats the gap as one line, without a newline.
    pub(super) fn line(&self, json: bool) -> String {
        let Self { name, partition, from, to, reason, cause } = *self;
        if !json {
            return format!(
                "--- GAP in {name}: messages after {from} up to {to} are missing ({reason}: {cause}) ---"
            );
        }
        let (from, to, partition) = (from.into(), to.into(), partition.to_string());
        one_line(&GapLine { gap: GapFields { topic: name, partition, from, to, reason } })
    }
}

#[derive(Serialize)]
struct GapLine<'a> {
    gap: GapFields<'a>,
}

#[derive(Serialize)]
struct GapFields<'a> {
    topic: &'a str,
    partition: String,
    from: PositionFields,
    to: PositionFields,
    reason: &'a str,
}

#[derive(Serialize)]
struct PositionFields {
    generation: u64,
    offset: u64,
}

impl From<Position> for PositionFields {
    fn from(position: Position) -> Self {
        Self { generation: position.generation.0, offset: position.offset.0 }
    }
}

/// The partitions that a member of a group has now.
pub(super) fn assigned(name: &str, group: &str, parts: &[Part]) -> String {
    let partitions: Vec<_> = parts.iter().map(|part| part.partition.to_string()).collect();
    let list = if partitions.is_empty() { "none".to_owned() } else { partitions.join(", ") };
    format!("subscribed to {name} in group {group}; partitions of this member: {list}")
}

/// Formats the start of a subscription as one line, without a newline.
pub(super) fn subscribed(json: bool, name: &str, parts: &[Part]) -> String {
    let count = parts.iter().map(|part| part.replay_count).sum();
    let gap = parts.iter().any(|part| part.gap);
    if json {
        let parts = parts.iter().map(|part| PartFields {
            partition: part.partition.to_string(),
            from: part.from.into(),
            to: part.head.into(),
            count: part.replay_count,
            gap: part.gap,
        });
        return one_line(&SubscribedLine {
            subscribed: SubscribedFields { topic: name, count, gap, parts: parts.collect() },
        });
    }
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

/// Formats the unreachable partitions of a subscription as one line, without a newline.
pub(super) fn unreachable(json: bool, name: &str, partitions: &[PartitionId]) -> String {
    if json {
        let partitions = partitions.iter().map(PartitionId::to_string).collect();
        return one_line(&UnreachableLine { unreachable: UnreachableFields { topic: name, partitions } });
    }
    let what = match partitions.len() {
        1 => "a partition".to_owned(),
        count => format!("{count} partitions"),
    };
    format!("can't reach any node with {what} of {name}; delivery continues when one is back")
}

#[derive(Serialize)]
struct UnreachableLine<'a> {
    unreachable: UnreachableFields<'a>,
}

#[derive(Serialize)]
struct UnreachableFields<'a> {
    topic: &'a str,
    partitions: Vec<String>,
}

#[derive(Serialize)]
struct SubscribedLine<'a> {
    subscribed: SubscribedFields<'a>,
}

#[derive(Serialize)]
struct SubscribedFields<'a> {
    topic: &'a str,
    /// Number of retained messages that are replayed first, as far as the node knew.
    count: u64,
    /// Some messages after the cursor are no longer retained.
    gap: bool,
    parts: Vec<PartFields>,
}

#[derive(Serialize)]
struct PartFields {
    partition: String,
    from: PositionFields,
    to: PositionFields,
    count: u64,
    gap: bool,
}

/// Strings, numbers and lists of them always have a form in JSON.
fn one_line(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// Formats a time in UTC with milliseconds. Times after the year 9999 are printed as its end.
fn rfc_3339(time: SystemTime) -> String {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let time =
        OffsetDateTime::UNIX_EPOCH.saturating_add(since_epoch.try_into().unwrap_or(time::Duration::MAX));
    let (hour, minute, second, millisecond) = time.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{millisecond:03}Z", time.date())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Escapes the characters that could control a terminal or break the line.
fn printable(body: &[u8]) -> String {
    let visible = |c: char| if c.is_control() && c != '\t' { char::REPLACEMENT_CHARACTER } else { c };
    String::from_utf8_lossy(body).chars().map(visible).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::time::Duration;

    fn printed(body: &[u8]) -> Printed<'_> {
        let (partition, position) = (PartitionId(3 << 16 | 9), Position::new(2, 7));
        let time = UNIX_EPOCH + Duration::from_millis(1_798_102_805_040);
        Printed {
            topic: "a.b",
            partition,
            position,
            prev: Offset(3),
            skipped: false,
            time,
            sender: None,
            headers: BTreeMap::new(),
            is_last_value: false,
            body,
        }
    }

    #[test]
    fn any_body_fits_in_a_line() {
        for (body, key, value) in [
            (&b"hello"[..], "body", "hello"),
            (b"a\nb\"", "body", "a\nb\""),
            (b"\xff\x01", "body_hex", "ff01"),
            (b"", "body", ""),
        ] {
            let line = printed(body).line(true);
            assert!(!line.contains('\n'), "{line}");
            let mut expected =
                json!({ "topic": "a.b", "partition": "3/9", "generation": 2, "offset": 7, "prev": 3 });
            expected["time"] = "2026-12-24T09:00:05.040Z".into();
            expected[key] = value.into();
            assert_eq!(serde_json::from_str::<Value>(&line).unwrap(), expected);
        }
        let line = printed(b"x\n\x1b[2Jy").line(false);
        assert_eq!(line, "a.b 2:7 x\u{fffd}\u{fffd}[2Jy");
        assert_eq!(Printed { skipped: true, ..printed(b"x") }.line(false), "a.b 2:7 (newest of several) x");
    }

    #[test]
    fn subscribed_line_shows_start_position_and_replay() {
        let part = |offset: u64, count: u64, gap: bool| Part {
            partition: PartitionId(0),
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
                "subscribed to x, starting after 1:4, newest message at 1:9; replaying 3 retained messages; earlier messages are no longer retained",
            ),
            (
                vec![part(9, 3, false), part(4, 0, false)],
                "subscribed to x, in 2 partitions; replaying 3 retained messages",
            ),
        ] {
            assert_eq!(subscribed(false, "x", &parts), expected);
        }
        let line: Value =
            serde_json::from_str(&subscribed(true, "x", &[part(9, 3, true), part(4, 0, false)])).unwrap();
        let subscribed = &line["subscribed"];
        assert_eq!((&subscribed["count"], &subscribed["gap"]), (&json!(3), &json!(true)));
        assert_eq!(
            (&subscribed["parts"][0]["count"], &subscribed["parts"][1]["gap"]),
            (&json!(3), &json!(false))
        );
        assert_eq!(subscribed["parts"][0]["to"], json!({ "generation": 1, "offset": 9 }));
    }
}
