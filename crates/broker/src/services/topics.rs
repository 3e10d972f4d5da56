//! [`ServiceTopics`]: what the services want published and subscribed. The internal client carries it out.
//!
//! There are three operations. `put` stores the latest value of a topic, and is repeated until it has
//! succeeded. `send` publishes one message once, and returns the result. `watch` delivers the retained and
//! the new messages of a topic or filter, and subscribes again after an error. Each service limits the number
//! of its topics.
//!
//! The results of sends and watches go to a [`Mailbox`] that the service has opened, so this module knows
//! none of the services.
//!
//! Probes have a queue of their own. The other tasks can fill the window of the internal client while they
//! wait for another node or a disk, and probes do not wait for that window.

use crate::commands::command::PublishRefusal;
use crate::turn::wake::Wake;
use multibeam_model::Time;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_wire::limits::TTL_MS_MAX;
use multibeam_wire::{
    Cursors, ErrorCode, Generation, Outcome, Position, ProducerId, Replay, Start, SubscriptionId,
};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// Pause before a refused request is repeated.
const RETRY: Duration = Duration::from_millis(200);

/// Presence and connection events wait while this many values are not stored yet, so that groups and probes
/// do not wait long.
const UNSTORED_MAX: usize = 128;

/// The internal client receives no further messages while a mailbox has this many events.
const EVENTS_MAX: usize = 64;

/// The queue of the events for one service. The service has to poll it in every turn.
#[derive(Clone, Copy, Debug)]
pub struct Mailbox(usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendId(u64);

/// The generation in which a message was stored, or why it was not.
pub type SendResult = Result<Generation, PublishRefusal>;

#[derive(Debug)]
pub enum Event {
    Sent { send: SendId, result: SendResult },
    Watched { watch: SubscriptionId, watched: Watched },
}

/// With which messages a watch begins.
#[derive(Clone, Copy, Debug)]
pub enum WatchStart {
    /// The last values.
    Values,
    /// The oldest retained message.
    Oldest,
}

/// A message for [`ServiceTopics::send`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Message {
    pub topic: SmolStr,
    pub properties: Properties,
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
    /// With a producer of its own, the message is stored only once, whichever nodes send it.
    pub producer: Option<ProducerId>,
}

/// What a watch reports.
#[derive(Debug)]
pub enum Watched {
    Message(Vec<u8>),
    /// The watch has delivered all messages that were retained when it began.
    Current,
    /// Messages were replaced by later ones of their topics before the watch got them.
    Skipped,
    /// The partition has lost its messages.
    Lost,
    /// The subscription was refused or has ended. The watch begins again, and may miss messages meanwhile.
    Interrupted,
}

/// What the internal client has to do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    Publish(SmolStr),
    Send(SendId),
    Subscribe(SubscriptionId),
    Unsubscribe(SubscriptionId),
    /// A request that the shard answers by itself, which shows that the internal client runs.
    SelfCheck,
}

/// One of the two queues of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The readiness probe and the self-check. At most one of each is pending, so they skip the window.
    Probes,
    Services,
}

#[derive(Debug)]
struct Watch {
    text: SmolStr,
    start: WatchStart,
    mailbox: Mailbox,
    phase: WatchPhase,
    /// Its service has polled [`Watched::Current`], and no [`Watched::Interrupted`] since.
    is_current: bool,
}

#[derive(Debug)]
struct Events {
    /// The priority for the watches of this mailbox.
    priority: Priority,
    queue: VecDeque<Event>,
}

/// How far the internal client has come with a watch. Its service may not have polled the events up to there
/// yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchPhase {
    /// The subscription has no answer yet.
    Starting,
    /// The retained messages end at this position.
    Replaying(Position),
    /// All retained messages are in the mailbox, or were polled.
    Current,
}

/// How a value is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Message,
    /// As a message with this time to live.
    Expiring(Duration),
    /// As the last value of its topic, which is never evicted. It may have a time to live.
    LastValue(Option<Duration>),
    /// As a message of the readiness probe.
    Probe,
}

