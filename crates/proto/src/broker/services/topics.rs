//! [`ServiceTopics`]: what the services want published and subscribed. The internal client carries it out.
//!
//! There are three operations. *Put* stores the latest value of a topic, and is repeated until it has succeeded. *Send* publishes one
//! message once, and returns the result. *Watch* delivers the
//! retained and the new messages of a topic or filter, and subscribes again after an error. Each service limits the number of its
//! topics.
//!
//! Probes have a queue of their own. The other tasks can fill the window of the internal client while they wait for another node or a
//! disk, and probes do not wait for that window.

use super::client_ids::Check;
use super::groups::GroupKey;
use super::sessions::SessionId;
use crate::broker::base::entry::Properties;
use crate::broker::base::identity::UserId;
use crate::broker::base::wake::Wake;
use crate::broker::mail::command::PublishRefusal;
use crate::class::PartitionId;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::{Cursors, ErrorCode, Generation, Position, Replay, Start, SubscriptionId};
use multibeam_wire::{Outcome, ProducerId};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Pause before a refused request is repeated.
const RETRY: Duration = Duration::from_millis(200);

/// Presence and connection events wait while this many values are not stored yet, so that groups and probes do not wait long.
const UNSTORED_MAX: usize = 128;

/// What a watch is for.
#[derive(Clone, Debug)]
pub(crate) enum Watcher {
    Members(GroupKey),
    Progress(GroupKey, PartitionId),
    /// The progress of a group in all partitions, which is read once.
    Partitions(GroupKey),
    /// The record of a session, which is read once.
    Session(SessionId),
    /// The requests to give up a session.
    Evictions,
    /// The client ids that connections have taken.
    Announcements,
    Probe,
}

/// Who gets the result of a send.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sender {
    Session(SessionId),
    /// A request to give up a session. It names the claim that sends it if that has already taken the record.
    Eviction(Option<SessionId>),
    Announcements,
    /// A client with a transient session, which checks that there is no record.
    Check(Check),
    /// A client that begins a group.
    Member(ConnectionId),
}

/// A message for [`ServiceTopics::send`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub(crate) struct Message {
    pub(crate) topic: SmolStr,
    pub(crate) properties: Properties,
    #[serde(with = "serde_bytes")]
    pub(crate) body: Vec<u8>,
    /// With a producer of its own, the message is stored only once, whichever nodes send it.
    pub(crate) producer: Option<ProducerId>,
}

/// What a watcher is told.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Watched<'a> {
    Message(&'a [u8]),
    /// The watch has delivered all messages that were retained when it began.
    Current,
    /// Messages were replaced by later ones of their topics before the watch got them.
    Skipped,
    /// The partition has lost its messages, or the watch begins again.
    Lost,
}

/// What the internal client has to do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Publish(SmolStr),
    Send(u64),
    Subscribe(SubscriptionId),
    Unsubscribe(SubscriptionId),
    /// A request that the shard answers by itself, which shows that the internal client runs.
    SelfCheck,
}

/// One of the two queues of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// The readiness probe and the self-check. At most one of each is pending, so they skip the window.
    Probes,
    Services,
}

#[derive(Debug)]
struct Watch {
    text: SmolStr,
    watcher: Watcher,
    progress: Progress,
    /// The generation that it reads.
    generation: Generation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Starting,
    /// The retained messages end at this position.
    Replaying(Position),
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
pub(crate) struct ServiceTopics {
    /// Values that are not stored yet. Each has one task, which is queued, in progress, or waits for a retry.
    values: BTreeMap<SmolStr, Value>,
    /// Topics whose values were given up because there is no capacity for them, until their service has noticed that.
    refused: BTreeMap<SmolStr, ErrorCode>,
    watches: BTreeMap<SubscriptionId, Watch>,
    last_watch: u32,
    /// Messages without a result, by number.
    sends: BTreeMap<u64, (Sender, Message)>,
    last_send: u64,
    results: VecDeque<(Sender, Result<(), PublishRefusal>)>,
    /// The tasks of each [`Lane`].
    queued: [VecDeque<Task>; 2],
    retries: VecDeque<(Time, Task)>,
    is_self_check_pending: bool,
    self_checks_passed: u64,
}

/// For the services.
impl ServiceTopics {
    /// Stores the latest value of a topic, in the share of a user.
    pub(super) fn put(&mut self, user: UserId, topic: &SmolStr, body: Vec<u8>, kind: Kind) {
        if self.values.insert(topic.clone(), Value { user, body, kind, is_newer: true }).is_none() {
            self.enqueue(Task::Publish(topic.clone()));
        }
    }

