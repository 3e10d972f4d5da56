//! Last values: for each topic, the latest message that was published as its value.
//!
//! Values are part of the committed state of a partition, like its topic logs, but retention does not apply to them. A value ends when
//! it is replaced or deleted, when its time to live is over, or with its generation. To keep their memory within a budget, the leader
//! refuses new ones, first those of the users that have most.

use super::matching::list_matches;
use crate::broker::base::budget::{Budget, Shares};
use crate::broker::base::entry::Entry;
use crate::broker::base::identity::UserId;
use crate::class::{ClassId, GROUP_KEY_PREFIX, PartitionId, SESSION_SUFFIX, is_internal};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Offset, TopicFilter};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Maximum number of values in a partition. The list of their offsets has to fit into a snapshot chunk.
const PARTITION_VALUES_MAX: usize = 1 << 23;

/// Memory of the index entries of a value, and of those of its user.
const INDEX_BYTES: usize = 192;

/// The budgets for the values of clients, for MQTT sessions and for the progress of groups, as divisors of `values_bytes_max`.
const BUDGET_PARTS: [usize; 3] = [1, 1, 8];

/// A user with at most this part of a budget may use its reserve. It takes 64 such users to fill that.
const SMALL_USER_PART: usize = 2048;

/// A user with this many bytes is small in any budget. In the smallest ones, a single value would otherwise be too much.
const SMALL_USER_BYTES_MIN: usize = 1024;
/// Values that expire, or are freed, in one step.
const REMOVED_MAX: usize = 1024;

/// The last values of the replicas on a shard.
#[derive(Debug, Default)]
pub(crate) struct Values {
    partitions: BTreeMap<PartitionId, PartitionValues>,
    expiry: BTreeSet<(Time, PartitionId, Offset)>,
    /// The values of earlier generations. They count against the budgets until they are freed.
    cleared: Vec<(PartitionId, PartitionValues)>,
    /// Memory of the values in each budget, see [`budget_of`].
    bytes: [Shares<UserId>; BUDGET_PARTS.len()],
    /// The topics of groups that have got or lost a value since the last turn.
    group_changes: Vec<(SmolStr, ValueChange)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueChange {
    Created,
    Deleted,
    /// Its time to live is over, or it has gone for a reason that this replica does not know.
    Expired,
}

#[derive(Debug, Default)]
struct PartitionValues {
    by_offset: BTreeMap<Offset, Arc<Entry>>,
    by_topic: BTreeMap<SmolStr, Offset>,
    counts: Shares<UserId>,
    /// The highest offset of a deletion or of an expired value. A replica that has not reached it may still have values
    /// that are gone here.
    removed_to: Offset,
}

/// The index in [`BUDGET_PARTS`] of the budget that a value is charged to.
fn budget_of(entry: &Entry) -> usize {
    match (is_internal(&entry.topic), entry.topic.ends_with(SESSION_SUFFIX)) {
        (false, _) => 0,
        (true, true) if mutations::on(Mutation::SessionsTakeValues) => 0,
        (true, true) => 1,
        (true, false) => 2,
    }
}

fn memory_of(entry: &Entry) -> usize {
    entry.bytes() + INDEX_BYTES
}

impl Values {
    /// Whether a leader may accept this message as a value. It may always delete a value, or replace it by one that is not larger.
    pub(crate) fn has_capacity(&self, partition: PartitionId, entry: &Entry, bytes_max: usize) -> bool {
        let values = self.partitions.get(&partition);
        let replaced = self.get(partition, &entry.topic);
        let growth = memory_of(entry).saturating_sub(replaced.map_or(0, |replaced| memory_of(replaced)));
        let bytes_max = bytes_max / BUDGET_PARTS[budget_of(entry)];
        let small_part = (bytes_max / SMALL_USER_BYTES_MIN).clamp(1, SMALL_USER_PART);
        let bytes = Budget::lasting(bytes_max).sparing(small_part);
        let count = Budget::lasting(PARTITION_VALUES_MAX).sparing(SMALL_USER_PART);
        let user = entry.properties.user;
        let has_slot =
            replaced.is_some() || values.is_none_or(|values| count.admits(values.counts.usage(user).with(1)));
        let shares = &self.bytes[budget_of(entry)];
        // A replica takes values from its disk and its leader whatever its limit is, so large users can hold more than the whole budget.
        let has_bytes =
            || bytes.admits(shares.usage(user).with(growth)) || shares.fits_into_reserve(bytes, user, growth);
        entry.body.is_empty() || growth == 0 || (has_slot && has_bytes())
    }

