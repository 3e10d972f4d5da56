//! Committed state of a partition as a whole: read for a replica that misses a part of it, applied there, and
//! discarded when a new generation begins.

use super::Shard;
use crate::broker::partition::AppliedState;
use crate::broker::replication::{Entry, Retained, StatePart};
use crate::broker::work;
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Generation, Offset};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// Bytes of messages in one part. A replica applies a part at once, and its clients wait meanwhile: less than a
/// millisecond.
const PART_BYTES: usize = 64 << 10;

/// As [`PART_BYTES`], if it takes long to find the messages because there are many topics or producers.
const PART_BYTES_MAX: usize = 1 << 20;

/// Offsets that are searched for the messages of one part, so that the time does not grow with the whole partition.
const PART_OFFSETS: u64 = 4 << 10;

/// Numbers of producers in one part.
const NUMBERS_MAX: usize = 4 << 10;

/// Topics without messages in one part.
const EMPTIED_MAX: usize = 1 << 10;

/// A shard sends 64 MiB a second at most.
const BYTE_INTERVAL: Duration = Duration::from_nanos(15);

/// Parts that take longer than usual, as the partition has many topics, take at most this part of a shard's time.
const TIME_SHARE: u32 = 4;

/// Limits how fast a shard sends state to replicas that catch up.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// No part is made before.
    next_at: Time,
    /// Partitions that wait for that time.
    waiting: BTreeSet<PartitionId>,
    /// The one that had its turn last.
    last: PartitionId,
    /// A part was made in this turn of the event loop.
    is_part_made: bool,
    /// Partitions whose commits wait for a part. They get it in one of the next turns.
    urgent: BTreeSet<PartitionId>,
}

impl CatchUp {
    /// When [`Shard::continue_catch_up`] has to be called.
    pub(super) fn next_tick(&self) -> Option<Time> {
        (!self.waiting.is_empty()).then_some(self.next_at)
    }

    /// Whether a part has to be made in the next turn.
    pub(super) fn is_urgent(&self) -> bool {
        !self.urgent.is_empty()
    }
}

impl Shard {
    /// The next part of the state after an offset, unless another part was made just before. If commits wait for it, it
    /// only has to wait for the next turn.
    pub(super) fn next_state(
        &mut self,
        partition: PartitionId,
        from: Offset,
        now: Time,
    ) -> Option<StatePart> {
        let is_urgent = self.topics.partition(partition).is_some_and(|known| known.replication.awaits_join());
        if now < self.catch_up.next_at && !is_urgent && !mutations::on(Mutation::CatchUpUnlimited) {
            self.catch_up.waiting.insert(partition);
            return None;
        }
        if self.catch_up.is_part_made && is_urgent && !mutations::on(Mutation::CatchUpUnlimited) {
            self.catch_up.urgent.insert(partition);
            return None;
        }
        self.catch_up.is_part_made = true;
        let before = self.work;
        let part = self.state_after(partition, from);
        let took = work::UNIT * u32::try_from(self.work - before).unwrap_or(u32::MAX);
        let bytes: usize = part.retained.iter().map(|retained| retained.entry.bytes()).sum();
        self.catch_up.next_at = now + (BYTE_INTERVAL * bytes as u32).max(took * TIME_SHARE);
        Some(part)
    }

    /// Lets this turn make a part, and continues with the partitions whose commits wait for one.
    pub(super) fn continue_urgent_parts(&mut self) {
        self.catch_up.is_part_made = false;
        for partition in std::mem::take(&mut self.catch_up.urgent) {
            self.notify_peers(partition);
        }
    }

    /// Continues with the next partition that waits.
    pub(super) fn continue_catch_up(&mut self, now: Time) {
        let CatchUp { next_at, waiting, last, .. } = &mut self.catch_up;
        let behind = (Bound::Excluded(*last), Bound::Unbounded);
        let next = waiting.range(behind).next().or_else(|| waiting.first()).copied();
        if let Some(partition) = next.filter(|_| now >= *next_at) {
            waiting.remove(&partition);
            *last = partition;
            self.notify_peers(partition);
        }
    }

