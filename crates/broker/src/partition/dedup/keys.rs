//! [`Keys`]: the messages that were published with idempotency keys (K5).
//!
//! Each key is kept for the time of the window. Older keys stay while the budget is at most three quarters
//! full. If the keys within the window fill it, leaders refuse new ones, first those of the largest user. A
//! follower that is short of memory tells its leader so.
//!
//! The keys that a child has copied from its parent are not charged to the budget, so that they get no
//! publish refused (G10). They make old keys go earlier, and beyond the size of that budget they are on loan.

use super::evictions::Evictions;
use super::{History, Verdict, seconds};
use crate::collections::slot_index::SlotIndex;
use multibeam_model::Time;
use multibeam_model::budget::{Budget, Shares, Usage};
use multibeam_model::class::PartitionId;
use multibeam_model::identity::owner_of;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::StoredNumber;
use multibeam_random::mix;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, ProducerId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// Bytes for each message, with its entry in the index and the unused capacity of both.
pub const KEY_BYTES: usize = size_of::<Keyed>() + 16;

/// Messages that are accepted but not committed yet may exceed the budget by this much. Beyond that, young
/// keys are evicted too.
const OVERRUN_BYTES: usize = 1 << 20;

/// The old keys that one call evicts, which bounds its time.
const EVICTED_MAX: usize = 1024;

/// A follower only reports when it gets messages, so a report that stops all messages has to end by itself.
const REPORT_LASTS: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Keys {
    /// The key of the hash. It is secret, because clients choose their keys.
    secret: u64,
    bytes_max: usize,
    window_s: u32,
    /// None of the queues is empty.
    queues: BTreeMap<History, Queue>,
    /// Each queue, by the time at which its first message stops being young.
    by_age: BTreeSet<(u32, History)>,
    /// The bytes of each user.
    owners: Shares<u64>,
    /// The bytes of the messages that children have copied, which no user is charged for.
    copied_bytes: usize,
    pub(super) evictions: Evictions,
    /// For the partitions that this shard leads, the report of the follower with the least free memory.
    reports: BTreeMap<PartitionId, Report>,
}

/// A follower's statement that it is short of memory for keys.
#[derive(Clone, Copy, Debug)]
struct Report {
    node: NodeId,
    free_bytes: usize,
    until: Time,
}

/// The messages of one partition, by offset.
#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Keyed>,
    /// The serial number of the first message. Serial numbers wrap around.
    first: u32,
    /// The serial number of the last message of each key.
    index: SlotIndex,
}

/// A stored message that was published with a key.
#[derive(Debug)]
struct Keyed {
    /// As bytes, because a `u128` would need padding.
    producer: [u8; 16],
    offset: Offset,
    young_until_s: u32,
    /// The distance to the previous message of the key in this queue, or 0 if there is none.
    distance: u32,
    /// A hash of the message, which detects a key that is used again for another one.
    content: u32,
    /// It is false if this replica never had the message.
    has_content: bool,
    /// Whether a child has copied it from its parent.
    is_copy: bool,
    /// A request has at most [`multibeam_wire::limits::DEDUP_WINDOW`] messages.
    number: u16,
}

impl Keys {
    pub(super) fn new(secret: u64, bytes_max: usize, window: Duration) -> Self {
        Self {
            secret,
            bytes_max,
            // Times are rounded down to seconds.
            window_s: window.as_secs() as u32 + 1,
            queues: BTreeMap::new(),
            by_age: BTreeSet::new(),
            owners: Shares::default(),
            copied_bytes: 0,
            evictions: Evictions::default(),
            reports: BTreeMap::new(),
        }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.owners.total()
    }

    /// The memory of the keys that children have copied. It is not part of [`Keys::bytes`].
    pub(crate) const fn copied_bytes(&self) -> usize {
        self.copied_bytes
    }

    /// The part of [`Keys::copied_bytes`] beyond a whole budget. It counts as part of the loan of the split.
    pub(crate) const fn loan_bytes(&self) -> usize {
        self.copied_bytes.saturating_sub(self.bytes_max)
    }

