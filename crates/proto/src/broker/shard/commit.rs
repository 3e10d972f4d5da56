//! Partitions of this home shard: gives publishes their way to the leader, and commits them at the end of each turn.
//!
//! A commit is decided with a clock that was read after everything that it counts. That is the only place where the
//! lease matters: whatever was committed may be acknowledged and delivered at any later time.

use super::Shard;
use super::publish::{REPLY_SLOT_MAX, Storing, Target, refused};
use crate::broker::command::{Command, Stored, TopicLogName};
use crate::broker::dedup::Verdict;
use crate::broker::partition::{InTail, Origin, Progress, Publish};
use crate::broker::replication::{Committed, Entry};
use crate::broker::stations::Station;
use crate::broker::stats::Stat;
use crate::broker::topic_log::{Arrival, Match, TopicLog};
use crate::broker::topics::Full;
use crate::broker::work;
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{ErrorCode, Generation, Offset, Outcome, Position};
use std::sync::Arc;
use std::time::Duration;

/// A publish waits this long for a leader that can take it, as during a takeover. Then it is refused.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(2);

/// A partition that waits for something overdue is checked again after this time.
const OVERDUE_RETRY: Duration = Duration::from_millis(100);

/// Partitions whose leadership is handed over at the same time. Publishes to them wait for the new record.
const HAND_OVERS_MAX: usize = 16;

/// Bytes of publishes without a result at which a shard lets none wait for a leader any more.
pub(super) const WAITING_BYTES_MAX: usize = 64 << 20;

impl Shard {
    /// Takes a message for its partition. `origin` gets the result.
    pub(super) fn store(&mut self, target: Target, storing: &Storing<'_>, origin: Origin, now: Time) {
        let Storing { producer, number, retry_of, ttl_ms, body, accepted_at } = *storing;
        self.work += work::of_bytes(body.len());
        let entry = self.entries.fill(|entry| {
            (entry.producer, entry.number, entry.ttl_ms, entry.ingress) = (producer, number, ttl_ms, now);
            entry.topic = target.topic;
            entry.body.extend_from_slice(body);
        });
        self.publish_entry(target.partition, entry, retry_of, origin, (accepted_at, now));
    }

    pub(super) fn publish_entry(
        &mut self,
        partition: PartitionId,
        entry: Arc<Entry>,
        retry_of: Option<Generation>,
        origin: Origin,
        (accepted_at, now): (Time, Time),
    ) {
        self.publish_bytes += entry.bytes();
        let epoch = Generation(self.topics.routes().epoch);
        let topic_log = self.topics.recent();
        self.expect_append(topic_log);
        self.topics.partition_mut(partition, now).publish(
            entry,
            topic_log,
            retry_of,
            origin,
            epoch,
            (accepted_at, now),
        );
        self.queue_commit(partition);
    }

    pub(super) fn queue_commit(&mut self, partition: PartitionId) {
        if let Some(known) = self.topics.partition(partition)
            && !std::mem::replace(&mut known.is_queued, true)
        {
            self.uncommitted.push_back(partition);
        }
    }

