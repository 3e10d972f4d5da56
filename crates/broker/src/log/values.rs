//! Last values: for each topic, the latest message that was published as its value.
//!
//! Values are part of the committed state of a partition, like its topic logs, but retention does not apply
//! to them. A value ends when it is replaced or deleted, when its time to live is over, or with its
//! generation. To keep their memory within a budget, the leader refuses new ones, first those of the users
//! that have most.
//!
//! A deleted value leaves no tombstone, which would have to be kept for as long as any replica might return.
//! Instead, the snapshot for a returning replica lists the offsets of all values that still exist.

mod split;
mod value;

pub use value::Value;

use super::budgets::StoredBytes;
use crate::log::patch;
use multibeam_model::Time;
use multibeam_model::budget::{Budget, Shares, Usage};
use multibeam_model::class::{ClassSet, GROUP_KEY_PREFIX, PartitionId, is_internal, is_session_record};
use multibeam_model::entry::Entry;
use multibeam_model::identity::UserId;
use multibeam_model::page::PAGE_BYTES_PER_STEP;
use multibeam_model::page::matching::{Listing, list_matches};
use multibeam_wire::{Offset, PRESENCE_PREFIX, TopicFilter};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;
use tracing::debug;
use value::{ByExpiry, ByOffset, ByTopic, VALUE_OVERHEAD_BYTES};

/// Maximum number of values in a partition. The list of their offsets has to fit into a snapshot chunk.
const PARTITION_VALUES_MAX: usize = 1 << 23;

/// Memory of the entry that each user has in the shares of a budget.
const USER_BYTES: usize = 32;

/// The progress of groups gets this part of the budget that sessions have.
const GROUPS_PART: usize = 8;

/// A user with at most this part of a budget may use its reserve. It takes 64 such users to fill that.
const SMALL_USER_PART: usize = 2048;

/// A user with this many bytes is small in any budget. In the smallest ones, a single value would otherwise
/// be too much.
const SMALL_USER_BYTES_MIN: usize = 1024;

/// Values that expire, or are freed, in one step.
const REMOVED_MAX: usize = 1024;

/// The last values of the replicas on a shard.
#[derive(Debug)]
pub struct Values {
    partitions: BTreeMap<PartitionId, PartitionValues>,
    /// The partitions that have values with a time to live, by the end of the first one.
    expiry: BTreeSet<(Time, PartitionId)>,
    /// The values of earlier generations. They count against the budgets until they are freed.
    cleared: Vec<PartitionValues>,
    /// Memory of the values of each [`Kind`].
    bytes: [Shares<UserId>; 3],
    /// Memory of the values of each kind that are on loan, and so are not in `bytes`.
    loan_bytes: [usize; 3],
    classes: Arc<ClassSet>,
    /// The parents that may still have values of moved topics, each with the offset up to which they have
    /// none.
    checked_to: BTreeMap<PartitionId, Offset>,
    /// The topics of groups that have got or lost a value since the last turn.
    group_changes: Vec<(SmolStr, ValueChange)>,
    /// The topics of presence whose values have changed since the last turn.
    presence_changes: Vec<SmolStr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueChange {
    /// The topic had no value before.
    Created,
    /// A message with an empty body was published as the value.
    Deleted,
    /// Its time to live is over, or it has gone for a reason that this replica does not know.
    Expired,
}

/// The result of [`Values::read`].
pub(super) struct ValuesRead {
    pub(super) messages: Vec<(Offset, Arc<Entry>)>,
    /// The messages are all matching values up to here.
    pub(super) to: Offset,
    /// The number of values that were looked at.
    pub(super) examined: usize,
}

#[derive(Debug, Default)]
struct PartitionValues {
    by_offset: BTreeSet<ByOffset>,
    by_topic: BTreeSet<ByTopic>,
    /// Only the values that have a time to live.
    by_expiry: BTreeSet<ByExpiry>,
    /// The highest offset of a deletion or of an expired value. A replica that has not reached it may still
    /// have values that are gone here.
    removed_to: Offset,
    /// The values up to here are on loan, because they were copied while the partition was pending.
    loaned_to: Offset,
}

impl PartitionValues {
    fn insert(&mut self, value: Value) {
        self.by_expiry.extend(value.expires_at().map(|_| ByExpiry { value: value.clone() }));
        self.by_topic.insert(ByTopic { value: value.clone() });
        self.by_offset.insert(ByOffset { value });
    }

