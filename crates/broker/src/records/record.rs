//! [`Record`]: the stored value of a key that one shard owns at a time.
//!
//! ```text
//!  tag (8 bytes) │ state (1) │ owner: node (8), epoch of its membership (8), shard (2), claim (8) │ content
//! ```
//!
//! The prefix has the same length with and without an owner, so that a full budget for values never refuses a
//! change of the owner.

use crate::services::topics::{Message, ttl_ms};
use multibeam_model::entry::{Properties, condition};
use multibeam_model::identity::UserId;
use multibeam_model::routes::Membership;
use multibeam_random::mix;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::fmt::Debug;
use std::hash::Hash;
use std::num::NonZeroU64;
use std::time::Duration;

/// Identifies one version of an owned value. It is the first eight bytes of the stored value, so a
/// conditional publish can refer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Tag {
    bits: NonZeroU64,
}

/// What an owned value has besides its owner.
pub trait Content: Clone + Debug + Default + Eq + Hash {
    fn encode(&self, out: &mut Vec<u8>);

    /// Returns `None` if the bytes are invalid.
    fn decode(bytes: &[u8]) -> Option<Self>;

    /// Whether the owned value is kept after its owner has released it. Otherwise it is deleted then.
    fn is_kept(&self) -> bool;

    /// Whether a closed claim has to keep the owned value, because something is left to do.
    fn needs_owner(&self) -> bool {
        false
    }

    /// Whether it lists a message that has to be published before the owned value is used for anything else.
    fn has_due_message(&self) -> bool {
        false
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record<C> {
    pub(crate) tag: Tag,
    /// `None` if the owned value is released.
    pub owner: Option<Owner>,
    /// The owner has not closed its claim, and so may have newer content.
    pub is_in_use: bool,
    pub content: C,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Owner {
    pub membership: Membership,
    pub shard: u16,
    pub claim: u64,
}

/// The encoded prefix. Its numbers are arrays, because postcard would give an integer a variable length.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Prefix {
    tag: [u8; 8],
    state: State,
    node: [u8; 8],
    joined: [u8; 8],
    shard: [u8; 2],
    claim: [u8; 8],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    /// The owned value has no owner.
    #[default]
    Released,
    /// The owner has stored its final content, but has something left to do, such as publishing a will.
    Closed,
    /// The owner may have newer content.
    InUse,
}

/// A conditional publish of an owned value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Write<C> {
    /// The tag that the stored value has to have, or `None` if there must be no owned value.
    pub(crate) expected: Option<Tag>,
    /// `None` deletes the owned value.
    pub(crate) record: Option<Record<C>>,
}

impl Tag {
    /// The tag of the version that a writer with this random id stores after `previous`.
    pub(crate) fn after(previous: Option<Self>, writer: u64) -> Self {
        // The highest bit is set, because a condition uses 0 for the absence of a value.
        let number = mix(writer ^ previous.map_or(0, |tag| tag.bits.get())) | 1 << 63;
        Self { bits: NonZeroU64::new(number).expect("the highest bit is set") }
    }
}

impl Prefix {
    fn owner(&self) -> Option<Owner> {
        let membership = Membership {
            node: NodeId(u64::from_be_bytes(self.node)),
            joined: u64::from_be_bytes(self.joined),
        };
        let owner = Owner {
            membership,
            shard: u16::from_be_bytes(self.shard),
            claim: u64::from_be_bytes(self.claim),
        };
        (self.state != State::Released).then_some(owner)
    }
}

impl Owner {
    /// Decodes only the owner of a value.
    pub fn of_record(body: &[u8]) -> Option<Self> {
        postcard::from_bytes::<Prefix>(body).ok()?.owner()
    }
}

/// Whether two encoded values have the same owner, and are both in use.
pub(super) fn has_same_owner(first: &[u8], second: &[u8]) -> bool {
    active_owner(first).is_some_and(|owner| active_owner(second) == Some(owner))
}

/// The owner of an encoded value that is in use.
pub(super) fn active_owner(body: &[u8]) -> Option<Owner> {
    postcard::from_bytes::<Prefix>(body).ok().filter(|prefix| prefix.state == State::InUse)?.owner()
}

impl<C: Content> Record<C> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut prefix = Prefix { tag: self.tag.bits.get().to_be_bytes(), ..Prefix::default() };
        if let Some(Owner { membership, shard, claim }) = self.owner {
            prefix.state = if self.is_in_use { State::InUse } else { State::Closed };
            prefix.node = membership.node.0.to_be_bytes();
            prefix.joined = membership.joined.to_be_bytes();
            prefix.shard = shard.to_be_bytes();
            prefix.claim = claim.to_be_bytes();
        }
        let mut body = postcard::to_vec(&prefix).expect("a prefix can be encoded");
        self.content.encode(&mut body);
        body
    }

    /// Returns `None` for a deleted value. A value that is invalid after its tag counts as empty, so that a
    /// claim can replace it.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let tag = Tag { bits: NonZeroU64::new(u64::from_be_bytes(*body.first_chunk()?))? };
        let (prefix, rest) = postcard::take_from_bytes::<Prefix>(body).unwrap_or_default();
        let content = C::decode(rest).unwrap_or_default();
        Some(Self { tag, owner: prefix.owner(), is_in_use: prefix.state == State::InUse, content })
    }
}

impl<C: Content> Write<C> {
    /// Turns a write that creates an owned value into one that succeeds only if an earlier attempt has done
    /// so. Otherwise a repetition would create the owned value a second time, after another claim has taken
    /// and deleted it.
    pub(super) fn forbid_creation(&mut self) {
        // The write now expects its own result. The leader accepts a write that would change nothing, and
        // refuses any other.
        self.expected = self.expected.or(self.record.as_ref().map(|record| record.tag));
    }

    /// The message that carries out the write. The owned value is stored in the share of `user`, and expires
    /// after `ttl`.
    pub(crate) fn message(&self, topic: SmolStr, user: UserId, ttl: Option<Duration>) -> Message {
        let properties = Properties {
            ttl_ms: ttl.map_or(0, ttl_ms),
            headers: condition(self.expected.map(|tag| tag.bits)),
            is_last_value: true,
            user,
            ..Properties::default()
        };
        let body = self.record.as_ref().map(Record::encode).unwrap_or_default();
        Message { topic, properties, body, producer: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixtures_of_record_prefixes_keep_their_meaning() {
        multibeam_fixtures::check_samples::<Prefix>("record-prefix");
    }
}
