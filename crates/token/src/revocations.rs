//! Revocations: subjects whose tokens up to some time are no longer accepted. They are part of the cluster
//! metadata. So are removals, which apply only to some topics.
//!
//! A revocation is forgotten when its tokens have expired. A longer `lifetime_max` or a clock that is set
//! back would make them valid again, so the time of the newest forgotten revocation stays, and applies to all
//! subjects.
//!
//! Each entry is charged to a [`Revoker`]. An application may add entries only while it uses no more than
//! it leaves free, so it always leaves capacity for the operator and for the other applications.

mod table;

use crate::rights::{covers, overlap};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::ops::RangeInclusive;
use std::time::Duration;
use table::{Entry, Table};

/// The range of the limit for removals, in bytes of the encoded metadata. Revocations of whole subjects have
/// the same limit again.
pub const REVOCATIONS_BYTES: RangeInclusive<usize> = 2 << 20..=16 << 20;

/// [`Revocations::merge`] may double each of the two.
pub const MERGED_BYTES_MAX: usize = 2 * *REVOCATIONS_BYTES.end();

/// Maximum number of removals of one subject. Each of its requests is compared with all of them.
const REMOVALS_PER_SUBJECT_MAX: usize = 256;

/// Buckets of each table that one call of [`Revocations::forget_expired`] clears. 16 calls clear all.
const FORGOTTEN_BUCKETS_MAX: usize = 64;

/// Stands for all subjects. No subject has this fingerprint.
const ALL_SUBJECTS: u64 = 0;

/// The number by which revocations name a subject.
#[must_use]
pub fn subject_id(subject: &str) -> u64 {
    crate::fingerprint(subject.as_bytes())
}

/// The party that a revocation is charged to: the operator, or one application of a shared cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Revoker(u32);

impl Revoker {
    /// May use all the capacity that is free.
    pub const OPERATOR: Self = Self(0);

    /// An application is identified by the subject prefix of its keys, so a new key gets no new share.
    #[must_use]
    pub fn application(subject_prefix: &str) -> Self {
        Self(((crate::fingerprint(subject_prefix.as_bytes()) >> u32::BITS) as u32).max(1))
    }
}

/// The limit that a revocation would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevocationLimit {
    /// The table is full, or the subject has too many removals.
    Capacity,
    /// The application would use more than it leaves free.
    Share,
}

/// Revokes the tokens that were issued to one subject up to some time.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocation {
    entry: Entry,
    /// Tokens that were issued before this time have expired.
    forget_before_s: u64,
    /// The limit for all removals if it is a removal, and otherwise for all revocations of subjects. The
    /// nodes of a cluster may have different limits, but all have to come to the same result.
    bytes_max: usize,
    /// Whether the entry is restored from another table. The revoker's share does not limit such an entry.
    is_restored: bool,
}

impl Revocation {
    /// Both times are seconds since 1970. `lifetime_max`: see [`crate::Policy::lifetime_max`].
    #[must_use]
    pub fn new(subject: &str, issued_up_to_s: u64, now_s: u64, lifetime_max: Duration) -> Self {
        // The clocks of other nodes may be behind.
        let forget_before_s = now_s.saturating_sub(lifetime_max.as_secs() + 60);
        Self { forget_before_s, ..Self::of_subject_id(subject_id(subject), issued_up_to_s) }
    }

    /// For a subject of which only the [hash](subject_id) is known. It makes a table forget nothing.
    #[must_use]
    pub const fn of_subject_id(subject_id: u64, issued_up_to_s: u64) -> Self {
        let entry = Entry { subject_id, topic: None, at_s: issued_up_to_s, revoker: Revoker::OPERATOR };
        Self { entry, forget_before_s: 0, bytes_max: usize::MAX, is_restored: false }
    }

    /// Makes it a removal from a valid topic or filter. With `None` it applies to all topics.
    #[must_use]
    pub fn for_topic(self, topic: Option<SmolStr>) -> Self {
        Self { entry: Entry { topic, ..self.entry }, ..self }
    }

    /// Sets the revoker, which is the operator by default.
    #[must_use]
    pub fn charged_to(self, revoker: Revoker) -> Self {
        Self { entry: Entry { revoker, ..self.entry }, ..self }
    }