    /// Commits what can be committed. Called once a turn, after all input was handled; `has_lease` is of a clock that
    /// was read since. What exceeds the work of a turn waits for the next one.
    pub fn commit_publishes(&mut self, has_lease: bool, now: Time) {
        self.now = now;
        self.prefetch_expected();
        let had_lease = std::mem::replace(&mut self.status.has_lease, has_lease);
        self.stats.add(Stat::LeasesLost, u64::from(had_lease && !has_lease));
        let has_lease = has_lease || (had_lease && mutations::on(Mutation::LeaseReadEarly));
        if self.is_input_cut && !self.commits_cut {
            self.handle_peer_input(now);
        }
        self.run_own_client(now);
        self.commits_cut = false;
        let mut are_commits_due = false;
        for _ in 0..self.uncommitted.len() {
            // Input may have used up the turn.
            self.commits_cut = self.is_work_done();
            let Some(partition) = self.uncommitted.pop_front_if(|_| !self.commits_cut) else { break };
            self.commits_cut = !self.advance(partition, has_lease, now);
            if self.commits_cut {
                self.uncommitted.push_front(partition);
                break;
            }
            self.acknowledge(partition, now);
            let may_hand_over = self.handing_over.len() < HAND_OVERS_MAX;
            if let Some(known) = self.topics.partition(partition)
                && let Some(proposal) =
                    known.replication.poll_proposal(may_hand_over, &mut self.slow_replicas, now)
            {
                if known.replication.is_handing_over() {
                    self.handing_over.insert(partition);
                }
                self.proposals.retain(|(known, _)| *known != partition);
                self.proposals.push((partition, proposal));
            }
            if let Some(known) = self.topics.partition(partition) {
                are_commits_due |= known.replication.take_due_commits();
            }
            self.renew_timer(partition, now);
            self.notify_peers(partition);
            if let Some(known) = self.topics.partition(partition) {
                known.is_queued = !known.is_settled() && known.replication.leader_epoch().is_some();
                if known.is_queued {
                    self.uncommitted.push_back(partition);
                }
            }
        }
        self.commits_cut |= are_commits_due;
        self.is_committing = true;
        self.decide_ahead();
        if self.topics.is_searching() || !self.awaiting_search.is_empty() {
            self.search();
        }
        for follow in std::mem::take(&mut self.to_follow) {
            self.follow(follow);
        }
        self.is_committing = false;
        self.notify_reachable();
        self.switch_readers();
        self.remove_ended_peers();
        self.send_to_peers(now);
        self.send_proposals();
        self.free_removed();
        if let Some(slot) = self.unnotified.take() {
            self.notify_members(slot);
        }
    }

    /// Frees the memory of removed topic logs: that of one, and more while the turn has done little work.
    fn free_removed(&mut self) {
        while let Some(bytes) = self.topics.free_removed() {
            self.work += work::of_freed(bytes);
            if self.is_work_done() {
                break;
            }
        }
    }

    /// Whether publishes wait for a lease.
    #[must_use]
    pub fn awaits_lease(&self) -> bool {
        !self.status.has_lease && !self.uncommitted.is_empty()
    }

    /// Whether requests wait for other nodes: for the record of a partition, or for its leader. For tests.
    #[must_use]
    pub fn awaits_peers(&self) -> bool {
        self.topics.await_peers() || !self.unreachable.is_empty() || self.late_awaited > 0
    }

    /// Appends publishes to the tail if this node leads, and commits what can be committed. Refuses publishes that have
    /// waited too long for a leader. Returns false if it stopped at the limit of work.
    fn advance(&mut self, partition: PartitionId, has_lease: bool, now: Time) -> bool {
        while let Some(known) = self.topics.partition(partition)
            && let Some(publish) = known.next_waiting()
        {
            let (entry, retry_of) = (Arc::clone(&publish.entry), publish.retry_of);
            let topic_log = publish.topic_log;
            let leads = known.replication.leader_epoch().is_some();
            let is_late = known.is_offline || now.since(publish.received_at) >= LEADER_WAIT_MAX;
            // Those for another node that leads are sent at the end of the turn.
            let has_waited = now.since(publish.received_at) >= REPLY_SLOT_MAX;
            let is_full = self.publish_bytes > WAITING_BYTES_MAX
                && (leads || has_waited || !self.has_leader(partition));
            self.topics.expect(topic_log);
            let appended = if leads { self.append(partition, entry, retry_of, now) } else { Ok(None) };
            match appended {
                Ok(Some(offset)) => {
                    if let Some(known) = self.topics.partition(partition) {
                        known.progressed(Progress::Appended(offset), now);
                    }
                    // At once, while the message and its topic log are in the processor's cache.
                    if self.commit_next(partition, has_lease, now) && self.is_work_done() {
                        return false;
                    }
                }
                Ok(None) if is_late || is_full => self.refuse_publish(partition, ErrorCode::Offline),
                // It waits for a leader, for the other replicas, or until it is sent to the leader.
                Ok(None) if leads && self.commit_next(partition, has_lease, now) => {
                    // There is space in the tail now.
                    if self.is_work_done() {
                        return false;
                    }
                }
                Ok(None) => {
                    if !self.has_leader(partition) && !mutations::on(Mutation::ReplySlotsHeld) {
                        self.free_reply_slots(partition);
                    }
                    break;
                }
                Err(code) => self.refuse_publish(partition, code),
            }
        }
        self.commit_partition(partition, has_lease, now)
    }