    /// The next part of the state after an offset.
    fn state_after(&mut self, partition: PartitionId, from: Offset) -> StatePart {
        let Some(known) = self.topics.partition(partition) else { return StatePart::default() };
        let (mut to, forgotten, history) = (known.last(), known.forgotten(), known.history(partition));
        let slots: Vec<u32> = known.topic_logs.iter().copied().collect();
        let (known_logs, mut found, mut emptied) = (slots.len(), Vec::new(), Vec::new());
        let end = Offset(from.0 + PART_OFFSETS);
        for slot in slots {
            let Some(topic_log) = self.topics.at(slot).filter(|topic_log| !topic_log.filter) else {
                continue;
            };
            let first = topic_log.index_after(topic_log.position(from));
            for index in first..topic_log.next_index() {
                let Some(offset) = topic_log.offset(index) else { continue };
                if offset > end {
                    to = to.min(Offset(offset.0 - 1));
                    break;
                }
                found.push((offset, slot, index));
            }
            if topic_log.len() == 0 && topic_log.head().offset > from {
                emptied.push((topic_log.text.to_string(), topic_log.head().offset));
            }
        }
        let looked_at = known_logs + self.producers.len();
        let bytes_max = (8 * looked_at).clamp(PART_BYTES, PART_BYTES_MAX);
        self.work += (looked_at + found.len()) as u64;
        let mut numbers = self.producers.numbers_between(history, from, to);
        if mutations::on(Mutation::NumbersNotSent) {
            numbers.clear();
        }
        cut(&mut numbers, NUMBERS_MAX, |(_, _, offset)| *offset, &mut to);
        cut(&mut emptied, EMPTIED_MAX, |(_, head)| *head, &mut to);
        found.sort_unstable();
        let (mut retained, mut bytes) = (Vec::new(), 0);
        for (offset, slot, index) in found {
            if offset > to {
                break;
            }
            if bytes >= bytes_max {
                to = Offset(offset.0 - 1);
                break;
            }
            let Some(topic_log) = self.topics.at(slot) else { continue };
            let Some((stored, delivery)) = topic_log.message(index) else { continue };
            let entry = Entry {
                topic: topic_log.text.clone(),
                ttl_ms: stored.ttl_ms(),
                ingress: stored.ingress,
                body: delivery.body.to_vec(),
                ..Entry::default()
            };
            bytes += entry.bytes();
            self.work += work::FRAME + work::of_bytes(entry.body.len());
            retained.push(Retained { offset, prev: delivery.prev, entry: Arc::new(entry) });
        }
        emptied.retain(|(_, head)| *head <= to);
        numbers.retain(|(_, _, offset)| *offset <= to);
        let forgot_producers = self.producers.has_forgotten(history);
        StatePart { from, to, retained, emptied, forgotten: forgotten.min(to), numbers, forgot_producers }
    }

