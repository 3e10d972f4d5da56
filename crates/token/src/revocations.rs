//! Revocations: subjects whose tokens up to some time are no longer accepted. They are part of the cluster metadata.
//! A *removal* is a revocation that applies only to some topics.
//!
//! A revocation is forgotten when its tokens have expired. A longer `lifetime_max` or a clock that is set back would make them valid
//! again, so the time of the newest forgotten revocation stays, and applies to all subjects.

use crate::rights::{covers, overlap};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of subjects that are revoked at the same time. Each takes 15 bytes in the encoded metadata, 480 KiB in
/// all.
pub const REVOCATIONS_MAX: usize = 32 * 1024;

/// Maximum number of subjects after [`Revocations::merge`].
pub const MERGED_REVOCATIONS_MAX: usize = 2 * REVOCATIONS_MAX;

/// Maximum size of all removals in the encoded metadata, in bytes. [`Revocations::merge`] may double it.
pub const REMOVALS_BYTES_MAX: usize = 512 * 1024;

/// Size of a removal in the encoded metadata, without its topic.
const REMOVAL_BYTES: usize = 18;

/// Maximum number of removals of one subject. Each of its requests is compared with all of them.
const REMOVALS_PER_SUBJECT_MAX: usize = 256;

/// Stands for all subjects. No subject has this fingerprint.
const ALL_SUBJECTS: u64 = 0;

/// Revokes the tokens that were issued to one subject up to some time.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocation {
    subject_id: u64,
    /// Set for a removal: the topic or filter for which the tokens are revoked.
    topic: Option<SmolStr>,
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
        let subject_id = crate::fingerprint(subject.as_bytes());
        Self { subject_id, topic: None, at_s: issued_up_to_s, forget_before_s }
    }

    /// Makes it a removal from a valid topic or filter. With `None` it applies to all topics.
    #[must_use]
    pub fn for_topic(self, topic: Option<SmolStr>) -> Self {
        Self { topic, ..self }
    }

    #[must_use]
    pub const fn is_removal(&self) -> bool {
        self.topic.is_some()
    }
}

/// For each subject, the latest `iat` that is revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocations {
    subjects: BTreeMap<u64, u64>,
    /// The same for single topics and filters of a subject.
    removals: BTreeMap<u64, BTreeMap<SmolStr, u64>>,
}

impl Revocations {
    /// Number of subjects whose tokens are revoked as a whole.
    #[must_use]
    pub fn len(&self) -> usize {
        self.subjects.len() - usize::from(self.subjects.contains_key(&ALL_SUBJECTS))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.removals.is_empty()
    }

