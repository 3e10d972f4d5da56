//! Requests to publish: takes the messages of clients, other shards and other nodes, and returns their
//! results.
//!
//! A [`PublishRequest`] has one message, or one for each of its keys. Its shard has reserved a reply slot for
//! it in the ring from this shard, so the results can always be sent. Those slots are few, so a request that
//! takes long frees its slot early, and its results then wait here until the ring has capacity.
//!
//! Publishes that go to the disk, are large, or have several keys are expensive. The publish queue lets only
//! a limited amount of those of one user into the partitions at a time, and queues the rest.

use super::publish_queue::Entering;
use super::state::{self, EndedPublish, Partition};
use super::{Origin, Partitions};
use crate::commands::command::{
    Attempt, Predecessor, PublishRefusal, PublishRequest, PublishResult, ShardCommand,
};
use crate::commands::peer_message::ForwardResult;
use crate::console::topic_for_log;
use crate::numbers::RequestNumber;
use crate::turn::work;
use multibeam_model::class::{PartitionId, Storage};
use multibeam_model::entry::{Entry, PropertiesRef};
use multibeam_model::identity::ClientId;
use multibeam_model::ids::LogSlot;
use multibeam_model::{ConnectionId, ShardId, Time};
use multibeam_wire::{ErrorCode, Offset, Outcome, ProducerId, Publish, fill_template};
use slab::Slab;
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Where the messages of a topic are stored.
#[derive(Clone, Copy)]
pub struct Target {
    /// The log of the topic, if this shard has one. It is only valid until logs are removed.
    log: Option<LogSlot>,
    pub(crate) partition: PartitionId,
    pub home: ShardId,
}

/// The result of a publish for a client of this shard.
#[derive(Debug)]
#[must_use]
pub enum Reply {
    /// The result of a publish that was taken with `Partitions::store`.
    One(ConnectionId, RequestNumber, PublishResult),
    /// A request with its results: a publish, or those of its keys that have one home shard.
    Request(Box<PublishRequest>),
}

/// The publish of a client of this shard, with what the shard knows about its sender.
pub struct LocalPublish<'a> {
    pub(crate) producer: ProducerId,
    pub(crate) properties: PropertiesRef<'a>,
    pub(crate) publish: &'a Publish<'a>,
    pub(crate) predecessor: Option<Predecessor>,
}