    pub(super) fn send(&mut self, sender: Sender, message: Message) {
        self.last_send += 1;
        self.sends.insert(self.last_send, (sender, message));
        self.enqueue(Task::Send(self.last_send));
    }

    /// The number of sends without a result.
    pub(super) fn sending(&self) -> usize {
        self.sends.len()
    }

    pub(super) fn poll_result(&mut self) -> Option<(Sender, Result<(), PublishRefusal>)> {
        self.results.pop_front()
    }

    /// Checks that each value and each message has a task. `in_progress` are the tasks that the internal client has begun.
    pub(super) fn invariants<'a>(&'a self, in_progress: impl Iterator<Item = &'a Task>) {
        let retried = self.retries.iter().map(|(_, task)| task);
        let tasks: BTreeSet<&Task> = self.queued.iter().flatten().chain(retried).chain(in_progress).collect();
        let publishes = self.values.keys().cloned().map(Task::Publish);
        for task in publishes.chain(self.sends.keys().copied().map(Task::Send)) {
            assert!(tasks.contains(&task), "{task:?} is neither queued nor in progress");
        }
    }

    /// Whether the last value that was put there is stored.
    pub(super) fn is_stored(&self, topic: &str) -> bool {
        !self.values.contains_key(topic)
    }

    /// The error with which a value was refused since the last call, because there is no capacity for it.
    pub(super) fn take_refusal(&mut self, topic: &str) -> Option<ErrorCode> {
        self.refused.remove(topic)
    }

    /// Whether presence and connection events may put further values.
    pub(super) fn has_capacity(&self) -> bool {
        self.values.len() < UNSTORED_MAX
    }

    /// `text` has to be in one partition.
    pub(super) fn watch(&mut self, text: SmolStr, watcher: Watcher) -> SubscriptionId {
        let id = loop {
            self.last_watch = (self.last_watch + 1) % SubscriptionId::SYSTEM.0;
            if !self.watches.contains_key(&SubscriptionId(self.last_watch)) {
                break SubscriptionId(self.last_watch);
            }
        };
        self.watches
            .insert(id, Watch { text, watcher, progress: Progress::Starting, generation: Generation(0) });
        self.enqueue(Task::Subscribe(id));
        id
    }

    /// Whether the watch has delivered all messages that were retained when it began.
    pub(super) fn is_current(&self, id: SubscriptionId) -> bool {
        self.watches[&id].progress == Progress::Current
    }

    /// The generation of the partition that a watch reads. The routes of this node may be older or newer than that.
    pub(super) fn generation(&self, id: SubscriptionId) -> Generation {
        self.watches[&id].generation
    }

    pub(super) fn unwatch(&mut self, id: SubscriptionId) {
        self.enqueue(Task::Unsubscribe(id));
        self.watches.remove(&id);
    }

    pub(super) fn watcher(&self, id: SubscriptionId) -> Option<Watcher> {
        self.watches.get(&id).map(|watch| watch.watcher.clone())
    }

    /// Results have to be passed on, and refused tasks repeated.
    pub(super) fn wake(&self) -> Wake {
        Wake::now_if(!self.results.is_empty()).min(Wake::at(self.retries.front().map(|(at, _)| *at)))
    }