    /// Whether the user of this value stays within a quota, in all budgets together. A user that is above it may still
    /// delete values, and replace them without growing.
    pub(crate) fn is_within_quota(&self, partition: PartitionId, entry: &Entry, quota: usize) -> bool {
        let user = entry.properties.user;
        let held: usize = self.bytes.iter().map(|shares| shares.of(user)).sum();
        // Replacing the value of another user counts in full, or two users together could exceed any quota. Groups are
        // the exception, because each member must be able to save the progress.
        let is_own = |value: &&Arc<Entry>| value.properties.user == user || is_internal(&entry.topic);
        let replaced = self.get(partition, &entry.topic).filter(is_own);
        let growth = memory_of(entry).saturating_sub(replaced.map_or(0, |replaced| memory_of(replaced)));
        let is_of_node = user == UserId::default();
        entry.body.is_empty() || growth == 0 || is_of_node || held + growth <= quota
    }

    pub(crate) fn get(&self, partition: PartitionId, topic: &str) -> Option<&Arc<Entry>> {
        let values = self.partitions.get(&partition)?;
        values.by_offset.get(values.by_topic.get(topic)?)
    }

    /// Applies a committed message that sets or deletes the value of its topic.
    pub(crate) fn apply(&mut self, partition: PartitionId, offset: Offset, entry: &Entry) {
        let replaced = self.partitions.entry(partition).or_default().by_topic.get(&entry.topic).copied();
        if let Some(replaced) = replaced {
            self.remove(partition, replaced);
        }
        if entry.body.is_empty() {
            self.note_change(entry, ValueChange::Deleted);
        } else if replaced.is_none() {
            self.note_change(entry, ValueChange::Created);
        }
        let values = self.partitions.entry(partition).or_default();
        if entry.body.is_empty() {
            values.removed_to = offset.max(values.removed_to);
            return;
        }
        // The buffers of a copy have no unused capacity.
        let value = Entry { producer: Default::default(), number: 0, trim: None, ..entry.clone() };
        self.bytes[budget_of(entry)].adjust(entry.properties.user, 0, memory_of(entry));
        values.counts.adjust(entry.properties.user, 0, 1);
        self.expiry.extend(entry.expires_at().map(|at| (at, partition, offset)));
        values.by_topic.insert(entry.topic.clone(), offset);
        values.by_offset.insert(offset, Arc::new(value));
    }

    fn note_change(&mut self, value: &Entry, change: ValueChange) {
        if value.topic.starts_with(GROUP_KEY_PREFIX) {
            self.group_changes.push((value.topic.clone(), change));
        }
    }

    /// The changes of the values of groups. This has to be called in each turn.
    pub(crate) fn take_group_changes(&mut self) -> Vec<(SmolStr, ValueChange)> {
        std::mem::take(&mut self.group_changes)
    }

    pub(super) fn has_group_changes(&self) -> bool {
        !self.group_changes.is_empty()
    }

    fn remove(&mut self, partition: PartitionId, offset: Offset) -> Arc<Entry> {
        let values = self.partitions.get_mut(&partition).expect("the partition has the value");
        let value = values.by_offset.remove(&offset).expect("the partition has the value");
        values.by_topic.remove(&value.topic);
        self.bytes[budget_of(&value)].adjust(value.properties.user, memory_of(&value), 0);
        values.counts.adjust(value.properties.user, 1, 0);
        if let Some(at) = value.expires_at() {
            self.expiry.remove(&(at, partition, offset));
        }
        value
    }

    fn remove_if(&mut self, partition: PartitionId, mut is_gone: impl FnMut(Offset, &Arc<Entry>) -> bool) {
        let gone = self.after(partition, Offset(0)).filter(|(offset, value)| is_gone(*offset, value));
        for offset in gone.map(|(offset, _)| offset).collect::<Vec<_>>() {
            let value = self.remove(partition, offset);
            self.note_change(&value, ValueChange::Expired);
        }
    }

    /// Removes the values of a partition that begins a new generation. Their memory is freed over several turns.
    pub(crate) fn clear(&mut self, partition: PartitionId) {
        if let Some(values) = self.partitions.remove(&partition) {
            self.cleared.push((partition, values));
            self.free_cleared();
        }
    }