    fn remove(&mut self, value: &Value) {
        if value.expires_at().is_some() {
            self.by_expiry.remove(&ByExpiry { value: value.clone() });
        }
        self.by_topic.remove(&ByTopic { value: value.clone() });
        self.by_offset.remove(&value.offset());
    }

    fn next_expiry(&self) -> Option<Time> {
        self.by_expiry.first()?.value.expires_at()
    }

    /// The values in the order of their topics.
    fn topics_from(&self, start: Bound<&str>) -> impl Iterator<Item = &Value> + use<'_> {
        self.by_topic.range::<[u8], _>((start.map(str::as_bytes), Unbounded)).map(|listed| &listed.value)
    }
}

/// Each kind of value has a budget of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    OfClient,
    Session,
    GroupProgress,
}

impl Kind {
    fn of(topic: &str) -> Self {
        if !is_internal(topic) {
            Self::OfClient
        } else if is_session_record(topic) {
            Self::Session
        } else {
            Self::GroupProgress
        }
    }

    const fn bytes_max(self, limits: StoredBytes) -> usize {
        match self {
            Self::OfClient => limits.values,
            Self::Session => limits.sessions,
            Self::GroupProgress => limits.sessions / GROUPS_PART,
        }
    }
}

/// What a user has to pay for values of this size. Its first value also pays for its entry in the shares.
fn charge_for(shares: &Shares<UserId>, user: UserId, bytes: usize) -> usize {
    if shares.of(user) == 0 { bytes + USER_BYTES } else { bytes }
}

#[cfg(test)]
impl Default for Values {
    fn default() -> Self {
        Self::new(Arc::default())
    }
}

impl Values {
    pub(super) fn new(classes: Arc<ClassSet>) -> Self {
        Self {
            loan_bytes: [0; 3],
            classes,
            checked_to: BTreeMap::new(),
            partitions: BTreeMap::new(),
            expiry: BTreeSet::new(),
            cleared: Vec::new(),
            bytes: std::array::from_fn(|_| Shares::ranking_from(SMALL_USER_BYTES_MIN)),
            group_changes: Vec::new(),
            presence_changes: Vec::new(),
        }
    }

    /// Whether a leader may accept this message as a value. It may always delete a value, or replace it by
    /// one that is not larger. Any other value has to fit into its user's share of the budget for its kind in
    /// `limits`, and a new one also into the number of values in a partition.
    ///
    /// `identifies_clients` says whether clients have a way to identify themselves. If they have none, all
    /// sessions belong to one user, and so nothing has to be kept free for others.
    pub(crate) fn has_capacity(
        &self,
        partition: PartitionId,
        entry: &Entry,
        limits: StoredBytes,
        identifies_clients: bool,
    ) -> bool {
        let replaced = self.get(partition, &entry.topic);
        let growth = Value::memory_for(entry).saturating_sub(replaced.map_or(0, Value::memory_bytes));
        if entry.body.is_empty() || growth == 0 {
            return true;
        }
        let user = entry.properties.user;
        let kind = Kind::of(&entry.topic);
        let shares = &self.bytes[kind as usize];
        if replaced.is_none() && !self.has_slot(partition, shares.of(user)) {
            return false;
        }
        let bytes_max = kind.bytes_max(limits);
        let charge = charge_for(shares, user, growth);
        if user == UserId::ANONYMOUS && kind == Kind::Session && !identifies_clients {
            return shares.total() + charge <= bytes_max;
        }
        // In a small budget the part is larger, so that a user with `SMALL_USER_BYTES_MIN` still counts as
        // small.
        let small_part = (bytes_max / SMALL_USER_BYTES_MIN).clamp(1, SMALL_USER_PART);
        let budget = Budget::lasting(bytes_max).sparing(small_part);
        // A replica takes values from its disk and its leader whatever its limit is, so large users can hold
        // more than the whole budget. Small users still get their reserve then.
        budget.admits(shares.usage(user).with(charge)) || shares.fits_into_reserve(budget, user, charge)
    }