    /// Applies state that this replica has missed. Its subscribers are told about messages that were evicted before.
    pub(super) fn apply_state(&mut self, partition: PartitionId, part: &StatePart, now: Time) {
        let known = self.topics.partition_mut(partition, now);
        let history = known.history(partition);
        let before = known.applied_state;
        let began = if before.to == part.from { before.began } else { part.from };
        // The leader still has what earlier parts contained, unless it has forgotten more topics since. That shows only if the
        // last `forgotten` was not cut off at the end of its part.
        let is_known = before.forgotten < before.to || began == part.from;
        let has_grown = is_known && before.forgotten < part.forgotten;
        let uncertain_to = before.uncertain_to.max(if is_known { Offset(0) } else { part.forgotten });
        known.applied_state = AppliedState { began, to: part.to, forgotten: part.forgotten, uncertain_to };
        let slots: Vec<u32> = known.topic_logs.iter().copied().collect();
        self.work += (slots.len() + part.numbers.len()) as u64;
        let evicted = last_missing(part);
        let retained: BTreeSet<&str> = part.retained.iter().map(|retained| &*retained.entry.topic).collect();
        let emptied: BTreeMap<&str, Offset> =
            part.emptied.iter().map(|(topic, head)| (&**topic, *head)).collect();
        for slot in slots {
            let Some(topic_log) = self.topics.at(slot) else { continue };
            let lost = match emptied.get(&*topic_log.text) {
                _ if topic_log.filter => evicted,
                Some(head) => *head,
                None if part.forgotten > part.from
                    && !retained.contains(&*topic_log.text)
                    && (has_grown || topic_log.len() == 0 || topic_log.head().offset <= began) =>
                {
                    part.forgotten
                }
                None => Offset(0),
            };
            if lost > topic_log.head().offset {
                self.topics.lose(slot, lost);
                self.notify_lost(slot);
            }
        }
        for (producer, number, offset) in &part.numbers {
            let retained = part.retained.binary_search_by_key(offset, |retained| retained.offset).ok();
            let content = retained.map(|at| part.retained[at].entry.content());
            self.producers.stored(history, *producer, *number, *offset, content);
        }
        if part.forgot_producers {
            self.producers.forget(history);
        }
        for Retained { offset, prev, entry } in &part.retained {
            self.add_to_topic(partition, *offset, Some(*prev), entry);
        }
        let unknown = part.emptied.iter().map(|(_, head)| *head).max().unwrap_or_default();
        self.topics.partition_mut(partition, now).forget(unknown.max(part.forgotten));
    }

    /// Begins a new generation: all messages of the partition are lost, and its subscribers are told.
    pub(super) fn restart_partition(&mut self, partition: PartitionId, generation: Generation) {
        let Some(known) = self.topics.partition(partition) else { return };
        known.reset();
        let slots: Vec<u32> = known.topic_logs.iter().copied().collect();
        for slot in slots {
            let Some(topic_log) = self.topics.at(slot) else { continue };
            if topic_log.idle() {
                self.topics.remove(slot);
                continue;
            }
            let was_unknown = topic_log.is_searched || topic_log.generation().0 == 0;
            self.topics.restart(slot, generation);
            if was_unknown {
                self.start_members(slot, Ok(()));
            }
            self.notify_lost(slot);
        }
        // Readers of proxied topic logs may have waited for the replica.
        self.switching.push_back((partition, 0));
    }
}

/// Keeps the `max` first items by offset. The part then ends at `to`.
fn cut<T>(items: &mut Vec<T>, max: usize, offset: impl Fn(&T) -> Offset, to: &mut Offset) {
    items.sort_unstable_by_key(&offset);
    items.truncate(max + 1);
    if items.len() > max
        && let Some(next) = items.pop()
    {
        *to = (*to).min(Offset(offset(&next).0 - 1));
    }
}

