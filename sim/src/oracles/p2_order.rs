//! P2, order: positions of a subscription strictly increase within a partition; a position holds one message
//! for ever; messages of one producer and topic are stored in the order of their numbers, and where their
//! receipts say.
//!
//! A publish with an unknown outcome may be stored late, in a generation after the later numbers (decision
//! 24). Each HTTP request is a producer of its own, and so is each connection of Centrifugo's SDKs. There it
//! may be stored late in any generation.
//!
//! Nothing is delivered that was never published, was definitely not stored, or does not match the
//! subscription.

use super::Anomaly;
use super::mqtt::Publishes;
use super::p3_gaps::is_range;
use crate::history::{End, Entry, Fact, Facts, Failure, Period, Places, PublishId, What};
use crate::plan::{Plan, Target};
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};

const ORACLE: &str = "P2";

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let mut checker = Checker::new(plan, facts);
    for entry in history {
        if let Err(detail) = checker.entry(entry) {
            return vec![Failure::new(ORACLE, format!("at {} us: {detail}", entry.time_us))];
        }
    }
    checker
        .orders(&Publishes::of(plan, history))
        .err()
        .map(|detail| Failure::new(ORACLE, detail))
        .into_iter()
        .collect()
}

struct Checker<'a> {
    plan: &'a Plan,
    facts: &'a Facts,
    /// The time of the present entry.
    now_us: u64,
    target_of: BTreeMap<usize, Target>,
    last: BTreeMap<usize, Places>,
    /// The topics of each publish, and the time of its call.
    invoked: BTreeMap<PublishId, (Vec<usize>, u64)>,
    not_stored: BTreeSet<PublishId>,
    unknown: BTreeSet<PublishId>,
    partition_of: BTreeMap<usize, u32>,
    by_position: BTreeMap<(u32, Position), (PublishId, usize)>,
}

impl<'a> Checker<'a> {
    fn new(plan: &'a Plan, facts: &'a Facts) -> Self {
        Self {
            plan,
            facts,
            now_us: 0,
            target_of: BTreeMap::new(),
            last: BTreeMap::new(),
            invoked: BTreeMap::new(),
            not_stored: BTreeSet::new(),
            unknown: BTreeSet::new(),
            partition_of: BTreeMap::new(),
            by_position: BTreeMap::new(),
        }
    }

    fn entry(&mut self, entry: &Entry) -> Result<(), String> {
        self.now_us = entry.time_us;
        match &entry.what {
            What::Invoke { publish, topics, .. } => {
                self.invoked.insert(*publish, (topics.clone(), entry.time_us));
            }
            What::Ended { publish, end: End::NotStored, .. } => {
                self.not_stored.insert(*publish);
            }
            What::Ended { publish, end, receipts } => {
                self.unknown.extend((*end == End::Unknown).then_some(publish));
                self.receipts(*publish, receipts)?;
            }
            What::Subscribe { subscription, target, after, .. } => {
                self.target_of.insert(*subscription, target.clone());
                self.last.insert(*subscription, after.clone().unwrap_or_default());
            }
            What::Subscribed { subscription, from, .. } => {
                let last = self.last.entry(*subscription).or_default();
                for (partition, position) in from {
                    last.entry(*partition).or_insert(*position);
                }
            }
            &What::Gap { subscription, partition, from, to, reason } => {
                let before = self.last.get(&subscription).and_then(|last| last.get(&partition)).copied();
                self.advance(subscription, partition, to, "a gap up to")?;
                if self.target_of.get(&subscription).is_some_and(|target| is_range(target, from, to, reason))
                {
                    self.last
                        .entry(subscription)
                        .or_default()
                        .insert(partition, before.unwrap_or(from).max(from));
                }
            }
            What::Progress { subscription, partition, to } => {
                self.advance(*subscription, *partition, *to, "progress up to")?
            }
            What::Delivered { subscription, topic, partition, position, publish } => {
                self.advance(*subscription, *partition, *position, "a message at")?;
                match (publish, topic) {
                    (Some(publish), Some(topic)) => {
                        self.wanted(*subscription, *topic)?;
                        self.check_position(*partition, *position, *publish, *topic)?;
                    }
                    // Only hostile clients, the scenarios and the operator publish there. The last two have
                    // oracles of their own.
                    (_, None)
                        if matches!(
                            self.target_of.get(subscription),
                            Some(Target::Filter(_) | Target::System)
                        ) => {}
                    (_, _) => {
                        return Err(format!(
                            "subscription {subscription} received a message at {position} that was never \
                             published"
                        ));
                    }
                }
            }
            What::Refused { .. }
            | What::Over { .. }
            | What::Sent { .. }
            | What::Blamed { .. }
            | What::Killed { .. }
            | What::HostileEnd(_)
            | What::Mqtt(_)
            | What::Session { .. }
            | What::Device(_)
            | What::Channel { .. }
            | What::DeliveredAfterExpiry { .. }
            | What::Healed => {}
        }
        Ok(())
    }