    /// Whether a user whose values take `user_bytes` may add one to a partition.
    fn has_slot(&self, partition: PartitionId, user_bytes: usize) -> bool {
        let total = self.partitions.get(&partition).map_or(0, |values| values.by_offset.len());
        // An upper bound of the user's values is good enough for a limit that few nodes reach, and needs no
        // further table of users.
        let own = total.min(user_bytes / VALUE_OVERHEAD_BYTES);
        let usage = Usage { own, total, ..Usage::default() };
        Budget::lasting(PARTITION_VALUES_MAX).sparing(SMALL_USER_PART).admits(usage.with(1))
    }

    /// Whether the user of this value stays within a quota, in all budgets together. A user that is above it
    /// may still delete values, and replace them without growing.
    pub(crate) fn is_within_quota(&self, partition: PartitionId, entry: &Entry, quota: usize) -> bool {
        let user = entry.properties.user;
        let held = self.held_by(user);
        // Replacing the value of another user counts in full, or two users together could exceed any quota.
        // Groups are the exception, because each member must be able to save the progress.
        let is_own = |value: &&Value| value.user() == user || is_internal(&entry.topic);
        let replaced = self.get(partition, &entry.topic).filter(is_own);
        let growth = Value::memory_for(entry).saturating_sub(replaced.map_or(0, Value::memory_bytes));
        // A value without a user was written by a node, to which no quota applies.
        let is_of_node = user == UserId::default();
        entry.body.is_empty() || growth == 0 || is_of_node || held + growth <= quota
    }

    /// The bytes that are charged to a user for its values on this shard.
    pub(crate) fn held_by(&self, user: UserId) -> usize {
        self.bytes.iter().map(|shares| shares.of(user)).sum()
    }

    pub fn get(&self, partition: PartitionId, topic: &str) -> Option<&Value> {
        Some(&self.partitions.get(&partition)?.by_topic.get(topic.as_bytes())?.value)
    }

    /// The body of an owned value with its patch, if it has one that applies.
    pub fn patched(&self, record: &Value) -> Option<Vec<u8>> {
        let topic =
            (record.body().len() >= patch::BASE_BYTES_MIN).then(|| patch::patch_topic(record.topic()))??;
        patch::apply(record.body(), self.get(self.classes.partition_of(&topic), &topic)?.body())
    }

    /// Whether a write of an owned value is no larger than the stored one with its patch. The patch has paid
    /// for that growth, and is deleted next.
    #[cold]
    pub(crate) fn admits_in_place_of_patch(&self, partition: PartitionId, entry: &Entry) -> bool {
        let record = self.get(partition, &entry.topic).filter(|_| is_internal(&entry.topic));
        record.and_then(|record| self.patched(record)).is_some_and(|body| entry.body.len() <= body.len())
    }

    /// Applies a committed message that sets or deletes the value of its topic. An empty body deletes it. No
    /// budget is checked here, because the leader has done that before it accepted the message.
    pub fn apply(&mut self, partition: PartitionId, offset: Offset, entry: &Entry) {
        let replaced = self.get(partition, &entry.topic).cloned();
        if let Some(replaced) = &replaced {
            self.remove(partition, replaced);
        }
        let Some(value) = Value::new(offset, entry) else {
            if !entry.body.is_empty() {
                debug!(
                    %partition, offset = offset.0,
                    "deleting a last value instead of storing one with oversized fields"
                );
            }
            self.note_change(partition, &entry.topic, ValueChange::Deleted);
            self.note_removal(partition, offset);
            return;
        };
        let is_pending = self.classes.is_pending(partition);
        if replaced.is_none() {
            self.note_change(partition, &entry.topic, ValueChange::Created);
        } else if entry.topic.starts_with(PRESENCE_PREFIX) && !is_pending {
            // Groups only need to know whether a value exists, but presence also depends on what it says.
            self.presence_changes.push(entry.topic.clone());
        }
        let loaned_to = self.change(partition, |values| {
            if is_pending {
                values.loaned_to = values.loaned_to.max(offset);
            }
            values.insert(value.clone());
            values.loaned_to
        });
        if offset <= loaned_to {
            self.loan_bytes[Kind::of(value.topic()) as usize] += value.memory_bytes();
        } else {
            self.charge(&value);
        }
    }