impl Partitions<'_> {
    /// Where the messages of a topic are stored.
    pub fn target(&self, topic: &str) -> Target {
        self.known_target(topic).unwrap_or_else(|| self.new_target(topic))
    }

    /// Target of a topic that has a log on this shard, which saves matching it against the classes.
    #[inline]
    pub(crate) fn known_target(&self, topic: &str) -> Option<Target> {
        let slot = self.logs.find_topic(topic)?;
        let log = &self.logs[slot];
        Some(Target { log: Some(slot), partition: log.partition, home: log.home })
    }

    /// Target of any topic, according to the classes.
    pub(crate) fn new_target(&self, topic: &str) -> Target {
        let partition = self.turn.config.classes.partition_of(topic);
        Target { log: None, partition, home: partition.home(self.turn.setup.shards) }
    }

    /// An owned name for the topic of a target. Long names are shared with the log of the topic.
    #[inline]
    pub(crate) fn topic_name(&self, target: Target, topic: &str) -> SmolStr {
        target.log.map_or_else(|| topic.into(), |slot| self.logs[slot].text.clone())
    }

    /// Takes the publish of a client of this shard, which is the home shard of its topic. `origin` gets the
    /// result after a later commit.
    pub(crate) fn store(&mut self, target: Target, local: LocalPublish<'_>, origin: Origin, now: Time) {
        let LocalPublish { producer, properties, publish, predecessor } = local;
        self.turn.work += work::of_bytes(publish.body.len());
        let topic = self.topic_name(target, publish.topic);
        let entry = self.outbox.entries().fill(|entry| {
            entry.producer = producer;
            entry.number = publish.number;
            entry.ingress = now.into();
            entry.topic = topic;
            entry.properties.set(properties);
            entry.body.set(publish.body);
        });
        let attempt = Attempt { retry_of: publish.retry_of, predecessor, ..Attempt::default() };
        // An expensive publish is charged to a window of its user, and so always comes as a request.
        let is_expensive = false;
        let allowance = self.turn.config.publish_allowance();
        let publish = |entry| state::Publish::new(entry, attempt, origin, now, now).with_allowance(allowance);
        self.admit(target.partition, entry, publish, is_expensive, now);
    }

    /// Takes a publish that another node has forwarded. It has passed the publish queue of that node.
    pub fn store_entry(
        &mut self,
        partition: PartitionId,
        mut entry: Arc<Entry>,
        attempt: Attempt,
        origin: Origin,
        now: Time,
    ) {
        self.hide_sender(partition, &mut entry);
        let publish = state::Publish::new(entry, attempt, origin, now, now);
        self.enter(partition, publish.with_allowance(self.turn.config.publish_allowance()));
    }

    /// Removes the sender from a message whose class does not show it to subscribers.
    #[inline]
    fn hide_sender(&self, partition: PartitionId, entry: &mut Arc<Entry>) {
        if !entry.properties.sender.is_empty() && self.turn.config.classes.class(partition.class).hide_sender
        {
            Arc::make_mut(entry).properties.sender.clear();
        }
    }

    /// Passes a publish of this node to its partition, or leaves it in the publish queue until it is its
    /// user's turn. After a switch of the classes it may be held first, see `reroute`. `publish` builds it
    /// from its entry. It is called late, because a publish is expensive to move.
    #[inline]
    pub(super) fn admit(
        &mut self,
        partition: PartitionId,
        mut entry: Arc<Entry>,
        publish: impl FnOnce(Arc<Entry>) -> state::Publish,
        is_expensive: bool,
        now: Time,
    ) {
        if self.state.rerouting.holds(partition, &self.turn.config.classes) {
            return self.state.rerouting.hold(Entering { partition, publish: publish(entry), is_expensive });
        }
        self.hide_sender(partition, &mut entry);
        // The node's own messages have one producer whatever their users, so they must stay in order. Their
        // services are fair themselves.
        if (!is_expensive && self.state.publish_queue.is_empty()) || entry.topic.starts_with('$') {
            let (opened, log) = self.prepare_to_enter(partition, &entry, now);
            opened.queue_publish(publish(entry), log);
        } else {
            self.pass_through_publish_queue(partition, publish(entry), is_expensive);
        }
    }

    /// The part of [`Partitions::admit`] for a publish that may have to wait for its user's turn.
    fn pass_through_publish_queue(
        &mut self,
        partition: PartitionId,
        publish: state::Publish,
        is_expensive: bool,
    ) {
        let now = publish.received_at;
        let storage = if self.turn.is_on_disk(partition.class) { Storage::Disk } else { Storage::Memory };
        let queue = (publish.entry.properties.user, storage);
        self.state.open(partition, self.turn, now);
        // Without a leader it would keep its part of the quantum for seconds, and so delay its user in
        // healthy partitions.
        let is_expensive = is_expensive && self.has_leader(partition);
        let entering = Entering { partition, publish, is_expensive };
        if let Some(entering) = self.state.publish_queue.admit(queue, entering, now) {
            self.enter(partition, entering.publish);
        } else if !is_expensive && self.has_too_many_publishes() {
            // No window bounds cheap publishes, so they have to go on to their partitions, which refuse what
            // they can't take.
            self.state.publish_queue.flush(queue);
        }
    }

    /// Passes the publishes whose turn has come from the publish queue to their partitions, until one is
    /// refused for a client of this shard or the work of the turn reaches `work_max`. Returns the reply for
    /// that client, and has to be called again then. A publish is refused if it has waited for too long, or
    /// if its topic has moved.
    pub fn poll_publish_queue(&mut self, work_max: u64, now: Time) -> Option<Reply> {
        while self.turn.work < work_max
            && let Some(entering) = self.state.publish_queue.poll(now)
        {
            self.turn.work += work::MATCH;
            let Entering { partition, ref publish, .. } = entering;
            // The first classes of the cluster may have moved its topic while it waited.
            let has_moved = self.target(&publish.entry.topic).partition != partition;
            if !has_moved && !publish.is_overdue(now) {
                self.enter(partition, entering.publish);
                continue;
            }
            debug!(%partition, has_moved, "a publish leaves the publish queue without entering its partition");
            let has_waited_for_disk = !has_moved && self.turn.is_on_disk(partition.class);
            let code = if has_waited_for_disk { ErrorCode::DiskStalled } else { ErrorCode::Offline };
            if let Some(reply) = self.refuse_outside(entering, code) {
                return Some(reply);
            }
        }
        None
    }

    /// As [`Partitions::refuse`], for a publish that is not in the queue of a partition.
    pub(super) fn refuse_outside(&mut self, entering: Entering, code: ErrorCode) -> Option<Reply> {
        // `finish` subtracts the bytes of every publish from those in the partitions.
        self.state.publish_bytes += entering.publish.entry.bytes();
        self.refuse(entering.partition, entering.publish, code)
    }

    /// Queues a publish in its partition, which is opened if needed. It is appended or forwarded later in the
    /// turn.
    fn enter(&mut self, partition: PartitionId, publish: state::Publish) {
        let (opened, log) = self.prepare_to_enter(partition, &publish.entry, publish.received_at);
        opened.queue_publish(publish, log);
    }

    /// Charges a publish, and queues its partition for the commits of the turn. Returns the partition, in
    /// which the caller has to queue the publish, and the likely slot of its topic log.
    #[inline(always)]
    fn prepare_to_enter(&mut self, id: PartitionId, entry: &Entry, now: Time) -> (&mut Partition, LogSlot) {
        self.state.publish_bytes += entry.bytes();
        // The topic was usually looked up just before. A wrong slot does no harm, because it is only a hint.
        let log = self.logs.recent();
        if self.state.expected.last() != Some(&log) {
            self.state.expected.push(log);
        }
        self.state.open(id, self.turn, now);
        (self.state.queue_commit_and_borrow(id), log)
    }

    /// Takes the messages of a request. It is returned to `from` once all have a result. A request without
    /// keys has one message. Otherwise its topic is a template, and each key gives one message.
    pub fn store_request(&mut self, from: ShardId, mut request: Box<PublishRequest>, now: Time) {
        let own = self.turn.setup.id;
        let slot = self.state.requests.vacancy();
        let message_count = request.keys.len().max(1);
        self.turn.work += work::MESSAGE * request.keys.len() as u64;
        // Each of these placeholders is replaced before the request is returned.
        let placeholder = Err(PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::Unknown });
        request.results.clear();
        request.results.resize(message_count, placeholder);
        let PublishRequest { producer, retry_of, ref predecessors, ref properties, ref mut body, .. } =
            *request;
        let accepted_at = request.accepted_at;
        // The publisher's shard has charged exactly the expensive requests to a window of their user.
        let is_expensive = request.window_charge.is_some();
        // Messages whose topic has another home shard, because only one of the two shards has replaced the
        // classes of the node's file by those of the cluster.
        let mut moved = Vec::new();
        let mut store = |topic: &str, number: u64, index: u32| {
            let mut target = self.target(topic);
            // A message from before a switch has to queue up after the earlier ones in its former partition.
            if let Some(source) = self.state.rerouting.source_of(topic, from, &self.turn.config.classes) {
                target.partition = source;
                target.home = source.home(self.turn.setup.shards);
            }
            if target.home != own {
                return moved.push((target.partition, index));
            }
            self.turn.work +=
                if body.shared().is_some() { work::MESSAGE } else { work::of_bytes(body.len()) };
            let topic = self.topic_name(target, topic);
            let entry = self.outbox.entries().fill(|entry| {
                entry.producer = producer;
                entry.number = number;
                entry.ingress = now.into();
                entry.topic = topic;
                entry.properties.set(properties.borrowed());
                // A single message can take the buffer of the request, which saves a copy.
                if message_count == 1 { entry.take_body(body) } else { entry.body.set_from(body) }
            });
            let attempt = Attempt {
                retry_of,
                is_resent_by_node: false,
                sent_after: Offset(0),
                predecessor: predecessors.get(index as usize).copied().flatten(),
            };
            let origin = Origin::Request { slot, index };
            let allowance = self.turn.config.publish_allowance();
            let publish = |entry| {
                state::Publish::new(entry, attempt, origin, accepted_at, now).with_allowance(allowance)
            };
            self.admit(target.partition, entry, publish, is_expensive, now);
        };
        if request.keys.is_empty() {
            store(&request.topic, request.number, 0);
        }
        let mut topic = String::new();
        for (index_in_request, (index_in_publish, key)) in (0..).zip(&request.keys) {
            let checked = fill_template(&request.topic, key, &mut topic);
            debug_assert!(checked.is_ok(), "{key:?} was checked");
            // Each key has its own sequence number, because two of them may belong to one partition.
            store(&topic, request.number + *index_in_publish as u64, index_in_request);
        }
        let reply_slot = if from == own { ReplySlot::NotNeeded } else { ReplySlot::Held };
        self.state.requests.insert(PendingRequest { from, request, missing: message_count, reply_slot }, now);
        // These are refused only now, because a result needs its request to be in the table.
        for (partition, index) in moved {
            debug!(%partition, shard = from.0, "refusing a publish whose topic has another home shard");
            let refusal = PublishRefusal::of_attempt(ErrorCode::Offline, retry_of.is_some());
            let reply = self.route_result(partition, Origin::Request { slot, index }, Err(refusal));
            assert!(reply.is_none(), "a client of this shard has used the same classes");
        }
    }

    /// Ends a publish that was stored, or will not be. Returns the reply if a client of this shard is waiting
    /// for it. This frees its memory and its part of the user's quantum. A result for another shard or node
    /// goes to the outbox.
    #[inline(always)]
    pub(super) fn finish(
        &mut self,
        partition: PartitionId,
        EndedPublish { entry, origin, charge }: EndedPublish,
        result: PublishResult,
    ) -> Option<Reply> {
        if let Err(refusal) = result {
            log_refusal(partition, &entry, refusal);
            // Only the node of the publisher reroutes its later messages.
            if !matches!(origin, Origin::Peer { .. }) {
                self.state.rerouting.refusals.record(
                    entry.producer,
                    entry.number,
                    refusal.code,
                    self.turn.now,
                );
            }
        }
        self.state.publish_bytes -= entry.bytes();
        if let Some(charge) = charge {
            self.state.publish_queue.release(charge, &entry);
        }
        self.outbox.entries().release(entry);
        self.route_result(partition, origin, result)
    }

    /// Sends a result to another shard or node, or returns it if it is for a client of this shard. A request
    /// is only answered with the result of its last message.
    #[inline(always)]
    pub(super) fn route_result(
        &mut self,
        partition: PartitionId,
        origin: Origin,
        result: PublishResult,
    ) -> Option<Reply> {
        match origin {
            Origin::Client(id, request) => return Some(Reply::One(id, request, result)),
            Origin::Request { slot, index } => {
                let PendingRequest { from, request, reply_slot, .. } =
                    self.state.requests.settle(slot, index, result)?;
                match reply_slot {
                    ReplySlot::NotNeeded => return Some(Reply::Request(request)),
                    ReplySlot::Held => self.outbox.send_to_shard(from, ShardCommand::Published(request)),
                    ReplySlot::Freed => {
                        self.state.requests.late_results[usize::from(from.0)].push_back(request);
                        self.send_late_results(from);
                    }
                }
            }
            Origin::Rerouted(ticket) => return self.redeem(ticket, result),
            Origin::Peer { node, link, number } => {
                let result = match result {
                    Ok(stored) => ForwardResult::Stored(stored.position, stored.replicas),
                    Err(PublishRefusal { code, outcome }) => ForwardResult::Refused {
                        code: code as u16,
                        is_not_stored: outcome == Outcome::NotStored,
                    },
                };
                self.outbox.return_result(node, link, partition, number, result);
            }
        }
        None
    }

    /// Frees the reply slot of a request, so that its shard can publish to other partitions meanwhile.
    pub(super) fn free_reply_slot(&mut self, slot: u32) {
        if let Some(from) = self.state.requests.free_reply_slot(slot) {
            self.outbox.send_to_shard(from, ShardCommand::PublishWaits);
        }
    }

    /// Whether the publishes without a result exceed their memory, or approach it during a switch.
    pub(crate) fn has_too_many_publishes(&self) -> bool {
        self.turn.config.publishes_budget().is_short(self.state.budgeted_bytes())
            || self.state.holds_publishers_back(self.turn)
    }

    /// Frees the reply slots of requests that take longer than usual, whatever they wait for.
    pub fn free_old_reply_slots(&mut self, now: Time) {
        while let Some(request) = self.state.requests.pop_old(now) {
            if self.has_too_many_publishes() {
                // A free slot would let in further publishes. Holding it makes the clients of that shard
                // wait.
                self.state.requests.recent.push_back(RecentRequest { since: now, ..request });
            } else {
                self.free_reply_slot(request.slot);
            }
        }
    }

    /// Sends results whose reply slot was freed, while the ring has free slots.
    pub fn send_late_results(&mut self, to: ShardId) {
        let results = &mut self.state.requests.late_results[usize::from(to.0)];
        while let Some(request) = results.pop_front_if(|_| self.outbox.quotas_mut().take(to)) {
            self.outbox.send_to_shard(to, ShardCommand::PublishedLate(request));
        }
    }

    /// Another shard has announced that the result of a request comes late.
    pub fn expect_late_result(&mut self) {
        self.state.requests.late_awaited += 1;
    }

    /// Such a result has arrived.
    pub fn count_late_result(&mut self) {
        self.state.requests.late_awaited -= 1;
    }
}

