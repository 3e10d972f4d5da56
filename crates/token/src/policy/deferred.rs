//! [`DeferredRight`]: what has to be kept of a token for a message that is published later, such as the will
//! of an MQTT client.

use super::{Authorization, Basis, Policy};
use crate::claims::Limits;
use crate::revocations::Revocations;
use crate::rights::{Action, Filters, Manage, Rights};
use serde::{Deserialize, Serialize};

/// The part of an [`Authorization`] that concerns publishing to one topic. Any node can check it by its own
/// policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeferredRight {
    /// Whether the token itself allows the topic. Otherwise the right comes from the settings of the node.
    has_topic: bool,
    /// See [`Manage::Backend`].
    pub is_backend: bool,
    /// Milliseconds since 1970.
    pub expires_ms: u64,
    lifetime_s: u32,
    parties: u32,
    basis: Basis,
}

impl DeferredRight {
    /// Its memory on the heap.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.basis.bytes()
    }
}

impl Authorization {
    /// What this token means for a later publish to a topic.
    #[must_use]
    pub fn defer(&self, topic: &str) -> DeferredRight {
        let Self { expires_ms, lifetime_s, parties, .. } = *self;
        let has_topic = self.rights.publish.allow(topic);
        DeferredRight {
            has_topic,
            is_backend: self.rights.may(Manage::Backend),
            expires_ms,
            lifetime_s,
            parties,
            basis: self.basis.clone(),
        }
    }
}

impl Policy {
    /// Whether a client may still publish to the topic for which [`Authorization::defer`] has returned
    /// `right`. That is `None` for a client without a token. The expiry of the token is not checked.
    #[must_use]
    pub fn allows_deferred(
        &self,
        right: Option<&DeferredRight>,
        subject: &str,
        topic: &str,
        revoked: &Revocations,
    ) -> bool {
        let token = right.cloned().map(
            |DeferredRight { has_topic, is_backend, expires_ms, lifetime_s, parties, basis }| {
                let rights = if has_topic { Rights::to_publish(topic) } else { Rights::default() };
                Authorization {
                    subject: subject.into(),
                    rights: if is_backend { rights.with(Manage::Backend) } else { rights },
                    topics: Filters::default(),
                    limits: Limits::default(),
                    info: None,
                    expires_ms,
                    lifetime_s,
                    parties,
                    subject_id: crate::fingerprint(subject.as_bytes()),
                    basis,
                }
            },
        );
        token.as_ref().is_none_or(|token| self.check_revocation(token, revoked).is_ok())
            && self.check(token.as_ref(), Action::Publish, topic, revoked).is_ok()
    }
}
