//! Simulates the other shard of the node: home shard of half of the partitions, follower of the other half.

use super::bytes::Bytes;
use super::history::{History, matches};
use super::plan::Names;
use super::{Check, GENERATION};
use multibeam_proto::replication::Entry;
use multibeam_proto::{
    Command, ConnectionId, PartitionId, PublishRefusal, PublishRequest, ShardId, Stored, Time, TopicLogId,
    TopicLogName, TopicLogState,
};
use multibeam_wire::{
    ErrorCode, Offset, Outcome, Position, ProducerId, TopicFilter, TopicName, fill_template,
};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Producer of all publishes from the other shard.
const PRODUCER: ProducerId = ProducerId(100);

struct Logged {
    offset: u64,
    topic: String,
    ttl_ms: u32,
    ingress: Time,
    body: Vec<u8>,
}

type Name = (PartitionId, String);

pub(super) struct Peer {
    id: ShardId,
    shard: ShardId,
    /// Commands that the shard may still send, and replies that it expects.
    room: usize,
    awaited: usize,
    replies_max: usize,
    inbox: VecDeque<Command>,
    logs: BTreeMap<PartitionId, Vec<Logged>>,
    numbers: BTreeMap<(PartitionId, ProducerId), BTreeMap<u64, u64>>,
    /// Topic logs of the shard that follow this one, and the last offset sent to each.
    followers: BTreeMap<Name, (TopicLogId, u64)>,
    /// Topic logs followed at the shard: id, whether the request was answered, last offset received.
    following: BTreeMap<Name, (TopicLogId, bool, u64)>,
    topics: u32,
    number: u64,
    /// The shard has reported that messages are lost.
    pub(super) has_losses: bool,
    /// Publishes to the shard by number: topic, index in the history, body.
    published: BTreeMap<u64, (&'static str, usize, Vec<u8>)>,
}

impl Peer {
    pub(super) const fn new(id: ShardId, shard: ShardId, replies_max: usize) -> Self {
        Self {
            id,
            shard,
            room: 0,
            awaited: 0,
            replies_max,
            inbox: VecDeque::new(),
            logs: BTreeMap::new(),
            numbers: BTreeMap::new(),
            followers: BTreeMap::new(),
            following: BTreeMap::new(),
            topics: 0,
            number: 0,
            has_losses: false,
            published: BTreeMap::new(),
        }
    }

    pub(super) const fn set_room(&mut self, room: usize) {
        self.room = room;
    }

    /// Handles a command of the shard.
    pub(super) fn receive(&mut self, command: Command, history: &mut History) -> Check {
        if !command.is_reply() {
            self.room = self.room.checked_sub(1).ok_or("a command without room")?;
            self.awaited += usize::from(command.is_request());
            if self.awaited > self.replies_max {
                return Err(format!("the shard expects {} replies", self.awaited));
            }
        }
        match command {
            Command::Published(request) | Command::PublishedLate(request) => {
                self.published(&request, history)
            }
            Command::PublishWaits => Ok(()),
            Command::Followed { topic_log, result, .. } => {
                let known = self.following.iter_mut().find(|(_, (own, ..))| *own == topic_log);
                match (known, result) {
                    (Some((_, (_, answered, last))), Ok(state)) => {
                        if !*answered {
                            *last = state.start.0;
                        }
                        *answered = true;
                    }
                    (Some((name, _)), Err(_)) => {
                        let name = name.clone();
                        self.following.remove(&name);
                    }
                    // Unfollowed in the meantime.
                    (None, _) => {}
                }
                Ok(())
            }
            Command::Append { topic_log, position, prev, entry, .. } => {
                self.appended(topic_log, (position, prev), &entry, history)
            }
            // Only the order in a full ring depends on it.
            Command::UseShareOf { .. } => Ok(()),
            Command::Lost { topic_log, to } => self.lost(topic_log, to),
            command @ (Command::Publish(_) | Command::Follow { .. } | Command::Unfollow { .. }) => {
                self.inbox.push_back(command);
                Ok(())
            }
            command @ (Command::SendToPeer(_)
            | Command::SentToPeer(_)
            | Command::FromPeer(_)
            | Command::HandledFromPeer(_)
            | Command::PeerLink { .. }
            | Command::Routes(_)
            | Command::RoutesApplied { .. }
            | Command::SlowReplica { .. }
            | Command::Propose(_)
            | Command::Probe { .. }
            | Command::Probed { .. }
            | Command::Redirect(_)
            | Command::Balance { .. }
            | Command::SpareCapacity(_)
            | Command::SettingsChanged
            | Command::Query(..)
            | Command::QueryResult(..)
            | Command::Reachable { .. }
            | Command::BorrowAdmission
            | Command::LentAdmission(_)
            | Command::Stop) => Err(format!("{command:?} to another shard")),
        }
    }

