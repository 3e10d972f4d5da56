//! [`SessionRecord`]: what the cluster stores about a session.

use crate::protocols::mqtt::will_mark::{DELAYED_WILL_HEADER, WillMark};
use multibeam_broker::records::Content;
use multibeam_broker::services::topics::Message;
use multibeam_broker::turn::Turn;
use multibeam_model::class::SESSION_SUFFIX;
use multibeam_token::{DeferredRight, digest};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};

/// A cryptographic hash of the subject and the client id, so that no user can take over the session of
/// another one. It is an array, because
/// a `u128` would raise the alignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct SessionKey([u8; 16]);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    /// The name for the operator. It is empty unless the session is persistent.
    pub(super) name: SmolStr,
    /// Nothing was sent to the client after `state` was taken.
    pub(super) is_exact: bool,
    /// The claim that began the session.
    pub(super) first_claim: u64,
    /// How many later claims have resumed it.
    pub(super) resumes: u64,
    /// For how many seconds the session outlives its connection.
    pub(super) expiry_s: u32,
    pub(super) will: Option<Box<Will>>,
    /// A will that has to be published before the owned value is used for anything else.
    pub(super) due: Option<Box<Will>>,
    /// Subscriptions and packets in flight, in an encoding that only the protocol knows.
    #[serde(with = "serde_bytes")]
    pub(super) state: Vec<u8>,
}

/// A message that is published when a connection ends without notice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Will {
    /// It has a producer of its own.
    pub(crate) message: Message,
    /// Seconds for which the client may return without the will being published.
    pub(crate) delay_s: u32,
    /// What the client's token allows, if it has one.
    pub(crate) right: Option<DeferredRight>,
    /// `None` if the class of its topic hides senders, because the `VersionMark` would link the messages of a
    /// client.
    pub(crate) mark: Option<WillMark>,
    /// Whether the node has failed or has sent the client away. A birth message of a later connection then
    /// cancels the will.
    pub(crate) is_client_expected: bool,
}

/// The topic whose last value is the stored session of this client. `subject` is that of its token. For
/// checks.
#[must_use]
pub fn session_topic(subject: Option<&str>, client_id: &str) -> SmolStr {
    SessionKey::new(subject, client_id).topic()
}

impl SessionKey {
    pub(crate) fn new(subject: Option<&str>, client_id: &str) -> Self {
        Self(digest(&[subject.unwrap_or_default().as_bytes(), client_id.as_bytes()]).to_be_bytes())
    }

    /// The key of a session without a client id.
    pub(crate) fn of_nonce(nonce: u64) -> Self {
        Self(u128::from(nonce).to_be_bytes())
    }

    /// The id of the holds that the subscription with this filter has on its groups.
    pub(crate) fn hold_id(self, filter: &str) -> u128 {
        digest(&[&self.0, filter.as_bytes()])
    }

    /// The key of the owned value in a topic.
    pub(super) fn of_topic(topic: &str) -> Option<Self> {
        let digits = topic.split('.').nth(1)?;
        u128::from_str_radix(digits, 16).ok().map(|key| Self(key.to_be_bytes()))
    }

    /// The topic whose last value stores the session.
    pub(crate) fn topic(self) -> SmolStr {
        format_smolstr!("$.{:032x}{SESSION_SUFFIX}", u128::from_be_bytes(self.0))
    }
}

impl Will {
    /// Whether its client may still publish it (P13). A will without a delay was due when its connection
    /// ended, which is before the token expired, so the time that the node has taken since then does not
    /// count.
    pub(super) fn is_allowed(&self, turn: &Turn) -> bool {
        let Message { topic, properties, .. } = &self.message;
        let (access, classes) = (&turn.config.access, &turn.config.classes);
        let has_expired =
            |right: &DeferredRight| self.delay_s > 0 && right.expires_ms <= access.wall_ms(turn.now);
        // The class of the topic may have been closed to clients since the CONNECT.
        let is_open = classes.class(classes.partition_of(topic).class).clients_publish
            || self.right.as_ref().is_some_and(|right| right.is_backend);
        is_open
            && !self.right.as_ref().is_some_and(has_expired)
            && access.policy.allows_deferred(
                self.right.as_ref(),
                &properties.sender,
                topic,
                &turn.routes().revoked,
            )
    }

    /// The message to publish, with the `VersionMark` if the client is expected back. That header is not part
    /// of the owned value, because an owned value that grows is refused when its budget is full.
    pub(super) fn to_message(&self) -> Message {
        let mut message = self.message.clone();
        if let Some(mark) = self.mark.filter(|_| self.is_client_expected) {
            mark.append(DELAYED_WILL_HEADER, &mut message.properties.headers);
        }
        message
    }

    /// Its memory.
    pub(crate) fn bytes(&self) -> usize {
        let Message { topic, properties, body, .. } = &self.message;
        let right = self.right.as_ref().map_or(0, DeferredRight::bytes);
        size_of::<Self>() + right + topic.len() + properties.borrowed().bytes() + body.len()
    }
}

impl Content for SessionRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        postcard::to_extend(self, out).expect("a record can be encoded");
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    fn is_kept(&self) -> bool {
        self.expiry_s > 0
    }

    fn needs_owner(&self) -> bool {
        self.will.is_some() || self.due.is_some()
    }

    fn has_due_message(&self) -> bool {
        self.due.is_some()
    }
}