    fn advance(
        &mut self,
        subscription: usize,
        partition: u32,
        position: Position,
        what: &str,
    ) -> Result<(), String> {
        match self.last.entry(subscription).or_default().insert(partition, position) {
            Some(last) if last >= position => Err(format!(
                "subscription {subscription} got {what} {position} of partition {partition} after {last}"
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn wanted(&self, subscription: usize, topic: usize) -> Result<(), String> {
        match self.target_of.get(&subscription) {
            Some(target) if self.plan.wants(target, topic) => Ok(()),
            target => {
                Err(format!("subscription {subscription} to {target:?} received a message of topic {topic}"))
            }
        }
    }

    fn receipts(&mut self, publish: PublishId, receipts: &[(u32, Position)]) -> Result<(), String> {
        let (topics, _) = self.invoked.get(&publish).cloned().unwrap_or_default();
        if !receipts.is_empty() && receipts.len() != topics.len() {
            return Err(format!("{publish:?} to {} topics has {} receipts", topics.len(), receipts.len()));
        }
        for (topic, (partition, position)) in topics.iter().zip(receipts) {
            self.check_position(*partition, *position, publish, *topic)?;
        }
        Ok(())
    }

    fn check_position(
        &mut self,
        partition: u32,
        position: Position,
        publish: PublishId,
        topic: usize,
    ) -> Result<(), String> {
        if !self.invoked.get(&publish).is_some_and(|(topics, _)| topics.contains(&topic)) {
            return Err(format!("{publish:?} was delivered on topic {topic}, but not published there"));
        }
        let class = self.plan.class(topic);
        let is_of_class = partition >> 16 == self.plan.class_of(topic) as u32
            && partition & 0xffff < u32::from(class.partitions);
        let is_inherited =
            || self.facts.holds(Fact::TopicInherited { topic, child: partition }, Period::since(0));
        let is_elsewhere = !(is_of_class || is_inherited())
            || *self.partition_of.entry(topic).or_insert(partition) != partition;
        let period = Period::until(self.now_us);
        // The topic may have moved without its messages, and been split later.
        let has_arrived = || {
            Anomaly::TopicArrived { topic, partition, period }.applies(self.facts)
                || (is_inherited()
                    && Anomaly::TopicLeft { topic, partition: None, period }.applies(self.facts))
        };
        if is_elsewhere && !has_arrived() {
            return Err(format!("topic {topic}, a {}, is in partition {partition:#x}", class.pattern));
        }
        match self.by_position.insert((partition, position), (publish, topic)) {
            Some(other) if other != (publish, topic) => Err(format!(
                "two different messages have the position {position} in partition {partition}: {other:?} and \
                 {:?}",
                (publish, topic)
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn orders(&self, mqtt: &Publishes) -> Result<(), String> {
        // A topic that moves begins a later generation, but after a restore not in a partition with a higher
        // number.
        let mut stored: Vec<_> = self.by_position.iter().collect();
        stored.sort_by_key(|((_, position), _)| position.generation);
        let mut last: BTreeMap<_, (u64, u32, Position)> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for (&(partition, position), &(publish, topic)) in stored {
            if self.not_stored.contains(&publish) {
                return Err(format!(
                    "{publish:?} is stored at {position}, but its publisher was told that it is not"
                ));
            }
            // P4 decides whether a message may be stored again, and `mqtt.rs` checks the order of the copies
            // at QoS 1.
            let changes_producer =
                self.plan.posts(publish.publisher) || self.plan.is_centrifuge_publisher(publish.publisher);
            let is_unordered = changes_producer && self.unknown.contains(&publish);
            if !seen.insert((publish, topic)) || is_unordered || mqtt.has_copies(publish) {
                continue;
            }
            let key = (topic, publish.publisher, publish.process, mqtt.session(publish));
            if let Some((number, earlier_partition, earlier)) =
                last.insert(key, (publish.number, partition, position))
                && number > publish.number
                && !self.may_be_late(mqtt, (publish, topic), (earlier_partition, earlier), position)
            {
                return Err(format!(
                    "{publish:?} is stored at {position}, after number {number} at {earlier}"
                ));
            }
        }
        Ok(())
    }

    /// Whether a message at `position` may follow a later one of its producer, which is at `place`. No client
    /// may have seen where the message was stored before the generation of `place` ended.
    fn may_be_late(
        &self,
        mqtt: &Publishes,
        (publish, topic): (PublishId, usize),
        place: (u32, Position),
        position: Position,
    ) -> bool {
        let (partition, earlier) = place;
        if earlier.generation == position.generation {
            return false;
        }
        let period = Period::since(self.invoked[&publish].1);
        let may_be_retried = self.unknown.contains(&publish)
            || self.plan.posts(publish.publisher)
            || mqtt.is_repeated(publish);
        let is_forgotten = || {
            Anomaly::RetryForgotten { partition, period }.applies(self.facts)
                || Anomaly::TopicLeft { topic, partition: Some(partition), period }.applies(self.facts)
        };
        (may_be_retried && is_forgotten())
            || Anomaly::ContinuedWithCopy { partition, first: earlier.generation, again: position.generation }
                .applies(self.facts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracles::fixture::{self, at, delivered, gap, history, id, publishes, subscribe};
    use multibeam_wire::Generation;

    fn fails(what: impl IntoIterator<Item = What>) -> bool {
        let before = publishes(9).into_iter().chain(subscribe(0)).chain(subscribe(1));
        let facts = Facts::default();
        let ended =
            Fact::GenerationEnded { partition: fixture::PARTITION, next: Generation(2), has_copy: false };
        facts.record(ended, Period::at(100));
        !check(&fixture::plan(), &history(before.chain(what)), &facts).is_empty()
    }

    #[test]
    fn ordered_messages_and_gaps_pass() {
        assert!(!fails([delivered(0, 1, 1), gap(0, 1, 4), delivered(0, 5, 2), delivered(1, 5, 2)]));
    }

    #[test]
    fn repeated_or_earlier_position_fails() {
        assert!(fails([delivered(0, 2, 2), delivered(0, 1, 1)]));
        assert!(fails([delivered(0, 2, 2), delivered(0, 2, 2)]));
        assert!(fails([gap(0, 0, 4), delivered(0, 3, 3)]));
    }

    #[test]
    fn two_messages_at_one_position_fail() {
        assert!(fails([delivered(0, 2, 2), delivered(1, 2, 3)]));
    }

    #[test]
    fn messages_of_producer_out_of_order_fail() {
        assert!(fails([delivered(0, 1, 5), delivered(0, 2, 4)]));
    }

    #[test]
    fn only_an_abandoned_publish_may_be_late_and_only_in_a_later_generation() {
        let abandoned = || What::Ended { publish: id(4), end: End::Unknown, receipts: Vec::new() };
        let later = || What::Delivered {
            subscription: 0,
            topic: Some(0),
            partition: fixture::PARTITION,
            position: Position::new(2, 1),
            publish: Some(id(4)),
        };
        assert!(!fails([abandoned(), delivered(0, 1, 5), later()]));
        assert!(fails([delivered(0, 1, 5), later()]));
        assert!(fails([abandoned(), delivered(0, 1, 5), delivered(0, 2, 4)]));
    }

    #[test]
    fn unpublished_or_unsubscribed_message_fails() {
        assert!(fails([delivered(0, 1, 77)]));
        let [subscribe, subscribed] = subscribe(2);
        let What::Subscribe { subscription, after, start, .. } = subscribe else { unreachable!() };
        let other = What::Subscribe { subscription, target: Target::Topic(1), after, start };
        assert!(fails([other, subscribed, delivered(2, 1, 1)]));
    }

    #[test]
    fn delivery_of_rejected_publish_fails() {
        let refused = What::Ended { publish: id(3), end: End::NotStored, receipts: Vec::new() };
        assert!(fails([refused, delivered(0, 1, 3)]));
    }

    #[test]
    fn receipt_with_wrong_position_fails() {
        let stored = |offset| What::Ended {
            publish: id(3),
            end: End::Stored,
            receipts: vec![(fixture::PARTITION, at(offset))],
        };
        assert!(!fails([stored(4), delivered(0, 4, 3)]));
        assert!(fails([stored(4), delivered(0, 4, 5)]));
    }
}
