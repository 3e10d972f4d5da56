//! [`Table`]: revocations in buckets that are copied on write.
//!
//! Each change of the cluster metadata makes a new version of the table, while the shards still read the
//! former one. Versions share the buckets that have not changed. So a change copies a thousandth of the
//! table, and a shard finds it by comparing pointers.

use super::Revoker;
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The highest bits of a subject's id choose its bucket. A full table then has a few hundred entries in each.
const BUCKET_BITS: u32 = 10;

/// Size of a removal in the encoded metadata, without its topic.
const REMOVAL_BYTES: usize = 23;

/// The charge for a revocation of a whole subject. It is about its size in memory, and so limits their
/// number.
const SUBJECT_BYTES: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) subject_id: u64,
    /// Set for a removal: the topic or filter for which the tokens are revoked.
    pub(super) topic: Option<SmolStr>,
    /// The latest `iat` that is revoked, in seconds since 1970.
    pub(super) at_s: u64,
    /// The entry is charged to the revoker that has set its present time.
    pub(super) revoker: Revoker,
}

/// It is encoded as the list of its entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    /// Empty until the first entry is added.
    buckets: Vec<Bucket>,
    len: usize,
    bytes: usize,
    /// The parts of `bytes`. None of them is zero.
    bytes_by_revoker: BTreeMap<Revoker, usize>,
}

#[derive(Clone, Debug, Default)]
struct Bucket {
    /// Sorted by subject and topic.
    entries: Option<Arc<Vec<Entry>>>,
    oldest_s: Option<u64>,
}

impl Entry {
    /// What it counts for in the limit.
    pub(super) fn bytes(&self) -> usize {
        self.topic.as_ref().map_or(SUBJECT_BYTES, |topic| REMOVAL_BYTES + topic.len())
    }

    fn key(&self) -> (u64, Option<&str>) {
        (self.subject_id, self.topic.as_deref())
    }
}

const fn bucket_of(subject_id: u64) -> usize {
    (subject_id >> (u64::BITS - BUCKET_BITS)) as usize
}

impl Table {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn bytes_of(&self, revoker: Revoker) -> usize {
        self.bytes_by_revoker.get(&revoker).copied().unwrap_or(0)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        (0..self.buckets.len()).flat_map(|bucket| self.entries(bucket))
    }

    /// The entries of one subject.
    #[inline]
    pub(super) fn of(&self, subject_id: u64) -> &[Entry] {
        let entries = self.entries(bucket_of(subject_id));
        let from = &entries[entries.partition_point(|entry| entry.subject_id < subject_id)..];
        &from[..from.partition_point(|entry| entry.subject_id == subject_id)]
    }

    /// The entries that another table lacks, or has with an earlier time.
    pub(super) fn not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Entry> {
        self.unshared(other).flat_map(|(own, others)| {
            own.iter().filter(|entry| {
                let found = others.binary_search_by_key(&entry.key(), Entry::key);
                !found.is_ok_and(|index| others[index].at_s >= entry.at_s)
            })
        })
    }

    /// The entries of both tables, for each bucket that they do not share.
    pub(super) fn unshared<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (&'a [Entry], &'a [Entry])> {
        let pairs = (0..self.buckets.len()).map(|bucket| (self.entries(bucket), other.entries(bucket)));
        pairs.filter(|(own, others)| !std::ptr::eq(*own, *others))
    }

    /// Adds an entry, or replaces an earlier one with the same subject and topic.
    pub(super) fn insert(&mut self, entry: Entry) {
        self.buckets.resize_with(1 << BUCKET_BITS, Bucket::default);
        let bucket = &mut self.buckets[bucket_of(entry.subject_id)];
        let entries = Arc::make_mut(bucket.entries.get_or_insert_default());
        match entries.binary_search_by_key(&entry.key(), Entry::key) {
            Ok(index) if entries[index].at_s >= entry.at_s => return,
            Ok(index) => {
                let replaced = std::mem::replace(&mut entries[index], entry.clone());
                bucket.oldest_s = entries.iter().map(|entry| entry.at_s).min();
                self.release(&replaced);
            }
            Err(index) => {
                bucket.oldest_s = bucket.oldest_s.into_iter().chain([entry.at_s]).min();
                entries.reserve_exact(1);
                entries.insert(index, entry.clone());
            }
        }
        self.charge(&entry);
    }

