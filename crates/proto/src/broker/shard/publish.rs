//! Publishes: passes them to the home shards of their topics, and returns the results.

use super::commit::WAITING_BYTES_MAX;
use super::frames::Handled;
use super::{SPARE_REQUESTS_MAX, Shard, session_mut, touch};
use crate::broker::command::{Command, PublishRefusal, PublishRequest, Stored};
use crate::broker::partition::Origin;
use crate::broker::peer_message::ForwardResult;
use crate::broker::prefetch::{prefetch, prefetch_bytes};
use crate::broker::session::{Requests, Stall};
use crate::broker::stats::Stat;
use crate::broker::topic_log::TopicLog;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, ShardId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{
    ErrorCode, Generation, Outcome, ProducerId, Publish, Seq, TopicName, fill_template, limits,
};
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::time::Duration;

/// A topic, and where its messages are stored.
pub(super) struct Target {
    /// Long names are shared with the log of the topic.
    pub(super) topic: SmolStr,
    pub(super) partition: PartitionId,
    pub(super) home: ShardId,
}

/// A message to be stored.
pub(super) struct Storing<'a> {
    pub(super) producer: ProducerId,
    pub(super) number: u64,
    /// Set on a retry: generation of the first attempt.
    pub(super) retry_of: Option<Generation>,
    pub(super) ttl_ms: u32,
    pub(super) body: &'a [u8],
    pub(super) accepted_at: Time,
}

pub(super) const fn refused(code: ErrorCode, outcome: Outcome) -> PublishRefusal {
    PublishRefusal { code, outcome }
}

impl Shard {
    pub(super) fn publish(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        credit: u32,
        now: Time,
    ) -> Handled {
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        let producer = session.producer();
        let placed = if publish.body.len() > limits::BODY_BYTES_MAX {
            Err(ErrorCode::BodyTooLong)
        } else if id.is_own() {
            Ok(Some(self.target(publish.topic)))
        } else if publish.keys.is_empty() {
            self.place(publish.topic)
                .and_then(|target| self.check_publish(id, publish.topic).map(|()| Some(target)))
        } else {
            self.check_keys(id, publish).map(|()| None)
        };
        let target = match placed {
            Ok(target) => target,
            Err(code) => {
                let deadline = now + self.config.publish_deadline;
                let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
                let request = session.requests.open(credit, Some(deadline));
                self.stats.add(Stat::Refused, 1);
                // The first attempt may have had the right.
                let is_unknown = code == ErrorCode::Forbidden && publish.retry_of.is_some();
                let outcome = if is_unknown { Outcome::Unknown } else { Outcome::NotStored };
                self.published(id, request, Err(refused(code, outcome)));
                return Handled::Done;
            }
        };
        match target {
            Some(target) => self.publish_one(id, publish, target, producer, credit, now),
            None => self.publish_many(id, publish, producer, credit, now),
        }
    }

    /// Where messages of a client for a topic are stored, if clients may publish to it.
    fn place(&self, topic: &str) -> Result<Target, ErrorCode> {
        let target = match self.known_target(topic) {
            Some(target) => target,
            // A known topic has a valid name.
            None if TopicName::check(topic).is_err() => return Err(ErrorCode::TopicInvalid),
            None => self.new_target(topic),
        };
        if self.is_reserved(topic, target.partition) { Err(ErrorCode::TopicReserved) } else { Ok(target) }
    }

    /// Checks the topics of a publish with keys.
    fn check_keys(&mut self, id: ConnectionId, publish: &Publish<'_>) -> Result<(), ErrorCode> {
        let mut topic = std::mem::take(&mut self.topic);
        let checked = publish.keys.iter().try_for_each(|key| {
            fill_template(publish.topic, key, &mut topic).map_err(|_| ErrorCode::KeysInvalid)?;
            let is_reserved = self.is_reserved(&topic, self.config.classes.partition_of(&topic));
            if is_reserved { Err(ErrorCode::TopicReserved) } else { self.check_publish(id, &topic) }
        });
        self.topic = topic;
        checked
    }

    /// Whether only nodes and their admin servers may publish there.
    fn is_reserved(&self, topic: &str, partition: PartitionId) -> bool {
        topic.starts_with('$') || !self.config.classes.class(partition.class).clients_publish
    }