    fn published(&self, request: &PublishRequest, history: &mut History) -> Check {
        let Some((topic, sent, _)) = self.published.get(&request.number) else {
            return Err("an answer without a publish".to_owned());
        };
        let [result] = request.results[..] else { return Err("a publish has one result".to_owned()) };
        match result {
            Ok(Stored { partition, position, .. }) => {
                history.record(partition.number(), position, topic, Some(*sent))
            }
            Err(_) => Ok(()),
        }
    }

    /// The last messages were evicted before the ring had a place for them.
    fn lost(&mut self, topic_log: TopicLogId, to: Position) -> Check {
        let known = self.following.iter_mut().find(|(_, (own, ..))| *own == topic_log);
        let Some(((_, text), (_, answered, last))) = known else { return Ok(()) };
        if !*answered || to.offset.0 <= *last {
            return Err(format!("P3: {text} lost messages up to {to}, but has those up to {last}"));
        }
        *last = to.offset.0;
        self.has_losses = true;
        Ok(())
    }

    fn appended(
        &mut self,
        topic_log: TopicLogId,
        (position, before): (Position, Offset),
        message: &Entry,
        history: &mut History,
    ) -> Check {
        let Some(((partition, text), (_, answered, last))) =
            self.following.iter_mut().find(|(_, (own, ..))| *own == topic_log)
        else {
            return Ok(());
        };
        let Position { offset, .. } = position;
        if !*answered || before.0 < *last || offset <= before {
            return Err(format!("P2: {:?} was appended to {text} after {last}", position));
        }
        let filter = TopicFilter::has_wildcard(text);
        let topic = if filter { &*message.topic } else { &**text };
        if filter && !TopicFilter::matches(text, topic) {
            return Err(format!("{topic} was appended to {text}"));
        }
        let prev = Position { offset: before, ..position };
        let between = Position { offset: Offset(offset.0 - 1), ..prev };
        if let Some((missing, _)) = history.among(partition.number(), text, prev, between).next() {
            return Err(format!("P3: {missing} of {text} was skipped, prev is {prev}"));
        }
        *last = offset.0;
        let sent = history.identity(&message.body);
        history.record(partition.number(), position, topic, sent)
    }

    /// Processes the next command, or sends the next append. `None` if there is nothing to send.
    pub(super) fn step(
        &mut self,
        bytes: &mut Bytes<'_>,
        history: &mut History,
        now: Time,
    ) -> Result<Option<Command>, String> {
        if self.inbox.is_empty() || bytes.pick(3) == 2 {
            return Ok(self.append(bytes, history));
        }
        Ok(match self.inbox.pop_front() {
            Some(Command::Publish(mut request)) => {
                let refused = bytes.rarely(8);
                self.store_all(&mut request, refused, history, now)?;
                self.awaited -= 1;
                Some(Command::Published(request))
            }
            Some(Command::Follow { topic_log, name, .. }) => {
                self.awaited -= 1;
                let key = (name.partition, name.text.to_string());
                let known = self.followers.get(&key).map(|(topic_log, _)| *topic_log);
                if known.is_some_and(|known| known != topic_log) {
                    return Err(format!("{} is followed twice", name.text));
                }
                if known.is_none() && bytes.rarely(8) {
                    let result = Err(ErrorCode::TopicsMax);
                    return Ok(Some(Command::Followed { topic_log, filter: name.filter, result }));
                }
                let state = self.state(&key, history);
                self.followers.entry(key).or_insert((topic_log, state.start.0));
                Some(Command::Followed { topic_log, filter: name.filter, result: Ok(state) })
            }
            Some(Command::Unfollow { topic_log, name }) => {
                let key = (name.partition, name.text.to_string());
                if self.followers.get(&key).is_some_and(|(known, _)| *known == topic_log) {
                    self.followers.remove(&key);
                }
                None
            }
            Some(other) => return Err(format!("{other:?} to another shard")),
            None => None,
        })
    }

