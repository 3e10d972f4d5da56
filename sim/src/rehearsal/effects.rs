//! The effect of an event on each class, measured from the history of the clients.
//!
//! Nothing here looks into a node, so the same measurement applies to a history from real processes.

use crate::history::{End, Entry, PublishId, What};
use crate::plan::{OverflowPlan, Plan, Target};
use crate::run::{Action, Ending, EventRecord};
use multibeam_wire::Position;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A topic needs the operator if it has acknowledged nothing for this long when the operator acts.
const UNAVAILABLE_US: u64 = 5_000_000;

/// The longest time from a publish to its acknowledgement, or to its delivery. For a message that failed or
/// was skipped, the next one of its topic counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pause {
    /// Of all clients.
    pub longest_ms: u64,
    /// Of the clients of the nodes that the event has not hit, if there are any.
    pub at_other_nodes_ms: Option<u64>,
}

impl Pause {
    fn add(&mut self, wait_us: u64, is_at_other_node: bool) {
        self.longest_ms = self.longest_ms.max(wait_us / 1000);
        if is_at_other_node {
            self.at_other_nodes_ms = self.at_other_nodes_ms.max(Some(wait_us / 1000));
        }
    }
}

/// What the clients of one class have noticed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Effect {
    pub publishing: Pause,
    pub delivery: Pause,
    /// Topics with a load.
    pub topics: usize,
    pub acknowledged: usize,
    /// Publishes that ended with an error. They do not count as lost, because their publishers know.
    pub failed: usize,
    /// Acknowledged messages that could not be read afterwards, because their partition had started anew.
    pub lost: usize,
    pub topics_with_loss: Vec<String>,
    /// Acknowledged messages for which a running subscriber got a gap. Conflation does not count.
    pub missed: usize,
    /// The last action of the operator that a topic had to wait for.
    pub operator: Option<Action>,
}

impl Effect {
    #[must_use]
    pub const fn has_loss(&self) -> bool {
        self.lost + self.missed > 0
    }

    #[must_use]
    pub fn longest_pause_ms(&self) -> u64 {
        self.publishing.longest_ms.max(self.delivery.longest_ms)
    }
}

/// Returns the effect on each class that the event has hit, by the index of the class.
#[must_use]
pub fn measure(plan: &Plan, history: &[Entry], record: &EventRecord) -> BTreeMap<usize, Effect> {
    let period = record.began_us..history.last().map_or(0, |entry| entry.time_us);
    let mut effects: BTreeMap<usize, Effect> = BTreeMap::new();
    let topics = topic_histories(plan, history);
    let messages = topics.iter().flat_map(|topic| &topic.messages);
    let acknowledged_us =
        messages.filter_map(|message| Some((message.id, message.acknowledged_us?))).collect();
    for (index, topic) in topics.iter().enumerate() {
        let effect = effects.entry(plan.class_of(index)).or_default();
        effect.topics += 1;
        effect.acknowledged += topic.acknowledged().count();
        effect.failed += topic.messages.iter().filter(|message| message.has_failed).count();
        topic.add_publisher_waits(&mut effect.publishing, record, &period, &acknowledged_us);
        topic.add_subscriber_waits(&mut effect.delivery, record, &period);
        let awaited = record.actions.iter().rfind(|(at_us, _)| topic.is_unavailable(*at_us));
        effect.operator = awaited.map(|(_, action)| *action).or(effect.operator);
        // Otherwise the subscribers have not reached the end, and a missing message may still come.
        if record.ending == Ending::Recovered {
            let lost = topic.lost();
            effect.lost += lost;
            if lost > 0 {
                effect.topics_with_loss.push(plan.workload.topics[index].clone());
            }
            if plan.class(index).overflow != OverflowPlan::Conflate {
                effect.missed += topic.missed();
            }
        }
    }
    effects.retain(|class, _| record.has_hit_majority || !record.spared_classes.contains(class));
    effects
}

#[derive(Default)]
struct TopicHistory {
    /// In the order in which they were published.
    messages: Vec<Message>,
    /// When each running subscriber first received each message, by the index of the client.
    received_us: BTreeMap<usize, BTreeMap<PublishId, u64>>,
    /// What a new subscriber could read at the end.
    readable: BTreeSet<PublishId>,
}

struct Message {
    id: PublishId,
    published_us: u64,
    acknowledged_us: Option<u64>,
    position: Option<Position>,
    has_failed: bool,
}