    fn publish_one(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        target: Target,
        producer: ProducerId,
        credit: u32,
        now: Time,
    ) -> Handled {
        let home = target.home;
        if home != self.setup.id && !self.quotas.take_request(home) {
            return Handled::Stall(Stall::RingFull(home));
        }
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        let seq = session.requests.open(credit, Some(now + self.config.publish_deadline));
        if home == self.setup.id {
            let Publish { number, retry_of, body, .. } = *publish;
            let storing = Storing {
                producer,
                number,
                retry_of,
                ttl_ms: publish.ttl_ms.unwrap_or(0),
                body,
                accepted_at: now,
            };
            self.store(target, &storing, Origin::Session(id, seq), now);
        } else {
            let request = self.request(id, seq, publish, target.topic, producer);
            self.outbox.push_back((home, Command::Publish(request)));
        }
        Handled::Done
    }

    /// Publishes one message per key, with one request per home shard.
    fn publish_many(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        producer: ProducerId,
        credit: u32,
        now: Time,
    ) -> Handled {
        let mut parts: Vec<(ShardId, Vec<(usize, String)>)> = Vec::new();
        for (index, key) in publish.keys.iter().enumerate() {
            let mut topic = std::mem::take(&mut self.topic);
            let filled = fill_template(publish.topic, key, &mut topic);
            debug_assert!(filled.is_ok(), "{key:?} was checked");
            let home = self.target(&topic).home;
            self.topic = topic;
            match parts.iter_mut().find(|(shard, _)| *shard == home) {
                Some((_, keys)) => keys.push((index, key.to_owned())),
                None => parts.push((home, vec![(index, key.to_owned())])),
            }
        }
        // Reserve all places or none: partial reservations could block each other.
        for (at, (home, _)) in parts.iter().enumerate() {
            if *home != self.setup.id && !self.quotas.take_request(*home) {
                for (taken, _) in parts[..at].iter().filter(|(taken, _)| *taken != self.setup.id) {
                    self.quotas.release_request(*taken);
                }
                return Handled::Stall(Stall::RingFull(*home));
            }
        }
        self.work += work::FRAME * publish.keys.iter().count() as u64;
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        let deadline = now + self.config.publish_deadline;
        let seq = session.requests.open_keys(credit, deadline, publish.keys.iter().count(), parts.len());
        for (home, keys) in parts {
            let mut request = self.request(id, seq, publish, publish.topic.into(), producer);
            request.keys = keys;
            if home == self.setup.id {
                self.store_all(home, request, now);
            } else {
                self.outbox.push_back((home, Command::Publish(request)));
            }
        }
        Handled::Done
    }

    pub(super) fn target(&self, topic: &str) -> Target {
        self.known_target(topic).unwrap_or_else(|| self.new_target(topic))
    }

    /// Target of a topic that has a log on this shard.
    fn known_target(&self, topic: &str) -> Option<Target> {
        let topic_log = self.topics.at(self.topics.find_topic(topic)?)?;
        let TopicLog { ref text, partition, home, .. } = *topic_log;
        Some(Target { topic: text.clone(), partition, home })
    }

    fn new_target(&self, topic: &str) -> Target {
        let partition = self.config.classes.partition_of(topic);
        Target { topic: topic.into(), partition, home: partition.home(self.setup.shards) }
    }

    /// Creates a request without keys; reuses the memory of an old one.
    fn request(
        &mut self,
        connection: ConnectionId,
        seq: Seq,
        publish: &Publish<'_>,
        topic: SmolStr,
        producer: ProducerId,
    ) -> Box<PublishRequest> {
        let mut request = self.spare_requests.pop().unwrap_or_default();
        if let [.., behind, next] = &self.spare_requests[..] {
            prefetch_bytes(next.body.as_ptr(), next.body.len());
            prefetch(&**behind);
        }
        (request.connection, request.seq, request.producer) = (connection, seq, producer);
        (request.number, request.retry_of) = (publish.number, publish.retry_of);
        request.ttl_ms = publish.ttl_ms.unwrap_or(0);
        request.accepted_at = Some(self.now);
        request.topic = topic;
        request.keys.clear();
        request.body.clear();
        request.body.extend_from_slice(publish.body);
        request.results.clear();
        request
    }

    fn spare(&mut self, request: Box<PublishRequest>) {
        if self.spare_requests.len() < SPARE_REQUESTS_MAX {
            self.spare_requests.push(request);
        }
    }