#[derive(Debug)]
struct Value {
    user: UserId,
    body: Vec<u8>,
    kind: Kind,
    /// The body has changed since it was last published.
    is_newer: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct ServiceTopics {
    /// Values that are not stored yet. Each has one task, which is queued, in progress, or waits for a retry.
    values: BTreeMap<SmolStr, Value>,
    /// Topics whose values were given up because there is no capacity for them, until their service has
    /// noticed that.
    refused: BTreeMap<SmolStr, ErrorCode>,
    watches: BTreeMap<SubscriptionId, Watch>,
    last_watch: u32,
    /// Messages without a result.
    sends: BTreeMap<SendId, (Mailbox, Message)>,
    last_send: u64,
    mailboxes: Vec<Events>,
    /// The tasks of each [`Priority`].
    queued: [VecDeque<Task>; 2],
    retries: VecDeque<(Time, Task)>,
    is_self_check_pending: bool,
    self_checks_passed: u64,
}

/// For the services.
impl ServiceTopics {
    pub(crate) fn is_sending(&self) -> bool {
        !self.sends.is_empty()
    }

    /// Stores the latest value of a topic, in the share of a user.
    ///
    /// It replaces an earlier body of the topic that is not stored yet. The publish is repeated until it
    /// succeeds, unless there is no capacity for it, see [`ServiceTopics::take_refusal`].
    pub(crate) fn put(&mut self, user: UserId, topic: &SmolStr, body: Vec<u8>, kind: Kind) {
        // A value that is not stored yet has its task already. A second one could overtake it.
        if self.values.insert(topic.clone(), Value { user, body, kind, is_newer: true }).is_none() {
            self.enqueue(Task::Publish(topic.clone()));
        }
    }

    /// Publishes a message once. The mailbox gets the result.
    pub fn send(&mut self, mailbox: Mailbox, message: Message) -> SendId {
        self.last_send += 1;
        let id = SendId(self.last_send);
        self.sends.insert(id, (mailbox, message));
        self.enqueue(Task::Send(id));
        id
    }

    pub fn open_mailbox(&mut self, priority: Priority) -> Mailbox {
        self.mailboxes.push(Events { priority, queue: VecDeque::new() });
        Mailbox(self.mailboxes.len() - 1)
    }

    /// The next event in a mailbox. A watch that has ended has no further events.
    #[inline]
    pub fn poll(&mut self, mailbox: Mailbox) -> Option<Event> {
        loop {
            let event = self.mailboxes[mailbox.0].queue.pop_front()?;
            let Event::Watched { watch, watched } = &event else { return Some(event) };
            if let Some(watch) = self.watches.get_mut(watch) {
                match watched {
                    Watched::Current => watch.is_current = true,
                    Watched::Interrupted => watch.is_current = false,
                    Watched::Message(_) | Watched::Skipped | Watched::Lost => {}
                }
                return Some(event);
            }
        }
    }

    /// Checks that each value and each message has a task. `in_progress` are the tasks that the internal
    /// client has begun.
    pub(super) fn invariants<'a>(&'a self, in_progress: impl Iterator<Item = &'a Task>) {
        let retried = self.retries.iter().map(|(_, task)| task);
        let tasks: BTreeSet<&Task> = self.queued.iter().flatten().chain(retried).chain(in_progress).collect();
        let publishes = self.values.keys().cloned().map(Task::Publish);
        for task in publishes.chain(self.sends.keys().copied().map(Task::Send)) {
            assert!(tasks.contains(&task), "{task:?} is neither queued nor in progress");
        }
    }

    /// Whether nothing that was put to this topic is pending. It is then stored, or was given up for lack of
    /// capacity, which [`ServiceTopics::take_refusal`] tells.
    pub(crate) fn is_stored(&self, topic: &str) -> bool {
        !self.values.contains_key(topic)
    }

    /// The error with which a value was refused since the last call, because there is no capacity for it.
    pub(crate) fn take_refusal(&mut self, topic: &str) -> Option<ErrorCode> {
        self.refused.remove(topic)
    }

    /// Whether presence and connection events may put further values.
    pub(super) fn has_capacity(&self) -> bool {
        self.values.len() < UNSTORED_MAX
    }

    /// Subscribes to the topic or filter `text`, which has to be in one partition. The mailbox gets its
    /// messages from `start` on, until [`ServiceTopics::unwatch`] is called with the returned id.
    pub fn watch(&mut self, mailbox: Mailbox, text: SmolStr, start: WatchStart) -> SubscriptionId {
        // The ids wrap around below that of the system subscription, and a watch may outlive a whole round.
        let id = loop {
            self.last_watch = (self.last_watch + 1) % SubscriptionId::SYSTEM.0;
            if !self.watches.contains_key(&SubscriptionId(self.last_watch)) {
                break SubscriptionId(self.last_watch);
            }
        };
        self.watches
            .insert(id, Watch { text, start, mailbox, phase: WatchPhase::Starting, is_current: false });
        self.enqueue(Task::Subscribe(id));
        id
    }