    /// Checks that the shard has sent the last message of each topic log that this one follows, or that it is lost.
    pub(super) fn check_complete(&self, history: &History) -> Check {
        for ((partition, text), (_, answered, last)) in &self.following {
            let newest = history.last(partition.number(), text).filter(|newest| newest.offset.0 > *last);
            if let Some(newest) = newest.filter(|_| *answered) {
                return Err(format!("P10: the other shard has {text} up to {last}, the last is {newest}"));
            }
        }
        Ok(())
    }

    /// Whether there are no commands, and all followers are up to date.
    pub(super) fn is_idle(&self, history: &History) -> bool {
        self.inbox.is_empty()
            && self.followers.iter().all(|(name, (_, sent))| self.next(name, *sent, history).is_none())
    }

    fn store_all(
        &mut self,
        request: &mut PublishRequest,
        refused: bool,
        history: &mut History,
        now: Time,
    ) -> Check {
        let mut topics = vec![(request.number, request.topic.to_string())];
        if !request.keys.is_empty() {
            topics.clear();
            for (index, key) in &request.keys {
                let mut topic = String::new();
                fill_template(&request.topic, key, &mut topic)
                    .map_err(|_| "the shard sent an invalid key")?;
                topics.push((request.number + *index as u64, topic));
            }
        }
        for (number, topic) in topics {
            TopicName::check(&topic).map_err(|_| "the shard sent an invalid topic")?;
            let partition = history.classes.partition_of(&topic);
            if partition.home(2) != self.id {
                return Err(format!("{topic} has another home shard"));
            }
            let stored =
                |offset| Ok(Stored { partition, position: Position::new(GENERATION, offset), replicas: 1 });
            let refusal = |code, outcome| Err(PublishRefusal { code, outcome });
            let numbers = self.numbers.entry((partition, request.producer)).or_default();
            let result = match numbers.get(&number) {
                _ if request.retry_of.is_some_and(|generation| generation.0 != GENERATION) => {
                    refusal(ErrorCode::DedupExpired, Outcome::Unknown)
                }
                Some(offset) => stored(*offset),
                None if numbers.last_key_value().is_some_and(|(last, _)| *last > number) => {
                    refusal(ErrorCode::NumberPassed, Outcome::NotStored)
                }
                None if refused => refusal(ErrorCode::TopicsMax, Outcome::Unknown),
                None => {
                    let log = self.logs.entry(partition).or_default();
                    let offset = log.last().map_or(0, |last| last.offset) + 1;
                    numbers.insert(number, offset);
                    let (body, ttl_ms) = (request.body.clone(), request.ttl_ms);
                    let sent = history.identity(&body);
                    if let Some(sent) = sent {
                        history.received(sent, now);
                    }
                    history.record(partition.number(), Position::new(GENERATION, offset), &topic, sent)?;
                    log.push(Logged { offset, topic, ttl_ms, ingress: now, body });
                    stored(offset)
                }
            };
            request.results.push(result);
        }
        Ok(())
    }

    /// Retained messages of a topic log, each with the offset of the one before.
    fn kept<'a>(&'a self, (partition, text): &'a Name, history: &History) -> Vec<(&'a Logged, u64)> {
        let log = self.logs.get(partition).map_or(&[][..], |log| log);
        let mut prev = 0;
        let mut all: Vec<_> = log.iter().filter(|logged| matches(text, &logged.topic)).collect();
        let kept = history.classes.class(partition.class).retain.messages as usize;
        let gone = all.len().saturating_sub(kept);
        for logged in all.drain(..gone) {
            prev = logged.offset;
        }
        let pairs = all.into_iter().map(|logged| (logged, std::mem::replace(&mut prev, logged.offset)));
        pairs.collect()
    }

    /// The last message of a partition.
    fn newest(&self, partition: PartitionId) -> Position {
        let last = self.logs.get(&partition).and_then(|log| log.last()).map_or(0, |last| last.offset);
        Position::new(GENERATION, last)
    }

    fn state(&self, name: &Name, history: &History) -> TopicLogState {
        let kept = self.kept(name, history);
        let (head, head_prev) = kept.last().map_or((0, 0), |(last, prev)| (last.offset, *prev));
        TopicLogState {
            generation: multibeam_wire::Generation(GENERATION),
            start: Offset(kept.first().map_or(0, |(_, prev)| *prev)),
            head: Offset(head),
            head_prev: Offset(head_prev),
            uncertain_to: Offset(0),
            newest: Some(self.newest(name.0)),
        }
    }

