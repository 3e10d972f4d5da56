//! Subscriber: receives messages at its own pace. A later process resumes from the cursor of the one before.

use crate::clients::{Shared, SubscriptionState};
use crate::history::publish_of;
use crate::history::{Period, Places, PublishId, What};
use crate::oracles::Anomaly;
use crate::oracles::p3_gaps::is_range;
use crate::plan::{StartPlan, SubscriptionPlan, Target};
use crate::random::Random;
use multibeam_client::{
    Client, Cursor, CursorStore, ErrorCode, Event, GapReason, Message, PartitionId, Start,
    StoredSubscription, Subscription,
};
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// How long an application with manual acknowledgements waits for another message before it handles the ones
/// it holds.
const HOLD_MAX: Duration = Duration::from_millis(50);

/// Until a subscription is requested again that the node refused because it holds too many topics.
const REFUSED_PAUSE: Duration = Duration::from_millis(500);

/// Prefixes of topics that only hostile clients, the probes for availability, the scenarios and the operator
/// publish to.
const FOREIGN: &[&str] = &[
    "operator.",
    "sys.operator",
    "$notice.operator",
    "hostile.",
    "churn.",
    "flood.",
    "private.",
    "probe.",
    "user.probe-",
    "ledger.",
    "room.",
    "plant.",
    "commands.",
    "door.",
    "meters.",
];

/// Deliveries of a message after which it is always acknowledged.
const ATTEMPTS_MAX: u32 = 3;

/// Starts a task for each subscription of one process.
pub(super) fn run(shared: &Rc<Shared>, client: &Client, subscriber: usize) -> Vec<JoinHandle<()>> {
    let own: Vec<usize> = {
        let followers = shared.progress.subscriptions.borrow();
        let live = |at: &usize| followers[*at].subscriber == subscriber && !followers[*at].over;
        (0..followers.len()).filter(live).collect()
    };
    let start = |subscription| {
        let follow = Subscriber::new(shared, client, subscriber, subscription);
        tokio::task::spawn_local(follow.run())
    };
    own.into_iter().map(start).collect()
}

/// Takes no messages during a `SlowReader` fault.
pub(super) async fn wait_while_slow(shared: &Shared, subscriber: usize) {
    loop {
        let until = shared.controls.slow_until_us.borrow()[subscriber];
        let now = shared.time_us();
        if now >= until {
            return;
        }
        tokio::time::sleep(Duration::from_micros(until - now)).await;
    }
}

/// Checks the topic and sender of a message. Returns the index of the topic, if it is one of the workload.
pub(super) fn check_message(
    shared: &Shared,
    subscription: usize,
    name: &str,
    publish: Option<PublishId>,
    sender: Option<&str>,
) -> Option<usize> {
    let plan = &shared.plan;
    let topic = plan.workload.topics.iter().position(|topic| topic == name);
    if topic.is_none() && !FOREIGN.iter().any(|prefix| name.starts_with(prefix)) {
        shared.fail("P2", format!("subscription {subscription} received a message of {name}"));
    }
    if let Some((topic, publish)) = topic.zip(publish) {
        let has_sender = plan.node.tokens.is_some() && !plan.class(topic).hides_sender;
        let expected = has_sender.then(|| format!("client-{}", publish.publisher));
        if sender != expected.as_deref() {
            shared
                .fail("sender", format!("{publish:?} in {name} has the sender {sender:?}, not {expected:?}"));
        }
    }
    topic
}

struct Subscriber {
    shared: Rc<Shared>,
    client: Client,
    subscriber: usize,
    subscription: usize,
    plan: SubscriptionPlan,
    stored: bool,
    random: Random,
    /// Delivered messages without an acknowledgement, and positions that have one.
    held: Vec<Message>,
    acked: BTreeSet<(PartitionId, Position)>,
    /// The last uncertain range of each partition, whose retained messages follow its gap.
    ranges: BTreeMap<u32, RangeInclusive<Position>>,
}

enum Stream {
    Plain(Subscription),
    Stored(StoredSubscription),
}