    /// Whether its service has polled all messages that were retained when the watch began.
    pub(crate) fn is_current(&self, id: SubscriptionId) -> bool {
        self.watches[&id].is_current
    }

    pub fn unwatch(&mut self, id: SubscriptionId) {
        // The task takes its priority from the watch, so it is queued before that is removed.
        self.enqueue(Task::Unsubscribe(id));
        self.watches.remove(&id);
    }

    /// Events have to be polled, and refused tasks repeated.
    pub(super) fn wake(&self) -> Wake {
        let has_events = self.mailboxes.iter().any(|events| !events.queue.is_empty());
        Wake::now_if(has_events).min(Wake::at(self.retries.front().map(|(at, _)| *at)))
    }

    /// Queues a task for the internal client. Those of the readiness probe and the self-check get the queue
    /// that does not wait for its window.
    fn enqueue(&mut self, task: Task) {
        let is_probe = match &task {
            Task::Publish(topic) => self.values[topic].kind == Kind::Probe,
            Task::Send(_) => false,
            Task::Subscribe(id) | Task::Unsubscribe(id) => self
                .watches
                .get(id)
                .is_some_and(|watch| self.mailboxes[watch.mailbox.0].priority == Priority::Probes),
            Task::SelfCheck => true,
        };
        let priority = if is_probe { Priority::Probes } else { Priority::Services };
        self.queued[priority as usize].push_back(task);
    }
}

/// For the internal client. It may still report on a watch that has ended, which is ignored.
impl ServiceTopics {
    /// Whether nothing is put or watched, so that the internal client is not needed.
    pub(crate) fn is_idle(&self) -> bool {
        self.values.is_empty()
            && self.watches.is_empty()
            && self.sends.is_empty()
            && !self.is_self_check_pending
    }

    /// The number of tasks of a priority. Those that are left when nothing is put or watched any more are not
    /// needed.
    pub(crate) fn queued(&self, priority: Priority) -> usize {
        if self.is_idle() { 0 } else { self.queued[priority as usize].len() }
    }

    /// The next task of a priority. It stays the next one until [`ServiceTopics::begin_task`] is called.
    pub fn next_task(&mut self, priority: Priority, now: Time) -> Option<Task> {
        while let Some((_, task)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            self.enqueue(task);
        }
        self.queued[priority as usize].front().cloned()
    }

    /// Removes the task that [`ServiceTopics::next_task`] has returned from its queue.
    pub fn begin_task(&mut self, priority: Priority) {
        if let Some(Task::Publish(topic)) = self.queued[priority as usize].pop_front()
            && let Some(value) = self.values.get_mut(&topic)
        {
            value.is_newer = false;
        }
    }

    /// Queues a self-check. Returns false if the last one is still pending.
    pub(crate) fn begin_self_check(&mut self) -> bool {
        if self.is_self_check_pending {
            return false;
        }
        self.is_self_check_pending = true;
        self.enqueue(Task::SelfCheck);
        true
    }

    pub(crate) const fn handle_self_check_passed(&mut self) {
        self.is_self_check_pending = false;
        self.self_checks_passed += 1;
    }

    pub(crate) const fn self_checks_passed(&self) -> u64 {
        self.self_checks_passed
    }

    /// The message that stores the value of a topic.
    pub(crate) fn value(&self, topic: &SmolStr) -> Message {
        let Value { user, body, kind, .. } = &self.values[topic];
        let (ttl, is_last_value) = match *kind {
            Kind::Message | Kind::Probe => (None, false),
            Kind::Expiring(ttl) => (Some(ttl), false),
            Kind::LastValue(ttl) => (ttl, true),
        };
        let properties =
            Properties { ttl_ms: ttl.map_or(0, ttl_ms), is_last_value, user: *user, ..Properties::default() };
        Message { topic: topic.clone(), properties, body: body.clone(), producer: None }
    }

    pub fn message(&self, send: SendId) -> Message {
        self.sends[&send].1.clone()
    }

