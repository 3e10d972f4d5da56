//! Revocations: subjects whose tokens up to some time are no longer accepted. They are part of the cluster metadata.
//!
//! A revocation is forgotten when its tokens have expired. A longer `lifetime_max` or a clock that is set back would make them valid
//! again, so the time of the newest forgotten revocation stays, and applies to all subjects.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of subjects that are revoked at the same time. Each takes 15 bytes in the encoded metadata, 480 KiB in
/// all.
pub const REVOCATIONS_MAX: usize = 32 * 1024;

/// Maximum number of subjects after [`Revocations::merge`].
pub const MERGED_REVOCATIONS_MAX: usize = 2 * REVOCATIONS_MAX;

/// Stands for all subjects. No subject has this fingerprint.
const ALL_SUBJECTS: u64 = 0;

/// Revokes the tokens that were issued to one subject up to some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocation {
    subject_id: u64,
    /// The latest `iat` that is revoked, in seconds since 1970.
    at_s: u64,
    /// Tokens that were issued before this time have expired.
    forget_before_s: u64,
}

impl Revocation {
    /// Both times are seconds since 1970. `lifetime_max`: see [`crate::Policy::lifetime_max`].
    #[must_use]
    pub fn new(subject: &str, issued_up_to_s: u64, now_s: u64, lifetime_max: Duration) -> Self {
        // The clocks of other nodes may be behind.
        let forget_before_s = now_s.saturating_sub(lifetime_max.as_secs() + 60);
        Self { subject_id: crate::fingerprint(subject.as_bytes()), at_s: issued_up_to_s, forget_before_s }
    }
}

/// For each subject, the latest `iat` that is revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocations(BTreeMap<u64, u64>);

impl Revocations {
    /// Number of subjects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len() - usize::from(self.0.contains_key(&ALL_SUBJECTS))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The latest `iat` that is revoked for a subject.
    #[must_use]
    pub fn issued_up_to_s(&self, subject: &str) -> Option<u64> {
        self.time_of(crate::fingerprint(subject.as_bytes()))
    }

    pub(crate) fn time_of(&self, subject_id: u64) -> Option<u64> {
        self.0.get(&subject_id).max(self.0.get(&ALL_SUBJECTS)).copied()
    }

    /// Whether all tokens of this revocation are revoked already.
    #[must_use]
    pub fn has(&self, revocation: &Revocation) -> bool {
        self.time_of(revocation.subject_id) >= Some(revocation.at_s)
    }

    #[must_use]
    pub fn has_capacity_for(&self, revocation: &Revocation) -> bool {
        self.has_entry_for(revocation.subject_id)
            || self.0.range(ALL_SUBJECTS + 1..).any(|(_, at_s)| *at_s < revocation.forget_before_s)
    }

    fn has_entry_for(&self, subject_id: u64) -> bool {
        self.len() < REVOCATIONS_MAX || subject_id == ALL_SUBJECTS || self.0.contains_key(&subject_id)
    }

    /// Adds a revocation that [fits](Self::has_capacity_for), and forgets the subjects whose tokens have all expired.
    pub fn add(&mut self, revocation: &Revocation) {
        let expired = self.0.extract_if(ALL_SUBJECTS + 1.., |_, at_s| *at_s < revocation.forget_before_s);
        if let Some(at_s) = expired.map(|(_, at_s)| at_s).max() {
            self.raise(ALL_SUBJECTS, at_s);
        }
        self.raise(revocation.subject_id, revocation.at_s);
    }

    fn raise(&mut self, subject_id: u64, at_s: u64) {
        let known_s = self.0.entry(subject_id).or_default();
        *known_s = at_s.max(*known_s);
    }

    /// Returns each revocation, to be added to another table. Adding it removes nothing from that table.
    pub fn iter(&self) -> impl Iterator<Item = Revocation> + '_ {
        self.0.iter().map(|(subject_id, at_s)| Revocation {
            subject_id: *subject_id,
            at_s: *at_s,
            forget_before_s: 0,
        })
    }

    /// Adds the revocations of another table, also beyond [`REVOCATIONS_MAX`]. Beyond [`MERGED_REVOCATIONS_MAX`], which takes several
    /// merges of full tables, the oldest ones are forgotten.
    pub fn merge(&mut self, other: &Self) {
        for revocation in other.iter() {
            if !self.has(&revocation) {
                self.raise(revocation.subject_id, revocation.at_s);
            }
        }
        let excess = self.len().saturating_sub(MERGED_REVOCATIONS_MAX);
        let mut by_age: Vec<_> = self.0.range(ALL_SUBJECTS + 1..).map(|(id, at_s)| (*at_s, *id)).collect();
        by_age.sort_unstable();
        for (at_s, subject_id) in by_age.into_iter().take(excess) {
            self.0.remove(&subject_id);
            self.raise(ALL_SUBJECTS, at_s);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_of_full_tables_applies_no_late_revocation_to_other_subjects() {
        let count = REVOCATIONS_MAX as u64;
        let full =
            |number: u64, at_s: u64| Revocations((1..=count).map(|id| (number * count + id, at_s)).collect());
        let mut revoked = full(0, 1000);
        revoked.merge(&full(1, 90_000));
        assert_eq!((revoked.len(), revoked.issued_up_to_s("admin")), (MERGED_REVOCATIONS_MAX, None));
        revoked.merge(&full(2, 80_000));
        assert_eq!((revoked.len(), revoked.issued_up_to_s("admin")), (MERGED_REVOCATIONS_MAX, Some(1000)));
    }

    #[test]
    fn full_table_has_capacity_again_when_its_tokens_have_expired() {
        let at = |subject: &str, seconds: u64| {
            Revocation::new(subject, seconds, seconds, Duration::from_secs(100))
        };
        let mut revoked = Revocations((1..REVOCATIONS_MAX as u64).map(|id| (id, 1000)).collect());
        revoked.add(&at("a", 1050));
        assert!(!revoked.has_capacity_for(&at("b", 1160)) && revoked.has_capacity_for(&at("a", 1160)));
        assert!(revoked.has_capacity_for(&at("b", 1161)));
        revoked.add(&at("b", 1161));
        assert!(revoked.len() == 2 && revoked.has(&at("a", 1050)) && !revoked.has(&at("a", 1051)));
    }
}