/// The last offset in a part whose message was evicted.
fn last_missing(part: &StatePart) -> Offset {
    let mut last = part.to;
    for retained in part.retained.iter().rev() {
        if retained.offset < last {
            break;
        }
        last.0 -= 1;
    }
    if last > part.from { last } else { Offset(0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::command::TopicLogName;
    use crate::broker::config::ShardConfig;
    use crate::broker::dedup::Verdict;
    use crate::broker::partition::Origin;
    use crate::broker::replication::{PartitionFacts, ReplicaMessage};
    use crate::broker::routes::Routes;
    use crate::broker::shard::ShardSetup;
    use crate::broker::shard::publish::Storing;
    use crate::ids::{Replica, ShardId};
    use multibeam_wire::ProducerId;
    use multibeam_wire::link::{Incarnation, NodeId};

    const NOW: Time = Time(1_000_000);

    fn shard() -> Shard {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        Shard::new(ShardConfig::default(), ShardSetup { id: ShardId(0), shards: 1, routes, seed: 1 })
    }

    fn offsets(shard: &Shard, topic: &str) -> Vec<Option<Offset>> {
        let topic_log = shard.topics.at(shard.topics.find_topic(topic).unwrap()).unwrap();
        (0..topic_log.next_index()).map(|index| topic_log.offset(index)).collect()
    }

    #[test]
    fn replica_that_gets_state_in_parts_equals_the_leader() {
        state_in_parts(Offset(0));
    }

    #[test]
    fn replica_keeps_quiet_topics_although_the_leader_has_forgotten_others() {
        state_in_parts(Offset(19_000));
    }

    /// The leader has forgotten a topic whose last message was at that offset.
    fn state_in_parts(forgotten: Offset) {
        const NUMBERS: u64 = 20_000;
        let (mut leader, mut replica, now) = (shard(), shard(), NOW);
        let partition = leader.config.classes.partition_of("state.0");
        let topics = (0..).map(|n| format!("state.{n}"));
        let is_there = |topic: &String| leader.config.classes.partition_of(topic) == partition;
        let topics: Vec<String> = topics.filter(is_there).take(40).collect();
        for number in 1..=NUMBERS {
            let (producer, body) = (ProducerId(u128::from(number % 100)), [7; 500]);
            let storing =
                Storing { producer, number, retry_of: None, ttl_ms: 0, body: &body, accepted_at: Time(0) };
            let origin = Origin::Peer { node: NodeId(1), link: 1, number };
            // The first topic has one message.
            let topic = &topics[if number == 50 { 0 } else { 1 + number as usize % (topics.len() - 1) }];
            leader.store(leader.target(topic), &storing, origin, now);
            leader.turn_started(Time(0));
            leader.commit_publishes(true, now);
        }
        leader.topics.partition_mut(partition, now).forget(forgotten);
        let (mut from, mut parts) = (Offset(0), 0);
        while from < Offset(NUMBERS) {
            let part = leader.state_after(partition, from);
            assert!(part.from == from && part.to > from && part.numbers.len() <= NUMBERS_MAX);
            replica.apply_state(partition, &part, now);
            (from, parts) = (part.to, parts + 1);
        }
        assert!(parts > 3, "{parts} parts");
        for topic in &topics {
            let (theirs, own) = (offsets(&leader, topic), offsets(&replica, topic));
            let retained: Vec<_> = theirs.into_iter().flatten().collect();
            assert_eq!(own.into_iter().flatten().collect::<Vec<_>>(), retained, "{topic}");
            assert!(!retained.is_empty());
        }
        let history = replica.topics.partition_mut(partition, now).history(partition);
        if forgotten > Offset(0) {
            // The leader may have forgotten messages of a quiet topic between two parts.
            let entry = Entry { topic: topics[0].as_str().into(), ..Entry::default() };
            replica.add_to_topic(partition, Offset(NUMBERS + 1), None, &entry);
            let topic_log = replica.topics.at(replica.topics.find_topic(&topics[0]).unwrap()).unwrap();
            let (_, delivery) = topic_log.message(topic_log.next_index() - 1).unwrap();
            assert_eq!(delivery.prev, forgotten);
        }
        for number in [NUMBERS - 20_000 + 1, NUMBERS - 5_000, NUMBERS] {
            let producer = ProducerId(u128::from(number % 100));
            let topic = topics[1 + number as usize % (topics.len() - 1)].as_str().into();
            let entry = Entry { topic, body: vec![7; 500], ..Entry::default() };
            let known = replica.producers.look_up(history, producer, number, || entry.content(), true);
            assert_eq!(known, Verdict::Stored(Offset(number)), "number {number}");
        }
    }

    const LEADER: Replica = Replica { node: NodeId(1), incarnation: Incarnation(1) };

    /// Home shard of a replica that gets state of [`LEADER`], with a partition.
    fn replica() -> (Shard, PartitionId) {
        let own = Replica { node: NodeId(2), incarnation: Incarnation(1) };
        let classes = ShardConfig::default().classes;
        let partition = classes.partition_of("a.1");
        let facts = PartitionFacts { leader: Some(LEADER.node), ..PartitionFacts::of_two([LEADER, own]) };
        let routes = Arc::new(Routes::new(own, 1, Some(classes), [(partition, facts)].into()));
        let setup = ShardSetup { id: ShardId(0), shards: 1, routes, seed: 1 };
        (Shard::new(ShardConfig { search_step: 1, ..ShardConfig::default() }, setup), partition)
    }

    /// Receives a part of the state that has only its last message.
    fn receive_state(shard: &mut Shard, partition: PartitionId, (from, to): (u64, u64)) {
        let entry = Arc::new(Entry { topic: "a.1".into(), ..Entry::default() });
        let retained = vec![Retained { offset: Offset(to), prev: Offset(to - 1), entry }];
        let part = StatePart { from: Offset(from), to: Offset(to), retained, ..StatePart::default() };
        let state = ReplicaMessage::State { generation: Generation(1), leader_epoch: 1, part };
        shard.topics.partition_mut(partition, NOW).replication.handle(LEADER, state, NOW);
    }

    /// They were on their way while the next leader sent its state.
    #[test]
    fn entries_of_an_earlier_leader_do_not_continue_the_state_of_the_next() {
        let (mut shard, partition) = replica();
        let former = Replica { node: NodeId(3), incarnation: Incarnation(1) };
        let replication = &mut shard.topics.partition_mut(partition, NOW).replication;
        let (generation, commit, entries) = (Generation(1), Offset(0), Vec::new());
        let open = ReplicaMessage::Open { generation, leader_epoch: 1, commit, entries };
        replication.handle(former, open, NOW);
        let part = StatePart { to: Offset(7), ..StatePart::default() };
        replication.handle(LEADER, ReplicaMessage::State { generation, leader_epoch: 2, part }, NOW);
        let entries = std::iter::repeat_with(Arc::default).take(10).collect();
        replication.handle(former, ReplicaMessage::Entries { commit: Offset(10), entries }, NOW);
        assert_eq!(replication.end(), Offset(7));
    }

    /// Offsets of the messages that a filter matches, each with that of the one before.
    fn matches(shard: &mut Shard, slot: u32) -> Vec<(u64, u64)> {
        while shard.topics.is_searching() {
            shard.search();
        }
        let matches = shard.topics.at(slot).unwrap().matches();
        matches.map(|matched| (matched.offset.0, matched.prev.0)).collect()
    }

    #[test]
    fn filter_opened_before_received_state_is_applied_gets_its_messages() {
        let (mut shard, partition) = replica();
        receive_state(&mut shard, partition, (0, 1));
        shard.commit_partition(partition, false, NOW);
        receive_state(&mut shard, partition, (1, 2));
        let filter = TopicLogName { text: "a.>".into(), partition, filter: true };
        let slot = shard.open_home(&filter).unwrap();
        // The topic is compared with the filter before it has its second message.
        shard.search();
        shard.commit_partition(partition, false, NOW);
        assert_eq!(matches(&mut shard, slot), [(1, 0), (2, 1)]);
    }

    /// The replica was away while messages were evicted.
    #[test]
    fn new_filter_knows_what_is_missing_between_the_messages_of_a_topic() {
        let (mut shard, partition) = replica();
        for part in [(0, 1), (1, 5)] {
            receive_state(&mut shard, partition, part);
            shard.commit_partition(partition, false, NOW);
        }
        let filter = TopicLogName { text: "a.>".into(), partition, filter: true };
        let slot = shard.open_home(&filter).unwrap();
        assert_eq!(matches(&mut shard, slot), [(1, 0), (5, 4)]);
    }
}
