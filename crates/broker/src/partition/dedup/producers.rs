//! [`Producers`]: the last stored sequence numbers of each producer in each partition, with their offsets.
//!
//! All producers share one memory budget. When that is short, they first give up old numbers, because a retry
//! needs only the latest ones. Then producers that have been idle for an hour are evicted. Those of a user
//! with more than an eighth of the budget follow, so that a flood of new producers evicts its own, and then
//! the least recently used.

use super::evictions::Evictions;
use super::{History, Verdict, seconds};
use crate::collections::slot_index::SlotIndex;
use crate::commands::pieces::Forgotten;
use multibeam_model::Time;
use multibeam_model::budget::{Budget, Shares};
use multibeam_model::identity::{is_unordered, owner_of};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{NUMBERS_KEPT_MIN, StoredNumber, numbers_kept_max, numbers_kept_min};
use multibeam_random::mix;
use multibeam_wire::{Offset, ProducerId};
use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU32;
use tracing::debug;

/// The recent sequence numbers of all producers.
#[derive(Debug)]
pub(crate) struct Producers {
    index: SlotIndex,
    /// Key of the hash, secret because clients choose their ids.
    secret: u64,
    /// In no particular order. `index` and the LRU list refer to them by their indexes.
    records: Vec<Record>,
    /// The `Record` that was found last, cached because each publish looks up its producer twice.
    found: Cell<usize>,
    /// The two ends of the LRU list.
    oldest: usize,
    newest: usize,
    /// The next producer in that list that has to give up its old numbers, or [`NONE`] if all have.
    untrimmed: usize,
    pub(super) evictions: Evictions,
    budget: Budget,
    /// The part of the budget that another table uses.
    reserved_bytes: usize,
    /// The bytes of each user.
    owners: Shares<u64>,
    /// Where the search for a producer of a large user continues.
    hand: usize,
    /// The monotonic clock in seconds.
    now_s: u32,
    /// Partitions from which a producer was evicted. In these, an unknown producer may have stored messages
    /// before.
    evicted_from: BTreeSet<History>,
    /// Partitions and users of evicted producers. They are kept separately so that a flood does not make the
    /// retries of other users uncertain.
    evicted_owners: BTreeSet<(History, u64)>,
}

/// A producer in one partition. It is linked into the LRU list, which is ordered by the time of the last
/// message or retry.
#[derive(Debug)]
struct Record {
    producer: ProducerId,
    history: History,
    /// Whether `stored` has all sequence numbers that the producer ever stored in the partition.
    is_complete: bool,
    /// It has stored or retried a message since it was added, or since [`Producers::hand`] has passed it.
    is_active: bool,
    /// When it last stored or retried a message.
    used_s: u32,
    /// The last stored number. Kept here because most lookups need nothing else, which saves a cache miss.
    last: u64,
    /// Sorted by offset, and so also by sequence number unless the producer is unordered.
    stored: VecDeque<Numbered>,
    /// Its neighbours in the LRU list, or [`NONE`].
    older: usize,
    newer: usize,
}

/// The sequence number of a stored message.
#[derive(Clone, Copy, Debug)]
struct Numbered {
    number: u64,
    offset: Offset,
    /// [`multibeam_model::entry::Entry::content`] of the message, or `None` if this replica
    /// never had it.
    content: Option<NonZeroU32>,
    stored_s: u32,
}

/// Bytes per producer for its `Record`, its index entry and the entry of its user, without its sequence
/// numbers.
pub const PRODUCER_BYTES: usize = size_of::<Record>() + size_of::<u32>() + 1 + 32;

/// Bytes per remembered sequence number.
pub const NUMBER_BYTES: usize = size_of::<Numbered>();

/// A producer that has stored nothing for this many seconds is probably gone for good.
const IDLE_S: u32 = 3600;

/// A producer that is still publishing has long had the receipts for the messages that are this many seconds
/// old.
const ANSWERED_S: u32 = 60;

