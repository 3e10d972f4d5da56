//! Publishes of clients: checks them, and passes them to the home shards of their topics.
//!
//! A publish with keys has a template for its topic, and stands for one message for each key. The windows of
//! each user limit the bytes of its publishes that have no result yet.

use super::{Broker, Halted, Ordered};
use crate::clients::{Client, Stall, UserWindow};
use crate::commands::command::{PublishRefusal, PublishRequest, ShardCommand};
use crate::config::ShardConfig;
use crate::numbers::RequestNumber;
use crate::partition::{LocalPublish, Origin, Partitions, Target};
use crate::services::Services;
use crate::stats::Stat;
use crate::subscription::prefetch::GROUP;
use crate::turn::work;
use multibeam_model::class::{NOTICE_PATTERN, PartitionId, Storage, is_session_record};
use multibeam_model::entry::{Entry, PropertiesRef, exceeds_frame};
use multibeam_model::identity::UserId;
use multibeam_model::{ConnectionId, ShardId, Time};
use multibeam_wire::{ErrorCode, Outcome, ProducerId, Publish, TopicName, fill_template, limits};
use smol_str::SmolStr;

const _: () = assert!(multibeam_token::SUBJECT_BYTES_MAX <= limits::SENDER_BYTES_MAX);

/// A split gives the subscriptions of an MQTT session further cursors, and must not make its owned value too
/// large (G9). This is enough for more than ten filters over the most partitions that a cluster can have.
const SESSION_RECORD_BYTES_MAX: usize = 1 << 20;

/// The keys of a publish that have one home shard.
struct KeysOfShard {
    home: ShardId,
    keys: Vec<Key>,
}

struct Key {
    /// Its index in the publish.
    index: usize,
    text: String,
    partition: PartitionId,
}

/// Why a publish was not passed on.
enum NotTaken {
    /// It has to be refused with this code.
    Refused(ErrorCode),
    /// Its client is stalled now, and passes it again later.
    Stalled,
}

impl From<ErrorCode> for NotTaken {
    fn from(code: ErrorCode) -> Self {
        Self::Refused(code)
    }
}

impl From<Halted> for NotTaken {
    fn from(_: Halted) -> Self {
        Self::Stalled
    }
}

/// Who has published a message.
#[derive(Clone, Copy)]
pub struct Author<'a> {
    /// `None` for the producer of the client.
    pub producer: Option<ProducerId>,
    /// The user who is charged, and the sender that subscribers see. `None` for those of the client.
    pub user: Option<(UserId, &'a str)>,
}

impl<'a> Author<'a> {
    /// The client itself.
    pub const CLIENT: Self = Self { producer: None, user: None };

    #[inline]
    fn producer(self, client: &Client) -> ProducerId {
        self.producer.unwrap_or_else(|| client.producer())
    }

    #[inline]
    fn properties(self, client: &'a Client, publish: &Publish<'a>) -> PropertiesRef<'a> {
        match self.user {
            Some((user, sender)) => PropertiesRef::of(publish, sender, user),
            None => PropertiesRef::of(publish, client.subject().unwrap_or_default(), client.user_id()),
        }
    }
}

/// The author, flow control, rate limit and ordering of one publish.
struct Terms<'a> {
    author: Author<'a>,
    /// How much of the client's window for publishes it uses.
    credit: u32,
    /// The publish rate of its user, unless there is none or the publish has been counted.
    rate: Option<u32>,
    order: Option<Ordered<'a>>,
}