    /// Evicts old keys, and returns whether the leader of a partition may then store another message with a
    /// key of this producer's user.
    pub(crate) fn try_make_capacity(
        &mut self,
        partition: PartitionId,
        producer: ProducerId,
        now: Time,
    ) -> bool {
        self.evict(now);
        // The budget judges the user's own bytes together with the total, so that it refuses a large user
        // before it is full.
        let usage = Usage { own: self.owners.of(owner_of(producer)), total: self.bytes(), largest: 0 };
        let report = self.reports.get(&partition).filter(|report| now < report.until);
        // Each follower has to remember the key too, because it may become the leader.
        let bytes_max = report.map_or(usize::MAX, |report| usage.total + report.free_bytes);
        Budget::lasting(bytes_max.min(self.bytes_max)).admits(usage.with(KEY_BYTES))
    }

    /// Evicts old keys, and returns what a follower reports to its leaders: the free bytes, if young keys
    /// have left only a few.
    #[inline]
    pub(crate) fn evict_and_report(&mut self, now: Time) -> Option<u32> {
        self.evict(now);
        let free_bytes = self.bytes_max.saturating_sub(self.bytes());
        self.is_short().then(|| u32::try_from(free_bytes).unwrap_or(u32::MAX))
    }

    /// As leader, handles what [`Keys::evict_and_report`] has returned at a follower. `free` is `None` if
    /// that follower is not short of memory. While a report lasts, it limits the new keys in the partition.
    #[inline]
    pub(crate) fn handle_report(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        free: Option<u32>,
        now: Time,
    ) {
        let free_bytes = free.map_or(usize::MAX, |bytes| bytes as usize);
        // Only the lowest report is kept, but its own node may always replace it.
        let prevails =
            |other: &Report| other.node != node && now < other.until && other.free_bytes < free_bytes;
        if self.reports.get(&partition).is_some_and(prevails) {
            return;
        }
        if free.is_some() {
            let before =
                self.reports.insert(partition, Report { node, free_bytes, until: now + REPORT_LASTS });
            if before.is_none() {
                debug!(
                    %partition,
                    replica = %node,
                    free_bytes,
                    "a replica is short of memory for idempotency keys"
                );
            }
        } else if self.reports.remove(&partition).is_some() {
            debug!(%partition, "no replica is short of memory for idempotency keys any more");
        }
    }

    /// Looks up a message of a key. `content` is only called if its number was stored. `may_be_evicted` says
    /// that the message may have been stored so long ago that its key is gone.
    pub(super) fn look_up(
        &self,
        history: History,
        producer: ProducerId,
        number: u64,
        content: impl FnOnce() -> u32,
        may_be_evicted: bool,
    ) -> Verdict {
        let mut has_later = false;
        for message in self.messages_of(history, producer) {
            match u64::from(message.number).cmp(&number) {
                Ordering::Greater => has_later = true,
                // Messages are evicted in order, so the number would still be here if it had been stored.
                Ordering::Less => return if has_later { Verdict::Passed } else { Verdict::Fresh },
                Ordering::Equal if mutations::on(Mutation::RetryStoredTwice) => return Verdict::Fresh,
                Ordering::Equal => {
                    let differs = message.has_content && message.content != content();
                    return if differs { Verdict::Reused } else { Verdict::Stored(message.offset) };
                }
            }
        }
        // The key has no message up to this number here. It may have had some that were evicted.
        if (has_later || may_be_evicted) && self.has_evicted(history) {
            Verdict::Expired
        } else if has_later {
            Verdict::Passed
        } else {
            Verdict::Fresh
        }
    }

    /// Whether the key has stored a message with this sequence number or a higher one.
    pub(super) fn has_reached(&self, history: History, producer: ProducerId, number: u64) -> bool {
        self.messages_of(history, producer).next().is_some_and(|last| u64::from(last.number) >= number)
    }