/// A producer gives up its old numbers before another one is evicted, unless that has been idle for this many
/// times as long. Without such a bound, producers that are gone for good would take the numbers of publishes
/// that are still in flight.
const IDLE_RATIO: u32 = 4;

/// The producers that give up numbers for one message, which bounds its time.
const TRIMMED_MAX: usize = 4096;

/// A user with more than this part of the budget loses producers before others do.
const SHARE_PART: usize = 8;

/// Users and partitions whose evictions are remembered separately. This is enough for one user in all
/// partitions.
const EVICTED_OWNERS_MAX: usize = multibeam_wire::limits::PARTITIONS_MAX;

/// The end of the LRU list. No `Record` has this index, so `records.get_mut(NONE)` is `None`.
const NONE: usize = usize::MAX;

impl Record {
    fn hash(&self, secret: u64) -> u64 {
        Producers::hash(secret, self.history, self.producer)
    }

    fn bytes(&self) -> usize {
        PRODUCER_BYTES + self.stored.capacity() * NUMBER_BYTES
    }

    /// The index of a number in `stored`. Otherwise the verdict for a message with that number.
    fn find(&self, number: u64) -> Result<usize, Verdict> {
        if is_unordered(self.producer) {
            return self.stored.iter().rposition(|stored| stored.number == number).ok_or(Verdict::Fresh);
        }
        if self.last < number {
            return Err(Verdict::Fresh);
        }
        let found = self.stored.binary_search_by_key(&number, |stored| stored.number);
        // A number between two stored ones was skipped. One before the first may have been stored and given
        // up.
        found.map_err(|at| if at == 0 && !self.is_complete { Verdict::Expired } else { Verdict::Passed })
    }

    /// Gives up all but the last `count` numbers.
    fn keep_last(&mut self, count: usize) {
        let dropped = self.stored.len().saturating_sub(count);
        self.stored.drain(..dropped);
        self.stored.shrink_to(count.next_power_of_two().max(NUMBERS_KEPT_MIN));
        self.is_complete &= dropped == 0;
    }
}

/// Makes room for `None` in a hash of the content.
fn non_zero(content: u32) -> NonZeroU32 {
    NonZeroU32::new(content).unwrap_or(NonZeroU32::MAX)
}

impl Producers {
    pub(crate) fn new(secret: u64, bytes_max: usize) -> Self {
        let budget = Budget::evictable(bytes_max).sparing(SHARE_PART);
        Self {
            index: SlotIndex::default(),
            secret,
            records: Vec::new(),
            found: Cell::new(0),
            oldest: NONE,
            newest: NONE,
            untrimmed: NONE,
            evictions: Evictions::default(),
            budget,
            reserved_bytes: 0,
            owners: Shares::of_large_users(budget),
            hand: 0,
            now_s: 0,
            evicted_from: BTreeSet::new(),
            evicted_owners: BTreeSet::new(),
        }
    }

    /// Sets the time of the messages that are stored from now on.
    pub(crate) fn set_time(&mut self, now: Time) {
        self.now_s = seconds(now);
    }

    /// Memory of all producers.
    pub(crate) fn bytes(&self) -> usize {
        self.owners.total()
    }

    fn hash(secret: u64, history: History, producer: ProducerId) -> u64 {
        let high = (producer.0 >> 64) as u64;
        let low = producer.0 as u64;
        let history = u64::from(history.partition.number()) << 16 | u64::from(history.resets);
        mix(mix(secret ^ high) ^ low ^ history.rotate_left(16))
    }

    /// The index of the `Record` of a producer in a partition.
    #[inline(always)]
    fn find(&self, history: History, producer: ProducerId) -> Option<usize> {
        let is_wanted = |record: &Record| record.producer == producer && record.history == history;
        if self.records.get(self.found.get()).is_some_and(is_wanted) {
            return Some(self.found.get());
        }
        let hash = Self::hash(self.secret, history, producer);
        let found = self.index.find(hash, |at| is_wanted(&self.records[*at as usize]))? as usize;
        self.found.set(found);
        Some(found)
    }