#[cold]
fn log_refusal(partition: PartitionId, entry: &Entry, refusal: PublishRefusal) {
    debug!(
        %partition,
        publisher = %ClientId::from(entry.producer),
        number = entry.number,
        topic = topic_for_log(&entry.topic),
        code = ?refusal.code,
        outcome = ?refusal.outcome,
        "refusing a publish"
    );
}

/// A request of a shard whose messages have no result yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    from: ShardId,
    request: Box<PublishRequest>,
    /// Messages without a result.
    missing: usize,
    reply_slot: ReplySlot,
}

/// Whether a request has a slot for its results in the ring to its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplySlot {
    /// It comes from this shard, so its results use no ring.
    NotNeeded,
    /// Its shard has reserved a slot, so the results can be sent at any time.
    Held,
    /// Its shard was told to use that slot for other requests, so the results come late.
    Freed,
}

/// A request of another shard that may still hold its reply slot.
#[derive(Clone, Copy, Debug)]
struct RecentRequest {
    /// When it has arrived, or was last allowed to keep its reply slot.
    since: Time,
    /// Its index in [`PendingRequests::slots`].
    slot: u32,
    /// Tells it from a later request in the same slot.
    number: u64,
}

/// Requests that take longer free their reply slots.
pub(super) const REPLY_SLOT_MAX: Duration = Duration::from_millis(20);