    /// Charges the memory of a value to its user.
    fn charge(&mut self, value: &Value) {
        let shares = &mut self.bytes[Kind::of(value.topic()) as usize];
        shares.charge(value.user(), charge_for(shares, value.user(), value.memory_bytes()));
    }

    /// Changes the values of a partition, and keeps its entry in `expiry` up to date.
    fn change<T>(&mut self, partition: PartitionId, change: impl FnOnce(&mut PartitionValues) -> T) -> T {
        let values = self.partitions.entry(partition).or_default();
        let before = values.next_expiry();
        let result = change(values);
        let after = values.next_expiry();
        if before != after {
            if let Some(at) = before {
                self.expiry.remove(&(at, partition));
            }
            self.expiry.extend(after.map(|at| (at, partition)));
        }
        result
    }

    /// Records that a replica which has not reached this offset may have values that are gone here.
    fn note_removal(&mut self, partition: PartitionId, offset: Offset) {
        let values = self.partitions.entry(partition).or_default();
        values.removed_to = offset.max(values.removed_to);
    }

    fn note_change(&mut self, partition: PartitionId, topic: &str, change: ValueChange) {
        // A pending child only repeats what its parent has reported. But it may be on another shard, which
        // has to know the groups whose end it must notice after the switch.
        if topic.starts_with(GROUP_KEY_PREFIX) {
            self.group_changes.push((topic.into(), change));
        } else if topic.starts_with(PRESENCE_PREFIX) && !self.classes.is_pending(partition) {
            self.presence_changes.push(topic.into());
        }
    }

    /// The changes of the values of groups. This has to be called in each turn.
    pub(crate) fn take_group_changes(&mut self) -> Vec<(SmolStr, ValueChange)> {
        std::mem::take(&mut self.group_changes)
    }

    /// As [`Values::take_group_changes`], for the values of presence.
    pub(crate) fn take_presence_changes(&mut self) -> Vec<SmolStr> {
        std::mem::take(&mut self.presence_changes)
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.group_changes.is_empty() || !self.presence_changes.is_empty()
    }

    fn remove(&mut self, partition: PartitionId, value: &Value) {
        let loaned_to = self.change(partition, |values| {
            values.remove(value);
            values.loaned_to
        });
        self.release(value, loaned_to);
    }

    fn release_loan(&mut self, value: &Value) {
        self.loan_bytes[Kind::of(value.topic()) as usize] -= value.memory_bytes();
    }

    /// Gives the memory of a value back to its user, or to the loan. `loaned_to` is that of its partition.
    fn release(&mut self, value: &Value, loaned_to: Offset) {
        if value.offset() <= loaned_to {
            return self.release_loan(value);
        }
        let shares = &mut self.bytes[Kind::of(value.topic()) as usize];
        let held = shares.of(value.user());
        // The last value of a user also gives back what the first one has paid for its entry in the shares.
        let is_last = held == value.memory_bytes() + USER_BYTES;
        shares.release(value.user(), if is_last { held } else { value.memory_bytes() });
    }

    /// Removes the values of a partition that `is_gone` selects, and reports them as expired. It visits them
    /// in the order of their offsets.
    fn remove_if(&mut self, partition: PartitionId, mut is_gone: impl FnMut(&Value) -> bool) {
        let gone: Vec<Value> =
            self.after(partition, Offset(0)).filter(|value| is_gone(value)).cloned().collect();
        if !gone.is_empty() {
            debug!(
                %partition, count = gone.len(),
                "removing last values that the leader lacks"
            );
        }
        for value in gone {
            self.remove(partition, &value);
            self.note_change(partition, value.topic(), ValueChange::Expired);
        }
    }

    /// Removes the values of a partition that begins a new generation. Their memory is freed over several
    /// turns.
    pub(crate) fn clear(&mut self, partition: PartitionId) {
        if let Some(values) = self.partitions.remove(&partition) {
            if let Some(at) = values.next_expiry() {
                self.expiry.remove(&(at, partition));
            }
            debug!(%partition, count = values.by_offset.len(), "discarding the last values of a partition");
            self.cleared.push(values);
            self.free_cleared();
        }
    }