impl Broker<'_> {
    /// Takes the next request of a client. It is done once the message is stored, and is answered if it is
    /// refused or has keys. Until then it uses `credit` of the client's window for publishes. Stalls the
    /// client if the ring to a home shard is full. A full window of its user stalls it too. With [`Halted`],
    /// no request was taken, and the protocol has to pass the publish again when the client is resumed.
    pub fn publish(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        credit: u32,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        let rate = self.services.clients().publish_rate(id);
        let terms = Terms { author: Author::CLIENT, credit, rate, order: None };
        match publish.idempotency_key {
            None => self.take_or_refuse(id, publish, are_headers_valid(publish), terms, now),
            Some(key) => self.publish_with_key(id, publish, key, terms, now),
        }
    }

    /// Gives the message the producer and the sequence number that it would have in an HTTP request with the
    /// same idempotency key.
    #[cold]
    fn publish_with_key(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        key: &str,
        terms: Terms<'_>,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        self.services.turn.work += work::FRAME + work::of_parsed(key.len());
        let author = Author {
            producer: Some(self.services.clients[id.slot].producer_of_key(key.as_bytes())),
            user: None,
        };
        let publish = Publish { number: 1, ..*publish };
        self.take_or_refuse(id, &publish, are_headers_valid(&publish), Terms { author, ..terms }, now)
    }

    /// As [`Broker::publish`], for a protocol that makes the headers itself, so that they may have reserved
    /// names. The message may have another author than its client. With an `order`, the message can't
    /// overtake an earlier one of its publisher that will be retried.
    pub fn publish_as(
        &mut self,
        id: ConnectionId,
        author: Author<'_>,
        publish: &Publish<'_>,
        order: Option<Ordered<'_>>,
        credit: u32,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        let rate = self.services.clients().publish_rate(id);
        let are_headers_valid = publish.headers.as_bytes().len() <= limits::HEADERS_BYTES_MAX;
        self.take_or_refuse(id, publish, are_headers_valid, Terms { author, credit, rate, order }, now)
    }

    /// Makes the next publishes of a client those of another producer of the same user.
    pub fn use_producer(&mut self, id: ConnectionId, producer: ProducerId) {
        self.services.clients[id.slot].use_producer(producer);
    }

    /// Makes the next publishes of a client those of its user's producer for an idempotency key.
    pub fn use_key(&mut self, id: ConnectionId, key: &[u8]) {
        self.services.clients[id.slot].use_key(key);
    }

    /// Whether the publish rate of its user allows a client one more message now.
    pub fn is_within_rate(&mut self, id: ConnectionId, now: Time) -> bool {
        let clients = self.services.clients();
        clients.publish_rate(id).is_none_or(|rate| clients.allows_rate(id, rate, 1, now))
    }

    /// Counts a batch against the publish rate of its user, all messages or none. Each is then passed to
    /// [`Broker::publish_in_batch`].
    pub fn count_batch(&mut self, id: ConnectionId, count: usize, now: Time) -> Result<(), ErrorCode> {
        let Some(rate) = self.services.clients().publish_rate(id) else { return Ok(()) };
        let checked = self.services.clients().check_rate(id, rate, count, now);
        match checked {
            Ok(()) => self.services.clients().count_published(id, rate, count, now),
            Err(_) => self.services.turn.stats.add(Stat::Refused, 1),
        }
        checked
    }

    /// As [`Broker::publish`], for a message of a batch that [`Broker::count_batch`] has accepted. A batch
    /// that may be retried needs an `order`.
    pub fn publish_in_batch(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        order: Option<Ordered<'_>>,
        credit: u32,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        // The node's own messages may have headers with reserved names.
        let are_headers_valid = are_headers_valid(publish) || self.services.clients[id.slot].is_trusted();
        let terms = Terms { author: Author::CLIENT, credit, rate: None, order };
        self.take_or_refuse(id, publish, are_headers_valid, terms, now)
    }

    /// Takes the next request of a client, and either passes its publish on or queues a refusal. With
    /// [`Halted`], no request was taken. The caller decides `are_headers_valid`, because only some publishers
    /// may use reserved names.
    #[inline(always)]
    fn take_or_refuse(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        are_headers_valid: bool,
        terms: Terms<'_>,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        let credit = terms.credit;
        if self.is_too_large(id, publish) {
            return Ok(self.refuse_too_large(id, publish.topic, publish.body.len(), now));
        }
        let taken = match terms.rate {
            _ if !are_headers_valid => Err(NotTaken::Refused(ErrorCode::HeadersInvalid)),
            None => self.take_publish(id, publish, terms, now),
            Some(rate) => self.take_within_rate(id, publish, rate, terms, now),
        };
        let code = match taken {
            Ok(request) => return Ok(request),
            Err(NotTaken::Stalled) => return Err(Halted),
            Err(NotTaken::Refused(code)) => code,
        };
        // A retry must not be told "not stored" for a reason that can change over time. Its first attempt may
        // have had the right, or have been within the rate and the window.
        let may_be_stored = matches!(
            code,
            ErrorCode::Forbidden
                | ErrorCode::TokenRevoked
                | ErrorCode::PublishRate
                | ErrorCode::DiskStalled
                | ErrorCode::Offline
        ) && publish.retry_of.is_some();
        Ok(self.refuse(id, credit, PublishRefusal::of_attempt(code, may_be_stored), now))
    }

    /// The node's own messages have to fit into a frame, except for the owned value of a session.
    #[inline]
    fn is_too_large(&self, id: ConnectionId, publish: &Publish<'_>) -> bool {
        if self.services.clients[id.slot].is_trusted() {
            exceeds_frame(publish.headers.as_bytes(), publish.body)
                && !(is_session_record(publish.topic) && publish.body.len() <= SESSION_RECORD_BYTES_MAX)
        } else {
            publish.body.len() > self.services.turn.config.message_bytes_max
        }
    }

    /// Takes the next request of a client, which is a publish with a body of this many bytes, and refuses it.
    #[cold]
    pub fn refuse_too_large(
        &mut self,
        id: ConnectionId,
        topic: &str,
        bytes: usize,
        now: Time,
    ) -> RequestNumber {
        self.report_too_large(id, topic, bytes);
        let credit = 0;
        self.refuse(
            id,
            credit,
            PublishRefusal { code: ErrorCode::BodyTooLong, outcome: Outcome::NotStored },
            now,
        )
    }

    /// Takes the next request of a client, and answers it with a refusal. The request is needed because
    /// requests are numbered in order.
    fn refuse(&mut self, id: ConnectionId, credit: u32, refusal: PublishRefusal, now: Time) -> RequestNumber {
        let client = &mut self.services.clients[id.slot];
        let request = open_publish(client, credit, &self.services.turn.config, now);
        self.services.turn.stats.add(Stat::Refused, 1);
        self.services.clients().end_publish(id, request, Err(refusal));
        request
    }

    /// Checks the topics of a publish and the window of its user, and passes it on.
    #[inline]
    fn take_publish(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        terms: Terms<'_>,
        now: Time,
    ) -> Result<RequestNumber, NotTaken> {
        if publish.keys.is_empty() {
            let target = self.check_topic(id, publish.topic)?;
            let window = self.window_of_one(publish, target);
            if let Some(window) = window {
                self.check_user_window(id, publish, window)?;
            }
            Ok(self.publish_one(id, publish, target, window, terms, now)?)
        } else {
            let parts = self.check_keys(id, publish)?;
            let window = self.window_for(&parts);
            self.check_user_window(id, publish, window)?;
            Ok(self.publish_keys(id, publish, parts, window, terms, now)?)
        }
    }

    /// Stalls a client while this window of its user is full. If the user has already waited in vain for a
    /// result, the publish is refused instead.
    fn check_user_window(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        window: Storage,
    ) -> Result<(), NotTaken> {
        let bytes = publish.keys.iter().count().max(1) * (size_of::<Entry>() + publish.body.len());
        match self.services.clients().user_window(id, window, bytes) {
            UserWindow::Open => Ok(()),
            UserWindow::Full => Err(self.stall(id, Stall::UserWindow(window)).into()),
            UserWindow::Stuck(code) => Err(NotTaken::Refused(code)),
        }
    }

    /// As [`Broker::take_publish`], for a user with a publish rate. Each key is a message.
    fn take_within_rate(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        rate: u32,
        terms: Terms<'_>,
        now: Time,
    ) -> Result<RequestNumber, NotTaken> {
        let count = publish.keys.iter().count().max(1);
        self.services.clients().check_rate(id, rate, count, now)?;
        let request = self.take_publish(id, publish, terms, now)?;
        // It is counted only now, because a publish that stalls is passed again, and would count twice.
        self.services.clients().count_published(id, rate, count, now);
        Ok(request)
    }

    /// Where the messages of a topic are stored, if the client may publish to it.
    #[inline(always)]
    pub(super) fn check_topic(&mut self, id: ConnectionId, topic: &str) -> Result<Target, ErrorCode> {
        let target = match self.services.partitions().known_target(topic) {
            // A known topic has a valid name.
            Some(target) => target,
            None if TopicName::check(topic).is_err() => return Err(ErrorCode::TopicInvalid),
            None => self.services.partitions().new_target(topic),
        };
        self.check_right(id, topic, target.partition).map(|()| target)
    }

    /// Checks the topics of a publish with keys, and sorts the keys by home shard.
    fn check_keys(&mut self, id: ConnectionId, publish: &Publish<'_>) -> Result<Vec<KeysOfShard>, ErrorCode> {
        let mut topic = String::new();
        let mut parts = Vec::<KeysOfShard>::new();
        for (index, key) in publish.keys.iter().enumerate() {
            fill_template(publish.topic, key, &mut topic).map_err(|_| ErrorCode::KeysInvalid)?;
            let partition = self.services.turn.config.classes.partition_of(&topic);
            self.check_right(id, &topic, partition)?;
            let home = partition.home(self.services.turn.setup.shards);
            let key = Key { index, text: key.to_owned(), partition };
            match parts.iter_mut().find(|part| part.home == home) {
                Some(part) => part.keys.push(key),
                None => parts.push(KeysOfShard { home, keys: vec![key] }),
            }
        }
        Ok(parts)
    }

    /// Checks that a client may publish to a topic. Topics that begin with `$` are reserved for the nodes,
    /// except for notices, and a class may be reserved for back ends.
    #[inline(always)]
    fn check_right(
        &mut self,
        id: ConnectionId,
        topic: &str,
        partition: PartitionId,
    ) -> Result<(), ErrorCode> {
        let class = self.services.turn.config.classes.class(partition.class);
        let is_for_nodes = topic.starts_with('$') && class.pattern.as_str() != NOTICE_PATTERN;
        let is_reserved = is_for_nodes || (!class.clients_publish && !self.services.clients().is_backend(id));
        if is_reserved && !self.services.clients[id.slot].is_trusted() {
            Err(ErrorCode::TopicReserved)
        } else {
            self.services.clients().check_publish(id, topic)
        }
    }

    /// Passes on a publish without keys, and charges it to a `window` of its user if one is given. Stalls the
    /// client if the ring to the home shard is full. Returns the number of its request, whose result comes
    /// after a later commit.
    fn publish_one(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        target: Target,
        window: Option<Storage>,
        Terms { author, credit, order, .. }: Terms<'_>,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        let home = target.home;
        let is_local = target.home == self.services.turn.setup.id;
        // The slot is taken before anything else changes, so that a stalled publish can simply be passed
        // again.
        if !is_local && !self.services.clients().take_ring_slot(id, home) {
            return Err(self.stall(id, Stall::RingFull(home)));
        }
        let Services { partitions: state, turn, trace, logs, outbox, clients, .. } = &mut self.services;
        let client = &mut clients[id.slot];
        let number = open_publish(client, credit, &turn.config, now);
        let producer = author.producer(client);
        // The predecessor is the publisher's previous message in this partition. The leader refuses this
        // message unless that one is stored.
        let predecessor =
            order.and_then(|mut order| order.push(target.partition, number, producer, publish.number));
        // The common local case needs no `PublishRequest`, which saves a copy of the body. The charge to a
        // window travels in that request, so a charged publish needs one.
        if is_local && window.is_none() {
            let origin = Origin::Client(id, number);
            Partitions { state, turn, trace, logs, outbox }.store(
                target,
                LocalPublish {
                    producer,
                    properties: author.properties(client, publish),
                    publish,
                    predecessor,
                },
                origin,
                now,
            );
            self.services.subscriptions().prefetch_expected(GROUP);
        } else {
            let topic = self.services.partitions().topic_name(target, publish.topic);
            let mut request = self.request_for_shard(id, number, author, publish, topic);
            request.predecessors.extend(predecessor.map(Some));
            self.send_request(home, request, window, now);
        }
        Ok(number)
    }

    /// Passes a request to its home shard, and charges it to a window of its user if one is given.
    #[inline]
    fn send_request(
        &mut self,
        home: ShardId,
        mut request: Box<PublishRequest>,
        window: Option<Storage>,
        now: Time,
    ) {
        if let Some(window) = window {
            self.services.clients().charge_user_window(&mut request, window);
        }
        if home == self.services.turn.setup.id {
            self.services.partitions().store_request(home, request, now);
        } else {
            self.services.outbox.send_to_shard(home, ShardCommand::Publish(request));
        }
    }

    /// Publishes one message for each key, with one request for each home shard. All are charged to the
    /// user's `window`, and share one request of the client, which is answered once each key has a result.
    /// Stalls the client if any of the rings is full.
    fn publish_keys(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        parts: Vec<KeysOfShard>,
        window: Storage,
        Terms { author, credit, mut order, .. }: Terms<'_>,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        // Slots are reserved in all rings or in none, because partial reservations could block each other.
        let own = self.services.turn.setup.id;
        let others = || parts.iter().map(|part| part.home).filter(|home| *home != own);
        if let Some(full) = others().find(|home| !self.services.clients().take_ring_slot(id, *home)) {
            let quotas = self.services.outbox.quotas_mut();
            others().take_while(|home| *home != full).for_each(|home| quotas.release_request(home));
            return Err(self.stall(id, Stall::RingFull(full)));
        }
        let count = publish.keys.iter().count();
        let deadline = self.services.turn.config.deadline_of_publish(now);
        self.services.turn.work += work::FRAME * count as u64;
        let number = self.services.clients[id.slot].requests.open_keys(credit, deadline, count, parts.len());
        for KeysOfShard { home, keys } in parts {
            let mut request = self.request_for_shard(id, number, author, publish, publish.topic.into());
            for Key { index, text, partition } in keys {
                // Each key has a sequence number of its own, counted from that of the publish.
                let predecessor = order.as_mut().map(|order| {
                    order.push(partition, number, request.producer, publish.number + index as u64)
                });
                request.predecessors.extend(predecessor);
                request.keys.push((index, text));
            }
            self.send_request(home, request, Some(window), now);
        }
        Ok(number)
    }

    /// The window that a publish without keys is charged to. A small message in memory is cheap enough to
    /// need none, unless it has to wait for a switch of the classes.
    #[inline]
    fn window_of_one(&self, publish: &Publish<'_>, target: Target) -> Option<Storage> {
        if self.services.turn.is_on_disk(target.partition.class) {
            Some(Storage::Disk)
        } else {
            let is_held_back = self.services.partitions.needs_window(target, self.services.turn);
            (is_held_back || exceeds_frame(publish.headers.as_bytes(), publish.body))
                .then_some(Storage::Memory)
        }
    }

    /// The window that a publish with keys is charged to. If any of its topics is on disk, its result depends
    /// on the disk.
    fn window_for(&self, parts: &[KeysOfShard]) -> Storage {
        let mut keys = parts.iter().flat_map(|part| &part.keys);
        let has_disk = keys.any(|key| self.services.turn.is_on_disk(key.partition.class));
        if has_disk { Storage::Disk } else { Storage::Memory }
    }

    /// Makes a request without keys, in the memory of an old one.
    fn request_for_shard(
        &mut self,
        id: ConnectionId,
        number: RequestNumber,
        author: Author<'_>,
        publish: &Publish<'_>,
        topic: SmolStr,
    ) -> Box<PublishRequest> {
        let mut request = self.services.outbox.spare_request();
        request.connection = id;
        request.request = number;
        request.producer = author.producer(&self.services.clients[id.slot]);
        request.number = publish.number;
        request.retry_of = publish.retry_of;
        request.properties.set(author.properties(&self.services.clients[id.slot], publish));
        request.topic = topic;
        request.accepted_at = self.services.turn.now;
        request.keys.clear();
        request.predecessors.clear();
        request.results.clear();
        request.body.set(publish.body);
        request
    }
}

/// Takes the next request number of a client for a publish, which uses `credit` of its window until it has a
/// result or its deadline has passed.
#[inline]
fn open_publish(client: &mut Client, credit: u32, config: &ShardConfig, now: Time) -> RequestNumber {
    client.requests.open(credit, Some(config.deadline_of_publish(now)))
}

#[inline]
fn are_headers_valid(publish: &Publish<'_>) -> bool {
    publish.headers.is_empty() || publish.headers.check().is_ok()
}