    /// Remembers a message that was stored `age_ms` ago, and after all others of its partition. `content` is
    /// the hash of the message, or `None` if this replica never had it. This may evict old keys.
    pub(super) fn add(
        &mut self,
        history: History,
        stored: &StoredNumber,
        content: Option<u32>,
        age_ms: u64,
        now: Time,
    ) {
        self.push(history, self.keyed(stored, content, age_ms, now), now);
    }

    /// As [`Keys::add`], for a message that a child copies from its parent.
    pub(super) fn add_copy(
        &mut self,
        history: History,
        stored: &StoredNumber,
        content: Option<u32>,
        age_ms: u64,
        now: Time,
    ) {
        self.push(history, Keyed { is_copy: true, ..self.keyed(stored, content, age_ms, now) }, now);
    }

    fn keyed(&self, stored: &StoredNumber, content: Option<u32>, age_ms: u64, now: Time) -> Keyed {
        let young_for_s = u64::from(self.window_s).saturating_sub(age_ms / 1000) as u32;
        Keyed {
            producer: stored.producer.0.to_le_bytes(),
            offset: stored.offset,
            young_until_s: seconds(now) + young_for_s,
            distance: 0,
            content: content.unwrap_or(0),
            has_content: content.is_some(),
            is_copy: false,
            number: stored.number as u16,
        }
    }

    /// Charges a message and appends it to the queue of its partition. This may evict old keys.
    fn push(&mut self, history: History, message: Keyed, now: Time) {
        if message.is_copy {
            self.copied_bytes += KEY_BYTES;
        } else {
            self.owners.adjust(owner_of(message.producer()), 0, KEY_BYTES);
        }
        let queue = self.queues.entry(history).or_default();
        if queue.messages.is_empty() {
            self.by_age.insert((message.young_until_s, history));
        }
        queue.push(message, self.secret);
        self.evict(now);
    }

    fn release(&mut self, message: &Keyed) {
        if message.is_copy {
            self.copied_bytes -= KEY_BYTES;
        } else {
            self.owners.adjust(owner_of(message.producer()), KEY_BYTES, 0);
        }
    }

    /// Forgets the keys of a partition whose messages are discarded. Young ones would otherwise take memory
    /// for the rest of their window.
    pub(crate) fn remove_partition(&mut self, partition: PartitionId) {
        let all = History { partition, resets: 0 }..=History { partition, resets: u16::MAX };
        let removed: Vec<(History, Queue)> = self.queues.extract_if(all, |_, _| true).collect();
        for (history, queue) in removed {
            self.by_age.remove(&(queue.messages[0].young_until_s, history));
            queue.messages.iter().for_each(|message| self.release(message));
        }
        self.reports.remove(&partition);
    }

    /// The messages after an offset, in order. `wall_ms` is the wall clock at the time `now`. They are for a
    /// snapshot, and carry the time at which they were stored, so that the receiver keeps each key for the
    /// rest of its window.
    pub(super) fn numbers_after(
        &self,
        history: History,
        after: Offset,
        now: Time,
        wall_ms: u64,
    ) -> impl Iterator<Item = StoredNumber> {
        let messages = self.queues.get(&history).into_iter().flat_map(move |queue| {
            queue.messages.range(queue.messages.partition_point(|message| message.offset <= after)..)
        });
        messages.map(move |message| {
            // One second less makes up for the rounding.
            let age_s = (seconds(now) + self.window_s).saturating_sub(message.young_until_s + 1);
            StoredNumber {
                producer: message.producer(),
                number: message.number.into(),
                offset: message.offset,
                time_ms: wall_ms.saturating_sub(1000 * u64::from(age_s)),
                follows_dropped: false,
            }
        })
    }

    pub(super) fn has_evicted(&self, history: History) -> bool {
        self.evictions.has_any(history)
    }

