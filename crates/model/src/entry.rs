//! Entries, which carry messages through a node, and a pool that reuses their memory.
//!
//! In memory, ages use monotonic clocks, and a node sends the age of a message along with it. If ages
//! followed from timestamps, one wrong wall clock could evict the whole history of a replica.

use crate::body::{Body, SharedBody};
use crate::identity::UserId;
use crate::prefetch::{prefetch, prefetch_bytes};
use crate::time::Time;
use crate::trim::Trim;
use foldhash::quality::FixedState;
use std::num::NonZeroU64;

use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::{Delivery, Headers, Metadata, ProducerId, Publish};
use smol_str::SmolStr;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

/// A message that is dated this many milliseconds ahead has got its time from a wrong clock.
pub const WRONG_LEAD_MS: u64 = 600_000;

/// The header of the marker that purges a topic. Clients can't publish a header with such a name.
const PURGE_HEADER: &str = "$purged";

/// The header with the QoS of an MQTT message. A message without it has QoS 1.
pub const QOS_HEADER: &str = "$qos";

/// Whether a message with these headers was published with MQTT at QoS 0.
#[inline]
pub fn is_at_most_once(headers: &[u8]) -> bool {
    // Only the first header is read, because MQTT puts the QoS there, and this runs for each message.
    !headers.is_empty() && Headers::from_encoded(headers).iter().next() == Some((QOS_HEADER, "0"))
}

/// Whether a message is too large for one frame.
#[inline]
pub const fn exceeds_frame(headers: &[u8], body: &[u8]) -> bool {
    headers.len() + body.len() > BODY_BYTES_MAX
}

/// The header of a conditional publish, see [`condition`].
const CONDITION_HEADER: &str = "$if";

/// The headers of a last value that is only stored if the present value of its topic begins with the eight
/// bytes of `tag`, or if there is no value and no tag. Repeating such a publish succeeds as long as its body
/// is still the value.
pub fn condition(tag: Option<NonZeroU64>) -> Vec<u8> {
    // The length is constant, so that a full budget does not refuse a value of the same size.
    let tag = format!("{:016x}", tag.map_or(0, NonZeroU64::get));
    let mut headers = Vec::new();
    Headers::encode([(CONDITION_HEADER, tag.as_str())], &mut headers);
    headers
}

/// The header of an owned value that has changed only by deliveries which nobody acknowledges.
const UNSYNCED_HEADER: &str = "$unsynced";

/// Adds the header that lets a standalone node defer the sync of an owned value (S1).
pub fn add_unsynced(headers: &mut Vec<u8>) {
    let existing = std::mem::take(headers);
    Headers::encode(
        [(UNSYNCED_HEADER, "")].into_iter().chain(Headers::from_encoded(&existing).iter()),
        headers,
    );
}

/// The header of a publish that depends on other topics, see [`add_absence_condition`].
pub const ABSENCE_HEADER: &str = "$unless";

/// Adds the header of a message that is only stored if no topic of its partition that begins with `prefix`
/// has a value.
pub fn add_absence_condition(prefix: &str, headers: &mut Vec<u8>) {
    let existing = std::mem::take(headers);
    Headers::encode(Headers::from_encoded(&existing).iter().chain([(ABSENCE_HEADER, prefix)]), headers);
}

/// The headers of the marker that purges a topic.
pub fn purge_headers() -> Vec<u8> {
    let mut headers = Vec::new();
    Headers::encode([(PURGE_HEADER, "true")], &mut headers);
    headers
}

/// A message on its way: from its publisher to the topic log, to other replicas, and to readers on other
/// shards and nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Entry {
    /// The publisher as deduplication knows it.
    pub producer: ProducerId,
    /// The sequence number that the producer has given to the message.
    pub number: u64,
    pub topic: SmolStr,
    pub ingress: Ingress,
    /// When the leader appended it, in milliseconds since 1970.
    pub time_ms: u64,
    pub properties: Properties,
    pub body: Body,
    /// A leader on disk sets this in few entries. Such an entry may lack a message, see
    /// [`Entry::is_only_trim`].
    pub trim: Option<Box<Trim>>,
}

