//! How far the publishers and subscribers of the workload have got. The recovery of a run waits for this.

use crate::history::{ChannelEvent, End, MqttEvent, Places, PublishId, What};
use crate::plan::Plan;
use crate::platform::{Phase, World};
use multibeam_wire::Position;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// A subscription over all processes of its client.
#[derive(Clone, Debug, Default)]
pub struct SubscriptionState {
    pub subscriber: usize,
    /// Index among the subscriptions of the subscriber.
    pub index: usize,
    /// Indexes of the matching topics.
    pub wants: Vec<usize>,
    /// Last positions that the application has handled, from which the next process resumes.
    pub cursor: Option<Places>,
    /// The same for a client of HTTP: the cursor of its last page, or the id of its last event.
    pub cursor_text: Option<String>,
    /// The same for one of Centrifugo's SDKs, which knows no partitions.
    pub position: Option<Position>,
    /// Last positions received.
    pub seen: Places,
    /// The number of messages that it has received.
    pub received: u64,
    /// Received a message that was published after the last fault.
    pub fresh: bool,
    /// Topics whose last message was received.
    pub settled: BTreeSet<usize>,
    /// Replaced by another subscription.
    pub over: bool,
}

/// Last message of a topic.
#[derive(Clone, Copy, Debug, Default)]
struct Last {
    publish: Option<PublishId>,
    /// Partition and position, if known from a receipt.
    place: Option<(u32, Position)>,
}

/// Tracks the open publishes and the position of each subscription, from the events of the clients.
pub struct WorkloadTracker {
    pub subscriptions: RefCell<Vec<SubscriptionState>>,
    /// Publishes of running processes without a result, and the time of each call.
    pub open: RefCell<BTreeMap<PublishId, u64>>,
    /// By client: when its oldest unanswered publish was last stored.
    pub advanced_us: RefCell<BTreeMap<usize, u64>>,
    /// By topic: until when nothing is published, so that the subscribers can catch up.
    pub calm_until_us: RefCell<Vec<u64>>,
    /// Publishes from after the last fault.
    fresh: RefCell<BTreeSet<PublishId>>,
    /// Last message of each topic.
    last: RefCell<Vec<Last>>,
    /// The last message of each topic is stored.
    pub last_messages_stored: Cell<bool>,
    pub deliveries: Cell<u64>,
    /// Deliveries by nodes without an in-sync replica of the partition.
    pub proxied: Cell<u64>,
}

