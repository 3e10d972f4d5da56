//! DATA: a publish towards the node, a delivery towards the client.

use super::{Headers, position, put_position};
use crate::codec::{Count, Reader, Sink, Unreadable};
use crate::ids::{ChannelId, Generation, Offset, Position};
use crate::limits::{
    BODY_BYTES_MAX, IDEMPOTENCY_KEY_BYTES_MAX, KEYS_MAX, PAYLOAD_BYTES_MAX, SENDER_BYTES_MAX,
    TOPIC_BYTES_MAX, TTL_MS_MAX,
};
use crate::list::List;
use crate::rejection::Fault;

const PUBLISH_RETRY: u64 = 1;
const PUBLISH_TTL: u64 = 2;
const PUBLISH_KEYS: u64 = 4;
const PUBLISH_IDEMPOTENCY_KEY: u64 = 32;
const DELIVERY_SKIPPED: u64 = 1;
const DELIVERY_TOPIC: u64 = 2;
const DELIVERY_SENDER: u64 = 4;
const HEADERS: u64 = 8;
const LAST_VALUE: u64 = 16;

const fn flag(is_set: bool, flag: u64) -> u64 {
    if is_set { flag } else { 0 }
}

/// DATA from a client: a message for a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// Producer sequence number of this message; it grows by 1 per message over all topics. A publish with
    /// keys takes one number per key, starting here; the last one fits 64 bits, too.
    pub number: u64,
    /// Topic name; with keys, a template: a name in which one segment is `*`. Not validated.
    pub topic: &'a str,
    /// Replacements for the `*` of the template, one message per key; empty for a plain topic.
    pub keys: Keys<'a>,
    /// Set on a retry: the generation in which this number was first sent.
    pub retry_of: Option<Generation>,
    /// Time to live in milliseconds, at most [`TTL_MS_MAX`]; afterwards the message is not delivered.
    pub ttl_ms: Option<u64>,
    /// Takes the place of the producer and of `number` in deduplication, so that any client of the same user
    /// can repeat the publish.
    pub idempotency_key: Option<&'a str>,
    /// Not validated.
    pub headers: Headers<'a>,
    /// The message becomes the last value of its topic. With an empty body, it deletes that value.
    pub is_last_value: bool,
    pub body: &'a [u8],
}

impl<'a> Publish<'a> {
    /// A first attempt to publish `body` to one topic, without time to live.
    #[must_use]
    pub const fn new(number: u64, topic: &'a str, body: &'a [u8]) -> Self {
        Self {
            number,
            topic,
            keys: Keys::NONE,
            retry_of: None,
            ttl_ms: None,
            idempotency_key: None,
            headers: Headers::NONE,
            is_last_value: false,
            body,
        }
    }

    /// How many producer sequence numbers the publish uses.
    #[must_use]
    pub fn numbers(&self) -> u64 {
        self.keys.len().max(1) as u64
    }

    /// Length of the encoded payload. Keys and body share one payload, so a publish with many keys can exceed
    /// [`PAYLOAD_BYTES_MAX`]; it must not be encoded then.
    ///
    /// # Panics
    /// If the topic or a key is longer than its limit in [`crate::limits`], or there are too many keys.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let mut head = Count::default();
        self.put_head(&mut head);
        head.bytes + self.body.len()
    }

    /// Whether its last number fits 64 bits.
    fn numbers_fit(&self) -> bool {
        self.number.checked_add(self.numbers() - 1).is_some()
    }

    #[inline]
    pub(super) fn put_head<S: Sink>(&self, sink: &mut S) {
        assert!(self.numbers_fit(), "{} numbers from {} overflow", self.numbers(), self.number);
        sink.varint(
            flag(self.retry_of.is_some(), PUBLISH_RETRY)
                | flag(self.ttl_ms.is_some(), PUBLISH_TTL)
                | flag(!self.keys.is_empty(), PUBLISH_KEYS)
                | flag(self.idempotency_key.is_some(), PUBLISH_IDEMPOTENCY_KEY)
                | flag(!self.headers.is_empty(), HEADERS)
                | flag(self.is_last_value, LAST_VALUE),
        );
        sink.varint(self.number);
        sink.str(self.topic, TOPIC_BYTES_MAX);
        if let Some(generation) = self.retry_of {
            sink.varint(generation.0);
        }
        if let Some(ttl_ms) = self.ttl_ms {
            sink.varint(ttl_ms);
        }
        if !self.keys.is_empty() {
            self.keys.list.put(sink, KEYS_MAX);
        }
        if let Some(key) = self.idempotency_key {
            sink.str(key, IDEMPOTENCY_KEY_BYTES_MAX);
        }
        self.headers.put(sink);
    }

    #[inline(always)]
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let flags = reader.flags(
            PUBLISH_RETRY | PUBLISH_TTL | PUBLISH_KEYS | HEADERS | LAST_VALUE | PUBLISH_IDEMPOTENCY_KEY,
        )?;
        let has = |flag| flags & flag != 0;
        let number = reader.varint("number")?;
        Ok(Self {
            number,
            topic: reader.str("topic", TOPIC_BYTES_MAX)?,
            retry_of: if has(PUBLISH_RETRY) { Some(Generation(reader.varint("generation")?)) } else { None },
            ttl_ms: if has(PUBLISH_TTL) {
                Some(reader.varint_up_to("time to live", TTL_MS_MAX)?)
            } else {
                None
            },
            keys: if has(PUBLISH_KEYS) { Keys::decode(reader, number)? } else { Keys::NONE },
            idempotency_key: if has(PUBLISH_IDEMPOTENCY_KEY) {
                Some(reader.str("idempotency key", IDEMPOTENCY_KEY_BYTES_MAX)?)
            } else {
                None
            },
            headers: if has(HEADERS) { Headers::decode(reader)? } else { Headers::NONE },
            is_last_value: has(LAST_VALUE),
            // The node refuses a body that is too long, and the session continues.
            body: reader.tail("body", PAYLOAD_BYTES_MAX)?,
        })
    }
}