    /// Frees a bounded number of the values that were cleared, because millions at once would stall the
    /// shard.
    fn free_cleared(&mut self) {
        let Some(mut values) = self.cleared.pop() else { return };
        for _ in 0..REMOVED_MAX {
            let Some(ByOffset { value }) = values.by_offset.pop_first() else { return };
            values.remove(&value);
            self.release(&value, values.loaned_to);
        }
        self.cleared.push(values);
    }

    /// Whether [`Values::expire`] has memory to free, or values of moved topics to look for.
    pub(super) fn has_removals(&self) -> bool {
        !self.cleared.is_empty() || !self.checked_to.is_empty()
    }

    /// Removes some of the values whose time to live is over or whose topics have moved, and frees some of
    /// those that were cleared.
    pub(super) fn expire(&mut self, now: Time) {
        self.remove_departed();
        self.free_cleared();
        for _ in 0..REMOVED_MAX {
            let Some(&(_, partition)) = self.expiry.first().filter(|(at, _)| *at <= now) else { break };
            let first = self.partitions[&partition].by_expiry.first();
            let value = first.expect("a listed partition has a value that expires").value.clone();
            self.remove(partition, &value);
            self.note_change(partition, value.topic(), ValueChange::Expired);
            // A replica that misses this value would keep the one that it has replaced.
            self.note_removal(partition, value.offset());
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.expiry.first().map(|(at, _)| *at)
    }

    /// The values of a partition after an offset, in order.
    pub fn after(&self, partition: PartitionId, after: Offset) -> impl Iterator<Item = &Value> {
        let values = self.partitions.get(&partition).into_iter();
        values
            .flat_map(move |values| values.by_offset.range((Excluded(after), Unbounded)))
            .map(|listed| &listed.value)
    }

    /// The values whose topics begin with `prefix`, by partition and then by topic. They begin after the
    /// topic `after` of the partition `first`. A topic that is being moved is listed only once.
    pub(crate) fn with_prefix<'a>(
        &'a self,
        prefix: &str,
        first: PartitionId,
        after: &str,
    ) -> impl Iterator<Item = (PartitionId, &'a Value)> {
        let present = self.partitions.range(first..).filter(|(id, _)| !self.classes.is_pending(**id));
        present.flat_map(move |(partition, values)| {
            let start = if *partition == first { prefix.max(after) } else { prefix };
            let values = values.topics_from(Excluded(start));
            values
                .take_while(move |value| value.topic().starts_with(prefix))
                .filter(move |value| self.is_present(*partition, value))
                .map(|value| (*partition, value))
        })
    }

    /// The values of one partition whose topics begin with `prefix`.
    pub fn in_partition<'a>(
        &'a self,
        partition: PartitionId,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Value> {
        self.partitions.get(&partition).into_iter().flat_map(move |values| {
            values
                .topics_from(Included(prefix))
                .take_while(move |value| value.topic().starts_with(prefix))
                .filter(move |value| !self.has_departed(partition, value))
        })
    }

    /// Reads the values that match a topic or filter, after one offset and up to another. It examines at most
    /// `step` values, and reads about 16 bytes for each. Expired values are left out.
    pub(super) fn read(
        &self,
        text: &str,
        partition: PartitionId,
        after: Offset,
        to: Offset,
        step: usize,
        now: Time,
    ) -> ValuesRead {
        let Some(values) = self.partitions.get(&partition) else {
            return ValuesRead { messages: Vec::new(), to, examined: 0 };
        };
        let seek = |name: &str| values.topics_from(Included(name)).map(|value| (value.topic(), value));
        let Listing { matches, examined: listed } = list_matches(seek, text, step);
        // A filter with few matches finds them by name and sorts them. A wide one goes through all values by
        // offset.
        let is_wide = matches.is_none();
        let mut by_name = matches.unwrap_or_default();
        by_name.retain(|value| value.offset() > after);
        by_name.sort_unstable_by_key(|value| value.offset());
        let by_offset = self.after(partition, after).take_while(|_| is_wide);
        let mut messages = Vec::new();
        let mut examined = 0;
        let mut bytes = 0;
        for value in by_name.into_iter().chain(by_offset).take_while(|value| value.offset() <= to) {
            if examined == step || bytes >= PAGE_BYTES_PER_STEP * step {
                // The page is full, and the next one begins with this value.
                return ValuesRead {
                    messages,
                    to: Offset(value.offset().0 - 1),
                    examined: listed + examined,
                };
            }
            examined += 1;
            // Expired values are removed in steps, so some may still be here.
            if TopicFilter::selects(text, value.topic())
                && !value.has_expired(now)
                && !self.has_departed(partition, value)
            {
                let entry = value.to_entry();
                bytes += entry.bytes();
                messages.push((value.offset(), Arc::new(entry)));
            }
        }
        ValuesRead { messages, to, examined: listed + examined }
    }