    fn enqueue(&mut self, task: Task) {
        let is_probe = match &task {
            Task::Publish(topic) => self.values[topic].kind == Kind::Probe,
            Task::Send(_) => false,
            Task::Subscribe(id) | Task::Unsubscribe(id) => {
                self.watches.get(id).is_some_and(|watch| matches!(watch.watcher, Watcher::Probe))
            }
            Task::SelfCheck => true,
        };
        let lane = if is_probe { Lane::Probes } else { Lane::Services };
        self.queued[lane as usize].push_back(task);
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

    /// The number of tasks in a lane. Those that are left when nothing is put or watched any more are not needed.
    pub(crate) fn queued(&self, lane: Lane) -> usize {
        if self.is_idle() { 0 } else { self.queued[lane as usize].len() }
    }

    /// The next task of a lane. It stays the next one until [`ServiceTopics::begin_task`] is called.
    pub(crate) fn next_task(&mut self, lane: Lane, now: Time) -> Option<Task> {
        while let Some((_, task)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            self.enqueue(task);
        }
        self.queued[lane as usize].front().cloned()
    }

    pub(crate) fn begin_task(&mut self, lane: Lane) {
        if let Some(Task::Publish(topic)) = self.queued[lane as usize].pop_front()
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

    pub(crate) fn message(&self, send: u64) -> Message {
        self.sends[&send].1.clone()
    }

    pub(crate) fn handle_sent(&mut self, send: u64, result: Result<(), PublishRefusal>) {
        self.results.extend(self.sends.remove(&send).map(|(sender, _)| (sender, result)));
    }

    /// The topic or filter of a watch and its start, unless it has ended.
    pub(crate) fn watched(&self, id: SubscriptionId) -> Option<(SmolStr, Start<'static>)> {
        let watch = self.watches.get(&id)?;
        let start = match watch.watcher {
            Watcher::Progress(..) | Watcher::Partitions(_) | Watcher::Session(_) => {
                Start::Replay(Replay::Values, Cursors::new(&[]))
            }
            Watcher::Members(_) | Watcher::Evictions | Watcher::Probe => Start::First,
            Watcher::Announcements => Start::New,
        };
        Some((watch.text.clone(), start))
    }

    pub(crate) fn handle_stored(&mut self, topic: SmolStr) {
        if self.values[&topic].is_newer {
            self.enqueue(Task::Publish(topic));
        } else {
            self.values.remove(&topic);
        }
    }

    /// There is no capacity for a value. It is not repeated, but a newer one is tried, which may be its deletion.
    pub(crate) fn handle_full(&mut self, topic: SmolStr, code: ErrorCode) {
        if self.values[&topic].is_newer {
            return self.enqueue(Task::Publish(topic));
        }
        self.values.remove(&topic);
        self.refused.insert(topic, code);
    }

    /// A task was refused, and is repeated after a pause.
    pub(crate) fn retry(&mut self, task: Task, now: Time) {
        if let Task::Subscribe(id) = task
            && let Some(watch) = self.watches.get_mut(&id)
        {
            watch.progress = Progress::Starting;
        }
        self.retries.push_back((now + RETRY, task));
    }

    /// A watch has started, and its retained messages end at `head`.
    pub(crate) fn handle_started(&mut self, id: SubscriptionId, head: Position) {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.progress = Progress::Replaying(head);
        }
    }

    /// A watch has got everything up to a position. Returns whether that has made it current.
    pub(crate) fn advance(&mut self, id: SubscriptionId, position: Position) -> bool {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.generation = position.generation;
        }
        let is_replayed =
            |watch: &&mut Watch| matches!(watch.progress, Progress::Replaying(head) if head <= position);
        self.watches
            .get_mut(&id)
            .filter(is_replayed)
            .map(|watch| watch.progress = Progress::Current)
            .is_some()
    }

    /// The internal client was closed, so that all tasks begin anew. Returns the watches.
    pub(crate) fn restart(&mut self) -> Vec<SubscriptionId> {
        self.watches.values_mut().for_each(|watch| watch.progress = Progress::Starting);
        let unknown = Err(PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::Unknown });
        self.results
            .extend(std::mem::take(&mut self.sends).into_values().map(|(sender, _)| (sender, unknown)));
        self.queued = Default::default();
        self.retries = VecDeque::new();
        let publishes = self.values.keys().cloned().map(Task::Publish);
        let subscribes = self.watches.keys().copied().map(Task::Subscribe);
        let self_check = self.is_self_check_pending.then_some(Task::SelfCheck);
        for task in publishes.chain(subscribes).chain(self_check).collect::<Vec<_>>() {
            self.enqueue(task);
        }
        self.watches.keys().copied().collect()
    }
}

/// A time to live in the unit of messages, in which 0 means that there is none.
pub(crate) fn ttl_ms(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX).max(1)
}