    /// Removes the entries of a subject up to a time.
    pub(super) fn remove_up_to(&mut self, subject_id: u64, at_s: u64) {
        self.remove(bucket_of(subject_id), |entry| entry.subject_id == subject_id && entry.at_s <= at_s);
    }

    pub(super) fn has_entry_before(&self, before_s: u64) -> bool {
        self.buckets.iter().filter_map(|bucket| bucket.oldest_s).any(|oldest_s| oldest_s < before_s)
    }

    /// Removes the entries from before a time, but only in the bucket with the oldest one, which bounds the
    /// work. Returns the time of the newest one that it has removed.
    pub(super) fn forget_some(&mut self, before_s: u64) -> Option<u64> {
        self.remove(self.oldest_bucket()?, |entry| entry.at_s < before_s)
    }

    /// Removes the oldest entries until the others fit. Returns the time of the newest one that it has
    /// removed.
    pub(super) fn shrink_to(&mut self, bytes_max: usize) -> Option<u64> {
        let mut newest_s = None;
        while self.bytes > bytes_max {
            let bucket = self.oldest_bucket()?;
            let oldest_s = self.buckets[bucket].oldest_s;
            newest_s = self.remove(bucket, |entry| Some(entry.at_s) == oldest_s);
        }
        newest_s
    }

    #[inline]
    fn entries(&self, bucket: usize) -> &[Entry] {
        self.buckets.get(bucket).and_then(|bucket| bucket.entries.as_deref()).map_or(&[], Vec::as_slice)
    }

    fn oldest_bucket(&self) -> Option<usize> {
        let times = self.buckets.iter().enumerate().filter_map(|(index, it)| Some((it.oldest_s?, index)));
        times.min().map(|(_, index)| index)
    }

    /// Returns the time of the newest entry that it has removed. A bucket that loses nothing stays shared.
    fn remove(&mut self, bucket: usize, is_removed: impl Fn(&Entry) -> bool) -> Option<u64> {
        let entries = self.entries(bucket);
        let newest_s = entries.iter().filter(|entry| is_removed(entry)).map(|entry| entry.at_s).max()?;
        let (removed, kept): (Vec<_>, Vec<_>) = entries.iter().cloned().partition(is_removed);
        for entry in &removed {
            self.release(entry);
        }
        let oldest_s = kept.iter().map(|entry| entry.at_s).min();
        self.buckets[bucket] = Bucket { entries: Some(Arc::new(kept)), oldest_s };
        Some(newest_s)
    }

    fn charge(&mut self, entry: &Entry) {
        self.len += 1;
        self.bytes += entry.bytes();
        *self.bytes_by_revoker.entry(entry.revoker).or_default() += entry.bytes();
    }

    fn release(&mut self, entry: &Entry) {
        self.len -= 1;
        self.bytes -= entry.bytes();
        match self.bytes_of(entry.revoker) - entry.bytes() {
            0 => self.bytes_by_revoker.remove(&entry.revoker),
            left => self.bytes_by_revoker.insert(entry.revoker, left),
        };
    }
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.unshared(other).all(|(own, others)| own == others)
    }
}

impl Eq for Table {}

impl std::hash::Hash for Table {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        self.iter().for_each(|entry| entry.hash(state));
    }
}

impl Serialize for Table {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut entries = serializer.serialize_seq(Some(self.len))?;
        self.iter().try_for_each(|entry| entries.serialize_element(entry))?;
        entries.end()
    }
}

impl<'de> Deserialize<'de> for Table {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut table = Self::default();
        Vec::deserialize(deserializer)?.into_iter().for_each(|entry| table.insert(entry));
        Ok(table)
    }
}
