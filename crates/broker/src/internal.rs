//! [`Internal`]: the client without a socket through which a shard itself publishes and subscribes, for its
//! services.
//!
//! It is the second protocol on the [`Broker`] interface, and the smallest example of one. It has no
//! encoding, and acknowledges each delivery at once.
//!
//! It also runs the shard's self-check for the watchdog: a request that the broker refuses without asking
//! another node or a disk. It skips the window for requests, but otherwise waits for whatever stalls this
//! client, and its answer comes in the usual way.

use crate::clients::requests::Answer;
use crate::clients::{ClientView, ClientsState, Stall};
use crate::commands::command::PublishRefusal;
use crate::commands::self_checks::{PendingCheck, SelfChecks};
use crate::config::ShardConfig;
use crate::interface::{Author, Broker, Halted};
use crate::numbers::RequestNumber;
use crate::services::topics::{Message, Priority, SendResult, Task, Watched};
use crate::services::{Services, ServicesState};
use crate::subscription::delivery::{Blocked, Offered, Sink, Stop};
use crate::subscription::lookahead::Gap;
use crate::subscription::outgoing::{CursorView, Outgoing};
use crate::turn::wake::Wake;
use crate::turn::work;
use multibeam_model::identity::ordinary_producer;
use multibeam_model::ids::EXTRA_SLOT;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, Time};
use multibeam_random::mix;
use multibeam_wire::{
    CloseCode, ErrorCode, GapReason, Headers, Position, Publish, Subscribe, SubscriptionId,
};
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};
use tracing::debug;

/// The state that [`Internal`] works on.
#[derive(Debug, Default)]
pub struct InternalState {
    /// Counts its connections. It is only connected while the services need it.
    generation: u32,
    /// It was touched, and has to run in the next turn.
    is_due: bool,
    /// The sequence number of its last message.
    last_number: u64,
    /// Publishes that are not done, in order.
    publishes: VecDeque<(RequestNumber, Task)>,
    /// The request of each subscription. A refusal refers to it, and may come long after the subscription has
    /// started.
    subscriptions: BTreeMap<SubscriptionId, RequestNumber>,
    /// The request of the self-check, until it is answered.
    self_check: Option<RequestNumber>,
}

/// The internal client of a shard, with the services that use it.
pub struct Internal<'a> {
    pub state: &'a mut InternalState,
    pub services: Services<'a>,
}

impl InternalState {
    const fn id(&self) -> ConnectionId {
        ConnectionId { slot: EXTRA_SLOT, generation: self.generation }
    }

    /// It may have output, or may send requests again.
    pub fn handle_touched(&mut self) {
        self.is_due = !mutations::on(Mutation::InternalClientNotWoken);
    }

    /// It has to run if it was touched, or if the services have queued a task that it can take.
    pub fn wake(&self, clients: &ClientsState, services: &ServicesState, config: &ShardConfig) -> Wake {
        let client = clients.view(self.id(), config);
        let may_send = |priority| {
            services.queued(priority) > 0 && client.is_none_or(|client| takes_tasks(client, priority))
        };
        Wake::earliest([
            Wake::now_if(self.is_due || may_send(Priority::Probes) || may_send(Priority::Services)),
            Wake::at(client.and_then(ClientView::request_deadline)),
        ])
    }

    fn take_publish(&mut self, request: RequestNumber) -> Option<Task> {
        let index = self.publishes.iter().position(|(open, _)| *open == request)?;
        self.publishes.remove(index).map(|(_, task)| task)
    }

    /// The publishes that have no result yet. For checks.
    pub fn publishes(&self) -> impl Iterator<Item = &Task> {
        self.publishes.iter().map(|(_, task)| task)
    }

    pub fn invariants(&self, clients: &ClientsState) {
        let mut subs = clients.get(self.id()).into_iter().flat_map(|client| client.cursors.iter());
        assert!(
            subs.all(|(_, sub)| self.subscriptions.contains_key(&sub.id)),
            "the internal client has lost a subscription"
        );
    }
}