/// What a publisher sends with a message, apart from its topic and body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Properties {
    /// Time to live in milliseconds; 0 for no limit.
    pub ttl_ms: u64,
    /// The subject of the publisher's token; empty if there is none.
    pub sender: String,
    /// As [`Headers::as_bytes`].
    #[serde(with = "serde_bytes")]
    pub headers: Vec<u8>,
    /// The message becomes the last value of its topic, or deletes that if its body is empty.
    pub is_last_value: bool,
    /// The user whose share of the memory for topics, values and producers it takes, also if the sender is
    /// hidden.
    pub user: UserId,
}

/// When the node of its publisher received a message, in microseconds of this node's monotonic clock. It is
/// negative if the message is older than that clock. Ages and times to live count from here, so that no wall
/// clock can shorten them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct Ingress {
    at_us: i64,
}

impl From<Time> for Ingress {
    fn from(now: Time) -> Self {
        Self { at_us: now.0.cast_signed() }
    }
}

impl Ingress {
    /// When the message has this age.
    pub fn at_age(self, age: Duration) -> Time {
        Time((Time(0) + age).0.saturating_add_signed(self.at_us))
    }

    pub const fn age_ms(self, now: Time) -> u64 {
        now.0.saturating_sub_signed(self.at_us) / 1000
    }

    /// Converts from the clock of another node, which shows `theirs` while that of this node shows `now`.
    pub const fn converted(self, theirs: Time, now: Time) -> Self {
        // The message keeps its age. All steps saturate, because the values come from another node.
        let age_us = theirs.0.saturating_sub_signed(self.at_us);
        Self { at_us: now.0.cast_signed().saturating_sub_unsigned(age_us) }
    }
}

/// One moment on the monotonic clock and on the clock that gives messages their time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Clock {
    pub now: Time,
    /// Milliseconds since 1970.
    pub wall_ms: u64,
}

impl Clock {
    /// The arrival of a stored message on the monotonic clock, which has started again since if the node has.
    pub const fn ingress(self, time_ms: u64) -> Ingress {
        // A read can find messages that were stored while it waited. A longer lead means that the wall clock
        // was set back.
        const LEAD_MS_MAX: u64 = 2000;
        let age_us = self.wall_ms.saturating_sub(time_ms).saturating_mul(1000);
        let lead_ms = time_ms.saturating_sub(self.wall_ms);
        let lead_us = if lead_ms <= LEAD_MS_MAX { lead_ms * 1000 } else { 0 };
        Ingress { at_us: (self.now.0 + lead_us).cast_signed().saturating_sub_unsigned(age_us) }
    }
}

/// [`Properties`] that are borrowed from a frame or from a message of another node. Both have the same
/// encoding.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct PropertiesRef<'a> {
    ttl_ms: u64,
    sender: &'a str,
    #[serde(with = "serde_bytes")]
    headers: &'a [u8],
    is_last_value: bool,
    user: UserId,
}

impl<'a> PropertiesRef<'a> {
    /// Length of the sender and the headers.
    pub const fn bytes(&self) -> usize {
        self.sender.len() + self.headers.len()
    }

    /// Whether the headers are those of the marker of a purge, which removes all earlier messages of its
    /// topic.
    pub fn is_purge(&self) -> bool {
        Headers::from_encoded(self.headers).iter().any(|(name, _)| name == PURGE_HEADER)
    }

    /// Whether the message was published with MQTT at QoS 0.
    pub fn is_at_most_once(&self) -> bool {
        is_at_most_once(self.headers)
    }

    pub const fn user(&self) -> UserId {
        self.user
    }

    pub fn ttl_ms(&self) -> Option<u64> {
        (self.ttl_ms > 0).then_some(self.ttl_ms)
    }