/// Pending requests by slot. Each has a reply slot, or counts against the bytes of waiting publishes.
#[derive(Debug)]
pub(super) struct PendingRequests {
    /// Each request with its number.
    slots: Slab<(u64, PendingRequest)>,
    next_number: u64,
    /// Requests of other shards in the order in which they came. Some have ended.
    recent: VecDeque<RecentRequest>,
    /// For each thread: results of requests whose reply slot was freed before.
    late_results: Vec<VecDeque<Box<PublishRequest>>>,
    /// Requests of this shard to others whose results come late.
    late_awaited: usize,
}

impl PendingRequests {
    pub(super) fn new(threads: usize) -> Self {
        let late_results = vec![VecDeque::new(); threads];
        Self { slots: Slab::new(), next_number: 0, recent: VecDeque::new(), late_results, late_awaited: 0 }
    }

    pub(super) const fn awaits_late_results(&self) -> bool {
        self.late_awaited > 0
    }

    /// The slot of the next request.
    fn vacancy(&self) -> u32 {
        self.slots.vacant_key() as u32
    }

    /// Stores a request in the slot that [`PendingRequests::vacancy`] returns. One that holds a reply slot is
    /// also listed in `recent`, so that this can be freed if it takes long.
    fn insert(&mut self, request: PendingRequest, now: Time) {
        let slot = self.vacancy();
        let number = self.next_number;
        self.next_number += 1;
        if request.reply_slot == ReplySlot::Held {
            self.recent.push_back(RecentRequest { since: now, slot, number });
        }
        self.slots.insert((number, request));
    }

