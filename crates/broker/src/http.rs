//! The JSON form of events, receipts and errors, which the HTTP API, event streams and the command line all
//! use.
//!
//! The module also maps codes to HTTP statuses, and finds the token in a request.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_model::class::PartitionId;
use multibeam_wire::{
    self as wire, CloseClass, CloseCode, ErrorCode, Generation, Metadata, Outcome, Position,
};
use serde::Serialize;
use smol_str::{SmolStr, ToSmolStr};
use std::fmt::{self, Write};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// An event of a subscription. `topic` is the subscribed topic or filter.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// `generation` is the latest one of the partitions, which tells since when the node knows the history.
    Subscribed {
        topic: &'a str,
        generation: Option<Generation>,
    },
    Message(Message<'a>),
    Gap {
        topic: &'a str,
        partition: PartitionId,
        from: Position,
        to: Position,
        reason: &'static str,
    },
    Unreachable {
        topic: &'a str,
        partitions: &'a [PartitionId],
    },
}

#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// The topic that it was published to.
    pub topic: &'a str,
    pub partition: PartitionId,
    pub position: Position,
    pub metadata: Metadata<'a>,
    pub body: &'a [u8],
}

/// Where a message was stored.
#[derive(Clone, Debug, Serialize, serde::Deserialize)]
pub struct Receipt {
    pub topic: SmolStr,
    pub partition: SmolStr,
    pub position: SmolStr,
    pub replicas: u32,
}

impl Receipt {
    #[must_use]
    pub fn new(topic: impl Into<SmolStr>, partition: PartitionId, position: Position, replicas: u32) -> Self {
        let partition = wire::PartitionId(partition.number()).to_smolstr();
        Self { topic: topic.into(), partition, position: position.to_smolstr(), replicas }
    }
}

/// Why a request, or one message of it, failed.
#[derive(Clone, Debug, Serialize)]
pub struct ErrorBody {
    /// What happened and what to do, for people.
    pub error: String,
    #[serde(flatten)]
    pub code: Option<Code>,
    /// Only for a publish: `not_stored` if the message is certainly not stored, and `unknown` if it may be.
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
}

impl ErrorBody {
    #[must_use]
    pub fn new(error: impl ToString, code: Option<Code>) -> Self {
        Self { error: error.to_string(), code, outcome: None }
    }

    #[must_use]
    pub fn with_outcome(self, outcome: Outcome) -> Self {
        let outcome = match outcome {
            Outcome::NotStored => "not_stored",
            Outcome::Unknown => "unknown",
        };
        Self { outcome: Some(outcome), ..self }
    }
}

/// An error code or a close code of the protocol.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Code {
    /// Such as `FORBIDDEN`.
    #[serde(rename = "code")]
    pub name: &'static str,
    pub number: u16,
}

impl From<ErrorCode> for Code {
    fn from(code: ErrorCode) -> Self {
        Self { name: code.label(), number: code as u16 }
    }
}

impl From<CloseCode> for Code {
    fn from(code: CloseCode) -> Self {
        Self { name: code.label(), number: code as u16 }
    }
}

/// The result of publishing one message to one topic.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum PublishResult {
    Stored(Receipt),
    Failed {
        topic: String,
        #[serde(flatten)]
        error: ErrorBody,
    },
}

/// How the body of a message is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyEncoding {
    /// As a string, in which one byte takes up to six.
    Text,
    Base64,
}

/// The parameter `since` is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the parameter since must be an RFC 3339 time, such as 2026-05-04T12:00:00Z; in a URL, write + as %2B"
)]
pub struct SinceError;

/// `EventSource` can't set headers, so a token may be in this cookie.
const COOKIE: &str = "multibeam_token=";

/// The token in the value of `Authorization`. Anything else counts as a malformed token, and not as a missing
/// one.
#[must_use]
pub fn bearer_token(value: &[u8]) -> &str {
    match str::from_utf8(value).ok().and_then(|value| value.trim().split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        Some(_) | None => "-",
    }
}

