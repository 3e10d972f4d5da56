//! Partition on its home shard: its replica, and the publishes of this node's clients that have no result yet.
//!
//! ```text
//!             ┌─ this node leads ──► append to the tail ──► commit ──┐
//!  publish ───┤                                                     ├──► result
//!             └─ another node leads ──► send it there ──► PUBLISHED ─┘
//! ```
//!
//! After a leader change, all unanswered publishes go through these steps again, marked as retries.

use super::commit::LEADER_WAIT_MAX;
use super::dedup::History;
use super::intake::Charge;
use super::replication::{Entry, PartitionInfo, Replication};
use super::restored_tail::RestoredTail;
use super::times::{TimeIndex, next_time_ms};
use super::trims::TrimSchedule;
use crate::broker::base::LogSlot;
use crate::broker::base::budget::Budget;
use crate::broker::base::identity::is_unordered;
use crate::broker::base::numbers::RequestNumber;
use crate::broker::base::reservations::Reservations;
use crate::broker::base::trim::TrimRun;
use crate::broker::mail::command::Attempt;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, Replica};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Outcome, Position, ProducerId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Pause after a node has answered that it is not the leader. New metadata reaches all nodes within milliseconds.
const NOT_LEADER_PAUSE: Duration = Duration::from_millis(20);

/// Messages that a leader remembers after it has refused them for lack of capacity. The next message of a publisher usually follows at
/// once. If it comes later, it is refused and has to be retried.
const REFUSED_MAX: usize = 64;

/// Where the result of a publish goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client of this shard.
    Client(ConnectionId, RequestNumber),
    /// The message at `index` of the publish request in `slot`.
    Request { slot: u32, index: u32 },
    /// A publish that another node has forwarded on `link`, with that node's id for it.
    Peer { node: NodeId, link: u64, number: u64 },
}

/// How far a publish has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Waiting,
    /// This node leads, and has appended it to the tail.
    Appended(Offset),
    /// It was sent to the leader.
    Forwarded,
}

/// A publish without a result.
#[derive(Debug)]
pub(super) struct Publish {
    /// The id of the publish on this home shard.
    pub(super) number: u64,
    pub(super) entry: Arc<Entry>,
    /// The likely slot of its topic log, which saves a lookup.
    pub(super) topic_log: LogSlot,
    pub(super) attempt: Attempt,
    /// The metadata epoch when it was last appended or forwarded, or 0 before that. It becomes [`Attempt::retry_of`] if the publish is sent
    /// again. The epoch of its arrival would be too early, because a node that has just started takes publishes before it has any metadata.
    sent_in: Generation,
    /// When the publisher's shard read it.
    pub(super) accepted_at: Time,
    pub(super) received_at: Time,
    pub(super) progressed_at: Time,
    pub(super) origin: Origin,
    pub(super) progress: Progress,
    /// Whether it has ever had to wait for a leader.
    has_waited: bool,
    pub(super) charge: Option<Charge>,
}

impl Publish {
    /// A publish whose result goes to `origin`. Its node has read it at `accepted_at`.
    pub(super) const fn new(
        entry: Arc<Entry>,
        attempt: Attempt,
        origin: Origin,
        accepted_at: Time,
        now: Time,
    ) -> Self {
        Self {
            number: 0,
            entry,
            topic_log: 0,
            attempt,
            sent_in: Generation(0),
            accepted_at,
            received_at: now,
            progressed_at: now,
            origin,
            progress: Progress::Waiting,
            has_waited: false,
            charge: None,
        }
    }

    /// Whether it has waited for so long that it is refused unless it can be appended at once.
    pub(super) fn is_overdue(&self, now: Time) -> bool {
        now.since(self.received_at) >= LEADER_WAIT_MAX
    }

    /// The outcome to report if the publish fails now: unknown if it may have been stored.
    pub(super) fn outcome(&self) -> Outcome {
        let is_fresh = self.progress == Progress::Waiting && self.attempt.retry_of.is_none();
        if is_fresh { Outcome::NotStored } else { Outcome::Unknown }
    }
}

/// How much of the leader's snapshot this replica has applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AppliedSnapshot {
    /// Start of the first of the consecutive chunks.
    pub(super) began: Offset,
    /// End of the last chunk.
    pub(super) to: Offset,
    /// From the last chunk: the highest head, up to `to`, of the topics that the leader has evicted.
    pub(super) evicted_to: Offset,
    /// The leader may have evicted topics between two chunks. For a topic without a message since then, the next message reports
    /// a gap up to here.
    pub(super) uncertain_to: Offset,
}