    /// Whether this node leads the partition, or has a link to the leader.
    fn has_leader(&mut self, partition: PartitionId) -> bool {
        let Some(known) = self.topics.partition(partition) else { return false };
        let leader = known.leader;
        known.replication.leader_epoch().is_some()
            || self.topics.links().iter().any(|peer| Some(peer.node) == leader)
    }

    /// Releases the message of a publish that has a result.
    pub(super) fn publish_ended(&mut self, entry: Arc<Entry>) {
        self.publish_bytes -= entry.bytes();
        self.entries.release(entry);
    }

    fn refuse_publish(&mut self, partition: PartitionId, code: ErrorCode) {
        let publish = self.topics.partition(partition).and_then(|known| known.remove_waiting());
        if let Some(Publish { origin, retry_of, entry, .. }) = publish {
            self.publish_ended(entry);
            self.stats.add(Stat::Refused, 1);
            let is_retry = retry_of.is_some() && !mutations::on(Mutation::RetryRefusedAsDefinite);
            let outcome = if is_retry { Outcome::Unknown } else { Outcome::NotStored };
            self.publish_settled(partition, origin, Err(refused(code, outcome)));
        }
    }

    /// Appends a message to the tail unless an earlier attempt is there, and returns its offset. What clients can notice
    /// changes only when it is committed. `None`: the leader can't take it now.
    fn append(
        &mut self,
        partition: PartitionId,
        entry: Arc<Entry>,
        retry_of: Option<Generation>,
        now: Time,
    ) -> Result<Option<Offset>, ErrorCode> {
        let known = self.topics.partition_mut(partition, now);
        let is_of_earlier = |first| first < known.generation();
        if retry_of.is_some_and(is_of_earlier) && !mutations::on(Mutation::FirstGenerationIgnored) {
            return Err(ErrorCode::DedupExpired);
        }
        let (history, mut in_tail) = (known.history(partition), known.find_in_tail(&entry));
        if mutations::on(Mutation::TailNotDeduplicated) {
            in_tail = InTail::No;
        }
        let is_retry = retry_of.is_some();
        let known =
            self.producers.look_up(history, entry.producer, entry.number, || entry.content(), is_retry);
        match (known, in_tail) {
            (Verdict::Fresh, InTail::No) => {}
            (Verdict::Fresh, InTail::At(offset)) => {
                self.stats.add(Stat::Duplicates, 1);
                return Ok(Some(offset));
            }
            (Verdict::Fresh, InTail::Other) | (Verdict::Reused, _) => return Err(ErrorCode::NumberReused),
            (Verdict::Stored(offset), _) => {
                self.stats.add(Stat::Duplicates, 1);
                return Ok(Some(offset));
            }
            (Verdict::Fresh, InTail::Passed) | (Verdict::Passed, _) => return Err(ErrorCode::NumberPassed),
            (Verdict::Expired, _) => return Err(ErrorCode::DedupExpired),
        }
        if self.topics.find_known(&entry.topic).is_none() {
            let topic = TopicLogName { text: entry.topic.clone(), partition, filter: false };
            self.open_home(&topic).map_err(|Full| ErrorCode::TopicsMax)?;
        }
        if mutations::on(Mutation::EvictedOnAppend)
            && let Some(slot) = self.topics.find_topic(&entry.topic)
            && let Some(head) = self.topics.at(slot).map(|topic_log| topic_log.head().offset)
        {
            self.topics.lose(slot, head);
        }
        let known = self.topics.partition_mut(partition, now);
        let (producer, number) = (entry.producer, entry.number);
        let Ok(offset) = known.replication.append(entry, now) else { return Ok(None) };
        known.appended(producer, number, offset);
        Ok(Some(offset))
    }

    /// Applies what is committed, as leader only with a lease. Returns false if it stopped at the limit of work.
    pub(super) fn commit_partition(&mut self, partition: PartitionId, has_lease: bool, now: Time) -> bool {
        let Some(before) = self.topics.partition(partition).map(|known| known.last()) else { return true };
        let mut is_done = true;
        while is_done && self.commit_next(partition, has_lease, now) {
            is_done = !self.is_work_done();
        }
        self.stamp_replica(partition, Station::CommitKnown, before, now);
        is_done
    }

