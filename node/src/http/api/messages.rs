//! Reads the messages of a publish from its request, and checks them.
//!
//! Lists are counted while they are parsed, and a topic is checked before it is combined with its keys. So
//! the work for a request, and the size of its answer, have limits that its content does not multiply.

use super::super::problem::Problem;
use super::subjects::{self, SUBJECT};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_broker::commands::call::CallMessage;
use multibeam_wire::limits::{DEDUP_WINDOW, KEYS_MAX, TOPIC_BYTES_MAX};
use multibeam_wire::{ErrorCode, Headers, TemplateError, TopicName, fill_template, topic_segment};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::fmt;
use std::marker::PhantomData;
use std::num::NonZeroU64;

/// Items of any list in a request. The node must remember all messages of a request to recognise them when it
/// is repeated.
const ITEMS_MAX: usize = DEDUP_WINDOW;

/// One message of a request.
pub(super) struct Checked {
    /// The topics that the answer names. Invalid ones are cut to the length of the longest valid one.
    pub(super) topics: SmallVec<SmolStr, 1>,
    pub(super) message: Result<CallMessage, Problem>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch {
    #[serde(deserialize_with = "list")]
    messages: Vec<Message>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Message {
    topic: String,
    text: Option<String>,
    base64: Option<String>,
    keys: Option<Keys>,
    subs: Option<Keys>,
    ttl_ms: Option<NonZeroU64>,
    #[serde(default, deserialize_with = "pairs")]
    headers: Vec<(String, String)>,
    last_value: Option<bool>,
}

#[derive(Deserialize)]
struct Keys(#[serde(deserialize_with = "keys")] Vec<String>);

/// What a publish has besides its topic and body.
#[derive(Default)]
pub(super) struct Options {
    subject: Option<String>,
    ttl_ms: Option<NonZeroU64>,
    headers: Vec<(String, String)>,
    is_last_value: bool,
}

/// The messages in the body of `POST /v1/publish`.
pub(super) fn batch(body: &[u8]) -> Result<Vec<Checked>, Problem> {
    let text = crate::text::decode(body).map_err(Problem::malformed)?;
    let Batch { messages } = serde_json::from_str(&text).map_err(|error| {
        Problem::malformed(format!(
            r#"expected a body such as {{"messages": [{{"topic": "alarm.fire", "text": "roof"}}]}}: {error}"#
        ))
    })?;
    let topics = |message: &Message| {
        message.keys.as_ref().or(message.subs.as_ref()).map_or(0, |keys| keys.0.len()).max(1)
    };
    if !(1..=ITEMS_MAX).contains(&messages.iter().map(topics).sum()) {
        return Err(Problem::malformed(format!(
            "a request must contain 1 to {ITEMS_MAX} messages, where a message with keys counts once per key"
        )));
    }
    let check = |message: Message| {
        let body = match (message.text, message.base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(text)) => STANDARD.decode(text).map_err(|error| {
                Problem::malformed(format!("the field base64 is not valid Base64: {error}"))
            })?,
            _ => {
                return Err(Problem::malformed(
                    "each message needs exactly one of the fields text and base64",
                ));
            }
        };
        let (topic, keys) = match (message.keys, message.subs) {
            (keys, None) => (message.topic, keys.map(|keys| keys.0)),
            (None, Some(Keys(subjects))) if message.topic.split('.').any(|segment| segment == SUBJECT) => {
                let keys = subjects.iter().map(|subject| topic_segment(cut(subject)));
                (message.topic.replacen(SUBJECT, "*", 1), Some(keys.collect()))
            }
            (_, Some(_)) => {
                return Err(Problem::malformed(format!(
                    "a message with subs needs the segment {SUBJECT} in its topic, and can't have keys"
                )));
            }
        };
        let options = Options {
            subject: None,
            ttl_ms: message.ttl_ms,
            headers: message.headers,
            is_last_value: message.last_value.unwrap_or_default(),
        };
        Ok(options.check(topic, keys, body))
    };
    messages.into_iter().map(check).collect()
}

impl Options {
    pub(super) fn from_query(query: &str) -> Result<Self, Problem> {
        let mut options = Self::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let expected = |what: &str| Problem::malformed(format!("the parameter {name} must be {what}"));
            match &*name {
                "ttl_ms" => {
                    options.ttl_ms =
                        Some(value.parse().map_err(|_| expected("a number of milliseconds of at least 1"))?)
                }
                "last_value" => {
                    options.is_last_value = value.parse().map_err(|_| expected("true or false"))?
                }
                "sub" => options.subject = Some(value.into_owned()),
                "header" => {
                    let (name, value) = value.split_once(':').ok_or_else(|| expected("NAME:VALUE"))?;
                    options.headers.push((name.to_owned(), value.to_owned()));
                }
                _ => {
                    return Err(Problem::malformed(format!(
                        "unknown parameter {name:?}; the valid ones are ttl_ms, header, last_value and sub"
                    )));
                }
            }
        }
        Ok(options)
    }

    /// Checks one message. With `keys`, `topic` is a template in which each key replaces the `*`.
    pub(super) fn check(self, topic: String, keys: Option<Vec<String>>, body: Vec<u8>) -> Checked {
        let name = SmolStr::from(cut(&topic));
        let topic = match subjects::resolve(topic, self.subject.as_deref()) {
            Ok(topic) => topic,
            Err(problem) => {
                return Checked { topics: SmallVec::from([name]), message: Err(problem.with_outcome(true)) };
            }
        };
        let topics = match keys.as_deref() {
            None if self.subject.is_none() => SmallVec::from([name]),
            None | Some([]) => SmallVec::from([SmolStr::from(cut(&topic))]),
            Some(keys) => {
                keys.iter().map(|key| cut(&cut(&topic).replacen('*', cut(key), 1)).into()).collect()
            }
        };
        // `true`: an invalid message is certainly not stored.
        let message = self.message(topic, keys, body).map_err(|problem| problem.with_outcome(true));
        Checked { topics, message }
    }

    fn message(
        self,
        topic: String,
        keys: Option<Vec<String>>,
        body: Vec<u8>,
    ) -> Result<CallMessage, Problem> {
        let mut headers = Vec::new();
        let pairs = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let checked = Headers::encode(pairs, &mut headers).check();
        checked.map_err(|error| Problem::refused(ErrorCode::HeadersInvalid, error))?;
        match &keys {
            None => {
                TopicName::check(&topic).map_err(|error| Problem::refused(ErrorCode::TopicInvalid, error))?
            }
            Some(keys) => {
                check_keys(&topic, keys).map_err(|error| Problem::refused(ErrorCode::KeysInvalid, error))?
            }
        }
        let keys = keys.unwrap_or_default();
        let ttl_ms = self.ttl_ms.map(|ttl_ms| ttl_ms.get().min(multibeam_wire::limits::TTL_MS_MAX));
        Ok(CallMessage {
            // The caller sets it when it knows how many earlier messages of the request are invalid.
            invalid_before: 0,
            topic,
            keys,
            ttl_ms,
            headers,
            is_last_value: self.is_last_value,
            body,
        })
    }
}

/// Why the keys of a message do not give a list of topics.
#[derive(Debug, thiserror::Error)]
enum KeysError {
    #[error("the field keys must list 1 to {KEYS_MAX} keys; omit it to publish to a single topic")]
    Count,
    #[error("the topic is too long; the limit is {TOPIC_BYTES_MAX} bytes")]
    TemplateTooLong,
    #[error(transparent)]
    Template(TemplateError),
    #[error(
        "a key has a dot; to address users, write {SUBJECT} for the * of the topic, and list them in subs"
    )]
    Dot,
}

