//! A partition of a group that this shard claims: its progress, and the member that reads it.

use super::{GroupKey, HAND_OVER_EACH, Member, SAVE_EACH, progress_topic};
use crate::broker::base::numbers::DeliveryNumber;
use crate::broker::base::{Turn, work};
use crate::broker::log::TopicLogName;
use crate::broker::services::Services;
use crate::broker::services::topics::{Kind, Watched, Watcher};
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Offset, Position, SubscriptionId, TopicFilter};
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::time::Duration;

/// Time for a member to acknowledge the messages of a revoked partition. Afterwards the next member gets them again.
const REVOKED_MAX: Duration = Duration::from_secs(5);

/// Maximum number of unacknowledged sends that are tracked separately; later ones are merged. A member's window holds fewer
/// messages, but gaps use no credit.
const SENDS_MAX: usize = 4096;

/// The progress is published at least this often within its time to live.
const RENEWALS: u32 = 16;

#[derive(Debug)]
pub(super) struct ClaimedPartition {
    /// The topic in which the progress is stored.
    topic: SmolStr,
    /// Version of the first record with this claim.
    version: u64,
    watch: Option<SubscriptionId>,
    /// Whether the stored progress has been read.
    is_loaded: bool,
    /// The group has not read the partition before, so it begins with the oldest message and without a gap.
    is_new: bool,
    /// The highest position that any member is known to have acknowledged.
    progress: Option<Position>,
    /// The highest position that was read from the progress topic or published to it.
    stored: Option<Position>,
    /// When the progress has to be published again, so that it does not expire.
    renew_at: Time,
    consumer: Option<Consumer>,
}

/// The member that gets the messages of a partition.
#[derive(Debug)]
struct Consumer {
    member: Member,
    /// The last position that was sent to the member.
    cursor: Option<Position>,
    /// Positions that were sent, each with the delivery whose acknowledgement covers it.
    sends: VecDeque<(DeliveryNumber, Position)>,
    /// Set once the partition is revoked: the deadline for the member's remaining acknowledgements.
    revoked_until: Option<Time>,
}

/// The length is the same for all progress of a group, so that a full budget for values does not refuse later progress. `text` is the topic
/// or filter, which `multibeam groups` shows for a group without members.
pub(super) fn encode_progress(partition: PartitionId, position: Position, text: &str) -> Vec<u8> {
    let numbers = [partition.number().into(), position.generation.0, position.offset.0].map(u64::to_be_bytes);
    [numbers.as_flattened(), text.as_bytes()].concat()
}

pub(super) fn decode_progress(body: &[u8]) -> Option<(PartitionId, Position, &str)> {
    let (numbers, text) = body.split_at_checked(24)?;
    let ([partition, generation, offset], []) = numbers.as_chunks() else { return None };
    let [partition, generation, offset] =
        [partition, generation, offset].map(|word| u64::from_be_bytes(*word));
    let partition = PartitionId::from_number(partition.try_into().ok()?);
    Some((partition, Position::new(generation, offset), str::from_utf8(text).ok()?))
}

impl ClaimedPartition {
    pub(super) fn new(key: &GroupKey, partition: PartitionId, version: u64) -> Self {
        let topic = progress_topic(key, partition);
        Self {
            topic,
            version,
            watch: None,
            is_loaded: false,
            is_new: false,
            progress: None,
            stored: None,
            renew_at: Time(0),
            consumer: None,
        }
    }

    /// The progress of the partition, while a member here reads it.
    pub(super) fn progress_of_consumer(&self) -> Option<Position> {
        self.consumer.as_ref().and(self.progress)
    }

    pub(super) fn note_sent(&mut self, number: DeliveryNumber, cursor: Position) {
        if let Some(consumer) = &mut self.consumer {
            consumer.cursor = Some(cursor);
            consumer.sends.truncate(SENDS_MAX - 1);
            consumer.sends.push_back((number, cursor));
        }
    }