    /// Whether the table is no larger than [`Revocations::merge`] can make it.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        self.len() <= MERGED_REVOCATIONS_MAX && self.removal_bytes(0) <= 2 * REMOVALS_BYTES_MAX
    }

    /// The latest `iat` that is revoked for a subject.
    #[must_use]
    pub fn issued_up_to_s(&self, subject: &str) -> Option<u64> {
        self.time_of(crate::fingerprint(subject.as_bytes()))
    }

    pub(crate) fn time_of(&self, subject_id: u64) -> Option<u64> {
        self.subjects.get(&subject_id).max(self.subjects.get(&ALL_SUBJECTS)).copied()
    }

    /// Whether a token that was issued at `issued_s` has lost a topic that `text` matches.
    #[inline]
    pub(crate) fn has_removed(&self, subject_id: u64, issued_s: u64, text: &str) -> bool {
        let mut removals = self.removals.get(&subject_id).into_iter().flatten();
        removals.any(|(topic, at_s)| issued_s <= *at_s && overlap(topic, text))
    }

    /// Whether such a token has lost all topics that `text` matches, by one removal.
    pub(crate) fn has_removed_all(&self, subject_id: u64, issued_s: u64, text: &str) -> bool {
        let mut removals = self.removals.get(&subject_id).into_iter().flatten();
        removals.any(|(topic, at_s)| issued_s <= *at_s && covers(topic, text, str::eq))
    }

    /// Whether all tokens of this revocation are revoked already.
    #[must_use]
    pub fn has(&self, revocation: &Revocation) -> bool {
        let of_topic = |topic| self.removals.get(&revocation.subject_id)?.get(topic).copied();
        self.time_of(revocation.subject_id).max(revocation.topic.as_ref().and_then(of_topic))
            >= Some(revocation.at_s)
    }

    #[must_use]
    pub fn has_capacity_for(&self, revocation: &Revocation) -> bool {
        let Revocation { subject_id, topic, forget_before_s, .. } = revocation;
        let Some(topic) = topic else {
            return self.len() < REVOCATIONS_MAX
                || *subject_id == ALL_SUBJECTS
                || self.subjects.contains_key(subject_id)
                || self.subjects.range(ALL_SUBJECTS + 1..).any(|(_, at_s)| at_s < forget_before_s);
        };
        let own = || self.removals.get(subject_id).into_iter().flatten();
        own().any(|(known, _)| known == topic)
            || (own().filter(|(_, at_s)| *at_s >= forget_before_s).count() < REMOVALS_PER_SUBJECT_MAX
                && self.removal_bytes(*forget_before_s) + REMOVAL_BYTES + topic.len() <= REMOVALS_BYTES_MAX)
    }

    /// The size of the removals from a time on.
    fn removal_bytes(&self, from_s: u64) -> usize {
        let kept = self.removals.values().flatten().filter(|(_, at_s)| **at_s >= from_s);
        kept.map(|(topic, _)| REMOVAL_BYTES + topic.len()).sum()
    }

    /// Adds a revocation that [fits](Self::has_capacity_for), and forgets those whose tokens have all expired.
    pub fn add(&mut self, revocation: &Revocation) {
        self.forget_before(revocation.forget_before_s);
        self.insert(revocation);
    }

    fn forget_before(&mut self, before_s: u64) {
        let expired = self.subjects.extract_if(ALL_SUBJECTS + 1.., |_, at_s| *at_s < before_s);
        let mut newest_s = expired.map(|(_, at_s)| at_s).max();
        self.removals.retain(|_, topics| {
            let expired = topics.extract_if(.., |_, at_s| *at_s < before_s);
            newest_s = newest_s.max(expired.map(|(_, at_s)| at_s).max());
            !topics.is_empty()
        });
        if let Some(at_s) = newest_s {
            self.insert(&Revocation { subject_id: ALL_SUBJECTS, topic: None, at_s, forget_before_s: 0 });
        }
    }

    fn insert(&mut self, revocation: &Revocation) {
        let Revocation { subject_id, topic, at_s, .. } = revocation;
        let known_s = match topic {
            Some(topic) => self.removals.entry(*subject_id).or_default().entry(topic.clone()).or_default(),
            None => self.subjects.entry(*subject_id).or_default(),
        };
        *known_s = (*at_s).max(*known_s);
        // This frees the capacity of a subject for further removals.
        if topic.is_none() {
            if let Some(topics) = self.removals.get_mut(subject_id) {
                topics.retain(|_, it| *it > *at_s);
            }
            self.removals.extract_if(*subject_id..=*subject_id, |_, topics| topics.is_empty()).for_each(drop);
        }
    }

    /// Returns each revocation, to be added to another table. Adding it removes nothing from that table.
    pub fn iter(&self) -> impl Iterator<Item = Revocation> + '_ {
        let whole = self.subjects.iter().map(|(subject_id, at_s)| (subject_id, None, at_s));
        let removals = self.removals.iter().flat_map(|(subject_id, topics)| {
            topics.iter().map(move |(topic, at_s)| (subject_id, Some(topic.clone()), at_s))
        });
        whole.chain(removals).map(|(&subject_id, topic, &at_s)| Revocation {
            subject_id,
            topic,
            at_s,
            forget_before_s: 0,
        })
    }

    /// Adds the revocations of another table, also beyond [`REVOCATIONS_MAX`]. Beyond [`MERGED_REVOCATIONS_MAX`], which takes several
    /// merges of full tables, the oldest ones are forgotten.
    pub fn merge(&mut self, other: &Self) {
        for revocation in other.iter() {
            if !self.has(&revocation) {
                self.insert(&revocation);
            }
        }
        if self.is_within_limits() {
            return;
        }
        let mut times: Vec<u64> = self.iter().map(|revocation| revocation.at_s.saturating_add(1)).collect();
        times.sort_unstable();
        let is_too_early = |before_s: &u64| {
            let mut rest = self.clone();
            rest.forget_before(*before_s);
            !rest.is_within_limits()
        };
        let enough = times.partition_point(is_too_early).min(times.len() - 1);
        self.forget_before(times[enough]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_of_full_tables_applies_no_late_revocation_to_other_subjects() {
        let count = REVOCATIONS_MAX as u64;
        let full = |number: u64, at_s: u64| Revocations {
            subjects: (1..=count).map(|id| (number * count + id, at_s)).collect(),
            ..Revocations::default()
        };
        let mut revoked = full(0, 1000);
        revoked.merge(&full(1, 90_000));
        assert_eq!((revoked.len(), revoked.issued_up_to_s("admin")), (MERGED_REVOCATIONS_MAX, None));
        revoked.merge(&full(2, 80_000));
        assert_eq!((revoked.len(), revoked.issued_up_to_s("admin")), (MERGED_REVOCATIONS_MAX, Some(1000)));
    }

    #[test]
    fn removal_covers_the_earlier_tokens_of_one_subject_for_overlapping_filters() {
        let removal = |topic: &str, seconds| {
            Revocation::new("a", seconds, seconds, Duration::from_secs(100)).for_topic(Some(topic.into()))
        };
        let mut revoked = Revocations::default();
        let id = crate::fingerprint(b"a");
        revoked.add(&removal("room.1.>", 1000));
        assert!(["room.1.x", "room.*.x", ">"].iter().all(|text| revoked.has_removed(id, 1000, text)));
        assert!(!revoked.has_removed(id, 1000, "room.2.x") && !revoked.has_removed(id, 1001, "room.1.x"));
        assert!(!revoked.has_removed(id + 1, 1000, "room.1.x") && revoked.time_of(id).is_none());

        (1..REMOVALS_PER_SUBJECT_MAX).for_each(|room| revoked.add(&removal(&room.to_string(), 1010)));
        assert!(
            !revoked.has_capacity_for(&removal("more", 1010))
                && revoked.has_capacity_for(&removal("1", 1020))
        );
        revoked.add(&removal("more", 1161));
        assert_eq!(revoked.issued_up_to_s("b"), Some(1000), "a forgotten removal applies to all subjects");
        revoked.add(&removal("more", 1161).for_topic(None));
        assert!(revoked.removals.is_empty() && revoked.has(&removal("1", 1010)));
    }

    #[test]
    fn full_table_has_capacity_again_when_its_tokens_have_expired() {
        let at = |subject: &str, seconds: u64| {
            Revocation::new(subject, seconds, seconds, Duration::from_secs(100))
        };
        let mut revoked = Revocations {
            subjects: (1..REVOCATIONS_MAX as u64).map(|id| (id, 1000)).collect(),
            ..Revocations::default()
        };
        revoked.add(&at("a", 1050));
        assert!(!revoked.has_capacity_for(&at("b", 1160)) && revoked.has_capacity_for(&at("a", 1160)));
        assert!(revoked.has_capacity_for(&at("b", 1161)));
        revoked.add(&at("b", 1161));
        assert!(revoked.len() == 2 && revoked.has(&at("a", 1050)) && !revoked.has(&at("a", 1051)));
    }
}