    /// Looks up `number`; `may_be_evicted` means that an earlier attempt may have been stored and then
    /// evicted. `content` is only called if the number was stored.
    pub(crate) fn look_up(
        &self,
        history: History,
        producer: ProducerId,
        number: u64,
        content: impl FnOnce() -> u32,
        may_be_evicted: bool,
    ) -> Verdict {
        let Some(at) = self.find(history, producer) else {
            return if may_be_evicted && self.may_have_evicted(history, producer) {
                Verdict::Expired
            } else {
                Verdict::Fresh
            };
        };
        let stored = &self.records[at].stored;
        match self.records[at].find(number) {
            Ok(_) if mutations::on(Mutation::RetryStoredTwice) => Verdict::Fresh,
            Ok(at) if stored[at].content.is_some_and(|hash| hash != non_zero(content())) => Verdict::Reused,
            Ok(at) => Verdict::Stored(stored[at].offset),
            Err(verdict) => verdict,
        }
    }

    /// Whether the producer is known to have stored a message with this sequence number or, unless it is
    /// unordered, a higher one.
    pub(crate) fn has_reached(&self, history: History, producer: ProducerId, number: u64) -> bool {
        self.find(history, producer).is_some_and(|at| self.records[at].find(number) != Err(Verdict::Fresh))
    }

    /// Counts a retry as a use of its producer, because further retries may follow.
    pub(crate) fn handle_retry(&mut self, history: History, producer: ProducerId) {
        if let Some(at) = self.find(history, producer) {
            self.move_to_newest(at);
            self.records[at].is_active = true;
            self.records[at].used_s = self.now_s;
        }
    }

    /// Remembers the sequence number of a stored message. This may trim or evict other producers to stay
    /// within the budget. `content` is the hash of the message, or `None` if this replica never had it.
    pub(crate) fn add_stored(
        &mut self,
        history: History,
        producer: ProducerId,
        number: u64,
        offset: Offset,
        content: Option<u32>,
    ) {
        let at = match self.find(history, producer) {
            Some(at) => at,
            None => self.add(history, producer),
        };
        self.move_to_newest(at);
        let is_half_full = self.is_half_full();
        let record = &mut self.records[at];
        if !record.stored.is_empty() && number <= record.last && !is_unordered(producer) {
            // The leader had evicted the producer, and so accepted an earlier sequence number as new.
            record.stored.clear();
            record.is_complete = false;
        }
        let before = record.bytes();
        record.last = number;
        // A first message does not count, so that a flood of producers with one message each is evicted
        // first.
        record.is_active = !record.stored.is_empty();
        record.used_s = self.now_s;
        if record.stored.len() == numbers_kept_max(producer) {
            record.stored.pop_front();
            record.is_complete = false;
        } else if is_half_full && record.stored.len() == record.stored.capacity() {
            // Memory is getting short, so instead of growing, the list drops the numbers that no retry will
            // ask for.
            let answered = record.stored.partition_point(|stored| stored.stored_s + ANSWERED_S < self.now_s);
            record.keep_last((record.stored.len() - answered).max(numbers_kept_min(producer) - 1));
        }
        let content = content.map(non_zero);
        record.stored.push_back(Numbered { number, offset, content, stored_s: self.now_s });
        let after = record.bytes();
        if after != before {
            self.adjust_bytes(producer, before, after);
        }
        self.keep_within_budget();
        self.invariants();
    }

    /// Leaves this many bytes of the budget to another table, and makes room for them.
    pub(super) fn reserve(&mut self, bytes: usize) {
        self.reserved_bytes = bytes;
        self.keep_within_budget();
    }

