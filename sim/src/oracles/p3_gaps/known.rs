//! Known messages of a history: all publishes, and all positions from deliveries and receipts.

use crate::history::{End, Entry, Fact, Facts, MqttEvent, PublishId, What};
use crate::oracles::centrifuge;
use crate::plan::{ClassChange, Interface, Plan, Target};
use multibeam_model::class::ClassSet;
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

/// A message: publish and topic. A publish with several keys makes one message per topic.
pub(in crate::oracles) type MessageId = (PublishId, usize);

/// A publish as its client sees it.
#[derive(Clone, Copy, Debug)]
pub(in crate::oracles) struct PublishInfo {
    pub(in crate::oracles) invoked_us: u64,
    pub(in crate::oracles) ttl_ms: Option<u64>,
    pub(in crate::oracles) bytes: usize,
    /// Whether one of its topics is on disk, or may move there.
    pub(in crate::oracles) is_on_disk: bool,
    /// How often an MQTT client has sent it again.
    pub(in crate::oracles) repeats: usize,
    pub(in crate::oracles) ended: Option<(u64, End)>,
}

pub(in crate::oracles) struct Known<'a> {
    pub(in crate::oracles) plan: &'a Plan,
    pub(in crate::oracles) facts: &'a Facts,
    /// The classes with which the run begins.
    classes: Arc<ClassSet>,
    /// Whether the plan moves a class to disk.
    moves_to_disk: bool,
    pub(in crate::oracles) by_position: BTreeMap<(u32, Position), MessageId>,
    pub(in crate::oracles) position_of: BTreeMap<MessageId, (u32, Position)>,
    /// When a subscriber first received a message.
    pub(super) first_seen_us: BTreeMap<MessageId, u64>,
    /// Messages of HTTP requests that are stored in more than one generation, and those that an MQTT client
    /// has repeated; see P4.
    pub(in crate::oracles) repeated: BTreeSet<MessageId>,
    /// Acknowledged messages, with the index of the call in the history.
    pub(in crate::oracles) acked: Vec<(MessageId, usize)>,
    /// The messages that each subscription has received.
    received: BTreeSet<(usize, MessageId)>,
    pub(in crate::oracles) publishes: BTreeMap<PublishId, PublishInfo>,
    /// Publishes by topic, in the order of the calls.
    pub(in crate::oracles) of_topic: BTreeMap<usize, Vec<PublishId>>,
}

impl<'a> Known<'a> {
    pub(in crate::oracles) fn of(plan: &'a Plan, history: &[Entry], facts: &'a Facts) -> Self {
        let mut known = Self {
            plan,
            facts,
            classes: plan.node.class_set(),
            moves_to_disk: plan.has_class_change(ClassChange::ToDisk),
            by_position: BTreeMap::new(),
            position_of: BTreeMap::new(),
            first_seen_us: BTreeMap::new(),
            repeated: BTreeSet::new(),
            acked: Vec::new(),
            received: BTreeSet::new(),
            publishes: BTreeMap::new(),
            of_topic: BTreeMap::new(),
        };
        let mut calls: BTreeMap<PublishId, (Vec<usize>, usize)> = BTreeMap::new();
        for (at, entry) in history.iter().enumerate() {
            match &entry.what {
                What::Delivered {
                    subscription,
                    topic: Some(topic),
                    partition,
                    position,
                    publish: Some(publish),
                } => {
                    known.received.insert((*subscription, (*publish, *topic)));
                    known.add((*publish, *topic), (*partition, *position));
                    known.first_seen_us.entry((*publish, *topic)).or_insert(entry.time_us);
                }
                What::Invoke { publish, topics, ttl_ms, bytes } => {
                    calls.insert(*publish, (topics.clone(), at));
                    let info = PublishInfo {
                        invoked_us: entry.time_us,
                        ttl_ms: *ttl_ms,
                        bytes: *bytes,
                        repeats: 0,
                        is_on_disk: topics.iter().any(|topic| known.may_be_on_disk(*topic)),
                        ended: None,
                    };
                    known.publishes.insert(*publish, info);
                    for topic in topics {
                        known.of_topic.entry(*topic).or_default().push(*publish);
                    }
                }
                What::Ended { publish, end, receipts } => {
                    let Some((topics, at)) = calls.get(publish) else { continue };
                    if let Some(info) = known.publishes.get_mut(publish) {
                        info.ended = Some((entry.time_us, *end));
                    }
                    if *end == End::Stored {
                        known.acked.extend(topics.iter().map(|topic| ((*publish, *topic), *at)));
                    }
                    for (topic, place) in topics.iter().zip(receipts) {
                        known.add((*publish, *topic), *place);
                    }
                }
                &What::Mqtt(MqttEvent::Received { subscription, topic, publish, .. }) => {
                    known.received.insert((subscription, (publish, topic)));
                }
                What::Mqtt(MqttEvent::Repeated { publish }) => {
                    let Some((topics, _)) = calls.get(publish) else { continue };
                    known.repeated.extend(topics.iter().map(|topic| (*publish, *topic)));
                    if let Some(info) = known.publishes.get_mut(publish) {
                        info.repeats += 1;
                    }
                }
                What::Delivered { .. }
                | What::Subscribe { .. }
                | What::Subscribed { .. }
                | What::Gap { .. }
                | What::Progress { .. }
                | What::Over { .. }
                | What::Sent { .. }
                | What::Refused { .. }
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
        }
        known
    }

    /// Whether a topic is on disk, or may move there.
    pub(super) fn may_be_on_disk(&self, topic: usize) -> bool {
        self.moves_to_disk || self.plan.class(topic).is_on_disk
    }

    /// The interface and the target of a subscription of the history.
    pub(in crate::oracles) fn subscription(&self, number: usize) -> Option<(Interface, &'a Target)> {
        let subscribers = self.plan.workload.subscribers.iter();
        subscribers
            .flat_map(|it| it.subscriptions.iter().map(|plan| (it.client.interface, &plan.target)))
            .nth(centrifuge::planned(number))
    }

    /// The messages in the range of a gap that a subscription has asked for, and has never received.
    pub(in crate::oracles) fn missed(
        &self,
        subscription: usize,
        partition: u32,
        from: Position,
        to: Position,
    ) -> impl Iterator<Item = MessageId> {
        let planned = self.subscription(subscription);
        let range = (Excluded((partition, from)), Included((partition, to.max(from))));
        self.by_position.range(range).map(|(_, message)| *message).filter(move |message| {
            planned.is_none_or(|(_, target)| self.plan.wants(target, message.1))
                && !self.received.contains(&(subscription, *message))
        })
    }

    /// The partition of a message. If no client has seen that, it is [that of its topic](Known::home_of).
    pub(in crate::oracles) fn partition_of(&self, message: MessageId) -> u32 {
        self.position_of.get(&message).map_or_else(|| self.home_of(message.1), |(partition, _)| *partition)
    }

    /// The partition in which a topic began, or the last child that has inherited it.
    pub(in crate::oracles) fn home_of(&self, topic: usize) -> u32 {
        let children = self.facts.find(|fact| {
            let Fact::TopicInherited { topic: own, child } = fact else { return None };
            (own == topic).then_some(child)
        });
        let first = || self.classes.partition_of(&self.plan.workload.topics[topic]).number();
        children.last().map_or_else(first, |(child, _)| *child)
    }

    fn add(&mut self, message: MessageId, place: (u32, Position)) {
        self.by_position.insert(place, message);
        if self.position_of.insert(message, place).is_some_and(|earlier| earlier != place) {
            self.repeated.insert(message);
        }
    }
}