#[derive(Debug)]
pub(super) struct Partition {
    pub(super) replication: Replication,
    /// The leader according to the cluster metadata.
    pub(super) leader: Option<NodeId>,
    /// Whether no in-sync replica is a member of the cluster.
    pub(super) is_offline: bool,
    pub(super) applied_snapshot: AppliedSnapshot,
    /// Whether this replica in memory has applied a chunk, and has not caught up since.
    pub(super) is_copying: bool,
    /// While this is set, no subscription starts in the logs of the replica.
    pub(super) restored_tail: Option<RestoredTail>,
    pub(super) times: TimeIndex,
    pub(super) trims: TrimSchedule,
    pub(super) last_trim_run: TrimRun,
    /// They are empty unless this node leads.
    pub(super) reservations: Reservations,
    /// The generation according to the cluster metadata, with the highest offset that another node has confirmed as its leader.
    confirmed: Position,
    /// Publishes without a result, in order of arrival.
    publishes: VecDeque<Publish>,
    next_number: u64,
    /// Number of publishes at the front of `publishes` that were appended or forwarded.
    in_progress: usize,
    /// Whether the leader has answered a forwarded publish. Until then only one is in flight. Otherwise a node that has just
    /// become leader could reject the first and accept the second, and the first would arrive out of order.
    is_leader_known: bool,
    numbers: TailNumbers,
    /// Producer and sequence number of the last messages that were refused for lack of capacity.
    refused: VecDeque<(ProducerId, u64)>,
    /// This node has no in-sync replica. Readers use the proxied topic logs.
    pub(super) is_proxy: bool,
    /// Number of generations that have begun since this process started.
    resets: u16,
    /// Whether the partition is queued to be checked for waiting publishes and entries to commit.
    pub(super) is_queued: bool,
    /// Nothing is forwarded before this time, because the leader did not know yet that it leads.
    pub(super) paused_until: Option<Time>,
    /// When the shard has to check it again.
    pub(super) timer: Option<Time>,
}

impl Partition {
    pub(super) fn new(own: Replica) -> Self {
        Self {
            replication: Replication::new(own),
            leader: None,
            is_offline: false,
            applied_snapshot: AppliedSnapshot::default(),
            is_copying: false,
            restored_tail: None,
            times: TimeIndex::default(),
            trims: TrimSchedule::default(),
            last_trim_run: TrimRun::default(),
            reservations: Reservations::default(),
            confirmed: Position::default(),
            publishes: VecDeque::new(),
            next_number: 0,
            in_progress: 0,
            is_leader_known: false,
            numbers: TailNumbers::default(),
            refused: VecDeque::new(),
            is_proxy: false,
            resets: 0,
            is_queued: false,
            paused_until: None,
            timer: None,
        }
    }

    /// Applies new metadata. Returns whether this node has changed from replica to proxy, or back.
    pub(super) fn update(&mut self, info: PartitionInfo, now: Time) -> bool {
        let own = self.replication.own();
        let has_record = !info.in_sync.is_empty();
        // A replica outside of the in-sync set may have incomplete or outdated messages.
        let is_proxy = has_record && !info.in_sync.contains(&own);
        let was_proxy = std::mem::replace(&mut self.is_proxy, is_proxy);
        let leader_epoch = self.replication.leader_epoch();
        let leader = std::mem::replace(&mut self.leader, info.leader);
        self.is_offline = has_record
            && info.leader.is_none()
            && info.in_sync.iter().all(|replica| info.absent.contains(replica));
        if self.confirmed.generation != info.generation {
            self.confirmed = Position { generation: info.generation, offset: Offset(0) };
        }
        self.replication.update(info, now);
        if self.replication.leader_epoch() != leader_epoch || self.leader != leader {
            self.leader_changed();
        }
        if has_record
            && !is_proxy
            && let Some(tail) = &mut self.restored_tail
        {
            tail.begin_wait(now);
        }
        self.is_proxy != was_proxy
    }

    /// Restarts the unanswered publishes. Entries in the tail may have been appended by an earlier leader.
    pub(super) fn leader_changed(&mut self) {
        self.publish_again();
        self.reservations = Reservations::default();
        self.numbers = TailNumbers::default();
        for (entry, offset) in self.replication.tail().zip(self.replication.applied().0 + 1..) {
            if !entry.is_only_trim() {
                self.numbers.add(entry.producer, entry.number, Offset(offset));
            }
        }
        self.trims = TrimSchedule::new(self.replication.tail());
    }