    /// Trims and evicts producers until the table fits its budget. The newest one always stays.
    #[inline]
    fn keep_within_budget(&mut self) {
        let mut trimmed = 0;
        while self.budget.is_short(self.bytes() + self.reserved_bytes) && self.oldest != self.newest {
            if trimmed < TRIMMED_MAX && self.trim_next() {
                trimmed += 1;
            } else {
                let at = self.next_evicted();
                self.evict(at);
            }
        }
    }

    /// Remembers a sequence number from another replica or from the disk, which may trim or evict other
    /// producers. If the source has dropped numbers just before this one, all earlier numbers of an ordered
    /// producer are dropped here too.
    pub(crate) fn add_copied(&mut self, history: History, stored: &StoredNumber, content: Option<u32>) {
        self.add_stored(history, stored.producer, stored.number, stored.offset, content);
        // A hole between ordered numbers would make stored messages look refused.
        if stored.follows_dropped && !is_unordered(stored.producer) {
            self.trim(self.newest, 1);
            self.records[self.newest].is_complete = false;
        }
    }

    /// Lets the next producer give up its old numbers. Returns false if it is better to evict a producer.
    /// That is so if all but the newest producer have been trimmed, or if the oldest one has been idle for
    /// much longer than the next. It also returns true if it has only skipped a producer.
    #[inline(never)]
    fn trim_next(&mut self) -> bool {
        let at = self.untrimmed;
        let idle_s = |at: usize| self.now_s.saturating_sub(self.records[at].used_s);
        if at == NONE || at == self.newest || idle_s(at) < idle_s(self.oldest) / IDLE_RATIO {
            return false;
        }
        let Record { producer, newer, .. } = self.records[at];
        // The flood of one user must not take the numbers of others.
        if idle_s(at) >= IDLE_S || self.owners.largest().is_none_or(|owner| owner == owner_of(producer)) {
            self.trim(at, numbers_kept_min(producer));
        }
        self.untrimmed = newer;
        true
    }

    /// Lets a producer give up all but its last `kept` numbers.
    fn trim(&mut self, at: usize, kept: usize) {
        let before = self.records[at].bytes();
        self.records[at].keep_last(kept);
        self.adjust_bytes(self.records[at].producer, before, self.records[at].bytes());
    }

    /// Number of producers, each counted for every partition to which it publishes.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// The sequence numbers of messages stored after `after` and up to `to`, in any order.
    pub(crate) fn numbers_between(&self, history: History, after: Offset, to: Offset) -> Vec<StoredNumber> {
        let mut numbers = Vec::new();
        for record in self.records.iter().filter(|record| record.history == history) {
            let first = record.stored.partition_point(|stored| stored.offset <= after);
            let new = record.stored.iter().skip(first).take_while(|stored| stored.offset <= to);
            numbers.extend(new.map(|stored| StoredNumber {
                producer: record.producer,
                number: stored.number,
                offset: stored.offset,
                time_ms: 0,
                follows_dropped: !record.is_complete && stored.number == record.stored[0].number,
            }));
        }
        numbers
    }

    /// Whether producers of this partition were evicted, so that their sequence numbers are unknown.
    pub(crate) fn has_evicted(&self, history: History) -> bool {
        self.evicted_from.contains(&history)
            || self.evicted_owners.range((history, 0)..=(history, u64::MAX)).next().is_some()
    }

    /// Whether this producer may have had an earlier `Record` in the partition.
    fn may_have_evicted(&self, history: History, producer: ProducerId) -> bool {
        self.evicted_from.contains(&history) || self.evicted_owners.contains(&(history, owner_of(producer)))
    }

    /// Records that another replica has evicted producers of this partition, whose messages go up to `to`.
    pub(crate) fn mark_evicted(&mut self, history: History, to: Offset) {
        self.mark_forgotten(history, Forgotten { to, stored_s: self.now_s });
    }