    /// For the snapshot chunk from one offset to another: the offsets of all values up to its end, each as
    /// the distance from the one before. `None` if a replica at its start can't have a value that is gone.
    pub(crate) fn kept(&self, partition: PartitionId, from: Offset, to: Offset) -> Option<Vec<u64>> {
        let values = self.partitions.get(&partition).filter(|values| values.removed_to > from)?;
        let offsets = values.by_offset.range(..=to).map(|listed| listed.value.offset().0);
        // Distances take fewer bytes on the wire than offsets.
        let distances = offsets.scan(0, |before, offset| Some(offset - std::mem::replace(before, offset)));
        Some(distances.collect())
    }

    /// An upper bound for the length of [`Values::kept`].
    pub(crate) fn kept_len_max(&self, partition: PartitionId, from: Offset) -> usize {
        let values = self.partitions.get(&partition).filter(|values| values.removed_to > from);
        values.map_or(0, |values| values.by_offset.len())
    }

    /// Removes the values that are not in a list of [`Values::kept`], which has come with the chunk that ends
    /// at `to`. A replica calls this when it applies a snapshot, to drop the values whose deletions it has
    /// missed.
    pub(crate) fn keep_only(&mut self, partition: PartitionId, kept: &[u64], to: Offset) {
        let mut last = Offset(0);
        let to_offset = |distance: &u64| {
            // The list comes from another node, so a sum that overflows must not cause a panic.
            last.0 = last.0.saturating_add(*distance);
            last
        };
        let mut kept_offsets = kept.iter().map(to_offset).peekable();
        // The values and the list are both ordered by offset, so one pass over each is enough.
        self.remove_if(partition, |value| {
            let offset = value.offset();
            while kept_offsets.next_if(|kept| *kept < offset).is_some() {}
            kept_offsets.peek() != Some(&offset)
        });
        // This replica does not know at which offsets the values were deleted. If it leads later, it has to
        // send the list to any replica that is before the end of this chunk.
        self.note_removal(partition, to);
    }

    pub fn len(&self) -> usize {
        self.partitions.values().map(|values| values.by_offset.len()).sum()
    }

    /// Memory of the values and their indexes, without those on loan.
    pub fn bytes(&self) -> usize {
        self.bytes.iter().map(Shares::total).sum()
    }

    /// For each [`Kind`], the smallest `values_bytes_max` at which it holds its values.
    pub(super) fn budgets_used(&self) -> [usize; 3] {
        let [values, sessions, groups] = self.bytes.each_ref().map(Shares::total);
        [values, sessions, GROUPS_PART * groups]
    }