    /// Takes the messages of a request for partitions of this home shard. It is returned to `from` once all have a
    /// result.
    pub(super) fn store_all(&mut self, from: ShardId, mut request: Box<PublishRequest>, now: Time) {
        let slot = self.requests.vacancy();
        let missing = if request.keys.is_empty() { 1 } else { request.keys.len() };
        self.work += work::MESSAGE * request.keys.len() as u64;
        request.results.clear();
        request.results.resize(missing, Err(refused(ErrorCode::Deadline, Outcome::Unknown)));
        let PublishRequest { producer, retry_of, ttl_ms, ref body, .. } = *request;
        // Messages whose topic has another home shard now, see [`super::classes`].
        let mut moved = Vec::new();
        let accepted_at = request.accepted_at.unwrap_or(now);
        let mut store = |topic: &str, number: u64, index: u32| {
            let storing = Storing { producer, number, retry_of, ttl_ms, body, accepted_at };
            let target = self.target(topic);
            if target.home != self.setup.id {
                return moved.push((target.partition, index));
            }
            self.store(target, &storing, Origin::Request { slot, index }, now);
        };
        if request.keys.is_empty() {
            store(&request.topic, request.number, 0);
        }
        let mut filled = String::new();
        for (at, (index, key)) in (0..).zip(&request.keys) {
            let later = if mutations::on(Mutation::KeyNumbersReused) { 0 } else { *index as u64 };
            let checked = fill_template(&request.topic, key, &mut filled);
            debug_assert!(checked.is_ok(), "{key:?} was checked");
            store(&filled, request.number + later, at);
        }
        // The runtime thread has one publish at a time.
        let is_of_shard = from != self.setup.id && from.0 < self.setup.shards;
        self.requests.insert(PendingRequest { from, request, missing, is_of_shard, waits: false }, now);
        let outcome = if retry_of.is_some() { Outcome::Unknown } else { Outcome::NotStored };
        for (partition, index) in moved {
            let result = Err(refused(ErrorCode::Offline, outcome));
            self.publish_settled(partition, Origin::Request { slot, index }, result);
        }
    }

    /// Sets the result of a publish that was stored, or will not be.
    pub(super) fn publish_settled(
        &mut self,
        partition: PartitionId,
        origin: Origin,
        result: Result<Stored, PublishRefusal>,
    ) {
        match origin {
            Origin::Session(id, seq) => self.published(id, seq, result),
            Origin::Request { slot, index } => {
                if let Some(settled) = self.requests.settle(slot, index, result) {
                    self.return_request(settled);
                }
            }
            Origin::Peer { node, link, number } => {
                let result = match result {
                    Ok(stored) => ForwardResult::Stored(stored.position, stored.replicas),
                    Err(PublishRefusal { code, outcome }) => ForwardResult::Refused {
                        code: code as u16,
                        is_definite: outcome == Outcome::NotStored,
                    },
                };
                self.return_result(partition, node, link, number, result);
            }
        }
    }

    fn return_request(&mut self, settled: PendingRequest) {
        let PendingRequest { from, request, waits, .. } = settled;
        if from == self.setup.id {
            self.request_ended(request);
        } else if waits {
            self.late_results[usize::from(from.0)].push_back(request);
            self.send_late_results(from);
        } else {
            self.outbox.push_back((from, Command::Published(request)));
        }
    }

    /// Frees the reply slots of requests that wait in a partition until there is a leader.
    pub(super) fn free_reply_slots(&mut self, partition: PartitionId) {
        let Some(known) = self.topics.partition(partition) else { return };
        for slot in known.newly_waiting_requests() {
            let from = self.requests.free_reply_slot(slot);
            self.outbox.extend(from.map(|from| (from, Command::PublishWaits)));
        }
    }

    /// Frees the reply slots of requests that take longer than usual, whatever they wait for.
    pub(super) fn free_old_reply_slots(&mut self, now: Time) {
        while let Some((slot, number)) = self.requests.pop_old(now) {
            if self.publish_bytes > WAITING_BYTES_MAX {
                // With so many publishes, clients have to wait.
                self.requests.recent.push_back((now, slot, number));
            } else {
                let from = self.requests.free_reply_slot(slot);
                self.outbox.extend(from.map(|from| (from, Command::PublishWaits)));
            }
        }
    }

    /// Sends results whose reply slot was freed, while the ring has places.
    pub(super) fn send_late_results(&mut self, to: ShardId) {
        let at = usize::from(to.0);
        while !self.late_results[at].is_empty() && self.quotas.take(to) {
            let result = self.late_results[at].pop_front().map(Command::PublishedLate);
            self.outbox.extend(result.map(|result| (to, result)));
        }
    }

    /// Handles the result of a publish without keys.
    fn published(&mut self, id: ConnectionId, seq: Seq, result: Result<Stored, PublishRefusal>) {
        let Some(requests) = self.waiting_requests(id, seq) else { return };
        requests.publish_ended(seq, result);
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        if session.receipts
            && let Ok(stored) = result
        {
            session.requests.stored(seq, stored);
        }
        self.answer_publish(id, seq);
    }