    /// Records that producers of any user may have stored messages in this partition that the table never
    /// got.
    pub(super) fn mark_forgotten(&mut self, history: History, forgotten: Forgotten) {
        self.evicted_from.insert(history);
        self.evictions.add(history, forgotten.to, forgotten.stored_s);
    }

    pub(super) fn contains(&self, history: History, producer: ProducerId) -> bool {
        self.find(history, producer).is_some()
    }

    /// Whether a further producer would cost another one its numbers.
    pub(super) fn is_full(&self) -> bool {
        let added = PRODUCER_BYTES + NUMBERS_KEPT_MIN * NUMBER_BYTES;
        self.budget.is_short(self.bytes() + self.reserved_bytes + added)
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.budget.is_short(2 * self.bytes() + self.reserved_bytes)
    }

    /// Adds an empty `Record` as the newest, and returns its index.
    fn add(&mut self, history: History, producer: ProducerId) -> usize {
        let at = self.records.len();
        let is_complete = !self.may_have_evicted(history, producer);
        self.records.push(Record {
            producer,
            history,
            is_complete,
            is_active: false,
            used_s: 0,
            last: 0,
            stored: VecDeque::new(),
            older: NONE,
            newer: NONE,
        });
        self.adjust_bytes(producer, 0, PRODUCER_BYTES);
        self.add_to_index(at);
        self.link_newest(at);
        at
    }

    fn adjust_bytes(&mut self, producer: ProducerId, released: usize, charged: usize) {
        self.owners.adjust(owner_of(producer), released, charged);
    }

    /// The oldest producer, or one of the user with more than its share. That is found as by the clock
    /// algorithm, which needs no list for each user: a new `Record` takes the slot of the evicted one, and so
    /// is the last that the hand reaches again.
    #[inline(never)]
    fn next_evicted(&mut self) -> usize {
        let largest = self.owners.largest();
        let oldest = &self.records[self.oldest];
        let is_idle = self.now_s.saturating_sub(oldest.used_s) >= IDLE_S;
        let Some(owner) = largest.filter(|owner| !is_idle && *owner != owner_of(oldest.producer)) else {
            return self.oldest;
        };
        // The hand passes an active producer once and clears its flag, so two rounds are enough.
        for _ in 0..2 * self.records.len() {
            self.hand = if self.hand + 1 < self.records.len() { self.hand + 1 } else { 0 };
            let record = &mut self.records[self.hand];
            if owner_of(record.producer) == owner
                && self.hand != self.newest
                && !std::mem::take(&mut record.is_active)
            {
                return self.hand;
            }
        }
        self.oldest
    }

    /// Removes a `Record`. That changes the index of the last one. The eviction is remembered, so that a
    /// retry of that producer is not taken for a new message.
    #[inline(never)]
    fn evict(&mut self, at: usize) {
        self.unlink(at);
        self.remove_from_index(at);
        // The last `Record` moves into the freed slot.
        let end = self.records.len() - 1;
        if at != end {
            let Record { older, newer, .. } = self.records[end];
            self.remove_from_index(end);
            self.records.swap(at, end);
            if self.untrimmed == end {
                self.untrimmed = at;
            }
            match self.records.get_mut(older) {
                Some(before) => before.newer = at,
                None => self.oldest = at,
            }
            match self.records.get_mut(newer) {
                Some(next) => next.older = at,
                None => self.newest = at,
            }
        }
        let evicted = self.records.pop().expect("the evicted record is the last one now");
        self.adjust_bytes(evicted.producer, evicted.bytes(), 0);
        self.remember_eviction(&evicted);
        if at != end {
            self.add_to_index(at);
        }
        if self.records.len() < self.records.capacity() / 4 {
            self.records.shrink_to(2 * self.records.len());
        }
    }