fn topic_histories(plan: &Plan, history: &[Entry]) -> Vec<TopicHistory> {
    let workload = &plan.workload;
    let mut topics: Vec<TopicHistory> = workload.topics.iter().map(|_| TopicHistory::default()).collect();
    let mut client_of_subscription = Vec::new();
    for (client, subscriber) in (workload.publishers.len()..).zip(&workload.subscribers) {
        for subscription in &subscriber.subscriptions {
            client_of_subscription.push(client);
            if let Target::Topic(topic) = subscription.target
                && !subscriber.starts_at_end
            {
                topics[topic].received_us.entry(client).or_default();
            }
        }
    }
    let mut indexes = BTreeMap::new();
    for Entry { time_us, what } in history {
        if let What::Invoke { publish, topics: targets, .. } = what {
            let messages = &mut topics[targets[0]].messages;
            indexes.insert(*publish, (targets[0], messages.len()));
            messages.push(Message {
                id: *publish,
                published_us: *time_us,
                acknowledged_us: None,
                position: None,
                has_failed: false,
            });
        } else if let What::Ended { publish, end, receipts } = what {
            let (topic, index) = indexes[publish];
            let message = &mut topics[topic].messages[index];
            message.has_failed = *end != End::Stored;
            message.acknowledged_us = (*end == End::Stored).then_some(*time_us);
            message.position = receipts.first().map(|(_, position)| *position);
        } else if let What::Delivered { subscription, topic: Some(topic), publish: Some(publish), .. } = what
        {
            let topic = &mut topics[*topic];
            if let Some(received_us) = topic.received_us.get_mut(&client_of_subscription[*subscription]) {
                received_us.entry(*publish).or_insert(*time_us);
            } else {
                topic.readable.insert(*publish);
            }
        }
    }
    topics
}

impl TopicHistory {
    fn acknowledged(&self) -> impl Iterator<Item = &Message> {
        self.messages.iter().filter(|message| message.acknowledged_us.is_some())
    }

    /// After a failed publish, the wait lasts until both its topic and its publisher have had another
    /// acknowledgement. `acknowledged_us` has those of all topics.
    fn add_publisher_waits(
        &self,
        pause: &mut Pause,
        record: &EventRecord,
        period: &Range<u64>,
        acknowledged_us: &BTreeMap<PublishId, u64>,
    ) {
        let mut next_us = period.end;
        for message in self.messages.iter().rev() {
            next_us = next_us.min(message.acknowledged_us.unwrap_or(u64::MAX));
            let of_publisher = acknowledged_us
                .range(message.id..)
                .next()
                .filter(|(id, _)| id.publisher == message.id.publisher);
            let done_us = next_us.max(of_publisher.map_or(period.end, |(_, time_us)| *time_us));
            if done_us >= period.start {
                let is_at_other_node = record.other_clients.contains(&message.id.publisher);
                pause.add(done_us.saturating_sub(message.published_us), is_at_other_node);
            }
        }
    }

    fn add_subscriber_waits(&self, pause: &mut Pause, record: &EventRecord, period: &Range<u64>) {
        for (client, received_us) in &self.received_us {
            // A later message also ends the wait, so that a stuck publisher does not count against the
            // subscribers.
            let mut done_us = period.end;
            for message in self.messages.iter().rev() {
                done_us = done_us.min(received_us.get(&message.id).copied().unwrap_or(u64::MAX));
                let is_from_other_node = record.other_clients.contains(&message.id.publisher);
                if done_us >= period.start {
                    let is_at_other_node = is_from_other_node && record.other_clients.contains(client);
                    pause.add(done_us.saturating_sub(message.published_us), is_at_other_node);
                }
            }
        }
    }

    fn is_unavailable(&self, at_us: u64) -> bool {
        let acknowledged = self.messages.iter().filter_map(|message| message.acknowledged_us);
        let served_us = acknowledged.filter(|time_us| *time_us < at_us).max().unwrap_or(0);
        self.messages
            .iter()
            .any(|message| (served_us..at_us.saturating_sub(UNAVAILABLE_US)).contains(&message.published_us))
    }

    /// Retention evicts the oldest messages, so only those after the last readable one of the earlier
    /// generations count.
    fn lost(&self) -> usize {
        let present = self.messages.iter().filter_map(|message| Some(message.position?.generation)).max();
        let stored = self.messages.iter().filter_map(|message| Some((message.position?, message.id)));
        let earlier: BTreeMap<Position, PublishId> =
            stored.filter(|(position, _)| Some(position.generation) < present).collect();
        earlier.values().rev().take_while(|id| !self.readable.contains(id)).count()
    }

    fn missed(&self) -> usize {
        let is_missed =
            |message: &&Message| self.received_us.values().any(|all| !all.contains_key(&message.id));
        self.acknowledged().filter(is_missed).count()
    }
}