    /// Marks all publishes as unsent, but possibly stored.
    pub(super) fn publish_again(&mut self) {
        for publish in self.publishes.iter_mut().take(self.in_progress) {
            publish.progress = Progress::Waiting;
            if !mutations::on(Mutation::AttemptForgotten) {
                publish.attempt.is_resent_by_node |= publish.attempt.retry_of.is_none();
                publish.attempt.retry_of.get_or_insert(publish.sent_in);
            }
        }
        self.publishes.iter_mut().for_each(|publish| publish.has_waited = false);
        self.in_progress = 0;
        self.is_leader_known = false;
    }

    pub(super) fn generation(&self) -> Generation {
        self.replication.generation()
    }

    /// Offset of the last message committed.
    pub(super) fn last(&self) -> Offset {
        self.replication.applied()
    }

    /// Records the position of a publish that this node has forwarded.
    pub(super) fn handle_receipt(&mut self, position: Position) {
        if position.generation == self.confirmed.generation {
            self.confirmed = self.confirmed.max(position);
        }
    }

    /// The highest offset of the present generation that this node knows to be committed.
    fn known_commit(&self) -> Offset {
        let applied = if self.generation() == self.confirmed.generation { self.last() } else { Offset(0) };
        applied.max(self.confirmed.offset)
    }

    /// The key under which the sequence numbers of producers are stored.
    pub(super) fn history(&self, partition: PartitionId) -> History {
        History { partition, resets: self.resets }
    }

    /// Starts a new generation.
    pub(super) fn reset(&mut self) {
        self.applied_snapshot = AppliedSnapshot::default();
        self.times = TimeIndex::default();
        self.last_trim_run = TrimRun::default();
        self.resets = self.resets.wrapping_add(1);
    }

    /// Looks for an earlier attempt of a publish in the tail.
    pub(super) fn find_in_tail(&self, sought: &Entry) -> InTail {
        match self.numbers.next(sought.producer, sought.number) {
            None => InTail::No,
            Some((number, _)) if number > sought.number => InTail::Passed,
            Some((_, offset)) => {
                // It may have been committed without this replica, which then got it in a snapshot from the new leader.
                let Some(index) = offset.0.checked_sub(self.last().0 + 1) else { return InTail::Passed };
                match self.replication.tail().nth(index as usize) {
                    Some(known) if known.identity() == sought.identity() => InTail::At(offset),
                    Some(_) | None => InTail::Other,
                }
            }
        }
    }

    /// Whether the tail has a message of the producer with this sequence number or, unless it is unordered, a higher one.
    pub(super) fn has_reached(&self, producer: ProducerId, number: u64) -> bool {
        self.numbers.next(producer, number).is_some()
    }

    /// Records that a message was refused for lack of capacity.
    pub(super) fn note_full(&mut self, producer: ProducerId, number: u64) {
        if self.refused.len() == REFUSED_MAX {
            self.refused.pop_front();
        }
        self.refused.push_back((producer, number));
    }

    /// Whether a message was recently refused for lack of capacity.
    pub(super) fn was_full(&self, producer: ProducerId, number: u64) -> bool {
        self.refused.contains(&(producer, number))
    }

    /// Records the sequence number of an entry that was appended to the tail.
    pub(super) fn appended(&mut self, producer: ProducerId, number: u64, offset: Offset) {
        self.numbers.add(producer, number, offset);
    }

    /// Removes the sequence number of an entry that was committed and has left the tail.
    pub(super) fn committed(&mut self, producer: ProducerId, number: u64) {
        self.numbers.remove(producer, number);
    }

    /// Queues a publish. `topic_log` is the likely slot of its topic log.
    pub(super) fn publish(&mut self, publish: Publish, topic_log: LogSlot) {
        self.next_number += 1;
        self.publishes.push_back(Publish { number: self.next_number, topic_log, ..publish });
    }

    /// The next publish that was neither appended nor forwarded.
    pub(super) fn next_waiting(&self) -> Option<&Publish> {
        self.publishes.get(self.in_progress)
    }

    /// The time of the last entry, in milliseconds since 1970.
    pub(super) fn last_time_ms(&self) -> u64 {
        self.replication.tail().next_back().map_or(self.times.last_ms(), |last| last.time_ms)
    }