    fn handle_ack(&mut self, acked: DeliveryNumber) {
        let is_done = |(number, _): &mut (DeliveryNumber, Position)| number.distance(acked) >= 0;
        while let Some((_, position)) =
            self.consumer.as_mut().and_then(|consumer| consumer.sends.pop_front_if(is_done))
        {
            self.progress = self.progress.max(Some(position));
        }
        if let Some(consumer) = self.consumer.as_mut().filter(|consumer| consumer.sends.is_empty()) {
            consumer.sends.shrink_to(16);
        }
    }

    /// Ends the consumer if its member has left. `acked` is its last acknowledgement.
    pub(super) fn end_consumer_if(&mut self, is_gone: impl Fn(&Member) -> bool, acked: DeliveryNumber) {
        if self.consumer.as_ref().is_some_and(|consumer| is_gone(&consumer.member)) {
            self.handle_ack(acked);
            self.consumer = None;
        }
    }

    /// Gives a partition without stored progress its first one, so that the group gets a gap for whatever it misses from now on.
    ///
    /// If the partition that stores the progress has ever lost its messages, a new group can't be told from one that has lost its
    /// progress. The group then resumes at the very beginning, and also gets a gap for what it may have missed before. So does a group
    /// that `has_moved`, because a change of the classes has replaced some of its partitions.
    fn begin_progress(&mut self, turn: &Turn, partition: PartitionId, has_moved: bool) {
        let of_progress = turn.routes().partition(turn.config.classes.partition_of(&self.topic));
        let of_messages = turn.routes().partition(partition);
        self.is_new = !(of_progress.is_renewed || has_moved) || mutations::on(Mutation::LostProgressLooksNew);
        let has_lost_generation = !self.is_new && (of_messages.is_renewed || has_moved);
        let first = Position { generation: of_messages.generation, offset: Offset(0) };
        self.progress = Some(if has_lost_generation { Position::default() } else { first });
    }

    /// Returns whether the claim has to be checked.
    pub(super) fn handle_watched(&mut self, watched: Watched<'_>) -> bool {
        match watched {
            Watched::Current => self.is_loaded = true,
            Watched::Skipped => return false,
            // An empty message deletes the progress, but the group still has members.
            Watched::Lost | Watched::Message([]) => self.stored = None,
            Watched::Message(body) => {
                let read = decode_progress(body).map(|(_, position, _)| position);
                let is_news = read > self.progress;
                self.progress = self.progress.max(read);
                self.stored = self.stored.max(read);
                self.is_new &= !is_news;
                return is_news;
            }
        }
        true
    }
}