fn check_keys(template: &str, keys: &[String]) -> Result<(), KeysError> {
    if !(1..=KEYS_MAX).contains(&keys.len()) {
        return Err(KeysError::Count);
    }
    if template.len() > TOPIC_BYTES_MAX {
        return Err(KeysError::TemplateTooLong);
    }
    if keys.iter().any(|key| key.contains('.') && key.contains('@')) {
        return Err(KeysError::Dot);
    }
    let mut topic = String::new();
    keys.iter().try_for_each(|key| fill_template(template, key, &mut topic)).map_err(KeysError::Template)
}

fn cut(topic: &str) -> &str {
    &topic[..topic.floor_char_boundary(TOPIC_BYTES_MAX)]
}

/// Collects at most [`ITEMS_MAX`] items.
fn collect<T, E: Error>(mut next: impl FnMut() -> Result<Option<T>, E>) -> Result<Vec<T>, E> {
    let mut items = Vec::new();
    while let Some(item) = next()? {
        if items.len() == ITEMS_MAX {
            return Err(E::custom(format_args!(
                "a request can contain at most {ITEMS_MAX} messages, keys or headers"
            )));
        }
        items.push(item);
    }
    Ok(items)
}

fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            collect(|| items.next_element())
        }
    }
    deserializer.deserialize_seq(List(PhantomData))
}