    pub fn handle_sent(&mut self, send: SendId, result: SendResult) {
        // A restart may have given the send its result already.
        if let Some((mailbox, _)) = self.sends.remove(&send) {
            self.mailboxes[mailbox.0].queue.push_back(Event::Sent { send, result });
        }
    }

    /// The topic or filter of a watch and its start, unless it has ended.
    pub(crate) fn watched(&self, id: SubscriptionId) -> Option<(SmolStr, Start<'static>)> {
        let watch = self.watches.get(&id)?;
        let start = match watch.start {
            WatchStart::Values => Start::Replay(Replay::Values, Cursors::new(&[])),
            WatchStart::Oldest => Start::First,
        };
        Some((watch.text.clone(), start))
    }

    /// Whether the mailboxes can take further messages. The services empty them without waiting for anything
    /// but their turn.
    pub(crate) fn may_receive(&self) -> bool {
        self.mailboxes.iter().all(|events| events.queue.len() < EVENTS_MAX)
    }

    /// Passes on what has arrived for a watch.
    pub fn handle_watched(&mut self, id: SubscriptionId, watched: Watched) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        if matches!(watched, Watched::Interrupted) {
            watch.phase = WatchPhase::Starting;
        }
        self.mailboxes[watch.mailbox.0].queue.push_back(Event::Watched { watch: id, watched });
    }

    /// A value is stored. If it was replaced in the meantime, the newer one is published next.
    pub(crate) fn handle_stored(&mut self, topic: SmolStr) {
        if self.values[&topic].is_newer {
            self.enqueue(Task::Publish(topic));
        } else {
            self.values.remove(&topic);
        }
    }

    /// There is no capacity for a value. It is not repeated, but a newer one is tried, which may be its
    /// deletion.
    pub(crate) fn handle_full(&mut self, topic: SmolStr, code: ErrorCode) {
        debug!(%topic, ?code, "value of a service is refused for lack of capacity");
        if self.values[&topic].is_newer {
            return self.enqueue(Task::Publish(topic));
        }
        self.values.remove(&topic);
        self.refused.insert(topic, code);
    }

    /// A task was refused, and is repeated after a pause.
    pub(crate) fn retry(&mut self, task: Task, now: Time) {
        debug!(?task, "repeating a refused task of a service");
        if let Task::Subscribe(id) = task {
            self.handle_watched(id, Watched::Interrupted);
        }
        self.retries.push_back((now + RETRY, task));
    }

    /// A watch has started, and its retained messages end at `head`. It starts again after a split, which
    /// means nothing to the service of a watch that is current.
    pub fn handle_started(&mut self, id: SubscriptionId, head: Position) {
        if let Some(watch) = self.watches.get_mut(&id).filter(|watch| watch.phase != WatchPhase::Current) {
            watch.phase = WatchPhase::Replaying(head);
        }
    }

    /// A watch has got everything up to a position.
    pub fn handle_reached(&mut self, id: SubscriptionId, position: Position) {
        if let Some(watch) = self.watches.get_mut(&id)
            && matches!(watch.phase, WatchPhase::Replaying(head) if head <= position)
        {
            watch.phase = WatchPhase::Current;
            self.handle_watched(id, Watched::Current);
        }
    }

    /// The internal client was closed, so that all tasks begin anew.
    pub(crate) fn restart(&mut self) {
        debug!(
            watches = self.watches.len(),
            sends = self.sends.len(),
            "restarting the tasks of the services"
        );
        for watch in self.watches.keys().copied().collect::<Vec<_>>() {
            self.handle_watched(watch, Watched::Interrupted);
        }
        // A send is not repeated, because it may have been stored. Its service decides what to do.
        let unknown = Err(PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::Unknown });
        for send in self.sends.keys().copied().collect::<Vec<_>>() {
            self.handle_sent(send, unknown);
        }
        self.queued = Default::default();
        self.retries = VecDeque::new();
        let publishes = self.values.keys().cloned().map(Task::Publish);
        let subscribes = self.watches.keys().copied().map(Task::Subscribe);
        let self_check = self.is_self_check_pending.then_some(Task::SelfCheck);
        for task in publishes.chain(subscribes).chain(self_check).collect::<Vec<_>>() {
            self.enqueue(task);
        }
    }
}

/// A time to live in the unit of messages, in which 0 means that there is none.
pub fn ttl_ms(ttl: Duration) -> u64 {
    ttl.as_millis().clamp(1, TTL_MS_MAX.into()) as u64
}