impl Internal<'_> {
    fn broker(&mut self) -> Broker<'_> {
        Broker::new(self.services.reborrow())
    }

    /// Passes answers and messages on to the services, as far as its share of the turn allows. Called in each
    /// turn before the services run. It does nothing unless the client was touched or one of its publishes is
    /// overdue.
    pub fn receive(&mut self, now: Time) {
        let id = self.state.id();
        let was_touched = std::mem::take(&mut self.state.is_due);
        let broker = self.broker();
        // The client is only connected while the services need it.
        let Some(client) = broker.find_client(id) else { return };
        let has_overdue_request = || client.request_deadline().is_some_and(|at| at <= now);
        if !was_touched && !has_overdue_request() {
            return;
        }
        self.broker().expire_requests(id, now);
        self.receive_answers(id, now);
        self.receive_receipts(id, now);
        let work_max = self.services.turn.end_of_share();
        // If it stops before it has all deliveries, nothing would touch it again, so it marks itself as due.
        while !self.state.is_due {
            // The mailboxes of the services are full, and have to be emptied first.
            if !self.services.state.topics_mut().may_receive() {
                self.state.is_due = true;
            } else if self.receive_delivery(id, now) {
                self.state.is_due = self.services.turn.work >= work_max;
            } else {
                break;
            }
        }
        self.broker().end_output(id, now);
        // It has no socket whose close would remove it.
        if self.broker().find_client(id).is_some_and(|client| client.close_code().is_some()) {
            self.disconnect();
        }
    }

    /// Takes all queued answers, and tells the services which subscriptions have started and which requests
    /// were refused.
    fn receive_answers(&mut self, id: ConnectionId, now: Time) {
        loop {
            let mut broker = self.broker();
            let mut out = broker.outgoing(id, now);
            let Some(answer) = out.take_answer() else { return };
            match answer {
                Answer::Subscribed { subscription, .. } => {
                    // If the partition is out of reach, there is another answer when it starts.
                    let started = out.cursors_of(subscription).find_map(|cursor| out.started(cursor.sub));
                    if let Some(started) = started {
                        let topics = self.services.state.topics_mut();
                        topics.handle_started(subscription, started.head);
                        topics.handle_reached(subscription, started.from);
                    }
                }
                Answer::Refused { request, code, outcome } => {
                    self.handle_refusal(request, PublishRefusal { code, outcome }, now)
                }
                Answer::Connected { .. }
                | Answer::Authorized
                | Answer::SubscriptionAuthorized { .. }
                | Answer::Unsubscribed { .. }
                | Answer::Results { .. } => {
                    // It has no handshake and no token, and never publishes with keys.
                    unreachable!("the internal client got {answer:?}")
                }
            }
        }
    }

    /// Takes the receipts of the publishes that were stored, and passes them to the services. Receipts arrive
    /// in any order, so a publish that waits for a dead node or a slow disk holds up the result of no other.
    fn receive_receipts(&mut self, id: ConnectionId, now: Time) {
        loop {
            let mut broker = self.broker();
            let mut out = broker.outgoing(id, now);
            let Some(receipt) = out.client().receipts().next().copied() else { return };
            out.receipts_sent(1);
            for step in 0..receipt.count {
                let task = self.state.take_publish(receipt.first.plus(step));
                let task = task.expect("a receipt is for a publish in progress");
                self.handle_result(task, Ok(receipt.stored.position.generation), now);
            }
        }
    }

    /// Passes the result of a publish to the service that has asked for it. A value that was not stored is
    /// retried, unless there is no space for it. A [`Task::Publish`] stores a last value. A [`Task::Send`] is
    /// a single message, whose service gets any result and decides itself.
    fn handle_result(&mut self, publish: Task, result: SendResult, now: Time) {
        let topics = self.services.state.topics_mut();
        match (publish, result.map_err(|refusal| refusal.code)) {
            (Task::Send(send), _) => topics.handle_sent(send, result),
            (Task::Publish(topic), Ok(_)) => topics.handle_stored(topic),
            (Task::Publish(topic), Err(code @ ErrorCode::ValuesFull)) => topics.handle_full(topic, code),
            (task, _) => topics.retry(task, now),
        }
    }

    /// Finds out whether a refusal is for the self-check, a publish or a subscription. It is for none of them
    /// if the subscription has ended since.
    fn handle_refusal(&mut self, request: RequestNumber, refusal: PublishRefusal, now: Time) {
        if self.state.self_check.take_if(|check| *check == request).is_some() {
            self.services.state.topics_mut().handle_self_check_passed();
        } else if let Some(task) = self.state.take_publish(request) {
            self.handle_result(task, Err(refusal), now);
        } else if let Some((subscription, _)) =
            { self.state.subscriptions.extract_if(.., |_, subscribed| *subscribed == request).next() }
        {
            debug!(
                subscription = subscription.0,
                code = refusal.code.label(),
                "retrying a subscription of the internal client"
            );
            self.services.state.topics_mut().retry(Task::Subscribe(subscription), now);
        }
    }

    /// Takes the next gaps and message of the first pending subscription. Returns false if no subscription is
    /// pending. It also returns false after closing a client that is too slow for the class of a topic.
    fn receive_delivery(&mut self, id: ConnectionId, now: Time) -> bool {
        let mut broker = self.broker();
        let mut inbox = Inbox::default();
        match broker.outgoing(id, now).deliver(&mut inbox) {
            Stop::Full => {}
            Stop::Exhausted | Stop::Blocked => return false,
            Stop::TooSlow => {
                broker.close(id, CloseCode::TooSlow);
                return false;
            }
        }
        broker.turn().work += work::FRAME;
        broker.acknowledge_all(id, now);
        let topics = self.services.state.topics_mut();
        for Arrival { watch, reached, watched } in inbox.arrivals {
            if let Some(watched) = watched {
                topics.handle_watched(watch, watched);
            }
            topics.handle_reached(watch, reached);
        }
        true
    }

    /// Sends the requests of the services until the client stalls. Called in each turn after the services
    /// have run. It connects the client when they need it, and disconnects it when they do not.
    pub fn send(&mut self, now: Time) {
        let id = self.state.id();
        let is_connected = self.broker().find_client(id).is_some();
        if self.services.state.topics_mut().is_idle() {
            if is_connected {
                self.disconnect();
            }
            return;
        }
        if !is_connected {
            // The producer is the same for all its connections, which is why `last_number` outlives them.
            let seed = mix(self.services.turn.setup.seed) ^ u64::from(self.services.turn.setup.id.0);
            let producer = ordinary_producer(u128::from(mix(seed)) << 64 | u128::from(mix(!seed)));
            self.broker().connect_internal(id, producer, now);
        }
        // A task leaves its queue only once it is sent, so that one which stalls is tried again.
        for priority in [Priority::Probes, Priority::Services] {
            while let Some(task) = self.services.state.topics_mut().next_task(priority, now)
                && self.broker().find_client(id).is_some_and(|client| takes_tasks(client, priority))
                && self.send_task(id, priority, task, now).is_ok()
            {
                // This removes the task from its queue.
                self.services.state.topics_mut().begin_task(priority);
            }
        }
    }

    /// Begins the next self-check unless one is pending, and reports on those before it.
    pub fn check_self(&mut self) -> SelfChecks {
        let is_begun = self.services.state.topics_mut().begin_self_check();
        SelfChecks {
            passed: self.services.state.topics_mut().self_checks_passed(),
            pending: (!is_begun).then(|| self.pending_check()),
            // Whether this shard holds up the requests of other shards: by too many publishes without a
            // result, or by requests to follow that it can't answer yet.
            keeps_reply_slots: self.services.partitions().has_too_many_publishes()
                || self.services.feeds.keeps_all_reply_slots(self.services.turn),
        }
    }

    /// Describes why the self-check has not passed, for the report of the watchdog.
    fn pending_check(&mut self) -> PendingCheck {
        let id = self.state.id();
        let stall = self.broker().find_client(id).and_then(ClientView::stalled);
        let quotas = self.services.outbox.quotas();
        if let Some(Stall::RingFull(to)) = stall
            && quotas.are_reply_slots_full(to)
        {
            return PendingCheck::AwaitsReplies { shard: to.0.into(), replies: quotas.replies(to) };
        }
        PendingCheck::Waits(format!(
            "its internal client is {}, with {} probes and {} other tasks queued and {} publishes in \
             progress",
            stall.map_or_else(|| "not stalled".to_owned(), |stall| format!("stalled ({stall:?})")),
            self.services.state.queued(Priority::Probes),
            self.services.state.queued(Priority::Services),
            self.state.publishes.len(),
        ))
    }

    /// Turns a task of the services into a request to the broker. With [`Halted`], the client is stalled or
    /// closing, and the task has to stay in its queue.
    fn send_task(
        &mut self,
        id: ConnectionId,
        priority: Priority,
        task: Task,
        now: Time,
    ) -> Result<(), Halted> {
        self.broker().require_share(id)?;
        // Probes skip the limit on open requests, or publishes that wait for another node would make this one
        // look stuck.
        if priority == Priority::Services {
            self.broker().check_request(id, now)?;
        }
        self.services.turn.work += work::FRAME;
        match task {
            Task::Publish(ref topic) => {
                let message = self.services.state.topics_mut().value(topic);
                self.publish(id, task, &message, now)?;
            }
            Task::Send(send) => {
                let message = self.services.state.topics_mut().message(send);
                self.publish(id, task, &message, now)?;
            }
            Task::Subscribe(subscription) => {
                // The service may have ended the watch while the task was queued.
                if let Some((topic, start)) = self.services.state.topics_mut().watched(subscription) {
                    let request = self.broker().subscribe(
                        id,
                        &Subscribe { subscription, topic: &topic, start, presence: false },
                        &[],
                    );
                    self.state.subscriptions.insert(subscription, request);
                }
            }
            Task::Unsubscribe(subscription) => {
                if self.state.subscriptions.remove(&subscription).is_some() {
                    self.broker().unsubscribe(id, subscription);
                }
            }
            Task::SelfCheck => {
                // The internal client has no such subscription, so the answer is a refusal.
                self.broker().unsubscribe(id, SubscriptionId::SYSTEM);
                self.state.self_check = self.broker().find_client(id).map(|client| client.last_request());
            }
        }
        Ok(())
    }

    /// Publishes the message of a task, and keeps the task until the result arrives.
    fn publish(&mut self, id: ConnectionId, task: Task, message: &Message, now: Time) -> Result<(), Halted> {
        let Message { topic, properties, body, producer } = message;
        // A message with a producer of its own is the first and only one of that producer.
        let number = if producer.is_some() { 1 } else { self.state.last_number + 1 };
        let publish = Publish {
            ttl_ms: Some(properties.ttl_ms).filter(|ttl_ms| *ttl_ms > 0),
            headers: Headers::from_encoded(&properties.headers),
            is_last_value: properties.is_last_value,
            ..Publish::new(number, topic, body)
        };
        let author = Author { producer: *producer, user: Some((properties.user, &properties.sender)) };
        let order = None;
        let request = self.broker().publish_as(id, author, &publish, order, body.len() as u32, now)?;
        self.state.last_number += 1;
        self.state.publishes.push_back((request, task));
        Ok(())
    }

    /// Ends the present connection. Another one is opened when the services need it.
    fn disconnect(&mut self) {
        let id = self.state.id();
        let last_number = self.state.last_number;
        self.broker().remove(id);
        *self.state = InternalState {
            generation: id.generation.wrapping_add(1),
            last_number,
            ..InternalState::default()
        };
        // The requests and subscriptions of this connection are gone, so all tasks begin anew.
        self.services.state.topics_mut().restart();
    }
}