    /// Lowers the limit that it has to fit into. A value outside of [`REVOCATIONS_BYTES`] counts as the
    /// nearest end of that range.
    #[must_use]
    pub fn with_limit(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Tokens that were issued before this time, in seconds since 1970, have expired.
    #[must_use]
    pub const fn forget_before_s(&self) -> u64 {
        self.forget_before_s
    }

    #[must_use]
    pub const fn is_removal(&self) -> bool {
        self.entry.topic.is_some()
    }
}

/// For each subject, the latest `iat` that is revoked. A clone shares most of its memory with the original,
/// also after changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocations {
    /// The time of the newest forgotten revocation.
    all_subjects_s: Option<u64>,
    subjects: Table,
    /// The same for single topics and filters of a subject.
    removals: Table,
}

impl Revocations {
    /// Number of subjects whose tokens are revoked as a whole.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.subjects.len()
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0 && self.removals.len() == 0
    }

    /// Whether the table is no larger than [`Revocations::merge`] can make it.
    #[must_use]
    pub const fn is_within_limits(&self) -> bool {
        self.subjects.bytes() <= MERGED_BYTES_MAX && self.removals.bytes() <= MERGED_BYTES_MAX
    }

    /// The latest `iat` that is revoked for a subject.
    #[must_use]
    pub fn issued_up_to_s(&self, subject: &str) -> Option<u64> {
        self.time_of(subject_id(subject))
    }

    pub(crate) fn time_of(&self, subject_id: u64) -> Option<u64> {
        self.subjects.of(subject_id).first().map(|entry| entry.at_s).max(self.all_subjects_s)
    }

    /// Whether a token that was issued at `issued_s` has lost a topic that `text` matches.
    #[inline]
    pub(crate) fn has_removed(&self, subject_id: u64, issued_s: u64, text: &str) -> bool {
        self.removed_topics(subject_id, issued_s).any(|topic| overlap(topic, text))
    }

    /// Whether such a token has lost all topics that `text` matches, by one removal.
    pub(crate) fn has_removed_all(&self, subject_id: u64, issued_s: u64, text: &str) -> bool {
        self.removed_topics(subject_id, issued_s).any(|topic| covers(topic, text, str::eq))
    }

    #[inline]
    fn removed_topics(&self, subject_id: u64, issued_s: u64) -> impl Iterator<Item = &str> {
        let removals = self.removals.of(subject_id).iter().filter(move |entry| issued_s <= entry.at_s);
        removals.filter_map(|entry| entry.topic.as_deref())
    }

    /// Whether all tokens of this revocation are revoked already.
    #[must_use]
    pub fn has(&self, revocation: &Revocation) -> bool {
        let entry = &revocation.entry;
        let of_topic = self.removals.of(entry.subject_id).iter().find(|own| own.topic == entry.topic);
        self.time_of(entry.subject_id).max(of_topic.map(|own| own.at_s)) >= Some(entry.at_s)
    }

    /// The [ids](subject_id) of the subjects that have a later revocation or removal than in `earlier`. An id
    /// may appear more than once. If this is a changed clone of `earlier`, the work depends only on the
    /// changes.
    pub fn changed_subjects<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = u64> + 'a {
        let changed = self.subjects.not_in(&earlier.subjects).chain(self.removals.not_in(&earlier.removals));
        changed.map(|entry| entry.subject_id)
    }

    /// The latest `iat` that is revoked for all subjects, because revocations were forgotten.
    #[must_use]
    pub const fn all_subjects_s(&self) -> Option<u64> {
        self.all_subjects_s
    }

    /// Entries whose tokens have expired count until they are [forgotten](Self::forget_expired).
    ///
    /// # Errors
    /// The revocation does not fit.
    pub fn check_capacity(&self, revocation: &Revocation) -> Result<(), RevocationLimit> {
        let Revocation { entry, bytes_max, is_restored, .. } = revocation;
        if entry.subject_id == ALL_SUBJECTS || self.has(revocation) {
            return Ok(());
        }
        let table = if revocation.is_removal() { &self.removals } else { &self.subjects };
        let bytes_max = (*bytes_max).clamp(*REVOCATIONS_BYTES.start(), *REVOCATIONS_BYTES.end());
        let of_subject = table.of(entry.subject_id);
        let replaced = of_subject.iter().find(|present| present.topic == entry.topic);
        let bytes_after = table.bytes() + if replaced.is_some() { 0 } else { entry.bytes() };
        if replaced.is_none() && (of_subject.len() >= REMOVALS_PER_SUBJECT_MAX || bytes_after > bytes_max) {
            return Err(RevocationLimit::Capacity);
        }
        // Extending the entry of another revoker needs a share too. Otherwise an application could keep any
        // number of entries from expiring.
        let needs_share = entry.revoker != Revoker::OPERATOR
            && !is_restored
            && replaced.is_none_or(|replaced| replaced.revoker != entry.revoker);
        if needs_share
            && table.bytes_of(entry.revoker) + entry.bytes() > bytes_max.saturating_sub(bytes_after)
        {
            return Err(RevocationLimit::Share);
        }
        Ok(())
    }

    /// Adds a revocation that [fits](Self::check_capacity), and forgets some of those whose tokens have all
    /// expired.
    pub fn add(&mut self, revocation: &Revocation) {
        self.forget_some(revocation.forget_before_s);
        self.insert(revocation.entry.clone());
    }

    /// Whether there are entries from before a time, in seconds since 1970.
    #[must_use]
    pub fn has_expired(&self, before_s: u64) -> bool {
        self.subjects.has_entry_before(before_s) || self.removals.has_entry_before(before_s)
    }

    /// Forgets entries from before a time, to free capacity for a revocation that does not fit. One call
    /// clears only a part of the tables, which bounds the work.
    pub fn forget_expired(&mut self, before_s: u64) {
        (0..FORGOTTEN_BUCKETS_MAX).for_each(|_| self.forget_some(before_s));
    }

    fn forget_some(&mut self, before_s: u64) {
        let newest_s = self.subjects.forget_some(before_s).max(self.removals.forget_some(before_s));
        self.all_subjects_s = self.all_subjects_s.max(newest_s);
    }

    fn insert(&mut self, entry: Entry) {
        if entry.subject_id == ALL_SUBJECTS {
            self.all_subjects_s = self.all_subjects_s.max(Some(entry.at_s));
        } else if entry.topic.is_some() {
            self.removals.insert(entry);
        } else {
            // This frees the capacity of a subject for further removals.
            self.removals.remove_up_to(entry.subject_id, entry.at_s);
            self.subjects.insert(entry);
        }
    }

    /// Returns each revocation, to be added to another table. Adding it removes nothing from that table.
    pub fn iter(&self) -> impl Iterator<Item = Revocation> + '_ {
        let all = self.all_subjects_s.map(|at_s| Entry {
            subject_id: ALL_SUBJECTS,
            topic: None,
            at_s,
            revoker: Revoker::OPERATOR,
        });
        let entries = all.into_iter().chain(self.subjects.iter().chain(self.removals.iter()).cloned());
        entries.map(|entry| Revocation {
            entry,
            forget_before_s: 0,
            bytes_max: usize::MAX,
            is_restored: true,
        })
    }

    /// Adds the revocations of another table, also beyond [`REVOCATIONS_BYTES`]. Beyond [`MERGED_BYTES_MAX`],
    /// which takes several merges of full tables, the oldest ones are forgotten.
    pub fn merge(&mut self, other: &Self) {
        self.merge_within(other, MERGED_BYTES_MAX);
    }

    fn merge_within(&mut self, other: &Self, bytes_max: usize) {
        for revocation in other.iter() {
            if !self.has(&revocation) {
                self.insert(revocation.entry);
            }
        }
        let newest_s = self.subjects.shrink_to(bytes_max).max(self.removals.shrink_to(bytes_max));
        self.all_subjects_s = self.all_subjects_s.max(newest_s);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFETIME: Duration = Duration::from_secs(100);

    fn at(subject: &str, seconds: u64) -> Revocation {
        Revocation::new(subject, seconds, seconds, LIFETIME)
    }

    fn table(subjects: std::ops::Range<u32>, seconds: u64) -> Revocations {
        let mut revoked = Revocations::default();
        subjects.for_each(|subject| revoked.insert(at(&subject.to_string(), seconds).entry));
        revoked
    }

    #[test]
    fn merge_of_full_tables_applies_no_late_revocation_to_other_subjects() {
        let mut revoked = table(0..100, 1000);
        let bytes_max = 2 * revoked.subjects.bytes();
        revoked.merge_within(&table(100..200, 90_000), bytes_max);
        assert_eq!((revoked.len(), revoked.issued_up_to_s("admin")), (200, None));
        revoked.merge_within(&table(200..300, 80_000), bytes_max);
        assert_eq!((revoked.len(), revoked.issued_up_to_s("admin")), (200, Some(1000)));
    }

    #[test]
    fn removal_covers_the_earlier_tokens_of_one_subject_for_overlapping_filters() {
        let removal = |topic: &str, seconds| at("a", seconds).for_topic(Some(topic.into()));
        let mut revoked = Revocations::default();
        let id = subject_id("a");
        revoked.add(&removal("room.1.>", 1000));
        assert!(["room.1.x", "room.*.x", ">"].iter().all(|text| revoked.has_removed(id, 1000, text)));
        assert!(!revoked.has_removed(id, 1000, "room.2.x"));
        assert!(!revoked.has_removed(id, 1001, "room.1.x"));
        assert!(!revoked.has_removed(id + 1, 1000, "room.1.x"));
        assert!(revoked.time_of(id).is_none());

        (1..REMOVALS_PER_SUBJECT_MAX).for_each(|room| revoked.add(&removal(&room.to_string(), 1010)));
        assert_eq!(revoked.check_capacity(&removal("more", 1010)), Err(RevocationLimit::Capacity));
        assert_eq!(revoked.check_capacity(&removal("1", 1020)), Ok(()));
        revoked.add(&removal("more", 1161));
        assert_eq!(revoked.issued_up_to_s("b"), Some(1000), "a forgotten removal applies to all subjects");
        revoked.add(&removal("more", 1161).for_topic(None));
        assert_eq!(revoked.removals.len(), 0);
        assert!(revoked.has(&removal("1", 1010)));
    }

    #[test]
    fn full_table_has_capacity_again_when_its_tokens_have_expired() {
        let small = |subject, seconds| at(subject, seconds).with_limit(0);
        let mut revoked = table(1..32 * 1024, 1000);
        revoked.add(&small("a", 1050));
        assert_eq!(revoked.check_capacity(&small("b", 1160)), Err(RevocationLimit::Capacity));
        assert_eq!(revoked.check_capacity(&small("a", 1160)), Ok(()));
        assert_eq!(
            revoked.check_capacity(&at("b", 1160)),
            Ok(()),
            "a node with more memory has a higher limit"
        );
        assert!(!revoked.has_expired(small("b", 1160).forget_before_s));
        revoked.forget_expired(small("b", 1161).forget_before_s);
        assert_eq!(revoked.check_capacity(&small("b", 1161)), Ok(()));
        (0..1024).for_each(|_| revoked.add(&small("b", 1161)));
        assert_eq!(revoked.len(), 2);
        assert!(revoked.has(&at("a", 1050)));
        assert!(!revoked.has(&at("a", 1051)));
    }

    #[test]
    fn node_with_two_gibibytes_holds_a_hundred_thousand_removals() {
        let mut revoked = Revocations::default();
        for user in 0..100_000 {
            let topic = format!("chat.{user:036}.>");
            let removal = at(&user.to_string(), 1000).for_topic(Some(topic.into())).with_limit(8 << 20);
            revoked.insert(removal.entry.clone());
            assert!(
                user % 1000 != 999 || revoked.check_capacity(&removal.for_topic(Some("x".into()))).is_ok()
            );
        }
    }

    #[test]
    fn change_copies_and_compares_only_a_small_part_of_a_large_table() {
        let earlier = table(0..50_000, 1000);
        let mut later = earlier.clone();
        later.add(&at("a", 1001));
        later.add(&at("7", 1001).for_topic(Some("room".into())));
        assert_eq!(Vec::from_iter(later.changed_subjects(&earlier)), [subject_id("a"), subject_id("7")]);
        let copied = later.subjects.unshared(&earlier.subjects).map(|(own, _)| own.len()).sum::<usize>();
        assert!(copied < 100, "{copied} entries were copied");
    }

    #[test]
    fn decoded_table_is_equal_and_has_no_changes() {
        let mut revoked = table(0..3000, 1000);
        revoked.add(&at("a", 2000).for_topic(Some("room".into())));
        let decoded: Revocations = serde_json::from_str(&serde_json::to_string(&revoked).unwrap()).unwrap();
        assert_eq!(decoded, revoked);
        assert_eq!(decoded.changed_subjects(&revoked).count(), 0);
    }
}