    /// Applies the next change that is committed. Returns false if there is none.
    fn commit_next(&mut self, partition: PartitionId, has_lease: bool, now: Time) -> bool {
        let Some(known) = self.topics.partition(partition) else { return false };
        match known.replication.poll_commit(has_lease) {
            None => return false,
            Some(Committed::Entry(offset, entry)) => {
                self.commit_entry(partition, offset, &entry, now);
                self.entries.release(entry);
            }
            Some(Committed::Reset(generation)) => self.restart_partition(partition, generation),
            Some(Committed::State(part)) => self.apply_state(partition, &part, now),
        }
        true
    }

    /// Acknowledges committed publishes.
    fn acknowledge(&mut self, partition: PartitionId, now: Time) {
        while let Some(known) = self.topics.partition(partition)
            && let Some((offset, publish)) = known.pop_acked()
        {
            let position = Position { generation: known.generation(), offset };
            let replicas = known.replication.in_sync() as u8;
            self.stamp_stored(partition, position, &publish, now);
            self.publish_ended(publish.entry);
            self.publish_settled(partition, publish.origin, Ok(Stored { partition, position, replicas }));
        }
    }

    /// Makes a message visible: remembers its number, adds it to the logs of its topic and of matching filters,
    /// and notifies members and followers.
    fn commit_entry(&mut self, partition: PartitionId, offset: Offset, entry: &Entry, now: Time) {
        let known = self.topics.partition_mut(partition, now);
        known.committed(entry.producer, entry.number);
        let history = known.history(partition);
        let content = Some(entry.content());
        self.producers.stored(history, entry.producer, entry.number, offset, content);
        self.add_to_topic(partition, offset, None, entry);
        // Not those of probes and groups, so that an idle node shows none.
        self.stats.add(Stat::Stored, u64::from(!entry.topic.starts_with("$.")));
    }

    /// Adds a committed message to the logs of its topic and of matching filters. `prev` is the message before it in
    /// its topic, if this node may have missed it.
    pub(super) fn add_to_topic(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        prev: Option<Offset>,
        entry: &Entry,
    ) {
        let slot = match self.topics.find_known(&entry.topic) {
            Some(slot) => slot,
            None => {
                // Another node leads, or the topic was evicted since the message was appended.
                let name = TopicLogName { text: entry.topic.clone(), partition, filter: false };
                if !self.is_placed(&name) {
                    return self.miss(partition, offset, &entry.topic);
                }
                self.topics.open_committed(&name, self.setup.id, self.config.topics_max)
            }
        };
        // The topic may have moved to another partition since the message was appended.
        let is_there = |topic_log: &&TopicLog| topic_log.partition == partition;
        let Some(topic_log) = self.topics.at(slot).filter(is_there) else {
            return self.miss(partition, offset, &entry.topic);
        };
        self.work += work::of_bytes(entry.body.len()) + work::of_members(topic_log.members.len());
        let head = topic_log.head();
        if offset <= head.offset {
            // The state of another replica says that later messages of this topic are lost.
            return;
        }
        let position = Position { offset, ..head };
        let uncertain_to = self.topics.partition(partition).map(|known| known.applied_state.uncertain_to);
        let prev = prev.or(uncertain_to).unwrap_or_default().max(head.offset);
        let (ingress, ttl_ms) = (entry.ingress, entry.ttl_ms);
        self.topics
            .append(slot, &Arrival { position, prev, ingress, ttl_ms, topic: None, body: &entry.body });
        self.topics.touch(slot);
        self.notify(slot);
        self.begin_trace(slot, None, self.now);
        self.commit_to_filters(slot, &entry.topic, offset);
        self.topics.keep_within_budget();
    }

    /// A message was committed whose topic has another partition by now. Subscribers of filters get a gap in its place.
    fn miss(&mut self, partition: PartitionId, offset: Offset, topic: &str) {
        if let Some(known) = self.topics.partition(partition) {
            known.forget(offset);
        }
        let mut matching = std::mem::take(&mut self.matching);
        self.work += self.topics.find_filters_of(topic, partition, &mut matching);
        for filter in matching.drain(..) {
            let Some(prev) = self.topics.at(filter).map(|filter| filter.last().offset) else { continue };
            if offset > prev {
                self.topics.append_match(filter, Match::missing(offset, prev));
                self.notify(filter);
            }
        }
        self.matching = matching;
    }