    /// Gives [`Partition::next_waiting`] its time, which is not earlier than that of the last entry, and returns it for appending.
    pub(super) fn stamp_next(&mut self, wall_ms: u64, trusted_ms: Option<u64>) -> Arc<Entry> {
        let last_ms = self.last_time_ms();
        let shared = &mut self.publishes[self.in_progress].entry;
        let entry = Arc::make_mut(shared);
        entry.time_ms = if mutations::on(Mutation::TimeGoesBack) {
            wall_ms
        } else {
            next_time_ms(last_ms, wall_ms, trusted_ms)
        };
        Arc::clone(shared)
    }

    /// Whether the user of the next waiting publish is large in this budget, judged by its further publishes in this partition.
    pub(super) fn is_next_user_large(&self, budget: Budget) -> bool {
        const EXAMINED_MAX: usize = 1024;
        let user = self.next_waiting().map(|publish| publish.entry.properties.user);
        let next = self.publishes.iter().skip(self.in_progress).take(EXAMINED_MAX);
        let own = next.filter(|publish| Some(publish.entry.properties.user) == user);
        let mut bytes = 0;
        own.skip(1).any(|publish| {
            bytes += publish.entry.bytes();
            budget.is_large(bytes)
        })
    }

    /// Slots of the requests whose publishes have begun to wait for a leader since the last call.
    pub(super) fn newly_waiting_requests(&mut self) -> Vec<u32> {
        let waiting = self.publishes.iter_mut().skip(self.in_progress).rev();
        let is_new = |publish: &mut Publish| !std::mem::replace(&mut publish.has_waited, true);
        let new = waiting.map_while(|publish| is_new(publish).then_some(publish.origin));
        let request = |origin| match origin {
            Origin::Request { slot, .. } => Some(slot),
            Origin::Client(..) | Origin::Peer { .. } => None,
        };
        new.filter_map(request).collect()
    }

    /// The next publish to send to the leader.
    pub(super) fn next_to_forward(&self, now: Time) -> Option<&Publish> {
        let is_open = self.is_leader_known || self.in_progress == 0;
        self.next_waiting().filter(|_| is_open && self.paused_until.is_none_or(|until| until <= now))
    }

    /// Pauses forwarding, because the new leader does not know yet that it leads.
    pub(super) fn wait_for_leader(&mut self, now: Time) {
        self.publish_again();
        self.paused_until = Some(now + NOT_LEADER_PAUSE);
    }

    /// Records the progress of [`Partition::next_waiting`]. `epoch` is the current metadata epoch.
    pub(super) fn progressed(&mut self, progress: Progress, epoch: u64, now: Time) {
        let commit = self.known_commit();
        if let Some(publish) = self.publishes.get_mut(self.in_progress) {
            publish.progress = progress;
            publish.sent_in = Generation(epoch);
            if publish.attempt.retry_of.is_none() {
                publish.attempt.sent_after = commit;
            }
            publish.progressed_at = now;
            self.in_progress += 1;
        }
    }

    /// Removes [`Partition::next_waiting`] without appending or forwarding it.
    pub(super) fn remove_waiting(&mut self) -> Option<Publish> {
        self.publishes.remove(self.in_progress)
    }

    /// Removes the publishes whose topic matches `is_removed`.
    pub(super) fn remove_publishes(&mut self, mut is_removed: impl FnMut(&str) -> bool) -> Vec<Publish> {
        let mut removed = Vec::new();
        let mut kept = VecDeque::new();
        for (at, publish) in std::mem::take(&mut self.publishes).into_iter().enumerate() {
            if is_removed(&publish.entry.topic) {
                removed.push(publish);
            } else {
                kept.push_back((at, publish));
            }
        }
        let in_progress = std::mem::take(&mut self.in_progress);
        for (at, publish) in kept {
            self.in_progress += usize::from(at < in_progress);
            self.publishes.push_back(publish);
        }
        removed
    }

    /// Removes a forwarded publish whose result has come.
    pub(super) fn remove_forwarded(&mut self, number: u64, from: NodeId) -> Option<Publish> {
        let at = self.publishes.binary_search_by_key(&number, |publish| publish.number).ok()?;
        if self.publishes[at].progress != Progress::Forwarded {
            return None;
        }
        self.is_leader_known |= self.leader == Some(from);
        self.in_progress -= 1;
        self.publishes.remove(at)
    }