    /// Handles a request that its home shard has processed: a publish, or the part of its keys with that home.
    pub(super) fn request_ended(&mut self, request: Box<PublishRequest>) {
        let (id, seq) = (request.connection, request.seq);
        if request.keys.is_empty() {
            for result in &request.results {
                self.published(id, seq, *result);
            }
        } else if let Some(requests) = self.waiting_requests(id, seq) {
            let indexes = request.keys.iter().map(|(index, _)| *index);
            if requests.keys_ended(seq, indexes.zip(request.results.iter().copied())) {
                self.answer_publish(id, seq);
            }
        }
        self.spare(request);
    }

    /// Requests of the client, unless it has left or the deadline of `seq` has passed, so that it got an ERROR.
    fn waiting_requests(&mut self, id: ConnectionId, seq: Seq) -> Option<&mut Requests> {
        let Some(session) = session_mut(&mut self.sessions, id) else {
            self.stats.add(Stat::StaleCommands, 1);
            return None;
        };
        session.requests.waits(seq).then_some(&mut session.requests)
    }

    fn answer_publish(&mut self, id: ConnectionId, seq: Seq) {
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        session.requests.answer_publish(seq);
        if session.stalled == Some(Stall::Requests) && !session.requests.are_full(&self.config) {
            session.stalled = None;
        }
        touch(&mut self.sessions, &mut self.touched, id);
    }
}

/// A request of a shard whose messages have no result yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    from: ShardId,
    request: Box<PublishRequest>,
    /// Messages without a result.
    missing: usize,
    /// It comes from another shard, which has a reply slot for it.
    is_of_shard: bool,
    /// That slot was freed: the result comes late.
    waits: bool,
}

/// Requests that take longer free their reply slots.
pub(super) const REPLY_SLOT_MAX: Duration = Duration::from_millis(20);

/// Pending requests by slot. Each has a reply slot, or counts against the bytes of waiting publishes.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    slots: Vec<Option<(u64, PendingRequest)>>,
    free: Vec<u32>,
    next_number: u64,
    /// Requests of other shards in the order in which they came, with slot and number. Some have ended.
    recent: VecDeque<(Time, u32, u64)>,
}

impl PendingRequests {
    /// The slot of the next request.
    fn vacancy(&self) -> u32 {
        self.free.last().copied().unwrap_or(self.slots.len() as u32)
    }

    fn insert(&mut self, request: PendingRequest, now: Time) {
        let (slot, number) = (self.vacancy(), self.next_number);
        self.next_number += 1;
        if request.is_of_shard {
            self.recent.push_back((now, slot, number));
        }
        match self.free.pop() {
            Some(slot) => self.slots[slot as usize] = Some((number, request)),
            None => self.slots.push(Some((number, request))),
        }
    }

    /// When [`PendingRequests::pop_old`] has to be called.
    pub(super) fn next_check(&self) -> Option<Time> {
        self.recent.front().map(|(since, ..)| *since + REPLY_SLOT_MAX)
    }

    /// Slot and number of the next request that takes longer than usual.
    fn pop_old(&mut self, now: Time) -> Option<(u32, u64)> {
        while let Some((_, slot, number)) =
            self.recent.pop_front_if(|(since, ..)| *since + REPLY_SLOT_MAX <= now)
        {
            if self
                .slots
                .get(slot as usize)
                .is_some_and(|known| known.as_ref().is_some_and(|it| it.0 == number))
            {
                return Some((slot, number));
            }
        }
        None
    }

    /// Sets the result of one message. Returns the request if it was the last.
    fn settle(
        &mut self,
        slot: u32,
        index: u32,
        result: Result<Stored, PublishRefusal>,
    ) -> Option<PendingRequest> {
        let place = &mut self.slots[slot as usize];
        let (_, pending) = place.as_mut()?;
        pending.request.results[index as usize] = result;
        pending.missing -= 1;
        let (_, settled) = place.take_if(|(_, pending)| pending.missing == 0)?;
        self.free.push(slot);
        Some(settled)
    }

    /// Frees the reply slot of a request, unless it has none. Returns the shard that has to be told.
    fn free_reply_slot(&mut self, slot: u32) -> Option<ShardId> {
        let (_, request) = self.slots[slot as usize].as_mut()?;
        let is_freed = request.is_of_shard && !std::mem::replace(&mut request.waits, true);
        is_freed.then_some(request.from)
    }

    pub(super) fn release_memory(&mut self) {
        if self.free.len() == self.slots.len() {
            *self = Self::default();
        }
    }
}