    /// Adds the last message of a topic to the logs of matching filters.
    fn commit_to_filters(&mut self, slot: u32, topic: &str, offset: Offset) {
        let mut matching = std::mem::take(&mut self.matching);
        self.work += self.topics.find_filters(slot, &mut matching);
        let Some(index) = self.topics.at(slot).map(|topic_log| topic_log.next_index() - 1) else { return };
        let log = self.topics.id(slot);
        for filter in matching.drain(..) {
            if mutations::on(Mutation::FilterMissesMessage) && offset.0.is_multiple_of(8) {
                continue;
            }
            let Some(mut prev) = self.topics.at(filter).map(|filter| filter.last().offset) else { continue };
            if offset <= prev {
                continue;
            }
            if mutations::on(Mutation::ChainOfTopics) {
                prev = self.topics.at(slot).and_then(|topic_log| topic_log.prev(index)).unwrap_or(prev);
            }
            self.topics.append_match(filter, Match { offset, prev, log, index });
            self.work += work::MATCH;
            self.notify(filter);
            self.begin_trace(filter, Some(topic), self.now);
        }
        self.matching = matching;
    }

    /// Sets when the partition has to be checked again: for a publish that waits for a leader, or a proposal.
    fn renew_timer(&mut self, partition: PartitionId, now: Time) {
        let Some(known) = self.topics.partition(partition) else { return };
        let waits = known.next_waiting().map(|publish| publish.received_at + LEADER_WAIT_MAX);
        let waits = Time::earliest(waits, known.paused_until.filter(|until| *until > now));
        // What is overdue can't be done now: a silent replica has to stay while too few others are in sync.
        let later = |at| if at > now { at } else { now + OVERDUE_RETRY };
        let timer = Time::earliest(waits, known.replication.next_proposal()).map(later);
        let before = std::mem::replace(&mut known.timer, timer);
        if before != timer {
            if let Some(before) = before {
                self.timers.remove(&(before, partition));
            }
            self.timers.extend(timer.map(|at| (at, partition)));
        }
    }

    /// Sends proposed changes of partition records to the runtime thread. They are made again if they get lost. Also
    /// tells it of slow replicas.
    fn send_proposals(&mut self) {
        let runtime = self.setup.runtime_thread();
        if !self.proposals.is_empty() && self.quotas.take(runtime) {
            let proposals = std::mem::take(&mut self.proposals).into_boxed_slice();
            self.outbox.push_back((runtime, Command::Propose(proposals)));
        }
        while self.slow_replicas.has_news()
            && self.quotas.take(runtime)
            && let Some((replica, until)) = self.slow_replicas.poll_news()
        {
            self.outbox.push_back((runtime, Command::SlowReplica { replica, until }));
        }
    }