impl Services<'_> {
    /// Takes the next steps for a partition. Returns when it has to be checked again.
    pub(super) fn advance_claim(
        &mut self,
        key: &GroupKey,
        partition: PartitionId,
        work_max: u64,
        now: Time,
    ) -> Option<Duration> {
        let group = self.state.groups.known(key);
        let assigned = group.assigned.as_ref()?.get(&partition);
        let next = assigned.and_then(|member| group.members.get(member)).copied();
        let claim = group.claims.get_mut(&partition).expect("the partition is claimed");
        if let Some(consumer) = &claim.consumer {
            claim.handle_ack(self.clients[consumer.member.connection.slot].window.acked());
        }
        let is_done = |consumer: &mut Consumer| {
            let is_awaited = !consumer.sends.is_empty() && !mutations::on(Mutation::AcksNotAwaited);
            consumer.revoked_until.is_some_and(|until| !is_awaited || until <= now)
        };
        claim.consumer.take_if(is_done);
        if self.turn.work >= work_max {
            return Some(Duration::ZERO);
        }
        if let Some(code) = self.state.topics.take_refusal(&claim.topic) {
            claim.progress = None;
            claim.stored = None;
            if let Some(Member { connection, subscription, request }) =
                claim.consumer.as_ref().map(|consumer| consumer.member).or(next)
            {
                self.subscriptions().refuse(connection, subscription, request, code);
                return Some(Duration::ZERO);
            }
        }
        if let Some(progress) =
            claim.progress.filter(|_| claim.progress > claim.stored || claim.renew_at <= now)
        {
            self.turn.work += work::MATCH;
            let body = encode_progress(partition, progress, &group.text);
            let expiry = self.turn.config.group_expiry;
            claim.stored = claim.progress;
            claim.renew_at = now + expiry / RENEWALS;
            self.state.topics.put(group.user, &claim.topic, body, Kind::LastValue(Some(expiry)));
        }
        match (&mut claim.consumer, next) {
            (Some(Consumer { revoked_until: Some(_), .. }), _) => Some(HAND_OVER_EACH),
            // The progress is ahead of the cursor if another member has read the partition in the meantime.
            (Some(consumer), _) if Some(consumer.member) == next && consumer.cursor >= claim.progress => {
                Some(if consumer.sends.is_empty() { claim.renew_at.since(now) } else { SAVE_EACH })
            }
            (Some(consumer), _) => {
                consumer.revoked_until = Some(now + REVOKED_MAX);
                let Member { connection, subscription, .. } = consumer.member;
                if !mutations::on(Mutation::RevokedPartKept) {
                    self.subscriptions().end_partition(connection, subscription, partition);
                }
                Some(Duration::ZERO)
            }
            (None, Some(member)) => self.begin_consumer(key, partition, member),
            (None, None) if self.state.topics.is_stored(&claim.topic) => {
                if let Some(watch) = claim.watch {
                    self.state.topics.unwatch(watch);
                }
                group.claims.remove(&partition);
                None
            }
            (None, None) => Some(HAND_OVER_EACH),
        }
    }

    /// Gives the partition to a member once no other shard claims it, and its progress is known. Returns when it has to be
    /// checked again.
    fn begin_consumer(&mut self, key: &GroupKey, partition: PartitionId, member: Member) -> Option<Duration> {
        let group = self.state.groups.known(key);
        self.turn.work += work::of_subscribers(group.others.len());
        let is_alone = group.read_back >= Some(group.claims[&partition].version)
            && !group.others.live(self.turn.routes()).any(|record| record.has_claim(partition));
        if !is_alone && !mutations::on(Mutation::ClaimsIgnored) {
            return None;
        }
        let claim = group.claims.get_mut(&partition).expect("the partition is claimed");
        let watch = *claim.watch.get_or_insert_with(|| {
            self.state.topics.watch(claim.topic.clone(), Watcher::Progress(key.clone(), partition))
        });
        if !claim.is_loaded {
            return None;
        }
        if claim.progress.is_none() {
            // Only the record of the generation that the watch has read tells whether progress may have been lost.
            let record = self.turn.routes().partition(self.turn.config.classes.partition_of(&claim.topic));
            if record.generation != self.state.topics.generation(watch) {
                return Some(HAND_OVER_EACH);
            }
            // The watch schedules the group when it is done.
            let current = group.assigned.as_ref().filter(|_| group.partitions_watch.is_none())?;
            claim.begin_progress(
                self.turn,
                partition,
                group.partitions.iter().any(|known| !current.contains_key(known)),
            );
            return Some(Duration::ZERO);
        }
        if claim.is_new && !self.state.topics.is_stored(&claim.topic) {
            return Some(HAND_OVER_EACH);
        }
        let cursor = if std::mem::take(&mut claim.is_new) { None } else { claim.progress };
        claim.consumer =
            Some(Consumer { member, cursor: claim.progress, sends: VecDeque::new(), revoked_until: None });
        let name = TopicLogName {
            text: group.text.clone(),
            partition,
            filter: TopicFilter::has_wildcard(&group.text),
        };
        self.subscriptions().add_partition(
            member.connection,
            member.subscription,
            member.request,
            name,
            cursor,
        );
        // The next check schedules the renewal of the progress.
        Some(SAVE_EACH)
    }
}
