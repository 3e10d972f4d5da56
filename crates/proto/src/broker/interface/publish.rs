//! Publishes of clients: checks them, and passes them to the home shards of their topics.

use super::{Broker, Halted};
use crate::broker::base::entry::PropertiesRef;
use crate::broker::base::numbers::RequestNumber;
use crate::broker::base::stats::Stat;
use crate::broker::base::work;
use crate::broker::clients::Stall;
use crate::broker::mail::command::{Command, PublishRefusal, PublishRequest};
use crate::broker::partition::{Origin, Partitions, Target};
use crate::broker::services::Services;
use crate::broker::subscription::prefetch::GROUP;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, ShardId};
use crate::time::Time;
use multibeam_wire::{ErrorCode, Publish, TopicName, fill_template, limits};
use smol_str::SmolStr;

const _: () = assert!(multibeam_token::SUBJECT_BYTES_MAX <= limits::SENDER_BYTES_MAX);

/// The keys of a publish that have one home shard, each with its index in the publish.
type KeysOfShard = (ShardId, Vec<(usize, String)>);

impl Broker<'_> {
    /// Takes the next request of a client. It is done once the message is stored, and is answered if it is refused or has keys. Until
    /// then it uses `credit` of the client's window for publishes. Stalls the client if the ring to a home shard is full.
    pub(crate) fn publish(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        credit: u32,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        let code = if publish.headers.as_bytes().len() + publish.body.len() > limits::BODY_BYTES_MAX {
            ErrorCode::BodyTooLong
        } else if !publish.headers.is_empty() && publish.headers.check().is_err() {
            ErrorCode::HeadersInvalid
        } else if publish.keys.is_empty() {
            match self.check_topic(id, publish.topic) {
                Ok(target) => return self.publish_one(id, publish, target, credit, now),
                Err(code) => code,
            }
        } else {
            match self.check_keys(id, publish) {
                Ok(parts) => return self.publish_keys(id, publish, parts, credit, now),
                Err(code) => code,
            }
        };
        let request = self.open_publish(id, credit, now);
        self.0.turn.stats.add(Stat::Refused, 1);
        // The first attempt may have had the right.
        let refusal =
            PublishRefusal::of_attempt(code, code == ErrorCode::Forbidden && publish.retry_of.is_some());
        self.0.clients().end_publish(id, request, Err(refusal));
        Ok(request)
    }

    /// Where the messages of a topic are stored, if the client may publish to it.
    fn check_topic(&mut self, id: ConnectionId, topic: &str) -> Result<Target, ErrorCode> {
        let target = match self.0.partitions().known_target(topic) {
            // A known topic has a valid name.
            Some(target) => target,
            None if TopicName::check(topic).is_err() => return Err(ErrorCode::TopicInvalid),
            None => self.0.partitions().new_target(topic),
        };
        self.check_right(id, topic, target.partition).map(|()| target)
    }

    /// Checks the topics of a publish with keys, and sorts the keys by home shard.
    fn check_keys(&mut self, id: ConnectionId, publish: &Publish<'_>) -> Result<Vec<KeysOfShard>, ErrorCode> {
        let (mut topic, mut parts) = (String::new(), Vec::<KeysOfShard>::new());
        for (index, key) in publish.keys.iter().enumerate() {
            fill_template(publish.topic, key, &mut topic).map_err(|_| ErrorCode::KeysInvalid)?;
            let partition = self.0.turn.config.classes.partition_of(&topic);
            self.check_right(id, &topic, partition)?;
            let home = partition.home(self.0.turn.setup.shards);
            match parts.iter_mut().find(|(shard, _)| *shard == home) {
                Some((_, keys)) => keys.push((index, key.to_owned())),
                None => parts.push((home, vec![(index, key.to_owned())])),
            }
        }
        Ok(parts)
    }

    #[inline]
    fn check_right(
        &mut self,
        id: ConnectionId,
        topic: &str,
        partition: PartitionId,
    ) -> Result<(), ErrorCode> {
        // Only nodes and their admin servers may publish to these.
        let is_reserved =
            topic.starts_with('$') || !self.0.turn.config.classes.class(partition.class).clients_publish;
        if is_reserved && !id.is_internal() {
            Err(ErrorCode::TopicReserved)
        } else {
            self.0.clients().check_publish(id, topic)
        }
    }

    fn open_publish(&mut self, id: ConnectionId, credit: u32, now: Time) -> RequestNumber {
        self.0.clients[id.slot].requests.open(credit, Some(now + self.0.turn.config.publish_deadline))
    }

    fn publish_one(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        target: Target,
        credit: u32,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        let (home, is_local) = (target.home, target.home == self.0.turn.setup.id);
        if !is_local && !self.0.outbox.quotas_mut().take_request(home) {
            return Err(self.stall(id, Stall::RingFull(home)));
        }
        let number = self.open_publish(id, credit, now);
        if is_local {
            let Services { partitions: state, turn, trace, logs, outbox, clients, .. } = &mut self.0;
            let (client, origin) = (&clients[id.slot], Origin::Client(id, number));
            Partitions { state, turn, trace, logs, outbox }.store(
                target,
                client.producer(),
                client.authorization(),
                publish,
                origin,
                now,
            );
            self.0.subscriptions().prefetch_expected(GROUP);
        } else {
            let request = self.request_for_shard(id, number, publish, target.topic);
            self.0.outbox.send(home, Command::Publish(request));
        }
        Ok(number)
    }

    /// Publishes one message for each key, with one request for each home shard.
    fn publish_keys(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        parts: Vec<KeysOfShard>,
        credit: u32,
        now: Time,
    ) -> Result<RequestNumber, Halted> {
        // Slots are reserved in all rings or in none, because partial reservations could block each other.
        let (own, quotas) = (self.0.turn.setup.id, self.0.outbox.quotas_mut());
        let others = || parts.iter().map(|(home, _)| *home).filter(|home| *home != own);
        if let Some(full) = others().find(|home| !quotas.take_request(*home)) {
            others().take_while(|home| *home != full).for_each(|home| quotas.release_request(home));
            return Err(self.stall(id, Stall::RingFull(full)));
        }
        let (count, deadline) = (publish.keys.iter().count(), now + self.0.turn.config.publish_deadline);
        self.0.turn.work += work::FRAME * count as u64;
        let number = self.0.clients[id.slot].requests.open_keys(credit, deadline, count, parts.len());
        for (home, keys) in parts {
            let mut request = self.request_for_shard(id, number, publish, publish.topic.into());
            request.keys = keys;
            if home == own {
                self.0.partitions().store_request(home, request, now);
            } else {
                self.0.outbox.send(home, Command::Publish(request));
            }
        }
        Ok(number)
    }

    /// Makes a request without keys, in the memory of an old one.
    fn request_for_shard(
        &mut self,
        id: ConnectionId,
        number: RequestNumber,
        publish: &Publish<'_>,
        topic: SmolStr,
    ) -> Box<PublishRequest> {
        let mut request = self.0.outbox.spare_request();
        (request.connection, request.request, request.producer) =
            (id, number, self.0.clients[id.slot].producer());
        (request.number, request.retry_of) = (publish.number, publish.retry_of);
        request.properties.set(PropertiesRef::of(publish, self.0.clients[id.slot].authorization()));
        (request.topic, request.accepted_at) = (topic, Some(self.0.turn.now));
        request.keys.clear();
        request.results.clear();
        request.body.clear();
        request.body.extend_from_slice(publish.body);
        request
    }
}