    /// The messages of a key, newest first.
    fn messages_of(&self, history: History, producer: ProducerId) -> impl Iterator<Item = &Keyed> {
        self.queues.get(&history).into_iter().flat_map(move |queue| {
            let previous = |at: &usize| match queue.messages[*at].distance {
                0 => None,
                // The previous message is before the start of the queue if it was evicted.
                distance => at.checked_sub(distance as usize),
            };
            std::iter::successors(queue.find(producer, self.secret), previous).map(|at| &queue.messages[at])
        })
    }

    /// Whether old keys have to go.
    const fn is_short(&self) -> bool {
        self.bytes() + self.copied_bytes > self.bytes_max / 4 * 3
    }

    /// Evicts the oldest keys while memory is short and they are not young.
    #[inline]
    pub(crate) fn evict(&mut self, now: Time) {
        let mut evicted = 0;
        while self.is_short()
            && evicted < EVICTED_MAX
            && let Some((young_until_s, history)) = self.by_age.first().copied()
        {
            let is_young = seconds(now) < young_until_s;
            // Publishers may rely on a young key, so leaders refuse new keys instead of evicting it. It is
            // evicted only if the budget is exceeded by more than `OVERRUN_BYTES` all the same.
            let is_overrun = self.bytes() > self.bytes_max + OVERRUN_BYTES;
            if is_young && !is_overrun && !mutations::on(Mutation::YoungKeyEvicted) {
                break;
            }
            self.by_age.pop_first();
            let queue = self.queues.get_mut(&history).expect("each listed queue exists");
            let message = queue.pop(self.secret);
            if is_young {
                debug!(
                    partition = %history.partition,
                    offset = message.offset.0,
                    "evicting an idempotency key within its window"
                );
            }
            match queue.messages.front() {
                Some(next) => _ = self.by_age.insert((next.young_until_s, history)),
                None => _ = self.queues.remove(&history),
            }
            self.release(&message);
            self.evictions.add(history, message.offset, young_until_s.saturating_sub(self.window_s));
            evicted += 1;
        }
    }
}

impl Keyed {
    const fn producer(&self) -> ProducerId {
        ProducerId(u128::from_le_bytes(self.producer))
    }
}

fn hash(producer: ProducerId, secret: u64) -> u64 {
    mix(mix(secret ^ (producer.0 >> 64) as u64) ^ producer.0 as u64)
}

impl Queue {
    /// The index in `messages` of the last message of a key.
    fn find(&self, producer: ProducerId, secret: u64) -> Option<usize> {
        let index_of = |serial: u32| serial.wrapping_sub(self.first) as usize;
        let is_wanted = |serial: &u32| self.messages[index_of(*serial)].producer() == producer;
        self.index.find(hash(producer, secret), is_wanted).map(index_of)
    }

    /// Appends a message, which replaces the previous one of its key in the index and is linked to it.
    fn push(&mut self, mut message: Keyed, secret: u64) {
        let len = self.messages.len();
        if let Some(at) = self.find(message.producer(), secret) {
            self.remove_from_index(at, secret);
            // A number that does not increase means that the leader had evicted the key, which then begins
            // anew.
            if self.messages[at].number < message.number {
                message.distance = (len - at) as u32;
            }
        }
        // Doubling would leave more unused capacity than `KEY_BYTES` accounts for.
        if len == self.messages.capacity() {
            self.messages.reserve_exact(len / 8 + 4);
        }
        self.messages.push_back(message);
        self.add_to_index(len, secret);
    }

    /// Removes the oldest message. Its key leaves the index only if it has no later one.
    fn pop(&mut self, secret: u64) -> Keyed {
        self.remove_from_index(0, secret);
        self.first = self.first.wrapping_add(1);
        let len = self.messages.len();
        if self.messages.capacity() > len + len / 4 + 8 {
            self.messages.shrink_to(len + len / 8);
        }
        self.messages.pop_front().expect("no queue is empty")
    }

    fn add_to_index(&mut self, at: usize, secret: u64) {
        let hash_of = hash_by_serial(&self.messages, self.first, secret);
        let serial = self.first.wrapping_add(at as u32);
        self.index.insert(hash_of(&serial), serial, hash_of);
    }