impl Subscriber {
    fn new(shared: &Rc<Shared>, client: &Client, subscriber: usize, subscription: usize) -> Self {
        let own = &shared.plan.workload.subscribers[subscriber];
        let plan = own.subscriptions[shared.progress.subscriptions.borrow()[subscription].index].clone();
        let stored = own.stored && plan.target != Target::System;
        let random = Random::new(shared.plan.seed, &format!("handling {subscription}"));
        let shared = Rc::clone(shared);
        let client = client.clone();
        let held = Vec::new();
        let acked = BTreeSet::new();
        Self {
            shared,
            client,
            subscriber,
            subscription,
            plan,
            stored,
            random,
            held,
            acked,
            ranges: BTreeMap::new(),
        }
    }

    async fn run(mut self) {
        while self.read().await {
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    /// Reads the subscription until it ends. Returns whether the node has no memory for it now, as hostile
    /// clients use much of that.
    async fn read(&mut self) -> bool {
        let Some(mut stream) = self.open().await else { return false };
        let handle_ms = self.shared.plan.workload.subscribers[self.subscriber].handle_ms;
        loop {
            wait_while_slow(&self.shared, self.subscriber).await;
            let next = if !self.plan.manual_acks {
                stream.next().await
            } else {
                match tokio::time::timeout(HOLD_MAX, stream.next()).await {
                    Ok(next) => next,
                    Err(_) => {
                        self.acknowledge(0);
                        self.save_cursor(&stream);
                        continue;
                    }
                }
            };
            let Some(event) = next else { return false };
            let checks = matches!(event, Event::Message(_) | Event::Gap { .. });
            let is_full = matches!(
                &event,
                Event::Ended(refusal)
                    if matches!(refusal.code, Some(ErrorCode::TopicsMax | ErrorCode::UsersBytesMax))
            );
            self.take(event);
            if is_full {
                return true;
            }
            let keep = self.random.length(0..=3);
            self.acknowledge(keep);
            self.save_cursor(&stream);
            if checks {
                self.check_client(&stream);
            }
            if handle_ms > 0 {
                tokio::time::sleep(Duration::from_millis(self.random.range(0..=handle_ms))).await;
            }
        }
    }

    /// Opens the subscription after the last known cursor.
    async fn open(&mut self) -> Option<Stream> {
        let name = format!("{}", self.subscription);
        let after = if self.plan.target == Target::System {
            self.replace_system_subscription();
            None
        } else if self.stored {
            let saved = self.shared.saved.cursors.load(&name).await.ok().flatten();
            saved.map(|saved| self.places(&saved.cursor))
        } else {
            self.shared.progress.subscriptions.borrow()[self.subscription].cursor.clone()
        };
        let start = if self.plan.target == Target::System { StartPlan::New } else { self.plan.start };
        let subscription = self.subscription;
        let target = self.plan.target.clone();
        self.shared.record(What::Subscribe { subscription, target, after: after.clone(), start });
        let start =
            after.as_ref().and_then(|after| self.start_after(after)).unwrap_or(match self.plan.start {
                StartPlan::New => Start::New,
                StartPlan::Last => Start::Last,
                StartPlan::First => Start::First,
            });
        let text = self.shared.plan.workload.name_of(&self.plan.target);
        let opened = if self.plan.target == Target::System {
            self.client.subscribe_system().map(Subscription::with_progress).map(Stream::Plain)
        } else if self.stored {
            let store = self.shared.saved.cursors.clone();
            self.client.subscribe_stored(&name, &text, start, store).await.map(Stream::Stored)
        } else {
            self.client.subscribe(&text, start).map(Subscription::with_progress).map(Stream::Plain)
        };
        match opened {
            Ok(stream) if self.plan.manual_acks => Some(stream.with_manual_acks()),
            Ok(stream) => Some(stream),
            Err(error) => {
                self.shared.fail("P10", format!("subscription {}: {error}", self.subscription));
                None
            }
        }
    }

    /// The system subscription has no cursor, so each process has a new one.
    fn replace_system_subscription(&mut self) {
        let old = self.shared.progress.subscriptions.borrow()[self.subscription].clone();
        if old.seen.is_empty() {
            return;
        }
        self.shared.record(What::Over { subscription: self.subscription });
        let SubscriptionState { subscriber, index, wants, .. } = old;
        let mut followers = self.shared.progress.subscriptions.borrow_mut();
        self.subscription = followers.len();
        followers.push(SubscriptionState { subscriber, index, wants, ..SubscriptionState::default() });
    }

    fn start_after(&self, after: &Places) -> Option<Start> {
        match &self.plan.target {
            Target::Topic(_) => after.values().next().map(|position| Start::from(*position)),
            Target::Filter(_) | Target::System => {
                let parts = after.iter().map(|(partition, position)| (PartitionId(*partition), *position));
                Cursor::of_filter(parts).ok().map(Start::After)
            }
        }
    }

    fn places(&self, cursor: &Cursor) -> Places {
        // The partition of a topic may have changed.
        let subscriptions = self.shared.progress.subscriptions.borrow();
        let seen = subscriptions[self.subscription].seen.iter();
        let own = seen.max_by_key(|(_, position)| **position).map(|(partition, _)| *partition);
        match cursor.position() {
            Some(position) => Places::from([(own.unwrap_or_default(), position)]),
            None => cursor.parts().map(|(partition, position)| (partition.0, position)).collect(),
        }
    }

    fn take(&mut self, event: Event) {
        let subscription = self.subscription;
        let what = match event {
            Event::Subscribed { parts } => {
                let from = parts.iter().map(|part| (part.partition.0, part.from)).collect();
                let head = parts.iter().map(|part| (part.partition.0, part.head)).collect();
                What::Subscribed { subscription, from, head }
            }
            Event::Progress { partition, to } => What::Progress { subscription, partition: partition.0, to },
            Event::Message(message) => {
                let place = (message.partition, message.position);
                let again = message.attempt > 1;
                let publish = publish_of(&message.body);
                let sender = message.sender.as_deref();
                let topic =
                    check_message(&self.shared, subscription, message.topic.as_str(), publish, sender);
                if let Some(server) = self.client.status().server {
                    self.shared.count_proxied(&server, message.partition.0);
                }
                if self.plan.manual_acks {
                    self.held.push(message);
                }
                if again {
                    if self.acked.contains(&place) {
                        self.shared
                            .fail("P4", format!("{place:?} was delivered again after its acknowledgement"));
                    }
                    return;
                }
                What::Delivered { subscription, topic, partition: place.0.0, position: place.1, publish }
            }
            Event::Gap { partition, from, to, reason } => {
                let reason = match reason {
                    GapReason::Reported(reason) => Some(reason),
                    GapReason::Silent => None,
                };
                if is_range(&self.plan.target, from, to, reason) {
                    self.ranges.insert(partition.0, from..=to);
                }
                What::Gap { subscription, partition: partition.0, from, to, reason }
            }
            Event::Ended(error) => What::Refused { subscription, error: error.to_string() },
            Event::Unreachable { .. } => return,
            other => {
                self.shared.fail("P10", format!("subscription {subscription} received {other:?}"));
                return;
            }
        };
        self.shared.record(what);
    }

    /// Acknowledges held messages in any order until `keep` are left. Drops some without, so that they are
    /// delivered again.
    fn acknowledge(&mut self, keep: usize) {
        while self.held.len() > keep {
            let at = self.random.length(0..=self.held.len() - 1);
            let message = self.held.swap_remove(at);
            if message.attempt < ATTEMPTS_MAX && self.random.chance(10) {
                continue;
            }
            self.acked.insert((message.partition, message.position));
            message.ack();
        }
    }

    /// Saves the cursor from which the next process would resume.
    fn save_cursor(&self, stream: &Stream) {
        let cursor = match stream {
            Stream::Plain(stream) if self.plan.manual_acks => stream.acked_cursor(),
            Stream::Plain(stream) => stream.cursor(),
            Stream::Stored(_) => None,
        };
        if let Some(cursor) = cursor {
            let places = self.places(&cursor);
            let unhandled = self.held.iter().find(|message| {
                places.get(&message.partition.0).is_some_and(|place| *place >= message.position)
            });
            if let Some(message) = unhandled {
                let subscription = self.subscription;
                let position = message.position;
                self.shared.fail(
                    "P3",
                    format!(
                        "the cursor of subscription {subscription} passed the unacknowledged message \
                         at {position}"
                    ),
                );
            }
            self.shared.progress.subscriptions.borrow_mut()[self.subscription].cursor = Some(places);
        }
    }

    fn has_left(&self, partition: u32) -> bool {
        let period = Period::until(self.shared.time_us());
        let has_topic_left = |topic| {
            Anomaly::TopicLeft { topic, partition: Some(partition), period }.applies(self.shared.facts())
        };
        let plan = &self.shared.plan;
        let wanted = plan.wanted(&self.plan.target);
        let names: Vec<&str> = wanted.iter().map(|topic| plan.workload.topics[*topic].as_str()).collect();
        // The children of a parent replace it. P3 checks that they continue where it has ended.
        self.shared.splits().has_passed_on(partition, &names)
            || Anomaly::PartitionRemoved { partition, period }.applies(self.shared.facts())
            || wanted.into_iter().any(has_topic_left)
    }

    /// The client drops duplicates and detects missing messages. If it ever had to, the node violated a
    /// guarantee.
    fn check_client(&self, stream: &Stream) {
        let stats = self.client.stats();
        let subscription = self.subscription;
        if stats.silent_gaps > 0 {
            self.shared.fail(
                "P3",
                format!("the client of subscription {subscription} found missing messages without a gap"),
            );
        }
        // A client that follows a redirect is connected to both nodes for a while, and both may deliver.
        if stats.duplicates_dropped > 0 && stats.redirects == 0 {
            self.shared.fail("P4", format!("the client of subscription {subscription} dropped a duplicate"));
        }
        if let (Stream::Plain(stream), false) = (stream, self.plan.manual_acks) {
            let mut seen = self.shared.progress.subscriptions.borrow()[subscription].seen.clone();
            // A single node can switch its classes and deliver from a child within one step of the network.
            // The monitor records the split after that step, so the next message is checked instead.
            if seen.keys().any(|partition| !self.shared.is_recorded(*partition)) {
                return;
            }
            let cursor = stream.cursor().map(|cursor| self.places(&cursor));
            // Until the end of a range is passed, the cursor is somewhere inside it.
            for (partition, position) in &mut seen {
                if let Some(range) = self.ranges.get(partition).filter(|range| range.end() == position)
                    && let Some(own) = cursor.as_ref().and_then(|cursor| cursor.get(partition))
                    && range.contains(own)
                {
                    *position = *own;
                }
            }
            // The cursor leaves out the partitions that do not exist any more, and that of a topic those that
            // it has left.
            // A topic has left each partition in which it has only older messages.
            let is_topic = matches!(self.plan.target, Target::Topic(_));
            let newest = seen.values().max().copied();
            seen.retain(|partition, position| {
                cursor.as_ref().is_some_and(|cursor| cursor.contains_key(partition))
                    || !((is_topic && Some(*position) < newest) || self.has_left(*partition))
            });
            if cursor.as_ref() != Some(&seen) {
                self.shared.fail(
                    "P4",
                    format!("subscription {subscription} received {seen:?}, but its cursor is {cursor:?}"),
                );
            }
        }
    }
}

impl Stream {
    async fn next(&mut self) -> Option<Event> {
        match self {
            Self::Plain(stream) => stream.next().await,
            Self::Stored(stream) => stream.next().await.ok().flatten(),
        }
    }

    fn with_manual_acks(self) -> Self {
        match self {
            Self::Plain(stream) => Self::Plain(stream.with_manual_acks()),
            Self::Stored(stream) => Self::Stored(stream.with_manual_acks()),
        }
    }
}
