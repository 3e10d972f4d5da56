//! [`Value`]: one last value in a single allocation, and the orders in which the indexes keep values.
//!
//! A node has a session and a retained state for each device of the whole fleet, and most of them are shorter
//! than an [`Entry`] is without its buffers. So a value has no buffers of its own, and each index refers to
//! it with one word.

use multibeam_model::Time;
use multibeam_model::body::SharedBody;
use multibeam_model::entry::{Entry, Ingress, Properties};
use multibeam_model::identity::UserId;
use multibeam_wire::{Headers, Metadata, Offset};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::time::Duration;
use triomphe::ThinArc;

/// The reference count and the length at the beginning of the allocation, and what an allocator adds to that
/// on average.
const ALLOCATION_BYTES: usize = 32;

/// The entries of a value in the three indexes, with the unused capacity of their trees. A value without a
/// time to live is in only two of them. It pays for the third as well, so that a full budget never refuses a
/// replacement that only adds a time to live.
const INDEX_BYTES: usize = 56;

/// The memory of a value beside its topic, sender, headers and body.
pub(super) const VALUE_OVERHEAD_BYTES: usize = ALLOCATION_BYTES + size_of::<Fields>() + INDEX_BYTES;

/// A last value. Clones share their memory.
#[derive(Clone, Debug)]
pub struct Value {
    /// The bytes are the topic, the sender, the headers and the body, in this order.
    packed: ThinArc<Fields, u8>,
}

#[derive(Debug)]
struct Fields {
    offset: Offset,
    ingress: Ingress,
    time_ms: u64,
    ttl_ms: u64,
    user: UserId,
    /// A large body is shared with its readers, and is not among the bytes.
    large_body: Option<SharedBody>,
    topic_len: u16,
    sender_len: u16,
    headers_len: u32,
}

/// The headers that a value keeps. The condition of an owned value has served its purpose once the owned
/// value is stored.
fn kept_headers(entry: &Entry) -> &[u8] {
    if entry.has_only_condition() { &[] } else { &entry.properties.headers }
}

impl Value {
    /// The value that the message at this offset sets. There is none if its body is empty, or if it is from a
    /// faulty node and has a topic or a sender that is far beyond the limits.
    pub(super) fn new(offset: Offset, entry: &Entry) -> Option<Self> {
        if entry.body.is_empty() {
            return None;
        }
        let Properties { ttl_ms, sender, user, .. } = &entry.properties;
        let headers = kept_headers(entry);
        let large_body = entry.body.shared().cloned();
        let body: &[u8] = if large_body.is_some() { &[] } else { &entry.body };
        let bytes = [entry.topic.as_bytes(), sender.as_bytes(), headers, body].concat();
        let fields = Fields {
            offset,
            ingress: entry.ingress,
            time_ms: entry.time_ms,
            ttl_ms: *ttl_ms,
            user: *user,
            large_body,
            topic_len: entry.topic.len().try_into().ok()?,
            sender_len: sender.len().try_into().ok()?,
            headers_len: headers.len().try_into().ok()?,
        };
        Some(Self { packed: ThinArc::from_header_and_slice(fields, &bytes) })
    }

    /// What [`Value::memory_bytes`] would be for the value that this message sets.
    pub(super) fn memory_for(entry: &Entry) -> usize {
        let sender = &entry.properties.sender;
        VALUE_OVERHEAD_BYTES + entry.topic.len() + sender.len() + kept_headers(entry).len() + entry.body.len()
    }