impl WorkloadTracker {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut subscriptions = Vec::new();
        for (subscriber, own) in plan.workload.subscribers.iter().enumerate() {
            for (index, subscription) in own.subscriptions.iter().enumerate() {
                let wants = plan.wanted(&subscription.target);
                subscriptions.push(SubscriptionState {
                    subscriber,
                    index,
                    wants,
                    ..SubscriptionState::default()
                });
            }
        }
        let topics = plan.workload.topics.len();
        Self {
            subscriptions: RefCell::new(subscriptions),
            open: RefCell::default(),
            advanced_us: RefCell::default(),
            calm_until_us: RefCell::new(vec![0; topics]),
            fresh: RefCell::default(),
            last: RefCell::new(vec![Last::default(); topics]),
            last_messages_stored: Cell::new(false),
            deliveries: Cell::new(0),
            proxied: Cell::new(0),
        }
    }

    /// Takes note of an event of a client.
    pub(super) fn update(&self, world: &World, what: &What) {
        let time_us = world.time_us();
        match what {
            What::Invoke { publish, .. } => {
                self.open.borrow_mut().insert(*publish, time_us);

                if world.phase.get() >= Phase::Healing {
                    self.fresh.borrow_mut().insert(*publish);
                }
            }
            What::Ended { publish, end, receipts } => {
                let is_oldest =
                    self.waits_since_us(publish.publisher).is_some_and(|(_, oldest)| oldest == *publish);
                if is_oldest && *end == End::Stored {
                    self.advanced_us.borrow_mut().insert(publish.publisher, time_us);
                }
                self.open.borrow_mut().remove(publish);
                self.set_last_position(*publish, receipts);
            }
            What::Subscribed { subscription, from, .. } => {
                let seen = &mut self.subscriptions.borrow_mut()[*subscription].seen;
                for (partition, position) in from {
                    seen.entry(*partition).or_insert(*position);
                }
            }
            What::Delivered { subscription, topic, partition, position, publish } => {
                self.deliveries.set(self.deliveries.get() + 1);
                self.subscriptions.borrow_mut()[*subscription].received += 1;
                self.advance(*subscription, *partition, *position);
                if let (Some(publish), Some(topic)) = (publish, topic) {
                    self.got(*subscription, *topic, *publish);
                }
            }
            What::Gap { subscription, partition, to, .. }
            | What::Progress { subscription, partition, to } => self.advance(*subscription, *partition, *to),
            What::Subscribe { subscription, after, .. } => {
                self.subscriptions.borrow_mut()[*subscription].seen = after.clone().unwrap_or_default();
            }
            What::Mqtt(event) => self.note_mqtt(world, *event),
            What::Channel { subscription, topic, event } => self.note_channel(*subscription, *topic, event),
            What::Over { subscription } => self.subscriptions.borrow_mut()[*subscription].over = true,
            What::Refused { .. }
            | What::Sent { .. }
            | What::Blamed { .. }
            | What::Killed { .. }
            | What::HostileEnd(_)
            | What::Session { .. }
            | What::Device(_)
            | What::DeliveredAfterExpiry { .. }
            | What::Healed => {}
        }
    }

    fn note_mqtt(&self, world: &World, event: MqttEvent) {
        if let MqttEvent::Gap { subscription, partition, to, .. } = event {
            self.advance(subscription, partition, to);
        } else if let MqttEvent::Received { subscription, topic, publish, .. } = event {
            self.got(subscription, topic, publish);
            // Other subscribers may miss the last messages while they reconnect.
            let state = &mut self.subscriptions.borrow_mut()[subscription];
            let knobs = world.plan.workload.subscribers[state.subscriber].client.interface.mqtt();
            state.received += 1;
            state.over |= state.fresh && knobs.is_some_and(|knobs| !knobs.is_durable());
        }
    }

    fn note_channel(&self, subscription: usize, topic: usize, event: &ChannelEvent) {
        let position = match *event {
            ChannelEvent::Began(to) | ChannelEvent::RecoveryFailed { to, .. } | ChannelEvent::Moved(to) => to,
            ChannelEvent::Received(message) => {
                self.subscriptions.borrow_mut()[subscription].received += 1;
                if let Some(publish) = message.publish {
                    self.got(subscription, topic, publish);
                }
                message.position
            }
            ChannelEvent::Page { .. } | ChannelEvent::PageLost => return,
        };
        self.subscriptions.borrow_mut()[subscription].position = Some(position);
    }

    fn advance(&self, subscription: usize, partition: u32, position: Position) {
        let seen = &mut self.subscriptions.borrow_mut()[subscription].seen;
        let known = seen.entry(partition).or_insert(position);
        *known = (*known).max(position);
    }

    fn got(&self, subscription: usize, topic: usize, publish: PublishId) {
        let follower = &mut self.subscriptions.borrow_mut()[subscription];
        follower.fresh |= self.fresh.borrow().contains(&publish);
        if self.last.borrow()[topic].publish == Some(publish) {
            follower.settled.insert(topic);
        }
    }

    /// `publish` is now the last message of `topic`.
    pub fn set_last_message(&self, topic: usize, publish: PublishId) {
        self.last.borrow_mut()[topic] = Last { publish: Some(publish), place: None };
        for follower in self.subscriptions.borrow_mut().iter_mut() {
            follower.settled.remove(&topic);
        }
    }

    fn set_last_position(&self, publish: PublishId, receipts: &[(u32, Position)]) {
        let mut last = self.last.borrow_mut();
        let Some(topic) = last.iter().position(|last| last.publish == Some(publish)) else { return };
        last[topic].place = receipts.first().copied();
    }

    /// Whether a subscription has reached the last message of each of its topics. P3 checks what it missed on
    /// the way.
    #[must_use]
    pub fn settled(&self, subscription: usize) -> bool {
        let follower = &self.subscriptions.borrow()[subscription];
        let last = self.last.borrow();
        follower.over
            || follower.wants.iter().all(|topic| {
                let passed = last[*topic].place.is_some_and(|(partition, position)| {
                    let seen = follower.seen.get(&partition).copied().or(follower.position);
                    seen.is_some_and(|seen| seen >= position)
                });
                follower.settled.contains(topic) || passed
            })
    }

    /// Time of the call and id of the oldest unanswered publish of a client.
    #[must_use]
    pub fn waits_since_us(&self, client: usize) -> Option<(u64, PublishId)> {
        let open = self.open.borrow();
        // The ids of a publisher grow with time.
        let (publish, since_us) =
            open.range(PublishId { publisher: client, process: 0, number: 0 }..).next()?;
        (publish.publisher == client).then_some((*since_us, *publish))
    }
}
