//! [`Record`]: what the cluster stores about a session.

use crate::broker::base::routes::Membership;
use crate::broker::services::topics::Message;
use crate::class::SESSION_SUFFIX;
use multibeam_random::mix;
use multibeam_token::digest;
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::num::NonZeroU64;

/// A cryptographic hash of the subject and the client id, so that nobody can take over the session of another user. It is an array, because
/// a `u128` would raise the alignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionKey([u8; 16]);

/// Identifies one version of a record. It is the first eight bytes of the stored value, so a conditional publish can refer to it.
pub(super) type Tag = NonZeroU64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Record {
    /// `None` once nothing is left to do for the session until its client returns.
    pub(super) owner: Option<Owner>,
    /// The owner has a connection, and so may have newer state.
    pub(super) is_connected: bool,
    /// Nothing was sent to the client after `state` was taken.
    pub(super) is_exact: bool,
    /// The claim that began the session.
    pub(super) first_claim: u64,
    /// How many later claims have resumed it.
    pub(super) resumes: u64,
    /// For how many seconds the session outlives its connection.
    pub(super) expiry_s: u32,
    pub(super) will: Option<Box<Will>>,
    /// A will that has to be published before the record is used for anything else.
    pub(super) due: Option<Box<Will>>,
    /// Subscriptions and packets in flight, in an encoding that only the protocol knows.
    #[serde(with = "serde_bytes")]
    pub(super) state: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) membership: Membership,
    pub(super) shard: u16,
    pub(super) claim: u64,
}

/// A message that is published when a connection ends without notice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Will {
    /// It has a producer of its own.
    pub(crate) message: Message,
    /// Seconds for which the client may return without the will being published.
    pub(crate) delay_s: u32,
    /// When the client's token was issued, in seconds since 1970. A revocation of that token also covers the will.
    pub(crate) issued_s: Option<u64>,
}

impl SessionKey {
    pub(crate) fn new(subject: Option<&str>, client_id: &str) -> Self {
        Self(digest(&[subject.unwrap_or_default().as_bytes(), client_id.as_bytes()]).to_be_bytes())
    }

    /// The key of the record in a topic.
    pub(super) fn of_topic(topic: &str) -> Option<Self> {
        Some(Self(u128::from_str_radix(topic.split('.').nth(1)?, 16).ok()?.to_be_bytes()))
    }

    /// The topic whose last value is the record.
    pub(crate) fn topic(self) -> SmolStr {
        format_smolstr!("$.{:032x}{SESSION_SUFFIX}", u128::from_be_bytes(self.0))
    }

    pub(crate) const fn hash(self, secret: u64) -> u64 {
        mix(u128::from_be_bytes(self.0) as u64 ^ secret)
    }
}

impl Will {
    /// Its memory.
    pub(crate) fn bytes(&self) -> usize {
        let Message { topic, properties, body, .. } = &self.message;
        size_of::<Self>() + topic.len() + properties.borrowed().bytes() + body.len()
    }
}

impl Record {
    pub(super) fn encode(&self, tag: Tag) -> Vec<u8> {
        postcard::to_extend(self, tag.get().to_be_bytes().to_vec()).unwrap_or_default()
    }

    /// A value that is not a record counts as one without a session, so that a claim can replace it.
    pub(super) fn decode(body: &[u8]) -> Option<(Tag, Self)> {
        let (tag, rest) = body.split_first_chunk()?;
        Some((Tag::new(u64::from_be_bytes(*tag))?, postcard::from_bytes(rest).unwrap_or_default()))
    }

    /// Decodes only the owner, which is the first field.
    pub(super) fn owner_in(body: &[u8]) -> Option<Owner> {
        postcard::from_bytes(body.get(size_of::<Tag>()..)?).ok()?
    }
}