/// Keys of a publish, at most [`KEYS_MAX`]; without keys it is a publish to one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys<'a> {
    list: List<'a, &'a str>,
}

impl<'a> Keys<'a> {
    pub const NONE: Keys<'static> = Keys { list: List::Listed(&[]) };

    #[must_use]
    pub const fn new(keys: &'a [&'a str]) -> Self {
        Self { list: List::Listed(keys) }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.list.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.len() == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a str> + Clone + 'a {
        self.list.iter()
    }

    /// `number` is that of the first key. The last one has to fit 64 bits, so that no later code that counts
    /// through the numbers can overflow.
    fn decode(reader: &mut Reader<'a>, number: u64) -> Result<Self, Unreadable> {
        let at = reader.offset();
        let keys = Self { list: List::read_some(reader, "keys", KEYS_MAX)? };
        if number.checked_add(keys.len() as u64 - 1).is_some() {
            Ok(keys)
        } else {
            Err(reader.reject("keys", at, Fault::Rule("the number of the last key exceeds 64 bits")))
        }
    }
}

/// What a delivery says about its message, apart from topic and body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metadata<'a> {
    /// When the leader of the partition accepted the message, in milliseconds since 1970. It does not
    /// decrease within a generation of the partition, unless a wrong clock has dated a message more than ten
    /// minutes ahead.
    pub time_ms: u64,
    /// The verified subject of the publisher's token. `None` if there was no token, or if the class hides
    /// senders.
    pub sender: Option<&'a str>,
    pub headers: Headers<'a>,
    /// The message has set the last value of its topic, or has deleted it if the body is empty.
    pub is_last_value: bool,
}

/// DATA to a client: a message for one of its subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery<'a> {
    /// Names the subscription and partition, see [`ChannelId`].
    pub channel: ChannelId,
    pub position: Position,
    /// Offset of the previous message of the topic or, for a filter, of any matching topic in this partition.
    /// Smaller than the message's own offset.
    pub prev: Offset,
    /// This message replaces all messages after the last known position up to `prev`: a gap with reason
    /// conflated, without a GAP frame.
    pub skipped: bool,
    /// Topic name, only for subscriptions to a filter and for the system subscription.
    pub topic: Option<&'a str>,
    pub metadata: Metadata<'a>,
    pub body: &'a [u8],
}

impl<'a> Delivery<'a> {
    /// Length of the encoded payload, which counts against the client's window.
    #[must_use]
    #[inline]
    pub fn payload_bytes(&self) -> usize {
        let mut head = Count::default();
        self.put_head(&mut head);
        head.bytes + self.body.len()
    }

    #[inline(always)]
    pub(crate) fn put_head<S: Sink>(&self, sink: &mut S) {
        let Metadata { time_ms, sender, headers, is_last_value } = self.metadata;
        assert!(self.prev < self.position.offset, "{:?} is not before {}", self.prev, self.position);
        assert!(headers.as_bytes().len() + self.body.len() <= BODY_BYTES_MAX);
        sink.varint(u64::from(self.channel.0));
        sink.varint(
            flag(self.skipped, DELIVERY_SKIPPED)
                | flag(self.topic.is_some(), DELIVERY_TOPIC)
                | flag(sender.is_some(), DELIVERY_SENDER)
                | flag(!headers.is_empty(), HEADERS)
                | flag(is_last_value, LAST_VALUE),
        );
        put_position(sink, self.position);
        sink.varint(self.position.offset.0 - self.prev.0);
        sink.varint(time_ms);
        if let Some(topic) = self.topic {
            sink.str(topic, TOPIC_BYTES_MAX);
        }
        if let Some(sender) = sender {
            assert!(!sender.is_empty(), "the sender is empty");
            sink.str(sender, SENDER_BYTES_MAX);
        }
        headers.put(sink);
    }

    #[inline]
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let channel = ChannelId(reader.varint_u32("channel")?);
        let flags =
            reader.flags(DELIVERY_SKIPPED | DELIVERY_TOPIC | DELIVERY_SENDER | HEADERS | LAST_VALUE)?;
        let has = |flag| flags & flag != 0;
        let position = position(reader, "position")?;
        let distance = reader.varint("distance")?;
        if distance == 0 || distance > position.offset.0 {
            let rule = Fault::Rule("must be at least 1 and at most the offset");
            return Err(reader.reject_value("distance", distance, rule));
        }
        let prev = Offset(position.offset.0 - distance);
        let time_ms = reader.varint("time")?;
        let topic = if has(DELIVERY_TOPIC) { Some(reader.str("topic", TOPIC_BYTES_MAX)?) } else { None };
        let sender = if has(DELIVERY_SENDER) { Some(reader.str("sender", SENDER_BYTES_MAX)?) } else { None };
        if sender.is_some_and(str::is_empty) {
            return Err(reader.reject_value("sender", 0, Fault::Rule("must not be empty")));
        }
        let headers = if has(HEADERS) { Headers::decode(reader)? } else { Headers::NONE };
        let metadata = Metadata { time_ms, sender, headers, is_last_value: has(LAST_VALUE) };
        let body = reader.tail("body", BODY_BYTES_MAX - headers.as_bytes().len())?;
        Ok(Self { channel, position, prev, skipped: has(DELIVERY_SKIPPED), topic, metadata, body })
    }
}