    /// The next publish that may be acknowledged, and its offset.
    pub(super) fn pop_acked(&mut self) -> Option<(Offset, Publish)> {
        let acked = self.replication.acked()?;
        let Progress::Appended(offset) = self.publishes.front()?.progress else { return None };
        if offset > acked {
            return None;
        }
        self.in_progress -= 1;
        let publish = self.publishes.pop_front()?;
        if self.publishes.is_empty() {
            // This moves the queue back to the start of its buffer, so that it uses few cache lines.
            self.publishes.clear();
        }
        Some((offset, publish))
    }

    pub(super) fn publish_bytes(&self) -> usize {
        self.publishes.iter().map(|publish| publish.entry.bytes()).sum()
    }

    pub(super) fn has_publishes(&self) -> bool {
        !self.publishes.is_empty()
    }

    /// Whether nothing waits for a commit or a result.
    pub(super) fn is_settled(&self) -> bool {
        self.publishes.is_empty() && self.replication.end() == self.last()
    }
}

/// The result of looking up a producer's sequence number in the tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InTail {
    No,
    At(Offset),
    /// The sequence number belongs to a different message.
    Other,
    /// The sequence number is not in the tail, but a later one is.
    Passed,
}

/// Index of the tail by producer and sequence number.
#[derive(Debug, Default)]
struct TailNumbers {
    /// The newest entry, kept separately because most tails have only one.
    newest: Option<((ProducerId, u64), Offset)>,
    /// The entries before it.
    before: BTreeMap<(ProducerId, u64), Offset>,
}

impl TailNumbers {
    /// The producer's lowest sequence number that is at least `number`, and its offset. Of an unordered producer, only that number counts.
    fn next(&self, producer: ProducerId, number: u64) -> Option<(u64, Offset)> {
        let highest = if is_unordered(producer) { number } else { u64::MAX };
        let range = (producer, number)..=(producer, highest);
        let newest = self.newest.filter(|(newest, _)| range.contains(newest));
        let before = self.before.range(range).next().map(|(known, offset)| (*known, *offset));
        let first = before.into_iter().chain(newest).min()?;
        Some((first.0.1, first.1))
    }

    fn add(&mut self, producer: ProducerId, number: u64, offset: Offset) {
        self.before.extend(self.newest.replace(((producer, number), offset)));
    }

    /// Removes an entry that has left the tail.
    fn remove(&mut self, producer: ProducerId, number: u64) {
        if self.before.remove(&(producer, number)).is_none() {
            self.newest = self.newest.filter(|(newest, _)| *newest != (producer, number));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn one_publish_is_forwarded_until_the_leader_has_taken_it() {
        let mut partition = Partition::new(Replica::default());
        let now = Time(1_000_000);
        for seq in 1..=3 {
            let origin = Origin::Client(ConnectionId::default(), RequestNumber(seq));
            partition.publish(Publish::new(Arc::default(), Attempt::default(), origin, now, now), 0);
        }
        let forward = |partition: &mut Partition, now| {
            let number = partition.next_to_forward(now)?.number;
            partition.progressed(Progress::Forwarded, 1, now);
            Some(number)
        };
        assert_eq!([(); 2].map(|()| forward(&mut partition, now)), [Some(1), None]);
        partition.wait_for_leader(now);
        let now = now + NOT_LEADER_PAUSE;
        assert_eq!([(); 2].map(|()| forward(&mut partition, now)), [Some(1), None]);
        partition.leader = Some(NodeId(2));
        assert!(partition.remove_forwarded(1, NodeId(2)).is_some());
        assert_eq!([(); 3].map(|()| forward(&mut partition, now)), [Some(2), Some(3), None]);
    }

    proptest! {
        #[test]
        fn tail_numbers_agree_with_a_queue(steps in proptest::collection::vec((any::<bool>(), 0u128..3), 1..60)) {
            let mut numbers = TailNumbers::default();
            let mut queue = VecDeque::new();
            for (number, (is_new, producer)) in (1..).zip(steps) {
                if is_new {
                    numbers.add(ProducerId(producer), number, Offset(number));
                    queue.push_back((ProducerId(producer), number));
                } else if let Some((producer, number)) = queue.pop_front() {
                    numbers.remove(producer, number);
                }
                for (producer, from) in (0..3).flat_map(|producer| [0, number / 2, number].map(|from| (producer, from))) {
                    let producer = ProducerId(producer);
                    let next = queue.iter().find(|(known, number)| *known == producer && *number >= from);
                    let next = next.map(|(_, number)| (*number, Offset(*number)));
                    prop_assert_eq!(numbers.next(producer, from), next);
                }
            }
        }
    }
}