    /// Queues the partitions whose time has come.
    pub(super) fn run_partition_timers(&mut self, now: Time) {
        while let Some((at, partition)) = self.timers.first().copied()
            && at <= now
        {
            self.timers.pop_first();
            if let Some(known) = self.topics.partition(partition) {
                known.timer = None;
            }
            self.queue_commit(partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::command::PublishRequest;
    use crate::broker::config::ShardConfig;
    use crate::broker::replication::PartitionFacts;
    use crate::broker::routes::Routes;
    use crate::broker::shard::ShardSetup;
    use crate::ids::{Replica, ShardId, TopicLogId};
    use multibeam_wire::link::{Incarnation, NodeId};
    use smol_str::SmolStr;

    #[test]
    fn leader_that_cannot_drop_a_silent_replica_sleeps() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let partition = PartitionId::default();
        let facts = PartitionFacts::of_two([replica(1), replica(2)]);
        let routes = Arc::new(Routes::new(replica(1), 1, None, [(partition, facts)].into()));
        let setup = ShardSetup { id: ShardId(0), shards: 1, routes: Arc::clone(&routes), seed: 1 };
        let mut shard = Shard::new(ShardConfig::default(), setup);
        let start = Time(1_000_000);
        shard.command(ShardId(1), Command::Routes(routes), start);
        for now in (0..10).map(|seconds| start + Duration::from_secs(seconds)) {
            shard.turn_started(Time(0));
            shard.tick(now);
            shard.commit_publishes(true, now);
            assert!(shard.next_tick().is_none_or(|at| at > now), "the shard never sleeps");
        }
    }

    /// As after a change of the topic classes, while the message was in the tail.
    #[test]
    fn committed_message_of_a_topic_in_another_partition_is_a_gap_for_filters() {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(0), shards: 1, routes, seed: 1 };
        let (mut shard, now) = (Shard::new(ShardConfig::default(), setup), Time(1_000_000));
        let classes = Arc::clone(&shard.config.classes);
        let partition = classes.partition_of("a.1");
        let topics = (2..).map(|n| format!("a.{n}"));
        let moved = topics.into_iter().find(|topic| classes.partition_of(topic) != partition).unwrap();
        let filter = TopicLogName { text: "a.>".into(), partition, filter: true };
        let slot = shard.open_home(&filter).unwrap();
        for (topic, number) in [("a.1", 1), (&*moved, 2), ("a.1", 3)] {
            let entry = Arc::new(Entry { number, topic: topic.into(), ..Entry::default() });
            shard.topics.partition_mut(partition, now).replication.append(entry, now).unwrap();
            shard.queue_commit(partition);
            shard.commit_publishes(true, now);
        }
        let topic_log = shard.topics.at(slot).unwrap();
        let step = shard.topics.next_step(topic_log, topic_log.position(Offset(1)), 1, now).unwrap();
        let (to, _) = step.gap.expect("a gap in place of the message");
        assert_eq!((to.offset, step.message), (Offset(2), Some(2)));
    }

    /// Publishes to other partitions need them.
    #[test]
    fn publishes_without_a_leader_hold_no_reply_slots() {
        let own = Replica { node: NodeId(1), incarnation: Incarnation(1) };
        let other = Replica { node: NodeId(2), incarnation: Incarnation(1) };
        let classes = ShardConfig::default().classes;
        let mut topics = (0..).map(|n| format!("a.{n}"));
        let topic: SmolStr =
            topics.find(|topic| classes.partition_of(topic).home(2) == ShardId(0)).unwrap().into();
        let routes = |epoch, leader: Replica| {
            let facts = PartitionFacts { leader: Some(leader.node), ..PartitionFacts::of_two([own, other]) };
            let facts =
                PartitionFacts { min_in_sync: 1, in_sync: vec![leader], leader_epoch: epoch, ..facts };
            let records =
                [(classes.partition_of(&topic), PartitionFacts { partition_epoch: epoch, ..facts })];
            Arc::new(Routes::new(own, epoch, Some(Arc::clone(&classes)), records.into()))
        };
        let setup = ShardSetup { id: ShardId(0), shards: 2, routes: routes(1, other), seed: 1 };
        let (mut shard, now) = (Shard::new(ShardConfig::default(), setup), Time(1_000_000));
        let (publisher, runtime) = (ShardId(1), ShardId(2));
        shard.command(runtime, Command::Routes(routes(1, other)), now);
        let mut turn = |command: Option<(ShardId, Command)>, ring_places| {
            shard.turn_started(Time(0));
            shard.set_quota(publisher, ring_places);
            command.into_iter().for_each(|(from, command)| shard.command(from, command, now));
            shard.commit_publishes(true, now);
            let commands = std::iter::from_fn(|| shard.poll_command());
            let answers = commands.filter(|(to, _)| *to == publisher).map(|(_, command)| {
                if let Command::PublishedLate(request) = &command {
                    assert!(request.results[0].is_ok(), "{command:?}");
                    return request.number;
                }
                assert_eq!(command, Command::PublishWaits);
                0
            });
            answers.collect::<Vec<_>>()
        };
        for number in 1..=3 {
            let request = PublishRequest { number, topic: topic.clone(), ..PublishRequest::default() };
            assert_eq!(turn(Some((publisher, Command::Publish(Box::new(request)))), 2), [0]);
        }
        assert_eq!(turn(Some((runtime, Command::Routes(routes(2, own)))), 2), [1, 2]);
        assert_eq!(turn(None, 2), [3]);
        turn(Some((runtime, Command::Routes(routes(3, other)))), 2);
        mutations::activate(Some(Mutation::ReplySlotsHeld));
        let request = PublishRequest { number: 4, topic: topic.clone(), ..PublishRequest::default() };
        let answers = turn(Some((publisher, Command::Publish(Box::new(request)))), 2);
        mutations::activate(None);
        assert!(answers.is_empty(), "the mutation has no effect");
    }

    /// As when its replicas do not answer.
    #[test]
    fn publish_that_the_leader_does_not_answer_holds_no_reply_slot_for_long() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let classes = ShardConfig::default().classes;
        let mut topics = (0..).map(|n| format!("a.{n}"));
        let topic = topics.find(|topic| classes.partition_of(topic).home(2) == ShardId(0)).unwrap();
        let facts = PartitionFacts { leader: Some(NodeId(2)), ..PartitionFacts::of_two([1, 2].map(replica)) };
        let records = [(classes.partition_of(&topic), facts)].into();
        let routes = Arc::new(Routes::new(replica(1), 1, Some(classes), records));
        let setup = ShardSetup { id: ShardId(0), shards: 2, routes: Arc::clone(&routes), seed: 1 };
        let (mut shard, start) = (Shard::new(ShardConfig::default(), setup), Time(1_000_000));
        let (publisher, runtime, links) = (ShardId(1), ShardId(2), ShardId(3));
        shard.command(runtime, Command::Routes(routes), start);
        shard.command(links, Command::PeerLink { peer: replica(2), link: Some(1) }, start);
        let request = PublishRequest { number: 1, topic: topic.into(), ..PublishRequest::default() };
        shard.command(publisher, Command::Publish(Box::new(request)), start);
        let mut is_freed = |now| {
            shard.turn_started(Time(0));
            [publisher, links].into_iter().for_each(|thread| shard.set_quota(thread, 10));
            shard.tick(now);
            shard.commit_publishes(true, now);
            std::iter::from_fn(|| shard.poll_command()).any(|(_, command)| command == Command::PublishWaits)
        };
        assert!(!is_freed(start) && !is_freed(start + Duration::from_millis(19)));
        assert!(is_freed(start + Duration::from_millis(20)));
    }