    /// When [`PendingRequests::pop_old`] has to be called.
    pub(super) fn next_check(&self) -> Option<Time> {
        self.recent.front().map(|oldest| oldest.since + REPLY_SLOT_MAX)
    }

    /// The next request that takes longer than usual. Those that have ended meanwhile are dropped from
    /// `recent`.
    fn pop_old(&mut self, now: Time) -> Option<RecentRequest> {
        while let Some(old) = self.recent.pop_front_if(|oldest| oldest.since + REPLY_SLOT_MAX <= now) {
            if let Some((number, _)) = self.slots.get(old.slot as usize)
                && *number == old.number
            {
                return Some(old);
            }
        }
        None
    }

    /// Sets the result of one message. Returns the request if it was the last.
    fn settle(&mut self, slot: u32, index: u32, result: PublishResult) -> Option<PendingRequest> {
        let (_, pending) = &mut self.slots[slot as usize];
        pending.request.results[index as usize] = result;
        pending.missing -= 1;
        (pending.missing == 0).then(|| self.slots.remove(slot as usize).1)
    }

    /// Frees the reply slot of a request, unless it has none. Returns the shard that has to be told.
    fn free_reply_slot(&mut self, slot: u32) -> Option<ShardId> {
        let (_, request) = self.slots.get_mut(slot as usize)?;
        if request.reply_slot != ReplySlot::Held {
            return None;
        }
        request.reply_slot = ReplySlot::Freed;
        Some(request.from)
    }

    /// Frees the table if no request is pending.
    pub(super) fn release_memory(&mut self) {
        if self.slots.is_empty() {
            self.slots = Slab::new();
            self.recent = VecDeque::new();
        }
    }
}
