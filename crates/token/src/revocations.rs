//! Revocations: subjects whose tokens up to some time are no longer accepted. They are part of the cluster metadata.

use crate::policy::Authorization;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of subjects that are revoked at the same time. Each takes 15 bytes in the encoded metadata, 480 KiB in
/// all.
pub const REVOCATIONS_MAX: usize = 32 * 1024;

/// Revokes the tokens that were issued to one subject so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocation {
    subject_id: u64,
    /// Seconds since 1970.
    at_s: u64,
    /// Tokens that were issued before this time have expired.
    forget_before_s: u64,
}

impl Revocation {
    /// `lifetime_max`: see [`crate::Policy::lifetime_max`].
    #[must_use]
    pub fn new(subject: &str, wall_ms: u64, lifetime_max: Duration) -> Self {
        let at_s = wall_ms / 1000;
        // The clocks of other nodes may be behind.
        let forget_before_s = at_s.saturating_sub(lifetime_max.as_secs() + 60);
        Self { subject_id: crate::fingerprint(subject.as_bytes()), at_s, forget_before_s }
    }
}

/// The time of the last revocation of each subject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocations(BTreeMap<u64, u64>);

impl Revocations {
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this revocation, or a later one of its subject, was added.
    #[must_use]
    pub fn has(&self, revocation: &Revocation) -> bool {
        self.0.get(&revocation.subject_id).is_some_and(|at_s| *at_s >= revocation.at_s)
    }

    #[must_use]
    pub fn has_capacity_for(&self, revocation: &Revocation) -> bool {
        self.len() < REVOCATIONS_MAX
            || self.0.contains_key(&revocation.subject_id)
            || self.0.values().any(|at_s| *at_s < revocation.forget_before_s)
    }

    /// Adds a revocation that [fits](Self::has_capacity_for), and removes those whose tokens have all expired.
    pub fn add(&mut self, revocation: &Revocation) {
        self.0.retain(|_, at_s| *at_s >= revocation.forget_before_s);
        let at_s = self.0.entry(revocation.subject_id).or_default();
        *at_s = revocation.at_s.max(*at_s);
    }

    /// Returns each revocation, to be added to another table. Adding it removes nothing from that table.
    pub fn iter(&self) -> impl Iterator<Item = Revocation> + '_ {
        self.0.iter().map(|(subject_id, at_s)| Revocation {
            subject_id: *subject_id,
            at_s: *at_s,
            forget_before_s: 0,
        })
    }

    /// Adds the revocations of another table, as far as they fit.
    pub fn merge(&mut self, other: &Self) {
        for (subject_id, at_s) in &other.0 {
            if self.len() < REVOCATIONS_MAX || self.0.contains_key(subject_id) {
                let known_s = self.0.entry(*subject_id).or_default();
                *known_s = (*at_s).max(*known_s);
            }
        }
    }

    pub(crate) fn contains(&self, authorization: &Authorization) -> bool {
        self.0.get(&authorization.subject_id).is_some_and(|at_s| authorization.issued_s <= *at_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_has_capacity_again_when_its_tokens_have_expired() {
        let at =
            |subject: &str, seconds: u64| Revocation::new(subject, seconds * 1000, Duration::from_secs(100));
        let mut revoked = Revocations((1..REVOCATIONS_MAX as u64).map(|id| (id, 1000)).collect());
        revoked.add(&at("a", 1050));
        assert!(!revoked.has_capacity_for(&at("b", 1160)) && revoked.has_capacity_for(&at("a", 1160)));
        assert!(revoked.has_capacity_for(&at("b", 1161)));
        revoked.add(&at("b", 1161));
        assert!(revoked.len() == 2 && revoked.has(&at("a", 1050)) && !revoked.has(&at("a", 1051)));
    }
}
