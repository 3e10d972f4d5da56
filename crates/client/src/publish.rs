//! Messages to publish, and the result of a publish.

use crate::error::PublishError;
use crate::receipt::Receipt;
use multibeam_wire::limits::{IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX, MESSAGE_BYTES_MAX};
use multibeam_wire::{Headers, TopicName, fill_template};
use std::time::Duration;

/// A message to publish to one topic, or to one topic for each of several keys.
///
/// ```
/// use multibeam_client::Publish;
/// use std::time::Duration;
///
/// let alarm = Publish::to("alarm.fire", "roof").ttl(Duration::from_secs(60));
/// let state = Publish::to("lamp.7.state", "on").header("type", "text/plain").last_value();
/// let invitation = Publish::to_each("user.*.msg", ["42", "43"], "party at eight");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a message is sent only when passed to Client::publish_with"]
pub struct Publish {
    topic: String,
    /// Values for the `*` in `topic`; `None` for one topic.
    keys: Option<Vec<String>>,
    ttl: Option<Duration>,
    deadline: Option<Duration>,
    idempotency_key: Option<String>,
    /// Encoded, but not yet checked.
    headers: Vec<u8>,
    is_last_value: bool,
    body: Vec<u8>,
}

impl Publish {
    /// Creates a message for one topic.
    pub fn to(topic: impl Into<String>, body: impl Into<Vec<u8>>) -> Self {
        Self {
            topic: topic.into(),
            keys: None,
            ttl: None,
            deadline: None,
            idempotency_key: None,
            headers: Vec::new(),
            is_last_value: false,
            body: body.into(),
        }
    }

    /// Creates a message for several topics. `template` is a topic with `*` as one of its segments; each of
    /// the 1 to 64 keys is inserted there to give a topic.
    ///
    /// The publish succeeds when the message is stored under all topics. If it is stored under some of them
    /// only, it fails with [`PublishError::Keys`], which has the result for each key.
    pub fn to_each<K: Into<String>>(
        template: impl Into<String>,
        keys: impl IntoIterator<Item = K>,
        body: impl Into<Vec<u8>>,
    ) -> Self {
        let keys = Some(keys.into_iter().map(Into::into).collect());
        Self { keys, ..Self::to(template, body) }
    }

    /// Sets the time to live, counted from the call of publish. After it the message is no longer delivered,
    /// and not sent if it is still queued in the client. It is rounded to milliseconds.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Sets the time limit for this publish, instead of [`crate::Config::publish_deadline`].
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Sets a key of 1 to 255 bytes that identifies this publish among those of the user. If it is repeated
    /// with the same key and content, by any client of that user or over HTTP, the message is stored only
    /// once and has the same receipt. Without a token, the user is the client's IP address. By default, a key
    /// lasts for at least two minutes.
    ///
    /// The client needs no key for its own retries. Use one if the application repeats a publish, for example
    /// after a restart. Wait for the result before the next publish if their order matters.
    pub fn idempotency_key(self, key: impl Into<String>) -> Self {
        Self { idempotency_key: Some(key.into()), ..self }
    }

    /// Adds a header. A message has up to 32, of 4 KiB together, which count against the size limit of the
    /// body. Names are case-sensitive and unique, have 1 to 64 printable ASCII characters, and don't begin
    /// with `$`. Otherwise the publish fails with [`PublishError::Headers`].
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        Headers::encode([(name.as_ref(), value.as_ref())], &mut self.headers);
        self
    }

    /// Also makes the message the last value of its topic, which [`crate::Start::Values`] delivers to later
    /// subscribers. The value stays until it is replaced or its [time to live](Self::ttl) is over. A message
    /// with an empty body deletes it.
    pub fn last_value(self) -> Self {
        Self { is_last_value: true, ..self }
    }

    /// The topic or template.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// The keys; empty for a message to one topic.
    #[must_use]
    pub fn keys(&self) -> &[String] {
        self.keys.as_deref().unwrap_or_default()
    }

    /// The bytes of the message.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    pub(crate) fn without_header(self, name: &str) -> Self {
        if self.headers().iter().all(|(other, _)| other != name) {
            return self;
        }
        let mut headers = Vec::new();
        Headers::encode(self.headers().iter().filter(|(other, _)| *other != name), &mut headers);
        Self { headers, ..self }
    }

    pub(crate) fn headers(&self) -> Headers<'_> {
        Headers::from_encoded(&self.headers)
    }

    pub(crate) const fn is_last_value(&self) -> bool {
        self.is_last_value
    }

    pub(crate) const fn ttl_option(&self) -> Option<Duration> {
        self.ttl
    }

    pub(crate) const fn deadline_option(&self) -> Option<Duration> {
        self.deadline
    }

    pub(crate) fn idempotency_key_option(&self) -> Option<&str> {
        self.idempotency_key.as_deref()
    }

    /// Size in the publish queue.
    pub(crate) fn bytes(&self) -> usize {
        let keys_bytes: usize = self.keys().iter().chain(&self.idempotency_key).map(String::len).sum();
        self.topic.len() + keys_bytes + self.headers.len() + self.body.len()
    }

    /// How many producer sequence numbers the publish uses: one for each topic.
    pub(crate) fn numbers(&self) -> u64 {
        self.keys().len().max(1) as u64
    }

    /// Checks topic, keys, headers and lengths.
    pub(crate) fn check(&self) -> Result<(), PublishError> {
        self.headers().check()?;
        if let Some(key) = &self.idempotency_key
            && !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len())
        {
            return Err(PublishError::IdempotencyKey { len: key.len() });
        }
        match &self.keys {
            None => TopicName::check(&self.topic)?,
            Some(keys) => {
                if keys.is_empty() || keys.len() > KEYS_MAX {
                    return Err(PublishError::KeyCount { count: keys.len() });
                }
                let mut topic = String::new();
                for key in keys {
                    if key.len() > KEY_BYTES_MAX {
                        return Err(PublishError::KeyTooLong { len: key.len() });
                    }
                    fill_template(&self.topic, key, &mut topic)?;
                }
            }
        }
        let len = self.body.len();
        if len > MESSAGE_BYTES_MAX {
            Err(PublishError::BodyTooLong { len, len_max: MESSAGE_BYTES_MAX })
        } else {
            Ok(())
        }
    }
}

/// Result of a successful publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// Where the message is stored; with keys, one entry for each, in their order. Empty for a message
    /// without keys if the node does not send receipts; see [`crate::Config::receipts`].
    pub receipts: Vec<Receipt>,
}

impl Published {
    /// The receipt of a publish to one topic, if the node sent it.
    #[must_use]
    pub fn receipt(&self) -> Option<Receipt> {
        self.receipts.first().copied()
    }
}

/// The publish queue is full. Nothing was sent; [`Self::publish`] is the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the publish queue is full ({messages} messages, {bytes} bytes); wait for earlier publishes to finish"
)]
pub struct QueueFull {
    /// The message that was not queued.
    pub publish: Publish,
    /// Messages in the queue.
    pub messages: usize,
    /// Size of these messages.
    pub bytes: usize,
}

impl QueueFull {
    /// Always true: the message is certainly not stored.
    #[must_use]
    pub const fn is_not_stored(&self) -> bool {
        true
    }

    /// Always true: the same call may succeed when earlier publishes have ended.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        true
    }
}