    /// Records that a producer is gone, so that its retries are not taken for new messages.
    fn remember_eviction(&mut self, evicted: &Record) {
        let last = evicted.stored.back().expect("a producer keeps its last number");
        self.evictions.add(evicted.history, last.offset, evicted.used_s);
        let partition = evicted.history.partition;
        let owner = (evicted.history, owner_of(evicted.producer));
        if self.evicted_owners.len() < EVICTED_OWNERS_MAX {
            if self.evicted_owners.insert(owner) {
                debug!(
                    %partition,
                    offset = last.offset.0,
                    "evicting the first producer of a user in a partition"
                );
            }
        } else if !self.evicted_owners.contains(&owner) {
            // The list of users is full, so the retries of all users in this partition become uncertain.
            if self.evicted_from.insert(evicted.history) {
                debug!(%partition, "evicting the producers of too many users to tell them apart");
            }
        }
    }

    fn add_to_index(&mut self, at: usize) {
        let hash_of = |at: &u32| self.records[*at as usize].hash(self.secret);
        self.index.insert(hash_of(&(at as u32)), at as u32, hash_of);
    }

    fn remove_from_index(&mut self, at: usize) {
        let hash_of = |at: &u32| self.records[*at as usize].hash(self.secret);
        self.index.remove(hash_of(&(at as u32)), at as u32, hash_of);
    }

    /// Moves a `Record` to the newest end of the LRU list.
    fn move_to_newest(&mut self, at: usize) {
        if self.newest != at {
            self.unlink(at);
            self.link_newest(at);
        }
    }

    /// Takes a `Record` out of the LRU list. It stays in `records` and in the index.
    fn unlink(&mut self, at: usize) {
        let Record { older, newer, .. } = self.records[at];
        if self.untrimmed == at {
            self.untrimmed = newer;
        }
        match self.records.get_mut(older) {
            Some(before) => before.newer = newer,
            None => self.oldest = newer,
        }
        match self.records.get_mut(newer) {
            Some(next) => next.older = older,
            None => self.newest = older,
        }
    }

    /// Adds a `Record` that is not in the LRU list at its newest end.
    fn link_newest(&mut self, at: usize) {
        let older = std::mem::replace(&mut self.newest, at);
        match self.records.get_mut(older) {
            Some(before) => before.newer = at,
            None => self.oldest = at,
        }
        self.records[at].older = older;
        self.records[at].newer = NONE;
        if self.untrimmed == NONE {
            self.untrimmed = at;
        }
    }