    /// Removes a message from the index, if it is there.
    fn remove_from_index(&mut self, at: usize, secret: u64) {
        let hash_of = hash_by_serial(&self.messages, self.first, secret);
        let serial = self.first.wrapping_add(at as u32);
        self.index.remove(hash_of(&serial), serial, hash_of);
    }
}

/// Returns a function from the serial number of a message to the hash of its key. The index keeps no hashes.
fn hash_by_serial(messages: &VecDeque<Keyed>, first: u32, secret: u64) -> impl Fn(&u32) -> u64 {
    move |serial| hash(messages[serial.wrapping_sub(first) as usize].producer(), secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HISTORY: History = History { partition: PartitionId::from_number(0), resets: 0 };
    const WINDOW: Duration = Duration::from_mins(2);

    fn key(user: u128, serial: u64) -> ProducerId {
        ProducerId(user << 100 | u128::from(serial))
    }

    fn at(seconds: u64) -> Time {
        Time(0) + Duration::from_secs(seconds)
    }

    /// Stores a message whose key has the number of its offset, unless it is refused.
    fn publish(keys: &mut Keys, user: u128, offset: u64, now: Time) -> bool {
        let producer = key(user, offset);
        let fits = keys.try_make_capacity(HISTORY.partition, producer, now);
        if fits {
            let stored = StoredNumber { producer, number: 1, offset: Offset(offset), ..Default::default() };
            keys.add(HISTORY, &stored, None, 0, now);
        }
        fits
    }

    fn is_remembered(keys: &Keys, user: u128, offset: u64) -> bool {
        keys.look_up(HISTORY, key(user, offset), 1, || 0, false) == Verdict::Stored(Offset(offset))
    }

    #[test]
    fn full_budget_refuses_the_largest_user_until_its_keys_are_old() {
        let mut keys = Keys::new(1, 800 * KEY_BYTES, WINDOW);
        assert_eq!((1..=1000).filter(|offset| publish(&mut keys, 1, *offset, at(0))).count(), 700);
        assert!(!publish(&mut keys, 1, 1001, at(120)));
        assert!(publish(&mut keys, 2, 1002, at(120)));
        assert!((1..=700).all(|offset| is_remembered(&keys, 1, offset)));
        assert!(publish(&mut keys, 1, 1003, at(121)));
        assert!(!is_remembered(&keys, 1, 1));
        assert!(is_remembered(&keys, 1, 200));
    }

    #[test]
    fn leader_refuses_keys_for_which_a_follower_has_no_memory() {
        let mut leader = Keys::new(1, 1 << 20, WINDOW);
        let mut follower = Keys::new(2, 800 * KEY_BYTES, WINDOW);
        let mut offset = 1;
        while publish(&mut leader, 1, offset, at(0)) {
            assert!(publish(&mut follower, 1, offset, at(0)));
            leader.handle_report(HISTORY.partition, NodeId(2), follower.evict_and_report(at(0)), at(0));
            leader.handle_report(HISTORY.partition, NodeId(3), None, at(0));
            offset += 1;
        }
        assert!(publish(&mut leader, 2, offset, at(0)));
        assert!(publish(&mut leader, 1, offset + 1, at(121)));
    }

    #[test]
    fn copied_key_keeps_its_age() {
        let mut leader = Keys::new(1, 800 * KEY_BYTES, WINDOW);
        (1..=700).for_each(|offset| assert!(publish(&mut leader, 1, offset, at(1000))));
        let mut follower = Keys::new(2, 800 * KEY_BYTES, WINDOW);
        for stored in leader.numbers_after(HISTORY, Offset(0), at(1100), 500_000) {
            follower.add(HISTORY, &stored, None, 500_000 - stored.time_ms, at(0));
        }
        assert!(!publish(&mut follower, 1, 701, at(20)));
        assert!(publish(&mut follower, 1, 701, at(22)));
    }
}