    fn free_cleared(&mut self) {
        let Some((partition, mut values)) = self.cleared.pop() else { return };
        for _ in 0..REMOVED_MAX {
            let Some((offset, value)) = values.by_offset.pop_first() else { return };
            // The index is not searched any more, so it does not matter whose entry this is.
            values.by_topic.pop_first();
            self.bytes[budget_of(&value)].adjust(value.properties.user, memory_of(&value), 0);
            if let Some(at) = value.expires_at().filter(|at| !self.expires_at(*at, partition, offset)) {
                self.expiry.remove(&(at, partition, offset));
            }
        }
        self.cleared.push((partition, values));
    }

    /// Whether this entry of `expiry` stands for a present value, and not only for a cleared one.
    fn expires_at(&self, at: Time, partition: PartitionId, offset: Offset) -> bool {
        let value = self.partitions.get(&partition).and_then(|values| values.by_offset.get(&offset));
        value.is_some_and(|value| value.expires_at() == Some(at))
    }

    /// Whether [`Values::expire`] has memory to free.
    pub(super) fn has_cleared(&self) -> bool {
        !self.cleared.is_empty()
    }

    /// Removes the values whose topics belong to another partition after a change of the classes. Returns them with the partitions that
    /// they were in. Only the values of the `losing` classes are examined.
    pub(super) fn remove_moved(
        &mut self,
        losing: &[ClassId],
        partition_of: impl Fn(&str) -> PartitionId,
    ) -> Vec<(PartitionId, Arc<Entry>)> {
        let mut moved = Vec::new();
        let affected = self.partitions.keys().filter(|partition| losing.contains(&partition.class));
        for partition in affected.copied().collect::<Vec<_>>() {
            self.remove_if(partition, |_, value| {
                let has_moved = partition_of(&value.topic) != partition;
                moved.extend(has_moved.then(|| (partition, Arc::clone(value))));
                has_moved
            });
        }
        moved
    }

    /// Removes some of the values whose time to live is over, and frees some of those that were cleared.
    pub(super) fn expire(&mut self, now: Time) {
        self.free_cleared();
        for _ in 0..REMOVED_MAX {
            let Some((at, partition, offset)) = self.expiry.first().copied().filter(|(at, ..)| *at <= now)
            else {
                break;
            };
            if !self.expires_at(at, partition, offset) {
                self.expiry.pop_first();
                continue;
            }
            let value = self.remove(partition, offset);
            self.note_change(&value, ValueChange::Expired);
            // A replica that misses this value would keep the one that it has replaced.
            if let Some(values) = self.partitions.get_mut(&partition) {
                values.removed_to = offset.max(values.removed_to);
            }
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.expiry.first().map(|(at, ..)| *at)
    }

    /// The values of a partition after an offset, in order.
    pub(crate) fn after(
        &self,
        partition: PartitionId,
        after: Offset,
    ) -> impl Iterator<Item = (Offset, &Arc<Entry>)> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let values =
            self.partitions.get(&partition).into_iter().flat_map(move |values| values.by_offset.range(range));
        values.map(|(offset, value)| (*offset, value))
    }

    /// The values whose topics begin with `prefix`, by partition and then by topic. They begin after the topic `after` of the
    /// partition `first`.
    pub(crate) fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
        first: PartitionId,
        after: &'a str,
    ) -> impl Iterator<Item = (PartitionId, &'a Entry)> {
        self.partitions.range(first..).flat_map(move |(partition, values)| {
            let start = if *partition == first { prefix.max(after) } else { prefix };
            let topics = values.by_topic.range::<str, _>((Bound::Excluded(start), Bound::Unbounded));
            let matching = topics.take_while(move |(topic, _)| topic.starts_with(prefix));
            matching.map(|(_, offset)| (*partition, &*values.by_offset[offset]))
        })
    }

    /// The values of one partition whose topics begin with `prefix`.
    pub(crate) fn in_partition<'a>(
        &'a self,
        partition: PartitionId,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Entry> {
        self.partitions.get(&partition).into_iter().flat_map(move |values| {
            let topics = values.by_topic.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            topics
                .take_while(move |(topic, _)| topic.starts_with(prefix))
                .map(|(_, offset)| &*values.by_offset[offset])
        })
    }