    pub(super) fn invariants(&self) {
        let all = self.partitions.values().chain(&self.cleared).flat_map(|values| &values.by_offset);
        let users: usize = self.bytes.iter().map(Shares::users).sum();
        assert_eq!(
            all.map(|listed| listed.value.memory_bytes()).sum::<usize>() + users * USER_BYTES,
            self.bytes() + self.loan_bytes(),
            "the memory of values is miscounted"
        );
        for values in self.partitions.values() {
            let expiring = values.by_offset.iter().filter(|listed| listed.value.expires_at().is_some());
            assert_eq!(expiring.count(), values.by_expiry.len(), "a value never expires");
            assert_eq!(values.by_topic.len(), values.by_offset.len());
        }
        let due = self.partitions.iter().filter_map(|(id, values)| Some((values.next_expiry()?, *id)));
        assert_eq!(due.collect::<BTreeSet<_>>(), self.expiry, "the timer of a partition is outdated");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::entry::Properties;
    use proptest::prelude::*;

    const PARTITION: PartitionId = PartitionId::from_number(0);

    fn value(topic: &str, body: &[u8], ttl_ms: u64) -> Entry {
        let properties = Properties { ttl_ms, is_last_value: true, ..Properties::default() };
        Entry { topic: topic.into(), body: body.to_vec().into(), properties, ..Entry::default() }
    }

    /// Whether a node with logins accepts a value while each budget has this limit.
    fn is_accepted(values: &Values, entry: &Entry, bytes_max: usize) -> bool {
        let limits = StoredBytes { values: bytes_max, sessions: bytes_max, ..StoredBytes::default() };
        values.has_capacity(PARTITION, entry, limits, true)
    }

    #[test]
    fn sessions_take_their_whole_budget_only_if_nobody_can_log_in() {
        let limits = StoredBytes { sessions: 64 << 10, ..StoredBytes::default() };
        let used_percent = |identifies_clients| {
            let mut values = Values::default();
            for number in 1.. {
                let mut entry = value(&format!("$.{number}.session"), b"1", 0);
                entry.properties.user = UserId::ANONYMOUS;
                if !values.has_capacity(PARTITION, &entry, limits, identifies_clients) {
                    break;
                }
                values.apply(PARTITION, Offset(number), &entry);
            }
            100 * values.bytes() / limits.sessions
        };
        assert_eq!([true, false].map(used_percent), [87, 99]);
    }

    #[test]
    fn full_budget_refuses_only_growth() {
        let mut values = Values::default();
        let first = value("a", b"12", 0);
        values.apply(PARTITION, Offset(1), &first);
        let fits = |topic, body| is_accepted(&values, &value(topic, body, 0), values.bytes());
        assert!(fits("a", &b"34"[..]), "a replacement of the same size");
        assert!(fits("a", b""), "a deletion");
        assert!(fits("b", b""), "a deletion without a value");
        assert!(!fits("a", b"345"), "a larger replacement");
        assert!(!fits("b", b"1"), "a new value");
        values.apply(PARTITION, Offset(2), &value("b", &[0; 4000], 0));
        assert!(is_accepted(&values, &value("$.group", b"1", 0), 4200), "groups have their own budget");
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
            while is_accepted(&values, &of(1, number), 256 << 10) {
                values.apply(PARTITION, Offset(number + 1), &of(1, number));
                number += 1;
            }
            is_accepted(&values, &of(2, number), 256 << 10)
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
        assert!(copied > limit, "{copied} bytes");
        assert!(!is_accepted(&values, &of(1, 0, 1), limit));
        let mut number = 41;
        while is_accepted(&values, &of(number, number, 10), limit) {
            values.apply(PARTITION, Offset(number), &of(number, number, 10));
            number += 1;
        }
        assert!((limit / 33..=limit / 32).contains(&(values.bytes() - copied)));
    }

    proptest! {
        /// A replica misses the second part of the messages, and then gets the leader's values as a snapshot
        /// would bring them.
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
                let is_read = *length > 0 && *ttl_ms == 0 && TopicFilter::selects(&filter, topic);
                model.insert(topic, is_read.then_some(offset));
            }
            let from = Offset(applied as u64);
            let end = Offset(60);
            let now = Time(1000);
            leader.expire(now);
            if let Some(kept) = leader.kept(PARTITION, from, end) {
                replica.keep_only(PARTITION, &kept, end);
            }
            for value in leader.after(PARTITION, from) {
                replica.apply(PARTITION, value.offset(), &value.to_entry());
            }
            let expected: BTreeSet<Offset> = model.into_values().flatten().collect();
            for values in [leader, replica] {
                values.invariants();
                let mut read = Vec::new();
                let mut after = Offset(0);
                while after < end {
                    let ValuesRead { messages, to, .. } =
                        values.read(&filter, PARTITION, after, end, step, now);
                    prop_assert!(to > after);
                    read.extend(messages.into_iter().map(|(offset, _)| offset));
                    after = to;
                }
                prop_assert_eq!(read, Vec::from_iter(expected.iter().copied()));
            }
        }
    }
}