    /// The memory of the value and of its entries in the indexes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let large_bytes = self.fields().large_body.as_ref().map_or(0, |body| body.len());
        VALUE_OVERHEAD_BYTES + self.packed.slice.len() + large_bytes
    }

    pub fn offset(&self) -> Offset {
        self.fields().offset
    }

    /// The user in whose share of the budget it counts.
    pub(crate) fn user(&self) -> UserId {
        self.fields().user
    }

    pub fn topic(&self) -> &str {
        str::from_utf8(self.topic_bytes()).expect("the bytes were copied from a string")
    }

    /// The body, which is never empty.
    pub fn body(&self) -> &[u8] {
        let (_, _, body) = self.sender_headers_and_body();
        self.fields().large_body.as_ref().map_or(body, |large| large)
    }

    /// When its time to live is over.
    pub fn expires_at(&self) -> Option<Time> {
        let Fields { ingress, ttl_ms, .. } = self.fields();
        (*ttl_ms > 0).then(|| ingress.at_age(Duration::from_millis(*ttl_ms)))
    }

    pub fn has_expired(&self, now: Time) -> bool {
        self.expires_at().is_some_and(|at| at <= now)
    }

    pub(crate) fn metadata(&self) -> Metadata<'_> {
        let (sender, headers, _) = self.sender_headers_and_body();
        let sender = str::from_utf8(sender).expect("the bytes were copied from a string");
        Metadata {
            time_ms: self.fields().time_ms,
            sender: (!sender.is_empty()).then_some(sender),
            headers: Headers::from_encoded(headers),
            is_last_value: true,
        }
    }

    /// A copy for a reader or another replica. It has no producer.
    pub(crate) fn to_entry(&self) -> Entry {
        let Fields { ingress, time_ms, ttl_ms, user, large_body, .. } = self.fields();
        let Metadata { sender, headers, .. } = self.metadata();
        let properties = Properties {
            ttl_ms: *ttl_ms,
            sender: sender.unwrap_or_default().to_owned(),
            headers: headers.as_bytes().to_vec(),
            is_last_value: true,
            user: *user,
        };
        Entry {
            topic: self.topic().into(),
            ingress: *ingress,
            time_ms: *time_ms,
            properties,
            body: large_body.clone().map_or_else(|| self.body().to_vec().into(), Into::into),
            ..Entry::default()
        }
    }

    fn fields(&self) -> &Fields {
        &self.packed.header.header
    }

    fn topic_bytes(&self) -> &[u8] {
        &self.packed.slice[..self.fields().topic_len.into()]
    }

    fn sender_headers_and_body(&self) -> (&[u8], &[u8], &[u8]) {
        let Fields { topic_len, sender_len, headers_len, .. } = *self.fields();
        let (sender, rest) = self.packed.slice[topic_len.into()..].split_at(sender_len.into());
        let (headers, body) = rest.split_at(headers_len as usize);
        (sender, headers, body)
    }
}

/// Defines a wrapper that lets a set order values by a key. A map would store a copy of each key.
macro_rules! ordered_by {
    ($(#[$doc:meta])* $name:ident, $key:expr) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub(super) struct $name {
            pub(super) value: Value,
        }

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                $key(&self.value).cmp(&$key(&other.value))
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }

        impl Eq for $name {}
    };
}

ordered_by!(
    /// A value that is ordered by its offset.
    ByOffset,
    Value::offset
);

ordered_by!(
    /// A value that is ordered by the bytes of its topic, which is also the order of strings.
    ByTopic,
    Value::topic_bytes
);

ordered_by!(
    /// A value that is ordered by the end of its time to live.
    ByExpiry,
    |value: &Value| (value.expires_at(), value.offset())
);

impl Borrow<Offset> for ByOffset {
    fn borrow(&self) -> &Offset {
        &self.value.fields().offset
    }
}

impl Borrow<[u8]> for ByTopic {
    fn borrow(&self) -> &[u8] {
        self.value.topic_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::entry::condition;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn value_gives_back_its_message(
            topic in "[a-zé]{1,100}",
            sender in "[a-zé]{0,20}",
            header in proptest::option::of("[a-z]{1,20}"),
            body_len in prop_oneof![1usize..50, 60_000usize..70_000],
            (ttl_ms, time_ms, user, now) in any::<(u32, u64, u64, u32)>(),
        ) {
            let mut headers = Vec::new();
            Headers::encode(header.iter().map(|text| ("name", text.as_str())), &mut headers);
            let user = UserId::new(user);
            let entry = Entry {
                topic: topic.into(),
                ingress: Time(now.into()).into(),
                time_ms,
                properties: Properties { ttl_ms: ttl_ms.into(), sender, headers, is_last_value: true, user },
                body: vec![7; body_len].into(),
                ..Entry::default()
            };
            let value = Value::new(Offset(1), &entry).unwrap();
            prop_assert_eq!(value.memory_bytes(), Value::memory_for(&entry));
            prop_assert_eq!(value.expires_at(), entry.expires_at());
            prop_assert_eq!(value.to_entry(), entry);
        }
    }

    #[test]
    fn record_does_not_keep_its_condition() {
        let plain = Entry { topic: "$.a".into(), body: vec![1].into(), ..Entry::default() };
        let mut conditional = plain.clone();
        conditional.properties.headers = condition(None);
        assert_eq!(Value::new(Offset(1), &conditional).unwrap().memory_bytes(), Value::memory_for(&plain));
    }
}