    /// Reads the values that match a topic or filter, after one offset and up to another. It examines at most `step` values, and reads
    /// about 16 bytes for each. Returns them with the offset that it has reached, and the number of values that it has examined.
    pub(super) fn read(
        &self,
        text: &str,
        partition: PartitionId,
        after: Offset,
        to: Offset,
        step: usize,
        now: Time,
    ) -> (Vec<(Offset, Arc<Entry>)>, Offset, usize) {
        let Some(values) = self.partitions.get(&partition) else { return (Vec::new(), to, 0) };
        let (matches, listed) = list_matches(&values.by_topic, text, step);
        let is_narrow = matches.is_some();
        let mut offsets = matches.unwrap_or_default();
        offsets.retain(|offset| *offset > after);
        offsets.sort_unstable();
        let named = offsets.into_iter().map(|offset| (offset, &values.by_offset[&offset]));
        let candidates = named.chain(self.after(partition, after).take_while(|_| !is_narrow));
        let mut found = Vec::new();
        let mut examined = 0;
        let mut bytes = 0;
        for (offset, value) in candidates.take_while(|(offset, _)| *offset <= to) {
            if examined == step || bytes >= 16 * step {
                return (found, Offset(offset.0 - 1), listed + examined);
            }
            examined += 1;
            if TopicFilter::selects(text, &value.topic) && value.expires_at().is_none_or(|at| now < at) {
                bytes += value.bytes();
                found.push((offset, Arc::clone(value)));
            }
        }
        (found, to, listed + examined)
    }

    /// For the snapshot chunk from one offset to another: the offsets of all values up to its end, each as the distance from the one
    /// before. `None` if a replica at its start can't have a value that is gone.
    pub(crate) fn kept(&self, partition: PartitionId, from: Offset, to: Offset) -> Option<Vec<u64>> {
        let values = self.partitions.get(&partition).filter(|values| values.removed_to > from)?;
        let offsets = values.by_offset.range(..=to).map(|(offset, _)| offset.0);
        Some(offsets.scan(0, |before, offset| Some(offset - std::mem::replace(before, offset))).collect())
    }

    /// An upper bound for the length of [`Values::kept`].
    pub(crate) fn kept_len_max(&self, partition: PartitionId, from: Offset) -> usize {
        let values = self.partitions.get(&partition).filter(|values| values.removed_to > from);
        values.map_or(0, |values| values.by_offset.len())
    }

    /// Removes the values that are not in a list of [`Values::kept`], which has come with the chunk that ends at `to`.
    pub(crate) fn keep_only(&mut self, partition: PartitionId, kept: &[u64], to: Offset) {
        let mut last = Offset(0);
        let next = |distance: &u64| {
            last.0 = last.0.saturating_add(*distance);
            last
        };
        let mut kept = kept.iter().map(next).peekable();
        self.remove_if(partition, |offset, _| {
            while kept.next_if(|kept| *kept < offset).is_some() {}
            kept.peek() != Some(&offset) && !mutations::on(Mutation::DeletedValueKept)
        });
        let values = self.partitions.entry(partition).or_default();
        values.removed_to = to.max(values.removed_to);
    }

    pub(crate) fn len(&self) -> usize {
        self.partitions.values().map(|values| values.by_offset.len()).sum()
    }