/// The token in the values of all `Cookie` headers. Other cookies of the host may contain any bytes.
pub fn cookie_token<'a>(values: impl Iterator<Item = &'a [u8]>) -> Option<&'a str> {
    let mut cookies = values.flat_map(|list| list.split(|byte| *byte == b';'));
    let token = cookies.find_map(|cookie| str::from_utf8(cookie).ok()?.trim().strip_prefix(COOKIE));
    token.filter(|token| !token.is_empty())
}

impl Event<'_> {
    /// The value of its field `type`.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Subscribed { .. } => "subscribed",
            Self::Message(_) => "message",
            Self::Gap { .. } => "gap",
            Self::Unreachable { .. } => "unreachable",
        }
    }

    /// Appends the event as a JSON object without a line break.
    pub fn write(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Message(message) => {
                message.write_head(out).write(message.body, out);
                out.push(b'"');
            }
            Self::Subscribed { topic, generation } => {
                self.write_start(topic, out);
                if let Some(generation) = generation {
                    write_history_since(generation, out);
                }
            }
            Self::Gap { topic, partition, from, to, reason } => {
                self.write_start(topic, out);
                let partition = wire::PartitionId(partition.number());
                put(
                    out,
                    format_args!(
                        r#","partition":"{partition}","from":"{from}","to":"{to}","reason":"{reason}""#
                    ),
                );
            }
            Self::Unreachable { topic, partitions } => {
                self.write_start(topic, out);
                out.extend_from_slice(br#","partitions":["#);
                for (at, partition) in partitions.iter().enumerate() {
                    let comma = if at > 0 { "," } else { "" };
                    put(out, format_args!(r#"{comma}"{}""#, wire::PartitionId(partition.number())));
                }
                out.push(b']');
            }
        }
        out.push(b'}');
    }

    fn write_start(&self, topic: &str, out: &mut Vec<u8>) {
        put(out, format_args!(r#"{{"type":"{}","topic":"#, self.name()));
        put_string(topic, out);
    }
}

impl Message<'_> {
    /// Appends all of the JSON object that comes before the body. The body and `"}` have to follow.
    pub fn write_head(&self, out: &mut Vec<u8>) -> BodyEncoding {
        self.write_fields(out);
        let encoding =
            if str::from_utf8(self.body).is_ok() { BodyEncoding::Text } else { BodyEncoding::Base64 };
        encoding.write_name(out);
        encoding
    }

    /// Appends all of the JSON object that comes before the field with the body.
    pub fn write_fields(&self, out: &mut Vec<u8>) {
        let Metadata { time_ms, sender, headers, is_last_value } = self.metadata;
        Event::Message(*self).write_start(self.topic, out);
        let partition = wire::PartitionId(self.partition.number());
        let position = self.position;
        put(
            out,
            format_args!(
                r#","partition":"{partition}","position":"{position}","time":"{}""#,
                time_text(time_ms)
            ),
        );
        if let Some(sender) = sender {
            out.extend_from_slice(br#","sender":"#);
            put_string(sender, out);
        }
        for (at, (name, value)) in headers.iter().enumerate() {
            out.extend_from_slice(if at == 0 { br#","headers":{"# } else { b"," });
            put_string(name, out);
            out.push(b':');
            put_string(value, out);
        }
        if !headers.is_empty() {
            out.push(b'}');
        }
        if is_last_value {
            out.extend_from_slice(br#","last_value":true"#);
        }
    }
}

impl BodyEncoding {
    /// Appends the field for a body, up to its opening quote.
    pub(crate) fn write_name(self, out: &mut Vec<u8>) {
        out.extend_from_slice(match self {
            Self::Text => br#","text":""#,
            Self::Base64 => br#","base64":""#,
        });
    }

    /// Appends a piece of a body. The length of each piece but the last has to be a multiple of three.
    pub fn write(self, piece: &[u8], out: &mut Vec<u8>) {
        match self {
            Self::Text => escape(piece, out),
            Self::Base64 => {
                let start = out.len();
                out.resize(start + piece.len().div_ceil(3) * 4, 0);
                STANDARD.encode_slice(piece, &mut out[start..]).expect("the space was reserved");
            }
        }
    }
}

/// Appends a JSON string.
pub fn put_string(text: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    escape(text.as_bytes(), out);
    out.push(b'"');
}

/// Works on bytes, unlike `serde_json`, so that a long text can be cut anywhere.
fn escape(text: &[u8], out: &mut Vec<u8>) {
    const CHUNK_BYTES: usize = 32;
    let is_special = |byte: u8| matches!(byte, ..0x20 | b'"' | b'\\');
    out.reserve(text.len());
    for chunk in text.chunks(CHUNK_BYTES) {
        // Without an early exit, the compiler checks all bytes at once.
        if !chunk.iter().fold(false, |found, byte| found | is_special(*byte)) {
            out.extend_from_slice(chunk);
            continue;
        }
        // Text such as JSON has many short runs, for each of which a copy would cost a call.
        let (mut escaped, mut end) = ([0; 6 * CHUNK_BYTES], 0);
        let mut add = |bytes: &[u8]| {
            escaped[end..end + bytes.len()].copy_from_slice(bytes);
            end += bytes.len();
        };
        for &byte in chunk {
            match byte {
                _ if !is_special(byte) => add(&[byte]),
                b'"' | b'\\' => add(&[b'\\', byte]),
                b'\n' => add(br"\n"),
                b'\r' => add(br"\r"),
                b'\t' => add(br"\t"),
                _ => add(&[
                    b'\\',
                    b'u',
                    b'0',
                    b'0',
                    b'0' + byte / 16,
                    b"0123456789abcdef"[usize::from(byte % 16)],
                ]),
            }
        }
        out.extend_from_slice(&escaped[..end]);
    }
}

/// Appends formatted text.
pub fn put(out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
    struct Bytes<'a>(&'a mut Vec<u8>);
    impl Write for Bytes<'_> {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.extend_from_slice(text.as_bytes());
            Ok(())
        }
    }
    Bytes(out).write_fmt(text).expect("a vector takes any text");
}

/// Appends the field `history_since` to an object. A generation is the time at which it began, in
/// milliseconds since 1970.
pub fn write_history_since(generation: Generation, out: &mut Vec<u8>) {
    put(out, format_args!(r#","history_since":"{}""#, time_text(generation.0)));
}

/// RFC 3339 in UTC, always with three decimals, so that times can be compared as strings.
fn time_text(time_ms: u64) -> impl fmt::Display {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_ms) * 1_000_000)
        .unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (hour, minute, second, milli) = time.to_hms_milli();
    fmt::from_fn(move |f| write!(f, "{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", time.date()))
}

/// Parses the parameter `since`, and returns milliseconds since 1970.
///
/// # Errors
/// The text is not a time.
pub fn since_ms(text: &str) -> Result<u64, SinceError> {
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| SinceError)?;
    Ok(u64::try_from(time.unix_timestamp_nanos() / 1_000_000).unwrap_or(0))
}

/// The HTTP status of a request that was refused with this code.
#[must_use]
pub const fn status_of_refusal(code: ErrorCode) -> u16 {
    match code {
        ErrorCode::TopicInvalid
        | ErrorCode::FilterInvalid
        | ErrorCode::KeysInvalid
        | ErrorCode::HeadersInvalid
        | ErrorCode::GroupInvalid
        | ErrorCode::PresenceUnavailable
        | ErrorCode::CursorMismatch
        | ErrorCode::SubscriptionsMax
        | ErrorCode::SubscriptionTaken
        | ErrorCode::SubscriptionUnknown => 400,
        ErrorCode::TokenInvalid | ErrorCode::TokenExpired => 401,
        ErrorCode::Forbidden | ErrorCode::TopicReserved | ErrorCode::TokenRevoked => 403,
        ErrorCode::DedupExpired
        | ErrorCode::NumberReused
        | ErrorCode::NumberPassed
        | ErrorCode::ValueChanged
        | ErrorCode::PredecessorFailed
        | ErrorCode::CursorAhead => 409,
        ErrorCode::BodyTooLong => 413,
        ErrorCode::PublishRate | ErrorCode::UsersBytesMax | ErrorCode::TokenLimit | ErrorCode::DedupFull => {
            429
        }
        ErrorCode::ValuesFull | ErrorCode::DiskFull => 507,
        ErrorCode::TopicsMax
        | ErrorCode::GroupsMax
        | ErrorCode::GroupsUnavailable
        | ErrorCode::Deadline
        | ErrorCode::DiskStalled
        | ErrorCode::Offline => 503,
    }
}

/// The HTTP status of a request whose client was closed with this code.
#[must_use]
pub const fn status_of_close(code: CloseCode) -> u16 {
    match code.class() {
        CloseClass::Token => 401,
        CloseClass::Incompatible => 403,
        CloseClass::Normal
        | CloseClass::Malformed
        | CloseClass::Misbehaved
        | CloseClass::Overloaded
        | CloseClass::Node => 503,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::Headers;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    fn parsed(event: Event<'_>) -> Value {
        let mut out = Vec::new();
        event.write(&mut out);
        assert!(!out.contains(&b'\n'));
        assert!(!out.contains(&b'\r'));
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn times_are_read_with_any_offset_and_written_in_utc_with_milliseconds() {
        for (given, written) in [
            ("2026-05-04T03:02:01Z", "2026-05-04T03:02:01.000Z"),
            ("2026-01-01T01:30:00.05+02:00", "2025-12-31T23:30:00.050Z"),
            ("1900-01-01T00:00:00Z", "1970-01-01T00:00:00.000Z"),
        ] {
            assert_eq!(time_text(since_ms(given).unwrap()).to_string(), written);
        }
        assert!(since_ms("2026-05-04").is_err());
    }

    #[test]
    fn gaps_and_unreachable_partitions_are_valid_json() {
        let partitions = [0x1_0002, 3].map(PartitionId::from_number);
        let from = Position::new(1, 2);
        let to = Position::new(1, 5);
        let reason = "expired";
        assert_eq!(
            parsed(Event::Gap { topic: "a.>", partition: partitions[0], from, to, reason }),
            json!({
                "type": "gap", "topic": "a.>", "partition": "1/2", "from": "1:2", "to": "1:5",
                "reason": "expired",
            })
        );
        assert_eq!(
            parsed(Event::Unreachable { topic: "a.>", partitions: &partitions }),
            json!({ "type": "unreachable", "topic": "a.>", "partitions": ["1/2", "0/3"] })
        );
    }

    proptest! {
        #[test]
        fn any_text_survives_in_a_message(text in "[\\x00-\\x7fä€]{0,40}", is_binary: bool) {
            let mut headers = Vec::new();
            let body = [text.as_bytes(), &[0xff][..is_binary.into()]].concat();
            let headers = Headers::encode([("a", text.as_str()), ("b", "")], &mut headers);
            let metadata = Metadata { time_ms: 1, sender: Some(&text), headers, is_last_value: true };
            let partition = PartitionId::default();
            let position = Position::new(1, 2);
            let (field, value) =
                if is_binary { ("base64", STANDARD.encode(&body)) } else { ("text", text.clone()) };
            prop_assert_eq!(
                parsed(Event::Message(Message { topic: &text, partition, position, metadata, body: &body })),
                json!({
                    "type": "message", "topic": text, "partition": "0/0", "position": "1:2",
                    "time": "1970-01-01T00:00:00.001Z", "sender": text, "headers": { "a": text, "b": "" },
                    "last_value": true, field: value,
                })
            );
        }
    }
}