    fn invariants(&self) {
        debug_assert_eq!(self.index.len(), self.records.len());
        debug_assert!(!self.budget.is_short(self.bytes()) || self.records.len() == 1);
        debug_assert_ne!(self.oldest, NONE);
        debug_assert_eq!(self.records[self.newest].newer, NONE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::{ClassId, PartitionId};
    use multibeam_model::identity::unordered_producer;
    use multibeam_wire::limits::DEDUP_WINDOW;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const P: ProducerId = ProducerId(1);
    const A: History = History { partition: PartitionId { class: ClassId(0), index: 0 }, resets: 0 };
    const B: History = History { partition: PartitionId { class: ClassId(0), index: 1 }, resets: 0 };

    fn producers() -> Producers {
        Producers::new(1, 1 << 20)
    }

    /// This happens when the leader has evicted the producer and another replica has not.
    #[test]
    fn leader_may_store_an_earlier_number() {
        let history = History { partition: PartitionId::default(), resets: 0 };
        let mut producers = Producers::new(1, 1 << 20);
        let producer = ProducerId(7);
        producers.add_stored(history, producer, 100, Offset(1), None);
        producers.add_stored(history, producer, 1, Offset(2), None);
        let verdict = |number| producers.look_up(history, producer, number, || 0, true);
        assert_eq!([verdict(1), verdict(2)], [Verdict::Stored(Offset(2)), Verdict::Fresh]);
    }

    #[test]
    fn number_below_the_window_is_expired() {
        let mut producers = producers();
        let last = DEDUP_WINDOW as u64 + 1;
        for number in 1..=last {
            assert_eq!(producers.look_up(A, P, number, || 0, false), Verdict::Fresh);
            producers.add_stored(A, P, number, Offset(number * 10), Some(0));
        }
        assert_eq!(producers.look_up(A, P, 1, || 0, true), Verdict::Expired);
        assert_eq!(producers.look_up(A, P, 2, || 0, true), Verdict::Stored(Offset(20)));
        assert_eq!(producers.look_up(A, P, last, || 0, true), Verdict::Stored(Offset(last * 10)));
    }

    #[test]
    fn number_that_was_skipped_is_passed_for_good() {
        let mut producers = producers();
        producers.add_stored(A, P, 2, Offset(1), Some(0));
        producers.add_stored(A, P, 5, Offset(2), Some(0));
        for number in [1, 3, 4] {
            assert_eq!(producers.look_up(A, P, number, || 0, true), Verdict::Passed, "{number}");
        }
        assert_eq!(producers.look_up(B, P, 1, || 0, true), Verdict::Fresh, "another partition");
    }

    #[test]
    fn first_number_may_be_zero_or_the_maximum() {
        for number in [0, u64::MAX] {
            let mut producers = producers();
            assert_eq!(producers.look_up(A, P, number, || 0, false), Verdict::Fresh);
            producers.add_stored(A, P, number, Offset(5), Some(0));
            assert_eq!(producers.look_up(A, P, number, || 0, true), Verdict::Stored(Offset(5)));
        }
    }

    #[test]
    fn unordered_producer_recognises_its_numbers_in_any_order() {
        let mut producers = producers();
        let session = unordered_producer(None, 7);
        for (offset, number) in (1..).zip([90, 10, 50]) {
            assert!(!producers.has_reached(A, session, number));
            producers.add_stored(A, session, number, Offset(offset), Some(0));
        }
        let verdicts = [90, 10, 20].map(|number| producers.look_up(A, session, number, || 0, true));
        assert_eq!(verdicts, [Verdict::Stored(Offset(1)), Verdict::Stored(Offset(2)), Verdict::Fresh]);
    }

    /// A client that returns after a long time may send a new message before it repeats the old ones.
    #[test]
    fn unordered_producer_keeps_old_numbers_in_a_table_that_is_half_full() {
        let mut producers = Producers::new(1, 2 * (PRODUCER_BYTES + 7 * NUMBER_BYTES));
        let session = unordered_producer(None, 7);
        (1..=8).for_each(|number| producers.add_stored(A, session, number, Offset(number), None));
        producers.now_s = 2 * ANSWERED_S;
        producers.add_stored(A, session, 9, Offset(9), None);
        assert_eq!(producers.look_up(A, session, 1, || 0, true), Verdict::Stored(Offset(1)));
    }

    #[test]
    fn least_recently_used_producer_is_evicted() {
        let mut producers = Producers::new(1, 2 * (PRODUCER_BYTES + 4 * NUMBER_BYTES));
        let id = |n| ProducerId(n);
        for (at, producer) in (1..).zip([1, 2, 1, 3]) {
            producers.add_stored(A, id(producer), at, Offset(at), Some(0));
        }
        assert_eq!(producers.look_up(A, id(1), 3, || 0, true), Verdict::Stored(Offset(3)));
        assert_eq!(producers.look_up(A, id(3), 4, || 0, true), Verdict::Stored(Offset(4)));
        assert_eq!(producers.look_up(A, id(2), 2, || 0, true), Verdict::Expired);
        assert_eq!(producers.look_up(A, id(2), 3, || 0, false), Verdict::Fresh, "it may continue");
        assert_eq!(
            producers.look_up(B, id(2), 2, || 0, true),
            Verdict::Fresh,
            "nothing of this partition was evicted"
        );
        producers.add_stored(A, id(2), 5, Offset(5), Some(0));
        assert_eq!(producers.look_up(A, id(1), 3, || 0, true), Verdict::Expired);
        assert_eq!(
            producers.look_up(A, id(2), 2, || 0, true),
            Verdict::Expired,
            "its earlier numbers are unknown"
        );
    }

    #[test]
    fn evictions_of_one_user_leave_the_retries_of_others_certain() {
        let mut producers = Producers::new(1, 4 * (PRODUCER_BYTES + 4 * NUMBER_BYTES));
        let of = |user: u128, number| ProducerId(user << 100 | number);
        (1..10).for_each(|number| producers.add_stored(A, of(1, number), 1, Offset(number as u64), None));
        let verdicts = [1, 2].map(|user| producers.look_up(A, of(user, 99), 1, || 0, true));
        assert_eq!(verdicts, [Verdict::Expired, Verdict::Fresh]);
    }

    /// Each device publishes every ten seconds. The budget holds a fortieth of their full windows.
    #[test]
    fn large_fleet_gives_up_old_numbers_and_loses_no_producer() {
        let mut producers = Producers::new(1, 1000 * (PRODUCER_BYTES + 6 * NUMBER_BYTES));
        for step in 0..100_000 {
            let (device, number) = (ProducerId(u128::from(step % 1000) << 100), step / 1000 + 1);
            producers.set_time(Time(step * 10_000));
            assert_eq!(producers.look_up(A, device, number, || 0, true), Verdict::Fresh);
            producers.add_stored(A, device, number, Offset(step + 1), None);
        }
    }

    #[test]
    fn numbers_that_the_leader_has_given_up_do_not_look_refused_at_a_follower() {
        let (mut leader, mut follower) = (producers(), producers());
        follower.add_stored(A, P, 1, Offset(1), None);
        (1..=20).for_each(|number| leader.add_stored(A, P, number, Offset(number), None));
        leader.trim(0, NUMBERS_KEPT_MIN);
        for stored in leader.numbers_between(A, Offset(1), Offset(20)) {
            follower.add_copied(A, &stored, None);
        }
        let verdicts = [5, 20].map(|number| follower.look_up(A, P, number, || 0, true));
        assert_eq!(verdicts, [Verdict::Expired, Verdict::Stored(Offset(20))]);
    }

    proptest! {
        /// Compares with a list of all numbers ever stored, per producer and partition.
        #[test]
        fn agrees_with_lists(
            steps in proptest::collection::vec((0u128..6, any::<bool>(), 0u64..600), 1..900),
            records in 2usize..20,
        ) {
            let mut producers = Producers::new(7, records * (PRODUCER_BYTES + 64 * NUMBER_BYTES));
            let mut lists: BTreeMap<_, Vec<u64>> = BTreeMap::new();
            for (producer, second, number) in steps {
                let producer = ProducerId(producer);
                let partition = if second { A } else { B };
                let list = lists.entry((producer, partition)).or_default();
                let stored = list.iter().position(|other| *other == number);
                let is_higher = list.last().is_none_or(|last| *last < number);
                let verdict = producers.look_up(partition, producer, number, || 0, true);
                match verdict {
                    Verdict::Fresh => prop_assert!(is_higher),
                    Verdict::Stored(offset) => prop_assert_eq!(stored, Some(offset.0 as usize - 1)),
                    Verdict::Passed => prop_assert_eq!((stored, is_higher), (None, false)),
                    Verdict::Reused => prop_assert!(false, "all messages have the same content"),
                    Verdict::Expired => {}
                }
                if !producers.has_evicted(partition) && list.len() <= NUMBERS_KEPT_MIN {
                    prop_assert_ne!(verdict, Verdict::Expired);
                }
                if is_higher {
                    list.push(number);
                    producers.add_stored(partition, producer, number, Offset(list.len() as u64), Some(0));
                }
            }
        }
    }
}