    /// Its subscribers would not notice before the next message.
    #[test]
    fn follower_is_told_that_the_last_message_was_evicted() {
        let config = ShardConfig { messages_bytes_max: 0, ..ShardConfig::default() };
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(0), shards: 2, routes, seed: 1 };
        let (mut shard, now, reader) = (Shard::new(config, setup), Time(1_000_000), ShardId(1));
        let classes = Arc::clone(&shard.config.classes);
        let mut topics = (0..).map(|n| format!("a.{n}"));
        let topic = topics.find(|topic| classes.partition_of(topic).home(2) == ShardId(0)).unwrap();
        let partition = classes.partition_of(&topic);
        for (slot, text) in (0..).zip([&*topic, "a.*"]) {
            let name = TopicLogName { text: text.into(), partition, filter: slot == 1 };
            let topic_log = TopicLogId { slot, generation: 1 };
            shard.command(reader, Command::Follow { topic_log, name, client: 0 }, now);
        }
        let mut turn = |number: Option<u64>, ring_places| {
            shard.turn_started(Time(0));
            shard.set_quota(reader, ring_places);
            if let Some(number) = number {
                let entry = Arc::new(Entry { number, topic: (&*topic).into(), ..Entry::default() });
                shard.topics.partition_mut(partition, now).replication.append(entry, now).unwrap();
                shard.queue_commit(partition);
            }
            shard.commit_publishes(true, now);
            let commands = std::iter::from_fn(|| shard.poll_command());
            let told = commands.filter_map(|(_, command)| {
                if let Command::Lost { topic_log, to } = command {
                    return Some((topic_log.slot, Err(to.offset.0)));
                }
                let Command::Append { topic_log, message, .. } = command else { return None };
                Some((topic_log.slot, Ok(message.position.offset.0)))
            });
            told.collect::<Vec<_>>()
        };
        assert_eq!(turn(None, 100), []);
        assert_eq!(turn(Some(1), 100), [(0, Ok(1)), (1, Ok(1))]);
        assert_eq!(turn(Some(2), 0), []);
        assert_eq!(turn(None, 100), [(0, Err(2)), (1, Err(2))]);
        assert_eq!(turn(Some(3), 100), [(0, Ok(3)), (1, Ok(3))]);
    }
}