    fn next<'a>(&'a self, name: &'a Name, sent: u64, history: &History) -> Option<(&'a Logged, u64)> {
        self.kept(name, history).into_iter().find(|(logged, _)| logged.offset > sent)
    }

    /// Sends the next message to one of the followers that are behind.
    fn append(&mut self, bytes: &mut Bytes<'_>, history: &History) -> Option<Command> {
        let behind: Vec<Name> = self
            .followers
            .iter()
            .filter(|(name, (_, sent))| self.next(name, *sent, history).is_some())
            .map(|(name, _)| name.clone())
            .collect();
        if behind.is_empty() {
            return None;
        }
        let name = &behind[bytes.pick(behind.len())];
        let (topic_log, sent) = *self.followers.get(name)?;
        let (logged, prev) = self.next(name, sent, history)?;
        let (position, sent_at) = (Position::new(GENERATION, logged.offset), logged.ingress);
        let (topic, body) = (logged.topic.as_str().into(), logged.body.clone());
        let entry =
            Arc::new(Entry { topic, body, ingress: sent_at, ttl_ms: logged.ttl_ms, ..Entry::default() });
        let offset = logged.offset;
        self.followers.insert(name.clone(), (topic_log, offset));
        let waited_for = [None, Some(0), Some(1), Some(u32::MAX)][offset as usize % 4];
        Some(Command::Append { topic_log, prev: Offset(prev), position, entry, sent_at, waited_for })
    }

    /// Sends a new publish to the shard, or an earlier one again.
    pub(super) fn publish(
        &mut self,
        names: &Names,
        bytes: &mut Bytes<'_>,
        history: &mut History,
        now: Time,
    ) -> Option<Command> {
        let again = bytes.rarely(6);
        let number = if again { bytes.pick(self.number as usize + 1) as u64 } else { self.number + 1 };
        let mut ttl_ms = 0;
        if !again {
            let topic = bytes.of(&names.topics);
            let here =
                TopicName::check(topic).is_ok() && history.classes.partition_of(topic).home(2) == self.shard;
            if !here {
                return None;
            }
            ttl_ms = bytes.of(&[0, 0, 500]);
            let (sent, body) = history.publish(ttl_ms, bytes.of(&[8, 40, 200]));
            self.published.insert(number, (topic, sent, body));
            self.number = number;
        }
        let (topic, sent, body) = self.published.get(&number)?;
        if again {
            ttl_ms = history.sent(*sent).ttl_ms;
        }
        history.received(*sent, now);
        Some(Command::Publish(Box::new(PublishRequest {
            connection: ConnectionId::default(),
            topic: (*topic).into(),
            producer: PRODUCER,
            number,
            retry_of: again.then_some(multibeam_wire::Generation(GENERATION)),
            ttl_ms,
            body: body.clone(),
            ..PublishRequest::default()
        })))
    }

    /// Follows a topic log at the shard, repeats the request, or unfollows it.
    pub(super) fn follow(
        &mut self,
        names: &Names,
        bytes: &mut Bytes<'_>,
        history: &History,
    ) -> Option<Command> {
        let filter = bytes.pick(3) == 2;
        let text = if filter { bytes.of(&names.filters) } else { bytes.of(&names.topics) };
        let partitions: Vec<PartitionId> = if filter {
            TopicFilter::check(text).ok()?;
            history.classes.partitions_of_filter(text).collect()
        } else {
            TopicName::check(text).ok()?;
            vec![history.classes.partition_of(text)]
        };
        let here: Vec<_> = partitions.into_iter().filter(|id| id.home(2) == self.shard).collect();
        if here.is_empty() {
            return None;
        }
        let name = TopicLogName { text: text.into(), partition: bytes.of(&here), filter };
        let key = (name.partition, name.text.to_string());
        let known = self.following.get(&key).map(|(topic_log, ..)| *topic_log);
        if let Some(topic_log) = known
            && bytes.pick(3) != 2
        {
            self.following.remove(&key);
            return Some(Command::Unfollow { topic_log, name });
        }
        let topic_log = known.unwrap_or_else(|| {
            self.topics += 1;
            TopicLogId { slot: self.topics, generation: 1 }
        });
        self.following.entry(key).or_insert((topic_log, false, 0));
        Some(Command::Follow { topic_log, name, client: topic_log.slot })
    }
}