    /// Memory of the values and their indexes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.iter().map(Shares::total).sum()
    }

    /// For each budget, the smallest `values_bytes_max` at which it holds its values.
    pub(super) fn budgets_used(&self) -> [usize; BUDGET_PARTS.len()] {
        std::array::from_fn(|budget| BUDGET_PARTS[budget] * self.bytes[budget].total())
    }

    pub(super) fn invariants(&self) {
        let all = || self.partitions.values().flat_map(|values| values.by_offset.values());
        let cleared = self.cleared.iter().flat_map(|(_, values)| values.by_offset.values());
        assert_eq!(
            all().chain(cleared).map(|value| memory_of(value)).sum::<usize>(),
            self.bytes(),
            "the memory of values is miscounted"
        );
        let present =
            self.expiry.iter().filter(|(at, id, offset)| self.expires_at(*at, *id, *offset)).count();
        assert!(self.has_cleared() || present == self.expiry.len(), "a removed value still has a timer");
        assert_eq!(all().filter_map(|value| value.expires_at()).count(), present, "a value never expires");
        assert!(self.partitions.values().all(|values| values.by_topic.len() == values.by_offset.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::base::entry::Properties;
    use proptest::prelude::*;

    const PARTITION: PartitionId = PartitionId::from_number(0);

    fn value(topic: &str, body: &[u8], ttl_ms: u64) -> Entry {
        let properties = Properties { ttl_ms, is_last_value: true, ..Properties::default() };
        Entry { topic: topic.into(), body: body.to_vec().into(), properties, ..Entry::default() }
    }

    #[test]
    fn full_budget_refuses_only_growth() {
        let mut values = Values::default();
        let first = value("a", b"12", 0);
        values.apply(PARTITION, Offset(1), &first);
        let fits = |topic, body| values.has_capacity(PARTITION, &value(topic, body, 0), memory_of(&first));
        assert!(fits("a", &b"34"[..]) && fits("a", b"") && fits("b", b""));
        assert!(!fits("a", b"345") && !fits("b", b"1"));
        values.apply(PARTITION, Offset(2), &value("b", &[0; 4000], 0));
        assert!(
            values.has_capacity(PARTITION, &value("$.group", b"1", 0), 4200),
            "groups have their own budget"
        );
    }

    #[test]
    fn one_user_leaves_space_for_the_values_and_the_progress_of_others() {
        let has_space_left = |prefix: &str| {
            let of = |user, number: u64| {
                let mut entry = value(&format!("{prefix}.{number:03}"), b"1", 0);
                entry.properties.user = UserId::new(user);
                entry
            };
            let mut values = Values::default();
            let mut number = 0;
            while values.has_capacity(PARTITION, &of(1, number), 256 << 10) {
                values.apply(PARTITION, Offset(number + 1), &of(1, number));
                number += 1;
            }
            values.has_capacity(PARTITION, &of(2, number), 256 << 10)
        };
        assert_eq!(["a", "$"].map(has_space_left), [true; 2]);
    }

    #[test]
    fn small_users_keep_their_reserve_when_a_replica_has_more_than_its_limit() {
        let limit = 512 << 10;
        let of = |user: u64, number: u64, bytes| {
            let mut entry = value(&format!("a.{number}"), &vec![0; bytes], 0);
            entry.properties.user = UserId::new(user);
            entry
        };
        let mut values = Values::default();
        (1..=40)
            .for_each(|number| values.apply(PARTITION, Offset(number), &of(1 + number % 2, number, 16_000)));
        let copied = values.bytes();
        assert!(copied > limit && !values.has_capacity(PARTITION, &of(1, 0, 1), limit));
        let mut number = 41;
        while values.has_capacity(PARTITION, &of(number, number, 10), limit) {
            values.apply(PARTITION, Offset(number), &of(number, number, 10));
            number += 1;
        }
        assert!((limit / 33..=limit / 32).contains(&(values.bytes() - copied)));
    }

    proptest! {
        /// A replica misses the second part of the messages, and then gets the leader's values as a snapshot would bring them.
        #[test]
        fn lagging_replica_and_pages_have_the_values_of_a_map(
            messages in proptest::collection::vec(("[ab]\\.[0-9]", 0usize..3, 0u32..2), 0..60),
            applied in 0usize..60,
            step in 1usize..200,
            filter in "a\\.\\*|\\*\\.3|>|b\\.1",
        ) {
            let mut leader = Values::default();
            let mut replica = Values::default();
            let mut model = BTreeMap::new();
            for (at, (topic, length, ttl_ms)) in messages.iter().enumerate() {
                let offset = Offset(at as u64 + 1);
                let entry = value(topic, &vec![1; *length], (*ttl_ms).into());
                leader.apply(PARTITION, offset, &entry);
                if at < applied {
                    replica.apply(PARTITION, offset, &entry);
                }
                model.insert(topic, (*length > 0 && *ttl_ms == 0 && TopicFilter::selects(&filter, topic)).then_some(offset));
            }
            let from = Offset(applied as u64);
            let end = Offset(60);
            let now = Time(1000);
            leader.expire(now);
            leader.kept(PARTITION, from, end).into_iter().for_each(|kept| replica.keep_only(PARTITION, &kept, end));
            leader.after(PARTITION, from).for_each(|(offset, value)| replica.apply(PARTITION, offset, value));
            let expected: BTreeSet<Offset> = model.into_values().flatten().collect();
            for values in [leader, replica] {
                values.invariants();
                let mut read = Vec::new();
                let mut after = Offset(0);
                while after < end {
                    let (page, to, _) = values.read(&filter, PARTITION, after, end, step, now);
                    prop_assert!(to > after);
                    read.extend(page.into_iter().map(|(offset, _)| offset));
                    after = to;
                }
                prop_assert!(read.iter().eq(&expected), "{read:?} instead of {expected:?}");
            }
        }
    }
}