    /// `sender` is the subject of a verified token or empty, so a client can't choose it.
    pub fn of(publish: &Publish<'a>, sender: &'a str, user: UserId) -> Self {
        Self {
            ttl_ms: publish.ttl_ms.unwrap_or(0),
            sender,
            headers: publish.headers.as_bytes(),
            is_last_value: publish.is_last_value,
            user,
        }
    }
}

impl Properties {
    /// The properties of the marker that purges a topic. The marker has an empty body, so it also deletes the
    /// last value.
    #[must_use]
    pub fn of_purge() -> Self {
        Self { headers: purge_headers(), is_last_value: true, ..Self::default() }
    }

    pub fn borrowed(&self) -> PropertiesRef<'_> {
        let Self { ttl_ms, sender, headers, is_last_value, user } = self;
        PropertiesRef { ttl_ms: *ttl_ms, sender, headers, is_last_value: *is_last_value, user: *user }
    }

    /// Replaces the properties, and reuses their buffers.
    pub fn set(&mut self, new: PropertiesRef<'_>) {
        self.ttl_ms = new.ttl_ms;
        self.is_last_value = new.is_last_value;
        self.user = new.user;
        new.sender.clone_into(&mut self.sender);
        new.headers.clone_into(&mut self.headers);
    }
}

impl Entry {
    /// Memory that the entry takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.topic.len() + self.content_bytes()
    }

    /// Length of sender, headers and body.
    pub fn content_bytes(&self) -> usize {
        self.properties.sender.len() + self.properties.headers.len() + self.body.len()
    }

    /// The body, if the message is [large](exceeds_frame). Logs refer to it instead of copying it.
    #[inline]
    pub fn large_body(&self) -> Option<&SharedBody> {
        self.body.shared().filter(|body| exceeds_frame(&self.properties.headers, body))
    }

    /// The bytes that a log copies when it takes the message.
    #[inline]
    pub fn copied_bytes(&self) -> usize {
        self.content_bytes() - self.large_body().map_or(0, |body| body.len())
    }

    /// Whether it is the marker of a purge, which removes all earlier messages of its topic wherever it is
    /// stored.
    #[inline]
    pub fn is_purge(&self) -> bool {
        self.properties.is_last_value && self.properties.borrowed().is_purge()
    }

    /// Whether it has a trim and no message.
    #[inline]
    #[must_use]
    pub fn is_only_trim(&self) -> bool {
        self.trim.is_some() && self.topic.is_empty()
    }

    /// Whether it was published with MQTT at QoS 2.
    pub fn is_exactly_once(&self) -> bool {
        Headers::from_encoded(&self.properties.headers).iter().next() == Some((QOS_HEADER, "2"))
    }

    /// If it is a conditional publish, the tag that it expects, or 0 if it expects no value.
    pub fn expected_tag(&self) -> Option<u64> {
        Headers::from_encoded(&self.properties.headers).iter().find_map(|header| match header {
            (CONDITION_HEADER, tag) => u64::from_str_radix(tag, 16).ok(),
            _ => None,
        })
    }

    /// Whether it has no other header than that of a [`condition`], and that of [`add_unsynced`].
    pub fn has_only_condition(&self) -> bool {
        let names = Headers::from_encoded(&self.properties.headers).iter().map(|(name, _)| name);
        names.skip_while(|name| *name == UNSYNCED_HEADER).eq([CONDITION_HEADER])
    }

    /// Whether nobody relies on it after a crash, because it has QoS 0 or only records the delivery of such
    /// messages.
    pub fn needs_no_sync(&self) -> bool {
        let first = Headers::from_encoded(&self.properties.headers).iter().next();
        matches!(first, Some((QOS_HEADER, "0") | (UNSYNCED_HEADER, _)))
    }

    /// When its time to live is over.
    pub fn expires_at(&self) -> Option<Time> {
        let ttl_ms = self.properties.ttl_ms;
        (ttl_ms > 0).then(|| self.ingress.at_age(Duration::from_millis(ttl_ms)))
    }

    pub fn metadata(&self) -> Metadata<'_> {
        let Properties { sender, headers, is_last_value, .. } = &self.properties;
        let sender = (!sender.is_empty()).then_some(sender.as_str());
        let headers = Headers::from_encoded(headers);
        Metadata { time_ms: self.time_ms, sender, headers, is_last_value: *is_last_value }
    }

    /// Copies time, properties and body from a stored message. `large` is its body, if the log shares that. A
    /// stored frame has neither the time to live nor the user who is charged, so the caller passes them. The
    /// other fields stay as they are.
    pub fn copy_content(
        &mut self,
        delivery: &Delivery<'_>,
        large: Option<&SharedBody>,
        ttl_ms: u64,
        user: UserId,
    ) {
        let Metadata { time_ms, sender, headers, is_last_value } = delivery.metadata;
        let sender = sender.unwrap_or_default();
        let headers = headers.as_bytes();
        self.time_ms = time_ms;
        self.properties.set(PropertiesRef { ttl_ms, sender, headers, is_last_value, user });
        match large {
            Some(large) => self.body = Arc::clone(large).into(),
            None => self.body.set(delivery.body),
        }
    }

    /// What has to be equal in two attempts of one publish.
    pub fn identity(&self) -> (&str, &[u8], &[u8], bool) {
        (&self.topic, &self.body, &self.properties.headers, self.properties.is_last_value)
    }

    /// Takes a body without copying it, and leaves an empty buffer in its place. A body that wastes much of a
    /// large buffer is copied, because only its length is counted.
    pub fn take_body(&mut self, body: &mut Body) {
        if body.capacity() <= POOLED_BODY_MAX.max(2 * body.len()) {
            std::mem::swap(&mut self.body, body);
        } else {
            self.body.set_from(body);
        }
    }

    /// Hash of [`Entry::identity`]: differs for most messages that differ. Only for use on this node.
    pub fn content(&self) -> u32 {
        FixedState::with_seed(0).hash_one(self.identity()) as u32
    }
}