/// The sink of the internal client. It keeps the deliveries of one step, because the services can't run while
/// the client is borrowed.
#[derive(Default)]
struct Inbox {
    /// A step has at most two gaps and a message.
    arrivals: SmallVec<Arrival, 3>,
}

struct Arrival {
    /// The subscription, which the services call a watch.
    watch: SubscriptionId,
    /// The position to which it has moved the watch.
    reached: Position,
    /// `None` if the watch has only moved on.
    watched: Option<Watched>,
}

impl Inbox {
    fn push(&mut self, source: &CursorView<'_>, reached: Position, watched: Option<Watched>) {
        self.arrivals.push(Arrival { watch: source.subscription, reached, watched });
    }
}

impl Sink for Inbox {
    fn gap(&mut self, _from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        // With `Lost`, the service has to assume that the partition has lost messages. With `Skipped`, the
        // watch has only passed over some.
        let watched = match gap.reason {
            GapReason::Generation | GapReason::Uncertain => Watched::Lost,
            GapReason::Overflow | GapReason::Conflated | GapReason::Expired => Watched::Skipped,
        };
        self.push(source, gap.to, Some(watched));
        Ok(())
    }

    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked> {
        let (_, delivery) = message.decode();
        from.turn_mut().work += work::of_bytes(delivery.body.len());
        self.push(source, message.position(), Some(Watched::Message(delivery.body.to_vec())));
        Ok(())
    }

    fn progress(&mut self, _from: &mut Outgoing<'_>, source: &CursorView<'_>, to: Position) {
        self.push(source, to, None);
    }
}

/// Whether the internal client can send a task of this priority now. Probes do not wait for its window.
fn takes_tasks(client: ClientView<'_>, priority: Priority) -> bool {
    let is_stalled =
        client.stalled().is_some_and(|stall| stall != Stall::Requests || priority != Priority::Probes);
    client.accepts_input() && !is_stalled
}
