//! Known messages of a history: all publishes, and all positions from deliveries and receipts.

use crate::history::{End, Entry, MqttEvent, PublishId, What};
use crate::plan::{Interface, Plan, Target};
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};

/// A message: publish and topic. A publish with several keys makes one message per topic.
pub(super) type MessageId = (PublishId, usize);

/// A publish as its client sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PublishInfo {
    pub(super) invoked_us: u64,
    pub(super) ttl_ms: Option<u64>,
    pub(super) bytes: usize,
    /// Whether one of its topics is on disk.
    pub(super) is_on_disk: bool,
    /// How often an MQTT client has sent it again.
    pub(super) repeats: usize,
    pub(super) ended: Option<(u64, End)>,
}

pub(super) struct Known<'a> {
    pub(super) plan: &'a Plan,
    pub(super) by_position: BTreeMap<(u32, Position), MessageId>,
    pub(super) position_of: BTreeMap<MessageId, (u32, Position)>,
    /// Messages of HTTP requests that are stored in more than one generation, and those that an MQTT client has repeated; see P4.
    pub(super) repeated: BTreeSet<MessageId>,
    /// Acknowledged messages, with the index of the call in the history.
    pub(super) acked: Vec<(MessageId, usize)>,
    pub(super) publishes: BTreeMap<PublishId, PublishInfo>,
    /// Publishes by topic, in the order of the calls.
    pub(super) of_topic: BTreeMap<usize, Vec<PublishId>>,
}

impl<'a> Known<'a> {
    pub(super) fn of(plan: &'a Plan, history: &[Entry]) -> Self {
        let mut known = Self {
            plan,
            by_position: BTreeMap::new(),
            position_of: BTreeMap::new(),
            repeated: BTreeSet::new(),
            acked: Vec::new(),
            publishes: BTreeMap::new(),
            of_topic: BTreeMap::new(),
        };
        let mut calls: BTreeMap<PublishId, (Vec<usize>, usize)> = BTreeMap::new();
        for (at, entry) in history.iter().enumerate() {
            match &entry.what {
                What::Delivered {
                    topic: Some(topic), partition, position, publish: Some(publish), ..
                } => {
                    known.add((*publish, *topic), (*partition, *position));
                }
                What::Invoke { publish, topics, ttl_ms, bytes } => {
                    calls.insert(*publish, (topics.clone(), at));
                    let info = PublishInfo {
                        invoked_us: entry.time_us,
                        ttl_ms: *ttl_ms,
                        bytes: *bytes,
                        repeats: 0,
                        is_on_disk: topics.iter().any(|topic| plan.class(*topic).is_on_disk),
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
                    for (topic, (partition, position)) in topics.iter().zip(receipts) {
                        if let Some(place) = plan.place(*topic, *partition, *position) {
                            known.add((*publish, *topic), place);
                        }
                    }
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
                | What::Restored
                | What::Paused(_)
                | What::Healed => {}
            }
        }
        known
    }

    /// The interface and the target of a subscription of the history.
    pub(super) fn subscription(&self, number: usize) -> Option<(Interface, &'a Target)> {
        let subscribers = self.plan.workload.subscribers.iter();
        subscribers
            .flat_map(|it| it.subscriptions.iter().map(|plan| (it.client.interface, &plan.target)))
            .nth(number)
    }

    fn add(&mut self, message: MessageId, place: (u32, Position)) {
        self.by_position.insert(place, message);
        if self.position_of.insert(message, place).is_some_and(|earlier| earlier != place) {
            self.repeated.insert(message);
        }
    }
}