/// Reuses committed entries, so that neither a publish nor a message of another node allocates memory.
#[derive(Debug, Default)]
pub struct EntryPool {
    /// The one used last is reused first: it is in the processor's cache.
    free: Vec<Arc<Entry>>,
    /// Capacity of their bodies.
    bytes: usize,
}

/// Entries kept for reuse: as many as the clients of a busy shard publish in a turn.
const POOLED_ENTRIES_MAX: usize = 1024;

/// Memory of their bodies.
const POOLED_BYTES_MAX: usize = 256 << 10;

/// Entries and requests with a larger buffer are not kept.
pub const POOLED_BODY_MAX: usize = 4096;

impl EntryPool {
    /// An entry that `fill` completes. Its body is empty and it has no trim, but its other fields may be
    /// those of an earlier message.
    pub fn fill(&mut self, fill: impl FnOnce(&mut Entry)) -> Arc<Entry> {
        let mut entry = self.free.pop().unwrap_or_default();
        self.bytes -= entry.body.capacity();
        // The address of a body is in its entry, so an entry is prefetched one call before its body.
        if let [.., after_next, next] = &self.free[..] {
            prefetch_bytes(next.body.as_ptr(), next.body.len());
            prefetch(&**after_next);
        }
        // `release` only keeps entries to which nothing else refers.
        let unshared = Arc::get_mut(&mut entry).expect("an entry of the pool has no other owner");
        unshared.body.set(&[]);
        unshared.trim = None;
        fill(unshared);
        entry
    }

    /// Takes an entry back if nothing else refers to it. It is dropped instead if its buffer is large or the
    /// pool is full.
    #[inline(always)]
    pub fn release(&mut self, entry: Arc<Entry>) {
        if Arc::strong_count(&entry) == 1
            && self.free.len() < POOLED_ENTRIES_MAX
            && entry.body.capacity() <= POOLED_BODY_MAX
            && self.bytes < POOLED_BYTES_MAX
        {
            self.bytes += entry.body.capacity();
            self.free.push(entry);
        }
    }

    pub fn release_memory(&mut self) {
        *self = Self::default();
    }
}