/// A key is often the id of a user, which many back ends have as a number.
fn keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct Key;
    impl Visitor<'_> for Key {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string or a whole number")
        }

        fn visit_str<E>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }

        fn visit_u64<E>(self, number: u64) -> Result<String, E> {
            Ok(number.to_string())
        }

        fn visit_i64<E>(self, number: i64) -> Result<String, E> {
            Ok(number.to_string())
        }
    }
    struct Text(String);
    impl<'de> Deserialize<'de> for Text {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_any(Key).map(Self)
        }
    }
    Ok(list(deserializer)?.into_iter().map(|Text(text)| text).collect())
}

/// Sorts by name, so that the order in the object does not make a repeated request differ.
fn pairs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(String, String)>, D::Error> {
    struct Pairs;
    impl<'de> Visitor<'de> for Pairs {
        type Value = Vec<(String, String)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object of strings")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            collect(|| entries.next_entry())
        }

        /// Go writes `null` for a map that is not set.
        fn visit_unit<E>(self) -> Result<Self::Value, E> {
            Ok(Vec::new())
        }

        /// PHP writes `[]` for an empty map.
        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            match items.next_element::<serde::de::IgnoredAny>()? {
                None => Ok(Vec::new()),
                Some(_) => Err(serde::de::Error::invalid_type(serde::de::Unexpected::Seq, &self)),
            }
        }
    }
    let mut pairs = deserializer.deserialize_any(Pairs)?;
    pairs.sort_unstable();
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn json_of_other_languages_is_accepted() {
        for headers in [json!(null), json!([])] {
            let message = json!({
                "topic": "user.*.msg", "text": "", "keys": [42, "a"], "headers": headers, "last_value": null,
            });
            let Checked { topics, message } =
                batch(json!({ "messages": [message] }).to_string().as_bytes()).unwrap().remove(0);
            assert!(message.is_ok());
            assert_eq!(topics[..], ["user.42.msg", "user.a.msg"]);
        }
    }

    #[test]
    fn long_topic_is_not_repeated_for_each_key() {
        let topic = "x".repeat(10_000) + ".*";
        let request = json!({"messages": [{"topic": topic, "text": "", "keys": vec!["k"; KEYS_MAX]}]});
        let Checked { topics, message } = batch(request.to_string().as_bytes()).unwrap().remove(0);
        assert_eq!(message.unwrap_err().body.code.unwrap().name, "KEYS_INVALID");
        assert_eq!(topics.len(), KEYS_MAX);
        assert!(topics.iter().all(|topic| topic.len() == TOPIC_BYTES_MAX));
    }

    #[test]
    fn long_lists_and_names_get_a_short_error() {
        let headers: serde_json::Map<_, _> = (0..1000).map(|at| (at.to_string(), json!(""))).collect();
        let message = json!({"topic": "a", "text": ""});
        for (request, part) in [
            (json!({"messages": vec![message; 1000]}), "at most 256"),
            (json!({"messages": [{"topic": "*", "text": "", "keys": vec![""; 1000]}]}), "at most 256"),
            (json!({"messages": [{"topic": "a", "text": "", "headers": headers}]}), "at most 256"),
            (json!({ "x".repeat(100_000): 1 }), "unknown field"),
        ] {
            let error = batch(request.to_string().as_bytes()).err().unwrap().body.error;
            assert!(error.contains(part), "{error}");
            assert!(error.len() <= 1024, "{error}");
        }
    }
}
